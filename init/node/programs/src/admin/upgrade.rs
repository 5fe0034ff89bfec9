//! Handles `upgrade`, `rollback` and `release verify`, for this machine or for its cluster.

use std::cell::RefCell;
use std::io;

use base::api_objects::CONTROL_PLANE_LABEL;
use base::certificates::UnixSeconds;
use base::exit::Exit;
use base::fix::Fix;
use base::newer_data::ReadError;
use base::release::signature::SignatureError;
use base::release::{ReleaseKeys, ReleaseReadError};
use common::answer_sink::{AnswerSink, write_json};
use common::release::reader::RangeReader;
use common::sys::clock;
use common::sys::error::HostError;
use common::sys::root::SystemRoot;
use coordination::rollout::Rollout;
use coordination::rollout::commands::{CommandRefusal, UpgradeCommand};
use coordination::rollout::config::OS_IMAGE_KEY;
use coordination::rollout::object::UpgradeObject;
use coordination::rollout::plan::RolloutInputs;
use coordination::rollout::report::ClusterNode;
use coordination::rollout::view::ClusterUpgradeView;
use model::health::HealthCheckResult;
use model::key_ring::KeyStage;
use model::slots::{SlotState, StagedFileState};
use model::upgrade::plan::plan_upgrade;
use model::upgrade::rules::{Refusal, UpgradeFacts};
use model::upgrade::source::ReleaseSource;
use model::upgrade::{UpgradeOptions, choose_rollback};
use node::etcd;
use node::release::local_blocks::LocalBlocks;
use node::release::release_store::ReleaseStore;
use node::release::staging::{self, CopyError, IncomingRelease};
use node::release::{releases, slot_table};
use node::state::{ThisNode, key_ring};
use node::upgrade::cluster::rollout::{RolloutRequest, open_sources};
use node::upgrade::cluster::store;
use node::upgrade::ended_pods::list_ended_pods;
use node::upgrade::requests::{self, OpenSource, Rollback};
use node::upgrade::supervisor_channel::{read_release_status, wake_supervisor};
use protocol::admin::AbortError;
use protocol::admin::maintenance::UpgradeMessage;

use crate::admin::error::{MaintenanceError, MaintenanceResult, fail, refuse, refuse_with_reasons};
use crate::admin::keepalive::run_with_keepalives;
use crate::admin::service::Caller;
use model::slots::Slot;

pub(super) struct UpgradeRequest<'a> {
    pub(super) sources: Vec<&'a ReleaseSource>,
    pub(super) adopted_variant: Option<&'a str>,
    pub(super) options: UpgradeOptions,
    pub(super) plan_only: bool,
    pub(super) admin_time: UnixSeconds,
    pub(super) cluster: bool,
}

/// A file of the admin's client. It shares the connection with the progress messages.
struct Upload<'a, 'sink> {
    sink: &'a RefCell<&'sink mut dyn AnswerSink>,
    /// The client's files follow each other.
    start: u64,
    length: u64,
}

impl RangeReader for Upload<'_, '_> {
    fn length(&mut self) -> io::Result<u64> {
        Ok(self.length)
    }

    fn read_range(&mut self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.sink.borrow_mut().read_upload(self.start + offset, buffer)
    }
}

pub(super) fn stage_release(
    root: &SystemRoot,
    this_node: &ThisNode,
    caller: &Caller,
    request: &UpgradeRequest<'_>,
    sink: &mut dyn AnswerSink,
) -> MaintenanceResult {
    let (keys, sink) = (releases::load_release_keys(root)?, RefCell::new(sink));
    let (mut sources, mut start) = (Vec::new(), 0_u64);
    for source in request.sources.iter().copied() {
        match source {
            &ReleaseSource::Upload { length } => {
                sources.push(OpenSource { reader: Box::new(Upload { sink: &sink, start, length }), digest: None });
                start = start.saturating_add(length);
            }
            _ if request.cluster => sources.extend(open_sources(root, this_node, source, request.adopted_variant)?),
            _ => sources.extend(OpenSource::open(root, this_node, source, None)?),
        }
    }
    let verified: Result<Vec<_>, _> = sources.iter_mut().map(|source| source.verify(&keys)).collect();
    let mut incoming = verified.map_err(explain_read_error)?;
    let inputs = RolloutInputs::from_releases(incoming.iter().map(|it| it.release.clone()), request.options)
        .ok_or_else(|| HostError::unexpected("the request names no file"))?;
    let _lock = (!request.plan_only).then(|| staging::lock_maintenance(root)).transpose()?;
    let number = if request.cluster {
        let inputs = RolloutInputs { adopted_variant: request.adopted_variant.map(str::to_owned), ..inputs };
        let prepare = || RolloutRequest::prepare(root, this_node, inputs, request.admin_time);
        let (rollout, plan) = run_with_keepalives(*sink.borrow_mut(), prepare)?;
        send_message(&sink, UpgradeMessage::ClusterPlan(plan.clone()))?;
        ensure_allowed(&plan.refusals)?;
        if request.plan_only {
            return Ok(Exit::Success.code());
        }
        for file in &mut incoming {
            store_file(root, file, &keys, &sink)?;
        }
        let start = || rollout.start(root, Some(&caller.name));
        run_with_keepalives(*sink.borrow_mut(), start)?.map_err(|refusals| explain_refusals(&refusals))?
    } else {
        let facts = run_with_keepalives(*sink.borrow_mut(), || gather_facts(root, this_node, request.admin_time))?;
        let release = inputs.release;
        let plan = plan_upgrade(&release, request.options, &facts);
        send_message(&sink, UpgradeMessage::Plan(plan.clone()))?;
        ensure_allowed(&plan.refusals)?;
        if request.plan_only || plan.is_up_to_date {
            return Ok(Exit::Success.code());
        }
        let fetched = store_file(root, &mut incoming[0], &keys, &sink)?;
        let start = || requests::request_upgrade(root, &release, &plan, &caller.name, fetched);
        run_with_keepalives(*sink.borrow_mut(), start)?.history.last().map_or(0, |entry| entry.number)
    };
    send_message(&sink, UpgradeMessage::Requested(number))?;
    Ok(Exit::Success.code())
}

fn send_message(sink: &RefCell<&mut dyn AnswerSink>, message: UpgradeMessage) -> Result<(), AbortError> {
    sink.borrow_mut().write_part(format!("{}\n", serde_json::json!(message)).as_bytes())
}

fn ensure_allowed(refusals: &[Refusal]) -> Result<(), MaintenanceError> {
    if refusals.is_empty() { Ok(()) } else { Err(explain_refusals(refusals)) }
}

fn explain_refusals(refusals: &[Refusal]) -> MaintenanceError {
    refuse_with_reasons(refusals.iter().map(Refusal::to_string).collect())
}

/// Returns how many bytes came from the source.
fn store_file(
    root: &SystemRoot,
    incoming: &mut IncomingRelease<'_>,
    keys: &ReleaseKeys,
    sink: &RefCell<&mut dyn AnswerSink>,
) -> Result<u64, MaintenanceError> {
    let mut report = |done, total| {
        send_message(sink, UpgradeMessage::Progress { done, total }).map_err(|_| io::ErrorKind::BrokenPipe.into())
    };
    let fetched =
        incoming.copy_to_disk(root, &LocalBlocks::collect(root, keys), &mut report).map_err(|error| match error {
            CopyError::Interrupted(_) => {
                fail(error, "The verified part is kept.", "run the command again: it continues there.")
            }
            CopyError::Refused(error) => explain_read_error(error),
            CopyError::Write(error) => HostError::from(error).context("can't store the release").into(),
        })?;
    // The admin may have been removed during the transfer.
    sink.borrow_mut().keep_alive()?;
    Ok(fetched)
}

fn explain_read_error(error: ReleaseReadError) -> MaintenanceError {
    match error {
        ReleaseReadError::Io(error) => HostError::from(error).context("can't read the release").into(),
        error @ ReleaseReadError::Signature(SignatureError::UnknownKey { .. }) => refuse(
            error,
            "get the file from whoever signs this machine's releases. If that key is your new one: kubeboot release \
             trust FILE",
        ),
        error => refuse(error, "get the file again, from whoever signs this machine's releases."),
    }
}

fn gather_facts(root: &SystemRoot, this_node: &ThisNode, admin_time: UnixSeconds) -> Result<UpgradeFacts, HostError> {
    let problem =
        this_node.is_control_plane().then(|| etcd::check_other_control_planes(root, this_node).err()).flatten();
    // A machine can be upgraded without its cluster.
    let api = this_node.api_client(root).ok();
    let object = api.as_ref().and_then(|api| api.get_optional(coordination::rollout::object::PATH).ok());
    let object = object.map(|object| UpgradeObject::from_config_map(&object.unwrap_or_default()));
    let ended = api.as_ref().filter(|_| object.is_some()).map(|api| list_ended_pods(api, Some(&this_node.node.name)));
    let api = api.filter(|_| object.is_some() && !this_node.is_control_plane());
    let control_planes = api.and_then(|api| store::list_nodes(&api, CONTROL_PLANE_LABEL).ok()).unwrap_or_default();
    let has_os_key =
        this_node.is_control_plane() && object.iter().flatten().any(|it| it.data.contains_key(OS_IMAGE_KEY));
    let facts = requests::gather_facts(root, this_node, admin_time)?;
    Ok(UpgradeFacts {
        newer_setting: facts.newer_setting.or(has_os_key.then_some(OS_IMAGE_KEY)),
        etcd_problem: problem.map(|error| error.to_string()),
        ended_pods: ended.and_then(Result::ok).into_iter().flatten().map(|(_, pod)| pod).collect(),
        oldest_api_server: control_planes.iter().map(ClusterNode::find_effective_version).min().flatten(),
        rollout: object.iter().flatten().find_map(|it| it.state.find_running_rollout()).map(Rollout::version),
        newer_cluster_state: object.and_then(Result::err).and_then(ReadError::into_newer),
        ..facts
    })
}

/// Applies the command, if there is one, and answers with the state of the cluster's upgrade.
pub(super) fn steer_rollout(
    root: &SystemRoot,
    this_node: &ThisNode,
    caller: &Caller,
    command: Option<&UpgradeCommand>,
    sink: &mut dyn AnswerSink,
) -> MaintenanceResult {
    let (api, now) = (this_node.api_client(root).map_err(HostError::from)?, clock::unix_seconds());
    let steer = |object: &mut UpgradeObject, nodes: &[ClusterNode]| {
        command.map_or(Ok(()), |command| object.apply_command(command, nodes, &caller.name, now))?;
        Ok(ClusterUpgradeView::new(object, nodes, &this_node.node.name, now))
    };
    let view = run_with_keepalives(sink, || store::update_object(&api, steer))?;
    // The admin's next command may bring a release of that key.
    if matches!(command, Some(UpgradeCommand::TrustKeys(_))) {
        node::upgrade::cluster::signing_keys::adopt_keys(root, &store::read_object(&api)?.state)?;
    }
    Ok(write_json(
        sink,
        &view.map_err(|refusal: CommandRefusal| refuse(&refusal, &refusal.suggest_fix().to_string()))?,
    )?)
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
    let Some((slot, _)) = choose_rollback(&status.table, status.active.location) else {
        return Err(refuse(
            "the machine runs its factory release, and has no earlier one",
            "see: kubeboot release list",
        ));
    };
    let table = &status.table;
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
    if is_committed
        && !force
        && this_node.is_control_plane()
        && let Some(holder) = run_with_keepalives(sink, || store::find_lease_holder(root, this_node))
    {
        return Err(refuse(format!("{holder} holds the cluster's upgrade lease"), "add --cluster, or --force."));
    }
    let has_two_sets = matches!(key_ring::read_position(root).stage, KeyStage::Trust | KeyStage::Use);
    if is_committed && !force && has_two_sets && slot != Slot::Os {
        return Err(refuse(
            CommandRefusal::ReplacingKeys(Fix::default()),
            "first run kubeboot keys undo --wait, or add --force.",
        ));
    }
    let _lock = is_committed.then(|| staging::lock_maintenance(root)).transpose()?;
    // The finish of a minor upgrade may have raised the lowest allowed release while this request waited for the lock.
    let Some(mut rollback) = Rollback::plan(&store, &slot_table::read_slots(root)?, slot) else {
        return Err(refuse("no other committed release may run on this machine", "upgrade to a working release."));
    };
    if is_committed
        && !force
        && this_node.is_control_plane()
        && rollback.returns_before_0_3
        && run_with_keepalives(sink, || store::follows_os_images(root, this_node))
    {
        let refusal = CommandRefusal::OsImageInUse;
        return Err(refuse(&refusal, &refusal.suggest_fix().say(", or add --force.").to_string()));
    }
    rollback.reboot |= reboot;
    if let Err(refusal) = rollback.check_waiting_reset(root) {
        return Err(refuse(refusal, "cancel the reset, and run the command again."));
    }
    run_with_keepalives(sink, || rollback.request(root, this_node, &caller.name))?;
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
