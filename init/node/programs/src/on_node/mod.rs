//! The commands that run on a node itself: those that a person types there, and the node's half of an admin's commands.

mod plan;
mod preflight;
mod recovery_key;
mod timeline;

use std::io::Write;
use std::path::Path;
use std::sync::Arc;

use base::exit::{CommandError, Exit};
use base::paths;
use base::records::ClusterRecord;
use common::answer_sink::AnswerSink;
use common::command::output::{OutputFormat, print_result};
use common::command::this_machine::{LocalConnection, RequestScope, ThisMachine};
use common::sys::error::HostError;
use common::sys::root::SystemRoot;
use common::sys::{clock, files};
use node::api_client::RenewableApiClient;
use node::etcd::offline_backup;
use node::machine::report::gather_report;
use node::state::ThisNode;
use protocol::admin::inspection::Inspection;
use protocol::admin::reset::{ResetAction, ResetTarget};
use protocol::admin::{AbortError, AdminRequest};

use crate::admin::control_plane::ControlPlaneAdmin;
use crate::admin::programs::Programs;
use crate::admin::reset;
use crate::admin::service::{MachineAdmin, handle_request};
use crate::status;

/// The Linux system that this process runs on.
pub struct Host;

impl ThisMachine for Host {
    fn connect(&self, scope: RequestScope) -> Result<Box<dyn LocalConnection>, CommandError> {
        match connect_locally(scope) {
            Ok(service) => Ok(Box::new(service)),
            // The logs of a machine are needed most while it is no node.
            Err(_) if scope == RequestScope::Machine => {
                Ok(Box::new(MachineAdmin { root: SystemRoot::host(), programs: Programs::default() }))
            }
            Err(error) => Err(error),
        }
    }

    fn print_status(&self, why: bool, metrics: bool, output: OutputFormat) -> Result<Exit, CommandError> {
        status::print_status(why, metrics, output)
    }

    fn print_inspection(&self, inspection: Inspection) -> Result<Exit, CommandError> {
        let output = if inspection.prints_json() { OutputFormat::Json } else { OutputFormat::Text };
        match inspection {
            Inspection::Preflight { role, .. } => preflight::check_machine(role, output),
            Inspection::Plan { .. } => plan::print_plan(output),
            Inspection::Timeline { format } => timeline::print_timeline(format),
            Inspection::RecoveryKey { .. } => recovery_key::print_key(output),
            Inspection::Machine { topic, .. } => {
                let report = gather_report(&SystemRoot::host(), topic);
                let exit = if report.problems.is_empty() { Exit::Success } else { Exit::Failure };
                print_result(output, &report, &report.render()).map(|()| exit)
            }
        }
    }

    fn describe_reset(&self, is_cancellation: bool) -> ResetTarget {
        if is_cancellation {
            return ResetTarget::default();
        }
        let root = SystemRoot::host();
        let is_control_plane = node::state::ThisNode::load(&root).is_ok_and(|it| it.is_control_plane());
        reset::describe_reset(&root, String::new(), is_control_plane)
    }

    fn reset(&self, action: ResetAction, keep_volumes: bool) -> Result<Option<String>, CommandError> {
        reset::leave_etcd_and_reset(&SystemRoot::host(), action, keep_volumes)
    }

    fn write_offline_backup(&self, var: &Path, file: &mut dyn Write) -> Result<ClusterRecord, HostError> {
        offline_backup::write_offline_backup(var, file)
    }
}

impl LocalConnection for ControlPlaneAdmin {
    fn cluster(&self) -> Option<&ClusterRecord> {
        Some(self.cluster())
    }

    fn answer(&self, request: &AdminRequest, sink: &mut dyn AnswerSink) -> Result<u8, AbortError> {
        handle_request(self, &self.local_caller(), request, clock::unix_seconds(), sink)
    }
}

impl LocalConnection for MachineAdmin {
    fn cluster(&self) -> Option<&ClusterRecord> {
        None
    }

    fn answer(&self, request: &AdminRequest, sink: &mut dyn AnswerSink) -> Result<u8, AbortError> {
        request.validate()?;
        self.handle_request(request, None, clock::unix_seconds(), sink).unwrap_or_else(|| {
            let (reason, fix) = ("this machine is not a node", "name a node with --node.");
            Err(CommandError::new(Exit::NoRole, request.failure_summary(), reason, fix).into())
        })
    }
}

fn connect_locally(scope: RequestScope) -> Result<ControlPlaneAdmin, CommandError> {
    let summary = "The cluster can't be administered from here";
    let failed = |reason: String, fix: &str| CommandError::new(Exit::Failure, summary, reason, fix);
    let fix = "name a control plane with --node.";
    let root = SystemRoot::host();
    // Without root, the file can't be read, and whether it exists is not known.
    if matches!(files::read_optional(&root.path(paths::PINNED_SETTINGS)), Ok(None)) {
        return Err(CommandError::new(Exit::NoRole, summary, "this machine is not a node", fix));
    }
    let this_node = ThisNode::load(&root).map_err(|reason| failed(reason.to_string(), fix))?;
    if scope == RequestScope::Cluster && !this_node.is_control_plane() {
        return Err(failed("this machine is a worker".to_owned(), fix));
    }
    let api = this_node.api_client(&root).map_err(|error| failed(error.to_string(), fix))?;
    let api = Arc::new(RenewableApiClient::new(Arc::new(api)));
    if scope == RequestScope::Cluster {
        api.ensure_namespace().map_err(|error| failed(error.to_string(), "see how the cluster is: kubeboot status"))?;
    }
    Ok(ControlPlaneAdmin::new(&root, &this_node, api))
}
