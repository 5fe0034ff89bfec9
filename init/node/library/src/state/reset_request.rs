//! The markers that ask the initrd for a reset (`boot::reset`).
//!
//! The initrd is as old as the OS image, which may be rolled back before the next boot. So a reset that keeps the
//! volumes has a marker of its own, which older images pass over. It holds the boot counter, so that it counts only for
//! the boot that follows the request.

use std::io;
use std::path::PathBuf;

use base::paths;
use common::sys::root::SystemRoot;
use common::sys::{clock, files};
use coordination::node_removal::shorten_host_paths;

use crate::release::releases::read_running_os_image;

/// Returns whether the initrd of the running OS image can reset the machine and keep its volumes.
pub fn can_keep_volumes(root: &SystemRoot) -> bool {
    read_running_os_image(root).is_ok_and(|image| image.info.keeps_volumes_at_reset())
}

/// Lists what a plain reset deletes in `/mnt` and `/srv`, and counts what is too much for the list. Returns none
/// if that is not known.
pub fn list_host_paths(root: &SystemRoot) -> Option<(Vec<String>, usize)> {
    let (has_folders, mut names) = (read_running_os_image(root).ok()?.info.has_host_folders(), Vec::new());
    for folder in paths::HOST_FOLDERS.into_iter().filter(|folder| has_folders && files::exists(&root.path(folder))) {
        let entries = files::list_directory(&root.path(folder)).ok()?;
        let name = |entry: &PathBuf| Some(format!("{}/{}", folder.strip_prefix("/var")?, entry.file_name()?.display()));
        names.extend(entries.iter().filter_map(name));
    }
    Some(shorten_host_paths(names))
}

/// Returns whether the requested reset keeps the volumes, or none if no reset is requested.
pub fn find_request(root: &SystemRoot) -> Option<bool> {
    [false, true].into_iter().find(|keep_volumes| files::exists(&root.path(paths::select_reset_marker(*keep_volumes))))
}

/// Writes a marker, so that the latest request counts.
pub fn write_marker(root: &SystemRoot, keep_volumes: bool) -> io::Result<()> {
    if keep_volumes {
        // First, so that the volumes stay also if the disk has no room for the new marker.
        files::remove_file(&root.path(paths::RESET_REQUEST))?;
    }
    let contents = match keep_volumes {
        true => files::read_optional(&root.path(paths::BOOT_COUNT))?.unwrap_or_default(),
        false => format!("requested at {} seconds since 1970\n", clock::unix_seconds()).into_bytes(),
    };
    files::write_atomic(&root.path(paths::select_reset_marker(keep_volumes)), &contents, 0o600)
}
