//! Lets systemd verify the unit files in a root directory that contains only them and the programs that they
//! start.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use image_builder::cache::Cache;
use image_builder::tools_tree::ToolsTree;
use image_builder::{command, find_repository_root};

use crate::summary::TestCounts;

/// Verifies every unit file of the image.
///
/// # Errors
/// systemd reports a problem in one of them.
pub fn verify_unit_files() -> Result<TestCounts> {
    let units = find_unit_files(&find_repository_root().join("units"))?;
    ensure!(!units.is_empty(), "there are no unit files");
    let root = tempfile::tempdir().context("can't create a root directory for the unit files")?;
    let folder = root.path().join("usr/lib/systemd/system");
    fs::create_dir_all(&folder)?;
    for unit in &units {
        let text = fs::read_to_string(unit).with_context(|| format!("can't read {}", unit.display()))?;
        for program in parse_programs(&text) {
            create_executable(&root.path().join(program.trim_start_matches('/')))?;
        }
        fs::copy(unit, folder.join(unit.file_name().context("a unit without a name")?))?;
    }
    let names = units.iter().filter_map(|unit| unit.file_name());
    // Uses systemd from the tools tree: the host's may be older than the image's and not know a setting.
    let mut verify = ToolsTree::ensure(&Cache::open()?)?.command("systemd-analyze");
    verify
        .args(["verify", "--man=no", "--generators=no", "--recursive-errors=no", "--root"])
        .arg(root.path())
        .args(names);
    command::run_command(&mut verify, "verify the unit files")?;
    Ok(TestCounts { passed: 1, failed: 0 })
}

/// Finds every unit file below `folder`.
fn find_unit_files(folder: &Path) -> Result<Vec<PathBuf>> {
    let unit_types = ["service", "socket", "target", "mount", "path", "timer"];
    let mut units = Vec::new();
    let mut pending = vec![folder.to_owned()];
    while let Some(folder) = pending.pop() {
        for entry in fs::read_dir(&folder).with_context(|| format!("can't list {}", folder.display()))?.flatten() {
            let path = entry.path();
            if path.is_dir() {
                pending.push(path);
            } else if path.extension().is_some_and(|end| unit_types.iter().any(|unit_type| end == *unit_type)) {
                units.push(path);
            }
        }
    }
    units.sort();
    Ok(units)
}

/// Returns the absolute paths of the programs that a unit starts.
fn parse_programs(unit: &str) -> impl Iterator<Item = &str> {
    unit.lines()
        .filter_map(|line| line.strip_prefix("Exec"))
        .filter_map(|line| line.split_once('='))
        .filter_map(|(_, command)| command.split_whitespace().next())
        .map(|program| program.trim_start_matches(['-', '+', '!', ':', '@']))
        .filter(|program| program.starts_with('/'))
}

fn create_executable(path: &Path) -> Result<()> {
    let parent = path.parent().context("a program without a directory")?;
    fs::create_dir_all(parent)?;
    fs::write(path, "")?;
    Ok(fs::set_permissions(path, fs::Permissions::from_mode(0o755))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_are_read_without_their_exec_prefixes() {
        let unit =
            "[Service]\nExecStartPre=-/usr/bin/a x\nExecStart=+/b\nExecReload=kill\nExecStop=\nEnvironment=E=/c\n";
        assert_eq!(parse_programs(unit).collect::<Vec<_>>(), ["/usr/bin/a", "/b"]);
    }

    #[test]
    fn no_import_fills_the_console_while_containerd_is_missing() {
        let units = find_unit_files(&find_repository_root().join("units")).unwrap();
        let texts = units.iter().map(|unit| fs::read_to_string(unit).unwrap());
        let imports: Vec<_> = texts.filter(|text| text.contains("/kubeboot images")).collect();
        assert_eq!(imports.len(), 2);
        for text in imports {
            assert!(text.contains("\nExecStartPre=/usr/bin/test -S /run/containerd/containerd.sock\n"), "{text}");
        }
    }
}
