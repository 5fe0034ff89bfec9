//! What a trial of settings observes beyond that of a release: that their readers have restarted, and that they are in
//! effect.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use base::check::CheckId;
use common::sys::error::HostError;
use configuration::settings::Settings;
use coordination::rollout::settings::record::INTERRUPTED_TRIAL;
use model::disk::volumes::DiskPurpose;
use model::health::{HealthCheckResult, passes};
use model::upgrade::checks::ReleaseProcess;
use model::upgrade::surroundings::Disturbance;
use model::upgrade::swap::list_programs;
use model::upgrade::trial::{Observation, Trial, TrialOutcome};
use node::upgrade::observer::TrialObserver;
use node::upgrade::processes::list_release_processes;
use node::upgrade::trial::{Baseline, Candidate, compare_with_baseline, observe_baseline, watch_trial};
use tracing::warn;

use crate::reconfigure::Change;

/// The programs that don't exit for lack of an API server.
const INDEPENDENT_PROGRAMS: [&str; 5] = ["containerd", "kubelet", "kube-proxy", "etcd", "kube-apiserver"];

/// Settings on trial, and what the node is compared with.
pub(super) struct WatchedSettings<'a> {
    change: &'a Change<'a>,
    baseline: BTreeSet<CheckId>,
    /// The settings that were not in effect before, and why. They count again once that has changed.
    ineffective: Vec<HealthCheckResult>,
    /// The programs that must start again, and the processes from before.
    restarts: Vec<&'static str>,
    processes: Vec<ReleaseProcess>,
    is_after_boot: bool,
    /// Whether all other settings have had their trial here. An issuer that is down then says nothing about these.
    is_only_about_kubelet: bool,
}

impl<'a> WatchedSettings<'a> {
    /// Observes the node before the change.
    pub(super) fn before_change(change: &'a Change<'a>, restarts: &BTreeSet<&str>) -> Result<Self, HostError> {
        let baseline = observe_checks(change, None)?;
        if baseline.lacks_node {
            let error = HostError::unexpected(Disturbance::NodeDeleted);
            return Err(error.context(format!("{INTERRUPTED_TRIAL} before any change")));
        }
        let mut watched = Self::new(change, baseline.select(true));
        watched.ineffective = change.system.check_effects(&change.this_node);
        watched.restarts = list_programs(&change.this_node.expected_state(String::new()));
        watched.restarts.retain(|program| restarts.contains(program));
        Ok(WatchedSettings { processes: list_release_processes(change.root), ..watched })
    }

    /// Lets programs keep running although they might have had to restart.
    pub(super) fn excuse_restarts(&mut self, is_unchanged: impl Fn(&str) -> bool) {
        self.restarts.retain(|program| !is_unchanged(program));
    }

    /// What must work on any node that has just booted. It is Ready, and starts pods, only with a network plugin.
    pub(super) fn after_boot(change: &'a Change<'a>, is_only_about_kubelet: bool) -> Self {
        let expected = change.this_node.expected_state(String::new());
        let programs = list_programs(&expected).into_iter().map(CheckId::program);
        let with_network = [CheckId::Kubelet, CheckId::NewPod].into_iter().filter(|_| expected.has_flannel);
        let baseline = programs.chain([CheckId::Api]).chain(with_network).collect();
        WatchedSettings { is_after_boot: true, is_only_about_kubelet, ..Self::new(change, baseline) }
    }

    /// A disk that takes the place of another must be in use. A first one loses nothing, and may need a repair.
    pub(super) fn require_new_disks(&mut self, before: &Settings) {
        let now = &self.change.this_node.settings;
        let is_new = |it: &DiskPurpose| it.find_disk(before).is_some_and(|old| Some(old) != it.find_disk(now));
        self.baseline.extend(DiskPurpose::ALL.into_iter().filter(is_new).map(DiskPurpose::check));
    }

    fn new(change: &'a Change<'a>, baseline: BTreeSet<CheckId>) -> Self {
        let (ineffective, restarts, processes, is_after_boot, is_only_about_kubelet) = Default::default();
        WatchedSettings { change, baseline, ineffective, restarts, processes, is_after_boot, is_only_about_kubelet }
    }

    /// Watches the settings that are in effect now, until there is an outcome.
    pub(super) fn watch(&mut self) -> Result<TrialOutcome, HostError> {
        let Change { root, system, request, .. } = self.change;
        watch_trial(*system, TrialObserver::new(root)?, Trial::new(&request.options), self)
            .ok_or_else(|| HostError::unexpected("the trial was ended"))
    }

    /// Waits until the node is as healthy as before the trial, so that the next revision finds it so.
    pub(super) fn await_recovery(&self) {
        match observe_checks(self.change, Some(&self.baseline)) {
            Ok(now) => now.missed.iter().for_each(|it| warn!("the check {} still fails: {}", it.check, it.observed)),
            Err(error) => warn!("{error}"),
        }
    }
}

/// No disturbance ends the wait, because other settings may be its cure.
fn observe_checks(change: &Change<'_>, earlier: Option<&BTreeSet<CheckId>>) -> Result<Baseline, HostError> {
    let (observer, options) = (&mut TrialObserver::new(change.root)?, &change.request.options);
    let Ok(baseline) = observe_baseline(change.system, observer, options, earlier, |_, _| Ok::<_, Infallible>(true));
    Ok(baseline)
}

impl Candidate for WatchedSettings<'_> {
    fn observe(&mut self, observer: &mut TrialObserver, _: Duration) -> Option<Observation> {
        let Change { root, system, .. } = self.change;
        let (checked, processes) = (system.run_checks(observer), list_release_processes(root));
        // A program that restarts must run afterwards, even if it was down before.
        let restarted =
            self.restarts.iter().map(|program| system.check_restart(program, [&self.processes, &processes]));
        let results: Vec<_> = restarted.chain(checked).collect();
        let mut required = self.baseline.clone();
        required.extend(self.restarts.iter().copied().map(CheckId::program));
        // A revision may disable CoreDNS. After a boot, the node's own pods may have filled it.
        let has_dns = observer.this_node.expected_state(String::new()).dns_name.is_some();
        required.retain(|check| match check {
            CheckId::Dns | CheckId::PodNetwork => has_dns,
            CheckId::NewPod => !(self.is_after_boot && observer.lacks_room),
            _ => true,
        });
        let mut seen = compare_with_baseline(*system, observer, &required, &results);
        // A new machine has had no Node, and the settings may be why.
        seen.disturbance.take_if(|_| self.is_after_boot && !self.is_only_about_kubelet);
        seen.crashes.retain(|crash| match crash.program.as_str() {
            "kubeboot" | "coredns" => false,
            program => passes(&results, &CheckId::Api) || INDEPENDENT_PROGRAMS.contains(&program),
        });
        if seen.failures.is_empty() {
            seen.failures = system.check_effects(&observer.this_node);
            seen.failures.retain(|result| !result.pass && !self.ineffective.contains(result));
            seen.failures.retain(|result| !self.is_only_about_kubelet || result.check == CheckId::KubeletConfig);
            seen.lacks_effect = !seen.failures.is_empty();
        }
        Some(seen)
    }

    fn announce(&mut self, state: &str) {
        self.change.announce(&format!("on trial: {state}"));
    }
}
