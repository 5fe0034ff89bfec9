//! The ways on after a rollout has stopped, or while it stands, without the commands that would be refused.

use base::fix::{Condition, Fix};

use crate::rollout::facts::RolloutFacts;
use crate::rollout::order::{NodeStanding, RolloutKind};
use crate::rollout::report::ClusterNode;
use crate::rollout::scheduler::RolloutRules;
use crate::rollout::settings::record::INTERRUPTED_TRIAL;
use crate::rollout::{NodeFailure, RolloutPhase, UpgradeState};

pub(crate) fn format_override_command(node: &str) -> String {
    format!("kubeboot upgrade override {node} --reason TEXT")
}

/// Returns the fix for a node whose release lacks something.
pub(super) fn advise_to_upgrade() -> Fix {
    Fix::command("kubeboot upgrade RELEASE --cluster")
}

/// Offers to remove a lost node, unless it is the only control plane.
pub(crate) fn offer_removal(name: &str, nodes: &[ClusterNode]) -> Option<Fix> {
    let removal = Fix::default().run_if(Condition::Lost(name.to_owned()), format!("kubeboot node remove {name}"));
    (!is_only_control_plane(name, nodes)).then_some(removal)
}

pub(crate) fn is_only_control_plane(name: &str, nodes: &[ClusterNode]) -> bool {
    nodes.iter().filter(|node| node.is_control_plane).map(|node| node.name.as_str()).eq([name])
}

/// Says why a control plane may not stop now: the holder may stop its own etcd at any moment.
pub fn refuse_stop_beside_holder(holder: &str) -> (String, Fix) {
    let fix = Fix::new("wait for that node after ")
        .run("kubeboot upgrade pause")
        .say(" (if it is down, see ")
        .run("kubeboot status --cluster")
        .say("), or add --force.");
    (format!("{holder} holds the cluster's upgrade lease"), fix)
}

pub(crate) fn advise_to_resume() -> Fix {
    Fix::new("remove the cause and run ").run("kubeboot upgrade resume")
}

impl NodeFailure {
    fn advise_to_go_on(&self) -> Fix {
        Fix::new("go on without the node: ").run(format_override_command(&self.node))
    }

    /// Returns the ways on for an upgrade that has stopped here.
    pub fn advise_on_upgrade(&self, may_resume: bool, may_roll_back: bool) -> Fix {
        let roll_back = may_roll_back.then(|| Fix::new("go back with ").run("kubeboot rollback --cluster"));
        let ways = [may_resume.then(advise_to_resume), Some("upgrade to another release".into()), roll_back];
        Fix::any_of(ways.into_iter().flatten().chain([self.advise_to_go_on()]))
    }

    /// Returns the ways on for a revision of the settings that has stopped here.
    pub fn advise_on_settings(&self, may_roll_back: bool) -> Fix {
        let roll_back = may_roll_back.then(|| Fix::new("go back with ").run("kubeboot settings rollback"));
        let correct = Some(Fix::new("apply a corrected text"));
        let resume = Some(Fix::new("try again with ").run("kubeboot upgrade resume"));
        // Nothing speaks against a text whose trial has no verdict.
        let ways = match self.reason.contains(INTERRUPTED_TRIAL) {
            true => [resume, correct, roll_back],
            false => [correct, roll_back, resume],
        };
        Fix::any_of(ways.into_iter().flatten().chain([self.advise_to_go_on()]))
    }
}

impl UpgradeState {
    pub fn advise_on_stopped_upgrade(&self) -> Option<Fix> {
        let rollout = self.rollout.as_ref()?;
        let may_resume = rollout.phase == RolloutPhase::RollingBack || self.find_verdict(rollout).is_none();
        Some(rollout.failure.as_ref()?.advise_on_upgrade(may_resume, self.may_roll_back()))
    }

    /// A rollback means the latest upgrade, and waits for nodes that catch up with another.
    pub(crate) fn may_roll_back(&self) -> bool {
        self.rollout.as_ref().is_some_and(|rollout| {
            let is_latest = self.other_rollouts.iter().all(|other| other.number < rollout.number);
            is_latest && rollout.snapshot_node.is_none() && !self.is_replacement_newer_than_upgrade()
        })
    }

    pub fn advise_on_stopped_settings(&self) -> Option<Fix> {
        Some(self.settings.as_ref()?.failure.as_ref()?.advise_on_settings(self.find_rollback_text().is_some()))
    }

    /// A caller that does not know the nodes gets only the ways that are open whichever node has failed.
    pub fn advise_on_stopped_replacement(&self, nodes: &[ClusterNode]) -> Option<Fix> {
        let rollout = self.keys.as_ref()?;
        let failure = rollout.failure.as_ref()?;
        let (first, last) = match nodes.iter().find(|node| node.name == failure.node) {
            // Any other control plane would fail at the same Secret.
            Some(node)
                if node.is_control_plane
                    && rollout.needs_rewrite
                    && rollout.find_standing(node) == NodeStanding::Done =>
            {
                let fix = "delete that Secret or let it be written, such as by an exception in the policy that \
                           refuses it, and run ";
                (Fix::new(fix).run("kubeboot upgrade resume"), None)
            }
            // It has its keys, and can't do what follows from a restore. An override would leave that undone.
            Some(node)
                if node.is_control_plane
                    && node.is_ready
                    && rollout.has_ended()
                    && rollout.find_lag(node).is_none() =>
            {
                (advise_to_resume(), None)
            }
            Some(node) if node.is_control_plane && !rollout.has_ended() => {
                (advise_to_resume(), offer_removal(&node.name, nodes))
            }
            None if nodes.is_empty() => {
                (advise_to_resume(), Some(Fix::new("see further ways: ").run("kubeboot keys status")))
            }
            _ => (advise_to_resume(), Some(failure.advise_to_go_on())),
        };
        Some(Fix::any_of([Some(first), self.offer_undo(nodes), last].into_iter().flatten()))
    }

    pub(super) fn offer_undo(&self, nodes: &[ClusterNode]) -> Option<Fix> {
        let is_open = self.check_undo(nodes).is_ok_and(|rollout| !rollout.is_undoing);
        is_open.then(|| Fix::new("go back with ").run("kubeboot keys undo"))
    }
}

impl RolloutFacts<'_> {
    pub fn advise_on_failure(&self, kind: RolloutKind) -> Option<Fix> {
        let state = &self.object.state;
        match kind {
            RolloutKind::Release => state.advise_on_stopped_upgrade(),
            RolloutKind::Settings => state.advise_on_stopped_settings(),
            RolloutKind::Keys => state.advise_on_stopped_replacement(self.nodes),
        }
    }

    /// Returns what brings the replacement of keys, and the nodes that catch up with it, nearer to the end.
    pub fn advise_on_replacement(&self) -> Fix {
        let (state, nodes) = (&self.object.state, self.nodes);
        let wait = self.find_wait(RolloutKind::Keys).and_then(|wait| Some((wait.suggest_fix(nodes)?, wait)));
        match (self.advise_on_failure(RolloutKind::Keys), wait) {
            (Some(fix), _) => fix,
            (None, Some((fix, wait))) => Fix::new(format!("the replacement waits, because {wait}; ")).append(fix),
            (None, None) if state.list_refusals_to_finish(nodes).is_empty() => Fix::command("kubeboot keys finish"),
            (None, None) => Fix::new("wait for the nodes: ").run("kubeboot keys status --wait"),
        }
    }

    /// Does the same, and also offers the way back.
    pub fn advise_to_end_replacement(&self) -> Fix {
        let state = &self.object.state;
        let undo = state.offer_undo(self.nodes).filter(|_| state.find_failure(RolloutKind::Keys).is_none());
        Fix::any_of([self.advise_on_replacement()].into_iter().chain(undo))
    }
}
