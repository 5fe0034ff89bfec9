//! Frames: the messages on the stream after the node accepted the admin's key. Each follows its length.
//!
//! A frame has a format byte (1), a kind byte and a body, whose length the kind limits. Requests and errors are
//! JSON, so that later releases can extend them. Answers are bytes that the client passes on as they arrive.

use model::codec::DecodeError;
use model::console_text::ErrorReport;
use model::exit::Exit;
use serde::{Deserialize, Serialize};

/// The format version, a frame's first byte.
const FORMAT: u8 = 1;
/// Length of the header, in bytes: format and kind.
const HEADER_LENGTH: usize = 2;
/// Longest text in a [`RequestError`], in characters.
const MAX_TEXT_LENGTH: usize = 500;
/// Most reasons, and most fixes, in a [`RequestError`].
const MAX_LIST_LENGTH: usize = 8;

/// The longest frame of each kind, in bytes, including its header.
pub mod max_length {
    use crate::admin::frame::HEADER_LENGTH;

    /// Of [`Frame::Request`](crate::admin::frame::Frame::Request).
    pub const REQUEST: usize = HEADER_LENGTH + (16 << 10);
    /// Of [`Frame::Data`](crate::admin::frame::Frame::Data).
    pub const DATA: usize = HEADER_LENGTH + DATA_BODY;
    /// Of the data in one frame, without the header.
    pub const DATA_BODY: usize = 32 << 10;
    /// Of [`Frame::Failed`](crate::admin::frame::Frame::Failed).
    pub const FAILED: usize = HEADER_LENGTH + (64 << 10);
    /// Of any frame that a node sends.
    pub const ANSWER: usize = if DATA > FAILED { DATA } else { FAILED };
}

/// A message between an admin's client and a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    /// Kind 1, from the client: an [`AdminRequest`](crate::admin::AdminRequest) as JSON.
    Request(Vec<u8>),
    /// Kind 2: a part of the answer. An empty part only says that the node is still working.
    Data(Vec<u8>),
    /// Kind 3: the answer is complete, and the command ends with this exit code.
    Done(u8),
    /// Kind 4: the node did not carry out the request.
    Failed(RequestError),
    /// Kind 5: the node asks for a part of the file that the request offers. The client sends it as [`Frame::Data`].
    Fetch { offset: u32, length: u32 },
}

/// Why a node did not carry out a request: an [`ErrorReport`] for the user, and the command's exit code.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct RequestError {
    /// [`Exit::code`].
    pub exit: u8,
    /// What went wrong.
    pub what: String,
    /// The reasons.
    pub why: Vec<String>,
    /// The state after the error.
    pub state: String,
    /// How to fix it.
    pub fix: Vec<String>,
}

impl RequestError {
    /// Creates an error that changed nothing.
    pub fn new(exit: Exit, what: &str, reason: impl ToString, fix: &str) -> Self {
        RequestError {
            exit: exit.code(),
            what: what.to_owned(),
            why: vec![reason.to_string()],
            state: "Nothing was changed.".to_owned(),
            fix: vec![fix.to_owned()],
        }
    }

    /// Creates an error from a report.
    pub fn from_report(exit: Exit, report: ErrorReport) -> Self {
        let ErrorReport { summary, reasons, state, fix } = report;
        RequestError { exit: exit.code(), what: summary, why: reasons, state, fix }
    }

    /// Replaces the state that the error left.
    pub fn with_state(self, state: impl ToString) -> Self {
        RequestError { state: state.to_string(), ..self }
    }

    /// Returns the report for the user.
    pub fn to_report(&self) -> ErrorReport {
        let RequestError { what: summary, why: reasons, state, fix, .. } = self.clone();
        ErrorReport { summary, reasons, state, fix }
    }

    /// Truncates the texts to what fits on a screen. Their JSON then always fits in a frame.
    fn truncated(mut self) -> Self {
        let truncate = |text: &mut String| {
            if let Some((end, _)) = text.char_indices().nth(MAX_TEXT_LENGTH) {
                text.truncate(end);
            }
        };
        [&mut self.what, &mut self.state].into_iter().for_each(truncate);
        for list in [&mut self.why, &mut self.fix] {
            list.truncate(MAX_LIST_LENGTH);
            list.iter_mut().for_each(truncate);
        }
        self
    }
}

impl Frame {
    /// Encodes the frame, without its length.
    ///
    /// # Errors
    /// The body is longer than its kind allows.
    pub fn encode(&self) -> Result<Vec<u8>, DecodeError> {
        let (kind, max, body) = match self {
            Frame::Request(body) => (1, max_length::REQUEST, body.clone()),
            Frame::Data(body) => (2, max_length::DATA, body.clone()),
            Frame::Fetch { offset, length } => {
                (5, HEADER_LENGTH + 8, [offset.to_be_bytes(), length.to_be_bytes()].concat())
            }
            Frame::Done(code) => (3, HEADER_LENGTH + 1, vec![*code]),
            Frame::Failed(error) => {
                let json = serde_json::to_vec(&error.clone().truncated()).expect("texts and a number");
                (4, max_length::FAILED, json)
            }
        };
        let bytes = [&[FORMAT, kind][..], &body].concat();
        match bytes.len() <= max {
            true => Ok(bytes),
            false => Err(DecodeError::TooLong { field: "frame", max, actual: bytes.len() }),
        }
    }

    /// Decodes a frame.
    ///
    /// # Errors
    /// Says what is wrong with the bytes, and never quotes them.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let (header, body) = bytes.split_first_chunk::<HEADER_LENGTH>().ok_or(DecodeError::Truncated("header"))?;
        let [format, kind] = *header;
        if format != FORMAT {
            return Err(DecodeError::UnknownValue { field: "format", value: format });
        }
        let read_body = |max: usize| match bytes.len() <= max {
            true => Ok(body.to_vec()),
            false => Err(DecodeError::TooLong { field: "frame", max, actual: bytes.len() }),
        };
        match kind {
            1 => read_body(max_length::REQUEST).map(Frame::Request),
            2 => read_body(max_length::DATA).map(Frame::Data),
            3 => match body {
                [code] => Ok(Frame::Done(*code)),
                [] => Err(DecodeError::Truncated("exit code")),
                [_, rest @ ..] => Err(DecodeError::TrailingBytes(rest.len())),
            },
            4 => {
                let error: Result<RequestError, _> = serde_json::from_slice(&read_body(max_length::FAILED)?);
                error.map(|error| Frame::Failed(error.truncated())).map_err(|_| DecodeError::InvalidForm("error"))
            }
            5 => match body.as_chunks() {
                ([offset, length], []) => {
                    Ok(Frame::Fetch { offset: u32::from_be_bytes(*offset), length: u32::from_be_bytes(*length) })
                }
                _ => Err(DecodeError::InvalidForm("range")),
            },
            value => Err(DecodeError::UnknownValue { field: "kind", value }),
        }
    }

    /// The frame's kind, for messages.
    pub fn name(&self) -> &'static str {
        match self {
            Frame::Request(_) => "request",
            Frame::Data(_) => "data",
            Frame::Done(_) => "done",
            Frame::Failed(_) => "failed",
            Frame::Fetch { .. } => "fetch",
        }
    }
}
