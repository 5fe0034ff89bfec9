//! Health checks: what must hold before a release counts as healthy on this node. They only compare observed
//! values.
//!
//! Every check says what it observed, whether it passes or not, so that `kubeboot status` shows numbers and
//! names, not just colours.

pub mod control_planes;
pub mod dns;
pub mod metrics;
pub mod network_policies;
mod observed;
pub mod upkeep;

pub use observed::{
    NodeCondition, ObservedNode, ObservedPod, ObservedState, has_ready_endpoint, parse_node, parse_pods, takes_pods,
};
use serde::{Deserialize, Serialize};

/// What this node should report when it runs this release.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExpectedState {
    /// The node's name.
    pub node_name: String,
    /// The id of this boot.
    pub boot_id: String,
    /// The version that the kubelet should report, such as `v1.37.2`.
    pub kubelet_version: String,
    /// Names of the static pods of this node, such as `etcd`; empty on a worker.
    pub static_pods: Vec<String>,
    /// Whether kubeboot runs kube-proxy.
    pub has_kube_proxy: bool,
    /// Whether kubeboot runs flannel. If not, the user installs the pod network.
    pub has_flannel: bool,
    /// The name to look up in the cluster's DNS; none if kubeboot does not run CoreDNS.
    pub dns_name: Option<String>,
}

/// The result of one health check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthCheckResult {
    /// The check's name.
    pub check: String,
    /// Whether it passes.
    pub pass: bool,
    /// What the check observed.
    pub observed: String,
}

impl HealthCheckResult {
    /// Creates a result. `Ok` and `Err` both contain what was observed.
    pub fn new(check: impl Into<String>, result: Result<String, String>) -> Self {
        let pass = result.is_ok();
        let (Ok(observed) | Err(observed)) = result;
        HealthCheckResult { check: check.into(), pass, observed }
    }
}

/// Names of the health checks, in the order in which they usually begin to pass.
pub const HEALTH_CHECKS: [&str; 9] =
    ["api", "etcd", "kubelet", "static-pods", "network", "flannel", "kube-proxy", "system-pods", "dns"];

/// The observation of a check that has not run, because one that it depends on does not pass.
pub const NOT_CHECKED: &str = "not checked yet";

/// Evaluates every health check that applies to this node.
pub fn evaluate_checks(expected: &ExpectedState, state: &ObservedState) -> Vec<HealthCheckResult> {
    let evaluate = |check: &str| Some(HealthCheckResult::new(check, run_check(check, expected, state)?));
    HEALTH_CHECKS.into_iter().filter_map(evaluate).collect()
}

/// Whether all checks pass. Without any result they do not.
pub fn all_pass(results: &[HealthCheckResult]) -> bool {
    !results.is_empty() && results.iter().all(|result| result.pass)
}

/// Runs one check. `Ok` and `Err` both contain what was observed. None if the check does not apply to this node.
fn run_check(check: &str, expected: &ExpectedState, state: &ObservedState) -> Option<Result<String, String>> {
    let is_control_plane = !expected.static_pods.is_empty();
    match check {
        "api" => Some(require_answer(&state.api)),
        "etcd" => is_control_plane.then(|| require_answer(&state.etcd)),
        "kubelet" => Some(check_kubelet(expected, state)),
        "static-pods" => is_control_plane.then(|| check_static_pods(expected, state)),
        "network" => Some(check_pod_network(state)),
        "flannel" => expected.has_flannel.then(|| require_answer(&state.flannel)),
        "kube-proxy" => expected.has_kube_proxy.then(|| require_answer(&state.kube_proxy)),
        "system-pods" => Some(check_system_pods(expected, state)),
        "dns" => expected.dns_name.as_ref().map(|_| require_answer(&state.dns)),
        _ => None,
    }
}

fn require_answer(answer: &Option<Result<String, String>>) -> Result<String, String> {
    answer.clone().unwrap_or_else(|| Err(NOT_CHECKED.to_owned()))
}

fn require_node(state: &ObservedState) -> Result<&ObservedNode, String> {
    match &state.node {
        None => Err(NOT_CHECKED.to_owned()),
        Some(Err(reason)) => Err(reason.clone()),
        Some(Ok(node)) => Ok(node),
    }
}

fn check_kubelet(expected: &ExpectedState, state: &ObservedState) -> Result<String, String> {
    let node = require_node(state)?;
    if node.kubelet_version != expected.kubelet_version {
        return Err(format!("expected kubelet {}, found {}", expected.kubelet_version, node.kubelet_version));
    }
    if node.boot_id != expected.boot_id {
        // etcd still has the node's state from before the machine went down, which is Ready in most cases.
        return Err(format!("the last report of {} is from before this boot", expected.node_name));
    }
    match &node.ready {
        None => Err("the kubelet has not reported yet".to_owned()),
        Some(NodeCondition { status: true, .. }) => {
            Ok(format!("{} is Ready, kubelet {}", expected.node_name, node.kubelet_version))
        }
        Some(NodeCondition { reason, message, .. }) => {
            Err(format!("{} is not Ready: {reason}: {message}", expected.node_name))
        }
    }
}

fn check_static_pods(expected: &ExpectedState, state: &ObservedState) -> Result<String, String> {
    let pods = require_pods(state)?;
    let mut problems = Vec::new();
    for name in &expected.static_pods {
        let mirror_pod = format!("{name}-{}", expected.node_name);
        match pods.iter().find(|pod| pod.name == mirror_pod && pod.is_mirror) {
            None if state.hidden_static_pods.contains(name) => {}
            None => problems.push(format!("{name} is not reported")),
            Some(pod) if !pod.is_running() => problems.push(format!("{name} is {}", pod.describe_state())),
            Some(_) => {}
        }
    }
    if problems.is_empty() {
        Ok(format!("{} are ready", expected.static_pods.join(", ")))
    } else {
        Err(problems.join("; "))
    }
}

/// Checks every pod of kube-system on this node, CoreDNS and the user's own included. A node works without the
/// other add-ons, so [`upkeep::check_addons`] has those.
fn check_system_pods(expected: &ExpectedState, state: &ObservedState) -> Result<String, String> {
    let pods = require_pods(state)?;
    let not_running: Vec<String> = pods
        .iter()
        .filter(|pod| !pod.is_running() && !pod.finished && !pod.is_addon)
        .map(|pod| format!("{} is {}", pod.name, pod.describe_state()))
        .collect();
    if !not_running.is_empty() {
        return Err(not_running.join("; "));
    }
    // Before the add-ons are applied there is no pod that could be unready.
    if expected.dns_name.is_some()
        && !pods.iter().any(|pod| pod.is_dns)
        && !state.dns.as_ref().is_some_and(Result::is_ok)
    {
        return Err("no CoreDNS pod on this node, and none answers from elsewhere".to_owned());
    }
    Ok(format!("{} pods of kube-system run", pods.iter().filter(|pod| !pod.finished).count()))
}

fn check_pod_network(state: &ObservedState) -> Result<String, String> {
    let node = require_node(state)?;
    if node.pod_cidrs.is_empty() {
        return Err("no pod network is assigned to the node yet".to_owned());
    }
    if let Some(NodeCondition { status: true, reason, message }) = &node.network_unavailable {
        return Err(format!("NetworkUnavailable: {reason}: {message}"));
    }
    Ok(format!("pods get addresses of {}", node.pod_cidrs.join(", ")))
}

fn require_pods(state: &ObservedState) -> Result<&[ObservedPod], String> {
    match &state.pods {
        None => Err(NOT_CHECKED.to_owned()),
        Some(Err(reason)) => Err(reason.clone()),
        Some(Ok(pods)) => Ok(pods),
    }
}

#[cfg(test)]
mod tests;
