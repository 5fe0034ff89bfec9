//! Lets a machine from an old image catch up with the cluster's release and with its OS image.
//!
//! Such a machine has an old kubeboot, which takes a lease for [`UpgradeState::rollout`] and knows no other. So the
//! rollout that a node needs changes places with that one, while no node holds a lease.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use crate::cluster_upgrade::commands::CommandRefusal;
use crate::cluster_upgrade::order::{NodeStanding, NodeStep, WaitReason};
use crate::cluster_upgrade::report::ClusterNode;
use crate::cluster_upgrade::{NodeFailure, Rollout, RolloutPhase, UpgradeState};
use crate::console_text::limit_text;
use crate::release::manifest::Digest;

/// The status names this many nodes for each rollout.
const MAX_NAMED: usize = 5;

impl Rollout {
    /// Whether it has reached its end, and was not rolled back.
    pub(super) fn is_complete(&self) -> bool {
        self.phase == RolloutPhase::Upgrading && self.idle_since.is_some()
    }

    /// Returns none for a release. A rollout replaces only those of its own platform.
    fn find_platform(&self) -> Option<&str> {
        self.manifest.os_image.as_ref().map(|image| image.platform.as_str())
    }

    /// Whether nodes are due, and all of them can take their step.
    fn can_catch_up(&self, nodes: &[ClusterNode]) -> bool {
        let has_source = !self.list_sources(nodes).is_empty();
        let can_take = |(node, step): &(&ClusterNode, NodeStep)| {
            node.report.as_ref().is_some_and(|report| match step {
                NodeStep::Install => {
                    let is_later = self.manifest.os_image.is_none() && report.version > self.manifest.version;
                    has_source && !is_later && self.find_obstacle(report).is_none()
                }
                // The finish of another release's minor upgrade is not for this rollout to order.
                NodeStep::Finish | NodeStep::UpgradeKubelet => report.digest == self.digest,
                NodeStep::RollBack | NodeStep::Configure | NodeStep::ChangeKeys | NodeStep::RewriteSecrets => true,
            })
        };
        let due = self.list_due_nodes(nodes);
        !due.is_empty() && due.iter().all(can_take)
    }

    /// Says why a node lacks this rollout's file.
    fn explain_lag(&self, node: &ClusterNode, has_source: bool) -> Option<String> {
        let report = node.report.as_ref()?;
        let is_meant = self.find_platform().is_none_or(|platform| platform == report.os_image.info.platform);
        let reason = match self.find_standing(node) {
            NodeStanding::PassedOver(reason) => reason,
            NodeStanding::Due(_) if !has_source => WaitReason::NoSource.to_string(),
            NodeStanding::Due(_) => self.find_obstacle(report).map_or("it is due".to_owned(), |it| it.to_string()),
            NodeStanding::Done | NodeStanding::AwaitsFinish => return None,
        };
        is_meant.then(|| limit_text(&format!("{} has not reached {}: {reason}", self.version(), node.name)))
    }
}

impl UpgradeState {
    pub fn list_rollouts(&self) -> impl Iterator<Item = &Rollout> {
        self.rollout.iter().chain(&self.other_rollouts)
    }

    fn find_latest_rollout(&self) -> Option<&Rollout> {
        self.list_rollouts().max_by_key(|rollout| rollout.number)
    }

    /// Lists the latest complete rollout of a release, and then that of an OS image for each platform.
    ///
    /// The release goes first, because it says which images it runs on, and it runs on the cluster's. Whether a node's
    /// old release runs on a new image, no report tells.
    fn list_targets(&self) -> Vec<&Rollout> {
        let is_good = |it: &&Rollout| it.is_complete() && !self.verdicts.contains_key(&it.digest);
        let mut targets: Vec<&Rollout> = self.list_rollouts().filter(is_good).collect();
        targets.sort_by_key(|rollout| Reverse(rollout.number));
        let mut latest = BTreeMap::new();
        for rollout in targets {
            latest.entry(rollout.find_platform()).or_insert(rollout);
        }
        latest.into_values().collect()
    }

    /// Lists the files that a control plane keeps for other nodes, even if it does not run them.
    pub fn list_needed_files(&self) -> BTreeSet<Digest> {
        // The next upgrade may begin right after this one has ended.
        let running = self.find_running_rollout().filter(|rollout| rollout.phase != RolloutPhase::RollingBack);
        self.list_targets().into_iter().chain(running).map(|rollout| rollout.digest).collect()
    }

    /// Makes room for the rollout of this file. What it replaces is kept too, for the case that it is rolled back.
    pub(super) fn set_rollouts_aside(&mut self, next: Digest) {
        // An older release has restored etcd, and has left the others.
        if self.rollout.is_none() {
            self.other_rollouts.clear();
        }
        self.other_rollouts.extend(self.rollout.take());
        self.other_rollouts.retain(|rollout| rollout.digest != next);
        let needed = self.list_needed_files();
        self.other_rollouts.retain(|rollout| rollout.is_complete() && needed.contains(&rollout.digest));
        for rollout in &mut self.other_rollouts {
            if let Some(NodeFailure { node, reason }) = rollout.failure.take() {
                rollout.overridden.insert(node, format!("it has failed: {reason}"));
            }
        }
    }

    /// Turns to the rollout that nodes need next, or else to the latest. Returns whether that is another one.
    pub(super) fn switch_rollout(&mut self, nodes: &[ClusterNode]) -> bool {
        let has_ended =
            |it: &Rollout| it.idle_since.is_some() && it.failure.is_none() && it.phase != RolloutPhase::Emulating;
        if self.other_rollouts.is_empty() || !self.leases.is_empty() || !self.rollout.as_ref().is_some_and(has_ended) {
            return false;
        }
        let latest = self.find_latest_rollout();
        let rollback = latest.filter(|rollout| rollout.phase == RolloutPhase::RollingBack);
        let next = rollback.into_iter().chain(self.list_targets()).find(|rollout| rollout.can_catch_up(nodes));
        let number = next.or(latest).map(|rollout| rollout.number);
        number.is_some_and(|number| self.swap_rollouts(number))
    }

    fn swap_rollouts(&mut self, number: u64) -> bool {
        let other = self.other_rollouts.iter_mut().find(|rollout| rollout.number == number);
        let Some((present, other)) = self.rollout.as_mut().zip(other) else { return false };
        std::mem::swap(present, other);
        true
    }

    /// An admin's rollback means the latest upgrade, whichever one nodes catch up with.
    pub(super) fn return_to_latest_rollout(&mut self) -> Result<(), CommandRefusal> {
        let latest = self.find_latest_rollout().map_or(0, |rollout| rollout.number);
        let Some(present) = self.rollout.as_ref().filter(|rollout| rollout.number != latest) else { return Ok(()) };
        let holder = self.leases.keys().next().filter(|_| self.has_release_lease());
        if let Some(node) = holder.or(present.failure.as_ref().map(|failure| &failure.node)) {
            return Err(CommandRefusal::CatchingUp { node: node.clone(), version: present.version() });
        }
        self.swap_rollouts(latest);
        Ok(())
    }

    /// Names the nodes that lack a file other than the one whose progress the status shows.
    pub(super) fn describe_nodes_behind(&self, nodes: &[ClusterNode]) -> Vec<String> {
        let Some(present) = &self.rollout else { return Vec::new() };
        let is_replaced =
            |it: &Rollout| it.find_platform() == present.find_platform() && present.phase != RolloutPhase::RollingBack;
        let mut lines = Vec::new();
        for rollout in self.list_targets().into_iter().filter(|rollout| !is_replaced(rollout)) {
            let has_source = !rollout.list_sources(nodes).is_empty();
            lines.extend(nodes.iter().filter_map(|node| rollout.explain_lag(node, has_source)).take(MAX_NAMED));
        }
        lines
    }
}
