//! Builds and signs small release files for tests.
#![allow(clippy::unwrap_used, reason = "values for tests")]

use std::io::Cursor;
use std::sync::OnceLock;

use minisign::KeyPair;

use crate::architecture::Architecture;
use crate::release::manifest::{Digest, ErofsImage, FORMAT, OsLevelRange, VerityParameters};
use crate::release::trailer::Extent;
use crate::release::{ReleaseKeys, ReleaseManifest, Trailer, verity};

/// Returns two key pairs, which stay the same for the whole test run.
pub fn key_pairs() -> &'static [KeyPair; 2] {
    static PAIRS: OnceLock<[KeyPair; 2]> = OnceLock::new();
    PAIRS.get_or_init(|| {
        [(); 2].map(|()| KeyPair::generate_unencrypted_keypair(minisign::KeyAlgorithm::Ed25519).unwrap())
    })
}

pub fn keys() -> ReleaseKeys {
    ReleaseKeys::parse(&key_file()).unwrap()
}

/// The public keys as an OS image has them.
pub fn key_file() -> String {
    key_pairs().iter().map(|pair| pair.pk.to_base64() + "\n").collect()
}

/// Signs `message` with one of the [`key_pairs`].
pub fn sign(pair: usize, message: &[u8]) -> String {
    minisign::sign(None, &key_pairs()[pair].sk, Cursor::new(message), Some("test"), Some("test")).unwrap().into_string()
}

/// An "image" of 5000 bytes. It does not fill its last block, so the file has padding.
fn image() -> Vec<u8> {
    (0..5000_u32).map(|n| (n % 251) as u8).collect()
}

pub fn manifest() -> ReleaseManifest {
    let image = image();
    let mut padded = image.clone();
    padded.resize(2 * crate::release::manifest::BLOCK_SIZE, 0);
    let tree = verity::build_hash_tree(&mut padded.as_slice(), 2, &[7; 32]).unwrap();
    ReleaseManifest {
        format: FORMAT,
        architecture: Architecture::Amd64,
        kubernetes: "1.37.2".into(),
        build: 3,
        version: "1.37.2-3".parse().unwrap(),
        created: "2026-10-27T12:01:04Z".parse().unwrap(),
        expires: "2027-10-27T12:01:04Z".parse().unwrap(),
        upgradable_from: "1.36.0-0".parse().unwrap(),
        lowest_allowed: "1.37.0-0".parse().unwrap(),
        os: OsLevelRange { min: 1, max: 2 },
        erofs: ErofsImage { length: 5000, sha256: Digest(<sha2::Sha256 as sha2::Digest>::digest(&image).into()) },
        verity: VerityParameters {
            algorithm: "sha256".into(),
            root_hash: tree.root_hash,
            salt: Digest([7; 32]),
            data_block_size: 4096,
            hash_block_size: 4096,
            data_blocks: 2,
            hash_offset: 8192,
        },
        components: [("kube".to_owned(), "1.37.2".to_owned())].into(),
        needs_reboot: false,
        revoked_keys: Vec::new(),
        removed_apis: Vec::new(),
        os_image: None,
    }
}

/// Returns the manifest of the same release for arm64.
pub fn move_to_arm64(manifest: ReleaseManifest) -> ReleaseManifest {
    let [min, max] = [manifest.os.min, manifest.os.max].map(|level| Architecture::Arm64.translate_os_level(level));
    ReleaseManifest { architecture: Architecture::Arm64, os: OsLevelRange { min, max }, ..manifest }
}

/// Builds a release file with this manifest and this signature.
pub fn build_file(manifest: &[u8], signature: &str) -> Vec<u8> {
    let mut file = image();
    file.resize(2 * crate::release::manifest::BLOCK_SIZE, 0);
    let tree = verity::build_hash_tree(&mut file.as_slice(), 2, &[7; 32]).unwrap();
    file.extend_from_slice(&tree.blocks);
    let manifest_extent = Extent { offset: file.len() as u64, length: manifest.len() as u64 };
    file.extend_from_slice(manifest);
    let signature_extent = Extent { offset: file.len() as u64, length: signature.len() as u64 };
    file.extend_from_slice(signature.as_bytes());
    file.extend_from_slice(&Trailer { manifest: manifest_extent, signature: signature_extent }.to_bytes());
    file
}

/// Builds a correctly signed release file with this manifest.
pub fn build_release(manifest: &ReleaseManifest) -> Vec<u8> {
    let bytes = manifest.to_bytes().unwrap();
    build_file(&bytes, &sign(0, &bytes))
}

/// Builds a release of Kubernetes 1.37.2 for OS images of level 1 to 2.
pub fn build_numbered_release(build: u32) -> Vec<u8> {
    build_release(&ReleaseManifest { build, version: format!("1.37.2-{build}").parse().unwrap(), ..manifest() })
}
