//! Complete runs below a temporary root, with a fake mount.

use std::io::ErrorKind;

use model::hex::encode_hex;
use model::release::sample;
use model::slots::{SlotContent, SlotState, Slots};
use sha2::{Digest as _, Sha256};

use crate::boot::slot::*;
use crate::host::error::HostError;

struct TestMachine {
    _folder: tempfile::TempDir,
    root: SystemRoot,
    slots: Slots,
}

/// Returns the result of mounting this file.
type FakeMount = fn(ReleaseLocation, &Path) -> Result<(), UnusableReleaseError>;

fn parse_version(text: &str) -> ReleaseVersion {
    text.parse().unwrap()
}

/// Builds a release for OS images of level 1 to 2.
fn build_release(kubernetes: &str, lowest_allowed: &str) -> Vec<u8> {
    let version = parse_version(&format!("{kubernetes}-1"));
    let (upgradable_from, lowest_allowed) = (version, lowest_allowed.parse().unwrap());
    let manifest = sample::manifest();
    sample::build_release(&model::release::ReleaseManifest {
        kubernetes: kubernetes.into(),
        build: 1,
        version,
        upgradable_from,
        lowest_allowed,
        ..manifest
    })
}

fn mount_successfully(_: ReleaseLocation, _: &Path) -> Result<(), UnusableReleaseError> {
    Ok(())
}

/// Fails like the kernel does for a block that does not verify, and for a disk that does not answer.
fn fail_slots_with_eio(location: ReleaseLocation, path: &Path) -> Result<(), UnusableReleaseError> {
    match location {
        ReleaseLocation::Factory => Ok(()),
        ReleaseLocation::Slot(_) => Err(UnusableReleaseError::VerityRead {
            path: path.display().to_string(),
            offset: 4096,
            length: 8192,
            error: io::Error::from_raw_os_error(nix::libc::EIO),
        }),
    }
}

impl TestMachine {
    /// Creates a machine with an OS image of level 1 and this factory release.
    fn new(factory: &[u8]) -> TestMachine {
        let folder = tempfile::tempdir().unwrap();
        let root = SystemRoot::at(folder.path());
        for path in ["/run", "/usr", "/usr/lib", "/usr/lib/kubeboot", "/var", "/var/lib", paths::STATE, paths::RELEASES]
        {
            files::create_directory(&root.path(path), 0o755).unwrap();
        }
        let machine = TestMachine { _folder: folder, root, slots: Slots::default() };
        machine.write_file(paths::RELEASE_KEYS, sample::key_file().as_bytes());
        machine.write_file(paths::OS_IMAGE_INFO, b"level = 1\n");
        machine.write_file(paths::FACTORY_RELEASE, factory);
        machine
    }

    fn write_file(&self, path: &str, contents: &[u8]) {
        files::write_atomic(&self.root.path(path), contents, 0o644).unwrap();
    }

    /// Adds a release to `/var` and to the slot table.
    fn with_release(mut self, slot: Slot, state: SlotState, release: &[u8]) -> TestMachine {
        let digest = encode_hex(&Sha256::digest(release));
        self.write_file(&format!("{}/{digest}.release", paths::RELEASES), release);
        if state == SlotState::Committed {
            self.slots.current = Some(slot);
        }
        self.slots.slots.insert(slot, SlotContent { digest, version: "in words".into(), state });
        self.write_file(paths::SLOTS, &slots::serialize_slots(&self.slots));
        self
    }

    fn with_lowest_release(mut self, lowest_allowed: &str) -> TestMachine {
        self.slots.lowest_allowed = Some(parse_version(lowest_allowed));
        self.write_file(paths::SLOTS, &slots::serialize_slots(&self.slots));
        self
    }

    fn release_file(&self, slot: Slot) -> PathBuf {
        self.root.path(format!("{}/{}.release", paths::RELEASES, self.slots.slots[&slot].digest))
    }

    fn corrupt_release(&self, slot: Slot) {
        let mut bytes = files::read_optional(&self.release_file(slot)).unwrap().unwrap();
        bytes[100] ^= 1;
        files::write_atomic(&self.release_file(slot), &bytes, 0o644).unwrap();
    }

    /// Makes every write of the slot table fail, as on a full disk.
    fn make_table_unwritable(&self) {
        let temporary = paths::derive_temp_path(&self.root.path(paths::SLOTS)).unwrap();
        files::create_directory(&temporary, 0o755).unwrap();
    }

    fn read_table(&self) -> Slots {
        slots::parse_slots(&files::read_optional(&self.root.path(paths::SLOTS)).unwrap().unwrap()).unwrap()
    }

    /// Runs one boot, and returns its result and the releases that it tried to mount.
    fn boot(&self, mount: FakeMount) -> (Result<ActiveRelease, HostError>, Vec<ReleaseLocation>) {
        let mut attempted = Vec::new();
        let active = activate_release(&self.root, &mut |location, path, _| {
            attempted.push(location);
            mount(location, path)
        });
        (active, attempted)
    }
}

const SLOT_A: ReleaseLocation = ReleaseLocation::Slot(Slot::A);
const SLOT_B: ReleaseLocation = ReleaseLocation::Slot(Slot::B);

#[test]
fn factory_release_sets_the_lowest_release_once() {
    let machine = TestMachine::new(&build_release("1.37.2", "1.37.0-0"));
    let active = machine.boot(mount_successfully).0.unwrap();
    assert_eq!(
        (active.location, active.boot_count, active.checked_by),
        (ReleaseLocation::Factory, 1, CheckedBy::Image)
    );
    assert_eq!(machine.read_table().lowest_allowed, Some(parse_version("1.37.0-0")));
    // The second boot succeeds although the table can't be written, because it has nothing to write.
    machine.make_table_unwritable();
    assert_eq!(machine.boot(mount_successfully).0.unwrap().boot_count, 2);
}

#[test]
fn committed_release_is_mounted_and_table_unchanged() {
    let machine = TestMachine::new(&build_release("1.36.3", "1.36.0-0")).with_release(
        Slot::B,
        SlotState::Committed,
        &build_release("1.37.2", "1.37.0-0"),
    );
    let (active, attempted) = machine.boot(mount_successfully);
    let active = active.unwrap();
    assert_eq!((active.location, active.version.as_str(), active.checked_by), (SLOT_B, "1.37.2-1", CheckedBy::Verity));
    assert_eq!((attempted, machine.read_table()), (vec![SLOT_B], machine.slots.clone()));
    let kept = files::read_optional(&machine.root.path(paths::ACTIVE_RELEASE)).unwrap().unwrap();
    assert_eq!(serde_json::from_slice::<ActiveRelease>(&kept).unwrap(), active);
}

#[test]
fn corrupt_copy_is_discarded_and_the_other_slot_mounted() {
    let machine = TestMachine::new(&build_release("1.37.1", "1.37.0-0"))
        .with_release(Slot::B, SlotState::Committed, &build_release("1.37.1", "1.37.0-0"))
        .with_release(Slot::A, SlotState::Committed, &build_release("1.37.2", "1.37.0-0"));
    machine.corrupt_release(Slot::A);
    fn mount_only_slot_b(location: ReleaseLocation, path: &Path) -> Result<(), UnusableReleaseError> {
        if location == SLOT_B { Ok(()) } else { fail_slots_with_eio(location, path) }
    }
    let active = machine.boot(mount_only_slot_b).0.unwrap();
    assert_eq!(active.location, SLOT_B);
    assert!(active.skipped[0].reason.contains("from byte 4096 of 8192 on"), "{:?}", active.skipped);
    let table = machine.read_table();
    assert!(
        matches!(table.state(Slot::A), Some(SlotState::Bad { verdict }) if verdict.contains("stage the release anew"))
    );
    assert_eq!((table.current, table.verdicts.len()), (Some(Slot::B), 0));
    assert_eq!(machine.boot(mount_only_slot_b).1, [SLOT_B], "it is not tried again");
}

#[test]
fn single_disk_error_does_not_discard_a_release() {
    let committed = build_release("1.37.2", "1.37.0-0");
    let machine = TestMachine::new(&committed).with_release(Slot::A, SlotState::Committed, &committed);
    let (active, attempted) = machine.boot(fail_slots_with_eio);
    assert_eq!(
        (active.unwrap().location, attempted),
        (ReleaseLocation::Factory, vec![SLOT_A, ReleaseLocation::Factory])
    );
    assert_eq!(machine.read_table().state(Slot::A), Some(&SlotState::Committed));
    assert_eq!(machine.boot(mount_successfully).0.unwrap().location, SLOT_A);
}

#[test]
fn slot_without_its_file_is_discarded() {
    let machine = TestMachine::new(&build_release("1.37.2", "1.37.0-0")).with_release(
        Slot::A,
        SlotState::Trial { tries: 0 },
        &build_release("1.37.3", "1.37.0-0"),
    );
    files::remove_file(&machine.release_file(Slot::A)).unwrap();
    assert_eq!(machine.boot(mount_successfully).1, [ReleaseLocation::Factory]);
    let table = machine.read_table();
    assert!(matches!(table.state(Slot::A), Some(SlotState::Bad { .. })) && table.verdicts.is_empty(), "{table:?}");
}

/// After a rollback to an older image, the releases stay intact and are usable again with the newer image.
#[test]
fn release_that_this_image_cannot_run_keeps_its_tries() {
    let newer = build_release("1.37.3", "1.37.0-0");
    let setup = || {
        TestMachine::new(&newer).with_release(Slot::A, SlotState::Trial { tries: 1 }, &newer).with_release(
            Slot::B,
            SlotState::Committed,
            &newer,
        )
    };
    let other_level = setup();
    other_level.write_file(paths::FACTORY_RELEASE, &build_release_for_os_level("1.37.3", 3));
    other_level.write_file(paths::OS_IMAGE_INFO, b"level = 3\n");
    let other_key = setup();
    let unknown_key = minisign::KeyPair::generate_unencrypted_keypair().unwrap();
    other_key.write_file(paths::RELEASE_KEYS, unknown_key.pk.to_base64().as_bytes());
    for (machine, reason) in
        [(other_level, "needs an OS image of level 1 to 2"), (other_key, "a key that this machine does not trust")]
    {
        let (_, attempted) = machine.boot(mount_successfully);
        assert!(!attempted.contains(&SLOT_A) && !attempted.contains(&SLOT_B), "{attempted:?}");
        assert_eq!(machine.read_table().slots, machine.slots.slots, "{reason}");
        let error = machine.boot(|location, path| {
            Err(UnusableReleaseError::Mount {
                path: format!("{location} {}", path.display()),
                error: ErrorKind::Other.into(),
            })
        });
        assert!(error.0.unwrap_err().to_string().contains(reason), "{reason}");
    }
}

fn build_release_for_os_level(kubernetes: &str, level: u32) -> Vec<u8> {
    let version = parse_version(&format!("{kubernetes}-1"));
    let os = model::release::manifest::OsLevelRange { min: level, max: level };
    sample::build_release(&model::release::ReleaseManifest {
        kubernetes: kubernetes.into(),
        build: 1,
        version,
        os,
        ..sample::manifest()
    })
}

#[test]
fn signed_release_with_invalid_manifest_is_marked_bad() {
    let invalid = sample::build_file(b"{}", &sample::sign(0, b"{}"));
    let machine = TestMachine::new(&build_release("1.37.2", "1.37.0-0")).with_release(
        Slot::A,
        SlotState::Trial { tries: 0 },
        &invalid,
    );
    assert_eq!(machine.boot(mount_successfully).1, [ReleaseLocation::Factory]);
    let table = machine.read_table();
    assert!(table.verdicts.contains_key(&machine.slots.slots[&Slot::A].digest), "{table:?}");
}

#[test]
fn slot_below_the_lowest_release_is_passed_over() {
    let machine = TestMachine::new(&build_release("1.37.0", "1.37.0-0"))
        .with_release(Slot::A, SlotState::Committed, &build_release("1.36.3", "1.36.0-0"))
        .with_lowest_release("1.37.0-0");
    let active = machine.boot(mount_successfully).0.unwrap();
    assert_eq!(active.location, ReleaseLocation::Factory);
    assert!(active.skipped[0].reason.contains("release 1.36.3-1 is older than 1.37.0-0"), "{:?}", active.skipped);
    assert_eq!(machine.read_table().slots, machine.slots.slots);
}

#[test]
fn factory_release_below_the_lowest_release_is_not_mounted() {
    let machine = TestMachine::new(&build_release("1.36.3", "1.36.0-0")).with_lowest_release("1.37.0-0");
    let (active, attempted) = machine.boot(mount_successfully);
    assert_eq!(attempted, []);
    let error = active.unwrap_err();
    assert!(error.to_string().contains("Fix: boot an image whose factory release is 1.37.0-0 or later"), "{error}");
    assert!(!files::exists(&machine.root.path(paths::ACTIVE_RELEASE)));
}

#[test]
fn try_is_counted_before_the_trial_is_mounted() {
    let trial = build_release("1.37.3", "1.37.0-0");
    let machine = TestMachine::new(&trial).with_release(Slot::A, SlotState::Trial { tries: 0 }, &trial);
    // The failing mount stands for a boot that crashes during the mount: nothing is written afterwards.
    let (active, attempted) = machine.boot(|location, path| match location {
        ReleaseLocation::Factory => Ok(()),
        ReleaseLocation::Slot(_) => {
            Err(UnusableReleaseError::Mount { path: path.display().to_string(), error: ErrorKind::Other.into() })
        }
    });
    assert_eq!((active.unwrap().location, attempted[0]), (ReleaseLocation::Factory, SLOT_A));
    assert_eq!(machine.read_table().state(Slot::A), Some(&SlotState::Trial { tries: 1 }));
}

#[test]
fn uncountable_trial_gives_way_to_the_committed_release() {
    let machine = TestMachine::new(&build_release("1.37.1", "1.37.0-0"))
        .with_release(Slot::A, SlotState::Committed, &build_release("1.37.2", "1.37.0-0"))
        .with_release(Slot::B, SlotState::Trial { tries: 0 }, &build_release("1.37.3", "1.37.0-0"))
        .with_lowest_release("1.37.0-0");
    machine.make_table_unwritable();
    let (active, attempted) = machine.boot(mount_successfully);
    let active = active.unwrap();
    assert_eq!((active.location, attempted), (SLOT_A, vec![SLOT_A]));
    assert_eq!(active.skipped[0].location, SLOT_B);
    assert!(active.skipped[0].reason.contains("its try can't be counted: can't write"), "{:?}", active.skipped);
    assert_eq!(machine.read_table(), machine.slots);
}

#[test]
fn exhausted_trial_is_left_even_when_the_disk_is_full() {
    let machine = TestMachine::new(&build_release("1.37.1", "1.37.0-0"))
        .with_release(Slot::A, SlotState::Committed, &build_release("1.37.2", "1.37.0-0"))
        .with_release(Slot::B, SlotState::Trial { tries: slots::MAX_TRIES }, &build_release("1.37.3", "1.37.0-0"))
        .with_lowest_release("1.37.0-0");
    machine.make_table_unwritable();
    assert_eq!(machine.boot(mount_successfully).1, [SLOT_A]);
}

#[test]
fn damaged_table_is_kept_and_limits_the_factory_release() {
    for table in [&b"{\"format\": 1"[..], b"{\"format\": 7, \"other\": true}"] {
        let too_old = TestMachine::new(&build_release("1.36.3", "1.36.0-0"));
        too_old.write_file(
            &format!("{}/{}.release", paths::RELEASES, "a".repeat(64)),
            &build_release("1.37.2", "1.37.0-0"),
        );
        too_old.write_file(paths::SLOTS, table);
        let (active, attempted) = too_old.boot(mount_successfully);
        assert!(active.unwrap_err().to_string().contains("1.37.0-0") && attempted.is_empty());
        let allowed = TestMachine::new(&build_release("1.36.3", "1.36.0-0"));
        allowed.write_file(
            &format!("{}/{}.release", paths::RELEASES, "a".repeat(64)),
            &build_release("1.36.4", "1.36.0-0"),
        );
        allowed.write_file(paths::SLOTS, table);
        assert_eq!(allowed.boot(mount_successfully).0.unwrap().location, ReleaseLocation::Factory);
        assert_eq!(files::read_optional(&allowed.root.path(paths::SLOTS)).unwrap().unwrap(), table);
    }
}
