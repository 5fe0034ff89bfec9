//! The program behind `image/build` and `image/boot`.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a build tool reads and writes files, and runs programs"
)]

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::{Args, Parser, Subcommand};
use image_builder::boot;
use image_builder::cache::Cache;
use image_builder::components::{ComponentSource, collect_components};
use image_builder::image::{self, ImageOptions, OsImage, Platform};
use image_builder::progress::Progress;
use image_builder::release::{ReleaseInputs, build_release, pack_os_image, render_size_table, write_channel_index};
use image_builder::signing_keys::SigningKeyName;
use image_builder::tools_tree::{self, ToolsTree};
use model::release::ReleaseVersion;
use model::release::signature::KeyId;
use model::release::timestamp::Timestamp;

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
    Release(ReleaseArgs),
    /// Sign an index of the releases and OS images in a folder, which a web server can then offer as a channel
    #[command(after_help = "Example:\n  cargo run -p image-builder -- channel www/kubeboot")]
    Channel {
        folder: PathBuf,
        /// Time after which clusters refuse the index [default: when the last of its files expires]
        #[arg(long, value_name = "YYYY-MM-DDTHH:MM:SSZ")]
        expires: Option<Timestamp>,
        /// Development key that signs the index
        #[arg(long, value_enum, default_value = "a")]
        key: SigningKeyName,
    },
    /// Create the tools tree (mkosi, QEMU), unless it is in the cache
    Tools,
    /// Build the disk image, unless it is in the cache
    #[command(after_help = "Examples:\n  \
        image/build                                               the image for virtual machines, in the cache\n  \
        image/build --platform metal --output kubeboot.raw        for bare metal, as a file to write to a disk\n  \
        image/build --format zst --output kubeboot.raw.zst        to offer for download\n  \
        image/build --os-version 2 --format upgrade --output os-2.release    for kubeboot upgrade\n  \
        image/build --profile debug --format qcow2 --output k.qcow2")]
    Image(BuildArgs),
    /// Boot the disk image and wait until its node is Ready
    #[command(after_help = "Examples:\n  \
        image/boot kubeboot.role=init                             a cluster of one, with a kubeconfig\n  \
        image/boot --once --json result.json kubeboot.role=init   stop after Ready; for programs\n  \
        image/boot --profile debug                                a shell; `kubeboot init` in it bootstraps the cluster")]
    Boot(BootArgs),
}

#[derive(Debug, Clone, Args)]
struct SourceArgs {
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
    /// Time after which machines no longer stage the release [default: a year after upstream's tag]
    #[arg(long, value_name = "YYYY-MM-DDTHH:MM:SSZ")]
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
    #[arg(long = "revoke-key", value_name = "ID", value_parser = |text: &str| KeyId::try_from(text.to_owned()))]
    revoked_keys: Vec<KeyId>,
    /// Development key that signs the release
    #[arg(long, value_enum, default_value = "a")]
    key: SigningKeyName,
}

#[derive(Debug, Args)]
struct ImageArgs {
    /// Kind of machine that the image is for
    #[arg(long, value_enum, default_value_t = Platform::Vm)]
    platform: Platform,
    /// `debug` adds a shell on the serial console and an ssh server
    #[arg(long, value_enum, value_name = "NAME")]
    profile: Option<Profile>,
    /// Version of the OS image. A machine upgrades only to a higher one
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    os_version: u32,
    #[command(flatten)]
    release: ReleaseArgs,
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
    #[arg(long, value_enum, default_value = "raw")]
    format: Format,
    /// Where to write a copy of the image; without it, the path of the raw image in the cache is printed
    #[arg(long, value_name = "FILE")]
    #[arg(required_if_eq_any([("format", "qcow2"), ("format", "zst"), ("format", "upgrade")]))]
    output: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Format {
    Raw,
    Qcow2,
    /// Raw, compressed with zstd
    Zst,
    /// Signed, for `kubeboot upgrade`
    Upgrade,
}

#[derive(Debug, Args)]
struct BootArgs {
    #[command(flatten)]
    image: ImageArgs,
    #[command(flatten)]
    options: boot::BootOptions,
}

impl ImageArgs {
    fn to_options(&self) -> ImageOptions {
        let debug = self.profile == Some(Profile::Debug);
        ImageOptions { platform: self.platform, debug, version: self.os_version, kernel_parameters: Vec::new() }
    }
}

impl From<SourceArgs> for ComponentSource {
    fn from(args: SourceArgs) -> Self {
        Self {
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
            key: signing_key,
        } = args;
        Self {
            source: source.into(),
            build,
            expires,
            upgradable_from,
            lowest_allowed,
            needs_reboot,
            revoked_keys,
            signing_key,
            ..Self::default()
        }
    }
}

fn main() -> ExitCode {
    if let Some(status) = tools_tree::enter_if_requested() {
        return status;
    }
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
        Command::Release(args) => {
            let release = build_release(&cache, &args.into())?;
            print!("{}", render_size_table(&release)?);
            println!("{}", release.path.display());
        }
        Command::Channel { folder, expires, key } => {
            for entry in write_channel_index(&cache, &folder, key, expires)?.files {
                println!("{}\t{}", entry.version, entry.name);
            }
        }
        Command::Tools => println!("{}", ToolsTree::ensure(&cache)?.root().display()),
        Command::Image(args) => {
            let (tools, image) = build_image(&cache, &args.image, &mut progress)?;
            let path = match args.output {
                None => image.disk(),
                Some(output) => {
                    match args.format {
                        Format::Zst => image::export_compressed_disk(&tools, &image, &output)?,
                        Format::Upgrade => {
                            let options = args.image.to_options();
                            pack_os_image(&cache, &tools, &image, &args.image.release.into(), &options, &output)?;
                        }
                        format => image::export_disk(&tools, &image, format == Format::Qcow2, &output)?,
                    }
                    progress.finish_step("copy of the disk image");
                    output
                }
            };
            println!("{}", path.display());
        }
        Command::Boot(args) => {
            // Check the parameters first: building can take half an hour.
            boot::validate_parameters(&args.options.parameters)?;
            let source = args.image.release.source.clone().into();
            let (tools, image) = build_image(&cache, &args.image, &mut progress)?;
            // The release has a kubectl, for machines that have none.
            let kubectl = collect_components(&cache, &source)?.files.remove("bin/kubectl");
            boot::boot_machine(&cache, &tools, &image, &args.options, kubectl.as_deref(), progress)?;
        }
    }
    Ok(())
}

fn build_image(cache: &Cache, args: &ImageArgs, progress: &mut Progress) -> Result<(ToolsTree, OsImage)> {
    let tools = ToolsTree::ensure(cache)?;
    progress.finish_step("tools tree");
    let image =
        image::build_image_with_release(cache, &tools, &args.release.clone().into(), &args.to_options(), progress)?;
    Ok((tools, image))
}

#[cfg(test)]
mod tests {
    use crate::*;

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
