//! Decides which release to boot, which ones to try after it, and why. Rollback of a failed trial starts here.

use crate::slots::{MAX_TRIES, ReleaseLocation, Slot, SlotState, Slots};

/// Releases in the order to try them, each with its reason. The last one is always the factory release.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BootChoice {
    /// The change to the slot table: it counts a boot attempt of the trial, or ends a trial without attempts left.
    pub trial_update: Option<(Slot, TrialUpdate)>,
    /// The releases to mount. The first one that verifies is used.
    pub candidates: Vec<(ReleaseLocation, String)>,
}

/// A change to a trial in the slot table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TrialUpdate {
    /// [`crate::slots::SlotTransition::CountTry`]
    CountTry,
    /// [`crate::slots::SlotTransition::MarkBad`], because no try is left.
    Exhausted,
}

/// Chooses in this order: a trial with tries left, the release committed last, the other committed release, the factory
/// release.
pub fn choose_release(slots: &Slots) -> BootChoice {
    let mut candidates = Vec::new();
    let mut trial_update = None;
    let mut failed_trial = None;
    for slot in Slot::ALL {
        if let Some(SlotState::Trial { tries }) = slots.state(slot) {
            if *tries < MAX_TRIES {
                trial_update = Some((slot, TrialUpdate::CountTry));
                candidates.push((ReleaseLocation::Slot(slot), format!("on trial, try {} of {MAX_TRIES}", tries + 1)));
            } else {
                trial_update = Some((slot, TrialUpdate::Exhausted));
                failed_trial = Some(slot);
            }
        }
    }
    let suffix = failed_trial
        .map(|slot| format!(", after the trial of slot {slot} failed {MAX_TRIES} times"))
        .unwrap_or_default();
    let is_committed = |slot: &Slot| slots.state(*slot) == Some(&SlotState::Committed);
    let last_committed = slots.current.filter(is_committed);
    if let Some(slot) = last_committed {
        candidates.push((ReleaseLocation::Slot(slot), format!("committed last{suffix}")));
    }
    for slot in Slot::ALL.into_iter().filter(|slot| is_committed(slot) && Some(*slot) != last_committed) {
        candidates.push((ReleaseLocation::Slot(slot), format!("committed earlier{suffix}")));
    }
    let reason = match candidates.is_empty() {
        true if failed_trial.is_some() => format!("no release on /var is committed{suffix}"),
        true => "no release on /var is committed".to_owned(),
        false => "no release on /var could be used".to_owned(),
    };
    candidates.push((ReleaseLocation::Factory, reason));
    BootChoice { trial_update, candidates }
}
