//! ext4 finds an error on `/var`, as with a failing disk, and refuses writes until the next boot.

use anyhow::Result;

use super::fault::cycle_power;
use super::{Cluster, Event, Step, hold};

pub(super) const EVENT: Event = Event { name: "read-only-disk", variants: &["power-cycle", "stays"], run };

const BREAK_VAR: &str = "mount -o remount,errors=remount-ro /var; \
    echo fault | tee /sys/fs/ext4/*/trigger_fs_error || true; ! touch /var";

fn run(cluster: &Cluster, step: &Step) -> Result<()> {
    let node = cluster.choose_node(step, |_| true)?;
    node.run_script(BREAK_VAR)?;
    let boot = node.count_boots();
    cluster.timeline.note(format!("/var of {} is read-only", node.name));
    // The printed fix is a command, so the ledger needs no repair.
    if step.variant == "stays" {
        return Ok(());
    }
    hold(step);
    if node.count_boots() == boot { cycle_power(&node) } else { Ok(()) }
}
