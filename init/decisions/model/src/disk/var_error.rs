//! Why `/var` can't be used, and the error reports for it.

use base::console_text::ErrorReport;

use crate::disk::{LUKS_HEADER_BYTES, MIB, MIN_VAR_BYTES, PARTITIONING_OVERHEAD_BYTES, VAR_LABEL, encryption};
use crate::older_var;

/// Why `/var` can't be used. Sizes are in bytes.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum VarError {
    /// The disk with the root, or its partitions, can't be determined, for this reason.
    #[error("{0}")]
    UnreadableDisk(String),
    /// The root and its hash tree are on several disks, with these names.
    #[error("the root and its hash tree are on {}: disks that carry the same image", .0.join(" and "))]
    SeveralDisks(Vec<String>),
    /// Another disk has the same partition UUIDs, so nothing tells from which one the machine has started.
    #[error("{disk} and the disk of {other_partition} are copies of one image, with the same UUIDs")]
    Clone { disk: String, other_partition: String },
    /// It is encrypted, and this initrd has no console on which to ask for the recovery key.
    #[error("{reason}")]
    Locked { device: String, reason: String },
    /// Several partitions of the disk have the label for `/var`.
    #[error("{disk} has several partitions labelled {VAR_LABEL}: {}", partitions.join(", "))]
    SeveralPartitions { disk: String, partitions: Vec<String> },
    /// The disk has too little free space for the partition.
    #[error(
        "{disk} has {} MiB, of which {} MiB are free behind its last partition. kubeboot needs {} MiB there: {} MiB \
         for /var, {}{} MiB to encrypt it later, {} MiB for the partition table",
        disk_bytes / MIB,
        free_bytes / MIB,
        (MIN_VAR_BYTES + next_image_bytes + LUKS_HEADER_BYTES + PARTITIONING_OVERHEAD_BYTES) / MIB,
        MIN_VAR_BYTES / MIB,
        if *next_image_bytes == 0 { String::new() } else { format!("{} MiB for the next image, ", next_image_bytes / MIB) },
        LUKS_HEADER_BYTES / MIB,
        PARTITIONING_OVERHEAD_BYTES / MIB
    )]
    DiskTooSmall {
        disk: String,
        /// The disk's size.
        disk_bytes: u64,
        /// The free space behind the last partition.
        free_bytes: u64,
        /// The part of the free space that the next image needs; 0 if its partitions already exist.
        next_image_bytes: u64,
        /// A disk size that would be sufficient.
        sufficient_bytes: u64,
    },
    /// The disk has enough free space, but the partition was not created.
    #[error(
        "{disk} has room for a partition labelled {VAR_LABEL}, but no such partition{}",
        repart_error.as_ref().map(|error| format!(". systemd-repart says: {error}")).unwrap_or_default()
    )]
    NotCreated {
        disk: String,
        /// systemd-repart's error; `None` if it did not run.
        repart_error: Option<String>,
    },
    /// An older kubeboot wrote it, as this evidence shows.
    #[error("{0}")]
    Older(String),
    /// The file system has errors that e2fsck repairs only on request.
    #[error("e2fsck found errors on {device} ({VAR_LABEL}) that it does not repair by itself: {fsck_output}")]
    Damaged {
        /// The partition.
        device: String,
        /// The end of e2fsck's output.
        fsck_output: String,
    },
    /// The file system can't be mounted.
    #[error(
        "{device} ({VAR_LABEL}) can't be mounted as ext4: {mount_error}{}",
        fsck_error.as_ref().map(|error| format!(". e2fsck failed: {error}")).unwrap_or_default()
    )]
    Unmountable {
        /// The partition.
        device: String,
        /// The kernel's error.
        mount_error: String,
        /// e2fsck's error, if the check failed to run.
        fsck_error: Option<String>,
    },
}

impl VarError {
    /// Whether `e2fsck -y` may help.
    pub fn may_be_repaired(&self) -> bool {
        matches!(self, VarError::Damaged { .. } | VarError::Unmountable { .. })
    }

    /// Builds the error report for people.
    pub fn to_report(&self) -> ErrorReport {
        match self {
            VarError::UnreadableDisk(_)
            | VarError::SeveralDisks(_)
            | VarError::Clone { .. }
            | VarError::SeveralPartitions { .. } => self.not_found_report(),
            VarError::Locked { device, reason } => encryption::report_locked_var(device, reason),
            VarError::DiskTooSmall { .. } | VarError::NotCreated { .. } => self.not_created_report(),
            VarError::Older(evidence) => older_var::build_report(evidence),
            VarError::Damaged { .. } | VarError::Unmountable { .. } => self.damaged_report(),
        }
    }

    fn not_found_report(&self) -> ErrorReport {
        let fix = match self {
            VarError::SeveralDisks(_) | VarError::Clone { .. } => {
                "detach all disks with a copy of this image except one, and start the machine again."
            }
            VarError::SeveralPartitions { .. } => {
                "keep the label only on this machine's own partition, and start the machine again."
            }
            _ => "boot the image from a disk of its own, with the partition table that the image was built with.",
        };
        ErrorReport {
            summary: "This machine's state (/var) can't be found".to_owned(),
            reasons: vec![self.to_string()],
            state: "Nothing was changed on any disk.".to_owned(),
            fix: vec![fix.to_owned()],
        }
    }

    fn not_created_report(&self) -> ErrorReport {
        let (summary, fix) = match self {
            VarError::DiskTooSmall { sufficient_bytes, .. } => (
                "The disk is too small for this machine's state (/var)",
                format!(
                    "enlarge the disk to {} MiB or more, and start the machine again.",
                    sufficient_bytes.div_ceil(MIB)
                ),
            ),
            _ => (
                "The partition for this machine's state (/var) could not be created",
                "remove the cause, or boot the image from another disk.".to_owned(),
            ),
        };
        let state = "The disk was not changed: the missing partitions are created all at once.".to_owned();
        ErrorReport { summary: summary.to_owned(), reasons: vec![self.to_string()], state, fix: vec![fix] }
    }

    fn damaged_report(&self) -> ErrorReport {
        ErrorReport {
            summary: "This machine's state (/var) is damaged".to_owned(),
            reasons: vec![self.to_string()],
            state: "It is not mounted, and it is never formatted again.".to_owned(),
            fix: vec![
                "type repair on this console, or start the machine once with fsck.repair=yes on its kernel command \
                 line: either repairs what it can, and deletes the rest,"
                    .to_owned(),
                "or restore the disk from a backup,".to_owned(),
                "or start over with a new disk, without the volumes of this one.".to_owned(),
            ],
        }
    }
}
