//! The input and output of upgrades. `model::upgrade` decides, and `crate::supervisor` leads.

pub mod channel;
pub mod download;
pub mod local_blocks;
pub mod observer;
pub mod oci;
pub mod os_image;
pub mod probe_pod;
pub mod processes;
pub mod release_store;
pub mod requests;
#[cfg(test)]
pub mod sample;
pub mod slot_table;
pub mod staging;
pub mod supervisor_channel;
pub mod surroundings;
#[cfg(test)]
mod tests;
pub mod volume;
