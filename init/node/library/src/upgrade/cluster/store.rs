//! Reads and writes the upgrade object and the nodes' reports in the Kubernetes API.

use base::api_objects::NODES_PATH;
use base::token::NodeRole;
use common::sys::error::{Context, HostError};
use common::sys::root::SystemRoot;
use configuration::settings::addons::NODE_LABEL;
use coordination::rollout::config::OS_IMAGE_KEY;
use coordination::rollout::object::{self, UpgradeObject};
use coordination::rollout::report::{ClusterNode, NodeReport, REPORT_ANNOTATION, add_control_planes};
use model::cluster_records::objects::{KIND_LABEL, NODE_KIND, NodeObject, ROLE_LABEL, format_role};
use model::upgrade::{UpgradeOptions, scheduled_pod};
use serde_json::json;

use crate::api_client::config_maps::CONFIG_MAPS_PATH;
use crate::api_client::{ApiClient, ApiError, conflict_to_none};
use crate::state::ThisNode;

const MAX_UPDATE_ATTEMPTS: usize = 8;

pub fn read_object(api: &ApiClient) -> Result<UpgradeObject, HostError> {
    UpgradeObject::from_config_map(&api.get_optional(object::PATH)?.unwrap_or_default()).map_err(HostError::unexpected)
}

/// Changes the object by compare-and-swap. If `change` refuses, nothing is written.
pub fn update_object<T, E>(
    api: &ApiClient,
    change: impl Fn(&mut UpgradeObject, &[ClusterNode]) -> Result<T, E>,
) -> Result<Result<T, E>, HostError> {
    update_object_with(api, |object| complete_nodes(api, object, list_nodes(api, "")?), change)
}

/// Does the same with the nodes that `read_nodes` returns after the object was read.
pub fn update_object_with<T, E>(
    api: &ApiClient,
    read_nodes: impl Fn(&UpgradeObject) -> Result<Vec<ClusterNode>, HostError>,
    change: impl Fn(&mut UpgradeObject, &[ClusterNode]) -> Result<T, E>,
) -> Result<Result<T, E>, HostError> {
    for _ in 0..MAX_UPDATE_ATTEMPTS {
        let before = read_object(api)?;
        let mut after = before.clone();
        let result = change(&mut after, &read_nodes(&before)?);
        let written = match &before.metadata {
            _ if result.is_err() || (after == before && before.has_current_labels()) => return Ok(result),
            Some(_) => api.put(object::PATH, &after.to_config_map()),
            None => api.post(CONFIG_MAPS_PATH, &after.to_config_map()),
        };
        if conflict_to_none(written)?.is_some() {
            return Ok(result);
        }
    }
    Err(HostError::unexpected("others keep changing the cluster's upgrade object"))
}

/// Lists the nodes that have this label, or all.
pub fn list_nodes(api: &ApiClient, label: &str) -> Result<Vec<ClusterNode>, HostError> {
    api.collect_items(&format!("{NODES_PATH}?labelSelector={label}"), |node| Some(ClusterNode::from_node(&node)))
}

/// Adds the control planes that only their records show, if the rollout must wait for them.
pub fn complete_nodes(
    api: &ApiClient,
    object: &UpgradeObject,
    nodes: Vec<ClusterNode>,
) -> Result<Vec<ClusterNode>, HostError> {
    if object.state.needs_every_control_plane() { add_recorded_control_planes(api, nodes) } else { Ok(nodes) }
}

pub fn add_recorded_control_planes(
    api: &ApiClient,
    mut nodes: Vec<ClusterNode>,
) -> Result<Vec<ClusterNode>, HostError> {
    let role = format_role(NodeRole::ControlPlane);
    let objects = match api.list_records(&format!("{KIND_LABEL}%3D{NODE_KIND},{ROLE_LABEL}%3D{role}")) {
        // A worker may not read records. It only shows the rollout, and can't change it.
        Err(error) if error.status() == Some(403) => Vec::new(),
        result => result.context("can't list the records of the control planes")?,
    };
    // A control plane whose record is damaged counts too.
    let find_name = |object: &serde_json::Value| match NodeObject::from_json(object) {
        Ok(node) => node.enrolled.then_some(node.record.name),
        Err(_) => object["metadata"]["name"].as_str()?.strip_prefix("node-").map(str::to_owned),
    };
    add_control_planes(&mut nodes, objects.iter().filter_map(find_name).collect());
    Ok(nodes)
}

/// Reads the nodes with these names, as far as they exist.
pub fn read_nodes<'a>(api: &ApiClient, names: impl Iterator<Item = &'a String>) -> Result<Vec<ClusterNode>, ApiError> {
    names.filter_map(|name| api.read_node(name).transpose()).map(|node| Ok(ClusterNode::from_node(&node?))).collect()
}

pub fn publish_report(api: &ApiClient, node: &str, report: &NodeReport) -> Result<(), HostError> {
    let mut labels = json!({NODE_LABEL: ""});
    // A trial that was cut short may have left it.
    if report.is_settled {
        labels[scheduled_pod::NODE_LABEL] = json!(null);
    }
    let metadata = json!({"labels": labels, "annotations": {REPORT_ANNOTATION: serde_json::to_string(report)?}});
    api.patch_node(node, &json!({"metadata": metadata})).context("can't report this node's release")
}

/// Takes the add-ons' pods from the nodes that have gone back to a release without their programs.
pub fn unlabel_older_nodes<'a>(api: &ApiClient, nodes: impl Iterator<Item = &'a ClusterNode>) -> Result<(), ApiError> {
    let patch = json!({"metadata": {"labels": {NODE_LABEL: null}}});
    let is_older = |node: &&ClusterNode| node.report.as_ref().is_some_and(|report| report.settings.is_none());
    let mut labelled = nodes.filter(is_older).filter(|node| node.labels.contains_key(NODE_LABEL));
    labelled.try_for_each(|node| api.patch_node(&node.name, &patch))
}

/// Names a node that holds the upgrade lease. Returns none without an API server, so that a broken cluster can be
/// repaired.
pub fn find_lease_holder(root: &SystemRoot, this_node: &ThisNode) -> Option<String> {
    object::read_lease_holder(&this_node.api_client(root).ok()?.get_optional(object::PATH).ok()??)
}

/// Whether the cluster has the setting `os-image`. Without an API server it has not, for the same reason.
pub fn follows_os_images(root: &SystemRoot, this_node: &ThisNode) -> bool {
    this_node.api_client(root).is_ok_and(|api| read_object(&api).is_ok_and(|it| it.data.contains_key(OS_IMAGE_KEY)))
}

/// Returns whether this node has lost the lease by which its upgrade began. An admin's own upgrade needs none.
pub fn is_lease_lost(root: &SystemRoot, this_node: &ThisNode, options: &UpgradeOptions) -> Result<bool, HostError> {
    let Some(number) = options.lease else { return Ok(false) };
    let object = this_node.api_client(root)?.get_optional(object::PATH).context("can't read the upgrade lease")?;
    Ok(object.and_then(|object| object::read_lease_number(&object, &this_node.node.name)) != Some(number))
}
