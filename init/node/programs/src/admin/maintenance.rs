//! Passes each maintenance request on to its handler.

use std::time::Duration;

use base::api_objects::format_node_pods_path;
use common::answer_sink::{AnswerSink, write_json};
use common::sys::error::HostError;
use common::sys::root::SystemRoot;
use coordination::node_removal::list_drain_warnings;
use model::etcd::snapshots::SnapshotKind;
use node::cluster::maintenance;
use node::cluster::own_manifests::ApplyOptions;
use node::cluster::volumes::list_volumes_on_node;
use node::etcd::snapshots;
use node::machine::disk::find_read_error;
use node::state::ThisNode;
use node::upgrade::supervisor_channel::{read_release_status, wake_supervisor};
use protocol::admin::AbortError;
use protocol::admin::key_line::AdminKeyLine;
use protocol::admin::maintenance::{MaintenanceRequest, NodeAction};
use serde_json::json;

use crate::admin::cluster_status::gather_cluster_status;
use crate::admin::error::{MaintenanceError, MaintenanceResult, explain_maintenance_failure, refuse};
use crate::admin::etcd_data::{Consents, require_snapshot, restore_snapshot, send_backup};
use crate::admin::keepalive::run_with_keepalives;
use crate::admin::node::{maintain_node, stop_without_var};
use crate::admin::service::Caller;
use crate::admin::{addons, cluster_keys, etcd_recovery, fence, reset, settings, upgrade, volumes};

/// A reboot is often wanted because the API hangs, and must not wait long for its warnings.
const WARNINGS_TIMEOUT: Duration = Duration::from_secs(5);

/// `admins` are the recipients of a backup.
pub(super) fn handle_request(
    root: &SystemRoot,
    caller: &Caller,
    request: &MaintenanceRequest,
    admins: &[AdminKeyLine],
    sink: &mut dyn AnswerSink,
) -> Result<u8, AbortError> {
    let summary = request.failure_summary();
    dispatch_request(root, caller, request, admins, sink).map_err(|error| match error {
        MaintenanceError::Host(error) => explain_maintenance_failure(summary, &error).into(),
        MaintenanceError::Explained(mut error) => {
            error.report.summary = summary.to_owned();
            error.into()
        }
        MaintenanceError::Aborted(error) => error,
    })
}

fn dispatch_request(
    root: &SystemRoot,
    caller: &Caller,
    request: &MaintenanceRequest,
    admins: &[AdminKeyLine],
    sink: &mut dyn AnswerSink,
) -> MaintenanceResult {
    if let Some(error) = find_read_error(root) {
        return stop_without_var(root, request, &error, sink);
    }
    let this_node = ThisNode::load(root)?;
    if !this_node.is_control_plane() && !request.is_allowed_on_workers() {
        return Err(refuse("this machine is a worker", "name a control plane with --node."));
    }
    match request {
        MaintenanceRequest::ReleaseList {} => Ok(write_json(sink, &read_release_status(root)?)?),
        MaintenanceRequest::EtcdList {} => Ok(write_json(sink, &snapshots::list_snapshots(root))?),
        _ if maintenance::is_shutting_down(root) => Err(refuse("the machine is stopping", "wait until it is back.")),
        &MaintenanceRequest::Upgrade { ref adopted_variant, options, plan_only, now: admin_time, cluster, .. } => {
            let (sources, adopted_variant) = (request.list_sources(), adopted_variant.as_deref());
            let request = upgrade::UpgradeRequest { sources, adopted_variant, options, plan_only, admin_time, cluster };
            upgrade::stage_release(root, &this_node, caller, &request, sink)
        }
        MaintenanceRequest::Rollback { reboot, force } => {
            upgrade::request_rollback(root, &this_node, caller, *reboot, *force, sink)
        }
        MaintenanceRequest::UpgradeStatus {} => upgrade::steer_rollout(root, &this_node, caller, None, sink),
        MaintenanceRequest::SteerUpgrade { command } => {
            upgrade::steer_rollout(root, &this_node, caller, Some(command), sink)
        }
        MaintenanceRequest::Settings { action } => settings::handle_action(root, &this_node, caller, *action, sink),
        MaintenanceRequest::Volume { action } => volumes::handle_action(root, &this_node, action, sink),
        MaintenanceRequest::Keys { action } => cluster_keys::handle_action(root, &this_node, caller, action, sink),
        MaintenanceRequest::ClusterStatus {} => {
            let status = run_with_keepalives(sink, || gather_cluster_status(root, &this_node));
            Ok(write_json(sink, &status)?)
        }
        MaintenanceRequest::AddonList {} => addons::write_list(root, &this_node, sink),
        MaintenanceRequest::AddonApply { name, length, purge, file, dry_run } => {
            let options = ApplyOptions { file: file.as_deref(), purge: *purge, dry_run: *dry_run };
            addons::apply_manifests(root, &this_node, (name, *length), options, sink)
        }
        MaintenanceRequest::ReleaseVerify {} => upgrade::verify_releases(root, sink),
        MaintenanceRequest::Node { name, .. } | MaintenanceRequest::Reset { name, .. }
            if *name != this_node.node.name =>
        {
            Err(refuse(format!("this machine is {}, not {name}", this_node.node.name), "name its address with --node."))
        }
        MaintenanceRequest::Node { action, drain_timeout, force, .. } => {
            let result = maintain_node(root, &this_node, *action, *drain_timeout, *force, sink);
            if maintenance::uncordon_if_marked(root).is_err() {
                wake_supervisor(root);
            }
            result
        }
        MaintenanceRequest::DrainWarnings { name, action, drain_timeout } => {
            let path = format_node_pods_path(None, name);
            let list_pods = || this_node.api_client(root)?.list_with_timeout(&path, WARNINGS_TIMEOUT);
            let pods = list_pods().map_err(HostError::from)?;
            let drains = *action == NodeAction::Drain || maintenance::has_other_nodes(root, &this_node)?;
            Ok(write_json(sink, &list_drain_warnings(&pods, drain_timeout.filter(|_| drains).map(u64::from)))?)
        }
        MaintenanceRequest::StrandedVolumes { name } => {
            let api = this_node.api_client(root).map_err(HostError::from)?;
            let volumes = run_with_keepalives(sink, || list_volumes_on_node(&api, name))?;
            Ok(write_json(sink, &volumes)?)
        }
        MaintenanceRequest::NodeFence { name } => fence::fence_node(root, &this_node, name, sink),
        MaintenanceRequest::ResetTarget {} => {
            let (control_plane, name) = (this_node.is_control_plane(), this_node.node.name);
            let target = run_with_keepalives(sink, || reset::describe_reset(root, name, control_plane));
            Ok(write_json(sink, &target)?)
        }
        MaintenanceRequest::Reset { action, keep_volumes, .. } => {
            let etcd = run_with_keepalives(sink, || reset::leave_etcd_and_reset(root, *action, *keep_volumes));
            Ok(write_json(sink, &json!({"etcd": etcd.map_err(AbortError::Failed)?}))?)
        }
        MaintenanceRequest::EtcdSnapshot {} => {
            let name =
                run_with_keepalives(sink, || snapshots::take_snapshot(root, &this_node.node, SnapshotKind::Manual))?;
            let mut snapshots = snapshots::list_snapshots(root);
            snapshots.retain(|snapshot| snapshot.name == name);
            Ok(write_json(sink, &snapshots)?)
        }
        &MaintenanceRequest::EtcdRestore { ref snapshot, discard_newer_data, undo_revocations, keep_release } => {
            restore_snapshot(
                root,
                &this_node,
                caller,
                snapshot,
                Consents { discard_newer_data, undo_revocations, keep_release },
                sink,
            )
        }
        MaintenanceRequest::EtcdMembers {} => etcd_recovery::write_members(root, &this_node.node, sink),
        MaintenanceRequest::EtcdRecover {} => etcd_recovery::recover_etcd(root, &this_node, sink),
        MaintenanceRequest::EtcdRejoin {} => etcd_recovery::rejoin_etcd(root, &this_node, sink),
        MaintenanceRequest::EtcdDelete { snapshot } => {
            require_snapshot(root, snapshot)?;
            run_with_keepalives(sink, || snapshots::delete_snapshot(root, snapshot))?;
            Ok(write_json(sink, &snapshots::list_snapshots(root))?)
        }
        MaintenanceRequest::Backup { recipients, without_api } => {
            let sender = caller.ssh_key.as_deref().and_then(AdminKeyLine::from_key);
            send_backup(root, &this_node, if *without_api { sender.as_slice() } else { admins }, recipients, sink)
        }
    }
}
