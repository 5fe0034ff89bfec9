//! The cluster's keys are replaced, and the replacement is finished or undone.
//!
//! The admin keeps one kubeconfig, fingerprint and set of join tokens. So `ca` and `identity` take part only where an
//! undo follows.

use anyhow::{Result, ensure};

use super::{Event, hold};
use crate::scenarios::campaign::admin::WORK_TIMEOUT;
use crate::scenarios::campaign::cluster::Cluster;
use crate::scenarios::campaign::story::Step;
use crate::scenarios::upgrade::QUICK_TRIAL;

pub(super) const EVENT: Event = Event { name: "keys", variants: &["finish", "encryption", "undo", "undo-early"], run };

fn run(cluster: &Cluster, step: &Step) -> Result<()> {
    ensure!(!cluster.is_released(), "the released commit can't replace keys");
    let (selection, end): (&[&str], &[&str]) = match step.variant {
        "finish" => (&["front-proxy-ca", "etcd-ca", "kubelet-serving-ca", "service-account"], &["finish", "--yes"]),
        "encryption" => (&["encryption"], &["finish", "--yes"]),
        _ => (&["--all"], &["undo"]),
    };
    cluster.command_cluster(&[&["keys", "replace"], selection, &QUICK_TRIAL[..]].concat(), WORK_TIMEOUT)?;
    match step.variant {
        "undo-early" => hold(step),
        _ => cluster.follow_rollout("keys"),
    }
    // A finish is refused while a fault keeps a node from its step.
    let ended = cluster.command_cluster(&[&["keys"], end].concat(), WORK_TIMEOUT);
    ended.or_else(|_| cluster.command_cluster(&["keys", "undo"], WORK_TIMEOUT))?;
    cluster.follow_rollout("keys");
    Ok(())
}
