//! Mounts and unmounts file systems.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, MsFlags, mount, umount2};

/// Returns whether something is mounted on `path`: its device differs from its parent's, or it is a bind mount.
pub fn is_mount_point(path: &Path) -> bool {
    let devices = (std::fs::metadata(path), std::fs::metadata(path.join("..")));
    matches!(devices, (Ok(own), Ok(parent)) if own.dev() != parent.dev()) || is_in_mountinfo(path)
}

/// Lists the mount points in mount order.
pub fn list_mount_points() -> Vec<PathBuf> {
    let text = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    text.lines().filter_map(|line| line.split(' ').nth(4)).map(|path| PathBuf::from(unescape_path(path))).collect()
}

fn is_in_mountinfo(path: &Path) -> bool {
    let path = std::fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    list_mount_points().contains(&path)
}

/// Decodes a path from mountinfo, where space, tab, newline and backslash are three octal digits
/// (proc_pid_mountinfo(5)).
fn unescape_path(text: &str) -> String {
    ["\\040", "\\011", "\\012", "\\134"]
        .into_iter()
        .zip([" ", "\t", "\n", "\\"])
        .fold(text.to_owned(), |text, (code, plain)| text.replace(code, plain))
}

/// Mounts a tmpfs with `mode`.
///
/// # Errors
/// Those of mount(2).
pub fn mount_tmpfs(target: &Path, mode: u32, size: &str) -> io::Result<()> {
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    let data = format!("mode={mode:o},size={size}");
    Ok(mount(Some("tmpfs"), target, Some("tmpfs"), flags, Some(data.as_str()))?)
}

/// Mounts an overlay of `lower` and `upper` (with `work` beside it, on the same file system).
///
/// # Errors
/// Those of mount(2).
pub fn mount_overlay(lower: &Path, upper: &Path, work: &Path, target: &Path) -> io::Result<()> {
    let data = format!("lowerdir={},upperdir={},workdir={}", lower.display(), upper.display(), work.display());
    Ok(mount(Some("overlay"), target, Some("overlay"), MsFlags::empty(), Some(data.as_str()))?)
}

/// Bind-mounts `source` on `target`.
///
/// # Errors
/// Those of mount(2).
pub fn mount_bind(source: &Path, target: &Path) -> io::Result<()> {
    Ok(mount(Some(source), target, None::<&str>, MsFlags::MS_BIND, None::<&str>)?)
}

/// Mounts the ext4 file system of the machine's state on `target`: without device files, set-user-ID programs and
/// access times, and with project quotas enforced. Once ext4 has found damage, it writes nothing more.
///
/// # Errors
/// Those of mount(2).
pub fn mount_state(source: &Path, target: &Path) -> io::Result<()> {
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOATIME;
    Ok(mount(Some(source), target, Some("ext4"), flags, Some("prjquota,errors=remount-ro"))?)
}

/// Mounts the EFI system partition, for root only.
///
/// # Errors
/// Those of mount(2).
pub fn mount_esp(device: &Path, target: &Path) -> io::Result<()> {
    let flags = MsFlags::MS_NODEV | MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC | MsFlags::MS_NOATIME;
    Ok(mount(Some(device), target, Some("vfat"), flags, Some("umask=0077"))?)
}

/// Mounts `source` read-only, with no device files and no set-user-ID programs.
///
/// # Errors
/// Those of mount(2).
pub fn mount_read_only(source: &Path, target: &Path, file_system: &str) -> io::Result<()> {
    let flags = MsFlags::MS_RDONLY | MsFlags::MS_NODEV | MsFlags::MS_NOSUID;
    Ok(mount(Some(source), target, Some(file_system), flags, None::<&str>)?)
}

/// Mounts untrusted media with the first of `kinds` (a file system and its options) that works: read-only,
/// without device files, programs and set-user-ID, and without following symbolic links.
///
/// # Errors
/// That of mount(2) for the first of `kinds`.
pub fn mount_untrusted(device: &Path, target: &Path, kinds: &[(&str, Option<&str>)]) -> io::Result<()> {
    // nix has no constant for the last flag (Linux 5.10).
    let flags = MsFlags::MS_RDONLY
        | MsFlags::MS_NODEV
        | MsFlags::MS_NOSUID
        | MsFlags::MS_NOEXEC
        | MsFlags::from_bits_retain(nix::libc::MS_NOSYMFOLLOW);
    let mut first_error = None;
    for (kind, options) in kinds {
        match mount(Some(device), target, Some(*kind), flags, *options) {
            Ok(()) => return Ok(()),
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    Err(first_error.unwrap_or(nix::Error::EINVAL).into())
}

/// Unmounts `target`.
///
/// # Errors
/// Those of umount2(2). A busy `target` is an error unless `lazily` is set.
pub fn unmount(target: &Path, lazily: bool) -> io::Result<()> {
    let flags = if lazily { MntFlags::MNT_DETACH } else { MntFlags::empty() };
    Ok(umount2(target, flags | MntFlags::UMOUNT_NOFOLLOW)?)
}

#[cfg(test)]
mod tests {
    use crate::machine::mounts::*;

    #[test]
    fn proc_is_a_mount_point_and_a_new_directory_is_not() {
        let folder = tempfile::tempdir().unwrap();
        assert!(is_mount_point(Path::new("/proc")));
        assert!(!is_mount_point(folder.path()));
        assert!(list_mount_points().contains(&PathBuf::from("/proc")));
    }

    #[test]
    fn mountinfo_escapes_are_decoded() {
        assert_eq!(unescape_path("/mnt/a\\040b\\134c"), "/mnt/a b\\c");
    }
}
