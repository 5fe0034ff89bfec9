//! The machine itself: its hardware, operating system, console, settings and releases.

pub mod console;
pub mod disk;
pub mod event_log;
pub mod facts;
pub mod machine_id;
pub mod mounts;
pub mod oci;
pub mod os;
pub mod sources;
