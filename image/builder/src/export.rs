//! Writes a disk image in the formats that hypervisors and clouds import. `kubeboot image get` converts it.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use model::disk_image::format_value;
pub use model::disk_image::{DiskFormat, DiskSize};

use crate::cache::Cache;
use crate::command::run_command;
use crate::tools_tree::ToolsTree;

/// Writes the raw `disk` to `target`, a file or a device, in a format and with a size. `kubeboot` is the program.
///
/// # Errors
/// The cache or the target cannot be written.
pub fn export_disk(
    cache: &Cache,
    tools: &ToolsTree,
    kubeboot: &Path,
    disk: &Path,
    (format, size): (DiskFormat, Option<DiskSize>),
    target: &Path,
) -> Result<()> {
    // Programs of the tools tree can't write to the target: they have a `/var/lib` of their own.
    let folder = tempfile::tempdir_in(cache.root()).context("Cannot create a folder in the cache")?;
    let (mut convert, result) = (tools.command("env"), folder.path().join("result"));
    convert.arg(kubeboot).args(["image", "get", "--format", &format_value(format), "--image"]).arg(disk);
    convert.args(size.map(|size| format!("--size={}", size.0))).arg("--out").arg(&result);
    run_command(&mut convert, "convert the disk image")?;
    copy_disk(&result, target)
}

/// Copies a sparse disk image to a file or a device.
pub(crate) fn copy_disk(from: &Path, to: &Path) -> Result<()> {
    let mut copy = Command::new("cp");
    copy.args(["--sparse=always", "--reflink=auto", "--no-target-directory", "--"]).arg(from).arg(to);
    run_command(&mut copy, "copy the disk image")
}
