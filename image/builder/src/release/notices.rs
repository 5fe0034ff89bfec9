//! Collects the licences and notices of all that is linked into a release's programs. Most of these licences ask a
//! distributor to pass them on, and some to say where the source is.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use serde_json::Value;

use crate::cache::{Cache, CacheKey, EntryCheck};
use crate::command::capture_output;
use crate::components::{Components, create_go_command};
use crate::find_repository_root;
use crate::sbom::{Package, list_release_packages};
use crate::toolchain::{Toolchain, name_rust_target};

/// The paths in a release.
pub const NOTICES_PATH: &str = "share/notices.txt";
pub const PACKAGES_PATH: &str = "share/packages.json";

const NOTICE_NAMES: [&str; 7] = ["licen", "unlicen", "copying", "copyright", "notice", "patents", "authors"];
const SOURCE_ENDINGS: [&str; 8] = [".go", ".rs", ".c", ".h", ".py", ".sh", ".json", ".yaml"];
/// These have other modules' licences, or files that no program contains.
const SKIPPED_FOLDERS: [&str; 7] = ["vendor", "LICENSES", "testdata", "test", "tests", "docs", "hack"];
/// The packages of the build machine whose static libraries are in kubeboot, runc and pause.
const C_LIBRARIES: [&str; 3] = ["libc6-dev", "libgcc-s1", "libseccomp-dev"];
/// The licences to which those packages' files refer.
const COMMON_LICENCES: [&str; 2] = ["LGPL-2.1", "GPL-3"];

const INTRODUCTION: &str = "\
The programs of this release contain the parts below. Each is followed by the numbers of its licences and notices, whose
texts are at the end. kubeboot's own code has the first of them, the Apache License 2.0.

The source of each part is public in the version that is named:
  golang  go mod download NAME@VERSION
  cargo   the crate NAME in VERSION; std comes with Rust
  deb     apt-get source NAME=VERSION, from the distribution's archive or its snapshots
kubeboot's own source builds every program again, also with another version of a C library.
";

/// Returns a folder with [`NOTICES_PATH`] and [`PACKAGES_PATH`]. With `is_official`, programs from elsewhere may have
/// modules whose source can't be downloaded.
pub(super) fn build_notices(cache: &Cache, components: &Components, is_official: bool) -> Result<PathBuf> {
    let mut packages = list_release_packages(components)?;
    let toolchain = Toolchain::ensure(cache, components.architecture)?;
    let rust = capture_output(toolchain.rustc()?.arg("--version"), "read rustc's version")?;
    packages.insert(Package::new("cargo", "std", rust.split(' ').nth(1).unwrap_or_default()));
    let libraries = list_c_libraries(&toolchain)?;
    let key = CacheKey::builder("notices 1").input("packages", format!("{packages:?} {libraries:?} {INTRODUCTION}"));
    cache.get_or_create("notices", &key.architecture(components.architecture).finish(), EntryCheck::Content, |folder| {
        let (mut parts, crates) = (libraries.clone(), locate_crates(&name_rust_target(components.architecture))?);
        for package in &packages {
            let source = match package.kind.as_str() {
                "golang" => {
                    locate_go_module(package).or_else(|error| if is_official { Ok(None) } else { Err(error) })?
                }
                _ => crates.get(package).cloned(),
            };
            parts.insert(package.clone(), source.map_or(Ok(Vec::new()), |source| find_notices(&source, package))?);
        }
        fs::create_dir(folder.join("share"))?;
        fs::write(folder.join(NOTICES_PATH), render_notices(INTRODUCTION, &parts)?)?;
        Ok(fs::write(folder.join(PACKAGES_PATH), serde_json::to_vec(&packages)?)?)
    })
}

/// Renders the notices of programs that consist of these Go modules, and are no part of a release.
pub(crate) fn render_go_notices(modules: &BTreeSet<Package>) -> Result<String> {
    let find = |module: &Package| {
        let files = locate_go_module(module)?.map_or(Ok(Vec::new()), |source| find_notices(&source, module))?;
        Ok((module.clone(), files))
    };
    let introduction =
        "The programs contain these Go modules. The numbers refer to the licences and notices at the end.\n";
    render_notices(introduction, &modules.iter().map(find).collect::<Result<_>>()?)
}

fn list_c_libraries(toolchain: &Toolchain) -> Result<BTreeMap<Package, Vec<PathBuf>>> {
    // It fails for a package that is not installed, which then is in no program, and lists the others.
    let mut query = toolchain.command("dpkg-query");
    let output = query
        .args(["--show", "--showformat=${Package} ${source:Package} ${source:Version}\n"])
        .args(C_LIBRARIES.map(|name| toolchain.name_library_package(name)))
        .output();
    let text = String::from_utf8_lossy(&output.context("Cannot list the C libraries")?.stdout).into_owned();
    let describe = |line: &str| {
        let [name, source, version] = line.split_whitespace().collect::<Vec<_>>()[..] else { return None };
        let licences = COMMON_LICENCES.map(|name| format!("usr/share/common-licenses/{name}"));
        let files =
            [format!("usr/share/doc/{name}/copyright")].into_iter().chain(licences).map(|it| toolchain.root().join(it));
        Some((Package::new("deb", source, version), files.filter(|file| file.is_file()).collect()))
    };
    Ok(text.lines().filter_map(describe).collect())
}

/// Returns the folder of each crate that comes from a registry.
fn locate_crates(target: &str) -> Result<BTreeMap<Package, PathBuf>> {
    let mut cargo = Command::new("cargo");
    cargo.current_dir(find_repository_root()).args(["metadata", "--quiet", "--locked", "--format-version=1"]);
    let metadata: Value = capture_output(cargo.args(["--filter-platform", target]), "locate the crates")?.parse()?;
    let locate = |it: &Value| {
        let package = Package::new("cargo", it["name"].as_str()?, it["version"].as_str()?);
        Some((
            package,
            Path::new(it["manifest_path"].as_str().filter(|_| it["source"].is_string())?).parent()?.to_owned(),
        ))
    };
    Ok(metadata["packages"].as_array().into_iter().flatten().filter_map(locate).collect())
}

/// Returns a module's folder in Go's cache, and downloads it if that was emptied since the build.
fn locate_go_module(package: &Package) -> Result<Option<PathBuf>> {
    let run = |arguments: &[&str]| {
        let purpose = format!("find the source of {}", package.name);
        capture_output(create_go_command().current_dir("/").args(arguments), &purpose)
            .map(|text| text.trim().to_owned())
    };
    if package.name == "stdlib" {
        return Ok(Some(run(&["env", "GOROOT"])?.into()));
    }
    let module = format!("{}@{}", package.name, package.version);
    // The cache writes a capital letter as `!` and the small one.
    let escaped: String = module
        .chars()
        .flat_map(|c| c.is_ascii_uppercase().then_some('!').into_iter().chain([c.to_ascii_lowercase()]))
        .collect();
    let folder = Path::new(&run(&["env", "GOMODCACHE"])?).join(escaped);
    if !folder.exists() {
        run(&["mod", "download", &module])?;
    }
    Ok(Some(folder))
}

/// Lists the files with licences and notices, also those of code that the package has taken from elsewhere.
fn find_notices(source: &Path, package: &Package) -> Result<Vec<PathBuf>> {
    let (mut pending, mut files) = (vec![source.to_owned()], Vec::new());
    while let Some(folder) = pending.pop() {
        for entry in fs::read_dir(&folder).with_context(|| format!("Cannot list {}", folder.display()))? {
            let (path, name) = entry.map(|entry| (entry.path(), entry.file_name().to_string_lossy().into_owned()))?;
            if path.is_file() && is_notice(&name) {
                files.push(path);
            } else if path.is_dir() && package.name != "stdlib" && !SKIPPED_FOLDERS.contains(&name.as_str()) {
                pending.push(path);
            }
        }
    }
    files.sort();
    Ok(files)
}

fn is_notice(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    NOTICE_NAMES.iter().any(|start| name.starts_with(start)) && !SOURCE_ENDINGS.iter().any(|end| name.ends_with(end))
}

/// Hundreds of parts have the same text, which stands only once.
fn render_notices(introduction: &str, parts: &BTreeMap<Package, Vec<PathBuf>>) -> Result<String> {
    let read = |file: &PathBuf| {
        let bytes = fs::read(file).with_context(|| format!("Cannot read {}", file.display()))?;
        anyhow::Ok(String::from_utf8_lossy(&bytes).replace('\r', "").trim().to_owned())
    };
    let (mut texts, mut notices) = (vec![read(&find_repository_root().join("LICENSE"))?], format!("{introduction}\n"));
    for (Package { kind, name, version }, files) in parts {
        let mut numbers = BTreeSet::new();
        for text in files.iter().map(read).collect::<Result<Vec<_>>>()? {
            let known = texts.iter().position(|known| *known == text);
            texts.extend(known.is_none().then_some(text));
            numbers.insert(known.unwrap_or(texts.len() - 1) + 1);
        }
        let numbers: Vec<String> = numbers.iter().map(|number| format!("[{number}]")).collect();
        let numbers = if numbers.is_empty() { "its source names its licence".to_owned() } else { numbers.join(" ") };
        writeln!(notices, "{kind} {name} {version}: {numbers}")?;
    }
    (1..).zip(texts).try_for_each(|(number, text)| write!(notices, "\n===== [{number}] =====\n{text}\n"))?;
    Ok(notices)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_text_stands_once_and_code_is_no_notice() {
        let folder = tempfile::tempdir().unwrap();
        let files = [
            ("a/LICENSE", "MIT\r\n"),
            ("a/license.go", "code"),
            ("a/third_party/x/COPYING.txt", "BSD"),
            ("a/vendor/y/LICENSE", "of another module"),
            ("b/Licence.md", "MIT"),
            ("c/README", ""),
        ];
        for (path, text) in files.map(|(name, text)| (folder.path().join(name), text)) {
            fs::create_dir_all(path.parent().unwrap()).and_then(|()| fs::write(path, text)).unwrap();
        }
        let parts = ["a", "b", "c"].map(|name| Package::new("golang", name, "v1"));
        let parts = parts.map(|it| (it.clone(), find_notices(&folder.path().join(&it.name), &it).unwrap()));
        let notices = render_notices(INTRODUCTION, &parts.into()).unwrap();
        assert!(
            notices.contains("golang a v1: [2] [3]\ngolang b v1: [2]\ngolang c v1: its source names its licence\n")
        );
        assert!(notices.ends_with("===== [2] =====\nMIT\n\n===== [3] =====\nBSD\n"), "{notices}");
    }
}
