//! The verdict on a whole cluster, for `kubeboot status --cluster`: a row for each machine, and what threatens it.
//!
//! A control plane asks etcd's members and the mesh, and lists a few kinds of objects. It asks at most a few nodes for
//! their clocks, so the cost of a verdict is that of the lists. Each node publishes its own [`node_checks`].

mod addresses;
mod fleet;
pub mod metallb;
pub mod node_checks;
mod rollouts;
mod skew;
#[cfg(test)]
mod tests;
pub mod verdict;
pub mod webhook;

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use base::certificates::UnixSeconds;
use base::check::CheckId;
use base::console_text::table::render_table;
use base::console_text::{limit_text, replace_control_characters};
use base::fix::{Fix, Problem};
use base::release::{ReleaseVersion, TargetVersion};
use model::etcd::quorum::MemberHealth;
use model::health::metrics::Metrics;
use serde::{Deserialize, Serialize};

use crate::rollout::view::ClusterUpgradeView;

/// The text shows this many findings of one kind, because one fault may show on thousands of nodes.
const MAX_SIMILAR_FINDINGS: usize = 5;

/// The answer to `kubeboot status --cluster`. The cluster passes if it has no findings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterStatus {
    /// Control planes first, then by name.
    pub nodes: Vec<MachineRow>,
    /// In the order of their causes.
    pub findings: Vec<ClusterFinding>,
    /// What an admin should know, although the cluster passes with it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<ClusterWarning>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterWarning {
    pub observed: String,
    #[serde(with = "base::fix::sentences")]
    pub fix: Fix,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub struct MachineRow {
    pub name: String,
    pub address: Option<IpAddr>,
    pub is_control_plane: bool,
    pub state: NodeState,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_cordoned: bool,
    /// Whether its agent answers in the mesh. None if the mesh does not know it.
    pub agent_answers: Option<bool>,
    pub etcd: Option<MemberHealth>,
    /// Without those that only follow from another. None if no current report exists.
    pub failing_checks: Option<Vec<CheckId>>,
    pub release: Option<ReleaseVersion>,
    pub os_image: Option<TargetVersion>,
    pub kubeboot: Option<String>,
}

/// What Kubernetes says about a machine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum NodeState {
    Ready,
    NotReady,
    /// The cluster has admitted the machine, or etcd counts it, but it has no Node.
    NoNode,
    #[default]
    #[serde(other)]
    Unknown,
}

/// Something that threatens the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterFinding {
    pub cause: Cause,
    pub node: Option<String>,
    /// The node's check, if that is the cause.
    pub check: Option<CheckId>,
    pub observed: String,
    #[serde(with = "base::fix::sentences")]
    pub fix: Fix,
}

/// The kinds of findings, the most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Cause {
    Quorum,
    EtcdMember,
    Api,
    /// kubeboot's records can't be written, because of an admission webhook or for another reason.
    Records,
    /// An admission webhook fails for new pods, or for Nodes.
    Webhook,
    Metallb,
    AddressPool,
    Machine,
    Check,
    Volume,
    Rollout,
    /// Something could not be read, or the cause is one of a newer kubeboot.
    #[serde(other)]
    Unknown,
}

impl Cause {
    const ALL: [Cause; 12] = {
        use Cause::*;
        [Quorum, EtcdMember, Api, Records, Webhook, Metallb, AddressPool, Machine, Check, Volume, Rollout, Unknown]
    };
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl fmt::Display for NodeState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl ClusterFinding {
    pub fn new(cause: Cause, observed: impl ToString, fix: impl Into<Fix>) -> Self {
        ClusterFinding { cause, node: None, check: None, observed: observed.to_string(), fix: fix.into() }
    }

    /// `fallback` is for a problem without a fix of its own.
    fn from_problem(cause: Cause, problem: &Problem, fallback: Fix) -> Self {
        ClusterFinding::new(cause, problem.observed(), problem.fix().cloned().unwrap_or(fallback))
    }

    fn on_node(self, node: &str) -> Self {
        ClusterFinding { node: Some(node.to_owned()), ..self }
    }
}

impl MachineRow {
    fn format_cells(&self) -> [String; 10] {
        let or_unknown = |cell: Option<String>| cell.unwrap_or_else(|| "?".to_owned());
        let checks = self.failing_checks.as_ref().map(|checks| match checks.as_slice() {
            [] => "pass".to_owned(),
            failing => format!("FAIL {}", failing.iter().map(CheckId::to_string).collect::<Vec<_>>().join(",")),
        });
        [
            self.name.clone(),
            if self.is_control_plane { "control-plane" } else { "worker" }.to_owned(),
            or_unknown(self.address.map(|address| address.to_string())),
            self.state.to_string(),
            or_unknown(self.agent_answers.map(|answers| if answers { "alive" } else { "down" }.to_owned())),
            self.etcd.map_or("-", MemberHealth::describe).to_owned(),
            or_unknown(self.release.map(|version| TargetVersion::Release(version).into())),
            or_unknown(self.os_image.map(String::from)),
            or_unknown(self.kubeboot.clone()),
            or_unknown(checks),
        ]
    }
}

impl ClusterStatus {
    /// Lists the machines that a node of any version can name, if no control plane gives a verdict.
    pub fn without_verdict(view: ClusterUpgradeView, reason: &str) -> Self {
        let nodes = view.nodes.into_iter().map(|node| MachineRow {
            name: node.name,
            address: node.address,
            is_control_plane: node.is_control_plane,
            release: node.release,
            os_image: node.os_image,
            kubeboot: node.kubeboot,
            ..MachineRow::default()
        });
        let fix = Fix::new("name a control plane with kubeboot 0.2.0 or later in --node, or ask each machine: ")
            .run_on("ADDRESS", "kubeboot status");
        let finding = ClusterFinding::new(Cause::Unknown, format!("no control plane gives a verdict: {reason}"), fix);
        ClusterStatus { nodes: nodes.collect(), findings: vec![finding], warnings: Vec::new() }
    }

    /// Formats the table, and the findings below it, where they stay on the screen.
    pub fn render(&self) -> String {
        let head = ["NAME", "ROLE", "ADDRESS", "NODE", "AGENT", "ETCD", "RELEASE", "OS", "KUBEBOOT", "CHECKS"];
        let mut lines = vec![String::new()];
        let mut groups: BTreeMap<(Cause, Option<String>), Vec<&ClusterFinding>> = BTreeMap::new();
        for finding in &self.findings {
            groups.entry((finding.cause, finding.check.as_ref().map(CheckId::to_string))).or_default().push(finding);
        }
        for ((cause, _), findings) in &groups {
            for finding in findings.iter().take(MAX_SIMILAR_FINDINGS) {
                lines
                    .extend([format!("FAIL {cause}: {}", finding.observed), format!("     {}", finding.fix.to_line())]);
            }
            let rest = findings.len().saturating_sub(MAX_SIMILAR_FINDINGS);
            lines.extend((rest > 0).then(|| format!("FAIL {cause}: {rest} more of this kind; see --output json")));
        }
        for warning in &self.warnings {
            lines.extend([format!("WARN {}", warning.observed), format!("     {}", warning.fix.to_line())]);
        }
        if self.findings.is_empty() {
            lines.push("Nothing was found that threatens the cluster.".to_owned());
        }
        let cordoned: Vec<&str> = self.nodes.iter().filter(|row| row.is_cordoned).map(|row| &*row.name).collect();
        if !cordoned.is_empty() {
            let names = limit_text(&cordoned.join(", "));
            lines.push(format!("Note: cordoned nodes, which take no new pods: {} ({names})", cordoned.len()));
        }
        if self.nodes.iter().any(|row| row.state == NodeState::Ready && row.failing_checks.is_none()) {
            let note = "A machine with ? under CHECKS has not reported them, as kubeboot 0.1.0 never does. Ask it: \
                        kubeboot --node ADDRESS status";
            lines.push(note.to_owned());
        }
        let mut text = render_table(head, self.nodes.iter().map(MachineRow::format_cells));
        text.extend(lines.iter().map(|line| replace_control_characters(line) + "\n"));
        text
    }

    /// Formats the verdict for Prometheus. The number of series does not grow with the cluster.
    pub fn format_metrics(&self, now: UnixSeconds) -> String {
        let mut metrics = Metrics::default();
        metrics.add("cluster_status_timestamp_seconds", "When the cluster's values were gathered.", Some(now));
        let causes = Cause::ALL.map(|it| (it.to_string(), self.findings.iter().filter(|of| of.cause == it).count()));
        let series = causes.iter().map(|(cause, count)| ([("cause", cause.as_str())], *count as u64));
        metrics.add_series("cluster_findings", "How many findings kubeboot status --cluster has.", series);
        let states = [NodeState::Ready, NodeState::NotReady, NodeState::NoNode, NodeState::Unknown]
            .map(|it| (it.to_string(), self.nodes.iter().filter(|row| row.state == it).count()));
        let series = states.iter().map(|(state, count)| ([("state", state.as_str())], *count as u64));
        metrics.add_series("cluster_machines", "How many machines are in a state.", series);
        metrics.add(
            "cluster_warnings",
            "How many warnings kubeboot status --cluster has.",
            Some(self.warnings.len() as u64),
        );
        metrics.into_text()
    }
}
