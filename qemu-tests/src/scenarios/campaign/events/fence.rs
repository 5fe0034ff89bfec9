//! A worker without power is fenced. Its next boot must lift the fence.

use anyhow::{Result, ensure};

use super::{Cluster, Event, Step, hold};
use crate::scenarios::campaign::admin::{TRIES, insist};
use crate::scenarios::campaign::commands::QUERY_TIMEOUT;
use crate::scenarios::campaign::node::Power;

pub(super) const EVENT: Event = Event { name: "fence", variants: &["returns", "stays-off"], run };

fn run(cluster: &Cluster, step: &Step) -> Result<()> {
    ensure!(!cluster.is_released(), "the released commit has no node fence");
    let off = cluster.list_nodes().into_iter().find(|node| !node.is_control_plane() && node.power() == Power::Off);
    let node = off.map_or_else(|| cluster.choose_node(step, |node| !node.is_control_plane()), Ok)?;
    node.cut_power(Power::Off)?;
    cluster.timeline.note(format!("the admin makes sure that {} has no power", node.name));
    // The command refuses for about a minute after the node's last report.
    let outcome = insist(2 * TRIES, || {
        ensure!(node.power() == Power::Off, "another event has switched {} on, or destroyed it", node.name);
        cluster.command(&*cluster.choose_control_plane()?, &["node", "fence", &node.name], QUERY_TIMEOUT)
    });
    if step.variant == "returns" {
        hold(step);
        if node.power() == Power::Off {
            node.switch_on()?;
        }
    }
    outcome.map(drop)
}
