use base::certificates::shared_keys::SharedKey;
use model::key_ring::{KeyPair, KeyRing, KeyStage, Replacement};

use crate::rollout::replacement::plan::{Dependants, KeyPlan};
use crate::rollout::replacement::{KeyRefusal, KeysReport};
use crate::rollout::tests::*;

const ALL_NODES: &str = "cp0 cp1 cp2 a3 a4+a5 a6";

pub(super) fn start_replacement(keys: &[SharedKey]) -> Cluster {
    let mut cluster = Cluster::new(SAME_MINOR);
    (0..7)
        .for_each(|index| cluster.report(index).keys = Some(KeysReport { is_settled: true, ..KeysReport::default() }));
    assert_eq!(cluster.object.state.list_refusals_to_replace(&cluster.nodes), []);
    let replacement = Replacement { digest: NEW, keys: keys.iter().copied().collect(), is_after_theft: true };
    cluster.object.state.start_replacement(replacement, UpgradeOptions::DEFAULT, &cluster.nodes, "ann", 0);
    cluster
}

impl Cluster {
    pub(super) fn list_stages(&self) -> Vec<KeyStage> {
        self.nodes.iter().map(|node| node.find_keys_report().unwrap().position.stage).collect()
    }

    pub(super) fn finish_replacement(&mut self) {
        assert_eq!(self.object.state.list_refusals_to_finish(&self.nodes), []);
        self.object.state.finish_replacement(&self.nodes, "ann", 0);
    }
}

#[test]
fn every_node_trusts_before_any_uses_and_only_an_admin_drops() {
    let mut cluster = start_replacement(&SharedKey::ALL);
    assert_eq!(cluster.object.state.list_refusals_to_finish(&cluster.nodes), [KeyRefusal::NotReadyToFinish]);
    assert_eq!(cluster.run(30), format!("{ALL_NODES} {ALL_NODES} cp0"), "the last lease is for the Secrets");
    assert_eq!(cluster.list_stages(), [KeyStage::Use; 7]);
    assert!(cluster.show().contains("the old keys still open the cluster"), "{}", cluster.show());
    assert_eq!(cluster.object.state.list_refusals_to_replace(&cluster.nodes), [KeyRefusal::UnderWay]);
    cluster.finish_replacement();
    assert_eq!(cluster.object.state.undo_replacement(&cluster.nodes, "ann", 0), Err(KeyRefusal::Dropping));
    assert_eq!((cluster.run(30), cluster.list_stages()), (ALL_NODES.to_owned(), vec![KeyStage::Drop; 7]));
    let ended = cluster.object.state.keys.as_ref().unwrap();
    assert!(ended.has_ended() && ended.lowest_release == Some(cluster.old));
}

#[test]
fn undo_at_any_moment_keeps_nodes_within_one_stage_and_rewrites_secrets() {
    for rounds in 0..16 {
        let mut cluster = start_replacement(&SharedKey::ALL);
        cluster.run(rounds);
        cluster.advance();
        let has_used = cluster.object.state.keys.as_ref().unwrap().target == KeyStage::Use;
        cluster.object.state.undo_replacement(&cluster.nodes, "ann", 0).unwrap();
        let mut rewrites = 0;
        for _ in 0..30 {
            (0..7).for_each(|index| cluster.answer(index, StepProgress::Done));
            let stages = cluster.list_stages();
            assert!(!(stages.contains(&KeyStage::Old) && stages.contains(&KeyStage::Use)), "{rounds}: {stages:?}");
            cluster.advance();
            if cluster.object.state.leases.values().any(|lease| lease.step == NodeStep::RewriteSecrets) {
                assert_eq!(cluster.list_stages(), [KeyStage::Trust; 7], "{rounds}");
                rewrites += 1;
            }
        }
        assert_eq!((cluster.list_stages(), rewrites), (vec![KeyStage::Old; 7], u32::from(has_used)), "{rounds}");
        assert!(cluster.object.state.find_open_replacement().is_none());
    }
}

#[test]
fn workers_that_are_off_are_named_and_control_planes_are_waited_for() {
    let mut cluster = start_replacement(&SharedKey::ALL);
    (cluster.nodes[1].is_ready, cluster.nodes[6].is_ready) = (false, false);
    assert_eq!(cluster.run(3), "cp1 cp1 cp1");
    let overridden = cluster.command(UpgradeCommand::Override { node: "cp1".into(), reason: "off".into() });
    assert!(matches!(overridden, Err(CommandRefusal::NeedsKeys(node, _)) if node == "cp1"));
    cluster.nodes[1].is_ready = true;
    cluster.run(30);
    let plan = KeyPlan::for_finish(&cluster.read_facts(), Dependants::default());
    assert_eq!((plan.refusals.len(), &plan.absent_nodes[..]), (0, &["a6".to_owned()][..]));
    assert!(plan.render().contains("kubeboot keys readmit ADDRESS"), "{}", plan.render());
    cluster.finish_replacement();
    cluster.run(30);
    cluster.nodes[6].is_ready = true;
    assert_eq!((cluster.run(3), cluster.list_stages()), ("a6".to_owned(), vec![KeyStage::Drop; 7]));
}

#[test]
fn failure_stops_the_replacement_until_it_is_resumed() {
    let mut cluster = start_replacement(&[SharedKey::Encryption]);
    cluster.advance();
    cluster.answer(0, StepProgress::Failed("etcd does not start".into()));
    assert_eq!(cluster.run(3), "");
    assert!(cluster.find_printed_fix().contains("kubeboot keys undo"), "{}", cluster.find_printed_fix());
    cluster.command(UpgradeCommand::Resume).unwrap();
    assert_eq!(cluster.run(30), "cp0 cp1 cp2 cp0 cp1 cp2 cp0", "workers have no part in this key");
}

#[test]
fn older_node_is_named_and_older_releases_read_the_state() {
    let mut cluster = start_replacement(&[SharedKey::Identity]);
    cluster.advance();
    let stored = cluster.object.to_config_map();
    let state: serde_json::Value = stored["data"]["state"].as_str().unwrap().parse().unwrap();
    assert_eq!(state["leases"], serde_json::json!({}));
    assert_eq!(UpgradeObject::from_config_map(&stored).unwrap().state, cluster.object.state);
    assert_eq!(crate::rollout::object::read_lease_holder(&stored).as_deref(), Some("cp0"));
    // A release waits for that lease.
    assert_eq!(cluster.start(false).refusals.len(), 0);
    assert_eq!(cluster.advance(), "cp0");
    assert_eq!(cluster.object.state.leases["cp0"].step, NodeStep::ChangeKeys);

    let mut cluster = start_replacement(&[SharedKey::Identity]);
    (cluster.object.state.keys, cluster.report(5).keys, cluster.nodes[5].is_ready) = (None, None, false);
    assert_eq!(cluster.object.state.list_refusals_to_replace(&cluster.nodes), [KeyRefusal::ReleaseTooOld("a5".into())]);
}

/// Returns a ring with the digest that the sample cluster replaces.
pub(super) fn build_ring(stage: KeyStage, is_open: bool) -> KeyRing {
    let (mut ring, keys) = (KeyRing::default(), || SharedKey::ALL.map(|key| (key, KeyPair::default())).into());
    ring.prepare(keys(), keys(), true);
    ring.enter(stage, [7; 32]);
    if !is_open {
        ring.retire(0);
    }
    ring.replacement.iter_mut().for_each(|replacement| replacement.digest = NEW);
    ring
}

#[test]
fn undo_after_a_restore_rewrites_secrets_before_the_new_key_goes() {
    let mut cluster = start_replacement(&SharedKey::ALL);
    cluster.run(6);
    cluster.object.state.leases.clear();
    cluster.object.adopt_replacement(&build_ring(KeyStage::Trust, true), None, 0);
    cluster.object.state.undo_replacement(&cluster.nodes, "ann", 0).unwrap();
    cluster.command(UpgradeCommand::Resume).unwrap();
    assert_eq!(cluster.advance(), "cp0");
    assert_eq!(cluster.object.state.leases["cp0"].step, NodeStep::RewriteSecrets);
    cluster.run(30);
    assert_eq!(cluster.list_stages(), [KeyStage::Old; 7]);
}

#[test]
fn restore_during_the_last_step_lets_the_other_nodes_end_it() {
    let mut cluster = start_replacement(&SharedKey::ALL);
    cluster.run(30);
    cluster.nodes[6].is_ready = false;
    let plan = KeyPlan::for_finish(&cluster.read_facts(), Dependants::default());
    assert_eq!(plan.absent_nodes, ["a6"], "it has gone off after its second step");
    cluster.nodes[6].is_ready = true;
    cluster.finish_replacement();
    cluster.run(3);
    cluster.object.state.leases.clear();
    cluster.object.adopt_replacement(&build_ring(KeyStage::Drop, false), Some(cluster.old), 0);
    cluster.run(30);
    assert_eq!(cluster.list_stages(), [KeyStage::Drop; 7]);
    assert_eq!(cluster.object.state.keys.as_ref().unwrap().lowest_release, Some(cluster.old));
}

#[test]
fn rollback_waits_until_the_replacement_is_undone() {
    let mut cluster = start_replacement(&SharedKey::ALL);
    let replacement = cluster.object.state.keys.take();
    cluster.start(false);
    cluster.run(30);
    cluster.object.state.keys = replacement;
    assert!(matches!(cluster.command(UpgradeCommand::RollBack), Err(CommandRefusal::ReplacingKeys(_))));
    cluster.object.state.undo_replacement(&cluster.nodes, "ann", 0).unwrap();
    cluster.run(30);
    assert_eq!(cluster.command(UpgradeCommand::RollBack), Ok(()));
}

#[test]
fn rollback_of_an_os_image_does_not_wait_for_the_replacement() {
    let mut cluster = start_replacement(&SharedKey::ALL);
    cluster.run(30);
    let running = cluster.report(0).os_image.info.clone();
    cluster.release.manifest.os_image = Some(OsImageInfo { version: running.version + 1, ..running });
    assert_eq!(cluster.start(false).refusals, []);
    cluster.run(30);
    assert_eq!(cluster.command(UpgradeCommand::RollBack), Ok(()));
}
