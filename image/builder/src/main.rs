//! The program behind `image/build`, `image/boot`, `image/release` and `image/publish`.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a build tool reads and writes files, and runs programs"
)]

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result};
use base::architecture::Architecture;
use base::release::ReleaseVersion;
use base::release::distributor::parse_folder_url;
use base::release::signature::KeyId;
use base::release::target::parse_variant;
use base::release::timestamp::Timestamp;
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use clap::{Args, Parser, Subcommand, ValueEnum};
use image_builder::boot;
use image_builder::cache::Cache;
use image_builder::components::{ComponentSource, collect_components, describe_outdated_go};
use image_builder::export::{DiskFormat, DiskSize, export_disk};
use image_builder::host::{parse_output_path, require_root};
use image_builder::image::{self, ImageOptions, OsImage, Platform};
use image_builder::installer::{InstallerFormat, write_installer};
use image_builder::kubeboot_binary::BuildProfile;
use image_builder::os_upgrade::pack_os_image;
use image_builder::parallel::build_programs;
use image_builder::progress::{Progress, announce_work};
use image_builder::publish::{Publication, Revocations, publish, renew_index};
use image_builder::release::{
    FinishedRelease, ReleaseInputs, build_release, prepare_factory_release, read_clock, read_packages,
    render_size_table, write_channel_index,
};
use image_builder::sbom::{DebianPackages, write_sbom};
use image_builder::secure_boot::{Enrolment, SecureBootKey};
use image_builder::signing_keys::{SigningKeyName, SigningKeyStore};
use image_builder::tools_tree::{self, ToolsTree};

/// Builds kubeboot's components, signed releases and disk images, and boots them.
#[derive(Debug, Parser)]
#[command(name = "image-builder")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Build the binaries of a release, unless they are in the cache
    Components(SourceArgs),
    /// Build a signed release file, unless it is in the cache
    #[command(override_usage = "image/release [OPTIONS]")]
    #[command(after_help = "Example:\n  image/release --build 2 --output next.release")]
    Release {
        #[command(flatten)]
        release: ReleaseArgs,
        /// Where to write a copy of the release, and its SBOM as FILE.cdx.json; without it, its contents and its path in the cache are printed
        #[arg(long, value_name = "FILE", value_parser = parse_output_path)]
        output: Option<PathBuf>,
    },
    /// Sign an index of the releases and OS images in a folder, which a web server can then offer as a channel
    #[command(after_help = "Example:\n  cargo run --profile tools --bin image-builder -- channel www/kubeboot")]
    Channel {
        folder: PathBuf,
        /// Time after which clusters refuse the index [default: when the last of its files expires]
        #[arg(long, value_name = "YYYY-MM-DDTHH:MM:SSZ", value_parser = parse_expiry)]
        expires: Option<Timestamp>,
        /// Key that signs the index
        #[arg(long, value_enum, default_value = "a")]
        key: SigningKeyName,
    },
    /// Add a release, OS images, installers and the command to a folder for a web server, and sign its index
    #[command(override_usage = "image/publish [OPTIONS] <FOLDER>")]
    #[command(after_help = "Examples:\n  \
        image/publish www --url https://mirror.example.org/kubeboot\n  \
        image/publish www --url https://mirror.example.org/kubeboot --build 2 --os-version 2\n  \
        image/publish www --renew    before the index expires, after 90 days\n\n\
        KUBEBOOT_SIGNING_KEYS names the folder with the keys. Without --platform, both get an OS image.")]
    Publish(PublishArgs),
    /// Add a version of Kubernetes to image/components/versions.toml, for --kubernetes
    Pin {
        /// Such as 1.38.0
        version: String,
    },
    /// Create the tools tree (mkosi, QEMU), unless it is in the cache
    Tools,
    /// Build the disk image, unless it is in the cache
    #[command(override_usage = "image/build [OPTIONS]")]
    #[command(after_help = "Examples:\n  \
        image/build                                               the image for virtual machines, in the cache\n  \
        image/build --platform metal --format iso --output kubeboot.iso      an installer for a stick or a virtual CD\n  \
        image/build --platform metal --format netboot --output www           an installer for the network\n  \
        image/build --format qcow2 --size 20G --output k.qcow2    for Proxmox or libvirt\n  \
        image/build --format zst --output kubeboot.raw.zst        to offer for download\n  \
        image/build --os-version 2 --format upgrade --output os-2.release    for kubeboot upgrade\n  \
        image/build --release kubeboot-1.37.2-1.release --trust-keys release.pub --package lvm2    without compiling\n  \
        image/build --profile debug --format qcow2 --output k.qcow2")]
    Image(BuildArgs),
    /// Boot the disk image and wait until its node is Ready
    #[command(override_usage = "image/boot [OPTIONS] [KEY=VALUE]...")]
    #[command(after_help = "Examples:\n  \
        image/boot kubeboot.role=init                             a cluster of one, with a kubeconfig\n  \
        image/boot --workers 2                                    a cluster of three\n  \
        image/boot --once --json result.json kubeboot.role=init   stop after Ready; for programs\n  \
        image/boot --profile debug                                a shell; `kubeboot init` in it bootstraps the cluster")]
    Boot(BootArgs),
}

#[derive(Debug, Clone, Args)]
struct SourceArgs {
    /// Architecture of the machines [default: this computer's]
    #[arg(long, value_enum)]
    arch: Option<Architecture>,
    /// Version of Kubernetes, one of image/components/versions.toml
    #[arg(long, value_name = "VERSION")]
    kubernetes: Option<String>,
    /// Folder with official binaries (kubelet, kube-apiserver, etcd, runc …), used instead of building them
    #[arg(long, value_name = "DIR")]
    from: Option<PathBuf>,
    /// Build every binary again without the cache, and compare the bytes (slow)
    #[arg(long, alias = "long")]
    verify_reproducible: bool,
}

#[derive(Debug, Clone, Args)]
struct ReleaseArgs {
    #[command(flatten)]
    source: SourceArgs,
    /// Number of the build for this version of Kubernetes
    #[arg(long, default_value_t = 1)]
    build: u32,
    /// Time after which machines no longer stage the release [default: a year after upstream's tag, but at least half
    /// a year from now]
    #[arg(long, value_name = "YYYY-MM-DDTHH:MM:SSZ", value_parser = parse_expiry)]
    expires: Option<Timestamp>,
    /// Lowest release that can be upgraded to this one [default: the first one of the previous minor version]
    #[arg(long, value_name = "VERSION", alias = "minimum")]
    upgradable_from: Option<ReleaseVersion>,
    /// Lowest release that may run on the data of this one [default: the first one of its minor version]
    #[arg(long, value_name = "VERSION", alias = "floor")]
    lowest_allowed: Option<ReleaseVersion>,
    /// Machines must reboot to swap to this release, or away from it
    #[arg(long)]
    needs_reboot: bool,
    /// A signing key that machines never trust again once they have committed this release; may be given several times
    #[arg(long = "revoke-key", value_name = "ID")]
    revoked_keys: Vec<KeyId>,
    /// An API that this version of Kubernetes no longer serves, and that the builder does not know of; may be given
    /// several times
    #[arg(long = "removed-api", value_name = "GROUP/VERSION")]
    removed_apis: Vec<String>,
    /// Key that signs the release
    #[arg(long, value_enum, default_value = "a")]
    key: SigningKeyName,
    /// Compile kubeboot without optimisation and compress weakly; the default of image/boot, and not for production
    #[arg(long, conflicts_with = "verify_reproducible")]
    quick: bool,
}

#[derive(Debug, Args)]
struct ImageArgs {
    /// Kind of machine that the image is for [default: vm]
    #[arg(long, value_enum)]
    platform: Option<Platform>,
    /// `debug` adds a shell on the serial console and an ssh server
    #[arg(long, value_enum, value_name = "NAME")]
    profile: Option<Profile>,
    /// Version of the OS image. A machine upgrades only to a higher one
    #[arg(long, value_name = "NUMBER", default_value_t = 1, value_parser = model::disk_image::parse_os_version)]
    os_version: u32,
    /// A name for this image's additions. Its machines upgrade only to images with the same name
    #[arg(long, value_name = "NAME", value_parser = parse_variant)]
    variant: Option<String>,
    /// A further package of Debian, also of non-free-firmware; may be given several times
    #[arg(long = "package", value_name = "NAME", value_parser = parse_name)]
    packages: Vec<String>,
    /// A package such as zfs-dkms, whose modules are built for the image's kernel; may be given several times. All
    /// packages may then be of contrib and non-free too
    #[arg(long = "dkms", value_name = "PACKAGE", value_parser = parse_name)]
    dkms_packages: Vec<String>,
    /// Add NVIDIA's open driver, its libraries for CUDA, which are not free, and its container toolkit
    #[arg(long)]
    nvidia: bool,
    /// A further kernel module for the initrd, which leads to the disk; may be given several times
    #[arg(long = "driver", value_name = "MODULE", value_parser = parse_name)]
    drivers: Vec<String>,
    /// A further parameter for the image's kernel command line; may be given several times
    #[arg(long = "kernel-parameter", value_name = "NAME=VALUE", value_parser = parse_kernel_parameter)]
    kernel_parameters: Vec<String>,
    /// Private key, RSA of 2048 bits in PEM, that signs the boot loader, the kernel image and the TPM's policy
    #[arg(long, value_name = "FILE", requires = "secure_boot_certificate")]
    secure_boot_key: Option<PathBuf>,
    /// Its certificate in PEM. Firmware in setup mode enrols it, and then starts nothing else
    #[arg(long, value_name = "FILE", requires = "secure_boot_key")]
    secure_boot_certificate: Option<PathBuf>,
    /// Where firmware in setup mode enrols the certificate; force unless this is given
    #[arg(long, value_enum, value_name = "WHEN", requires = "secure_boot_key", conflicts_with = "no_enrolment")]
    enrolment: Option<Enrolment>,
    /// Leave firmware in setup mode as it is: for machines that need option ROMs, or only an encrypted /var
    #[arg(long, requires = "secure_boot_key")]
    no_enrolment: bool,
    #[command(flatten)]
    release: ReleaseArgs,
    #[command(flatten)]
    finished: FinishedRelease,
}

#[derive(Debug, Args)]
struct PublishArgs {
    /// The folder. It gets the channel x86_64, which has both architectures, and keeps what it has
    folder: PathBuf,
    /// The URL at which a web server offers that folder. The published command knows it, and the keys
    #[arg(long, required_unless_present = "renew", value_parser = parse_folder_url)]
    url: Option<String>,
    /// Only sign the index anew, and build nothing
    #[arg(long, conflicts_with_all = ["build", "os_version", "kubernetes", "release_file"])]
    renew: bool,
    /// The SHA-256 of your own copy of index.json, if a revoked key has signed the one in the folder
    #[arg(long, value_name = "HEX")]
    index_sha256: Option<base::release::manifest::Digest>,
    /// Fail instead of warning if Go is older than the one that upstream builds Kubernetes with
    #[arg(long)]
    require_current_go: bool,
    /// Also publish this command, which a Mac with Apple's processor has compiled
    #[arg(long, value_name = "FILE", conflicts_with = "renew")]
    macos_command: Option<PathBuf>,
    #[command(flatten)]
    image: ImageArgs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Profile {
    Debug,
}

#[derive(Debug, Args)]
struct BuildArgs {
    #[command(flatten)]
    image: ImageArgs,
    /// Format of the disk image
    #[arg(long, default_value = "raw", value_parser = build_format_parser())]
    format: Format,
    /// Size of the disk in GiB, such as 40G [default: 20G; 7G for qcow2; for raw and zst, that of the partitions]
    #[arg(long, requires = "output")]
    size: Option<DiskSize>,
    /// Where to write a copy of the image, and its SBOM as FILE.cdx.json; without it, the path of the raw image in the cache is printed
    #[arg(long, value_name = "FILE")]
    output: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Format {
    Disk(DiskFormat),
    Installer(InstallerFormat),
    Upgrade,
}

fn parse_name(text: &str) -> Result<String, &'static str> {
    let is_name = text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "+-._".contains(c));
    is_name.then(|| text.to_owned()).ok_or("expected one name, of letters, digits and + - . _")
}

fn parse_kernel_parameter(text: &str) -> Result<String, &'static str> {
    let is_parameter = !text.trim().is_empty() && !text.contains(char::is_control);
    is_parameter
        .then(|| configuration::sources::quote_parameter(text))
        .ok_or("expected one parameter, such as console=ttyS1,115200")
}

fn parse_expiry(text: &str) -> Result<Timestamp> {
    let expires: Timestamp = text.parse()?;
    anyhow::ensure!(expires.unix() > read_clock(), "that time has passed, so machines would refuse the file");
    Ok(expires)
}

fn build_format_parser() -> impl TypedValueParser<Value = Format> {
    let disks = DiskFormat::value_variants().iter().filter_map(DiskFormat::to_possible_value);
    let upgrade = PossibleValue::new("upgrade").help("Signed, for `kubeboot upgrade`");
    let installers = InstallerFormat::value_variants().iter().filter_map(InstallerFormat::to_possible_value);
    PossibleValuesParser::new(disks.chain(installers).chain([upgrade])).map(|name| {
        let installer = InstallerFormat::from_str(&name, false).map_or(Format::Upgrade, Format::Installer);
        DiskFormat::from_str(&name, false).map_or(installer, Format::Disk)
    })
}

impl BuildArgs {
    /// Checks the rules that depend on the format.
    fn validate(&self) -> Result<(), clap::Error> {
        let is_folder = self.format == Format::Installer(InstallerFormat::Netboot);
        let is_usable = |path: &PathBuf| match is_folder && path.exists() {
            true => path.is_dir(),
            false => parse_output_path(&path.to_string_lossy()).is_ok(),
        };
        let problem = match (self.format, &self.output, self.size) {
            (_, Some(path), _) if !is_usable(path) && is_folder => "--output must be a folder in an existing one\n",
            (_, Some(path), _) if !is_usable(path) => "--output must be a file in an existing folder\n",
            (Format::Upgrade | Format::Installer(_), _, Some(_)) => {
                "this --format writes no disk, so it has no --size\n"
            }
            (Format::Disk(DiskFormat::Ova), ..) if !self.image.release.source.architecture().is_amd64() => {
                "an OVA describes a machine of amd64; take --format vmdk\n"
            }
            (Format::Installer(_), ..) if self.image.platform != Some(Platform::Metal) => {
                "an installer needs --platform metal\n"
            }
            (Format::Disk(DiskFormat::Raw), ..) | (_, Some(_), _) => return Ok(()),
            (_, None, _) => "this --format needs --output FILE\n",
        };
        Err(clap::Error::raw(clap::error::ErrorKind::ArgumentConflict, problem))
    }
}

#[derive(Debug, Args)]
struct BootArgs {
    #[command(flatten)]
    image: ImageArgs,
    /// Compile and compress as image/build does, which takes minutes longer. Without it, --quick is the default
    #[arg(long, conflicts_with = "quick")]
    shipped: bool,
    #[command(flatten)]
    options: boot::BootOptions,
}

impl BootArgs {
    /// Only the shipped build is reproducible.
    fn is_quick(&self) -> bool {
        !self.shipped && !self.image.release.source.verify_reproducible
    }
}

impl SourceArgs {
    fn architecture(&self) -> Architecture {
        self.arch.unwrap_or(Architecture::HOST)
    }
}

impl ImageArgs {
    fn select_enrolment(&self) -> Enrolment {
        if self.no_enrolment { Enrolment::Off } else { self.enrolment.unwrap_or_default() }
    }

    fn to_release_inputs(&self) -> ReleaseInputs {
        ReleaseInputs { finished: self.finished.clone(), ..self.release.clone().into() }
    }

    fn to_options(&self) -> Result<ImageOptions> {
        let key = self.secure_boot_key.as_ref().zip(self.secure_boot_certificate.as_ref());
        let key = key.map(|(key, certificate)| SecureBootKey::open(key, certificate)).transpose()?;
        Ok(ImageOptions {
            platform: self.platform.unwrap_or(Platform::Vm),
            architecture: self.release.source.architecture(),
            variant: self.variant.clone(),
            debug: self.profile == Some(Profile::Debug),
            version: self.os_version,
            kernel_parameters: self.kernel_parameters.clone(),
            packages: self.packages.clone(),
            dkms_packages: self.dkms_packages.clone(),
            nvidia: self.nvidia,
            drivers: self.drivers.clone(),
            secure_boot: key.map(|key| key.with_enrolment(self.select_enrolment())),
        })
    }
}

impl From<SourceArgs> for ComponentSource {
    fn from(args: SourceArgs) -> Self {
        Self {
            architecture: args.architecture(),
            kubernetes: args.kubernetes,
            official_binaries: args.from,
            verify_reproducible: args.verify_reproducible,
        }
    }
}

impl From<ReleaseArgs> for ReleaseInputs {
    fn from(args: ReleaseArgs) -> Self {
        let ReleaseArgs {
            source,
            build,
            expires,
            upgradable_from,
            lowest_allowed,
            needs_reboot,
            revoked_keys,
            removed_apis,
            key: signing_key,
            quick,
        } = args;
        Self {
            source: source.into(),
            build,
            expires,
            upgradable_from,
            lowest_allowed,
            needs_reboot,
            revoked_keys,
            removed_apis,
            signing_key,
            profile: if quick { BuildProfile::Quick } else { BuildProfile::Shipped },
            finished: FinishedRelease::default(),
        }
    }
}

fn main() -> ExitCode {
    if let Some(status) = tools_tree::enter_if_requested() {
        return status;
    }
    image_builder::host::allow_installation();
    match run_command(Cli::parse().command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("[fail] {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run_command(command: Command) -> Result<()> {
    let cache = Cache::open()?;
    let mut progress = Progress::start();
    match command {
        Command::Components(args) => {
            let components = collect_components(&cache, &args.into())?;
            for (path, file) in &components.files {
                println!("{path}\t{}", file.display());
            }
        }
        Command::Release { release, output } => {
            let inputs: ReleaseInputs = release.into();
            SigningKeyStore::open(&cache)?.check_signer(inputs.signing_key, &inputs.revoked_keys)?;
            let release = announce_work("building the release", || {
                build_programs(&cache, &inputs, false).and_then(|()| build_release(&cache, &inputs))
            })?;
            progress.finish_step(&format!("release {}", release.manifest.version));
            if let Some(path) = &output {
                std::fs::copy(&release.path, path).with_context(|| format!("Cannot write {}", path.display()))?;
                let packages = read_packages(&release.notices)?;
                let version = release.manifest.version.to_string();
                write_sbom(path, ("kubeboot-release", &version), packages, &DebianPackages::new())?;
            } else {
                print!("{}", render_size_table(&release)?);
            }
            println!("{}", output.unwrap_or(release.path).display());
        }
        Command::Pin { version } => {
            let components = image_builder::find_repository_root().join("image/components");
            let version = image_builder::components::pin_kubernetes(&components, &version)?.version;
            println!("Kubernetes {version} is pinned. To build it: ./image/release --kubernetes {version}");
        }
        Command::Channel { folder, expires, key } => {
            for entry in write_channel_index(&cache, &folder, key, expires)?.list_all_files() {
                println!("{}\t{}", entry.version, entry.name);
            }
        }
        Command::Publish(args) => publish_folder(&cache, args, &mut progress)?,
        Command::Tools => println!("{}", ToolsTree::ensure(&cache)?.root().display()),
        Command::Image(args) => {
            args.validate().unwrap_or_else(|error| error.exit());
            println!("{}", write_image(&cache, args, &mut progress)?.display());
        }
        Command::Boot(mut args) => {
            args.image.release.quick = args.is_quick();
            let BootArgs { image: args, options, .. } = args;
            // Check the parameters first: building can take half an hour.
            options.check_parameters()?;
            let (tools, image) = build_image(&cache, &args, &mut progress)?;
            let release = prepare_factory_release(&cache, &args.to_release_inputs())?;
            boot::boot_machines(&cache, &tools, &image, &release, &options, &progress)?;
        }
    }
    Ok(())
}

fn publish_folder(cache: &Cache, args: PublishArgs, progress: &mut Progress) -> Result<()> {
    anyhow::ensure!(
        !args.url.as_deref().is_some_and(configuration::settings::url_has_credentials),
        "Everybody could read a password in the published files. Fix: leave it out of --url"
    );
    let revocations = Revocations { keys: args.image.release.revoked_keys.clone(), own_index: args.index_sha256 };
    let Some(url) = args.url.clone().filter(|_| !args.renew) else {
        return renew_index(cache, &args.folder, args.image.release.key, args.url.as_deref(), &revocations);
    };
    require_root("build an image")?;
    let options = args.image.to_options()?;
    anyhow::ensure!(!options.debug, "A debug image has a login, so it is not published. Fix: leave out --profile");
    // No Go compiles a finished release.
    if args.image.finished.file.is_none()
        && let Some(warning) = describe_outdated_go(cache, &args.image.release.source.clone().into())?
    {
        anyhow::ensure!(!args.require_current_go, warning);
        eprintln!("[warn] {warning}");
    }
    let platforms = args.image.platform.map_or(vec![Platform::Vm, Platform::Metal], |platform| vec![platform]);
    let images = platforms.into_iter().map(|platform| ImageOptions { platform, ..options.clone() }).collect();
    let publication = Publication {
        folder: args.folder,
        url,
        revocations,
        release: args.image.to_release_inputs(),
        images,
        macos_command: args.macos_command,
    };
    announce_work("building what the folder lacks", || publish(cache, &publication, progress))
}

/// Builds the image, writes it in the format that `args` name, and returns its path.
fn write_image(cache: &Cache, args: BuildArgs, progress: &mut Progress) -> Result<PathBuf> {
    let (tools, image) = build_image(cache, &args.image, progress)?;
    let Some(output) = args.output else { return Ok(image.disk()) };
    let inputs = args.image.to_release_inputs();
    let release = prepare_factory_release(cache, &inputs)?;
    let version = args.image.os_version.to_string();
    match args.format {
        Format::Upgrade => {
            let options = args.image.to_options()?;
            pack_os_image(cache, &tools, &image, &inputs, &options, &output)?;
        }
        Format::Installer(format) => {
            write_installer(cache, &tools, &image, &args.image.to_options()?, format, &output)?
        }
        Format::Disk(format) => {
            let size = args.size.or(format.default_size());
            export_disk(
                cache,
                &tools,
                &release.ensure_native_kubeboot(cache)?,
                &image.disk(),
                (format, size),
                &output,
            )?;
            if size.is_none() {
                eprintln!(
                    "       a node needs {} GiB: put the image on a larger disk, or give --size",
                    DiskSize::MIN.0
                );
            }
        }
    }
    let described = if output.is_dir() { output.join("installer.efi") } else { output.clone() };
    write_sbom(&described, ("kubeboot-os", &version), image.add_modules(&release.packages)?, &image.packages()?)?;
    progress.finish_step("copy of the disk image");
    Ok(output)
}

fn build_image(cache: &Cache, args: &ImageArgs, progress: &mut Progress) -> Result<(ToolsTree, OsImage)> {
    require_root("build an image")?;
    let (inputs, options) = (args.to_release_inputs(), args.to_options()?);
    if let Some(warning) = args.select_enrolment().warning().filter(|_| options.secure_boot.is_some()) {
        eprintln!("[warn] {warning}");
    }
    announce_work("building what the cache lacks", || {
        build_programs(cache, &inputs, true)?;
        progress.finish_step("programs");
        let tools = ToolsTree::ensure_for(cache, options.architecture)?;
        progress.finish_step("tools tree");
        let image = image::build_image_with_release(cache, &tools, &inputs, &options, progress)?;
        Ok((tools, image))
    })
}

#[cfg(test)]
mod tests {
    use crate::*;

    #[test]
    fn mistakes_in_format_size_and_output_are_found_before_the_build() {
        let parse = |line: &str| match Cli::try_parse_from(format!("builder image {line}").split(' '))?.command {
            Command::Image(args) => args.validate().map(|()| args.format),
            other => panic!("{other:?}"),
        };
        assert_eq!(parse("--format raw").unwrap(), Format::Disk(DiskFormat::Raw));
        assert_eq!(parse("--format upgrade --output a").unwrap(), Format::Upgrade);
        assert_eq!(parse("--format vhd-dynamic --size 8G --output a").unwrap(), Format::Disk(DiskFormat::VhdDynamic));
        let netboot = parse("--platform metal --format netboot --output .").unwrap();
        assert_eq!(netboot, Format::Installer(InstallerFormat::Netboot));
        for line in [
            "--platform metal --format netboot --output Cargo.toml",
            "--package a,b",
            "--variant arm64",
            "--arch arm64 --format ova --output a",
            "--secure-boot-key a",
            "--no-enrolment",
            "--enrolment if-safe",
            "--format qcow2",
            "--format iso --output a",
            "--size 8G",
            "--format upgrade --size 8G --output a",
            "--output missing/a",
            "--output .",
            "--expires 2020-01-01T00:00:00Z",
        ] {
            assert_eq!(parse(line).unwrap_err().exit_code(), 2, "{line}");
        }
    }

    #[test]
    fn enrolment_is_forced_unless_a_flag_says_otherwise() {
        let select = |flags: &str| {
            let line = format!("builder image --secure-boot-key a --secure-boot-certificate b {flags}");
            match Cli::try_parse_from(line.split_whitespace()).ok()?.command {
                Command::Image(args) => Some(args.image.select_enrolment()),
                other => panic!("{other:?}"),
            }
        };
        let flags = ["", "--enrolment if-safe", "--no-enrolment", "--enrolment force --no-enrolment"];
        assert_eq!(flags.map(select), [Some(Enrolment::Force), Some(Enrolment::IfSafe), Some(Enrolment::Off), None]);
    }

    #[test]
    fn boot_is_quick_unless_the_shipped_build_is_asked_for() {
        let is_quick = |line: &str| match Cli::try_parse_from(format!("builder boot {line}").split(' ')).ok()?.command {
            Command::Boot(args) => Some(args.is_quick()),
            other => panic!("{other:?}"),
        };
        let lines = ["kubeboot.role=init", "--quick", "--shipped", "--verify-reproducible", "--quick --shipped"];
        assert_eq!(lines.map(is_quick), [Some(true), Some(true), Some(false), Some(false), None]);
    }

    #[test]
    fn former_names_of_flags_mean_the_same() {
        let parse = |line: String| format!("{:?}", Cli::try_parse_from(line.split(' ')).unwrap());
        for command in ["release", "image", "boot"] {
            let former = "--floor 1.37.1-2 --minimum 1.36.2-1 --long";
            let current = "--lowest-allowed 1.37.1-2 --upgradable-from 1.36.2-1 --verify-reproducible";
            assert_eq!(parse(format!("builder {command} {former}")), parse(format!("builder {command} {current}")));
        }
    }
}
