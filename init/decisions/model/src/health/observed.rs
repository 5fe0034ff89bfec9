//! What was observed on this node, and how it is taken from objects of the Kubernetes API.

use std::collections::BTreeSet;

use base::api_objects::{ContainerStatus, EndpointSlice, Node, Pod};
use base::certificates::UnixSeconds;
use base::fix::Problem;
use base::release::timestamp::Timestamp;

use crate::health::Outcome;

/// The prefix of the name of a trial's probe pod.
pub const PROBE_POD_NAME: &str = "kubeboot-probe";

/// Observations. `None` means not checked yet. In a `Result`, both sides contain what was observed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ObservedState {
    /// `/readyz` of the API server that this node uses.
    pub api: Option<Outcome>,
    /// etcd's own health.
    pub etcd: Option<Outcome>,
    /// This node's Node object.
    pub node: Option<Result<Node, Problem>>,
    /// The pods of kube-system on this node.
    pub pods: Option<Result<Vec<ObservedPod>, Problem>>,
    /// The static pods that run although admission keeps their mirror pods out of the API.
    pub hidden_static_pods: Vec<String>,
    /// flannel's lease for this node.
    pub flannel: Option<Outcome>,
    /// kube-proxy's own health.
    pub kube_proxy: Option<Outcome>,
    /// The answer of the cluster's DNS service to a query from this node.
    pub dns: Option<Outcome>,
}

/// The parts of a Pod that health checks use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedPod {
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
    /// When its condition Ready last changed.
    pub readiness_changed: Option<UnixSeconds>,
    /// Whether it has succeeded or failed, or is being deleted.
    pub finished: bool,
    /// `status.phase`.
    pub phase: String,
    /// Why its first waiting container waits.
    pub waiting_reason: Option<String>,
    /// The first container that the API reports as running although it has not started since this boot.
    pub stopped_container: Option<String>,
    /// When a container that has restarted several times last ended, unless a boot or a swap was the cause.
    pub repeated_exit: Option<UnixSeconds>,
}

impl ObservedPod {
    pub fn is_probe(&self) -> bool {
        self.is_mirror && self.name.starts_with(PROBE_POD_NAME)
    }

    /// Whether every container is ready and has started since this boot.
    pub fn is_running(&self) -> bool {
        self.ready && self.stopped_container.is_none()
    }

    /// Whether the kubelet has reported containers that run now, ready or not.
    pub fn has_started(&self) -> bool {
        self.phase == "Running" && self.waiting_reason.is_none() && self.stopped_container.is_none()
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

pub fn has_ready_endpoint(slices: &[EndpointSlice]) -> bool {
    slices.iter().flat_map(|slice| &slice.endpoints).any(|endpoint| endpoint.conditions.ready == Some(true))
}

/// `started_containers` are the ids of the containers that have started since this boot. The API server does not know
/// them: after an unclean stop it still has the kubelet's last report. Start times would not help, because the clock
/// may have been set since.
pub fn observe_pods(pods: &[Pod], started_containers: &BTreeSet<String>) -> Vec<ObservedPod> {
    pods.iter().map(|pod| observe_pod(pod, started_containers)).collect()
}

fn observe_pod(pod: &Pod, started_containers: &BTreeSet<String>) -> ObservedPod {
    let Pod { metadata, spec, status } = pod;
    let containers = || status.init_container_statuses.iter().chain(&status.container_statuses);
    let has_started =
        |it: &ContainerStatus| it.container_id.split_once("://").is_some_and(|(_, id)| started_containers.contains(id));
    let is_addon = spec.node_selector.contains_key(configuration::settings::addons::NODE_LABEL);
    // Every swap asks the add-ons' programs to end, and they succeed only when they are asked.
    let exits = containers()
        .filter(|it| it.restart_count > 1)
        .map(|it| &it.last_state.terminated)
        .filter(|exit| !(exit.reason == "Unknown" || (is_addon && exit.reason == "Completed")));
    ObservedPod {
        name: metadata.name.clone(),
        workload: match metadata.generate_name.trim_end_matches('-') {
            "" => metadata.name.clone(),
            prefix => prefix.to_owned(),
        },
        address: status.pod_ip.parse().ok(),
        is_mirror: pod.is_mirror(),
        is_dns: metadata.find_label("k8s-app") == Some("kube-dns"),
        is_addon,
        ready: status.conditions.iter().any(|it| it.r#type == "Ready" && it.is_true()),
        readiness_changed: status
            .conditions
            .iter()
            .find(|it| it.r#type == "Ready")
            .and_then(|it| it.last_transition_time.parse().ok())
            .map(Timestamp::unix),
        finished: pod.has_ended() || metadata.deletion_timestamp.is_some(),
        phase: status.phase.clone(),
        waiting_reason: containers().map(|it| &it.state.waiting.reason).find(|reason| !reason.is_empty()).cloned(),
        stopped_container: containers()
            .find(|it| it.state.running.is_some() && !has_started(it))
            .map(|it| it.name.clone()),
        repeated_exit: exits.filter_map(|exit| exit.finished_at.parse().ok().map(Timestamp::unix)).max(),
    }
}
