//! The one trial of releases, OS images and settings: it notes which checks pass before a change, and watches them
//! afterwards. [`Trial`] gives the verdict.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::check::CheckId;
use base::timeline::StepOutcome;
use common::sys::error::HostError;
use common::sys::root::SystemRoot;
use common::sys::{clock, systemd, wait};
use model::health::{self, HealthCheckResult};
use model::upgrade::UpgradeOptions;
use model::upgrade::checks::{counts_crash, find_failures};
use model::upgrade::surroundings::Disturbance;
use model::upgrade::trial::{Crash, MAX_QUORUM_WAIT, Observation, Trial, TrialOutcome};

use crate::cluster::maintenance;
use crate::etcd;
use crate::machine::steps::report_step;
use crate::state::ThisNode;
use crate::upgrade::observer::TrialObserver;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a member of etcd may take to answer.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a check must fail before a trial to count as broken before.
pub const BASELINE_TIMEOUT: Duration = Duration::from_secs(45);

/// What every trial needs besides files. Tests replace it.
pub trait TrialSystem {
    /// Returns the monotonic time.
    fn now(&self) -> Duration;
    fn sleep(&self, pause: Duration);
    /// Shows a step on the console and the report channel.
    fn report_step(&self, step: &str, outcome: StepOutcome, took: Duration);
    fn find_disturbance(&self, observer: &TrialObserver) -> Option<Disturbance>;
    fn run_checks(&self, observer: &mut TrialObserver) -> Vec<HealthCheckResult>;
    fn collect_crashes(&self, observer: &mut TrialObserver) -> Vec<Crash>;
    fn is_booting(&self) -> bool;
    /// Whether this machine's member of etcd works, and the others have no quorum without it.
    fn is_needed_for_quorum(&self) -> bool;
    fn reboot(&self) -> Result<(), HostError>;
}

/// The machine that this program runs on.
pub struct RealSystem {
    pub root: SystemRoot,
}

impl TrialSystem for RealSystem {
    fn now(&self) -> Duration {
        clock::monotonic()
    }

    fn sleep(&self, pause: Duration) {
        wait::sleep(pause);
    }

    fn report_step(&self, step: &str, outcome: StepOutcome, took: Duration) {
        report_step(&self.root, step, outcome, took);
    }

    fn find_disturbance(&self, observer: &TrialObserver) -> Option<Disturbance> {
        observer.find_disturbance()
    }

    fn run_checks(&self, observer: &mut TrialObserver) -> Vec<HealthCheckResult> {
        observer.run_checks()
    }

    fn collect_crashes(&self, observer: &mut TrialObserver) -> Vec<Crash> {
        observer.collect_crashes()
    }

    fn is_booting(&self) -> bool {
        ["kubeboot", "kubeboot-health"].into_iter().any(systemd::is_unit_starting)
    }

    fn is_needed_for_quorum(&self) -> bool {
        let Some(own) = ThisNode::load(&self.root).ok().filter(|own| own.is_control_plane()) else { return false };
        etcd::read_members(&self.root, &own.node, MEMBER_TIMEOUT).is_ok_and(|it| it.needs_member(&own.node.name))
    }

    fn reboot(&self) -> Result<(), HostError> {
        maintenance::stop_machine(&self.root, "reboot")
    }
}

/// What the node's checks said before a change.
#[derive(Default)]
pub struct Baseline {
    /// Whether each check has passed at least once.
    pub passes: BTreeMap<CheckId, bool>,
    /// The checks of an earlier baseline that still failed when the time was over.
    pub missed: Vec<HealthCheckResult>,
    /// Whether the Node was missing when the time was over. A trial would then check almost nothing.
    pub lacks_node: bool,
}

impl Baseline {
    /// Lists the checks that have passed, or those that have not.
    pub fn select(&self, pass: bool) -> BTreeSet<CheckId> {
        self.passes.iter().filter(|(_, found)| **found == pass).map(|(check, _)| check.clone()).collect()
    }

    pub fn has_passed(&self, check: &CheckId) -> bool {
        self.passes.get(check) == Some(&true)
    }
}

/// Observes the node until it is healthy, or until what fails counts as broken. With an `earlier` baseline, it waits for
/// those checks instead. `goes_on` is asked before each pause, with the first of them that fails.
pub fn observe_baseline<E>(
    system: &dyn TrialSystem,
    observer: &mut TrialObserver,
    options: &UpgradeOptions,
    earlier: Option<&BTreeSet<CheckId>>,
    mut goes_on: impl FnMut(&TrialObserver, Option<&HealthCheckResult>) -> Result<bool, E>,
) -> Result<Baseline, E> {
    observer.distrusts_crashing_pods = earlier.is_none();
    let (start, mut baseline) = (system.now(), Baseline::default());
    loop {
        let results = system.run_checks(observer);
        results.iter().for_each(|result| *baseline.passes.entry(result.check.clone()).or_default() |= result.pass);
        let missed = earlier.map(|earlier| find_failures(earlier, &results)).unwrap_or_default();
        let is_healthy = if earlier.is_some() { missed.is_empty() } else { health::all_pass(&results) };
        if is_healthy || !goes_on(observer, missed.first())? {
            return Ok(baseline);
        }
        // On a busy node the probe pod starts slowly, and a trial without it would miss a broken runtime. On a machine
        // that has just booted, checks fail without being broken.
        let awaits_probe = observer.probe_pod.is_some() && !baseline.has_passed(&CheckId::NewPod);
        // What needs a deleted Node does not pass later either.
        let is_final = observer.lacks_node || (earlier.is_none() && !awaits_probe);
        let waited = system.now() - start;
        if waited.as_secs() >= options.timeout.into()
            || (waited >= BASELINE_TIMEOUT && is_final && !system.is_booting())
        {
            return Ok(Baseline { missed, lacks_node: observer.lacks_node, ..baseline });
        }
        system.sleep(CHECK_INTERVAL);
    }
}

/// Returns what is worse than the baseline: those of the `results` that fail, and the new crashes.
pub fn compare_with_baseline(
    system: &dyn TrialSystem,
    observer: &mut TrialObserver,
    baseline: &BTreeSet<CheckId>,
    results: &[HealthCheckResult],
) -> Observation {
    let mut crashes = system.collect_crashes(observer);
    crashes.retain(|crash| counts_crash(baseline, &crash.program));
    let was_deleted = observer.lacks_node && baseline.contains(&CheckId::Kubelet);
    let disturbance = was_deleted.then_some(Disturbance::NodeDeleted);
    Observation { failures: find_failures(baseline, results), crashes, disturbance, lacks_effect: false }
}

/// What is on trial.
pub trait Candidate {
    /// Observes the node once, `elapsed` after the trial's start. Returns none if an admin has ended the trial.
    fn observe(&mut self, observer: &mut TrialObserver, elapsed: Duration) -> Option<Observation>;
    /// Publishes the trial's state.
    fn announce(&mut self, state: &str);
}

/// Watches the node until there is an outcome. Returns none if an admin has ended the trial.
pub fn watch_trial(
    system: &dyn TrialSystem,
    mut observer: TrialObserver,
    mut trial: Trial,
    candidate: &mut dyn Candidate,
) -> Option<TrialOutcome> {
    let start = system.now();
    loop {
        let mut seen = candidate.observe(&mut observer, system.now() - start)?;
        let problem = seen.describe_problem();
        let noticed = seen.disturbance.take();
        seen.disturbance = problem.as_ref().and_then(|_| system.find_disturbance(&observer).or(noticed));
        observer.has_met_clock_step |= matches!(seen.disturbance, Some(Disturbance::ClockSet(_)));
        if let Some(outcome) = trial.judge(system.now() - start, &seen) {
            return Some(outcome);
        }
        // Checks fail in every trial while the programs start, so the text must not sound like a verdict.
        let state = seen.disturbance.map(|it| it.to_string()).or(problem).map(|it| format!("waiting, because {it}"));
        candidate.announce(state.as_deref().unwrap_or("all health checks pass"));
        system.sleep(CHECK_INTERVAL);
    }
}

/// Delays the return from a trial while its restart of etcd would end the quorum. `goes_on` is asked before each pause,
/// with a sentence for the status.
pub fn await_spare_vote(system: &dyn TrialSystem, mut goes_on: impl FnMut(&str) -> bool) {
    let (end, state) = (system.now() + MAX_QUORUM_WAIT, "the return waits: etcd has no quorum without this member");
    while system.now() < end && system.is_needed_for_quorum() && goes_on(state) {
        system.sleep(CHECK_INTERVAL);
    }
}
