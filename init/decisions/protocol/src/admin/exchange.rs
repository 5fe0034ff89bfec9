//! The client's and the server's side of one admin request. Without I/O: frames in, frames and events out.

use base::codec::DecodeError;
use base::exit::{CommandError, Exit};

use crate::admin::frame::{Frame, max_length};
use crate::admin::inspection::Inspection;
use crate::admin::maintenance::MaintenanceRequest;
use crate::admin::request::AdminRequest;

/// Most bytes that a node may ask for at once: more than the tail of the largest release.
const MAX_FETCH_LENGTH: u64 = 8 << 20;
/// Every release answers a request that it does not know with this summary.
const UNREADABLE_REQUEST: &str = "The node can't read the request";

/// Why the answer to a request can't be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AnswerError {
    /// The node sent something that is no frame.
    #[error("it sent something that is not part of an answer: {0}")]
    Decode(#[from] DecodeError),
    /// The node sent a frame that is not allowed at this point.
    #[error("it sent a frame of the kind {0:?} where a part of the answer was expected")]
    UnexpectedFrame(&'static str),
    /// The answer is longer than the client accepts.
    #[error("its answer is longer than {0} bytes")]
    TooLong(u64),
    /// The node closed the stream before the answer was complete.
    #[error("it closed the connection before the answer was complete")]
    ConnectionClosed,
    /// The node sent nothing before the timeout.
    #[error("no message arrived in time")]
    TimedOut,
}

/// What the client received.
#[derive(Debug)]
pub enum ClientEvent<'a> {
    /// A frame, without its length.
    Message(&'a [u8]),
    /// The stream ended.
    Closed,
    /// No frame came before the timeout.
    TimedOut,
}

/// What the client does next.
#[derive(Debug, PartialEq, Eq)]
pub enum ClientStep {
    /// Takes a part of the answer. An empty part only says that the node is still working.
    Data(Vec<u8>),
    /// Sends this part of the file that the request offers.
    Upload { offset: u64, length: usize },
    /// Ends the command with this exit code: the answer is complete.
    Done(u8),
    /// Reports that the node did not carry out the request.
    Failed(CommandError),
    /// Reports that the answer can't be used.
    Invalid(AnswerError),
}

/// The client's side of one request, on a connection that the node accepted as an admin's.
#[derive(Debug)]
pub struct ClientExchange {
    max_answer_length: u64,
    /// How many more bytes the answer may have. `None` once it has ended.
    remaining: Option<u64>,
    /// How many more bytes the node may ask for.
    upload_budget: u64,
}

impl ClientExchange {
    /// Starts a request whose answer may have `max_answer_length` bytes. Returns the client's state and the first
    /// frame.
    ///
    /// # Errors
    /// The request does not fit in a frame.
    pub fn start(request: &AdminRequest, max_answer_length: u64) -> Result<(Self, Vec<u8>), DecodeError> {
        let frame = Frame::Request(request.to_json()).encode()?;
        let upload_budget = match request {
            // The node reads the end of the file first, and some of it again.
            AdminRequest::Maintenance(upgrade @ MaintenanceRequest::Upgrade { .. }) => {
                upgrade.sum_uploaded_files().saturating_mul(2)
            }
            AdminRequest::Maintenance(MaintenanceRequest::Settings { action }) => action.upload_length(),
            AdminRequest::Maintenance(MaintenanceRequest::AddonApply { length, .. }) => *length,
            _ => 0,
        };
        Ok((ClientExchange { max_answer_length, remaining: Some(max_answer_length), upload_budget }, frame))
    }

    /// The longest frame that the client reads now, in bytes; 0 once the answer has ended.
    pub fn max_frame_length(&self) -> usize {
        if self.remaining.is_some() { max_length::ANSWER } else { 0 }
    }

    /// Decides what to do about an event.
    pub fn handle(&mut self, event: &ClientEvent<'_>) -> ClientStep {
        let Some(remaining) = self.remaining.take() else { return ClientStep::Invalid(AnswerError::ConnectionClosed) };
        let frame = match event {
            ClientEvent::Message(bytes) => Frame::decode(bytes),
            ClientEvent::Closed => return ClientStep::Invalid(AnswerError::ConnectionClosed),
            ClientEvent::TimedOut => return ClientStep::Invalid(AnswerError::TimedOut),
        };
        match frame {
            Ok(Frame::Data(part)) => match remaining.checked_sub(part.len() as u64) {
                Some(remaining) => {
                    self.remaining = Some(remaining);
                    ClientStep::Data(part)
                }
                None => ClientStep::Invalid(AnswerError::TooLong(self.max_answer_length)),
            },
            Ok(Frame::Fetch { offset, length })
                if (1..=self.upload_budget.min(MAX_FETCH_LENGTH)).contains(&length.into()) =>
            {
                self.upload_budget -= u64::from(length);
                self.remaining = Some(remaining);
                ClientStep::Upload { offset: offset.into(), length: length as usize }
            }
            Ok(Frame::Done(code)) => ClientStep::Done(code),
            Ok(Frame::Failed(error)) => ClientStep::Failed(error),
            Ok(other) => ClientStep::Invalid(AnswerError::UnexpectedFrame(other.name())),
            Err(error) => ClientStep::Invalid(AnswerError::Decode(error)),
        }
    }
}

/// Decodes and validates the one frame that a node reads.
///
/// # Errors
/// The error for the client: the frame is no request, comes from another release, or asks for something that is not
/// allowed.
pub fn parse_request(bytes: &[u8]) -> Result<AdminRequest, CommandError> {
    let body = match Frame::decode(bytes) {
        Ok(Frame::Request(body)) => body,
        Ok(other) => return Err(report_unreadable(format!("expected a request, found {}", other.name()))),
        Err(error) => return Err(report_unreadable(error)),
    };
    let request = AdminRequest::from_json(&body).map_err(|category| match category {
        serde_json::error::Category::Data => {
            report_unreadable("it has a request, a field or a value that this release does not know")
        }
        _ => report_unreadable("it is not JSON"),
    })?;
    request.validate()?;
    Ok(request)
}

/// Builds the error for a request that the node can't read.
pub fn report_unreadable(reason: impl ToString) -> CommandError {
    CommandError::new(Exit::BadInput, UNREADABLE_REQUEST, reason, "use the kubeboot of its release.")
}

/// Whether the node has done nothing, because it does not know the request or one of its fields.
pub fn is_unknown_request(error: &CommandError) -> bool {
    error.report.summary == UNREADABLE_REQUEST
}

/// Rewrites the error of a node that is older than a request. The node's own advice, to use the client of its release,
/// does not help if that client lacks the command.
pub fn explain_older_node(request: &AdminRequest, error: CommandError) -> CommandError {
    let (command, other_way) = match request {
        _ if error.report.summary != UNREADABLE_REQUEST => return error,
        AdminRequest::Logs { filter, .. } => {
            let other_way =
                "leave out these options. Its support bundle has the kernel's messages and the previous boot";
            return report_too_old(request, &format!("logs {}", filter.format_options()), other_way);
        }
        AdminRequest::Maintenance(MaintenanceRequest::AddonApply { dry_run: true, .. }) => {
            return report_too_old(
                request,
                "addon apply --dry-run",
                "apply without --purge, which names what a purge would delete",
            );
        }
        AdminRequest::Maintenance(MaintenanceRequest::Upgrade { further_sources, adopted_variant, .. })
            if !further_sources.is_empty() || adopted_variant.is_some() =>
        {
            let reason = "the control plane's release takes one file, and no --adopt-variant (kubeboot 0.1.0 or older)";
            let fix = "first upgrade the cluster with the release for amd64 alone, which passes other nodes over.";
            return CommandError::new(Exit::BadInput, request.failure_summary(), reason, fix);
        }
        AdminRequest::Inspect(Inspection::Machine { .. }) => {
            return report_too_old(
                request,
                "inspect",
                "look into its support bundle (kubeboot support-bundle -o FILE)",
            );
        }
        AdminRequest::Maintenance(MaintenanceRequest::Volume { .. }) => {
            return report_too_old(request, "volume", "list the PersistentVolumes with kubectl get pv");
        }
        AdminRequest::Inspect(inspection) => {
            (inspection.command_name(), "look into its support bundle (kubeboot support-bundle -o FILE)")
        }
        AdminRequest::Maintenance(MaintenanceRequest::Reset { keep_volumes: true, .. }) => {
            return crate::admin::reset::refuse_keeping_volumes("release");
        }
        AdminRequest::Maintenance(MaintenanceRequest::ResetTarget {} | MaintenanceRequest::Reset { .. }) => {
            ("reset", "delete all its data with kubeboot.reset=CLUSTER-ID on its kernel command line")
        }
        AdminRequest::Maintenance(MaintenanceRequest::Settings { .. }) => ("settings", "all nodes with --cluster"),
        _ => return error,
    };
    let reason = format!("the node's release is too old for {command} with --node (kubeboot 0.1.0-beta)");
    let fix = format!("upgrade the node (kubeboot upgrade RELEASE), or {other_way}.");
    CommandError::new(Exit::BadInput, request.failure_summary(), reason, &fix)
}

fn report_too_old(request: &AdminRequest, command: &str, other_way: &str) -> CommandError {
    let reason = format!("the node's release is too old for {command} with --node (kubeboot 0.1.0 or older)");
    let fix = format!("upgrade the node (kubeboot upgrade RELEASE), or {other_way}.");
    CommandError::new(Exit::BadInput, request.failure_summary(), reason, &fix)
}

/// Splits an answer into frames.
pub fn split_answer(bytes: &[u8]) -> impl Iterator<Item = Frame> {
    bytes.chunks(max_length::DATA_BODY).map(|chunk| Frame::Data(chunk.to_vec()))
}
