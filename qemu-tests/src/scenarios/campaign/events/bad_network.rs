//! A machine's packets are lost or delayed. Its own kernel does that, because a host may lack netem.

use anyhow::Result;

use super::fault::{CARD, build_fault, play_fault};
use super::{Cluster, Event, Step};
use crate::scenarios::campaign::node::Power;

pub(super) const EVENT: Event = Event { name: "bad-network", variants: &["loss", "delay", "both"], run };

fn run(cluster: &Cluster, step: &Step) -> Result<()> {
    let node = cluster.choose_node(step, |_| true)?;
    let effect = match step.variant {
        "loss" => "loss 30%",
        // This is near etcd's timeout for elections.
        "delay" => "delay 800ms 400ms",
        _ => "delay 150ms 100ms loss 10% duplicate 2%",
    };
    let begun = node.run_script(&format!("tc qdisc replace dev {CARD} root netem {effect}")).map(drop);
    let removal = format!("if tc qdisc show dev {CARD} | grep -q netem; then tc qdisc del dev {CARD} root; fi");
    let fault = build_fault(format!("the packets of {} have {effect}", node.name), None, move |_| match node.power() {
        Power::On => node.run_script(&removal).map(drop),
        Power::Off | Power::Lost => Ok(()),
    });
    play_fault(cluster, step, fault, begun)
}
