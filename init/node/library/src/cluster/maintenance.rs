//! Drains this node, stops its machine, and uncordons it afterwards. A node may do all of that with its own credential.

use std::time::Duration;

use base::api_objects::{NODES_PATH, Node, format_node_path};
use base::fix::{Fix, Problem};
use base::paths;
use common::sys::error::{Context, HostError};
use common::sys::root::SystemRoot;
use common::sys::{files, process};
use model::health::cordon::{self, CordonPurpose};
use model::health::var;
use tracing::{info, warn};

use crate::api_client::{ApiClient, ApiError, not_found_to_none};
use crate::cluster::node_removal::draining::{ApiNodePods, drain_node};
use crate::cluster::node_removal::{KeepAlive, RemovalStepError};
use crate::etcd::hand_over_api_address;
use crate::machine::disk::find_write_error;
use crate::release::staging::lock_maintenance;
use crate::state::ThisNode;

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
    let name = &this_node.node.name;
    if find_write_error(root).is_some() {
        update_var_cordon(&api, name, true).context("can't cordon the node")?;
    } else if needs_cordon(&api, name).context("can't cordon the node")? {
        // Without the marker, a node that an admin has cordoned stays so.
        files::write_atomic(&root.path(paths::CORDON_MARKER), b"", 0o600).context(paths::CORDON_MARKER)?;
        let patch = CordonPurpose::Maintenance.build_patch();
        api.merge_patch(&format_node_path(name), &patch).context("can't cordon the node")?;
    }
    drain_node(&ApiNodePods { api: &api, node: name, is_removal: false }, limit, keep_alive)
}

/// A machine whose Node was deleted gets no pods, and a reboot is what registers it again.
fn needs_cordon(api: &ApiClient, name: &str) -> Result<bool, ApiError> {
    Ok(api.read_node(name)?.is_some_and(|node| !node.spec.unschedulable))
}

/// Cordons the node while its `/var` or its containers' disk is read-only, and undoes that afterwards.
pub fn update_var_cordon(api: &ApiClient, name: &str, is_read_only: bool) -> Result<(), ApiError> {
    let Some(patch) = api.read_node(name)?.and_then(|node| var::plan_cordon(&node, is_read_only)) else {
        return Ok(());
    };
    api.patch_node(name, &patch)?;
    match is_read_only {
        true => warn!(
            "{}",
            Problem::new("a disk has failed, so this node is cordoned", Fix::new("see ").run_here("kubeboot status"))
        ),
        false => info!("the disks can be written again"),
    }
    Ok(())
}

/// Leaves it to an admin to uncordon this node. Returns false if it has no Node that could keep the cordon.
pub fn keep_cordon(root: &SystemRoot, api: &ApiClient, name: &str) -> Result<bool, HostError> {
    if not_found_to_none(api.patch_node(name, &cordon::build_handover_patch()))?.is_none() {
        return Ok(false);
    }
    match find_write_error(root) {
        None => files::remove_file(&root.path(paths::CORDON_MARKER)).context(paths::CORDON_MARKER)?,
        Some(_) => api.patch_node(name, &var::build_cordon_handover())?,
    }
    Ok(true)
}

/// Uncordons this node if kubeboot has cordoned it, and is no longer draining or stopping it.
pub fn uncordon_if_marked(root: &SystemRoot) -> Result<(), HostError> {
    let marker = root.path(paths::CORDON_MARKER);
    if !files::exists(&marker) || find_write_error(root).is_some() {
        return Ok(());
    }
    let _lock = lock_maintenance(root)?;
    if !files::exists(&marker) || is_shutting_down(root) {
        return Ok(());
    }
    let this_node = ThisNode::load(root)?;
    this_node.api_client(root)?.patch_node(&this_node.node.name, &cordon::build_uncordon_patch())?;
    files::remove_file(&marker).context(paths::CORDON_MARKER)
}

pub fn is_shutting_down(root: &SystemRoot) -> bool {
    files::exists(&root.path(paths::SHUTDOWN_MARKER))
}

/// Runs `systemctl reboot` or `systemctl poweroff` in a moment, so that the admin who asked still gets the answer.
pub fn stop_machine(root: &SystemRoot, verb: &str) -> Result<(), HostError> {
    let marker = root.path(paths::SHUTDOWN_MARKER);
    files::write_volatile(&marker, verb.as_bytes(), 0o600).context(paths::SHUTDOWN_MARKER)?;
    // The kubelet ends the API server together with the program that has the address.
    if let Ok(this_node) = ThisNode::load(root) {
        hand_over_api_address(root, &this_node);
    }
    let arguments =
        ["--on-active=500ms", "--timer-property=AccuracySec=1ms", "systemctl", "--check-inhibitors=no", verb];
    let scheduled = process::run_program("systemd-run", &arguments, Duration::from_secs(60));
    scheduled.map(drop).inspect_err(|_| _ = files::remove_file(&marker)).context(format!("can't {verb}"))
}

#[cfg(test)]
mod tests {
    use common::sys::sample_authority::create_authority;
    use serde_json::json;

    use crate::api_client::fake_server::{create_client, start_server};
    use crate::cluster::maintenance::*;

    #[test]
    fn deleted_node_needs_no_cordon_before_its_reboot() {
        let answers = vec![(200, json!({})), (200, json!({"spec": {"unschedulable": true}})), (404, json!({}))];
        let authority = create_authority();
        let (url, _server) = start_server(&authority, answers);
        let api = create_client(&authority, &url);
        assert_eq!([(); 3].map(|()| needs_cordon(&api, "w-1").unwrap()), [true, false, false]);
    }

    #[test]
    fn deleted_node_keeps_no_cordon() {
        let (authority, folder) = (create_authority(), tempfile::tempdir().unwrap());
        let (url, _server) = start_server(&authority, [200, 404, 500].map(|status| (status, json!({}))).into());
        let (api, root) = (create_client(&authority, &url), SystemRoot::at(folder.path()));
        assert_eq!([(); 3].map(|()| keep_cordon(&root, &api, "w-1").ok()), [Some(true), Some(false), None]);
    }

    #[test]
    fn node_is_cordoned_once_while_var_is_read_only() {
        let annotations = json!({var::READ_ONLY_ANNOTATION: "cordoned-by-node"});
        let cordoned = json!({"metadata": {"annotations": annotations}, "spec": {"unschedulable": true}});
        let answers = [json!({}), cordoned.clone(), cordoned.clone(), cordoned, json!({})];
        let authority = create_authority();
        let (url, server) = start_server(&authority, answers.map(|node| (200, node)).into());
        let api = create_client(&authority, &url);
        for is_read_only in [true, true, false] {
            update_var_cordon(&api, "w-1", is_read_only).unwrap();
        }
        let requests = server.join().unwrap();
        assert!(requests[1].contains(r#""unschedulable":true"#), "{requests:?}");
        assert!(requests[4].contains(r#""unschedulable":false"#), "{requests:?}");
    }
}
