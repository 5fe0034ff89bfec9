//! When a lease ends, and when it must not.

use crate::cluster_upgrade::controller::end_leases_of_removed_nodes;
use crate::cluster_upgrade::tests::*;

/// Returns a cluster in which the first worker, `a3`, has just got its lease.
fn reach_first_worker() -> Cluster {
    let mut cluster = Cluster::new(SAME_MINOR);
    cluster.start(false);
    cluster.run(3);
    assert_eq!(cluster.advance(), "a3");
    cluster
}

#[test]
fn lease_outlasts_its_node_and_ends_with_the_record() {
    let mut cluster = reach_first_worker();
    let deleted = cluster.nodes.remove(3);
    end_leases_of_removed_nodes(&mut cluster.object.state, &cluster.nodes, 0, |_| true);
    assert_eq!(cluster.advance(), "a3");
    assert!(cluster.show().contains("kubeboot upgrade override a3"), "{}", cluster.show());

    cluster.nodes.push(ClusterNode { is_ready: false, report: None, ..deleted });
    assert_eq!([cluster.advance(), cluster.advance()], ["a3"; 2], "its kubelet has registered it again");

    cluster.nodes.pop();
    end_leases_of_removed_nodes(&mut cluster.object.state, &cluster.nodes, 0, |_| false);
    assert_eq!(cluster.advance(), "a4");

    cluster.nodes.remove(3);
    cluster.command(UpgradeCommand::Override { node: "a4".into(), reason: "it has no Node".into() }).unwrap();
    assert_eq!(cluster.advance(), "a5");
}

#[test]
fn rollback_waits_for_a_worker_that_is_not_ready_in_its_trial() {
    let mut cluster = reach_first_worker();
    cluster.answer(3, StepProgress::Working("on trial".into()));
    cluster.nodes[3].is_ready = false;
    cluster.command(UpgradeCommand::RollBack).unwrap();
    assert_eq!(cluster.run(3), "a3 a3 a3");
    cluster.nodes[3].is_ready = true;
    assert_eq!(cluster.run(9), "a3 cp0 cp1 cp2");
}

#[test]
fn worker_that_begins_beside_the_decision_to_put_it_off_keeps_its_lease() {
    let mut cluster = reach_first_worker();
    let lease = cluster.object.state.leases["a3"].clone();
    cluster.nodes[3].is_ready = false;
    assert!(!only_waits_for_holders(&cluster.object, &cluster.nodes));
    advance_rollout(&mut cluster.object, &cluster.nodes, 0);
    assert!(cluster.object.state.leases.keys().eq(["a3"]) && !cluster.object.state.may_begin("a3", &lease));

    cluster.report(3).lease = Some((lease.number, StepProgress::Working("preparing".into())));
    assert_eq!(cluster.advance(), "a3");
    assert!(cluster.object.state.may_begin("a3", &lease));
}
