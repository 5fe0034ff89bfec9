//! The health checks that a trial adds to those of a boot ([`crate::health`]).
//!
//! After a live swap, the Node and the pods look healthy because of what the old release did. So a trial also asks
//! which release each process comes from, and starts a probe pod that sends packets.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use base::certificates::UnixSeconds;
use base::check::{CheckId, FailureCause};
use configuration::settings::Settings;
use serde_json::{Value, json};

use crate::health::{HealthCheckResult, NOT_CHECKED, ObservedPod, passes};
use crate::kubernetes::{PAUSE_IMAGE, select_dns_address};

/// After this many seconds without a restart, the kubelet too forgets a crash loop.
const STABLE_TIME: u64 = 600;
/// The port on which the probe pod reports its results.
pub const PROBE_PORT: u16 = 8080;
/// The variable in which the kubelet tells the probe pod its address.
pub const PROBE_ADDRESS_VARIABLE: &str = "POD_IP";

/// A process whose program is in a release.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReleaseProcess {
    pub pid: i32,
    /// The name of the program; for kubeboot with its subcommand, as in `kubeboot-agent`.
    pub program: String,
    /// The name of the release's mount point.
    pub mount: String,
    pub is_from_active_release: bool,
}

/// Counts the pods on the node. Each has one shim.
pub fn count_pods(processes: &[ReleaseProcess]) -> usize {
    processes.iter().filter(|process| process.program.starts_with("containerd-shim")).count()
}

/// Checks that a program runs, and only from the active release.
pub fn check_program(program: &str, processes: &[ReleaseProcess]) -> HealthCheckResult {
    let instances = processes.iter().filter(|process| process.program == program);
    let result = match instances.min_by_key(|process| process.is_from_active_release) {
        Some(process) if process.is_from_active_release => Ok(format!("process {}", process.pid)),
        Some(process) => Err(format!("process {} is from the previous release", process.pid)),
        // The scheduler decides where CoreDNS runs.
        None if program == "coredns" => Ok("it does not run on this node".to_owned()),
        None => Err("it does not run".to_owned()),
    };
    HealthCheckResult::new(CheckId::program(program), result)
}

/// Returns whether it is time to end the previous release's CoreDNS: as the last program, because its successor needs
/// the API's Service, and a controller-manager to get queries. It ends while that one is still starting.
pub fn is_coredns_due(baseline: &BTreeSet<CheckId>, results: &[HealthCheckResult]) -> bool {
    let coredns = CheckId::program("coredns");
    let is_needed = |check: &CheckId| matches!(check, CheckId::Program(_) | CheckId::KubeProxy) && *check != coredns;
    passes(results, &CheckId::Api)
        && results.iter().any(|result| !result.pass && result.check == coredns)
        && baseline.iter().filter(|check| is_needed(check)).all(|check| passes(results, check))
}

/// Checks each workload of `kube-system` separately, so that one that was broken before hides no other. A pod in a
/// crash loop is ready now and then, so before a trial, `now` lets it fail too.
pub fn check_workloads(pods: &[ObservedPod], now: Option<UnixSeconds>) -> Vec<HealthCheckResult> {
    let mut results = BTreeMap::new();
    for pod in pods.iter().filter(|pod| !pod.finished && !pod.is_mirror) {
        let result = results.entry(pod.workload.clone()).or_insert_with(|| Ok("ready".to_owned()));
        if !pod.is_running() {
            *result = Err(format!("{} is {}", pod.name, pod.describe_state()));
        } else if !pod.is_dns && now.zip(pod.repeated_exit).is_some_and(|(now, exit)| now.abs_diff(exit) < STABLE_TIME)
        {
            *result = Err(format!("{} keeps restarting", pod.name));
        }
    }
    let check = |(workload, result)| HealthCheckResult::new(CheckId::Workload(workload), result);
    results.into_iter().map(check).collect()
}

/// Returns the checks of the baseline that do not pass, in the order of `results`. A check without a result fails,
/// unless it belongs to a workload that has left the node.
pub fn find_failures(baseline: &BTreeSet<CheckId>, results: &[HealthCheckResult]) -> Vec<HealthCheckResult> {
    let failed = results.iter().filter(|result| !result.pass && baseline.contains(&result.check)).cloned();
    let missing = baseline.iter().filter(|check| !check.may_vanish() && results.iter().all(|it| it.check != **check));
    failed.chain(missing.map(|check| HealthCheckResult::new(check.clone(), Err(NOT_CHECKED)))).collect()
}

/// Fails the check of a workload that made a release a suspect and has left since: the committed release has not shown
/// that it would pass that check.
pub fn check_departed_workload(suspect: &FailureCause, results: &[HealthCheckResult]) -> Option<HealthCheckResult> {
    let FailureCause::Timeout { check: Some(check @ CheckId::Workload(_)) } = suspect else { return None };
    let has_left = results.iter().all(|result| result.check != *check);
    has_left.then(|| HealthCheckResult::new(check.clone(), Err("the workload has left the node")))
}

/// Returns whether a crash of this program counts: only if it worked before the trial.
pub fn counts_crash(baseline: &BTreeSet<CheckId>, program: &str) -> bool {
    match program {
        "kubeboot" => true,
        "coredns" => baseline.contains(&CheckId::Dns),
        program => baseline.contains(&CheckId::program(program)),
    }
}

/// Builds the probe pod. It runs the OS image's kubeboot, which the release under test can't change.
pub fn build_probe_pod(name: &str, settings: &Settings) -> Value {
    let services = settings.cluster.service_cidr;
    let api = SocketAddr::new(services.nth(1).unwrap_or(services.address), 443);
    let mut command = vec!["/kubeboot".to_owned(), "probe".to_owned(), format!("--api={api}")];
    if settings.addons.iter().any(|addon| addon == "coredns") {
        command.push(format!("--dns={}", SocketAddr::new(select_dns_address(settings), 53)));
    }
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name, "namespace": "kube-system"},
        "spec": {
            "terminationGracePeriodSeconds": 1,
            "tolerations": [{"operator": "Exists"}],
            "containers": [{
                "name": "probe",
                "image": PAUSE_IMAGE,
                "imagePullPolicy": "Never",
                "command": command,
                "env": [{"name": PROBE_ADDRESS_VARIABLE, "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}}],
                "securityContext": {
                    "allowPrivilegeEscalation": false,
                    "capabilities": {"drop": ["ALL"]},
                    "readOnlyRootFilesystem": true,
                    "runAsUser": 65534,
                },
                "volumeMounts": [{"name": "kubeboot", "mountPath": "/kubeboot", "readOnly": true}],
            }],
            "volumes": [{"name": "kubeboot", "hostPath": {"path": "/usr/bin/kubeboot", "type": "File"}}],
        },
    })
}

#[cfg(test)]
mod tests {
    use base::api_objects::Pod;

    use crate::health::observe_pods;
    use crate::upgrade::checks::*;

    #[test]
    fn process_of_the_old_release_fails_its_check() {
        let kubelet = |is_from_active_release| ReleaseProcess {
            pid: 1,
            program: "kubelet".into(),
            mount: String::new(),
            is_from_active_release,
        };
        assert!(check_program("kubelet", &[kubelet(true)]).pass);
        assert!(!check_program("kubelet", &[kubelet(true), kubelet(false)]).pass);
        assert!(!check_program("containerd", &[kubelet(true)]).pass);
    }

    #[test]
    fn coredns_restarts_after_the_programs_that_worked_before() {
        let name = |name: &str| CheckId::from(name.to_owned());
        let worked = ["api", "kube-proxy", "program/kube-controller-manager", "program/coredns", "static-pods"];
        let is_due = |failing: &[&str]| {
            let check = |check: &&str| {
                HealthCheckResult::new(name(check), if failing.contains(check) { Err("no") } else { Ok(String::new()) })
            };
            let results: Vec<_> = worked.iter().chain(&["program/flanneld"]).map(check).collect();
            is_coredns_due(&worked.map(name).into(), &results)
        };
        assert!(is_due(&["program/coredns", "static-pods", "program/flanneld"]));
        assert!(!is_due(&[]), "it is from the active release");
        for needed in &worked[..3] {
            assert!(!is_due(&["program/coredns", needed]), "{needed}");
        }
    }

    #[test]
    fn report_of_an_earlier_container_shows_no_start() {
        let has_started = |phase: &str, state: Value, id: &str| {
            let status = json!({"phase": phase, "containerStatuses": [{"containerID": id, "state": state}]});
            let pods = serde_json::from_value::<Vec<Pod>>(json!([{"status": status}])).unwrap();
            observe_pods(&pods, &BTreeSet::from(["new".to_owned()]))[0].has_started()
        };
        assert!(has_started("Running", json!({"running": {}}), "containerd://new"));
        assert!(!has_started("Running", json!({"running": {}}), "containerd://old"));
        assert!(!has_started("Running", json!({"waiting": {"reason": "CrashLoopBackOff"}}), "containerd://old"));
        assert!(!has_started("Pending", json!({}), ""));
    }

    #[test]
    fn pod_that_was_broken_before_does_not_count() {
        let observe = |pods: &[(&str, &str)]| {
            let build_pod = |(name, ready): &(&str, &str)| {
                let status = json!({"phase": "Running", "conditions": [{"type": "Ready", "status": ready}]});
                json!({"metadata": {"name": name, "generateName": name[..name.len() - 1]}, "status": status})
            };
            let pods = serde_json::from_value::<Vec<Pod>>(pods.iter().map(build_pod).collect()).unwrap();
            check_workloads(&observe_pods(&pods, &BTreeSet::new()), None)
        };
        let before = observe(&[("broken-1", "False"), ("check-1", "True"), ("moved-1", "True")]);
        let baseline = before.into_iter().filter(|result| result.pass).map(|result| result.check).collect();
        assert_eq!(find_failures(&baseline, &observe(&[("broken-1", "False"), ("check-2", "True")])), []);
        let failures = find_failures(&baseline, &observe(&[("broken-1", "False"), ("check-2", "False")]));
        assert_eq!(failures, [HealthCheckResult::new("pod/check".to_owned(), Err("check-2 is running, not ready"))]);
    }

    #[test]
    fn ready_pod_in_a_crash_loop_is_broken_before_a_trial() {
        let passes = |restarts: u32, reason: &str, now| {
            let last = json!({"terminated": {"reason": reason, "finishedAt": "1970-01-02T00:00:00Z"}});
            let containers = json!([{"restartCount": restarts, "lastState": last}]);
            let status = json!({"conditions": [{"type": "Ready", "status": "True"}], "containerStatuses": containers});
            check_workloads(
                &observe_pods(&[serde_json::from_value(json!({"status": status})).unwrap()], &BTreeSet::new()),
                now,
            )[0]
            .pass
        };
        assert!(!passes(2, "Error", Some(86_420)));
        assert!(passes(2, "Error", Some(87_000)) && passes(2, "Error", None) && passes(1, "Error", Some(86_420)));
        assert!(passes(9, "Unknown", Some(86_420)), "the machine has booted");
    }

    #[test]
    fn addon_that_swaps_have_restarted_is_in_no_crash_loop() {
        let passes = |label: &str, reason: &str| {
            let last = json!({"terminated": {"reason": reason, "finishedAt": "1970-01-02T00:00:00Z"}});
            let containers = json!([{"restartCount": 2, "lastState": last}]);
            let status = json!({"conditions": [{"type": "Ready", "status": "True"}], "containerStatuses": containers});
            let pod: Pod =
                serde_json::from_value(json!({"spec": {"nodeSelector": {label: ""}}, "status": status})).unwrap();
            check_workloads(&observe_pods(&[pod], &BTreeSet::new()), Some(86_420))[0].pass
        };
        let addon = configuration::settings::addons::NODE_LABEL;
        assert!(passes(addon, "Completed"));
        assert!(!passes(addon, "Error") && !passes("other", "Completed"));
    }

    #[test]
    fn check_without_a_result_fails() {
        assert_eq!(find_failures(&[CheckId::NewPod].into(), &[])[0].observed, NOT_CHECKED);
    }
}
