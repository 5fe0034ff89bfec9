//! Reads the superblock of an ext4 file system (the kernel's Documentation/filesystems/ext4/super.rst).

/// The position of the superblock, in bytes.
pub const SUPERBLOCK_OFFSET: u64 = 1024;
/// The length of the superblock, in bytes.
pub const SUPERBLOCK_BYTES: usize = 1024;

const MAGIC: u16 = 0xef53;
/// The flag in `s_feature_incompat` for 64-bit block numbers.
const INCOMPAT_64BIT: u32 = 0x80;
/// The flags in `s_feature_ro_compat` for quotas and for project ids.
const RO_COMPAT_QUOTA_AND_PROJECT: u16 = 0x100 | 0x2000;
/// The largest `s_log_block_size`: 1024 shifted left by 6 is a block of 64 KiB.
const MAX_LOG_BLOCK_SIZE: u32 = 6;

/// Returns the file system's length in bytes, or `None` if the superblock is invalid.
pub fn parse_length(superblock: &[u8; SUPERBLOCK_BYTES]) -> Option<u64> {
    let read_u32 = |offset: usize| {
        let bytes = superblock.get(offset..offset + 4).and_then(|bytes| bytes.try_into().ok());
        u32::from_le_bytes(bytes.unwrap_or_default())
    };
    let (blocks_low, log_block_size) = (read_u32(0x4), read_u32(0x18));
    let (incompatible_features, blocks_high) = (read_u32(0x60), read_u32(0x150));
    if superblock[0x38..0x3a] != MAGIC.to_le_bytes() || log_block_size > MAX_LOG_BLOCK_SIZE {
        return None;
    }
    // Without 64-bit block numbers, the field for the upper half has another meaning.
    let blocks_high = if incompatible_features & INCOMPAT_64BIT == 0 { 0 } else { blocks_high };
    ((u64::from(blocks_high) << 32) | u64::from(blocks_low)).checked_mul(1024 << log_block_size)
}

/// Returns whether a valid file system has neither quotas nor project ids, as an older kubeboot created it.
pub fn lacks_project_quotas(superblock: &[u8; SUPERBLOCK_BYTES]) -> bool {
    let features = u16::from_le_bytes([superblock[0x64], superblock[0x65]]);
    parse_length(superblock).is_some() && features & RO_COMPAT_QUOTA_AND_PROJECT == 0
}

/// Returns the label, if these bytes are a superblock or were one before some of them were damaged. blkid recognises
/// none with a wrong checksum. wipefs(8) clears only the magic number, and nothing counts after that.
pub fn find_label(superblock: &[u8; SUPERBLOCK_BYTES]) -> Option<String> {
    let magic = u16::from_le_bytes([superblock[0x38], superblock[0x39]]);
    let label = String::from_utf8_lossy(&superblock[0x78..0x88]).trim_end_matches('\0').to_owned();
    (magic == MAGIC || (magic != 0 && label.starts_with("kubeboot"))).then_some(label)
}

#[cfg(test)]
mod tests {
    use crate::disk::ext4::*;

    /// Builds the superblock of a file system with `blocks` blocks of 4096 bytes.
    fn build_superblock(blocks: u64, incompatible_features: u32) -> [u8; SUPERBLOCK_BYTES] {
        let mut bytes = [0; SUPERBLOCK_BYTES];
        for (offset, value) in [
            (0x4, blocks as u32),
            (0x18, 2),
            (0x38, MAGIC.into()),
            (0x60, incompatible_features),
            (0x150, (blocks >> 32) as u32),
        ] {
            bytes[offset..offset + 4].copy_from_slice(&value.to_le_bytes());
        }
        bytes
    }

    #[test]
    fn damaged_superblock_is_found_until_it_is_wiped() {
        let mut superblock = build_superblock(1 << 20, 0);
        assert_eq!(find_label(&superblock).as_deref(), Some(""));
        superblock[0x38] = b'X';
        assert_eq!(find_label(&superblock), None);
        superblock[0x78..0x88].copy_from_slice(b"kubeboot-volumes");
        assert_eq!(find_label(&superblock).as_deref(), Some("kubeboot-volumes"));
        superblock[0x38..0x3a].fill(0);
        assert_eq!(find_label(&superblock), None);
    }

    #[test]
    fn length_is_block_count_times_block_size() {
        assert_eq!(parse_length(&build_superblock(1 << 20, INCOMPAT_64BIT)), Some(4 << 30));
        assert_eq!(parse_length(&build_superblock((1 << 32) + 1, INCOMPAT_64BIT)), Some((16 << 40) + 4096));
        assert_eq!(parse_length(&build_superblock((1 << 32) + 1, 0)), Some(4096), "32-bit block numbers");
    }

    #[test]
    fn invalid_superblock_has_no_length() {
        assert_eq!(parse_length(&[0; SUPERBLOCK_BYTES]), None);
        assert_eq!(parse_length(&build_superblock(u64::MAX, INCOMPAT_64BIT)), None, "longer than any disk");
        let mut damaged = build_superblock(1, INCOMPAT_64BIT);
        damaged[0x18] = 40;
        assert_eq!(parse_length(&damaged), None);
    }
}
