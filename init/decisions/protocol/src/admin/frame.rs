//! Frames: the messages on the stream after the node accepted the admin's key. Each follows its length.
//!
//! A frame has a format byte (1), a kind byte and a body, whose length the kind limits. Requests and errors are
//! JSON, so that later releases can extend them. Answers are bytes that the client passes on as they arrive.

use base::codec::DecodeError;
use base::console_text::shorten_text;
use base::exit::CommandError;

/// The format version, a frame's first byte.
const FORMAT: u8 = 1;
/// Length of the header, in bytes: format and kind.
const HEADER_LENGTH: usize = 2;
/// Longest text in a [`CommandError`], in characters.
const MAX_TEXT_LENGTH: usize = 500;
/// Most reasons, and most fixes, in a [`CommandError`].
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
    Failed(CommandError),
    /// Kind 5: the node asks for a part of the file that the request offers. The client sends it as [`Frame::Data`].
    Fetch { offset: u32, length: u32 },
}

/// Truncates the texts to what fits on a screen. Their JSON then always fits in a frame.
fn truncate_error(mut error: CommandError) -> CommandError {
    let truncate = |text: &mut String| *text = shorten_text(text, MAX_TEXT_LENGTH);
    [&mut error.report.summary, &mut error.report.state].into_iter().for_each(truncate);
    for list in [&mut error.report.reasons, &mut error.report.fix] {
        if list.len() > MAX_LIST_LENGTH {
            let left_out = list.drain(MAX_LIST_LENGTH - 1..).count();
            list.push(format!("and {left_out} more"));
        }
        list.iter_mut().for_each(truncate);
    }
    error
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
                let json = serde_json::to_vec(&truncate_error(error.clone())).expect("texts and a number");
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
                let error: Result<CommandError, _> = serde_json::from_slice(&read_body(max_length::FAILED)?);
                error.map(|error| Frame::Failed(truncate_error(error))).map_err(|_| DecodeError::InvalidForm("error"))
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
