//! Takes the place of systemd's emergency shell in the initrd, to which nobody could log in.

use std::time::Duration;

use base::console_text::ErrorReport;
use common::sys::root::SystemRoot;
use common::sys::{files, process};
use node::machine::pci::{self, DeviceClass};

const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(30);
/// `emergency.service` restarts the machine.
const STATE: &str = "The data on /var is unchanged. The machine tries again in 10 minutes.";

/// Finds out why systemd has given up.
pub(super) fn explain_failure(initrd: &SystemRoot) -> ErrorReport {
    let list_names = |folder| -> Vec<String> {
        let paths = files::list_directory(&initrd.path(folder)).unwrap_or_default();
        paths.iter().filter_map(|path| Some(path.file_name()?.to_str()?.to_owned())).collect()
    };
    if list_names("/dev/disk/by-partlabel").iter().any(|label| label.starts_with("kubeboot-root")) {
        let arguments = ["list-units", "--failed", "--plain", "--no-legend"];
        let units = process::run_program("systemctl", &arguments, SYSTEMCTL_TIMEOUT).unwrap_or_default();
        return report_damaged_image(&units);
    }
    let mut disks = list_names("/sys/block");
    disks.retain(|name| !name.starts_with("loop"));
    report_missing_disk(&disks, &pci::list_devices_without_driver(initrd, DeviceClass::Storage))
}

fn report_missing_disk(disks: &[String], controllers_without_driver: &[String]) -> ErrorReport {
    let mut reasons = vec![match disks {
        [] => "Linux sees no disk".to_owned(),
        disks => format!("Linux sees {}, but no partition kubeboot-root", disks.join(", ")),
    }];
    reasons.extend(controllers_without_driver.iter().map(|id| format!("the storage controller {id} has no driver")));
    ErrorReport {
        summary: "The disk with the OS image was not found".to_owned(),
        reasons,
        state: STATE.to_owned(),
        fix: vec![
            "attach the disk by virtio, SATA or NVMe,".to_owned(),
            "or, for a RAID controller or an SD card, build the image with --platform metal.".to_owned(),
        ],
    }
}

/// `failed_units` has a line for each unit, which begins with its name.
fn report_damaged_image(failed_units: &str) -> ErrorReport {
    let units = failed_units.lines().filter_map(|line| line.split_whitespace().next());
    let mut reasons: Vec<String> = units.map(|unit| format!("{unit} has failed")).collect();
    if reasons.is_empty() {
        reasons.push("no root partition belongs to this kernel, or the disk appeared too late".to_owned());
    }
    ErrorReport {
        summary: "The OS image on the disk can't be started".to_owned(),
        reasons,
        state: STATE.to_owned(),
        fix: vec![
            "after an upgrade, hold the space bar at power-on and choose the other image;".to_owned(),
            "otherwise check the disk, start the installer and answer keep, which keeps the node's data;".to_owned(),
            "or write the whole image again, which deletes the node's data.".to_owned(),
        ],
    }
}
