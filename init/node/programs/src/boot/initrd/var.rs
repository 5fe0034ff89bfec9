//! Finds `/var` on the disk that the machine started from, checks it and mounts it, all in the initrd.

use std::path::Path;
use std::time::Duration;

use common::sys::root::SystemRoot;
use common::sys::{files, wait};
use model::disk::encryption::MAPPING_NAME;
use model::disk::{self, FsckOutcome, Partition, VAR_LABEL, VarError, ext4};
use node::machine::{disk as host_disk, mounts};

use crate::boot::context::find_older_record;
use crate::boot::initrd::unlock;

/// How long the kernel may take to show a new partition.
const PARTITION_TIMEOUT: Duration = Duration::from_secs(3);
/// Time between checks for the partition.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Mounts `/var` in the real root, unless it is mounted already. `command_line` says how to check it. `note` gets
/// problems that do not stop the boot.
///
/// # Errors
/// [`VarError`]. Nothing is mounted then.
pub(super) fn mount_var(
    initrd: &SystemRoot,
    real: &SystemRoot,
    command_line: &str,
    mut note: impl FnMut(&str),
) -> Result<(), VarError> {
    if mounts::is_mount_point(&real.path("/var")) {
        return Ok(());
    }
    let mut device = initrd.path("/dev").join(find_partition(initrd, real)?.device);
    if host_disk::is_encrypted(&device) {
        let mapping = initrd.path("/dev/mapper").join(MAPPING_NAME);
        // A repair finds it open.
        if !files::exists(&mapping) {
            unlock::unlock_var(initrd, &device.display().to_string(), &mut note)?;
        }
        device = mapping;
    }
    mount_device(real, &device, command_line, note)
}

fn mount_device(
    real: &SystemRoot,
    device: &Path,
    command_line: &str,
    mut note: impl FnMut(&str),
) -> Result<(), VarError> {
    let target = real.path("/var");
    let name = device.display().to_string();
    // This comes before the check and the mount, because both write.
    if host_disk::read_superblock(device).is_ok_and(|superblock| ext4::lacks_project_quotas(&superblock)) {
        return Err(VarError::Older(format!("{name} ({VAR_LABEL}) is an ext4 file system without project quotas")));
    }
    let fsck_error = match host_disk::check_file_system(device, command_line)? {
        FsckOutcome::Passed => None,
        FsckOutcome::NotChecked(reason) => Some(reason),
    };
    mounts::mount_state(device, &target).map_err(|error| VarError::Unmountable {
        device: name.clone(),
        mount_error: error.to_string(),
        fsck_error: fsck_error.clone(),
    })?;
    // Older files may have been copied to a newer file system. The real root's services would overwrite some of them.
    if let Some(evidence) = find_older_record(real) {
        // Nothing writes to it even if it stays mounted, because the boot ends here.
        let _ = mounts::unmount(&target, false);
        return Err(VarError::Older(evidence));
    }
    if let Some(reason) = fsck_error {
        note(&format!("{name} (/var) was mounted without a check: {reason}"));
    }
    // The file system must grow with its disk. Otherwise a machine with a full disk stays full after its disk was
    // enlarged.
    if let Err(reason) = host_disk::grow_with_device(device, &target) {
        note(&format!("{name} (/var) can't grow with its disk, and keeps its size: {reason}"));
    }
    Ok(())
}

/// Finds the partition for `/var`. systemd-repart has finished, so a partition that does not appear now was not
/// created.
fn find_partition(initrd: &SystemRoot, real: &SystemRoot) -> Result<Partition, VarError> {
    let search = || {
        let disks = host_disk::find_disks_of_mount(initrd, &real.path("/"))
            .map_err(|error| VarError::UnreadableDisk(error.to_string()))?;
        if let [disk] = &disks[..]
            && let Some(other_partition) = host_disk::find_cloned_esp(initrd, disk)
        {
            return Err(VarError::Clone { disk: disk.device.clone(), other_partition });
        }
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

#[cfg(test)]
mod real {
    use base::paths;
    use common::sys::process;
    use common::sys::sample::OLDER_SAMPLES;

    use crate::boot::initrd::var::*;

    /// The options with which systemd-repart formats a partition. Commit acb3e9c added none.
    const REPART_OPTIONS: &str = "-q -L kubeboot-var -I 256 -m 0 -E discard,lazy_itable_init=1 -b 4096 -T default";

    fn run_program(program: &str, arguments: &[&str]) -> String {
        process::run_program(program, arguments, Duration::from_secs(60)).unwrap_or_else(|error| panic!("{error}"))
    }

    /// `cargo test --workspace --lib var::real -- --ignored`
    #[test]
    #[ignore = "needs e2fsprogs"]
    fn older_file_system_is_named_as_older_and_no_byte_of_it_changes() {
        let folder = tempfile::tempdir().unwrap();
        let root = SystemRoot::at(folder.path());
        for path in ["/dev", "/var"] {
            files::create_directory(&root.path(path), 0o755).unwrap();
        }
        let device = root.path("/dev/vda6");
        let (image, samples) = (device.to_str().unwrap(), format!("{OLDER_SAMPLES}/var"));
        let options: Vec<&str> = REPART_OPTIONS.split(' ').chain(["-d", &samples, image, "32M"]).collect();
        run_program("mkfs.ext4", &options);
        // As after a power cut, e2fsck has a reason to write.
        run_program("debugfs", &["-w", "-R", "feature needs_recovery", image]);
        let before = files::read_optional(&device).unwrap();
        let mount =
            || mount_device(&root, &device, "fsck.mode=force fsck.repair=yes", |note| panic!("{note}")).unwrap_err();

        let text = mount().to_report().to_line();
        assert!(text.contains("written by an older kubeboot") && text.contains("without project quotas"), "{text}");
        assert!(files::read_optional(&device).unwrap() == before && !files::exists(&root.path(paths::STATE)));

        // With today's features the check runs. The mount then fails, because an image is no block device.
        run_program("mkfs.ext4", &["-qF", "-I", "256", "-O", "quota,project", "-E", "quotatype=prjquota", image]);
        assert!(matches!(mount(), VarError::Unmountable { fsck_error: None, .. }));
    }
}
