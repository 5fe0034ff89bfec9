//! Lets the binary `addons` contain MetalLB's two programs, which would take 30 MiB of a release by themselves.
//!
//! Go can't import a `package main`. So the build lays copies of their files over two empty packages of
//! `image/components/addons`. Only the name of the package and of its function `main` differ from upstream's.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::build::{create_go_command, list_file_names, list_go_sources};
use crate::command;

/// The name of the group.
pub(super) const GROUP: &str = "addons";
/// The file with MetalLB's CustomResourceDefinitions, in the group's output and in `share/` of a release.
pub(super) const DEFINITIONS: &str = "metallb-crds.yaml";
const MODULE: &str = "go.universe.tf/metallb";
const PROGRAMS: [&str; 2] = ["controller", "speaker"];

/// The copies, which exist as long as this value.
pub(super) struct Overlay {
    copies: TempDir,
    upstream: PathBuf,
}

impl Overlay {
    /// `folder` has the group's go.mod.
    pub(super) fn create(folder: &Path) -> Result<Self> {
        let mut download = create_go_command();
        download.current_dir(folder).args(["mod", "download", "-json", MODULE]);
        let module: Value = command::capture_output(&mut download, "download MetalLB")?.parse()?;
        let upstream = PathBuf::from(module["Dir"].as_str().context("Go names no folder of MetalLB")?);
        let (copies, mut replacements) = (tempfile::tempdir()?, BTreeMap::new());
        for program in PROGRAMS {
            for name in list_go_sources(&upstream.join(program))? {
                let copy = copies.path().join(format!("{program}-{name}"));
                fs::write(&copy, make_importable(&read_text(&upstream.join(program).join(&name))?, program))?;
                replacements.insert(folder.join(program).join(name), copy);
            }
        }
        fs::write(copies.path().join("overlay.json"), json!({"Replace": replacements}).to_string())?;
        Ok(Overlay { copies, upstream })
    }

    /// Returns the flag for `go build`, `go test` and `go vet`.
    pub(super) fn flag(&self) -> String {
        format!("-overlay={}/overlay.json", self.copies.path().display())
    }

    pub(super) fn write_definitions(&self, output: &Path) -> Result<()> {
        let folder = self.upstream.join("config/crd/bases");
        let mut names = list_file_names(&folder)?;
        names.sort();
        let texts = names.iter().map(|name| read_text(&folder.join(name))).collect::<Result<Vec<_>>>()?;
        fs::write(output.join(DEFINITIONS), texts.join("\n---\n")).context("Cannot write MetalLB's definitions")
    }
}

fn read_text(path: &Path) -> Result<String> {
    fs::read_to_string(path).with_context(|| format!("Cannot read {}", path.display()))
}

fn make_importable(source: &str, package: &str) -> String {
    let rename = |line| match line {
        "package main" => format!("package {package}\n"),
        "func main() {" => "func Main() {\n".to_owned(),
        line => format!("{line}\n"),
    };
    source.lines().map(rename).collect()
}
