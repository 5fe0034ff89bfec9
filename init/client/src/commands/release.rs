//! `kubeboot release`: lists a machine's releases, inspects, verifies or signs release files, and adds signing keys.

use std::path::{Path, PathBuf};

use base::exit::{CommandError, Exit};
use base::paths;
use base::release::signature::KeyId;
use base::release::{ReleaseKeys, ReleaseReadError};
use common::command::output::{self, OutputFormat, build_write_error, print_result, reject_input};
use common::input_files::read_public_key_file;
use common::release::reader::{open_regular_file, read_tail, verify_release};
use common::sys::error::HostError;
use common::sys::files;
use configuration::settings::redaction::redact_message;
use coordination::rollout::commands::UpgradeCommand;
use model::health::HealthCheckResult;
use model::upgrade::status::{ReleaseStatus, render_history, render_slots};
use protocol::admin::maintenance::MaintenanceRequest;
use serde_json::json;

use crate::admin::output::AnswerWriter;
use crate::commands::target::Target;
use crate::commands::upgrade::cluster::steer_upgrade;
use crate::image::channel::read_distributor;
use crate::signing::ReleaseSigner;

#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  kubeboot --node 10.0.0.11 release list")]
pub struct Args {
    #[command(subcommand)]
    command: ReleaseCommand,
    /// Output format
    #[arg(long, short, value_enum, default_value_t, global = true)]
    output: OutputFormat,
}

#[derive(Debug, clap::Subcommand)]
enum ReleaseCommand {
    /// Show a machine's slots, what its upgrade is doing, its history and its verdicts
    #[command(after_help = "Example:\n  kubeboot --node 10.0.0.11 release list")]
    List,
    /// Show what a release file says about itself, without verifying it
    #[command(after_help = "Example:\n  kubeboot release inspect kubeboot-1.37.2-2.release")]
    Inspect {
        /// A release file on this computer
        file: PathBuf,
    },
    /// Verify the signature and every block of a release file, or of the releases in a machine's slots
    #[command(after_help = "Examples:\n  \
        kubeboot release verify kubeboot-1.37.2-2.release --keys release.pub\n  \
        kubeboot --node 10.0.0.11 release verify\n\n\
        A machine discards a damaged copy. If that release runs, the machine returns to its previous one.")]
    Verify {
        /// A release file on this computer [default: the machine's slots]
        file: Option<PathBuf>,
        /// The minisign public keys to trust, one per line [default: the distributor's, or this machine's]
        #[arg(long, value_name = "FILE", requires = "file")]
        keys: Option<PathBuf>,
    },
    /// Approve a release or an OS image: verify it, and replace its signature with one of your own key
    #[command(after_help = "Example:\n  \
        kubeboot release sign kubeboot-1.37.2-2.release --key company.key --out approved.release")]
    Sign(SignArgs),
    /// Let all nodes of the cluster trust further signing keys, as after the loss of the old ones
    #[command(after_help = "Example:\n  \
        kubeboot --node 10.0.0.10 release trust ~/.local/share/kubeboot/keys/release.pub\n\n\
        Only a release that is built or signed with --revoke-key ends the trust.")]
    Trust {
        /// The minisign public keys, one per line
        file: PathBuf,
    },
}

#[derive(Debug, clap::Args)]
struct SignArgs {
    /// A release file on this computer
    file: PathBuf,
    /// Your secret key, of minisign
    #[arg(long, value_name = "FILE")]
    key: PathBuf,
    /// The public keys of the file's publisher [default: the distributor's]
    #[arg(long, value_name = "FILE")]
    keys: Option<PathBuf>,
    /// A key that machines never trust again once they have committed this release; may be given several times
    #[arg(long = "revoke-key", value_name = "ID")]
    revoked_keys: Vec<KeyId>,
    /// The file to write or replace
    #[arg(long, value_name = "FILE")]
    out: PathBuf,
}

pub fn run(args: &Args, target: &Target) -> Exit {
    let result = match &args.command {
        ReleaseCommand::List => list_releases(args.output, &target.name_choice()),
        ReleaseCommand::Trust { file } => read_keys(file, "No key was added").and_then(|keys| {
            steer_upgrade(target, Some(UpgradeCommand::TrustKeys(keys.into_keys())), false, args.output)
        }),
        ReleaseCommand::Sign(sign) => sign_file(sign, args.output),
        ReleaseCommand::Inspect { file } => inspect_file(args.output, file),
        ReleaseCommand::Verify { file: Some(_), .. } if target.first_flag().is_some() => {
            let fix = "leave out --node. To ask whether a machine accepts a file: kubeboot upgrade FILE --plan";
            Err(reject_input("Nothing was verified", "a file is verified on this computer", fix))
        }
        ReleaseCommand::Verify { file: Some(file), keys } => {
            verify_file(file, keys.as_deref()).and_then(|result| print_verification(args.output, &[result]))
        }
        ReleaseCommand::Verify { file: None, .. } => target
            .call(MaintenanceRequest::ReleaseVerify {})
            .and_then(|results: Vec<_>| print_verification(args.output, &results)),
    };
    output::finish_command("release", args.output, result)
}

fn list_releases(output: OutputFormat, target: &Target) -> Result<Exit, CommandError> {
    let status: ReleaseStatus = target.call(MaintenanceRequest::ReleaseList {})?;
    let ReleaseStatus { active, os_image, table, progress } = &status;
    let heading = format!(
        "The machine runs {} from {} ({}), on {}.\n",
        active.version,
        active.location,
        active.reason,
        os_image.version()
    );
    print_result(output, &status, &[heading, render_slots(table, progress), render_history(table)].concat())?;
    Ok(Exit::Success)
}

fn inspect_file(output: OutputFormat, path: &Path) -> Result<Exit, CommandError> {
    let read = || read_tail(&mut open_regular_file(path)?)?.parse_unverified_manifest();
    let (manifest, digest) = read().map_err(|error: ReleaseReadError| {
        let reason = format!("{}: {error}", path.display());
        reject_input("The release can't be inspected", reason, "name a complete release file on this computer.")
    })?;
    let mut lines = vec![
        ("version", manifest.target_version().to_string()),
        ("for", manifest.architecture.to_string()),
        ("digest", digest.to_string()),
        ("signature", "not verified: kubeboot release verify does that".to_owned()),
        ("expires", manifest.expires.to_string()),
        ("upgrades", format!("{} or later", manifest.upgradable_from)),
        ("OS level", format!("{} to {}", manifest.os.min, manifest.os.max)),
        ("reboot", if manifest.needs_reboot { "needed" } else { "not needed" }.to_owned()),
    ];
    lines.extend(
        manifest
            .os_image
            .iter()
            .map(|image| ("OS image", format!("for {}, with {}", image.platform, manifest.version))),
    );
    lines.extend(manifest.removed_apis.iter().map(|api| ("removes", api.clone())));
    lines.extend(manifest.revoked_keys.iter().map(|key| ("revokes", key.to_string())));
    lines.extend(manifest.components.iter().map(|(name, version)| (name.as_str(), version.clone())));
    let text: String = lines.iter().map(|(name, value)| format!("{name:<11} {value}\n")).collect();
    print_result(output, &json!({"digest": digest, "manifest": manifest}), &text).map(|()| Exit::Success)
}

pub(super) fn read_keys(file: &Path, summary: &str) -> Result<ReleaseKeys, CommandError> {
    let reject = |reason: String| {
        let fix = "name a file with public keys; to verify something, with --keys. The builder writes its own to \
            ~/.local/share/kubeboot/keys/release.pub.";
        reject_input(summary, format!("{}: {reason}", file.display()), fix)
    };
    let text = read_public_key_file(file).map_err(|error| reject(error.to_string()))?;
    ReleaseKeys::parse(&text).map_err(|error| reject(error.to_string()))
}

/// Returns the keys in `file`, or else those that are built into this program, or else those of this machine.
fn choose_keys(file: Option<&Path>, summary: &str) -> Result<ReleaseKeys, CommandError> {
    let built_in = read_distributor().filter(|_| file.is_none()).and_then(|it| ReleaseKeys::parse(&it.keys).ok());
    built_in.map_or_else(|| read_keys(file.unwrap_or(Path::new(paths::RELEASE_KEYS)), summary), Ok)
}

fn sign_file(args: &SignArgs, output: OutputFormat) -> Result<Exit, CommandError> {
    let (summary, name) = ("Nothing was signed", args.file.display());
    let keys = choose_keys(args.keys.as_deref(), summary)?;
    let verify = || {
        let mut file = open_regular_file(&args.file)?;
        verify_release(&mut file, &keys).map(|release| (file, release))
    };
    let (mut file, release) = verify().map_err(|error: ReleaseReadError| {
        let fix = "download the file again, or give its publisher's keys with --keys.";
        CommandError::new(Exit::Rejected, summary, format!("{name}: {error}"), fix)
    })?;
    let signer =
        read_public_key_file(&args.key).map_err(HostError::from).and_then(|text| ReleaseSigner::load(&text, &args.key));
    let signer = signer.map_err(|error| {
        let reason = format!("{}: {error}", redact_message(&args.key.to_string_lossy()));
        reject_input(
            summary,
            reason,
            "give --key the file of a secret key. To create one: minisign -G, in a version before 2",
        )
    })?;
    let write_error = |error| build_write_error(summary, &args.out, error);
    let mut signed = AnswerWriter::create_file(&args.out).map_err(write_error)?;
    signer
        .sign_release(&mut file, &args.revoked_keys, signed.writer())
        .map_err(|error| CommandError::new(Exit::Failure, summary, error, "see to that, and run the command again."))?;
    signed.commit().and_then(|()| files::set_mode(&args.out, 0o644)).map_err(write_error)?;
    let (out, version, key) = (args.out.to_string_lossy(), release.manifest.target_version(), signer.public.id());
    let text = format!("{out}: {version}, signed by the key {key} instead of {}", release.key);
    print_result(output, &json!({"file": out, "version": version, "key": key, "replaced-key": release.key}), &text)?;
    Ok(Exit::Success)
}

fn verify_file(path: &Path, keys: Option<&Path>) -> Result<HealthCheckResult, CommandError> {
    let keys = choose_keys(keys, "Nothing was verified")?;
    let verify = || verify_release(&mut open_regular_file(path)?, &keys);
    let result =
        verify().map(|release| format!("release {}, signed by the key {}", release.manifest.version, release.key));
    Ok(HealthCheckResult::new(path.display().to_string(), result.map_err(|error| error.to_string())))
}

fn print_verification(output: OutputFormat, results: &[HealthCheckResult]) -> Result<Exit, CommandError> {
    let format =
        |it: &HealthCheckResult| format!("{} {}: {}\n", if it.pass { "ok  " } else { "FAIL" }, it.check, it.observed);
    let text =
        if results.is_empty() { "Both slots are empty.".to_owned() } else { results.iter().map(format).collect() };
    print_result(output, &results, &text)?;
    Ok(if results.iter().all(|result| result.pass) { Exit::Success } else { Exit::Failure })
}
