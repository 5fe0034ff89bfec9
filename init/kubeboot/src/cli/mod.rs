//! Parses the command line, and runs the command.

mod completion;
pub mod conventions;
mod man;
mod version;

use std::ffi::OsString;

use base::exit::Exit;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Args as _, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use client::commands::{LocalCommand, RemoteCommand, Target, run_local_command, run_remote_command};
use common::command::place;
use common::sys::log;
use configuration::settings::redaction::redact_message;

/// Turns a booted machine into a Kubernetes node, and swaps its signed releases.
#[derive(Debug, Parser)]
#[command(name = "kubeboot", version, propagate_version = true)]
struct CommandLine {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, Subcommand)]
enum Command {
    #[command(flatten)]
    Local(LocalCommand),
    #[cfg(target_os = "linux")]
    #[command(flatten)]
    Node(programs::commands::NodeCommand),
    /// Print the version of this program
    #[command(display_order = 100)]
    Version(version::Args),
    /// Print a shell's completion script
    #[command(display_order = 101)]
    Completion(completion::Args),
    /// Print a command's manual page
    #[command(display_order = 102)]
    Man(man::Args),
    #[command(flatten)]
    Remote(RemoteCommand),
}

/// Returns whether a command, such as `token create`, can run on another machine, which `--node` names.
fn supports_node_flag(command: &[&str]) -> bool {
    match command {
        ["token", "generate" | "inspect"] | ["release", "inspect" | "sign"] => false,
        ["context", "list" | "use" | "delete"] => false,
        [name, ..] => RemoteCommand::has_subcommand(name),
        [] => true,
    }
}

/// Returns the definition of the command line. `--node` and the flags beside it are hidden where a command rejects
/// them.
pub fn build_command() -> clap::Command {
    let flags = Target::augment_args(clap::Command::new(""));
    let flags: Vec<clap::Arg> = flags.get_arguments().map(|flag| flag.clone().hide(true)).collect();
    // clap does not add a global flag to a subcommand that has it already.
    let hide_flags = |command: clap::Command, path: &[&str]| match supports_node_flag(path) {
        true => command,
        false => command.args(flags.iter().cloned()),
    };
    let root = conventions::group_commands(conventions::add_aliases(CommandLine::command()));
    root.mut_subcommands(|command| {
        let name = command.get_name().to_owned();
        let command = hide_flags(command, &[&name]);
        command.mut_subcommands(|subcommand| {
            let subcommand_name = subcommand.get_name().to_owned();
            hide_flags(subcommand, &[&name, &subcommand_name])
        })
    })
}

/// Parses the arguments, the program's name first.
///
/// # Errors
/// Also if a flag for another machine is given to a command that works only on this one, or without a node.
fn parse_arguments<T: Into<OsString> + Clone>(
    arguments: impl IntoIterator<Item = T>,
) -> Result<CommandLine, clap::Error> {
    let mut definition = build_command();
    let arguments = conventions::expand_format_flag(arguments.into_iter().map(Into::into).collect());
    let matches = definition.try_get_matches_from_mut(arguments).map_err(correct_suggestion)?;
    let mut command_line = CommandLine::from_arg_matches(&matches).map_err(|error| error.format(&mut definition))?;
    let command = matches.subcommand().map(|(name, matches)| (name, matches.subcommand_name()));
    let path: Vec<&str> =
        command.into_iter().flat_map(|(name, subcommand)| [Some(name), subcommand]).flatten().collect();
    if supports_node_flag(&path) {
        command_line.target.load_context();
    }
    let is_remote = command_line.target.is_remote() && supports_node_flag(&path);
    match command_line.target.first_flag() {
        Some(_) if path == ["health"] => Err(definition
            .error(ErrorKind::ArgumentConflict, format!("health is a service of the boot; {}", place::HEALTH_FIX))),
        Some(flag) if !supports_node_flag(&path) => {
            let text =
                format!("{flag} can't be used with {}, which acts on the machine that it runs on", path.join(" "));
            Err(definition.error(ErrorKind::ArgumentConflict, text))
        }
        // A variable that was set long ago must not choose the machine to erase.
        flag if path == ["reset"] && flag != Some("--node") && command_line.target.node().is_some() => {
            let text = "KUBEBOOT_NODE is set, but reset does not use it. Name the machine with --node ADDR";
            Err(definition.error(ErrorKind::ArgumentConflict, text))
        }
        flag if path == ["reset"] && flag != Some("--node") && is_remote => {
            let text = "reset does not let a context choose the machine to erase. Name it with --node NAME";
            Err(definition.error(ErrorKind::MissingRequiredArgument, text))
        }
        // The user may believe that these commands change the other node.
        None if matches!(path[..], ["init" | "join"]) && command_line.target.node().is_some() => {
            let text = format!(
                "KUBEBOOT_NODE is set, but {} changes the machine that it runs on. Unset the variable",
                path[0]
            );
            Err(definition.error(ErrorKind::ArgumentConflict, text))
        }
        Some("--identity" | "--context") if is_remote => Ok(command_line),
        Some(flag) if command_line.target.node().is_none() => {
            Err(definition.error(ErrorKind::MissingRequiredArgument, format!("{flag} needs a node: --node ADDR")))
        }
        _ => Ok(command_line),
    }
}

/// Points a guessed command to the real one. By spelling alone, clap would suggest `reset` for two of them.
fn correct_suggestion(mut error: clap::Error) -> clap::Error {
    let command = match error.get(ContextKind::InvalidSubcommand).map(ToString::to_string).as_deref() {
        Some(verb @ ("restore" | "snapshot")) => format!("etcd {verb}"),
        Some(verb @ ("reboot" | "drain" | "shutdown")) => format!("node {verb}"),
        _ => return error,
    };
    error.insert(ContextKind::SuggestedSubcommand, ContextValue::String(command));
    error
}

/// Returns the definition of the command line without the commands that only units run.
fn build_visible_command() -> clap::Command {
    let command = build_command();
    let visible = command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()).cloned();
    clap::Command::new("kubeboot")
        .version(env!("CARGO_PKG_VERSION"))
        .propagate_version(true)
        .about(command.get_about().cloned().unwrap_or_default())
        .args(command.get_arguments().cloned())
        .subcommands(visible)
}

/// Runs the command that the process's arguments name. A usage error exits with 2, like [`Exit::BadInput`].
pub fn main() -> std::process::ExitCode {
    common::sys::name_services::use_built_in_sources();
    let command_line = match parse_arguments(std::env::args_os()) {
        Ok(command_line) => command_line,
        Err(error) => {
            let exit = if error.use_stderr() { Exit::BadInput } else { Exit::Success };
            let text = error.to_string();
            let redacted = redact_message(&text);
            // Help repeats nothing that the user has typed.
            if redacted == text
                || !error.use_stderr()
                || error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
            {
                // If the terminal is gone, nobody can read the error.
                let _ = error.print();
            } else {
                eprint!("{redacted}");
            }
            return exit.into();
        }
    };
    #[cfg(target_os = "linux")]
    common::command::this_machine::supply_this_machine(&programs::on_node::Host);
    match &command_line.command {
        Command::Local(LocalCommand::ClusterSwitch) => log::start_service_log(),
        #[cfg(target_os = "linux")]
        Command::Node(command) if command.is_service() => log::start_service_log(),
        _ => log::start_command_log(),
    }
    let exit = match command_line.command {
        Command::Local(command) => run_local_command(command),
        #[cfg(target_os = "linux")]
        Command::Node(command) => programs::commands::run_node_command(command),
        Command::Version(args) => version::run(&args),
        Command::Completion(args) => completion::run(&args),
        Command::Man(args) => man::run(&args),
        Command::Remote(command) => run_remote_command(command, &command_line.target),
    };
    exit.into()
}

#[cfg(test)]
mod tests {
    use crate::cli::*;

    #[test]
    fn clap_accepts_the_command_definitions() {
        build_command().debug_assert();
    }

    #[test]
    fn every_subcommand_shows_an_example() {
        for command in CommandLine::command().get_subcommands().filter(|command| !command.is_hide_set()) {
            let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            assert!(help.contains("kubeboot "), "{} has no example in after_help", command.get_name());
        }
    }

    #[test]
    fn node_flag_works_in_any_position_for_remote_commands_only() {
        let parse = |arguments: &str| parse_arguments(arguments.split(' '));
        let fingerprint = "0f".repeat(16);
        for arguments in [
            "kubeboot --node 10.0.0.10 status",
            "kubeboot status --node 10.0.0.10 --why",
            "kubeboot user create bob --node cp-1.example:7440 -o x --output json",
            "kubeboot user revoke bob --node 10.0.0.10 --output json",
            "kubeboot --node 10.0.0.10 reset --yes",
            "kubeboot --node 10.0.0.10 logs -f kubelet",
            "kubeboot --node 10.0.0.10 members --output json",
            "kubeboot --node 10.0.0.10 node remove w-7 --drain-timeout 60",
            &format!("kubeboot --node 10.0.0.10 --fingerprint {fingerprint} --cluster-id {fingerprint} admin list"),
        ] {
            let command_line = parse(arguments).unwrap_or_else(|error| panic!("{error}"));
            assert!(command_line.target.node().is_some(), "{arguments}");
        }
        for arguments in [
            "kubeboot --node 10.0.0.10 --fingerprint 0f status",
            "kubeboot --fingerprint 0f status",
            "kubeboot --node 10.0.0.10 admin add",
            "kubeboot user create bob --output json",
            "kubeboot kubeconfig --ttl 1y",
            "kubeboot kubeconfig -o json",
            "kubeboot support-bundle",
            &format!("kubeboot --fingerprint {fingerprint} status"),
            "kubeboot --node 10.0.0.10 reset --cancel --reboot",
            "kubeboot init --node 10.0.0.10",
            "kubeboot token generate --node 10.0.0.10",
        ] {
            assert!(parse(arguments).is_err(), "{arguments}");
        }
    }

    #[test]
    fn operator_is_a_hidden_name_of_admin() {
        let parse = |arguments: String| format!("{:?}", parse_arguments(arguments.split(' ')).unwrap());
        for rest in ["list -o json", "add KEY", "add --key-file -", "remove KEY --yes-remove-the-last --output json"] {
            let [former, current] = ["operator", "admin"].map(|name| format!("kubeboot --node cp-1 {name} {rest}"));
            assert_eq!(parse(former), parse(current));
        }
        assert!(!build_command().render_long_help().to_string().contains("operator"));
    }

    #[test]
    fn guessed_command_is_not_pointed_to_reset() {
        let error = parse_arguments(["kubeboot", "reboot"]).unwrap_err().to_string();
        assert!(error.contains("node reboot") && !error.contains("reset"), "{error}");
    }

    #[test]
    fn help_shows_the_node_flag_only_where_it_works() {
        let help = |arguments: &str| parse_arguments(arguments.split(' ')).expect_err("help").to_string();
        for arguments in ["kubeboot --help", "kubeboot help status", "kubeboot token create -h"] {
            assert!(help(arguments).contains("KUBEBOOT_NODE"), "{arguments}");
        }
        for arguments in ["kubeboot help init", "kubeboot join --help", "kubeboot token inspect -h"] {
            let help = help(arguments);
            assert!(!help.contains("--node") && !help.contains("another machine"), "{arguments}: {help}");
        }
    }

    /// [`protocol::admin::AdminRequest::command_line`] leaves out flags that have their default value.
    #[test]
    fn flag_defaults_match_those_that_requests_leave_out() {
        use protocol::admin::request::{DEFAULT_ADMIN_TTL, DEFAULT_LOG_LINES, DEFAULT_TOKEN_TTL, DEFAULT_USER_TTL};
        let mut root = CommandLine::command();
        root.build();
        let default_value = |path: &[&str], flag: &str| {
            let command = path.iter().fold(&root, |command, name| command.find_subcommand(name).expect("a command"));
            let argument =
                command.get_arguments().find(|argument| argument.get_long() == Some(flag)).expect("an argument");
            argument.get_default_values()[0].to_str().expect("text").to_owned()
        };
        for (path, ttl) in [
            (&["kubeconfig"][..], DEFAULT_ADMIN_TTL),
            (&["token", "create"], DEFAULT_TOKEN_TTL),
            (&["user", "create"], DEFAULT_USER_TTL),
        ] {
            assert_eq!(client::commands::parse_lifetime(&default_value(path, "ttl")), Ok(ttl), "{path:?}");
        }
        assert_eq!(default_value(&["token", "create"], "role"), "worker");
        assert_eq!(default_value(&["logs"], "lines"), DEFAULT_LOG_LINES.to_string());
    }

    #[test]
    fn every_unit_runs_a_valid_kubeboot_command() {
        macro_rules! units {
            ($($name:literal),*) => { [$(include_str!(concat!("../../../../units/", $name, ".service"))),*] };
        }
        let units = units![
            "initrd/systemd/system/kubeboot-initrd",
            "systemd/system/kubeboot-agent",
            "systemd/system/kubeboot-archives",
            "systemd/system/kubeboot-balancer",
            "systemd/system/kubeboot-console",
            "systemd/system/kubeboot-health",
            "systemd/system/kubeboot-images",
            "systemd/system/kubeboot-os-health",
            "systemd/system/kubeboot-slot",
            "systemd/system/kubeboot-upgrade",
            "systemd/system/kubeboot"
        ];
        for unit in units {
            let commands = unit.lines().filter_map(|line| line.strip_prefix("Exec")?.split_once('='));
            let mut kubeboot_commands = commands.filter(|(_, arguments)| arguments.contains("bin/kubeboot")).peekable();
            assert!(kubeboot_commands.peek().is_some(), "{unit}");
            for (_, arguments) in kubeboot_commands {
                CommandLine::try_parse_from(arguments.split_whitespace()).unwrap();
            }
        }
    }
}
