//! Machines are destroyed with their disks: any one, or two control planes and with them the quorum.

use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::fault::RETRY_INTERVAL;
use super::{Cluster, Event, Step};
use crate::scenarios::campaign::lock;
use crate::scenarios::campaign::node::{Node, Power};
use crate::wait::{PollOutcome, wait_until};

pub(super) const EVENT: Event = Event { name: "lost-machine", variants: &["one", "one", "quorum"], run };

const SURVIVOR_TIMEOUT: Duration = Duration::from_secs(60);

/// Two losses at once could each count on the other's machine.
static LOSING: Mutex<()> = Mutex::new(());

fn run(cluster: &Cluster, step: &Step) -> Result<()> {
    let _losing = lock(&LOSING);
    let is_quorum = step.variant == "quorum";
    let mut victims = vec![cluster.choose_node(step, |node| !is_quorum || node.is_control_plane())?];
    if is_quorum {
        let second = cluster.choose_node(step, |node| node.is_control_plane() && node.name != victims[0].name)?;
        victims.push(second);
    }
    if victims[0].is_control_plane() {
        let mut others = cluster.list_nodes();
        others.retain(|node| node.is_control_plane() && node.power() != Power::Lost);
        others.retain(|node| victims.iter().all(|victim| victim.name != node.name));
        ensure!(!others.is_empty(), "no control plane would be left");
        if is_quorum || others.len() == 1 {
            let check = || {
                let first = check_survivor(cluster, &others[0]);
                let is_fit = first.is_ok() || others[1..].iter().any(|node| check_survivor(cluster, node).is_ok());
                PollOutcome::from_result(if is_fit { Ok(()) } else { first })
            };
            wait_until("a control plane to be fit to survive alone", SURVIVOR_TIMEOUT, RETRY_INTERVAL, check)?;
        }
    }
    for node in &victims {
        node.cut_power(Power::Lost)?;
        lock(&cluster.ledger).destroyed_machines.push(node.name.clone());
        cluster.timeline.note(format!("{} is destroyed", node.name));
    }
    Ok(())
}

/// A control plane that is still joining, or is being drained for its removal, may not have the cluster's data.
fn check_survivor(cluster: &Cluster, node: &Node) -> Result<()> {
    ensure!(node.has_been_ready(), "it has not been Ready since its boot");
    let object = cluster.kubectl_at(node).get(&["node", &node.name])?;
    ensure!(object["spec"]["unschedulable"] != true, "it is cordoned");
    Ok(())
}
