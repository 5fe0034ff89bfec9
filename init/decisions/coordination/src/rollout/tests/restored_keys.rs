//! A replacement of keys beside a recovery or a restore of etcd.

use base::certificates::shared_keys::SharedKey;
use model::key_ring::{KeyRing, KeyStage};

use crate::rollout::replacement::KeyRefusal;
use crate::rollout::tests::replacement::{build_ring, start_replacement};
use crate::rollout::tests::*;

impl Cluster {
    /// The present state and reports are the data, and `ring` is that of the control plane that has restored them.
    fn restore_on(&mut self, ring: &KeyRing) {
        self.object.follow_control_plane(ring, &self.nodes, None, true, 0);
    }

    fn set_stage(&mut self, index: usize, stage: KeyStage) {
        self.report(index).keys.as_mut().unwrap().position = build_ring(stage, true).position();
    }

    fn has_open_replacement(&self) -> bool {
        self.object.state.find_open_replacement().is_some()
    }
}

#[test]
fn replacement_outlasts_a_recovery_on_a_machine_that_has_not_begun_it() {
    let mut earlier = build_ring(KeyStage::Drop, false);
    earlier.replacement.as_mut().unwrap().digest = OLD;
    for ring in [KeyRing::default(), earlier] {
        let mut cluster = start_replacement(&SharedKey::ALL);
        cluster.report(1).keys.as_mut().unwrap().position = ring.position();
        cluster.restore_on(&ring);
        assert!(cluster.has_open_replacement());
        assert_eq!(cluster.run(3), "", "an admin decides");
        cluster.command(UpgradeCommand::Resume).unwrap();
        cluster.run(30);
        assert_eq!(cluster.list_stages(), [KeyStage::Use; 7]);
    }
}

#[test]
fn replacement_whose_keys_were_lost_with_their_machine_can_be_undone() {
    let mut cluster = start_replacement(&SharedKey::ALL);
    cluster.restore_on(&KeyRing::default());
    cluster.object.state.undo_replacement(&cluster.nodes, "ann", 0).unwrap();
    cluster.command(UpgradeCommand::Resume).unwrap();
    assert_eq!(cluster.run(5), "", "no node needs the new keys for that");
    assert_eq!(cluster.object.state.list_refusals_to_replace(&cluster.nodes), []);
}

#[test]
fn later_replacement_in_the_ring_displaces_the_one_in_the_data() {
    let (mut cluster, mut later) = (start_replacement(&SharedKey::ALL), build_ring(KeyStage::Drop, false));
    later.replacement.as_mut().unwrap().digest = OLD;
    cluster.restore_on(&later);
    assert_eq!(cluster.object.state.keys.unwrap().replacement.digest, OLD);
}

#[test]
fn last_step_has_not_ended_because_one_control_plane_has_taken_it() {
    let mut cluster = start_replacement(&SharedKey::ALL);
    cluster.run(30);
    cluster.finish_replacement();
    cluster.run(1);
    cluster.restore_on(&build_ring(KeyStage::Drop, false));
    assert!(cluster.has_open_replacement());
}

#[test]
fn undo_goes_on_after_a_recovery() {
    let mut cluster = start_replacement(&SharedKey::ALL);
    cluster.run(30);
    cluster.object.state.undo_replacement(&cluster.nodes, "ann", 0).unwrap();
    (0..30).find(|_| !cluster.run(1).is_empty() && cluster.list_stages()[0] == KeyStage::Old).unwrap();
    cluster.restore_on(&build_ring(KeyStage::Trust, true));
    cluster.command(UpgradeCommand::Resume).unwrap();
    assert!(!cluster.run(30).contains("cp0"), "it has forgotten the new keys");
    assert_eq!(cluster.list_stages(), [KeyStage::Old; 7]);
}

#[test]
fn undo_turns_round_when_a_control_plane_returns_that_has_dropped_the_old_keys() {
    let mut cluster = start_replacement(&SharedKey::ALL);
    cluster.run(30);
    cluster.restore_on(&build_ring(KeyStage::Use, true));
    cluster.object.state.undo_replacement(&cluster.nodes, "ann", 0).unwrap();
    cluster.set_stage(0, KeyStage::Drop);
    cluster.command(UpgradeCommand::Resume).unwrap();
    cluster.run(40);
    assert_eq!(cluster.list_stages()[1..], [KeyStage::Use; 6]);
    cluster.finish_replacement();
    cluster.run(30);
    assert_eq!(cluster.list_stages(), [KeyStage::Drop; 7]);
}

#[test]
fn no_replacement_begins_while_a_control_plane_lags_behind_the_last_one() {
    let mut cluster = start_replacement(&SharedKey::ALL);
    cluster.object.state.keys = None;
    cluster.restore_on(&build_ring(KeyStage::Drop, false));
    (0..7).for_each(|index| cluster.set_stage(index, KeyStage::Drop));
    assert_eq!(cluster.object.state.list_refusals_to_replace(&cluster.nodes), []);
    cluster.set_stage(1, KeyStage::Use);
    assert_eq!(cluster.object.state.list_refusals_to_replace(&cluster.nodes), [KeyRefusal::CatchingUp("cp1".into())]);
}

#[test]
fn node_that_still_accepts_stolen_keys_is_known_after_the_end() {
    let mut cluster = start_replacement(&SharedKey::ALL);
    cluster.run(30);
    cluster.object.state.keys = None;
    cluster.restore_on(&build_ring(KeyStage::Drop, false));
    let rollout = cluster.object.state.keys.as_ref().unwrap();
    assert!(rollout.has_ended() && rollout.is_stolen_key_left_on(&rollout.find_lag(&cluster.nodes[4]).unwrap()));
}

#[test]
fn replacement_after_a_theft_outlasts_a_snapshot_from_before_it() {
    let mut earlier = build_ring(KeyStage::Drop, false);
    earlier.replacement.as_mut().unwrap().digest = OLD;
    for (stage, was_restored) in [(KeyStage::Old, true), (KeyStage::Trust, false)] {
        for data in [KeyRing::default(), earlier.clone()] {
            let (mut cluster, mut ring) = (start_replacement(&SharedKey::ALL), build_ring(stage, true));
            ring.replacement.as_mut().unwrap().is_after_theft = true;
            cluster.object.adopt_replacement(&data, None, 0);
            cluster.object.follow_control_plane(&ring, &cluster.nodes, None, was_restored, 0);
            assert_eq!(cluster.object.state.find_open_replacement().map(|it| it.target), Some(KeyStage::Trust));
        }
    }
}

#[test]
fn control_plane_is_never_asked_to_be_readmitted() {
    let (mut cluster, mut ring) = (start_replacement(&SharedKey::ALL), build_ring(KeyStage::Drop, false));
    let replacement = ring.replacement.as_mut().unwrap();
    (replacement.is_after_theft, replacement.keys) = (true, SharedKey::ALL.into());
    cluster.object.adopt_replacement(&ring, None, 0);
    let rollout = cluster.object.state.keys.as_ref().unwrap();
    assert_eq!([1, 4].map(|index| rollout.find_lag(&cluster.nodes[index]).unwrap().needs_readmission), [false, true]);
}
