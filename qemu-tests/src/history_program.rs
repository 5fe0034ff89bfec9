//! Builds and tests `qemu-tests/history`, which records the requests of a cluster's clients and checks them with Porcupine.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use image_builder::cache::{Cache, CacheKey, EntryCheck};
use image_builder::command::run_command;
use image_builder::{components, find_repository_root};

const FOLDER: &str = "qemu-tests/history";

/// Returns the program, which is built once for each state of its source.
pub(crate) fn build_history_program() -> Result<PathBuf> {
    let key = CacheKey::builder("history 1").files("source", &find_repository_root().join(FOLDER))?.finish();
    let build = |folder: &Path| {
        let mut go = create_go_command("build");
        run_command(go.arg("-o").arg(folder.join("history")), &format!("build {FOLDER}"))
    };
    Ok(Cache::open()?.get_or_create("components/history", &key, EntryCheck::Content, build)?.join("history"))
}

pub(crate) fn test_history_program() -> Result<()> {
    run_command(&mut create_go_command("test"), &format!("test the Go code of {FOLDER}"))
}

pub(crate) fn vet_history_program() -> Result<()> {
    run_command(&mut create_go_command("vet"), &format!("vet the Go code of {FOLDER}"))
}

/// With the flags of the release, Go compiles its standard library once for both.
fn create_go_command(subcommand: &str) -> Command {
    let mut go = components::create_go_command();
    go.current_dir(find_repository_root().join(FOLDER)).env("CGO_ENABLED", "0").args([subcommand, "-trimpath"]);
    go
}
