//! A power cut, which loses writes that were not flushed.

use anyhow::Result;

use super::{Cluster, Event, Step, hold};
use crate::scenarios::campaign::node::Power;

pub(super) const EVENT: Event = Event { name: "power-cut", variants: &["short", "short", "all", "stays-off"], run };

fn run(cluster: &Cluster, step: &Step) -> Result<()> {
    let nodes = if step.variant == "all" { cluster.list_running() } else { vec![cluster.choose_node(step, |_| true)?] };
    for node in &nodes {
        let lost = node.cut_power(Power::Off)?;
        cluster.timeline.note(format!("{} has no power, and loses {lost} unflushed writes", node.name));
    }
    if step.variant != "stays-off" {
        hold(step);
        // Another event may have destroyed one of them.
        nodes.iter().filter(|node| node.power() == Power::Off).try_for_each(|node| node.switch_on())?;
    }
    Ok(())
}
