//! A machine's disks as lsblk(8) describes them, and what they hold.

use base::console_text::replace_control_characters;
use configuration::settings::install::{Condition, DiskRule, normalize};
use serde::Deserialize;

use crate::disk::volumes::Signatures;
use crate::disk::{EMPTY_LABEL, ESP_LABEL, VAR_LABEL, volumes};
use crate::facts::matches_glob;
use crate::install::payload::VOLUME_LABEL_PREFIX;

/// Memory, and the areas of an eMMC that are for firmware.
const IGNORED_NAMES: [&str; 4] = ["/zram", "/ram", "boot0", "boot1"];
const USER_DATA_LABELS: [&str; 2] = ["cidata", "config-2"];
/// The tag of the volume groups that a node activates.
const GROUP_TAG: &[u8] = b"\"kubeboot\"";
/// The description of a disk that `storage.disk` or `storage.container-disk` has named.
pub(super) const NODE_DATA: &str = "a node's volumes or containers";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct InstallDisk {
    /// Such as `/dev/sda`.
    pub path: String,
    /// Its other paths, below `/dev/disk`.
    pub links: Vec<String>,
    pub bytes: u64,
    pub model: String,
    pub serial: String,
    pub partitions: Vec<DiskPartition>,
    pub contents: DiskContents,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DiskPartition {
    pub path: String,
    pub number: u32,
    /// Its name in the GPT.
    pub label: String,
    pub uuid: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum DiskContents {
    /// No partition, and no signature that blkid knows.
    #[default]
    Empty,
    /// Another system's data, as a description.
    Foreign(String),
    /// kubeboot's partitions without a boot loader, which the installer writes last.
    Unfinished,
    /// `tags` are the values that `install.reinstall` has had, the latest first.
    Installed { tags: Vec<String> },
    /// What it holds is not known, because of this error. Only a person can have it written.
    Unreadable(String),
    /// Never written, for a reason that completes "it is …".
    Reserved(&'static str),
}

impl DiskPartition {
    /// Whether a reinstallation replaces it.
    pub fn is_of_os_image(&self) -> bool {
        [ESP_LABEL, EMPTY_LABEL].contains(&self.label.as_str())
            || ["kubeboot-root", "kubeboot-verity"].iter().any(|prefix| self.label.starts_with(prefix))
    }
}

impl InstallDisk {
    pub fn find_partition(&self, label: &str) -> Option<&DiskPartition> {
        self.partitions.iter().find(|partition| partition.label == label)
    }
}

#[derive(Deserialize)]
struct Listing {
    blockdevices: Vec<BlockDevice>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct BlockDevice {
    path: String,
    r#type: String,
    size: Option<u64>,
    ro: bool,
    model: Option<String>,
    serial: Option<String>,
    fstype: Option<String>,
    label: Option<String>,
    partn: Option<u32>,
    partlabel: Option<String>,
    partuuid: Option<String>,
    children: Vec<BlockDevice>,
}

/// Parses the output of `lsblk --json --bytes --tree`. The result has no links, and calls each of kubeboot's disks
/// unfinished: only its ESP tells more.
///
/// # Errors
/// The text has another form.
pub fn parse_block_devices(json: &str) -> Result<Vec<InstallDisk>, serde_json::Error> {
    let is_disk = |device: &&BlockDevice| {
        device.r#type == "disk" && device.size > Some(0) && !IGNORED_NAMES.iter().any(|name| device.path.contains(name))
    };
    Ok(serde_json::from_str::<Listing>(json)?.blockdevices.iter().filter(is_disk).map(convert_disk).collect())
}

fn convert_disk(device: &BlockDevice) -> InstallDisk {
    let text = |text: &Option<String>| text.as_deref().unwrap_or_default().trim().to_owned();
    let convert_partition = |child: &BlockDevice| {
        let (label, uuid) = (text(&child.partlabel), text(&child.partuuid));
        Some(DiskPartition { path: child.path.clone(), number: child.partn?, label, uuid })
    };
    InstallDisk {
        path: device.path.clone(),
        links: Vec::new(),
        bytes: device.size.unwrap_or_default(),
        model: text(&device.model),
        serial: text(&device.serial),
        partitions: device.children.iter().filter_map(convert_partition).collect(),
        contents: judge_contents(device),
    }
}

fn judge_contents(device: &BlockDevice) -> DiskContents {
    let all = || device.children.iter().chain([device]);
    let mut labels = all().filter_map(|it| it.label.as_deref());
    let is_kubeboot = |label: &str| label == VAR_LABEL || label.starts_with("kubeboot-root");
    // The label of an array's member begins with its home host.
    let is_node_data =
        |label: &str| [volumes::LABEL, volumes::CONTAINER_LABEL].contains(&label) || label.starts_with("kubeboot:");
    let mut kinds: Vec<&str> = all().filter_map(|it| it.fstype.as_deref()).collect();
    kinds.sort_unstable();
    kinds.dedup();
    match (device.children.len(), kinds.join(", ")) {
        _ if labels.clone().any(|label| label.starts_with(VOLUME_LABEL_PREFIX)) => {
            DiskContents::Reserved("an installer")
        }
        _ if device.ro => DiskContents::Reserved("read-only"),
        _ if all().filter_map(|it| it.partlabel.as_deref()).any(is_kubeboot) => DiskContents::Unfinished,
        _ if labels.clone().any(is_node_data) => DiskContents::Foreign(NODE_DATA.to_owned()),
        // MAAS and Ironic leave such a partition beside the system that they have installed.
        (0 | 1, _) if labels.any(|label| USER_DATA_LABELS.contains(&label.to_lowercase().as_str())) => {
            DiskContents::Reserved("a user-data volume")
        }
        (0, kinds) if kinds.is_empty() => DiskContents::Empty,
        (0, kinds) => DiskContents::Foreign(kinds),
        (count, kinds) => {
            let partitions = format!("{count} partition{}", if count == 1 { "" } else { "s" });
            DiskContents::Foreign(if kinds.is_empty() { partitions } else { format!("{partitions} with {kinds}") })
        }
    }
}

/// Corrects udev's view that a disk is empty or another system's. udev also knows of no data and no label if it could
/// not read, or has found two signatures. `partitions` is the output of `partx --show --noheadings`.
pub fn judge_probe(listed: &DiskContents, probe: Signatures<'_>, partitions: &str) -> DiskContents {
    let (kind, ext4_label) = (probe.find_field("TYPE"), probe.find_ext4_label());
    // LVM keeps a group's tags as text at the start of each member.
    let is_own_group = kind == Some("LVM2_member") && probe.start.windows(GROUP_TAG.len()).any(|it| it == GROUP_TAG);
    let mut labels = probe.find_field("LABEL").into_iter().chain(ext4_label.as_deref());
    let is_node_data = is_own_group || labels.any(|label| [volumes::LABEL, volumes::CONTAINER_LABEL].contains(&label));
    match (listed, kind, probe.find_field("PTTYPE")) {
        _ if is_node_data => DiskContents::Foreign(NODE_DATA.to_owned()),
        _ if partitions.split_whitespace().any(|word| word == VAR_LABEL) => {
            DiskContents::Unreadable("its table has a node's /var, which Linux has not recognized".to_owned())
        }
        (DiskContents::Foreign(_), ..) => listed.clone(),
        // blkid(8): several signatures.
        _ if probe.exit == Some(8) => DiskContents::Foreign("signatures that blkid can't tell apart".to_owned()),
        _ if probe.has_failed() => DiskContents::Unreadable(format!("blkid has failed: {}", probe.errors.trim())),
        (_, Some(kind), _) => DiskContents::Foreign(kind.to_owned()),
        // Linux shows no partitions of a damaged table, or of a kind that it lacks.
        (_, _, Some(kind)) if !partitions.trim().is_empty() => DiskContents::Foreign(format!("a {kind} table")),
        (_, _, None) if ext4_label.is_some() => DiskContents::Foreign("a damaged ext4".to_owned()),
        _ => DiskContents::Empty,
    }
}

/// Renders the disks with the numbers by which a person chooses one.
pub fn render_disk_table(disks: &[InstallDisk]) -> String {
    let render_row = |(index, disk): (usize, &InstallDisk)| {
        let contents = match &disk.contents {
            DiskContents::Empty => "empty",
            DiskContents::Foreign(found) => found,
            DiskContents::Unfinished => "kubeboot, without a boot loader",
            DiskContents::Installed { .. } => "kubeboot",
            DiskContents::Unreadable(_) => "can't be read",
            DiskContents::Reserved(reason) => reason,
        };
        let size = format!("{:.1} GB", disk.bytes as f64 / 1e9);
        let InstallDisk { path, model, serial, .. } = disk;
        let row = format!("{:>3}  {path:<13} {size:>10}  model:{model}  serial:{serial}  ({contents})", index + 1);
        replace_control_characters(&row) + "\n"
    };
    match disks {
        [] => "  Linux sees no disk.\n".to_owned(),
        disks => disks.iter().enumerate().map(render_row).collect(),
    }
}

impl InstallDisk {
    pub fn fits(&self, rule: &DiskRule) -> bool {
        let matches = |pattern: &str, text: &str| !text.is_empty() && matches_glob(pattern.as_bytes(), text.as_bytes());
        rule.0.iter().all(|condition| match condition {
            Condition::Any => true,
            Condition::Path(pattern) => self.links.iter().chain([&self.path]).any(|path| matches(pattern, path)),
            Condition::Serial(pattern) => matches(pattern, &normalize(&self.serial)),
            Condition::Model(pattern) => matches(pattern, &normalize(&self.model)),
            Condition::Size(range) => range.contains(&self.bytes),
        })
    }
}
