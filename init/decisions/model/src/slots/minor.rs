//! A control plane's way to the next minor version of Kubernetes (KEP-4330), and what is left of the way back.

use base::certificates::UnixSeconds;
use base::release::ReleaseVersion;
use serde::{Deserialize, Serialize};

use crate::slots::{ReleaseLocation, Slot, SlotEvent, SlotState, Slots, TransitionError};

/// The steps of a minor upgrade on a control plane.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MinorStep {
    /// The new programs behave as the previous minor version, and store what it can read. The kubelet is the old one.
    Emulated,
    /// The control plane behaves as the new version. The kubelet is still the old one.
    Finished,
    /// All programs are of one release.
    Complete,
}

/// A minor upgrade that is not complete.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MinorUpgrade {
    pub previous: ReleaseVersion,
    /// The step with which the machine boots.
    pub step: MinorStep,
    /// The step that the supervisor has to take and to check.
    pub requested: Option<MinorStep>,
    /// Whether the health checks have passed without the emulation.
    pub has_finish_passed: bool,
    /// Why the latest requested step failed.
    pub problem: Option<String>,
}

impl MinorUpgrade {
    pub fn new(previous: ReleaseVersion) -> Self {
        MinorUpgrade { previous, step: MinorStep::Emulated, requested: None, has_finish_passed: false, problem: None }
    }

    /// A finish that has failed can't be undone, but stays due, so that no other control plane follows it.
    pub fn checked_step(&self) -> MinorStep {
        if self.has_finish_passed { self.step } else { MinorStep::Emulated }
    }
}

/// A control plane's state just before the finish of a minor upgrade.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BeforeFinish {
    /// The number of the latest snapshot with the previous minor version's data.
    pub last_snapshot: u32,
    pub lowest_allowed: Option<ReleaseVersion>,
    pub previous: ReleaseVersion,
}

impl Slots {
    /// Returns the version that a control plane behaves as when it runs this release, if that is an earlier one.
    pub fn find_emulated_version(&self, location: ReleaseLocation, version: ReleaseVersion) -> Option<ReleaseVersion> {
        match self.find_content(location) {
            Some(content) => content.minor.as_ref().filter(|it| it.step == MinorStep::Emulated).map(|it| it.previous),
            // The factory release of a later OS image, from an upgrade or the installer, must not upgrade the cluster's data.
            None => self.lowest_allowed.filter(|it| it.minor < version.minor),
        }
    }

    /// Whether the factory release may be another one than the machine was installed with.
    pub fn has_os_image_upgrade(&self) -> bool {
        self.slots.contains_key(&Slot::Os)
    }

    pub fn find_minor_upgrade(&mut self, slot: Slot) -> Result<&mut MinorUpgrade, TransitionError> {
        let content = self.slots.get_mut(&slot).filter(|content| content.state == SlotState::Committed);
        content.and_then(|content| content.minor.as_mut()).ok_or(TransitionError::Replaced(slot))
    }

    /// Ends the emulation and raises the lowest allowed release in one change, so no boot finds one without the other.
    pub fn finish_minor_upgrade(
        &mut self,
        slot: Slot,
        lowest_allowed: ReleaseVersion,
        last_snapshot: u32,
    ) -> Result<(), TransitionError> {
        let minor = self.find_minor_upgrade(slot)?;
        let previous = minor.previous;
        if std::mem::replace(&mut minor.step, MinorStep::Finished) == MinorStep::Emulated {
            self.before_finish = Some(BeforeFinish { last_snapshot, lowest_allowed: self.lowest_allowed, previous });
            self.raise_lowest_allowed(lowest_allowed);
        }
        Ok(())
    }

    /// Returns the lowest allowed release that even a restore from before the finish leaves.
    pub fn find_lasting_minimum(&self) -> Option<ReleaseVersion> {
        self.before_finish.map_or(self.lowest_allowed, |before| before.lowest_allowed)
    }

    /// Raises the lowest allowed release so that no restore lowers it again.
    pub fn raise_lasting_minimum(&mut self, lowest: ReleaseVersion) {
        self.raise_lowest_allowed(lowest);
        if let Some(before) = &mut self.before_finish {
            before.lowest_allowed = before.lowest_allowed.max(Some(lowest));
        }
    }

    /// Lowers the lowest allowed release if this snapshot is from before the finish. Returns the release of that time.
    pub fn undo_finish(&mut self, snapshot: u32) -> Option<ReleaseVersion> {
        self.slots.values_mut().filter_map(|content| content.minor.as_mut()).for_each(|minor| minor.requested = None);
        let before = self.before_finish.take_if(|before| snapshot <= before.last_snapshot)?;
        self.lowest_allowed = before.lowest_allowed;
        Some(before.previous)
    }

    /// Leaves every release of a later minor version than `previous`, at the next boot.
    pub fn leave_minor_version(&mut self, previous: ReleaseVersion, reason: &str, time: UnixSeconds) {
        for slot in Slot::ALL {
            let Some(content) = self.slots.get_mut(&slot) else { continue };
            if content.version.as_release().is_some_and(|version| version.minor > previous.minor) {
                content.options.reboot = true;
                let release = (slot, content.digest);
                // The event is refused only for a release that no boot would choose.
                let _ = self.apply_event(release, SlotEvent::RollBack, reason, time);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use base::release::manifest::Digest;

    use crate::slots::minor::*;

    #[test]
    fn only_a_snapshot_from_before_undoes_the_finish() {
        let [old, new] = ["1.36.3-1", "1.37.0-0"].map(|text| text.parse().unwrap());
        let mut slots = Slots::default();
        slots.raise_lowest_allowed(old);
        slots.adopt_factory_release(Slot::A, Digest([1; 32]), "1.37.2-1".parse().unwrap()).unwrap();
        slots.slots.get_mut(&Slot::A).unwrap().minor = Some(MinorUpgrade::new(old));
        slots.finish_minor_upgrade(Slot::A, new, 4).unwrap();
        slots.finish_minor_upgrade(Slot::A, new, 5).unwrap();
        assert_eq!((slots.undo_finish(5), slots.lowest_allowed), (None, Some(new)));
        let mut with_new_keys = slots.clone();
        with_new_keys.raise_lasting_minimum(new);
        with_new_keys.undo_finish(4);
        assert_eq!((with_new_keys.lowest_allowed, slots.find_lasting_minimum()), (Some(new), Some(old)));
        assert_eq!((slots.undo_finish(4), slots.lowest_allowed), (Some(old), Some(old)));
        slots.leave_minor_version(old, "restored", 0);
        assert_eq!(slots.current, None);
    }
}
