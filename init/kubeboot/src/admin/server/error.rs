//! Why a maintenance request ends early.

use model::cluster_status::webhook;
use model::exit::{CommandError, Exit};
use protocol::admin::AbortError;

use crate::api_client::ApiError;
use crate::api_client::config_maps::find_blocking_webhook;
use crate::sys::error::HostError;

pub(super) const RETRY_FIX: &str = "remove the cause, and run the command again.";

pub(super) enum MaintenanceError {
    /// An operation failed, and nothing before it has changed anything.
    Host(HostError),
    /// An error that lacks only the request's summary.
    Explained(CommandError),
    Aborted(AbortError),
}

impl From<HostError> for MaintenanceError {
    fn from(error: HostError) -> Self {
        MaintenanceError::Host(error)
    }
}

impl From<AbortError> for MaintenanceError {
    fn from(error: AbortError) -> Self {
        MaintenanceError::Aborted(error)
    }
}

/// The exit code of the command, or why the request ended early.
pub(super) type MaintenanceResult = Result<u8, MaintenanceError>;

pub(super) fn refuse(reason: impl ToString, fix: &str) -> MaintenanceError {
    MaintenanceError::Explained(CommandError::new(Exit::Rejected, "", reason, fix))
}

/// Refuses for reasons that each name their own fix.
pub(super) fn refuse_with_reasons(reasons: Vec<String>) -> MaintenanceError {
    let mut error = CommandError::new(Exit::Rejected, "", "", "");
    (error.report.reasons, error.report.fix) = (reasons, Vec::new());
    MaintenanceError::Explained(error)
}

pub(super) fn reject_input(reason: impl ToString, fix: &str) -> MaintenanceError {
    MaintenanceError::Explained(CommandError::new(Exit::BadInput, "", reason, fix))
}

pub(super) fn fail(reason: impl ToString, state: &str, fix: &str) -> MaintenanceError {
    MaintenanceError::Explained(CommandError::new(Exit::Failure, "", reason, fix).with_state(state))
}

/// `other_fix` is for a cause that has no fix of its own.
pub(super) fn explain_host_error(summary: &str, error: &HostError, other_fix: &str) -> CommandError {
    let fix = find_blocking_webhook(error).map(|_| webhook::FIX).or(error.root_cause().suggest_fix());
    let explained = CommandError::new(Exit::Failure, summary, error, fix.unwrap_or(other_fix));
    match ApiError::find_in(error).is_some_and(ApiError::may_have_written) {
        true => explained.with_state("It may have been done all the same, because the write was sent."),
        false => explained,
    }
}
