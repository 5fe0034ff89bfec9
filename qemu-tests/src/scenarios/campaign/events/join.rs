//! A further machine joins. It has the factory release, so after an upgrade of the cluster it catches up.

use anyhow::{Result, ensure};
use model::token::NodeRole;

use super::{Cluster, Event, Step};
use crate::scenarios::campaign::MACHINES;
use crate::scenarios::campaign::node::Power;

pub(super) const EVENT: Event = Event { name: "join", variants: &["worker", "control-plane"], run };

fn run(cluster: &Cluster, step: &Step) -> Result<()> {
    let count = cluster.list_nodes().iter().filter(|node| node.power() != Power::Lost).count();
    ensure!(count < usize::from(MACHINES.machine_count), "the cluster has {count} machines already");
    let role = if step.variant == "worker" { NodeRole::Worker } else { NodeRole::ControlPlane };
    let node = cluster.add_node(role, |_| {})?;
    cluster.follow_boot(&node, 0);
    cluster.follow_rollout("upgrade");
    Ok(())
}
