//! The user's key for Secure Boot. It also signs the policy by which a TPM opens an encrypted `/var`.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::{fmt, fs};

use anyhow::{Context, Result, anyhow, ensure};
use base::hex::encode_hex;
use base64::Engine as _;
use sha2::{Digest as _, Sha256};
use tempfile::TempDir;

use crate::cache::Cache;
use crate::command::capture_output;
use crate::tools_tree::ToolsTree;

/// When systemd-boot gives the certificate to firmware in setup mode.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Enrolment {
    /// On every machine. A server may then lose its screen, its disks or its network
    #[default]
    Force,
    /// Only on virtual machines
    IfSafe,
    /// Never
    Off,
}

impl Enrolment {
    /// Returns what the builder says before it builds such an image.
    #[must_use]
    pub fn warning(self) -> Option<&'static str> {
        (self == Enrolment::Force).then_some(
            "this image replaces Microsoft's keys on any machine in setup mode. A server whose RAID controller, \
             network card or graphics card needs them may then neither boot nor show its setup. Fix: build with \
             --enrolment if-safe, which enrols only on virtual machines (docs/secure-boot.md)",
        )
    }

    /// Adapts the image's `loader.conf`, which has `force`. An image that never enrols has no keys to do it with.
    pub(crate) fn adapt_loader_config(self, config: &str) -> String {
        match self {
            Enrolment::IfSafe => config.replace("secure-boot-enroll force", "secure-boot-enroll if-safe"),
            Enrolment::Force | Enrolment::Off => config.to_owned(),
        }
    }
}

/// A private key and its certificate, both in PEM.
#[derive(Clone)]
pub struct SecureBootKey {
    key: PathBuf,
    certificate: PathBuf,
    /// SHA-256 of the certificate.
    pub fingerprint: String,
    pub(crate) enrolment: Enrolment,
}

/// This text is part of an image's cache key, so a changed text builds every signed image again.
impl fmt::Debug for SecureBootKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = f.debug_struct("SecureBootKey");
        text.field("key", &self.key).field("certificate", &self.certificate).field("fingerprint", &self.fingerprint);
        text.field("is_enrolled", &self.is_enrolled());
        if self.enrolment == Enrolment::IfSafe {
            text.field("enrolment", &self.enrolment);
        }
        text.finish()
    }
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
            fingerprint: encode_hex(&Sha256::digest(der)),
            enrolment: Enrolment::default(),
        })
    }

    /// Chooses when firmware in setup mode gets the certificate.
    #[must_use]
    pub fn with_enrolment(self, enrolment: Enrolment) -> Self {
        Self { enrolment, ..self }
    }

    /// Whether the image has the certificate in the form that firmware takes.
    pub(crate) fn is_enrolled(&self) -> bool {
        self.enrolment != Enrolment::Off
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

    /// Returns the option with which mkosi's build scripts find both files in `$SRCDIR/key`.
    pub(crate) fn offer_to_build_scripts(&self) -> String {
        format!("--build-sources={}:key", self.0.path().display())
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
    fn each_enrolment_is_another_image_and_only_force_has_a_warning() {
        let all = [Enrolment::Force, Enrolment::IfSafe, Enrolment::Off];
        let config = include_str!("../../mkosi/mkosi.extra/efi/loader/loader.conf");
        assert_eq!(Enrolment::default().adapt_loader_config(config), config);
        let safe = Enrolment::IfSafe.adapt_loader_config(config);
        let lines: Vec<_> = safe.lines().filter(|line| line.starts_with("secure-boot-enroll")).collect();
        assert_eq!(lines, ["secure-boot-enroll if-safe"]);
        assert_eq!(all.map(|it| it.warning().is_some()), [true, false, false]);
        let [force, if_safe, off] = all.map(|enrolment| {
            let key = SecureBootKey { key: "k".into(), certificate: "c".into(), fingerprint: "f".into(), enrolment };
            format!("{key:?}")
        });
        assert_eq!(force, r#"SecureBootKey { key: "k", certificate: "c", fingerprint: "f", is_enrolled: true }"#);
        assert!(force != if_safe && force != off && if_safe != off);
    }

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
