//! Looks up the pods that an upgrade's restart of the kubelet would end.

use std::collections::BTreeMap;

use model::upgrade::readmission::is_ended_by_restart;
use serde_json::Value;

use crate::api_client::ApiClient;
use crate::api_client::paging::collect_items;
use crate::sys::error::HostError;

/// Returns each such pod as its node and `NAMESPACE/NAME`, for one node or for all.
pub fn list_ended_pods(api: &ApiClient, only_node: Option<&str>) -> Result<Vec<(String, String)>, HostError> {
    let select = |field: &str| only_node.map(|name| format!("?fieldSelector={field}%3D{name}")).unwrap_or_default();
    let (get, text) = (|path: &str| api.get(path), |value: &Value| value.as_str().unwrap_or_default().to_owned());
    let nodes = collect_items(get, &format!("/api/v1/nodes{}", select("metadata.name")), |node| {
        Some((text(&node["metadata"]["name"]), node["metadata"]["labels"].clone()))
    })?;
    let labels: BTreeMap<_, _> = nodes.into_iter().collect();
    collect_items(get, &format!("/api/v1/pods{}", select("spec.nodeName")), |pod| {
        let (node, metadata) = (text(&pod["spec"]["nodeName"]), &pod["metadata"]);
        let name = || format!("{}/{}", text(&metadata["namespace"]), text(&metadata["name"]));
        is_ended_by_restart(pod, labels.get(&node)?).then(|| (node, name()))
    })
}
