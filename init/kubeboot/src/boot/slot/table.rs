//! The file of the slot table.

use model::paths;
use model::release::{ReleaseKeys, ReleaseVersion};
use model::slots::{self, Slot, SlotTableError, SlotTransition, Slots};
use tracing::warn;

use crate::host::error::{Context, HostError};
use crate::host::files;
use crate::host::machine::releases;
use crate::host::root::SystemRoot;

/// The slot table and its file on disk.
pub(super) struct SlotTableFile<'a> {
    root: &'a SystemRoot,
    /// The contents. If the file is unreadable, they are empty except for the lowest allowed release.
    pub(super) slots: Slots,
    /// False if the file exists but can't be read. It is then never overwritten, because a later kubeboot or a person
    /// may still be able to read it.
    is_readable: bool,
}

impl<'a> SlotTableFile<'a> {
    /// Reads the slot table; a missing file is an empty table. If the file is unreadable, only the factory release
    /// remains. It must not be older than any genuine release on `/var` allows, because that release may have been
    /// committed.
    pub(super) fn load(root: &'a SystemRoot, keys: &ReleaseKeys) -> Self {
        let read = match files::read_optional(&root.path(paths::SLOTS)) {
            Ok(None) => Ok(Slots::default()),
            Ok(Some(bytes)) => slots::parse_slots(&bytes).map_err(|error| {
                let fix = match &error {
                    SlotTableError::Damaged(_) => {
                        "restore it from a backup; until then this machine keeps to its factory release"
                    }
                    SlotTableError::NewerFormat { .. } => "boot an OS image at least as new as the one before",
                };
                (error.to_string(), fix)
            }),
            Err(error) => Err((format!("can't read {}: {error}", paths::SLOTS), "check the disk that holds /var")),
        };
        match read {
            Ok(slots) => SlotTableFile { root, slots, is_readable: true },
            Err((reason, fix)) => {
                warn!("{reason}. Only the factory release can be used. Fix: {fix}");
                let lowest_allowed = releases::find_lowest_allowed_release(root, keys).unwrap_or_else(|error| {
                    warn!("can't list {}: {error}", paths::RELEASES);
                    None
                });
                SlotTableFile { root, slots: Slots { lowest_allowed, ..Slots::default() }, is_readable: false }
            }
        }
    }

    /// Applies a transition on disk and then in memory. If the file can't be written, neither changes.
    pub(super) fn apply_transition(&mut self, slot: Slot, transition: SlotTransition) -> Result<(), HostError> {
        let mut changed = self.slots.clone();
        changed.apply(slot, transition).map_err(HostError::unexpected)?;
        self.save(changed)
    }

    /// Raises the lowest allowed release on disk and then in memory. Writes nothing if it is already that high.
    pub(super) fn raise_lowest_release(&mut self, lowest_allowed: ReleaseVersion) -> Result<(), HostError> {
        let mut changed = self.slots.clone();
        if !self.is_readable || !changed.raise_lowest_allowed(lowest_allowed) {
            return Ok(());
        }
        self.save(changed)
    }

    fn save(&mut self, changed: Slots) -> Result<(), HostError> {
        files::write_atomic(&self.root.path(paths::SLOTS), &slots::serialize_slots(&changed), 0o644)
            .context(format!("can't write {}", paths::SLOTS))
            .advise("Fix: free space on /var, or check the disk that holds it")?;
        self.slots = changed;
        Ok(())
    }
}
