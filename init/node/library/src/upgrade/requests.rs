//! Requests this machine's upgrade or rollback, for an admin or for the cluster. A request only changes the slot table;
//! the supervisor (`programs::supervisor`) does the rest, because a swap replaces the process that asks.

use std::fs::File;

use base::certificates::UnixSeconds;
use base::paths;
use base::release::compatibility::StagingContext;
use base::release::manifest::Digest;
use base::release::timestamp::Timestamp;
use base::release::{ReleaseKeys, ReleaseReadError, ReleaseVersion, VerifiedRelease};
use common::release::download::{RANGE_TIMEOUT, ReleaseDownload};
use common::release::oci;
use common::release::reader::RangeReader;
use common::sys::clock;
use common::sys::error::{Context, HostError};
use common::sys::root::SystemRoot;
use model::etcd::snapshots::{SnapshotKind, parse_snapshot_number};
use model::preflight::format_size;
use model::slots::{ReleaseLocation, Slot, SlotEvent, SlotState, Slots, list_committed_releases};
use model::upgrade::plan::UpgradePlan;
use model::upgrade::rules::{Refusal, UpgradeFacts, refuse_waiting_reset};
use model::upgrade::source::ReleaseSource;
use model::upgrade::swap::list_programs;

use crate::etcd::snapshots;
use crate::release::channel::ReleaseChannel;
use crate::release::local_blocks::LocalBlocks;
use crate::release::release_store::ReleaseStore;
use crate::release::releases::{self, locate_release_file};
use crate::release::staging::{self, IncomingRelease};
use crate::release::{slot_table, volume};
use crate::state::reset_request;
use crate::state::{self, ThisNode};
use crate::upgrade::cluster::store;
use crate::upgrade::supervisor_channel::{read_release_status, wake_supervisor};

/// A release file, and the digest that a channel has promised for it.
pub struct OpenSource<'a> {
    pub reader: Box<dyn RangeReader + 'a>,
    pub digest: Option<Digest>,
}

impl OpenSource<'_> {
    /// Opens the file of a source. A version has one for this machine, or with `platforms` for each that the channel has.
    pub fn open(
        root: &SystemRoot,
        this_node: &ThisNode,
        source: &ReleaseSource,
        platforms: Option<&[String]>,
    ) -> Result<Vec<Self>, HostError> {
        let settings = &this_node.settings;
        let reader: Box<dyn RangeReader> = match source {
            ReleaseSource::Upload { .. } => {
                return Err(HostError::unexpected("only an admin's client can send a file"));
            }
            ReleaseSource::Volume(file) => Box::new(volume::open_volume_file(file)?),
            ReleaseSource::Url(url) if url.starts_with("oci://") => Box::new(oci::open_artifact(root, settings, url)?),
            ReleaseSource::Url(url) => Box::new(ReleaseDownload::new(root, settings, url, RANGE_TIMEOUT)?),
            ReleaseSource::Version(wanted) => {
                let config = store::read_object(&this_node.api_client(root)?)?.parse_config();
                let missing = "no channel says where versions are. To set one: kubeboot upgrade configure channel=URL";
                let channel =
                    config.map_err(HostError::unexpected)?.channel.ok_or_else(|| HostError::unexpected(missing))?;
                let (own, mut sources) = ([releases::read_running_os_image(root)?.info.platform], Vec::new());
                let channel = ReleaseChannel::fetch(root, settings, &channel)?;
                for (url, digest) in channel.locate_version(wanted, platforms.unwrap_or(&own))? {
                    let reader = Box::new(ReleaseDownload::new(root, settings, &url, RANGE_TIMEOUT)?);
                    sources.push(OpenSource { reader, digest: Some(digest) });
                }
                return Ok(sources);
            }
        };
        Ok(vec![OpenSource { reader, digest: None }])
    }

    /// Verifies the signature. Another genuine release than the promised one is refused too.
    pub fn verify(&mut self, keys: &ReleaseKeys) -> Result<IncomingRelease<'_>, ReleaseReadError> {
        let incoming = IncomingRelease::open(&mut *self.reader, keys)?;
        match self.digest.filter(|expected| *expected != incoming.release.digest) {
            Some(expected) => Err(ReleaseReadError::OtherRelease { expected, found: incoming.release.digest }),
            None => Ok(incoming),
        }
    }
}

/// Gathers the facts that need no other machine. `admin_time` counts if this machine's clock is behind it.
pub fn gather_facts(
    root: &SystemRoot,
    this_node: &ThisNode,
    admin_time: UnixSeconds,
) -> Result<UpgradeFacts, HostError> {
    let (store, status) = (ReleaseStore::open(root)?, read_release_status(root)?);
    let now = clock::unix_seconds().max(clock::read_image_time(root)).max(admin_time);
    let file = match status.active.location {
        ReleaseLocation::Factory => root.path(paths::FACTORY_RELEASE),
        ReleaseLocation::Slot(_) => locate_release_file(root, status.active.digest),
    };
    let running = releases::open_release(&file, &store.keys).map_err(HostError::unexpected).context(file.display())?;
    let has_issuer = this_node.is_control_plane() && this_node.settings.cluster.service_account_issuer.is_some();
    Ok(UpgradeFacts {
        staging: StagingContext {
            now: Timestamp::from_unix(now).map_err(HostError::unexpected)?,
            os_level: store.os_level,
            running: status
                .active
                .emulated_version
                .filter(|_| status.active.is_last_resort())
                .unwrap_or(running.manifest.version),
            lowest_allowed: status.table.lowest_allowed,
        },
        running,
        slots: status.table,
        active: status.active,
        os_image: status.os_image,
        programs: list_programs(&this_node.expected_state(String::new())),
        disk: staging::measure_space_for_release(root)?,
        snapshot_length: this_node.is_control_plane().then(|| snapshots::measure_database(root)),
        etcd_problem: None,
        ended_pods: Vec::new(),
        newer_setting: has_issuer.then_some("cluster.service-account-issuer"),
        has_reset_request: reset_request::find_request(root).is_some(),
        rollout: None,
        newer_cluster_state: None,
        oldest_api_server: None,
    })
}

/// Requests the trial of a file that is on `/var`. Needs [`staging::lock_maintenance`].
pub fn request_upgrade(
    root: &SystemRoot,
    release: &VerifiedRelease,
    plan: &UpgradePlan,
    by: &str,
    fetched: u64,
) -> Result<Slots, HostError> {
    let (active, table) = (state::read_active_release(root)?, slot_table::read_slots(root)?);
    let has_copy = table.slots.values().any(|it| it.digest == active.digest && it.state == SlotState::Committed);
    if plan.slot == Slot::Os && active.location == ReleaseLocation::Factory && !has_copy {
        copy_factory_release(root).context("can't keep the factory release for the new OS image")?;
    }
    let reason = format!("requested by {by}; fetched {} of {}", format_size(fetched), format_size(release.length));
    let slots = staging::request_trial(root, plan.slot, release, plan.options, plan.emulated_version, &reason)?;
    wake_supervisor(root);
    Ok(slots)
}

fn copy_factory_release(root: &SystemRoot) -> Result<(), HostError> {
    let (mut file, keys) = (File::open(root.path(paths::FACTORY_RELEASE))?, releases::load_release_keys(root)?);
    let mut factory = IncomingRelease::open(&mut file, &keys).map_err(HostError::unexpected)?;
    factory.copy_to_disk(root, &LocalBlocks::default(), &mut |_, _| Ok(())).map_err(HostError::unexpected)?;
    let VerifiedRelease { digest, manifest, .. } = factory.release;
    let adopt = |slots: &mut Slots| {
        slots.adopt_factory_release(slots.choose_free_slot(ReleaseLocation::Factory), digest, manifest.target_version())
    };
    slot_table::update_slots(root, adopt).map(drop)
}

/// A rollback that has something to return to.
pub struct Rollback {
    release: (Slot, Digest),
    state: SlotState,
    target: String,
    pub reboot: bool,
    /// Whether it leads to a release whose kubeboot is older than 0.3.0.
    pub returns_before_0_3: bool,
    /// What the history says about etcd's snapshot, once one was tried.
    snapshot: Option<String>,
}

impl Rollback {
    /// Returns none if no other committed release may run.
    pub fn plan(store: &ReleaseStore, table: &Slots, slot: Slot) -> Option<Self> {
        let (content, leaving) = (table.slots.get(&slot)?, ReleaseLocation::Slot(slot));
        let mut others = list_committed_releases(table).into_iter().filter(|(location, _)| *location != leaving);
        let other = others.find_map(|(location, _)| store.check_release(table, location).ok())?;
        let version = other.verified.manifest.target_version();
        // A later OS image's factory release would be an upgrade without a trial.
        let is_untried =
            other.location == ReleaseLocation::Factory && table.has_os_image_upgrade() && version >= content.version;
        if is_untried && content.state == SlotState::Committed {
            return None;
        }
        Some(Rollback {
            release: (slot, content.digest),
            state: content.state,
            snapshot: None,
            returns_before_0_3: slot != Slot::Os && other.verified.manifest.has_kubeboot_before_0_3(),
            target: if slot == Slot::Os { "the previous OS image".to_owned() } else { version.to_string() },
            reboot: slot == Slot::Os
                || store.check_release(table, leaving).is_ok_and(|it| it.verified.manifest.needs_reboot),
        })
    }

    /// A trial that has not ended reboots by itself if it must.
    pub fn check_waiting_reset(&self, root: &SystemRoot) -> Result<(), Refusal> {
        let resets = self.reboot && self.state == SlotState::Committed && reset_request::find_request(root).is_some();
        if resets { Err(refuse_waiting_reset()) } else { Ok(()) }
    }

    /// Takes a control plane's snapshot, unless that has happened. One from after a drain would bring the cordon back.
    pub fn take_snapshot(&mut self, root: &SystemRoot, this_node: &ThisNode) {
        if this_node.is_control_plane() && self.state == SlotState::Committed && self.snapshot.is_none() {
            self.snapshot = Some(match snapshots::take_snapshot(root, &this_node.node, SnapshotKind::Upgrade) {
                Ok(name) => format!("; etcd's snapshot is {name}"),
                Err(error) => format!("; without a snapshot of etcd: {error}"),
            });
        }
    }

    /// Leaving a committed release needs [`staging::lock_maintenance`]: a release that is being staged would take the
    /// slot that the rollback returns to.
    pub fn request(mut self, root: &SystemRoot, this_node: &ThisNode, by: &str) -> Result<(), HostError> {
        let (event, verb) = match self.state {
            SlotState::Pending | SlotState::NextBoot => (SlotEvent::Cancel, "cancelled"),
            _ => (SlotEvent::RollBack, "rolled back"),
        };
        self.take_snapshot(root, this_node);
        let reason = format!("{verb} by {by} in favour of {}{}", self.target, self.snapshot.unwrap_or_default());
        let leave = |slots: &mut Slots| {
            slots.slots.entry(self.release.0).and_modify(|content| content.options.reboot = self.reboot);
            slots.apply_event(self.release, event, &reason, clock::unix_seconds())
        };
        slot_table::update_slots(root, leave).map(drop)
    }
}

/// Lowers the lowest allowed release in this table if the snapshot is from before the finish of a minor upgrade. Returns the
/// release of that time, or else its version if the machine no longer has it.
fn find_release_before_finish(
    store: &ReleaseStore,
    slots: &mut Slots,
    snapshot: &str,
) -> Option<Result<ReleaseVersion, ReleaseVersion>> {
    let previous = slots.undo_finish(parse_snapshot_number(snapshot)?)?;
    let usable = list_committed_releases(slots).into_iter().filter_map(|(it, _)| store.check_release(slots, it).ok());
    Some(usable.map(|it| it.verified.manifest.version).find(|version| version.minor == previous.minor).ok_or(previous))
}

/// Returns the release from before the finish, if this snapshot is of that time and the machine no longer has the release.
pub fn find_lost_release(root: &SystemRoot, snapshot: &str) -> Result<Option<ReleaseVersion>, HostError> {
    let found = find_release_before_finish(&ReleaseStore::open(root)?, &mut slot_table::read_slots(root)?, snapshot);
    Ok(found.and_then(Result::err))
}

/// After a snapshot was restored: if it is from before the finish of a minor upgrade, returns to the release of that time,
/// and names it. Without that release the new one writes the data, so the lowest allowed release stays.
pub fn undo_finish(root: &SystemRoot, snapshot: &str) -> Result<Option<ReleaseVersion>, HostError> {
    let (store, mut returns_to) = (ReleaseStore::open(root)?, None);
    slot_table::update_slots(root, |slots| {
        let limits = (slots.lowest_allowed, slots.before_finish);
        returns_to = find_release_before_finish(&store, slots, snapshot).and_then(Result::ok);
        let reason = format!("the snapshot {snapshot} was restored");
        match returns_to {
            Some(previous) => slots.leave_minor_version(previous, &reason, clock::unix_seconds()),
            None => (slots.lowest_allowed, slots.before_finish) = limits,
        }
        Ok(())
    })?;
    Ok(returns_to)
}
