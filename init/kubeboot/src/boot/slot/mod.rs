//! `kubeboot slot`: chooses the release to boot, checks it, counts the try, and mounts it.
//!
//! It runs from the OS image, never from a release, so that it can leave a bad release behind.

mod table;
#[cfg(test)]
mod tests;

use std::io;
use std::path::{Path, PathBuf};

use model::exit::Exit;
use model::release::compatibility::{self, IncompatibleReleaseError};
use model::release::manifest::VerityParameters;
use model::release::{ReleaseKeys, ReleaseVersion, VerifiedRelease};
use model::slots::{
    self, ActiveRelease, CheckedBy, ReleaseLocation, SkippedRelease, Slot, SlotTransition, StagedFileState,
    TrialUpdate, UnusableReleaseError,
};
use model::timeline::{EventKind, StepOutcome};
use model::{console_text, paths};
use table::SlotTableFile;
use tracing::{error, info, warn};

use crate::host::error::{Context, HostError};
use crate::host::machine::console::Console;
use crate::host::machine::event_log::EventWriter;
use crate::host::machine::{mounts, release_mount, releases};
use crate::host::root::SystemRoot;
use crate::host::{clock, files};

#[derive(Debug, clap::Args)]
pub struct Args {}

/// A function that mounts the release in a file. Tests pass their own.
type MountRelease<'a> =
    &'a mut dyn FnMut(ReleaseLocation, &Path, &VerityParameters) -> Result<(), UnusableReleaseError>;

pub fn run(_: &Args) -> Exit {
    let root = SystemRoot::host();
    if mounts::is_mount_point(&root.path(paths::RELEASE_MOUNT)) && files::exists(&root.path(paths::ACTIVE_RELEASE)) {
        info!("A release is already mounted; nothing was changed.");
        return Exit::Success;
    }
    let start = clock::monotonic();
    match activate_release(&root, &mut |location, file, verity| mount_release(&root, location, file, verity)) {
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

fn activate_release(root: &SystemRoot, mount: MountRelease<'_>) -> Result<ActiveRelease, HostError> {
    files::create_directory(&root.path(paths::RUN), 0o755).context(format!("can't make {}", paths::RUN))?;
    let boot = count_boot(root);
    let keys = releases::load_release_keys(root)?;
    let os_level = releases::read_os_level(root)?;
    let mut activator = ReleaseActivator { root, table: SlotTableFile::load(root, &keys), keys, os_level, mount };
    let choice = slots::choose_release(&activator.table.slots);
    let trial = match choice.trial_update {
        Some((slot, TrialUpdate::CountTry)) => Some(slot),
        Some((slot, TrialUpdate::Exhausted)) => {
            // If this can't be written, the boot continues: the next boot reads the same number of tries and decides
            // the same.
            activator.record_transition(
                slot,
                SlotTransition::MarkBad { verdict: format!("not healthy in {} boots", slots::MAX_TRIES) },
            );
            None
        }
        None => None,
    };
    let mut skipped = Vec::new();
    for (location, reason) in choice.candidates {
        match activator.activate(location, trial) {
            Ok(release) => {
                activator.raise_lowest_release(location, release.manifest.lowest_allowed);
                let skipped = skipped.iter().map(describe_skipped).collect();
                let active = build_active_release(location, reason, &release, boot, skipped);
                let text = serde_json::to_vec_pretty(&active)?;
                files::write_volatile(&root.path(paths::ACTIVE_RELEASE), &text, 0o644)
                    .context(format!("can't write {}", paths::ACTIVE_RELEASE))?;
                return Ok(active);
            }
            Err(error) => {
                warn!("{location} can't be used: {error}");
                activator.record_failure(location, &error);
                skipped.push((location, error));
            }
        }
    }
    Err(HostError::unexpected(explain_no_usable_release(&skipped)))
}

/// Tries one release after the other until one is mounted.
struct ReleaseActivator<'a> {
    root: &'a SystemRoot,
    table: SlotTableFile<'a>,
    keys: ReleaseKeys,
    /// The OS image's interface level, which a release must support.
    os_level: u32,
    mount: MountRelease<'a>,
}

impl ReleaseActivator<'_> {
    /// Checks a release and mounts it. If the slot is on trial, its try is counted between the two: a release that
    /// this OS image can't run was not tried, and the mount itself may crash the boot.
    fn activate(
        &mut self,
        location: ReleaseLocation,
        trial: Option<Slot>,
    ) -> Result<VerifiedRelease, UnusableReleaseError> {
        let file = self.release_file(location).ok_or(UnusableReleaseError::NoDigest)?;
        let release = releases::open_release(&file, &self.keys)
            .map_err(|error| UnusableReleaseError::Read { path: file.display().to_string(), error })?;
        if let Some(rejection) =
            compatibility::find_boot_errors(&release.manifest, self.os_level, self.lowest_release()).into_iter().next()
        {
            return Err(UnusableReleaseError::NotAllowed(rejection));
        }
        if let Some(slot) = trial.filter(|slot| location == ReleaseLocation::Slot(*slot)) {
            self.table
                .apply_transition(slot, SlotTransition::CountTry)
                .map_err(|error| UnusableReleaseError::TryNotCounted(error.to_string()))?;
        }
        (self.mount)(location, &file, &release.manifest.verity)?;
        Ok(release)
    }

    /// Records in the slot table what follows from a release that can't be used.
    fn record_failure(&mut self, location: ReleaseLocation, error: &UnusableReleaseError) {
        let ReleaseLocation::Slot(slot) = location else { return };
        let file = error.needs_file_check().then(|| self.inspect_file(slot));
        if let Some(transition) = error.action(file.as_ref()).transition(error) {
            self.record_transition(slot, transition);
        }
    }

    /// Raises the lowest allowed release once the factory release is mounted. The factory release has no trial, and
    /// from now on its programs may change the format of the data. For a slot, committing its release does this.
    fn raise_lowest_release(&mut self, location: ReleaseLocation, lowest_allowed: ReleaseVersion) {
        // If this can't be written, the next boot tries again. Running no release at all would help nobody.
        if location == ReleaseLocation::Factory
            && let Err(error) = self.table.raise_lowest_release(lowest_allowed)
        {
            warn!("{error}");
        }
    }

    fn record_transition(&mut self, slot: Slot, transition: SlotTransition) {
        if let Err(error) = self.table.apply_transition(slot, transition) {
            warn!("{error}");
        }
    }

    fn lowest_release(&self) -> Option<ReleaseVersion> {
        self.table.slots.lowest_allowed
    }

    fn inspect_file(&self, slot: Slot) -> StagedFileState {
        match (self.release_file(ReleaseLocation::Slot(slot)), self.table.slots.slots.get(&slot)) {
            (Some(file), Some(content)) => releases::check_staged_file(&file, &content.digest),
            _ => StagedFileState::Missing,
        }
    }

    /// Returns the path of the release's file, or `None` if the digest in the slot table is not a valid file name.
    fn release_file(&self, location: ReleaseLocation) -> Option<PathBuf> {
        let ReleaseLocation::Slot(slot) = location else { return Some(self.root.path(paths::FACTORY_RELEASE)) };
        let digest = &self.table.slots.slots.get(&slot)?.digest;
        let is_valid = digest.len() == 64 && digest.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_valid.then(|| self.root.path(paths::RELEASES).join(format!("{digest}.release")))
    }
}

/// Increments the boot counter and returns it. The counter only informs people and tests, so errors don't stop the
/// boot.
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

/// Mounts a release. The factory release is not read completely first, as a slot's is: it lies in the image's root,
/// which dm-verity protects, and if a block is bad, no other release is left to try.
fn mount_release(
    root: &SystemRoot,
    location: ReleaseLocation,
    file: &Path,
    verity: &VerityParameters,
) -> Result<(), UnusableReleaseError> {
    let target = root.path(paths::RELEASE_MOUNT);
    let failed = |error: io::Error| UnusableReleaseError::Mount { path: file.display().to_string(), error };
    files::create_directory(&target, 0o755).map_err(failed)?;
    match location {
        ReleaseLocation::Factory => release_mount::mount_release_file(file, &target).map_err(failed),
        ReleaseLocation::Slot(_) => release_mount::mount_with_verity(file, verity, &target),
    }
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
    format!(
        "no release can be mounted, not even the factory release; the machine can't become a node. Fix: {fix} (the \
         data on /var is unchanged). Reasons: {}",
        reasons.join("; ")
    )
}

fn build_active_release(
    location: ReleaseLocation,
    reason: String,
    release: &VerifiedRelease,
    boot_count: u64,
    skipped: Vec<SkippedRelease>,
) -> ActiveRelease {
    let manifest = &release.manifest;
    ActiveRelease {
        location,
        reason,
        version: manifest.version.to_string(),
        kubernetes: manifest.kubernetes.clone(),
        erofs_sha256: manifest.erofs.sha256.to_string(),
        root_hash: manifest.verity.root_hash.to_string(),
        signed_by: release.key.to_string(),
        checked_by: if location == ReleaseLocation::Factory { CheckedBy::Image } else { CheckedBy::Verity },
        boot_count,
        skipped,
    }
}
