//! `kubeboot backup`: saves what a new machine needs to bring the cluster back.

use std::path::{Path, PathBuf};

use model::exit::Exit;
use model::token::compute_fingerprint;
use protocol::admin::AdminRequest;
use protocol::admin::known_clusters::format_fingerprint;
use protocol::admin::maintenance::MaintenanceRequest;
use protocol::admin::objects::AdminListEntry;
use serde_json::json;

use crate::admin::output::AnswerWriter;
use crate::boot::CommandError;
use crate::cli::OutputFormat;
use crate::cli::output::{self, build_error, print_result};
use crate::cli::target::{RequestScope, Target};
use crate::etcd::backup::RECIPIENT_KEY_TYPES;
use crate::etcd::offline_backup::{lies_in_folder, write_offline_backup};

#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  \
    kubeboot --node 10.0.0.10 backup -o cluster.tar.age\n\n\
    The backup has a snapshot of etcd and the cluster's keys, but not the data of pods' volumes. Every admin with the\n\
    file of an ssh-ed25519 or ssh-rsa key can decrypt it. To bring the cluster back:\n  \
    umask 077\n  \
    age --decrypt --identity ~/.ssh/id_ed25519 --output cluster.tar cluster.tar.age\n  \
    genisoimage -V backup -r -o backup.iso cluster.tar\n\
    and boot a new machine with that volume and: kubeboot.role=init kubeboot.restore=volume:backup/cluster.tar")]
pub struct Args {
    /// The file to write or replace, with mode 0600; `-` is standard output
    #[arg(long, short, value_name = "FILE", value_parser = output::parse_file_argument)]
    out: PathBuf,
    /// Read the mounted /var of a control plane that is switched off, also one of an older kubeboot. This backup is
    /// not encrypted
    #[arg(long, value_name = "FOLDER")]
    from_var: Option<PathBuf>,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: OutputFormat,
}

pub fn run(args: &Args, target: &Target) -> Exit {
    let result = match &args.from_var {
        Some(var) => save_offline_backup(args, var, target),
        None => save_backup(args, target),
    };
    output::finish_command("backup", args.output, result)
}

fn save_offline_backup(args: &Args, var: &Path, target: &Target) -> Result<Exit, CommandError> {
    let summary = "No backup was created";
    if let Some(flag) = target.first_flag() {
        let reason = format!("{flag} can't be used with --from-var, which reads a folder of this machine");
        return Err(build_error(Exit::BadInput, summary, reason, "leave one of them out."));
    }
    let write_error = |error: std::io::Error| {
        let reason = format!("{} can't be written: {error}", args.out.display());
        build_error(Exit::Failure, summary, reason, "give another file.")
    };
    let is_stdout = args.out.as_os_str() == "-";
    if !is_stdout && lies_in_folder(&args.out, var) {
        let reason = format!("{} lies in {}, which must stay unchanged", args.out.display(), var.display());
        return Err(build_error(Exit::BadInput, summary, reason, "give a file outside that folder."));
    }
    let file = if is_stdout { Ok(AnswerWriter::stdout()) } else { AnswerWriter::create_file(&args.out) };
    let mut file = file.map_err(write_error)?;
    let cluster = write_offline_backup(var, file.writer()).map_err(|error| {
        let fix = "as root, give the folder on which a control plane's partition kubeboot-var is mounted. If \
            that is the folder, take the disk of another control plane.";
        build_error(Exit::Failure, summary, error, fix)
    })?;
    file.commit().map_err(write_error)?;
    if is_stdout {
        return Ok(Exit::Success);
    }
    let (name, id) = (args.out.to_string_lossy(), &cluster.id);
    let fingerprint = format_fingerprint(&compute_fingerprint(&cluster.identity_public_key()));
    let text = format!(
        "{name} is NOT encrypted, and has every key of the cluster with the id {id}\nThe cluster's fingerprint is {fingerprint}\n"
    );
    print_result(args.output, &json!({"file": name, "cluster": id, "fingerprint": fingerprint}), &text)?;
    Ok(Exit::Success)
}

fn save_backup(args: &Args, target: &Target) -> Result<Exit, CommandError> {
    let request = AdminRequest::Maintenance(MaintenanceRequest::Backup {});
    let connection = target.connect(RequestScope::Cluster)?;
    if args.out.as_os_str() == "-" {
        return connection.print_raw(&request);
    }
    let write_error = |error: std::io::Error| {
        let reason = format!("{} can't be written: {error}", args.out.display());
        build_error(Exit::Failure, request.failure_summary(), reason, "give another file.")
    };
    let mut file = AnswerWriter::create_file(&args.out).map_err(write_error)?;
    let exit = connection.stream(&request, &mut file)?;
    let admins: Vec<AdminListEntry> = target.connect(RequestScope::Cluster)?.call(&AdminRequest::AdminList {})?;
    file.commit().map_err(write_error)?;
    let (recipients, others): (Vec<_>, Vec<_>) =
        admins.iter().partition(|admin| RECIPIENT_KEY_TYPES.contains(&admin.kind.as_str()));
    let mut text = format!("{} is encrypted\n", args.out.display());
    text.extend(recipients.iter().map(|admin| format!("  for {} {}\n", admin.fingerprint, admin.comment)));
    text.extend(
        others
            .iter()
            .map(|admin| format!("  NOT for {}: age can't use a key of the type {}\n", admin.fingerprint, admin.kind)),
    );
    print_result(
        args.output,
        &json!({"file": args.out.to_string_lossy(), "recipients": recipients, "left-out": others}),
        &text,
    )
    .map(|()| exit)
}
