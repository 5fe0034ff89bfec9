//! Refuses an installation after which the TPM would not open `/var`. Nobody may have its recovery key yet.

use std::fs::{self, File};
use std::io::Read as _;

use base::console_text::ErrorReport;
use common::sys::error::{Context, HostError};
use common::sys::files;
use common::sys::root::SystemRoot;
use model::disk::encryption::{MAX_HEADER_BYTES, has_luks_header, is_sealed_for_others};
use model::install::payload::PCR_KEY_PATH;

use crate::installer::failure::report_unchanged;

/// The measurement of the kernel image, in the only bank for which images have a signature.
const MEASUREMENT: &str = "/sys/class/tpm/tpm0/pcr-sha256/11";

fn refuse(reason: String, fix: String) -> Result<(), ErrorReport> {
    Err(ErrorReport { fix: vec![fix], ..report_unchanged(HostError::unexpected(reason)) })
}

/// A reinstallation deletes the kernel images that open an encrypted `/var`, so the new one needs their signer.
pub(super) fn check_kept_var(root: &SystemRoot, device: &str) -> Result<(), ErrorReport> {
    let mut header = Vec::new();
    let read = File::open(root.path(device)).and_then(|file| file.take(MAX_HEADER_BYTES).read_to_end(&mut header));
    read.context(format!("can't read {device}")).map_err(report_unchanged)?;
    let problem = match fs::read(root.path(PCR_KEY_PATH)) {
        _ if !has_luks_header(&header) => return Ok(()),
        Ok(key) if !is_sealed_for_others(&header, &key) => return Ok(()),
        Ok(_) => "has another signer",
        Err(_) => "is not signed",
    };
    let fix = "build it with the --secure-boot-key of the installed one, or erase the disk.";
    refuse(format!("{device} is encrypted, and this image {problem}"), fix.to_owned())
}

/// Checks that the TPM will open a new `/var`.
pub(super) fn check_encryption(root: &SystemRoot) -> Result<(), ErrorReport> {
    let is_measured = |digest: String| digest.trim().contains(|digit| digit != '0');
    let (reason, fix) = if !files::exists(&root.path(PCR_KEY_PATH)) {
        ("this image has no signed policy for the TPM", "build it with --secure-boot-key")
    } else if !files::exists(&root.path("/dev/tpmrm0")) {
        ("this machine has no TPM 2.0", "switch it on in the firmware's setup")
    } else if !fs::read_to_string(root.path(MEASUREMENT)).is_ok_and(is_measured) {
        ("the firmware does not measure with SHA-256", "choose SHA-256 for the TPM in the firmware's setup")
    } else {
        return Ok(());
    };
    refuse(format!("install.encrypt is true, but {reason}"), format!("{fix}, or remove install.encrypt."))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(root: &SystemRoot, path: &str, contents: impl AsRef<[u8]>) {
        fs::create_dir_all(root.path(path).parent().unwrap()).unwrap();
        fs::write(root.path(path), contents).unwrap();
    }

    fn describe(result: Result<(), ErrorReport>) -> String {
        result.err().map(|report| report.reasons.concat()).unwrap_or_default()
    }

    #[test]
    fn encryption_needs_a_policy_and_a_tpm_that_has_measured() {
        let folder = tempfile::tempdir().unwrap();
        let root = SystemRoot::at(folder.path());
        for (lack, path, contents) in [
            ("no signed policy", PCR_KEY_PATH, "key"),
            ("no TPM 2.0", "/dev/tpmrm0", ""),
            ("SHA-256", MEASUREMENT, "0000\n"),
            ("SHA-256", MEASUREMENT, "00A0\n"),
        ] {
            assert!(describe(check_encryption(&root)).contains(lack), "{lack}");
            write(&root, path, contents);
        }
        assert!(check_encryption(&root).is_ok());
    }

    #[test]
    fn encrypted_var_is_kept_only_for_its_signer() {
        let folder = tempfile::tempdir().unwrap();
        let root = SystemRoot::at(folder.path());
        let tokens = br#"{"tokens": {"0": {"tpm2_pubkey": "a2V5"}}}"#;
        write(&root, "/dev/luks", [&b"LUKS\xba\xbe"[..], &[0; 4090], tokens].concat());
        write(&root, "/dev/plain", [0; 8192]);
        assert!(check_kept_var(&root, "/dev/plain").is_ok());
        assert!(describe(check_kept_var(&root, "/dev/luks")).ends_with("is not signed"));
        write(&root, PCR_KEY_PATH, "other");
        assert!(describe(check_kept_var(&root, "/dev/luks")).ends_with("has another signer"));
        write(&root, PCR_KEY_PATH, "key");
        assert!(check_kept_var(&root, "/dev/luks").is_ok());
    }
}
