//! `kubeboot etcd`: takes, lists, deletes and restores the snapshots that a control plane keeps.

use model::cluster_records::objects::format_time;
use model::console_text::table::render_table;
use model::etcd::snapshots::Snapshot;
use model::exit::Exit;
use model::preflight::format_size;
use protocol::admin::maintenance::MaintenanceRequest;
use serde_json::Value;

use crate::cli::OutputFormat;
use crate::cli::output::{self, print_result};
use crate::cli::target::Target;

const AFTER_RESTORE: &str = "The machine reboots, and starts etcd from the snapshot as its only member.\n\
    The data of now becomes a snapshot replaced-N: to undo this, restore that one.\n\
    Workers that joined after the snapshot return by: kubeboot --node WORKER node reboot NAME --without-drain\n\
    Keep the other control planes switched off. Remove each with kubeboot node remove, reset it, and let it join again.";

#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  kubeboot --node 10.0.0.10 etcd snapshot\n\n\
    Snapshots stay on the control plane. To survive the loss of its disk: kubeboot backup")]
pub struct Args {
    #[command(subcommand)]
    command: EtcdCommand,
    /// Output format
    #[arg(long, short, value_enum, default_value_t, global = true)]
    output: OutputFormat,
}

#[derive(Debug, clap::Subcommand)]
enum EtcdCommand {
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
    /// After etcd has lost its quorum or its data: reboot this control plane as the only member, with a snapshot's data
    #[command(after_help = "Example:\n  kubeboot --node 10.0.0.10 etcd restore manual-4\n\n\
        Changes after the snapshot are lost. Switch the other control planes off first: the command refuses if it finds\n\
        a healthy quorum, but it can't see one behind a broken network.")]
    Restore {
        /// The name, as shown by kubeboot etcd list
        snapshot: String,
        /// Restore although this is the only member, and it is healthy
        #[arg(long)]
        discard_newer_data: bool,
    },
}

pub fn run(args: &Args, target: &Target) -> Exit {
    let print_snapshots = |snapshots: Vec<Snapshot>| {
        let rows = snapshots.iter().map(|it| [it.name.clone(), format_time(it.time), format_size(it.bytes)]);
        print_result(args.output, &snapshots, &render_table(["NAME", "TAKEN", "SIZE"], rows))
    };
    let result = match &args.command {
        EtcdCommand::Snapshot => target.call(MaintenanceRequest::EtcdSnapshot {}).and_then(print_snapshots),
        EtcdCommand::List => target.call(MaintenanceRequest::EtcdList {}).and_then(print_snapshots),
        EtcdCommand::Delete { snapshot } => {
            target.call(MaintenanceRequest::EtcdDelete { snapshot: snapshot.clone() }).and_then(print_snapshots)
        }
        EtcdCommand::Restore { snapshot, discard_newer_data } => target
            .call(MaintenanceRequest::EtcdRestore {
                snapshot: snapshot.clone(),
                discard_newer_data: *discard_newer_data,
            })
            .and_then(|answer: Value| {
                let release = answer["release"].as_str().map(|version| format!("The machine returns to {version}.\n"));
                print_result(args.output, &answer, &(release.unwrap_or_default() + AFTER_RESTORE))
            }),
    };
    output::finish_command("etcd", args.output, result.map(|()| Exit::Success))
}
