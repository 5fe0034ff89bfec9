//! Why a maintenance request ends early.

use model::exit::{CommandError, Exit};
use protocol::admin::AbortError;

use crate::sys::error::HostError;

pub(super) enum MaintenanceError {
    /// An operation failed, and changed nothing.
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
