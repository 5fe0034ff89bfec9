//! Finds the disk that the machine booted from through sysfs: from the mounted device, through dm-verity below it, to
//! the partitions that hold it, and to their disk. Sizes come from the kernel, labels from the partition table.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use base::paths;
use common::sys::error::{Context, HostError};
use common::sys::root::SystemRoot;
use common::sys::{files, process};
use model::disk::encryption::has_luks_header;
use model::disk::gpt::{self, GptPartition};
use model::disk::{
    Disk, ESP_LABEL, FORGET_ORPHANS, FsckOutcome, Partition, VarError, choose_fsck_flags, evaluate_fsck, ext4,
};
use model::facts::DiskSpace;
use rustix::fs::{major, minor};

/// Limits the devices that are followed from the mounted one down to a disk.
const MAX_DEVICES: usize = 16;
/// The unit of sizes in sysfs, in bytes, whatever the disk's block size is.
const SYSFS_SECTOR_SIZE: u64 = 512;
/// The largest supported logical block, in bytes.
const MAX_BLOCK_SIZE: u64 = 64 << 10;
/// Limits a file system check. A large disk that was not unmounted cleanly takes minutes, a damaged one longer.
const FSCK_TIMEOUT: Duration = Duration::from_secs(4 * 60 * 60);
/// Limits growing a file system. The tables of new block groups are written later, so this is quick on any disk.
const GROW_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// Limits a dry run of systemd-repart.
const REPART_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the disks that hold the file system mounted at `mounted`: one, or two if its data and its hash tree are on
/// different disks.
///
/// # Errors
/// The mounted device does not lead to partitions of a disk, or the disk's table can't be read; described in a
/// message.
pub fn find_disks_of_mount(system: &SystemRoot, mounted: &Path) -> Result<Vec<Disk>, HostError> {
    find_disks_below(system, &read_device_number(mounted)?)
}

/// Returns `MAJOR:MINOR` of the device that has this file.
pub(super) fn read_device_number(path: &Path) -> Result<String, HostError> {
    let metadata = std::fs::metadata(path).context(format!("can't read the device of {}", path.display()))?;
    let device = metadata.dev() as rustix::fs::Dev;
    Ok(format!("{}:{}", major(device), minor(device)))
}

/// Returns the disks below a block device, which is given as `MAJOR:MINOR`.
fn find_disks_below(system: &SystemRoot, device: &str) -> Result<Vec<Disk>, HostError> {
    let failed = |error: HostError| error.context("can't find the disk that holds the root file system");
    let folders = find_disk_directories(&system.path("/sys/dev/block").join(device)).map_err(failed)?;
    folders.iter().map(|folder| read_disk(system, folder)).collect()
}

/// Returns the sysfs directories of the disks below a device.
fn find_disk_directories(device: &Path) -> Result<BTreeSet<PathBuf>, HostError> {
    let mut devices = vec![resolve_link(device)?];
    let mut disks = BTreeSet::new();
    for _ in 0..MAX_DEVICES {
        let Some(device) = devices.pop() else { return Ok(disks) };
        // Only a device that consists of others has entries here (Documentation/ABI/testing/sysfs-block).
        let components = files::list_directory(&device.join("slaves")).unwrap_or_default();
        if !components.is_empty() {
            for component in components {
                devices.push(resolve_link(&component)?);
            }
        } else if let (true, Some(disk)) = (is_partition(&device), device.parent()) {
            disks.insert(disk.to_owned());
        } else {
            let name = device.file_name().unwrap_or_default().to_string_lossy().into_owned();
            return Err(HostError::unexpected(format!("expected partitions of a disk below it, found {name}")));
        }
    }
    Err(HostError::unexpected(format!("expected at most {MAX_DEVICES} devices below it, found more")))
}

fn resolve_link(link: &Path) -> Result<PathBuf, HostError> {
    std::fs::canonicalize(link).context(format!("can't follow {}", link.display()))
}

fn is_partition(folder: &Path) -> bool {
    files::exists(&folder.join("partition"))
}

fn read_disk(system: &SystemRoot, folder: &Path) -> Result<Disk, HostError> {
    let device = read_device_name(folder)?;
    let block_size = read_number(&folder.join("queue/logical_block_size"))?;
    let table = read_partition_table(&system.path("/dev").join(&device), block_size)
        .context(format!("the partition table of {device} can't be read"))?;
    let mut partitions = Vec::new();
    let entries = files::list_directory(folder).context(format!("can't list {}", folder.display()))?;
    for entry in entries.iter().filter(|entry| is_partition(entry)) {
        let start = read_number(&entry.join("start"))?.saturating_mul(SYSFS_SECTOR_SIZE);
        let bytes = read_number(&entry.join("size"))?.saturating_mul(SYSFS_SECTOR_SIZE);
        let number = read_number(&entry.join("partition"))?;
        let is_this_partition = |listed: &&GptPartition| {
            u64::from(listed.number) == number && listed.first_lba.saturating_mul(block_size) == start
        };
        let label = table.iter().find(is_this_partition).map(|listed| listed.label.clone()).unwrap_or_default();
        partitions.push(Partition { device: read_device_name(entry)?, label, start, bytes });
    }
    Ok(Disk { device, bytes: read_number(&folder.join("size"))?.saturating_mul(SYSFS_SECTOR_SIZE), partitions })
}

/// Reads the partitions from a disk's table. `block_size` is the size of the disk's logical blocks in bytes.
fn read_partition_table(device: &Path, block_size: u64) -> Result<Vec<GptPartition>, HostError> {
    let length = usize::try_from(block_size).ok();
    let length = length.filter(|_| (SYSFS_SECTOR_SIZE..=MAX_BLOCK_SIZE).contains(&block_size));
    let length = length.ok_or_else(|| HostError::unexpected(format!("its blocks have {block_size} bytes")))?;
    let file = File::open(device)?;
    let read = |offset: u64, length: usize| {
        let mut bytes = vec![0; length];
        file.read_exact_at(&mut bytes, offset).map(|()| bytes).map_err(HostError::from)
    };
    let header = gpt::parse_header(&read(block_size, length)?).map_err(HostError::unexpected)?;
    gpt::parse_partitions(&header, &read(header.list_lba.saturating_mul(block_size), header.list_length)?)
        .map_err(HostError::unexpected)
}

/// Finds a partition of another disk with the UUID of this disk's ESP, by what udev knows. Two paths to one disk have
/// one WWN.
pub fn find_cloned_esp(system: &SystemRoot, disk: &Disk) -> Option<String> {
    let read_identity = |name: &str| {
        let number = read_text(&system.path("/sys/class/block").join(name).join("dev")).ok()?;
        let record = read_text(&system.path("/run/udev/data").join(format!("b{}", number.trim()))).ok()?;
        let find = |key: &str| record.lines().find_map(|line| line.strip_prefix(key)).map(str::to_owned);
        Some((find("E:ID_PART_ENTRY_UUID=")?, find("E:ID_WWN=")))
    };
    let esp = &disk.partitions.iter().find(|partition| partition.label == ESP_LABEL)?.device;
    let (uuid, wwn) = read_identity(esp)?;
    let devices = files::list_directory(&system.path("/sys/class/block")).ok()?;
    let mut others = devices.iter().filter_map(|path| path.file_name()?.to_str()).filter(|name| name != esp);
    let is_clone = |name: &&str| read_identity(name).is_some_and(|it| it.0 == uuid && (wwn.is_none() || it.1 != wwn));
    others.find(is_clone).map(str::to_owned)
}

/// Returns the device's name below `/dev`.
fn read_device_name(folder: &Path) -> Result<String, HostError> {
    let text = read_text(&folder.join("uevent"))?;
    let name = text.lines().find_map(|line| line.strip_prefix("DEVNAME="));
    name.map(str::to_owned)
        .ok_or_else(|| HostError::unexpected(format!("expected DEVNAME in {}/uevent, found none", folder.display())))
}

fn read_number(path: &Path) -> Result<u64, HostError> {
    read_text(path)?
        .trim()
        .parse()
        .map_err(HostError::unexpected)
        .context(format!("expected a number in {}", path.display()))
}

fn read_text(path: &Path) -> Result<String, HostError> {
    std::fs::read_to_string(path).context(format!("can't read {}", path.display()))
}

/// Returns the kernel command line, or nothing if it can't be read.
pub fn read_command_line(root: &SystemRoot) -> String {
    let bytes = files::read_optional(&root.path("/proc/cmdline")).ok().flatten().unwrap_or_default();
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Checks the ext4 file system on `device` as the kernel command line requests. The output of e2fsck goes to the
/// journal.
///
/// # Errors
/// [`VarError::Damaged`]: the check left errors uncorrected.
pub fn check_file_system(device: &Path, command_line: &str) -> Result<FsckOutcome, VarError> {
    let Some(flags) = choose_fsck_flags(command_line) else { return Ok(FsckOutcome::Passed) };
    let name = device.to_string_lossy();
    let outcome = run_fsck(&name, &flags);
    if !flags.contains(&"-y") || matches!(outcome, Ok(FsckOutcome::Passed)) {
        return outcome;
    }
    match process::run_program("debugfs", &["-n", "-w", "-R", FORGET_ORPHANS, &name], FSCK_TIMEOUT) {
        Ok(_) => run_fsck(&name, &["-y", "-f"]),
        Err(_) => outcome,
    }
}

fn run_fsck(name: &str, flags: &[&str]) -> Result<FsckOutcome, VarError> {
    let result = match process::capture_output("e2fsck", &[flags, &[name]].concat(), FSCK_TIMEOUT) {
        Ok(result) => result,
        Err(failure) => return Ok(FsckOutcome::NotChecked(failure.to_string())),
    };
    let fsck_output = format!("{}{}", result.stdout, result.stderr);
    print!("{fsck_output}");
    evaluate_fsck(name, result.status.code(), &fsck_output)
}

/// Returns whether the ext4 file system on `device` is shorter than its partition, which has `partition_length`
/// bytes. This happens after the disk was enlarged, and systemd-repart has extended the partition.
///
/// # Errors
/// The device can't be read or has no ext4 file system.
fn can_grow(device: &Path, partition_length: u64) -> Result<bool, HostError> {
    let length = ext4::parse_length(&read_superblock(device)?);
    length
        .map(|length| length < partition_length)
        .ok_or_else(|| HostError::unexpected(format!("{} has no ext4 file system", device.display())))
}

/// Whether a partition begins with a LUKS header.
pub fn is_encrypted(device: &Path) -> bool {
    let mut start = Vec::new();
    File::open(device).and_then(|file| file.take(32 << 10).read_to_end(&mut start)).is_ok() && has_luks_header(&start)
}

/// Returns the length of a block device in bytes.
///
/// # Errors
/// It can't be opened.
fn measure_device(device: &Path) -> std::io::Result<u64> {
    std::io::Seek::seek(&mut File::open(device)?, std::io::SeekFrom::End(0))
}

/// Reads the bytes at the position of an ext4 superblock.
///
/// # Errors
/// The device can't be read.
pub fn read_superblock(device: &Path) -> Result<[u8; ext4::SUPERBLOCK_BYTES], HostError> {
    let mut superblock = [0; ext4::SUPERBLOCK_BYTES];
    let read = File::open(device).and_then(|file| file.read_exact_at(&mut superblock, ext4::SUPERBLOCK_OFFSET));
    read.map(|()| superblock).context(format!("can't read {}", device.display()))
}

/// Grows the file system mounted at `mounted` to the end of its device, if that has been enlarged.
///
/// # Errors
/// The device can't be read, or the message of systemd-growfs.
pub fn grow_with_device(device: &Path, mounted: &Path) -> Result<(), HostError> {
    if can_grow(device, measure_device(device)?)? {
        process::run_program("/usr/lib/systemd/systemd-growfs", &[&mounted.to_string_lossy()], GROW_TIMEOUT)?;
    }
    Ok(())
}

/// Returns why systemd-repart does not create the missing partitions, in its own words. The dry run changes nothing.
pub fn run_repart_dry_run() -> String {
    match process::run_program("systemd-repart", &["--dry-run=yes"], REPART_TIMEOUT) {
        Ok(_) => "it would create the partition now".to_owned(),
        Err(failure) => failure.to_string(),
    }
}

/// Returns the error with which the kernel refuses to write to `/var`, if it does. After an error of the disk, ext4
/// refuses although the mount still looks writable. Opening a file for writing shows that, and costs the disk nothing.
pub fn find_write_error(root: &SystemRoot) -> Option<std::io::Error> {
    let error = File::options().write(true).open(root.path(paths::PINNED_SETTINGS)).err()?;
    matches!(error.raw_os_error(), Some(nix::libc::EROFS | nix::libc::EIO)).then_some(error)
}

/// Returns the error with which the kernel refuses even to read `/var`, if it does. Linux 6.12 shuts ext4 down after an
/// error, and then opens none of its files.
pub fn find_read_error(root: &SystemRoot) -> Option<std::io::Error> {
    File::open(root.path(paths::PINNED_SETTINGS)).err().filter(|error| error.raw_os_error() == Some(nix::libc::EIO))
}

pub fn measure_disk_space(root: &SystemRoot) -> Result<DiskSpace, HostError> {
    let disk = rustix::fs::statvfs(root.path(paths::STATE)).map_err(std::io::Error::from).context(paths::STATE)?;
    Ok(DiskSpace { available: disk.f_bavail * disk.f_frsize, total: disk.f_blocks * disk.f_frsize })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use crate::machine::disk::*;

    /// A directory with the sysfs and device files of a machine.
    struct FakeSysfs(tempfile::TempDir);

    impl FakeSysfs {
        fn new() -> Self {
            let machine = FakeSysfs(tempfile::tempdir().unwrap());
            std::fs::create_dir_all(machine.root().path("/sys/dev/block")).unwrap();
            machine
        }

        fn root(&self) -> SystemRoot {
            SystemRoot::at(self.0.path())
        }

        fn write_file(&self, path: &str, contents: &[u8]) {
            let path = self.root().path(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, contents).unwrap();
        }

        /// Adds a disk of 6 GiB. Each partition is its number, label and device number.
        fn add_disk(&self, folder: &str, name: &str, separator: &str, partitions: &[(u32, &str, &str)]) {
            self.write_file(&format!("{folder}/size"), b"12582912\n");
            self.write_file(&format!("{folder}/uevent"), format!("DEVNAME={name}\nDEVTYPE=disk\n").as_bytes());
            self.write_file(&format!("{folder}/queue/logical_block_size"), b"512\n");
            std::fs::create_dir_all(self.root().path(format!("{folder}/slaves"))).unwrap();
            for (number, _, device) in partitions {
                let part = format!("{folder}/{name}{separator}{number}");
                self.write_file(&format!("{part}/partition"), format!("{number}\n").as_bytes());
                self.write_file(&format!("{part}/start"), format!("{}\n", number * 2048).as_bytes());
                self.write_file(&format!("{part}/size"), b"2048\n");
                self.write_file(&format!("{part}/uevent"), format!("DEVNAME={name}{separator}{number}\n").as_bytes());
                self.add_device_link(device, &part);
            }
            let table: Vec<_> =
                partitions.iter().map(|(number, label, _)| (*number, u64::from(number * 2048), *label)).collect();
            let (header, list) = gpt::build_sample_table(&table);
            self.write_file(&format!("/dev/{name}"), &[vec![0; 512], header, list].concat());
        }

        fn add_device_link(&self, device: &str, folder: &str) {
            symlink(self.root().path(folder), self.root().path("/sys/dev/block").join(device)).unwrap();
        }

        /// Adds a dm-verity device on these partitions.
        fn add_verity_device(&self, below: &[&str]) {
            let folder = "/sys/devices/virtual/block/dm-0";
            std::fs::create_dir_all(self.root().path(format!("{folder}/slaves"))).unwrap();
            self.add_device_link("253:0", folder);
            for part in below {
                let name = Path::new(part).file_name().unwrap();
                symlink(self.root().path(part), self.root().path(format!("{folder}/slaves")).join(name)).unwrap();
            }
        }
    }

    const VDA_PATH: &str = "/sys/devices/pci0000:00/0000:00:03.0/virtio1/block/vda";

    #[test]
    fn verity_root_leads_only_to_its_own_disk() {
        let machine = FakeSysfs::new();
        let vdb = VDA_PATH.replace("vda", "vdb");
        machine.add_disk(&vdb, "vdb", "", &[(1, "kubeboot-var", "254:17")]);
        machine.add_disk(VDA_PATH, "vda", "", &[(1, "", "254:1"), (2, "root", "254:2"), (3, "verity", "254:3")]);
        machine.add_verity_device(&[&format!("{VDA_PATH}/vda2"), &format!("{VDA_PATH}/vda3")]);
        let disks = find_disks_below(&machine.root(), "253:0").unwrap();
        assert_eq!(disks.len(), 1);
        assert_eq!((disks[0].device.as_str(), disks[0].bytes), ("vda", 6 << 30));
        let mut partitions = disks[0].partitions.clone();
        partitions.sort_by_key(|partition| partition.start);
        let names: Vec<_> =
            partitions.iter().map(|partition| (partition.device.as_str(), partition.label.as_str())).collect();
        assert_eq!(names, [("vda1", ""), ("vda2", "root"), ("vda3", "verity")]);
        assert_eq!((partitions[1].start, partitions[1].bytes), (2 << 20, 1 << 20));
    }

    #[test]
    fn nvme_and_user_mode_linux_disks_are_found() {
        let machine = FakeSysfs::new();
        let nvme = "/sys/devices/virtual/nvme-subsystem/nvme-subsys0/nvme0n1";
        machine.add_disk(nvme, "nvme0n1", "p", &[(2, "root", "259:2"), (3, "verity", "259:3")]);
        machine.add_verity_device(&[&format!("{nvme}/nvme0n1p2"), &format!("{nvme}/nvme0n1p3")]);
        assert_eq!(find_disks_below(&machine.root(), "253:0").unwrap()[0].device, "nvme0n1");
        // Without dm-verity, the root device is a partition itself.
        machine.add_disk("/sys/devices/platform/uml-blkdev.0/block/ubda", "ubda", "", &[(2, "root", "98:2")]);
        assert_eq!(find_disks_below(&machine.root(), "98:2").unwrap()[0].partitions[0].device, "ubda2");
    }

    #[test]
    fn hash_tree_on_another_disk_gives_two_disks() {
        let machine = FakeSysfs::new();
        let vdb = VDA_PATH.replace("vda", "vdb");
        machine.add_disk(&vdb, "vdb", "", &[(3, "verity", "254:19")]);
        machine.add_disk(VDA_PATH, "vda", "", &[(2, "root", "254:2")]);
        machine.add_verity_device(&[&format!("{VDA_PATH}/vda2"), &format!("{vdb}/vdb3")]);
        let names: Vec<_> =
            find_disks_below(&machine.root(), "253:0").unwrap().into_iter().map(|disk| disk.device).collect();
        assert_eq!(names, ["vda", "vdb"]);
    }

    #[test]
    fn device_that_is_no_partition_is_named_in_the_error() {
        let machine = FakeSysfs::new();
        machine.add_disk(VDA_PATH, "vda", "", &[]);
        machine.add_device_link("254:0", VDA_PATH);
        let error = find_disks_below(&machine.root(), "254:0").unwrap_err();
        assert!(error.to_string().ends_with(": expected partitions of a disk below it, found vda"), "{error}");
        assert!(
            find_disks_below(&machine.root(), "0:25").unwrap_err().to_string().contains("can't follow"),
            "a tmpfs has no device"
        );
    }

    #[test]
    fn damaged_or_mismatching_partition_table_is_not_trusted() {
        let machine = FakeSysfs::new();
        machine.add_disk(VDA_PATH, "vda", "", &[(2, "root", "254:2")]);
        let whole = std::fs::read(machine.root().path("/dev/vda")).unwrap();
        let mut damaged = whole.clone();
        damaged[600] ^= 1;
        machine.write_file("/dev/vda", &damaged);
        let error = find_disks_below(&machine.root(), "254:2").unwrap_err();
        assert_eq!(error.to_string(), "the partition table of vda can't be read: the checksum of its header is wrong");
        machine.write_file("/dev/vda", &whole[..2000]);
        assert!(
            find_disks_below(&machine.root(), "254:2")
                .unwrap_err()
                .to_string()
                .starts_with("the partition table of vda can't be read: ")
        );
        // The kernel reports another start of the partition than the table, so the table's label does not apply to
        // it.
        machine.write_file("/dev/vda", &whole);
        machine.write_file(&format!("{VDA_PATH}/vda2/start"), b"2048\n");
        assert_eq!(find_disks_below(&machine.root(), "254:2").unwrap()[0].partitions[0].label, "");
    }

    #[test]
    fn partition_table_with_4096_byte_blocks_is_read() {
        let machine = FakeSysfs::new();
        machine.add_disk(VDA_PATH, "vda", "", &[(2, "root", "254:2")]);
        machine.write_file(&format!("{VDA_PATH}/queue/logical_block_size"), b"4096\n");
        let (header, list) = gpt::build_sample_table(&[(2, 512, "root")]);
        machine.write_file("/dev/vda", &[vec![0; 4096], header, vec![0; 4096 - 512], list].concat());
        assert_eq!(find_disks_below(&machine.root(), "254:2").unwrap()[0].partitions[0].label, "root");
    }

    #[test]
    fn device_loop_is_an_error() {
        let machine = FakeSysfs::new();
        machine.add_verity_device(&["/sys/devices/virtual/block/dm-0"]);
        assert!(find_disks_below(&machine.root(), "253:0").unwrap_err().to_string().contains("at most 16"));
    }
}
