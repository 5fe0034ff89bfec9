//! What admins are told about a cluster's upgrade.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use base::certificates::UnixSeconds;
use base::console_text::limit_text;
use base::console_text::table::render_table;
use base::release::{ReleaseVersion, TargetVersion};
use model::cluster_records::objects::format_time;
use serde::{Deserialize, Serialize};

use crate::rollout::advice::format_override_command;
use crate::rollout::facts::RolloutFacts;
use crate::rollout::object::UpgradeObject;
use crate::rollout::order::{NodeStanding, RolloutKind};
use crate::rollout::report::{ClusterNode, StepProgress};
use crate::rollout::scheduler::RolloutRules;
use crate::rollout::{NodeFailure, Rollout, RolloutPhase, UpgradeEvent, UpgradeState};

/// The answer to `kubeboot upgrade status`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct ClusterUpgradeView {
    /// Whether a control plane has answered. Only those accept commands.
    pub is_from_control_plane: bool,
    /// Whether nodes act, or will do so without an admin.
    pub is_running: bool,
    pub summary: Vec<String>,
    pub waits_for: Option<String>,
    pub failure: Option<NodeFailure>,
    /// The ways on after the failure, as a sentence. An older node names none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fix: Option<String>,
    pub nodes: Vec<NodeView>,
    pub config: BTreeMap<String, String>,
    pub history: Vec<UpgradeEvent>,
    pub overrides: Vec<UpgradeEvent>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct NodeView {
    pub name: String,
    pub address: Option<IpAddr>,
    pub is_control_plane: bool,
    /// None if the node has not reported, or if the node that answers is older than 0.2.0.
    pub kubeboot: Option<String>,
    pub release: Option<ReleaseVersion>,
    pub os_image: Option<TargetVersion>,
    pub holds_lease: bool,
    pub progress: String,
}

impl ClusterUpgradeView {
    pub fn new(object: &UpgradeObject, nodes: &[ClusterNode], own_name: &str, now: UnixSeconds) -> Self {
        let (state, config) = (&object.state, object.parse_config());
        let own = nodes.iter().find(|node| node.name == own_name);
        let running = own.and_then(|node| node.report.as_ref()).map(|it| (it.version, it.os_image.version()));
        ClusterUpgradeView {
            summary: [summarize_upgrade(object, running), state.describe_nodes_behind(nodes)].concat(),
            // An invalid value may be a URL with a password.
            config: config.map(|_| object.data.clone()).unwrap_or_default(),
            ..Self::of_kind(RolloutKind::Release, RolloutFacts { object, nodes, now }, own_name, describe_node)
        }
    }

    /// Returns what the views of all kinds have, without a summary.
    pub(super) fn of_kind(
        kind: RolloutKind,
        facts: RolloutFacts<'_>,
        own_name: &str,
        describe: fn(&UpgradeState, &ClusterNode) -> NodeView,
    ) -> Self {
        let (state, nodes, next) = (&facts.object.state, facts.nodes, facts.find_next_nodes(kind));
        ClusterUpgradeView {
            is_from_control_plane: nodes.iter().any(|node| node.name == own_name && node.is_control_plane),
            is_running: state.is_running(kind) || next.as_ref().is_ok_and(|next| !next.is_empty()),
            summary: Vec::new(),
            waits_for: next.err().map(|reason| reason.describe(nodes)),
            failure: state.find_failure(kind).cloned(),
            fix: facts.advise_on_failure(kind).map(|fix| fix.to_string()),
            nodes: nodes.iter().map(|node| describe(state, node)).collect(),
            config: BTreeMap::new(),
            history: state.history.clone(),
            overrides: state.overrides.clone(),
        }
    }

    /// Formats the summary and the nodes.
    pub fn render(&self) -> String {
        let rows = self.nodes.iter().map(NodeView::format_row);
        let mut text = render_table(["NODE", "ROLE", "RELEASE", "OS", "PROGRESS"], rows);
        text.extend(self.summary.iter().map(|line| format!("{line}\n")));
        text.extend(self.waits_for.iter().map(|reason| format!("No further node begins, because {reason}\n")));
        text
    }

    /// Formats the settings and the records.
    pub fn render_records(&self) -> String {
        let list = |events: &[UpgradeEvent]| events.iter().map(|event| format!("  {event}\n")).collect::<String>();
        let settings = self.config.iter().map(|(key, value)| format!("  {key}={value}\n")).collect();
        let sections = [("HISTORY", list(&self.history)), ("OVERRIDES", list(&self.overrides)), ("SETTINGS", settings)];
        sections.iter().filter(|(_, text)| !text.is_empty()).map(|(title, text)| format!("{title}\n{text}\n")).collect()
    }
}

impl NodeView {
    fn format_row(&self) -> [String; 5] {
        let role = if self.is_control_plane { "control-plane" } else { "worker" };
        let [release, os_image] = [self.release.map(TargetVersion::Release), self.os_image]
            .map(|version| version.map_or("?".to_owned(), String::from));
        [self.name.clone(), role.to_owned(), release, os_image, self.progress.clone()]
    }
}

impl fmt::Display for UpgradeEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", format_time(self.time), self.text)
    }
}

impl NodeStanding {
    pub(super) fn describe(&self) -> String {
        match self {
            Self::Done => "done".to_owned(),
            Self::AwaitsFinish => "waits for the finish".to_owned(),
            Self::Due(step) => format!("{step} is due"),
            Self::PassedOver(reason) => format!("passed over: {reason}"),
        }
    }
}

pub(super) fn describe_node(state: &UpgradeState, node: &ClusterNode) -> NodeView {
    let lease = state.leases.get(&node.name);
    let progress = match (lease, &state.rollout) {
        (Some(lease), _) => match node.find_progress(lease.number) {
            _ if !node.is_ready => {
                format!("{}: not Ready. If it never returns: {}", lease.step, format_override_command(&node.name))
            }
            Some(StepProgress::Working(activity)) => format!("{}: {activity}", lease.step),
            _ => format!("{}: holds the upgrade lease", lease.step),
        },
        (None, Some(rollout)) if rollout.failure.as_ref().is_some_and(|it| it.node == node.name) => "failed".to_owned(),
        (None, Some(rollout)) => match rollout.find_standing(node) {
            NodeStanding::AwaitsFinish if !node.is_ready => "not Ready".to_owned(),
            standing => standing.describe(),
        },
        (None, None) => "-".to_owned(),
    };
    NodeView {
        name: node.name.clone(),
        address: node.address,
        is_control_plane: node.is_control_plane,
        kubeboot: node.report.as_ref().map(|report| limit_text(report.name_kubeboot_version())),
        release: node.report.as_ref().map(|report| report.version),
        os_image: node.report.as_ref().map(|report| report.os_image.version()),
        holds_lease: lease.is_some(),
        progress: limit_text(&progress),
    }
}

/// Returns the sentences for `kubeboot status`. `running` are the release and the OS image of the machine that speaks.
pub fn summarize_upgrade(object: &UpgradeObject, running: Option<(ReleaseVersion, TargetVersion)>) -> Vec<String> {
    let state = &object.state;
    let is_newer = |version: &&TargetVersion| {
        running.is_some_and(|(release, os_image)| version.as_release().map_or(**version > os_image, |it| it > release))
    };
    let offer = |version| format!("A newer version is available: kubeboot upgrade {version} --cluster");
    let mut lines: Vec<_> = state.rollout.iter().map(|rollout| describe_rollout(rollout, object)).collect();
    lines.extend(state.advise_on_stopped_upgrade().map(|fix| fix.to_line()));
    lines.extend(state.describe_budgets());
    if let Ok(config) = object.parse_config() {
        lines.extend(config.list_holds().map(|hold| format!("Hold: {}", hold.describe(&[]))));
    }
    lines.extend(super::settings::view::describe_trouble(state));
    lines.extend(super::replacement::view::describe_replacement(state, &[]));
    lines.extend(state.available.iter().filter(is_newer).map(offer));
    lines.extend(state.channel_problem.clone());
    if let Ok(config) = object.parse_config() {
        lines.extend([config.describe_unfollowed(), config.describe_pause()].into_iter().flatten().map(str::to_owned));
    }
    lines
}

fn describe_rollout(rollout: &Rollout, object: &UpgradeObject) -> String {
    let version = rollout.version();
    let subject = if rollout.phase == RolloutPhase::RollingBack { "The rollback from" } else { "The upgrade to" };
    let state = match (&rollout.failure, rollout.previous_minor) {
        (Some(NodeFailure { node, reason }), _) => format!("has stopped at {node}: {reason}"),
        _ if object.state.find_running_rollout().is_some() => "is under way.".to_owned(),
        (None, Some(previous)) if rollout.phase == RolloutPhase::Emulating => {
            let time = object.parse_config().ok().and_then(|config| rollout.find_finish_time(&config));
            format!(
                "is not finished{}: the cluster behaves as {}. Next: {}",
                time.map(|time| format!(", and finishes by itself after {}", format_time(time))).unwrap_or_default(),
                previous.format_minor(),
                model::upgrade::rules::UNFINISHED_MINOR_FIX
            )
        }
        (None, _) => "has ended.".to_owned(),
    };
    let snapshot =
        rollout.snapshot_node.as_ref().map(|node| format!(" The snapshot from before its finish is on {node}."));
    format!("{subject} {version} {state}{}", snapshot.unwrap_or_default())
}
