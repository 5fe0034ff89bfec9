//! The input and output of upgrades. `model::upgrade` decides, and `crate::supervisor` leads.

pub mod observer;
pub mod os_image;
pub mod probe_pod;
pub mod processes;
pub mod requests;
pub mod supervisor_channel;
pub mod surroundings;
