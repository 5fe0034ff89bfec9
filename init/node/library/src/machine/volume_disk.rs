//! Mounts the disks of the settings `storage.disk` and `storage.container-disk`.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::Path;
use std::time::Duration;

use base::fix::{Fix, Problem};
use base::paths;
use common::sys::error::{Context, HostError};
use common::sys::files::directory_removal::clear_directory;
use common::sys::root::SystemRoot;
use common::sys::{files, process, wait};
use model::disk::volumes::{CONTAINER_LABEL, DiskContents, LABEL, judge_disk};
use model::health::Outcome;
use model::kubernetes::addons::storage::{DISK_FOLDER, FOLDER};

use crate::machine::mounts;

/// Why the disk is not mounted, for `kubeboot status`.
const PROBLEM_FILE: &str = "/run/kubeboot/volume-disk-problem";
/// The file on the containers' disk with the ID of the machine whose containers these are.
const OWNER_FILE: &str = "kubeboot-machine-id";
const DEVICE_TIMEOUT: Duration = Duration::from_secs(30);
/// How far from each end of a disk blkid looks for signatures.
const SIGNATURE_AREA_BYTES: u64 = 5 << 20;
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
    let fix = match disk.starts_with("/dev/md") && !files::exists(&root.path(disk)) {
        true => Fix::new(
            "attach the array's disks, or take it over as docs/bare-metal.md says, and restart the machine. Create an \
             array only on disks without data. To see the disks: ",
        )
        .run_here("kubeboot inspect disks"),
        false => Fix::new("attach an empty disk, or name another with ")
            .run("kubeboot settings apply FILE")
            .say(", and restart the machine"),
    };
    let problem =
        Problem::new(format!("storage.disk {disk} is not used: {error}. This node makes no volume"), fix).to_string();
    let _ = files::write_volatile(&root.path(PROBLEM_FILE), problem.as_bytes(), 0o644);
    Some(problem)
}

fn mount_disk(root: &SystemRoot, disk: &str) -> Result<(), HostError> {
    let target = root.path(DISK_FOLDER);
    if mounts::is_mount_point(&target) {
        return Ok(());
    }
    files::create_directory(&root.path(FOLDER), 0o755).and_then(|()| files::create_directory(&target, 0o700))?;
    prepare_file_system(root, disk, LABEL)?;
    mounts::mount_state(&root.path(disk), &target).context("mount")
}

/// Returns the problem, if there is one. containerd then uses `/var`: all that it keeps can be pulled or made again.
pub fn prepare_container_disk(root: &SystemRoot, disk: &str) -> Option<String> {
    let error = mount_container_disk(root, disk).err()?;
    Some(
        Problem::new(
            format!("storage.container-disk {disk} is not used: {error}. Images and containers are on /var"),
            Fix::new("attach an empty disk, or name another with ")
                .run("kubeboot settings apply FILE")
                .say(", and restart the machine"),
        )
        .to_string(),
    )
}

fn mount_container_disk(root: &SystemRoot, disk: &str) -> Result<(), HostError> {
    let target = root.path(paths::CONTAINERD_DATA);
    if mounts::is_mount_point(&target) {
        return Ok(());
    }
    if files::exists(&root.path("/run/containerd/containerd.sock")) {
        return Err(HostError::unexpected("containerd runs already"));
    }
    prepare_file_system(root, disk, CONTAINER_LABEL)?;
    // The mount would hide these files, and nobody could free their space.
    clear_directory(&target, &[]).context(paths::CONTAINERD_DATA)?;
    mounts::mount_state(&root.path(disk), &target).context("mount")?;
    // A reset gives the machine a new ID, and does not see this disk.
    let id = std::fs::read(root.path(paths::MACHINE_ID)).context(paths::MACHINE_ID)?;
    if files::read_optional(&target.join(OWNER_FILE))?.as_ref() != Some(&id) {
        clear_directory(&target, &["lost+found".as_ref()])?;
        files::write_atomic(&target.join(OWNER_FILE), &id, 0o600)?;
    }
    Ok(files::set_mode(&target, 0o710)?)
}

/// Reads both ends of a disk, because blkid answers for a disk that it can't read as for an empty one. While the result
/// is open, Linux keeps what was read in its cache, where blkid finds it.
pub fn read_signature_areas(device: &Path) -> Result<File, HostError> {
    let read = || -> io::Result<File> {
        let mut file = File::open(device)?;
        io::copy(&mut (&file).take(SIGNATURE_AREA_BYTES), &mut io::sink())?;
        let length = file.seek(SeekFrom::End(0))?;
        file.seek(SeekFrom::Start(length.saturating_sub(SIGNATURE_AREA_BYTES)))?;
        io::copy(&mut (&file).take(SIGNATURE_AREA_BYTES), &mut io::sink())?;
        Ok(file)
    };
    read().context(format!("can't read {}", device.display()))
}

/// Formats an empty disk, and checks one that has the file system with this label.
fn prepare_file_system(root: &SystemRoot, disk: &str, label: &str) -> Result<(), HostError> {
    let device = root.path(disk);
    let is_present = || if device.exists() { Ok(()) } else { Err("the machine has no such device".to_owned()) };
    wait::wait_until("the disk", DEVICE_TIMEOUT, Duration::from_millis(200), is_present)?;
    let readable = read_signature_areas(&device);
    let probe = process::capture_output("blkid", &["--probe", "--output=export", disk], PROGRAM_TIMEOUT)?;
    match judge_disk(label, probe.status.code(), &probe.stdout, &probe.stderr) {
        DiskContents::Other(found) => return Err(HostError::unexpected(found)),
        DiskContents::Nothing => {
            drop(readable?);
            let arguments =
                ["-q", "-L", label, "-m", "0", "-I", "256", "-O", "quota,project", "-E", "quotatype=prjquota", disk];
            process::run_program("mkfs.ext4", &arguments, PROGRAM_TIMEOUT)?;
        }
        DiskContents::Own => {
            let check = process::capture_output("e2fsck", &["-p", disk], PROGRAM_TIMEOUT)?;
            // e2fsck(8): 1 and 2 say that errors were corrected.
            if check.status.code().is_none_or(|code| code > 3) {
                return Err(HostError::unexpected(format!("its file system is damaged: {}", check.stderr.trim())));
            }
        }
    }
    Ok(())
}

/// Returns none if the settings name no disk.
pub fn check_disk(root: &SystemRoot, disk: Option<&str>) -> Option<Outcome> {
    let problem = || files::read_optional(&root.path(PROBLEM_FILE)).ok().flatten().unwrap_or_default();
    let problem = || String::from_utf8_lossy(&problem()).into_owned().into();
    let is_mounted = mounts::is_mount_point(&root.path(DISK_FOLDER));
    disk.map(|disk| if is_mounted { Ok(format!("{disk} has the volumes")) } else { Err(problem()) })
}
