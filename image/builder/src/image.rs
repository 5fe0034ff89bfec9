//! Builds the OS image: runs mkosi on a copy of `image/mkosi`, with the units, kubeboot and the factory release
//! added.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{fs, io};

use anyhow::{Context, Result, ensure};
use base::architecture::Architecture;
use base::release::manifest::OsImageInfo;
pub use model::disk_image::Platform;
use model::disk_image::pe;
use model::upgrade::packages::select_added_packages;

use crate::cache::{Cache, CacheKey, EntryCheck, remove_directory};
use crate::kubeboot_binary::BuildProfile;
use crate::progress::Progress;
use crate::release::{ReleaseInputs, choose_os_levels, prepare_factory_release};
use crate::restricted_packages::RESTRICTED_PACKAGES;
use crate::sbom::{self, DebianPackages, Package};
use crate::secure_boot::SecureBootKey;
use crate::size_limits::ShippedFile;
use crate::tools_tree::ToolsTree;
use crate::{command, debian_mirrors, nvidia};

const PACKAGES_FILE: &str = "packages.json";
/// The names of the packages in the root file system, on one line.
const ROOT_PACKAGES_FILE: &str = "root-packages";
/// The Go modules of programs that are neither Debian's nor the release's. Most images lack this file.
const MODULES_FILE: &str = "modules.json";
/// The lists of source packages that the scripts in `image/mkosi` write.
const SOURCE_LISTS: [&str; 3] = ["kubeboot.sources", "initrd.sources", "built.sources"];

/// What can be chosen about an image, apart from its release.
#[derive(Debug, Clone)]
pub struct ImageOptions {
    /// The kind of machine that the image is for.
    pub platform: Platform,
    /// That of its release.
    pub architecture: Architecture,
    /// A name for the image's additions. Machines that have it upgrade only to images with the same one.
    pub variant: Option<String>,
    /// Adds a shell on the serial console and an ssh server.
    pub debug: bool,
    /// A machine upgrades only to an image with a higher version than its own.
    pub version: u32,
    /// Added to the kernel command line.
    pub kernel_parameters: Vec<String>,
    /// Further packages of Debian.
    pub packages: Vec<String>,
    /// Packages of Debian whose kernel modules DKMS builds.
    pub dkms_packages: Vec<String>,
    /// Adds NVIDIA's open driver and its container toolkit.
    pub nvidia: bool,
    /// Further kernel modules for the initrd.
    pub drivers: Vec<String>,
    /// Signs the boot loader and the kernel image.
    pub secure_boot: Option<SecureBootKey>,
}

impl Default for ImageOptions {
    fn default() -> Self {
        Self {
            platform: Platform::Vm,
            architecture: Architecture::HOST,
            variant: None,
            debug: false,
            version: 1,
            kernel_parameters: Vec::new(),
            packages: Vec::new(),
            dkms_packages: Vec::new(),
            nvidia: false,
            drivers: Vec::new(),
            secure_boot: None,
        }
    }
}

impl ImageOptions {
    pub(crate) fn name_platform(&self) -> String {
        self.platform.format_name(self.architecture, self.variant.as_deref())
    }

    fn list_dkms_packages(&self) -> Vec<String> {
        self.dkms_packages.iter().cloned().chain(self.nvidia.then(|| nvidia::DRIVER_PACKAGE.to_owned())).collect()
    }

    pub(crate) fn list_requested_packages(&self) -> Vec<String> {
        let toolkit = self.nvidia.then(|| nvidia::TOOLKIT_PACKAGE.to_owned());
        self.packages.iter().cloned().chain(self.list_dkms_packages()).chain(toolkit).collect()
    }

    pub(crate) fn describe_image(&self) -> OsImageInfo {
        OsImageInfo {
            level: choose_os_levels(self.architecture).max,
            revision: OsImageInfo::REVISION,
            version: self.version,
            platform: self.name_platform(),
            packages: Some(self.list_requested_packages()),
            shell: self.debug,
            signer: self.secure_boot.as_ref().map(|key| key.fingerprint.clone()),
            ..OsImageInfo::default()
        }
    }
}

/// The inputs of an image.
#[derive(Debug, Clone)]
pub struct ImageInputs {
    pub options: ImageOptions,
    /// The kubeboot program. It is statically linked, because it also runs in the initrd.
    pub kubeboot: PathBuf,
    /// How that program was compiled.
    pub profile: BuildProfile,
    /// The factory release.
    pub release: PathBuf,
    /// The public keys that releases must be signed with, in the format of the image's `release-keys` file.
    pub release_keys: String,
}

/// A finished image: a folder in the cache. It is read and copied, never changed.
#[derive(Debug, Clone)]
pub struct OsImage {
    folder: PathBuf,
}

impl OsImage {
    /// Returns the image that an earlier build wrote into `folder`.
    #[must_use]
    pub fn from_folder(folder: PathBuf) -> Self {
        Self { folder }
    }

    /// The whole disk, raw and sparse: a GPT with the ESP, the root partition and its hash tree.
    #[must_use]
    pub fn disk(&self) -> PathBuf {
        self.folder.join("disk.raw")
    }

    /// The kernel, for a boot without firmware.
    #[must_use]
    pub fn kernel(&self) -> PathBuf {
        self.folder.join("vmlinuz")
    }

    /// The unified kernel image that the disk has on its ESP.
    #[must_use]
    pub fn unified_kernel(&self) -> PathBuf {
        self.folder.join("kernel.efi")
    }

    /// The initrd, for a boot without firmware.
    #[must_use]
    pub fn initrd(&self) -> PathBuf {
        self.folder.join("initrd")
    }

    /// Reads the kernel command line with the root hash, for a boot without firmware.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn command_line(&self) -> Result<String> {
        let path = self.folder.join("cmdline");
        fs::read_to_string(&path).with_context(|| format!("Cannot read {}", path.display()))
    }

    /// Reads the list of Debian's packages in the image and its initrd.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn packages(&self) -> Result<DebianPackages> {
        let path = self.folder.join(PACKAGES_FILE);
        Ok(serde_json::from_slice(&fs::read(&path).with_context(|| format!("Cannot read {}", path.display()))?)?)
    }

    /// Returns the packages of its `release`, Debian's source packages, and the Go modules of its further programs.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn add_modules(&self, release: &BTreeSet<Package>) -> Result<BTreeSet<Package>> {
        let (path, mut packages) = (self.folder.join(MODULES_FILE), release.clone());
        for (name, version) in self.read_sources()?.iter().filter_map(|source| source.split_once('=')) {
            packages.insert(Package::new(sbom::DEBIAN_SOURCE, name, version));
        }
        match fs::read(&path) {
            Ok(bytes) => Ok(&packages | &serde_json::from_slice::<BTreeSet<_>>(&bytes)?),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(packages),
            Err(error) => Err(error).with_context(|| format!("Cannot read {}", path.display())),
        }
    }

    /// Lists the packages that its builder has `requested`, and those that have come with them.
    pub(crate) fn list_added_packages(&self, requested: &[String]) -> Result<Vec<String>> {
        let path = self.folder.join(ROOT_PACKAGES_FILE);
        let names = fs::read_to_string(&path).with_context(|| format!("Cannot read {}", path.display()))?;
        let added = select_added_packages(
            names
                .split_whitespace()
                .filter(|name| RESTRICTED_PACKAGES.iter().all(|it| it.name != *name))
                .map(str::to_owned),
        );
        Ok(added.iter().chain(requested).cloned().collect::<BTreeSet<_>>().into_iter().collect())
    }

    /// Reads the source packages of the image and its initrd, as `NAME=VERSION`.
    pub(crate) fn read_sources(&self) -> Result<BTreeSet<String>> {
        let read = |name| fs::read_to_string(self.folder.join(name)).with_context(|| format!("Cannot read {name}"));
        let text = SOURCE_LISTS.into_iter().map(read).collect::<Result<String>>()?.replace([' ', '(', ')'], "");
        Ok(text.split([',', '\n']).filter(|source| !source.is_empty()).map(str::to_owned).collect())
    }

    /// The image's folder.
    #[must_use]
    pub fn folder(&self) -> &Path {
        &self.folder
    }
}

/// Builds the image, or takes it from the cache if no input changed.
///
/// # Errors
/// mkosi failed. The error quotes its last lines.
pub fn build_image(cache: &Cache, tools: &ToolsTree, inputs: &ImageInputs) -> Result<OsImage> {
    let repository = crate::find_repository_root();
    let architecture = inputs.options.architecture;
    let toolkit = inputs.options.nvidia.then(|| nvidia::build_toolkit_tree(cache, architecture)).transpose()?;
    let key = CacheKey::builder("image 2")
        .input("tools", tools.cache_key().as_str())
        .input("options", format!("{:?}", inputs.options))
        .input("toolkit", format!("{toolkit:?}"))
        .input("boot code", crate::bios_notice::assemble_boot_code())
        .files("mkosi", &repository.join("image/mkosi"))?
        .files("units", &repository.join("units"))?
        .files("kubeboot", &inputs.kubeboot)?
        .files("release", &inputs.release)?
        .input("release keys", &inputs.release_keys)
        .finish();
    let folder = cache.get_or_create("image", &key, EntryCheck::Listing, |folder| {
        run_mkosi(cache, tools, inputs, toolkit.as_deref(), folder)
    })?;
    Ok(OsImage { folder })
}

/// Builds a release, and the image that has it as its factory release.
///
/// # Errors
/// As [`build_release`](crate::release::build_release) and [`build_image`].
pub fn build_image_with_release(
    cache: &Cache,
    tools: &ToolsTree,
    release_inputs: &ReleaseInputs,
    options: &ImageOptions,
    progress: &mut Progress,
) -> Result<OsImage> {
    let release = prepare_factory_release(cache, release_inputs)?;
    progress.finish_step(&format!("release {}", release.manifest.version));
    let image_inputs = ImageInputs {
        options: options.clone(),
        kubeboot: release.kubeboot,
        profile: release_inputs.profile,
        release: release.path,
        release_keys: release.keys,
    };
    let image = build_image(cache, tools, &image_inputs)?;
    progress.finish_step("disk image");
    Ok(image)
}

/// Returns the size of the compressed disk in bytes.
pub(crate) fn measure_download(tools: &ToolsTree, disk: &Path) -> Result<u64> {
    let mut zstd: Command = tools.command("zstd");
    // A window of 128 MiB saves 17 MiB, and zstd still unpacks it without an option.
    zstd.args(["--quiet", "--threads=0", "--long", "--stdout"]).arg(disk).stdin(Stdio::null()).stdout(Stdio::piped());
    let mut running = zstd.spawn().context("Cannot compress the disk image: zstd does not start")?;
    let mut compressed = running.stdout.take().context("zstd has no standard output")?;
    let copied = io::copy(&mut compressed, &mut io::sink());
    drop(compressed);
    let status = running.wait().context("Cannot wait for zstd")?;
    let bytes = copied.context("Cannot read the compressed disk image")?;
    ensure!(status.success(), "Cannot compress the disk image: zstd ended with {status}");
    Ok(bytes)
}

fn list_mkosi_profiles(options: &ImageOptions) -> Vec<&'static str> {
    let platform = match options.platform {
        Platform::Vm => "vm",
        Platform::Metal => "metal",
    };
    let has_dkms = !options.list_dkms_packages().is_empty();
    let further = [options.debug.then_some("debug"), has_dkms.then_some("dkms"), options.nvidia.then_some("nvidia")];
    [platform].into_iter().chain(further.into_iter().flatten()).collect()
}

fn run_mkosi(
    cache: &Cache,
    tools: &ToolsTree,
    inputs: &ImageInputs,
    toolkit: Option<&Path>,
    folder: &Path,
) -> Result<()> {
    let profiles = list_mkosi_profiles(&inputs.options);
    let name = inputs.options.name_platform() + if inputs.options.debug { ".debug" } else { "" };
    let work = cache.root().join("mkosi").join(name);
    // Two runs for the same kind of image must not use mkosi's cache at the same time.
    fs::create_dir_all(&work).with_context(|| format!("Cannot create {}", work.display()))?;
    let lock = fs::File::create(work.join("lock")).with_context(|| format!("Cannot lock {}", work.display()))?;
    lock.lock().with_context(|| format!("Cannot lock {}", work.display()))?;
    let is_new_version = drop_outdated_packages(&work, inputs.options.version)?;
    let project = work.join("project");
    prepare_mkosi_project(&project, inputs)?;
    configure_mkosi_apt(&project, tools, &inputs.options)?;
    if let Some(toolkit) = toolkit {
        copy_tree(toolkit, &project.join("mkosi.extra"))?;
        install_file(&toolkit.join(nvidia::MODULES_PATH), &folder.join(MODULES_FILE), 0o644)?;
    }
    let output = work.join("output");
    recreate_folder(&output)?;
    let workspace = work.join("workspace");
    recreate_folder(&workspace)?;
    let mut mkosi = tools.command_with_emulator("mkosi")?;
    mkosi.arg("--directory").arg(&project).args(profiles.iter().flat_map(|name| ["--profile", name]));
    for (option, folder) in [
        ("--package-cache-directory", cache.root().join("mkosi/packages")),
        ("--cache-directory", work.join("cache")),
        ("--workspace-directory", workspace),
        ("--output-directory", output.clone()),
    ] {
        fs::create_dir_all(&folder).with_context(|| format!("Cannot create {}", folder.display()))?;
        mkosi.arg(option).arg(folder);
    }
    // The release inside is already compressed, and emulated machines read the rest at boot. So speed matters more
    // than size.
    let is_shipped = inputs.profile == BuildProfile::Shipped;
    let compression = is_shipped.then_some("-zlz4hc,4 -C65536 -Efragments,dedupe");
    let erofs: Vec<_> = compression.into_iter().chain(crate::host::choose_erofs_block_option()?).collect();
    mkosi.env("SYSTEMD_REPART_MKFS_OPTIONS_EROFS", erofs.join(" "));
    mkosi.env("SYSTEMD_REPART_MKFS_OPTIONS_VFAT", "-n ESP");
    let key = inputs.options.secure_boot.as_ref().map(|key| key.stage(cache, tools)).transpose()?;
    mkosi.args(list_mkosi_options(&inputs.options)).args(key.iter().flat_map(|key| key.list_mkosi_options()));
    let dkms_packages = inputs.options.list_dkms_packages();
    if !dkms_packages.is_empty() {
        mkosi.arg(format!("--environment=DKMS_PACKAGES='{}'", dkms_packages.join(" ")));
        mkosi.args(key.iter().map(|key| key.offer_to_build_scripts()));
    }
    mkosi.args(["--force", "build"]);
    command::run_command(&mut mkosi, "build the image with mkosi")?;
    crate::drivers::check_drivers(tools, &output, &inputs.options)?;
    record_packages(&work, folder, is_new_version)?;
    collect_mkosi_output(&output, folder)?;
    if inputs.options.architecture.is_amd64() {
        crate::bios_notice::write_bios_notice(&folder.join("disk.raw"))?;
    }
    // Whoever adds packages is limited only by the partitions.
    if is_shipped && inputs.options.list_requested_packages().is_empty() {
        ShippedFile::Image(inputs.options.platform).warn_of_excess(measure_download(tools, &folder.join("disk.raw"))?);
    }
    Ok(())
}

fn list_mkosi_options(options: &ImageOptions) -> Vec<String> {
    let lists = [
        ("kernel-command-line", &options.kernel_parameters),
        ("package", &options.packages),
        ("build-package", &options.list_dkms_packages()),
        ("kernel-initrd-modules", &options.drivers),
    ];
    let items = lists.iter().flat_map(|(option, items)| items.iter().map(move |item| format!("--{option}={item}")));
    let enrolment = options.secure_boot.as_ref().map(|key| format!("--secure-boot-auto-enroll={}", key.is_enrolled()));
    let architecture: &[&str] = match options.architecture {
        Architecture::Amd64 => &["--architecture=x86-64"],
        // An emulator's default processor authenticates pointers, which slows every call down.
        Architecture::Arm64 => {
            &["--architecture=arm64", "--environment=QEMU_CPU=cortex-a72", "--pass-environment=QEMU_CPU"]
        }
    };
    let items = items.chain(architecture.iter().map(ToString::to_string));
    items.chain([format!("--image-version={}", options.version)]).chain(enrolment).collect()
}

/// Deletes mkosi's cache for a higher version than any before, and returns whether it is one. mkosi keeps its installed
/// tree and Debian's package lists for as long as the packages' names are the same.
fn drop_outdated_packages(work: &Path, version: u32) -> Result<bool> {
    let record = work.join("highest-version");
    if version <= fs::read_to_string(&record).ok().and_then(|text| text.parse().ok()).unwrap_or(1) {
        return Ok(false);
    }
    eprintln!("       os-{version} is a new version, so it gets Debian's current packages");
    remove_directory(&work.join("cache"))?;
    fs::write(&record, version.to_string()).with_context(|| format!("Cannot write {}", record.display()))?;
    Ok(true)
}

/// Keeps the list of packages with the image, and prints how it differs from that of the previous build.
fn record_packages(work: &Path, folder: &Path, is_new_version: bool) -> Result<()> {
    let packages =
        sbom::read_mkosi_manifests(&["initrd", "kubeboot"].map(|name| work.join(format!("output/{name}.manifest"))))?;
    if let Ok(previous) = OsImage::from_folder(work.to_owned()).packages() {
        let changes = sbom::describe_changes(&previous, &packages);
        if is_new_version || !changes.is_empty() {
            eprintln!("       {} of {} packages differ from the previous image's", changes.len(), packages.len());
        }
        changes.iter().for_each(|change| eprintln!("         {change}"));
    }
    let names = Vec::from_iter(sbom::read_mkosi_manifests(&[work.join("output/kubeboot.manifest")])?.into_keys());
    fs::write(folder.join(ROOT_PACKAGES_FILE), names.join(" ")).context("Cannot list the packages")?;
    let text = serde_json::to_string_pretty(&packages)?;
    [work, folder]
        .iter()
        .try_for_each(|it| fs::write(it.join(PACKAGES_FILE), &text))
        .context("Cannot list the packages")
}

/// Moves mkosi's results to where [`OsImage`] expects them.
fn collect_mkosi_output(output: &Path, folder: &Path) -> Result<()> {
    let renamed = [("kubeboot.raw", "disk.raw"), ("kubeboot.vmlinuz", "vmlinuz"), ("kubeboot.initrd", "initrd")];
    for (from, to) in renamed.into_iter().chain(SOURCE_LISTS.map(|name| (name, name))) {
        let (from, to) = (output.join(from), folder.join(to));
        fs::rename(&from, &to).with_context(|| format!("Cannot rename {} to {}", from.display(), to.display()))?;
    }
    let uki = output.join("kubeboot.efi");
    let program = fs::read(&uki).with_context(|| format!("Cannot read {}", uki.display()))?;
    fs::rename(&uki, folder.join("kernel.efi")).with_context(|| format!("Cannot rename {}", uki.display()))?;
    let section =
        pe::find_section(&program, ".cmdline").with_context(|| format!("{} has no .cmdline", uki.display()))?;
    let command_line = String::from_utf8_lossy(section);
    fs::write(folder.join("cmdline"), command_line.trim_end_matches('\0').trim()).context("Cannot write cmdline")
}

/// Prepares mkosi's project: a copy of `image/mkosi`, and the files that are not in the repository.
fn prepare_mkosi_project(project: &Path, inputs: &ImageInputs) -> Result<()> {
    let repository = crate::find_repository_root();
    recreate_folder(project)?;
    copy_tree(&repository.join("image/mkosi"), project)?;
    let root = project.join("mkosi.extra");
    if let Some(key) = &inputs.options.secure_boot {
        let path = root.join("efi/loader/loader.conf");
        fs::read_to_string(&path)
            .and_then(|config| fs::write(&path, key.enrolment.adapt_loader_config(&config)))
            .with_context(|| format!("Cannot change {}", path.display()))?;
    }
    for package in RESTRICTED_PACKAGES.iter().filter(|it| inputs.options.packages.iter().any(|name| name == it.name)) {
        package.lift_restrictions(&project.join("mkosi.profiles/metal/mkosi.extra"))?;
    }
    let initrd = project.join("mkosi.images/initrd/mkosi.extra");
    // units/ becomes the image's /usr/lib, except units/initrd, which becomes the initrd's, and the installer's units.
    let units = repository.join("units");
    copy_tree(&units, &root.join("usr/lib"))?;
    for folder in ["initrd", "installer"] {
        fs::remove_dir_all(root.join("usr/lib").join(folder))
            .with_context(|| format!("Cannot leave out units/{folder}"))?;
    }
    copy_tree(&units.join("initrd"), &initrd.join("usr/lib"))?;
    install_file(&inputs.kubeboot, &root.join("usr/bin/kubeboot"), 0o755)?;
    install_file(&inputs.kubeboot, &initrd.join("usr/bin/kubeboot"), 0o755)?;
    install_file(&inputs.release, &root.join("usr/lib/kubeboot/factory.release"), 0o644)?;
    let description = toml::to_string(&inputs.options.describe_image())?;
    fs::write(root.join("usr/lib/kubeboot/os.toml"), description).context("Cannot write os.toml")?;
    let keys = root.join("usr/lib/kubeboot/release-keys");
    fs::write(&keys, &inputs.release_keys).with_context(|| format!("Cannot write {}", keys.display()))
}

fn configure_mkosi_apt(project: &Path, tools: &ToolsTree, options: &ImageOptions) -> Result<()> {
    // The profile dkms names the same components.
    let further = if options.list_dkms_packages().is_empty() { "" } else { " contrib non-free" };
    let components = format!("main non-free-firmware{further}");
    let sources = debian_mirrors::read_host_mirrors()?.render_sources(&tools.read_mirror()?, &components);
    for (folder, name, text) in [
        // If a file of this name exists, mkosi does not write its own list, which asks for archives that mirrors lack.
        ("sources.list.d", "mkosi.sources", &*sources),
        ("apt.conf.d", "kubeboot", debian_mirrors::STRICT_UPDATE_OPTION),
    ] {
        let folder = project.join("mkosi.sandbox/etc/apt").join(folder);
        fs::create_dir_all(&folder)
            .and_then(|()| fs::write(folder.join(name), text))
            .with_context(|| format!("Cannot write {name} in {}", folder.display()))?;
    }
    Ok(())
}

/// Copies a file and creates its parent folders.
pub(crate) fn install_file(from: &Path, to: &Path, mode: u32) -> Result<()> {
    let parent = to.parent().context("a path without a parent")?;
    fs::create_dir_all(parent).with_context(|| format!("Cannot create {}", parent.display()))?;
    fs::copy(from, to).with_context(|| format!("Cannot copy {} to {}", from.display(), to.display()))?;
    fs::set_permissions(to, fs::Permissions::from_mode(mode))
        .with_context(|| format!("Cannot set the mode of {}", to.display()))
}

/// Copies the contents of `from` into `to` and overwrites existing files. Symbolic links stay links.
pub(crate) fn copy_tree(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to).with_context(|| format!("Cannot create {}", to.display()))?;
    for entry in fs::read_dir(from).with_context(|| format!("Cannot list {}", from.display()))? {
        let entry = entry.with_context(|| format!("Cannot list {}", from.display()))?;
        let (source, target) = (entry.path(), to.join(entry.file_name()));
        let file_type = entry.file_type().with_context(|| format!("Cannot examine {}", source.display()))?;
        if file_type.is_dir() {
            copy_tree(&source, &target)?;
        } else if file_type.is_symlink() {
            let link_target = fs::read_link(&source).with_context(|| format!("Cannot read {}", source.display()))?;
            std::os::unix::fs::symlink(link_target, &target)
                .with_context(|| format!("Cannot create the link {}", target.display()))?;
        } else {
            fs::copy(&source, &target).with_context(|| format!("Cannot copy {}", source.display()))?;
        }
    }
    Ok(())
}

fn recreate_folder(folder: &Path) -> Result<()> {
    remove_directory(folder)?;
    fs::create_dir_all(folder).with_context(|| format!("Cannot create {}", folder.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_higher_version_than_any_before_drops_the_packages() {
        let work = tempfile::tempdir().unwrap();
        let keeps_cache = |version| {
            fs::create_dir_all(work.path().join("cache")).unwrap();
            drop_outdated_packages(work.path(), version).unwrap();
            work.path().join("cache").exists()
        };
        assert_eq!([1, 2, 2, 1, 2, 5].map(keeps_cache), [true, false, true, true, true, false]);
    }
}
