//! Takes, deletes and restores the snapshots of etcd that a control plane keeps.

use std::fs::File;
use std::io;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use base::api_objects::api_types;
use base::hex::encode_hex;
use base::paths;
use base::records::NodeIdentity;
use common::sys::error::{Context, HostError};
use common::sys::files::flush::{flush_file, flush_file_system};
use common::sys::root::SystemRoot;
use common::sys::{clock, files, process, random};
use model::etcd::snapshots::{Snapshot, SnapshotKind, choose_revision_bump, parse_snapshot_number, plan_snapshot};
use model::kubernetes::select_loopback_address;
use model::preflight::format_size;
use nix::fcntl::Flock;
use protocol::admin::known_records::KnownRecords;
use tracing::warn;

use crate::etcd::snapshot_stream::SnapshotStream;
use crate::etcd::{EtcdClient, format_client_url, format_peer_url, save_membership};
use crate::machine::disk::measure_disk_space;
use crate::release::slot_table;
use crate::state::known_records::{attach_known_records, read_known_records};
use crate::state::revocations::read_revocations;
use crate::state::{read_active_release, read_membership};
use model::kubernetes::authorization::Revocation;
use std::collections::BTreeSet;

const TOOL_TIMEOUT: Duration = Duration::from_secs(600);
/// A file beside restored data that is from before the finish of a minor upgrade. The data that it replaces becomes no
/// snapshot: the earlier release must never run on it, and after another finish its number would say that it may.
const EARLIER_MINOR_MARKER: &str = "earlier-minor";
/// A file beside recovered data, and then the contents of [`paths::RESTORE_MARKER`]. Such data are the member's latest.
const RECOVERY_MARKER: &str = "recovered";
/// The folder beside the snapshots that has, under the name of each, the revocations that were known when it was taken.
const KNOWN_REVOCATIONS: &str = "revocations";
const LOCK_TIMEOUT: Duration = Duration::from_secs(60);
/// The bytes that an upgrade's file may need.
const RELEASE_ROOM: u64 = 512 << 20;
/// The data that the latest restore or rejoin has replaced. It stays until the next one, or until its snapshot
/// is deleted.
const REPLACED_MEMBER: &str = "/var/lib/kubeboot/replaced-etcd";

/// Lists the snapshots, oldest first.
pub fn list_snapshots(root: &SystemRoot) -> Vec<Snapshot> {
    list_snapshot_files(root).into_iter().filter(|snapshot| snapshot.bytes > 0).collect()
}

/// Lists the snapshots together with the empty files of deleted ones.
pub fn list_snapshot_files(root: &SystemRoot) -> Vec<Snapshot> {
    let describe = |path: PathBuf| {
        let name = path.file_name()?.to_str().filter(|name| parse_snapshot_number(name).is_some())?.to_owned();
        let metadata = path.metadata().ok()?;
        Some(Snapshot { name, time: metadata.mtime().try_into().unwrap_or_default(), bytes: metadata.len() })
    };
    let files = files::list_directory(&root.path(paths::ETCD_SNAPSHOTS)).unwrap_or_default();
    let mut snapshots: Vec<_> = files.into_iter().filter_map(describe).collect();
    snapshots.sort_by_key(|snapshot| parse_snapshot_number(&snapshot.name));
    snapshots
}

/// Returns the size of etcd's database, which is that of a snapshot.
pub fn measure_database(root: &SystemRoot) -> u64 {
    root.path(paths::ETCD_DATABASE).metadata().map(|metadata| metadata.len()).unwrap_or_default()
}

/// The folder for unfinished work. One process has it at a time, and it is deleted afterwards.
pub(super) struct WorkFolder {
    pub(super) path: PathBuf,
    _lock: Flock<File>,
}

impl WorkFolder {
    pub(super) fn create(root: &SystemRoot) -> Result<Self, HostError> {
        let folder = root.path(paths::ETCD_SNAPSHOTS);
        let create = || -> io::Result<Self> {
            files::create_directory(&folder, 0o700)?;
            files::sync_parent(&folder)?;
            let work =
                WorkFolder { _lock: files::lock_directory(&folder, LOCK_TIMEOUT)?, path: folder.join("unfinished") };
            remove_folder(&work.path)?;
            files::create_directory(&work.path, 0o700).map(|()| work)
        };
        create().context(paths::ETCD_SNAPSHOTS)
    }

    /// Saves a snapshot of this machine's member, which needs no quorum. Returns the file.
    fn save_snapshot(&self, root: &SystemRoot, node: &NodeIdentity) -> Result<PathBuf, HostError> {
        let (needed, spare) = (measure_database(root), measure_disk_space(root)?.spare());
        if needed > spare {
            let (needed, spare) = (format_size(needed), format_size(spare));
            return Err(HostError::unexpected(format!("a snapshot needs {needed}, and /var can spare {spare}"))
                .advise("kubeboot etcd delete SNAPSHOT makes room, and kubeboot backup -o FILE needs none"));
        }
        let start = clock::now();
        let (mut stream, path) = (SnapshotStream::open(root, node, TOOL_TIMEOUT)?, self.path.join("snapshot"));
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(&path)?;
        io::copy(&mut stream, &mut file)?;
        // The data are those of the start, and a restore names what was revoked after this time.
        file.set_modified(start)?;
        Ok(flush_file(&file).map(|()| path)?)
    }

    /// Copies the database of this machine's member. One that has started without a quorum sends no snapshot, and
    /// without a quorum nothing is written.
    fn copy_database(&self, root: &SystemRoot) -> Result<PathBuf, HostError> {
        let (database, copy) = (root.path(paths::ETCD_DATABASE), self.path.join("database"));
        let read_change_time = || database.metadata()?.modified();
        let before = read_change_time()?;
        std::fs::copy(&database, &copy)?;
        match read_change_time()? == before {
            true => Ok(copy),
            false => Err(HostError::unexpected("etcd has written to it meanwhile, so it may have a quorum again")),
        }
    }

    /// Builds the data of a cluster whose only member is this node, and returns its folder.
    pub(super) fn build_restored_data(
        &self,
        root: &SystemRoot,
        node: &NodeIdentity,
        file: &Path,
        has_digest: bool,
    ) -> Result<PathBuf, HostError> {
        api_types! { struct SnapshotStatus { revision: u64 } }
        let SnapshotStatus { revision } =
            serde_json::from_str(&run_etcdutl(root, "status", file, &["--write-out=json".to_owned()])?)?;
        let running = EtcdClient::new(root, &format_client_url(select_loopback_address(node.address)))
            .and_then(|client| client.read_status())
            .map_or(0, |status| status.revision);

        let (data, url) = (self.path.join("data"), format_peer_url(node.address));
        let flags = [
            format!("--data-dir={}", data.display()),
            format!("--name={}", node.name),
            format!("--initial-cluster={}={url}", node.name),
            format!("--initial-advertise-peer-urls={url}"),
            // A former member that returns must not take this one for its peer.
            format!("--initial-cluster-token={}", encode_hex(&random::generate_bytes::<16>())),
            // Clients have seen later revisions than the snapshot's. This makes all of them list again.
            format!("--bump-revision={}", choose_revision_bump(revision, running, clock::unix_seconds())),
            "--mark-compacted".to_owned(),
            format!("--skip-hash-check={}", !has_digest),
        ];
        run_etcdutl(root, "restore", file, &flags).map(|_| data)
    }

    /// Moves the data that etcdutl has written to where the next boot finds it.
    pub(super) fn keep_restored_data(&self, root: &SystemRoot, data: &Path) -> Result<(), HostError> {
        flush_file_system(&File::open(data)?)?;
        let target = root.path(paths::RESTORED_ETCD_DATA);
        // An earlier result leaves in one step: the next boot would take half of one for a whole.
        if files::exists(&target) {
            rename_durably(&target, &self.path.join("earlier"))?;
        }
        rename_durably(&data.join("member"), &target).context(paths::RESTORED_ETCD_DATA)
    }
}

impl Drop for WorkFolder {
    fn drop(&mut self) {
        let _ = remove_folder(&self.path);
    }
}

/// Takes a snapshot, and then deletes the oldest ones of its kind. Returns its name.
pub fn take_snapshot(root: &SystemRoot, node: &NodeIdentity, kind: SnapshotKind) -> Result<String, HostError> {
    let work = WorkFolder::create(root)?;
    let file = work.save_snapshot(root, node)?;
    add_snapshot(root, kind, |target| rename_durably(&file, target)).context(paths::ETCD_SNAPSHOTS)
}

/// Takes a scheduled snapshot. The older ones give way first, until an upgrade's snapshot and release fit beside it.
pub fn take_scheduled_snapshot(root: &SystemRoot, node: &NodeIdentity) -> Result<String, HostError> {
    let (mut scheduled, wanted) = (list_snapshots(root), 2 * measure_database(root) + RELEASE_ROOM);
    scheduled.retain(|snapshot| SnapshotKind::Scheduled.matches(&snapshot.name));
    // The latest one stays until there is another.
    scheduled.pop();
    for snapshot in scheduled {
        if measure_disk_space(root)?.spare() < wanted {
            delete_snapshot(root, &snapshot.name)?;
        }
    }
    take_snapshot(root, node, SnapshotKind::Scheduled)
}

/// Lets `place` put a file under the next name, and then deletes the oldest snapshots of its kind.
fn add_snapshot(
    root: &SystemRoot,
    kind: SnapshotKind,
    place: impl FnOnce(&Path) -> io::Result<()>,
) -> io::Result<String> {
    let (existing, folder) = (list_snapshot_files(root), root.path(paths::ETCD_SNAPSHOTS));
    let (name, outdated) = plan_snapshot(&existing, kind);
    place(&folder.join(&name))?;
    outdated.iter().try_for_each(|snapshot| files::remove_file(&folder.join(&snapshot.name)))?;
    let notes = folder.join(KNOWN_REVOCATIONS);
    let note = || {
        files::create_directory(&notes, 0o700).and_then(|()| files::sync_parent(&notes))?;
        outdated.iter().try_for_each(|snapshot| files::remove_file(&notes.join(&snapshot.name)))?;
        files::write_atomic(&notes.join(&name), &serde_json::to_vec(&read_revocations(root))?, 0o600)
    };
    if let Err(error) = note() {
        warn!("a restore of {name} will go by its time alone to name the revocations that it undoes: {error}");
    }
    Ok(name)
}

/// Lists the revocations that a restore of this snapshot undoes. Its time does not tell all of them, because a member that
/// was cut off or restored has older data than that.
pub fn list_later_revocations(root: &SystemRoot, snapshot: &Snapshot) -> Vec<Revocation> {
    let note = root.path(paths::ETCD_SNAPSHOTS).join(KNOWN_REVOCATIONS).join(&snapshot.name);
    let known: Option<Vec<Revocation>> = files::try_read_json(&note);
    let known: Option<BTreeSet<_>> = known.map(|list| list.into_iter().map(|it| (it.holder, it.since)).collect());
    let was_unknown = |it: &Revocation| known.as_ref().is_some_and(|set| !set.contains(&(it.holder.clone(), it.since)));
    // Within one second, nothing tells which came first.
    read_revocations(root).into_iter().filter(|it| it.since >= snapshot.time || was_unknown(it)).collect()
}

/// Deletes a snapshot. It needs no free space.
pub fn delete_snapshot(root: &SystemRoot, name: &str) -> Result<(), HostError> {
    let folder = root.path(paths::ETCD_SNAPSHOTS);
    let delete = || {
        let _lock = files::lock_directory(&folder, LOCK_TIMEOUT)?;
        let file = File::options().write(true).open(folder.join(name))?;
        if file.metadata()?.nlink() > 1 {
            remove_folder(&root.path(REPLACED_MEMBER))?;
        }
        // Only etcd's own database could be another name of the file, and only while a restore is half installed.
        if file.metadata()?.nlink() > 1 {
            return Err(io::Error::other("etcd still uses this file"));
        }
        file.set_len(0).and_then(|()| flush_file(&file))
    };
    delete().context(format!("delete the snapshot {name}"))
}

/// Verifies a snapshot, and prepares the data with which etcd starts at the next boot.
pub fn prepare_restore(
    root: &SystemRoot,
    node: &NodeIdentity,
    name: &str,
    known: &KnownRecords,
) -> Result<(), HostError> {
    let (work, file) = (WorkFolder::create(root)?, root.path(paths::ETCD_SNAPSHOTS).join(name));
    let data = work.build_restored_data(root, node, &file, !SnapshotKind::Replaced.matches(name))?;
    let finish = slot_table::read_slots(root).ok().and_then(|slots| slots.before_finish);
    if finish.zip(parse_snapshot_number(name)).is_some_and(|(finish, number)| number <= finish.last_snapshot) {
        File::create(data.join("member").join(EARLIER_MINOR_MARKER))?;
    }
    attach_known_records(&data.join("member"), known)?;
    work.keep_restored_data(root, &data)
}

/// Prepares the next boot to start etcd as the only member, with the data that this member has now.
pub fn prepare_recovery(root: &SystemRoot, node: &NodeIdentity) -> Result<(), HostError> {
    let work = WorkFolder::create(root)?;
    let file = work.copy_database(root).context(format!("copy {}", paths::ETCD_DATABASE))?;
    let data = work.build_restored_data(root, node, &file, false)?;
    attach_known_records(&data.join("member"), &read_known_records(root))?;
    File::create(data.join("member").join(RECOVERY_MARKER))?;
    work.keep_restored_data(root, &data)
}

/// At a boot, before etcd starts: replaces its data with restored data, if there is any. Returns whether there was.
pub fn install_restored_data(root: &SystemRoot) -> io::Result<bool> {
    let restored = root.path(paths::RESTORED_ETCD_DATA);
    if !files::exists(&restored) {
        return Ok(false);
    }
    // The recovery of restored data that were not yet corrected is still a restore.
    let is_recovery = files::exists(&restored.join(RECOVERY_MARKER)) && !has_older_data(root);
    let kind = if is_recovery { RECOVERY_MARKER } else { "" };
    files::write_atomic(&root.path(paths::RESTORE_MARKER), kind.as_bytes(), 0o600)?;
    // The only member has a vote, and joins nobody.
    if let Ok(Some(membership)) = read_membership(root)
        && !membership.voter
    {
        save_membership(root, &membership.promoted()).map_err(io::Error::other)?;
    }
    files::remove_file(&root.path(paths::ETCD_REJOIN_REQUEST))?;
    files::remove_file(&root.path(paths::ETCD_LEFT_OUT))?;
    set_data_aside(root, !files::exists(&restored.join(EARLIER_MINOR_MARKER)))?;
    rename_durably(&restored, &root.path(paths::ETCD_MEMBER)).map(|()| true)
}

/// Whether etcd has just gone back to a snapshot or a backup, whose data may be from before the machine's keys.
pub fn has_older_data(root: &SystemRoot) -> bool {
    let marker = root.path(paths::RESTORE_MARKER);
    files::exists(&marker) && std::fs::read(marker).ok().is_none_or(|kind| kind != RECOVERY_MARKER.as_bytes())
}

/// At a boot, before etcd starts: moves its data, if it has any, to where no etcd finds it.
pub(super) fn set_data_aside(root: &SystemRoot, as_snapshot: bool) -> io::Result<()> {
    let [member, replaced] = [paths::ETCD_MEMBER, REPLACED_MEMBER].map(|path| root.path(path));
    if !files::exists(&member) {
        return Ok(());
    }
    if as_snapshot && let Err(error) = keep_replaced_database(root) {
        warn!("etcd's old data is no snapshot, and stays only in {REPLACED_MEMBER}: {error}");
    }
    remove_folder(&replaced)?;
    rename_durably(&member, &replaced)
}

/// Lists etcd's database as a snapshot, by which the restore can be undone. A hard link needs no space.
fn keep_replaced_database(root: &SystemRoot) -> io::Result<()> {
    let (database, folder) = (root.path(paths::ETCD_DATABASE), root.path(paths::ETCD_SNAPSHOTS));
    // A power cut may have ended the previous boot after the link.
    if database.metadata()?.nlink() > 1 {
        return Ok(());
    }
    files::create_directory(&folder, 0o700).and_then(|()| files::sync_parent(&folder))?;
    let link = |target: &Path| std::fs::hard_link(&database, target).and_then(|()| files::sync_parent(target));
    add_snapshot(root, SnapshotKind::Replaced, link).map(drop)
}

fn run_etcdutl(root: &SystemRoot, verb: &str, file: &Path, flags: &[String]) -> Result<String, HostError> {
    let file = file.to_string_lossy();
    let arguments: Vec<&str> = ["snapshot", verb, &file].into_iter().chain(flags.iter().map(String::as_str)).collect();
    let release = read_active_release(root).map_or(paths::RELEASE_MOUNT, |it| it.locate_program("etcdutl"));
    let program = root.path(release).join("bin/etcdutl");
    let output = process::capture_output(&program.to_string_lossy(), &arguments, TOOL_TIMEOUT)?;
    match output.status.success() {
        true => Ok(output.stdout),
        // The lines before the last one are a log.
        false => Err(HostError::unexpected(output.stderr.lines().last().unwrap_or("it failed")).context("etcdutl")),
    }
}

fn rename_durably(from: &Path, to: &Path) -> io::Result<()> {
    std::fs::rename(from, to)?;
    files::sync_parent(to).and_then(|()| files::sync_parent(from))
}

fn remove_folder(path: &Path) -> io::Result<()> {
    if files::exists(path) { std::fs::remove_dir_all(path) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use common::sys::files::power_cut::record_power_cuts;
    use common::sys::sample::create_test_machine;

    use crate::etcd::snapshots::*;

    /// Writes the folder of an etcd member, without a flush.
    fn write_member(folder: &Path, contents: &str) {
        std::fs::create_dir_all(folder).unwrap();
        std::fs::write(folder.join("db"), contents).unwrap();
    }

    fn read_member(root: &SystemRoot, path: &str) -> Option<String> {
        files::exists(&root.path(path)).then(|| std::fs::read_to_string(root.path(path).join("db")).unwrap())
    }

    #[test]
    fn only_a_restore_brings_data_from_before_the_keys() {
        let (_folder, root) = create_test_machine();
        let install = |is_recovery: bool| {
            let data = root.path(paths::RESTORED_ETCD_DATA);
            write_member(&data, "data");
            std::fs::create_dir_all(root.path(paths::ETCD_DATA)).unwrap();
            is_recovery.then(|| File::create(data.join(RECOVERY_MARKER)).unwrap());
            assert!(install_restored_data(&root).unwrap());
            has_older_data(&root)
        };
        assert_eq!([true, true, false, true].map(install), [false, false, true, true]);
    }

    #[test]
    fn restore_undoes_a_revocation_that_the_member_learned_after_its_snapshot() {
        let (_folder, root) = create_test_machine();
        let certificates = model::kubernetes::authorization::RevokedCertificates::Expired;
        let [ann, bob] =
            ["ann", "bob"].map(|name| Revocation { holder: name.into(), since: 5, certificates: certificates.clone() });
        let learn = |list: &[&Revocation]| {
            std::fs::write(root.path(paths::REVOCATIONS), serde_json::to_vec(list).unwrap()).unwrap();
        };
        std::fs::create_dir_all(root.path(paths::ETCD_SNAPSHOTS)).unwrap();
        learn(&[&ann]);
        add_snapshot(&root, SnapshotKind::Manual, |path| std::fs::write(path, "data")).unwrap();
        learn(&[&ann, &bob]);
        let [snapshot] = &list_snapshots(&root)[..] else { panic!("{:?}", list_snapshots(&root)) };
        assert_eq!(list_later_revocations(&root, snapshot), [bob]);
    }

    #[test]
    fn snapshot_folder_survives_a_power_cut() {
        let (_folder, root) = create_test_machine();
        std::fs::create_dir_all(root.path(paths::STATE)).unwrap();
        let cuts = record_power_cuts(&root.path("/var"), || drop(WorkFolder::create(&root).unwrap()));
        for cut in cuts.iter().filter(|cut| cut.action_done) {
            cut.apply(&root.path("/var"));
            assert!(files::exists(&root.path(paths::ETCD_SNAPSHOTS)), "{}", cut.description);
        }
    }

    #[test]
    fn power_cut_never_leaves_a_part_of_the_restored_data() {
        let (_folder, root) = create_test_machine();
        write_member(&root.path(paths::RESTORED_ETCD_DATA), "earlier");
        let restore = || {
            let work = WorkFolder::create(&root).unwrap();
            write_member(&work.path.join("data/member"), "restored");
            work.keep_restored_data(&root, &work.path.join("data")).unwrap();
        };
        for cut in record_power_cuts(&root.path("/var"), restore) {
            cut.apply(&root.path("/var"));
            let left = read_member(&root, paths::RESTORED_ETCD_DATA);
            let is_unfinished = !cut.action_done && matches!(left.as_deref(), None | Some("earlier"));
            assert!(left.as_deref() == Some("restored") || is_unfinished, "{}: {left:?}", cut.description);
        }
    }

    #[test]
    fn replaced_database_is_a_snapshot_after_any_power_cut_until_it_is_deleted() {
        let (_folder, root) = create_test_machine();
        write_member(&root.path(paths::ETCD_DATABASE_FOLDER), "replaced");
        write_member(&root.path(paths::RESTORED_ETCD_DATA), "restored");
        let cuts = record_power_cuts(&root.path("/var"), || assert!(install_restored_data(&root).unwrap()));
        delete_snapshot(&root, "replaced-1").unwrap();
        assert!(list_snapshots(&root).is_empty() && !files::exists(&root.path(REPLACED_MEMBER)));
        for cut in cuts {
            cut.apply(&root.path("/var"));
            install_restored_data(&root).unwrap();
            let kept = std::fs::read_to_string(root.path(paths::ETCD_SNAPSHOTS).join("replaced-1"));
            assert_eq!(kept.ok().as_deref(), Some("replaced"), "{}", cut.description);
        }
    }

    #[test]
    fn data_of_a_later_minor_version_becomes_no_snapshot() {
        let (_folder, root) = create_test_machine();
        write_member(&root.path(paths::ETCD_DATABASE_FOLDER), "replaced");
        write_member(&root.path(paths::RESTORED_ETCD_DATA), "restored");
        std::fs::write(root.path(paths::RESTORED_ETCD_DATA).join(EARLIER_MINOR_MARKER), "").unwrap();
        assert!(install_restored_data(&root).unwrap() && list_snapshots(&root).is_empty());
    }

    #[test]
    fn restored_data_is_installed_once_despite_a_power_cut() {
        let (_folder, root) = create_test_machine();
        write_member(&root.path(paths::ETCD_MEMBER), "replaced");
        write_member(&root.path(paths::RESTORED_ETCD_DATA), "restored");
        for cut in record_power_cuts(&root.path("/var"), || assert!(install_restored_data(&root).unwrap())) {
            cut.apply(&root.path("/var"));
            let is_installed_again = install_restored_data(&root).unwrap();
            assert!(!(cut.action_done && is_installed_again), "{}: later writes would be lost", cut.description);
            assert_eq!(read_member(&root, paths::ETCD_MEMBER).as_deref(), Some("restored"), "{}", cut.description);
            assert!(files::exists(&root.path(paths::RESTORE_MARKER)), "{}", cut.description);
        }
    }
}
