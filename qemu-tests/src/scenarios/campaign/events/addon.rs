//! An add-on that the promises don't need is switched off, and on again.

use anyhow::Result;

use super::{Cluster, Event, Step, hold};
use crate::scenarios::campaign::cluster::POOL;
use crate::scenarios::campaign::commands::QUERY_TIMEOUT;

pub(super) const EVENT: Event = Event { name: "addon", variants: &["metrics", "addresses", "storage"], run };

fn run(cluster: &Cluster, step: &Step) -> Result<()> {
    cluster.command_cluster(&["addon", "disable", step.variant, "--no-wait"], QUERY_TIMEOUT)?;
    cluster.follow_rollout("settings");
    hold(step);
    let mut arguments = vec!["addon", "enable", step.variant, "--no-wait"];
    arguments.extend((step.variant == "addresses").then_some(POOL));
    match cluster.command_cluster(&arguments, QUERY_TIMEOUT) {
        Ok(_) => cluster.follow_rollout("settings"),
        Err(_) => cluster.timeline.note(format!("{} stays off until the story is checked", step.variant)),
    }
    Ok(())
}
