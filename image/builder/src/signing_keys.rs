//! The development keys that sign releases. They are generated at first use and kept in the cache, never in the
//! repository. There are two pairs from the start, and every image trusts both. So one can be replaced, and no
//! machine is left that trusts neither.

use std::fs::{self, OpenOptions};
use std::io::{Cursor, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow};
use minisign::{KeyPair, PublicKey, SecretKey, SecretKeyBox};
use zeroize::Zeroizing;

use crate::cache::Cache;

/// The names of the two key pairs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub enum SigningKeyName {
    /// The pair that signs by default.
    #[default]
    A,
    /// The pair that replaces it in a key rotation.
    B,
}

/// The folder with both key pairs.
#[derive(Debug, Clone)]
pub struct SigningKeyStore(PathBuf);

impl SigningKeyStore {
    /// Opens the keys in the cache, and generates those that are missing.
    ///
    /// # Errors
    /// A key cannot be generated or written.
    pub fn open(cache: &Cache) -> Result<Self> {
        let folder = cache.root().join("keys");
        fs::create_dir_all(&folder).with_context(|| format!("Cannot create {}", folder.display()))?;
        let lock = fs::File::create(folder.join("lock")).context("Cannot create the lock of the signing keys")?;
        lock.lock().context("Cannot lock the signing keys")?;
        let store = Self(folder);
        for name in [SigningKeyName::A, SigningKeyName::B] {
            if !store.secret_key_path(name).exists() {
                store.generate(name)?;
            }
        }
        fs::write(store.0.join("release.pub"), store.public_keys()?).context("Cannot write the public keys")?;
        Ok(store)
    }

    /// Returns both public keys: the contents of an image's `release-keys` file.
    ///
    /// # Errors
    /// A secret key cannot be read.
    pub fn public_keys(&self) -> Result<String> {
        let mut text =
            String::from("# Keys that may sign releases (minisign). Development keys of one build machine.\n");
        for name in [SigningKeyName::A, SigningKeyName::B] {
            let public = PublicKey::from_secret_key(&self.read_secret_key(name)?)
                .map_err(|error| anyhow!("Cannot derive the public key of a signing key: {error}"))?;
            text.push_str(&public.to_base64());
            text.push('\n');
        }
        Ok(text)
    }

    /// Signs a message together with its trusted comment. Two signatures of the same message differ: the nonce is
    /// partly random, as a protection from fault attacks.
    ///
    /// # Errors
    /// The secret key cannot be read.
    pub fn sign(&self, name: SigningKeyName, message: &[u8], comment: &str) -> Result<String> {
        let secret = self.read_secret_key(name)?;
        let signature = minisign::sign(None, &secret, Cursor::new(message), Some(comment), Some("kubeboot release"));
        Ok(signature.map_err(|error| anyhow!("Cannot sign: {error}"))?.into_string())
    }

    fn secret_key_path(&self, name: SigningKeyName) -> PathBuf {
        self.0.join(match name {
            SigningKeyName::A => "release-a.key",
            SigningKeyName::B => "release-b.key",
        })
    }

    fn generate(&self, name: SigningKeyName) -> Result<()> {
        let pair =
            KeyPair::generate_unencrypted_keypair().map_err(|error| anyhow!("Cannot create a signing key: {error}"))?;
        let text = pair
            .sk
            .to_box(Some("kubeboot development key"))
            .map_err(|error| anyhow!("Cannot encode a signing key: {error}"))?;
        write_secret_key(&self.secret_key_path(name), &Zeroizing::new(text.into_string()))
    }

    fn read_secret_key(&self, name: SigningKeyName) -> Result<SecretKey> {
        let path = self.secret_key_path(name);
        let text =
            fs::read_to_string(&path).map(Zeroizing::new).with_context(|| format!("Cannot read {}", path.display()))?;
        SecretKeyBox::from_string(&text).and_then(SecretKeyBox::into_unencrypted_secret_key).map_err(|error| {
            anyhow!("{} is not a signing key: {error}. Fix: delete it, and every image built with it", path.display())
        })
    }
}

/// Writes a new file that only its owner can read. It appears complete or not at all.
fn write_secret_key(path: &Path, text: &str) -> Result<()> {
    let temporary = path.with_extension("tmp");
    let write = || {
        let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&temporary, path)
    };
    write().with_context(|| format!("Cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use model::release::ReleaseKeys;
    use model::release::signature::SignatureError;

    use super::*;

    fn open_test_store() -> (tempfile::TempDir, Cache, SigningKeyStore) {
        let folder = tempfile::tempdir().unwrap();
        let cache = Cache::at(folder.path().to_path_buf()).unwrap();
        let store = SigningKeyStore::open(&cache).unwrap();
        (folder, cache, store)
    }

    #[test]
    fn public_keys_verify_signatures_of_both_keys() {
        let (_folder, _cache, store) = open_test_store();
        let keys = ReleaseKeys::parse(&store.public_keys().unwrap()).unwrap();
        let signers = [SigningKeyName::A, SigningKeyName::B].map(|name| {
            let signature = store.sign(name, b"message", "comment").unwrap();
            assert_eq!(keys.verify(b"messagE", &signature), Err(SignatureError::Mismatch));
            keys.verify(b"message", &signature).unwrap()
        });
        assert_eq!(signers.to_vec(), keys.ids());
        assert_ne!(signers[0], signers[1]);
    }

    #[test]
    fn keys_are_created_once_and_readable_only_by_their_owner() {
        let (folder, cache, store) = open_test_store();
        assert_eq!(SigningKeyStore::open(&cache).unwrap().public_keys().unwrap(), store.public_keys().unwrap());
        for name in ["release-a.key", "release-b.key"] {
            let mode = fs::metadata(folder.path().join("keys").join(name)).unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o600, "{name}");
        }
    }

    #[test]
    fn signature_of_an_unknown_key_is_rejected() {
        let ((_a, _, trusted), (_b, _, unknown)) = (open_test_store(), open_test_store());
        let keys = ReleaseKeys::parse(&trusted.public_keys().unwrap()).unwrap();
        let signature = unknown.sign(SigningKeyName::A, b"message", "comment").unwrap();
        assert_eq!(keys.verify(b"message", &signature), Err(SignatureError::UnknownKey { trusted: keys.ids() }));
    }
}
