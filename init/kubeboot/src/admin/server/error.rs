//! Why a maintenance request ends early.

use model::exit::Exit;
use protocol::admin::{AbortError, RequestError};

use crate::sys::error::HostError;

pub(super) enum MaintenanceError {
    /// An operation failed, and changed nothing.
    Host(HostError),
    /// An error that lacks only the request's summary.
    Explained(RequestError),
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
    MaintenanceError::Explained(RequestError::new(Exit::Rejected, "", reason, fix))
}

pub(super) fn fail(reason: impl ToString, state: &str, fix: &str) -> MaintenanceError {
    MaintenanceError::Explained(RequestError::new(Exit::Failure, "", reason, fix).with_state(state))
}
