//! Lets a machine from an old image catch up with the cluster's release and with its OS image.
//!
//! Such a machine has an old kubeboot, which takes a lease for [`UpgradeState::rollout`] and knows no other. So the
//! rollout that a node needs changes places with that one, while no node holds a lease.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use base::console_text::limit_text;
use base::release::manifest::Digest;

use crate::rollout::commands::CommandRefusal;
use crate::rollout::files::RolloutFile;
use crate::rollout::order::{NodeStanding, NodeStep};
use crate::rollout::report::ClusterNode;
use crate::rollout::scheduler::RolloutRules;
use crate::rollout::waits::WaitReason;
use crate::rollout::{NodeFailure, Rollout, RolloutPhase, UpgradeState};

/// The status names this many nodes for each rollout.
const MAX_NAMED: usize = 5;

impl Rollout {
    /// Whether it has reached its end, and was not rolled back.
    pub(super) fn is_complete(&self) -> bool {
        self.phase == RolloutPhase::Upgrading && self.idle_since.is_some()
    }

    /// Whether nodes are due, and all of them can take their step. They may get only the files in `targets`.
    fn can_catch_up(&self, nodes: &[ClusterNode], targets: &BTreeSet<Digest>) -> bool {
        let offered = self.list_files().filter(|it| targets.contains(&it.digest) && !it.list_sources(nodes).is_empty());
        let offered: Vec<_> = offered.map(|file| file.digest).collect();
        let can_take = |(node, step): &(&ClusterNode, NodeStep)| {
            node.report.as_ref().is_some_and(|report| match step {
                NodeStep::Install => {
                    let is_offered = self.find_node_file(node).is_some_and(|file| offered.contains(&file.digest));
                    let is_later = !self.is_os_image() && report.version > self.file.manifest.version;
                    is_offered && !is_later && self.find_obstacle(report).is_none()
                }
                // The finish of another release's minor upgrade is not for this rollout to order.
                NodeStep::Finish | NodeStep::UpgradeKubelet => self.has_file(report.digest),
                NodeStep::RollBack | NodeStep::Configure | NodeStep::ChangeKeys | NodeStep::RewriteSecrets => true,
            })
        };
        let due = self.list_due_nodes(nodes);
        !due.is_empty() && due.iter().all(can_take)
    }

    /// Says why a node lacks the rollout's version.
    fn explain_lag(&self, node: &ClusterNode, has_source: bool) -> Option<String> {
        let report = node.report.as_ref()?;
        let reason = match self.find_standing(node) {
            NodeStanding::PassedOver(reason) => reason,
            NodeStanding::Due(_) if !has_source => WaitReason::NoSource.describe(&[]),
            NodeStanding::Due(_) => self.find_obstacle(report).map_or("it is due".to_owned(), |it| it.to_string()),
            NodeStanding::Done | NodeStanding::AwaitsFinish => return None,
        };
        Some(limit_text(&format!("{} has not reached {}: {reason}", self.version(), node.name)))
    }
}

impl UpgradeState {
    pub fn list_rollouts(&self) -> impl Iterator<Item = &Rollout> {
        self.rollout.iter().chain(&self.other_rollouts)
    }

    pub(super) fn find_latest_rollout(&self) -> Option<&Rollout> {
        self.list_rollouts().max_by_key(|rollout| rollout.number)
    }

    /// Lists the latest good release of each architecture, and then the OS image of each platform, with their rollouts.
    ///
    /// The release goes first, because it says which images it runs on, and it runs on the cluster's. Whether a node's
    /// old release runs on a new image, no report tells.
    fn list_targets(&self) -> Vec<(&Rollout, &RolloutFile)> {
        let mut rollouts: Vec<&Rollout> = self.list_rollouts().filter(|rollout| rollout.is_complete()).collect();
        rollouts.sort_by_key(|rollout| (rollout.is_os_image(), Reverse(rollout.number)));
        let files = rollouts.into_iter().flat_map(|rollout| rollout.list_files().map(move |file| (rollout, file)));
        let mut seen = BTreeSet::new();
        files.filter(|(_, file)| !self.verdicts.contains_key(&file.digest) && seen.insert(file.target())).collect()
    }

    /// Lists the files that a control plane keeps for other nodes, even if it does not run them.
    pub fn list_needed_files(&self) -> BTreeSet<Digest> {
        // The present rollout may go on after a failure or a finish, and the next may begin right after it has ended.
        let present = self.rollout.iter().filter(|rollout| rollout.phase != RolloutPhase::RollingBack);
        let present = present.flat_map(Rollout::list_files).filter(|file| !self.verdicts.contains_key(&file.digest));
        let targets = self.list_targets().into_iter().map(|(_, file)| file);
        targets.chain(present).map(|file| file.digest).collect()
    }

    /// Makes room for the next rollout. What it replaces is kept too, for the case that it is rolled back.
    pub(super) fn set_rollouts_aside(&mut self, next: &Rollout) {
        // An older release has restored etcd, and has left the others.
        if self.rollout.is_none() {
            self.other_rollouts.clear();
        }
        self.other_rollouts.extend(self.rollout.take());
        self.other_rollouts.retain(|rollout| !next.list_files().any(|file| rollout.has_file(file.digest)));
        let needed = self.list_needed_files();
        self.other_rollouts.retain(|it| it.is_complete() && it.list_files().any(|file| needed.contains(&file.digest)));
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
        let (rollouts, files): (Vec<&Rollout>, BTreeSet<Digest>) =
            self.list_targets().into_iter().map(|(rollout, file)| (rollout, file.digest)).unzip();
        let next = rollback.into_iter().chain(rollouts).find(|rollout| rollout.can_catch_up(nodes, &files));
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
    pub(crate) fn describe_nodes_behind(&self, nodes: &[ClusterNode]) -> Vec<String> {
        let Some(present) = &self.rollout else { return Vec::new() };
        let is_replaced = |file: &RolloutFile| {
            present.phase != RolloutPhase::RollingBack && present.list_files().any(|own| own.target() == file.target())
        };
        let mut lines = Vec::new();
        for (rollout, file) in self.list_targets().into_iter().filter(|(_, file)| !is_replaced(file)) {
            let has_source = !file.list_sources(nodes).is_empty();
            let meant =
                nodes.iter().filter(|node| rollout.find_node_file(node).is_some_and(|it| it.digest == file.digest));
            lines.extend(meant.filter_map(|node| rollout.explain_lag(node, has_source)).take(MAX_NAMED));
        }
        // The present rollout names the nodes for which it has no file itself.
        let mut others = self.list_targets().into_iter().map(|(rollout, _)| rollout);
        if let Some(latest) = others.find(|rollout| rollout.is_os_image() != present.is_os_image()) {
            let left_out = nodes.iter().filter(|node| latest.find_node_file(node).is_none());
            lines.extend(left_out.filter_map(|node| latest.explain_lag(node, true)).take(MAX_NAMED));
        }
        lines
    }
}
