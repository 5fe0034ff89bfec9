//! `kubeboot etcd`: shows etcd's members, recovers a lost quorum, and manages the snapshots of a control plane.

use std::io::{self, IsTerminal as _};
use std::net::IpAddr;

use base::console_text::table::render_table;
use base::exit::{CommandError, Exit};
use base::fix::sentences::asks_for_flag;
use common::command::output::{self, OutputFormat, print_result, reject_input, sanitize_lines};
use model::cluster_records::objects::format_time;
use model::etcd::quorum::EtcdReport;
use model::etcd::snapshots::Snapshot;
use model::preflight::format_size;
use protocol::admin::maintenance::{MaintenanceRequest, UNDO_REVOCATIONS_FLAG};
use serde_json::{Value, json};

use crate::commands::target::Target;

const AFTER_RESTORE: &str = "The machine reboots, and starts etcd from the snapshot as its only member.\n\
    The data of now becomes a snapshot replaced-N: to undo this, restore that one.\n\
    Workers that joined after the snapshot return by: kubeboot --node WORKER node reboot NAME --without-drain";
const BEFORE_RECOVERY: &str = "This control plane will reboot as etcd's only member, with the data that it has now.\n\
    Changes that only the other members have are lost: those of the last moments, or all since this one was cut off.\n\
    That includes revocations: repeat any removal of an admin, a user, a token or a node from that time.\n\
    No volume is touched. The old data becomes a snapshot replaced-N, and displaces the oldest of three.\n\
    If the other control planes can come back, switch them on instead: that loses nothing.\n";
const AFTER_RECOVERY: &str = "The machine reboots as etcd's only member. Its old data becomes a snapshot replaced-N.\n\
    Repeat any removal of an admin, a user, a token or a node that was made while it was cut off.\n\
    If the cluster has had an upgrade, further ones are paused until: kubeboot upgrade resume";
const AFTER_REJOIN: &str = "The machine reboots, and rejoins etcd. It keeps its volumes, keys and name.\n\
    Its old data of etcd becomes a snapshot replaced-N. To see it return: kubeboot etcd members";

#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  kubeboot --node 10.0.0.10 etcd snapshot\n\n\
    Snapshots stay on the control plane. To survive the loss of its disk: kubeboot backup --out FILE")]
pub struct Args {
    #[command(subcommand)]
    command: EtcdCommand,
    /// Output format
    #[arg(long, short, value_enum, default_value_t, global = true)]
    output: OutputFormat,
}

#[derive(Debug, clap::Subcommand)]
enum EtcdCommand {
    /// List etcd's members with their health, also without a quorum
    #[command(after_help = "Example:\n  kubeboot --node 10.0.0.10 etcd members\n\n\
        The exit code is 1 if there is no quorum, if a voter is not healthy, or if this control plane is no member.")]
    Members,
    /// After etcd has lost its quorum: reboot this control plane as the only member, with the data that it has
    #[command(after_help = "Example:\n  kubeboot --node 10.0.0.10 etcd recover\n\n\
        Run it on one control plane only, and kubeboot etcd rejoin on each other one. Changes that only the others\n\
        have are lost. The command refuses if it finds a quorum, but it can't see one behind a broken network.")]
    Recover {
        /// Don't ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// After a recovery or a restore on another control plane: reboot this one as a new member of that etcd
    #[command(after_help = "Example:\n  kubeboot --node 10.0.0.11 etcd rejoin\n\n\
        The machine keeps its volumes, keys and name, and its pods are not moved. Its data of etcd becomes a snapshot\n\
        replaced-N, of which it keeps three. The command refuses unless another control plane has a quorum.")]
    Rejoin,
    /// Take a snapshot, also without a quorum. The control plane keeps the latest three
    #[command(after_help = "Example:\n  kubeboot --node 10.0.0.10 etcd snapshot")]
    Snapshot,
    /// List the control plane's snapshots, with the scheduled ones and those from before upgrades and restores
    #[command(after_help = "Example:\n  kubeboot --node 10.0.0.10 etcd list")]
    List,
    /// Delete a snapshot, to make room on the control plane's disk
    #[command(after_help = "Example:\n  kubeboot --node 10.0.0.10 etcd delete manual-4")]
    Delete {
        /// The name, as shown by kubeboot etcd list
        snapshot: String,
    },
    /// After etcd's data was damaged: reboot this control plane as the only member, with a snapshot's data
    #[command(after_help = "Example:\n  kubeboot --node 10.0.0.10 etcd restore manual-4\n\n\
        Changes after the snapshot are lost. Switch the other control planes off first: the command refuses if it finds\n\
        a healthy quorum, but it can't see one behind a broken network.")]
    Restore {
        /// The name, as shown by kubeboot etcd list
        snapshot: String,
        /// Restore although this is the only member, and it is healthy
        #[arg(long)]
        discard_newer_data: bool,
        /// Don't ask before undoing the revocations since the snapshot
        #[arg(long, visible_alias = "yes")]
        undo_revocations: bool,
        /// Restore finish-N although the machine no longer has the release of that time
        #[arg(long)]
        keep_release: bool,
    },
}

pub fn run(args: &Args, target: &Target) -> Exit {
    let only_adds = matches!(args.command, EtcdCommand::Members | EtcdCommand::List | EtcdCommand::Snapshot);
    if let Some(error) = target.require_one_machine().err().filter(|_| !only_adds) {
        return output::finish_command("etcd", args.output, Err(error));
    }
    let print_snapshots = |snapshots: Vec<Snapshot>| {
        let rows = snapshots.iter().map(|it| [it.name.clone(), format_time(it.time), format_size(it.bytes)]);
        print_result(args.output, &snapshots, &render_table(["NAME", "TAKEN", "SIZE"], rows))
    };
    let result = match &args.command {
        EtcdCommand::Members => return output::finish_command("etcd", args.output, list_members(args.output, target)),
        EtcdCommand::Recover { yes } => recover_etcd(*yes, args.output, target),
        EtcdCommand::Rejoin => target
            .call(MaintenanceRequest::EtcdRejoin {})
            .and_then(|answer: Value| print_result(args.output, &answer, AFTER_REJOIN)),
        EtcdCommand::Snapshot => target.call(MaintenanceRequest::EtcdSnapshot {}).and_then(print_snapshots),
        EtcdCommand::List => target.call(MaintenanceRequest::EtcdList {}).and_then(print_snapshots),
        EtcdCommand::Delete { snapshot } => {
            target.call(MaintenanceRequest::EtcdDelete { snapshot: snapshot.clone() }).and_then(print_snapshots)
        }
        EtcdCommand::Restore { snapshot, discard_newer_data, undo_revocations, keep_release } => {
            request_restore(snapshot, (*discard_newer_data, *keep_release), *undo_revocations, target).and_then(
                |answer: Value| {
                    let release =
                        answer["release"].as_str().map(|version| format!("The machine returns to {version}.\n"));
                    let notes = answer["notes"].as_array().into_iter().flatten().filter_map(Value::as_str);
                    let notes: String =
                        notes.map(|note| sanitize_lines(&format!("About the restore: {note}"))).collect();
                    let text = notes + &release.unwrap_or_default() + AFTER_RESTORE + &describe_rejoins(&answer);
                    print_result(args.output, &answer, &text)
                },
            )
        }
    };
    output::finish_command("etcd", args.output, result.map(|()| Exit::Success))
}

/// Asks the user if the node refuses because of what the restore would undo.
fn request_restore(
    snapshot: &str,
    (discard_newer_data, keep_release): (bool, bool),
    is_confirmed: bool,
    target: &Target,
) -> Result<Value, CommandError> {
    let restore = |undo_revocations| {
        target.call(MaintenanceRequest::EtcdRestore {
            snapshot: snapshot.to_owned(),
            discard_newer_data,
            undo_revocations,
            keep_release,
        })
    };
    restore(false).or_else(|error| {
        let is_question = asks_for_flag(&error.report.fix, UNDO_REVOCATIONS_FLAG);
        let question =
            sanitize_lines(&format!("If {snapshot} is restored:\n  - {}\n", error.report.reasons.join("\n  - ")));
        let ask = || io::stdin().is_terminal() && output::ask_for_word(&question, "restore").unwrap_or(false);
        if is_question && is_confirmed {
            eprint!("{question}");
        }
        if is_question && (is_confirmed || ask()) { restore(true) } else { Err(error) }
    })
}

fn list_members(output: OutputFormat, target: &Target) -> Result<Exit, CommandError> {
    let report: EtcdReport = target.call(MaintenanceRequest::EtcdMembers {})?;
    print_result(output, &report, &report.render())?;
    let is_sound = report.describe_outage().is_none() && report.list_lost_members().next().is_none();
    Ok(if is_sound { Exit::Success } else { Exit::Failure })
}

fn recover_etcd(is_confirmed: bool, output: OutputFormat, target: &Target) -> Result<(), CommandError> {
    let request = MaintenanceRequest::EtcdRecover {};
    if !is_confirmed && !io::stdin().is_terminal() {
        let reason = "expected a terminal to ask on, found none";
        let fix = "to accept the loss of changes that only the other members have, add --yes.";
        return Err(reject_input(request.failure_summary(), reason, fix));
    }
    if !is_confirmed {
        // The list fails if no member runs, which is no obstacle.
        let members = target.call::<EtcdReport>(MaintenanceRequest::EtcdMembers {}).map(|report| report.render());
        let question = sanitize_lines(&members.unwrap_or_default()) + BEFORE_RECOVERY;
        let answer = output::ask_for_word(&question, "recover");
        if !answer.map_err(|reason| reject_input(request.failure_summary(), reason, "add --yes."))? {
            return print_result(output, &json!({"recovered": null}), "Nothing was changed.");
        }
    }
    let answer: Value = target.call(request)?;
    print_result(output, &answer, &(AFTER_RECOVERY.to_owned() + &describe_rejoins(&answer)))
}

/// Returns the commands for the other control planes. The answer of 0.1.0 does not name them.
fn describe_rejoins(answer: &Value) -> String {
    let Some(others) = answer["others"].as_array() else {
        return "\nKeep the other control planes off: their release can't rejoin etcd. See docs/backup.md.".to_owned();
    };
    let addresses = others.iter().filter_map(|address| address.as_str()?.parse::<IpAddr>().ok());
    let commands: Vec<String> = addresses.map(|address| format!("  kubeboot --node {address} etcd rejoin")).collect();
    if commands.is_empty() {
        return String::new();
    }
    format!(
        "\nWhen it is back, switch on each other control plane and let it rejoin, which keeps its volumes:\n{}\n\
         Only for one that never comes back: kubeboot node remove NAME",
        commands.join("\n")
    )
}
