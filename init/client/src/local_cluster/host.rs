//! Finds what this computer has for virtual machines: QEMU, firmware, KVM and libfaketime.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use base::architecture::Architecture;
use common::sys::environment::read_variable;
use common::sys::error::{Context, HostError};
use common::sys::process::run_program;
use common::sys::user_folders::UserFolder;
use common::sys::{clock, files, wait};
use model::local_cluster::firmware::{FlashImage, pair_code_with_variables, parse_descriptor};
use model::local_cluster::probe::{ProbeObservation, ProbeWatch, list_probe_arguments};
use model::local_cluster::qemu::{self, Accelerator};

use crate::local_cluster::machine::{POLL_INTERVAL, PROCESS_TIMEOUT};

/// Names libfaketime where no distribution has it.
const FAKETIME_VARIABLE: &str = "KUBEBOOT_FAKETIME_LIBRARY";
/// The folders of libraries in Debian, Fedora and Arch Linux.
const LIBRARY_FOLDERS: [&str; 4] =
    ["/usr/lib/x86_64-linux-gnu", "/usr/lib/aarch64-linux-gnu", "/usr/lib64", "/usr/lib"];

/// Checks that QEMU starts.
pub fn check_qemu(architecture: Architecture) -> Result<(), HostError> {
    Ok(run_program(&qemu::name_program(architecture), &["--version"], PROCESS_TIMEOUT).map(drop)?)
}

/// Returns the firmware that the user has named, by its descriptor or its code, or else the distribution's.
pub fn find_firmware(named: Option<&Path>, architecture: Architecture) -> Result<[FlashImage; 2], HostError> {
    let is_installed = |images: &[FlashImage; 2]| images.iter().all(|image| image.file.is_file());
    let read = |path: &Path| parse_descriptor(&fs::read(path).ok()?, architecture).filter(is_installed);
    if let Some(path) = named {
        let is_descriptor = path.extension().is_some_and(|end| end == "json");
        let images =
            if is_descriptor { read(path) } else { pair_code_with_variables(path.to_owned()).filter(is_installed) };
        let expected =
            "expected QEMU's descriptor of UEFI firmware without Secure Boot, or a file …CODE… beside its …VARS…";
        return images.ok_or_else(|| HostError::unexpected(expected)).context(path.display());
    }
    let search_path = std::env::var_os("PATH").unwrap_or_default();
    let programs =
        std::env::split_paths(&search_path).find(|folder| folder.join(qemu::name_program(architecture)).exists());
    let mut folders = vec![PathBuf::from("/usr/share")];
    folders.extend(programs.map(|folder| folder.with_file_name("share")));
    folders.push("/etc".into());
    folders.extend(UserFolder::Config.locate().ok().and_then(|own| Some(own.parent()?.to_owned())));
    // A file hides one of the same name in an earlier folder, and the names give the order.
    let paths =
        folders.iter().flat_map(|folder| files::list_directory(&folder.join("qemu/firmware")).unwrap_or_default());
    let by_name: BTreeMap<_, _> = paths.filter_map(|path| Some((path.file_name()?.to_owned(), path))).collect();
    let found = by_name.values().find_map(|path| read(path));
    found.ok_or_else(|| {
        HostError::unexpected(format!("/usr/share/qemu/firmware describes no UEFI firmware for {architecture}"))
    })
}

/// Returns this computer's accelerator if the kernel starts with it, and otherwise says why the processors are emulated.
pub(super) fn choose_accelerator(folder: &Path, architecture: Architecture) -> Accelerator {
    let is_mac = cfg!(target_os = "macos");
    let (own, name) =
        if is_mac { (Accelerator::Hvf, "Apple's hypervisor") } else { (Accelerator::Kvm, "this computer's KVM") };
    let reason = match File::options().read(true).write(true).open("/dev/kvm") {
        _ if architecture != Architecture::HOST => "this computer has another architecture".to_owned(),
        device if is_mac || device.is_ok() => {
            match probe_accelerator(Command::new(qemu::name_program(architecture)), own, folder) {
                Ok(()) => return own,
                Err(reason) => format!("no kernel starts with {name} ({reason})"),
            }
        }
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            "you may not use /dev/kvm (to change that: sudo usermod -aG kvm $USER, and log in again)".to_owned()
        }
        _ => "this computer has no /dev/kvm".to_owned(),
    };
    eprintln!("[warn] {reason}, so the processors are emulated, which is about ten times slower");
    Accelerator::Tcg
}

/// Lets `program`, a QEMU, start the kernel in the cluster's folder. Returns the reason if that fails.
fn probe_accelerator(mut program: Command, accelerator: Accelerator, folder: &Path) -> Result<(), String> {
    let (console, errors) = ("kvm-probe.log", "kvm-probe-errors.log");
    let _ = fs::remove_file(folder.join(console));
    let log = File::create(folder.join(errors)).map_err(|error| format!("can't create {errors}: {error}"))?;
    program.args(list_probe_arguments(Architecture::HOST, accelerator));
    program.args(["-kernel", qemu::KERNEL, "-serial", &format!("file:{console}")]);
    program.current_dir(folder).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
    let mut probe = program.spawn().map_err(|error| format!("QEMU does not start: {error}"))?;
    let read_log = |name| String::from_utf8_lossy(&fs::read(folder.join(name)).unwrap_or_default()).into_owned();
    let (start, mut watch) = (clock::monotonic(), ProbeWatch::new(accelerator));
    let verdict = wait::wait_until("the probe's end", watch.max_duration(), POLL_INTERVAL, || {
        let (elapsed, has_ended) = (clock::monotonic().saturating_sub(start), !matches!(probe.try_wait(), Ok(None)));
        let seen = ProbeObservation { elapsed, has_ended, console: &read_log(console), errors: &read_log(errors) };
        watch.judge(seen).ok_or("a kernel that is starting")
    });
    // A guest that hangs in the host's kernel may not end at once, so nothing waits for it.
    let _ = probe.kill();
    verdict.map_err(|timeout| timeout.to_string())?
}

pub(super) fn find_faketime_library() -> Option<String> {
    let mut usual = LIBRARY_FOLDERS.iter().map(|folder| format!("{folder}/faketime/libfaketimeMT.so.1"));
    read_variable(FAKETIME_VARIABLE).or_else(|| usual.find(|path| Path::new(path).is_file()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probe_reads_the_console_and_quotes_qemu() {
        let folder = tempfile::tempdir().unwrap();
        let probe = |script: &str| {
            let mut program = Command::new("sh");
            program.args(["-c", script, "qemu"]);
            probe_accelerator(program, Accelerator::Kvm, folder.path())
        };
        assert_eq!(probe("for last; do :; done; echo Unable to mount root fs >${last#file:}"), Ok(()));
        // The first probe's console must not count for the second.
        assert_eq!(probe("echo no KVM >&2").unwrap_err(), "QEMU ended early; QEMU's last message is \"no KVM\"");
    }
}
