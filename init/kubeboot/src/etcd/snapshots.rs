//! Takes snapshots of etcd, and restores them, with etcd's own tools.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use model::certificates::{CertificateAuthority, LeafCertificate};
use model::etcd::snapshots::{Snapshot, SnapshotKind, parse_snapshot_number, plan_snapshot};
use model::hex::encode_hex;
use model::kubernetes::select_loopback_address;
use model::paths;
use model::plan::record::NodeIdentity;
use model::preflight::format_size;
use nix::fcntl::Flock;

use crate::etcd::{format_client_url, format_peer_url};
use crate::machine::disk::measure_disk_space;
use crate::sys::error::{Context, HostError};
use crate::sys::files::flush::flush_file_system;
use crate::sys::root::SystemRoot;
use crate::sys::tcp::check_port;
use crate::sys::{files, process, random};

const TOOL_TIMEOUT: Duration = Duration::from_secs(600);
/// The data that the latest restore has replaced. It stays until the next restore.
const REPLACED_MEMBER: &str = "/var/lib/kubeboot/replaced-etcd";

/// Lists the snapshots, oldest first.
pub fn list_snapshots(root: &SystemRoot) -> Vec<Snapshot> {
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
            let work = WorkFolder {
                _lock: files::lock_directory(&folder, Duration::from_secs(60))?,
                path: folder.join("unfinished"),
            };
            remove_folder(&work.path)?;
            files::create_directory(&work.path, 0o700).map(|()| work)
        };
        create().context(paths::ETCD_SNAPSHOTS)
    }

    /// Saves a snapshot of this machine's member, which needs no quorum. Returns the file.
    pub(super) fn save_snapshot(&self, root: &SystemRoot, node: &NodeIdentity) -> Result<PathBuf, HostError> {
        let (needed, spare) = (measure_database(root), measure_disk_space(root)?.spare());
        if needed > spare {
            let (needed, spare) = (format_size(needed), format_size(spare));
            return Err(HostError::unexpected(format!("a snapshot needs {needed}, and /var can spare {spare}")));
        }
        let address = select_loopback_address(node.address);
        // etcdctl would wait for a member that does not run.
        check_port((address, model::etcd::CLIENT_PORT).into())
            .map_err(HostError::unexpected)
            .context("etcd does not run")?;
        let (credential, file) = (LeafCertificate::EtcdHealthcheckClient.files().paths(), self.path.join("snapshot"));
        let flags = [
            format!("--endpoints={}", format_client_url(address)),
            format!("--cacert={}", CertificateAuthority::Etcd.certificate_path()),
            format!("--key={}", credential[0]),
            format!("--cert={}", credential[1]),
            "--dial-timeout=30s".to_owned(),
        ];
        run_snapshot_command(root, "etcdctl", "save", &file, &flags).map(|()| file)
    }

    /// Builds the data of a cluster whose only member is this node, for [`install_restored_data`].
    pub(super) fn restore_snapshot(
        &self,
        root: &SystemRoot,
        node: &NodeIdentity,
        file: &Path,
    ) -> Result<(), HostError> {
        let (data, url) = (self.path.join("data"), format_peer_url(node.address));
        let flags = [
            format!("--data-dir={}", data.display()),
            format!("--name={}", node.name),
            format!("--initial-cluster={}={url}", node.name),
            format!("--initial-advertise-peer-urls={url}"),
            // A former member that returns must not take this one for its peer.
            format!("--initial-cluster-token={}", encode_hex(&random::generate_bytes::<16>())),
            // Clients have seen later revisions than the snapshot's. This makes all of them list again.
            "--bump-revision=1000000000".to_owned(),
            "--mark-compacted".to_owned(),
        ];
        run_snapshot_command(root, "etcdutl", "restore", file, &flags)?;
        self.keep_restored_data(root, &data)
    }

    /// Moves the data that etcdutl has written to where the next boot finds it.
    fn keep_restored_data(&self, root: &SystemRoot, data: &Path) -> Result<(), HostError> {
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
    let (work, folder) = (WorkFolder::create(root)?, root.path(paths::ETCD_SNAPSHOTS));
    let existing = list_snapshots(root);
    let (name, outdated) = plan_snapshot(&existing, kind);
    rename_durably(&work.save_snapshot(root, node)?, &folder.join(&name)).context(paths::ETCD_SNAPSHOTS)?;
    outdated.iter().try_for_each(|snapshot| files::remove_file(&folder.join(&snapshot.name)))?;
    Ok(name)
}

/// Verifies a snapshot, and prepares the data with which etcd starts at the next boot.
pub fn prepare_restore(root: &SystemRoot, node: &NodeIdentity, name: &str) -> Result<(), HostError> {
    WorkFolder::create(root)?.restore_snapshot(root, node, &root.path(paths::ETCD_SNAPSHOTS).join(name))
}

/// At a boot, before etcd starts: replaces its data with restored data, if there is any. Returns whether there was.
pub fn install_restored_data(root: &SystemRoot) -> io::Result<bool> {
    let [restored, member, replaced] =
        [paths::RESTORED_ETCD_DATA, paths::ETCD_MEMBER, REPLACED_MEMBER].map(|path| root.path(path));
    if !files::exists(&restored) {
        return Ok(false);
    }
    files::write_atomic(&root.path(paths::RESTORE_MARKER), b"", 0o600)?;
    if files::exists(&member) {
        remove_folder(&replaced)?;
        rename_durably(&member, &replaced)?;
    }
    rename_durably(&restored, &member).map(|()| true)
}

fn run_snapshot_command(
    root: &SystemRoot,
    tool: &str,
    verb: &str,
    file: &Path,
    flags: &[String],
) -> Result<(), HostError> {
    let file = file.to_string_lossy();
    let arguments: Vec<&str> = ["snapshot", verb, &file].into_iter().chain(flags.iter().map(String::as_str)).collect();
    let program = root.path(paths::RELEASE_MOUNT).join("bin").join(tool);
    let output = process::capture_output(&program.to_string_lossy(), &arguments, TOOL_TIMEOUT)?;
    match output.status.success() {
        true => Ok(()),
        // The lines before the last one are a log.
        false => Err(HostError::unexpected(output.stderr.lines().last().unwrap_or("it failed")).context(tool)),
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
    use crate::etcd::snapshots::*;
    use crate::sys::files::power_cut::record_power_cuts;
    use crate::sys::sample::create_test_machine;

    /// Writes the folder of an etcd member, without a flush.
    fn write_member(folder: &Path, contents: &str) {
        std::fs::create_dir_all(folder).unwrap();
        std::fs::write(folder.join("db"), contents).unwrap();
    }

    fn read_member(root: &SystemRoot, path: &str) -> Option<String> {
        files::exists(&root.path(path)).then(|| std::fs::read_to_string(root.path(path).join("db")).unwrap())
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
