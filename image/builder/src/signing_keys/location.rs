//! Brings keys that earlier builders kept in the cache to the folder of the signing keys.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use zeroize::Zeroizing;

use super::{SigningKeyName, write_secret_key};
use crate::cache::key_location::{FOLDER_VARIABLE, KeyLocation};

/// A file in the cache's folder that says where its keys are now.
const MOVED_FILE: &str = "moved-to";

impl KeyLocation {
    /// Returns the folder to use. `old` is the folder in the cache. Its keys stay as a copy, because a CI system may
    /// keep only the cache. Without keys it becomes a link, by which older checkouts find the same ones.
    pub(super) fn settle(&self, old: &Path) -> Result<PathBuf> {
        if self.is_chosen || self.folder == old {
            return Ok(self.folder.clone());
        }
        let lock = File::open(old.parent().context("the cache has no folder")?)?;
        lock.lock().context("Cannot lock the cache")?;
        if old.is_symlink() {
            if let Ok(target) = old.canonicalize() {
                if self.folder.canonicalize().is_ok_and(|folder| folder == target) {
                    return Ok(target);
                }
                let (used, wanted) = (target.display(), self.folder.display());
                warn_once(&format!(
                    "the signing keys in {used} are used, because this cache's images trust them. For others in \
                     {wanted}, name that folder in {FOLDER_VARIABLE}"
                ));
                return Ok(target);
            }
            eprintln!("       the signing keys in {} are gone", fs::read_link(old)?.display());
            fs::remove_file(old)?;
        }
        super::create_private_folder(&self.folder)?;
        if !old.exists() {
            std::os::unix::fs::symlink(std::path::absolute(&self.folder)?, old)?;
            return Ok(self.folder.clone());
        }
        let read = |folder: &Path, name: SigningKeyName| match fs::read_to_string(folder.join(name.file_name())) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            text => text.map(|text| Some(Zeroizing::new(text))),
        };
        // The user may have replaced a key since the move.
        if old.join(MOVED_FILE).exists() && self.folder.join(super::PUBLIC_KEYS_FILE).exists() {
            return Ok(self.folder.clone());
        }
        let mut moving = Vec::new();
        for name in SigningKeyName::ALL {
            match (read(old, name)?, read(&self.folder, name)?) {
                (Some(key), Some(other)) if key != other => return Ok(self.keep_old_folder(old)),
                (key, _) => moving.extend(key.map(|key| (name, key))),
            }
        }
        moving.iter().try_for_each(|(name, key)| write_secret_key(&self.folder.join(name.file_name()), key))?;
        fs::write(old.join(MOVED_FILE), self.folder.as_os_str().as_encoded_bytes())?;
        let (new, old) = (self.folder.display(), old.display());
        eprintln!("       the signing keys are in {new} now. You can delete their copy in {old}");
        Ok(self.folder.clone())
    }

    fn keep_old_folder(&self, old: &Path) -> PathBuf {
        warn_once(&format!(
            "the signing keys in {} are used, and stay in the cache, because {} has others. Fix: move them to a safe \
             folder, and name it in {FOLDER_VARIABLE}",
            old.display(),
            self.folder.display()
        ));
        old.to_owned()
    }
}

/// A build opens the keys several times.
fn warn_once(text: &str) {
    static WARNING: std::sync::Once = std::sync::Once::new();
    WARNING.call_once(|| eprintln!("       {text}"));
}
