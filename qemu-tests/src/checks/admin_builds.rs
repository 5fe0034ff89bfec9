//! The ways in which admins get kubeboot for their own computers.

use std::process::Command;

use anyhow::{Result, ensure};
use base::architecture::Architecture;
use image_builder::cache::{Cache, remove_directory};
use image_builder::command::{capture_output, run_command};
use image_builder::find_repository_root;
use image_builder::kubeboot_binary::check_kubeboot;
use image_builder::tools_tree::ToolsTree;

use super::{CheckOptions, ONE_PASSED, SkippedCheckError, cargo_command};
use crate::level::Level;
use crate::summary::TestCounts;

const MACOS_TARGET: &str = "aarch64-apple-darwin";
/// A version of which conda-forge has the compiler and both standard libraries. It is older than the workspace's.
const RUST_VERSION: &str = "1.96.0";

/// Type-checks kubeboot and its libraries for macOS. Compiling the C of aws-lc and zstd, and linking would need Apple's SDK.
pub(super) fn check_macos_build(options: CheckOptions) -> Result<TestCounts> {
    let root = Cache::open()?.root().join(format!("rust-{RUST_VERSION}"));
    if !root.join("lib/rustlib").join(MACOS_TARGET).exists() {
        if options.level < Level::Gate {
            return Err(SkippedCheckError("the cache has no Rust for macOS; --gate gets it").into());
        }
        remove_directory(&root)?;
        let mut download = Command::new("micromamba");
        download.args(["create", "--yes", "--quiet", "--no-deps", "--override-channels", "--channel", "conda-forge"]);
        let packages = ["rust", "rust-std-x86_64-unknown-linux-gnu", &format!("rust-std-{MACOS_TARGET}")];
        download.arg("--prefix").arg(&root).args(packages.map(|name| format!("{name}=={RUST_VERSION}")));
        if run_command(&mut download, "download Rust for macOS").is_err() {
            return Err(SkippedCheckError("micromamba is missing or can't get Rust's library for macOS").into());
        }
    }
    let mut cargo = cargo_command(&["check", "--quiet", "--locked", "--package", "kubeboot", "--target", MACOS_TARGET]);
    cargo.env("RUSTC", root.join("bin/rustc")).args(["--ignore-rust-version", "--target-dir"]).arg(root.join("target"));
    // These values replace the build script of aws-lc-sys, whose library is named after its version.
    let package = capture_output(&mut cargo_command(&["pkgid", "aws-lc-sys"]), "read the version of aws-lc-sys")?;
    let version = package.trim().rsplit('@').next().unwrap_or_default().replace('.', "_");
    for value in ["rustc-cfg=['universal','aws_lc_has_native_private_seed']", "include=''"] {
        cargo.arg("--config").arg(format!("target.{MACOS_TARGET}.aws_lc_{version}.{value}"));
    }
    cargo.arg("--config").arg(format!("target.{MACOS_TARGET}.zstd.include=''"));
    run_command(&mut cargo, "check kubeboot for macOS").map(|()| ONE_PASSED)
}

/// A computer that has never built for arm64 gets none of its tools.
pub(super) fn check_arm64_build() -> Result<TestCounts> {
    let cache = Cache::open()?;
    if !ToolsTree::is_cached(&cache, Architecture::Arm64) {
        return Err(
            SkippedCheckError("the cache has no tools for arm64; ./image/release --arch arm64 gets them").into()
        );
    }
    check_kubeboot(&cache, Architecture::Arm64).map(|()| ONE_PASSED)
}

/// Installs from this folder, and from its last commit.
pub(super) fn check_cargo_install() -> Result<TestCounts> {
    let (repository, folder) = (find_repository_root(), tempfile::tempdir()?);
    if !repository.join(".git").exists() {
        return Err(SkippedCheckError("this copy is no git repository").into());
    }
    let url = format!("file://{}", repository.display());
    for source in [&["--path", "init/kubeboot"][..], &["--git", &url, "kubeboot"]] {
        let mut cargo = cargo_command(&["install", "--quiet", "--locked", "--force", "--profile", "tools"]);
        run_command(cargo.args(source).arg("--root").arg(folder.path()), "install kubeboot")?;
        let version = capture_output(Command::new(folder.path().join("bin/kubeboot")).arg("version"), "run kubeboot")?;
        ensure!(version.contains(env!("CARGO_PKG_VERSION")), "the installed kubeboot says: {version}");
    }
    Ok(ONE_PASSED)
}
