//! Selects the pods that leave a node, as `kubectl drain` does (`k8s.io/kubectl/pkg/drain/filters.go`).

use serde_json::{Value, json};

/// A reference to a pod.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Pod {
    /// The pod's namespace.
    pub namespace: String,
    /// The pod's name.
    pub name: String,
    /// The pod's UID. It distinguishes the pod from a later one with the same name.
    pub uid: String,
}

impl Pod {
    /// Reads the reference from a Pod object.
    pub fn from_json(object: &Value) -> Option<Self> {
        let text = |pointer: &str| object.pointer(pointer).and_then(Value::as_str).map(str::to_owned);
        Some(Pod {
            namespace: text("/metadata/namespace")?,
            name: text("/metadata/name")?,
            uid: text("/metadata/uid")?,
        })
    }

    /// Returns the API path for an eviction of this pod.
    pub fn eviction_path(&self) -> String {
        format!("/api/v1/namespaces/{}/pods/{}/eviction", self.namespace, self.name)
    }
}

/// Returns the pods in a PodList that must leave their node. Static pods, pods of a DaemonSet (which would start
/// them there again) and finished pods stay.
pub fn select_pods_to_evict(pods: &Value) -> Vec<Pod> {
    let items = pods.get("items").and_then(Value::as_array).into_iter().flatten();
    items.filter(|pod| needs_eviction(pod)).filter_map(Pod::from_json).collect()
}

fn needs_eviction(pod: &Value) -> bool {
    let is_static_pod = pod.pointer("/metadata/annotations/kubernetes.io~1config.mirror").is_some();
    let owners = pod.pointer("/metadata/ownerReferences").and_then(Value::as_array).into_iter().flatten();
    let is_daemon_set_pod = owners
        .filter(|owner| owner.get("controller").and_then(Value::as_bool).unwrap_or_default())
        .any(|owner| owner.get("kind").and_then(Value::as_str) == Some("DaemonSet"));
    let phase = pod.pointer("/status/phase").and_then(Value::as_str).unwrap_or_default();
    !is_static_pod && !is_daemon_set_pod && !matches!(phase, "Succeeded" | "Failed")
}

/// Returns the Eviction (`policy/v1`) for a pod. The API server may reject it for now because of a disruption
/// budget.
pub fn build_eviction(pod: &Pod) -> Value {
    json!({
        "apiVersion": "policy/v1",
        "kind": "Eviction",
        "metadata": {"name": pod.name, "namespace": pod.namespace},
        "deleteOptions": {"preconditions": {"uid": pod.uid}},
    })
}
