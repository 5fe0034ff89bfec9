//! The keys that sign releases. They are generated at first use, and kept outside the cache and the repository. There
//! are two pairs from the start, and every image trusts both. So one can be replaced, and no machine is left that trusts
//! neither.

mod location;

use std::fs::{self, OpenOptions};
use std::io::{Cursor, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, ensure};
use base::release::signature::{KeyId, PublicSigningKey, decode_plain_secret_key};
use minisign::{KeyAlgorithm, KeyPair, PublicKey, SecretKey, SecretKeyBox};
use zeroize::Zeroizing;

use crate::cache::Cache;
use crate::cache::key_location::{FOLDER_VARIABLE, KeyLocation, SECRET_FILE_VARIABLE};

/// The names of the two key pairs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub enum SigningKeyName {
    /// The pair that signs by default.
    #[default]
    A,
    /// The pair that replaces it in a key rotation.
    B,
}

impl SigningKeyName {
    const ALL: [Self; 2] = [Self::A, Self::B];

    fn file_name(self) -> &'static str {
        match self {
            Self::A => "release-a.key",
            Self::B => "release-b.key",
        }
    }
}

const PUBLIC_KEYS_FILE: &str = "release.pub";
const REVOKED_KEYS_FILE: &str = "revoked";

/// The folder with both key pairs, or with their public halves if one secret key comes from elsewhere.
#[derive(Debug, Clone)]
pub struct SigningKeyStore {
    folder: PathBuf,
    secret_file: Option<PathBuf>,
}

impl SigningKeyStore {
    /// Opens the keys, and generates those that are missing.
    ///
    /// # Errors
    /// A key cannot be moved, generated or written, or images would not trust the given secret key.
    pub fn open(cache: &Cache) -> Result<Self> {
        Self::open_at(cache.signing_keys(), &cache.root().join("keys"))
    }

    /// Opens the keys, and generates none: a publisher's keys are made on purpose.
    ///
    /// # Errors
    /// There are no keys, or as [`open`](Self::open).
    pub fn open_existing(cache: &Cache) -> Result<Self> {
        let location = cache.signing_keys();
        let has_both = |folder: &Path| SigningKeyName::ALL.iter().all(|name| folder.join(name.file_name()).exists());
        let is_complete = has_both(&location.folder) || (!location.is_chosen && has_both(&cache.root().join("keys")));
        ensure!(
            is_complete || location.secret_file.is_some(),
            "{} lacks a signing key. Fix: name the folder with your keys in {FOLDER_VARIABLE}, and if one is kept \
             offline, the other in {SECRET_FILE_VARIABLE}. CONTRIBUTING.md says how to create them",
            location.folder.display()
        );
        Self::open(cache)
    }

    /// Does the same as [`open`](Self::open) in another folder, as on another computer.
    ///
    /// # Errors
    /// A key cannot be generated or written.
    pub fn open_folder(folder: &Path) -> Result<Self> {
        Self { folder: folder.to_owned(), secret_file: None }.complete()
    }

    fn open_at(location: &KeyLocation, old: &Path) -> Result<Self> {
        let folder = location.settle(old).with_context(|| {
            format!("Cannot move the signing keys from {} to {}", old.display(), location.folder.display())
        })?;
        Self { folder, secret_file: location.secret_file.clone() }.complete()
    }

    fn complete(self) -> Result<Self> {
        let public_file = self.folder.join(PUBLIC_KEYS_FILE);
        if let Some(secret_file) = &self.secret_file {
            // The value is not shown, because it may be the key.
            ensure!(
                secret_file.exists(),
                "{SECRET_FILE_VARIABLE} names no file. Fix: write the secret to a file, and give that file's path"
            );
            let key = self.derive_public_key(SigningKeyName::A)?;
            ensure!(
                self.public_keys()?.lines().any(|line| line.trim() == key),
                "The key in {SECRET_FILE_VARIABLE} is not in {}, so no image would trust it. Fix: give one of that file's keys",
                public_file.display()
            );
            return Ok(self);
        }
        create_private_folder(&self.folder)?;
        let lock = fs::File::open(&self.folder).context("Cannot open the folder of the signing keys")?;
        lock.lock().context("Cannot lock the signing keys")?;
        let missing: Vec<_> =
            SigningKeyName::ALL.into_iter().filter(|it| !self.secret_key_path(*it).exists()).collect();
        let has_only_public_keys = missing.len() == SigningKeyName::ALL.len() && public_file.exists();
        ensure!(
            !has_only_public_keys,
            "{} has no secret key. Fix: restore the keys or set {SECRET_FILE_VARIABLE}; for new keys, which no installed \
             machine trusts, delete {PUBLIC_KEYS_FILE}",
            self.folder.display()
        );
        for name in missing {
            self.generate(name)?;
            eprintln!(
                "       created the signing key {}. Back it up: machines accept upgrades only from the keys of their image",
                self.secret_key_path(name).display()
            );
        }
        let keys = self.public_keys()?;
        // The folder may be read-only.
        if fs::read_to_string(&public_file).ok().as_ref() != Some(&keys) {
            fs::write(&public_file, keys).with_context(|| format!("Cannot write {}", public_file.display()))?;
        }
        Ok(self)
    }

    /// Returns the public keys for an image that revokes some.
    ///
    /// # Errors
    /// The keys can't be read.
    pub fn list_unrevoked_keys(&self, revoked: &[KeyId]) -> Result<String> {
        let is_revoked = |line: &str| {
            PublicSigningKey::try_from(line.trim().to_owned()).is_ok_and(|key| revoked.contains(&key.id()))
        };
        Ok(self.public_keys()?.split_inclusive('\n').filter(|line| !is_revoked(line)).collect())
    }

    /// Lists the keys that a publisher has revoked with this folder.
    pub fn list_revoked_keys(&self) -> Vec<KeyId> {
        let text = fs::read_to_string(self.folder.join(REVOKED_KEYS_FILE)).unwrap_or_default();
        text.lines().filter_map(|line| line.parse().ok()).collect()
    }

    /// Keeps a thief from replacing the index with one that revokes nothing.
    pub fn note_revoked_keys(&self, keys: &[KeyId]) {
        let (path, text) =
            (self.folder.join(REVOKED_KEYS_FILE), keys.iter().map(|id| format!("{id}\n")).collect::<String>());
        if keys != self.list_revoked_keys()
            && let Err(error) = fs::write(&path, text)
        {
            eprintln!("[warn] {} can't be written: {error}. Give --revoke-key to each later run too", path.display());
        }
    }

    /// Checks that the pair that signs for `name` is not among the `revoked` ones.
    ///
    /// # Errors
    /// It is, or it can't be read.
    pub fn check_signer(&self, name: SigningKeyName, revoked: &[KeyId]) -> Result<()> {
        let id = PublicSigningKey::try_from(self.derive_public_key(name)?).map_err(anyhow::Error::msg)?.id();
        ensure!(
            !revoked.contains(&id),
            "Machines refuse a release that revokes its own key, {id}. Fix: sign with the other one, by --key or \
             {SECRET_FILE_VARIABLE}"
        );
        Ok(())
    }

    /// Returns both public keys: the contents of an image's `release-keys` file.
    ///
    /// # Errors
    /// A secret key cannot be read.
    pub fn public_keys(&self) -> Result<String> {
        if self.secret_file.is_some() {
            let path = self.folder.join(PUBLIC_KEYS_FILE);
            return fs::read_to_string(&path).with_context(|| {
                format!(
                    "Cannot read {}. Fix: name a folder with your {PUBLIC_KEYS_FILE} in {FOLDER_VARIABLE}",
                    path.display()
                )
            });
        }
        let mut text =
            String::from("# Keys that may sign releases (minisign). Development keys of one build machine.\n");
        for name in SigningKeyName::ALL {
            text.push_str(&self.derive_public_key(name)?);
            text.push('\n');
        }
        Ok(text)
    }

    /// Returns the public key of the pair that signs for `name`.
    pub(crate) fn derive_public_key(&self, name: SigningKeyName) -> Result<String> {
        let public = PublicKey::from_secret_key(&self.read_secret_key(name)?);
        Ok(public.map_err(|error| anyhow!("Cannot derive the public key of a signing key: {error}"))?.to_base64())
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
        self.secret_file.clone().unwrap_or_else(|| self.folder.join(name.file_name()))
    }

    fn generate(&self, name: SigningKeyName) -> Result<()> {
        let pair = KeyPair::generate_unencrypted_keypair(KeyAlgorithm::Ed25519)
            .map_err(|error| anyhow!("Cannot create a signing key: {error}"))?;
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
        let plain = decode_plain_secret_key(&text).map(|bytes| SecretKey::from_bytes(&bytes));
        let open = || SecretKeyBox::from_string(&text).and_then(SecretKeyBox::into_unencrypted_secret_key);
        let secret = plain.unwrap_or_else(open).map_err(|error| {
            anyhow!(
                "{} is not a signing key without a password: {error}. Fix: restore it from your backup",
                path.display()
            )
        })?;
        ensure!(
            secret.algorithm() == KeyAlgorithm::Ed25519,
            "{} is a key of {}, which no machine can verify. Fix: put a key of Ed25519 in its place",
            path.display(),
            secret.algorithm()
        );
        Ok(secret)
    }
}

fn create_private_folder(folder: &Path) -> Result<()> {
    let create = || {
        folder.parent().map_or(Ok(()), fs::create_dir_all)?;
        fs::DirBuilder::new().recursive(true).mode(0o700).create(folder)
    };
    create().with_context(|| format!("Cannot create {}", folder.display()))
}

/// Writes a new file that only its owner can read. It appears complete or not at all.
fn write_secret_key(path: &Path, text: &str) -> Result<()> {
    let temporary = path.with_extension("tmp");
    let write = || {
        let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&temporary, path)?;
        fs::File::open(path.with_file_name("."))?.sync_all()
    };
    write().with_context(|| format!("Cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use base::release::ReleaseKeys;
    use base::release::signature::SignatureError;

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
    fn keys_move_out_of_the_cache_and_outlive_it() {
        let (folder, _, store) = open_test_store();
        let (data, old, keys) =
            (tempfile::tempdir().unwrap(), folder.path().join("keys"), store.public_keys().unwrap());
        let location = KeyLocation::at(data.path().join("kubeboot/keys"));
        let open = |old: &Path| SigningKeyStore::open_at(&location, old).unwrap().public_keys().unwrap();
        assert_eq!(open(&old), keys);
        fs::remove_dir_all(data.path().join("kubeboot")).unwrap();
        assert_eq!(open(&old), keys, "only the cache was kept");
        fs::remove_dir_all(&old).unwrap();
        assert_eq!(open(&old), keys, "the cache was deleted");

        let (other_folder, _, other) = open_test_store();
        assert_eq!(
            open(&other_folder.path().join("keys")),
            other.public_keys().unwrap(),
            "another cache keeps its keys"
        );
        assert_eq!(open(&old), keys);
    }

    #[test]
    fn one_secret_key_and_the_public_keys_are_enough_to_sign() {
        let ((_a, _, own), (_b, _, stranger)) = (open_test_store(), open_test_store());
        let public = tempfile::tempdir().unwrap();
        fs::write(public.path().join("release.pub"), own.public_keys().unwrap()).unwrap();
        let open = |secret_file| {
            let mut location = KeyLocation::at(public.path().to_owned());
            location.secret_file = secret_file;
            SigningKeyStore::open_at(&location, public.path()).map_err(|error| error.to_string())
        };
        let store = open(Some(own.secret_key_path(SigningKeyName::B))).unwrap();
        let keys = ReleaseKeys::parse(&store.public_keys().unwrap()).unwrap();
        assert_eq!(keys.verify(b"x", &store.sign(SigningKeyName::A, b"x", "").unwrap()), Ok(keys.ids()[1]));
        assert!(open(Some(stranger.secret_key_path(SigningKeyName::A))).unwrap_err().contains("no image would trust"));
        let secret = fs::read_to_string(own.secret_key_path(SigningKeyName::A)).unwrap();
        let error = open(Some(secret.clone().into())).unwrap_err();
        assert!(error.contains("names no file") && secret.lines().all(|line| !error.contains(line)), "{error}");
        assert!(open(None).unwrap_err().contains("has no secret key"));
        assert_eq!(fs::read_dir(public.path()).unwrap().count(), 1);
    }

    #[test]
    #[ignore = "needs minisign"]
    fn keys_of_minisign_sign_what_minisign_verifies_and_a_publisher_gets_no_new_key() {
        let folder = tempfile::tempdir().unwrap();
        let (cache, keys) = (Cache::at(folder.path().to_owned()).unwrap(), folder.path().join("keys"));
        let run = |script: &str| {
            crate::command::run_command(
                std::process::Command::new("sh").args(["-ec", script]).current_dir(&keys),
                script,
            )
            .unwrap();
        };
        fs::create_dir(&keys).unwrap();
        run("minisign -G -W -s release-a.key -p a.pub");
        assert!(SigningKeyStore::open_existing(&cache).unwrap_err().to_string().contains("lacks a signing key"));
        run("minisign -G -W -s release-b.key -p b.pub; printf message >file");
        let signature = SigningKeyStore::open_existing(&cache).unwrap().sign(SigningKeyName::B, b"message", "test");
        fs::write(keys.join("file.minisig"), signature.unwrap()).unwrap();
        run("minisign -V -m file -p b.pub");
    }

    #[test]
    fn key_signs_no_revocation_of_itself() {
        let (_folder, _cache, store) = open_test_store();
        let first = &ReleaseKeys::parse(&store.public_keys().unwrap()).unwrap().ids()[..1];
        assert!(store.check_signer(SigningKeyName::A, first).unwrap_err().to_string().contains("its own key"));
        store.check_signer(SigningKeyName::B, first).unwrap();
    }

    #[test]
    fn signature_of_an_unknown_key_is_rejected() {
        let ((_a, _, trusted), (_b, _, unknown)) = (open_test_store(), open_test_store());
        let keys = ReleaseKeys::parse(&trusted.public_keys().unwrap()).unwrap();
        let signature = unknown.sign(SigningKeyName::A, b"message", "comment").unwrap();
        assert_eq!(keys.verify(b"message", &signature), Err(SignatureError::UnknownKey { trusted: keys.ids() }));
    }
}
