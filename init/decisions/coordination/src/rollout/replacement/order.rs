//! Which nodes have a step of a replacement ahead, and what their answers mean.

use base::certificates::UnixSeconds;
use base::fix::Problem;
use model::key_ring::KeyStage;

use crate::rollout::advice::advise_to_upgrade;
use crate::rollout::order::{NodeStanding, NodeStep, RolloutKind};
use crate::rollout::replacement::{KeyRollout, KeysReport};
use crate::rollout::report::ClusterNode;
use crate::rollout::scheduler::{
    DueNode, RolloutRules, Success, check_control_plane_works, list_control_planes_first, name_passed_over,
};
use crate::rollout::waits::WaitReason;
use crate::rollout::{NodeFailure, UpgradeLease, UpgradeState};

impl ClusterNode {
    pub fn find_keys_report(&self) -> Option<KeysReport> {
        self.report.as_ref()?.keys
    }
}

impl RolloutRules for KeyRollout {
    fn failure(&self) -> Option<&NodeFailure> {
        self.failure.as_ref()
    }

    fn failure_mut(&mut self) -> &mut Option<NodeFailure> {
        &mut self.failure
    }

    fn is_overridden(&self, name: &str) -> bool {
        self.overridden.contains_key(name)
    }

    /// No control plane is passed over before the end: it could not talk to the others afterwards.
    fn find_standing(&self, node: &ClusterNode) -> NodeStanding {
        let has_keys = self.find_lag(node).is_none();
        NodeStanding::PassedOver(match (node.find_keys_report(), self.overridden.get(&node.name)) {
            _ if has_keys && !self.concerns(node) => return NodeStanding::Done,
            (Some(report), _) if has_keys && report.is_settled => return NodeStanding::Done,
            _ if node.is_control_plane && !self.has_ended() => return NodeStanding::Due(NodeStep::ChangeKeys),
            (_, Some(reason)) => reason.clone(),
            (None, _) if node.report.is_some() => Problem::new("its release is too old", advise_to_upgrade()).into(),
            (None, _) => "its agent has not reported its keys".to_owned(),
            _ if !node.is_ready => "it is not Ready".to_owned(),
            _ => return NodeStanding::Due(NodeStep::ChangeKeys),
        })
    }

    /// The Secrets come last.
    fn list_due_nodes<'a>(&self, nodes: &'a [ClusterNode]) -> Vec<DueNode<'a>> {
        let mut due = list_control_planes_first(self, nodes);
        if due.is_empty() && self.needs_rewrite {
            let writer =
                nodes.iter().filter(|node| node.is_control_plane).min_by_key(|node| (!node.is_ready, &node.name));
            due.extend(writer.map(|node| (node, NodeStep::RewriteSecrets)));
        }
        due
    }

    /// A node that still accepts stolen keys can't wait, nor can one that lacks keys which the cluster requires. A control
    /// plane would hold up the next replacement.
    fn needs_window(&self, node: &ClusterNode) -> bool {
        self.has_ended()
            && !self.replacement.is_after_theft
            && !node.is_control_plane
            && self.find_lag(node).is_none_or(|lag| !lag.lacks_keys)
    }

    fn is_proven(&self, _worker: &ClusterNode) -> bool {
        self.has_canary_passed
    }

    fn check_next(&self, _state: &UpgradeState, (next, _): DueNode<'_>) -> Result<(), WaitReason> {
        match &next.report {
            None => Err(WaitReason::ControlPlaneAway(next.name.clone())),
            Some(report) if report.keys.is_none() => Err(WaitReason::TooOldForKeys(next.name.clone())),
            Some(_) => Ok(()),
        }
    }

    /// A node that is down already costs nothing more.
    fn check_control_plane(&self, node: &ClusterNode, (next, _): DueNode<'_>) -> Result<(), WaitReason> {
        if next.is_ready { check_control_plane_works(node) } else { Ok(()) }
    }

    /// A node that has not reported may begin at this moment, and a control plane's lease is never withheld.
    fn explain_outdated_lease(&self, lease: &UpgradeLease, has_reported: bool) -> Option<&'static str> {
        (has_reported && lease.number < self.number).then_some("the replacement is undone")
    }

    fn take_success(&mut self, lease: &UpgradeLease, node: &ClusterNode) -> Success {
        if self.find_standing(node) != NodeStanding::Done {
            return Success::Contradicted("has other keys");
        }
        self.needs_rewrite &= lease.step != NodeStep::RewriteSecrets;
        self.has_canary_passed |= !node.is_control_plane;
        Success::Confirmed
    }
}

/// Goes on to the next stage once every node has reached this one.
pub(in crate::rollout) fn record_end_of_stage(state: &mut UpgradeState, nodes: &[ClusterNode], now: UnixSeconds) {
    let Some(rollout) = state.keys.as_ref().filter(|it| !it.is_idle && it.failure.is_none()) else { return };
    // A restore may have hidden that from the undo, and that machine can't read what the old keys write.
    let is_too_late = rollout.is_undoing && rollout.has_control_plane_dropped(nodes);
    if state.has_lease(RolloutKind::Keys)
        || !(is_too_late || rollout.list_due_nodes(nodes).is_empty())
        || !nodes.iter().any(|it| it.is_control_plane)
    {
        return;
    }
    let (text, next) = match rollout.target {
        _ if is_too_late => ("a control plane has dropped the old keys, so all use the new ones", Some(KeyStage::Use)),
        KeyStage::Trust if rollout.is_undoing => ("the nodes use the old keys again", Some(KeyStage::Old)),
        KeyStage::Trust => ("the nodes trust the new keys", Some(KeyStage::Use)),
        KeyStage::Use => ("the nodes use the new keys, and wait for the finish", None),
        KeyStage::Drop => ("the old keys are dropped", None),
        KeyStage::Old => ("the replacement is undone", None),
    };
    let number = state.record_event(now, &format!("{text}{}", name_passed_over(rollout, nodes)));
    let Some(rollout) = &mut state.keys else { return };
    rollout.trusted_since.get_or_insert(now);
    rollout.is_undoing &= !is_too_late;
    match next {
        Some(target) => rollout.aim_at(target, number),
        None => rollout.is_idle = true,
    }
}
