//! The binaries of a release: built from pinned Go modules (`image/components/`), or taken from a folder of
//! official binaries.

mod build;
mod go_version;
mod groups;
mod official;
mod overlay;
mod pin;
mod versions;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use base::architecture::Architecture;
pub use build::create_go_command;
pub use go_version::describe_outdated_go;
pub use groups::{COMPONENT_GROUPS, ComponentGroup, InstallDirectory, Program};
pub use pin::pin_kubernetes;
pub use versions::{KubernetesVersion, find_kubernetes_version};

use crate::cache::Cache;
use crate::toolchain::Toolchain;

/// All components of a release, on the build machine's disk.
#[derive(Debug)]
pub struct Components {
    /// The architecture of the programs.
    pub architecture: Architecture,
    /// The version of Kubernetes in the release.
    pub kubernetes: KubernetesVersion,
    /// The path of each file in the release, and its path on this machine. Paths of the same file become hard links
    /// in the release.
    pub files: BTreeMap<String, PathBuf>,
    /// Each group's version, as its program reports it.
    pub versions: BTreeMap<String, String>,
}

/// Where the binaries come from.
#[derive(Debug, Clone)]
pub struct ComponentSource {
    /// The architecture of the programs; by default this computer's.
    pub architecture: Architecture,
    /// The version of Kubernetes; by default the first one in `image/components/versions.toml`.
    pub kubernetes: Option<String>,
    /// A folder with official binaries. If it has the programs of a group, they are used instead of building them.
    pub official_binaries: Option<PathBuf>,
    /// Builds every binary again without the cache, and fails if a byte differs from the cached one.
    pub verify_reproducible: bool,
}

impl Default for ComponentSource {
    fn default() -> Self {
        Self { architecture: Architecture::HOST, kubernetes: None, official_binaries: None, verify_reproducible: false }
    }
}

/// Builds the missing binaries and collects all files.
///
/// # Errors
/// A build failed, a program reports another version than its go.mod pins, or `official_binaries` has only some
/// programs of a group.
pub fn collect_components(cache: &Cache, source: &ComponentSource) -> Result<Components> {
    let (architecture, kubernetes) = (source.architecture, versions::select_kubernetes_version(cache, source)?);
    let toolchain = Toolchain::ensure(cache, architecture)?;
    let mut components = Components { architecture, kubernetes, files: BTreeMap::new(), versions: BTreeMap::new() };
    for group in COMPONENT_GROUPS {
        let (folder, expected) = match official::find_group_folder(source.official_binaries.as_deref(), group)? {
            Some(folder) => (folder, None),
            None => {
                let pinned = build::read_pinned_version(group, &components.kubernetes)?;
                (build::build_group(cache, group, &components.kubernetes, &pinned, source)?, Some(pinned))
            }
        };
        let reported = query_group_version(&toolchain, group, &folder)?;
        if let Some(expected) = expected.filter(|expected| *expected != reported) {
            bail!("{} reports version {reported}. Expected {expected}, as its go.mod pins", group.name);
        }
        components.versions.insert(group.name.to_owned(), reported);
        if group.name == overlay::GROUP {
            components.files.insert(format!("share/{}", overlay::DEFINITIONS), folder.join(overlay::DEFINITIONS));
        }
        for program in group.programs {
            components.files.extend(program.installed_files(&folder, source.official_binaries.as_deref()));
        }
    }
    let reported = &components.versions["kube"];
    if *reported != components.kubernetes.version {
        bail!("The binaries report Kubernetes {reported}. Expected {}", components.kubernetes.version);
    }
    Ok(components)
}

/// Builds one group into the cache, unless `source` has its official binaries.
///
/// # Errors
/// The build failed.
pub fn build_component_group(cache: &Cache, source: &ComponentSource, group: &ComponentGroup) -> Result<()> {
    let kubernetes = versions::select_kubernetes_version(cache, source)?;
    if official::find_group_folder(source.official_binaries.as_deref(), group)?.is_none() {
        let source = ComponentSource { verify_reproducible: false, ..source.clone() };
        build::build_group(cache, group, &kubernetes, &build::read_pinned_version(group, &kubernetes)?, &source)?;
    }
    Ok(())
}

/// Returns a folder with the six programs of the default Kubernetes as separate binaries, for
/// [`ComponentSource::official_binaries`]. They are built from the same pinned modules as our multi-call binary,
/// or taken from the cache.
///
/// # Errors
/// A build failed.
pub fn build_separate_kubernetes(cache: &Cache) -> Result<PathBuf> {
    build_with_default_kubernetes(cache, &groups::SEPARATE_KUBERNETES)
}

/// Returns a folder with upstream's conformance tests of the default Kubernetes: `e2e.test`, `ginkgo`, and the
/// programs of the tests' images. Builds them if the cache has none.
///
/// # Errors
/// A build failed.
pub fn build_conformance_tests(cache: &Cache) -> Result<PathBuf> {
    build_with_default_kubernetes(cache, &groups::CONFORMANCE_TESTS)
}

/// Returns kubeadm of the default Kubernetes. Builds it if the cache has none.
///
/// # Errors
/// The build failed.
pub fn build_kubeadm(cache: &Cache) -> Result<PathBuf> {
    Ok(build_with_default_kubernetes(cache, &groups::KUBEADM)?.join("kubeadm"))
}

/// Returns the program of AWS that mocks its metadata service. Builds it if the cache has none.
///
/// # Errors
/// The build failed.
pub fn build_ec2_metadata_mock(cache: &Cache) -> Result<PathBuf> {
    Ok(build_with_default_kubernetes(cache, &groups::EC2_METADATA_MOCK)?.join("ec2-metadata-mock"))
}

/// Returns the programs of NVIDIA's container toolkit by their paths below `/usr`. Builds them if the cache has none.
pub(crate) fn build_nvidia_toolkit(cache: &Cache, architecture: Architecture) -> Result<BTreeMap<String, PathBuf>> {
    let (group, kubernetes) = (&groups::NVIDIA_TOOLKIT, find_kubernetes_version(None)?);
    let source = ComponentSource { architecture, ..ComponentSource::default() };
    let version = build::read_pinned_version(group, &kubernetes)?;
    let folder = build::build_group(cache, group, &kubernetes, &version, &source)?;
    Ok(group.programs.iter().flat_map(|program| program.installed_files(&folder, None)).collect())
}

fn build_with_default_kubernetes(cache: &Cache, group: &ComponentGroup) -> Result<PathBuf> {
    let kubernetes = find_kubernetes_version(None)?;
    build::build_group(
        cache,
        group,
        &kubernetes,
        &build::read_pinned_version(group, &kubernetes)?,
        &ComponentSource::default(),
    )
}

/// Returns the source tree of the default Kubernetes, which Go has downloaded.
///
/// # Errors
/// Go does not find it.
pub fn find_kubernetes_sources() -> Result<PathBuf> {
    build::locate_module_sources(&groups::CONFORMANCE_TESTS)
}

/// Runs the tests of our own Go code. Returns how many groups have tests.
///
/// # Errors
/// A test failed. The error contains its output.
pub fn run_go_tests() -> Result<usize> {
    build::run_go_tests(COMPONENT_GROUPS)
}

/// Runs `go vet` on our own Go code, in the groups whose folder `is_selected` accepts, and in those that have tests.
/// Returns how many groups it examined.
///
/// # Errors
/// `go vet` has a finding. The error contains it.
pub fn vet_go_code(is_selected: impl Fn(&str) -> bool) -> Result<usize> {
    build::vet_go_code(COMPONENT_GROUPS, is_selected)
}

fn query_group_version(toolchain: &Toolchain, group: &ComponentGroup, folder: &Path) -> Result<String> {
    let (program, arguments) = group.version_command;
    // Official binaries are separate programs. The first argument of our multi-call binary is the program's name.
    let (name, arguments) = match arguments.split_first() {
        Some((first, rest)) if folder.join(first).is_file() => (*first, rest),
        _ => (program, arguments),
    };
    query_program_version(toolchain, &folder.join(name), arguments)
}

fn query_program_version(toolchain: &Toolchain, path: &Path, arguments: &[&str]) -> Result<String> {
    let output = toolchain
        .run_program(path)
        .args(arguments)
        .env_clear()
        .output()
        .with_context(|| format!("Cannot read the version of {}", path.display()))?;
    let text = format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    versions::find_first_version(&text)
        .with_context(|| format!("{} {} names no version: {text:?}", path.display(), arguments.join(" ")))
}
