//! Creates a backup from the `/var` of a control plane that is switched off, also from that of an older kubeboot. It
//! runs on an admin's computer, so it needs neither etcd nor age, and only reads the folder.

use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use base::newer_data::ReadError;
use base::paths;
use base::records::ClusterRecord;
use base::token::Seed;
use common::sys::error::{Context, HostError};
use common::sys::random;
use configuration::settings::{Role, shared};
use digest_io::IoWrapper;
use model::etcd::snapshots::{BACKUP_SETTINGS, BACKUP_SNAPSHOT, list_backup_files};
use model::key_ring::KeyRing;
use model::older_var;
use protocol::admin::maintenance::MAX_BACKUP_LENGTH;
use sha2::{Digest, Sha256};
use zeroize::Zeroizing;

use crate::etcd::backup::{MAX_SMALL_FILE_LENGTH, append_entry};

/// A database consists of whole pages. etcdutl finds a snapshot's digest by the bytes beyond a multiple of this.
const DATABASE_UNIT: u64 = 512;
/// The number with which bbolt's first meta page begins, and its offset behind the page's header.
const DATABASE_MAGIC: (u32, u64) = (0xED0C_DAED, 16);

/// Writes the backup as a tar archive that is not encrypted. Returns the cluster's record in it.
pub fn write_offline_backup(var: &Path, output: impl Write) -> Result<ClusterRecord, HostError> {
    let var = var.canonicalize().context(var.display())?;
    let settings = older_var::read_cluster_settings(&read_small_file(&var, paths::PINNED_SETTINGS)?);
    let settings = settings.map_err(HostError::unexpected).context(paths::PINNED_SETTINGS)?;
    if settings.role == Some(Role::Worker) {
        return Err(HostError::unexpected("expected the /var of a control plane, found that of a worker"));
    }
    let new_seed = Seed::new(random::generate_bytes());
    let cluster = older_var::read_cluster_record(&read_small_file(&var, paths::CLUSTER_RECORD)?, &new_seed);
    let cluster = cluster.map_err(HostError::unexpected).context(paths::CLUSTER_RECORD)?;
    let mut entries = vec![(BACKUP_SETTINGS, Zeroizing::new(shared::render_toml(&settings).into_bytes()))];
    for (path, _) in list_backup_files() {
        let contents = match path {
            paths::CLUSTER_RECORD => Zeroizing::new(cluster.to_json().into_bytes()),
            _ => read_small_file(&var, path)?,
        };
        entries.push((&path[1..], contents));
    }
    entries.extend(read_key_ring(&var)?.encode_for_backup().map(|json| (&paths::KEY_RING[1..], json)));
    let snapshot = read_as_snapshot(open_file(&var, paths::ETCD_DATABASE)?);
    let (length, snapshot) = snapshot.context(locate_file(&var, paths::ETCD_DATABASE).display())?;
    let mut archive = tar::Builder::new(output);
    for (name, contents) in &entries {
        append_entry(&mut archive, name, contents.len() as u64, contents.as_slice())?;
    }
    append_entry(&mut archive, BACKUP_SNAPSHOT, length, snapshot)?;
    Ok(archive.finish().map(|()| cluster)?)
}

/// A damaged ring counts as none, as it does on the machine.
fn read_key_ring(var: &Path) -> Result<KeyRing, HostError> {
    let length = locate_file(var, paths::KEY_RING).metadata().map(|file| file.len()).map_err(|error| error.kind());
    if matches!(length, Ok(0) | Err(io::ErrorKind::NotFound)) {
        return Ok(KeyRing::default());
    }
    match KeyRing::parse(&read_small_file(var, paths::KEY_RING)?) {
        Err(newer @ ReadError::Newer(_)) => Err(HostError::unexpected(newer)),
        ring => Ok(ring.unwrap_or_default()),
    }
}

/// Returns the length and the bytes of a snapshot: etcd's database, and then its SHA-256 digest. Changes that are only
/// in the write-ahead log are left out. etcd commits its database every 100 ms, and when it stops.
fn read_as_snapshot(mut database: File) -> Result<(u64, impl Read), HostError> {
    // etcd holds an exclusive lock, and a copy of a database that changes may be torn.
    if matches!(database.try_lock_shared(), Err(std::fs::TryLockError::WouldBlock)) {
        return Err(HostError::unexpected("etcd still runs on it"));
    }
    let length = database.metadata()?.len();
    if !(1..MAX_BACKUP_LENGTH).contains(&length) || !length.is_multiple_of(DATABASE_UNIT) {
        return Err(HostError::unexpected(format!("expected whole pages and less than 8 GiB, found {length} bytes")));
    }
    let mut magic = [0; 4];
    database.read_exact_at(&mut magic, DATABASE_MAGIC.1)?;
    if u32::from_le_bytes(magic) != DATABASE_MAGIC.0 {
        return Err(HostError::unexpected("expected a database of etcd, found other data"));
    }
    let mut hasher = IoWrapper(Sha256::new());
    io::copy(&mut (&database).take(length), &mut hasher)?;
    database.rewind()?;
    let digest = hasher.0.finalize();
    Ok((length + digest.len() as u64, database.take(length).chain(io::Cursor::new(digest))))
}

/// Returns where the folder has the file that the machine had at `path`.
fn locate_file(var: &Path, path: &str) -> PathBuf {
    let stored = path.replacen(paths::KUBERNETES, paths::KUBERNETES_STATE, 1);
    var.join(stored.trim_start_matches("/var/"))
}

fn open_file(var: &Path, path: &str) -> Result<File, HostError> {
    let file = locate_file(var, path);
    let resolved = file.canonicalize().context(file.display())?;
    // A symbolic link on the disk must not bring a file of this computer into the backup.
    if !resolved.starts_with(var) || !resolved.is_file() {
        return Err(HostError::unexpected("expected a regular file in the folder").context(file.display()));
    }
    File::open(resolved).context(file.display())
}

fn read_small_file(var: &Path, path: &str) -> Result<Zeroizing<Vec<u8>>, HostError> {
    // Pinned settings contain the files of user-data. A restore reads only the start of a longer key file.
    let limit = if path == paths::PINNED_SETTINGS { 64 << 20 } else { MAX_SMALL_FILE_LENGTH };
    let file = open_file(var, path)?;
    let length = file.metadata()?.len();
    if !(1..=limit).contains(&length) {
        let reason = format!("expected 1 to {limit} bytes, found {length}");
        return Err(HostError::unexpected(reason).context(locate_file(var, path).display()));
    }
    let mut bytes = Zeroizing::new(Vec::with_capacity(length as usize));
    file.take(length).read_to_end(&mut bytes).context(path)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests;
