//! The verdict on the rollouts: what has stopped, what waits and for what, and which nodes lack keys.

use base::console_text::limit_text;
use base::fix::{Condition, Fix};
use model::slots::minor::MinorStep;

use crate::cluster_status::{Cause, ClusterFinding, ClusterWarning};
use crate::rollout::advice::{advise_to_resume, offer_removal};
use crate::rollout::facts::RolloutFacts;
use crate::rollout::order::RolloutKind;
use crate::rollout::replacement::KeyRollout;
use crate::rollout::report::NodeReport;
use crate::rollout::waits::WaitReason;
use crate::rollout::{NodeFailure, RolloutPhase};

/// A holder that is down for longer than this, in seconds, does not just reboot.
const REBOOT_TIME: u64 = 5 * 60;

#[derive(Default)]
pub(super) struct RolloutVerdict {
    pub findings: Vec<ClusterFinding>,
    pub warnings: Vec<ClusterWarning>,
}

pub(super) fn judge_rollouts(facts: &RolloutFacts<'_>) -> RolloutVerdict {
    let (mut verdict, state) = (RolloutVerdict::default(), &facts.object.state);
    for kind in RolloutKind::ALL {
        if let Some((NodeFailure { node, reason }, fix)) = state.find_failure(kind).zip(facts.advise_on_failure(kind)) {
            verdict.fail(format!("{} has stopped at {node}: {reason}", name_rollout(kind)), fix, Some(node));
        }
        // Without the Nodes, every holder would seem to be deleted.
        match facts.find_wait(kind).filter(|_| !facts.nodes.is_empty()) {
            Some(wait) => verdict.judge_wait(facts, kind, &wait),
            None if facts.is_idle(kind) => verdict.judge_idle(facts, kind),
            None => {}
        }
    }
    if !state.is_running(RolloutKind::Release) {
        verdict.judge_forgotten_upgrades(facts);
    }
    if let Some(problem) = &state.settings_problem {
        let observed = format!("the text of the cluster's settings is refused: {}", problem.reason);
        verdict.fail(observed, Fix::new("correct it: ").run("kubeboot settings apply FILE"), None);
    }
    if let Some(rollout) = &state.keys {
        verdict.judge_keys(facts, rollout);
    }
    verdict
}

fn name_rollout(kind: RolloutKind) -> &'static str {
    match kind {
        RolloutKind::Release => "the rollout of the upgrade",
        RolloutKind::Settings => "the rollout of the settings",
        RolloutKind::Keys => "the rollout of the keys",
    }
}

impl RolloutVerdict {
    fn fail(&mut self, observed: String, fix: Fix, node: Option<&String>) {
        self.findings
            .push(ClusterFinding { node: node.cloned(), ..ClusterFinding::new(Cause::Rollout, observed, fix) });
    }

    fn warn(&mut self, observed: String, fix: Fix) {
        self.warnings.push(ClusterWarning { observed, fix });
    }

    /// A wait fails the cluster if no admin has asked for it, and if it does not end by itself.
    fn judge_wait(&mut self, facts: &RolloutFacts<'_>, kind: RolloutKind, wait: &WaitReason) {
        let observed = format!("{} waits, because {wait}", name_rollout(kind));
        let fix = wait.suggest_fix(facts.nodes).unwrap_or_else(|| "none is needed: it goes on by itself".into());
        match wait {
            WaitReason::HolderDown { node, since } if since.is_none_or(|since| facts.now > since + REBOOT_TIME) => {
                self.fail(observed, fix, Some(node));
            }
            WaitReason::ControlPlaneBehind(node)
            | WaitReason::ReleaseTooOld(node)
            | WaitReason::TooOldForKeys(node) => {
                self.fail(observed, fix, Some(node));
            }
            WaitReason::Config(_) => self.fail(observed, fix, None),
            // The text has a finding of its own.
            WaitReason::InvalidSettings => {}
            WaitReason::Paused | WaitReason::WindowClosed | WaitReason::Held { .. } => self.warn(observed, fix),
            // These end by themselves, or with a fault of a machine or of MetalLB that has a finding of its own.
            WaitReason::HolderDown { .. }
            | WaitReason::HolderWithoutNode(_)
            | WaitReason::ControlPlaneAway(_)
            | WaitReason::ControlPlaneBusy(_)
            | WaitReason::NoSource
            | WaitReason::NewerReport { .. }
            | WaitReason::ReleaseFirst
            | WaitReason::OtherRollout
            | WaitReason::MetalLb(_)
            | WaitReason::Budgets { .. } => self.warn(observed, fix),
        }
    }

    /// Names what is left although no node has anything to do.
    fn judge_idle(&mut self, facts: &RolloutFacts<'_>, kind: RolloutKind) {
        let (state, name) = (&facts.object.state, name_rollout(kind));
        let phase = state.rollout.as_ref().map(|rollout| rollout.phase).filter(|_| kind == RolloutKind::Release);
        if phase == Some(RolloutPhase::Emulating) {
            let fix = Fix::new("when the cluster has proven itself: ").run("kubeboot upgrade finish");
            self.warn(
                format!("{name} waits for its finish, so the cluster behaves as the previous minor version"),
                fix,
            );
        }
        let mut passed_over = facts.list_passed_over(kind);
        let Some((node, reason)) = passed_over.next() else { return };
        let others = match passed_over.count() {
            0 => String::new(),
            count => format!(" and {count} more"),
        };
        let again = Fix::new("remove the cause and run ");
        let fix = match kind {
            RolloutKind::Release if phase != Some(RolloutPhase::RollingBack) => {
                again.run("kubeboot upgrade RELEASE --cluster")
            }
            RolloutKind::Release if state.may_roll_back() => again.run("kubeboot rollback --cluster"),
            RolloutKind::Release => facts.advise_to_end_replacement(),
            RolloutKind::Settings => again.run("kubeboot settings apply FILE"),
            RolloutKind::Keys => advise_to_resume(),
        };
        self.warn(limit_text(&format!("{name} has passed over {}{others}: {reason}", node.name)), fix);
    }

    /// Names what the present rollout does not show. A restore forgets a minor upgrade, and a reinstallation begins one.
    fn judge_forgotten_upgrades(&mut self, facts: &RolloutFacts<'_>) {
        let state = &facts.object.state;
        let is_forgotten = |report: &NodeReport| {
            let is_halfway = report.minor_step != MinorStep::Complete || report.effective_version != report.version;
            is_halfway && report.is_control_plane && !state.list_rollouts().any(|it| it.has_file(report.digest))
        };
        let mut reports = facts.nodes.iter().filter_map(|node| Some((&node.name, node.report.as_ref()?)));
        if let Some((name, report)) = reports.find(|(_, report)| is_forgotten(report)) {
            let observed = format!("{name} is on its way to {}, but no upgrade of the cluster goes on", report.version);
            self.warn(observed, Fix::new("with that release, run ").run("kubeboot upgrade RELEASE --cluster"));
        }
        let working = Vec::from_iter(facts.nodes.iter().filter(|node| node.is_ready).cloned());
        if let Some(line) = state.describe_nodes_behind(&working).into_iter().next() {
            self.warn(line, Fix::new("see all such nodes: ").run("kubeboot upgrade status"));
        }
    }

    fn judge_keys(&mut self, facts: &RolloutFacts<'_>, rollout: &KeyRollout) {
        let (name, next) = (name_rollout(RolloutKind::Keys), facts.advise_on_replacement());
        if rollout.replacement.is_after_theft && !rollout.has_ended() {
            let state = if rollout.awaits_finish() { "waits for its finish" } else { "has not ended" };
            self.fail(format!("the stolen keys still open the cluster, because {name} {state}"), next.clone(), None);
        } else if rollout.awaits_finish() {
            self.warn(
                format!("the old keys still open the cluster, because {name} waits for its finish"),
                next.clone(),
            );
        }
        for (node, lag) in facts.nodes.iter().filter_map(|node| Some((node, rollout.find_lag(node)?))) {
            let or_remove = |fix: Fix| Fix::any_of([fix].into_iter().chain(offer_removal(&node.name, facts.nodes)));
            if lag.needs_readmission && !node.is_ready {
                let address = node.address.map_or("ADDRESS".to_owned(), |address| address.to_string());
                let fix = Fix::new("switch it on, and ")
                    .run_if(Condition::Running(node.name.clone()), format!("kubeboot keys readmit {address}"));
                let observed = format!("{} has missed {name} after a theft, so it must be readmitted", node.name);
                self.fail(observed, or_remove(fix), Some(&node.name));
            } else if node.is_ready && (lag.lacks_keys || rollout.is_stolen_key_left_on(&lag)) {
                let is_overridden = rollout.overridden.contains_key(&node.name);
                let fix = if is_overridden { or_remove(advise_to_resume()) } else { next.clone() };
                let fault = if lag.lacks_keys {
                    "lacks keys that the cluster requires"
                } else {
                    "still accepts the stolen keys"
                };
                self.fail(format!("{} {fault}, because {name} has not reached it", node.name), fix, Some(&node.name));
            }
        }
    }
}
