//! An orderly reboot, with or without a drain.

use anyhow::{Result, ensure};

use super::{Cluster, Event, Step};
use crate::scenarios::campaign::admin::{TRIES, WORK_TIMEOUT, insist};

pub(super) const EVENT: Event = Event { name: "reboot", variants: &["drain", "without-drain"], run };

fn run(cluster: &Cluster, step: &Step) -> Result<()> {
    let node = cluster.choose_node(step, |_| true)?;
    let flag = if step.variant == "drain" { "--drain-timeout=120" } else { "--without-drain" };
    let (mut boots, mut may_have_begun) = (0, false);
    insist(TRIES, || {
        ensure!(!may_have_begun || node.count_boots() == boots, "{} has rebooted without an answer", node.name);
        boots = node.count_boots();
        let answer = cluster.command(&node, &["node", "reboot", &node.name, flag], WORK_TIMEOUT)?;
        may_have_begun |= !answer.is_without_effect();
        Ok(answer)
    })?;
    cluster.follow_boot(&node, boots);
    Ok(())
}
