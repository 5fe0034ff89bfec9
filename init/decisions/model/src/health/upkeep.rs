//! Checks of what runs out or drifts in a node's later life. They make `kubeboot status` fail and name the fix, but no
//! boot and no trial waits for them: the node still works, and no release is the cause.

use std::net::IpAddr;

use base::api_objects::{Condition, Node};
use base::certificates::expiry::CertificateStatus;
use base::certificates::{DAY, UnixSeconds};
use base::fix::{Fix, Problem};

use crate::facts::DiskSpace;
use crate::health::{ObservedPod, Outcome};
use crate::preflight::format_size;

/// An authority with less time left is near its end.
const AUTHORITY_WARNING_TIME: u64 = 365 * DAY;
/// How long the pod of an add-on may take to become ready, in seconds.
const MAX_UNREADY_TIME: u64 = 600;

/// Fails a quarter above the reserve. The kubelet deletes unused images before that, at 15 %.
pub fn check_disk(disk: DiskSpace, is_control_plane: bool) -> Outcome {
    let state = format!("/var has {} free of {}", format_size(disk.available), format_size(disk.total));
    if disk.available >= disk.reserve() / 4 * 5 {
        return Ok(state);
    }
    let mut fix = Fix::new("enlarge the disk and restart the machine, or delete pods or their files in /mnt and /srv");
    if is_control_plane {
        fix = fix.say(", or snapshots (").run_here("kubeboot etcd delete SNAPSHOT").say(")");
    }
    // Rounded, the free space and the reserve may look the same.
    let limit = match disk.spare() {
        0 => format!("below {}", format_size(disk.reserve())),
        spare => format!("once {} more are used", format_size(spare)),
    };
    Err(Problem::new(format!("{state}; {limit}, pods are evicted and upgrades refused"), fix))
}

/// Says why the kubelet refuses new pods, if it does. A failing check `disk` has the better fix for a full disk.
pub fn describe_pressure(node: &Node, disk_fails: bool) -> Option<String> {
    let conditions = [
        ("DiskPressure", "space or inodes on /var and on its container disk"),
        ("PIDPressure", "process IDs"),
        ("MemoryPressure", "memory"),
    ];
    let is_reported = |kind: &str| node.find_condition(kind).is_some_and(Condition::is_true);
    let (kind, resource) = conditions.into_iter().skip(disk_fails.into()).find(|(kind, _)| is_reported(kind))?;
    let lacks_only_memory = kind == "MemoryPressure" && !is_reported("DiskPressure");
    let pods = if lacks_only_memory { "new pods without requests" } else { "new pods" };
    Some(
        Problem::new(
            format!("the kubelet reports {kind}, so it refuses {pods}"),
            format!(
                "wait five minutes after the node has enough {resource} again. If it stays, delete pods \
                 there or enlarge the machine, and see what is evicted: kubectl get events \
                 --all-namespaces --field-selector reason=Evicted"
            ),
        )
        .to_string(),
    )
}

/// Checks the authority that ends first. None if there is none among the certificates.
pub fn check_authorities(certificates: &[CertificateStatus], now: UnixSeconds) -> Option<Outcome> {
    let authorities = certificates.iter().filter(|certificate| certificate.authority);
    let (end, name) = authorities.filter_map(|it| Some((it.validity?.not_after, &it.name))).min()?;
    let left = end.saturating_sub(now);
    let state = format!("the first authority, {name}, ends in {} days", left / DAY);
    let fix = Fix::new(
        "correct the clock if it is wrong. Otherwise see on a control plane why it was not renewed, or upgrade that one: ",
    )
    .run_on("CONTROL-PLANE", "kubeboot logs kubeboot-agent");
    Some(if left >= AUTHORITY_WARNING_TIME { Ok(state) } else { Err(Problem::new(state, fix)) })
}

/// Checks that the machine still has the address that the node's programs use.
pub fn check_address(name: &str, address: IpAddr, is_assigned: bool) -> Outcome {
    let observed = describe_address(address, is_assigned);
    let fix = Fix::new("give it that address again, or let the node take the new one: ")
        .run_on("NEW-ADDRESS", format!("kubeboot node reboot {name} --without-drain --force"));
    if is_assigned { Ok(observed) } else { Err(Problem::new(observed, fix)) }
}

/// Checks the address of the second IP family. Without it, the node is still reached and may hold a vote of etcd, so the
/// fix skips no guard of a reboot.
pub fn check_second_address(name: &str, address: IpAddr, is_assigned: bool) -> Outcome {
    let observed = describe_address(address, is_assigned);
    let fix = Fix::new("give it that address again. Or give it another of that family, and let the node take it: ")
        .run_here(format!("kubeboot node reboot {name}"));
    if is_assigned { Ok(observed) } else { Err(Problem::new(observed, fix)) }
}

fn describe_address(address: IpAddr, is_assigned: bool) -> String {
    format!("the machine {} {address}", if is_assigned { "has" } else { "no longer has" })
}

/// Checks the add-ons' pods on this node. None if it has none. `uptime` is in seconds.
pub fn check_addons(pods: &[ObservedPod], now: UnixSeconds, uptime: u64) -> Option<Outcome> {
    let pods: Vec<_> = pods.iter().filter(|pod| pod.is_addon && !pod.finished).collect();
    // A pod that starts is no fault, and one that is not ready may wait for the API server for a while.
    let has_failed = |pod: &&&ObservedPod| {
        let unready_time = pod.readiness_changed.filter(|_| !pod.ready).map_or(0, |since| now.saturating_sub(since));
        unready_time.min(uptime) > MAX_UNREADY_TIME
            || pod.waiting_reason.as_ref().is_some_and(|it| it.contains("BackOff") || it.contains("Err"))
    };
    let running = pods.iter().filter(|pod| pod.is_running()).count();
    Some(match pods.iter().find(has_failed) {
        _ if pods.is_empty() => return None,
        Some(pod) => Err(Problem::new(
            format!("{} is {}", pod.name, pod.describe_state()),
            format!("see why: kubectl -n kube-system describe pod {}", pod.name),
        )),
        None => Ok(format!("{running} of {} pods of add-ons are ready on this node", pods.len())),
    })
}

/// Checks that new pods get addresses which the cluster routes to this node. `cni_config` is what containerd made of
/// its template, which it does once at each boot. `node` is none if the API has no Node of this name.
pub fn check_registration(name: &str, node: Option<&Node>, cni_config: &str) -> Outcome {
    let fix = Fix::command(format!("kubeboot node reboot {name} --without-drain"));
    let Some(node) = node else {
        return Err(Problem::new(format!("the Node {name} was deleted, or lost in a restore"), fix));
    };
    match node.spec.pod_cidrs.iter().find(|block| !cni_config.contains(&format!("\"{block}\""))) {
        Some(block) => {
            Err(Problem::new(format!("{name} was registered again with {block}, but its pods use the old block"), fix))
        }
        None => Ok(format!("the pods of {name} use the block of its Node")),
    }
}

#[cfg(test)]
mod tests {
    use base::certificates::Validity;

    use crate::health::upkeep::*;

    #[test]
    fn early_warning_about_the_disk_names_what_is_left_above_the_reserve() {
        let describe = |mebibytes: u64| {
            check_disk(DiskSpace { available: mebibytes << 20, total: 7 << 30 }, false).unwrap_err().to_string()
        };
        assert!(describe(1074).contains("1 GiB free of 7 GiB; once 50 MiB more are used"), "{}", describe(1074));
        assert!(describe(900).contains("900 MiB free of 7 GiB; below 1 GiB"), "{}", describe(900));
    }

    #[test]
    fn pod_of_an_addon_fails_after_ten_minutes_without_being_ready() {
        let condition =
            serde_json::json!({"type": "Ready", "status": "False", "lastTransitionTime": "1970-01-01T00:00:00Z"});
        let pod = serde_json::from_value(serde_json::json!({"status": {"conditions": [condition]}})).unwrap();
        let mut pods = crate::health::observe_pods(&[pod], &Default::default());
        pods[0].is_addon = true;
        let passes = |(now, uptime)| check_addons(&pods, now, uptime).unwrap().is_ok();
        assert_eq!([(600, 9000), (601, 9000), (9000, 60)].map(passes), [true, false, true]);
    }

    #[test]
    fn disk_fails_before_pods_are_evicted() {
        let passes = |mebibytes: u64, total: u64| {
            check_disk(DiskSpace { available: mebibytes << 20, total: total << 30 }, true).is_ok()
        };
        assert_eq!([passes(1300, 6), passes(1200, 6)], [true, false]);
        assert_eq!([passes(15 << 10, 100), passes(12 << 10, 100)], [true, false]);
    }

    #[test]
    fn authority_fails_a_year_before_its_end() {
        let describe = |name: &str, days, authority| CertificateStatus {
            name: name.into(),
            path: String::new(),
            validity: Some(Validity::starting(0, days * DAY)),
            standing: None,
            authority,
            renew_at: None,
        };
        let certificates = [describe("leaf", 7, false), describe("late", 3650, true), describe("etcd-ca", 400, true)];
        assert!(check_authorities(&certificates, 0).unwrap().is_ok());
        assert!(check_authorities(&certificates, 40 * DAY).unwrap().unwrap_err().contains("etcd-ca, ends in 360 days"));
        assert_eq!(check_authorities(&certificates[..1], 0), None);
    }

    #[test]
    fn lost_second_address_forces_no_reboot() {
        let check = |is_assigned| check_second_address("cp-1", "fd77::11".parse().unwrap(), is_assigned);
        assert_eq!(check(true).unwrap(), "the machine has fd77::11");
        let text = check(false).unwrap_err().to_string();
        assert!(text.contains("no longer has fd77::11") && text.ends_with("kubeboot node reboot cp-1"), "{text}");
    }

    #[test]
    fn deleted_node_and_another_block_need_a_reboot() {
        let config = r#"{"subnet": "10.244.1.0/24"}"#;
        let with_block =
            |block: &str| serde_json::from_value::<Node>(serde_json::json!({"spec": {"podCIDRs": [block]}})).unwrap();
        assert!(check_registration("w", Some(&with_block("10.244.1.0/24")), config).is_ok());
        for node in [None, Some(&with_block("10.244.2.0/24"))] {
            assert!(check_registration("w", node, config).unwrap_err().ends_with("node reboot w --without-drain"));
        }
    }
}
