//! Verifies that a trusted key signed a release. The format is minisign's: Ed25519 over a BLAKE2b digest.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use minisign_verify::{Error, PublicKey, Signature};
use serde::{Deserialize, Serialize};

/// Maximum number of keys in a key file, and of those that admins add to a cluster.
pub const MAX_KEYS: usize = 16;

/// The id of a key, as minisign prints it: 16 upper-case hexadecimal digits. It identifies a key, but proves
/// nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct KeyId(u64);

impl TryFrom<String> for KeyId {
    type Error = SignatureError;

    fn try_from(text: String) -> Result<Self, SignatureError> {
        let id = u64::from_str_radix(&text, 16).ok().filter(|_| text.len() == 16);
        id.map(KeyId).ok_or(SignatureError::BadKeyId)
    }
}

impl std::str::FromStr for KeyId {
    type Err = SignatureError;

    /// Older versions of minisign print an id without its leading zeros. A much shorter one was cut off.
    fn from_str(text: &str) -> Result<Self, SignatureError> {
        let is_id = (13..=16).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        if is_id { format!("{text:0>16}").try_into() } else { Err(SignatureError::BadKeyId) }
    }
}

impl From<KeyId> for String {
    fn from(id: KeyId) -> Self {
        id.to_string()
    }
}

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016X}", self.0)
    }
}

/// A minisign public key, with its line of base64. Only Ed25519 counts: earlier releases, to which a machine may roll
/// back, can't read the SLH-DSA keys of minisign 2.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct PublicSigningKey(KeyId, String);

impl PublicSigningKey {
    pub fn id(&self) -> KeyId {
        self.0
    }
}

impl TryFrom<String> for PublicSigningKey {
    type Error = &'static str;

    fn try_from(line: String) -> Result<Self, Self::Error> {
        let id = PublicKey::from_base64(&line).ok().and_then(|_| parse_key_id(&line));
        id.map(|id| PublicSigningKey(id, line)).ok_or("expected a minisign public key of the type Ed25519")
    }
}

impl From<PublicSigningKey> for String {
    fn from(key: PublicSigningKey) -> Self {
        key.1
    }
}

/// The public keys that may sign releases. At least two are shipped, so that one can be rotated out.
#[derive(Debug, Clone)]
pub struct ReleaseKeys(Vec<PublicSigningKey>);

/// Why a key file or a signature is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SignatureError {
    /// A line of the key file is not a key.
    #[error("line {line} of the release keys is not a minisign public key of the type Ed25519")]
    BadKey {
        /// The line's number, counted from 1.
        line: usize,
    },
    #[error("expected a key id of 16 hexadecimal digits")]
    BadKeyId,
    /// The key file has no key, or too many.
    #[error("the release keys file has {count} keys. Expected 1 to {MAX_KEYS}")]
    KeyCount {
        /// The number of keys.
        count: usize,
    },
    /// The signature is not in minisign's text format.
    #[error("the release's signature is damaged: it is not in minisign's format")]
    Malformed,
    #[error("the signature has minisign's legacy form, which is not prehashed. Sign again with minisign -S -H")]
    Legacy,
    /// The release is signed with a key that is not trusted.
    #[error("the release is signed with a key that this machine does not trust. Trusted keys: {}", format_key_ids(.trusted))]
    UnknownKey { trusted: Vec<KeyId> },
    #[error(
        "the release's signature does not match its manifest: the manifest was changed, or the signature belongs to another one"
    )]
    Mismatch,
}

fn format_key_ids(keys: &[KeyId]) -> String {
    keys.iter().map(KeyId::to_string).collect::<Vec<_>>().join(", ")
}

impl ReleaseKeys {
    /// Parses a key file with one base64 key per line. Empty lines, `#` comments and minisign's own `untrusted
    /// comment:` lines are skipped.
    ///
    /// # Errors
    /// A line is something else, or there are no keys or too many.
    pub fn parse(text: &str) -> Result<Self, SignatureError> {
        let mut keys = Vec::new();
        for (index, line) in text.trim_start_matches('\u{feff}').lines().map(str::trim).enumerate() {
            if line.is_empty() || line.starts_with('#') || line.starts_with("untrusted comment:") {
                continue;
            }
            keys.push(line.to_owned().try_into().map_err(|_| SignatureError::BadKey { line: index + 1 })?);
        }
        if keys.is_empty() || keys.len() > MAX_KEYS {
            return Err(SignatureError::KeyCount { count: keys.len() });
        }
        Ok(Self(keys))
    }

    #[must_use]
    pub fn ids(&self) -> Vec<KeyId> {
        self.0.iter().map(PublicSigningKey::id).collect()
    }

    #[must_use]
    pub fn into_keys(self) -> Vec<PublicSigningKey> {
        self.0
    }

    /// Trusts these keys too.
    pub fn extend(&mut self, keys: impl IntoIterator<Item = PublicSigningKey>) {
        self.0.extend(keys);
    }

    /// Checks that one of the keys signed exactly `message`, and returns its id.
    ///
    /// # Errors
    /// The signature is malformed, by another key, or over another message.
    pub fn verify(&self, message: &[u8], signature: &str) -> Result<KeyId, SignatureError> {
        let is_by_slh_dsa_key = is_slh_dsa(signature);
        let signature = Signature::decode(signature).map_err(|_| SignatureError::Malformed)?;
        for PublicSigningKey(id, line) in &self.0 {
            match PublicKey::from_base64(line).and_then(|key| key.verify(message, &signature, false)) {
                Ok(()) => return Ok(*id),
                Err(Error::UnexpectedKeyId) => {}
                Err(Error::UnexpectedAlgorithm) if is_by_slh_dsa_key => {}
                Err(Error::UnexpectedAlgorithm) => return Err(SignatureError::Legacy),
                Err(_) => return Err(SignatureError::Mismatch),
            }
        }
        Err(SignatureError::UnknownKey { trusted: self.ids() })
    }
}

/// Returns the bytes of a secret key that `minisign -G -W` has written. It has no password, and zeros in place of the
/// checksum that the Rust library demands.
pub fn decode_plain_secret_key(text: &str) -> Option<zeroize::Zeroizing<Vec<u8>>> {
    let bytes = zeroize::Zeroizing::new(STANDARD.decode(text.lines().nth(1)?.trim()).ok()?);
    (bytes.len() == 158 && bytes.starts_with(b"Ed\0\0B2") && bytes.ends_with(&[0; 32])).then_some(bytes)
}

/// Whether the file of a key or of a signature is of SLH-DSA. Its second line then begins with `SL` in base64.
#[must_use]
pub fn is_slh_dsa(text: &str) -> bool {
    text.lines().nth(1).is_some_and(|line| line.starts_with("U0"))
}

/// Reads the id from a public key of Ed25519: two bytes of algorithm, eight of id (little-endian), then the key.
fn parse_key_id(line: &str) -> Option<KeyId> {
    let bytes = STANDARD.decode(line).ok().filter(|bytes| bytes.starts_with(b"Ed"))?;
    Some(KeyId(u64::from_le_bytes(bytes.get(2..10)?.try_into().ok()?)))
}
