//! Reads a release in parts, from a file or from a server.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

use base::release::verity::BlockVerifier;
use base::release::{ReleaseKeys, ReleaseReadError, ReleaseTail, VerifiedRelease};

const CHUNK_LENGTH: usize = 1 << 20;

/// A release file that can be read in any order.
pub trait RangeReader {
    fn length(&mut self) -> io::Result<u64>;
    fn read_range(&mut self, offset: u64, buffer: &mut [u8]) -> io::Result<()>;
    /// Announces that the next reads ascend to `end` with only small gaps, so that one request can serve them all.
    fn expect_reads_until(&mut self, _end: u64) {}
}

impl RangeReader for File {
    fn length(&mut self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read_range(&mut self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.read_exact_at(buffer, offset)
    }
}

/// Opens a regular file, and does not wait for a pipe or a device.
pub fn open_regular_file(path: &Path) -> io::Result<File> {
    let file = File::options().read(true).custom_flags(nix::libc::O_NONBLOCK).open(path)?;
    match file.metadata()?.is_file() {
        true => Ok(file),
        false => Err(io::Error::new(io::ErrorKind::InvalidInput, "it is not a regular file")),
    }
}

/// Reads the end of a release file, unverified.
pub fn read_tail(reader: &mut dyn RangeReader) -> Result<ReleaseTail, ReleaseReadError> {
    let mut tail = ReleaseTail::allocate(reader.length()?)?;
    // A download limits the time of each read, and an OS image's tail has several MiB.
    reader.expect_reads_until(tail.offset + tail.bytes.len() as u64);
    for (offset, chunk) in (tail.offset..).step_by(CHUNK_LENGTH).zip(tail.bytes.chunks_mut(CHUNK_LENGTH)) {
        reader.read_range(offset, chunk)?;
    }
    Ok(tail)
}

/// Verifies the signature, and then reads and verifies every block.
pub fn verify_release(reader: &mut dyn RangeReader, keys: &ReleaseKeys) -> Result<VerifiedRelease, ReleaseReadError> {
    let tail = read_tail(reader)?;
    let release = tail.verify(keys)?;
    let verifier = BlockVerifier::new(&release.manifest.verity, tail.bytes_after_image(&release))?;
    let (mut buffer, total) = (vec![0; CHUNK_LENGTH], release.manifest.verity.hash_offset);
    reader.expect_reads_until(total);
    for offset in (0..total).step_by(CHUNK_LENGTH) {
        let chunk = &mut buffer[..CHUNK_LENGTH.min((total - offset) as usize)];
        reader.read_range(offset, chunk)?;
        verifier.verify_blocks(offset, chunk)?;
    }
    Ok(release)
}

#[cfg(any(test, feature = "sample"))]
impl RangeReader for Vec<u8> {
    fn length(&mut self) -> io::Result<u64> {
        Ok(self.len() as u64)
    }

    fn read_range(&mut self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        io::Read::read_exact(&mut &self[offset as usize..], buffer)
    }
}
