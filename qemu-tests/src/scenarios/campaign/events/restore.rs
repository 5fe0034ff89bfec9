//! A snapshot of etcd is taken and, after a pause, restored as `docs/backup.md` says.

use std::sync::Arc;
use std::time::SystemTime;

use anyhow::{Context, Result, ensure};
use model::etcd::snapshots::Snapshot;
use protocol::admin::maintenance::UNDO_REVOCATIONS_FLAG;

use super::removal::remove_node;
use super::{Cluster, Event, Step, hold};
use crate::scenarios::campaign::admin::{TRIES, WORK_TIMEOUT, insist};
use crate::scenarios::campaign::lock;
use crate::scenarios::campaign::node::{Node, Power};

pub(super) const EVENT: Event = Event { name: "restore", variants: &["snapshot"], run };

fn run(cluster: &Cluster, step: &Step) -> Result<()> {
    let node = cluster.choose_node(step, Node::is_control_plane)?;
    let (snapshot, time) = take_snapshot(cluster, &node)?;
    hold(step);
    let (mut switched_off, mut boots) = (Vec::new(), 0);
    let outcome = insist(TRIES, || {
        ensure!(node.power() == Power::On, "{} has no power", node.name);
        // Another event may have switched one on since the last try.
        for other in list_others(cluster, &node).into_iter().filter(|other| other.power() == Power::On) {
            other.cut_power(Power::Off)?;
            cluster.timeline.note(format!("the admin switches {} off", other.name));
            switched_off.push(other);
        }
        boots = node.count_boots();
        let restore = ["etcd", "restore", &snapshot, "--discard-newer-data"];
        let answer = cluster.command(&node, &restore, WORK_TIMEOUT)?;
        // The released commit does not know this flag.
        match answer.text().contains(UNDO_REVOCATIONS_FLAG) {
            true => cluster.command(&node, &[&restore[..], &[UNDO_REVOCATIONS_FLAG]].concat(), WORK_TIMEOUT),
            false => Ok(answer),
        }
    });
    if let Ok(answer) = &outcome {
        lock(&cluster.ledger).allow_loss_since(time);
        cluster.follow_boot(&node, boots);
        // The released commit prints this fix. Later ones let the others rejoin, which is left to the healing.
        if answer.as_ref().is_some_and(|answer| answer.stdout.contains("Keep the other control planes")) {
            let others = list_others(cluster, &node);
            for other in &others {
                // Neither an event nor the healing may switch them on: two would have a quorum with the old data.
                // This fails for one that is lost already.
                let _ = other.cut_power(Power::Lost);
            }
            for other in &others {
                if let Err(error) = remove_node(cluster, other, "without-drain") {
                    cluster.timeline.note(format!("{} is not removed: {error:#}", other.name));
                }
            }
            return Ok(());
        }
    }
    switched_off.iter().filter(|other| other.power() == Power::Off).try_for_each(|other| other.switch_on())?;
    outcome.map(drop)
}

/// Returns the name of a new snapshot, and a time before which it has every acknowledged write.
fn take_snapshot(cluster: &Cluster, node: &Node) -> Result<(String, SystemTime)> {
    let mut time = SystemTime::now();
    let answer = insist(TRIES, || {
        time = SystemTime::now();
        // A member that is cut off gives a snapshot too, of older data. This read ends only when it has caught up.
        cluster.kubectl_at(node).run(&["get", "--raw=/api/v1/namespaces/default", "--request-timeout=15s"])?;
        cluster.command(node, &["etcd", "snapshot", "--output=json"], WORK_TIMEOUT)
    })?;
    let mut snapshots: Vec<Snapshot> = serde_json::from_str(&answer.context("no snapshot was taken")?.stdout)?;
    Ok((snapshots.pop().context("the answer names no snapshot")?.name, time))
}

fn list_others(cluster: &Cluster, node: &Node) -> Vec<Arc<Node>> {
    cluster.list_nodes().into_iter().filter(|other| other.is_control_plane() && other.name != node.name).collect()
}
