//! The input and output of upgrades. `model::upgrade` decides, and `crate::upgrade` leads.

pub mod download;
pub mod observer;
pub mod probe_pod;
pub mod processes;
pub mod release_store;
#[cfg(test)]
pub mod sample;
pub mod slot_table;
pub mod staging;
pub mod supervisor_channel;
pub mod surroundings;
#[cfg(test)]
mod tests;
pub mod volume;
