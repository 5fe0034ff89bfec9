//! Decides whether a further disk may hold volumes or containers' data, and says what to do if it is not in use.

use base::check::CheckId;
use base::fix::{Fix, Problem};
use base::paths;
use configuration::settings::Settings;

use crate::disk::{FORGET_ORPHANS, ext4};
use crate::kubernetes::addons::storage::DISK_FOLDER;

/// The label of the file system of `storage.disk`.
pub const LABEL: &str = "kubeboot-volumes";
/// The label of the file system of `storage.container-disk`.
pub const CONTAINER_LABEL: &str = "kubeboot-runtime";

/// What a setting names a disk for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskPurpose {
    Volumes,
    Containers,
}

impl DiskPurpose {
    pub const ALL: [Self; 2] = [Self::Volumes, Self::Containers];

    pub fn find_disk(self, settings: &Settings) -> Option<&str> {
        match self {
            Self::Volumes => settings.addon_values.disk.as_deref(),
            Self::Containers => settings.addon_values.container_disk.as_deref(),
        }
    }

    pub fn label(self) -> &'static str {
        match self {
            Self::Volumes => LABEL,
            Self::Containers => CONTAINER_LABEL,
        }
    }

    pub fn mount_point(self) -> &'static str {
        match self {
            Self::Volumes => DISK_FOLDER,
            Self::Containers => paths::CONTAINERD_DATA,
        }
    }

    pub fn check(self) -> CheckId {
        match self {
            Self::Volumes => CheckId::VolumeDisk,
            Self::Containers => CheckId::ContainerDisk,
        }
    }

    pub fn describe_use(self, disk: &str) -> String {
        match self {
            Self::Volumes => format!("{disk} has the volumes"),
            Self::Containers => format!("{disk} has the images and containers"),
        }
    }

    /// Explains why the boot has not mounted the disk.
    pub fn explain_unused(self, disk: &str, fault: &DiskFault) -> Problem {
        let finding = match self {
            Self::Volumes => format!(
                "storage.disk {disk} is not used: {fault}. This node makes no volume, and has none of that disk's"
            ),
            Self::Containers => {
                format!("storage.container-disk {disk} is not used: {fault}. Images and containers are on /var")
            }
        };
        let name_another = |first: &str| {
            Fix::new(format!("{first}, or name another with "))
                .run("kubeboot settings apply FILE")
                .say(", and restart the machine. To see the disks: ")
        };
        let fix = match fault {
            DiskFault::Missing if disk.starts_with("/dev/md") => Fix::new(
                "attach the array's disks, or take it over as docs/bare-metal.md says, and restart the machine. Create \
                 an array only on disks without data. To see the disks: ",
            ),
            DiskFault::Missing => name_another("attach the disk"),
            DiskFault::Late => Fix::new("restart the machine. To see the disks: "),
            DiskFault::Foreign(_) => name_another("attach the right disk"),
            DiskFault::Failed(_) => name_another("check the disk and its cable"),
            DiskFault::Damaged(_) => Fix::new(format!(
                "copy the disk if you can, because a repair deletes what is beyond repair. Then run `chroot /host \
                 e2fsck -fy {disk}` in a debug pod (docs/debugging.md). If that fails, run `chroot /host debugfs -n -w \
                 -R '{FORGET_ORPHANS}' {disk}`, and e2fsck again. Then restart the machine. To see the disks: "
            )),
        };
        Problem::new(finding, fix.run_here("kubeboot inspect disks"))
    }

    /// Explains a disk that has failed while it was mounted. A drain would wait for pods that can't end.
    pub fn explain_failure(self, disk: &str, node: &str, failure: &str) -> Problem {
        let (setting, consequence, flag) = match self {
            Self::Volumes => ("storage.disk", "pods can't write to its volumes", ""),
            Self::Containers => ("storage.container-disk", "no pod can start here", " --without-drain"),
        };
        let fix = crate::health::var::advise_on_disk(node, flag);
        Problem::new(format!("{setting} {disk} has failed ({failure}), so {consequence}"), fix)
    }
}

/// The quotas leave room, so only a privileged pod can fill the disk of the volumes.
pub fn explain_full_disk(disk: &str) -> Problem {
    let fix =
        "enlarge the disk and restart the machine, or delete what privileged pods have written beyond their claims";
    Problem::new(format!("storage.disk {disk} has under 1% of its space or inodes left"), fix)
}

/// Why a further disk is left alone.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DiskFault {
    #[error("the machine has no such device")]
    Missing,
    #[error("it has appeared only after the boot")]
    Late,
    /// It has something else, as a sentence.
    #[error("{0}")]
    Foreign(String),
    #[error("its file system is damaged: {0}")]
    Damaged(String),
    /// It can't be read, formatted or mounted.
    #[error("{0}")]
    Failed(String),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskContents {
    Nothing,
    /// The file system that kubeboot has made for this purpose.
    Own,
}

/// What a disk itself shows.
#[derive(Debug, Clone, Copy)]
pub struct Signatures<'a> {
    /// The exit code of `blkid --probe --output=export`. It is 2 if blkid finds nothing, but also if it can't read.
    pub exit: Option<i32>,
    pub output: &'a str,
    pub errors: &'a str,
    /// The disk's first bytes.
    pub start: &'a [u8],
}

impl Signatures<'_> {
    pub fn find_field(&self, name: &str) -> Option<&str> {
        self.output.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='))
    }

    pub fn has_failed(&self) -> bool {
        !self.errors.trim().is_empty() || !matches!(self.exit, Some(0 | 2))
    }

    /// Returns the label of an ext4 file system, also of one that blkid misses.
    pub fn find_ext4_label(&self) -> Option<String> {
        ext4::find_label(self.start.get(ext4::SUPERBLOCK_OFFSET as usize..)?.first_chunk()?)
    }
}

/// An empty partition has only the fields of its entry in the table.
///
/// # Errors
/// The disk must be left alone.
pub fn judge_disk(label: &str, found: Signatures<'_>) -> Result<DiskContents, DiskFault> {
    let is_of_image = |name: &str| name.starts_with("kubeboot") || name == "_empty";
    Err(match (found.find_field("TYPE"), found.find_field("PTTYPE")) {
        _ if found.has_failed() => DiskFault::Failed(format!("blkid can't tell what it has: {}", found.errors.trim())),
        (Some("ext4"), _) if found.find_field("LABEL") == Some(label) => return Ok(DiskContents::Own),
        (Some(kind), _) => DiskFault::Foreign(format!("it has data of the type {kind}, which stay as they are")),
        (_, Some(kind)) => DiskFault::Foreign(format!("it has a partition table ({kind}), which stays as it is")),
        _ if found.find_field("PART_ENTRY_NAME").is_some_and(is_of_image) => {
            DiskFault::Foreign("it is a partition of the OS image".to_owned())
        }
        _ if found.find_ext4_label().is_some() => DiskFault::Damaged("its superblock is not valid".to_owned()),
        (None, None) => return Ok(DiskContents::Nothing),
    })
}

#[cfg(test)]
mod tests {
    use crate::disk::volumes::*;

    fn judge(exit: i32, output: &str, errors: &str) -> Result<DiskContents, DiskFault> {
        judge_disk(LABEL, Signatures { exit: Some(exit), output, errors, start: &[0; 4096] })
    }

    #[test]
    fn only_a_disk_without_any_signature_is_formatted() {
        assert_eq!(judge(2, "", ""), Ok(DiskContents::Nothing));
        assert_eq!(judge(0, "DEVNAME=/dev/vdb1\nPART_ENTRY_SCHEME=gpt\n", ""), Ok(DiskContents::Nothing));
        assert_eq!(judge(0, "LABEL=kubeboot-volumes\nTYPE=ext4\n", ""), Ok(DiskContents::Own));
        let others = [
            (0, "LABEL=photos\nTYPE=ext4\n", ""),
            (0, "PTTYPE=gpt\n", ""),
            (0, "PART_ENTRY_NAME=_empty\n", ""),
            (2, "", "error"),
            (8, "", ""),
        ];
        for (exit, output, errors) in others {
            assert!(judge(exit, output, errors).is_err(), "{output} {errors}");
        }
    }

    #[test]
    fn superblock_that_blkid_misses_is_offered_a_repair() {
        let mut start = [0; 4096];
        start[1080..1082].copy_from_slice(&[0x53, 0xef]);
        let fault = judge_disk(LABEL, Signatures { exit: Some(2), output: "", errors: "", start: &start }).unwrap_err();
        let text = DiskPurpose::Volumes.explain_unused("/dev/vdb", &fault).to_string();
        assert!(text.contains("e2fsck -fy /dev/vdb") && !text.contains("empty"), "{text}");
    }
}
