//! A machine's clock is set to a wrong time, and later to the host's.

use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Result, bail, ensure};

use super::fault::{build_fault, play_fault};
use super::{Cluster, Event, Step};
use crate::scenarios::campaign::lock;
use crate::scenarios::campaign::node::{Node, Power};

pub(super) const EVENT: Event = Event {
    name: "clock-step",
    variants: &["minutes-ahead", "minutes-back", "hours-ahead", "hours-back", "year-ahead", "year-back", "stays"],
    run,
};

/// A script takes some seconds to reach a busy machine.
const TOLERANCE_SECONDS: f64 = 5.0;
/// A boot advances the clock to this file's time. `/var` may be read-only.
const SAVE_CLOCK: &str = "touch -c /var/lib/systemd/timesync/clock && sync -f /var || true";

fn run(cluster: &Cluster, step: &Step) -> Result<()> {
    let node = cluster.choose_node(step, |_| true)?;
    let offset = match step.variant {
        "minutes-ahead" => "+15 minutes",
        "minutes-back" => "-15 minutes",
        "hours-ahead" => "+5 hours",
        "hours-back" => "-5 hours",
        "year-ahead" => "+365 days",
        "year-back" | "stays" => "-365 days",
        variant => bail!("there is no step {variant}"),
    };
    lock(&cluster.ledger).has_outlived_tokens |= step.variant == "year-ahead" && node.is_control_plane();
    let begun = node.run_script(&format!("date --set '{offset}'")).map(drop);
    // Messages ask to set, to correct or to compare it.
    let asked_by = (step.variant == "stays").then_some("clock");
    let description = format!("the clock of {} is wrong by {offset}", node.name);
    play_fault(cluster, step, build_fault(description, asked_by, move |_| correct_clock(&node)), begun)
}

/// The opposite step would be wrong after a reboot, which may or may not have corrected the clock.
fn correct_clock(node: &Node) -> Result<()> {
    if node.power() == Power::Lost {
        return Ok(());
    }
    node.run_script(&format!("date --set @{:.3}; {SAVE_CLOCK}", read_host_clock()?))?;
    // The script has run late if the machine was frozen or booting.
    let earliest = read_host_clock()? - TOLERANCE_SECONDS;
    let found: f64 = node.run_script("date +%s.%N")?.parse()?;
    let is_right = (earliest..read_host_clock()? + TOLERANCE_SECONDS).contains(&found);
    ensure!(is_right, "the clock of {} is still wrong", node.name);
    Ok(())
}

fn read_host_clock() -> Result<f64> {
    Ok(SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs_f64())
}
