//! Opens an encrypted `/var`: by the TPM, or else by the recovery key that a person types.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base::paths;
use common::console::Console;
use common::sys::error::HostError;
use common::sys::root::SystemRoot;
use common::sys::{files, process, wait};
use model::disk::VarError;
use model::disk::encryption::{MAPPING_NAME, TPM_PROBLEM_FILE, normalize_recovery_key, report_locked_var};

use crate::boot::initrd::question::ask_on_each_console;

/// The options of systemd-repart and systemd-cryptenroll for the key in the TPM. It opens for every kernel image whose
/// measurement in PCR 11 is signed. No other PCR counts, so that an update of the firmware locks nobody out.
pub const TPM_POLICY: [&str; 3] = ["--tpm2-device=auto", "--tpm2-pcrs=", "--tpm2-public-key-pcrs=11"];

/// systemd-stub has put these two sections of the kernel image into the initrd.
const SIGNATURE: &str = "/.extra/tpm2-pcr-signature.json";
const PUBLIC_KEY: &str = "/.extra/tpm2-pcr-public-key.pem";
/// The typed key, while programs read it.
const KEY_FILE: &str = "/run/kubeboot-recovery-key";
const TOOL_TIMEOUT: Duration = Duration::from_secs(180);
/// How long the TPM may take to appear or to end its self-test.
const TPM_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns when the device is open. Without a TPM that opens it, that needs a person.
///
/// # Errors
/// No console is left to ask on.
pub(super) fn unlock_var(initrd: &SystemRoot, device: &str, mut note: impl FnMut(&str)) -> Result<(), VarError> {
    // udev does not load this in the initrd, and a device keeps the cipher with which it was opened. It fails on a
    // processor without AES instructions.
    let _ = run("modprobe", &["aesni_intel"]);
    let Err(error) = unlock_by_tpm(initrd, device) else { return Ok(()) };
    let reason = error.to_string();
    Console::open(initrd).print(|colors| report_locked_var(device, &reason).render(colors));
    let is_open = ask_on_each_console(
        initrd,
        |it| it.ask_secret("Recovery key, which is not shown: "),
        |line| {
            let Some(key) = normalize_recovery_key(line) else {
                note("a recovery key has 64 letters, in groups of 8");
                return false;
            };
            let written = files::write_volatile(&initrd.path(KEY_FILE), key.as_bytes(), 0o600).map_err(HostError::from);
            let opened = written.and_then(|()| attach(device, KEY_FILE, "luks"));
            match &opened {
                Ok(()) => note(&enrol_tpm(device).map_or_else(
                    |error| {
                        let _ = files::create_directory(&initrd.path(paths::RUN), 0o755).and_then(|()| {
                            files::write_volatile(&initrd.path(TPM_PROBLEM_FILE), error.to_string().as_bytes(), 0o644)
                        });
                        format!("/var is open, but the next boot asks again: {error}")
                    },
                    |()| "/var is open, and this machine's TPM opens it from now on".to_owned(),
                )),
                Err(error) => note(&format!("this key does not open {device}: {error}")),
            }
            let _ = files::remove_file(&initrd.path(KEY_FILE));
            opened.is_ok()
        },
    );
    // The threads that still ask end with this process, and can't do that themselves.
    Console::open(initrd).enable_echo();
    if is_open { Ok(()) } else { Err(VarError::Locked { device: device.to_owned(), reason }) }
}

fn run(program: &str, arguments: &[&str]) -> Result<(), HostError> {
    Ok(process::run_program(program, arguments, TOOL_TIMEOUT).map(drop)?)
}

fn attach(device: &str, key_file: &str, options: &str) -> Result<(), HostError> {
    run("systemd-cryptsetup", &["attach", MAPPING_NAME, device, key_file, &format!("{options},headless=true,discard")])
}

/// The signature is for the kernel image and this word, once. A TPM that comes late gets it before its enrolment.
fn measure_initrd() -> Result<(), HostError> {
    static IS_MEASURED: AtomicBool = AtomicBool::new(false);
    if !IS_MEASURED.load(Ordering::Relaxed) {
        run("/usr/lib/systemd/systemd-pcrextend", &["enter-initrd"])?;
        IS_MEASURED.store(true, Ordering::Relaxed);
    }
    Ok(())
}

fn unlock_by_tpm(initrd: &SystemRoot, device: &str) -> Result<(), HostError> {
    if !files::exists(&initrd.path(SIGNATURE)) {
        return Err(HostError::unexpected("this kernel image has no signed policy"));
    }
    let has_tpm = || files::exists(&initrd.path("/dev/tpmrm0")).then_some(()).ok_or("the machine has none".to_owned());
    wait::wait_until("a TPM 2.0", TPM_TIMEOUT, Duration::from_millis(100), has_tpm)?;
    measure_initrd()?;
    let options = format!("luks,tpm2-device=auto,tpm2-signature={SIGNATURE}");
    let open = || attach(device, "-", &options);
    wait::wait_until("the TPM", TPM_TIMEOUT, TPM_TIMEOUT / 4, open).map_err(|timeout| timeout.last_seen)
}

/// Replaces the key of the earlier TPM. That is wiped first, because systemd-cryptenroll adds no second key with the same
/// policy.
fn enrol_tpm(device: &str) -> Result<(), HostError> {
    if !["/dev/tpmrm0", PUBLIC_KEY].iter().all(|path| files::exists(std::path::Path::new(path))) {
        return Err(HostError::unexpected("the machine has no TPM 2.0, or the kernel image no signed policy"));
    }
    measure_initrd()?;
    run("systemd-cryptenroll", &["--wipe-slot=tpm2", device])?;
    let [key, public_key] = [format!("--unlock-key-file={KEY_FILE}"), format!("--tpm2-public-key={PUBLIC_KEY}")];
    // With the signature, it tries whether the TPM gives the key back.
    let signature = format!("--tpm2-signature={SIGNATURE}");
    run("systemd-cryptenroll", &[&TPM_POLICY[..], &[&key, &public_key, &signature, device]].concat())
}
