//! A machine gets another address, and keeps it.

use std::sync::Mutex;
use std::time::Duration;

use anyhow::Result;

use super::fault::{CARD, cycle_power};
use super::{Cluster, Event, Step, hold};
use crate::machine::network::GATEWAY_ADDRESS;
use crate::scenarios::campaign::lock;
use crate::scenarios::campaign::node::{Node, Power};
use crate::wait::{PollOutcome, wait_until};

pub(super) const EVENT: Event =
    Event { name: "new-address", variants: &["reboot", "reboot", "exchange", "while-running"], run };

const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(120);

/// Two moves at once could give two machines one address.
static MOVING: Mutex<()> = Mutex::new(());

fn run(cluster: &Cluster, step: &Step) -> Result<()> {
    let _moving = lock(&MOVING);
    if step.variant == "exchange" {
        return exchange_addresses(cluster, step);
    }
    let (node, index) = (cluster.choose_node(step, |_| true)?, cluster.reserve_index()?);
    let old = node.address();
    node.change_spec(|spec| spec.network_index = index);
    let new = node.address();
    cluster.timeline.note(format!("{} moves from {old} to {new}", node.name));
    let moved = if step.variant == "reboot" {
        reboot(&node)
    } else {
        // The printed fix is a command, so the ledger needs no repair.
        let change = format!("ip address del {old}/24 dev {CARD}; ip address add {new}/24 dev {CARD}");
        node.run_script(&format!("{change}; ip route replace default via {GATEWAY_ADDRESS}")).map(|_| hold(step))
    };
    // The machine must not stay at an address where the campaign no longer looks for it.
    moved.or_else(|error| {
        cluster.timeline.note(format!("{} moves by a power cut instead: {error:#}", node.name));
        cycle_power(&node)
    })
}

fn reboot(node: &Node) -> Result<()> {
    let boot = node.count_boots();
    // The shutdown may end the shell before it answers.
    let answer = node.run_script("systemctl reboot");
    wait_until("the reboot", SHUTDOWN_TIMEOUT, Duration::from_secs(1), || {
        let is_running = node.power() == Power::On && node.count_boots() == boot;
        if is_running { PollOutcome::Pending(format!("{answer:?}")) } else { PollOutcome::Met(()) }
    })
}

/// One of the two is a worker, because control planes have to move one at a time.
fn exchange_addresses(cluster: &Cluster, step: &Step) -> Result<()> {
    let worker = cluster.choose_node(step, |node| !node.is_control_plane())?;
    let mut known = cluster.list_nodes();
    known.retain(|node| node.is_control_plane() && node.power() != Power::Lost);
    known.retain(|node| !lock(&cluster.ledger).is_new_machine(&node.name));
    // The worker has the setting `join`, so it finds no control plane if the last one that it knows moves meanwhile.
    let may_move = |node: &Node| known.iter().any(|staying| staying.name != node.name);
    let other = cluster.choose_node(step, |node| node.name != worker.name && may_move(node))?;
    let moves = [(&worker, other.index()), (&other, worker.index())];
    for (node, _) in moves {
        // This fails for a machine that was just lost, whose address is free then.
        let _ = node.cut_power(Power::Off);
    }
    for (node, index) in moves {
        node.change_spec(|spec| spec.network_index = index);
    }
    cluster.timeline.note(format!("{} and {} lose power, and exchange their addresses", worker.name, other.name));
    worker.switch_on().and(other.switch_on())
}
