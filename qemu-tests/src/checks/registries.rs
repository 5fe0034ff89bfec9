//! Runs the tests that need a real registry, a real proxy and containerd's client.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use image_builder::cache::Cache;
use image_builder::command::run_command;
use image_builder::components::{ComponentSource, collect_components};
use image_builder::host;

use super::run_ignored_tests;
use crate::summary::TestCounts;

pub(super) fn run_registry_tests() -> Result<TestCounts> {
    host::ensure_packages(&["iproute2", "mount", "openssl", "util-linux"])?;
    let folder = tempfile::tempdir().context("can't create a temporary folder")?;
    unpack_servers(folder.path())?;
    let programs = folder.path().join("usr/bin");
    let components = collect_components(&Cache::open()?, &ComponentSource::default())?;
    let containerd = components.files.get("bin/containerd").context("the release has no containerd")?;
    symlink(containerd, programs.join("ctr")).context("can't link ctr")?;
    run_ignored_tests(&["--lib", "release::registry_tests::"], &[("REGISTRY_PROGRAMS", &programs.to_string_lossy())])
}

/// Only unpacks the packages: an installation would start a registry that listens on every address of this computer.
fn unpack_servers(folder: &Path) -> Result<()> {
    let run_apt = |arguments: &[&str]| {
        run_command(Command::new("apt-get").args(arguments).current_dir(folder), "download a registry and a proxy")
    };
    let download = || run_apt(&["download", "docker-registry", "tinyproxy-bin"]);
    download().or_else(|_| run_apt(&["update"]).and_then(|()| download()))?;
    for package in fs::read_dir(folder)?.collect::<Result<Vec<_>, _>>()? {
        run_command(Command::new("dpkg-deb").arg("--extract").arg(package.path()).arg(folder), "unpack a package")?;
    }
    Ok(())
}
