//! Notices user-data volumes that appear after a boot has read its settings.

use std::fs;
use std::time::Duration;

use base::paths;
use common::sys::files;
use common::sys::root::SystemRoot;

use super::{VOLUME_LABELS, await_probed_devices, find_unprobed_device, read_udev_records};
use crate::machine::is_udev_busy;

/// How long a new machine waits for a volume while it has a reason to expect one.
pub const VOLUME_TIMEOUT: Duration = Duration::from_secs(75);

/// How long after a USB hub or device the kernel may find the next one. It powers, debounces and resets each port.
const USB_SETTLE_TIME: Duration = Duration::from_secs(2);

/// What the console says when a volume is noticed.
pub const NEW_VOLUME_NOTE: &str = "a user-data volume has appeared: the settings are read again";

/// Why a volume may still appear.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VolumeHint {
    /// The kernel or udev has not finished with the machine's devices.
    Probing,
    /// The platform has named a data source, as it does for cloud-init.
    DataSource,
    /// A CD drive has no medium.
    EmptyDrive,
}

/// Notes which volumes the boot is about to read. Without the note, only a later volume goes unnoticed.
pub fn record_volumes(root: &SystemRoot) {
    await_probed_devices(root);
    let path = root.path(paths::READ_VOLUMES);
    if files::write_volatile(&path, list_volumes(root).join("\n").as_bytes(), 0o644).is_err() {
        // With an outdated note, the boot would start over without end.
        let _ = fs::remove_file(path);
    }
}

/// Whether the machine has a volume that the last attempt to boot has not read.
pub fn has_unread_volume(root: &SystemRoot) -> bool {
    let Ok(read) = fs::read_to_string(root.path(paths::READ_VOLUMES)) else { return false };
    list_volumes(root).iter().any(|volume| !read.lines().any(|line| line == volume))
}

/// Returns a line for each volume, which changes when its medium is replaced.
fn list_volumes(root: &SystemRoot) -> Vec<String> {
    let describe = |(name, record): (String, String)| {
        let label = find_property(&record, "ID_FS_LABEL")?;
        let uuid = find_property(&record, "ID_FS_UUID").unwrap_or_default();
        VOLUME_LABELS.iter().any(|(known, _)| *known == label).then(|| format!("{name} {uuid}"))
    };
    read_udev_records(root).filter_map(describe).collect()
}

/// Returns a reason to expect a volume; none if the machine has one already.
pub fn find_volume_hint(root: &SystemRoot) -> Option<VolumeHint> {
    let is_empty_drive = |(_, record): (String, String)| {
        find_property(&record, "ID_CDROM").is_some() && find_property(&record, "ID_CDROM_MEDIA").is_none()
    };
    let names_data_source = |path: &&str| {
        let text = fs::read_to_string(root.path(path)).unwrap_or_default().to_lowercase();
        text.split_whitespace().any(|word| word.starts_with("ds=nocloud") || word.starts_with("ds=configdrive"))
    };
    if !list_volumes(root).is_empty() {
        None
    } else if is_probing(root) {
        Some(VolumeHint::Probing)
    } else if ["/proc/cmdline", "/sys/class/dmi/id/product_serial"].iter().any(names_data_source) {
        Some(VolumeHint::DataSource)
    } else {
        read_udev_records(root).any(is_empty_drive).then_some(VolumeHint::EmptyDrive)
    }
}

/// Asks in the order in which a device passes the stages, so that it can't slip between two questions.
fn is_probing(root: &SystemRoot) -> bool {
    is_udev_busy(root)
        || has_new_usb_device(root)
        || is_usb_storage_pending(root)
        || find_unprobed_device(root).is_some()
}

/// Whether a USB bus may still be enumerated. Until the kernel has reset a port, nothing shows what is plugged into it.
fn has_new_usb_device(root: &SystemRoot) -> bool {
    let devices = files::list_directory(&root.path("/sys/bus/usb/devices")).unwrap_or_default();
    devices
        .iter()
        .filter_map(|device| fs::read_to_string(device.join("power/connected_duration")).ok()?.trim().parse().ok())
        .any(|milliseconds| Duration::from_millis(milliseconds) < USB_SETTLE_TIME)
}

/// Whether a USB stick has no block device yet. Its driver waits a second before it asks, and udev is idle meanwhile.
fn is_usb_storage_pending(root: &SystemRoot) -> bool {
    let resolve = |folder| {
        let links = files::list_directory(&root.path(folder)).unwrap_or_default();
        links.into_iter().filter_map(|link| link.canonicalize().ok())
    };
    resolve("/sys/bus/usb/devices")
        .filter(|device| fs::read_to_string(device.join("bInterfaceClass")).is_ok_and(|class| class.trim() == "08"))
        .any(|device| !resolve("/sys/block").any(|disk| disk.starts_with(&device)))
}

fn find_property<'a>(record: &'a str, name: &str) -> Option<&'a str> {
    record.lines().find_map(|line| line.strip_prefix("E:")?.strip_prefix(name)?.strip_prefix('='))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_is_expected_for_a_reason_and_read_once() {
        let folder = tempfile::tempdir().unwrap();
        let root = SystemRoot::at(folder.path());
        fs::create_dir_all(root.path(paths::RUN)).unwrap();
        let write = |path: &str, text: &str| {
            fs::create_dir_all(root.path(path).parent().unwrap()).unwrap();
            fs::write(root.path(path), text).unwrap();
            (find_volume_hint(&root), has_unread_volume(&root))
        };
        record_volumes(&root);
        assert_eq!(write("/run/udev/control", ""), (None, false));
        assert_eq!(write("/sys/class/block/sr0/dev", "11:0\n"), (Some(VolumeHint::Probing), false));
        let drive = "/run/udev/data/b11:0";
        assert_eq!(write(drive, "E:ID_CDROM=1\n"), (Some(VolumeHint::EmptyDrive), false));
        assert_eq!(write(drive, "E:ID_CDROM=1\nE:ID_CDROM_MEDIA=1\nE:ID_FS_LABEL=tools\n"), (None, false));
        let hub_age = "/sys/bus/usb/devices/usb1/power/connected_duration";
        assert_eq!(write(hub_age, "330\n"), (Some(VolumeHint::Probing), false));
        assert_eq!(write(hub_age, "2000\n"), (None, false));
        assert_eq!(write("/proc/cmdline", "ro ds=nocloud\n"), (Some(VolumeHint::DataSource), false));
        assert_eq!(write("/sys/bus/usb/devices/1-1:1.0/bInterfaceClass", "08\n"), (Some(VolumeHint::Probing), false));
        assert_eq!(write(drive, "E:ID_FS_LABEL=cidata\nE:ID_FS_UUID=1\n"), (None, true));
        record_volumes(&root);
        assert!(!has_unread_volume(&root));
        assert_eq!(write(drive, "E:ID_FS_LABEL=cidata\nE:ID_FS_UUID=2\n"), (None, true));
    }
}
