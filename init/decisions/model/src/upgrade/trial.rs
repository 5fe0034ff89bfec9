//! Judges a release, an OS image or settings by a series of observations. Times are monotonic, so setting the clock
//! changes no deadline.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::check::{CheckId, Failure, FailureCause};

use crate::health::HealthCheckResult;
use crate::upgrade::UpgradeOptions;
use crate::upgrade::surroundings::Disturbance;

/// This many crashes of one program fail a trial before its timeout. Programs that wait for each other may exit once
/// or twice while a node starts.
pub const MAX_CRASHES: u32 = 3;
/// How long the return from a trial waits while etcd needs this member's vote. The missing member may be lost, and what
/// has failed its trial must not stay for ever.
pub const MAX_QUORUM_WAIT: Duration = Duration::from_secs(300);
/// A trial that is disturbed, or that keeps making progress, ends after this many times its timeout.
const MAX_TIMEOUTS: u32 = 3;

/// How long the committed release may fail checks that depend on other nodes, once everything else works.
const COMPARISON_GRACE: Duration = Duration::from_secs(60);
/// No pod on another node can make these crash.
const LOCAL_PROGRAMS: [&str; 3] = ["containerd", "etcd", "kubelet"];
/// How long a healthy node may take to put a setting into effect. The API server asks an issuer every 10 s.
const EFFECT_TIMEOUT: Duration = Duration::from_secs(45);
/// How long a kubelet that has just started may take to register its Node. No other does so, and the reboot that helps
/// is refused until the trial has ended.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(60);
/// A longer time between two observations shows that the machine was paused. Its Node is then no longer Ready.
const MAX_INTERVAL: Duration = Duration::from_secs(45);
/// The same for the first observation, which includes the swap.
const MAX_FIRST_INTERVAL: Duration = Duration::from_secs(240);

/// What was seen at one moment of a trial.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Observation {
    /// The checks of the baseline that do not pass.
    pub failures: Vec<HealthCheckResult>,
    /// Whether the node is healthy, and the failures are those of settings that are not in effect.
    pub lacks_effect: bool,
    /// The crashes since the previous observation.
    pub crashes: Vec<Crash>,
    pub disturbance: Option<Disturbance>,
}

/// Exits of one program.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Crash {
    pub program: String,
    pub count: u32,
    /// The program's last message.
    pub message: String,
}

/// How a trial ends, with the reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TrialOutcome {
    Passed(String),
    Failed(Failure),
    /// The surroundings allowed no verdict.
    Unclear {
        reason: String,
        /// Whether the cluster was out of reach at the end.
        is_cut_off: bool,
    },
}

/// The state of a trial. Times count from the swap.
#[derive(Debug)]
pub struct Trial {
    hold: Duration,
    timeout: Duration,
    /// From this time on, a failing check fails the trial. Disturbances and progress postpone it.
    deadline: Duration,
    last_observation: Duration,
    /// A longer time until the next observation is a pause.
    max_interval: Duration,
    passing_since: Option<Duration>,
    lacks_effect_since: Option<Duration>,
    lacks_node_since: Option<Duration>,
    /// None if progress gives no more time.
    progress: Option<Progress>,
    crashes: BTreeMap<String, u32>,
    last_disturbance: Option<Disturbance>,
    has_met_full_disk: bool,
    time_without_cluster: Duration,
    /// For a comparison: the rest of [`COMPARISON_GRACE`].
    grace: Option<Duration>,
    /// For a comparison: whether checks that depend on other nodes say nothing about the suspect's failure.
    ignores_other_nodes: bool,
}

/// A trial makes progress when a check that has failed in it passes. Each check counts once, so one that comes and goes
/// gains no time.
#[derive(Debug, Default)]
struct Progress {
    awaited: BTreeSet<CheckId>,
    reached: BTreeSet<CheckId>,
}

impl Progress {
    /// Returns whether this observation earns more time. None does while the node is not Ready, because Kubernetes
    /// evicts the pods of a node that stays away.
    fn record(&mut self, failures: &[HealthCheckResult]) -> bool {
        let before = self.reached.len();
        self.reached.extend(self.awaited.extract_if(.., |check| failures.iter().all(|it| it.check != *check)));
        self.awaited.extend(failures.iter().map(|it| it.check.clone()).filter(|check| !self.reached.contains(check)));
        self.reached.len() > before && failures.iter().all(|it| it.check != CheckId::Kubelet)
    }
}

/// Returns the time after which every trial has ended.
pub fn compute_trial_limit(options: &UpgradeOptions) -> Duration {
    Duration::from_secs(u64::from(options.timeout) * u64::from(MAX_TIMEOUTS) + u64::from(options.hold))
}

impl Trial {
    pub fn new(options: &UpgradeOptions) -> Self {
        let timeout = Duration::from_secs(options.timeout.into());
        Trial {
            hold: Duration::from_secs(options.hold.into()),
            timeout,
            deadline: timeout,
            last_observation: Duration::ZERO,
            max_interval: MAX_FIRST_INTERVAL,
            passing_since: None,
            lacks_effect_since: None,
            lacks_node_since: None,
            progress: options.follows_progress().then(Progress::default),
            crashes: BTreeMap::new(),
            last_disturbance: None,
            has_met_full_disk: false,
            time_without_cluster: Duration::ZERO,
            grace: None,
            ignores_other_nodes: false,
        }
    }

    /// Judges the committed release after another has failed. It must not outwait an outage that the other one met.
    ///
    /// If the other one ran out of time, the committed release must be clearly faster, or the machine is just slow. The
    /// other one's time included its swap, so `swap_back` counts here.
    pub fn new_comparison(options: &UpgradeOptions, cause: &FailureCause, swap_back: Duration) -> Self {
        let trial = Trial { grace: Some(COMPARISON_GRACE), ..Trial::new(options) };
        match cause {
            FailureCause::Timeout { .. } => {
                Trial { deadline: (trial.timeout * 3 / 4).saturating_sub(swap_back), progress: None, ..trial }
            }
            FailureCause::Crash { program } => {
                Trial { ignores_other_nodes: LOCAL_PROGRAMS.contains(&program.as_str()), ..trial }
            }
            _ => trial,
        }
    }

    /// Takes the next observation, and returns the outcome if the trial ends with it.
    pub fn judge(&mut self, now: Duration, seen: &Observation) -> Option<TrialOutcome> {
        let interval = now.saturating_sub(std::mem::replace(&mut self.last_observation, now));
        let pause = (interval > self.max_interval).then_some(Disturbance::Paused(interval.as_secs()));
        // Checks that hang make every observation slow, and must not earn time again and again.
        self.max_interval = MAX_INTERVAL.max(interval.min(MAX_FIRST_INTERVAL) * 2);
        if pause.is_some() {
            (self.passing_since, self.lacks_effect_since) = (None, None);
        }
        if let Some(disturbance) = seen.disturbance.as_ref().or(pause.as_ref()) {
            // Programs back off while they fail, so they need time after even a short disturbance.
            self.deadline = (self.deadline + interval).max(now + self.timeout / 2);
            self.last_disturbance = Some(disturbance.clone());
            self.has_met_full_disk |= matches!(disturbance, Disturbance::DiskFull(_));
            if matches!(disturbance, Disturbance::ClusterAway(_) | Disturbance::NodeDeleted) {
                self.time_without_cluster += interval;
            }
        }
        for Crash { program, count, message } in &seen.crashes {
            if seen.disturbance.as_ref().is_some_and(|disturbance| disturbance.can_crash(program)) {
                continue;
            }
            let total = self.crashes.entry(program.clone()).or_default();
            *total = total.saturating_add(*count);
            if *total >= MAX_CRASHES {
                let reason = format!("{program} keeps failing after {} s: {message}", now.as_secs());
                return fail(FailureCause::Crash { program: program.clone() }, reason);
            }
        }
        // No check runs after a step of the swap has failed, so a crash can look as if all had passed.
        if seen.crashes.is_empty() && self.progress.as_mut().is_some_and(|progress| progress.record(&seen.failures)) {
            self.deadline = self.deadline.max((now + self.timeout / 2).min(self.timeout * MAX_TIMEOUTS));
        }
        self.lacks_effect_since = seen.lacks_effect.then(|| self.lacks_effect_since.unwrap_or(now));
        let lacks_node = seen.disturbance == Some(Disturbance::NodeDeleted);
        self.lacks_node_since = lacks_node.then(|| self.lacks_node_since.unwrap_or(now));
        let is_excused = self.ignores_other_nodes && seen.crashes.is_empty() && seen.fails_only_remotely();
        let Some(problem) = seen.describe_problem().filter(|_| !is_excused) else {
            let since = *self.passing_since.get_or_insert(now);
            let (after, held) = (since.as_secs_f64(), (now - since).as_secs());
            let reason = format!("all health checks passed after {after:.1} s, and kept passing for {held} s");
            return (now - since >= self.hold).then_some(TrialOutcome::Passed(reason));
        };
        self.passing_since = None;
        if seen.fails_only_remotely() {
            self.grace = self.grace.map(|grace| grace.saturating_sub(interval));
        }
        let check = seen.failures.first().filter(|_| seen.crashes.is_empty()).map(|failure| failure.check.clone());
        if self.lacks_effect_since.is_some_and(|since| now - since >= EFFECT_TIMEOUT) {
            return fail(FailureCause::NoEffect { check }, problem);
        }
        if now >= self.deadline || self.grace == Some(Duration::ZERO) {
            // More time may not help, because a DaemonSet whose pods are refused backs off for up to 15 minutes.
            if self.has_met_full_disk && seen.crashes.is_empty() && seen.fails_only_remotely() {
                let reason =
                    format!("/var was nearly full, after which the kubelet refuses pods for a while; {problem}");
                return Some(TrialOutcome::Unclear { reason, is_cut_off: false });
            }
            return fail(FailureCause::Timeout { check }, format!("after {} s, {problem}", now.as_secs()));
        }
        // The release itself may have cut the node off, and then it must be gone before the node's pods are evicted.
        let is_over = now >= self.timeout * MAX_TIMEOUTS
            || self.time_without_cluster >= self.timeout
            || self.lacks_node_since.is_some_and(|since| now - since >= REGISTRATION_TIMEOUT);
        let disturbance = self.last_disturbance.as_ref().filter(|_| is_over)?;
        let is_cut_off = matches!(seen.disturbance, Some(Disturbance::ClusterAway(_)));
        Some(TrialOutcome::Unclear { reason: format!("{disturbance}; {problem}"), is_cut_off })
    }
}

fn fail(cause: FailureCause, reason: String) -> Option<TrialOutcome> {
    Some(TrialOutcome::Failed(Failure { cause, reason }))
}

impl Observation {
    /// Returns whether checks fail, and pods on other nodes could be the cause of all of them.
    pub fn fails_only_remotely(&self) -> bool {
        !self.failures.is_empty() && self.failures.iter().all(|failure| failure.check.depends_on_other_nodes())
    }

    /// Names the first thing that is wrong; the others often follow from it.
    pub fn describe_problem(&self) -> Option<String> {
        let crash = self.crashes.first().map(|crash| format!("{} failed: {}", crash.program, crash.message));
        crash.or_else(|| self.failures.first().map(|it| format!("the check {} fails: {}", it.check, it.observed)))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use crate::facts::DiskSpace;
    use crate::upgrade::surroundings::Surroundings;
    use crate::upgrade::trial::*;

    /// Observes once a second. Returns the outcome and its time.
    fn run_trial(observe: impl Fn(u64) -> Observation) -> (TrialOutcome, u64) {
        run_trial_with(UpgradeOptions::DEFAULT, observe)
    }

    fn run_trial_with(options: UpgradeOptions, observe: impl Fn(u64) -> Observation) -> (TrialOutcome, u64) {
        let mut trial = Trial::new(&options);
        let mut seconds = 0..=compute_trial_limit(&options).as_secs();
        let judge = |second| Some((trial.judge(Duration::from_secs(second), &observe(second))?, second));
        seconds.find_map(judge).expect("every trial ends within its limit")
    }

    fn observe(is_failing: bool, crashed: Option<&str>, disturbance: Option<Disturbance>) -> Observation {
        let failure = is_failing.then(|| HealthCheckResult::new(CheckId::Dns, Err("no answer")));
        let crash = crashed.map(|program| Crash { program: program.into(), count: 1, message: "panic".into() });
        Observation {
            failures: Vec::from_iter(failure),
            crashes: Vec::from_iter(crash),
            disturbance,
            lacks_effect: false,
        }
    }

    /// Each check fails until its second.
    fn start_slowly(checks: &[(CheckId, u64)]) -> impl Fn(u64) -> Observation {
        |second| {
            let failing = checks.iter().filter(|(_, until)| second < *until);
            let failures = failing.map(|(check, _)| HealthCheckResult::new(check.clone(), Err("no answer"))).collect();
            Observation { failures, ..Observation::default() }
        }
    }

    fn time_out(check: CheckId, second: u64) -> TrialOutcome {
        let reason = format!("after {second} s, the check {check} fails: no answer");
        TrialOutcome::Failed(Failure { cause: FailureCause::Timeout { check: Some(check) }, reason })
    }

    fn disturb(kind: usize) -> Option<Disturbance> {
        let surroundings = Surroundings {
            cluster_problem: (kind == 0).then(|| "no route".into()),
            disk: DiskSpace { available: if kind == 1 { 9 << 30 } else { 11 << 30 }, total: 100 << 30 },
            io_pressure: if kind == 2 { 80.0 } else { 5.0 },
            clock_step: if kind == 3 { 365 * 86_400 } else { 2 },
        };
        surroundings.find_disturbance()
    }

    #[test]
    fn one_failure_starts_the_hold_again() {
        let (outcome, second) = run_trial(|second| observe(second < 10 || second == 50, None, None));
        let reason = "all health checks passed after 51.0 s, and kept passing for 60 s";
        assert_eq!((outcome, second), (TrialOutcome::Passed(reason.into()), 111));
    }

    #[test]
    fn hang_fails_at_the_timeout() {
        let (outcome, _) = run_trial(|_| observe(true, None, disturb(4)));
        assert_eq!(outcome, time_out(CheckId::Dns, 240));
    }

    #[test]
    fn slow_control_plane_passes_unless_a_timeout_was_given() {
        let checks = [(CheckId::Kubelet, 130), (CheckId::program("kube-scheduler"), 234), (CheckId::StaticPods, 259)];
        assert!(matches!(run_trial(start_slowly(&checks)), (TrialOutcome::Passed(_), 319)));
        for given in [240, 250] {
            let (outcome, _) = run_trial_with(UpgradeOptions::DEFAULT.with_timeout(Some(given)), start_slowly(&checks));
            assert_eq!(outcome, time_out(CheckId::StaticPods, given.into()));
        }
    }

    #[test]
    fn hang_ends_at_the_timeout_or_half_of_it_after_the_last_progress() {
        for (progress, end) in [(30, 240), (120, 240), (200, 320)] {
            let (outcome, _) = run_trial(start_slowly(&[(CheckId::Api, progress), (CheckId::Dns, u64::MAX)]));
            assert_eq!(outcome, time_out(CheckId::Dns, end));
        }
    }

    #[test]
    fn node_that_is_not_ready_gets_no_more_time() {
        let (outcome, _) = run_trial(start_slowly(&[(CheckId::Kubelet, 300), (CheckId::Api, 230)]));
        assert_eq!(outcome, time_out(CheckId::Kubelet, 240));
    }

    #[test]
    fn node_that_was_ready_only_for_a_while_gets_no_more_time() {
        let early = [(CheckId::Kubelet, 20), (CheckId::Api, 230)];
        let late = [(CheckId::Kubelet, u64::MAX), (CheckId::Api, 230)];
        let (outcome, _) = run_trial(|second| start_slowly(if second < 40 { &early } else { &late })(second));
        assert_eq!(outcome, time_out(CheckId::Kubelet, 240));
    }

    #[test]
    fn check_that_comes_and_goes_is_progress_only_once() {
        assert_eq!(run_trial(|second| observe(second % 20 < 10, None, None)).0, time_out(CheckId::Dns, 240));
    }

    #[test]
    fn progress_without_an_end_has_a_bound() {
        let checks: Vec<_> = (1..=20).map(|step| (CheckId::Workload(step.to_string()), step * 100)).collect();
        assert_eq!(run_trial(start_slowly(&checks)).0, time_out(CheckId::Workload("8".into()), 720));
    }

    /// The supervisor of 0.1.0 judges what a newer OS image has left behind.
    #[test]
    fn sentences_have_the_words_that_installed_supervisors_search_for() {
        let workload = [(CheckId::Workload("mine".into()), u64::MAX)];
        let outcomes = [run_trial(start_slowly(&workload)), run_trial(|_| observe(true, Some("etcd"), None))];
        let [timeout, crash] = outcomes.map(|outcome| match outcome {
            (TrialOutcome::Failed(failure), _) => failure,
            other => panic!("{other:?}"),
        });
        assert!(timeout.reason.starts_with("after ") && timeout.reason.contains("check pod/mine fails"));
        assert!(!crash.reason.starts_with("after "));
        for Failure { cause, reason } in [timeout, crash] {
            assert_eq!(FailureCause::from_stored_reason(&reason), cause);
        }
    }

    #[test]
    fn crash_between_passing_observations_counts() {
        let (outcome, _) = run_trial(|second| observe(false, (second % 31 == 30).then_some("kube-apiserver"), None));
        let cause = FailureCause::Crash { program: "kube-apiserver".into() };
        assert_eq!(Some(outcome), fail(cause, "kube-apiserver keeps failing after 92 s: panic".into()));
    }

    #[test]
    fn lost_network_does_not_excuse_containerd() {
        assert!(matches!(run_trial(|_| observe(true, Some("containerd"), disturb(0))), (TrialOutcome::Failed(_), 2)));
    }

    #[test]
    fn network_that_is_away_for_a_day_gives_no_verdict() {
        assert!(matches!(
            run_trial(|_| observe(true, Some("flanneld"), disturb(0))),
            (TrialOutcome::Unclear { is_cut_off: true, .. }, 240)
        ));
    }

    /// Observes at these seconds. The checks fail in `failing`.
    fn run_at(mut seconds: impl Iterator<Item = u64>, failing: std::ops::Range<u64>) -> Option<(TrialOutcome, u64)> {
        let mut trial = Trial::new(&UpgradeOptions::DEFAULT);
        seconds.find_map(|second| {
            let seen = observe(failing.contains(&second), None, None);
            Some((trial.judge(Duration::from_secs(second), &seen)?, second))
        })
    }

    #[test]
    fn pause_of_the_machine_counts_neither_for_the_timeout_nor_for_the_hold() {
        assert!(matches!(run_at((0..10).chain(300..900), 300..330), Some((TrialOutcome::Passed(_), 390))));
        assert!(matches!(run_at((0..10).chain(300..900), 900..901), Some((TrialOutcome::Passed(_), 360))));
        assert!(matches!(run_at((0..10).chain([9000]), 9000..9030), Some((TrialOutcome::Unclear { .. }, _))));
    }

    #[test]
    fn observations_that_are_all_slow_are_no_pause() {
        assert_eq!(run_at((60..900).step_by(60), 0..900), Some((time_out(CheckId::Dns, 240), 240)));
    }

    #[test]
    fn deleted_node_gives_no_verdict_and_excuses_only_programs_that_need_it() {
        let run = |crashed| run_trial(|_| observe(true, crashed, Some(Disturbance::NodeDeleted)));
        assert!(matches!(run(None), (TrialOutcome::Unclear { is_cut_off: false, .. }, 60)));
        assert!(matches!(run(Some("flanneld")), (TrialOutcome::Unclear { .. }, 60)));
        assert!(matches!(run(Some("kubelet")), (TrialOutcome::Failed(_), 2)));
    }

    #[test]
    fn pods_that_are_refused_after_a_full_disk_give_no_verdict() {
        let run = |kind, check: CheckId| {
            let checks = [(check, 330)];
            let disturbance = |second| disturb(kind).filter(|_| second < 30);
            run_trial(|second| Observation { disturbance: disturbance(second), ..start_slowly(&checks)(second) }).0
        };
        for check in [CheckId::ScheduledPod, CheckId::Dns] {
            assert!(matches!(run(1, check.clone()), TrialOutcome::Unclear { is_cut_off: false, .. }));
            assert_eq!(run(2, check.clone()), time_out(check, 269));
        }
        assert_eq!(run(1, CheckId::Kubelet), time_out(CheckId::Kubelet, 269));
    }

    #[test]
    fn committed_release_does_not_outwait_a_dns_outage() {
        let mut trial = Trial::new_comparison(&UpgradeOptions::DEFAULT, &FailureCause::Boot, Duration::ZERO);
        let outcome =
            (0..).find_map(|second| trial.judge(Duration::from_secs(second), &observe(second < 170, None, None)));
        assert_eq!(outcome, Some(time_out(CheckId::Dns, 60)));
    }

    #[test]
    fn dns_outage_excuses_no_release_whose_kubelet_crashes() {
        let passes = |program: &str, check: CheckId| {
            let cause = FailureCause::Crash { program: program.to_owned() };
            let mut trial = Trial::new_comparison(&UpgradeOptions::DEFAULT, &cause, Duration::ZERO);
            let checks = [(check, u64::MAX)];
            let outcome =
                (0..720).find_map(|second| trial.judge(Duration::from_secs(second), &start_slowly(&checks)(second)));
            matches!(outcome.unwrap(), TrialOutcome::Passed(_))
        };
        assert!(passes("kubelet", CheckId::Dns));
        assert!(!passes("kubelet", CheckId::Kubelet) && !passes("coredns", CheckId::Dns));
    }

    proptest! {
        #[test]
        fn fault_of_the_surroundings_never_fails_a_trial(
            kind in 0..4_usize, startup in 0..200_u64, start in 0..260_u64, length in 1..900_u64, recovery in 0..100_u64
        ) {
            let (outcome, _) = run_trial(|second| {
                let is_disturbed = (start..start + length).contains(&second);
                let is_failing = second < startup || (start..start + length + recovery).contains(&second);
                observe(is_failing, is_disturbed.then_some("etcd"), disturb(kind).filter(|_| is_disturbed))
            });
            prop_assert!(!matches!(outcome, TrialOutcome::Failed(_)), "{outcome:?}");
            let is_too_long = start + length + recovery > 720 || (kind == 0 && length >= 240);
            prop_assert!(is_too_long || matches!(outcome, TrialOutcome::Passed(_)), "{outcome:?}");
        }

        #[test]
        fn release_that_keeps_breaking_never_passes(period in 1..=60_u64, crashes: bool, kind in 0..5_usize) {
            let (outcome, _) = run_trial(|second| {
                let breaks = second % period == 0;
                observe(breaks && !crashes, (breaks && crashes).then_some("kubelet"), disturb(kind))
            });
            prop_assert!(!matches!(outcome, TrialOutcome::Passed(_)), "{outcome:?}");
        }
    }
}
