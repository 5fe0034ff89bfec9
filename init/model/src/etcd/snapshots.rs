//! The names of etcd's snapshots, which ones are kept, and which files a backup has beside one.

use serde::{Deserialize, Serialize};

use crate::certificates::{CertificateAuthority, UnixSeconds};
use crate::paths;
use crate::plan::shared_keys::SharedKey;

/// How many snapshots of each kind a control plane keeps.
pub const KEPT_SNAPSHOTS: usize = 3;

/// Why a snapshot was taken. Snapshots of one kind never displace those of another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SnapshotKind {
    Manual,
    Upgrade,
    /// The way back from the finish of a minor upgrade.
    Finish,
}

impl SnapshotKind {
    fn prefix(self) -> &'static str {
        match self {
            SnapshotKind::Manual => "manual-",
            SnapshotKind::Upgrade => "upgrade-",
            SnapshotKind::Finish => "finish-",
        }
    }
}

/// A snapshot in [`paths::ETCD_SNAPSHOTS`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// The kind and a number, such as `upgrade-7`. The number gives the order, because the clock may be set back.
    pub name: String,
    pub time: UnixSeconds,
    pub bytes: u64,
}

/// Returns the number in a snapshot's name, or none for any other text.
pub fn parse_snapshot_number(name: &str) -> Option<u32> {
    [SnapshotKind::Manual, SnapshotKind::Upgrade, SnapshotKind::Finish]
        .iter()
        .find_map(|kind| name.strip_prefix(kind.prefix())?.parse().ok())
}

/// Returns the name of the next snapshot, and the snapshots to delete once it exists. `existing` is oldest first.
pub fn plan_snapshot(existing: &[Snapshot], kind: SnapshotKind) -> (String, Vec<&Snapshot>) {
    let last = existing.last().and_then(|snapshot| parse_snapshot_number(&snapshot.name)).unwrap_or_default();
    let same_kind = existing.iter().rev().filter(|snapshot| snapshot.name.starts_with(kind.prefix()));
    (format!("{}{}", kind.prefix(), last.saturating_add(1)), same_kind.skip(KEPT_SNAPSHOTS - 1).collect())
}

/// The name of the snapshot in a backup's tar archive.
pub const BACKUP_SNAPSHOT: &str = "snapshot.db";
/// The name of the cluster's shared settings in the archive.
pub const BACKUP_SETTINGS: &str = "settings.toml";

/// Lists the other files of a backup, with their modes. A restore writes no path but these.
pub fn list_backup_files() -> Vec<(&'static str, u32)> {
    let keys = SharedKey::ALL.into_iter().map(SharedKey::path).chain([paths::MESH_KEY]).map(|path| (path, 0o600));
    let certificates = CertificateAuthority::ALL.into_iter().map(|authority| (authority.certificate_path(), 0o644));
    [(paths::CLUSTER_RECORD, 0o644)].into_iter().chain(keys).chain(certificates).collect()
}

#[cfg(test)]
mod tests {
    use crate::etcd::snapshots::*;

    #[test]
    fn upgrades_displace_only_their_own_oldest_snapshot() {
        let names = ["manual-1", "upgrade-7", "upgrade-8", "upgrade-9", "manual-10"];
        let existing = names.map(|name| Snapshot { name: name.into(), time: 0, bytes: 0 });
        assert_eq!(plan_snapshot(&existing, SnapshotKind::Upgrade), ("upgrade-11".into(), vec![&existing[1]]));
        assert_eq!(plan_snapshot(&existing, SnapshotKind::Manual), ("manual-11".into(), vec![]));
        assert_eq!(parse_snapshot_number("manual-1/../../x"), None);
    }
}
