//! Health checks: what must hold before a release counts as healthy on this node. They only compare observed
//! values.
//!
//! Every check says what it observed, whether it passes or not, so that `kubeboot status` shows numbers and
//! names, not just colours.

pub mod causes;
pub mod clock;
pub mod control_planes;
pub mod cordon;
pub mod dns;
pub mod metrics;
pub mod network_policies;
mod observed;
pub mod pod_traffic;
pub mod program_error;
pub mod upkeep;
pub mod var;

use base::api_objects::Condition;
use base::check::CheckId;
use base::fix::{Fix, Problem, sentences};
pub use observed::{ObservedPod, ObservedState, PROBE_POD_NAME, has_ready_endpoint, observe_pods};
use serde::{Deserialize, Serialize};

/// What this node should report when it runs this release.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExpectedState {
    pub node_name: String,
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

/// Whether a check passes. Both sides say what it has observed.
pub type Outcome = Result<String, Problem>;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthCheckResult {
    pub check: CheckId,
    /// Whether it passes.
    pub pass: bool,
    pub observed: String,
    /// The other check whose failure makes this one fail. Only `kubeboot status` looks for it ([`causes`]).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<CheckId>,
    /// The fix with which `observed` ends. Nodes up to 0.2.0 send none.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "sentences::deserialize_if_known")]
    pub fix: Option<Fix>,
}

impl HealthCheckResult {
    /// Creates a result. `Ok` and `Err` both contain what was observed.
    pub fn new(check: impl Into<CheckId>, result: Result<String, impl ToString>) -> Self {
        HealthCheckResult::from_outcome(check, result.map_err(|error| error.to_string().into()))
    }

    /// Creates a result that keeps the fix of a failure as a value.
    pub fn from_outcome(check: impl Into<CheckId>, outcome: Outcome) -> Self {
        let fix = outcome.as_ref().err().and_then(Problem::fix).cloned();
        let (pass, observed) = (outcome.is_ok(), outcome.unwrap_or_else(String::from));
        HealthCheckResult { check: check.into(), pass, observed, cause: None, fix }
    }

    /// Returns what the check observed, or the other check that makes it fail.
    pub fn describe(&self) -> String {
        self.cause.as_ref().map_or_else(|| self.observed.clone(), |cause| format!("because the check {cause} fails"))
    }
}

/// The observation of a check that has not run, because one that it depends on does not pass.
pub const NOT_CHECKED: &str = "not checked yet";
/// The observation of the check `system-pods` if only the check `dns` makes it fail.
const NO_DNS_ANSWER: &str = "no CoreDNS pod on this node, and none answers from elsewhere";

/// Evaluates every health check that applies to this node, in the order in which they usually begin to pass.
pub fn evaluate_checks(expected: &ExpectedState, state: &ObservedState) -> Vec<HealthCheckResult> {
    let is_control_plane = !expected.static_pods.is_empty();
    let outcomes = [
        (CheckId::Api, true, require(&state.api).cloned()),
        (CheckId::Etcd, is_control_plane, require(&state.etcd).cloned()),
        (CheckId::Kubelet, true, check_kubelet(expected, state)),
        (CheckId::StaticPods, is_control_plane, check_static_pods(expected, state)),
        (CheckId::Network, true, check_pod_network(expected, state)),
        (CheckId::Flannel, expected.has_flannel, require(&state.flannel).cloned()),
        (CheckId::KubeProxy, expected.has_kube_proxy, require(&state.kube_proxy).cloned()),
        (CheckId::SystemPods, true, check_system_pods(expected, state)),
        (CheckId::Dns, expected.dns_name.is_some(), require(&state.dns).cloned()),
    ];
    let applicable = outcomes.into_iter().filter(|(_, applies, _)| *applies);
    applicable.map(|(check, _, outcome)| HealthCheckResult::from_outcome(check, outcome)).collect()
}

/// Whether all checks pass. Without any result they do not.
pub fn all_pass(results: &[HealthCheckResult]) -> bool {
    !results.is_empty() && results.iter().all(|result| result.pass)
}

/// Returns whether this check is among the results, and passes.
pub fn passes(results: &[HealthCheckResult], check: &CheckId) -> bool {
    results.iter().any(|result| result.pass && result.check == *check)
}

fn require<T>(observed: &Option<Result<T, Problem>>) -> Result<&T, Problem> {
    observed.as_ref().ok_or(NOT_CHECKED)?.as_ref().map_err(Clone::clone)
}

fn check_kubelet(expected: &ExpectedState, state: &ObservedState) -> Outcome {
    let node = require(&state.node)?;
    let info = &node.status.node_info;
    if info.kubelet_version != expected.kubelet_version {
        return Err(format!("expected kubelet {}, found {}", expected.kubelet_version, info.kubelet_version).into());
    }
    if info.boot_id != expected.boot_id {
        // etcd still has the node's state from before the machine went down, which is Ready in most cases.
        return Err(format!("the last report of {} is from before this boot", expected.node_name).into());
    }
    match node.find_condition("Ready") {
        None => Err("the kubelet has not reported yet".into()),
        Some(ready) if ready.is_true() => {
            Ok(format!("{} is Ready, kubelet {}", expected.node_name, info.kubelet_version))
        }
        Some(Condition { reason, message, .. }) => {
            Err(format!("{} is not Ready: {reason}: {message}", expected.node_name).into())
        }
    }
}

fn check_static_pods(expected: &ExpectedState, state: &ObservedState) -> Outcome {
    let pods = require(&state.pods)?;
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
        Err(problems.join("; ").into())
    }
}

/// Checks every pod of kube-system on this node, CoreDNS and the user's own included. A node works without the
/// other add-ons, so [`upkeep::check_addons`] has those. A trial judges its probe pod itself.
fn check_system_pods(expected: &ExpectedState, state: &ObservedState) -> Outcome {
    let pods = require(&state.pods)?;
    let not_running: Vec<String> = pods
        .iter()
        .filter(|pod| !pod.is_running() && !pod.finished && !pod.is_addon && !pod.is_probe())
        .map(|pod| format!("{} is {}", pod.name, pod.describe_state()))
        .collect();
    if !not_running.is_empty() {
        return Err(not_running.join("; ").into());
    }
    // Before the add-ons are applied there is no pod that could be unready.
    if expected.dns_name.is_some()
        && !pods.iter().any(|pod| pod.is_dns)
        && !state.dns.as_ref().is_some_and(Result::is_ok)
    {
        return Err(NO_DNS_ANSWER.into());
    }
    Ok(format!("{} pods of kube-system run", pods.iter().filter(|pod| !pod.finished).count()))
}

fn check_pod_network(expected: &ExpectedState, state: &ObservedState) -> Outcome {
    let node = require(&state.node)?;
    // Another network plugin may have addresses of its own.
    if node.spec.pod_cidrs.is_empty() && expected.has_flannel {
        return Err("no pod network is assigned to the node yet".into());
    }
    if let Some(Condition { reason, message, .. }) = node.find_condition("NetworkUnavailable").filter(|it| it.is_true())
    {
        return Err(format!("NetworkUnavailable: {reason}: {message}").into());
    }
    let blocks =
        if node.spec.pod_cidrs.is_empty() { "the network plugin".to_owned() } else { node.spec.pod_cidrs.join(", ") };
    Ok(format!("pods get addresses of {blocks}"))
}

#[cfg(test)]
mod tests;
