//! Finds `/var` on the disk that the machine started from, checks it and mounts it, all in the initrd.

use std::path::PathBuf;
use std::time::Duration;

use model::disk::{self, FsckOutcome, Partition, VarError};

use crate::machine::{disk as host_disk, mounts};
use crate::sys::root::SystemRoot;
use crate::sys::{files, wait};

/// How long the kernel may take to show a new partition.
const PARTITION_TIMEOUT: Duration = Duration::from_secs(3);
/// Time between checks for the partition.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Mounts `/var` in the real root, unless it is mounted already. `note` gets problems that do not stop the boot.
///
/// # Errors
/// [`VarError`]. Nothing is mounted then.
pub(super) fn mount_var(initrd: &SystemRoot, real: &SystemRoot, mut note: impl FnMut(&str)) -> Result<(), VarError> {
    let target = real.path("/var");
    if mounts::is_mount_point(&target) {
        return Ok(());
    }
    let partition = find_partition(initrd, real)?;
    let device = locate_device(initrd, &partition);
    let command_line = files::read_optional(&initrd.path("/proc/cmdline")).ok().flatten().unwrap_or_default();
    let fsck_error = match host_disk::check_file_system(&device, &String::from_utf8_lossy(&command_line))? {
        FsckOutcome::Passed => None,
        FsckOutcome::NotChecked(reason) => Some(reason),
    };
    let name = device.display().to_string();
    mounts::mount_state(&device, &target).map_err(|error| VarError::Unmountable {
        device: name.clone(),
        mount_error: error.to_string(),
        fsck_error: fsck_error.clone(),
    })?;
    if let Some(reason) = fsck_error {
        note(&format!("{name} (/var) was mounted without a check: {reason}"));
    }
    // The file system must grow with its disk. Otherwise a machine with a full disk stays full after its disk was
    // enlarged.
    let result = host_disk::can_grow(&device, partition.bytes).and_then(|can_grow| match can_grow {
        true => host_disk::grow_file_system(&target),
        false => Ok(()),
    });
    if let Err(reason) = result {
        note(&format!("{name} (/var) can't grow with its disk, and keeps its size: {reason}"));
    }
    Ok(())
}

fn locate_device(initrd: &SystemRoot, partition: &Partition) -> PathBuf {
    initrd.path("/dev").join(&partition.device)
}

/// Finds the partition for `/var`. systemd-repart has finished, so a partition that does not appear now was not
/// created.
fn find_partition(initrd: &SystemRoot, real: &SystemRoot) -> Result<Partition, VarError> {
    let search = || {
        let disks = host_disk::find_disks_of_mount(initrd, &real.path("/"))
            .map_err(|error| VarError::UnreadableDisk(error.to_string()))?;
        disk::find_var_partition(&disks).cloned()
    };
    let result = wait::wait_until("the partition for /var", PARTITION_TIMEOUT, POLL_INTERVAL, || match search() {
        Err(VarError::NotCreated { disk, .. }) => Err(disk),
        result => Ok(result),
    });
    result.unwrap_or_else(|timeout| {
        Err(VarError::NotCreated { disk: timeout.last_seen, repart_error: Some(host_disk::run_repart_dry_run()) })
    })
}
