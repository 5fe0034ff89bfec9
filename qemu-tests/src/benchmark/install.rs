//! Measures an installation from a stick, as a multiple of the time that `dd` takes in the same machine.

use std::time::Instant;

use anyhow::Result;
use image_builder::hardware::DiskBus;
use image_builder::installer::InstallerFormat;

use super::find_median;
use crate::lab::Lab;
use crate::machine::Backend;
use crate::scenario::{ONE_MACHINE, TestEnvironment};
use crate::scenarios::metal::server::{Server, open_image, pack_installer};

const MEASURED_PAIRS: u8 = 3;
/// Takes the place of the installer's program, and copies the raw image from a second stick.
const DD_UNIT: &str = "[Service]
Environment=STICK=/dev/disk/by-id/usb-QEMU_QEMU_HARDDISK_image-0:0
ExecStartPre=udevadm wait --settle /dev/nvme0n1 ${STICK}
ExecStart=
ExecStart=sh -ec 'echo dd begins; dd if=${STICK} of=/dev/nvme0n1 bs=4M conv=fsync; echo dd has ended'
Restart=no
StandardOutput=tty
TTYPath=/dev/ttyS0
";

/// Installs and copies alternately, each time to an empty NVMe disk. Prints the ratio of the medians.
///
/// # Errors
/// An installation or a copy fails.
pub fn measure_installations(lab: &Lab, backend: &dyn Backend, seed: u64) -> Result<()> {
    let env = &mut TestEnvironment::new(lab, backend, ONE_MACHINE, lab.folder.join("install"), seed)?;
    let (iso, image) = (pack_installer(env, InstallerFormat::Iso, "stick.iso")?, open_image(env)?.disk());
    let (mut installations, mut copies) = (Vec::new(), Vec::new());
    for pair in 1..=MEASURED_PAIRS {
        let server = Server::new(env, 0, DiskBus::Nvme)?.with_stick(&iso);
        let installer = server.with_parameters("kubeboot.install.disk=auto");
        let installation = measure_between(env, &installer, "installing on ", "[done] install kubeboot on")?;
        server.clear_firmware()?;
        let mut server = Server::new(env, 0, DiskBus::Nvme)?.with_stick(&iso);
        server.credentials.push(("systemd.unit-dropin.kubeboot-installer.service".to_owned(), DD_UNIT.into()));
        let server = server.with_drive("image", &image, false, &["usb-storage,drive=image,serial=image"]);
        let copy = measure_between(env, &server, "dd begins", "dd has ended")?;
        println!("pair {pair}: the installer {installation:.1} s, dd {copy:.1} s");
        installations.push(installation);
        copies.push(copy);
    }
    println!("installing takes {:.2} times as long as dd", find_median(&mut installations) / find_median(&mut copies));
    Ok(())
}

/// Returns the seconds between two lines on the console.
fn measure_between(env: &mut TestEnvironment, server: &Server, first: &str, last: &str) -> Result<f64> {
    let running = server.start(env)?;
    running.expect(first)?;
    let start = Instant::now();
    running.expect(last).map(|()| start.elapsed().as_secs_f64())
}
