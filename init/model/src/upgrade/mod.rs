//! The decisions of one machine's upgrade (`docs/upgrade.md`), in the order in which it needs them:
//!
//! 1. [`source`]: where the release comes from.
//! 2. [`plan`]: what would happen, and which rules refuse it.
//! 3. [`choose_task`]: what the supervisor does next.
//! 4. [`swap`]: the steps that replace a running node's programs.
//! 5. [`checks`] and [`surroundings`]: what a trial observes.
//! 6. [`trial`]: the verdict.
//! 7. [`status`]: what admins are told.

pub mod checks;
pub mod plan;
pub mod source;
pub mod status;
pub mod surroundings;
pub mod swap;
pub mod trial;

use serde::{Deserialize, Serialize};

use crate::slots::{ReleaseLocation, Slot, SlotEvent, SlotState, Slots};

/// How an admin wants an upgrade to run. Times are in seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradeOptions {
    /// Whether the machine reboots into the release, and out of it.
    pub reboot: bool,
    /// Whether the rules that may be waived are waived.
    pub force: bool,
    /// How long all health checks must keep passing.
    pub hold: u32,
    /// How long the health checks may fail.
    pub timeout: u32,
    /// How long pods may take to move before a reboot; none: they are not evicted.
    pub drain_timeout: Option<u32>,
}

impl UpgradeOptions {
    /// The timeout ends before Kubernetes evicts the pods of a node that is not Ready, which takes 300 s.
    pub const DEFAULT: Self =
        UpgradeOptions { reboot: false, force: false, hold: 60, timeout: 240, drain_timeout: Some(300) };
}

/// What the supervisor does next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SupervisorTask {
    /// The release that runs is neither committed nor on trial: return to a committed one.
    Return(Slot),
    BeginTrial(Slot),
    JudgeTrial(Slot),
    /// The machine booted another release than the one on trial.
    RecordInterruption(Slot),
    /// Find out whether the committed release passes the checks that the suspect failed.
    JudgeSuspect(Slot),
}

/// Compares the slot table with the release that runs. Nothing else is needed to continue after a power cut.
pub fn choose_task(slots: &Slots, active: ReleaseLocation) -> Option<SupervisorTask> {
    if let ReleaseLocation::Slot(slot) = active {
        match slots.state(slot) {
            Some(SlotState::Committed) => {}
            Some(SlotState::Trial) => return Some(SupervisorTask::JudgeTrial(slot)),
            _ => return Some(SupervisorTask::Return(slot)),
        }
    }
    let (slot, content) = slots.find_upgrade()?;
    Some(match content.state {
        SlotState::Pending => SupervisorTask::BeginTrial(slot),
        SlotState::Suspect => SupervisorTask::JudgeSuspect(slot),
        _ => SupervisorTask::RecordInterruption(slot),
    })
}

/// Decides what `kubeboot rollback` does: it ends an upgrade that has not ended, and otherwise leaves the release that
/// runs. None if that is the factory release.
pub fn choose_rollback(slots: &Slots, active: ReleaseLocation) -> Option<(Slot, SlotEvent)> {
    match (slots.find_upgrade().map(|(slot, content)| (slot, content.state)), active) {
        (Some((slot, SlotState::Pending | SlotState::NextBoot)), _) => Some((slot, SlotEvent::Cancel)),
        (Some((slot, _)), _) | (None, ReleaseLocation::Slot(slot)) => Some((slot, SlotEvent::RollBack)),
        (None, ReleaseLocation::Factory) => None,
    }
}
