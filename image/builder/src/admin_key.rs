//! Access to a cluster without a login: an admin's key pair, whose public key goes to the machine, and a
//! kubeconfig made of the key pair and the certificate that the machine publishes.

use anyhow::{Context, Result};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use rcgen::{KeyPair, PublicKeyData as _};
use sha2::{Digest as _, Sha256};

/// ssh's names for an ECDSA key over P-256 and for its curve (RFC 5656).
const SSH_KEY_TYPE: &str = "ecdsa-sha2-nistp256";
const SSH_CURVE: &str = "nistp256";

/// The ECDSA P-256 key pair of an admin.
pub struct AdminKeyPair {
    key_pair: KeyPair,
}

impl AdminKeyPair {
    /// Generates a new key pair.
    ///
    /// # Errors
    /// The system has no randomness.
    pub fn generate() -> Result<Self> {
        let key_pair =
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).context("Cannot generate the admin key")?;
        Ok(Self { key_pair })
    }

    /// Reads a key pair that [`AdminKeyPair::private_key_pem`] wrote.
    ///
    /// # Errors
    /// The text is not a PKCS#8 private key in PEM.
    pub fn from_pem(text: &str) -> Result<Self> {
        Ok(Self { key_pair: KeyPair::from_pem(text).context("Cannot read the admin key")? })
    }

    /// The private key, PKCS#8 in PEM. Secret.
    #[must_use]
    pub fn private_key_pem(&self) -> String {
        self.key_pair.serialize_pem()
    }

    /// The public key in ssh's format: type and base64, without a comment.
    #[must_use]
    pub fn ssh_public_key(&self) -> String {
        format!("{SSH_KEY_TYPE} {}", STANDARD.encode(self.encode_public_key()))
    }

    /// The fingerprint, as `ssh-keygen -l` prints it and a machine's events name the key.
    #[must_use]
    pub fn fingerprint(&self) -> String {
        format!("SHA256:{}", STANDARD_NO_PAD.encode(Sha256::digest(self.encode_public_key())))
    }

    fn encode_public_key(&self) -> Vec<u8> {
        let mut blob = Vec::new();
        for part in [SSH_KEY_TYPE.as_bytes(), SSH_CURVE.as_bytes(), self.key_pair.der_bytes()] {
            blob.extend(u32::try_from(part.len()).unwrap_or(u32::MAX).to_be_bytes());
            blob.extend(part);
        }
        blob
    }

    /// Builds a kubeconfig for the API server at `server`. kubectl expects a certificate for the name `kubernetes`,
    /// whatever the address. Secret: the kubeconfig contains the private key.
    #[must_use]
    pub fn build_kubeconfig(&self, server: &str, ca: &str, certificate: &str) -> String {
        let [ca, certificate, key] = [ca, certificate, &self.private_key_pem()].map(|pem| STANDARD.encode(pem));
        format!(
            "apiVersion: v1\n\
             kind: Config\n\
             clusters:\n\
             - name: kubeboot\n\
             \x20 cluster:\n\
             \x20   server: {server}\n\
             \x20   tls-server-name: kubernetes\n\
             \x20   certificate-authority-data: {ca}\n\
             users:\n\
             - name: admin\n\
             \x20 user:\n\
             \x20   client-certificate-data: {certificate}\n\
             \x20   client-key-data: {key}\n\
             contexts:\n\
             - name: kubeboot\n\
             \x20 context:\n\
             \x20   cluster: kubeboot\n\
             \x20   user: admin\n\
             current-context: kubeboot\n"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_pair_is_read_back_and_has_an_ssh_public_key() {
        let admin = AdminKeyPair::generate().unwrap();
        let again = AdminKeyPair::from_pem(&admin.private_key_pem()).unwrap();
        assert_eq!(admin.ssh_public_key(), again.ssh_public_key());
        let text = admin.ssh_public_key();
        let blob = STANDARD.decode(text.strip_prefix("ecdsa-sha2-nistp256 ").unwrap()).unwrap();
        // Two names with their lengths, then the uncompressed point of 65 bytes.
        assert_eq!(blob.len(), 4 + 19 + 4 + 8 + 4 + 65);
        assert_eq!(blob[4 + 19 + 4 + 8 + 4], 4);
    }

    #[test]
    fn kubeconfig_has_the_server_address_and_tls_name() {
        let admin = AdminKeyPair::generate().unwrap();
        let text = admin.build_kubeconfig("https://127.0.0.1:7000", "CA", "CERTIFICATE");
        let public: String =
            text.lines().filter(|line| !line.contains("key-data")).map(|line| format!("{line}\n")).collect();
        insta::assert_snapshot!(public, @r"
        apiVersion: v1
        kind: Config
        clusters:
        - name: kubeboot
          cluster:
            server: https://127.0.0.1:7000
            tls-server-name: kubernetes
            certificate-authority-data: Q0E=
        users:
        - name: admin
          user:
            client-certificate-data: Q0VSVElGSUNBVEU=
        contexts:
        - name: kubeboot
          context:
            cluster: kubeboot
            user: admin
        current-context: kubeboot
        ");
    }
}
