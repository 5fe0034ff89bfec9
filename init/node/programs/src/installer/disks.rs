//! Finds the machine's disks, and what they hold. It writes to none.

use std::fs;
use std::io::{ErrorKind, Read as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use base::architecture::Architecture;
use common::sys::error::{Context, ErrorCause, HostError};
use common::sys::root::SystemRoot;
use common::sys::{clock, files, process, wait};
use model::disk::ESP_LABEL;
use model::disk::volumes::Signatures;
use model::install::payload::list_boot_loader_copies;
use model::install::{DiskContents, InstallDisk, judge_probe, parse_block_devices};
use node::machine::mounts;
use node::machine::volume_disk::read_signature_areas;
use node::sources::late_volumes::{VolumeHint, find_volume_hint};

/// The file on the ESP with the values of `install.reinstall`, one on each line.
pub(super) const TAG_FILE: &str = "loader/kubeboot-installation";
pub(super) const TOOL_TIMEOUT: Duration = Duration::from_secs(120);

const COLUMNS: &str = "--output=PATH,TYPE,SIZE,RO,MODEL,SERIAL,FSTYPE,LABEL,UUID,PARTN,PARTLABEL,PARTUUID";
/// A rule that fits one disk may fit two a moment later, so the list must have been the same for this long.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// A device that never ends its probe, such as an empty card reader, delays the installer only for this long.
const PROBE_TIMEOUT: Duration = Duration::from_secs(30);
/// The time that Linux gives the firmware of a MegaRAID controller.
const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const MAX_TAG_FILE_BYTES: u64 = 4096;

fn list_block_devices() -> Result<String, HostError> {
    Ok(process::run_program("lsblk", &["--json", "--bytes", "--tree=PATH", COLUMNS], TOOL_TIMEOUT)?)
}

/// Waits until the block devices are complete and differ from `previous`, and returns their list.
pub(super) fn await_other_devices(root: &SystemRoot, previous: Option<&str>) -> String {
    let (mut last, mut since) = (None, clock::monotonic());
    loop {
        let (current, now) = (list_block_devices().unwrap_or_default(), clock::monotonic());
        if last.as_ref() != Some(&current) {
            since = now;
        }
        let needed = match find_volume_hint(root) {
            _ if node::machine::is_udev_busy(root) || is_nvme_starting(root) => CONTROLLER_TIMEOUT,
            Some(VolumeHint::Probing) => PROBE_TIMEOUT,
            _ => SETTLE_TIME,
        };
        if now.saturating_sub(since) >= needed && previous != Some(&current) {
            return current;
        }
        last = Some(current);
        wait::sleep(POLL_INTERVAL);
    }
}

/// Linux starts these controllers while udev is idle.
fn is_nvme_starting(root: &SystemRoot) -> bool {
    let controllers = files::list_directory(&root.path("/sys/class/nvme")).unwrap_or_default();
    let mut states = controllers.iter().filter_map(|controller| fs::read_to_string(controller.join("state")).ok());
    states.any(|state| ["new", "resetting", "connecting"].contains(&state.trim()))
}

/// Lists the disks with their partitions, as udev knows them.
pub(super) fn list_disks() -> Result<Vec<InstallDisk>, HostError> {
    parse_block_devices(&list_block_devices()?).context("can't read the output of lsblk")
}

pub(super) fn inspect_disks(root: &SystemRoot) -> Result<Vec<InstallDisk>, HostError> {
    let folders = ["by-id", "by-path"].map(|folder| files::list_directory(&root.path("/dev/disk").join(folder)));
    let links: Vec<PathBuf> = folders.into_iter().flatten().flatten().collect();
    let mut disks = list_disks()?;
    for disk in &mut disks {
        let own = links.iter().filter(|link| fs::canonicalize(link).is_ok_and(|path| path == Path::new(&disk.path)));
        disk.links = own.map(|link| link.display().to_string()).collect();
        let contents = match &disk.contents {
            DiskContents::Empty | DiskContents::Foreign(_) => probe_disk(disk),
            DiskContents::Unfinished => read_installation(root, disk),
            other => Ok(other.clone()),
        };
        disk.contents = contents.unwrap_or_else(|error| DiskContents::Unreadable(error.to_string()));
    }
    Ok(disks)
}

fn probe_disk(disk: &InstallDisk) -> Result<DiskContents, HostError> {
    let (_cached, start) = read_signature_areas(Path::new(&disk.path))?;
    let blkid = process::capture_output("blkid", &["--probe", "--output=export", &disk.path], TOOL_TIMEOUT)?;
    let partx = process::capture_output("partx", &["--show", "--noheadings", &disk.path], TOOL_TIMEOUT)?;
    let probe = Signatures { exit: blkid.status.code(), output: &blkid.stdout, errors: &blkid.stderr, start: &start };
    Ok(judge_probe(&disk.contents, probe, &partx.stdout))
}

fn read_installation(root: &SystemRoot, disk: &InstallDisk) -> Result<DiskContents, HostError> {
    let Some(partition) = disk.find_partition(ESP_LABEL) else { return Ok(DiskContents::Unfinished) };
    match MountedEsp::mount(root, &partition.path, false) {
        Ok(esp) => read_esp(&esp.0),
        // If the partition can be read, its file system is damaged. An installation mends that, and keeps /var.
        Err(error) if error.root_cause() != ErrorCause::DiskFault => {
            read_signature_areas(Path::new(&partition.path)).map(|_| DiskContents::Unfinished)
        }
        Err(error) => Err(error),
    }
}

/// Only a file that does not exist counts as missing. Without its tags, a disk would be installed again.
fn read_esp(esp: &Path) -> Result<DiskContents, HostError> {
    let read = |name: &str| {
        let mut bytes = Vec::new();
        match fs::File::open(esp.join(name)).and_then(|file| file.take(MAX_TAG_FILE_BYTES).read_to_end(&mut bytes)) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(HostError::from(error).context(name)),
            _ => Ok(bytes),
        }
    };
    // The installer writes this file last. A disk that comes from a machine of another architecture has data too.
    let [amd64, arm64] = Architecture::ALL.map(|architecture| read(&list_boot_loader_copies(architecture)[1]));
    if amd64?.is_empty() && arm64?.is_empty() {
        return Ok(DiskContents::Unfinished);
    }
    let tags = String::from_utf8(read(TAG_FILE)?).map_err(|error| HostError::unexpected(error).context(TAG_FILE))?;
    Ok(DiskContents::Installed { tags: tags.lines().map(str::to_owned).collect() })
}

/// The mount point of an ESP, which is unmounted on drop.
pub(super) struct MountedEsp(pub PathBuf);

impl MountedEsp {
    pub(super) fn mount(root: &SystemRoot, device: &str, is_writable: bool) -> Result<Self, HostError> {
        let target = root.path(base::paths::RUN).join("esp");
        fs::create_dir_all(&target)?;
        let mounted = match is_writable {
            true => mounts::mount_esp(Path::new(device), &target),
            false => mounts::mount_untrusted(Path::new(device), &target, &[("vfat", None)]),
        };
        mounted.map(|()| MountedEsp(target)).context(format!("can't mount {device}"))
    }
}

impl Drop for MountedEsp {
    fn drop(&mut self) {
        // What matters has been flushed.
        let _ = mounts::unmount(&self.0, true);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tag_file_that_cannot_be_read_is_not_taken_for_a_missing_one() {
        let folder = tempfile::tempdir().unwrap();
        let (esp, tag_file) = (folder.path(), folder.path().join(TAG_FILE));
        assert_eq!(read_esp(esp).unwrap(), DiskContents::Unfinished);
        fs::create_dir_all(esp.join("EFI/BOOT")).unwrap();
        fs::write(esp.join("EFI/BOOT/BOOTAA64.EFI"), "MZ").unwrap();
        assert_eq!(read_esp(esp).unwrap(), DiskContents::Installed { tags: Vec::new() });
        fs::rename(esp.join("EFI/BOOT/BOOTAA64.EFI"), esp.join("EFI/BOOT/BOOTX64.EFI")).unwrap();
        assert_eq!(read_esp(esp).unwrap(), DiskContents::Installed { tags: Vec::new() });
        fs::create_dir_all(&tag_file).unwrap();
        assert!(read_esp(esp).unwrap_err().to_string().contains(TAG_FILE));
        fs::remove_dir(&tag_file).unwrap();
        fs::write(&tag_file, b"1\n\xff").unwrap();
        assert!(read_esp(esp).is_err());
        fs::write(&tag_file, "2\n1").unwrap();
        assert_eq!(read_esp(esp).unwrap(), DiskContents::Installed { tags: vec!["2".into(), "1".into()] });
    }

    #[test]
    fn disk_that_cannot_be_read_is_not_empty() {
        // A folder can be opened, and not be read.
        let folder = tempfile::tempdir().unwrap();
        let disk = InstallDisk { path: folder.path().display().to_string(), ..InstallDisk::default() };
        assert!(probe_disk(&disk).unwrap_err().to_string().starts_with("can't read"));
    }

    #[test]
    fn nvme_controller_is_awaited_until_it_is_live_or_dead() {
        let folder = tempfile::tempdir().unwrap();
        let root = SystemRoot::at(folder.path());
        assert!(!is_nvme_starting(&root));
        fs::create_dir_all(root.path("/sys/class/nvme/nvme0")).unwrap();
        for (state, is_starting) in [("connecting\n", true), ("live\n", false), ("dead\n", false)] {
            fs::write(root.path("/sys/class/nvme/nvme0/state"), state).unwrap();
            assert_eq!(is_nvme_starting(&root), is_starting, "{state}");
        }
    }
}
