//! Handles `upgrade`, `rollback` and `release verify`. These requests only change the slot table; the supervisor
//! (`crate::upgrade`) does the rest, because a swap replaces the process that handles them.

use std::cell::RefCell;
use std::io;

use model::certificates::UnixSeconds;
use model::etcd::snapshots::SnapshotKind;
use model::exit::Exit;
use model::health::HealthCheckResult;
use model::release::ReleaseReadError;
use model::release::compatibility::StagingContext;
use model::release::timestamp::Timestamp;
use model::slots::{self, ReleaseLocation, SlotEvent, SlotState, StagedFileState};
use model::upgrade::plan::{UpgradeFacts, plan_upgrade};
use model::upgrade::source::ReleaseSource;
use model::upgrade::swap::list_programs;
use model::upgrade::{UpgradeOptions, choose_rollback};
use protocol::admin::RequestError;
use protocol::admin::maintenance::UpgradeMessage;

use crate::host::admin::maintenance::{MaintenanceError, MaintenanceResult, fail, refuse, run_with_keepalives};
use crate::host::admin::output::{AbortError, AnswerSink, write_json};
use crate::host::admin::service::Caller;
use crate::host::clock;
use crate::host::error::HostError;
use crate::host::kubernetes::etcd::{self, snapshots};
use crate::host::node::ThisNode;
use crate::host::root::SystemRoot;
use crate::host::upgrade::download::{RANGE_TIMEOUT, ReleaseDownload};
use crate::host::upgrade::release_store::ReleaseStore;
use crate::host::upgrade::staging::{self, CopyError, IncomingRelease, RangeReader};
use crate::host::upgrade::supervisor_channel::{read_release_status, wake_supervisor};
use crate::host::upgrade::{slot_table, surroundings, volume};

pub(super) struct UpgradeRequest<'a> {
    pub(super) source: &'a ReleaseSource,
    pub(super) options: UpgradeOptions,
    pub(super) plan_only: bool,
    pub(super) admin_time: UnixSeconds,
}

/// The file of the admin's client. It shares the connection with the progress messages.
struct Upload<'a, 'sink> {
    sink: &'a RefCell<&'sink mut dyn AnswerSink>,
    length: u64,
}

impl RangeReader for Upload<'_, '_> {
    fn length(&mut self) -> io::Result<u64> {
        Ok(self.length)
    }

    fn read_range(&mut self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.sink.borrow_mut().read_upload(offset, buffer)
    }
}

pub(super) fn stage_release(
    root: &SystemRoot,
    this_node: &ThisNode,
    caller: &Caller,
    request: &UpgradeRequest<'_>,
    sink: &mut dyn AnswerSink,
) -> MaintenanceResult {
    let (store, sink) = (ReleaseStore::open(root)?, RefCell::new(sink));
    let send = |message: UpgradeMessage| -> Result<(), AbortError> {
        sink.borrow_mut().write_part(format!("{}\n", serde_json::json!(message)).as_bytes())
    };
    let mut reader: Box<dyn RangeReader> = match request.source {
        ReleaseSource::Upload { length } => Box::new(Upload { sink: &sink, length: *length }),
        ReleaseSource::Url(url) => Box::new(ReleaseDownload::new(root, &this_node.settings, url, RANGE_TIMEOUT)?),
        ReleaseSource::Volume(file) => Box::new(volume::open_volume_file(file)?),
    };
    let mut incoming = IncomingRelease::open(&mut *reader, &store.keys).map_err(explain_read_error)?;
    let _lock = (!request.plan_only).then(|| staging::lock_maintenance(root)).transpose()?;
    let facts = run_with_keepalives(*sink.borrow_mut(), || gather_facts(root, this_node, &store, request.admin_time))?;
    let plan = plan_upgrade(&incoming.release, request.options, &facts);
    send(UpgradeMessage::Plan(plan.clone()))?;
    if !plan.refusals.is_empty() {
        let why = plan.refusals.iter().map(|refusal| format!("{}: {}", refusal.rule, refusal.reason)).collect();
        return Err(MaintenanceError::Explained(RequestError {
            why,
            fix: Vec::new(),
            ..RequestError::new(Exit::Rejected, "", "", "")
        }));
    }
    if request.plan_only || plan.is_up_to_date {
        return Ok(Exit::Success.code());
    }
    let mut report =
        |done, total| send(UpgradeMessage::Progress { done, total }).map_err(|_| io::ErrorKind::BrokenPipe.into());
    incoming.copy_to_disk(root, &mut report).map_err(|error| match error {
        CopyError::Interrupted(_) => {
            fail(error, "The verified part is kept.", "run the command again: it continues there.")
        }
        CopyError::Refused(error) => explain_read_error(error),
        CopyError::Write(error) => HostError::from(error).context("can't store the release").into(),
    })?;
    // The admin may have been removed during the transfer.
    sink.borrow_mut().keep_alive()?;
    let slots = staging::request_trial(
        root,
        plan.slot,
        &incoming.release,
        plan.options,
        &format!("requested by {}", caller.name),
    )?;
    wake_supervisor(root);
    send(UpgradeMessage::Requested(slots.history.last().map_or(0, |entry| entry.number)))?;
    Ok(Exit::Success.code())
}

fn explain_read_error(error: ReleaseReadError) -> MaintenanceError {
    match error {
        ReleaseReadError::Io(error) => HostError::from(error).context("can't read the release").into(),
        error => refuse(error, "get the file again, from whoever signs this machine's releases."),
    }
}

fn gather_facts(
    root: &SystemRoot,
    this_node: &ThisNode,
    store: &ReleaseStore,
    admin_time: UnixSeconds,
) -> Result<UpgradeFacts, HostError> {
    let is_control_plane = this_node.is_control_plane();
    let etcd_problem = is_control_plane.then(|| etcd::check_all_members(root, this_node.node.address).err()).flatten();
    let status = read_release_status(root)?;
    let now = clock::unix_seconds().max(clock::read_image_time(root)).max(admin_time);
    Ok(UpgradeFacts {
        staging: StagingContext {
            now: Timestamp::from_unix(now).map_err(HostError::unexpected)?,
            os_level: store.os_level,
            running: status.active.version.parse().map_err(HostError::unexpected)?,
            lowest_allowed: status.table.lowest_allowed,
        },
        slots: status.table,
        active: status.active,
        programs: list_programs(&this_node.expected_state(String::new())),
        disk: surroundings::measure_disk_space(root)?,
        snapshot_length: is_control_plane.then(|| snapshots::measure_database(root)),
        etcd_problem: etcd_problem.map(|error| error.to_string()),
    })
}

pub(super) fn request_rollback(
    root: &SystemRoot,
    this_node: &ThisNode,
    caller: &Caller,
    reboot: bool,
    force: bool,
    sink: &mut dyn AnswerSink,
) -> MaintenanceResult {
    let (store, status) = (ReleaseStore::open(root)?, read_release_status(root)?);
    let Some((slot, event)) = choose_rollback(&status.table, status.active.location) else {
        return Err(refuse(
            "the machine runs its factory release, and has no earlier one",
            "see: kubeboot release list",
        ));
    };
    let (table, leaving) = (&status.table, ReleaseLocation::Slot(slot));
    let Some(content) = table.slots.get(&slot).filter(|it| it.state == SlotState::Committed || it.state.is_upgrading())
    else {
        return Err(refuse("the machine is leaving this release already", "follow it with: kubeboot release list"));
    };
    let is_committed = content.state == SlotState::Committed;
    // The admin may have meant an upgrade that has just ended by itself, or may be repeating the command.
    if let Some(last) = table.history.last().filter(|last| is_committed && !force && last.digest != content.digest) {
        let reason = format!("the machine has already gone back from {} to {}", last.version, content.version);
        return Err(refuse(reason, "to condemn that release too and go back further, add --force."));
    }
    // A release that is being staged would take the slot that this rollback returns to.
    let _lock = is_committed.then(|| staging::lock_maintenance(root)).transpose()?;
    let mut others = slots::list_committed_releases(table).into_iter().filter(|(location, _)| *location != leaving);
    let Some(target) = others.find_map(|(location, _)| store.check_release(table, location).ok()) else {
        return Err(refuse("no other committed release may run on this machine", "upgrade to a working release."));
    };
    let verb = if event == SlotEvent::Cancel { "cancelled" } else { "rolled back" };
    let mut reason = format!("{verb} by {} in favour of {}", caller.name, target.verified.manifest.version);
    if this_node.is_control_plane() && is_committed {
        reason +=
            &match run_with_keepalives(sink, || snapshots::take_snapshot(root, &this_node.node, SnapshotKind::Upgrade))
            {
                Ok(name) => format!("; etcd's snapshot is {name}"),
                Err(error) => format!("; without a snapshot of etcd: {error}"),
            };
    }
    let reboot = reboot || store.check_release(table, leaving).is_ok_and(|it| it.verified.manifest.needs_reboot);
    slot_table::update_slots(root, |slots| {
        slots.slots.entry(slot).and_modify(|content| content.options.reboot = reboot);
        slots.apply_event((slot, content.digest), event, &reason, clock::unix_seconds())
    })?;
    let answered = write_json(sink, &read_release_status(root)?);
    wake_supervisor(root);
    Ok(answered?)
}

pub(super) fn verify_releases(root: &SystemRoot, sink: &mut dyn AnswerSink) -> MaintenanceResult {
    let (store, mut results) = (ReleaseStore::open(root)?, Vec::new());
    for (slot, content) in slot_table::read_slots(root)?.slots {
        let result = match run_with_keepalives(sink, || store.verify_copy((slot, content.digest))) {
            StagedFileState::Intact => Ok("every block is as signed".to_owned()),
            StagedFileState::Damaged(reason) | StagedFileState::Unknown(reason) => Err(reason),
        };
        results.push(HealthCheckResult::new(format!("{} in slot {slot}", content.version), result));
    }
    wake_supervisor(root);
    Ok(write_json(sink, &results)?)
}
