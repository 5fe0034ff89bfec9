//! The commands that can go to another machine.

use base::exit::Exit;
use clap::Subcommand;

use crate::commands::{
    addon, admin, backup, cluster_keys, context, etcd, inspect, kubeconfig, logs, members, node, plan, preflight,
    recovery_key, release, reset, rollback, settings, status, support_bundle, target, timeline, token, upgrade, user,
    volume,
};

/// The commands that take `--node`.
#[derive(Debug, Subcommand)]
pub enum RemoteCommand {
    /// Name clusters, and choose the one that commands go to
    Context(context::Args),
    /// Show what this machine is and whether it is healthy
    Status(status::Args),
    /// Show the nodes in the cluster's mesh, and which of them answer
    Members(members::Args),
    /// Take a machine or its cluster to another release or OS image, and back by itself if that fails
    Upgrade(upgrade::Args),
    /// Return a machine or its cluster to the previous release or OS image, or cancel its upgrade
    Rollback(rollback::Args),
    /// Show and change the settings of a running cluster
    Settings(settings::Args),
    /// List, enable and disable add-ons, and apply your own manifests
    #[command(alias = "addons")]
    Addon(addon::Args),
    /// List local volumes, and adopt or delete a folder that has no PersistentVolume
    Volume(volume::Args),
    /// List, inspect, verify and sign releases
    Release(release::Args),
    /// Take, list and restore snapshots of etcd
    Etcd(etcd::Args),
    /// Show and replace the cluster's keys
    Keys(cluster_keys::Args),
    /// Save what a new machine needs to bring the cluster back, encrypted for the admins
    Backup(backup::Args),
    /// List, drain, reboot, shut down, fence or remove nodes
    Node(node::Args),
    /// Create, list, inspect and revoke tokens
    Token(token::Args),
    /// Create an admin's own kubeconfig for kubectl
    Kubeconfig(kubeconfig::Args),
    /// Create and revoke access for people who are not admins
    User(user::Args),
    /// Manage the ssh keys that administer the cluster
    #[command(alias = "operator")]
    Admin(admin::Args),
    /// Show the log of a unit, a static pod, an add-on or the kernel
    Logs(logs::Args),
    /// Show a machine's processes, load, addresses, routes and disks
    Inspect(inspect::Args),
    /// Collect what is needed to find a fault, without secrets
    SupportBundle(support_bundle::Args),
    /// Check whether a machine can be a node, and list every problem with its fix
    Preflight(preflight::Args),
    /// Show what a boot would change on a machine
    Plan(plan::Args),
    /// Show how long each phase of a machine's boot took
    Timeline(timeline::Args),
    /// Show the key that opens a machine's encrypted /var without its TPM
    RecoveryKey(recovery_key::Args),
    /// Return a machine to its state before the first boot
    Reset(reset::Args),
}

pub fn run_remote_command(command: RemoteCommand, target: &target::Target) -> Exit {
    let one_machine = &target.name_choice();
    match command {
        RemoteCommand::Context(args) => context::run(&args, target),
        RemoteCommand::Status(args) => status::run(&args, target),
        RemoteCommand::Members(args) => members::run(&args, target),
        RemoteCommand::Upgrade(args) => upgrade::run(&args, target),
        RemoteCommand::Rollback(args) => rollback::run(&args, target),
        RemoteCommand::Settings(args) => settings::run(&args, target),
        RemoteCommand::Addon(args) => addon::run(&args, target),
        RemoteCommand::Volume(args) => volume::run(&args, target),
        RemoteCommand::Release(args) => release::run(&args, target),
        RemoteCommand::Etcd(args) => etcd::run(&args, one_machine),
        RemoteCommand::Keys(args) => cluster_keys::run(&args, target),
        RemoteCommand::Backup(args) => backup::run(&args, target),
        RemoteCommand::Node(args) => node::run(&args, target),
        RemoteCommand::Token(args) => token::run(&args, target),
        RemoteCommand::Kubeconfig(args) => kubeconfig::run(&args, target),
        RemoteCommand::User(args) => user::run(&args, target),
        RemoteCommand::Admin(args) => admin::run(&args, target),
        RemoteCommand::Logs(args) => logs::run(&args, one_machine),
        RemoteCommand::Inspect(args) => inspect::run(&args, one_machine),
        RemoteCommand::SupportBundle(args) => support_bundle::run(&args, one_machine),
        RemoteCommand::Preflight(args) => preflight::run(&args, one_machine),
        RemoteCommand::Plan(args) => plan::run(&args, one_machine),
        RemoteCommand::Timeline(args) => timeline::run(&args, one_machine),
        RemoteCommand::RecoveryKey(args) => recovery_key::run(&args, target),
        RemoteCommand::Reset(args) => reset::run(&args, target),
    }
}
