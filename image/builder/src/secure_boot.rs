//! The user's key for Secure Boot. It also signs the policy by which a TPM opens an encrypted `/var`.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, ensure};
use base64::Engine as _;
use sha2::{Digest as _, Sha256};
use tempfile::TempDir;

use crate::cache::Cache;
use crate::command::capture_output;
use crate::tools_tree::ToolsTree;

/// A private key and its certificate, both in PEM.
#[derive(Debug, Clone)]
pub struct SecureBootKey {
    key: PathBuf,
    certificate: PathBuf,
    /// SHA-256 of the certificate.
    pub fingerprint: String,
    /// Whether the image gives the certificate to firmware in setup mode.
    pub(crate) is_enrolled: bool,
}

/// Copies of both files where programs of the tools tree see them. They are deleted on drop.
pub(crate) struct StagedKey(TempDir);

impl SecureBootKey {
    /// Checks the files as far as that is possible before anything is built.
    ///
    /// # Errors
    /// A file can't be read, or has no key or certificate.
    pub fn open(key: &Path, certificate: &Path) -> Result<Self> {
        let read = |path: &Path| {
            let bytes = zeroize::Zeroizing::new(fs::read(path).map_err(|error| {
                let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
                anyhow!(
                    "Cannot read {}: {error}. Fix: give the full path. docs/secure-boot.md makes a first key",
                    path.display()
                )
            })?);
            anyhow::Ok(zeroize::Zeroizing::new(String::from_utf8_lossy(&bytes).into_owned()))
        };
        let (key_text, text) = (read(key)?, read(certificate)?);
        ensure!(
            key_text.contains("PRIVATE KEY-----") && !key_text.contains("ENCRYPTED"),
            "{} is no private key in PEM without a passphrase. Fix: name the key, or convert it: openssl pkey -in KEY -out COPY",
            key.display()
        );
        let body = text.split("-----BEGIN CERTIFICATE-----").nth(1).and_then(|rest| rest.split('-').next());
        let der =
            body.and_then(|body| base64::engine::general_purpose::STANDARD.decode(body.replace(['\n', '\r'], "")).ok());
        let der = der.with_context(|| {
            let fix = "name the certificate, or convert it: openssl x509 -inform der -in CERTIFICATE -out COPY";
            format!("{} is no certificate in PEM. Fix: {fix}", certificate.display())
        })?;
        Ok(Self {
            key: key.to_owned(),
            certificate: certificate.to_owned(),
            fingerprint: format!("{:x}", Sha256::digest(der)),
            is_enrolled: true,
        })
    }

    /// Chooses whether firmware in setup mode gets the certificate, as it does by default.
    #[must_use]
    pub fn with_enrolment(self, is_enrolled: bool) -> Self {
        Self { is_enrolled, ..self }
    }

    /// Copies the files, and checks that they belong together and that every firmware and TPM takes them.
    pub(crate) fn stage(&self, cache: &Cache, tools: &ToolsTree) -> Result<StagedKey> {
        let folder = tempfile::Builder::new().permissions(fs::Permissions::from_mode(0o700)).tempdir_in(cache.root());
        let staged = StagedKey(folder.context("Cannot create a folder in the cache")?);
        for (from, to) in [(&self.key, staged.key()), (&self.certificate, staged.certificate())] {
            fs::copy(from, &to)
                .and_then(|_| fs::set_permissions(&to, fs::Permissions::from_mode(0o600)))
                .with_context(|| format!("Cannot copy {}", from.display()))?;
        }
        let openssl = |arguments: &[&str], file: PathBuf| {
            capture_output(
                tools.command("openssl").args(arguments).arg("-in").arg(file),
                "read the key for Secure Boot",
            )
        };
        let described = openssl(&["x509", "-noout", "-text", "-pubkey"], staged.certificate())?;
        ensure!(
            described.contains("rsaEncryption") && described.contains("(2048 bit)"),
            "{} is not for an RSA key of 2048 bits, the only kind that all firmware and TPMs take. Fix: make one as \
             docs/secure-boot.md shows",
            self.certificate.display()
        );
        ensure!(
            described.contains(openssl(&["pkey", "-pubout"], staged.key())?.trim()),
            "{} is not the key of {}. Fix: name the two files that were made together",
            self.key.display(),
            self.certificate.display()
        );
        Ok(staged)
    }
}

impl StagedKey {
    fn key(&self) -> PathBuf {
        self.0.path().join("key.pem")
    }

    fn certificate(&self) -> PathBuf {
        self.0.path().join("certificate.pem")
    }

    /// Returns the options with which mkosi signs the boot loader, the kernel image and its PCR policy.
    pub(crate) fn list_mkosi_options(&self) -> Vec<String> {
        let (key, certificate) = (self.key().display().to_string(), self.certificate().display().to_string());
        let mut options = vec!["--sign-initrd-pcrs=no".to_owned()];
        for name in ["secure-boot", "sign-expected-pcr"] {
            options.extend([
                format!("--{name}=yes"),
                format!("--{name}-key={key}"),
                format!("--{name}-certificate={certificate}"),
            ]);
        }
        options
    }

    pub(crate) fn list_ukify_options(&self) -> [String; 4] {
        [
            "--signtool=systemd-sbsign".to_owned(),
            "--sign-kernel".to_owned(),
            format!("--secureboot-private-key={}", self.key().display()),
            format!("--secureboot-certificate={}", self.certificate().display()),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_file_gets_a_fix_that_replaces_no_key() {
        let folder = tempfile::tempdir().unwrap();
        let files: [(&str, &[u8]); 3] = [
            ("key", b"-----BEGIN PRIVATE KEY-----"),
            ("pem", b"-----BEGIN CERTIFICATE-----\r\nYWJj\r\n-----END CERTIFICATE-----"),
            ("der", b"\x30\x82\xff"),
        ];
        files.iter().for_each(|(name, contents)| fs::write(folder.path().join(name), contents).unwrap());
        let open = |key, certificate| SecureBootKey::open(&folder.path().join(key), &folder.path().join(certificate));
        assert!(open("key", "pem").unwrap().fingerprint.starts_with("ba7816bf"));
        for (key, certificate, fix) in
            [("key", "none", "full path"), ("pem", "key", "pkey"), ("key", "der", "-inform der")]
        {
            let error = open(key, certificate).unwrap_err().to_string();
            assert!(error.contains(fix) && !error.contains("-keyout"), "{error}");
        }
    }
}
