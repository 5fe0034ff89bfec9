//! The node's files about a replacement of the cluster's keys, and the new keys themselves.

use std::collections::BTreeSet;

use base::certificates::shared_keys::SharedKey;
use base::certificates::{CertificateAuthority, Sign, verification};
use base::hex::{decode_hex, encode_hex};
use base::newer_data::ReadError;
use base::paths;
use base::records::ClusterRecord;
use base::token::Seed;
use common::pki::{self, CertificateSigner, Ed25519Key};
use common::sys::error::{Context, HostError};
use common::sys::files::file_batch::FileBatch;
use common::sys::root::SystemRoot;
use common::sys::{clock, files, random};
use model::facts::EARLIEST_IMAGE_TIME;
use model::key_ring::{KeyPair, KeyPosition, KeyRing, KeySet, SecretText, WorkerKeys};
use model::kubernetes::encryption;
use zeroize::Zeroizing;

use crate::etcd::snapshots::has_older_data;
use crate::state::lock::lock_node_files;
use crate::state::never_ready::read_pinned_settings;
use crate::state::revision::write_volatile_json;

/// rustls verifies at most six certificates between a server and the authority that it trusts.
const MAX_CHAIN_LENGTH: usize = 6;

/// A damaged ring counts as none: the keys in use are in their own files, and the other control planes have the rest.
pub fn read_ring(root: &SystemRoot) -> Result<KeyRing, HostError> {
    let bytes = files::read_optional(&root.path(paths::KEY_RING)).context(paths::KEY_RING)?.map(Zeroizing::new);
    match bytes.map(|bytes| KeyRing::parse(&bytes)) {
        Some(Err(newer @ ReadError::Newer(_))) => Err(HostError::unexpected(newer)),
        ring => Ok(ring.and_then(Result::ok).unwrap_or_default()),
    }
}

pub fn write_ring(root: &SystemRoot, ring: &KeyRing) -> Result<(), HostError> {
    files::write_atomic(&root.path(paths::KEY_RING), &ring.to_json(), 0o600)
        .context(format!("write {}", paths::KEY_RING))
}

/// Changes the ring of a running node, and then the files that follow from it.
pub fn update_ring<T>(
    root: &SystemRoot,
    change: impl FnOnce(&mut KeyRing) -> Result<T, HostError>,
) -> Result<T, HostError> {
    let _lock = lock_node_files(root)?;
    let mut ring = read_ring(root)?;
    let result = change(&mut ring)?;
    write_ring(root, &ring)?;
    install_keys(root).map(|()| result)
}

/// Writes the files of the ring's stage, unless that was done. The caller has locked the node's files.
pub fn install_keys(root: &SystemRoot) -> Result<(), HostError> {
    let mut ring = read_ring(root)?;
    if !std::mem::take(&mut ring.local.needs_install) {
        return Ok(());
    }
    let (mut batch, mut contents) = (FileBatch::default(), ring.render_files());
    if ring.local.former_node_key.is_some() && ring.local.former_node_key == read_node_key(root).ok() {
        contents.push((paths::NODE_KEY, 0o600, pki::generate_ed25519_key()?));
    }
    for (path, mode, text) in contents {
        batch.stage(&root.path(path), text.as_bytes(), mode).context(format!("write {path}"))?;
    }
    batch.commit().context("write the cluster's keys")?;
    write_ring(root, &ring)
}

/// At a boot: finishes a change that a power cut has interrupted, and gives restored data the keys of its Secrets.
pub fn prepare_keys(root: &SystemRoot) -> Result<(), HostError> {
    install_keys(root)?;
    let mut ring = read_ring(root)?;
    if ring.replacement.is_some() && !ring.local.has_restored_data && has_older_data(root) {
        ring.local.has_restored_data = true;
        write_ring(root, &ring)?;
    }
    if !ring.has_retired_encryption_keys() {
        return Ok(());
    }
    // The plan reports a configuration that is missing or damaged.
    let config = read_text(root, paths::ENCRYPTION_CONFIG).unwrap_or_default();
    let Some(revised) = ring.revise_encryption(&config).filter(|revised| *revised != config) else { return Ok(()) };
    files::write_atomic(&root.path(paths::ENCRYPTION_CONFIG), revised.as_bytes(), 0o600)
        .context(paths::ENCRYPTION_CONFIG)
}

/// For a rejoin, during which no agent runs. A boot has locked the node's files itself.
pub fn forget_restored_data(root: &SystemRoot) -> Result<(), HostError> {
    let mut ring = read_ring(root)?;
    if std::mem::take(&mut ring.local.has_restored_data) { write_ring(root, &ring) } else { Ok(()) }
}

pub fn read_node_key(root: &SystemRoot) -> Result<[u8; 32], HostError> {
    Ok(Ed25519Key::load(read_text(root, paths::NODE_KEY)?.as_bytes())?.public_key())
}

/// A damaged file counts as none, because the next grant replaces it.
pub fn read_worker_keys(root: &SystemRoot, cluster_id: &str) -> WorkerKeys {
    let bytes = files::read_optional(&root.path(paths::WORKER_KEYS)).ok().flatten();
    bytes.and_then(|bytes| WorkerKeys::parse(&bytes, cluster_id).ok()).unwrap_or_default()
}

/// Returns the identity that this node accepts beside the one with this key.
pub fn find_other_identity(root: &SystemRoot, cluster_id: &str, in_use: &[u8; 32]) -> Option<ClusterRecord> {
    let ring = read_ring(root).unwrap_or_default();
    let of_ring = ring.find_other_identity().and_then(|pair| ClusterRecord::parse(pair.public.as_bytes()).ok());
    let of_worker = read_worker_keys(root, cluster_id).identities.into_iter().map(|identity| identity.record);
    of_ring.into_iter().chain(of_worker).rfind(|record| !record.has_identity_key(in_use))
}

/// Returns the stage of the node's files.
pub fn read_position(root: &SystemRoot) -> KeyPosition {
    let worker_keys = files::try_read_json::<WorkerKeys>(&root.path(paths::WORKER_KEYS));
    worker_keys.map_or_else(|| read_ring(root).unwrap_or_default().position_of_files(), |keys| keys.position)
}

/// Returns the stage with which the node's programs run.
pub fn read_applied_position(root: &SystemRoot) -> KeyPosition {
    files::try_read_json(&root.path(paths::APPLIED_KEYS)).unwrap_or_default()
}

/// Notes that the programs have started with the files of this stage.
pub fn mark_applied(root: &SystemRoot, position: KeyPosition) -> Result<(), HostError> {
    write_volatile_json(root, paths::APPLIED_KEYS, &position)
}

fn read_text(root: &SystemRoot, path: &str) -> Result<Zeroizing<String>, HostError> {
    std::fs::read_to_string(root.path(path)).map(Zeroizing::new).context(format!("read {path}"))
}

/// Reads a key that is in use.
pub fn read_key(root: &SystemRoot, key: SharedKey) -> Result<KeyPair, HostError> {
    let mut secret = read_text(root, key.path())?;
    if key == SharedKey::Encryption {
        let changed =
            || HostError::unexpected(format!("{} has more than keys that differ from kubeboot's", key.path()));
        secret = Zeroizing::new(encryption::extract_entries(&secret).ok_or_else(changed)?.to_owned());
    }
    let public = key.public_path().map(|path| read_text(root, path)).transpose()?.unwrap_or_default();
    // A backup that was taken during a replacement may have brought a second one.
    let public = match key {
        SharedKey::Authority(_) => verification::split_first_certificate(&public).0.to_owned(),
        SharedKey::ServiceAccount => pki::derive_public_key(secret.as_bytes())?,
        SharedKey::Encryption | SharedKey::Identity => public.to_string(),
    };
    Ok(KeyPair { secret: SecretText(secret), public, chain: String::new() })
}

/// Returns the keys of these names that are in use, and new ones.
pub fn generate_keys(root: &SystemRoot, names: &BTreeSet<SharedKey>) -> Result<(KeySet, KeySet), HostError> {
    let (mut old, mut new) = (KeySet::new(), KeySet::new());
    for &key in names {
        let in_use = read_key(root, key)?;
        new.insert(key, generate_successor(root, key, &in_use).context(key)?);
        old.insert(key, in_use);
    }
    Ok((old, new))
}

fn generate_successor(root: &SystemRoot, key: SharedKey, old: &KeyPair) -> Result<KeyPair, HostError> {
    let (secret, public, chain) = match key {
        SharedKey::Authority(authority) => {
            let image_time = clock::read_image_time(root).max(EARLIEST_IMAGE_TIME);
            let (pair, signer) = pki::create_authority(authority, clock::unix_seconds(), image_time)?;
            let predecessor = CertificateSigner::load(old.public.as_bytes(), old.secret.0.as_bytes())?;
            let mut chain = predecessor.cross_sign(authority, &signer)?;
            // A pod may have started several replacements ago, or with the authority that a restore has brought back.
            if authority == CertificateAuthority::Cluster {
                let end = "-----END CERTIFICATE-----\n";
                chain.extend(read_ring(root)?.find_chain(key).split_inclusive(end).take(MAX_CHAIN_LENGTH - 1));
            }
            (pair.private_key, pair.public, chain)
        }
        SharedKey::ServiceAccount => {
            let is_rsa = read_pinned_settings(root).is_some_and(|it| it.settings.cluster.signs_tokens_with_rsa());
            pki::generate_service_account_key(is_rsa).map(|it| (it.private_key, it.public, String::new()))?
        }
        SharedKey::Encryption => {
            let name = format!("key-{}", encode_hex(&random::generate_bytes::<4>()));
            (encryption::render_entry(&name, &Zeroizing::new(random::generate_bytes())), String::new(), String::new())
        }
        SharedKey::Identity => {
            let (pem, former) = (pki::generate_ed25519_key()?, ClusterRecord::parse(old.public.as_bytes()));
            let ClusterRecord { id, bootstrapped_at, .. } = former.map_err(HostError::unexpected)?;
            // The record needs a bootstrap key. Nobody keeps this one, so no seed names the cluster any more.
            let bootstrap_key = Seed::new(random::generate_bytes()).bootstrap_key();
            let (id, identity_key) =
                (decode_hex(&id).unwrap_or_default(), Ed25519Key::load(pem.as_bytes())?.public_key());
            let mut record =
                ClusterRecord::new_unsigned(id, bootstrapped_at, &bootstrap_key.public_key(), &identity_key);
            record.set_signature(&bootstrap_key.sign(&record.signed_bytes()));
            (pem, record.to_json(), String::new())
        }
    };
    Ok(KeyPair { secret: SecretText(secret), public, chain })
}

#[cfg(test)]
mod tests;
