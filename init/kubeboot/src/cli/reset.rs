//! `kubeboot reset`: returns the machine to its state before the first boot.
//!
//! The command only writes a marker. The next boot removes the state (`boot::reset`).

use model::exit::Exit;
use model::paths;
use serde_json::json;

use crate::boot::CommandError;
use crate::cli::OutputFormat;
use crate::cli::output::{self, build_error, print_json, print_text};
use crate::machine::console::{self, Console};
use crate::sys::root::SystemRoot;
use crate::sys::{clock, files};

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  kubeboot reset          asks first\n  kubeboot reset --yes    does not ask")]
pub struct Args {
    /// Don't ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Output format
    #[arg(long, short, value_enum, default_value_t, requires_if("json", "yes"))]
    output: OutputFormat,
}

pub fn run(args: &Args) -> Exit {
    output::finish_command("reset", args.output, request_reset(args).map(|()| Exit::Success))
}

fn request_reset(args: &Args) -> Result<(), CommandError> {
    let root = SystemRoot::host();
    let summary = "This machine will not be reset";
    if !args.yes {
        let confirmed = ask_for_confirmation(&root)
            .map_err(|reason| build_error(Exit::BadInput, summary, reason, "kubeboot reset --yes"))?;
        if !confirmed {
            return print_text("Nothing was changed.\n");
        }
    }
    let text = format!("requested at {} seconds since 1970\n", clock::unix_seconds());
    files::write_atomic(&root.path(paths::RESET_REQUEST), text.as_bytes(), 0o600).map_err(|error| {
        let reason = format!("can't write {}: {error}", paths::RESET_REQUEST);
        build_error(Exit::Failure, summary, reason, "run it as root, and check /var.")
    })?;
    match args.output {
        OutputFormat::Json => print_json(&json!({"reset": "at-next-start", "request": paths::RESET_REQUEST})),
        OutputFormat::Text => print_text(&format!(
            "This machine will be reset when it starts next. To restart it now: systemctl reboot\nTo cancel the reset \
             before that, remove {}.\n",
            paths::RESET_REQUEST
        )),
    }
}

fn ask_for_confirmation(root: &SystemRoot) -> Result<bool, String> {
    if !console::is_interactive() {
        return Err("expected a terminal to ask on, found none".to_owned());
    }
    println!(
        "This returns the machine to its state before the first boot. The next start removes the cluster's keys and\n\
         identity, the data of etcd, the kubelet and containerd, staged releases, and the machine ID.\n\
         On the only control plane, this destroys the cluster. If there are other control planes, first remove this node\n\
         on one of them, or etcd counts its member as lost: kubeboot node remove NAME\n\
         A reset can't be undone."
    );
    match Console::open(root).ask("Type reset to continue: ") {
        Ok(Some(answer)) => Ok(answer.trim() == "reset"),
        Ok(None) => Err("expected an answer, found the end of the input".to_owned()),
        Err(error) => Err(format!("can't ask: {error}")),
    }
}
