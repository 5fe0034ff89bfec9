//! `/var` must be on the disk that the machine booted from, and on no other. If it can't be, the console says
//! why.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::paths;
use base::timeline::EventKind;
use image_builder::cache::hash_file;

use crate::disk::{self, MountedVar};
use crate::machine::{Volume, report_channel};
use crate::scenario::{ONE_MACHINE, OUTPUT_TIMEOUT, Scenario, TestEnvironment, await_configured};
use crate::volumes;

/// The scenarios of this file.
pub const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "Another disk with the label of /var is not changed",
        requirements: ONE_MACHINE,
        run: check_foreign_disk_is_untouched,
    },
    Scenario {
        name: "A disk that is too small is reported, and /var grows with its disk",
        requirements: ONE_MACHINE,
        run: check_small_disk,
    },
    Scenario {
        name: "A damaged /var is reported and never formatted",
        requirements: ONE_MACHINE,
        run: check_damaged_state,
    },
];

/// How long a machine that can't continue must keep running. An emergency shell would appear at once.
const MIN_UPTIME: Duration = Duration::from_secs(5);

/// By how many MiB a disk is enlarged.
const ADDED_MIB: u64 = 1024;
/// How many MiB must stay free after `/var`, so that it can be encrypted later (`units/repart.d/30-var.conf`).
const ENCRYPTION_HEADER_MIB: u64 = 32;

fn check_foreign_disk_is_untouched(env: &mut TestEnvironment) -> Result<()> {
    let disk = env.create_disk()?;
    let other = volumes::create_labelled_disk(&env.folder, "kubeboot-var")?;
    let before = hash_file(&other)?;
    // The first boot creates the machine's own partition. The second boot finds both.
    for volumes_first in [true, false] {
        let mut spec = env.build_init_spec(&disk);
        spec.volumes.push(Volume { path: other.clone(), is_writable: true });
        spec.volumes_first = volumes_first;
        let mut machine = env.start_machine(spec)?;
        await_configured(&*machine)?;
        machine.cut_power()?;
        ensure!(hash_file(&other)? == before, "the other disk was written to");
    }
    // Mounted for writing, so that the journal is replayed after the power cut.
    let boots = fs::read_to_string(MountedVar::mount_writable(&disk)?.host_path(paths::BOOT_COUNT))
        .context("can't read the boot counter")?;
    ensure!(boots.trim() == "2", "the boot counter on the machine's own disk is {boots:?}, expected 2");
    Ok(())
}

fn check_small_disk(env: &mut TestEnvironment) -> Result<()> {
    let image_bytes = fs::metadata(&env.lab.image).context("can't examine the image")?.len();
    let disk = env.folder.join("small.raw");
    disk::create_disk(&env.lab.image, &disk, image_bytes.div_ceil(1 << 20) + 1024)?;
    let spec = env.build_init_spec(&disk);
    let mut machine = env.start_machine(spec)?;
    let sufficient_mib: u64 =
        machine.console().wait_for("a sufficient disk size on the console", OUTPUT_TIMEOUT, |text| {
            let (_, report) = text.split_once("The disk is too small for this machine's state (/var):")?;
            let (_, fix) = report.split_once("Fix: enlarge the disk to ")?;
            fix.split_once(" MiB or more")?.0.parse().ok()
        })?;
    report_channel::wait_for_event(machine.report(), "an error in the initrd", OUTPUT_TIMEOUT, |event| {
        matches!(event, EventKind::Error { command, .. } if command == "initrd").then_some(())
    })?;
    // The machine keeps running, and its message stays the last on the console. (The power button would not stop it:
    // only a completely booted system reacts to it.)
    let stopped = machine.wait_until_stopped(MIN_UPTIME);
    ensure!(stopped.is_err() && machine.is_running()?, "the machine did not keep running: {stopped:?}");
    let console = machine.console().text();
    ensure!(
        console.trim_end().ends_with("start the machine again."),
        "the console does not end with the fix:\n{console}"
    );
    machine.cut_power()?;
    // The size that the message named must be sufficient.
    disk::enlarge_disk(&disk, sufficient_mib)?;
    let before = measure_var_after_boot(env, &disk)?;
    disk::enlarge_disk(&disk, sufficient_mib + ADDED_MIB)?;
    let after = measure_var_after_boot(env, &disk)?;
    // The file system's metadata takes a small part of the added space.
    ensure!(
        after >= before + ADDED_MIB * 9 / 10,
        "{ADDED_MIB} MiB were added to the disk, and /var grew from {before} to {after}"
    );
    Ok(())
}

/// Boots a founder with this disk until it is configured, and returns how many MiB `/var` has for files.
fn measure_var_after_boot(env: &mut TestEnvironment, disk: &Path) -> Result<u64> {
    let spec = env.build_init_spec(disk);
    let mut machine = env.start_machine(spec)?;
    await_configured(&*machine)?;
    machine.cut_power()?;
    let free_mib = disk::measure_space_after_var(disk)?;
    ensure!(free_mib >= ENCRYPTION_HEADER_MIB, "only {free_mib} MiB are free after /var, too few to encrypt it");
    // Mounted for writing, so that changes in the journal count.
    MountedVar::mount_writable(disk)?.size_mib()
}

/// With only its first superblock erased, the file system has errors that e2fsck repairs only on request.
fn check_repair(env: &mut TestEnvironment, disk: &Path) -> Result<()> {
    disk::damage_first_superblock(disk)?;
    let spec = env.build_init_spec(disk);
    let mut machine = env.start_machine(spec)?;
    machine.console().wait_for_text("type repair: ", OUTPUT_TIMEOUT)?;
    machine.type_line("repair")?;
    // The error from before the repair would end `await_configured`.
    machine.report().wait_for_text("\"configured\"", OUTPUT_TIMEOUT)?;
    machine.cut_power()
}

fn check_damaged_state(env: &mut TestEnvironment) -> Result<()> {
    let disk = env.create_disk()?;
    let spec = env.build_init_spec(&disk);
    let mut machine = env.start_machine(spec)?;
    await_configured(&*machine)?;
    machine.cut_power()?;
    check_repair(env, &disk)?;
    disk::damage_var(&disk)?;
    let spec = env.build_init_spec(&disk);
    let mut machine = env.start_machine(spec)?;
    machine.console().wait_for("an error about /var with its fix on the console", OUTPUT_TIMEOUT, |text| {
        text.split_once("This machine's state (/var) is damaged:")?.1.find("fsck.repair=yes").map(drop)
    })?;
    machine.cut_power()?;
    ensure!(disk::is_var_damaged(&disk)?, "the damaged file system was written to");
    Ok(())
}
