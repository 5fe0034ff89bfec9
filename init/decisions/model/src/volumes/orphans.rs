//! Adopts or deletes a folder that has no PersistentVolume. Both give it one, so that Kubernetes and the node's
//! provisioner do the rest, and so that only one of two admins succeeds.

use base::api_objects::PersistentVolumeClaim;
use serde_json::{Value, json};

use crate::kubernetes::addons::storage::{
    CLASS, DISK_FOLDER, FOLDER, NODE_ANNOTATION, PROVISIONER, SELECTED_NODE, SELECTED_PROVISIONER,
};
use crate::volumes::{LocalVolume, VolumeFolder, VolumeInventory};

/// The smallest quota that the provisioner sets, in bytes.
const MIN_SIZE: u64 = 1 << 20;

/// Why a folder is neither adopted nor deleted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OrphanRefusal {
    #[error("{node} reports no folder {folder} that has been without a PersistentVolume for a minute")]
    NotOrphaned { node: String, folder: String },
    #[error("the volume of {0} has a folder of this name")]
    HasVolume(Box<LocalVolume>),
    #[error("the claim {claim} has the volume {volume}")]
    ClaimHasVolume { claim: String, volume: String },
    #[error("the claim {0} is being deleted, or asks for a block device")]
    UnfitClaim(String),
    #[error("the claim {0} names this folder as its volume, and a pod may use it")]
    StillClaimed(String),
    #[error("the folder {0} has lost its quota, so the size for a new claim is not known")]
    UnknownSize(String),
}

impl OrphanRefusal {
    pub fn suggest_fix(&self) -> &'static str {
        match self {
            Self::NotOrphaned { .. } => "take a folder in the state Orphaned from: kubeboot volume list",
            Self::HasVolume(_) => {
                "a folder with a PersistentVolume goes with its claim. One of the same name on another node stays until \
                 that PersistentVolume or its node is gone."
            }
            Self::ClaimHasVolume { .. } => {
                "name a new claim with --claim. Or stop the pods of this one and delete it, which destroys the data of \
                 its present volume."
            }
            Self::UnfitClaim(_) => "wait until it is gone, or name another with --claim.",
            Self::StillClaimed(_) => "adopt the folder for that claim, or delete the claim first.",
            Self::UnknownSize(_) => {
                "create the claim yourself, large enough for the folder's data and without a pod, and repeat this command."
            }
        }
    }
}

/// A folder that no PersistentVolume has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Orphan {
    pub node: String,
    pub folder: VolumeFolder,
    /// The PersistentVolume that the folder had on a node that is gone, before its disk was moved.
    pub replaces: Option<LocalVolume>,
}

impl Orphan {
    pub fn find(inventory: &VolumeInventory, node: &str, name: &str) -> Result<Self, OrphanRefusal> {
        let is_left_behind =
            |it: &LocalVolume| it.name == name && !it.node.is_empty() && !inventory.folders.contains_key(&it.node);
        let is_in_the_way = |it: &&LocalVolume| {
            !is_left_behind(it) && (it.name == name || (it.folder == name && [node, ""].contains(&&*it.node)))
        };
        let replaces = inventory.volumes.iter().find(|it| is_left_behind(it)).cloned();
        if let Some(volume) = inventory.volumes.iter().find(is_in_the_way) {
            return Err(OrphanRefusal::HasVolume(Box::new(volume.clone())));
        }
        let folders = inventory.folders.get(node).and_then(Option::as_deref).unwrap_or_default();
        match folders.iter().find(|folder| folder.name == name && folder.orphaned) {
            Some(folder) => Ok(Orphan { node: node.to_owned(), folder: folder.clone(), replaces }),
            None => Err(OrphanRefusal::NotOrphaned { node: node.to_owned(), folder: name.to_owned() }),
        }
    }

    /// A folder whose earlier PersistentVolume is still bound goes only to that claim, which `claim` is as `NAMESPACE/NAME`.
    pub fn check_earlier_claim(&self, claim: &str) -> Result<(), OrphanRefusal> {
        let bound = self.replaces.iter().filter(|it| it.phase == "Bound").find_map(|it| it.claim.clone());
        bound.filter(|it| it != claim).map_or(Ok(()), |it| Err(OrphanRefusal::StillClaimed(it)))
    }

    fn format_size(&self) -> String {
        format!("{}Ki", self.folder.size.unwrap_or_default().max(MIN_SIZE) >> 10)
    }

    /// With these annotations of its claim, the provisioner lets the volume grow.
    fn build_claim_annotations(&self) -> Value {
        json!({SELECTED_NODE: self.node, SELECTED_PROVISIONER: PROVISIONER})
    }

    /// Builds a new claim that takes no other volume. Its size becomes the folder's quota, so it must be known.
    pub fn build_claim(&self, name: &str) -> Result<Value, OrphanRefusal> {
        if self.folder.size.is_none() {
            return Err(OrphanRefusal::UnknownSize(self.folder.name.clone()));
        }
        Ok(json!({
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "metadata": {"name": name, "annotations": self.build_claim_annotations()},
            "spec": {
                "accessModes": ["ReadWriteOnce"],
                "resources": {"requests": {"storage": self.format_size()}},
                "storageClassName": CLASS,
                "volumeName": self.folder.name,
            },
        }))
    }

    /// Builds the merge patch after which an existing claim takes no other volume.
    pub fn build_claim_patch(&self, claim: &PersistentVolumeClaim) -> Result<Value, OrphanRefusal> {
        let (name, volume) = (claim.metadata.format_full_name(), &claim.spec.volume_name);
        if claim.metadata.deletion_timestamp.is_some() || claim.spec.volume_mode == "Block" {
            return Err(OrphanRefusal::UnfitClaim(name));
        }
        if !volume.is_empty() && *volume != self.folder.name {
            return Err(OrphanRefusal::ClaimHasVolume { claim: name, volume: volume.clone() });
        }
        let (version, annotations) = (&claim.metadata.resource_version, self.build_claim_annotations());
        let metadata = json!({"resourceVersion": version, "annotations": annotations});
        Ok(json!({"metadata": metadata, "spec": {"volumeName": self.folder.name}}))
    }

    /// Builds the PersistentVolume for this claim. It outlives the claim, so that a wrong adoption destroys nothing.
    pub fn build_adopted_volume(&self, claim: &PersistentVolumeClaim) -> Value {
        let PersistentVolumeClaim { metadata, spec } = claim;
        let reference = json!({"namespace": metadata.namespace, "name": metadata.name, "uid": metadata.uid});
        self.build_volume(&reference, &spec.storage_class_name, &spec.access_modes, "Retain")
    }

    /// Builds a PersistentVolume whose claim has never existed. Kubernetes releases it, and the provisioner deletes it
    /// with its folder.
    pub fn build_released_volume(&self) -> Value {
        let uid = "00000000-0000-0000-0000-000000000000";
        let reference = json!({"namespace": "kube-system", "name": "kubeboot-volume-delete", "uid": uid});
        self.build_volume(&reference, CLASS, &["ReadWriteOnce".to_owned()], "Delete")
    }

    fn build_volume(&self, claim: &Value, class: &str, access_modes: &[String], reclaim_policy: &str) -> Value {
        let (name, parent) = (&self.folder.name, if self.folder.on_disk { DISK_FOLDER } else { FOLDER });
        let host = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": [self.node]});
        let annotations = json!({NODE_ANNOTATION: self.node, "pv.kubernetes.io/provisioned-by": PROVISIONER});
        json!({
            "apiVersion": "v1",
            "kind": "PersistentVolume",
            "metadata": {"name": name, "annotations": annotations},
            "spec": {
                "accessModes": access_modes,
                "capacity": {"storage": self.format_size()},
                "claimRef": claim,
                "local": {"path": format!("{parent}/{name}/data")},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [host]}]}},
                "persistentVolumeReclaimPolicy": reclaim_policy,
                "storageClassName": class,
            },
        })
    }
}
