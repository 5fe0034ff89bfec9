//! dm-verity's hash tree: format 1, SHA-256, blocks of 4096 bytes, no superblock, the salt before each block.
//! Source: the kernel's Documentation/admin-guide/device-mapper/verity.rst; checked against veritysetup.

use std::io::{self, Read};

use sha2::{Digest as _, Sha256};

use crate::release::ReleaseReadError;
use crate::release::manifest::{BLOCK_SIZE, Digest, VerityParameters, count_tree_blocks};

/// A hash tree as it is stored on disk, top level first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HashTree {
    /// The digest of the top block. It is enough to verify everything below.
    pub root_hash: Digest,
    pub blocks: Vec<u8>,
}

/// Reads exactly `data_blocks` blocks, and builds their hash tree.
///
/// # Errors
/// The data can't be read, or ends early.
pub fn build_hash_tree(data: &mut impl Read, data_blocks: u64, salt: &[u8]) -> io::Result<HashTree> {
    let mut block = vec![0; BLOCK_SIZE];
    let mut digests = Vec::new();
    for _ in 0..data_blocks {
        data.read_exact(&mut block)?;
        digests.extend_from_slice(&hash_block(salt, &block));
    }
    Ok(build_upper_levels(digests, salt))
}

/// Builds the tree over the digests of the data blocks.
fn build_upper_levels(mut digests: Vec<u8>, salt: &[u8]) -> HashTree {
    let mut levels = Vec::new();
    while digests.len() > 32 {
        digests.resize(digests.len().next_multiple_of(BLOCK_SIZE), 0);
        let next_level = digests.as_chunks::<BLOCK_SIZE>().0.iter().flat_map(|block| hash_block(salt, block)).collect();
        levels.push(std::mem::replace(&mut digests, next_level));
    }
    let mut root = [0; 32];
    root[..digests.len()].copy_from_slice(&digests);
    levels.reverse();
    HashTree { root_hash: Digest(root), blocks: levels.concat() }
}

/// Verifies the blocks of an image in any order, as dm-verity does.
#[derive(Debug)]
pub struct BlockVerifier {
    salt: Digest,
    digests: Vec<u8>,
}

impl BlockVerifier {
    /// Verifies the hash tree at the start of `bytes` against the signed parameters.
    pub fn new(parameters: &VerityParameters, bytes: &[u8]) -> Result<Self, ReleaseReadError> {
        let tree = bytes.get(..count_tree_blocks(parameters.data_blocks) as usize * BLOCK_SIZE);
        let tree = tree.ok_or(ReleaseReadError::HashTree)?;
        let length = parameters.data_blocks as usize * 32;
        let digests = match tree.len().checked_sub(length.next_multiple_of(BLOCK_SIZE)) {
            Some(start) => tree[start..start + length].to_vec(),
            // An image of one block has no tree.
            None => parameters.root_hash.0.to_vec(),
        };
        let rebuilt = build_upper_levels(digests.clone(), &parameters.salt.0);
        match rebuilt.root_hash == parameters.root_hash && rebuilt.blocks == tree {
            true => Ok(BlockVerifier { salt: parameters.salt, digests }),
            false => Err(ReleaseReadError::HashTree),
        }
    }

    /// Returns the first bytes of the digest of the block at `offset`: enough to look for it in another release.
    pub fn fingerprint_block(&self, offset: u64) -> Option<[u8; 8]> {
        self.digests.get(offset as usize / BLOCK_SIZE * 32..)?.first_chunk().copied()
    }

    /// Verifies whole blocks that begin at `offset` in the image.
    pub fn verify_blocks(&self, offset: u64, blocks: &[u8]) -> Result<(), ReleaseReadError> {
        let mut expected = self.digests.as_chunks().0.iter().skip(offset as usize / BLOCK_SIZE);
        match blocks.chunks(BLOCK_SIZE).position(|block| expected.next() != Some(&hash_block(&self.salt.0, block))) {
            Some(index) => Err(ReleaseReadError::Block { offset: offset + (index * BLOCK_SIZE) as u64 }),
            None => Ok(()),
        }
    }
}

fn hash_block(salt: &[u8], block: &[u8]) -> [u8; 32] {
    Sha256::new().chain_update(salt).chain_update(block).finalize().into()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use crate::release::verity::*;

    /// Makes data in which block n holds the number n, little-endian, 1024 times.
    fn make_data(blocks: u32) -> Vec<u8> {
        (0..blocks).flat_map(|n| n.to_le_bytes().repeat(BLOCK_SIZE / 4)).collect()
    }

    /// The salt of all releases.
    const SALT: &[u8; 32] = b"kubeboot release\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0";

    /// Root hash and SHA-256 of the tree as `veritysetup format --no-superblock --hash=sha256` (cryptsetup 2.6.1)
    /// created them from the same data, for trees of one, two and three levels, full and nearly empty.
    #[test]
    fn hash_trees_match_veritysetup() {
        for (blocks, root, tree_sha256) in [
            (
                2,
                "1f79f20b2c17c7f835bd11aa882dc0af525a6c41fa9f96486b96d97cff5a7228",
                "934fe2ce38568b01bd95caecfba6ccb469ffa661921e1228606e6b653d2281b6",
            ),
            (
                128,
                "f93190b7d5ee10f9f63ba3c9a3251fa3802248237b6a95cbc3557fe5208d5e8b",
                "91d9696734d51074cace354cd9af54b8e7ca51257494f8b6dc21751629c6bb8d",
            ),
            (
                129,
                "bef222be23ff68d03534de1cc88da7b2c518b8a487af155c1d949c955bb1a252",
                "6a6830bdea57732d9edd2e5cf26e7c90e7549056f2a8dc248c52f7780135f08f",
            ),
            (
                300,
                "4b923d9dd3571815fab0fcad14a81b7782b6fe2a5d5eaa4f795bf03bcd89eff8",
                "33b45cafc9f84c1b7886e8f0bea6b6092627b86fdb5503d35c51ead9e5d4f2ea",
            ),
            (
                16385,
                "ada45232456ad5cf926be33b4aebd4ef6d15018debe3deaf21ffb1e4d808ec9b",
                "99d34e17c9c419b3a615eff892b764706bfbb7092c440326718e2d25b12054f2",
            ),
        ] {
            let tree = build_hash_tree(&mut make_data(blocks).as_slice(), blocks.into(), SALT).unwrap();
            assert_eq!(tree.root_hash.to_string(), root, "{blocks}");
            assert_eq!(Digest(Sha256::digest(&tree.blocks).into()).to_string(), tree_sha256, "{blocks}");
        }
    }

    #[test]
    fn single_block_needs_no_tree() {
        let tree = build_hash_tree(&mut make_data(1).as_slice(), 1, SALT).unwrap();
        assert_eq!(tree.root_hash.to_string(), "505dd59627f8c68e0c3c4bf4cfb002a2a0459af9b18ba8e52ec24519e06e217a");
        assert!(tree.blocks.is_empty());
    }

    #[test]
    fn truncated_data_is_an_error() {
        let error = build_hash_tree(&mut make_data(3).as_slice(), 4, SALT).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]
        #[test]
        fn tree_length_matches_the_computed_one(blocks in 1..600_u32) {
            let tree = build_hash_tree(&mut make_data(blocks).as_slice(), blocks.into(), &[]).unwrap();
            prop_assert_eq!(tree.blocks.len() as u64, count_tree_blocks(blocks.into()) * BLOCK_SIZE as u64);
        }
    }
}
