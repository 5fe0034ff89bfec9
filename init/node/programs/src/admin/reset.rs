//! Requests or cancels this machine's reset. The request is only a marker: the next boot removes the state.

use base::exit::{CommandError, Exit};
use base::paths;
use base::release::ReleaseVersion;
use common::sys::error::{Context, HostError};
use common::sys::files;
use common::sys::root::SystemRoot;
use configuration::settings::Source;
use configuration::settings::pinned::PinnedSettings;
use configuration::sources::returning::ResetOutlook;
use model::etcd::recovery::Departure;
use model::upgrade::os_image::choose_os_image_task;
use model::upgrade::status::ReleaseStatus;
use node::cluster::maintenance::stop_machine;
use node::etcd::{self, recovery};
use node::machine::volume_folders::list_volume_folders;
use node::release::releases::{load_release_keys, open_release, read_running_os_image};
use node::state::{ThisNode, never_ready, reset_request};
use node::upgrade::supervisor_channel::read_release_status;
use protocol::admin::reset::{ResetAction, ResetTarget, build_rejoin_error, refuse_keeping_volumes};

/// Says what a reset would do to this machine.
pub fn describe_reset(root: &SystemRoot, name: String, control_plane: bool) -> ResetTarget {
    let (host_paths, unlisted) = reset_request::list_host_paths(root).unzip();
    ResetTarget {
        name,
        control_plane,
        can_keep_volumes: Some(reset_request::can_keep_volumes(root)),
        volumes: list_volume_folders(root).ok(),
        host_paths,
        unlisted_host_paths: unlisted.filter(|count| *count > 0),
        etcd: describe_departure(root),
        outlook: Some(read_outlook(root)),
        releases: read_releases(root),
    }
}

pub(super) fn read_releases(root: &SystemRoot) -> Option<[ReleaseVersion; 2]> {
    let running = ThisNode::load(root).ok()?.release.effective_version().ok()?;
    let factory = open_release(&root.path(paths::FACTORY_RELEASE), &load_release_keys(root).ok()?).ok()?;
    Some([running, factory.manifest.version])
}

/// Says what a reset would do to etcd. Returns none on a machine that has no member.
pub fn describe_departure(root: &SystemRoot) -> Option<String> {
    recovery::plan_departure(root, &load_control_plane(root)?.node).describe()
}

pub fn read_outlook(root: &SystemRoot) -> ResetOutlook {
    let is_from_sources =
        |pinned: &PinnedSettings| pinned.origins.get("role").is_some_and(|it| it.source != Source::Manual);
    let others = load_control_plane(root).map(|it| recovery::list_noted_control_planes(root, &it.node));
    ResetOutlook {
        role: never_ready::read_pinned_settings(root).filter(is_from_sources).and_then(|pinned| pinned.settings.role),
        knows_control_planes: others.is_some_and(|it| !it.is_empty()),
        keeps_identity: read_running_os_image(root).is_ok_and(|image| image.info.keeps_identity_at_reset()),
    }
}

/// A machine whose records can't be read must be reset all the more.
fn load_control_plane(root: &SystemRoot) -> Option<ThisNode> {
    ThisNode::load(root).ok().filter(ThisNode::is_control_plane)
}

/// Applies the action, and returns what it means for etcd. A control plane leaves etcd before the marker exists,
/// because from then on any power cut resets it. A cancellation has an effect only if the machine returns to etcd.
pub fn leave_etcd_and_reset(
    root: &SystemRoot,
    action: ResetAction,
    keep_volumes: bool,
) -> Result<Option<String>, CommandError> {
    if action == ResetAction::Cancel {
        apply_reset_action(root, action, keep_volumes)?;
        let rejoins = recovery::start_rejoin(root).map_err(build_rejoin_error)?;
        return Ok(rejoins.then(|| "It returns to etcd, and its API server starts again.".to_owned()));
    }
    // The reset would end the trial, and nobody has compared the earlier image's release with the cluster's.
    let is_on_trial = |status: ReleaseStatus| choose_os_image_task(&status.table, status.os_image.version()).is_some();
    if keep_volumes && read_release_status(root).is_ok_and(is_on_trial) {
        let (reason, fix) = ("its OS image is on trial", "wait for the verdict, or end it: kubeboot rollback --wait");
        return Err(CommandError::new(Exit::Rejected, "The machine was not reset", reason, fix));
    }
    let is_refused = keep_volumes && !reset_request::can_keep_volumes(root);
    let effect = match load_control_plane(root) {
        Some(this_node) if !is_refused => leave_etcd(root, &this_node)?.describe(),
        _ => None,
    };
    apply_reset_action(root, action, keep_volumes).map(|()| effect)
}

fn leave_etcd(root: &SystemRoot, this_node: &ThisNode) -> Result<Departure, CommandError> {
    if recovery::plan_departure(root, &this_node.node) == Departure::Leaves {
        etcd::hand_over_leadership(root, this_node);
    }
    recovery::leave_etcd(root, &this_node.node).map_err(|error| {
        let fix = "try again, or remove the node on another control plane: kubeboot node remove NAME";
        CommandError::new(Exit::Failure, "This machine will not be reset", error.context("leave etcd"), fix)
            .with_state("No data was deleted.")
    })
}

pub fn apply_reset_action(root: &SystemRoot, action: ResetAction, keep_volumes: bool) -> Result<(), CommandError> {
    let explain = |summary: &str, error: HostError| {
        let fix = error.root_cause().suggest_fix().unwrap_or("check /var. Without --node, the command needs root.");
        CommandError::new(Exit::Failure, summary, error, fix)
    };
    let remove_marker = |path: &str| files::remove_file(&root.path(path)).context(format!("can't remove {path}"));
    if action == ResetAction::Cancel {
        let removed = [paths::RESET_REQUEST, paths::RESET_KEEPING_VOLUMES].into_iter().try_for_each(remove_marker);
        return removed.map_err(|error| explain("The reset was not cancelled", error));
    }
    if keep_volumes && !reset_request::can_keep_volumes(root) {
        let error = refuse_keeping_volumes("OS image");
        return Err(match files::exists(&root.path(paths::RESET_REQUEST)) {
            true => error.with_state("A reset that deletes them is still requested. To withdraw it: --cancel"),
            false => error,
        });
    }
    reset_request::write_marker(root, keep_volumes)
        .context(format!("can't write {}", paths::select_reset_marker(keep_volumes)))
        .map_err(|error| explain("This machine will not be reset", error))?;
    if action == ResetAction::Reboot {
        stop_machine(root, "reboot").map_err(|error| {
            let fix = "restart the machine in another way, or run the command with --cancel.";
            CommandError::new(Exit::Failure, "The machine keeps running", error, fix)
                .with_state("It will be reset when it starts next.")
        })?;
    }
    Ok(())
}
