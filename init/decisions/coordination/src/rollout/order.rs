//! What each node has left to do in the rollout of a release, and what else must hold before it begins.

use std::fmt;

use base::console_text::limit_text;
use base::fix::Problem;
use base::release::TargetVersion;
use base::release::compatibility::{StagingContext, find_staging_errors};
use model::preflight::format_size;
use model::slots::minor::MinorStep;
use model::upgrade::rules::{Refusal, name_rule, refuse};
use serde::{Deserialize, Serialize};

use crate::rollout::files::RolloutFile;
use crate::rollout::report::{ClusterNode, NodeReport};
use crate::rollout::scheduler::{DueNode, RolloutRules, Round, Success, check_control_plane_works};
use crate::rollout::waits::WaitReason;
use crate::rollout::{NodeFailure, Rollout, RolloutPhase, UpgradeLease, UpgradeState};

/// Why a node is passed over until its first report.
pub const NO_REPORT: &str = "its agent has not reported a release";

/// What a node does with one lease. All control planes take one step before any takes the next.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum NodeStep {
    Install,
    /// A control plane stops behaving as the previous minor version.
    Finish,
    /// A control plane gets the kubelet and kube-proxy of its release.
    UpgradeKubelet,
    RollBack,
    /// The node takes a revision of the cluster's settings.
    Configure,
    /// The node goes to the stage of a replacement of keys.
    ChangeKeys,
    /// A control plane writes every Secret anew, with the key that is in use.
    RewriteSecrets,
}

/// What a rollout changes. Only one kind holds leases at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RolloutKind {
    Release,
    Settings,
    Keys,
}

impl RolloutKind {
    pub const ALL: [RolloutKind; 3] = [RolloutKind::Release, RolloutKind::Settings, RolloutKind::Keys];
}

impl NodeStep {
    pub fn kind(self) -> RolloutKind {
        match self {
            NodeStep::Install | NodeStep::Finish | NodeStep::UpgradeKubelet | NodeStep::RollBack => {
                RolloutKind::Release
            }
            NodeStep::Configure => RolloutKind::Settings,
            NodeStep::ChangeKeys | NodeStep::RewriteSecrets => RolloutKind::Keys,
        }
    }
}

impl fmt::Display for NodeStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// Where a node stands in the rollout's phase.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NodeStanding {
    Done,
    AwaitsFinish,
    Due(NodeStep),
    /// The rollout goes on without the node, and returns to it when the reason is gone.
    PassedOver(String),
}

impl NodeStanding {
    pub(super) fn due_step(&self) -> Option<NodeStep> {
        match self {
            NodeStanding::Due(step) => Some(*step),
            NodeStanding::Done | NodeStanding::AwaitsFinish | NodeStanding::PassedOver(_) => None,
        }
    }
}

impl Rollout {
    /// Whether a control plane that is left out could not catch up later, because the others change the data's format.
    pub fn needs_every_control_plane(&self) -> bool {
        match self.phase {
            RolloutPhase::Emulating => true,
            RolloutPhase::Upgrading => self.previous_minor.is_some() && self.idle_since.is_none(),
            RolloutPhase::RollingBack => false,
        }
    }

    /// Returns a node's next step, whether or not it can take it now.
    pub(super) fn find_step(&self, report: &NodeReport) -> Option<NodeStep> {
        if self.phase == RolloutPhase::RollingBack {
            return report.installed.iter().any(|digest| self.has_file(*digest)).then_some(NodeStep::RollBack);
        }
        let TargetVersion::Release(version) = self.version() else {
            return (report.os_image.version() < self.version()).then_some(NodeStep::Install);
        };
        let Some(file) = self.find_file(&report.os_image.info) else {
            let is_behind = report.effective_version < version || report.minor_step != MinorStep::Complete;
            return is_behind.then_some(NodeStep::Install);
        };
        // Catching up never undoes what an admin has installed since.
        let may_replace = report.version <= version || (self.options.force && self.idle_since.is_none());
        match report.minor_step {
            MinorStep::Emulated if report.effective_version != report.version => Some(NodeStep::Finish),
            // A factory release that is only a last resort emulates too, and needs a slot to finish in.
            _ if report.effective_version != report.version => Some(NodeStep::Install),
            _ if report.digest != file.digest && may_replace => Some(NodeStep::Install),
            MinorStep::Emulated => Some(NodeStep::Finish),
            MinorStep::Finished => Some(NodeStep::UpgradeKubelet),
            MinorStep::Complete => None,
        }
    }

    /// Returns a rule by which the node would refuse its file.
    pub(super) fn find_obstacle(&self, report: &NodeReport) -> Option<Refusal> {
        let Some(RolloutFile { manifest, length, .. }) = self.find_file(&report.os_image.info) else {
            return Some(self.refuse_without_file(&report.os_image.info));
        };
        let (now, os_level) = (manifest.created.min(manifest.expires), report.os_image.info.level);
        let context = StagingContext { now, os_level, running: report.effective_version, lowest_allowed: None };
        let errors = find_staging_errors(manifest, &context);
        let broken = errors.iter().find_map(|error| name_rule(manifest, error));
        broken.or_else(|| self.check_next_etcd(report)).or_else(|| {
            let reason =
                Problem::new(format!("/var can't spare {}", format_size(*length)), "enlarge the disk, or delete pods");
            (report.spare_bytes < *length).then(|| refuse("disk-space", reason))
        })
    }

    /// Finds the nodes that would refuse a later etcd than that of 0dd3f56 only when their turn has come.
    fn check_next_etcd(&self, report: &NodeReport) -> Option<Refusal> {
        let manifest = &self.file.manifest;
        let is_next_minor = manifest.os_image.is_none() && report.effective_version.minor < manifest.version.minor;
        let fix = if !is_next_minor || manifest.etcd_minor() <= Some((3, 6)) {
            return None;
        } else if !report.takes_next_etcd {
            format!("give it a newer release of {} first", report.effective_version.format_minor())
        } else if report.is_control_plane && !report.os_image.info.holds_etcd_back() {
            "upgrade its OS image first".to_owned()
        } else {
            return None;
        };
        Some(refuse("etcd-minor", Problem::new("the machine can't take etcd's next minor version", fix)))
    }
}

impl RolloutRules for Rollout {
    fn failure(&self) -> Option<&NodeFailure> {
        self.failure.as_ref()
    }

    fn failure_mut(&mut self) -> &mut Option<NodeFailure> {
        &mut self.failure
    }

    fn is_overridden(&self, name: &str) -> bool {
        self.overridden.contains_key(name)
    }

    fn find_standing(&self, node: &ClusterNode) -> NodeStanding {
        let Some(report) = &node.report else {
            let newer = node.newer_report.as_ref().map(|newer| newer.reason.to_string());
            return NodeStanding::PassedOver(newer.unwrap_or_else(|| NO_REPORT.to_owned()));
        };
        let Some(step) = self.find_step(report) else { return NodeStanding::Done };
        let (is_worker, installs) = (!node.is_control_plane, step == NodeStep::Install);
        if self.phase == RolloutPhase::Emulating && (is_worker || !installs) {
            return NodeStanding::AwaitsFinish;
        }
        let misfit = self.find_misfit(report);
        // A machine that joins or returns after the file has expired must not stop later upgrades by its failure.
        let expires = self.find_file(&report.os_image.info).unwrap_or(&self.file).manifest.expires;
        let is_late = (is_worker || self.idle_since.is_some()) && node.heartbeat.is_some_and(|now| now > expires);
        let expiry = is_late
            .then(|| refuse("expiry", Problem::new(format!("the file expired at {expires}"), "roll out a newer one")));
        let obstacle =
            misfit.or(expiry).or_else(|| self.find_obstacle(report).filter(|_| is_worker)).filter(|_| installs);
        match self.overridden.get(&node.name).cloned().or(obstacle.map(|refusal| refusal.to_string())) {
            Some(reason) => NodeStanding::PassedOver(reason),
            None if is_worker && !node.is_ready => NodeStanding::PassedOver("it is not Ready".to_owned()),
            None => NodeStanding::Due(step),
        }
    }

    /// Control planes come first, and in a rollback last.
    fn list_due_nodes<'a>(&self, nodes: &'a [ClusterNode]) -> Vec<DueNode<'a>> {
        let mut due: Vec<_> =
            nodes.iter().filter_map(|node| Some((node, self.find_standing(node).due_step()?))).collect();
        due.sort_by_key(|(node, step)| {
            let goes_back = *step == NodeStep::RollBack;
            // Nothing else moves while a control plane is not Ready, and the release may be the cause.
            (node.is_ready || !goes_back, node.is_control_plane == goes_back, *step, &node.name)
        });
        due
    }

    fn needs_window(&self, _node: &ClusterNode) -> bool {
        self.is_unattended
    }

    fn is_proven(&self, _worker: &ClusterNode) -> bool {
        self.has_canary_passed
    }

    /// A rollback may be the cure. And the add-ons follow a revision that corrects the pool only after the finish.
    fn check_next(&self, state: &UpgradeState, (_, step): DueNode<'_>) -> Result<(), WaitReason> {
        let problem = state.metallb_problem.as_ref().filter(|_| step == NodeStep::Install);
        problem.map_or(Ok(()), |problem| Err(WaitReason::MetalLb(problem.clone())))
    }

    fn check_control_plane(&self, node: &ClusterNode, (next, step): DueNode<'_>) -> Result<(), WaitReason> {
        if self.overridden.contains_key(&node.name) {
            // It would come back with an API server that is older than the cluster's data or kubelets.
            let is_behind =
                node.report.as_ref().is_none_or(|it| it.effective_version.minor < self.file.manifest.version.minor);
            if is_behind && self.phase == RolloutPhase::Upgrading && !self.is_os_image() {
                return Err(WaitReason::ControlPlaneBehind(node.name.clone()));
            }
            if !next.is_control_plane {
                return Ok(());
            }
        }
        // A rollback may be what the node needs to become Ready.
        if node == next && step == NodeStep::RollBack { Ok(()) } else { check_control_plane_works(node) }
    }

    fn select_nodes<'a>(
        &self,
        mut due: Vec<DueNode<'a>>,
        count: usize,
        round: Round<'_, 'a>,
    ) -> Result<Vec<DueNode<'a>>, WaitReason> {
        let Round { state, config, nodes, now } = round;
        let installs = due.first().is_some_and(|(_, step)| *step == NodeStep::Install);
        self.limit_untried_files(&mut due, state, nodes);
        due.truncate(count);
        let is_needed = |file: &&RolloutFile| {
            due.iter().any(|(node, _)| self.find_node_file(node).is_some_and(|own| own.digest == file.digest))
        };
        if installs && self.list_files().filter(is_needed).any(|file| file.list_sources(nodes).is_empty()) {
            return Err(WaitReason::NoSource);
        }
        let find_wait = |next: &DueNode<'_>| state.find_disruption_wait(config, *next, nodes, now);
        if let Some(reason) = due.first().and_then(find_wait) {
            return Err(reason);
        }
        due.retain(|next| find_wait(next).is_none());
        Ok(due)
    }

    fn take_success(&mut self, lease: &UpgradeLease, node: &ClusterNode) -> Success {
        if node.report.as_ref().is_none_or(|report| self.find_step(report) == Some(lease.step)) {
            return Success::Contradicted("has not changed");
        }
        self.has_canary_passed |= !node.is_control_plane;
        Success::Confirmed
    }
}

impl UpgradeState {
    /// Keeps the verdict of a node that has failed by its file's own fault.
    pub(super) fn condemn_file_of(&mut self, node: &ClusterNode, reason: &str) {
        let Some(rollout) = &self.rollout else { return };
        let digest = rollout.find_node_file(node).unwrap_or(&rollout.file).digest;
        self.verdicts.entry(digest).or_insert_with(|| limit_text(&format!("on {}: {reason}", node.name)));
    }
}
