//! What a node knows of the replacements of the cluster's keys (`docs/internals/keys.md`).
//!
//! A key and its certificate are two files, and several keys change at once. So a control plane first writes its
//! [`KeyRing`], which is one file, and then the files that [`KeyRing::render_files`] derives from it. A worker has no
//! secret of the cluster, and takes its [`WorkerKeys`] from each grant.

#[cfg(test)]
mod tests;
mod worker;

use std::collections::{BTreeMap, BTreeSet};

use base::certificates::UnixSeconds;
use base::certificates::shared_keys::SharedKey;
use base::newer_data::{ReadError, parse_json};
use base::paths;
use base::release::manifest::Digest;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
pub use worker::{TrustedIdentity, WorkerKeys};
use zeroize::Zeroizing;

use crate::kubernetes::encryption;

const FORMAT: u32 = 1;
/// The longest ring that a grant can carry, in bytes.
pub const MAX_LENGTH: usize = 48 << 10;
/// A snapshot from before this many replacements of the encryption key has no readable Secrets.
const MAX_RETIRED_KEYS: usize = 32;
/// A worker that has missed more replacements of the identity than these does not return by itself.
const MAX_FORMER_IDENTITIES: usize = 4;

/// How far a node is in a replacement.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum KeyStage {
    /// It has only the old keys.
    #[default]
    Old,
    /// It uses the old keys, and accepts the new ones too.
    Trust,
    /// It uses the new keys, and accepts the old ones too.
    Use,
    /// It has only the new keys.
    Drop,
}

/// A replacement, as all nodes may know it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct Replacement {
    /// Of the new keys.
    pub digest: Digest,
    pub keys: BTreeSet<SharedKey>,
    /// Whether somebody else may have the old keys, so that nothing may rest on them afterwards.
    pub is_after_theft: bool,
}

impl Replacement {
    pub fn name_keys(&self) -> String {
        match self.keys.len() == SharedKey::ALL.len() {
            true => "all keys".to_owned(),
            false => self.keys.iter().map(|key| key.name()).collect::<Vec<_>>().join(", "),
        }
    }
}

/// The stage of a node in the latest replacement that it knows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KeyPosition {
    pub digest: Option<Digest>,
    pub stage: KeyStage,
}

/// Text that is wiped when it is dropped. It has no `Debug`.
#[derive(Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "String")]
pub struct SecretText(pub Zeroizing<String>);

impl From<String> for SecretText {
    fn from(text: String) -> Self {
        SecretText(Zeroizing::new(text))
    }
}

impl Serialize for SecretText {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.0)
    }
}

/// One of the cluster's keys.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KeyPair {
    /// PEM, or entries of the encryption configuration.
    pub secret: SecretText,
    /// The contents of [`SharedKey::public_path`].
    pub public: String,
    /// For a new authority: its certificate as the old one has signed it. Servers send it after their own, so that
    /// clients which know only the old authority keep working.
    pub chain: String,
}

pub type KeySet = BTreeMap<SharedKey, KeyPair>;

/// The contents of [`paths::KEY_RING`].
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub struct KeyRing {
    format: u32,
    pub replacement: Option<Replacement>,
    pub stage: KeyStage,
    /// Where the machine stood when the replacement was prepared.
    earlier_position: KeyPosition,
    /// The keys of the replacement. Its end empties one of the two.
    old: KeySet,
    new: KeySet,
    /// When each key was last replaced.
    pub replaced_at: BTreeMap<SharedKey, UnixSeconds>,
    /// The chains of the authorities that earlier replacements have made.
    chains: BTreeMap<SharedKey, String>,
    /// They only open the Secrets in older snapshots. The oldest comes first.
    retired_encryption_keys: Vec<SecretText>,
    /// They only prove the cluster to workers that were off. After a theft they have no secret.
    former_identities: Vec<KeyPair>,
    /// The control planes' node keys after the latest replacement of the identity, which an older snapshot lacks.
    pub node_keys: BTreeMap<String, [u8; 32]>,
    pub local: LocalState,
}

/// The part of a ring that is only about its own machine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub struct LocalState {
    /// Whether the machine's files may not be those of the stage yet.
    pub needs_install: bool,
    /// The node key that goes together with the old identity, because it was on the same disk.
    pub former_node_key: Option<[u8; 32]>,
    /// Whether etcd was restored, and may have Secrets under retired keys.
    pub has_restored_data: bool,
}

/// Returns the digest by which the cluster's state names these new keys.
fn digest_keys(new: &KeySet) -> Digest {
    let mut hash = Sha256::new();
    for (key, pair) in new {
        for part in [key.name(), &pair.secret.0, &pair.public, &pair.chain] {
            hash.update(part);
            hash.update([0]);
        }
    }
    Digest(hash.finalize().into())
}

impl KeyRing {
    pub fn parse(bytes: &[u8]) -> Result<Self, ReadError> {
        // The parser's message may quote a key.
        let hide = |error: ReadError| error.describe_damage(|_| "it is not what kubeboot wrote".to_owned());
        let ring: KeyRing = parse_json(paths::KEY_RING, bytes, FORMAT).map_err(hide)?;
        let is_whole = ring.new.is_empty() || ring.position().digest == Some(digest_keys(&ring.new));
        if is_whole { Ok(ring) } else { Err(ReadError::Damaged("its new keys do not match their digest".to_owned())) }
    }

    pub fn to_json(&self) -> Zeroizing<Vec<u8>> {
        let mut json = Zeroizing::new(Vec::with_capacity(MAX_LENGTH));
        serde_json::to_writer(&mut *json, &KeyRing { format: FORMAT, ..self.clone() }).expect("texts and numbers");
        json
    }

    /// Returns the ring for another control plane.
    pub fn without_local_state(&self) -> Self {
        KeyRing { local: LocalState::default(), ..self.clone() }
    }

    /// Returns the ring for a backup, if there was a replacement. A step may have changed some of the backup's other
    /// files, so a restore derives them again.
    pub fn encode_for_backup(&self) -> Option<Zeroizing<Vec<u8>>> {
        let local = LocalState { needs_install: self.is_open() || self.local.needs_install, ..LocalState::default() };
        self.replacement.is_some().then(|| KeyRing { local, ..self.clone() }.to_json())
    }

    /// Begins a replacement. No file changes until the next stage.
    pub fn prepare(&mut self, old: KeySet, new: KeySet, is_after_theft: bool) -> Replacement {
        let replacement =
            Replacement { digest: digest_keys(&new), keys: new.keys().copied().collect(), is_after_theft };
        self.earlier_position = self.position_of_files();
        (self.old, self.new, self.stage, self.local.former_node_key) = (old, new, KeyStage::Old, None);
        self.replacement.insert(replacement).clone()
    }

    pub fn position(&self) -> KeyPosition {
        KeyPosition { digest: self.replacement.as_ref().map(|it| it.digest), stage: self.stage }
    }

    /// A replacement counts only from its first step, because a power cut may keep the cluster from learning of it.
    pub fn position_of_files(&self) -> KeyPosition {
        if self.is_open() && self.stage == KeyStage::Old { self.earlier_position } else { self.position() }
    }

    /// Whether the ring has both the old and the new keys.
    pub fn is_open(&self) -> bool {
        !self.old.is_empty() && !self.new.is_empty()
    }

    /// Whether this ring uses keys that the other one does not accept, or has dropped keys that the other one uses. A ring
    /// from an older backup is such a one.
    pub fn has_left_behind(&self, other: &KeyRing) -> bool {
        let uses_new_keys = self.stage >= KeyStage::Use;
        let own = if uses_new_keys { self.position() } else { self.earlier_position };
        // Neighbouring stages accept each other's keys. A replacement that was undone may follow one that was finished.
        let lowest_stage = match own.stage {
            KeyStage::Old | KeyStage::Trust => KeyStage::Old,
            KeyStage::Use => KeyStage::Trust,
            KeyStage::Drop => KeyStage::Use,
        };
        let is_later = |(key, time): (&SharedKey, &UnixSeconds)| other.replaced_at.get(key) < Some(time);
        match [other.position(), other.earlier_position].iter().find(|theirs| theirs.digest == own.digest) {
            Some(theirs) => theirs.stage < lowest_stage,
            None => (uses_new_keys && self.is_open()) || self.replaced_at.iter().any(is_later),
        }
    }

    pub fn has_keys_of(&self, stage: KeyStage) -> bool {
        self.is_open() || stage == self.stage
    }

    /// Goes to a stage. `node_key` is this machine's. Returns false if the keys of that stage are gone.
    pub fn enter(&mut self, stage: KeyStage, node_key: [u8; 32]) -> bool {
        if !self.has_keys_of(stage) {
            return false;
        }
        if stage == KeyStage::Drop && self.new.contains_key(&SharedKey::Identity) {
            self.local.former_node_key.get_or_insert(node_key);
        }
        (self.stage, self.local.needs_install) = (stage, true);
        true
    }

    /// Returns the keys that this stage uses, and those that it only accepts.
    fn select_keys(&self) -> (&KeySet, Option<&KeySet>) {
        match self.stage {
            KeyStage::Old => (&self.old, None),
            KeyStage::Trust => (&self.old, Some(&self.new)),
            KeyStage::Use => (&self.new, Some(&self.old)),
            KeyStage::Drop => (&self.new, None),
        }
    }

    /// Returns the path, the mode and the contents of each file of the stage. In a file of several keys, the one in
    /// use comes first, where every release looks for it.
    pub fn render_files(&self) -> Vec<(&'static str, u32, Zeroizing<String>)> {
        let ((used, accepted), none) = (self.select_keys(), KeyPair::default());
        let mut files = Vec::new();
        for (key, pair) in used {
            let other = accepted.and_then(|keys| keys.get(key)).unwrap_or(&none);
            let (secret, public) = match key {
                SharedKey::Encryption => {
                    (encryption::render_entries(&[&pair.secret.0, &other.secret.0]), String::new())
                }
                SharedKey::Identity => (pair.secret.0.clone(), pair.public.clone()),
                _ => (pair.secret.0.clone(), format!("{}{}", pair.public, other.public)),
            };
            let mode = if matches!(key, SharedKey::Authority(_)) { 0o644 } else { 0o600 };
            files.push((key.path(), 0o600, secret));
            files.extend(key.public_path().map(|path| (path, mode, Zeroizing::new(public))));
        }
        files
    }

    pub fn find_new_key_in_use(&self, key: SharedKey) -> Option<&KeyPair> {
        self.new.get(&key).filter(|_| self.stage >= KeyStage::Use)
    }

    /// Returns what servers send after a certificate of this authority.
    pub fn find_chain(&self, authority: SharedKey) -> &str {
        let new = self.find_new_key_in_use(authority).map(|pair| &pair.chain);
        new.or(self.chains.get(&authority)).map_or("", String::as_str)
    }

    /// Returns the identity that the machine accepts and proves beside the one in use.
    pub fn find_other_identity(&self) -> Option<&KeyPair> {
        self.select_keys().1?.get(&SharedKey::Identity)
    }

    /// Lists the identities that were replaced or undone. One that the machine's stage has left counts at once.
    pub fn list_former_identities(&self) -> impl DoubleEndedIterator<Item = &KeyPair> {
        let is_after_theft = self.replacement.as_ref().is_some_and(|it| it.is_after_theft);
        let (left, earlier) = match self.stage {
            KeyStage::Drop if is_after_theft && self.is_open() => (None, &[][..]),
            KeyStage::Drop => (self.old.get(&SharedKey::Identity), &self.former_identities[..]),
            KeyStage::Old => (self.new.get(&SharedKey::Identity), &self.former_identities[..]),
            KeyStage::Trust | KeyStage::Use => (None, &self.former_identities[..]),
        };
        earlier.iter().chain(left)
    }

    /// Returns the record of the old identity, until the replacement has ended.
    pub fn find_old_identity(&self) -> Option<&str> {
        self.old.get(&SharedKey::Identity).filter(|_| self.is_open()).map(|pair| pair.public.as_str())
    }

    /// Returns the record of the new identity.
    pub fn find_new_identity(&self) -> Option<&str> {
        self.new.get(&SharedKey::Identity).map(|pair| pair.public.as_str())
    }

    /// Ends the replacement at its first or its last stage: forgets the keys that this stage does not have.
    pub fn retire(&mut self, now: UnixSeconds) {
        let retired = self.list_retired_encryption_keys().into_iter().map(|entry| entry.to_owned().into()).collect();
        let mut gone = match self.stage {
            KeyStage::Old => std::mem::take(&mut self.new),
            KeyStage::Drop if self.is_open() => std::mem::take(&mut self.old),
            _ => return,
        };
        self.retired_encryption_keys = retired;
        keep_last(&mut self.retired_encryption_keys, MAX_RETIRED_KEYS);
        // A worker may have been off since it began to use the identity of a replacement that was undone.
        self.former_identities.extend(gone.remove(&SharedKey::Identity));
        keep_last(&mut self.former_identities, MAX_FORMER_IDENTITIES);
        if self.stage == KeyStage::Old {
            return;
        }
        if self.replacement.as_ref().is_some_and(|it| it.is_after_theft) {
            self.former_identities.iter_mut().for_each(|identity| identity.secret = SecretText::default());
        }
        if self.new.contains_key(&SharedKey::Identity) {
            self.node_keys.clear();
        }
        self.replaced_at.extend(self.new.keys().map(|key| (*key, now)));
        self.chains
            .extend(self.new.iter().filter(|(_, it)| !it.chain.is_empty()).map(|(key, it)| (*key, it.chain.clone())));
    }

    /// Returns the encryption configuration with the retired keys while restored data needs them, and otherwise without.
    /// Returns none for a configuration that kubeboot has not written.
    pub fn revise_encryption(&self, config: &str) -> Option<Zeroizing<String>> {
        let retired = self.list_retired_encryption_keys();
        let entries = encryption::split_entries(encryption::extract_entries(config)?);
        let current = entries.enumerate().filter(|(index, entry)| *index == 0 || !retired.contains(entry));
        let mut entries: Vec<&str> = current.map(|(_, entry)| entry).collect();
        let first = entries.first().copied();
        entries.extend(retired.iter().filter(|entry| self.local.has_restored_data && Some(**entry) != first));
        Some(encryption::render_entries(&entries))
    }

    pub fn has_retired_encryption_keys(&self) -> bool {
        !self.list_retired_encryption_keys().is_empty()
    }

    /// One that the machine's stage has left counts at once.
    fn list_retired_encryption_keys(&self) -> Vec<&str> {
        let left = match self.stage {
            KeyStage::Old => self.new.get(&SharedKey::Encryption),
            KeyStage::Drop => self.old.get(&SharedKey::Encryption),
            KeyStage::Trust | KeyStage::Use => None,
        };
        let mut retired: Vec<&str> = self.retired_encryption_keys.iter().map(|entry| entry.0.as_str()).collect();
        for entry in left.into_iter().flat_map(|pair| encryption::split_entries(&pair.secret.0)) {
            retired.retain(|known| *known != entry);
            retired.push(entry);
        }
        retired
    }
}

fn keep_last<T>(list: &mut Vec<T>, count: usize) {
    list.drain(..list.len().saturating_sub(count));
}
