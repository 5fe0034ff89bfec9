//! What the faults share: each is undone after its time, or left in the ledger.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::Result;

use super::{Cluster, Step, hold};
use crate::scenarios::campaign::ledger::LastingFault;
use crate::scenarios::campaign::lock;
use crate::scenarios::campaign::node::{Node, Power};
use crate::wait::{PollOutcome, wait_until};

/// The machines' network card.
pub(super) const CARD: &str = "vec0";
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// After this time, the healing takes the repair over.
const UNDO_TIMEOUT: Duration = Duration::from_secs(30);

/// Describes a fault. It stays for the step's time, and with `asked_by` until a fix contains that text.
pub(super) fn build_fault(
    description: String,
    asked_by: Option<&str>,
    repair: impl Fn(&Cluster) -> Result<()> + Send + Sync + 'static,
) -> LastingFault {
    LastingFault { description, asked_by: asked_by.into_iter().map(str::to_owned).collect(), repair: Box::new(repair) }
}

/// Plays a fault to its end. `begun` is the result of causing it. A fault that has failed to begin is undone too,
/// because a request or a script can take effect without an answer.
pub(super) fn play_fault(cluster: &Cluster, step: &Step, fault: LastingFault, begun: Result<()>) -> Result<()> {
    if begun.is_ok() {
        cluster.timeline.note(&fault.description);
        if !fault.asked_by.is_empty() {
            lock(&cluster.ledger).lasting_faults.push(fault);
            hold(step);
            return Ok(());
        }
        hold(step);
    }
    let repair = || PollOutcome::from_result((fault.repair)(cluster));
    if let Err(error) = wait_until("the repair", UNDO_TIMEOUT, RETRY_INTERVAL, repair) {
        cluster.timeline.note(format!("not undone yet: {}: {error:#}", fault.description));
        lock(&cluster.ledger).lasting_faults.push(LastingFault { asked_by: Vec::new(), ..fault });
    }
    begun
}

/// Returns a name that no other fault has.
pub(super) fn reserve_name() -> String {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    format!("fault{}", COUNT.fetch_add(1, Ordering::Relaxed))
}

/// Switches a machine off and on, unless it is without power.
pub(super) fn cycle_power(node: &Node) -> Result<()> {
    if node.power() != Power::On {
        return Ok(());
    }
    node.cut_power(Power::Off).and_then(|_| node.switch_on())
}
