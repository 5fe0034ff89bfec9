//! What an admin's commands need of the machine that they run on, if that is a node. The client has none of a node's
//! code, so `main` supplies an implementation from the node's programs.

use std::io::Write;
use std::path::Path;
use std::sync::OnceLock;

use base::exit::{CommandError, Exit};
use base::records::ClusterRecord;
use protocol::admin::inspection::Inspection;
use protocol::admin::reset::{ResetAction, ResetTarget};
use protocol::admin::{AbortError, AdminRequest};

use crate::answer_sink::AnswerSink;
use crate::command::output::OutputFormat;
use crate::command::place::build_no_node_error;
use crate::sys::error::HostError;

/// What a request is about. This decides what a machine must be to answer it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestScope {
    /// The cluster. The machine must be a control plane whose API server answers.
    Cluster,
    /// The machine itself. Any machine can answer, even one that is not a node.
    Machine,
}

/// Answers a request as a node's admin API does, but without the network.
pub trait LocalConnection {
    /// Returns none if this machine is not a node yet.
    fn cluster(&self) -> Option<&ClusterRecord>;
    /// Returns the command's exit code.
    fn answer(&self, request: &AdminRequest, sink: &mut dyn AnswerSink) -> Result<u8, AbortError>;
}

pub trait ThisMachine: Sync {
    fn connect(&self, scope: RequestScope) -> Result<Box<dyn LocalConnection>, CommandError>;
    fn print_status(&self, why: bool, metrics: bool, output: OutputFormat) -> Result<Exit, CommandError>;
    fn print_inspection(&self, inspection: Inspection) -> Result<Exit, CommandError>;
    /// A cancellation must not wait for etcd, so it gets an empty description.
    fn describe_reset(&self, is_cancellation: bool) -> ResetTarget;
    /// Returns what the reset means for etcd.
    fn reset(&self, action: ResetAction, keep_volumes: bool) -> Result<Option<String>, CommandError>;
    /// Backs up the mounted `/var` of a control plane that is switched off.
    fn write_offline_backup(&self, var: &Path, file: &mut dyn Write) -> Result<ClusterRecord, HostError>;
}

static THIS_MACHINE: OnceLock<&dyn ThisMachine> = OnceLock::new();

pub fn supply_this_machine(machine: &'static dyn ThisMachine) {
    THIS_MACHINE.get_or_init(|| machine);
}

/// Fails on a system that can't be a node, such as macOS.
pub fn find_this_machine() -> Result<&'static dyn ThisMachine, CommandError> {
    THIS_MACHINE.get().copied().ok_or_else(build_no_node_error)
}
