//! What was observed on this node, and how it is parsed from answers of the Kubernetes API.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::certificates::UnixSeconds;
use crate::health::{Finding, Outcome};
use crate::release::timestamp::Timestamp;

/// Observations. `None` means not checked yet. In a `Result`, both sides contain what was observed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ObservedState {
    /// `/readyz` of the API server that this node uses.
    pub api: Option<Outcome>,
    /// etcd's own health.
    pub etcd: Option<Outcome>,
    /// This node's Node object.
    pub node: Option<Result<ObservedNode, Finding>>,
    /// The pods of kube-system on this node.
    pub pods: Option<Result<Vec<ObservedPod>, Finding>>,
    /// The static pods that run although admission keeps their mirror pods out of the API.
    pub hidden_static_pods: Vec<String>,
    /// flannel's lease for this node.
    pub flannel: Option<Outcome>,
    /// kube-proxy's own health.
    pub kube_proxy: Option<Outcome>,
    /// The answer of the cluster's DNS service to a query from this node.
    pub dns: Option<Outcome>,
}

/// The parts of a Node that health checks use.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ObservedNode {
    /// Condition `Ready`.
    pub ready: Option<NodeCondition>,
    /// Condition `NetworkUnavailable`.
    pub network_unavailable: Option<NodeCondition>,
    /// `status.nodeInfo.bootID`.
    pub boot_id: String,
    /// `status.nodeInfo.kubeletVersion`.
    pub kubelet_version: String,
    /// `spec.podCIDRs`.
    pub pod_cidrs: Vec<String>,
    /// The first address of type InternalIP.
    pub address: Option<String>,
}

/// A condition of a Node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeCondition {
    /// Whether its status is `True`.
    pub status: bool,
    /// The reason in one word.
    pub reason: String,
    /// The reason in a sentence.
    pub message: String,
}

/// The parts of a Pod that health checks use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedPod {
    /// The pod's name.
    pub name: String,
    /// The prefix of the names of its controller's pods, which its replacement has too; else its name.
    pub workload: String,
    /// `status.podIP`.
    pub address: Option<std::net::IpAddr>,
    /// Whether it is the mirror pod of a static pod.
    pub is_mirror: bool,
    /// Whether it belongs to the cluster's DNS.
    pub is_dns: bool,
    /// Whether it runs the program of an add-on other than CoreDNS.
    pub is_addon: bool,
    /// Whether every container is ready.
    pub ready: bool,
    /// Whether it has succeeded or failed, or is being deleted.
    pub finished: bool,
    /// `status.phase`.
    pub phase: String,
    /// Why its first waiting container waits.
    pub waiting_reason: Option<String>,
    /// The first container that the API reports as running although it has not started since this boot.
    pub stopped_container: Option<String>,
    /// When a container that has restarted several times last ended, unless a boot was the cause.
    pub repeated_exit: Option<UnixSeconds>,
}

impl ObservedPod {
    /// Whether every container is ready and has started since this boot.
    pub fn is_running(&self) -> bool {
        self.ready && self.stopped_container.is_none()
    }

    /// Describes its state as the end of a sentence that begins with its name and "is".
    pub fn describe_state(&self) -> String {
        if let Some(container) = &self.stopped_container {
            return format!("not running yet: its container {container} has not started since this boot");
        }
        match &self.waiting_reason {
            Some(reason) => format!("{} ({reason})", self.phase),
            None if self.phase == "Running" => "running, not ready".to_owned(),
            None => self.phase.clone(),
        }
    }
}

fn text_at(value: &Value, pointer: &str) -> String {
    value.pointer(pointer).and_then(Value::as_str).unwrap_or_default().to_owned()
}

fn list_at<'a>(value: &'a Value, pointer: &str) -> &'a [Value] {
    value.pointer(pointer).and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default()
}

fn find_condition(object: &Value, kind: &str) -> Option<NodeCondition> {
    let condition = list_at(object, "/status/conditions").iter().find(|item| text_at(item, "/type") == kind)?;
    Some(NodeCondition {
        status: text_at(condition, "/status") == "True",
        reason: text_at(condition, "/reason"),
        message: text_at(condition, "/message"),
    })
}

/// Parses a Node object.
pub fn parse_node(node: &Value) -> ObservedNode {
    let mut addresses = list_at(node, "/status/addresses").iter();
    ObservedNode {
        ready: find_condition(node, "Ready"),
        network_unavailable: find_condition(node, "NetworkUnavailable"),
        boot_id: text_at(node, "/status/nodeInfo/bootID"),
        kubelet_version: text_at(node, "/status/nodeInfo/kubeletVersion"),
        pod_cidrs: list_at(node, "/spec/podCIDRs").iter().filter_map(Value::as_str).map(str::to_owned).collect(),
        address: addresses
            .find(|address| text_at(address, "/type") == "InternalIP")
            .map(|address| text_at(address, "/address")),
    }
}

/// Whether a Node is Ready and not cordoned.
pub fn takes_pods(node: &Value) -> bool {
    find_condition(node, "Ready").is_some_and(|ready| ready.status) && node["spec"]["unschedulable"] != true
}

/// Whether an EndpointSliceList has an endpoint that is ready.
pub fn has_ready_endpoint(slices: &Value) -> bool {
    let endpoints = list_at(slices, "/items").iter().flat_map(|slice| list_at(slice, "/endpoints"));
    endpoints.into_iter().any(|endpoint| endpoint.pointer("/conditions/ready").and_then(Value::as_bool) == Some(true))
}

/// Parses a PodList. `started_containers` are the ids of the containers that have started since this boot. The API
/// server does not know them: after an unclean stop it still has the kubelet's last report. Start times would not
/// help, because the clock may have been set since.
pub fn parse_pods(pods: &Value, started_containers: &BTreeSet<String>) -> Vec<ObservedPod> {
    list_at(pods, "/items").iter().map(|pod| parse_pod(pod, started_containers)).collect()
}

fn parse_pod(pod: &Value, started_containers: &BTreeSet<String>) -> ObservedPod {
    let phase = text_at(pod, "/status/phase");
    let containers = ["/status/initContainerStatuses", "/status/containerStatuses"];
    let statuses = containers.into_iter().flat_map(|pointer| list_at(pod, pointer));
    // `containerd://ID` (v1.ContainerStatus).
    let has_started = |status: &Value| {
        text_at(status, "/containerID").split_once("://").is_some_and(|(_, id)| started_containers.contains(id))
    };
    let stopped_container = statuses
        .clone()
        .find(|status| status.pointer("/state/running").is_some() && !has_started(status))
        .map(|status| text_at(status, "/name"));
    let repeated_exit = statuses
        .clone()
        .filter(|status| status["restartCount"].as_u64() > Some(1))
        .map(|status| &status["lastState"]["terminated"])
        .filter(|exit| exit["reason"] != "Unknown")
        .filter_map(|exit| exit["finishedAt"].as_str()?.parse().ok().map(Timestamp::unix))
        .max();
    let waiting_reason =
        statuses.map(|status| text_at(status, "/state/waiting/reason")).find(|reason| !reason.is_empty());
    ObservedPod {
        name: text_at(pod, "/metadata/name"),
        workload: match text_at(pod, "/metadata/generateName").trim_end_matches('-') {
            "" => text_at(pod, "/metadata/name"),
            prefix => prefix.to_owned(),
        },
        address: text_at(pod, "/status/podIP").parse().ok(),
        is_mirror: pod.pointer("/metadata/annotations/kubernetes.io~1config.mirror").is_some(),
        is_dns: text_at(pod, "/metadata/labels/k8s-app") == "kube-dns",
        is_addon: pod["spec"]["nodeSelector"].get(crate::settings::addons::NODE_LABEL).is_some(),
        ready: find_condition(pod, "Ready").is_some_and(|ready| ready.status),
        finished: matches!(phase.as_str(), "Succeeded" | "Failed")
            || pod.pointer("/metadata/deletionTimestamp").is_some(),
        phase,
        waiting_reason,
        stopped_container,
        repeated_exit,
    }
}
