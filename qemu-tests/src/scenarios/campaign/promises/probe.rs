//! Whether the cluster works: a new pod starts on every node, resolves the name of a Service, and reaches it.

use std::collections::BTreeMap;
use std::io::Write;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::workloads::addons::{is_switched_off, names_addon};
use super::workloads::manifests::{PAGE_ADDRESS, PAGE_NAME, build_list, build_page, build_pod_spec};
use crate::kubectl::Kubectl;
use crate::scenarios::campaign::cluster::Cluster;
use crate::scenarios::campaign::commands::{QUERY_TIMEOUT, run_bounded, run_until};
use crate::scenarios::campaign::lock;
use crate::scenarios::campaign::node::{Node, Power};
use crate::wait::{CONDITION_TIMEOUT, PollOutcome, wait_until};

const POLL_INTERVAL: Duration = Duration::from_secs(6);
/// The next probe deletes what this one could not.
const DELETION_TIMEOUT: Duration = Duration::from_secs(8);
const RUNNING: &str = "its pod runs and gets no page";

/// Probes all machines that are switched on. The error names each node that has failed, with the reason.
pub(in crate::scenarios::campaign) fn probe_nodes(cluster: &Cluster, limit: Duration) -> Result<()> {
    let never = AtomicBool::new(false);
    let mut probe = Probe::new(cluster, |_| true, &never);
    let mut kubectl = cluster.kubectl.clone();
    let waited = wait_until("the probe", limit, POLL_INTERVAL, || {
        if let Ok(node) = cluster.choose_control_plane() {
            kubectl = cluster.kubectl_at(&node);
        }
        probe.poll(cluster, &kubectl, &never);
        if probe.failures.is_empty() { PollOutcome::Met(()) } else { PollOutcome::Pending(String::new()) }
    });
    probe.add_logs(&kubectl, &never);
    probe.delete_pods(cluster);
    ensure!(waited.is_ok(), "after {} s, {}", limit.as_secs(), describe_failures(&probe.failures));
    Ok(())
}

/// Checks that some control plane can still write kubeboot's own records, without which no machine joins.
pub(super) fn probe_tokens(cluster: &Cluster) -> Result<()> {
    let create = || cluster.ask(&*cluster.choose_control_plane()?, &["token", "create"])?.require_success();
    wait_until("a new token", CONDITION_TIMEOUT, POLL_INTERVAL, || PollOutcome::from_result(create())).map(drop)
}

pub(super) fn describe_failures(failures: &BTreeMap<String, String>) -> String {
    let lines: Vec<_> = failures.iter().map(|(node, reason)| format!("the probe fails on {node}: {reason}")).collect();
    lines.join("\n")
}

/// One probe of several nodes. Its pods try until they get the page, and then end.
pub(super) struct Probe {
    pub(super) start: Instant,
    /// The nodes whose pod has not got the page yet, with the reason.
    pub(super) failures: BTreeMap<String, String>,
    /// The value of its pods' label `probe`.
    number: String,
    /// The Service's name, or its address in a cluster whose admin has switched DNS off.
    host: &'static str,
    /// How many commands the ledger had at its start.
    command_count: usize,
}

/// What a node's pods show.
#[derive(Debug, PartialEq, Eq)]
enum Progress {
    Succeeded,
    Trying(String),
    /// None was made yet, or it was evicted, or a boot has ended it.
    NeedsPod(String),
}

impl Probe {
    /// Begins a probe of the accepted machines among those that are switched on.
    pub(super) fn new(cluster: &Cluster, accept: impl Fn(&Node) -> bool, is_over: &AtomicBool) -> Self {
        static PROBE_COUNT: AtomicU32 = AtomicU32::new(0);
        let command_count = lock(&cluster.ledger).commands.len();
        let nodes = cluster.list_running().into_iter().filter(|node| accept(node));
        Self {
            failures: nodes.map(|node| (node.name.clone(), "it has no pod".to_owned())).collect(),
            number: PROBE_COUNT.fetch_add(1, Ordering::Relaxed).to_string(),
            host: if is_switched_off(cluster, "coredns", is_over) { PAGE_ADDRESS } else { PAGE_NAME },
            command_count,
            start: Instant::now(),
        }
    }

    pub(super) fn has_dns_been_switched(&self, cluster: &Cluster) -> bool {
        lock(&cluster.ledger).commands.iter().skip(self.command_count).any(|(line, _)| names_addon(line, "coredns"))
    }

    /// Updates the failures, and makes the pods that are missing.
    pub(super) fn poll(&mut self, cluster: &Cluster, kubectl: &Kubectl, is_over: &AtomicBool) {
        self.failures.retain(|name, _| cluster.find_node(name).is_some_and(|node| node.power() == Power::On));
        if let Err(error) = self.advance_pods(kubectl, is_over) {
            self.failures.values_mut().for_each(|reason| *reason = format!("kubectl fails: {error:#}"));
        }
    }

    fn advance_pods(&mut self, kubectl: &Kubectl, is_over: &AtomicBool) -> Result<()> {
        let selector = format!("--selector=probe in ({},page)", self.number);
        let list = run_kubectl(kubectl, &["get", "pods,services", &selector, "--output=json"], is_over)?;
        let list: Value = serde_json::from_str(&list)?;
        let items = list["items"].as_array().map_or(&[][..], Vec::as_slice);
        // A restore may have undone the Service.
        let mut missing = if items.iter().any(|item| item["kind"] == "Service") { Vec::new() } else { build_page() };
        for node in std::mem::take(&mut self.failures).into_keys() {
            let reason = match judge_pods(items, &node) {
                Progress::Succeeded => continue,
                Progress::Trying(reason) => reason,
                Progress::NeedsPod(reason) => {
                    missing.push(self.build_pod(&node));
                    reason
                }
            };
            self.failures.insert(node, reason);
        }
        if !missing.is_empty() {
            let mut file = tempfile::NamedTempFile::new()?;
            file.write_all(build_list(&missing).as_bytes())?;
            run_kubectl(kubectl, &["create", "--validate=false", "-f", &file.path().to_string_lossy()], is_over)?;
        }
        Ok(())
    }

    /// The pod goes through the scheduler. A cordon is the admin's will, so the pod tolerates it.
    fn build_pod(&self, node: &str) -> Value {
        let mut spec = build_pod_spec(&format!("until wget -q -T 8 -O - http://{}/; do sleep 3; done", self.host));
        spec["restartPolicy"] = json!("Never");
        spec["nodeSelector"] = json!({"kubernetes.io/hostname": node});
        if let Some(tolerations) = spec["tolerations"].as_array_mut() {
            tolerations.push(json!({"key": "node.kubernetes.io/unschedulable", "operator": "Exists"}));
        }
        let labels = json!({"app": "probe", "probe": self.number, "node": node});
        let metadata = json!({"generateName": format!("probe-{node}-"), "labels": labels});
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
    }

    /// Adds to the reasons what the running pods have said last, which tells DNS from the Service.
    pub(super) fn add_logs(&mut self, kubectl: &Kubectl, is_over: &AtomicBool) {
        for (node, reason) in self.failures.iter_mut().filter(|(_, reason)| reason.as_str() == RUNNING) {
            let selector = format!("--selector=probe={},node={node}", self.number);
            let log = run_kubectl(kubectl, &["logs", &selector, "--tail=1"], is_over);
            *reason = format!("{RUNNING}: {}", log.unwrap_or_else(|error| format!("{error:#}")).trim());
        }
    }

    /// Ends the probe, and deletes the pods of earlier ones too.
    pub(super) fn delete_pods(&self, cluster: &Cluster) {
        let Ok(node) = cluster.choose_control_plane() else { return };
        let delete = ["delete", "pods", "--selector=app=probe", "--wait=false"];
        if let Err(error) = run_bounded(cluster.kubectl_at(&node).command(&delete), DELETION_TIMEOUT) {
            cluster.timeline.note(format!("the pods of probe {} stay: {error:#}", self.number));
        }
    }
}

fn run_kubectl(kubectl: &Kubectl, arguments: &[&str], is_over: &AtomicBool) -> Result<String> {
    run_until(kubectl.command(arguments), QUERY_TIMEOUT, is_over)?.require_success()
}

fn judge_pods(items: &[Value], node: &str) -> Progress {
    let pods: Vec<_> = items.iter().filter(|item| item["metadata"]["labels"]["node"] == node).collect();
    if pods.iter().any(|pod| pod["status"]["phase"] == "Succeeded") {
        return Progress::Succeeded;
    }
    let is_trying = |pod: &&Value| pod["status"]["phase"] != "Failed" && pod["metadata"]["deletionTimestamp"].is_null();
    match (pods.iter().copied().find(is_trying), pods.last()) {
        (Some(pod), _) if pod["status"]["phase"] == "Running" => Progress::Trying(RUNNING.to_owned()),
        (Some(pod), _) => Progress::Trying(format!("its pod does not start: {}", explain_pod(pod))),
        (None, Some(pod)) => Progress::NeedsPod(format!("its pod was ended: {}", explain_pod(pod))),
        (None, None) => Progress::NeedsPod("it has no pod".to_owned()),
    }
}

/// Returns why a pod does not run, as far as its status says.
pub(super) fn explain_pod(pod: &Value) -> String {
    let status = &pod["status"];
    let conditions = status["conditions"].as_array().into_iter().flatten();
    let unscheduled = conditions.filter(|it| it["type"] == "PodScheduled").find_map(|it| it["message"].as_str());
    match (status["message"].as_str().or(unscheduled), &status["containerStatuses"][0]["state"]) {
        (Some(message), _) => message.to_owned(),
        (None, Value::Null) if pod["spec"]["nodeName"].is_null() => "no scheduler has seen it".to_owned(),
        (None, Value::Null) => "its kubelet has not reported it".to_owned(),
        (None, state) => state.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build_pod(node: &str, phase: &str) -> Value {
        json!({"metadata": {"labels": {"node": node}}, "status": {"phase": phase}})
    }

    #[test]
    fn each_node_is_judged_by_its_own_pods() {
        let pods = [("a", "Failed"), ("a", "Succeeded"), ("b", "Failed"), ("b", "Running"), ("c", "Failed")];
        let pods = pods.map(|(node, phase)| build_pod(node, phase));
        assert_eq!(judge_pods(&pods, "a"), Progress::Succeeded);
        assert_eq!(judge_pods(&pods, "b"), Progress::Trying(RUNNING.to_owned()));
        assert!(matches!(judge_pods(&pods, "c"), Progress::NeedsPod(_)));
        assert!(matches!(judge_pods(&pods, "d"), Progress::NeedsPod(_)));
    }

    #[test]
    fn pending_pod_is_explained() {
        let mut pod = build_pod("a", "Pending");
        assert_eq!(explain_pod(&pod), "no scheduler has seen it");
        pod["status"]["conditions"] = json!([{"type": "PodScheduled", "message": "untolerated taint"}]);
        assert_eq!(judge_pods(&[pod], "a"), Progress::Trying("its pod does not start: untolerated taint".to_owned()));
    }
}
