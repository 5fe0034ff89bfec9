//! The trailer: the last 64 bytes of a release file, which say where its manifest and signature are.

use crate::fix::Problem;

/// The first bytes of a trailer.
pub const MAGIC: &[u8; 16] = b"KUBEBOOT-RELEASE";
/// The only format so far.
pub const FORMAT: u32 = 1;
/// A trailer's length in bytes.
pub const TRAILER_LENGTH: usize = 64;
/// Maximum length of a manifest, in bytes.
pub const MAX_MANIFEST_LENGTH: u64 = 64 * 1024;
/// Maximum length of a signature, in bytes.
pub const MAX_SIGNATURE_LENGTH: u64 = 4 * 1024;

/// A range of bytes in a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Extent {
    /// Where it starts.
    pub offset: u64,
    /// Its length; never 0.
    pub length: u64,
}

/// A trailer that fits its file: the manifest, the signature and the trailer follow each other without gaps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Trailer {
    /// The manifest, at most [`MAX_MANIFEST_LENGTH`] bytes.
    pub manifest: Extent,
    /// The signature, at most [`MAX_SIGNATURE_LENGTH`] bytes.
    pub signature: Extent,
}

/// Why the last bytes of a file are not a valid trailer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TrailerError {
    /// The file is truncated, or of another kind.
    #[error("this is not a release file, or it is truncated: it does not end with a release trailer")]
    NoMagic,
    /// This kubeboot does not know the file's format.
    #[error("{}", Problem::new(
        format!("the release file has format {_0}, and this kubeboot reads format 1"),
        "upgrade kubeboot first",
    ))]
    Format(u32),
    /// Reserved bytes are not 0.
    #[error("the release file is damaged: reserved bytes of its trailer are not zero")]
    Reserved,
    /// The parts do not fit the file or each other.
    #[error(
        "the release file is damaged: its trailer puts {part} at offset {offset}, {length} bytes long, which does not fit a file of {file_length} bytes"
    )]
    Misplaced {
        /// The part that does not fit.
        part: &'static str,
        /// The part's offset, according to the trailer.
        offset: u64,
        /// The part's length, according to the trailer.
        length: u64,
        file_length: u64,
    },
}

impl Trailer {
    /// Returns the end of a release file whose hash tree ends at `offset`: the manifest, its signature and the trailer.
    #[must_use]
    pub fn build_envelope(offset: u64, manifest: &[u8], signature: &str) -> Vec<u8> {
        let trailer = Trailer {
            manifest: Extent { offset, length: manifest.len() as u64 },
            signature: Extent { offset: offset + manifest.len() as u64, length: signature.len() as u64 },
        };
        [manifest, signature.as_bytes(), &trailer.to_bytes()].concat()
    }

    /// Parses the last [`TRAILER_LENGTH`] bytes of a file of this length.
    ///
    /// # Errors
    /// The bytes are not a trailer, or the trailer does not fit the file.
    pub fn parse(bytes: &[u8], file_length: u64) -> Result<Self, TrailerError> {
        let bytes: &[u8; TRAILER_LENGTH] = bytes.try_into().map_err(|_| TrailerError::NoMagic)?;
        if !bytes.starts_with(MAGIC) {
            return Err(TrailerError::NoMagic);
        }
        let format = u32::from_le_bytes(read_bytes(bytes, 16));
        if format != FORMAT {
            return Err(TrailerError::Format(format));
        }
        if read_bytes::<4>(bytes, 20) != [0; 4] || read_bytes::<8>(bytes, 56) != [0; 8] {
            return Err(TrailerError::Reserved);
        }
        let number = |offset| u64::from_le_bytes(read_bytes(bytes, offset));
        let manifest = Extent { offset: number(24), length: number(32) };
        let signature = Extent { offset: number(40), length: number(48) };
        let trailer_offset = file_length.checked_sub(TRAILER_LENGTH as u64);
        check_extent("the signature", signature, MAX_SIGNATURE_LENGTH, trailer_offset, file_length)?;
        check_extent("the manifest", manifest, MAX_MANIFEST_LENGTH, Some(signature.offset), file_length)?;
        Ok(Self { manifest, signature })
    }

    /// Formats the trailer.
    #[must_use]
    pub fn to_bytes(self) -> [u8; TRAILER_LENGTH] {
        let mut bytes = [0; TRAILER_LENGTH];
        bytes[..16].copy_from_slice(MAGIC);
        bytes[16..20].copy_from_slice(&FORMAT.to_le_bytes());
        let numbers = [self.manifest.offset, self.manifest.length, self.signature.offset, self.signature.length];
        for (field, number) in bytes[24..56].as_chunks_mut().0.iter_mut().zip(numbers) {
            *field = number.to_le_bytes();
        }
        bytes
    }
}

/// Reads `N` bytes at `offset`. The callers pass only constants within the trailer.
fn read_bytes<const N: usize>(bytes: &[u8; TRAILER_LENGTH], offset: usize) -> [u8; N] {
    let mut part = [0; N];
    part.copy_from_slice(&bytes[offset..offset + N]);
    part
}

/// Checks that an extent has an allowed length, and ends exactly at `end`.
fn check_extent(
    part: &'static str,
    extent: Extent,
    max_length: u64,
    end: Option<u64>,
    file_length: u64,
) -> Result<(), TrailerError> {
    let Extent { offset, length } = extent;
    let fits = (1..=max_length).contains(&length) && end.is_some() && offset.checked_add(length) == end;
    if fits { Ok(()) } else { Err(TrailerError::Misplaced { part, offset, length, file_length }) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use crate::release::trailer::*;

    const FILE_LENGTH: u64 = 10_000;

    fn trailer() -> Trailer {
        let signature = Extent { offset: FILE_LENGTH - TRAILER_LENGTH as u64 - 200, length: 200 };
        Trailer { manifest: Extent { offset: signature.offset - 1000, length: 1000 }, signature }
    }

    #[test]
    fn trailer_is_read_back() {
        assert_eq!(Trailer::parse(&trailer().to_bytes(), FILE_LENGTH), Ok(trailer()));
    }

    #[test]
    fn later_trailer_format_asks_for_an_upgrade() {
        let mut bytes = trailer().to_bytes();
        bytes[16] = 2;
        assert_eq!(Trailer::parse(&bytes, FILE_LENGTH), Err(TrailerError::Format(2)));
    }

    #[test]
    fn trailer_of_a_file_of_another_length_is_rejected() {
        for file_length in [0, 63, FILE_LENGTH - 1, FILE_LENGTH + 1, u64::MAX] {
            assert!(
                matches!(Trailer::parse(&trailer().to_bytes(), file_length), Err(TrailerError::Misplaced { .. })),
                "{file_length}"
            );
        }
    }

    #[test]
    fn extents_that_overflow_are_rejected() {
        let signature = Extent { offset: u64::MAX - 99, length: 200 };
        let bytes = Trailer { signature, ..trailer() }.to_bytes();
        assert!(matches!(Trailer::parse(&bytes, 164), Err(TrailerError::Misplaced { part: "the signature", .. })));
    }

    proptest! {
        #[test]
        fn any_changed_byte_is_noticed(offset in 0..TRAILER_LENGTH, change in 1..=u8::MAX) {
            let mut bytes = trailer().to_bytes();
            bytes[offset] ^= change;
            prop_assert!(Trailer::parse(&bytes, FILE_LENGTH).is_err());
        }

        #[test]
        fn parsed_trailer_is_formatted_the_same(bytes in prop::collection::vec(any::<u8>(), 40), file_length: u64) {
            let mut whole = trailer().to_bytes();
            whole[24..].copy_from_slice(&bytes);
            if let Ok(trailer) = Trailer::parse(&whole, file_length) {
                prop_assert_eq!(trailer.to_bytes(), whole);
            }
        }

        #[test]
        fn every_layout_is_read_back(start in 0..u64::MAX / 2, manifest in 1..=MAX_MANIFEST_LENGTH, signature in 1..=MAX_SIGNATURE_LENGTH) {
            let manifest = Extent { offset: start, length: manifest };
            let signature = Extent { offset: start + manifest.length, length: signature };
            let trailer = Trailer { manifest, signature };
            let file_length = signature.offset + signature.length + TRAILER_LENGTH as u64;
            prop_assert_eq!(Trailer::parse(&trailer.to_bytes(), file_length), Ok(trailer));
        }
    }
}
