//! Restores etcd's snapshots, and sends backups.

use std::time::Duration;

use model::etcd::snapshots::BackupVersions;
use model::exit::Exit;
use protocol::admin::key_line::AdminKeyLine;
use protocol::admin::maintenance::RECIPIENT_KEY_TYPES;
use serde_json::json;

use crate::admin::server::error::{MaintenanceError, MaintenanceResult, fail, refuse};
use crate::admin::server::keepalive::run_with_keepalives;
use crate::admin::sink::{AnswerSink, write_json};
use crate::cluster::maintenance;
use crate::etcd::{self, backup, snapshots};
use crate::node::ThisNode;
use crate::release::staging::lock_maintenance;
use crate::sys::error::HostError;
use crate::sys::root::SystemRoot;
use crate::sys::wait;
use crate::upgrade::requests;
use crate::upgrade::supervisor_channel::read_release_status;

/// How long etcd must be without a quorum before a restore.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn require_snapshot(root: &SystemRoot, name: &str) -> Result<(), MaintenanceError> {
    match snapshots::list_snapshots(root).iter().any(|snapshot| snapshot.name == name) {
        true => Ok(()),
        false => Err(refuse(format!("this machine has no snapshot {name}"), "take a name from: kubeboot etcd list")),
    }
}

pub(super) fn restore_snapshot(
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
    let find_quorum = || etcd::connect_to_healthy_member(root, &urls);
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

pub(super) fn send_backup(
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
