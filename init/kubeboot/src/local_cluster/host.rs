//! Finds what this computer has for virtual machines: QEMU, firmware, KVM and libfaketime.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use model::architecture::Architecture;
use model::local_cluster::firmware::{FlashImage, pair_code_with_variables, parse_descriptor};
use model::local_cluster::qemu::{self, Accelerator};

use crate::local_cluster::machine::{POLL_INTERVAL, PROCESS_TIMEOUT};
use crate::sys::environment::read_variable;
use crate::sys::error::{Context, HostError};
use crate::sys::process::run_program;
use crate::sys::user_folders::UserFolder;
use crate::sys::{files, wait};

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
/// The device file proves nothing: on some hosts it can be opened, but guests hang.
pub(super) fn choose_accelerator(folder: &Path, architecture: Architecture) -> Accelerator {
    let is_mac = cfg!(target_os = "macos");
    let own = if is_mac { Accelerator::Hvf } else { Accelerator::Kvm };
    let reason = match File::options().read(true).write(true).open("/dev/kvm") {
        _ if architecture != Architecture::HOST => "this computer has another architecture",
        device if (is_mac || device.is_ok()) && starts_under(own, folder) => return own,
        _ if is_mac => "no kernel starts with Apple's hypervisor",
        Ok(_) => "no kernel starts with this computer's KVM",
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            "you may not use /dev/kvm (to change that: sudo usermod -aG kvm $USER, and log in again)"
        }
        Err(_) => "this computer has no /dev/kvm",
    };
    eprintln!("[warn] {reason}, so the processors are emulated, which is about ten times slower");
    Accelerator::Tcg
}

fn starts_under(accelerator: Accelerator, folder: &Path) -> bool {
    let (mut command, log) = (Command::new(qemu::name_program(Architecture::HOST)), "kvm-probe.log");
    let _ = fs::remove_file(folder.join(log));
    command.args(qemu::list_probe_arguments(Architecture::HOST, accelerator));
    command.args(["-kernel", qemu::KERNEL, "-serial", &format!("file:{log}")]);
    let command = command.current_dir(folder).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let Ok(mut probe) = command.spawn() else { return false };
    let has_ended = || probe.try_wait().ok().flatten().ok_or(());
    let _ = wait::wait_until("the probe's end", qemu::KVM_PROBE_TIMEOUT, POLL_INTERVAL, has_ended);
    // A guest that hangs in the host's kernel may not end at once, so nothing waits for it.
    let _ = probe.kill();
    fs::read(folder.join(log)).is_ok_and(|log| String::from_utf8_lossy(&log).contains(qemu::MISSING_ROOT_MESSAGE))
}

pub(super) fn find_faketime_library() -> Option<String> {
    let mut usual = LIBRARY_FOLDERS.iter().map(|folder| format!("{folder}/faketime/libfaketimeMT.so.1"));
    read_variable(FAKETIME_VARIABLE).or_else(|| usual.find(|path| Path::new(path).is_file()))
}
