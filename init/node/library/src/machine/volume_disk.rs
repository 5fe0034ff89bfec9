//! Mounts and checks the disks of the settings `storage.disk` and `storage.container-disk`.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

use base::paths;
use common::sys::error::{Context, HostError};
use common::sys::files::directory_removal::clear_directory;
use common::sys::root::SystemRoot;
use common::sys::{files, process, systemd, wait};
use configuration::settings::Settings;
use model::disk::VarError;
use model::disk::volumes::{DiskContents, DiskFault, DiskPurpose, Signatures, explain_full_disk, judge_disk};
use model::health::{HealthCheckResult, Outcome};
use model::kubernetes::addons::storage::{DISK_FOLDER, FOLDER};
use nix::libc;
use tracing::warn;

use crate::machine::{disk as host_disk, mounts};
use crate::state::ThisNode;

/// The file on the containers' disk with the ID of the machine whose containers these are.
const OWNER_FILE: &str = "kubeboot-machine-id";
const DEVICE_TIMEOUT: Duration = Duration::from_secs(30);
/// How far from each end of a disk blkid looks for signatures.
const SIGNATURE_AREA_BYTES: u64 = 5 << 20;
/// Formatting a large disk takes long.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(1800);

/// Returns the problem, if there is one. The node starts all the same. Only the pods with volumes on the disk wait, and
/// containerd uses `/var`: all that it keeps can be pulled or made again.
pub fn prepare_disk(root: &SystemRoot, purpose: DiskPurpose, settings: &Settings) -> Option<String> {
    let Some(disk) = purpose.find_disk(settings) else {
        if purpose == DiskPurpose::Volumes {
            // The folder would keep the provisioner from /var.
            let _ = std::fs::remove_dir(root.path(DISK_FOLDER));
        }
        return None;
    };
    let target = root.path(purpose.mount_point());
    if mounts::is_mount_point(&target) {
        return None;
    }
    let mounted = match purpose {
        DiskPurpose::Volumes => mount_volume_disk(root, disk, &target),
        DiskPurpose::Containers => mount_container_disk(root, disk, &target),
    };
    let problem = purpose.explain_unused(disk, &mounted.err()?).to_string();
    let _ = files::write_volatile(&locate_problem(root, purpose), problem.as_bytes(), 0o644);
    Some(problem)
}

/// The file that tells `kubeboot status` why the disk is not mounted.
fn locate_problem(root: &SystemRoot, purpose: DiskPurpose) -> PathBuf {
    root.path(paths::RUN).join(format!("{}-problem", purpose.check()))
}

fn to_fault(error: impl std::fmt::Display) -> DiskFault {
    DiskFault::Failed(error.to_string())
}

fn mount_volume_disk(root: &SystemRoot, disk: &str, target: &Path) -> Result<(), DiskFault> {
    files::create_directory(&root.path(FOLDER), 0o755).map_err(to_fault)?;
    files::create_directory(target, 0o700).map_err(to_fault)?;
    prepare_file_system(root, disk, DiskPurpose::Volumes)?;
    mount_and_grow(&root.path(disk), target)
}

fn mount_container_disk(root: &SystemRoot, disk: &str, target: &Path) -> Result<(), DiskFault> {
    if files::exists(&root.path("/run/containerd/containerd.sock")) {
        return Err(to_fault("containerd runs already"));
    }
    prepare_file_system(root, disk, DiskPurpose::Containers)?;
    // The mount would hide these files, and nobody could free their space.
    clear_directory(target, &[]).context(paths::CONTAINERD_DATA).map_err(to_fault)?;
    mount_and_grow(&root.path(disk), target)?;
    let take_over = || -> Result<(), HostError> {
        // A reset gives the machine a new ID, and does not see this disk.
        let id = std::fs::read(root.path(paths::MACHINE_ID)).context(paths::MACHINE_ID)?;
        if files::read_optional(&target.join(OWNER_FILE))?.as_ref() != Some(&id) {
            clear_directory(target, &["lost+found".as_ref()])?;
            files::write_atomic(&target.join(OWNER_FILE), &id, 0o600)?;
        }
        Ok(files::set_mode(target, 0o710)?)
    };
    take_over().map_err(to_fault)
}

fn mount_and_grow(device: &Path, target: &Path) -> Result<(), DiskFault> {
    // `e2fsck -p` does not look at a file system that was unmounted cleanly.
    mounts::mount_state(device, target).map_err(|error| match error.raw_os_error() {
        Some(libc::EINVAL | libc::EUCLEAN | libc::EBADMSG | libc::ESRCH) => {
            DiskFault::Damaged(format!("mount: {error}"))
        }
        _ => to_fault(format!("mount: {error}")),
    })?;
    if let Err(reason) = host_disk::grow_with_device(device, target) {
        warn!("{} can't grow with its disk, and keeps its size: {reason}", target.display());
    }
    Ok(())
}

/// Reads both ends of a disk, because blkid answers for a disk that it can't read as for an empty one. While the file is
/// open, Linux keeps what was read in its cache, where blkid finds it. The bytes are the disk's first.
pub fn read_signature_areas(device: &Path) -> Result<(File, Vec<u8>), HostError> {
    let read = || -> io::Result<(File, Vec<u8>)> {
        let (mut file, mut start) = (File::open(device)?, Vec::new());
        (&file).take(SIGNATURE_AREA_BYTES).read_to_end(&mut start)?;
        let length = file.seek(SeekFrom::End(0))?;
        file.seek(SeekFrom::Start(length.saturating_sub(SIGNATURE_AREA_BYTES)))?;
        io::copy(&mut (&file).take(SIGNATURE_AREA_BYTES), &mut io::sink())?;
        Ok((file, start))
    };
    read().context(format!("can't read {}", device.display()))
}

/// Formats an empty disk, and checks one that has the file system for this purpose.
fn prepare_file_system(root: &SystemRoot, disk: &str, purpose: DiskPurpose) -> Result<(), DiskFault> {
    let device = root.path(disk);
    let is_present = || if device.exists() { Ok(()) } else { Err(DiskFault::Missing) };
    wait::wait_until("the disk", DEVICE_TIMEOUT, Duration::from_millis(200), is_present).map_err(|it| it.last_seen)?;
    let (name, label) = (device.to_string_lossy(), purpose.label());
    // The thread of a disk that never answers ends with the boot.
    let ((sender, answer), path) = (mpsc::channel(), device.clone());
    std::thread::Builder::new().spawn(move || sender.send(read_signature_areas(&path))).map_err(to_fault)?;
    let areas = answer.recv_timeout(DEVICE_TIMEOUT).map_err(|_| to_fault("it does not answer"))?;
    systemd::notify_status(&format!("checking the file system on {disk}"));
    let probe =
        process::capture_output("blkid", &["--probe", "--output=export", &name], PROGRAM_TIMEOUT).map_err(to_fault)?;
    let start = areas.as_ref().map_or(&[][..], |(_, start)| start);
    let found = Signatures { exit: probe.status.code(), output: &probe.stdout, errors: &probe.stderr, start };
    match judge_disk(label, found)? {
        DiskContents::Nothing => {
            drop(areas.map_err(to_fault)?);
            let arguments =
                ["-q", "-L", label, "-m", "0", "-I", "256", "-O", "quota,project", "-E", "quotatype=prjquota", &name];
            process::run_program("mkfs.ext4", &arguments, PROGRAM_TIMEOUT).map(drop).map_err(to_fault)
        }
        // `fsck.repair=yes` is offered for /var, and must not delete from another disk.
        DiskContents::Own => match host_disk::check_file_system(&device, "") {
            Ok(_) => Ok(()),
            Err(VarError::Damaged { fsck_output, .. }) => Err(DiskFault::Damaged(fsck_output)),
            Err(error) => Err(to_fault(error)),
        },
    }
}

/// Checks each disk that the settings name.
pub fn check_disks(root: &SystemRoot, this_node: &ThisNode) -> Vec<HealthCheckResult> {
    let check = |purpose: DiskPurpose| {
        let outcome = check_disk(root, purpose, purpose.find_disk(&this_node.settings)?, &this_node.node.name);
        Some(HealthCheckResult::from_outcome(purpose.check(), outcome))
    };
    DiskPurpose::ALL.into_iter().filter_map(check).collect()
}

fn check_disk(root: &SystemRoot, purpose: DiskPurpose, disk: &str, node: &str) -> Outcome {
    if !mounts::is_mount_point(&root.path(purpose.mount_point())) {
        // The boot of an older release has left no reason for the containers' disk.
        let problem = std::fs::read_to_string(locate_problem(root, purpose));
        let as_missing = purpose.explain_unused(disk, &DiskFault::Missing).to_string();
        if problem.as_ref().is_ok_and(|it| *it == as_missing) && root.path(disk).exists() {
            return Err(purpose.explain_unused(disk, &DiskFault::Late));
        }
        let guess = |_| purpose.explain_unused(disk, &to_fault("the boot has not mounted it"));
        return Err(problem.map_or_else(guess, Into::into));
    }
    match find_failure(root, purpose) {
        Some(failure) => Err(purpose.explain_failure(disk, node, &failure)),
        None => match rustix::fs::statvfs(root.path(purpose.mount_point())) {
            // The kubelet watches the containers' disk.
            Ok(it)
                if purpose == DiskPurpose::Volumes
                    && (it.f_bavail < it.f_blocks / 100 || it.f_favail < it.f_files / 100) =>
            {
                Err(explain_full_disk(disk))
            }
            _ => Ok(purpose.describe_use(disk)),
        },
    }
}

/// Returns what has happened to the disk since it was mounted. None if it works, or is not mounted.
pub fn find_failure(root: &SystemRoot, purpose: DiskPurpose) -> Option<String> {
    let target = root.path(purpose.mount_point());
    let (own, parent) = (host_disk::read_device_number(&target).ok()?, host_disk::read_device_number(target.parent()?));
    if parent.is_ok_and(|parent| parent == own) {
        return None;
    }
    let Ok(device) = std::fs::read_link(root.path("/sys/dev/block").join(own)) else {
        return Some("the device is gone".to_owned());
    };
    // A test of writing would fail in the agent's sandbox. e2fsck clears this count.
    let count = std::fs::read_to_string(root.path("/sys/fs/ext4").join(device.file_name()?).join("errors_count"));
    (count.ok()?.trim() != "0").then(|| "ext4 has found errors".to_owned())
}

#[cfg(test)]
mod real {
    use std::os::unix::fs::FileExt as _;

    use model::disk::FsckOutcome;

    use crate::machine::volume_disk::*;

    #[test]
    #[ignore = "needs e2fsprogs"]
    fn damaged_bitmap_is_repaired_after_a_power_cut() {
        let disk = tempfile::NamedTempFile::new().unwrap();
        disk.as_file().set_len(64 << 20).unwrap();
        let run = |program: &str, arguments: &[&str]| {
            let arguments = [arguments, &[disk.path().to_str().unwrap()]].concat();
            process::run_program(program, &arguments, PROGRAM_TIMEOUT).unwrap()
        };
        run("mkfs.ext4", &["-q", "-I", "256", "-O", "quota,project,orphan_file", "-E", "quotatype=prjquota"]);
        for request in ["mkdir precious", "feature orphan_present"] {
            run("debugfs", &["-w", "-R", request]);
        }
        let layout = run("dumpe2fs", &[]);
        let bitmap = layout.split("Inode bitmap at ").nth(1).unwrap().split(' ').next().unwrap();
        run("debugfs", &["-w", "-R", &format!("zap_block -o 100 -l 1 -p 1 {bitmap}")]);
        assert!(host_disk::check_file_system(disk.path(), "").is_err());
        assert_eq!(host_disk::check_file_system(disk.path(), "fsck.repair=yes").unwrap(), FsckOutcome::Passed);
        run("e2fsck", &["-fn"]);
        assert!(run("debugfs", &["-R", "ls"]).contains("precious"));
    }

    #[test]
    #[ignore = "needs e2fsprogs"]
    fn damaged_disk_is_left_alone_until_it_is_repaired_or_wiped() {
        let folder = tempfile::tempdir().unwrap();
        let (root, path) = (SystemRoot::at(folder.path()), folder.path().join("disk"));
        let (file, name) = (File::create(&path).unwrap(), path.to_str().unwrap());
        file.set_len(64 << 20).unwrap();
        let prepare = || prepare_file_system(&root, "/disk", DiskPurpose::Volumes);
        let run = |program: &str, arguments: &[&str]| {
            process::capture_output(program, &[arguments, &[name]].concat(), PROGRAM_TIMEOUT).unwrap().stdout
        };
        prepare().unwrap();
        run("debugfs", &["-w", "-R", "mkdir precious"]);
        // One byte of the superblock, and one of its magic number.
        for offset in [1200, 1080] {
            file.write_all_at(b"X", offset).unwrap();
            // An older blkid than the image's ignores the checksum. Then only the mount finds the damage.
            assert!(matches!((offset, prepare()), (_, Err(DiskFault::Damaged(_))) | (1200, Ok(()))), "{offset}");
            run("e2fsck", &["-y"]);
            prepare().unwrap();
            assert!(run("debugfs", &["-R", "ls"]).contains("precious"), "{offset}");
        }
        file.write_all_at(b"X", 1200).unwrap();
        run("wipefs", &["--all"]);
        prepare().unwrap();
        assert!(!run("debugfs", &["-R", "ls"]).contains("precious"));
    }
}
