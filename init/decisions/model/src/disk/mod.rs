//! Finds the partition for `/var`: the one labelled `kubeboot-var` on the disk that the machine booted from, even if
//! other disks use the same label. If no such partition is usable, [`VarError`] explains why.

pub mod encryption;
pub mod ext4;
mod fsck;
pub mod gpt;
mod var_error;
pub mod volumes;

pub use fsck::{FORGET_ORPHANS, FsckOutcome, choose_fsck_flags, evaluate_fsck};
pub use var_error::VarError;

/// The GPT label of the partition for `/var`. `units/repart.d/30-var.conf` creates it at the first boot.
pub const VAR_LABEL: &str = "kubeboot-var";
/// The GPT label of the empty partitions reserved for the next image.
pub const EMPTY_LABEL: &str = "_empty";
/// The GPT label of the EFI system partition.
pub const ESP_LABEL: &str = "esp";

const MIB: u64 = 1 << 20;
/// The minimum size of the partition for `/var`, in bytes (`units/repart.d/30-var.conf`).
const MIN_VAR_BYTES: u64 = 4096 * MIB;
/// The space reserved for the next image, in bytes: a root and its hash tree (`units/repart.d/20-root-b.conf`,
/// `21-verity-b.conf`).
const NEXT_IMAGE_BYTES: u64 = (1024 + 16) * MIB;
/// The space left free behind `/var` for an encryption header, in bytes (`units/repart.d/30-var.conf`).
const LUKS_HEADER_BYTES: u64 = 32 * MIB;
/// The most space that alignment and the backup partition table at the end of the disk can take, in bytes.
const PARTITIONING_OVERHEAD_BYTES: u64 = MIB;
/// The smallest disk on which a node starts, in bytes. The ESP ends at 513 MiB.
pub const MIN_DISK_BYTES: u64 =
    513 * MIB + 2 * NEXT_IMAGE_BYTES + MIN_VAR_BYTES + LUKS_HEADER_BYTES + PARTITIONING_OVERHEAD_BYTES;

/// A disk with its partitions, as the kernel sees them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Disk {
    /// The disk's name below `/dev`, such as `vda`.
    pub device: String,
    /// The disk's size in bytes.
    pub bytes: u64,
    /// The disk's partitions, in any order.
    pub partitions: Vec<Partition>,
}

/// A partition of a disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Partition {
    /// The partition's name below `/dev`, such as `vda6`.
    pub device: String,
    /// The partition's GPT label; empty if it has none.
    pub label: String,
    /// The partition's position on the disk, in bytes.
    pub start: u64,
    /// The partition's size in bytes.
    pub bytes: u64,
}

impl Disk {
    /// Returns the free space behind the last partition, in bytes.
    fn free_bytes_at_end(&self) -> u64 {
        let ends = self.partitions.iter().map(|partition| partition.start.saturating_add(partition.bytes));
        self.bytes.saturating_sub(ends.max().unwrap_or_default())
    }

    /// Whether partitions for the next image already exist.
    fn has_next_image_partitions(&self) -> bool {
        self.partitions.iter().any(|partition| partition.label == EMPTY_LABEL)
    }
}

/// Finds the partition for `/var`. `disks` are those that carry the root and its hash tree.
///
/// # Errors
/// There is no such partition, or more than one.
pub fn find_var_partition(disks: &[Disk]) -> Result<&Partition, VarError> {
    let [disk] = disks else {
        return Err(VarError::SeveralDisks(disks.iter().map(|disk| disk.device.clone()).collect()));
    };
    let candidates: Vec<&Partition> = disk.partitions.iter().filter(|partition| partition.label == VAR_LABEL).collect();
    match candidates.as_slice() {
        [partition] => Ok(partition),
        [] => Err(explain_missing_partition(disk)),
        several => {
            let mut partitions: Vec<String> = several.iter().map(|partition| partition.device.clone()).collect();
            partitions.sort();
            Err(VarError::SeveralPartitions { disk: disk.device.clone(), partitions })
        }
    }
}

/// Explains why the disk has no partition for `/var` although systemd-repart ran.
fn explain_missing_partition(disk: &Disk) -> VarError {
    let next_image_bytes = if disk.has_next_image_partitions() { 0 } else { NEXT_IMAGE_BYTES };
    let free_bytes = disk.free_bytes_at_end();
    let needed_bytes = next_image_bytes + MIN_VAR_BYTES + LUKS_HEADER_BYTES + PARTITIONING_OVERHEAD_BYTES;
    if free_bytes >= needed_bytes {
        return VarError::NotCreated { disk: disk.device.clone(), repart_error: None };
    }
    VarError::DiskTooSmall {
        disk: disk.device.clone(),
        disk_bytes: disk.bytes,
        free_bytes,
        next_image_bytes,
        sufficient_bytes: disk.bytes.saturating_sub(free_bytes).saturating_add(needed_bytes),
    }
}

#[cfg(test)]
mod tests {
    use base::console_text::ColorMode;

    use crate::disk::*;

    fn partition(device: &str, label: &str, start: u64, mebibytes: u64) -> Partition {
        Partition { device: device.into(), label: label.into(), start: start * MIB, bytes: mebibytes * MIB }
    }

    /// Returns a disk of this size, in MiB, with the image as it was built.
    fn disk_with_image(mebibytes: u64) -> Disk {
        let partitions = vec![
            partition("vda1", "esp", 1, 512),
            partition("vda3", "kubeboot-verity-a", 1537, 16),
            partition("vda2", "kubeboot-root-a", 513, 1024),
        ];
        Disk { device: "vda".into(), bytes: mebibytes * MIB, partitions }
    }

    /// Returns the same disk after its first boot.
    fn disk_after_first_boot(mebibytes: u64) -> Disk {
        let mut disk = disk_with_image(mebibytes);
        disk.partitions.push(partition("vda4", EMPTY_LABEL, 1553, 1024));
        disk.partitions.push(partition("vda5", EMPTY_LABEL, 2577, 16));
        disk.partitions.push(partition("vda6", VAR_LABEL, 2593, mebibytes - 2593 - 33));
        disk
    }

    #[test]
    fn var_partition_is_found_on_the_boot_disk() {
        assert_eq!(
            find_var_partition(&[disk_after_first_boot(8192)]).map(|partition| partition.device.as_str()),
            Ok("vda6")
        );
    }

    #[test]
    fn ambiguous_disk_or_partition_is_an_error() {
        let other = Disk { device: "vdb".into(), ..disk_after_first_boot(8192) };
        assert_eq!(
            find_var_partition(&[disk_after_first_boot(8192), other]),
            Err(VarError::SeveralDisks(vec!["vda".into(), "vdb".into()]))
        );
        let mut twice = disk_after_first_boot(8192);
        twice.partitions.insert(0, partition("vda7", VAR_LABEL, 7000, 100));
        let partitions = vec!["vda6".to_owned(), "vda7".to_owned()];
        assert_eq!(find_var_partition(&[twice]), Err(VarError::SeveralPartitions { disk: "vda".into(), partitions }));
    }

    #[test]
    fn missing_space_is_reported_to_the_mebibyte() {
        let missing_space = |disk: Disk| match find_var_partition(&[disk]) {
            Err(VarError::DiskTooSmall { free_bytes, next_image_bytes, sufficient_bytes, .. }) => {
                Some((free_bytes / MIB, next_image_bytes / MIB, sufficient_bytes / MIB))
            }
            Err(VarError::NotCreated { .. }) => None,
            other => panic!("{other:?}"),
        };
        assert_eq!(missing_space(disk_with_image(1554)), Some((1, 1040, 1553 + 1040 + 4096 + 32 + 1)));
        assert_eq!(missing_space(disk_with_image(6721)), Some((5168, 1040, 6722)));
        assert_eq!(missing_space(disk_with_image(6722)), None, "enough space, and still no partition");
        let mut without_var = disk_after_first_boot(6721);
        without_var.partitions.pop();
        assert_eq!(missing_space(without_var.clone()), Some((4128, 0, 6722)), "the partition was deleted");
        without_var.bytes += MIB;
        assert_eq!(missing_space(without_var), None);
    }

    #[test]
    fn partition_beyond_the_end_of_the_disk_does_not_panic() {
        let mut disk = disk_with_image(100);
        disk.partitions.push(partition("vda9", "x", u64::MAX / MIB, u64::MAX / MIB));
        assert!(matches!(find_var_partition(&[disk]), Err(VarError::DiskTooSmall { free_bytes: 0, .. })));
    }

    #[test]
    fn sizes_match_the_repart_configuration() {
        let bytes = |text: &str, key: &str| {
            let value = text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('='))?;
            let (number, unit) = value.split_at(value.len() - 1);
            let unit = if unit == "G" { 1024 * MIB } else { MIB };
            number.parse::<u64>().ok().map(|number| number * unit)
        };
        let var = include_str!("../../../../../units/repart.d/30-var.conf");
        assert_eq!(bytes(var, "SizeMinBytes"), Some(MIN_VAR_BYTES));
        assert_eq!(bytes(var, "PaddingMinBytes"), Some(LUKS_HEADER_BYTES));
        assert!(var.contains(&format!("Label={VAR_LABEL}\n")));
        let next = [
            include_str!("../../../../../units/repart.d/20-root-b.conf"),
            include_str!("../../../../../units/repart.d/21-verity-b.conf"),
        ];
        assert_eq!(next.iter().filter_map(|text| bytes(text, "SizeMinBytes")).sum::<u64>(), NEXT_IMAGE_BYTES);
        assert!(next.iter().all(|text| text.contains(&format!("Label={EMPTY_LABEL}\n"))));
    }

    #[test]
    fn every_error_report_matches_snapshot() {
        let device = || "vda6".to_owned();
        let error = || "Structure needs cleaning".to_owned();
        let too_small = find_var_partition(&[disk_with_image(2048)]).expect_err("no room");
        let mut without_var = disk_after_first_boot(6500);
        without_var.partitions.pop();
        let errors = [
            too_small,
            find_var_partition(&[without_var]).expect_err("no room"),
            VarError::NotCreated { disk: "vda".into(), repart_error: Some("vda is read-only".into()) },
            VarError::NotCreated { disk: "vda".into(), repart_error: None },
            VarError::UnreadableDisk("the partition table of vda can't be read: its checksum is wrong".into()),
            VarError::SeveralDisks(vec!["vda".into(), "vdb".into()]),
            VarError::SeveralPartitions { disk: "vda".into(), partitions: vec!["vda6".into(), "vda7".into()] },
            VarError::Damaged { device: device(), fsck_output: error() },
            VarError::Unmountable { device: device(), mount_error: error(), fsck_error: None },
            VarError::Unmountable {
                device: device(),
                mount_error: error(),
                fsck_error: Some("bad magic number".into()),
            },
        ];
        let reports: Vec<String> = errors.iter().map(|error| error.to_report().render(ColorMode::Plain)).collect();
        insta::assert_snapshot!(reports.join("\n"));
    }
}
