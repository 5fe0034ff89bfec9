//! What a running CoreDNS needs beside its objects: room for its admin's changes, replicas on different nodes, and
//! current name servers.

use serde_json::Value;

use crate::health::takes_pods;
use crate::kubernetes::addons::coredns::NAME;

pub const DEPLOYMENT_PATH: &str = "/apis/apps/v1/namespaces/kube-system/deployments/coredns";
pub const PODS_PATH: &str = "/api/v1/namespaces/kube-system/pods?labelSelector=k8s-app%3Dkube-dns";

/// Takes the replicas and resources out of `wanted` that another field manager than `own` has set in `existing`. A
/// forced server-side apply would set them back.
pub fn leave_out_admins_fields(wanted: &mut Value, existing: &Value, own: &str) {
    let entries = existing["metadata"]["managedFields"].as_array().into_iter().flatten();
    let container = format!("k:{{\"name\":\"{NAME}\"}}");
    for spec in entries.filter(|entry| entry["manager"] != own).map(|entry| &entry["fieldsV1"]["f:spec"]) {
        remove_listed_fields(wanted.pointer_mut("/spec"), spec, &["replicas"]);
        let resources = &spec["f:template"]["f:spec"]["f:containers"][&container]["f:resources"];
        for kind in ["limits", "requests"] {
            let object = wanted.pointer_mut(&format!("/spec/template/spec/containers/0/resources/{kind}"));
            remove_listed_fields(object, &resources[format!("f:{kind}")], &["cpu", "memory"]);
        }
    }
}

fn remove_listed_fields(object: Option<&mut Value>, listed: &Value, names: &[&str]) {
    if let Some(object) = object.and_then(Value::as_object_mut) {
        object.retain(|name, _| !names.contains(&name.as_str()) || listed.get(format!("f:{name}")).is_none());
    }
}

/// Returns the newest pod and its node, if there are several, all ready, and all on that node. The scheduler never
/// moves a pod, so they would stay there after a drain.
pub fn find_crowded_pod(pods: &[Value]) -> Option<(&Value, &str)> {
    let newest = pods.iter().max_by_key(|pod| ["creationTimestamp", "uid"].map(|key| pod["metadata"][key].as_str()))?;
    let node = newest["spec"]["nodeName"].as_str()?;
    let is_settled = |pod: &Value| {
        pod["spec"]["nodeName"] == node
            && pod["status"]["containerStatuses"][0]["ready"] == true
            && pod["metadata"]["deletionTimestamp"].is_null()
    };
    (pods.len() > 1 && pods.iter().all(is_settled)).then_some((newest, node))
}

/// Whether the scheduler may put CoreDNS on this Node.
pub fn accepts_coredns(node: &Value) -> bool {
    let is_tolerated = |taint: &Value| {
        matches!(taint["key"].as_str(), Some("CriticalAddonsOnly" | "node-role.kubernetes.io/control-plane"))
    };
    takes_pods(node) && node["spec"]["taints"].as_array().into_iter().flatten().all(is_tolerated)
}

/// Lists the name servers of a `resolv.conf`, sorted: systemd-resolved changes their order when one fails.
pub fn list_name_servers(resolv_conf: &str) -> Vec<&str> {
    let mut servers: Vec<_> =
        resolv_conf.lines().filter_map(|line| line.trim().strip_prefix("nameserver")).map(str::trim).collect();
    servers.sort_unstable();
    servers
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::kubernetes::addons::coredns::upkeep::*;

    #[test]
    fn pod_moves_only_if_all_are_ready_on_one_node() {
        let find = |pods: &[(&str, bool)]| {
            let build = |(index, (node, ready)): (usize, &(&str, bool))| {
                let (metadata, status) = (json!({"uid": index.to_string()}), json!([{"ready": ready}]));
                json!({"metadata": metadata, "spec": {"nodeName": node}, "status": {"containerStatuses": status}})
            };
            let pods: Vec<_> = pods.iter().enumerate().map(build).collect();
            find_crowded_pod(&pods).map(|(pod, _)| pod["metadata"]["uid"].clone())
        };
        assert_eq!(find(&[("a", true), ("a", true)]), Some(json!("1")));
        for pods in [&[("a", true)][..], &[("a", true), ("b", true)], &[("a", false), ("a", true)], &[]] {
            assert_eq!(find(pods), None, "{pods:?}");
        }
    }

    #[test]
    fn order_of_name_servers_is_no_change() {
        let servers = list_name_servers("# nameserver x\nnameserver 10.0.0.2\nsearch lan\nnameserver 10.0.0.1\n");
        assert_eq!(servers, ["10.0.0.1", "10.0.0.2"]);
    }
}
