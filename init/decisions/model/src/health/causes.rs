//! Which failing checks are only consequences of another one, so that an admin reads one cause and one fix.

use base::check::CheckId;
use base::fix::{Condition, Fix, Problem};

use crate::health::{HealthCheckResult, NO_DNS_ANSWER};

/// Lists the checks without which this one can't pass. No check is its own cause, also not by way of others.
fn list_possible_causes(result: &HealthCheckResult) -> &'static [CheckId] {
    match result.check {
        // A machine with these faults can't judge the quorum, and a reboot costs less than a recovery.
        CheckId::Quorum => &[CheckId::Var, CheckId::Address, CheckId::Clock],
        CheckId::Etcd => &[CheckId::Var, CheckId::Address, CheckId::Quorum, CheckId::Clock],
        CheckId::Api => &[CheckId::Etcd, CheckId::Address, CheckId::Clock],
        CheckId::Authorities => &[CheckId::Clock],
        CheckId::Kubelet | CheckId::Network | CheckId::KubeProxy => &[CheckId::Api, CheckId::Registration],
        CheckId::Flannel => &[CheckId::Network, CheckId::Registration],
        CheckId::PodTraffic => &[CheckId::Address, CheckId::Flannel],
        CheckId::SystemPods if result.observed == NO_DNS_ANSWER => &[CheckId::Dns],
        CheckId::StaticPods | CheckId::SystemPods | CheckId::Addons => {
            &[CheckId::Var, CheckId::ContainerDisk, CheckId::Api]
        }
        CheckId::Dns => &[CheckId::Api, CheckId::KubeProxy, CheckId::Flannel, CheckId::PodTraffic],
        _ => &[],
    }
}

fn find_root_cause(result: &HealthCheckResult, failures: &[HealthCheckResult]) -> Option<CheckId> {
    let find_failure = |check: &CheckId| failures.iter().find(|failure| failure.check == *check);
    let direct = list_possible_causes(result).iter().find_map(find_failure)?;
    Some(find_root_cause(direct, failures).unwrap_or_else(|| direct.check.clone()))
}

/// Gives each failing check the first failure of the chain that leads to it, if there is one.
pub fn assign_causes<'a>(results: impl IntoIterator<Item = &'a mut HealthCheckResult>) {
    let failing: Vec<&mut HealthCheckResult> = results.into_iter().filter(|result| !result.pass).collect();
    let failures: Vec<HealthCheckResult> = failing.iter().map(|result| HealthCheckResult::clone(result)).collect();
    for result in failing {
        result.cause = find_root_cause(result, &failures);
    }
}

/// Says where to look next for the programs that fail by themselves on the node `name`, and what may mend them.
/// Boots and trials store the bare observations. Until an upgrade or a rollback has ended, a reboot would be refused.
pub fn add_fixes(results: &mut [HealthCheckResult], name: &str, is_control_plane: bool, is_upgrading: bool) {
    let advise = |program: &str, flag: &str| {
        let logs = format!("kubeboot logs {program}");
        match is_upgrading {
            true => Fix::new("wait for its upgrade or rollback, which restarts programs. See: ").run_here(logs),
            false => Fix::new("see why: ")
                .run_here(logs)
                .say(". ")
                .run_if(Condition::Lasts, format!("kubeboot node reboot {name}{flag}")),
        }
    };
    // A node drains itself, for which it needs its API server and its kubelet.
    let without_drain = " --without-drain";
    for result in results.iter_mut().filter(|result| !result.pass && result.cause.is_none()) {
        let fix = match result.check {
            CheckId::Api if !is_control_plane => {
                Fix::new("ask a control plane, which also knows whether a lost quorum needs etcd recover: ")
                    .run_on("CONTROL-PLANE", "kubeboot status")
            }
            CheckId::Api => advise("kube-apiserver", without_drain),
            CheckId::Etcd => advise("etcd", without_drain),
            CheckId::Kubelet => advise("kubelet", without_drain),
            CheckId::Flannel => advise("flanneld", ""),
            CheckId::KubeProxy => advise("kube-proxy", ""),
            _ => continue,
        };
        let problem = Problem::new(result.observed.trim_end_matches('.'), fix);
        *result = HealthCheckResult::from_outcome(result.check.clone(), Err(problem));
    }
}

#[cfg(test)]
mod tests {
    use crate::health::causes::*;

    /// Returns the lines of these failing checks, beside a check `var` that passes.
    fn describe_failures(failures: &[(&str, &str)]) -> Vec<String> {
        let fail = |(name, observed): &(&str, &str)| HealthCheckResult::new((*name).to_owned(), Err(*observed));
        let mut results: Vec<_> = failures.iter().map(fail).collect();
        results.push(HealthCheckResult::new(CheckId::Var, Ok::<_, &str>(String::new())));
        assign_causes(&mut results);
        results.iter().filter(|result| !result.pass).map(HealthCheckResult::describe).collect()
    }

    #[test]
    fn consequences_name_the_first_failure_of_their_chain() {
        let lines = describe_failures(&[("dns", "a"), ("api", "b"), ("etcd", "c"), ("quorum", "lost"), ("disk", "d")]);
        let because = "because the check quorum fails";
        assert_eq!(lines, [because, because, because, "lost", "d"]);
    }

    #[test]
    fn wrong_clock_explains_the_api_and_the_quorum() {
        let because = "because the check clock fails";
        let of_worker = describe_failures(&[("api", "a"), ("kubelet", "b"), ("clock", "behind")]);
        let of_control_plane = describe_failures(&[("quorum", "a"), ("etcd", "b"), ("clock", "behind")]);
        assert_eq!([of_worker, of_control_plane], [[because, because, "behind"]; 2]);
    }

    #[test]
    fn lost_address_and_deleted_node_are_not_blamed_on_programs() {
        let because = "because the check address fails";
        assert_eq!(describe_failures(&[("etcd", "a"), ("api", "b"), ("address", "gone")]), [because, because, "gone"]);
        let lines = describe_failures(&[("kubelet", "a"), ("kube-proxy", "b"), ("registration", "deleted")]);
        let because = "because the check registration fails";
        assert_eq!(lines, [because, because, "deleted"]);
    }

    #[test]
    fn pod_with_a_fault_of_its_own_is_not_blamed_on_the_network() {
        let because = "because the check pod-traffic fails";
        for (observed, line) in [(NO_DNS_ANSWER, because), ("mine is Pending", "mine is Pending")] {
            let lines = describe_failures(&[("pod-traffic", "blocked"), ("dns", "silent"), ("system-pods", observed)]);
            assert_eq!(lines, ["blocked", because, line]);
        }
    }

    #[test]
    fn one_cause_remains_if_everything_fails() {
        let names = "var quorum etcd api kubelet static-pods network flannel kube-proxy pod-traffic dns addons";
        let mut failures: Vec<_> = names.split(' ').map(|name| (name, "own")).collect();
        failures.push(("system-pods", NO_DNS_ANSWER));
        let lines = describe_failures(&failures);
        assert_eq!(lines[0], "own");
        assert!(lines[1..].iter().all(|line| line == "because the check var fails"), "{lines:?}");
    }

    #[test]
    fn worker_without_an_api_server_points_to_the_recovery() {
        let mut results = [CheckId::Api, CheckId::Kubelet].map(|check| HealthCheckResult::new(check, Err("timed out")));
        assign_causes(&mut results);
        add_fixes(&mut results, "w-1", false, false);
        assert!(results[0].observed.contains("etcd recover"), "{results:?}");
        assert_eq!(results[1].observed, "timed out");
    }

    #[test]
    fn failing_program_has_a_remedy_that_does_not_need_it() {
        let mut results = [CheckId::Kubelet, CheckId::Flannel].map(|check| HealthCheckResult::new(check, Err("down")));
        add_fixes(&mut results, "w-1", false, false);
        assert!(results[0].observed.ends_with("kubeboot node reboot w-1 --without-drain"), "{results:?}");
        assert!(results[1].observed.ends_with("kubeboot node reboot w-1"), "{results:?}");
    }

    #[test]
    fn no_reboot_is_advised_during_an_upgrade() {
        let mut results = [HealthCheckResult::new(CheckId::Api, Err("down"))];
        add_fixes(&mut results, "cp-1", true, true);
        assert!(results[0].observed.contains("Fix: wait") && !results[0].observed.contains("reboot"), "{results:?}");
    }

    #[test]
    fn cause_is_an_added_key_of_the_json() {
        let old = serde_json::json!({"check": "dns", "pass": false, "observed": "silent"});
        let mut result: HealthCheckResult = serde_json::from_value(old.clone()).unwrap();
        assert_eq!(serde_json::json!(result), old);
        result.cause = Some(CheckId::PodTraffic);
        assert_eq!(serde_json::json!(result)["cause"], "pod-traffic");
    }
}
