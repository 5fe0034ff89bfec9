//! Complete runs below a temporary root, with a fake mount.

use base::release::ReleaseManifest;
use base::release::sample::{self, build_numbered_release};
use common::sys::files::disk_space::with_free_bytes;
use common::sys::files::power_cut::record_power_cuts;
use model::slots::Slot;
use model::slots::SlotEvent::{Commit, Condemn, Fail, Interrupt, RollBack, Schedule, Start};
use node::release::sample::TestMachine;

use crate::boot::slot::*;

fn boot(machine: &TestMachine) -> Result<ActiveRelease, HostError> {
    activate_release(&machine.root, &mut |release| Ok(release.file.clone()))
}

/// Fails for slot B as the kernel does for a block that does not verify, and for a disk that does not answer.
fn boot_with_io_error(machine: &TestMachine) -> ActiveRelease {
    let mut mount = |release: &StoredRelease| match release.location {
        ReleaseLocation::Slot(Slot::B) => {
            Err(UnusableReleaseError::Mount { path: String::new(), error: nix::Error::EIO.into() })
        }
        _ => Ok(release.file.clone()),
    };
    activate_release(&machine.root, &mut mount).unwrap()
}

/// Has build 2 committed in slot A, and build 3 in slot B after these events.
fn create_machine(events: &[SlotEvent]) -> TestMachine {
    TestMachine::create().with_release(Slot::A, 2, &[Start, Commit]).with_release(Slot::B, 3, events)
}

fn build_older_minor() -> Vec<u8> {
    let version = "1.36.3-3".parse().unwrap();
    sample::build_release(&ReleaseManifest {
        kubernetes: "1.36.3".into(),
        version,
        lowest_allowed: version,
        ..sample::manifest()
    })
}

#[test]
fn new_os_image_brings_no_other_kubernetes() {
    let machine = TestMachine::create();
    machine.write_file(paths::FACTORY_RELEASE, &build_older_minor());
    boot(&machine).unwrap();
    machine.stage(Slot::A, &mut build_older_minor()).unwrap();
    [Start, Commit].into_iter().for_each(|event| machine.record(Slot::A, event));
    let machine = machine.with_release(Slot::Os, 9, &[]);
    machine.write_file(paths::FACTORY_RELEASE, &build_numbered_release(1));
    assert_eq!(boot(&machine).unwrap().version, "1.36.3-3");
    // Even as a last resort, the image's release leaves the data fit for the old image.
    machine.write_file(&machine.release_file(Slot::A), b"damaged");
    assert_eq!(boot(&machine).unwrap().effective_version().unwrap().minor, 36);
    machine.write_file(paths::FACTORY_RELEASE, &build_older_minor());
    assert_eq!(boot(&machine).unwrap().version, "1.36.3-3");
}

#[test]
fn installer_changes_the_minor_version_only_of_a_machine_without_a_cluster() {
    let machine = TestMachine::create();
    let install = |release: &[u8]| {
        machine.write_file(paths::FACTORY_RELEASE, release);
        [(); 2].map(|()| boot(&machine).unwrap().effective_version().unwrap().minor)
    };
    let (old, new) = (build_older_minor(), build_numbered_release(1));
    assert_eq!([&old, &new, &old].map(|release| install(release)), [[36; 2], [37; 2], [36; 2]]);
    machine.write_file(paths::CLUSTER_RECORD, b"{}");
    assert_eq!([&new, &old].map(|release| install(release)), [[36; 2]; 2]);
}

#[test]
fn image_whose_trial_a_reset_has_ended_lets_the_earlier_image_run() {
    let machine = TestMachine::create();
    machine.write_file(node::upgrade::os_image::BOOT_COUNT_VARIABLE, b"counted");
    assert_eq!(boot(&machine).unwrap().effective_version().unwrap().minor, 37);
    // The machine may have begun to join before it returns.
    machine.write_file(paths::CLUSTER_RECORD, b"{}");
    machine.write_file(paths::FACTORY_RELEASE, &build_older_minor());
    assert_eq!(boot(&machine).unwrap().version, "1.36.3-3");
}

#[test]
fn factory_release_below_the_lowest_release_is_not_mounted() {
    let machine = TestMachine::create();
    assert_eq!([(); 2].map(|()| boot(&machine).unwrap().boot_count), [1, 2]);
    machine.write_file(paths::CLUSTER_RECORD, b"{}");
    machine.write_file(paths::FACTORY_RELEASE, &build_older_minor());
    let error = boot(&machine).unwrap_err().to_string();
    assert!(error.contains("Fix: boot an image whose factory release is 1.37.0-0 or later"), "{error}");
}

#[test]
fn committed_release_is_mounted_and_table_unchanged() {
    let machine = create_machine(&[Start, Commit]);
    let (before, active) = (machine.read_table(), boot(&machine).unwrap());
    assert_eq!((active.version.as_str(), machine.read_table()), ("1.37.2-3", before));
    assert_eq!(node::state::read_active_release(&machine.root).unwrap(), active);
}

#[test]
fn trial_gets_one_boot_even_if_its_mount_crashes() {
    let machine = create_machine(&[Schedule]);
    boot_with_io_error(&machine);
    assert_eq!(machine.read_table().state(Slot::B), Some(SlotState::Trial));
    assert_eq!(with_free_bytes(1000, || boot(&machine)).unwrap().version, "1.37.2-2");
}

#[test]
fn unrecorded_trial_gives_way_to_the_committed_release() {
    let machine = create_machine(&[Schedule]);
    files::create_directory(&paths::derive_temp_path(&machine.root.path(paths::SLOTS)).unwrap(), 0o755).unwrap();
    let active = boot(&machine).unwrap();
    assert!(active.version == "1.37.2-2" && active.skipped[0].reason.contains("can't be recorded"), "{active:?}");
}

#[test]
fn single_disk_error_does_not_discard_a_release() {
    let machine = create_machine(&[Start, Commit]);
    assert_eq!(boot_with_io_error(&machine).version, "1.37.2-2");
    assert_eq!(boot(&machine).unwrap().version, "1.37.2-3");
}

#[test]
fn changed_file_is_discarded_without_a_verdict() {
    let mut flipped = build_numbered_release(3);
    flipped[100] ^= 1;
    let extended = [build_numbered_release(3), vec![0]].concat();
    for (file, damage) in [
        (flipped, "block at byte 0"),
        (extended, "trailer"),
        (build_numbered_release(1), "replaced by release 1.37.2-1"),
    ] {
        let machine = create_machine(&[Start, Commit]);
        machine.write_file(&machine.release_file(Slot::B), &file);
        let active = if damage.starts_with("block") { boot_with_io_error(&machine) } else { boot(&machine).unwrap() };
        let table = machine.read_table();
        assert!(table.slots[&Slot::B].reason.contains(damage), "{table:?}");
        assert_eq!((active.version.as_str(), table.state(Slot::B)), ("1.37.2-2", Some(SlotState::Damaged)));
        machine.stage(Slot::B, &mut build_numbered_release(3)).expect("a new copy needs no force");
    }
}

#[test]
fn release_that_this_image_cannot_run_keeps_its_slot() {
    let unknown_key =
        minisign::KeyPair::generate_unencrypted_keypair(minisign::KeyAlgorithm::Ed25519).unwrap().pk.to_base64();
    for (path, contents, reason) in [
        (paths::OS_IMAGE_INFO, "level = 3", "slot B: release 1.37.2-3 needs an OS image"),
        (paths::RELEASE_KEYS, &unknown_key, "does not trust"),
    ] {
        let machine = create_machine(&[Schedule]);
        let before = machine.read_table();
        machine.write_file(path, contents.as_bytes());
        assert!(boot(&machine).unwrap_err().to_string().contains(reason));
        assert_eq!(machine.read_table(), before);
    }
}

#[test]
fn revoked_key_leaves_the_factory_release() {
    let machine = create_machine(&[Start, Commit]);
    let revoke = |slots: &mut Slots| {
        slots.revoked_keys.extend(sample::keys().ids());
        Ok(())
    };
    slot_table::update_slots(&machine.root, revoke).unwrap();
    let active = boot(&machine).unwrap();
    assert!(
        active.location == ReleaseLocation::Factory && active.skipped[1].reason.contains("has revoked"),
        "{active:?}"
    );
}

#[test]
fn damage_to_either_table_file_loses_no_verdict() {
    let machine = create_machine(&[Start, Fail, Condemn]);
    for path in [paths::SLOTS, paths::SLOTS_COPY, paths::SLOTS] {
        machine.write_file(path, b"{");
        assert_eq!((boot(&machine).unwrap().version.as_str(), machine.read_table().verdicts.len()), ("1.37.2-2", 1));
    }
}

#[test]
fn unreadable_table_is_kept_and_limits_the_factory_release() {
    for table in [&b"{\"format\": 1"[..], b"{\"format\": 7}"] {
        let machine = create_machine(&[]);
        machine.write_file(paths::CLUSTER_RECORD, b"{}");
        [paths::SLOTS, paths::SLOTS_COPY].iter().for_each(|path| machine.write_file(path, table));
        assert_eq!(boot(&machine).unwrap().location, ReleaseLocation::Factory);
        assert_eq!(files::read_optional(&machine.root.path(paths::SLOTS)).unwrap().unwrap(), table);
        machine.write_file(paths::FACTORY_RELEASE, &build_older_minor());
        assert!(boot(&machine).unwrap_err().to_string().contains("1.37.0-0"));
    }
}

#[derive(Debug, Clone, Copy)]
enum Step {
    Stage(Slot, u32),
    Record(Slot, SlotEvent),
    Boot,
}

/// Four upgrades with every kind of end. Beside each step: the build that a boot after it must run.
const LIFE_OF_A_MACHINE: [(Step, u32); 20] = {
    use Slot::{A, B};
    use Step::{Boot, Record, Stage};
    [
        (Boot, 1),
        (Stage(A, 2), 1),
        (Record(A, Start), 1),
        (Record(A, Commit), 2),
        (Stage(B, 3), 2),
        (Record(B, Schedule), 3),
        (Boot, 2),
        (Record(B, Interrupt), 2),
        (Record(B, Schedule), 3),
        (Boot, 2),
        (Record(B, Commit), 3),
        (Stage(A, 4), 3),
        (Record(A, Start), 3),
        (Record(A, Fail), 3),
        (Record(A, Condemn), 3),
        (Stage(A, 5), 3),
        (Record(A, Start), 3),
        (Record(A, Commit), 5),
        (Record(A, RollBack), 3),
        (Record(B, RollBack), 1),
    ]
};

#[test]
fn power_cut_at_any_flush_boots_the_right_release() {
    let (machine, after_cut) = (TestMachine::create(), TestMachine::create());
    let (mut previous, mut count) = (1, 0);
    for (step, expected) in LIFE_OF_A_MACHINE {
        let verdicts = machine.read_table().verdicts;
        let cuts = record_power_cuts(&machine.root.path("/var"), || match step {
            Step::Stage(slot, build) => _ = machine.stage(slot, &mut build_numbered_release(build)).unwrap(),
            Step::Record(slot, event) => machine.record(slot, event),
            Step::Boot => _ = boot(&machine).unwrap(),
        });
        for cut in &cuts {
            cut.apply(&after_cut.root.path("/var"));
            let (table, moment) = (after_cut.read_table(), format!("{step:?}, {}", cut.description));
            let is_done = table == machine.read_table();
            assert!(is_done || (!cut.action_done && table.verdicts == verdicts), "{moment}");
            for (slot, content) in table.slots {
                let state = ReleaseStore::open(&after_cut.root).unwrap().verify_copy((slot, content.digest));
                assert_eq!(state, slots::StagedFileState::Intact, "{moment}");
            }
            let build = if is_done { expected } else { previous };
            assert_eq!(boot(&after_cut).unwrap().version, format!("1.37.2-{build}"), "{moment}");
        }
        (previous, count) = (expected, count + cuts.len());
    }
    assert!(count >= 200, "only {count} power cuts");
}
