//! Verdicts on three control planes and one worker.

use base::api_objects::{CONTROL_PLANE_LABEL, Node};
use base::certificates::expiry::{CertificateStatus, Validity};
use base::release::manifest::Digest;
use base::token::NodeRole;
use model::cluster_records::NodeRecord;
use model::etcd::quorum::MemberHealth::{Healthy, NoLeader, Unreachable};
use model::etcd::quorum::{EtcdReport, advise_on_lost_quorum};
use model::health::clock::ClockReading;
use model::volumes::{LocalVolume, VolumeFolder};
use serde_json::{Value, json};

use crate::cluster_status::node_checks::{ANNOTATION, FailingCheck, NodeChecks};
use crate::cluster_status::verdict::{ClusterObservation, ObservedNode};
use crate::cluster_status::webhook::{ProbedKind, WriteFailure};
use crate::cluster_status::*;
use crate::fencing::{ArmedWatchdog, Peer, REPORT_KEY, WatchdogReport};
use crate::rollout::report::REPORT_ANNOTATION;
use crate::rollout::tests::build_report;

const NAMES: [&str; 4] = ["cp-1", "cp-2", "cp-3", "a-worker"];
const WORKER: usize = 3;

fn build_address(index: usize) -> IpAddr {
    [192, 0, 2, index as u8 + 1].into()
}

fn build_checks(boot_id: &str, failing: &[(&str, &str)]) -> NodeChecks {
    let build = |(check, observed): &(&str, &str)| FailingCheck {
        fix: None,
        check: (*check).to_owned().into(),
        observed: (*observed).to_owned(),
    };
    NodeChecks::new(boot_id.to_owned(), failing.iter().map(build))
}

/// A Node that is Ready in the boot `now`.
fn observe_node(index: usize, kubeboot: Option<&str>, checks: &NodeChecks) -> ObservedNode {
    observe_node_with(index, kubeboot, checks, &["Ready"])
}

fn observe_node_with(index: usize, kubeboot: Option<&str>, checks: &NodeChecks, conditions: &[&str]) -> ObservedNode {
    let mut report = build_report(index != WORKER, "1.37.2-1".parse().unwrap());
    report.kubeboot = kubeboot.map(str::to_owned);
    let labels = if index == WORKER { json!({}) } else { json!({CONTROL_PLANE_LABEL: ""}) };
    let annotations = json!({REPORT_ANNOTATION: json!(report).to_string(), ANNOTATION: json!(checks).to_string()});
    let status = json!({
        "addresses": [{"type": "InternalIP", "address": build_address(index)}],
        "conditions": Vec::from_iter(conditions.iter().map(|kind| json!({"type": kind, "status": "True"}))),
        "nodeInfo": {"bootID": "now"},
    });
    let metadata = json!({"name": NAMES[index], "labels": labels, "annotations": annotations});
    ObservedNode::from_node(&serde_json::from_value::<Node>(json!({"metadata": metadata, "status": status})).unwrap())
}

fn observe_healthy_cluster() -> ClusterObservation {
    let nodes: Vec<_> = (0..4).map(|index| observe_node(index, Some("0.2.0"), &build_checks("now", &[]))).collect();
    let build_member = |node: &ObservedNode| MachineRow {
        name: node.row.name.clone(),
        is_control_plane: node.row.is_control_plane,
        agent_answers: Some(true),
        ..MachineRow::default()
    };
    let build_record = |index: usize| NodeRecord {
        name: NAMES[index].to_owned(),
        role: if index == WORKER { NodeRole::Worker } else { NodeRole::ControlPlane },
        public_key: [0; 32],
        address: build_address(index),
    };
    ClusterObservation {
        etcd: Some(EtcdReport::sample(&[Healthy; 3])),
        mesh: nodes.iter().map(build_member).collect(),
        nodes: Some(nodes),
        records: (0..4).map(build_record).collect(),
        ..ClusterObservation::default()
    }
}

fn judge_worker(kubeboot: Option<&str>, checks: &NodeChecks) -> ClusterStatus {
    let mut cluster = observe_healthy_cluster();
    cluster.nodes.as_mut().unwrap()[WORKER] = observe_node(WORKER, kubeboot, checks);
    cluster.judge(0)
}

fn list_causes(status: &ClusterStatus) -> Vec<Cause> {
    status.findings.iter().map(|finding| finding.cause).collect()
}

#[track_caller]
fn assert_says(status: &ClusterStatus, parts: &[&str]) {
    let text = status.render();
    assert!(parts.iter().all(|part| text.contains(part)), "{text}");
}

#[test]
fn healthy_cluster_has_a_row_for_each_machine_and_no_finding() {
    let status = observe_healthy_cluster().judge(0);
    assert_eq!(Vec::from_iter(status.nodes.iter().map(|row| row.name.as_str())), NAMES);
    assert!(status.findings.is_empty() && status.render().matches("pass\n").count() == 4, "{}", status.render());
    assert_eq!(serde_json::from_value::<ClusterStatus>(json!(status)).unwrap(), status);
}

#[test]
fn node_under_pressure_is_named_as_long_as_its_kubelet_says_so() {
    let judge = |reported: &[(&str, &str)], conditions: &[&str]| {
        let mut cluster = observe_healthy_cluster();
        let (checks, conditions) = (build_checks("now", reported), [&["Ready"], conditions].concat());
        cluster.nodes.as_mut().unwrap()[WORKER] = observe_node_with(WORKER, Some("0.2.0"), &checks, &conditions);
        cluster.judge(0)
    };
    for kind in ["DiskPressure", "MemoryPressure", "PIDPressure"] {
        assert_says(&judge(&[], &[kind]), &["FAIL pressure", "pressure fails on a-worker", kind, "wait five minutes"]);
    }
    assert!(judge(&[("pressure", "an old report")], &[]).findings.is_empty());
    assert_eq!(judge(&[("pressure", "an old report")], &["DiskPressure"]).findings.len(), 1);
    assert_eq!(judge(&[("disk", "full")], &["DiskPressure"]).nodes[WORKER].failing_checks, Some(vec![CheckId::Disk]));
    let both = judge(&[("disk", "full")], &["DiskPressure", "MemoryPressure"]);
    assert_says(&both, &["FAIL disk,pressure", "MemoryPressure, so it refuses new pods\n"]);
}

#[test]
fn lost_member_is_named_once_with_or_without_its_node_and_its_record() {
    let mut cluster = observe_healthy_cluster();
    cluster.etcd = Some(EtcdReport::sample(&[Healthy, Healthy, Unreachable]));
    cluster.nodes.as_mut().unwrap()[2].row.state = NodeState::NotReady;
    let with_node = cluster.judge(0);
    cluster.nodes.as_mut().unwrap().remove(2);
    cluster.records.remove(2);
    for (status, state) in [(with_node, NodeState::NotReady), (cluster.judge(0), NodeState::NoNode)] {
        assert_eq!((list_causes(&status), status.nodes[2].state), (vec![Cause::EtcdMember], state));
        assert_says(&status, &["cp-3: unreachable", "the next loss ends the quorum", "kubeboot node remove cp-3"]);
        assert!(status.format_metrics(0).contains("kubeboot_cluster_findings{cause=\"etcd-member\"} 1\n"));
    }
}

#[test]
fn minority_with_a_leader_is_not_called_a_quorum() {
    let etcd = Some(EtcdReport::sample(&[Healthy, Unreachable, Unreachable]));
    let status = ClusterObservation { etcd, ..observe_healthy_cluster() }.judge(0);
    assert_eq!(list_causes(&status), [Cause::EtcdMember; 2]);
    assert_says(&status, &["1 of 3 voters work as seen from here, yet etcd has a leader"]);
    assert!(!status.render().contains("the next loss"));
}

#[test]
fn member_that_is_joining_is_not_called_unreachable() {
    let mut etcd = EtcdReport::sample(&[Healthy, Healthy, Unreachable]);
    (etcd.members[2].voter, etcd.members[2].name) = (false, String::new());
    let status = ClusterObservation { etcd: Some(etcd), ..observe_healthy_cluster() }.judge(0);
    assert_eq!(list_causes(&status), [Cause::EtcdMember]);
    assert_says(&status, &["cp-3 is joining, and does not work yet. 2 of 2 voters work"]);
}

#[test]
fn lost_quorum_stands_alone_and_the_mesh_gives_the_rows() {
    let mut cluster = ClusterObservation {
        etcd: Some(EtcdReport::sample(&[NoLeader, Unreachable, Unreachable])),
        mesh: observe_healthy_cluster().mesh,
        api_problem: Some("timed out".to_owned()),
        ..ClusterObservation::default()
    };
    (cluster.mesh[1].agent_answers, cluster.mesh[2].agent_answers) = (Some(false), Some(false));
    let status = cluster.judge(0);
    assert_eq!((list_causes(&status), status.nodes.len()), (vec![Cause::Quorum], 4));
    assert_says(&status, &["cp-2, cp-3", &advise_on_lost_quorum().to_string()]);
    let with_quorum = ClusterObservation { etcd: Some(EtcdReport::sample(&[Healthy; 3])), ..cluster };
    assert_eq!(list_causes(&with_quorum.judge(0)), [Cause::Api]);
}

#[test]
fn lost_quorum_leads_to_a_running_machine_whose_etcd_is_down() {
    let etcd = Some(EtcdReport::sample(&[NoLeader, Unreachable, Unreachable]));
    let mut cluster = ClusterObservation { etcd, nodes: None, ..observe_healthy_cluster() };
    cluster.mesh[1].address = Some(build_address(1));
    cluster.mesh[2].agent_answers = Some(false);
    let status = cluster.judge(0);
    assert_eq!(list_causes(&status), [Cause::Quorum, Cause::EtcdMember]);
    assert_says(&status, &["cp-2 is alive in the mesh", "before any recovery: kubeboot --node 192.0.2.2 status"]);
}

#[test]
fn failing_check_is_named_with_its_own_fix() {
    let status = judge_worker(Some("0.2.0"), &build_checks("now", &[("var", "read-only\x1b[2J. Fix: reboot it")]));
    assert_eq!((list_causes(&status), status.findings[0].fix.to_string()), (vec![Cause::Check], "reboot it".into()));
    assert_says(&status, &["FAIL var\n", "var fails on a-worker: read-only"]);
    assert!(!status.render().contains('\x1b'));
}

#[test]
fn fix_of_a_check_reaches_its_node_also_after_a_long_text() {
    let text = format!("{}. Fix: kubeboot logs kubelet, or kubeboot node reboot a-worker", "é".repeat(2000));
    let checks = build_checks("now", &[("kubelet", text.as_str())]);
    assert_eq!(checks.failing[0].observed.chars().count(), 600, "an older control plane reads no more");
    let status = judge_worker(Some("0.2.0"), &checks);
    assert_eq!(
        status.findings[0].fix.to_string(),
        "kubeboot --node 192.0.2.4 logs kubelet, or kubeboot node reboot a-worker"
    );
}

#[test]
fn report_that_may_be_old_asks_for_no_reboot() {
    let mut results = [model::health::HealthCheckResult::new(CheckId::Kubelet, Err("timed out"))];
    model::health::causes::add_fixes(&mut results, "a-worker", false, false);
    assert!(results[0].observed.contains("node reboot"));
    let status = judge_worker(Some("0.2.0"), &build_checks("now", &[("kubelet", results[0].observed.as_str())]));
    let fix = status.findings[0].fix.to_string();
    assert!(!fix.contains("reboot") && fix.ends_with("kubeboot --node 192.0.2.4 status"), "{fix}");
}

#[test]
fn machine_is_asked_where_its_agent_answers() {
    let mut cluster = observe_healthy_cluster();
    cluster.etcd = Some(EtcdReport::sample(&[Healthy, Healthy, Unreachable]));
    cluster.nodes.as_mut().unwrap()[WORKER].row.state = NodeState::NotReady;
    (cluster.mesh[2].address, cluster.mesh[WORKER].address) = (Some(build_address(20)), Some(build_address(30)));
    assert_says(&cluster.judge(0), &["--node 192.0.2.21 status", "--node 192.0.2.31 status"]);
    cluster.mesh[WORKER].agent_answers = Some(false);
    assert_says(&cluster.judge(0), &["--node 192.0.2.4 status. If it has a new address"]);
}

#[test]
fn interrupted_removal_is_finished_with_or_without_the_node() {
    let mut cluster = observe_healthy_cluster();
    cluster.revoked.insert(NAMES[WORKER].to_owned());
    let with_node = cluster.judge(0);
    cluster.nodes.as_mut().unwrap().remove(WORKER);
    for status in [with_node, cluster.judge(0)] {
        assert_says(&status, &["the removal of a-worker"]);
        assert!(
            status.findings.iter().all(|it| it.fix.to_string() == "finish its removal: kubeboot node remove a-worker")
        );
    }
}

#[test]
fn cordon_is_a_note_and_neither_a_finding_nor_a_warning() {
    let node = json!({"metadata": {"name": "w-1"}, "spec": {"unschedulable": true}});
    assert!(ObservedNode::from_node(&serde_json::from_value::<Node>(node).unwrap()).row.is_cordoned);
    let mut cluster = observe_healthy_cluster();
    assert!(!cluster.judge(0).render().contains("Note:"));
    cluster.nodes.as_mut().unwrap()[WORKER].row.is_cordoned = true;
    let status = cluster.judge(0);
    assert!(status.findings.is_empty() && status.warnings.is_empty());
    assert_says(&status, &["Note: cordoned nodes, which take no new pods: 1 (a-worker)"]);
}

#[test]
fn machine_that_its_clock_has_cut_off_is_neither_removed_nor_recovered() {
    let read_clocks = |wrong: usize, skew: u64| {
        let read = |index: usize| ClockReading {
            name: NAMES[index].to_owned(),
            address: build_address(index),
            is_control_plane: index != WORKER,
            time: 1_800_000_000 - if index == wrong { skew } else { 0 },
        };
        Vec::from_iter((0..4).map(read))
    };
    let mut cluster = observe_healthy_cluster();
    cluster.nodes.as_mut().unwrap()[WORKER].row.state = NodeState::NotReady;
    cluster.clocks = read_clocks(WORKER, 3600);
    assert_says(&cluster.judge(0), &["switch it on"]);
    cluster.clocks = read_clocks(WORKER, 365 * 86_400);
    let of_worker = cluster.judge(0);
    let etcd = Some(EtcdReport::sample(&[NoLeader, Unreachable, Unreachable]));
    let clocks = read_clocks(0, 365 * 86_400);
    let of_control_plane = ClusterObservation { etcd, clocks, ..ClusterObservation::default() }.judge(0);
    for (status, name, cause) in [(of_worker, "a-worker", Cause::Machine), (of_control_plane, "cp-1", Cause::Quorum)] {
        assert_eq!(list_causes(&status), [cause, Cause::Check]);
        assert!(status.findings[1].observed.contains(&format!("the clock of {name} is 365 days behind")));
        assert!(
            status.findings.iter().all(|it| it.fix.to_string().starts_with(&format!("let {name} reach a time server")))
        );
    }
}

#[test]
fn slow_clock_of_the_only_control_plane_is_named() {
    let judge = |time| {
        let clock = ClockReading { name: "cp-1".to_owned(), address: build_address(0), is_control_plane: true, time };
        let authority = CertificateStatus {
            name: String::new(),
            path: String::new(),
            validity: Some(Validity::starting(1_800_000_000, 86_400)),
            standing: None,
            authority: true,
            renew_at: None,
        };
        ClusterObservation { clocks: vec![clock], certificates: vec![authority], ..observe_healthy_cluster() }.judge(0)
    };
    assert_says(&judge(1_700_000_000), &["clock fails on cp-1", "let cp-1 reach a time server"]);
    assert!(judge(1_800_000_000).findings.is_empty());
}

#[test]
fn old_report_of_a_lost_quorum_advises_no_recovery_of_a_member_that_works() {
    let mut cluster = observe_healthy_cluster();
    let checks = build_checks("now", &[("quorum", "etcd has no quorum. Fix: kubeboot etcd recover")]);
    cluster.nodes.as_mut().unwrap()[0] = observe_node(0, Some("0.2.0"), &checks);
    let status = cluster.judge(0);
    assert_eq!(list_causes(&status), [Cause::Check]);
    assert!(status.findings[0].fix.to_string().starts_with("wait a minute") && !status.render().contains("recover"));
}

#[test]
fn outdated_checks_never_count_as_passed() {
    let rolled_back = judge_worker(None, &build_checks("now", &[]));
    let row = &rolled_back.nodes[WORKER];
    assert_eq!((row.kubeboot.as_deref(), row.state, &row.failing_checks), (Some("0.1.0"), NodeState::Ready, &None));
    assert!(rolled_back.findings.is_empty());
    assert_says(&rolled_back, &["has not reported them"]);
    let rebooted = judge_worker(Some("0.2.0"), &build_checks("earlier", &[]));
    let mut cluster = observe_healthy_cluster();
    cluster.mesh[WORKER].agent_answers = Some(false);
    for status in [rebooted, cluster.judge(0)] {
        assert_eq!((list_causes(&status), &status.nodes[WORKER].failing_checks), (vec![Cause::Machine], &None));
    }
}

#[test]
fn only_a_change_beyond_numbers_is_worth_a_report() {
    let free = |text: &str| build_checks("now", &[("disk", text)]);
    assert!(free("9 % free").is_like(&free("11 % free")));
    assert!(!free("9 % free").is_like(&free("full")) && !free("full").is_like(&build_checks("now", &[])));
}

#[test]
fn api_address_must_answer_and_be_in_no_pool() {
    let mut cluster = ClusterObservation { api_address: "192.0.2.9".parse().ok(), ..observe_healthy_cluster() };
    assert_eq!(list_causes(&cluster.judge(1000)), []);
    let pool = json!({"metadata": {"name": "mine"}, "spec": {"addresses": ["192.0.2.9/32"]}});
    cluster.pools = vec![serde_json::from_value(pool).unwrap()];
    cluster.api_address_problem = Some("no route".to_owned());
    let status = cluster.judge(1000);
    assert_eq!(list_causes(&status), [Cause::Api, Cause::AddressPool]);
    assert_says(&status, &["api.address 192.0.2.9 does not answer", "the address of the API"]);
}

#[test]
fn objects_of_the_cluster_are_judged_in_the_order_of_urgency() {
    let mut cluster = observe_healthy_cluster();
    let pool = json!({"metadata": {"name": "mine"}, "spec": {"addresses": ["fd00::/64", "192.0.2.4-192.0.2.9"]}});
    cluster.pools = vec![serde_json::from_value(pool).unwrap()];
    cluster.metallb_problem = Some("two pools overlap".to_owned());
    let (webhook, configuration) = (Some("a.b.c".to_owned()), Some("mutatingwebhookconfiguration x".to_owned()));
    cluster.write_failures.push(WriteFailure {
        kind: ProbedKind::Record,
        error: "no endpoints".to_owned(),
        webhook,
        configuration,
    });
    let folder = VolumeFolder { name: "pvc-1".to_owned(), orphaned: true, ..VolumeFolder::default() };
    cluster.volumes.folders.insert("cp-1".to_owned(), Some(vec![folder]));
    let [name, node, phase] = ["pvc-2", "cp-1", "Bound"].map(str::to_owned);
    cluster.volumes.volumes.push(LocalVolume { folder: name.clone(), name, node, phase, ..LocalVolume::default() });
    cluster.upgrade.state.refuse_settings(&BTreeMap::new(), "a typing error");
    let status = cluster.judge(1000);
    let expected = [Cause::Records, Cause::Metallb, Cause::AddressPool, Cause::Volume, Cause::Volume, Cause::Rollout];
    assert_eq!(list_causes(&status), expected);
    assert_says(&status, &["kubectl edit mutatingwebhookconfiguration x", "mine contains 192.0.2.4", "pvc-1", "pvc-2"]);
}

#[test]
fn fault_of_thousands_of_nodes_fills_no_screen_and_hides_no_other() {
    let fail =
        |check: CheckId| ClusterFinding { check: Some(check), ..ClusterFinding::new(Cause::Check, "bad", "mend") };
    let mut findings = vec![fail(CheckId::Dns); 5000];
    findings.push(ClusterFinding { observed: "rare".to_owned(), ..fail(CheckId::Disk) });
    let status = ClusterStatus { nodes: Vec::new(), findings, warnings: Vec::new() };
    assert!(status.render().lines().count() < 20);
    assert_says(&status, &["4995 more", "rare"]);
}

#[test]
fn finding_of_a_newer_kubeboot_still_fails_the_cluster() {
    let finding = json!({"cause": "later", "observed": "a", "fix": "b", "later": 1});
    let answer: Value = json!({"nodes": [{"name": "a", "state": "later"}], "findings": [finding]});
    assert_eq!(list_causes(&serde_json::from_value(answer).unwrap()), [Cause::Unknown]);
}

#[test]
fn manual_and_alerts_know_every_cause() {
    let (manual, alerts) =
        (include_str!("../../../../../docs/operations.md"), include_str!("../../../../../docs/alerts.yaml"));
    for cause in Cause::ALL {
        assert!(manual.contains(&format!("| `{cause}` |")), "{cause}");
    }
    for selector in alerts.split("cause=~\"").skip(1).filter_map(|rest| rest.split('"').next()) {
        assert!(selector.split('|').all(|name| Cause::ALL.iter().any(|it| it.to_string() == name)), "{selector}");
    }
}

#[test]
fn ready_worker_without_an_armed_watchdog_is_a_warning_only_with_automatic_fencing() {
    let peer = Peer { name: NAMES[WORKER].to_owned(), address: build_address(WORKER), key: Digest([0; 32]) };
    let report = |boot_id: &str, is_armed: bool| {
        let armed = is_armed.then(|| ArmedWatchdog { timeout_seconds: 10, witnesses: vec![peer.clone(); 2] });
        let report = WatchdogReport { node: peer.clone(), boot_id: boot_id.to_owned(), serial: 1, armed };
        json!({REPORT_KEY: json!(report).to_string()})
    };
    for (fences_automatically, annotations, ready, warns) in [
        (false, json!({}), "True", false),
        (true, json!({}), "True", true),
        (true, json!({}), "Unknown", false),
        (false, report("now", false), "True", true),
        (true, report("earlier", true), "True", true),
        (true, report("now", true), "True", false),
        // Its witnesses have a key that no record has.
        (
            true,
            report("now", true).to_string().replace(&"0".repeat(64), &"1".repeat(64)).parse().unwrap(),
            "True",
            true,
        ),
    ] {
        let status = json!({"conditions": [{"type": "Ready", "status": ready}], "nodeInfo": {"bootID": "now"}});
        let node = json!({"metadata": {"name": NAMES[WORKER], "annotations": annotations}, "status": status});
        let mut cluster = ClusterObservation { fences_automatically, ..observe_healthy_cluster() };
        cluster.nodes.as_mut().unwrap()[WORKER] =
            ObservedNode::from_node(&serde_json::from_value::<Node>(node).unwrap());
        let warnings = cluster.judge(0).warnings;
        assert_eq!(warnings.len(), usize::from(warns), "{fences_automatically} {annotations} {ready}");
        assert!(warnings.iter().all(|warning| warning.observed.ends_with("1 (a-worker)")), "{warnings:?}");
    }
}

#[test]
fn control_planes_that_a_restore_has_left_out_fail_although_their_nodes_are_ready() {
    let etcd = Some(EtcdReport::sample(&[Healthy]));
    let status = ClusterObservation { etcd, ..observe_healthy_cluster() }.judge(0);
    assert_eq!(list_causes(&status), [Cause::Machine; 2]);
    assert_says(&status, &["cp-2 is a control plane, but no member of etcd", "--node 192.0.2.3 status"]);
}

#[test]
fn control_plane_without_its_address_gives_up_no_other_machine() {
    for health in [[Healthy; 3], [NoLeader, Unreachable, Unreachable]] {
        let mut cluster = ClusterObservation { etcd: Some(EtcdReport::sample(&health)), ..observe_healthy_cluster() };
        cluster.mesh[1..].iter_mut().for_each(|member| member.agent_answers = Some(false));
        assert_says(&cluster.judge(0), &["node remove a-worker"]);
        cluster.lost_address = Some(("cp-1".to_owned(), build_address(0)));
        let status = cluster.judge(0);
        assert_eq!(list_causes(&status), [Cause::Check]);
        assert_says(&status, &["no longer has 192.0.2.1, so it can't judge", "--node NEW-ADDRESS node reboot cp-1"]);
        assert!(!["remove", "recover", "down"].iter().any(|word| status.render().contains(word)), "{status:?}");
    }
}
