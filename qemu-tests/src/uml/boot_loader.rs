//! Does systemd-boot's work for user-mode Linux, which has no firmware: chooses an entry on the ESP, counts the try,
//! and tells the machine (Boot Loader Specification, Boot Loader Interface). With it, five machines at once can take an
//! OS image. The real boot loader runs only in QEMU.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use model::disk_image::pe::find_section;
use model::upgrade::os_image::BootEntry;

use crate::disk::run_on_esp;

const ENTRIES: &str = "::EFI/Linux";
const LOADER_VENDOR_ID: &str = "4a67b082-0a4c-41cf-b6c7-440b29bb8c4f";
/// Turns the credentials into EFI variables, before anything of kubeboot reads them.
const VARIABLES_DROP_IN: &str = "[Service]\nExecStartPre=+sh -ec 'mount -t tmpfs none /sys/firmware; \
    mkdir -p /sys/firmware/efi/efivars; cp /run/credentials/@system/Loader* /sys/firmware/efi/efivars'\n";

/// What a boot entry adds to the kernel of user-mode Linux.
pub(super) struct LoadedEntry {
    pub(super) initrd: PathBuf,
    pub(super) cmdline: String,
    pub(super) credentials: Vec<(String, Vec<u8>)>,
}

/// Loads the newest entry that has not used up its tries.
pub(super) fn load_boot_entry(disk: &Path) -> Result<LoadedEntry> {
    let listing = run_on_esp(disk, "mdir", &["-b", ENTRIES])?;
    let entries = listing.lines().filter_map(|path| BootEntry::parse(path.rsplit('/').next()?));
    let entry = entries.max_by_key(|entry| (entry.tries_left != Some(0), entry.version));
    let entry = entry.with_context(|| format!("the ESP of {} has no boot entry", disk.display()))?;
    let (path, copy) = (format!("{ENTRIES}/{}", entry.file_name), disk.with_extension("initrd"));
    run_on_esp(disk, "mcopy", &["-n", &path, &copy.to_string_lossy()])?;
    let program = fs::read(&copy).with_context(|| format!("can't read {}", copy.display()))?;
    let read_section = |name| find_section(&program, name).with_context(|| format!("{path} has no section {name}"));
    fs::write(&copy, read_section(".initrd")?).with_context(|| format!("can't write {}", copy.display()))?;

    let mut credentials = vec![
        ("systemd.unit-dropin.kubeboot-slot.service".to_owned(), VARIABLES_DROP_IN.into()),
        encode_variable("LoaderEntrySelected", &entry.name_with_counter("")),
    ];
    if let Some(left @ 1..) = entry.tries_left {
        let counted = entry.name_with_counter(&format!("+{}-{}", left - 1, entry.tries_done + 1));
        run_on_esp(disk, "mren", &[&path, &format!("{ENTRIES}/{counted}")])?;
        credentials.push(encode_variable("LoaderBootCountPath", &format!(r"\EFI\Linux\{counted}")));
    }
    let cmdline = String::from_utf8_lossy(read_section(".cmdline")?).trim_end_matches('\0').to_owned();
    Ok(LoadedEntry { initrd: copy, cmdline, credentials })
}

/// Returns the name and the content of a file in efivarfs: four bytes of attributes, and then the text in UTF-16.
fn encode_variable(name: &str, text: &str) -> (String, Vec<u8>) {
    let text = text.encode_utf16().chain([0]).flat_map(u16::to_le_bytes);
    (format!("{name}-{LOADER_VENDOR_ID}"), [6, 0, 0, 0].into_iter().chain(text).collect())
}
