//! A machine below a temporary root, and small signed releases for it.

use std::io;

use model::paths;
use model::release::{ReleaseManifest, sample};
use model::slots::{Slot, SlotEvent, Slots};
use model::upgrade::UpgradeOptions;

use crate::release::local_blocks::LocalBlocks;
use crate::release::slot_table;
use crate::release::staging::{self, IncomingRelease, RangeReader};
use crate::sys::error::HostError;
use crate::sys::root::SystemRoot;

impl RangeReader for Vec<u8> {
    fn length(&mut self) -> io::Result<u64> {
        Ok(self.len() as u64)
    }

    fn read_range(&mut self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        io::Read::read_exact(&mut &self[offset as usize..], buffer)
    }
}

/// Builds a release of Kubernetes 1.37.2 for OS images of level 1 to 2.
pub fn build_release(build: u32) -> Vec<u8> {
    sample::build_release(&ReleaseManifest {
        build,
        version: format!("1.37.2-{build}").parse().unwrap(),
        ..sample::manifest()
    })
}

/// A machine whose factory release is build 1.
pub struct TestMachine {
    _folder: tempfile::TempDir,
    pub root: SystemRoot,
}

impl TestMachine {
    pub fn create() -> Self {
        let folder = tempfile::tempdir_in("/dev/shm").unwrap();
        let machine = TestMachine { root: SystemRoot::at(folder.path()), _folder: folder };
        for path in [paths::RUN, "/usr/lib/kubeboot", paths::STATE] {
            std::fs::create_dir_all(machine.root.path(path)).unwrap();
        }
        machine.write_file(paths::RELEASE_KEYS, sample::key_file().as_bytes());
        machine.write_file(paths::OS_IMAGE_INFO, b"level = 1\n");
        machine.write_file(paths::FACTORY_RELEASE, &build_release(1));
        machine
    }

    pub fn write_file(&self, path: &str, contents: &[u8]) {
        std::fs::write(self.root.path(path), contents).unwrap();
    }

    pub fn stage(&self, slot: Slot, reader: &mut dyn RangeReader) -> Result<Slots, HostError> {
        let _lock = staging::lock_maintenance(&self.root)?;
        let mut incoming = IncomingRelease::open(reader, &sample::keys()).map_err(HostError::unexpected)?;
        incoming
            .copy_to_disk(&self.root, &LocalBlocks::default(), &mut |_, _| Ok(()))
            .map_err(HostError::unexpected)?;
        staging::request_trial(&self.root, slot, &incoming.release, UpgradeOptions::DEFAULT, None, "")
    }

    pub fn record(&self, slot: Slot, event: SlotEvent) {
        slot_table::record_event(&self.root, (slot, self.read_table().slots[&slot].digest), event, "").unwrap();
    }

    pub fn with_release(self, slot: Slot, build: u32, events: &[SlotEvent]) -> Self {
        self.stage(slot, &mut build_release(build)).unwrap();
        events.iter().for_each(|event| self.record(slot, *event));
        self
    }

    pub fn read_table(&self) -> Slots {
        slot_table::read_slots(&self.root).unwrap()
    }

    /// Returns the path of a slot's file on the machine.
    pub fn release_file(&self, slot: Slot) -> String {
        format!("{}/{}.release", paths::RELEASES, self.read_table().slots[&slot].digest)
    }
}
