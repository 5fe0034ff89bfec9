//! The requests by which a folder is adopted or deleted ([`model::volumes::orphans`]).

use std::time::Duration;

use base::api_objects::{CLAIMS_PATH, PersistentVolumeClaim, VOLUMES_PATH};
use common::sys::error::{Context, HostError};
use common::sys::wait;
use model::volumes::orphans::{Orphan, OrphanRefusal};
use serde_json::{Value, json};

use crate::api_client::{ApiClient, not_found_to_none};
use crate::cluster::volumes::{read_inventory, read_reported_folders};

/// Removing millions of files takes minutes.
const DELETION_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, thiserror::Error)]
pub enum OrphanError {
    /// Nothing was changed.
    #[error(transparent)]
    Refused(#[from] OrphanRefusal),
    #[error(transparent)]
    Failed(#[from] HostError),
}

/// Gives the folder to a claim, and makes that if it is missing. The claim is tied to the folder first, so that no
/// provisioner makes it an empty volume. An adoption that was interrupted can be repeated.
pub fn adopt_folder(
    api: &ApiClient,
    node: &str,
    folder: &str,
    (namespace, name): (&str, &str),
) -> Result<(), OrphanError> {
    let orphan = Orphan::find(&read_inventory(api)?, node, folder)?;
    orphan.check_earlier_claim(&format!("{namespace}/{name}"))?;
    let claims = format!("/api/v1/namespaces/{namespace}/persistentvolumeclaims");
    let path = format!("{claims}/{name}");
    let answer = match api.read_optional::<PersistentVolumeClaim>(&path).context("read the claim")? {
        Some(claim) => api.merge_patch(&path, &orphan.build_claim_patch(&claim)?),
        None => api.post(&claims, &orphan.build_claim(name)?),
    };
    let claim: PersistentVolumeClaim =
        serde_json::from_value(answer.context("write the claim")?).context("read the claim")?;
    Ok(create_volume(api, &orphan, &orphan.build_adopted_volume(&claim))?)
}

/// Has the node's provisioner delete the folder with its data.
pub fn request_deletion(api: &ApiClient, node: &str, folder: &str) -> Result<(), OrphanError> {
    let orphan = Orphan::find(&read_inventory(api)?, node, folder)?;
    let name_user =
        |claim: PersistentVolumeClaim| (claim.spec.volume_name == folder).then(|| claim.metadata.format_full_name());
    if let Some(claim) = api.find_item(CLAIMS_PATH, name_user)? {
        return Err(OrphanRefusal::StillClaimed(claim).into());
    }
    Ok(create_volume(api, &orphan, &orphan.build_released_volume())?)
}

/// A PersistentVolume can't change its node, so an earlier one is deleted. No provisioner is left to remove its finalizer.
/// Its claim is Lost for a moment, and Kubernetes then binds it to the new one.
fn create_volume(api: &ApiClient, orphan: &Orphan, volume: &Value) -> Result<(), HostError> {
    if let Some(earlier) = &orphan.replaces {
        let (path, patch) = (format!("{VOLUMES_PATH}/{}", earlier.name), json!({"metadata": {"finalizers": null}}));
        let deleted = api.delete(&path).and_then(|_| not_found_to_none(api.merge_patch(&path, &patch)));
        deleted.context(format!("delete the PersistentVolume on {}", earlier.node))?;
    }
    api.post(VOLUMES_PATH, volume).map(drop).context("create the PersistentVolume")
}

/// Waits until the node reports its folders without this one.
pub fn await_deletion(api: &ApiClient, node: &str, folder: &str) -> Result<(), HostError> {
    let probe = || -> Result<(), HostError> {
        match api.read_node(node)?.as_ref().and_then(read_reported_folders) {
            Some(folders) if folders.iter().all(|it| it.name != folder) => Ok(()),
            _ => Err(HostError::unexpected(format!("{node} still has {folder}"))),
        }
    };
    Ok(wait::wait_until("the folder to go", DELETION_TIMEOUT, POLL_INTERVAL, probe)?)
}
