//! Carries out a requested reset: removes the machine's state in the initrd, before any file system below `/var` is
//! in use or any service runs. After a power cut, the boot that follows continues the removal.

use std::io;
use std::path::Path;

use model::console_text::ErrorReport;
use model::paths;
use model::sources::reset::{self, ResetDecision};
use tracing::warn;

use crate::machine::{machine_id, mounts};
use crate::sources;
use crate::sys::files;
use crate::sys::files::directory_removal;
use crate::sys::root::SystemRoot;

/// The paths below `/var` that a reset removes in addition to [`paths::STATE`]: the data of a node's programs.
const REMOVED_PATHS: [&str; 11] = [
    paths::ETCD_DATA,
    paths::KUBELET,
    paths::CONTAINERD_DATA,
    "/var/lib/cni",
    "/var/lib/flannel",
    "/var/log/pods",
    "/var/log/containers",
    "/var/log/kubernetes",
    "/var/lib/kube-proxy",
    // Programs installed by pods, which run as root; and the journal of the old machine ID.
    "/var/opt",
    "/var/log/journal",
];

/// Removes the machine's state in the initrd if a reset was requested. Returns whether one was.
///
/// # Errors
/// Something can't be removed. The marker stays, so that the machine never continues with half of its state.
pub(crate) fn finish_pending_reset(initrd: &SystemRoot, real: &SystemRoot) -> Result<bool, ErrorReport> {
    let marker = real.path(paths::RESET_REQUEST);
    record_requested_reset(initrd, real, &marker);
    if !files::exists(&marker) {
        return Ok(false);
    }
    let removed = remove_state(real).and_then(|()| files::remove_file(&marker));
    removed.map(|()| true).map_err(|error| ErrorReport {
        summary: "The requested reset can't be finished".to_owned(),
        reasons: vec![format!("the state below {} can't be removed: {error}", real.path("/var").display())],
        state: "The machine does not continue with half of its state; the next boot tries again.".to_owned(),
        fix: vec!["check the disk that holds /var, or replace it.".to_owned()],
    })
}

/// Turns a reset requested on the kernel command line or in a credential into the marker that `kubeboot reset`
/// writes. The marker is on disk before anything is removed, because the removal deletes the ID that the request
/// names.
fn record_requested_reset(initrd: &SystemRoot, real: &SystemRoot, marker: &Path) {
    if files::exists(marker) {
        return;
    }
    match reset::decide_reset(sources::read_reset_request(initrd).as_deref(), read_reset_id(real).as_deref()) {
        ResetDecision::NotRequested => {}
        ResetDecision::WrongId(message) => warn!("{message}"),
        ResetDecision::Reset => {
            if let Err(error) = files::write_atomic(marker, b"requested by kubeboot.reset=\n", 0o600) {
                warn!(
                    "can't write {}: {error}. Nothing was reset; the next boot tries again. Fix: check the \
                     disk that holds /var",
                    paths::RESET_REQUEST
                );
            }
        }
    }
}

/// Returns the ID that `kubeboot.reset=` must name on this machine, or `None` if there is nothing to reset.
pub(crate) fn read_reset_id(root: &SystemRoot) -> Option<String> {
    let read = |path: &str| files::read_optional(&root.path(path)).ok().flatten();
    let machine = read(paths::MACHINE_ID).and_then(|contents| machine_id::parse_machine_id(&contents));
    reset::find_expected_id(read(paths::CLUSTER_RECORD).as_deref(), machine)
}

fn remove_state(real: &SystemRoot) -> io::Result<()> {
    for path in REMOVED_PATHS {
        let path = real.path(path);
        // If the path is a volume of its own (such as a disk for etcd), remove its contents and keep the mount point.
        let is_mounted = mounts::is_mount_point(&path);
        if is_mounted {
            directory_removal::clear_directory(&path, &[])?
        } else {
            directory_removal::remove_tree(&path)?
        }
    }
    let marker = real.path(paths::RESET_REQUEST);
    directory_removal::clear_directory(&real.path(paths::STATE), marker.file_name().as_slice())
}

#[cfg(test)]
mod tests {
    use crate::boot::reset::*;
    use crate::sys::files::directory_removal::tests::create_nested_directories;
    use crate::sys::files::power_cut::record_power_cuts;
    use crate::sys::sample;

    fn create_machine() -> (tempfile::TempDir, SystemRoot) {
        let folder = tempfile::tempdir().unwrap();
        let root = SystemRoot::at(folder.path());
        for path in ["/var", "/var/lib", "/var/log", paths::STATE, paths::ETCD_DATA, paths::RELEASES, "/var/lib/other"]
        {
            files::create_directory(&root.path(path), 0o700).unwrap();
        }
        for path in [
            paths::NODE_IDENTITY,
            paths::WAS_READY,
            paths::MACHINE_ID,
            "/var/lib/etcd/db",
            "/var/lib/other/kept",
            paths::SLOTS,
        ] {
            files::write_atomic(&root.path(path), b"x", 0o600).unwrap();
        }
        (folder, root)
    }

    #[test]
    fn without_a_request_nothing_is_removed() {
        let (_folder, root) = create_machine();
        assert_eq!(finish_pending_reset(&root, &root), Ok(false));
        assert!(files::exists(&root.path(paths::NODE_IDENTITY)));
    }

    #[test]
    fn reset_removes_only_kubeboot_state() {
        let (_folder, root) = create_machine();
        for path in ["/var/opt", "/var/opt/cni", "/var/log/journal", "/var/log/journal/00ff"] {
            files::create_directory(&root.path(path), 0o700).unwrap();
        }
        files::write_atomic(&root.path(paths::RESET_REQUEST), b"", 0o600).unwrap();
        assert_eq!(finish_pending_reset(&root, &root), Ok(true));
        assert_eq!(files::list_directory(&root.path(paths::STATE)).unwrap(), Vec::<std::path::PathBuf>::new());
        for gone in [paths::ETCD_DATA, "/var/opt/cni", "/var/log/journal"] {
            assert!(!files::exists(&root.path(gone)), "{gone}");
        }
        assert!(files::exists(&root.path("/var/lib/other/kept")));
        assert_eq!(finish_pending_reset(&root, &root), Ok(false));
    }

    #[test]
    fn reset_parameter_takes_effect_only_once() {
        let (_folder, root) = create_machine();
        files::create_directory(&root.path("/proc"), 0o755).unwrap();
        let machine_id = "0123456789abcdef0123456789abcdef";
        let write_command_line = |id: &str| {
            let text = format!("quiet kubeboot.role=init kubeboot.reset={id}\n");
            files::write_volatile(&root.path("/proc/cmdline"), text.as_bytes(), 0o600).unwrap();
        };
        let write_machine_id =
            |id: &str| files::write_atomic(&root.path(paths::MACHINE_ID), id.as_bytes(), 0o444).unwrap();
        write_machine_id(machine_id);
        write_command_line("fedcba9876543210fedcba9876543210");
        assert_eq!(finish_pending_reset(&root, &root), Ok(false));
        assert!(files::exists(&root.path(paths::NODE_IDENTITY)));
        write_command_line(machine_id);
        assert_eq!(finish_pending_reset(&root, &root), Ok(true));
        assert_eq!(files::list_directory(&root.path(paths::STATE)).unwrap(), Vec::<std::path::PathBuf>::new());
        assert_eq!(finish_pending_reset(&root, &root), Ok(false));
        // The next cluster on this disk has other IDs, so the old request does not affect it.
        write_machine_id("00112233445566778899aabbccddeeff");
        files::write_atomic(&root.path(paths::NODE_IDENTITY), b"x", 0o600).unwrap();
        assert_eq!(finish_pending_reset(&root, &root), Ok(false));
        assert!(files::exists(&root.path(paths::NODE_IDENTITY)));
    }

    /// A pod can create such folders in any of its volumes on the node's disk.
    #[test]
    fn deeply_nested_pod_folders_do_not_stop_a_reset() {
        let (_folder, root) = create_machine();
        files::create_directory(&root.path(paths::KUBELET), 0o700).unwrap();
        create_nested_directories(&root.path(paths::KUBELET), 2000, &"n".repeat(200));
        files::write_atomic(&root.path(paths::RESET_REQUEST), b"", 0o600).unwrap();
        assert_eq!(finish_pending_reset(&root, &root), Ok(true));
        assert!(!files::exists(&root.path(paths::KUBELET)));
    }

    #[test]
    fn reset_completes_after_a_power_cut_at_any_point() {
        let (_folder, root) = sample::create_test_machine();
        let disk = root.path("/var");
        for path in ["/var/lib", paths::STATE, paths::ETCD_DATA, "/var/lib/etcd/member"] {
            files::create_directory(&root.path(path), 0o700).unwrap();
        }
        for path in [paths::NODE_IDENTITY, paths::RESET_REQUEST] {
            files::write_atomic(&root.path(path), b"x", 0o600).unwrap();
        }
        for cut in record_power_cuts(&disk, || assert_eq!(finish_pending_reset(&root, &root), Ok(true))) {
            cut.apply(&disk);
            let continued = finish_pending_reset(&root, &root).unwrap();
            assert!(!cut.action_done || !continued, "{}", cut.description);
            let left = [paths::NODE_IDENTITY, paths::ETCD_DATA].map(|path| files::exists(&root.path(path)));
            assert_eq!(left, [false; 2], "{}", cut.description);
        }
    }

    #[test]
    fn partly_finished_reset_is_completed() {
        let (_folder, root) = create_machine();
        files::write_atomic(&root.path(paths::RESET_REQUEST), b"", 0o600).unwrap();
        directory_removal::remove_tree(&root.path(paths::ETCD_DATA)).unwrap();
        files::remove_file(&root.path(paths::NODE_IDENTITY)).unwrap();
        assert_eq!(finish_pending_reset(&root, &root), Ok(true));
        assert!(!files::exists(&root.path(paths::MACHINE_ID)));
    }
}
