//! Writes the bill of materials that `--output` puts beside a release or an image.

use std::fs;

use anyhow::Result;
use image_builder::cache::Cache;
use image_builder::components::{ComponentSource, collect_components};
use image_builder::sbom::{DebianPackages, list_release_packages, write_sbom};

use super::ONE_PASSED;
use crate::scenario::check_contains;
use crate::summary::TestCounts;

pub(super) fn check_release_packages() -> Result<TestCounts> {
    let packages = list_release_packages(&collect_components(&Cache::open()?, &ComponentSource::default())?)?;
    let folder = tempfile::tempdir()?;
    let release = folder.path().join("release");
    fs::write(&release, "")?;
    write_sbom(&release, ("kubeboot-release", "1"), packages, &DebianPackages::new())?;
    let expected = ["pkg:golang/k8s.io/kubernetes@", "pkg:golang/go.universe.tf/metallb@", "pkg:cargo/tokio@"];
    check_contains(&fs::read_to_string(release.with_extension("cdx.json"))?, &expected).map(|()| ONE_PASSED)
}
