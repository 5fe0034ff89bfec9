//! Drains, reboots or shuts down this machine.

use std::time::Duration;

use common::answer_sink::{AnswerSink, write_json};
use common::sys::error::HostError;
use common::sys::root::SystemRoot;
use coordination::rollout::advice::refuse_stop_beside_holder;
use model::health::var;
use model::upgrade::rules::ETCD_HEALTH_FIX;
use node::cluster::maintenance;
use node::cluster::node_removal::RemovalStepError;
use node::etcd;
use node::machine::disk::find_write_error;
use node::machine::os::read_host_name;
use node::release::staging::lock_maintenance;
use node::state::ThisNode;
use node::upgrade::cluster::store;
use node::upgrade::supervisor_channel::read_release_status;
use protocol::admin::KEEPALIVE_INTERVAL;
use protocol::admin::maintenance::{MaintenanceRequest, NodeAction};
use serde_json::json;

use crate::admin::error::{MaintenanceError, MaintenanceResult, fail, refuse};
use crate::admin::keepalive::Keepalive;

/// An API server that is only slow must not cost the pods their drain.
const READYZ_TIMEOUT: Duration = Duration::from_secs(15);
const MEMBER_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) fn maintain_node(
    root: &SystemRoot,
    this_node: &ThisNode,
    action: NodeAction,
    drain_timeout: Option<u32>,
    force: bool,
    sink: &mut dyn AnswerSink,
) -> MaintenanceResult {
    // With a read-only `/var`, no upgrade ends and etcd stores nothing, so there is nothing to wait for. The folder of
    // the lock may not exist yet, and can't be made then.
    let is_writable = find_write_error(root).is_none();
    let _lock = is_writable.then(|| lock_maintenance(root)).transpose()?;
    let is_stuck = action != NodeAction::Drain && !is_writable;
    let is_checked = action != NodeAction::Drain && !force && !is_stuck;
    // A control plane's API server ends with its etcd, and the cluster then moves the pods by itself.
    let drain_timeout = drain_timeout.filter(|_| !is_stuck || is_api_ready(root, this_node));
    if is_checked && !read_release_status(root)?.is_settled() {
        return Err(refuse("an upgrade or a rollback has not ended", "wait for it, or add --force."));
    }
    let check_etcd = || match is_checked && this_node.is_control_plane() {
        true => check_control_plane_may_stop(root, this_node, action),
        false => Ok(()),
    };
    check_etcd()?;
    let not_drained = |error: HostError| {
        let state = "Pods that moved stay where they are. The node is cordoned only if it was before.";
        fail(
            error,
            state,
            "remove the cause, or give a longer --drain-timeout. A reboot or a shutdown also has --without-drain.",
        )
    };
    if let Some(seconds) = drain_timeout
        && (action == NodeAction::Drain || maintenance::has_other_nodes(root, this_node).map_err(not_drained)?)
    {
        let mut keepalive = Keepalive::start(KEEPALIVE_INTERVAL);
        let drained = maintenance::drain_this_node(root, this_node, Duration::from_secs(seconds.into()), &mut || {
            keepalive.send_if_due(sink)
        });
        drained.map_err(|error| match error {
            RemovalStepError::Failed(error) => not_drained(error),
            RemovalStepError::Aborted(error) => error.into(),
        })?;
        check_etcd()?;
    }
    match action {
        NodeAction::Drain => hand_over_cordon(root, this_node)?,
        NodeAction::Reboot => maintenance::stop_machine(root, "reboot")?,
        NodeAction::Shutdown => maintenance::stop_machine(root, "poweroff")?,
    }
    Ok(write_json(sink, &json!({"node": this_node.node.name, "action": action}))?)
}

/// The admin asked for this cordon, so the admin ends it. A drain without a cordon is no success: the kubelet
/// registers a deleted Node again whenever it restarts, and pods then return.
fn hand_over_cordon(root: &SystemRoot, this_node: &ThisNode) -> Result<(), MaintenanceError> {
    let (api, name) = (this_node.api_client(root).map_err(HostError::from)?, &this_node.node.name);
    if maintenance::keep_cordon(root, &api, name)? {
        return Ok(());
    }
    Err(fail(
        format!("the Node {name} was deleted, or lost in a restore, so it can't be cordoned"),
        "Its pods have left. It takes pods again as soon as it is registered.",
        &format!("register it again: kubeboot node reboot {name} --without-drain. Then repeat the drain."),
    ))
}

/// Answers for a machine whose `/var` can't be read, and which therefore can do nothing but stop.
pub(super) fn stop_without_var(
    root: &SystemRoot,
    request: &MaintenanceRequest,
    error: &std::io::Error,
    sink: &mut dyn AnswerSink,
) -> MaintenanceResult {
    let name = read_host_name(root);
    let Some(action) = find_stop_without_drain(request, &name) else {
        let (reason, fix) = var::describe_unreadable_var(&name, error);
        return Err(fail(reason, "Nothing was changed.", &fix.to_string()));
    };
    maintenance::stop_machine(root, if action == NodeAction::Reboot { "reboot" } else { "poweroff" })?;
    Ok(write_json(sink, &json!({"node": name, "action": action}))?)
}

fn find_stop_without_drain(request: &MaintenanceRequest, own_name: &str) -> Option<NodeAction> {
    let MaintenanceRequest::Node { name, action, drain_timeout: None, .. } = request else { return None };
    (name == own_name && *action != NodeAction::Drain).then_some(*action)
}

fn is_api_ready(root: &SystemRoot, this_node: &ThisNode) -> bool {
    this_node.api_client(root).is_ok_and(|mut api| {
        api.give_up_after(READYZ_TIMEOUT);
        matches!(api.get_text("/readyz"), Ok((200, _)))
    })
}

/// The holder of the upgrade lease may stop its etcd at any moment, although that still answers.
fn check_control_plane_may_stop(
    root: &SystemRoot,
    this_node: &ThisNode,
    action: NodeAction,
) -> Result<(), MaintenanceError> {
    // A reboot is the printed fix for a member that is down.
    if let Err(error) = etcd::check_other_control_planes(root, this_node)
        && !etcd::is_only_own_member_down(root, &this_node.node, MEMBER_TIMEOUT)
    {
        return Err(refuse(error, &format!("{ETCD_HEALTH_FIX}, or add --force.")));
    }
    let name = &this_node.node.name;
    let lacks_node = || this_node.api_client(root).is_ok_and(|api| matches!(api.read_node(name), Ok(None)));
    let holder = store::find_lease_holder(root, this_node);
    holder.filter(|holder| !is_reboot_awaited(holder, name, action, lacks_node)).map_or(Ok(()), |holder| {
        let (reason, fix) = refuse_stop_beside_holder(&holder);
        Err(refuse(reason, &fix.to_string()))
    })
}

/// A holder reports the end of its step on its Node. If that was deleted, the lease lasts until a boot registers it.
fn is_reboot_awaited(holder: &str, own_name: &str, action: NodeAction, lacks_node: impl Fn() -> bool) -> bool {
    action == NodeAction::Reboot && holder == own_name && lacks_node()
}

#[cfg(test)]
mod tests {
    use crate::admin::node::*;

    #[test]
    fn lease_allows_only_the_reboot_of_its_holder_whose_node_was_deleted() {
        assert!(is_reboot_awaited("cp-1", "cp-1", NodeAction::Reboot, || true));
        assert!(!is_reboot_awaited("cp-1", "cp-1", NodeAction::Reboot, || false));
        assert!(!is_reboot_awaited("cp-2", "cp-1", NodeAction::Reboot, || true));
        assert!(!is_reboot_awaited("cp-1", "cp-1", NodeAction::Shutdown, || true));
    }

    #[test]
    fn without_var_only_the_named_node_stops_and_only_without_a_drain() {
        let find = |name: &str, action, drain_timeout| {
            let request = MaintenanceRequest::Node { name: name.to_owned(), action, drain_timeout, force: false };
            find_stop_without_drain(&request, "w-1")
        };
        assert_eq!(find("w-1", NodeAction::Reboot, None), Some(NodeAction::Reboot));
        assert_eq!(find("w-1", NodeAction::Reboot, Some(300)), None);
        assert_eq!(find("w-1", NodeAction::Drain, None), None);
        assert_eq!(find("w-2", NodeAction::Shutdown, None), None);
    }
}
