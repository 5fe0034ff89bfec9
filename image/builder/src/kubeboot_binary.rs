//! Builds the kubeboot binary that machines run.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use base::architecture::Architecture;
use serde_json::Value;

use crate::cache::{Cache, CacheKey, CacheKeyBuilder, EntryCheck, ensure_identical, remove_directory};
use crate::toolchain::{Toolchain, locate_cargo_home, name_rust_target};
use crate::{command, find_repository_root, host};

/// How kubeboot is compiled and packed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum BuildProfile {
    /// As users get it: small and reproducible.
    #[default]
    Shipped,
    /// For trying kubeboot or an edit: compiled incrementally and without optimisation, and compressed weakly.
    Quick,
}

/// Builds kubeboot for machines. It is linked statically, so that one binary runs in the initrd, in the image and in
/// the static pods' image. Returns the file, which later builds do not change.
///
/// # Errors
/// It does not compile.
pub fn build_kubeboot(cache: &Cache, profile: BuildProfile) -> Result<PathBuf> {
    build_kubeboot_for(cache, profile, Architecture::HOST)
}

/// The same for machines of this architecture. For the other one, it is always optimised: a quick build could share no
/// library with this program, and is mostly for an emulator.
///
/// # Errors
/// It does not compile.
pub fn build_kubeboot_for(cache: &Cache, profile: BuildProfile, architecture: Architecture) -> Result<PathBuf> {
    host::ensure_packages(&["gcc", "libc6-dev"])?;
    let toolchain = Toolchain::ensure(cache, architecture)?;
    let is_quick = profile == BuildProfile::Quick && toolchain.is_native();
    let name = if is_quick { "kubeboot-quick".to_owned() } else { name_shipped_build(&toolchain) };
    let _lock = lock_build(cache, &name)?;
    let key = compute_cache_key(&toolchain)?;
    let entry = cache.get_or_create(&name, &key, EntryCheck::Content, |folder| {
        eprintln!("       building kubeboot for {architecture}");
        let built = match is_quick {
            false => recompile_kubeboot(&toolchain, &locate_target_folder(cache, &toolchain))?,
            true => compile_incrementally(cache)?,
        };
        // Otherwise the cache would keep a binary of the changed sources under the key of the old ones.
        ensure!(
            compute_cache_key(&toolchain)? == key,
            "kubeboot's sources were changed while it was built. Fix: build again"
        );
        fs::copy(&built, folder.join("kubeboot")).map(drop).with_context(|| format!("Cannot copy {}", built.display()))
    })?;
    Ok(entry.join("kubeboot"))
}

fn name_shipped_build(toolchain: &Toolchain) -> String {
    if toolchain.is_native() { "kubeboot".to_owned() } else { format!("kubeboot-{}", toolchain.architecture()) }
}

fn lock_build(cache: &Cache, name: &str) -> Result<fs::File> {
    let lock = fs::File::create(cache.root().join(format!("{name}-binary.lock")))
        .context("Cannot create the lock of the kubeboot build")?;
    lock.lock().context("Cannot lock the kubeboot build")?;
    Ok(lock)
}

/// Another Rust may compile for the other architecture, and would replace the build scripts in a shared folder.
fn locate_target_folder(cache: &Cache, toolchain: &Toolchain) -> PathBuf {
    let ending = if toolchain.is_native() { String::new() } else { toolchain.architecture().to_string() };
    cache.root().join("target").with_extension(ending)
}

/// Checks the types of kubeboot for an architecture.
///
/// # Errors
/// It does not compile.
pub fn check_kubeboot(cache: &Cache, architecture: Architecture) -> Result<()> {
    let toolchain = Toolchain::ensure(cache, architecture)?;
    let (_lock, target) =
        (lock_build(cache, &name_shipped_build(&toolchain))?, locate_target_folder(cache, &toolchain));
    remove_own_crates(&toolchain, &target)?;
    let mut check = build_cargo_command(&toolchain, &target, "check")?;
    command::run_command(
        check.args(["--locked", "--package", "kubeboot"]),
        &format!("check kubeboot for {architecture}"),
    )
}

/// Returns a command for cargo that writes programs to `output`, and shares compiled libraries with the profile `tools`
/// of this checkout's commands (`image/target.sh`).
#[must_use]
pub fn build_tools_cargo_command(cache: &Cache, output: &Path) -> Command {
    let shared = std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| cache.root().join("target"), PathBuf::from);
    let mut cargo = Command::new("cargo");
    cargo.env("CARGO_BUILD_BUILD_DIR", shared).env("CARGO_TARGET_DIR", output);
    // A released commit may lack `.cargo/config.toml`, and cargo would compile the shared AWS-LC again for it.
    cargo.env("AWS_LC_SYS_NO_JITTER_ENTROPY", "1");
    cargo
}

/// Gives kubeboot's libraries the features that they have in a build of the whole workspace. `cargo rustc` takes only
/// one package, and would otherwise compile them again.
pub const QUICK_FEATURES: &str = "--features=protocol/tools,node/sample";

/// Compiles what has changed, and returns the path of the binary. Only the last step needs to know that the binary is
/// static, so the libraries are those of the tests.
fn compile_incrementally(cache: &Cache) -> Result<PathBuf> {
    let output = cache.root().join("target.quick");
    let mut build = build_tools_cargo_command(cache, &output);
    build.current_dir(find_repository_root()).args(["rustc", "--quiet", "--locked", "--profile", "tools"]);
    build.args(["--package", "kubeboot", QUICK_FEATURES, "--bin", "kubeboot", "--", "-Cstrip=symbols"]);
    command::run_command(build.args(STATIC_LINK_FLAGS.split(' ')), "compile kubeboot")?;
    Ok(output.join("tools/kubeboot"))
}

/// Cargo compares times, so it would consider files up to date that another checkout compiled after this one was changed.
fn remove_own_crates(toolchain: &Toolchain, target: &Path) -> Result<()> {
    let mut clean = build_cargo_command(toolchain, target, "clean")?;
    command::run_command(clean.arg("--workspace"), "remove kubeboot's earlier build")
}

fn recompile_kubeboot(toolchain: &Toolchain, target: &Path) -> Result<PathBuf> {
    remove_own_crates(toolchain, target).and_then(|()| compile_kubeboot(toolchain, target))
}

/// Returns a cache key of everything that can change a byte of the binary. The lock file pins the dependencies.
fn compute_cache_key(toolchain: &Toolchain) -> Result<CacheKey> {
    let rustc = command::capture_output(toolchain.rustc()?.arg("-vV"), "read rustc's version")?;
    let gcc = command::capture_output(toolchain.gcc().arg("--version"), "read gcc's version")?;
    let key = CacheKey::builder("kubeboot binary 2")
        .architecture(toolchain.architecture())
        .input("rustc", rustc)
        .input("gcc", gcc)
        .input("flags", STATIC_LINK_FLAGS);
    Ok(add_sources(key, &find_repository_root())?.finish())
}

/// Adds the workspace's own files that the binary is made of.
fn add_sources(mut key: CacheKeyBuilder, root: &Path) -> Result<CacheKeyBuilder> {
    let crates = list_own_crates(root)?;
    let of_crates = crates.iter().flat_map(|folder| [folder.join("Cargo.toml"), folder.join("src")]);
    for source in [".cargo/config.toml", "Cargo.toml", "Cargo.lock"].map(PathBuf::from).into_iter().chain(of_crates) {
        key = key.files(&source.to_string_lossy(), &root.join(&source))?;
    }
    Ok(key)
}

/// Asks Cargo for the folders, below `root`, of the binary's crate and of those that it depends on.
fn list_own_crates(root: &Path) -> Result<BTreeSet<PathBuf>> {
    let mut cargo = Command::new("cargo");
    cargo.current_dir(root).args(["metadata", "--format-version=1", "--no-deps", "--offline"]);
    let metadata: Value = serde_json::from_str(&command::capture_output(&mut cargo, "list the workspace's crates")?)?;
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let (packages, root) = (list(&metadata["packages"]), metadata["workspace_root"].as_str().unwrap_or_default());
    let (mut wanted, mut folders) = (vec![Value::from("kubeboot")], BTreeSet::new());
    while let Some(name) = wanted.pop() {
        let package = packages.iter().find(|it| it["name"] == name).with_context(|| format!("no crate {name}"))?;
        let manifest = Path::new(package["manifest_path"].as_str().unwrap_or_default()).strip_prefix(root)?;
        if folders.insert(manifest.with_file_name("")) {
            let own = list(&package["dependencies"]).into_iter().filter(|it| it["path"].is_string());
            wanted.extend(own.filter(|it| it["kind"] != "dev").map(|it| it["name"].clone()));
        }
    }
    Ok(folders)
}

/// Compiles kubeboot and all its dependencies again, and compares the result with `first`.
///
/// # Errors
/// It does not compile, or a byte differs.
pub fn verify_reproducible_build(cache: &Cache, first: &Path, architecture: Architecture) -> Result<()> {
    eprintln!("Building kubeboot again to compare the binaries");
    let target = cache.root().join("target.again");
    remove_directory(&target)?;
    ensure_identical(first, &compile_kubeboot(&Toolchain::ensure(cache, architecture)?, &target)?)?;
    remove_directory(&target)
}

/// Runs cargo, and returns the path of the binary in `target`.
fn compile_kubeboot(toolchain: &Toolchain, target: &Path) -> Result<PathBuf> {
    let mut build = build_cargo_command(toolchain, target, "build")?;
    command::run_command(build.args(["--locked", "--package", "kubeboot"]), "compile kubeboot")?;
    Ok(target.join(name_rust_target(toolchain.architecture())).join("release/kubeboot"))
}

fn build_cargo_command(toolchain: &Toolchain, target: &Path, subcommand: &str) -> Result<Command> {
    let mut cargo = toolchain.cargo()?;
    // Without a target, cargo would use the flags for build scripts too.
    cargo.args([subcommand, "--quiet", "--release", "--target", &name_rust_target(toolchain.architecture())]);
    if !toolchain.is_native() && subcommand != "clean" {
        // Debian's Rust, which stands in if rustup's lacks the target, is a version or two behind.
        cargo.arg("--ignore-rust-version");
    }
    cargo.env("CARGO_TARGET_DIR", target).env("RUSTFLAGS", build_rust_flags()).env_remove("CARGO_ENCODED_RUSTFLAGS");
    Ok(cargo)
}

const STATIC_LINK_FLAGS: &str = "-C target-feature=+crt-static";

/// Returns [`STATIC_LINK_FLAGS`] and a flag that replaces the path of the dependencies' sources with `/cargo`, so
/// that the binary contains no path of the build machine.
fn build_rust_flags() -> String {
    let remap =
        locate_cargo_home().map(|home| format!(" --remap-path-prefix={}=/cargo", home.display())).unwrap_or_default();
    format!("{STATIC_LINK_FLAGS}{remap}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn edit_in_any_crate_of_the_binary_changes_the_cache_key() {
        let copy = tempfile::tempdir().unwrap();
        let mut tar = Command::new("sh");
        tar.current_dir(find_repository_root()).arg("-c");
        tar.arg("tar -c --exclude=target .cargo Cargo.* init image/builder qemu-tests/Cargo.toml qemu-tests/src | tar -xC \"$0\"");
        command::run_command(tar.arg(copy.path()), "copy the workspace").unwrap();
        let compute = || add_sources(CacheKey::builder("test"), copy.path()).unwrap().finish();
        let changes_key = |library: &Path| {
            let before = compute();
            fs::write(library, "// edited").unwrap();
            compute() != before
        };
        let mut find = Command::new("find");
        find.arg(copy.path().join("init")).args(["-path", "*/src/lib.rs", "-not", "-path", "*/init/fuzz/*"]);
        let libraries = command::capture_output(&mut find, "list the crates").unwrap();
        assert!(libraries.lines().count() >= 10, "{libraries}");
        for library in libraries.lines() {
            assert!(changes_key(Path::new(library)), "{library}");
        }
        assert!(!changes_key(&copy.path().join("qemu-tests/src/lib.rs")));
    }
}
