//! `kubeboot slot`: chooses the release to boot, checks it, records the start of a trial, and mounts it.
//!
//! It runs from the OS image, never from a release, so that it can leave a bad release behind.

#[cfg(test)]
mod tests;

use std::path::PathBuf;

use base::exit::Exit;
use base::fix::Problem;
use base::release::ReleaseVersion;
use base::release::compatibility::IncompatibleReleaseError;
use base::timeline::{EventKind, StepOutcome};
use base::{console_text, paths};
use common::console::Console;
use common::sys::error::{Context, HostError};
use common::sys::root::SystemRoot;
use common::sys::{clock, files};
use model::slots::{
    self, ActiveRelease, ReleaseLocation, SkippedRelease, SlotEvent, SlotState, Slots, UnusableReleaseError,
};
use node::machine::event_log::EventWriter;
use node::machine::mounts;
use node::release::release_store::{MountRelease, ReleaseStore, StoredRelease};
use node::release::{release_mount, releases, slot_table};
use node::upgrade::os_image::is_boot_counted;
use tracing::{error, info, warn};

pub fn run() -> Exit {
    let root = SystemRoot::host();
    if mounts::is_mount_point(&root.path(paths::RELEASE_MOUNT)) && files::exists(&root.path(paths::ACTIVE_RELEASE)) {
        info!("A release is already mounted; nothing was changed.");
        return Exit::Success;
    }
    let start = clock::monotonic();
    match activate_release(&root, &mut |release| release_mount::mount_release(&root, release)) {
        Ok(active) => {
            let step = format!("mount release {} from {}: {}", active.version, active.location, active.reason);
            let took = clock::monotonic().saturating_sub(start);
            Console::open(&root).print(|colors| console_text::format_step(StepOutcome::Done, &step, took, colors));
            EventWriter::open(&root).emit(EventKind::ReleaseMounted {
                slot: String::from(active.location),
                version: active.version.clone(),
                reason: active.reason.clone(),
            });
            Exit::Success
        }
        Err(error) => {
            error!("{error}");
            EventWriter::open(&root).emit(EventKind::Error { command: "slot".to_owned(), message: error.to_string() });
            Exit::Failure
        }
    }
}

pub(crate) fn activate_release(root: &SystemRoot, mount: MountRelease<'_>) -> Result<ActiveRelease, HostError> {
    files::create_directory(&root.path(paths::RUN), 0o755).context(format!("can't make {}", paths::RUN))?;
    let boot = count_boot(root);
    let store = ReleaseStore::open(root)?;
    let mut slots = load_slots(root, &store);
    forget_limit_without_data(root, &mut slots);
    let mut skipped = Vec::new();
    for (location, reason) in slots::list_boot_candidates(&slots) {
        match check_and_mount(root, &store, &slots, location, mount) {
            Ok((release, mount_point)) => {
                let skipped = skipped.iter().map(describe_skipped).collect();
                let active = ActiveRelease { skipped, ..release.to_active_release(reason, boot) };
                update_table(root, &release);
                return store.activate_release(&slots, &mount_point, active, mount);
            }
            Err(error) => {
                warn!("{location} can't be used: {error}");
                if let ReleaseLocation::Slot(slot) = location {
                    store.verify_copy((slot, slots.slots[&slot].digest));
                }
                skipped.push((location, error));
            }
        }
    }
    Err(HostError::unexpected(explain_no_usable_release(&skipped)))
}

/// Reads the slot table. Without one, only the factory release remains. It must not be older than any genuine release
/// on `/var` allows, because that release may have been committed.
fn load_slots(root: &SystemRoot, store: &ReleaseStore) -> Slots {
    slot_table::read_slots(root).unwrap_or_else(|error| {
        warn!("only the factory release can be used: {error}");
        let mut slots = Slots::default();
        match releases::find_lowest_allowed_release(root, &store.keys) {
            Ok(lowest_allowed) => slots.lowest_allowed = lowest_allowed,
            Err(error) => warn!("can't list {}: {error}", paths::RELEASES),
        }
        slots
    })
}

/// Records the start of a trial between the check and the mount: the mount itself may crash the boot.
fn check_and_mount(
    root: &SystemRoot,
    store: &ReleaseStore,
    slots: &Slots,
    location: ReleaseLocation,
    mount: MountRelease<'_>,
) -> Result<(StoredRelease, PathBuf), UnusableReleaseError> {
    let release = store.check_release(slots, location)?;
    if let ReleaseLocation::Slot(slot) = location
        && slots.state(slot) == Some(SlotState::NextBoot)
    {
        slot_table::record_event(root, (slot, release.verified.digest), SlotEvent::Start, "the machine has booted it")
            .map_err(|error| UnusableReleaseError::TrialNotRecorded(error.to_string()))?;
    }
    mount(&release).map(|mount_point| (release, mount_point))
}

/// A machine that belongs to no cluster may be installed again with any version.
fn forget_limit_without_data(root: &SystemRoot, slots: &mut Slots) {
    if slots.slots.is_empty() && !files::exists(&root.path(paths::CLUSTER_RECORD)) {
        slots.lowest_allowed = None;
    }
}

/// Repairs a damaged copy of the table. The factory release that the machine was installed with also raises the lowest
/// allowed release, because its programs write the data from now on. After an error, the next boot tries again.
fn update_table(root: &SystemRoot, release: &StoredRelease) {
    let updated = slot_table::update_slots(root, |slots| {
        forget_limit_without_data(root, slots);
        let (location, manifest) = (release.location, &release.verified.manifest);
        let emulates = slots.find_emulated_version(location, manifest.version).is_some();
        // After a reset, only the boot loader knows that the image is on trial, and the earlier image will run again.
        let is_installed_image = !slots.has_os_image_upgrade() && !is_boot_counted(root);
        if location == ReleaseLocation::Factory && is_installed_image && !emulates {
            slots.raise_lowest_allowed(manifest.lowest_allowed.max(ReleaseVersion {
                patch: 0,
                build: 0,
                ..manifest.version
            }));
        }
        Ok(())
    });
    if let Err(error) = updated {
        warn!("{error}");
    }
}

/// Increments the boot counter and returns it. It only informs people and tests, and ends a request for a reset that an
/// older OS image has passed over. So errors don't stop the boot.
fn count_boot(root: &SystemRoot) -> u64 {
    let path = root.path(paths::BOOT_COUNT);
    let before = match files::read_optional(&path) {
        Ok(None) => 0,
        Ok(Some(bytes)) => {
            std::str::from_utf8(&bytes).ok().and_then(|text| text.trim().parse().ok()).unwrap_or_else(|| {
                warn!("{} is damaged: expected a number. The count starts again", paths::BOOT_COUNT);
                0
            })
        }
        Err(error) => {
            warn!("can't read {}: {error}", paths::BOOT_COUNT);
            0
        }
    };
    let boot: u64 = u64::saturating_add(before, 1);
    if let Err(error) = files::write_atomic(&path, format!("{boot}\n").as_bytes(), 0o644) {
        warn!("can't write {}: {error}", paths::BOOT_COUNT);
    }
    boot
}

fn describe_skipped((location, error): &(ReleaseLocation, UnusableReleaseError)) -> SkippedRelease {
    SkippedRelease { location: *location, reason: error.to_string() }
}

fn explain_no_usable_release(skipped: &[(ReleaseLocation, UnusableReleaseError)]) -> String {
    let fix = match skipped.last() {
        Some((
            ReleaseLocation::Factory,
            UnusableReleaseError::NotAllowed(IncompatibleReleaseError::BelowLowestAllowed { lowest_allowed, .. }),
        )) => format!(
            "boot an image whose factory release is {lowest_allowed} or later: this one's is too old for the \
             cluster's data, and must not run on it"
        ),
        _ => "boot another image".to_owned(),
    };
    let reasons: Vec<String> = skipped.iter().map(|(location, error)| format!("{location}: {error}")).collect();
    Problem::new(
        "no release can be mounted, not even the factory release; the machine can't become a node",
        format!("{fix} (the data on /var is unchanged). Reasons: {}", reasons.join("; ")),
    )
    .to_string()
}
