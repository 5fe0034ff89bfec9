//! The trial of settings: that of a release ([`Trial`]), with the checks that they are in effect.

use std::collections::BTreeSet;
use std::time::Duration;

use model::health::{self, HealthCheckResult};
use model::upgrade::UpgradeOptions;
use model::upgrade::checks::{ReleaseProcess, find_failures};
use model::upgrade::swap::list_programs;
use model::upgrade::trial::{Observation, Trial, TrialOutcome};
use tracing::warn;

use crate::node::ThisNode;
use crate::sys::error::HostError;
use crate::sys::root::SystemRoot;
use crate::sys::{clock, wait};
use crate::upgrade::observer::{NO_ROOM, TrialObserver};
use crate::upgrade::processes::list_release_processes;
use crate::upgrade::settings::checks::{check_effects, check_restart};

const NEW_POD: &str = "new-pod";
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a check must fail before a trial to count as broken before.
const BASELINE_TIMEOUT: Duration = Duration::from_secs(45);
/// How long a healthy node may take to put a setting into effect. The API server asks an issuer every 10 s.
const EFFECT_TIMEOUT: Duration = Duration::from_secs(45);
/// The programs that don't exit for lack of an API server.
const INDEPENDENT_PROGRAMS: [&str; 5] = ["containerd", "kubelet", "kube-proxy", "etcd", "kube-apiserver"];

/// What a trial compares the node with.
#[derive(Default)]
pub(super) struct Baseline {
    passing: BTreeSet<String>,
    /// The settings that were not in effect before, and why. They count again once that has changed.
    ineffective: Vec<HealthCheckResult>,
    /// The programs that must start again, and the processes from before.
    restarts: Vec<&'static str>,
    processes: Vec<ReleaseProcess>,
    is_after_boot: bool,
    /// Whether all other settings have had their trial here. An issuer that is down then says nothing about these.
    is_only_about_kubelet: bool,
}

impl Baseline {
    pub(super) fn observe(root: &SystemRoot, restarts: &BTreeSet<&str>) -> Result<Self, HostError> {
        let (mut observer, mut passing, start) = (TrialObserver::new(root)?, BTreeSet::new(), clock::monotonic());
        observer.distrusts_crashing_pods = true;
        loop {
            let results = observer.run_checks();
            passing.extend(results.iter().filter(|result| result.pass).map(|result| result.check.clone()));
            if health::all_pass(&results) || clock::monotonic() - start >= BASELINE_TIMEOUT {
                break;
            }
            wait::sleep(CHECK_INTERVAL);
        }
        let mut ineffective = check_effects(root, &observer.this_node);
        ineffective.retain(|result| !result.pass);
        let mut programs = list_programs(&observer.this_node.expected_state(String::new()));
        programs.retain(|program| restarts.contains(program));
        Ok(Baseline {
            passing,
            ineffective,
            restarts: programs,
            processes: list_release_processes(root),
            ..Baseline::default()
        })
    }

    /// What must work on any node that has just booted. It is Ready, and starts pods, only with a network plugin.
    pub(super) fn of_booted_node(this_node: &ThisNode, is_only_about_kubelet: bool) -> Self {
        let expected = this_node.expected_state(String::new());
        let programs = list_programs(&expected).into_iter().map(|program| format!("program/{program}"));
        let checks = if expected.has_flannel { &["api", "kubelet", NEW_POD][..] } else { &["api"] };
        let checks = checks.iter().copied().map(str::to_owned);
        Baseline {
            passing: programs.chain(checks).collect(),
            is_after_boot: true,
            is_only_about_kubelet,
            ..Baseline::default()
        }
    }

    fn observe_node(&self, root: &SystemRoot, observer: &mut TrialObserver) -> Observation {
        let (results, processes) = (observer.run_checks(), list_release_processes(root));
        let restarted = self.restarts.iter().map(|program| check_restart(root, program, [&self.processes, &processes]));
        let mut failures: Vec<_> =
            restarted.filter(|result| !result.pass).chain(find_failures(&self.passing, &results)).collect();
        // A revision may disable CoreDNS.
        let has_dns = observer.this_node.expected_state(String::new()).dns_name.is_some();
        failures.retain(|failure| has_dns || !["dns", "pod-network"].contains(&failure.check.as_str()));
        // After a boot, the node's own pods may have filled it.
        failures.retain(|failure| !(self.is_after_boot && failure.check == NEW_POD && failure.observed == NO_ROOM));
        let has_api = results.iter().any(|result| result.check == "api" && result.pass);
        let mut crashes = observer.collect_crashes();
        crashes.retain(|crash| {
            let program = crash.program.as_str();
            (self.restarts.contains(&program) || self.passing.contains(&format!("program/{program}")))
                && program != "coredns"
                && (has_api || INDEPENDENT_PROGRAMS.contains(&program))
        });
        Observation { failures, crashes, disturbance: None }
    }

    /// Watches the settings that are in effect now, until there is an outcome.
    pub(super) fn watch_trial(
        &self,
        root: &SystemRoot,
        options: &UpgradeOptions,
        announce: impl Fn(&str),
    ) -> Result<TrialOutcome, HostError> {
        let (mut observer, mut trial, start) = (TrialObserver::new(root)?, Trial::new(options), clock::monotonic());
        let mut ineffective_since = None;
        loop {
            let mut seen = self.observe_node(root, &mut observer);
            let is_healthy = seen.failures.is_empty();
            if is_healthy {
                seen.failures = check_effects(root, &observer.this_node);
                seen.failures.retain(|result| !result.pass && !self.ineffective.contains(result));
                seen.failures.retain(|result| !self.is_only_about_kubelet || result.check == "kubelet.config");
            }
            let (now, problem) = (clock::monotonic() - start, seen.describe_problem());
            ineffective_since = (is_healthy && !seen.failures.is_empty()).then(|| ineffective_since.unwrap_or(now));
            if let Some((_, problem)) =
                ineffective_since.filter(|since| now - *since >= EFFECT_TIMEOUT).zip(problem.clone())
            {
                return Ok(TrialOutcome::Failed(problem));
            }
            seen.disturbance = problem.as_ref().and_then(|_| observer.find_disturbance());
            if let Some(outcome) = trial.judge(now, &seen) {
                return Ok(outcome);
            }
            let state =
                problem.map_or("all health checks pass".to_owned(), |problem| format!("waiting, because {problem}"));
            announce(&format!("on trial: {state}"));
            wait::sleep(CHECK_INTERVAL);
        }
    }

    /// Waits until the node is as healthy as before the trial, so that the next revision finds it so.
    pub(super) fn await_recovery(&self, root: &SystemRoot, options: &UpgradeOptions) {
        let recovered = TrialObserver::new(root).and_then(|mut observer| {
            let timeout = Duration::from_secs(options.timeout.into());
            Ok(wait::wait_until("the node to be healthy again", timeout, CHECK_INTERVAL, || {
                find_failures(&self.passing, &observer.run_checks())
                    .pop()
                    .map_or(Ok(()), |failure| Err(failure.observed))
            })?)
        });
        if let Err(error) = recovered {
            warn!("{error}");
        }
    }
}
