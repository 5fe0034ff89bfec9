//! Runs a change of settings from its request to its outcome, on the machine of the supervisor's tests.

use std::rc::Rc;

use configuration::settings::Role;
use coordination::revision::Revision;
use coordination::rollout::settings::record::{Attempt, PendingChange};
use model::upgrade::UpgradeOptions;
use model::upgrade::surroundings::Disturbance;

use crate::reconfigure::*;
use crate::supervisor::tests::fake_system::{FakeSystem, Fault, Moment};

fn build_overlay() -> Overlay {
    Revision::parse("kubelet.config.maxPods = 50").unwrap().build_overlay(&[0], false)
}

fn boot_worker() -> Rc<FakeSystem> {
    let node = FakeSystem::boot_node(Role::Worker);
    node.machine.write_file(paths::UPLINK_MTU, b"1500");
    node
}

/// A worker whose settings have the overlay.
fn boot_with_overlay() -> Rc<FakeSystem> {
    let node = boot_worker();
    let (root, this_node) = (&node.machine.root, ThisNode::load(&node.machine.root).unwrap());
    let own = revision::keep_own_settings(root, &this_node.settings).unwrap();
    node.switch_settings(&this_node, (&own, &build_overlay().apply_to(&own).unwrap()), false).unwrap();
    node
}

fn build_request(kind: ChangeKind) -> ChangeRequest {
    ChangeRequest { kind, overlay: build_overlay(), options: UpgradeOptions::DEFAULT, activity: None }
}

fn carry_out(node: &FakeSystem, request: &ChangeRequest, script: impl Fn(&Moment) -> Option<Fault> + 'static) {
    let (root, attempt) = (&node.machine.root, Attempt { lease: Some(7), digest: None, outcome: None });
    revision::update_record(root, |record| record.attempt = Some(attempt)).unwrap();
    revision::write_volatile_json(root, paths::REVISION_REQUEST, request).unwrap();
    node.begin_script(script);
    assert_eq!(run_request(root, node), Exit::Success);
    assert_eq!(revision::read_request(root), None);
}

fn try_live(script: impl Fn(&Moment) -> Option<Fault> + 'static) -> Rc<FakeSystem> {
    let node = boot_worker();
    carry_out(&node, &build_request(ChangeKind::Live), script);
    node
}

fn read_record(node: &FakeSystem) -> RevisionRecord {
    revision::read_record(&node.machine.root).unwrap()
}

#[track_caller]
fn assert_committed(node: &FakeSystem, second: u64) {
    let record = read_record(node);
    assert_eq!((record.judge_step(7), node.second.get()), (Some(StepProgress::Done), second));
    assert!(record.overlay == build_overlay() && node.read_moment().has_revision);
}

#[track_caller]
fn assert_left(node: &FakeSystem, reason: &str) {
    let record = read_record(node);
    assert_eq!(record.judge_step(7), Some(StepProgress::Failed(reason.to_owned())));
    assert!(record.overlay == Overlay::default() && !node.read_moment().has_revision);
}

#[test]
fn settings_are_committed_after_the_hold() {
    let node = try_live(|at| (at.has_revision && at.second < 20).then_some(Fault::NoRestart));
    assert_committed(&node, 80);
    assert_eq!(node.list_actions(), "switch");
}

#[test]
fn settings_that_fail_are_left() {
    for (fault, reason, second) in [
        (Fault::Check("dns"), "after 240 s, the check dns fails: no answer", 240),
        (Fault::NoRestart, "after 240 s, the check program/kubelet fails: it is old", 240),
        (Fault::NoEffect, "the check kubelet.config fails: it differs", 45),
        (Fault::Crash("kubelet"), "kubelet keeps failing after 2 s: panic", 2),
        (Fault::SwapStep, "the switch fails", 0),
    ] {
        let node = try_live(move |at| at.has_revision.then(|| fault.clone()));
        assert_left(&node, reason);
        assert_eq!((node.list_actions().as_str(), node.second.get()), ("switch return", second));
    }
}

#[test]
fn slow_probe_pod_stays_in_the_baseline() {
    let node = try_live(|at| (at.second < 70 || at.has_revision).then_some(Fault::Check("new-pod")));
    assert_left(&node, "after 240 s, the check new-pod fails: no answer");
}

#[test]
fn what_was_broken_before_does_not_count() {
    assert_committed(&try_live(|_| Some(Fault::Check("dns"))), 45 + 60);
    assert_committed(&try_live(|_| Some(Fault::NoEffect)), 60);
}

#[test]
fn restarted_program_must_run_even_if_it_was_down_before() {
    let node = try_live(|_| Some(Fault::Check("program/kubelet")));
    assert_left(&node, "after 240 s, the check program/kubelet fails: no answer");
}

#[test]
fn crashes_of_coredns_say_nothing_about_a_node() {
    assert_committed(&try_live(|_| Some(Fault::Crash("coredns"))), 60);
}

#[test]
fn progress_extends_the_timeout() {
    let node = try_live(|at| match at.second {
        ..230 if at.has_revision => Some(Fault::NoRestart),
        ..300 if at.has_revision => Some(Fault::Check("new-pod")),
        _ => None,
    });
    assert_committed(&node, 360);
}

#[test]
fn settings_that_cut_the_node_off_are_left_before_its_pods_are_evicted() {
    let away = || Fault::Surroundings(Disturbance::ClusterAway("no route".to_owned()));
    let node = try_live(move |at| at.has_revision.then(away));
    assert_left(&node, "the cluster is out of reach: no route; the check api fails: no answer");
    assert_eq!(node.second.get(), 240);
}

#[test]
fn trial_on_a_slow_disk_counts_as_interrupted() {
    let node = try_live(|at| at.has_revision.then_some(Fault::Surroundings(Disturbance::DiskSlow)));
    assert_left(&node, "the trial was interrupted: the disk is slow; the check api fails: no answer");
}

/// The reboot that registers the Node again has to wait for the end of the change.
#[test]
fn no_phase_waits_its_whole_timeout_for_a_deleted_node() {
    let node = try_live(|at| (at.has_revision || at.second > 0).then_some(Fault::NodeDeleted));
    assert_left(&node, "the trial was interrupted: the Node was deleted; the check kubelet fails: no answer");
    assert_eq!(node.second.get(), 60 + 45);
}

#[test]
fn nothing_is_changed_on_a_machine_without_a_node() {
    let node = try_live(|_| Some(Fault::NodeDeleted));
    assert_left(&node, "the trial was interrupted before any change: the Node was deleted");
    assert_eq!((node.list_actions().as_str(), node.second.get()), ("", 45));
}

#[test]
fn node_that_its_restarted_kubelet_registers_again_passes() {
    assert_committed(&try_live(|at| (at.has_revision && at.second < 50).then_some(Fault::NodeDeleted)), 110);
}

#[test]
fn outcome_waits_until_the_node_has_recovered() {
    let node = try_live(|at| match at.has_revision {
        true => Some(Fault::Crash("kubelet")),
        false => (1..30).contains(&at.second).then_some(Fault::Check("kubelet")),
    });
    assert_eq!(node.second.get(), 30);
}

#[test]
fn return_that_keeps_failing_ends_in_a_reboot() {
    assert_eq!(try_live(|_| Some(Fault::SwapStep)).list_actions(), "switch return return return reboot");
}

#[test]
fn trial_whose_program_has_ended_goes_back() {
    let node = boot_with_overlay();
    carry_out(&node, &ChangeRequest { activity: Some("on trial".into()), ..build_request(ChangeKind::Live) }, |_| None);
    assert_left(&node, "the trial was interrupted, because its program has ended");
}

#[test]
fn first_boot_rejects_only_settings_that_are_at_fault() {
    for (fault, rejections) in [(Fault::Check("new-pod"), 1), (Fault::Surroundings(Disturbance::DiskSlow), 0)] {
        let node = boot_with_overlay();
        carry_out(&node, &build_request(ChangeKind::Boot), move |_| Some(fault.clone()));
        assert_eq!((read_record(&node).rejected.len(), node.read_moment().has_revision), (rejections, false));
    }
    let node = boot_with_overlay();
    carry_out(&node, &build_request(ChangeKind::Boot), |_| None);
    assert_committed(&node, 60);
}

#[test]
fn disturbed_boot_keeps_what_has_waited_for_it() {
    let node = boot_with_overlay();
    let pending = Some(PendingChange { keys: vec!["network.mtu".into()], fallback: Overlay::default() });
    revision::update_record(&node.machine.root, |it| (it.overlay, it.pending) = (build_overlay(), pending.clone()))
        .unwrap();
    carry_out(&node, &build_request(ChangeKind::Boot), |_| Some(Fault::Surroundings(Disturbance::DiskSlow)));
    assert_eq!((read_record(&node).pending, node.list_actions()), (pending, String::new()));
}

#[test]
fn admin_goes_back_without_a_trial() {
    let node = boot_with_overlay();
    let request = ChangeRequest { overlay: Overlay::default(), ..build_request(ChangeKind::Return(build_overlay())) };
    carry_out(&node, &request, |_| Some(Fault::Check("kubelet")));
    assert_eq!((node.list_actions().as_str(), node.second.get()), ("return", 0));
    assert_eq!(read_record(&node).rejected[0].0, build_overlay().digest);
}
