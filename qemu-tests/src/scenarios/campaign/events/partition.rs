//! The network drops packets between machines. Clients are on the gateway, so they still reach every machine.

use anyhow::{Result, bail};

use super::fault::{build_fault, play_fault, reserve_name};
use super::{Cluster, Event, Step};
use crate::command::run_with_input;
use crate::kubectl::command_in_namespace;

pub(super) const EVENT: Event = Event {
    name: "partition",
    variants: &["both-ways", "one-way", "one-way-in", "pair", "etcd-port", "mesh-ports", "pod-port-stays", "all-stays"],
    run,
};

fn run(cluster: &Cluster, step: &Step) -> Result<()> {
    let node = cluster.choose_node(step, |node| step.variant != "etcd-port" || node.is_control_plane())?;
    let other = cluster.choose_node(step, |other| other.name != node.name)?;
    let (name, tap, other_tap) = (&node.name, format!("tap{}", node.index()), format!("tap{}", other.index()));
    let both_ways = |packets: &str| vec![format!("iifname {tap} {packets}"), format!("oifname {tap} {packets}")];
    let between = |from: &str, to: &str| format!("iifname {from} oifname {to}");
    // Without ARP, the other direction would soon fail too.
    let one_way = |side: &str| vec![format!("{side} {tap} ether type != arp")];
    let (dropped, rules, asked_by) = match step.variant {
        "both-ways" => (format!("all from and to {name}"), both_ways(""), None),
        "one-way" => (format!("all from {name}"), one_way("iifname"), None),
        "one-way-in" => (format!("all to {name}"), one_way("oifname"), None),
        "pair" => {
            let rules = vec![between(&tap, &other_tap), between(&other_tap, &tap)];
            (format!("all between {name} and {}", other.name), rules, None)
        }
        "etcd-port" => (format!("TCP 2380 from and to {name}"), both_ways("tcp dport 2380"), None),
        "mesh-ports" => {
            let rules = both_ways("meta l4proto { tcp, udp } th dport 7440-7442");
            (format!("the ports 7440 to 7442 from and to {name}"), rules, None)
        }
        "pod-port-stays" => {
            (format!("UDP 8472 to {name}"), vec![format!("oifname {tap} udp dport 8472")], Some("let UDP 8472 pass"))
        }
        "all-stays" => ("all between the machines".to_owned(), vec![String::new()], Some("mend their network")),
        variant => bail!("there is no partition {variant}"),
    };
    let table = format!("table bridge {}", reserve_name());
    let rules = rules.iter().map(|rule| format!("{rule} drop\n")).collect::<Vec<_>>().concat();
    let chain = format!("chain forward {{\ntype filter hook forward priority 0\n{rules}}}");
    let begun = run_nft(cluster, &format!("{table} {{\n{chain}\n}}\n"));
    // Only a table that exists can be deleted.
    let removal = format!("add {table}\ndelete {table}\n");
    let fault =
        build_fault(format!("the network drops {dropped}"), asked_by, move |cluster| run_nft(cluster, &removal));
    play_fault(cluster, step, fault, begun)
}

fn run_nft(cluster: &Cluster, commands: &str) -> Result<()> {
    let mut nft = command_in_namespace(Some(cluster.env.network.namespace()), "nft");
    run_with_input(nft.args(["-f", "-"]), commands.as_bytes()).map(drop)
}
