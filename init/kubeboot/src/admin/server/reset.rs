//! Requests or cancels this machine's reset. The request is only a marker: the next boot removes the state.

use model::exit::{CommandError, Exit};
use model::paths;
use protocol::admin::maintenance::ResetAction;

use crate::cluster::maintenance::stop_machine;
use crate::sys::error::{Context, HostError};
use crate::sys::root::SystemRoot;
use crate::sys::{clock, files};

pub fn apply_reset_action(root: &SystemRoot, action: ResetAction) -> Result<(), CommandError> {
    let marker = root.path(paths::RESET_REQUEST);
    let explain = |summary: &str, error: HostError| {
        let fix = error.root_cause().suggest_fix().unwrap_or("check /var. Without --node, the command needs root.");
        CommandError::new(Exit::Failure, summary, error, fix)
    };
    if action == ResetAction::Cancel {
        let removed = files::remove_file(&marker).context(format!("can't remove {}", paths::RESET_REQUEST));
        return removed.map_err(|error| explain("The reset was not cancelled", error));
    }
    let text = format!("requested at {} seconds since 1970\n", clock::unix_seconds());
    files::write_atomic(&marker, text.as_bytes(), 0o600)
        .context(format!("can't write {}", paths::RESET_REQUEST))
        .map_err(|error| explain("This machine will not be reset", error))?;
    if action == ResetAction::Reboot {
        stop_machine(root, "reboot").map_err(|error| {
            let fix = "restart the machine in another way, or run the command with --cancel.";
            CommandError::new(Exit::Failure, "The machine keeps running", error, fix)
                .with_state("It will be reset when it starts next.")
        })?;
    }
    Ok(())
}
