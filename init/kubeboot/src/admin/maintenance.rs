//! Handles maintenance requests: drains, reboots, snapshots and backups here, upgrades in `upgrade.rs`.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use model::etcd::snapshots::{BackupVersions, SnapshotKind};
use model::exit::Exit;
use model::node_removal::list_drain_warnings;
use model::paths;
use protocol::admin::key_line::AdminKeyLine;
use protocol::admin::maintenance::{MaintenanceRequest, NodeAction, RECIPIENT_KEY_TYPES, ResetTarget};
use protocol::admin::{AbortError, KEEPALIVE_INTERVAL, RequestError};
use serde_json::json;

use crate::admin::output::{AnswerSink, write_json};
use crate::admin::service::Caller;
use crate::admin::{reset, settings, upgrade};
use crate::cluster::maintenance;
use crate::cluster::node_removal::RemovalStepError;
use crate::etcd::{self, backup, snapshots};
use crate::node::ThisNode;
use crate::release::staging::lock_maintenance;
use crate::sys::error::{Context, HostError};
use crate::sys::root::SystemRoot;
use crate::sys::{files, wait};
use crate::upgrade::cluster::store;
use crate::upgrade::requests;
use crate::upgrade::supervisor_channel::{read_release_status, wake_supervisor};

/// A reboot is often wanted because the API hangs, and must not wait long for its warnings.
const WARNINGS_TIMEOUT: Duration = Duration::from_secs(5);
/// How long etcd must be without a quorum before a restore.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(30);

/// Why a maintenance request ends early.
pub(super) enum MaintenanceError {
    /// An operation failed, and changed nothing.
    Host(HostError),
    /// An error that lacks only the request's summary.
    Explained(RequestError),
    Aborted(AbortError),
}

impl From<HostError> for MaintenanceError {
    fn from(error: HostError) -> Self {
        MaintenanceError::Host(error)
    }
}

impl From<AbortError> for MaintenanceError {
    fn from(error: AbortError) -> Self {
        MaintenanceError::Aborted(error)
    }
}

/// The exit code of the command, or why the request ended early.
pub(super) type MaintenanceResult = Result<u8, MaintenanceError>;

pub(super) fn refuse(reason: impl ToString, fix: &str) -> MaintenanceError {
    MaintenanceError::Explained(RequestError::new(Exit::Rejected, "", reason, fix))
}

pub(super) fn fail(reason: impl ToString, state: &str, fix: &str) -> MaintenanceError {
    MaintenanceError::Explained(RequestError::new(Exit::Failure, "", reason, fix).with_state(state))
}

/// `admins` are the recipients of a backup.
pub(super) fn handle_request(
    root: &SystemRoot,
    caller: &Caller,
    request: &MaintenanceRequest,
    admins: &[AdminKeyLine],
    sink: &mut dyn AnswerSink,
) -> Result<u8, AbortError> {
    let summary = request.failure_summary();
    dispatch_request(root, caller, request, admins, sink).map_err(|error| match error {
        MaintenanceError::Host(error) => {
            let fix = error.root_cause().suggest_fix().unwrap_or("remove the cause, and run the command again.");
            RequestError::new(Exit::Failure, summary, error, fix).into()
        }
        MaintenanceError::Explained(error) => RequestError { what: summary.to_owned(), ..error }.into(),
        MaintenanceError::Aborted(error) => error,
    })
}

fn dispatch_request(
    root: &SystemRoot,
    caller: &Caller,
    request: &MaintenanceRequest,
    admins: &[AdminKeyLine],
    sink: &mut dyn AnswerSink,
) -> MaintenanceResult {
    let this_node = ThisNode::load(root)?;
    if !this_node.is_control_plane() && !request.is_allowed_on_workers() {
        return Err(refuse("this machine is a worker", "name a control plane with --node."));
    }
    match request {
        MaintenanceRequest::ReleaseList {} => Ok(write_json(sink, &read_release_status(root)?)?),
        MaintenanceRequest::EtcdList {} => Ok(write_json(sink, &snapshots::list_snapshots(root))?),
        _ if maintenance::is_shutting_down(root) => Err(refuse("the machine is stopping", "wait until it is back.")),
        MaintenanceRequest::Upgrade { source, options, plan_only, now, cluster } => {
            let request = upgrade::UpgradeRequest {
                source,
                options: *options,
                plan_only: *plan_only,
                admin_time: *now,
                cluster: *cluster,
            };
            upgrade::stage_release(root, &this_node, caller, &request, sink)
        }
        MaintenanceRequest::Rollback { reboot, force } => {
            upgrade::request_rollback(root, &this_node, caller, *reboot, *force, sink)
        }
        MaintenanceRequest::UpgradeStatus {} => upgrade::steer_cluster_upgrade(root, &this_node, caller, None, sink),
        MaintenanceRequest::SteerUpgrade { command } => {
            upgrade::steer_cluster_upgrade(root, &this_node, caller, Some(command), sink)
        }
        MaintenanceRequest::Settings { action } => settings::handle_action(root, &this_node, caller, *action, sink),
        MaintenanceRequest::AddonList {} => super::addons::write_list(root, &this_node, sink),
        MaintenanceRequest::AddonApply { name, length, purge } => {
            super::addons::apply_manifests(root, &this_node, (name, *length), *purge, sink)
        }
        MaintenanceRequest::ReleaseVerify {} => upgrade::verify_releases(root, sink),
        MaintenanceRequest::Node { name, .. } | MaintenanceRequest::Reset { name, .. }
            if *name != this_node.node.name =>
        {
            Err(refuse(format!("this machine is {}, not {name}", this_node.node.name), "name its address with --node."))
        }
        MaintenanceRequest::Node { action, drain_timeout, force, .. } => {
            let result = maintain_node(root, &this_node, *action, *drain_timeout, *force, sink);
            if maintenance::uncordon_if_marked(root).is_err() {
                wake_supervisor(root);
            }
            result
        }
        MaintenanceRequest::DrainWarnings { name, action, drain_timeout } => {
            let path = format!("/api/v1/pods?fieldSelector=spec.nodeName%3D{name}");
            let list_pods = || this_node.api_client(root)?.get_with_timeout(&path, WARNINGS_TIMEOUT);
            let pods = list_pods().map_err(HostError::from)?;
            let drains = *action == NodeAction::Drain || maintenance::has_other_nodes(root, &this_node)?;
            Ok(write_json(sink, &list_drain_warnings(&pods, drain_timeout.filter(|_| drains).map(u64::from)))?)
        }
        MaintenanceRequest::ResetTarget {} => {
            let control_plane = this_node.is_control_plane();
            Ok(write_json(sink, &ResetTarget { name: this_node.node.name, control_plane })?)
        }
        MaintenanceRequest::Reset { action, .. } => {
            reset::apply_reset_action(root, *action).map_err(AbortError::Failed)?;
            Ok(write_json(sink, &json!({}))?)
        }
        MaintenanceRequest::EtcdSnapshot {} => {
            let name =
                run_with_keepalives(sink, || snapshots::take_snapshot(root, &this_node.node, SnapshotKind::Manual))?;
            let mut snapshots = snapshots::list_snapshots(root);
            snapshots.retain(|snapshot| snapshot.name == name);
            Ok(write_json(sink, &snapshots)?)
        }
        MaintenanceRequest::EtcdRestore { snapshot, discard_newer_data } => {
            restore_snapshot(root, &this_node, snapshot, *discard_newer_data, sink)
        }
        MaintenanceRequest::EtcdDelete { snapshot } => {
            require_snapshot(root, snapshot)?;
            run_with_keepalives(sink, || snapshots::delete_snapshot(root, snapshot))?;
            Ok(write_json(sink, &snapshots::list_snapshots(root))?)
        }
        MaintenanceRequest::Backup { recipients, without_api } => {
            let sender = caller.ssh_key.as_deref().and_then(AdminKeyLine::from_key);
            send_backup(root, &this_node, if *without_api { sender.as_slice() } else { admins }, recipients, sink)
        }
    }
}

fn maintain_node(
    root: &SystemRoot,
    this_node: &ThisNode,
    action: NodeAction,
    drain_timeout: Option<u32>,
    force: bool,
    sink: &mut dyn AnswerSink,
) -> MaintenanceResult {
    let _lock = lock_maintenance(root)?;
    let is_checked = action != NodeAction::Drain && !force;
    if is_checked && !read_release_status(root)?.is_settled() {
        return Err(refuse("an upgrade or a rollback has not ended", "wait for it, or add --force."));
    }
    let check_etcd = || match is_checked && this_node.is_control_plane() {
        true => check_control_plane_may_stop(root, this_node),
        false => Ok(()),
    };
    check_etcd()?;
    let not_drained = |error: HostError| {
        let state = "Pods that moved stay where they are. The node is cordoned only if it was before.";
        fail(
            error,
            state,
            "remove the cause, or give a longer --drain-timeout. A reboot or a shutdown also has --without-drain.",
        )
    };
    if let Some(seconds) = drain_timeout
        && (action == NodeAction::Drain || maintenance::has_other_nodes(root, this_node).map_err(not_drained)?)
    {
        let mut keepalive = Keepalive::start();
        let drained = maintenance::drain_this_node(root, this_node, Duration::from_secs(seconds.into()), &mut || {
            keepalive.send_if_due(sink)
        });
        drained.map_err(|error| match error {
            RemovalStepError::Failed(error) => not_drained(error),
            RemovalStepError::Aborted(error) => error.into(),
        })?;
        check_etcd()?;
    }
    match action {
        // The admin asked for this cordon, so the admin ends it.
        NodeAction::Drain => files::remove_file(&root.path(paths::CORDON_MARKER)).context(paths::CORDON_MARKER)?,
        NodeAction::Reboot => maintenance::stop_machine(root, "reboot")?,
        NodeAction::Shutdown => maintenance::stop_machine(root, "poweroff")?,
    }
    Ok(write_json(sink, &json!({"node": this_node.node.name, "action": action}))?)
}

/// The holder of the upgrade lease may stop its etcd at any moment, although that still answers.
fn check_control_plane_may_stop(root: &SystemRoot, this_node: &ThisNode) -> Result<(), MaintenanceError> {
    etcd::check_other_control_planes(root, this_node)
        .map_err(|error| refuse(error, "repair that control plane first, or add --force."))?;
    store::find_lease_holder(root, this_node).map_or(Ok(()), |holder| {
        let fix = "wait for that node after kubeboot upgrade pause, or add --force.";
        Err(refuse(format!("{holder} holds the cluster's upgrade lease"), fix))
    })
}

fn require_snapshot(root: &SystemRoot, name: &str) -> Result<(), MaintenanceError> {
    match snapshots::list_snapshots(root).iter().any(|snapshot| snapshot.name == name) {
        true => Ok(()),
        false => Err(refuse(format!("this machine has no snapshot {name}"), "take a name from: kubeboot etcd list")),
    }
}

fn restore_snapshot(
    root: &SystemRoot,
    this_node: &ThisNode,
    name: &str,
    discard_newer_data: bool,
    sink: &mut dyn AnswerSink,
) -> MaintenanceResult {
    let _lock = lock_maintenance(root)?;
    require_snapshot(root, name)?;
    // A step of a minor upgrade would wait for the lost quorum for ever, and no rollback ends it.
    let status = read_release_status(root)?;
    if !status.is_settled() && status.find_minor_upgrade().is_none_or(|minor| minor.requested.is_none()) {
        return Err(refuse(
            "an upgrade or a rollback has not ended",
            "wait for it, or end it: kubeboot rollback --wait",
        ));
    }
    let address = this_node.node.address;
    let urls = [vec![etcd::format_client_url(address)], etcd::list_other_client_urls(root, address)].concat();
    // Neither a certificate that can't be read nor an election is a lost quorum.
    etcd::EtcdClient::new(root, &urls[0])?;
    let find_quorum = || etcd::connect_to_healthy_member(root, &urls).map_err(|error| error.to_string());
    if let Ok((_, members)) =
        run_with_keepalives(sink, || wait::wait_until("a quorum", QUORUM_TIMEOUT, Duration::from_secs(2), find_quorum))
        && !(discard_newer_data && members.len() == 1)
    {
        let reason =
            format!("etcd has a healthy quorum (members: {}), whose newer data a restore would lose", members.len());
        let fix = match members.len() {
            1 => "to accept that, add --discard-newer-data.",
            _ => "replace a broken control plane instead (kubeboot node remove), or switch the others off.",
        };
        return Err(refuse(reason, fix));
    }
    sink.keep_alive()?;
    run_with_keepalives(sink, || snapshots::prepare_restore(root, &this_node.node, name))?;
    let release = requests::undo_finish(root, name)
        .and_then(|release| maintenance::stop_machine(root, "reboot").map(|()| release))
        .map_err(|error| fail(error, "etcd starts from the snapshot at the next boot.", "restart the machine."))?;
    Ok(write_json(sink, &json!({"restored": name, "release": release}))?)
}

fn send_backup(
    root: &SystemRoot,
    this_node: &ThisNode,
    admins: &[AdminKeyLine],
    others: &[String],
    sink: &mut dyn AnswerSink,
) -> MaintenanceResult {
    let recipients = list_recipients(admins, others);
    if recipients.is_empty() {
        let reason = "no known admin has a key of the type ssh-ed25519 or ssh-rsa";
        return Err(refuse(reason, "name a key that can open the backup with --recipient."));
    }
    let send = |part: &[u8]| sink.write_part(part).map_err(MaintenanceError::from);
    let versions = describe_versions(root, this_node)?;
    backup::stream_backup(root, this_node, &versions, &recipients, send).map(|()| Exit::Success.code())
}

/// Lists the admins for whom age can encrypt, and then `others`.
pub(super) fn list_recipients(admins: &[AdminKeyLine], others: &[String]) -> Vec<String> {
    let admins = admins.iter().filter(|key| RECIPIENT_KEY_TYPES.contains(&key.kind)).map(AdminKeyLine::text);
    admins.chain(others.iter().cloned()).collect()
}

pub(super) fn describe_versions(root: &SystemRoot, this_node: &ThisNode) -> Result<BackupVersions, HostError> {
    Ok(BackupVersions {
        release: this_node.release.effective_version().map_err(HostError::unexpected)?,
        // A machine whose release can't be read needs its backup all the more.
        components: requests::gather_facts(root, this_node, 0)
            .map(|it| it.running.manifest.components)
            .unwrap_or_default(),
    })
}

/// Limits how often a loop sends keepalives, each of which looks the admin up.
struct Keepalive(Instant);

impl Keepalive {
    fn start() -> Self {
        Keepalive(Instant::now())
    }

    fn send_if_due(&mut self, sink: &mut dyn AnswerSink) -> Result<(), AbortError> {
        if self.0.elapsed() < KEEPALIVE_INTERVAL {
            return Ok(());
        }
        self.0 = Instant::now();
        sink.keep_alive()
    }
}

/// Runs work that can't be interrupted, and meanwhile tells the client to keep waiting.
pub(super) fn run_with_keepalives<T: Send>(sink: &mut dyn AnswerSink, work: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| {
        let (running, ended) = mpsc::channel::<()>();
        let worker = scope.spawn(move || {
            let _running = running;
            work()
        });
        while ended.recv_timeout(KEEPALIVE_INTERVAL) == Err(RecvTimeoutError::Timeout) && sink.keep_alive().is_ok() {}
        worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}
