//! An encrypted `/var`: LUKS2, with one key in the TPM and a recovery key for the admins.

use std::collections::BTreeMap;

use base::console_text::ErrorReport;
use base::fix::Problem;
use base::lenient::Lenient;
use base64::Engine as _;
use serde::Deserialize;
use zeroize::Zeroizing;

/// The name of the opened device below `/dev/mapper`.
pub const MAPPING_NAME: &str = "kubeboot-var";
/// The offsets and first bytes of LUKS2's two headers. cryptsetup restores either from the other.
const LUKS_MAGICS: [(usize, &[u8]); 2] = [(0, b"LUKS\xba\xbe"), (16 << 10, b"SKUL\xba\xbe")];
/// Why the TPM will not open `/var` at the next boot, from the initrd to `kubeboot status`.
pub const TPM_PROBLEM_FILE: &str = "/run/kubeboot/tpm-problem";

/// Whether a partition that begins with these bytes is encrypted.
pub fn has_luks_header(start: &[u8]) -> bool {
    LUKS_MAGICS.iter().any(|(offset, magic)| start.get(*offset..).is_some_and(|rest| rest.starts_with(magic)))
}

/// Explains a `/var` that only its recovery key opens.
pub fn explain_missing_tpm(reason: &str) -> Problem {
    let fix = "switch the TPM on in the firmware, restart the machine, and type the key once more. Until then, every \
               reboot waits at the console";
    Problem::new(format!("only the recovery key opens /var: {reason}"), fix)
}
/// The most that the first copy of a LUKS2 header can have. Its JSON begins behind a binary part, and ends with a zero.
pub const MAX_HEADER_BYTES: u64 = 4 << 20;
const BINARY_HEADER_BYTES: usize = 4096;
/// These letters have the same keys on most keyboard layouts. systemd writes its recovery keys with them too.
const MODHEX: &[u8; 16] = b"cbdefghijklnrtuv";
const KEY_LETTERS: usize = 64;

/// Formats random bytes as eight groups of eight letters.
pub fn format_recovery_key(bytes: &[u8; KEY_LETTERS / 2]) -> Zeroizing<String> {
    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    group_letters(digits.map(|digit| char::from(MODHEX[usize::from(digit)])))
}

/// Returns a typed key in the form in which it was enrolled, or none if it can't be one.
pub fn normalize_recovery_key(typed: &str) -> Option<Zeroizing<String>> {
    let letters = typed.chars().filter(|c| !matches!(c, '-' | ' ')).map(|c| c.to_ascii_lowercase());
    let is_valid = letters.clone().count() == KEY_LETTERS
        && letters.clone().all(|c| u8::try_from(c).is_ok_and(|byte| MODHEX.contains(&byte)));
    is_valid.then(|| group_letters(letters))
}

fn group_letters(letters: impl Iterator<Item = char>) -> Zeroizing<String> {
    let mut key = Zeroizing::new(String::with_capacity(2 * KEY_LETTERS));
    for (index, letter) in letters.enumerate() {
        key.extend((index > 0 && index % 8 == 0).then_some('-').into_iter().chain([letter]));
    }
    key
}

/// Whether the TPM opens a partition with this header only for kernel images of other signers. The key is in PEM.
pub fn is_sealed_for_others(header: &[u8], public_key: &[u8]) -> bool {
    #[derive(Default, Deserialize)]
    struct Metadata {
        tokens: BTreeMap<String, Lenient<Token>>,
    }
    #[derive(Default, Deserialize)]
    struct Token {
        tpm2_pubkey: Option<String>,
    }
    let json = header.get(BINARY_HEADER_BYTES..).and_then(|rest| rest.split(|byte| *byte == 0).next());
    let Metadata { tokens } = serde_json::from_slice(json.unwrap_or_default()).unwrap_or_default();
    let decode = |token: Lenient<Token>| base64::engine::general_purpose::STANDARD.decode(token.0.tpm2_pubkey?).ok();
    let keys: Vec<Vec<u8>> = tokens.into_values().filter_map(decode).collect();
    !keys.is_empty() && keys.iter().all(|key| key.trim_ascii() != public_key.trim_ascii())
}

/// Reports that the TPM has not opened `device`.
pub fn report_locked_var(device: &str, reason: &str) -> ErrorReport {
    ErrorReport {
        summary: "This machine's state (/var) is locked".to_owned(),
        reasons: vec![format!("{device} is encrypted, and no TPM opens it: {reason}")],
        state: "The data is unchanged.".to_owned(),
        fix: vec![
            "start the disk in its own machine, with the TPM on, and from an image that has the same signer,"
                .to_owned(),
            "or type the key that kubeboot recovery-key has shown. This machine's TPM then opens it in future."
                .to_owned(),
        ],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signer_is_compared_with_the_keys_of_the_tpm_tokens() {
        let header =
            |tokens: &str| [&[1; 4096][..], format!(r#"{{"tokens": {{{tokens}}}}}"#).as_bytes(), b"\0\0x"].concat();
        let sealed = header(r#""0": {"type": "other"}, "1": {"type": "systemd-tpm2", "tpm2_pubkey": "a2V5Cg=="}"#);
        assert!(is_sealed_for_others(&sealed, b"other") && !is_sealed_for_others(&sealed, b"key"));
        // Only the recovery key opens these, with any image.
        assert!(!is_sealed_for_others(&header(""), b"key") && !is_sealed_for_others(LUKS_MAGICS[0].1, b"key"));
    }

    #[test]
    fn a_partition_is_encrypted_while_one_of_its_headers_is_left() {
        let second = [&[0; 16 << 10][..], b"SKUL\xba\xbe"].concat();
        assert!(has_luks_header(b"LUKS\xba\xbe\0\x02") && has_luks_header(&second));
        assert!(!has_luks_header(&[0; 20 << 10]) && !has_luks_header(b"LUKS"));
    }

    #[test]
    fn recovery_key_may_be_typed_without_hyphens_and_in_capitals() {
        let key = format_recovery_key(&std::array::from_fn(|index| (index * 17) as u8));
        assert!(key.starts_with("ccbbddee-ffgghhii-") && key.len() == 71, "{}", *key);
        assert_eq!(normalize_recovery_key(&key.replace('-', "").to_uppercase()), Some(key.clone()));
        assert_eq!([&key[1..], &key.replacen('c', "a", 1), ""].map(normalize_recovery_key), [None, None, None]);
    }
}
