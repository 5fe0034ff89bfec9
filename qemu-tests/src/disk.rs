//! Copies, compares and damages the disk images of stopped machines.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use image_builder::cache::{Cache, hash_file};
use image_builder::command::{capture_output, run_command};
use image_builder::tools_tree::ToolsTree;
use nix::sys::statvfs::statvfs;
use serde_json::Value;

/// GPT label of the partition for `/var`, which holds a machine's state.
const VAR_LABEL: &str = "kubeboot-var";

/// Copies a disk image. The copy shares blocks if the file system supports that, and stays sparse.
///
/// # Errors
/// The image can't be copied.
pub fn copy_disk(from: &Path, to: &Path) -> Result<()> {
    let mut cp = Command::new("cp");
    run_command(cp.args(["--reflink=auto", "--sparse=always"]).args([from, to]), &format!("copy {}", from.display()))
}

/// Creates a machine's new disk: the image, followed by free space in which the first boot creates `/var`.
///
/// # Errors
/// The image can't be copied or enlarged.
pub fn create_disk(image: &Path, to: &Path, mebibytes: u64) -> Result<()> {
    copy_disk(image, to)?;
    let length = fs::metadata(to).with_context(|| format!("can't examine {}", to.display()))?.len();
    ensure!(mebibytes << 20 >= length, "a disk of {mebibytes} MiB is smaller than the image of {length} bytes");
    enlarge_disk(to, mebibytes)
}

/// Enlarges a disk to this size.
///
/// # Errors
/// The file can't be changed.
pub fn enlarge_disk(disk: &Path, mebibytes: u64) -> Result<()> {
    let file = fs::File::options().write(true).open(disk).with_context(|| format!("can't open {}", disk.display()))?;
    file.set_len(mebibytes << 20).with_context(|| format!("can't enlarge {}", disk.display()))
}

/// Byte offsets of the superblock of an ext4 file system with 4 KiB blocks, and of the copy that e2fsck tries
/// first (the kernel's Documentation/filesystems/ext4/blockgroup.rst).
const SUPERBLOCK_OFFSETS: [u64; 2] = [1024, 32768 * 4096];
/// Size of a superblock in bytes.
const SUPERBLOCK_SIZE: usize = 1024;

/// Erases the superblocks of the file system of `/var`, so that neither the kernel nor e2fsck recognises it.
///
/// # Errors
/// The disk has no such partition, or can't be written.
pub fn damage_var(disk: &Path) -> Result<()> {
    erase_superblocks(disk, &SUPERBLOCK_OFFSETS)
}

/// Erases only the superblock that the kernel reads.
///
/// # Errors
/// The disk has no such partition, or can't be written.
pub fn damage_first_superblock(disk: &Path) -> Result<()> {
    erase_superblocks(disk, &SUPERBLOCK_OFFSETS[..1])
}

fn erase_superblocks(disk: &Path, offsets: &[u64]) -> Result<()> {
    let (start, _) = find_partition(disk, VAR_LABEL)?;
    let file = fs::File::options().write(true).open(disk).with_context(|| format!("can't open {}", disk.display()))?;
    for offset in offsets {
        file.write_all_at(&[0; SUPERBLOCK_SIZE], start + offset)
            .with_context(|| format!("can't damage {}", disk.display()))?;
    }
    Ok(())
}

/// Whether the partition for `/var` is still as [`damage_var`] left it.
///
/// # Errors
/// The disk has no such partition, or can't be read.
pub fn is_var_damaged(disk: &Path) -> Result<bool> {
    let (start, _) = find_partition(disk, VAR_LABEL)?;
    let file = fs::File::open(disk).with_context(|| format!("can't open {}", disk.display()))?;
    for offset in SUPERBLOCK_OFFSETS {
        let mut superblock = [1; SUPERBLOCK_SIZE];
        file.read_exact_at(&mut superblock, start + offset)
            .with_context(|| format!("can't read {}", disk.display()))?;
        if superblock != [0; SUPERBLOCK_SIZE] {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Replays the journal of a file system. e2fsck exits with 1 if it repaired what a power cut left.
fn replay_journal(device: &str) -> Result<()> {
    let output = Command::new("e2fsck").args(["-p", device]).output().context("e2fsck does not start")?;
    let text = String::from_utf8_lossy(&output.stdout);
    ensure!(
        matches!(output.status.code(), Some(0 | 1)),
        "/var is damaged: e2fsck ended with {}: {text}",
        output.status
    );
    Ok(())
}

/// The `/var` file system of a stopped machine, mounted on the host until dropped.
pub struct MountedVar {
    mount_point: PathBuf,
    /// The loop device, if the file system is mounted writable.
    loop_device: Option<String>,
}

impl MountedVar {
    /// Mounts the file system read-only. The journal that a power cut left is not replayed, so nothing is written.
    ///
    /// # Errors
    /// The disk has no such partition yet, or it can't be mounted (which needs root).
    pub fn mount_read_only(disk: &Path) -> Result<Self> {
        let (start, size) = find_partition(disk, VAR_LABEL)?;
        let var = Self { mount_point: disk.with_extension("var"), loop_device: None };
        var.mount(&disk.to_string_lossy(), &format!("ro,noload,loop,offset={start},sizelimit={size}"))?;
        Ok(var)
    }

    /// Mounts the file system writable, after its journal was replayed.
    ///
    /// # Errors
    /// As for [`MountedVar::mount_read_only`].
    pub fn mount_writable(disk: &Path) -> Result<Self> {
        let (start, size) = find_partition(disk, VAR_LABEL)?;
        let mut attach = Command::new("losetup");
        attach.args(["--find", "--show", "--offset", &start.to_string(), "--sizelimit", &size.to_string()]).arg(disk);
        let device = capture_output(&mut attach, "attach the partition for /var")?.trim().to_owned();
        let var = Self { mount_point: disk.with_extension("var"), loop_device: Some(device.clone()) };
        // The kernel of a build machine may not support quotas. It mounts a file system that has them only read-only,
        // so they are removed here and created again when this is dropped. tune2fs needs a replayed journal.
        replay_journal(&device)?;
        run_command(Command::new("tune2fs").args(["-O", "^quota", &device]), "remove the quotas from /var")?;
        var.mount(&device, "rw")?;
        Ok(var)
    }

    fn mount(&self, source: &str, options: &str) -> Result<()> {
        fs::create_dir_all(&self.mount_point)
            .with_context(|| format!("can't create {}", self.mount_point.display()))?;
        let mut command = Command::new("mount");
        command.args(["-t", "ext4", "-o", options, source]).arg(&self.mount_point);
        run_command(&mut command, &format!("mount the partition {VAR_LABEL} of {source}"))
    }

    /// Returns where the host finds a file; `path` is the path on the machine, such as `/var/lib/kubeboot/boots`.
    #[must_use]
    pub fn host_path(&self, path: &str) -> PathBuf {
        let relative = path.trim_start_matches('/');
        self.mount_point.join(relative.strip_prefix("var/").unwrap_or(relative))
    }

    /// Returns the size of the file system in MiB: all space for files, used or free.
    ///
    /// # Errors
    /// The size can't be read.
    pub fn size_mib(&self) -> Result<u64> {
        let stats = statvfs(&self.mount_point).context("can't read the size of /var")?;
        Ok((stats.blocks() * stats.fragment_size()) >> 20)
    }

    /// Fills the file system until only this many MiB are free.
    ///
    /// # Errors
    /// Less space than that is free already, or the file can't be created.
    pub fn fill_leaving(&self, free_mib: u64) -> Result<()> {
        let stats = statvfs(&self.mount_point).context("can't read the free space of /var")?;
        let free = stats.blocks_available() * stats.fragment_size();
        ensure!(free > free_mib << 20, "/var has only {free} bytes left");
        let length = free - (free_mib << 20);
        let mut fill = Command::new("fallocate");
        run_command(fill.args(["-l", &length.to_string()]).arg(self.mount_point.join("filler")), "fill /var")
    }

    /// Describes everything below a folder: for each relative path the mode, the owner, and the digest of the
    /// contents or the target of the link.
    ///
    /// # Errors
    /// Something can't be read.
    pub fn digest_files(&self, path: &str) -> Result<BTreeMap<String, String>> {
        let top = self.host_path(path);
        let mut files = BTreeMap::new();
        let mut pending = vec![top.clone()];
        while let Some(folder) = pending.pop() {
            let entries = fs::read_dir(&folder).with_context(|| format!("can't list {}", folder.display()))?;
            for entry in entries {
                let path = entry.with_context(|| format!("can't list {}", folder.display()))?.path();
                let name = path.strip_prefix(&top).unwrap_or(&path).to_string_lossy().into_owned();
                files.insert(name, describe_file(&path)?);
                if path.is_dir() && !path.is_symlink() {
                    pending.push(path);
                }
            }
        }
        Ok(files)
    }
}

impl Drop for MountedVar {
    fn drop(&mut self) {
        // If the file system stays mounted, the next use of the disk fails with an error of its own.
        let _ = run_command(Command::new("umount").arg(&self.mount_point), "unmount");
        let _ = fs::remove_dir(&self.mount_point);
        if let Some(device) = &self.loop_device {
            let quotas =
                run_command(Command::new("tune2fs").args(["-Q", "prjquota", device]), "restore the quotas of /var");
            let detached =
                run_command(Command::new("losetup").args(["--detach", device]), "detach the partition for /var");
            for error in [quotas, detached].into_iter().filter_map(Result::err) {
                eprintln!("       {error:#}");
            }
        }
    }
}

fn describe_file(path: &Path) -> Result<String> {
    let metadata = fs::symlink_metadata(path).with_context(|| format!("can't examine {}", path.display()))?;
    let contents = if metadata.is_symlink() {
        fs::read_link(path)?.display().to_string()
    } else if metadata.is_file() {
        hash_file(path)?
    } else {
        String::new()
    };
    Ok(format!("{:o} {}:{} {contents}", metadata.permissions().mode(), metadata.uid(), metadata.gid()))
}

/// Lists the differences between two results of [`MountedVar::digest_files`], one per line.
#[must_use]
pub fn list_differences(before: &BTreeMap<String, String>, after: &BTreeMap<String, String>) -> Vec<String> {
    let removed = before.keys().filter(|name| !after.contains_key(*name)).map(|name| format!("{name} was removed"));
    let changed = after.iter().filter_map(|(name, new)| match before.get(name) {
        None => Some(format!("{name} is new")),
        Some(old) if old != new => Some(format!("{name} was {old}, is {new}")),
        Some(_) => None,
    });
    removed.chain(changed).collect()
}

/// Returns how many MiB of a disk are free after the partition for `/var`, which is the last one.
///
/// # Errors
/// The disk has no such partition, or can't be read.
pub fn measure_space_after_var(disk: &Path) -> Result<u64> {
    let (start, size) = find_partition(disk, VAR_LABEL)?;
    let length = fs::metadata(disk).with_context(|| format!("can't examine {}", disk.display()))?.len();
    Ok(length.saturating_sub(start + size) >> 20)
}

/// Runs a program of mtools on a disk's ESP, and returns its output.
pub(crate) fn run_on_esp(disk: &Path, program: &str, arguments: &[&str]) -> Result<String> {
    let esp = format!("{}@@{}", disk.display(), find_partition(disk, "esp")?.0);
    let mut command = ToolsTree::ensure(&Cache::open()?)?.command(program);
    capture_output(command.args(["-i", &esp]).args(arguments), &format!("run {program} on the ESP"))
}

/// Returns the first byte and the length in bytes of the partition with this GPT label.
fn find_partition(disk: &Path, label: &str) -> Result<(u64, u64)> {
    let table = capture_output(Command::new("sfdisk").arg("--json").arg(disk), "read the partition table")?;
    let table: Value = serde_json::from_str(&table).context("the output of sfdisk is no JSON")?;
    let partitions = table["partitiontable"]["partitions"].as_array().cloned().unwrap_or_default();
    let partition = partitions
        .iter()
        .find(|partition| partition["name"] == label)
        .with_context(|| format!("{} has no partition labelled {label}", disk.display()))?;
    let sector = table["partitiontable"]["sectorsize"].as_u64().unwrap_or(512);
    let number = |key: &str| partition[key].as_u64().with_context(|| format!("sfdisk shows no {key} of {label}"));
    Ok((number("start")? * sector, number("size")? * sector))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn differences_list_new_changed_and_removed_files() {
        let map = |pairs: &[(&str, &str)]| pairs.iter().map(|(a, b)| ((*a).to_owned(), (*b).to_owned())).collect();
        let (before, after) = (map(&[("a", "1"), ("b", "1"), ("c", "1")]), map(&[("a", "1"), ("b", "2"), ("d", "1")]));
        assert_eq!(list_differences(&before, &after), ["c was removed", "b was 1, is 2", "d is new"]);
    }

    #[test]
    #[ignore = "needs fdisk"]
    fn partition_is_found_by_its_label() {
        let folder = tempfile::tempdir().unwrap();
        let disk = folder.path().join("disk.raw");
        fs::File::create(&disk).unwrap().set_len(8 << 20).unwrap();
        let table = b"label: gpt\nstart=2048, size=2048, name=esp\nstart=4096, size=1024, name=kubeboot-var\n";
        crate::command::run_with_input(Command::new("sfdisk").arg("-q").arg(&disk), table).unwrap();
        assert_eq!(find_partition(&disk, VAR_LABEL).unwrap(), (4096 * 512, 1024 * 512));
        assert!(find_partition(&disk, "other").unwrap_err().to_string().contains("labelled other"));
    }
}
