//! Reads the cluster's side of the inventory of local volumes ([`model::volumes`]), and reports this node's side.

pub mod grants;
pub mod orphans;

use base::api_objects::{NODES_PATH, Node, PersistentVolume, VOLUMES_PATH};
use common::sys::error::{Context, HostError};
use coordination::rollout::report::ClusterNode;
use model::volumes::{LocalVolume, REPORT_ANNOTATION, VolumeFolder, VolumeInventory, parse_report};
use serde_json::json;

use crate::api_client::ApiClient;

/// Lists the PersistentVolumes of all nodes' folders. A worker may not.
pub fn list_local_volumes(api: &ApiClient) -> Result<Vec<LocalVolume>, HostError> {
    api.collect_items(VOLUMES_PATH, |volume: PersistentVolume| LocalVolume::from_object(&volume))
        .context("list the PersistentVolumes")
}

/// Lists the PersistentVolumes that only this node can use, whoever has made them.
pub fn list_volumes_on_node(api: &ApiClient, node: &str) -> Result<Vec<LocalVolume>, HostError> {
    api.collect_items(VOLUMES_PATH, |volume: PersistentVolume| LocalVolume::find_on_node(&volume, node))
        .context("list the PersistentVolumes")
}

/// Returns the folders that a node reports. After a rollback to 0.1.0, its last report stays and is outdated.
pub fn read_reported_folders(node: &Node) -> Option<Vec<VolumeFolder>> {
    let is_outdated = ClusterNode::from_node(node).report.is_some_and(|report| report.kubeboot.is_none());
    if is_outdated { None } else { parse_report(node) }
}

/// Reads all Nodes and all PersistentVolumes. A caller that has the Nodes already fills in the inventory itself.
pub fn read_inventory(api: &ApiClient) -> Result<VolumeInventory, HostError> {
    let read_node = |node: Node| Some((node.metadata.name.clone(), read_reported_folders(&node)));
    let folders = api.collect_items(NODES_PATH, read_node).context("list the Nodes")?;
    Ok(VolumeInventory { folders: folders.into_iter().collect(), volumes: list_local_volumes(api)? })
}

/// Gives the Node this result of [`model::volumes::format_report`], unless it has it.
pub fn publish_report(api: &ApiClient, name: &str, report: Option<&str>) -> Result<(), HostError> {
    let Some(node) = api.read_node(name)? else { return Ok(()) };
    if node.metadata.annotations.get(REPORT_ANNOTATION).map(String::as_str) == report {
        return Ok(());
    }
    let patch = json!({"metadata": {"annotations": {REPORT_ANNOTATION: report}}});
    api.patch_node(name, &patch).context("report this node's volumes")
}

#[cfg(test)]
mod tests {
    mod real;
}
