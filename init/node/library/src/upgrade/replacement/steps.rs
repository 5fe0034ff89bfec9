//! Begins the step that this node's lease names, and does what follows from a stage once the node has reached it.

use std::sync::Arc;

use base::certificates::CertificateAuthority;
use base::certificates::shared_keys::SharedKey;
use common::sys::clock;
use common::sys::error::HostError;
use common::sys::root::SystemRoot;
use coordination::rollout::replacement::KeyRollout;
use coordination::rollout::replacement::catch_up::KeyStep;
use coordination::rollout::report::StepProgress;
use coordination::rollout::settings::record::{Attempt, ChangeKind, ChangeRequest};
use coordination::rollout::{UpgradeLease, UpgradeState};
use model::key_ring::{KeyPosition, KeyStage};
use serde_json::json;

use crate::api_client::{ApiClient, RenewableApiClient, not_found_to_none};
use crate::enrolment::issue::read_public_file;
use crate::enrolment::store::EnrolmentStore;
use crate::release::slot_table;
use crate::state::{ThisNode, key_ring, revision};
use crate::upgrade::replacement::records;
use crate::upgrade::replacement::secrets::rewrite_secrets;
use crate::upgrade::settings::requests;
use crate::upgrade::supervisor_channel::read_release_status;

/// Where extension API servers and the scheduler look up whose client certificates they accept.
const EXTENSION_AUTHENTICATION_PATH: &str =
    "/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication";

/// Returns how far the step of this lease is, or none if the node has yet to begin it. A step that a power cut has
/// interrupted begins again, because the boot has completed its files.
pub fn judge_step(root: &SystemRoot, lease: &UpgradeLease) -> Result<Option<StepProgress>, HostError> {
    if revision::read_request(root).is_some() {
        return requests::judge_step(root, lease);
    }
    Ok(revision::read_record(root)?.attempt.filter(|it| it.lease == Some(lease.number)).and_then(|it| it.outcome))
}

pub fn begin_step(
    root: &SystemRoot,
    this_node: &ThisNode,
    api: &ApiClient,
    rollout: &KeyRollout,
    lease: &UpgradeLease,
) -> Result<(), HostError> {
    let overlay = revision::read_record(root)?.overlay;
    let outcome = match rollout.choose_step(&this_node.node.name, lease, key_ring::read_applied_position(root)) {
        KeyStep::Report(outcome) => outcome,
        KeyStep::RewriteSecrets => rewrite_secrets(root, this_node, api).map(|()| StepProgress::Done)?,
        KeyStep::Change(replacement, stage) => {
            let kind = ChangeKind::Keys { replacement, stage, sources: lease.sources.clone() };
            let request = ChangeRequest { kind, overlay, options: rollout.options, activity: None };
            return requests::request_change(root, Some(lease.number), &request);
        }
    };
    let attempt = Attempt { lease: Some(lease.number), digest: overlay.digest, outcome: Some(outcome) };
    revision::update_record(root, |record| record.attempt = Some(attempt))
}

/// Does what follows from the stage with which the node runs. It can be repeated.
pub fn settle_stage(
    root: &SystemRoot,
    this_node: &ThisNode,
    api: &Arc<ApiClient>,
    state: &UpgradeState,
    applied: KeyPosition,
) -> Result<(), HostError> {
    let find_rollout = |digest| state.keys.as_ref().filter(|it| Some(it.replacement.digest) == digest);
    if let Some(digest) = key_ring::read_ring(root)?.position().digest.filter(|_| this_node.is_control_plane()) {
        settle_control_plane(root, this_node, api, find_rollout(Some(digest)), applied)?;
    }
    let lowest = find_rollout(applied.digest).and_then(|it| it.lowest_release);
    let Some(lowest) = lowest.filter(|_| applied.stage == KeyStage::Drop) else { return Ok(()) };
    // A machine that has joined with an older release must keep a release to run, also after a failed upgrade.
    let status = read_release_status(root)?;
    if status.is_settled()
        && status.active.effective_version().is_ok_and(|own| own >= lowest)
        && status.table.find_lasting_minimum() < Some(lowest)
    {
        slot_table::update_slots(root, |slots| {
            slots.raise_lasting_minimum(lowest);
            Ok(())
        })?;
    }
    Ok(())
}

fn settle_control_plane(
    root: &SystemRoot,
    this_node: &ThisNode,
    api: &Arc<ApiClient>,
    rollout: Option<&KeyRollout>,
    applied: KeyPosition,
) -> Result<(), HostError> {
    let (ring, store) =
        (key_ring::read_ring(root)?, EnrolmentStore::new(Arc::new(RenewableApiClient::new(api.clone()))));
    records::repair_records(root, this_node, &store)?;
    let has_left_keys = match ring.stage {
        KeyStage::Old => rollout.is_some_and(|it| it.is_undoing && it.is_reached_by(applied)),
        KeyStage::Drop => ring.position() == applied,
        KeyStage::Trust | KeyStage::Use => false,
    };
    if has_left_keys || ring.local.has_restored_data {
        withdraw_authorities(root, api)?;
    }
    if has_left_keys && ring.is_open() {
        key_ring::update_ring(root, |ring| {
            ring.retire(clock::unix_seconds());
            Ok(())
        })?;
    }
    if ring.local.has_restored_data {
        if ring.has_retired_encryption_keys() {
            rewrite_secrets(root, this_node, api)?;
        }
        key_ring::update_ring(root, |ring| Ok(std::mem::take(&mut ring.local.has_restored_data)))?;
    } else if (ring.replaced_at.contains_key(&SharedKey::Identity)
        || (ring.stage == KeyStage::Drop && ring.find_new_identity().is_some()))
        && rollout.is_some_and(KeyRollout::has_ended)
    {
        records::remember_node_keys(root, &store)?;
    }
    Ok(())
}

/// The API servers only ever add to this ConfigMap. One that still trusts another authority adds it again, so the last
/// control plane's change stays.
fn withdraw_authorities(root: &SystemRoot, api: &ApiClient) -> Result<(), HostError> {
    let read = |authority: CertificateAuthority| read_public_file(root, authority.certificate_path());
    let data = json!({
        "client-ca-file": read(CertificateAuthority::Cluster)?,
        "requestheader-client-ca-file": read(CertificateAuthority::FrontProxy)?,
    });
    Ok(not_found_to_none(api.merge_patch(EXTENSION_AUTHENTICATION_PATH, &json!({"data": data}))).map(drop)?)
}
