//! The secrets that every control plane of a cluster holds: a control plane that joins gets them with its grant.

use zeroize::Zeroizing;

use crate::certificates::CertificateAuthority;
use crate::paths;

/// The key that signs ServiceAccount tokens.
pub const SERVICE_ACCOUNT_KEY: &str = "/etc/kubernetes/pki/sa.key";

/// A secret of the cluster that every control plane holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SharedKey {
    /// An authority's private key, PEM.
    Authority(CertificateAuthority),
    /// The key that signs ServiceAccount tokens, PEM.
    ServiceAccount,
    /// The configuration with the keys that encrypt Secrets in etcd.
    Encryption,
    /// The cluster's identity key, PEM.
    Identity,
}

impl SharedKey {
    /// All secrets, in the order in which they are sent.
    pub const ALL: [SharedKey; 7] = [
        SharedKey::Authority(CertificateAuthority::Cluster),
        SharedKey::Authority(CertificateAuthority::FrontProxy),
        SharedKey::Authority(CertificateAuthority::Etcd),
        SharedKey::Authority(CertificateAuthority::KubeletServing),
        SharedKey::ServiceAccount,
        SharedKey::Encryption,
        SharedKey::Identity,
    ];

    /// Returns the file in which a control plane stores the secret, with mode 0600.
    pub fn path(self) -> &'static str {
        match self {
            SharedKey::Authority(authority) => authority.key_path(),
            SharedKey::ServiceAccount => SERVICE_ACCOUNT_KEY,
            SharedKey::Encryption => paths::ENCRYPTION_CONFIG,
            SharedKey::Identity => paths::IDENTITY_KEY,
        }
    }
}

/// A secret with its value: PEM, or the encryption configuration.
pub type HeldKey = (SharedKey, Zeroizing<Vec<u8>>);
