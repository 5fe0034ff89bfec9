//! Restores etcd's snapshots, and sends backups.

use base::exit::{CommandError, Exit};
use common::answer_sink::{AnswerSink, write_json};
use common::sys::error::HostError;
use common::sys::root::SystemRoot;
use model::etcd::recovery::Quorum;
use model::etcd::snapshots::BackupVersions;
use node::cluster::maintenance;
use node::etcd::{backup, recovery, snapshots};
use node::release::staging::lock_maintenance;
use node::state::known_records::read_known_records;
use node::state::{ThisNode, key_ring};
use node::upgrade::requests;
use protocol::admin::key_line::{AdminKeyLine, collect_settings_keys};
use protocol::admin::known_records::RestoreEffects;
use protocol::admin::maintenance::{RECIPIENT_KEY_TYPES, UNDO_REVOCATIONS_FLAG};
use serde_json::json;

use crate::admin::error::{MaintenanceError, MaintenanceResult, fail, refuse};
use crate::admin::etcd_recovery::{await_quorums, require_harmless_reboot};
use crate::admin::keepalive::run_with_keepalives;
use crate::admin::service::Caller;
use model::etcd::snapshots::Snapshot;

pub(super) fn require_snapshot(root: &SystemRoot, name: &str) -> Result<Snapshot, MaintenanceError> {
    let found = snapshots::list_snapshots(root).into_iter().find(|snapshot| snapshot.name == name);
    found.ok_or_else(|| refuse(format!("this machine has no snapshot {name}"), "take a name from: kubeboot etcd list"))
}

/// What the admin has accepted about a restore.
pub(super) struct Consents {
    pub discard_newer_data: bool,
    pub undo_revocations: bool,
    pub keep_release: bool,
}

pub(super) fn restore_snapshot(
    root: &SystemRoot,
    this_node: &ThisNode,
    caller: &Caller,
    name: &str,
    Consents { discard_newer_data, undo_revocations, keep_release }: Consents,
    sink: &mut dyn AnswerSink,
) -> MaintenanceResult {
    let _lock = lock_maintenance(root)?;
    let snapshot = require_snapshot(root, name)?;
    require_harmless_reboot(root)?;
    if !keep_release
        && name.starts_with("finish-")
        && let Some(lost) = requests::find_lost_release(root, name)?
    {
        let reason = format!("the machine no longer has {lost}, so it would stay on {}", this_node.release.version);
        let fix = "if the machine has taken an OS image since, first run kubeboot rollback --wait on it. To restore only \
                   the data, add --keep-release.";
        return Err(refuse(reason, fix));
    }
    let (others, quorums) = run_with_keepalives(sink, || await_quorums(root, this_node))?;
    let is_alone = |quorum: &Quorum| quorum.address == this_node.node.address && quorum.members.len() == 1;
    if let Some(quorum) = quorums.iter().find(|quorum| !(discard_newer_data && is_alone(quorum))) {
        let members = &quorum.members;
        let reason =
            format!("etcd has a healthy quorum (members: {}), whose newer data a restore would lose", members.len());
        let fix = match is_alone(quorum) {
            true => "to accept that, add --discard-newer-data.",
            false => "let a broken control plane rejoin instead (kubeboot etcd rejoin), or switch the others off.",
        };
        return Err(refuse(reason, fix));
    }
    let own_admins = collect_settings_keys(&this_node.settings);
    let own_admins = Vec::from_iter(own_admins.iter().filter_map(|line| Some(AdminKeyLine::parse(line).ok()?.key)));
    let RestoreEffects { notes, next } =
        read_known_records(root).plan_restore(snapshot.time, caller.ssh_key.as_deref(), &own_admins);
    if !undo_revocations {
        check_nothing_is_undone(root, &snapshot, &notes)?;
    }
    sink.keep_alive()?;
    recovery::record_former_members(root, &others)?;
    run_with_keepalives(sink, || snapshots::prepare_restore(root, &this_node.node, name, &next))?;
    let release = requests::undo_finish(root, name)
        .and_then(|release| maintenance::stop_machine(root, "reboot").map(|()| release))
        .map_err(|error| fail(error, "etcd starts from the snapshot at the next boot.", "restart the machine."))?;
    Ok(write_json(sink, &json!({"restored": name, "release": release, "others": others, "notes": notes}))?)
}

/// Refuses a restore that would give back what was taken away since the snapshot. `notes` alone refuse nothing.
fn check_nothing_is_undone(root: &SystemRoot, snapshot: &Snapshot, notes: &[String]) -> Result<(), MaintenanceError> {
    let revoked = snapshots::list_later_revocations(root, snapshot).into_iter();
    let mut undone: Vec<String> = revoked.map(|it| format!("it undoes the revocation of {}", it.holder)).collect();
    undone.sort();
    undone.dedup();
    let replaced = key_ring::read_ring(root)?.replaced_at.into_iter().filter(|(_, time)| *time > snapshot.time);
    let keys = replaced.map(|(key, _)| key.name()).collect::<Vec<_>>().join(", ");
    undone.extend((!keys.is_empty()).then(|| {
        format!(
            "it is from before the replacement of {keys}. The machine keeps the new keys, but the admins, nodes, join \
             tokens and Secrets of that time return"
        )
    }));
    if undone.is_empty() {
        return Ok(());
    }
    let fix = format!("to accept that, add {UNDO_REVOCATIONS_FLAG}, and take those away again afterwards.");
    let mut error = CommandError::new(Exit::Rejected, "", "", &fix);
    error.report.reasons = [undone.as_slice(), notes].concat();
    Err(MaintenanceError::Explained(error))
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
