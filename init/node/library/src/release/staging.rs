//! Stages a release: copies it to `/var` and requests its trial. The signature is verified first, and each block before
//! it is written, so no byte of an image reaches the disk that a trusted key has not signed.

use std::fs::File;
use std::io::{self, Seek as _, SeekFrom};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::time::Duration;

use base::paths;
use base::release::manifest::{BLOCK_SIZE, Digest};
use base::release::verity::BlockVerifier;
use base::release::{ReleaseKeys, ReleaseReadError, ReleaseTail, ReleaseVersion, VerifiedRelease};
use common::release::reader::{RangeReader, read_tail};
use common::sys::error::{Context, ErrorCause, HostError};
use common::sys::files::flush::flush_file;
use common::sys::root::SystemRoot;
use common::sys::{clock, files};
use model::facts::DiskSpace;
use model::slots::minor::MinorUpgrade;
use model::slots::{Slot, SlotEvent, Slots};
use model::upgrade::UpgradeOptions;
use nix::fcntl::Flock;

use crate::machine::disk::measure_disk_space;
use crate::release::local_blocks::LocalBlocks;
use crate::release::releases::locate_release_file;
use crate::release::slot_table;

/// How many bytes are read, verified and written at once.
const CHUNK_LENGTH: usize = if cfg!(test) { 4096 } else { 1 << 20 };
/// Up to this many bytes that the machine has are fetched anyway, if that saves a request.
const MAX_GAP: u64 = 32 << 10;
/// The one file of a transfer that has not ended. The next transfer keeps the chunks that verify.
const PARTIAL_FILE: &str = "incoming";
/// Flushing this often keeps etcd's own flushes from waiting for a whole release.
const FLUSH_INTERVAL: u64 = if cfg!(test) { 8192 } else { 16 << 20 };

/// Takes the right to stage a release, or to stop the machine. Only one request has it at a time.
pub fn lock_maintenance(root: &SystemRoot) -> Result<Flock<File>, HostError> {
    let folder = root.path(paths::RELEASES);
    if !files::exists(&folder) {
        files::create_directory(&folder, 0o700).and_then(|()| files::sync_parent(&folder)).context(paths::RELEASES)?;
    }
    files::lock_directory(&folder, Duration::from_secs(2)).map_err(|error| match error.kind() {
        io::ErrorKind::TimedOut => HostError::Classified {
            cause: ErrorCause::Busy,
            error: "another request is staging a release or draining this node, or settings are on trial".into(),
        },
        _ => HostError::from(error).context(paths::RELEASES),
    })
}

/// Measures the space for the next release. It includes what an interrupted transfer has left, which the next one
/// continues or overwrites.
pub fn measure_space_for_release(root: &SystemRoot) -> Result<DiskSpace, HostError> {
    let (disk, partial) = (measure_disk_space(root)?, root.path(paths::RELEASES).join(PARTIAL_FILE));
    Ok(DiskSpace { available: disk.available + partial.symlink_metadata().map_or(0, |it| it.len()), ..disk })
}

/// A release whose signature and hash tree are verified, and whose image is still to be read.
pub struct IncomingRelease<'a> {
    pub release: VerifiedRelease,
    reader: &'a mut dyn RangeReader,
    tail: ReleaseTail,
    verifier: BlockVerifier,
}

/// Why a release was not copied.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    #[error("the transfer ended early: {0}")]
    Interrupted(io::Error),
    #[error(transparent)]
    Refused(#[from] ReleaseReadError),
    #[error("can't write to {folder}: {0}", folder = paths::RELEASES)]
    Write(#[from] io::Error),
}

/// Is told how many of how many bytes are verified. Its error ends the transfer.
pub type ReportProgress<'a> = &'a mut dyn FnMut(u64, u64) -> io::Result<()>;

impl<'a> IncomingRelease<'a> {
    pub fn open(reader: &'a mut dyn RangeReader, keys: &ReleaseKeys) -> Result<Self, ReleaseReadError> {
        let tail = read_tail(reader)?;
        let release = tail.verify(keys)?;
        let verifier = BlockVerifier::new(&release.manifest.verity, tail.bytes_after_image(&release))?;
        Ok(IncomingRelease { release, reader, tail, verifier })
    }

    /// Copies the release to `/var`, and returns how many bytes came from its source. Only an interrupted transfer
    /// leaves a partial file. Needs [`lock_maintenance`].
    pub fn copy_to_disk(
        &mut self,
        root: &SystemRoot,
        local: &LocalBlocks,
        report: ReportProgress<'_>,
    ) -> Result<u64, CopyError> {
        let partial = root.path(paths::RELEASES).join(PARTIAL_FILE);
        let target = locate_release_file(root, self.release.digest);
        let result = self.fill_file(&partial, local, report).and_then(|fetched| {
            std::fs::rename(&partial, &target)?;
            files::sync_parent(&target)?;
            Ok(fetched)
        });
        if matches!(result, Err(CopyError::Refused(_) | CopyError::Write(_))) {
            let _ = files::remove_file(&partial);
        }
        result
    }

    fn fill_file(&mut self, path: &Path, local: &LocalBlocks, report: ReportProgress<'_>) -> Result<u64, CopyError> {
        let mut options = File::options();
        options.read(true).write(true).create(true).truncate(false).mode(0o600).custom_flags(nix::libc::O_NOFOLLOW);
        let mut file = options.open(path)?;
        let (mut buffer, total) = (vec![0; CHUNK_LENGTH], self.release.manifest.verity.hash_offset);
        let (mut is_resuming, mut fetched, mut run_end) = (true, self.tail.bytes.len() as u64, 0);
        for (offset, length) in self.list_chunks() {
            let chunk = &mut buffer[..length];
            is_resuming = is_resuming
                && file.read_exact_at(chunk, offset).is_ok()
                && self.verifier.verify_blocks(offset, chunk).is_ok();
            if !is_resuming {
                if let Some(missing) = local.fill_chunk(&self.verifier, offset, chunk) {
                    let (start, blocks) = (offset + missing.start as u64, &mut chunk[missing]);
                    if start >= run_end {
                        run_end = find_run_end(start, local.list_missing_blocks(&self.verifier, start..total));
                        self.reader.expect_reads_until(run_end);
                    }
                    self.reader.read_range(start, blocks).map_err(CopyError::Interrupted)?;
                    self.verifier.verify_blocks(start, blocks)?;
                    fetched += blocks.len() as u64;
                }
                file.seek(SeekFrom::Start(offset))?;
                files::write_contents(&mut file, chunk)?;
            }
            let done = offset + length as u64;
            if done.is_multiple_of(FLUSH_INTERVAL) {
                flush_file(&file)?;
            }
            report(done, total).map_err(CopyError::Interrupted)?;
        }
        file.set_len(total)?;
        file.seek(SeekFrom::End(0))?;
        files::write_contents(&mut file, self.tail.bytes_after_image(&self.release))?;
        flush_file(&file)?;
        Ok(fetched)
    }

    fn list_chunks(&self) -> impl Iterator<Item = (u64, usize)> + use<> {
        let total = self.release.manifest.verity.hash_offset;
        (0..total).step_by(CHUNK_LENGTH).map(move |offset| (offset, CHUNK_LENGTH.min((total - offset) as usize)))
    }
}

/// Returns where the missing blocks end that one request fetches from `start` on. Servers limit the rate of requests.
pub(super) fn find_run_end(start: u64, missing_blocks: impl Iterator<Item = u64>) -> u64 {
    let mut end = start;
    for offset in missing_blocks {
        if offset - end > MAX_GAP && offset >= end.next_multiple_of(CHUNK_LENGTH as u64) {
            break;
        }
        end = offset + BLOCK_SIZE as u64;
    }
    end
}

/// Enters a copied release into the slot table, and deletes the files that no slot names afterwards.
pub fn request_trial(
    root: &SystemRoot,
    slot: Slot,
    release: &VerifiedRelease,
    options: UpgradeOptions,
    emulated_version: Option<ReleaseVersion>,
    reason: &str,
) -> Result<Slots, HostError> {
    let result = slot_table::update_slots(root, |slots| {
        slots.stage_release(slot, release.digest, release.manifest.target_version(), options)?;
        slots.slots.entry(slot).and_modify(|content| content.minor = emulated_version.map(MinorUpgrade::new));
        slots.apply_event((slot, release.digest), SlotEvent::Request, reason, clock::unix_seconds())
    });
    remove_unused_files(root, &[])?;
    result
}

/// Deletes the files that no slot names, except for `kept` and those that other nodes need. Needs [`lock_maintenance`].
pub fn remove_unused_files(root: &SystemRoot, kept: &[Digest]) -> Result<(), HostError> {
    let used =
        slot_table::read_slots(root)?.slots.into_values().map(|content| content.digest).chain(kept.iter().copied());
    let needed = files::read_optional(&root.path(paths::NEEDED_FILES)).ok().flatten().unwrap_or_default();
    let needed: Vec<Digest> = serde_json::from_slice(&needed).unwrap_or_default();
    let used: Vec<_> = used.chain(needed).map(|digest| locate_release_file(root, digest)).collect();
    for file in files::list_directory(&root.path(paths::RELEASES)).unwrap_or_default() {
        if !used.contains(&file) {
            // The next upgrade tries again.
            let _ = files::remove_file(&file);
        }
    }
    Ok(())
}
