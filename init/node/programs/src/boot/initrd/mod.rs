//! The first stage of a boot, in the initrd: it mounts `/var`, makes the real root's `/etc` writable, and restores
//! the few files in `/etc` that persist.
//!
//! The overlay's lower layer is the image's `/etc`. The upper layer is a tmpfs, which a power-off deletes, so a file
//! that an attacker adds there does not survive a reboot. This stage and `kubeboot boot` write persistent files again
//! at each boot.

mod dhcp_identity;
mod emergency;
mod question;
mod unlock;
mod var;

use std::io;
use std::path::Path;

use base::console_text::{self, ErrorReport};
use base::exit::Exit;
use base::fix::Problem;
use base::paths;
use base::timeline::EventKind;
use configuration::settings::validate_known_inputs;
use configuration::sources::{self, RawSources};
use tracing::{error, warn};
pub use unlock::TPM_POLICY;

use common::console::Console;
use common::sys::root::SystemRoot;
use common::sys::{files, wait};
use model::disk::VarError;
use node::machine::event_log::EventWriter;
use node::machine::{disk, machine_id, mounts};

use crate::boot::reset;

/// The directory of the overlay's upper layer and work directory. `/run` is moved to the real root later.
const OVERLAY_DIRECTORY: &str = "/run/kubeboot/etc";

#[derive(Debug, clap::Args)]
pub struct Args {
    /// The real root
    #[arg(long, default_value = "/sysroot")]
    sysroot: std::path::PathBuf,
    /// Only explain why systemd has given up
    #[arg(long)]
    emergency: bool,
}

pub fn run(args: &Args) -> Exit {
    let initrd = SystemRoot::host();
    let mut console = Console::open(&initrd);
    let result = match args.emergency {
        true => Err(emergency::explain_failure(&initrd)),
        false => prepare_root(&initrd, &SystemRoot::at(&args.sysroot), &mut console),
    };
    let Err(report) = result else { return Exit::Success };
    report_error(&initrd, &report);
    console.print(|colors| report.render(colors));
    // Without /var and /etc the boot can't continue, and nobody can log in here. So the command waits, and the fix
    // stays on the screen as the last text.
    wait::wait_for_signal();
    Exit::Failure
}

/// Sends the error to the event device. This early, the kernel command line is the only source that can name the
/// device.
fn report_error(initrd: &SystemRoot, report: &ErrorReport) {
    let command_line = files::read_optional(&initrd.path("/proc/cmdline")).ok().flatten().unwrap_or_default();
    let raw_sources = RawSources { command_line: command_line.into(), ..RawSources::default() };
    let message = report.to_line();
    // The event must be in the file before the device is configured, because the device gets what the file contains.
    EventWriter::open(initrd).emit(EventKind::Error { command: "initrd".to_owned(), message });
    if let Some(device) =
        validate_known_inputs(sources::parse_sources(&raw_sources)).ok().and_then(|validated| validated.settings.report)
        && let Err(error) = EventWriter::set_device(initrd, &device)
    {
        println!("kubeboot: events can't be sent to {device}: {error}");
    }
}

fn prepare_root(initrd: &SystemRoot, real: &SystemRoot, console: &mut Console) -> Result<(), ErrorReport> {
    let imported = node::sources::esp_credentials::import_credentials(initrd);
    if let Err(error) = &imported {
        warn!(
            "{}",
            Problem::new(format!("the credentials of the ESP can't be imported: {error}"), "replace them by user-data")
        );
    }
    mount_or_repair_var(initrd, real, console).map_err(|error| error.to_report())?;
    if imported.is_ok() {
        reset::forget_removed_parameter(initrd, real);
    }
    if reset::finish_pending_reset(initrd, real)? {
        println!("kubeboot: this machine was reset: it starts as at its first boot");
    }
    mount_etc_overlay(initrd, real).map_err(|error| {
        let reason = format!("an overlay can't be mounted on {}: {error}", real.path("/etc").display());
        build_error_report(reason, "boot an image whose initrd has the overlay module.")
    })?;
    write_machine_id(real)?;
    write_host_name(real);
    Ok(())
}

/// Nobody can change the kernel command line of a server with Secure Boot, so the console offers the repair.
fn mount_or_repair_var(initrd: &SystemRoot, real: &SystemRoot, console: &mut Console) -> Result<(), VarError> {
    let mut mount = |command_line: &str| {
        let note = |note: &str| console.print(|colors| console_text::format_note(note, colors));
        let result = var::mount_var(initrd, real, command_line, note);
        if let Some(error) = result.as_ref().err().filter(|error| error.may_be_repaired()) {
            report_error(initrd, &error.to_report());
            console.print(|colors| error.to_report().render(colors));
        }
        result
    };
    let mut result = mount(&disk::read_command_line(initrd));
    if result.as_ref().is_err_and(VarError::may_be_repaired) {
        question::ask_on_each_console(
            initrd,
            |it| it.ask("To repair /var, type repair: "),
            |line| {
                if line.trim() == "repair" {
                    result = mount("fsck.mode=force fsck.repair=yes");
                }
                !result.as_ref().is_err_and(VarError::may_be_repaired)
            },
        );
    }
    result
}

fn build_error_report(reason: String, fix: &str) -> ErrorReport {
    ErrorReport {
        summary: "This machine's /etc could not be prepared".to_owned(),
        reasons: vec![reason],
        state: "The machine does not continue to start. The data on /var is unchanged.".to_owned(),
        fix: vec![fix.to_owned()],
    }
}

fn mount_etc_overlay(initrd: &SystemRoot, real: &SystemRoot) -> io::Result<()> {
    let (upper, work) = (initrd.path(OVERLAY_DIRECTORY).join("upper"), initrd.path(OVERLAY_DIRECTORY).join("work"));
    files::create_directory(&initrd.path(paths::RUN), 0o755)?;
    files::create_directory(&initrd.path(OVERLAY_DIRECTORY), 0o755)?;
    files::create_directory(&upper, 0o755)?;
    files::create_directory(&work, 0o700)?;
    let etc = real.path("/etc");
    mounts::mount_overlay(&etc, &upper, &work, &etc)
}

/// Writes the machine ID to `/etc` before the real systemd starts and reads it. The ID is generated once and kept on
/// `/var`.
fn write_machine_id(real: &SystemRoot) -> Result<(), ErrorReport> {
    let state = real.path(paths::STATE);
    let path = real.path(paths::MACHINE_ID);
    let failed = |error: io::Error| {
        let reason = format!("the machine ID can't be saved in {}: {error}", path.display());
        build_error_report(reason, "check the disk that holds /var, and start the machine again.")
    };
    // The file system is empty at the first boot. systemd-tmpfiles runs later, with the same modes.
    files::create_directory(&real.path("/var/lib"), 0o755).map_err(failed)?;
    files::create_directory(&state, 0o700).map_err(failed)?;
    dhcp_identity::configure_client_identifier(real).map_err(|error| {
        let reason = format!("the identifier for DHCP can't be saved ({}): {error}", paths::DHCP_BY_MAC);
        build_error_report(reason, "check the disk that holds /var, and start the machine again.")
    })?;
    let id = match machine_id::parse_machine_id(&files::read_optional(&path).map_err(failed)?.unwrap_or_default()) {
        Some(id) => id,
        None => {
            if files::exists(&path) {
                warn!(
                    "{} is damaged: expected 32 hexadecimal digits. The machine gets a new ID: its journal \
                     starts a new directory, and its DHCP address may change",
                    path.display()
                );
            }
            let id = machine_id::generate_machine_id().map_err(failed)?;
            files::write_atomic(&path, machine_id::format_machine_id(&id).as_bytes(), 0o444).map_err(failed)?;
            id
        }
    };
    write_volatile_file(&real.path("/etc/machine-id"), &machine_id::format_machine_id(&id), 0o444)
}

/// Writes the node's pinned name to `/etc/hostname`, or the one that a reset has kept. Otherwise the image's host name
/// stays until `kubeboot boot` sets another.
fn write_host_name(real: &SystemRoot) {
    // `kubeboot boot` reports a damaged node.json, because it knows the fix.
    if let Some(name) = reset::read_node_name(real)
        && let Err(report) = write_volatile_file(&real.path("/etc/hostname"), &format!("{name}\n"), 0o644)
    {
        error!("{}", report.to_line());
    }
}

/// Writes a file in the tmpfs layer, so without fsync.
fn write_volatile_file(path: &Path, text: &str, mode: u32) -> Result<(), ErrorReport> {
    files::write_volatile(path, text.as_bytes(), mode).map_err(|error| {
        let reason = format!("{} can't be written: {error}", path.display());
        build_error_report(reason, "give the machine more memory: /run is full.")
    })
}
