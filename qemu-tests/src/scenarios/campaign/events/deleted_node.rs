//! Somebody deletes the Node of a machine that runs. The printed fix is a command, so the ledger needs no repair.

use anyhow::Result;

use super::{Cluster, Event, Step};

pub(super) const EVENT: Event = Event { name: "deleted-node", variants: &["worker", "control-plane"], run };

fn run(cluster: &Cluster, step: &Step) -> Result<()> {
    let node = cluster.choose_node(step, |node| node.is_control_plane() == (step.variant == "control-plane"))?;
    cluster.timeline.note(format!("$ kubectl delete node {}", node.name));
    cluster.kubectl.run(&["delete", "node", &node.name, "--wait=false"]).map(drop)
}
