//! The steps of a control plane from Kubernetes 1.37 to 1.38.

use std::rc::Rc;

use base::release::{ReleaseManifest, ReleaseVersion, sample};
use configuration::settings::Role;
use model::slots::minor::MinorStep;
use model::slots::{Slot, Slots};
use model::upgrade::UpgradeOptions;
use node::release::slot_table;

use crate::supervisor::tests::fake_system::{BOOT_TIME, FakeSystem, Fault, Moment};
use crate::supervisor::trial::LEASE_LOST;

fn parse_version(text: &str) -> ReleaseVersion {
    text.parse().unwrap()
}

/// Returns a control plane that has committed the new release, and behaves as the old one.
fn install_new_minor() -> Rc<FakeSystem> {
    let file = sample::build_release(&ReleaseManifest {
        kubernetes: "1.38.0".to_owned(),
        build: 1,
        version: parse_version("1.38.0-1"),
        lowest_allowed: parse_version("1.38.0-0"),
        ..sample::manifest()
    });
    let options = UpgradeOptions { lease: Some(7), ..UpgradeOptions::DEFAULT };
    let node = FakeSystem::request_trial(Role::Init, file, options, Some(parse_version("1.37.2-1")));
    node.supervise(|_| None).unwrap();
    node
}

/// Returns the step's problem.
fn take_step(
    node: &Rc<FakeSystem>,
    step: MinorStep,
    script: impl Fn(&Moment) -> Option<Fault> + 'static,
) -> Option<String> {
    let request = |slots: &mut Slots| slots.find_minor_upgrade(Slot::A).map(|minor| minor.requested = Some(step));
    slot_table::update_slots(&node.machine.root, request).unwrap();
    node.supervise(script).unwrap();
    node.read_slot().minor?.problem
}

/// Returns the minor versions of the API, of the kubelet and of the lowest allowed release, and the step that the
/// cluster is told.
fn read_progress(node: &FakeSystem) -> ([u32; 3], MinorStep) {
    let (active, lowest_allowed) = (node.read_moment().active, node.machine.read_table().lowest_allowed.unwrap());
    let kubelet = active.kubelet_version.unwrap_or(parse_version(&active.version));
    let step = node.read_slot().minor.map_or(MinorStep::Complete, |minor| minor.checked_step());
    ([active.effective_version().unwrap(), kubelet, lowest_allowed].map(|version| version.minor), step)
}

#[test]
fn kubelet_changes_last_and_after_a_drain() {
    let node = install_new_minor();
    assert_eq!(read_progress(&node), ([37, 37, 37], MinorStep::Emulated));
    assert_eq!(take_step(&node, MinorStep::Finished, |_| None), None);
    assert_eq!(read_progress(&node), ([38, 37, 38], MinorStep::Finished));
    assert_eq!(node.list_actions(), "handover handover swap");
    assert_eq!(take_step(&node, MinorStep::Complete, |_| None), None);
    assert_eq!(read_progress(&node), ([38, 38, 38], MinorStep::Complete));
    assert_eq!(node.list_actions(), "handover drain handover swap");
}

#[test]
fn finish_does_not_begin_without_the_lease() {
    let node = install_new_minor();
    assert_eq!(take_step(&node, MinorStep::Finished, |_| Some(Fault::LeaseLost)).as_deref(), Some(LEASE_LOST));
    assert_eq!(read_progress(&node), ([37, 37, 37], MinorStep::Emulated));
}

#[test]
fn finish_does_not_begin_without_a_node() {
    let node = install_new_minor();
    let problem = take_step(&node, MinorStep::Finished, |_| Some(Fault::NodeDeleted));
    assert_eq!(problem.as_deref(), Some("the Node was deleted"));
    assert_eq!(read_progress(&node), ([37, 37, 37], MinorStep::Emulated));
}

#[test]
fn failed_finish_is_not_undone_and_stays_due() {
    let node = install_new_minor();
    let problem =
        take_step(&node, MinorStep::Finished, |at| at.active.emulated_version.is_none().then_some(Fault::Check("api")));
    assert_eq!(problem.as_deref(), Some("after 240 s, the check api fails: no answer"));
    assert_eq!(read_progress(&node), ([38, 37, 38], MinorStep::Emulated));
}

#[test]
fn finish_is_still_checked_after_a_power_cut() {
    let node = install_new_minor();
    assert_eq!(take_step(&node, MinorStep::Finished, |at| (at.second == 30).then_some(Fault::PowerCut)), None);
    assert_eq!(read_progress(&node), ([38, 37, 38], MinorStep::Finished));
    assert_eq!(node.second.get(), 30 + BOOT_TIME + 60);
}

#[test]
fn old_kubelet_stays_after_a_failure() {
    let node = install_new_minor();
    take_step(&node, MinorStep::Finished, |_| None);
    assert_eq!(take_step(&node, MinorStep::Complete, |_| Some(Fault::Drain)).as_deref(), Some("the drain fails"));
    let break_kubelet = |at: &Moment| at.active.kubelet_version.is_none().then_some(Fault::Check("kubelet"));
    let problem = take_step(&node, MinorStep::Complete, break_kubelet);
    assert_eq!(problem.as_deref(), Some("after 240 s, the check kubelet fails: no answer"));
    assert_eq!(read_progress(&node), ([38, 37, 38], MinorStep::Finished));
}

#[test]
fn failed_boot_does_not_leave_a_finished_release() {
    let node = install_new_minor();
    take_step(&node, MinorStep::Finished, |_| None);
    node.boot();
    node.supervise(|_| Some(Fault::Boot)).unwrap();
    assert_eq!(node.list_states(), "trial committed");
}
