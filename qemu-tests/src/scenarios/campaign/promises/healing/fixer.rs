//! Finds the next thing that the printed fixes ask for, and remembers what came of each.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::actions::{carry_out, read_pointer};
use super::choosing::{Action, Hardware, Lead, Situation, begins_with};
use super::complaints::Complaint;
use super::reading::{Act, describe_limit, find_clause, find_fixes, normalize_fix, read_fix};
use crate::scenarios::campaign::cluster::Cluster;
use crate::scenarios::campaign::commands::USAGE_HINT;
use crate::scenarios::campaign::lock;
use crate::scenarios::campaign::timeline::Promise;
use crate::transcript::take_last_lines;

/// How long a finding may go by itself, and how long an action works before the next begins.
const PATIENCE: Duration = Duration::from_secs(90);
/// How long one choice of a fix may take to work, before its next choice is tried.
const EFFECT_TIME: Duration = Duration::from_secs(5 * 60);
/// The pause before a command is repeated, whether it has failed or only shows something.
const RETRY_PAUSE: Duration = Duration::from_secs(45);
const MAX_FAILURES: u32 = 3;
/// How many pointers and refusals may lie between a finding and its fix.
const MAX_DEPTH: usize = 3;

#[derive(Default)]
pub(super) struct Fixer {
    /// By the text of the action.
    attempts: BTreeMap<String, Attempt>,
    successes: Vec<Success>,
    /// For each complaint's key, the fixes that were read last, and why they left nothing to do.
    trails: BTreeMap<String, Vec<String>>,
}

struct Attempt {
    time: Instant,
    has_succeeded: bool,
    /// Without those that waiting may mend.
    failures: u32,
    /// The fixes that a pointer or a refusal has printed.
    fixes: Vec<String>,
}

struct Success {
    time: Instant,
    complaint_key: String,
    choice: Choice,
}

struct Choice {
    action: Action,
    lead: Lead,
    /// The part of the fix that asks for the action.
    clause: String,
}

/// The search for the fix of one complaint.
struct Search<'a> {
    machines: &'a [Hardware],
    is_overdue: bool,
    trail: Vec<String>,
}

impl Fixer {
    /// Carries out the first thing that applies to a complaint of this age. Returns whether one has succeeded.
    pub(super) fn try_fix(
        &mut self,
        cluster: &Cluster,
        machines: &[Hardware],
        complaint: &Complaint,
        age: Duration,
    ) -> bool {
        let is_settled = self.successes.last().is_none_or(|last| last.time.elapsed() >= PATIENCE);
        let is_overdue = is_settled && (age >= PATIENCE || complaint.is_stopped_rollout());
        let mut search = Search { machines, is_overdue, trail: Vec::new() };
        let choice = self.find_choice(cluster, &mut search, &complaint.lead, 0);
        self.trails.insert(complaint.key.clone(), search.trail);
        let Some(choice) = choice else { return false };
        let verb = if choice.lead.is_printed { "FIX" } else { "the admin's own idea" };
        cluster.timeline.note(format!("{verb}: {}\nby: {}", choice.action, choice.lead.fix));
        let has_succeeded = self.attempt(cluster, machines, &choice);
        if has_succeeded {
            self.successes.push(Success { time: Instant::now(), complaint_key: complaint.key.clone(), choice });
        }
        has_succeeded
    }

    fn find_choice(&mut self, cluster: &Cluster, search: &mut Search, lead: &Lead, depth: usize) -> Option<Choice> {
        let advice = read_fix(&lead.fix);
        search.trail.push(format!("{}Fix: {} ({})", "  ".repeat(depth), lead.fix, describe_limit(&advice)));
        if let Some(repair) = find_repair(cluster, lead).filter(|it| self.may_try(&it.action)) {
            return Some(repair);
        }
        let situation = Situation { machines: search.machines, lead, is_overdue: search.is_overdue };
        for clause in advice {
            let Some(action) = situation.choose_action(&clause) else { continue };
            if let Action::Follow { machine, arguments } = &action {
                if self.attempts.get(&action.to_string()).is_none_or(|it| it.time.elapsed() >= RETRY_PAUSE) {
                    let fixes = read_pointer(cluster, machine, arguments);
                    let attempt = Attempt { time: Instant::now(), has_succeeded: true, failures: 0, fixes };
                    self.attempts.insert(action.to_string(), attempt);
                }
            } else if matches!(action, Action::SwitchOn(_)) || (self.may_try(&action) && !self.is_at_work(lead)) {
                return Some(Choice { action, lead: lead.clone(), clause: clause.text });
            }
            let Some(attempt) = self.attempts.get(&action.to_string()) else { continue };
            let (fixes, is_undecided) = (attempt.fixes.clone(), !attempt.has_succeeded && attempt.failures < 2);
            let outcome = if attempt.has_succeeded { "was done" } else { "has failed" };
            search.trail.push(format!("{}{action} {outcome}. Its fixes: {}", "  ".repeat(depth), fixes.len()));
            for fix in fixes.into_iter().filter(|fix| depth < MAX_DEPTH && *fix != lead.fix) {
                if let Some(choice) = self.find_choice(cluster, search, &derive_lead(lead, &action, fix), depth + 1) {
                    return Some(choice);
                }
            }
            // Later choices tend to cost more, so one failure is no reason for them.
            if is_undecided {
                break;
            }
        }
        None
    }

    fn may_try(&self, action: &Action) -> bool {
        let is_recovery =
            |it: &Action| matches!(it, Action::Kubeboot { arguments, .. } if begins_with(arguments, "etcd recover"));
        // A second recovery, on another machine, would split the cluster.
        if is_recovery(action) && self.successes.iter().any(|it| is_recovery(&it.choice.action)) {
            return false;
        }
        let attempt = self.attempts.get(&action.to_string());
        attempt.is_none_or(|it| !it.has_succeeded && it.failures < MAX_FAILURES && it.time.elapsed() >= RETRY_PAUSE)
    }

    /// Whether another choice of this fix was carried out, and may still work.
    fn is_at_work(&self, lead: &Lead) -> bool {
        self.successes.iter().any(|Success { time, choice, .. }| {
            let is_same = choice.lead.fix == lead.fix && choice.lead.subject == lead.subject;
            is_same && time.elapsed() < EFFECT_TIME && !matches!(choice.action, Action::Repair(_))
        })
    }

    fn attempt(&mut self, cluster: &Cluster, machines: &[Hardware], choice: &Choice) -> bool {
        let key = choice.action.to_string();
        let mut failures = self.attempts.get(&key).map_or(0, |attempt| attempt.failures);
        let refusal =
            carry_out(cluster, &choice.action, failures + 1 == MAX_FAILURES).err().map(|it| format!("{it:#}"));
        let fixes = refusal.as_deref().map(find_fixes).unwrap_or_default();
        if let Some(refusal) = &refusal {
            let says_wait = fixes.iter().any(|fix| read_fix(fix).first().is_some_and(|it| it.act == Act::Wait));
            if refusal.contains(USAGE_HINT) {
                failures = MAX_FAILURES;
            } else if !says_wait && !machines.iter().any(|machine| machine.is_booting) {
                failures += 1;
            }
            let failure = format!("{key} fails: {}", take_last_lines(refusal, 6));
            // A repair is the campaign's own code.
            if failures == MAX_FAILURES && choice.lead.is_printed && !matches!(choice.action, Action::Repair(_)) {
                cluster.timeline.report_broken(Promise::Fixes, format!("Fix: {}\n{failure}", choice.lead.fix));
            } else {
                cluster.timeline.note(failure);
            }
        }
        self.attempts.insert(key, Attempt { time: Instant::now(), has_succeeded: refusal.is_none(), failures, fixes });
        refusal.is_none()
    }

    /// Whether nothing was carried out for this complaint, and no command waits for its next try.
    pub(super) fn is_idle(&self, complaint: &Complaint) -> bool {
        self.successes.iter().all(|it| it.complaint_key != complaint.key && it.time.elapsed() >= 2 * PATIENCE)
            && self.attempts.values().all(|it| it.has_succeeded || it.time.elapsed() >= 2 * RETRY_PAUSE)
    }

    /// Returns when a command has last failed that will be tried again.
    pub(super) fn find_last_failure(&self) -> Option<Instant> {
        self.attempts.values().filter(|it| !it.has_succeeded && it.failures < MAX_FAILURES).map(|it| it.time).max()
    }

    /// Describes a complaint, with all that was read and tried for it.
    pub(super) fn describe_trail(&self, complaint: &Complaint) -> String {
        let trail = self.trails.get(&complaint.key).map(|lines| lines.join("\n")).unwrap_or_default();
        let done = self.successes.iter().filter(|it| it.complaint_key == complaint.key);
        let done: Vec<String> = done.map(|it| format!("\nit has outlasted: {}", it.choice.action)).collect();
        format!("{}\n{trail}{}", complaint.observed, done.concat())
    }

    /// Counts the printed fixes whose complaints have gone. Of several choices of one fix, the last has worked.
    pub(super) fn count_fixes(&self, cluster: &Cluster, remaining: &[Complaint]) {
        let mut worked = BTreeMap::new();
        for Success { complaint_key, choice, .. } in &self.successes {
            if choice.lead.is_printed && remaining.iter().all(|it| it.key != *complaint_key) {
                worked.insert((complaint_key, &choice.lead.fix), normalize_fix(&choice.clause));
            }
        }
        worked.into_values().for_each(|fix| cluster.timeline.count_fix(fix));
    }
}

/// Returns the repair of a lasting fault that this fix asks for.
fn find_repair(cluster: &Cluster, lead: &Lead) -> Option<Choice> {
    let ledger = lock(&cluster.ledger);
    ledger.lasting_faults.iter().find_map(|fault| {
        let text = fault.asked_by.iter().find(|text| lead.is_printed && lead.fix.contains(text.as_str()))?;
        let clause = find_clause(&lead.fix, text);
        let (action, clause) = (Action::Repair(fault.description.clone()), clause.to_owned());
        Some(Choice { action, lead: lead.clone(), clause })
    })
}

/// Returns the lead of a fix that an action has printed.
fn derive_lead(parent: &Lead, action: &Action, fix: String) -> Lead {
    let mut lead = Lead { fix, is_printed: true, ..parent.clone() };
    if let Action::Follow { machine, arguments } | Action::Kubeboot { machine, arguments } = action {
        lead.source = Some(machine.clone());
        if begins_with(arguments, "status") || begins_with(arguments, "etcd") {
            lead.subject = Some(machine.clone());
        }
    }
    lead
}
