//! When a trial begins, and which verdict it gives.

use std::rc::Rc;

use base::check::{CheckId, FailureCause};
use base::release::sample::build_numbered_release;
use common::sys::error::HostError;
use configuration::settings::Role;
use model::slots::{Slot, SlotEvent, SlotState};
use model::upgrade::UpgradeOptions;
use model::upgrade::os_image::BootEntry;
use model::upgrade::surroundings::Disturbance;
use node::release::slot_table;
use node::upgrade::supervisor_channel::read_release_status;

use crate::supervisor::os_image::judge_fallback;
use crate::supervisor::tests::fake_system::{BOOT_TIME, DRAIN_TIME, FakeSystem, Fault, Moment};
use crate::supervisor::trial::LEASE_LOST;

const LIVE: UpgradeOptions = UpgradeOptions::DEFAULT;
const REBOOT: UpgradeOptions = UpgradeOptions { reboot: true, ..LIVE };
const FORCED: UpgradeOptions = UpgradeOptions { force: true, ..LIVE };
const LEASED: UpgradeOptions = UpgradeOptions { lease: Some(7), ..LIVE };

fn request(role: Role, options: UpgradeOptions) -> Rc<FakeSystem> {
    FakeSystem::request_trial(role, build_numbered_release(2), options, None)
}

/// Runs a worker's upgrade until the supervisor is idle.
fn upgrade(options: UpgradeOptions, script: impl Fn(&Moment) -> Option<Fault> + 'static) -> Rc<FakeSystem> {
    let node = request(Role::Worker, options);
    node.supervise(script).unwrap();
    node
}

fn lose_network() -> Fault {
    Fault::Surroundings(Disturbance::ClusterAway("no route".to_owned()))
}

fn list_disturbances() -> [Fault; 4] {
    let local = [Disturbance::DiskFull(0), Disturbance::ClockSet(3600), Disturbance::DiskSlow];
    let [full, clock, slow] = local.map(Fault::Surroundings);
    [lose_network(), full, clock, slow]
}

/// Checks the release's states and the end of its last reason. Only a committed release may still run, and only a
/// condemned one may have a verdict.
#[track_caller]
fn assert_outcome(node: &FakeSystem, states: &str, reason: &str) {
    let found = node.read_slot().reason;
    assert_eq!(node.list_states(), states, "{found}");
    assert!(found.ends_with(reason), "{found}");
    assert_eq!(node.read_moment().is_new, states.ends_with("committed"));
    assert_eq!(!node.machine.read_table().verdicts.is_empty(), states.ends_with("condemned"));
}

#[test]
fn release_is_committed_after_the_hold() {
    let node = upgrade(LIVE, |at| (at.is_new && at.second < 20).then_some(Fault::Check("kubelet")));
    assert_outcome(&node, "trial committed", "passed after 20.0 s, and kept passing for 60 s");
    assert_eq!((node.second.get(), node.list_actions().as_str()), (80, "swap"));
    assert!(read_release_status(&node.machine.root).unwrap().is_settled());
}

#[test]
fn control_plane_takes_its_snapshot_before_the_drain() {
    let node = request(Role::Init, REBOOT);
    node.supervise(|_| None).unwrap();
    assert_outcome(&node, "next-boot trial committed", "kept passing for 60 s");
    assert_eq!(node.list_actions(), "handover snapshot drain handover reboot");
}

#[test]
fn new_kubelet_minor_needs_a_drain_but_no_reboot() {
    let node = upgrade(UpgradeOptions { changes_kubelet_minor: true, ..LIVE }, |_| Some(Fault::PodsRestarted));
    assert_outcome(&node, "trial committed", "");
    assert_eq!(node.list_actions(), "drain swap");
}

#[test]
fn failing_check_condemns_the_release_at_the_timeout() {
    for (options, states, actions, seconds) in [
        (LIVE, "trial suspect condemned", "swap swap", 240 + 60),
        (REBOOT, "next-boot trial suspect condemned", "drain reboot reboot", DRAIN_TIME + 2 * BOOT_TIME + 240 + 60),
    ] {
        let node = upgrade(options, |at| at.is_new.then_some(Fault::Check("kubelet")));
        assert_outcome(&node, states, "after 240 s, the check kubelet fails: no answer");
        assert_eq!((node.list_actions().as_str(), node.second.get()), (actions, seconds));
    }
}

#[test]
fn crashes_condemn_the_release_before_the_timeout() {
    for (fault, reason) in [
        (Fault::Crash("containerd"), "containerd keeps failing after 2 s: panic"),
        (Fault::SwapStep, "kubeboot keeps failing after 2 s: the swap fails"),
        (Fault::PodsRestarted, "after 1 s: a container from before the swap was restarted"),
    ] {
        assert_outcome(&upgrade(LIVE, move |at| at.is_new.then(|| fault.clone())), "trial suspect condemned", reason);
    }
}

#[test]
fn container_that_is_replaced_after_a_clock_step_condemns_nothing() {
    let step = Fault::Surroundings(Disturbance::ClockSet(3600));
    let node =
        upgrade(LIVE, move |at| at.is_new.then(|| if at.second < 10 { step.clone() } else { Fault::PodsRestarted }));
    assert_outcome(&node, "trial committed", "passed after 10.0 s, and kept passing for 60 s");
}

#[test]
fn verdict_has_a_typed_cause() {
    for (fault, cause) in [
        (Fault::Check("dns"), FailureCause::Timeout { check: Some(CheckId::Dns) }),
        (Fault::Crash("containerd"), FailureCause::Crash { program: "containerd".into() }),
    ] {
        let table = upgrade(LIVE, move |at| at.is_new.then(|| fault.clone())).machine.read_table();
        assert_eq!(table.verdicts.into_values().map(|verdict| verdict.cause).collect::<Vec<_>>(), [Some(cause)]);
    }
}

/// The committed release needs 200 s, which is too slow only for a suspect that ran out of time.
#[test]
fn suspect_is_judged_by_its_cause_and_without_one_by_its_sentence() {
    let (timeout, crash) = ("after 240 s, the check api fails: no answer", "etcd keeps failing after 2 s: panic");
    for (reason, cause, is_condemned) in [
        (timeout, None, false),
        (crash, None, true),
        (crash, Some(FailureCause::Timeout { check: None }), false),
        (timeout, Some(FailureCause::Boot), true),
    ] {
        let node = request(Role::Worker, LIVE);
        let suspect = slot_table::update_slots(&node.machine.root, |slots| {
            let release = (Slot::A, slots.slots[&Slot::A].digest);
            slots.slots.get_mut(&Slot::A).unwrap().baseline = Some([CheckId::Api].into());
            slots.apply_event(release, SlotEvent::Start, "", 0)?;
            slots.apply_event(release, SlotEvent::Fail, reason, 0)?;
            slots.history.last_mut().unwrap().cause = cause.clone();
            Ok(())
        });
        suspect.unwrap();
        node.supervise(|at| (at.second < 200).then_some(Fault::Check("api"))).unwrap();
        assert_eq!(node.list_states().ends_with("condemned"), is_condemned, "{reason}, {cause:?}");
    }
}

#[test]
fn progress_extends_only_the_default_timeout() {
    let start_slowly = |at: &Moment| match at.second {
        ..230 if at.is_new => Some(Fault::Check("kubelet")),
        ..300 if at.is_new => Some(Fault::Check("new-pod")),
        _ => None,
    };
    assert_outcome(&upgrade(LIVE, start_slowly), "trial committed", "passed after 300.0 s, and kept passing for 60 s");
    let given = upgrade(LIVE.with_timeout(Some(240)), start_slowly);
    assert_outcome(&given, "trial suspect condemned", "after 240 s, the check new-pod fails: no answer");
}

#[test]
fn what_was_broken_before_does_not_count() {
    let node = upgrade(LIVE, |at| Some(if at.second < 70 { Fault::Check("dns") } else { Fault::Crash("coredns") }));
    assert_outcome(&node, "trial committed", "passed after 0.0 s, and kept passing for 60 s");
    assert!(node.machine.read_table().history[1].reason.ends_with("broken before, and not counted: dns"));
}

#[test]
fn fault_that_the_old_release_shares_gives_no_verdict() {
    let node = request(Role::Worker, LIVE);
    let waits = node.supervise(|at| (at.second > 5).then_some(Fault::Check("dns"))).unwrap_err();
    assert!(waits.ends_with("the node is less healthy than before the first trial"), "{waits}");
    assert_outcome(&node, "trial suspect pending", "not pass either: after 60 s, the check dns fails: no answer");
    node.supervise(|_| None).unwrap();
    assert_outcome(&node, "trial suspect pending trial committed", "");
}

#[test]
fn slow_machine_that_just_misses_the_timeout_condemns_nothing() {
    // The new release needs more than 240 s, and the committed one 230 s.
    let node = upgrade(LIVE, |at| (at.second > 0 && at.second < 240 + 230).then_some(Fault::Check("kubelet")));
    assert_outcome(&node, "trial suspect pending trial committed", "");
}

#[test]
fn workload_that_is_deleted_during_the_return_condemns_nothing() {
    let node = upgrade(LIVE, |at| match at.second {
        0 => None,
        ..=240 if at.is_new => Some(Fault::Check("pod/addon")),
        _ => Some(Fault::WorkloadGone),
    });
    assert_outcome(&node, "trial suspect pending trial committed", "");
}

#[test]
fn repeated_trial_does_not_wait_for_ever() {
    let node = request(Role::Worker, LIVE);
    let waited = node.supervise_through_waits(|at| (at.second > 5).then_some(Fault::Check("pod/addon")), 10);
    assert_eq!(waited, Ok(()));
    let reason = "pod/addon: the node is less healthy than before the first trial";
    assert_outcome(&node, "trial suspect pending staged", reason);
}

#[test]
fn repeated_trial_with_a_short_timeout_outlasts_the_pressure_of_a_full_disk() {
    let node = request(Role::Worker, LIVE.with_timeout(Some(45)));
    // The committed release is back, and has been compared, after 90 s at most.
    let refuse_pods = |at: &Moment| (6..90 + 300).contains(&at.second).then_some(Fault::Check("pod/addon"));
    assert_eq!(node.supervise_through_waits(refuse_pods, 10), Ok(()));
    assert_outcome(&node, "trial suspect pending trial committed", "");
}

#[test]
fn power_cut_gives_no_verdict() {
    let node = upgrade(LIVE, |at| (at.second == 59).then_some(Fault::PowerCut));
    assert_outcome(&node, "trial pending trial committed", "");
    assert_eq!(node.second.get(), 59 + BOOT_TIME + 60, "the hold starts again");
}

#[test]
fn third_power_cut_ends_the_upgrade_without_a_verdict() {
    let node = upgrade(LIVE, |at| at.is_new.then_some(Fault::PowerCut));
    assert_outcome(&node, "trial pending trial pending trial pending staged", "a power cut, a restart or a full disk");
}

#[test]
fn suspect_is_still_judged_after_a_power_cut() {
    let node = upgrade(LIVE, |at| match at.is_new {
        true => Some(Fault::Crash("containerd")),
        false => (at.second == 30).then_some(Fault::PowerCut),
    });
    assert_outcome(&node, "trial suspect condemned", "containerd keeps failing after 2 s: panic");
    assert_eq!(node.read_moment().active.boot_count, 2);
}

#[test]
fn short_disturbance_postpones_the_timeout() {
    for fault in list_disturbances() {
        let node = upgrade(LIVE, move |at| match at.second {
            10..200 => Some(fault.clone()),
            200..300 => Some(Fault::Check("kubelet")),
            _ => None,
        });
        assert_outcome(&node, "trial committed", "passed after 300.0 s, and kept passing for 60 s");
    }
}

#[test]
fn lasting_disturbance_gives_no_verdict() {
    for fault in list_disturbances() {
        let node = request(Role::Worker, LIVE);
        let waits = node.supervise(move |at| (at.second >= 10).then(|| fault.clone())).unwrap_err();
        assert!(waits.starts_with("the trial of 1.37.2-2 waits: "), "{waits}");
        assert_outcome(&node, "trial pending", "the check api fails: no answer");
        node.supervise(|_| None).unwrap();
        assert_outcome(&node, "trial pending trial committed", "");
    }
}

#[test]
fn release_that_may_cut_the_node_off_is_not_tried_again() {
    let node = upgrade(LIVE, |at| at.is_new.then(lose_network));
    assert_outcome(&node, "trial pending staged", "so the release may be the cause");
    assert_eq!(node.second.get(), 240, "pods are evicted after 300 s");
}

#[test]
fn damaged_copy_is_not_held_against_the_release() {
    assert_outcome(&upgrade(LIVE, |at| at.is_new.then_some(Fault::DamagedFile)), "trial damaged", "");
}

#[test]
fn rollback_ends_a_trial_and_reports_a_failed_recovery() {
    let node = upgrade(LIVE, |at| match at.second {
        30 if at.is_new => Some(Fault::Rollback),
        30 => Some(Fault::Check("kubelet")),
        _ => None,
    });
    assert_outcome(&node, "trial condemned", "");
    let progress = read_release_status(&node.machine.root).unwrap().progress;
    assert_eq!((node.second.get(), progress.recovery_problem.as_deref()), (30, Some("the recovery fails")));
}

#[test]
fn return_that_keeps_failing_ends_in_a_reboot() {
    let node = upgrade(LIVE, |_| Some(Fault::SwapStep));
    assert_outcome(&node, "trial suspect condemned", "the swap fails");
    assert_eq!(node.list_actions(), format!("{}reboot", "swap ".repeat(3 + 4)));
}

#[test]
fn return_waits_for_a_missing_member_of_etcd_for_five_minutes_at_most() {
    for (back_at, returns_at) in [(100, 100), (u64::MAX, 2 + 300)] {
        let node = request(Role::Init, LIVE);
        let root = node.machine.root.clone();
        let script = move |at: &Moment| match slot_table::read_slots(&root).unwrap().state(Slot::A) {
            Some(SlotState::Trial) => Some(Fault::Crash("containerd")),
            Some(SlotState::Suspect) if at.second < back_at => Some(Fault::OtherControlPlaneAway),
            _ => None,
        };
        node.supervise(script).unwrap();
        assert_outcome(&node, "trial suspect condemned", "containerd keeps failing after 2 s: panic");
        assert_eq!(node.second.get(), returns_at + 60, "the committed release has its hold after the return");
    }
}

#[test]
fn only_force_for_one_machine_waives_its_health() {
    for (fault, states, reason) in [
        (Fault::Check("kubelet"), "staged", "--force for this one machine accepts that"),
        (Fault::Snapshot, "staged", "no snapshot of etcd was taken: the snapshot fails"),
        (Fault::OtherControlPlaneAway, "", ""),
        (lose_network(), "", ""),
    ] {
        let run = |options| {
            let (node, fault) = (request(Role::Init, options), fault.clone());
            let waits = node.supervise(move |_| Some(fault.clone())).is_err();
            (node, waits)
        };
        for (node, waits) in [LIVE, UpgradeOptions { force: true, ..LEASED }].map(run) {
            assert_outcome(&node, states, reason);
            assert_eq!(waits, states.is_empty(), "{fault:?}");
        }
        assert_outcome(&run(FORCED).0, "trial committed", "");
    }
}

#[test]
fn force_does_not_cover_a_repeated_trial() {
    let node = request(Role::Init, FORCED);
    let waits =
        node.supervise(|at| Some(if at.is_new { Fault::PowerCut } else { Fault::OtherControlPlaneAway })).unwrap_err();
    assert_eq!(waits, "the trial of 1.37.2-2 waits: the handover fails");
    assert_outcome(&node, "trial pending", "");
}

#[test]
fn failed_drain_cancels_the_upgrade() {
    assert_outcome(&upgrade(REBOOT, |_| Some(Fault::Drain)), "staged", "the drain fails");
}

#[test]
fn node_without_its_lease_neither_begins_nor_commits() {
    for (lost_at, states, actions) in [
        (0, "staged", ""),
        (DRAIN_TIME, "staged", "drain"),
        (DRAIN_TIME + 1, "next-boot trial pending staged", "drain reboot reboot"),
    ] {
        let options = UpgradeOptions { reboot: true, ..LEASED };
        let node = upgrade(options, move |at| (at.second >= lost_at).then_some(Fault::LeaseLost));
        assert_outcome(&node, states, LEASE_LOST);
        assert_eq!(node.list_actions(), actions);
    }
}

#[test]
fn trial_does_not_begin_if_the_node_was_deleted_before_the_probe_pod_ran() {
    let node = upgrade(LEASED, |at| Some(if at.second < 5 { Fault::Check("new-pod") } else { Fault::NodeDeleted }));
    assert_outcome(&node, "staged", "the Node was deleted");
}

#[test]
fn first_boot_after_a_live_trial_still_counts() {
    for (fault, states) in [
        (Fault::Boot, "trial committed suspect condemned"),
        (Fault::Surroundings(Disturbance::DiskFull(0)), "trial committed"),
        (Fault::RepeatedBoots, "trial committed suspect condemned"),
        (Fault::ClockSetAfterBoots, "trial committed"),
        // The failed boot may be why the network is away.
        (lose_network(), "trial committed suspect condemned"),
    ] {
        let node = upgrade(LIVE, |_| None);
        node.boot();
        node.supervise(move |at| at.is_new.then(|| fault.clone())).unwrap();
        assert_outcome(&node, states, if states.ends_with("condemned") { "its first boot fails: panic" } else { "" });
    }
}

#[test]
fn later_boots_do_not_count() {
    let node = upgrade(LIVE, |_| None);
    for fault in [None, Some(Fault::Boot)] {
        node.boot();
        node.supervise(move |_| fault.clone()).unwrap();
    }
    assert_outcome(&node, "trial committed", "");
    assert_eq!(node.machine.read_table().current, Some(Slot::A));
}

#[test]
fn os_image_fails_only_after_all_its_tries() {
    let judge = |name| judge_fallback(BootEntry::parse(name).ok_or(HostError::unexpected("no entry"))).0;
    let events = ["kubeboot_2+0-3.efi", "kubeboot_2+1-2.efi", "kubeboot_2+3-0.efi", ""].map(judge);
    assert_eq!(events, [SlotEvent::Fail, SlotEvent::Interrupt, SlotEvent::Interrupt, SlotEvent::Interrupt]);
}
