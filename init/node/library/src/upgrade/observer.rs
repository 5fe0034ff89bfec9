//! Observes a node before and during a trial: health checks, crashes, and the surroundings.

use std::collections::BTreeMap;
use std::time::Duration;

use base::check::CheckId;
use base::paths;
use common::enrolment::channel::{Channel, ChannelTimeouts};
use common::enrolment::tls;
use common::sys::error::HostError;
use common::sys::root::SystemRoot;
use common::sys::{clock, files, process, systemd};
use model::health::{self, HealthCheckResult, Outcome};
use model::kubernetes::kubelet;
use model::kubernetes::static_pods::POD_NAMES;
use model::upgrade::checks::{ReleaseProcess, check_program, check_workloads, count_pods};
use model::upgrade::crash_message::{SEARCHED_LINES, find_crash_message};
use model::upgrade::surroundings::Disturbance;
use model::upgrade::swap::list_programs;
use model::upgrade::trial::{Crash, MAX_CRASHES};
use protocol::admin::redact::redact_line;

use crate::cluster::health_checks::HealthObserver;
use crate::machine::volume_disk;
use crate::state::ThisNode;
use crate::upgrade::container_logs::{list_log_folders, read_crash_message, read_restart_count};
use crate::upgrade::probe_pod::ProbePod;
use crate::upgrade::processes::list_release_processes;
use crate::upgrade::scheduled_pod::ScheduledPod;
use crate::upgrade::surroundings;

const PROGRAM_TIMEOUT: Duration = Duration::from_secs(60);

/// Observes the node under one release.
pub struct TrialObserver {
    root: SystemRoot,
    pub this_node: ThisNode,
    programs: Vec<&'static str>,
    /// None until the boot has configured the node.
    health: Option<HealthObserver>,
    pub probe_pod: Option<ProbePod>,
    scheduled_pod: ScheduledPod,
    /// How many pods must still fit on the node for the probe pod to start.
    pub needed_room: usize,
    /// Whether the probe pod was left out for lack of room, at the last observation.
    pub lacks_room: bool,
    /// Whether the API server had no Node of this machine, at the last observation.
    pub lacks_node: bool,
    /// Whether a step of the clock has disturbed any observation so far.
    pub has_met_clock_step: bool,
    /// Whether a ready pod fails its check if it has just restarted again.
    pub distrusts_crashing_pods: bool,
    has_admin_api_answered: bool,
    /// The result of the release's `kubeboot plan`, once it has passed.
    boot_check: Option<String>,
    /// The last count of restarts of each unit, and of each folder with a container's logs.
    restarts: BTreeMap<String, u32>,
    boot_time: u64,
}

impl TrialObserver {
    pub fn new(root: &SystemRoot) -> Result<Self, HostError> {
        let this_node = ThisNode::load(root)?;
        Ok(TrialObserver {
            root: root.clone(),
            programs: list_programs(&this_node.expected_state(String::new())),
            this_node,
            health: None,
            probe_pod: None,
            scheduled_pod: ScheduledPod::default(),
            needed_room: 2,
            lacks_room: false,
            lacks_node: false,
            has_met_clock_step: false,
            distrusts_crashing_pods: false,
            has_admin_api_answered: false,
            boot_check: None,
            restarts: BTreeMap::new(),
            boot_time: surroundings::read_boot_time(),
        })
    }

    pub fn find_disturbance(&self) -> Option<Disturbance> {
        surroundings::observe_surroundings(&self.root, &self.this_node, self.boot_time).find_disturbance()
    }

    /// Runs every check anew. Causes come before their consequences.
    pub fn run_checks(&mut self) -> Vec<HealthCheckResult> {
        (self.lacks_room, self.lacks_node) = (false, false);
        let processes = list_release_processes(&self.root);
        let mut results: Vec<_> = self.programs.iter().map(|program| check_program(program, &processes)).collect();
        if !files::exists(&self.root.path(paths::EFFECTIVE_SETTINGS)) {
            return results;
        }
        // The previous release's agent must not answer for this one.
        if check_program("kubeboot-agent", &processes).pass {
            results.push(HealthCheckResult::new(CheckId::AdminApi, self.check_admin_api()));
        }
        results.extend(volume_disk::check_disks(&self.root, &self.this_node));
        results.extend(self.run_node_checks(&processes));
        results.push(check_program("coredns", &processes));
        results.push(HealthCheckResult::new(CheckId::NextBoot, self.check_next_boot()));
        results
    }

    fn run_node_checks(&mut self, processes: &[ReleaseProcess]) -> Vec<HealthCheckResult> {
        let mut observer = match self.health.take().map_or_else(|| HealthObserver::new(&self.root, &self.this_node), Ok)
        {
            Ok(observer) => observer,
            Err(error) => return vec![HealthCheckResult::new(CheckId::Api, Err(error))],
        };
        observer.observe_for_trial();
        let mut results = health::evaluate_checks(observer.expected(), observer.observed());
        results.retain(|result| result.check != CheckId::SystemPods);
        self.lacks_node = health::passes(&results, &CheckId::Api)
            && matches!(observer.observed().node, Some(Err(_)))
            && matches!(observer.api().read_node(&self.this_node.node.name), Ok(None));
        // Without an answer the observer is dropped, so that the next one reads a renewed certificate.
        let Some(Ok(pods)) = &observer.observed().pods else { return results };
        // On a full node, the kubelet would evict a user's pod to make room for the probe pod.
        let has_room = count_pods(processes) + self.needed_room <= find_pod_limit(&self.this_node.settings);
        if self.probe_pod.is_none() && has_room {
            self.probe_pod = ProbePod::start(&self.root, &self.this_node.settings).ok();
        }
        self.lacks_room = self.probe_pod.is_none();
        if self.lacks_room {
            results.push(HealthCheckResult::new(CheckId::NewPod, Err("the node has no room for the probe pod")));
        }
        // A user's own network plugin is not part of the release.
        results.extend(
            self.probe_pod.iter().flat_map(|pod| pod.run_checks(&self.root, pods, observer.expected().has_flannel)),
        );
        if self.probe_pod.is_some() {
            let result = self.scheduled_pod.run_check(observer.api(), &self.this_node.node.name);
            results.extend(result.map(|result| HealthCheckResult::new(CheckId::ScheduledPod, result)));
        }
        results.extend(check_workloads(pods, self.distrusts_crashing_pods.then(clock::unix_seconds)));
        self.health = Some(observer);
        results
    }

    /// Connects only until it has succeeded, because the agent logs and limits connections that prove nothing.
    fn check_admin_api(&mut self) -> Outcome {
        let address = (self.this_node.node.address, protocol::enrolment::PORT).into();
        if !self.has_admin_api_answered {
            let config = tls::build_client_config().map_err(|error| error.to_string())?;
            Channel::connect(&address, config, ChannelTimeouts::default())
                .map_err(|error| format!("{address}: {error}"))?;
        }
        self.has_admin_api_answered = true;
        Ok(format!("{address} answers"))
    }

    /// A live swap runs no boot. `kubeboot plan` takes a boot's path up to its first change.
    fn check_next_boot(&mut self) -> Outcome {
        if self.boot_check.is_none() {
            let program = format!("{}/bin/kubeboot", paths::RELEASE_MOUNT);
            process::run_program(&program, &["plan"], PROGRAM_TIMEOUT).map_err(|error| error.to_string())?;
        }
        Ok(self.boot_check.insert("kubeboot plan succeeds".to_owned()).clone())
    }

    /// Returns the crashes since the previous call. systemd and the kubelet count them, so none falls between two
    /// observations, and no API server is needed.
    pub fn collect_crashes(&mut self) -> Vec<Crash> {
        let mut crashes = Vec::new();
        let units = self.programs.iter().copied().filter(|program| !POD_NAMES.contains(program));
        let units: Vec<&str> = ["kubeboot"].into_iter().chain(units).collect();
        let states = systemd::read_properties_of_units(&units, &["NRestarts", "ActiveState"]).unwrap_or_default();
        for (unit, state) in units.into_iter().zip(states) {
            let restarts = state.get("NRestarts").and_then(|count| count.parse().ok()).unwrap_or_default();
            // systemd does not repeat a boot that can't succeed.
            let has_given_up = unit == "kubeboot" && state.get("ActiveState").is_some_and(|state| state == "failed");
            let count = if has_given_up { MAX_CRASHES } else { self.count_new_restarts(unit.to_owned(), restarts) };
            crashes.extend((count > 0).then(|| Crash {
                program: unit.to_owned(),
                count,
                message: read_last_message(unit),
            }));
        }
        for (program, folder) in list_log_folders(&self.root) {
            let Some(restarts) = read_restart_count(&folder, self.boot_time) else { continue };
            let known = self.restarts.entry(folder.display().to_string()).or_insert(restarts);
            let count = restarts.saturating_sub(*known);
            *known += count;
            // The kubelet deletes the previous log as soon as the next container has ended too.
            let logs = [restarts.saturating_sub(1), restarts].map(|count| folder.join(format!("{count}.log")));
            let message = || read_crash_message(logs.iter().find(|log| files::exists(log)).unwrap_or(&logs[1]));
            crashes.extend((count > 0).then(|| Crash { program: program.to_owned(), count, message: message() }));
        }
        crashes
    }

    /// Lets the next restart of each CoreDNS container pass, because the supervisor is about to cause it.
    pub fn expect_coredns_restart(&mut self) {
        for (_, folder) in list_log_folders(&self.root).into_iter().filter(|(program, _)| *program == "coredns") {
            let restarts = read_restart_count(&folder, self.boot_time);
            self.restarts.extend(restarts.map(|restarts| (folder.display().to_string(), restarts + 1)));
        }
    }

    fn count_new_restarts(&mut self, key: String, restarts: u32) -> u32 {
        self.restarts.insert(key, restarts).map_or(0, |before| restarts.saturating_sub(before))
    }
}

/// Returns how many pods this machine's kubelet admits.
pub fn find_pod_limit(settings: &configuration::settings::Settings) -> usize {
    kubelet::compute_pod_limit(settings, std::thread::available_parallelism().map_or(1, usize::from))
}

/// Returns why a service's program has ended, by what it has logged at this boot.
pub fn read_last_message(unit: &str) -> String {
    // The journal often can't tell the unit of a process that ends at once, but it knows the name of the stream.
    let filter = if unit.starts_with("kubeboot-") {
        format!("_SYSTEMD_UNIT={unit}.service")
    } else {
        format!("--identifier={unit}")
    };
    let length = format!("--lines={SEARCHED_LINES}");
    let arguments = ["--boot", "--quiet", "--output=cat", "--reverse", &length, &filter];
    let output = process::run_program("journalctl", &arguments, PROGRAM_TIMEOUT).unwrap_or_default();
    redact_line(&find_crash_message(output.lines()).unwrap_or_default())
}
