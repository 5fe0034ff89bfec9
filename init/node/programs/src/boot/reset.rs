//! Carries out a requested reset: removes the machine's state in the initrd, before any file system below `/var` is
//! in use or any service runs. After a power cut, the boot that follows continues the removal.

use std::io;
use std::path::Path;

use base::console_text::ErrorReport;
use base::fix::Problem;
use base::paths;
use base::records::NodeIdentity;
use common::sys::files::{self, directory_removal};
use common::sys::root::SystemRoot;
use configuration::settings::Role;
use configuration::sources::reset::{self, RESET_PARAMETER, ResetDecision};
use configuration::sources::returning::KeptCluster;
use model::kubernetes::addons::storage;
use node::etcd::recovery;
use node::machine::{machine_id, mounts};
use node::sources;
use node::state::never_ready;
use node::state::reset_request::{can_keep_volumes, find_request, write_marker};
use tracing::warn;

fn describe_missed_request() -> Problem {
    Problem::new(
        "the reset with --keep-volumes is withdrawn, because the machine has started an older OS image since. Nothing \
         was deleted",
        "request it again on the newer image",
    )
}

/// What a reset removes before it writes anything, because `/var` may be full. The journal is that of the old machine ID.
const FIRST_REMOVED_PATHS: [&str; 3] = [paths::CONTAINERD_DATA, "/var/log/pods", "/var/log/journal"];

/// The other paths below `/var` that a reset removes in addition to [`paths::STATE`]: the data of a node's programs.
const REMOVED_PATHS: [&str; 8] = [
    paths::ETCD_DATA,
    paths::KUBELET,
    "/var/lib/cni",
    "/var/lib/flannel",
    "/var/log/containers",
    "/var/log/kubernetes",
    "/var/lib/kube-proxy",
    // Programs installed by pods, which run as root.
    "/var/opt",
];

/// Removes the machine's state in the initrd if a reset was requested. Returns whether one was.
///
/// # Errors
/// Something can't be removed. The marker stays, so that the machine never continues with half of its state.
pub(crate) fn finish_pending_reset(initrd: &SystemRoot, real: &SystemRoot) -> Result<bool, ErrorReport> {
    let explain = |error: io::Error| ErrorReport {
        summary: "The requested reset can't be finished".to_owned(),
        reasons: vec![format!("the state below {} can't be removed: {error}", real.path("/var").display())],
        state: "The machine does not continue with half of its state; the next boot tries again.".to_owned(),
        fix: vec!["check the disk that holds /var, or replace it, which loses the volumes on it.".to_owned()],
    };
    if withdraw_missed_request(real).map_err(explain)? {
        warn!("{}", describe_missed_request());
    }
    let parameter = sources::read_reset_request(initrd).filter(|value| record_requested_reset(real, value));
    let remember = || parameter.as_deref().map_or(Ok(()), |value| remember_parameter(real, value));
    let Some(keep_volumes) = find_request(real) else {
        if let Err(error) = remember() {
            warn!(
                "{}",
                Problem::new(
                    format!("can't write {}: {error}", paths::SEEN_RESET_IDS),
                    format!("remove {RESET_PARAMETER}=")
                )
            );
        }
        return Ok(false);
    };
    let remove_marker = || files::remove_file(&real.path(paths::select_reset_marker(keep_volumes)));
    remove_state(real, keep_volumes).and_then(|()| remember()).and_then(|()| remove_marker()).map_err(explain)?;
    Ok(true)
}

/// Turns a reset requested on the kernel command line or in a credential into the marker that `kubeboot reset`
/// writes. The marker is on disk before anything is removed, because the removal deletes the ID that the request
/// names. Returns false if the next boot has to try again.
fn record_requested_reset(real: &SystemRoot, requested: &str) -> bool {
    match reset::decide_reset(Some(requested), read_reset_id(real).as_deref()) {
        ResetDecision::NotRequested => {}
        ResetDecision::WrongId(message) => warn!("{message}"),
        ResetDecision::Reset { keep_volumes } if find_request(real) == Some(keep_volumes) => {}
        ResetDecision::Reset { keep_volumes } => {
            if let Err(error) = write_marker(real, keep_volumes) {
                warn!(
                    "{}",
                    Problem::new(
                        format!(
                            "can't write {}: {error}. Nothing was reset; the next boot tries again",
                            paths::select_reset_marker(keep_volumes)
                        ),
                        "check the disk that holds /var"
                    )
                );
                return false;
            }
        }
    }
    true
}

fn read_seen_ids(root: &SystemRoot) -> io::Result<String> {
    let bytes = files::read_optional(&root.path(paths::SEEN_RESET_IDS))?.unwrap_or_default();
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Also a parameter that has reset nothing is remembered, because the machine may be about to join that cluster.
fn remember_parameter(real: &SystemRoot, requested: &str) -> io::Result<()> {
    let seen = reset::add_seen_id(&read_seen_ids(real).unwrap_or_default(), requested);
    // The file system is empty at the first boot.
    files::create_directory(&real.path("/var/lib"), 0o755)?;
    files::create_directory(&real.path(paths::STATE), 0o700)?;
    files::write_if_changed(&real.path(paths::SEEN_RESET_IDS), seen.as_bytes(), 0o600).map(drop)
}

/// After a boot without the parameter, the cluster's ID resets the machine again.
pub(crate) fn forget_removed_parameter(initrd: &SystemRoot, real: &SystemRoot) {
    let path = real.path(paths::SEEN_RESET_IDS);
    if files::exists(&path) && sources::lacks_reset_request(initrd) {
        // If the file stays, the machine's own ID resets it.
        let _ = files::remove_file(&path);
    }
}

/// Returns the ID that `kubeboot.reset=` must name on this machine, or `None` if there is nothing to reset.
pub(crate) fn read_reset_id(root: &SystemRoot) -> Option<String> {
    let read = |path: &str| files::read_optional(&root.path(path)).ok().flatten();
    let machine = read(paths::MACHINE_ID).and_then(|contents| machine_id::parse_machine_id(&contents));
    match read_seen_ids(root) {
        Ok(seen) => reset::find_expected_id(read(paths::CLUSTER_RECORD).as_deref(), machine, &seen),
        Err(_) => machine,
    }
}

/// Removes a request to keep the volumes that a boot with an older OS image has passed over, so that it does not reset
/// the machine after some later upgrade. Returns whether there was one.
fn withdraw_missed_request(root: &SystemRoot) -> io::Result<bool> {
    let marker = root.path(paths::RESET_KEEPING_VOLUMES);
    if !files::exists(&marker) {
        return Ok(false);
    }
    // A reset that has begun may have removed the counter.
    let boot = files::read_optional(&root.path(paths::BOOT_COUNT))?;
    if boot.is_none() || boot == files::read_optional(&marker)? {
        return Ok(false);
    }
    files::remove_file(&marker).map(|()| true)
}

/// Returns what an admin has to know if the initrd of this boot is older than this release.
pub(super) fn check_older_image(root: &SystemRoot) -> Vec<String> {
    let missed = withdraw_missed_request(root).unwrap_or_default().then(|| describe_missed_request().into());
    let repeats = (!can_keep_volumes(root) && sources::read_reset_request(root).is_some()).then(|| {
        Problem::new(
            format!(
                "this OS image deletes the machine's state and volumes at every boot at which \
                 {RESET_PARAMETER}= names its cluster"
            ),
            "remove the parameter before the next boot",
        )
        .to_string()
    });
    missed.into_iter().chain(repeats).collect()
}

/// Returns the node's name, or the one from before a reset that kept the volumes.
pub(crate) fn read_node_name(root: &SystemRoot) -> Option<String> {
    let node: Option<serde_json::Value> = files::try_read_json(&root.path(paths::NODE_IDENTITY));
    let read_kept = || String::from_utf8(files::read_optional(&root.path(paths::KEPT_NAME)).ok()??).ok();
    node.and_then(|node| node.get("name")?.as_str().map(str::to_owned)).or_else(read_kept)
}

/// Notes a control plane's other control planes, before its records are removed.
fn keep_cluster(real: &SystemRoot) -> io::Result<()> {
    let node = files::read_optional(&real.path(paths::NODE_IDENTITY))?.and_then(|it| NodeIdentity::parse(&it).ok());
    let (Some(node), Some(pinned)) = (node, never_ready::read_pinned_settings(real)) else { return Ok(()) };
    let control_planes = recovery::list_noted_control_planes(real, &node);
    if control_planes.is_empty() || pinned.settings.role == Some(Role::Worker) {
        // A reset that continues after a power cut may miss their addresses. It has removed the kubelet's files before.
        let is_untouched = files::exists(&real.path(paths::KUBELET).join("pods"));
        return if is_untouched { files::remove_file(&real.path(paths::KEPT_CLUSTER)) } else { Ok(()) };
    }
    let earlier: Option<KeptCluster> = files::try_read_json(&real.path(paths::KEPT_CLUSTER));
    let spent_restore = pinned.settings.restore.or_else(|| earlier?.spent_restore);
    let text = serde_json::to_vec(&KeptCluster { format: 1, control_planes, spent_restore })?;
    files::write_if_changed(&real.path(paths::KEPT_CLUSTER), &text, 0o600).map(drop)
}

/// If the path is a volume of its own (such as a disk for etcd), removes its contents and keeps the mount point.
fn remove_path(real: &SystemRoot, path: &str) -> io::Result<()> {
    let path = real.path(path);
    match mounts::is_mount_point(&path) {
        true => directory_removal::clear_directory(&path, &[]),
        false => directory_removal::remove_tree(&path),
    }
}

fn remove_state(real: &SystemRoot, keep_volumes: bool) -> io::Result<()> {
    FIRST_REMOVED_PATHS.into_iter().try_for_each(|path| remove_path(real, path))?;
    if keep_volumes {
        keep_cluster(real)?;
    }
    for path in REMOVED_PATHS.into_iter().chain(paths::HOST_FOLDERS.into_iter().filter(|_| !keep_volumes)) {
        remove_path(real, path)?;
    }
    let mut kept = vec![paths::select_reset_marker(keep_volumes), paths::SEEN_RESET_IDS];
    if keep_volumes {
        // The quotas are part of the file system, and stay with the folders.
        kept.extend([storage::FOLDER, paths::KEPT_NAME, paths::KEPT_CLUSTER]);
        if let Some(name) = read_node_name(real) {
            files::write_if_changed(&real.path(paths::KEPT_NAME), name.as_bytes(), 0o600)?;
        }
    }
    let kept: Vec<_> = kept.into_iter().filter_map(|path| Path::new(path).file_name()).collect();
    directory_removal::clear_directory(&real.path(paths::STATE), &kept)
}

#[cfg(test)]
mod tests;
