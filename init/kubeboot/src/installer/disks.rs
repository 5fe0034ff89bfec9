//! Finds the machine's disks, and what they hold. It writes to none.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use model::disk::ESP_LABEL;
use model::install::{DiskContents, InstallDisk, parse_block_devices};

use crate::machine::mounts;
use crate::sources::late_volumes::{VolumeHint, find_volume_hint};
use crate::sys::error::{Context, HostError};
use crate::sys::root::SystemRoot;
use crate::sys::{clock, files, process, wait};

/// The file that the installer writes last. Firmware starts it without a boot option.
pub(super) const BOOT_LOADER: &str = "EFI/BOOT/BOOTX64.EFI";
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
            _ if crate::machine::is_udev_busy(root) || is_nvme_starting(root) => CONTROLLER_TIMEOUT,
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
        disk.contents = match disk.contents.clone() {
            DiskContents::Empty => find_data(&disk.path).map_or(DiskContents::Empty, DiskContents::Foreign),
            DiskContents::Unfinished => read_installation(root, disk).unwrap_or(DiskContents::Unfinished),
            other => other,
        };
    }
    Ok(disks)
}

/// Asks the disk itself. udev also knows of no data if it could not read, or has found two signatures.
fn find_data(path: &str) -> Option<String> {
    let probe = match process::capture_output("blkid", &["--probe", "--output=export", path], TOOL_TIMEOUT) {
        Ok(probe) if matches!(probe.status.code(), Some(0 | 2)) && probe.stderr.trim().is_empty() => probe,
        _ => return Some("signatures that blkid can't tell apart or read".to_owned()),
    };
    let find = |key: &str| probe.stdout.lines().find_map(|line| line.strip_prefix(key)).map(str::to_owned);
    // Linux shows no partitions of a damaged table, or of a kind that it lacks.
    let has_partitions = || {
        let listing = process::capture_output("partx", &["--show", "--noheadings", path], TOOL_TIMEOUT);
        !listing.is_ok_and(|listing| listing.stdout.trim().is_empty())
    };
    find("TYPE=").or_else(|| find("PTTYPE=").filter(|_| has_partitions()).map(|kind| format!("a {kind} table")))
}

fn read_installation(root: &SystemRoot, disk: &InstallDisk) -> Option<DiskContents> {
    let esp = MountedEsp::mount(root, &disk.find_partition(ESP_LABEL)?.path, false).ok()?;
    let file = fs::File::open(esp.0.join(TAG_FILE)).map(|file| std::io::Read::take(file, MAX_TAG_FILE_BYTES));
    let tags = file.and_then(std::io::read_to_string).unwrap_or_default().lines().map(str::to_owned).collect();
    let has_loader = fs::metadata(esp.0.join(BOOT_LOADER)).is_ok_and(|file| file.len() > 0);
    has_loader.then_some(DiskContents::Installed { tags })
}

/// The mount point of an ESP, which is unmounted on drop.
pub(super) struct MountedEsp(pub PathBuf);

impl MountedEsp {
    pub(super) fn mount(root: &SystemRoot, device: &str, is_writable: bool) -> Result<Self, HostError> {
        let target = root.path(model::paths::RUN).join("esp");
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
