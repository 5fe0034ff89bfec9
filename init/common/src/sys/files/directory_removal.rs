//! Removes whole directories, however deep they are and whatever a pod created in them.
//!
//! A pod can nest directories in its volumes deeper than any path, stack or file descriptor table allows, so the
//! removal does not descend. It moves everything below the second level up to the first before it looks into it. Each
//! directory moves at most once, and at most four descriptors are open. After a power cut, the next removal finds the
//! moved directories on the first level. Symbolic links are removed, not followed. The removal stops at a mount
//! point, because the mounted file system does not belong to the directory. It lifts `chattr +i` and `+a`.

use std::ffi::{CStr, OsStr};
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use nix::NixPath;
use nix::dir::{Dir, Type};
use nix::errno::Errno;
use nix::fcntl::{OFlag, openat, renameat};
use nix::sys::stat::{Mode, fstat};
use nix::unistd::{UnlinkatFlags, unlinkat};

use crate::sys::files::flush::flush_file;

#[cfg(target_os = "linux")]
use nix::fcntl::{OpenHow, ResolveFlag, openat2};

/// Name prefix of a directory that was moved up. Its inode number follows, which makes the name unique.
const MOVED_PREFIX: &str = ".kubeboot-removed-";

const DIRECTORY_FLAGS: OFlag =
    OFlag::O_RDONLY.union(OFlag::O_DIRECTORY).union(OFlag::O_NOFOLLOW).union(OFlag::O_CLOEXEC);

/// Removes a file, or a directory with everything below it, and flushes the removal. Succeeds if nothing is there.
/// Does not follow symbolic links.
///
/// # Errors
/// Those of unlink(2), rmdir(2) and fsync(2), with the name, or something is mounted on the directory or below it.
/// Whatever was removed before the error stays removed.
pub fn remove_tree(path: &Path) -> io::Result<()> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(io::Error::new(ErrorKind::InvalidInput, format!("{} can't be removed", path.display())));
    };
    let parent = match File::open(if parent.as_os_str().is_empty() { Path::new(".") } else { parent }) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        result => result?,
    };
    let remove = || {
        if !remove_leaf(&parent, name, None)? {
            remove_contents(&open_directory(&parent, name)?, &[])?;
            unlinkat(&parent, name, UnlinkatFlags::RemoveDir)?;
        }
        flush_file(&parent)
    };
    remove().map_err(|error| add_name_to_error(path.as_os_str(), &error))
}

/// Removes everything in a directory except the names in `kept`, and flushes the removal. Succeeds if the directory
/// does not exist.
///
/// # Errors
/// Those of [`remove_tree`], and those of the directory's fsync.
pub fn clear_directory(folder: &Path, kept: &[&OsStr]) -> io::Result<()> {
    let top = match File::open(folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        result => result?,
    };
    remove_contents(&top, kept).map_err(|error| add_name_to_error(folder.as_os_str(), &error))?;
    flush_file(&top)
}

/// Passes over `top` until only `kept` names are left. Fails if a pass neither removes nor moves anything.
fn remove_contents(top: &impl AsFd, kept: &[&OsStr]) -> io::Result<()> {
    loop {
        let (mut left, mut progress) = (None, false);
        for_each_entry(top, |name, kind, _| {
            let shown_name = OsStr::from_bytes(name.to_bytes());
            if kept.contains(&shown_name) {
                return Ok(());
            }
            let gone = remove_leaf(top, name, kind).map_err(|error| add_name_to_error(shown_name, &error))?;
            if !gone {
                left = Some(shown_name.to_owned());
                progress |= flatten_directory(top, name).map_err(|error| add_name_to_error(shown_name, &error))?;
            }
            progress |= gone;
            Ok(())
        })?;
        match left {
            None => return Ok(()),
            Some(_) if progress => {}
            Some(name) => {
                return Err(add_name_to_error(&name, &io::Error::other("the directory does not become empty")));
            }
        }
    }
}

/// Removes what the directory `name` in `top` contains: moves its subdirectories to `top` and deletes everything
/// else. Then removes the directory itself, if it is empty. Returns whether anything changed; the directory may need
/// another pass.
fn flatten_directory(top: &impl AsFd, name: &CStr) -> io::Result<bool> {
    let folder = open_directory(top, name)?;
    let mut changed = false;
    for_each_entry(&folder, |inner, kind, inode| {
        let gone = remove_leaf(&folder, inner, kind)?;
        changed |= gone || move_to_top(&folder, inner, top, inode)?;
        Ok(())
    })?;
    match unlinkat(top, name, UnlinkatFlags::RemoveDir) {
        Ok(()) | Err(Errno::ENOENT) => Ok(true),
        Err(Errno::ENOTEMPTY | Errno::EEXIST) => Ok(changed),
        Err(error) => Err(error.into()),
    }
}

/// Moves a directory to `top`. Returns false if that is not possible yet: the name is taken, or `top` has no space for
/// another entry.
fn move_to_top(from: &impl AsFd, name: &CStr, top: &impl AsFd, inode: u64) -> io::Result<bool> {
    match despite_attributes(from, name, || renameat(from, name, top, format!("{MOVED_PREFIX}{inode}").as_str())) {
        Ok(()) => Ok(true),
        Err(Errno::ENOTEMPTY | Errno::EEXIST | Errno::ENOTDIR | Errno::EMLINK | Errno::ENOSPC | Errno::EDQUOT) => {
            Ok(false)
        }
        Err(error) => Err(error.into()),
    }
}

/// Removes a file or an empty directory. Returns false for a directory that is not empty.
fn remove_leaf<P: NixPath + ?Sized>(directory: &impl AsFd, name: &P, kind: Option<Type>) -> io::Result<bool> {
    if kind != Some(Type::Directory) {
        match despite_attributes(directory, name, || unlinkat(directory, name, UnlinkatFlags::NoRemoveDir)) {
            Ok(()) | Err(Errno::ENOENT) => return Ok(true),
            Err(Errno::EISDIR) => {}
            // That is POSIX's answer for a directory, and so macOS's.
            Err(Errno::EPERM) if open_directory_portably(directory, name).is_ok() => {}
            Err(error) => return Err(error.into()),
        }
    }
    match despite_attributes(directory, name, || unlinkat(directory, name, UnlinkatFlags::RemoveDir)) {
        Ok(()) | Err(Errno::ENOENT) => Ok(true),
        Err(Errno::ENOTEMPTY | Errno::EEXIST) => Ok(false),
        Err(Errno::EBUSY) => Err(build_mount_point_error()),
        Err(error) => Err(error.into()),
    }
}

/// Repeats a change that was not permitted, after it has made the entry and its directory neither immutable nor
/// append-only. People mark mount points so, and a reset that fails in the initrd would fail at every boot.
fn despite_attributes<P: NixPath + ?Sized>(
    directory: &impl AsFd,
    name: &P,
    change: impl Fn() -> nix::Result<()>,
) -> nix::Result<()> {
    let result = change();
    #[cfg(target_os = "linux")]
    if result == Err(Errno::EPERM) {
        use nix::fcntl::AtFlags;
        use nix::sys::stat::fstatat;
        use rustix::fs::{FileType, IFlags, ioctl_getflags, ioctl_setflags};

        // Only these have attributes, and opening a device may start it.
        let kind = FileType::from_raw_mode(fstatat(directory, name, AtFlags::AT_SYMLINK_NOFOLLOW)?.st_mode);
        let entry = matches!(kind, FileType::RegularFile | FileType::Directory)
            .then(|| openat(directory, name, DIRECTORY_FLAGS - OFlag::O_DIRECTORY, Mode::empty()).ok());
        for file in entry.iter().flatten().map(AsFd::as_fd).chain([directory.as_fd()]) {
            let _ = ioctl_getflags(file).map(|old| ioctl_setflags(file, old - IFlags::IMMUTABLE - IFlags::APPEND));
        }
        return change();
    }
    #[cfg(not(target_os = "linux"))]
    let _ = (directory, name);
    result
}

/// Opens a directory. Follows no symbolic link and enters no file system that is mounted on it.
fn open_directory<P: NixPath + ?Sized>(directory: &impl AsFd, name: &P) -> io::Result<OwnedFd> {
    #[cfg(target_os = "linux")]
    {
        let rules = ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS | ResolveFlag::RESOLVE_NO_XDEV;
        match openat2(directory, name, OpenHow::new().flags(DIRECTORY_FLAGS).resolve(rules)) {
            Err(Errno::EXDEV) => return Err(build_mount_point_error()),
            // Linux before 5.6 lacks the call, and some containers forbid it.
            Err(Errno::ENOSYS | Errno::EPERM) => {}
            result => return Ok(result?),
        }
    }
    open_directory_portably(directory, name)
}

/// Works on every system, but does not notice a bind mount from the same file system.
fn open_directory_portably<P: NixPath + ?Sized>(directory: &impl AsFd, name: &P) -> io::Result<OwnedFd> {
    let opened = openat(directory, name, DIRECTORY_FLAGS, Mode::empty())?;
    if fstat(&opened)?.st_dev == fstat(directory)?.st_dev { Ok(opened) } else { Err(build_mount_point_error()) }
}

fn build_mount_point_error() -> io::Error {
    io::Error::new(ErrorKind::CrossesDevices, "expected nothing mounted there, found a mount point")
}

/// Calls `each` with the name, type and inode number of every entry except `.` and `..`. Does not collect them in
/// memory.
fn for_each_entry(
    folder: &impl AsFd,
    mut each: impl FnMut(&CStr, Option<Type>, u64) -> io::Result<()>,
) -> io::Result<()> {
    let mut entries = Dir::from_fd(folder.as_fd().try_clone_to_owned()?)?;
    for entry in entries.iter() {
        let entry = entry?;
        let name = entry.file_name();
        if !matches!(name.to_bytes(), b"." | b"..") {
            each(name, entry.file_type(), entry.ino())?;
        }
    }
    Ok(())
}

fn add_name_to_error(name: &OsStr, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", name.display()))
}

#[cfg(test)]
mod tests {
    use crate::sys::files::power_cut::record_power_cuts;
    use crate::sys::sample::{create_nested_directories, create_test_machine};
    use std::fs;
    use std::os::unix::fs::symlink;

    use crate::sys::files::directory_removal::*;

    #[test]
    fn directories_of_any_depth_are_removed() {
        let folder = tempfile::tempdir().unwrap();
        let tree = folder.path().join("tree");
        fs::create_dir(&tree).unwrap();
        create_nested_directories(&tree, 5000, &"n".repeat(255));
        create_nested_directories(&tree, 1500, "short");
        fs::write(tree.join("file"), "x").unwrap();
        remove_tree(&tree).unwrap();
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
    }

    /// Only root can set the attributes. For other users this removes an ordinary tree.
    #[test]
    #[cfg(target_os = "linux")]
    fn immutable_and_append_only_entries_are_removed() {
        use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};

        let folder = tempfile::tempdir().unwrap();
        let tree = folder.path().join("tree");
        fs::create_dir_all(tree.join("a/b/empty")).unwrap();
        fs::write(tree.join("a/b/file"), "x").unwrap();
        symlink("file", tree.join("a/b/link")).unwrap();
        for (name, flag) in [("a/b/file", IFlags::APPEND), ("a/b/empty", IFlags::IMMUTABLE)]
            .into_iter()
            .chain(["a/b", "a", "."].map(|name| (name, IFlags::IMMUTABLE)))
        {
            let file = File::open(tree.join(name)).unwrap();
            let _ = ioctl_getflags(&file).map(|old| ioctl_setflags(&file, old | flag));
        }
        remove_tree(&tree).unwrap();
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
    }

    #[test]
    fn removed_directories_do_not_return_after_a_power_cut() {
        let (_folder, root) = create_test_machine();
        let (disk, tree) = (root.path("/var"), root.path("/var/tree"));
        for remove in [remove_tree, |tree: &Path| clear_directory(tree, &[])] {
            fs::create_dir_all(tree.join("deep/er")).unwrap();
            for cut in record_power_cuts(&disk, || remove(&tree).unwrap()) {
                cut.apply(&disk);
                assert!(!cut.action_done || !tree.join("deep").exists(), "{}", cut.description);
            }
        }
    }

    #[test]
    fn wide_directories_on_many_levels_are_removed() {
        let folder = tempfile::tempdir().unwrap();
        let tree = folder.path().join("tree");
        for (a, b) in (0..20).flat_map(|a| (0..20).map(move |b| (a, b))) {
            fs::create_dir_all(tree.join(format!("{a}/{b}/c/d"))).unwrap();
            fs::write(tree.join(format!("{a}/{b}/c/file")), "x").unwrap();
        }
        remove_tree(&tree).unwrap();
        assert!(!tree.exists());
    }

    #[test]
    fn leftovers_of_an_interrupted_removal_do_no_harm() {
        let folder = tempfile::tempdir().unwrap();
        let tree = folder.path().join("tree");
        fs::create_dir_all(tree.join("a/b/c")).unwrap();
        let inode = std::os::unix::fs::MetadataExt::ino(&fs::metadata(tree.join("a/b")).unwrap());
        fs::create_dir_all(tree.join(format!("{MOVED_PREFIX}{inode}/full"))).unwrap();
        remove_tree(&tree).unwrap();
        assert!(!tree.exists());
    }

    #[test]
    fn symlinks_are_removed_and_not_followed() {
        let folder = tempfile::tempdir().unwrap();
        let (tree, outside) = (folder.path().join("tree"), folder.path().join("outside"));
        fs::create_dir_all(tree.join("deep/er")).unwrap();
        fs::create_dir(&outside).unwrap();
        fs::write(outside.join("kept"), "x").unwrap();
        for link in ["link", "deep/link", "deep/er/link"] {
            symlink(&outside, tree.join(link)).unwrap();
        }
        symlink(&tree, folder.path().join("to-tree")).unwrap();
        remove_tree(&folder.path().join("to-tree")).unwrap();
        assert!(tree.join("deep/er").exists(), "a link is removed, not what it leads to");
        remove_tree(&tree).unwrap();
        assert!(!tree.exists());
        assert!(outside.join("kept").exists());
        remove_tree(&tree).unwrap();
        remove_tree(&tree.join("below/nothing")).unwrap();
    }

    /// `/proc` stands for any file system that may be mounted below. Nothing in it may be listed or removed.
    #[test]
    fn mount_point_is_not_entered() {
        let root = File::open("/").unwrap();
        assert_eq!(open_directory(&root, "proc").unwrap_err().kind(), ErrorKind::CrossesDevices);
        let folder = tempfile::tempdir().unwrap();
        symlink("/proc", folder.path().join("link")).unwrap();
        fs::create_dir(folder.path().join("folder")).unwrap();
        let directory = File::open(folder.path()).unwrap();
        assert!(open_directory(&directory, "link").is_err());
        assert!(open_directory(&directory, "folder").is_ok());
    }

    #[test]
    fn directory_is_cleared_except_for_kept_names() {
        let folder = tempfile::tempdir().unwrap();
        create_nested_directories(folder.path(), 100, "deep");
        for name in ["kept", "gone"] {
            fs::write(folder.path().join(name), "x").unwrap();
        }
        clear_directory(folder.path(), &[OsStr::new("kept")]).unwrap();
        let left: Vec<_> = fs::read_dir(folder.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(left, ["kept"]);
        clear_directory(&folder.path().join("none"), &[]).unwrap();
    }

    #[test]
    fn portable_way_opens_only_a_directory_of_the_same_file_system() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::create_dir(folder.path().join("inner")).unwrap();
        std::os::unix::fs::symlink("inner", folder.path().join("link")).unwrap();
        let top = File::open(folder.path()).unwrap();
        assert!(open_directory_portably(&top, "inner").is_ok() && open_directory_portably(&top, "link").is_err());
        let mounted = open_directory_portably(&File::open("/").unwrap(), "dev");
        assert_eq!(mounted.unwrap_err().kind(), ErrorKind::CrossesDevices);
    }
}
