//! `kubeboot reset`: returns a machine to its state before the first boot.
//!
//! The command only writes a marker. The next boot removes the state (`boot::reset`).

use std::io::{self, IsTerminal as _};
use std::time::Duration;

use base::console_text::replace_control_characters;
use base::exit::{CommandError, Exit};
use base::paths::select_reset_marker;
use common::command::output::{self, OutputFormat, print_text, reject_input};
use common::command::place::require_node;
use common::command::this_machine::find_this_machine;
use common::sys::error::HostError;
use common::sys::wait;
use coordination::node_removal::{describe_reset_host_paths, describe_reset_volumes};
use model::etcd::LEARNER_TIMEOUT;
use model::etcd::quorum::EtcdReport;
use model::volumes::VolumeFolder;
use protocol::admin::maintenance::MaintenanceRequest;
use protocol::admin::reset::{ResetAction, ResetTarget, build_rejoin_error, refuse_keeping_volumes};
use serde_json::{Value, json};

use crate::commands::target::Target;

const RETURN_STEPS: &str = "It can join again with a token, and its pods then find their volumes. First free its name:\n  \
    kubeboot node remove NAME       unless that was done\n  \
    kubeboot node free-name NAME    for a worker, once it has restarted";
const STAYS_IN_ETCD: &str = "Its release does not leave etcd. If it is the only control plane, the reset destroys the \
    cluster. If it is one of two, the cluster stops. Remove the node first, on another one: kubeboot node remove NAME";

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    kubeboot --node 10.0.0.21 reset                   asks first; takes effect at the next start\n  \
    kubeboot --node 10.0.0.21 reset --cancel          before that start\n  \
    kubeboot --node 10.0.0.21 reset --yes --reboot    does not ask, and takes effect now\n  \
    kubeboot --node 10.0.0.21 reset --keep-volumes    to join again with the pods' data\n\n\
    Without --keep-volumes, it deletes the pods' volumes on /var, and all in /mnt and /srv. It lists them\n\
    first, also with --yes.\n\
    A control plane leaves etcd at once, or says what happens because it can't.\n\
    If the cluster stays, remove the node first: kubeboot node remove NAME\n\
    Only --node names another machine. KUBEBOOT_NODE alone is an error.")]
pub struct Args {
    /// Don't ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Restart the machine now, without moving its pods
    #[arg(long)]
    reboot: bool,
    /// Keep the pods' volumes, /mnt, /srv and the node's name, so that the machine can join again with its data
    #[arg(long)]
    keep_volumes: bool,
    /// With --keep-volumes: accept that the machine starts with its OS image's minor version of Kubernetes
    #[arg(long, requires = "keep_volumes")]
    change_release: bool,
    /// Withdraw a reset that has not taken effect
    #[arg(long, conflicts_with_all = ["reboot", "keep_volumes"])]
    cancel: bool,
    /// Output format
    #[arg(long, short, value_enum, default_value_t, requires_if("json", "yes"))]
    output: OutputFormat,
}

pub fn run(args: &Args, target: &Target) -> Exit {
    output::finish_command("reset", args.output, request_reset(args, target).map(|()| Exit::Success))
}

fn request_reset(args: &Args, target: &Target) -> Result<(), CommandError> {
    let node: ResetTarget = match target.node() {
        Some(_) => target.call(MaintenanceRequest::ResetTarget {})?,
        None => require_node().and_then(|()| find_this_machine())?.describe_reset(args.cancel),
    };
    let machine = target.node().map_or("This machine".to_owned(), |_| {
        let role = if node.control_plane { "control plane" } else { "worker" };
        format!("The {role} {}", replace_control_characters(&node.name))
    });
    // The current context may have another machine of this name.
    let context = target.used_context().map(|context| format!("--context {} ", context.name)).unwrap_or_default();
    let command =
        target.node().map_or("kubeboot reset".to_owned(), |node| format!("kubeboot {context}--node {node} reset"));
    let keep_volumes = args.keep_volumes;
    if keep_volumes && !args.change_release {
        node.check_return()?;
    }
    let volumes = if args.cancel { None } else { announce_volumes(&node, keep_volumes)? };
    let (host_paths, unlisted) =
        if args.cancel || keep_volumes { (Some(Vec::new()), 0) } else { announce_host_paths(&node) };
    let announced = if args.cancel { None } else { announce_departure(&node) };
    let outlook = node.outlook.unwrap_or_default();
    let next_boot = (!args.cancel).then(|| outlook.describe(keep_volumes)).inspect(|text| eprintln!("{text}"));
    if !args.yes && !args.cancel {
        let confirmed = ask_for_confirmation(&machine)
            .map_err(|reason| reject_input(&format!("{machine} will not be reset"), reason, "add --yes."))?;
        if !confirmed {
            return print_text("Nothing was changed.\n");
        }
    }
    let (action, state, text) = if args.cancel {
        (ResetAction::Cancel, "cancelled", format!("{machine} will not be reset."))
    } else if args.reboot {
        (ResetAction::Reboot, "now", format!("{machine} restarts, and is reset."))
    } else {
        let choices = describe_choices(&command, args);
        (ResetAction::Request, "at-next-start", format!("{machine} will be reset when it starts next.\n{choices}"))
    };
    let etcd = match target.node() {
        // A DNS name may lead to another node this time, which then refuses.
        Some(_) => {
            let answer: Value = target.call(MaintenanceRequest::Reset { name: node.name, action, keep_volumes })?;
            answer["etcd"].as_str().map(str::to_owned)
        }
        None => find_this_machine()?.reset(action, keep_volumes)?,
    };
    if args.cancel && etcd.is_some() {
        await_vote(target)?;
    }
    let text = match &etcd {
        Some(effect) if etcd != announced => format!("{text}\n{effect}"),
        _ => text,
    };
    let marker = select_reset_marker(keep_volumes);
    let result = json!({"reset": state, "request": marker, "keep-volumes": keep_volumes, "volumes": volumes, "deleted-paths": host_paths, "unlisted-deleted-paths": unlisted, "etcd": etcd, "next-boot": next_boot});
    let can_return = node.outlook.is_none_or(|outlook| outlook.can_return(node.control_plane));
    let next_steps = if keep_volumes && can_return { RETURN_STEPS } else { "" };
    output::print_result(args.output, &result, &format!("{text}\n{next_steps}"))
}

/// Says how to go on after a request. The restart is a request too, so it needs the same flags.
fn describe_choices(command: &str, args: &Args) -> String {
    let flags = [(args.keep_volumes, " --keep-volumes"), (args.change_release, " --change-release")];
    let flags: String = flags.into_iter().filter_map(|(is_given, flag)| is_given.then_some(flag)).collect();
    format!("To restart it now: {command}{flags} --reboot\nTo cancel the reset: {command} --cancel")
}

/// Waits until a control plane that had left etcd has a vote again. Its agent restarts meanwhile.
fn await_vote(target: &Target) -> Result<(), CommandError> {
    eprintln!("The reset is cancelled. Waiting until the machine is back in etcd.");
    let probe = || match target.call::<EtcdReport>(MaintenanceRequest::EtcdMembers {}) {
        Ok(report) if report.describe_outage().is_none() && report.members.iter().all(|member| member.voter) => Ok(()),
        Ok(_) => Err("it has none".to_owned()),
        Err(error) => Err(error.report.to_line()),
    };
    wait::wait_until("its vote", LEARNER_TIMEOUT, Duration::from_secs(2), probe)
        .map_err(|error| build_rejoin_error(HostError::from(error)))
}

/// Lists the volumes on standard error, also for a script. Returns the list, or none if it is not known.
fn announce_volumes(node: &ResetTarget, keep_volumes: bool) -> Result<Option<Vec<VolumeFolder>>, CommandError> {
    let (can_keep, volumes) = (node.can_keep_volumes, node.volumes.clone());
    if keep_volumes && can_keep != Some(true) {
        return Err(refuse_keeping_volumes(if can_keep.is_some() { "OS image" } else { "release" }));
    }
    eprint!("{}", describe_reset_volumes(volumes.as_deref(), keep_volumes));
    eprintln!("All that pods have stored in /opt is DELETED, such as the default folder of local-path-provisioner.");
    Ok(volumes)
}

fn announce_host_paths(node: &ResetTarget) -> (Option<Vec<String>>, usize) {
    let (names, unlisted) = (node.host_paths.clone(), node.unlisted_host_paths.unwrap_or(0));
    eprint!("{}", describe_reset_host_paths(names.as_deref(), unlisted));
    (names, unlisted)
}

/// Says on standard error what the reset does to etcd, and returns that.
fn announce_departure(node: &ResetTarget) -> Option<String> {
    let is_older = node.control_plane && node.can_keep_volumes.is_none();
    let effect = if is_older { Some(STAYS_IN_ETCD.to_owned()) } else { node.etcd.clone() };
    effect.inspect(|text| eprint!("{}", output::sanitize_lines(text)))
}

fn ask_for_confirmation(machine: &str) -> Result<bool, HostError> {
    if !io::stdin().is_terminal() {
        return Err(HostError::unexpected("expected a terminal to ask on, found none"));
    }
    let question = format!(
        "{machine} will return to its state before the first boot.\n\
         The next start removes the cluster's keys and identity, the data of etcd with its snapshots, of the kubelet and of\n\
         containerd, whatever pods have stored in /opt, staged releases, the journal, and the machine ID.\n\
         A reset can't be undone.\n"
    );
    output::ask_for_word(&question, "reset")
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, FromArgMatches};

    use super::*;

    #[test]
    fn restart_repeats_the_flags_of_the_request() {
        for request in ["reset", "reset --keep-volumes", "reset --keep-volumes --change-release"] {
            let matches = Args::augment_args(clap::Command::new("reset")).get_matches_from(request.split(' '));
            let text = describe_choices("reset", &Args::from_arg_matches(&matches).unwrap());
            assert!(text.contains(&format!(": {request} --reboot\n")) && text.ends_with(": reset --cancel"), "{text}");
        }
    }
}
