//! The machine itself: its hardware, disks, operating system and console.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "it reads and configures the machine")]

pub mod cni;
pub mod console;
pub mod disk;
pub mod event_log;
pub mod facts;
pub mod machine_id;
pub mod mounts;
pub mod oci;
pub mod os;
pub mod pci;
pub mod volume_disk;

/// Whether udev has events left, and so may still load a driver or find a label. `udevadm settle` tests the same file.
pub fn is_udev_busy(root: &crate::sys::root::SystemRoot) -> bool {
    root.path("/run/udev/queue").exists()
}
pub mod steps;
pub mod sysctls;
