//! Builds the only image that kubeboot's pods use, as an OCI archive: a static `pause`, an empty `/tmp`, and
//! nothing else.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use base::architecture::Architecture;
use model::kubernetes::PAUSE_IMAGE;
use serde_json::json;

use crate::cache::{Cache, CacheKey, EntryCheck, ensure_identical};
use crate::oci::build_image_archive_for;
use crate::tar::TarWriter;
use crate::toolchain::Toolchain;
use crate::{command, find_repository_root, host};

/// Returns the archive. With `rebuild`, compiles the program again and compares it.
///
/// # Errors
/// The C program cannot be compiled, or a byte differs.
pub fn build_archive(cache: &Cache, architecture: Architecture, rebuild: bool) -> Result<Vec<u8>> {
    pack_oci_archive(architecture, &build_pause(cache, architecture, rebuild)?)
}

/// Compiles pause, or takes it from the cache. Returns the program.
///
/// # Errors
/// As [`build_archive`].
pub fn build_pause(cache: &Cache, architecture: Architecture, rebuild: bool) -> Result<Vec<u8>> {
    host::ensure_packages(&["gcc", "libc6-dev"])?;
    let source = find_repository_root().join("image/components/pause/pause.c");
    let toolchain = Toolchain::ensure(cache, architecture)?;
    let version = command::capture_output(toolchain.gcc().arg("--version"), "read gcc's version")?;
    let key = CacheKey::builder("pause 1")
        .files("source", &source)?
        .input("gcc", version)
        .architecture(architecture)
        .finish();
    let folder = cache.get_or_create("components/pause", &key, EntryCheck::Content, |folder| {
        compile_pause(&toolchain, &source, &folder.join("pause"))
    })?;
    let path = folder.join("pause");
    if rebuild {
        let again = cache.root().join("components/pause.again");
        compile_pause(&toolchain, &source, &again)?;
        ensure_identical(&path, &again)?;
        fs::remove_file(&again).with_context(|| format!("Cannot remove {}", again.display()))?;
    }
    fs::read(&path).with_context(|| format!("Cannot read {}", path.display()))
}

fn compile_pause(toolchain: &Toolchain, source: &Path, output: &Path) -> Result<()> {
    let mut gcc = toolchain.gcc();
    // C23, by the name that the gcc of Debian 12 and Ubuntu 24.04 knows too.
    gcc.args(["-std=gnu2x", "-Os", "-Wall", "-Wextra", "-Werror", "-static", "-s", "-Wl,--build-id=none", "-o"])
        .arg(output)
        .arg(source);
    command::run_command(&mut gcc, "compile pause")
}

fn pack_oci_archive(architecture: Architecture, pause: &[u8]) -> Result<Vec<u8>> {
    let mut layer = TarWriter::default();
    layer.add_file("pause", 0o755, pause)?;
    layer.add_directory("tmp", 0o1777)?;
    build_image_archive_for(
        architecture,
        PAUSE_IMAGE,
        &json!({ "Entrypoint": ["/pause"], "WorkingDir": "/" }),
        &layer.finish(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compares only the text in the archive, with a line for each part.
    #[test]
    fn archive_is_an_oci_layout_with_the_image_name() {
        let archive = pack_oci_archive(Architecture::Amd64, b"not really a program").unwrap();
        let text: String = String::from_utf8_lossy(&archive).chars().filter(|c| *c == '{' || !c.is_control()).collect();
        let parts: Vec<&str> = text.split("{\"").collect();
        insta::assert_snapshot!(parts.join("\n{\""));
    }

    #[test]
    fn archive_reader_finds_the_image_name() {
        let archive = pack_oci_archive(Architecture::Amd64, b"not really a program").unwrap();
        let contents = configuration::archive::read_archive(std::io::Cursor::new(archive)).unwrap();
        assert_eq!(contents.images.iter().map(|image| image.name.as_deref()).collect::<Vec<_>>(), [Some(PAUSE_IMAGE)]);
    }

    #[test]
    fn archive_depends_only_on_the_program() {
        assert_eq!(
            pack_oci_archive(Architecture::Amd64, b"x").unwrap(),
            pack_oci_archive(Architecture::Amd64, b"x").unwrap()
        );
        assert_ne!(
            pack_oci_archive(Architecture::Amd64, b"x").unwrap(),
            pack_oci_archive(Architecture::Amd64, b"y").unwrap()
        );
    }
}
