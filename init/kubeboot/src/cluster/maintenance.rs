//! Drains this node, stops its machine, and uncordons it afterwards. A node may do all of that with its own credential.

use std::time::Duration;

use model::api_objects::{NODES_PATH, Node, format_node_path};
use model::paths;
use serde_json::json;

use crate::cluster::node_removal::draining::{ApiNodePods, drain_node};
use crate::cluster::node_removal::{KeepAlive, RemovalStepError};
use crate::node::ThisNode;
use crate::release::staging::lock_maintenance;
use crate::sys::error::{Context, HostError};
use crate::sys::root::SystemRoot;
use crate::sys::{files, process};

/// Returns whether pods have another node to move to. A node that is down or cordoned takes none.
pub fn has_other_nodes(root: &SystemRoot, this_node: &ThisNode) -> Result<bool, HostError> {
    let find_other = |node: Node| (node.metadata.name != this_node.node.name && node.takes_pods()).then_some(());
    Ok(this_node.api_client(root)?.find_item(NODES_PATH, find_other)?.is_some())
}

/// Cordons this node and evicts its pods, within their disruption budgets. The caller holds [`lock_maintenance`];
/// once it no longer does, for whatever reason, [`uncordon_if_marked`] undoes the cordon.
pub fn drain_this_node(
    root: &SystemRoot,
    this_node: &ThisNode,
    limit: Duration,
    keep_alive: KeepAlive,
) -> Result<(), RemovalStepError> {
    let api = this_node.api_client(root).context("can't cordon the node")?;
    let path = format_node_path(&this_node.node.name);
    // A node that an admin has cordoned stays so.
    if !api.read::<Node>(&path).context("can't cordon the node")?.spec.unschedulable {
        files::write_atomic(&root.path(paths::CORDON_MARKER), b"", 0o600).context(paths::CORDON_MARKER)?;
        api.merge_patch(&path, &json!({"spec": {"unschedulable": true}})).context("can't cordon the node")?;
    }
    drain_node(&ApiNodePods { api: &api, node: &this_node.node.name }, limit, keep_alive)
}

/// Uncordons this node if kubeboot has cordoned it, and is no longer draining or stopping it.
pub fn uncordon_if_marked(root: &SystemRoot) -> Result<(), HostError> {
    let marker = root.path(paths::CORDON_MARKER);
    if !files::exists(&marker) {
        return Ok(());
    }
    let _lock = lock_maintenance(root)?;
    if !files::exists(&marker) || is_shutting_down(root) {
        return Ok(());
    }
    let this_node = ThisNode::load(root)?;
    this_node.api_client(root)?.patch_node(&this_node.node.name, &json!({"spec": {"unschedulable": null}}))?;
    files::remove_file(&marker).context(paths::CORDON_MARKER)
}

pub fn is_shutting_down(root: &SystemRoot) -> bool {
    files::exists(&root.path(paths::SHUTDOWN_MARKER))
}

/// Runs `systemctl reboot` or `systemctl poweroff` in a moment, so that the admin who asked still gets the answer.
pub fn stop_machine(root: &SystemRoot, verb: &str) -> Result<(), HostError> {
    let marker = root.path(paths::SHUTDOWN_MARKER);
    files::write_volatile(&marker, verb.as_bytes(), 0o600).context(paths::SHUTDOWN_MARKER)?;
    let arguments =
        ["--on-active=500ms", "--timer-property=AccuracySec=1ms", "systemctl", "--check-inhibitors=no", verb];
    let scheduled = process::run_program("systemd-run", &arguments, Duration::from_secs(60));
    scheduled.map(drop).inspect_err(|_| _ = files::remove_file(&marker)).context(format!("can't {verb}"))
}
