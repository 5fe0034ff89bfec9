//! Writes an OS image with systemd-sysupdate (`units/sysupdate.d`), and handles its boot entry on the ESP.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base::fix::Problem;
use base::paths;
use base::release::TargetVersion;
use common::sys::error::{Context, HostError};
use common::sys::files::flush::flush_file_system;
use common::sys::root::SystemRoot;
use common::sys::{files, process};
use model::upgrade::os_image::{BOOT_TRIES, BootEntry};
use tracing::info;

use crate::machine::{disk, mounts};
use crate::release::release_store::replace_link;
use crate::release::releases;

/// The boot loader sets this variable while it counts the tries of the image that it has started.
pub const BOOT_COUNT_VARIABLE: &str =
    "/sys/firmware/efi/efivars/LoaderBootCountPath-4a67b082-0a4c-41cf-b6c7-440b29bb8c4f";
/// The two paths that `units/sysupdate.d` names.
const SOURCE_LINK: &str = "/run/kubeboot/os-image";
const ESP_MOUNT: &str = "/run/kubeboot/esp";
const SYSUPDATE: &str = "/usr/lib/systemd/systemd-sysupdate";
const FLUSH_FAILED: &str = "can't flush the ESP";
const TOOL_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// The EFI system partition of the disk that the machine runs from. It is mounted only while this value exists, because
/// its file system has no journal.
pub struct Esp {
    mount_point: PathBuf,
}

impl Esp {
    pub fn open(root: &SystemRoot) -> Result<Self, HostError> {
        let disks = disk::find_disks_of_mount(root, &root.path(paths::STATE))?;
        let esp =
            disks.iter().flat_map(|disk| &disk.partitions).find(|partition| partition.label == model::disk::ESP_LABEL);
        let esp = esp.ok_or_else(|| HostError::unexpected("the disk has no partition with the label esp"))?;
        let device = &format!("/dev/{}", esp.device);
        let mount_point = root.path(ESP_MOUNT);
        files::create_directory(&mount_point, 0o700).context(ESP_MOUNT)?;
        if !mounts::is_mount_point(&mount_point) {
            // The check repairs what a power cut has left. If it can't, the mount says so.
            process::capture_output("fsck.vfat", &["-a", device], TOOL_TIMEOUT)?;
            mounts::mount_esp(Path::new(device), &mount_point).context(format!("can't mount {device}"))?;
        }
        Ok(Esp { mount_point })
    }

    fn locate_entry(&self, name: &str) -> PathBuf {
        self.mount_point.join("EFI/Linux").join(name)
    }

    fn list_entries(&self) -> Result<Vec<BootEntry>, HostError> {
        let paths = files::list_directory(&self.locate_entry("")).context("can't list the boot entries")?;
        Ok(paths.iter().filter_map(|path| BootEntry::parse(path.file_name()?.to_str()?)).collect())
    }

    pub fn find_entry(&self, version: TargetVersion) -> Result<BootEntry, HostError> {
        let entry = self.list_entries()?.into_iter().find(|entry| entry.version == version);
        entry.ok_or_else(|| HostError::unexpected(format!("the ESP has no boot entry for {version}")))
    }

    /// Whether an image of another version is known to work.
    pub fn has_other_good_entry(&self, version: TargetVersion) -> Result<bool, HostError> {
        Ok(self.list_entries()?.iter().any(|entry| entry.version != version && entry.tries_left.is_none()))
    }

    /// Removes boot entries, but never the last one that is known to work.
    pub fn remove_entries(&self, select: impl Fn(TargetVersion) -> bool) -> Result<(), HostError> {
        let (selected, kept): (Vec<_>, Vec<_>) = self.list_entries()?.into_iter().partition(|it| select(it.version));
        if !kept.iter().any(|entry| entry.tries_left.is_none()) {
            return Err(HostError::unexpected(Problem::new(
                "the ESP has no good OS image to return to",
                "install the machine again, and keep its /var",
            )));
        }
        selected.iter().try_for_each(|entry| files::remove_file(&self.locate_entry(&entry.file_name)))?;
        flush_file_system(&File::open(&self.mount_point)?).context(FLUSH_FAILED)
    }

    /// Compares an entry with the kernel in the signed image at `source`.
    pub fn verify_entry(&self, entry: &BootEntry, source: &Path) -> Result<(), HostError> {
        let [written, signed] = [self.locate_entry(&entry.file_name), source.join(entry.name_with_counter(""))];
        let compared =
            process::run_program("cmp", &[&written.to_string_lossy(), &signed.to_string_lossy()], TOOL_TIMEOUT);
        compared.map(drop).context("the kernel on the ESP is not the signed one")
    }

    /// Gives an entry its tries. From this moment on, the boot loader prefers it.
    pub fn arm_entry(&self, version: TargetVersion) -> Result<(), HostError> {
        let entry = self.find_entry(version)?;
        let armed = entry.name_with_counter(&format!("+{BOOT_TRIES}-0"));
        std::fs::rename(self.locate_entry(&entry.file_name), self.locate_entry(&armed)).context(armed)?;
        flush_file_system(&File::open(&self.mount_point)?).context(FLUSH_FAILED)
    }

    /// Ends the counting for the image that runs.
    pub fn bless_entry(&self, version: TargetVersion) -> Result<(), HostError> {
        if self.find_entry(version)?.tries_left.is_some() {
            process::run_program("/usr/lib/systemd/systemd-bless-boot", &["--path", ESP_MOUNT, "good"], TOOL_TIMEOUT)?;
        }
        flush_file_system(&File::open(&self.mount_point)?).context(FLUSH_FAILED)
    }
}

impl Drop for Esp {
    fn drop(&mut self) {
        // The next user takes a mount that is left.
        let _ = mounts::unmount(&self.mount_point, false);
    }
}

/// Whether the boot loader has counted this boot as a try of the image.
pub fn is_boot_counted(root: &SystemRoot) -> bool {
    files::exists(&root.path(BOOT_COUNT_VARIABLE))
}

/// Writes the image at `source` in place of the one that does not run. Its entry has no tries yet. systemd-sysupdate
/// verifies nothing, so `source` must be mounted through dm-verity.
pub fn write_os_image(root: &SystemRoot, source: &Path, version: TargetVersion) -> Result<(), HostError> {
    let (esp, running) = (Esp::open(root)?, releases::read_running_os_image(root)?.version());
    replace_link(&root.path(SOURCE_LINK), source)?;
    esp.remove_entries(|version| version != running)?;
    // Without the first command, the remains of a failed image with the same version would count as installed.
    for arguments in [&["--instances-max=1", "vacuum"][..], &["update"]] {
        let output = process::capture_output(SYSUPDATE, arguments, TOOL_TIMEOUT)?;
        if !output.status.success() {
            info!("{}", output.stderr);
            return Err(HostError::unexpected(output.stderr.lines().last().unwrap_or("it failed"))).context(SYSUPDATE);
        }
    }
    // After another mount, the comparison reads the disk and not the page cache.
    drop(esp);
    let esp = Esp::open(root)?;
    esp.verify_entry(&esp.find_entry(version)?, source)
}

#[cfg(test)]
mod tests {
    use common::sys::files::power_cut::record_power_cuts;
    use common::sys::sample::create_test_machine;

    use crate::upgrade::os_image::*;

    const OLD_IMAGE: TargetVersion = TargetVersion::OsImage(1);
    const NEW_IMAGE: TargetVersion = TargetVersion::OsImage(2);

    /// Starts with a good image and one without tries. Checks which entries a power cut after `action` leaves.
    fn check_entries_after_power_cut(action: impl FnOnce(&Esp) -> Result<(), HostError>, expected: &[&str]) {
        let (_folder, root) = create_test_machine();
        let esp = Esp { mount_point: root.path("/var") };
        std::fs::create_dir_all(esp.locate_entry("")).unwrap();
        for name in ["kubeboot_1.efi", "kubeboot_2+0-0.efi"] {
            std::fs::write(esp.locate_entry(name), "kernel").unwrap();
        }
        for cut in record_power_cuts(&esp.mount_point, || action(&esp).unwrap()).iter().filter(|cut| cut.action_done) {
            cut.apply(&esp.mount_point);
            let mut names: Vec<_> = esp.list_entries().unwrap().into_iter().map(|entry| entry.file_name).collect();
            names.sort();
            assert_eq!(names, expected, "{}", cut.description);
        }
    }

    #[test]
    fn armed_entry_keeps_its_tries_after_a_power_cut() {
        check_entries_after_power_cut(|esp| esp.arm_entry(NEW_IMAGE), &["kubeboot_1.efi", "kubeboot_2+3-0.efi"]);
    }

    #[test]
    fn repeated_blessing_survives_a_power_cut() {
        let bless_again = |esp: &Esp| {
            // An interrupted systemd-bless-boot has left this.
            std::fs::rename(esp.locate_entry("kubeboot_2+0-0.efi"), esp.locate_entry("kubeboot_2.efi")).unwrap();
            esp.bless_entry(NEW_IMAGE)
        };
        check_entries_after_power_cut(bless_again, &["kubeboot_1.efi", "kubeboot_2.efi"]);
    }

    /// systemd-sysupdate overwrites the entry's partition next.
    #[test]
    fn repeated_removal_of_an_entry_survives_a_power_cut() {
        let remove_again = |esp: &Esp| {
            std::fs::remove_file(esp.locate_entry("kubeboot_2+0-0.efi")).unwrap();
            esp.remove_entries(|version| version == NEW_IMAGE)
        };
        check_entries_after_power_cut(remove_again, &["kubeboot_1.efi"]);
    }

    #[test]
    fn last_good_entry_is_not_removed() {
        let remove_good_entry = |esp: &Esp| {
            let error = esp.remove_entries(|version| version == OLD_IMAGE).unwrap_err();
            assert!(error.to_string().contains("no good OS image"), "{error}");
            Ok(())
        };
        check_entries_after_power_cut(remove_good_entry, &["kubeboot_1.efi", "kubeboot_2+0-0.efi"]);
    }
}
