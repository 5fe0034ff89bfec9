//! Writes tar archives that depend only on their files: every owner is root, every time is 0.

use anyhow::{Context, Result};
use tar::{Builder, EntryType, Header};

/// An archive in memory.
pub struct TarWriter(Builder<Vec<u8>>);

impl Default for TarWriter {
    fn default() -> Self {
        TarWriter(Builder::new(Vec::new()))
    }
}

impl TarWriter {
    /// Adds a file.
    ///
    /// # Errors
    /// The name is not a relative path.
    pub fn add_file(&mut self, name: &str, mode: u32, contents: &[u8]) -> Result<()> {
        self.add_entry(name, mode, EntryType::Regular, "", contents)
    }

    /// Adds a directory.
    ///
    /// # Errors
    /// The name is not a relative path.
    pub fn add_directory(&mut self, name: &str, mode: u32) -> Result<()> {
        self.add_entry(&format!("{name}/"), mode, EntryType::Directory, "", &[])
    }

    /// Adds a symbolic link.
    ///
    /// # Errors
    /// The name is not a relative path, or the target is longer than 100 bytes.
    pub fn add_symlink(&mut self, name: &str, target: &str) -> Result<()> {
        self.add_entry(name, 0o777, EntryType::Symlink, target, &[])
    }

    /// Ends the archive and returns it.
    #[must_use]
    pub fn finish(self) -> Vec<u8> {
        self.0.into_inner().expect("writing to memory does not fail")
    }

    fn add_entry(&mut self, name: &str, mode: u32, kind: EntryType, target: &str, contents: &[u8]) -> Result<()> {
        let mut header = Header::new_ustar();
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_uid(0);
        header.set_gid(0);
        header.set_size(contents.len() as u64);
        header
            .set_link_name_literal(target)
            .and_then(|()| self.0.append_data(&mut header, name, contents))
            .with_context(|| format!("Cannot archive {name}"))
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn tar_lists_and_extracts_the_archive() {
        let mut archive = TarWriter::default();
        archive.add_directory("tmp", 0o1777).unwrap();
        archive.add_file("bin/pause", 0o755, &[b'x'; 700]).unwrap();
        archive.add_file("empty", 0o644, &[]).unwrap();
        archive.add_symlink("bin/sh", "pause").unwrap();
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("archive.tar");
        std::fs::write(&path, archive.finish()).unwrap();
        let listing = Command::new("tar").args(["--utc", "--numeric-owner", "-tvf"]).arg(&path).output().unwrap();
        assert_eq!(String::from_utf8_lossy(&listing.stderr), "");
        let listing = String::from_utf8(listing.stdout).unwrap();
        let lines: Vec<String> =
            listing.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        assert_eq!(
            lines,
            [
                "drwxrwxrwt 0/0 0 1970-01-01 00:00 tmp/",
                "-rwxr-xr-x 0/0 700 1970-01-01 00:00 bin/pause",
                "-rw-r--r-- 0/0 0 1970-01-01 00:00 empty",
                "lrwxrwxrwx 0/0 0 1970-01-01 00:00 bin/sh -> pause",
            ]
        );
        let contents = Command::new("tar").arg("-xOf").arg(&path).arg("bin/pause").output().unwrap();
        assert_eq!(contents.stdout, [b'x'; 700]);
    }
}
