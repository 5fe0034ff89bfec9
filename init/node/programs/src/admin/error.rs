//! Why a maintenance request ends early.

use base::exit::{CommandError, Exit};
use common::sys::error::HostError;
use coordination::cluster_status::webhook;
use node::api_client::ApiError;
use node::api_client::config_maps::find_blocking_webhook;
use node::etcd::snapshot_stream::BrokenSnapshot;
use protocol::admin::AbortError;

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

/// Does the same for a maintenance request. An API server that fails does not tell why, such as for a lost quorum.
pub(super) fn explain_maintenance_failure(summary: &str, error: &HostError) -> CommandError {
    let fix = match ApiError::find_in(error) {
        Some(ApiError::Unreachable { .. } | ApiError::ErrorResponse { status: 429 | 500.., .. }) => {
            "run the command again. If it fails again, see why: kubeboot --node CONTROL-PLANE status --cluster"
        }
        _ if BrokenSnapshot::is_cause_of(error) => {
            "run the command again, or on another control plane. To see whether etcd works, with the same --node: \
             kubeboot status"
        }
        _ => "remove the cause, and run the command again.",
    };
    explain_host_error(summary, error, fix)
}

#[cfg(test)]
mod tests {
    use crate::admin::error::*;

    #[test]
    fn silent_api_server_leads_to_the_status_of_the_cluster() {
        let (server, reason) = ("https://a".to_owned(), std::io::ErrorKind::TimedOut.into());
        let silence = HostError::from(ApiError::Unreachable { server, reason, is_sent_write: false }).context("read");
        let report = explain_maintenance_failure("", &silence).report;
        assert!(report.fix[0].ends_with("status --cluster") && report.state == "Nothing was changed.", "{report:?}");
        assert!(!explain_maintenance_failure("", &HostError::Panic).report.fix[0].contains("status"));
    }

    #[test]
    fn broken_snapshot_leads_to_another_control_plane() {
        let error = std::io::Error::other(BrokenSnapshot("connection reset".into())).into();
        assert!(explain_maintenance_failure("", &error).report.fix[0].contains("another control plane"));
    }
}
