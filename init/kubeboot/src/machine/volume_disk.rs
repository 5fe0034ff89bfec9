//! Mounts the disk of the setting `storage.disk`.

use std::time::Duration;

use model::disk::volumes::{DiskContents, LABEL, judge_disk};
use model::kubernetes::addons::storage::{DISK_FOLDER, FOLDER};

use crate::machine::mounts;
use crate::sys::error::{Context, HostError};
use crate::sys::root::SystemRoot;
use crate::sys::{files, process, wait};

/// Why the disk is not mounted, for `kubeboot status`.
const PROBLEM_FILE: &str = "/run/kubeboot/volume-disk-problem";
const DEVICE_TIMEOUT: Duration = Duration::from_secs(30);
/// Checking a large disk takes long.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(1800);

/// Returns the problem, if there is one. The node starts all the same, and only the pods with volumes there wait.
pub fn prepare_disk(root: &SystemRoot, disk: Option<&str>) -> Option<String> {
    let Some(disk) = disk else {
        // The folder would keep the provisioner from /var.
        let _ = std::fs::remove_dir(root.path(DISK_FOLDER));
        return None;
    };
    let error = mount_disk(root, disk).err()?;
    let problem = format!(
        "storage.disk {disk} is not used: {error}. This node makes no volume. Fix: attach an empty disk, or name \
         another with kubeboot settings apply, and restart the machine"
    );
    let _ = files::write_volatile(&root.path(PROBLEM_FILE), problem.as_bytes(), 0o644);
    Some(problem)
}

fn mount_disk(root: &SystemRoot, disk: &str) -> Result<(), HostError> {
    let (device, target) = (root.path(disk), root.path(DISK_FOLDER));
    if mounts::is_mount_point(&target) {
        return Ok(());
    }
    files::create_directory(&root.path(FOLDER), 0o755).and_then(|()| files::create_directory(&target, 0o700))?;
    let is_present = || if device.exists() { Ok(()) } else { Err("the machine has no such device".to_owned()) };
    wait::wait_until("the disk", DEVICE_TIMEOUT, Duration::from_millis(200), is_present)?;
    let probe = process::capture_output("blkid", &["--probe", "--output=export", disk], PROGRAM_TIMEOUT)?;
    match judge_disk(probe.status.code(), &probe.stdout, &probe.stderr) {
        DiskContents::Other(found) => return Err(HostError::unexpected(found)),
        DiskContents::Nothing => {
            let arguments =
                ["-q", "-L", LABEL, "-m", "0", "-I", "256", "-O", "quota,project", "-E", "quotatype=prjquota", disk];
            process::run_program("mkfs.ext4", &arguments, PROGRAM_TIMEOUT)?;
        }
        DiskContents::Volumes => {
            let check = process::capture_output("e2fsck", &["-p", disk], PROGRAM_TIMEOUT)?;
            // e2fsck(8): 1 and 2 say that errors were corrected.
            if check.status.code().is_none_or(|code| code > 3) {
                return Err(HostError::unexpected(format!("its file system is damaged: {}", check.stderr.trim())));
            }
        }
    }
    mounts::mount_state(&device, &target).context("mount")
}

/// Returns none if the settings name no disk.
pub fn check_disk(root: &SystemRoot, disk: Option<&str>) -> Option<Result<String, String>> {
    let problem = || {
        String::from_utf8_lossy(&files::read_optional(&root.path(PROBLEM_FILE)).ok().flatten().unwrap_or_default())
            .into_owned()
    };
    let is_mounted = mounts::is_mount_point(&root.path(DISK_FOLDER));
    disk.map(|disk| if is_mounted { Ok(format!("{disk} has the volumes")) } else { Err(problem()) })
}
