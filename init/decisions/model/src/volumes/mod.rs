//! The inventory of local volumes: the folders on a node, the PersistentVolumes of the cluster, and where they differ.
//!
//! A node lists its folders without an API server. Its agent reports them in an annotation of its Node, so that a
//! control plane can compare all nodes with two lists. The provisioner makes and deletes the folders
//! (`image/components/addons/volumes.go`).

pub mod grants;
pub mod orphans;
pub mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use base::api_objects::{Node, PersistentVolume};
use base::certificates::UnixSeconds;
use base::console_text::limit_text;
use base::release::timestamp::Timestamp;
use serde::{Deserialize, Serialize};

use crate::kubernetes::addons::storage::{DISK_FOLDER, FOLDER};
use crate::preflight::format_size;

/// The annotation of a Node with its folders.
pub const REPORT_ANNOTATION: &str = "kubeboot.local/volumes";
/// Half of what all annotations of an object may have together.
const MAX_REPORT_LENGTH: usize = 128 << 10;
/// The provisioner's [`ClaimRecords`], beside the folders that they describe.
pub const RECORDS_FILE: &str = "claims.json";
/// How long a node may take to report the folder of a new PersistentVolume, in seconds.
const REPORT_DELAY: UnixSeconds = 300;

/// What the provisioner knows about each folder, by its name (`image/components/addons/claim_records.go`).
pub type ClaimRecords = BTreeMap<String, ClaimRecord>;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClaimRecord {
    pub claim: Option<String>,
    pub orphaned: bool,
}

/// The folder of one volume on a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub struct VolumeFolder {
    /// `pvc-` and the UID of its first claim. Its PersistentVolume has the same name.
    pub name: String,
    /// Whether it is on `storage.disk`, which a reset leaves, and not on `/var`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub on_disk: bool,
    /// Its quota in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub size: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub used: Option<u64>,
    /// `NAMESPACE/NAME` of the last claim that the provisioner has seen with it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub claim: Option<String>,
    /// Whether the provisioner finds neither a PersistentVolume nor a claim that waits for one.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub orphaned: bool,
}

/// Whether the provisioner could have made a folder with this name. Such a name is safe in a path and in a command.
pub fn is_folder_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    name.starts_with("pvc-") && !name.ends_with('-') && name.len() <= 63 && name.bytes().all(is_allowed)
}

/// `shop/db (pvc-…, 10 GiB, 2 GiB used)`
impl fmt::Display for VolumeFolder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let size = self.size.map_or_else(|| "size unknown".to_owned(), format_size);
        let used = self.used.map(|used| format!(", {} used", format_size(used))).unwrap_or_default();
        let claim = self.claim.as_deref().unwrap_or("an unknown claim");
        f.write_str(&limit_text(&format!("{claim} ({}, {size}{used})", self.name)))
    }
}

/// Formats the value of [`REPORT_ANNOTATION`], or none if the node has too many folders for it. A folder in use has
/// neither its claim, which its PersistentVolume names, nor its used bytes, which change all the time.
pub fn format_report(folders: &[VolumeFolder]) -> Option<String> {
    let shorten = |folder: &VolumeFolder| match folder.orphaned {
        true => folder.clone(),
        false => VolumeFolder { used: None, claim: None, ..folder.clone() },
    };
    let text = serde_json::to_string(&folders.iter().map(shorten).collect::<Vec<_>>());
    text.ok().filter(|text| text.len() <= MAX_REPORT_LENGTH)
}

/// Reads the folders that a node has reported. A worker may lie about its own.
pub fn parse_report(node: &Node) -> Option<Vec<VolumeFolder>> {
    let mut folders: Vec<VolumeFolder> =
        serde_json::from_str(node.metadata.annotations.get(REPORT_ANNOTATION)?).ok()?;
    folders.retain(|folder| is_folder_name(&folder.name));
    Some(folders)
}

/// A PersistentVolume whose data is in a [`VolumeFolder`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub struct LocalVolume {
    pub name: String,
    /// The name of its folder. It differs from `name` only if an admin has written the object. Empty for a volume of
    /// another provisioner.
    pub folder: String,
    pub on_disk: bool,
    /// Empty if an admin has written the object for no single node.
    pub node: String,
    /// `NAMESPACE/NAME`
    pub claim: Option<String>,
    /// As Kubernetes has it, such as `10Gi`.
    pub size: String,
    /// `Bound`, `Released` and so on, or `Terminating`.
    pub phase: String,
    pub created: UnixSeconds,
}

impl LocalVolume {
    /// Returns none for a volume of another kind.
    pub fn from_object(volume: &PersistentVolume) -> Option<Self> {
        let spec = &volume.spec;
        let path = &spec.local.as_ref().or(spec.host_path.as_ref())?.path;
        let find_below = |parent: &str| path.strip_prefix(parent)?.strip_prefix('/')?.split('/').next();
        let on_disk = find_below(DISK_FOLDER);
        let folder = on_disk.or_else(|| find_below(FOLDER)).filter(|name| is_folder_name(name))?;
        let mut requirements =
            spec.node_affinity.required.node_selector_terms.iter().flat_map(|term| &term.match_expressions);
        let host = requirements.find(|it| it.key == "kubernetes.io/hostname" && it.operator == "In");
        let node = host.filter(|it| it.values.len() == 1).map(|it| it.values.concat()).unwrap_or_default();
        Some(LocalVolume {
            folder: folder.to_owned(),
            on_disk: on_disk.is_some(),
            ..Self::without_folder(volume, node)
        })
    }

    /// Returns a volume of any kind if it was claimed and only this node can use it. Drivers name the node under keys of their own.
    pub fn find_on_node(volume: &PersistentVolume, node: &str) -> Option<Self> {
        let terms = &volume.spec.node_affinity.required.node_selector_terms;
        let mut requirements = terms.iter().map(|term| term.match_expressions.iter());
        let is_tied = volume.spec.claim_ref.is_some()
            && !terms.is_empty()
            && requirements.all(|mut it| it.any(|it| it.operator == "In" && it.values == [node]));
        let own = Self::from_object(volume).filter(|it| it.node == node);
        own.or_else(|| is_tied.then(|| Self::without_folder(volume, node.to_owned())))
    }

    fn without_folder(PersistentVolume { metadata, spec, status }: &PersistentVolume, node: String) -> Self {
        LocalVolume {
            name: metadata.name.clone(),
            folder: String::new(),
            on_disk: false,
            node,
            claim: spec.claim_ref.as_ref().map(|claim| format!("{}/{}", claim.namespace, claim.name)),
            size: spec.capacity.storage.clone(),
            phase: if metadata.deletion_timestamp.is_some() { "Terminating".to_owned() } else { status.phase.clone() },
            created: metadata.creation_timestamp.parse::<Timestamp>().map_or(0, Timestamp::unix),
        }
    }
}

/// `shop/db (pvc-…, 10Gi)`
impl fmt::Display for LocalVolume {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let claim = self.claim.as_deref().unwrap_or("no claim");
        f.write_str(&limit_text(&format!("{claim} ({}, {})", self.name, self.size)))
    }
}

/// All local volumes of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VolumeInventory {
    /// An entry for each Node, with none if it does not report its folders.
    pub folders: BTreeMap<String, Option<Vec<VolumeFolder>>>,
    pub volumes: Vec<LocalVolume>,
}

/// A difference between the folders and the PersistentVolumes that does not pass by itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VolumeMismatch {
    /// A folder without a PersistentVolume. It takes room, and no pod can use its data.
    OrphanedFolder { node: String, folder: VolumeFolder },
    /// A bound PersistentVolume whose node lacks the folder. Its pod can't start.
    MissingFolder(LocalVolume),
    /// A bound PersistentVolume whose Node does not exist.
    MissingNode(LocalVolume),
}

impl VolumeInventory {
    /// Compares the folders with the PersistentVolumes. A volume that is being made or deleted is no mismatch.
    pub fn find_mismatches(&self, now: UnixSeconds) -> Vec<VolumeMismatch> {
        let in_use: BTreeSet<(&str, &str)> =
            self.volumes.iter().map(|volume| (volume.node.as_str(), volume.folder.as_str())).collect();
        let mut mismatches = Vec::new();
        for (node, folders) in &self.folders {
            for folder in folders.iter().flatten().filter(|folder| folder.orphaned) {
                let name = folder.name.as_str();
                if !in_use.contains(&(node.as_str(), name)) && !in_use.contains(&("", name)) {
                    mismatches.push(VolumeMismatch::OrphanedFolder { node: node.clone(), folder: folder.clone() });
                }
            }
        }
        for volume in self.volumes.iter().filter(|volume| volume.phase == "Bound" && !volume.node.is_empty()) {
            let is_its_folder =
                |folder: &VolumeFolder| folder.name == volume.folder && folder.on_disk == volume.on_disk;
            let is_settled = volume.created.saturating_add(REPORT_DELAY) <= now;
            match self.folders.get(&volume.node) {
                None => mismatches.push(VolumeMismatch::MissingNode(volume.clone())),
                Some(Some(folders)) if is_settled && !folders.iter().any(is_its_folder) => {
                    mismatches.push(VolumeMismatch::MissingFolder(volume.clone()));
                }
                Some(_) => {}
            }
        }
        mismatches
    }
}

impl VolumeMismatch {
    pub fn node(&self) -> &str {
        match self {
            Self::OrphanedFolder { node, .. } => node,
            Self::MissingFolder(volume) | Self::MissingNode(volume) => &volume.node,
        }
    }

    /// Returns a sentence without its full stop. It names whatever its commands destroy.
    pub fn suggest_fix(&self) -> String {
        let give_up = |volume: &LocalVolume| {
            let claim = volume.claim.as_deref().and_then(|claim| claim.split_once('/'));
            let (namespace, name) = claim.unwrap_or(("NAMESPACE", "CLAIM"));
            let (namespace, name) = (limit_text(namespace), limit_text(name));
            format!("to give its data up and start empty: kubectl delete pvc --namespace {namespace} {name}")
        };
        // The values are limited one by one, because a command that is cut could name another claim.
        match self {
            Self::OrphanedFolder { folder, .. } => format!(
                "use its data again with: kubeboot volume adopt {0} --claim {1}; or destroy it with: kubeboot volume \
                 delete {0}",
                limit_text(&folder.name),
                limit_text(folder.claim.as_deref().unwrap_or("NAMESPACE/NAME"))
            ),
            Self::MissingFolder(volume) if volume.on_disk => {
                format!(
                    "let the node's setting storage.disk name the disk that has it, and restart the machine; or, {}",
                    give_up(volume)
                )
            }
            Self::MissingFolder(volume) => give_up(volume),
            Self::MissingNode(volume) => format!(
                "if only the Node was deleted, a boot registers it again: kubeboot node reboot {0} --without-drain. If \
                 the node was removed: kubeboot --node ADDRESS reset --keep-volumes --reboot, for a worker then \
                 kubeboot node free-name {0}, and let it join with a token. If its storage.disk is in another node \
                 now: kubeboot volume adopt {2} --claim {3}. Only if its data is lost, {1}",
                limit_text(&volume.node),
                give_up(volume),
                limit_text(&volume.folder),
                limit_text(volume.claim.as_deref().unwrap_or("NAMESPACE/NAME"))
            ),
        }
    }
}

impl fmt::Display for VolumeMismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let node = limit_text(self.node());
        match self {
            Self::OrphanedFolder { folder, .. } => {
                write!(f, "the folder of {folder} on {node} has no PersistentVolume")
            }
            Self::MissingFolder(volume) => write!(f, "the volume of {volume} has no folder on {node}"),
            Self::MissingNode(volume) => write!(f, "the volume of {volume} is on {node}, which is no node"),
        }
    }
}

#[cfg(test)]
mod tests;
