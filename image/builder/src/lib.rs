//! Builds components, releases and images.
//!
//! Every result is a folder in the [`cache`]. Its key depends on its inputs, so a repeated command builds only what
//! changed.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a build tool reads and writes files, and runs programs"
)]

pub mod accelerator;
pub mod admin_key;
mod bios_notice;
pub mod boot;
pub mod cache;
pub mod command;
pub mod components;
pub mod debian_mirrors;
mod drivers;
pub mod export;
pub mod hardware;
pub mod host;
pub mod image;
pub mod installer;
pub mod kubeboot_binary;
mod nvidia;
pub mod oci;
pub mod os_upgrade;
pub mod parallel;
pub mod progress;
pub mod publish;
pub mod qemu;
pub mod release;
mod restricted_packages;
pub mod sbom;
pub mod secure_boot;
pub mod signing_keys;
pub mod size_limits;
pub mod slow_clock;
pub mod tar;
mod toolchain;
pub mod tools_tree;

use std::path::{Path, PathBuf};

/// Returns the root of the repository in which this program was compiled. `image/target.sh` compiles it again for
/// another checkout.
#[must_use]
pub fn find_repository_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).map(Path::to_path_buf).unwrap_or_default()
}
