//! A backup is taken. If the command succeeds, the admin's key must open a whole archive.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use image_builder::cache::Cache;
use image_builder::command::run_command;
use image_builder::components::{ComponentSource, collect_components};
use model::etcd::snapshots::{BACKUP_SETTINGS, BACKUP_SNAPSHOT, BACKUP_VERSIONS, list_backup_files};
use sha2::{Digest, Sha256};

use super::{Cluster, Event, Step};
use crate::scenarios::campaign::admin::WORK_TIMEOUT;
use crate::scenarios::campaign::timeline::Promise;

pub(super) const EVENT: Event = Event { name: "backup", variants: &["file"], run };

fn run(cluster: &Cluster, _: &Step) -> Result<()> {
    let folder = tempfile::tempdir_in(&cluster.env.folder)?;
    let file = folder.path().join("cluster.tar.age");
    let answer = cluster.command_cluster(&["backup", "-o", &file.to_string_lossy()], WORK_TIMEOUT)?;
    answer.context("no backup was written")?;
    let components = collect_components(&Cache::open()?, &ComponentSource::default())?;
    match check_backup(&components.files["bin/age"], &cluster.key, &file, folder.path()) {
        Ok(()) => cluster.timeline.note("the backup is whole"),
        Err(error) => cluster.timeline.report_broken(Promise::Guards, error.context("a reported backup is useless")),
    }
    Ok(())
}

fn check_backup(age: &Path, key: &Path, file: &Path, folder: &Path) -> Result<()> {
    let (archive, mut age) = (folder.join("cluster.tar"), Command::new(age));
    run_command(age.args(["--decrypt", "--identity"]).arg(key).arg("--output").arg(&archive).arg(file), "decrypt it")?;
    run_command(Command::new("tar").arg("-xf").arg(&archive).arg("-C").arg(folder), "unpack it")?;
    let read = |name: &str| fs::read(folder.join(name)).with_context(|| format!("it has no {name}"));
    read(BACKUP_SETTINGS)?;
    for name in list_backup_files().into_iter().map(|(path, _)| &path[1..]).chain([BACKUP_VERSIONS]) {
        ensure!(!read(name)?.is_empty(), "its {name} is empty");
    }
    ensure!(is_whole_snapshot(&read(BACKUP_SNAPSHOT)?), "its snapshot does not match its digest");
    Ok(())
}

/// etcd ends a snapshot with the SHA-256 of the database.
fn is_whole_snapshot(snapshot: &[u8]) -> bool {
    let (database, digest) = snapshot.split_at(snapshot.len().saturating_sub(32));
    !database.is_empty() && Sha256::digest(database)[..] == *digest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_that_lacks_a_byte_is_not_whole() {
        let snapshot = [&b"pages"[..], &Sha256::digest(b"pages")[..]].concat();
        assert!(is_whole_snapshot(&snapshot));
        assert!(!is_whole_snapshot(&snapshot[1..]) && !is_whole_snapshot(&[]));
    }
}
