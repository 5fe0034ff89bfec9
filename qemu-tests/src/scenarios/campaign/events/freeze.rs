//! A machine stands still, as during a migration, and then goes on with what it believed before.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;

use super::{Cluster, Event, Step};
use crate::scenarios::campaign::node::Node;

pub(super) const EVENT: Event = Event { name: "freeze", variants: &["once", "once", "again"], run };

/// Longer than etcd waits for its leader, and shorter than Kubernetes waits for a node.
const SHORT_FREEZE: Duration = Duration::from_secs(8);
const PAUSE: Duration = Duration::from_secs(4);

fn run(cluster: &Cluster, step: &Step) -> Result<()> {
    let node = cluster.choose_node(step, |_| true)?;
    cluster.timeline.note(format!("{} freezes", node.name));
    if step.variant == "once" {
        return freeze_for(&node, step.duration());
    }
    let start = Instant::now();
    freeze_for(&node, SHORT_FREEZE)?;
    while start.elapsed() < step.duration() {
        thread::sleep(PAUSE);
        // Another event may have cut its power.
        let _ = freeze_for(&node, SHORT_FREEZE);
    }
    Ok(())
}

fn freeze_for(node: &Node, duration: Duration) -> Result<()> {
    node.with_machine(|machine| machine.set_frozen(true))?;
    thread::sleep(duration);
    // This fails only after a power cut, which has ended the freeze.
    let _ = node.with_machine(|machine| machine.set_frozen(false));
    Ok(())
}
