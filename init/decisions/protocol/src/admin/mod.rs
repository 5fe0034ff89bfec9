//! What admins can request from a node, and the answers (`docs/internals/admin-api.md`). This module does no I/O.
//!
//! `enrolment` authenticates the admin; this module takes over after that. One connection carries one request and
//! its answer, in frames of limited length. Secrets never leave the client: it makes keys and tokens itself, and
//! sends only their public halves. Only settings that an admin uploads may hold some.
//!
//! Invariants:
//! - A frame is read only if it is allowed in the current state and no longer than its kind allows.
//! - The client validates the whole request before it sends it, and the node does so again before it acts.
//! - An answer contains no secret: logs and support bundles are redacted before they leave the machine, and
//!   backups are encrypted.

mod access;
pub mod cluster_keys;
pub mod exchange;
pub mod frame;
pub mod inspection;
pub mod key_line;
pub mod known_clusters;
pub mod known_records;
pub mod limits;
pub mod logs;
pub mod machine_load;
pub mod machine_report;
pub mod maintenance;
pub mod objects;
pub mod private_key_file;
pub mod redact;
pub mod request;
pub mod reset;
pub mod revocations;
pub mod routing;
pub mod ssh_agent;
pub mod user;
pub mod volumes;
pub mod waiting;
pub mod worker_rejection;

use std::time::Duration;

use base::exit::CommandError;
pub use request::AdminRequest;

/// How long the client waits for the next frame. A node that is still working sends one every [`KEEPALIVE_INTERVAL`].
pub const FRAME_TIMEOUT: Duration = Duration::from_secs(120);
/// Longest duration of an admin's connection. Logs that are followed end with it.
pub const ADMIN_REQUEST_TIMEOUT: Duration = Duration::from_secs(60 * 60);
/// How often a node without new output sends an empty frame, and checks that the client's key still belongs to an
/// admin. The second frame after a client has gone fails, and frees its place.
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);

/// Why an answer ends early.
#[derive(Debug)]
pub enum AbortError {
    /// The request failed.
    Failed(CommandError),
    /// Nobody receives the answer any more.
    OutputClosed,
}

impl From<CommandError> for AbortError {
    fn from(error: CommandError) -> Self {
        AbortError::Failed(error)
    }
}

#[cfg(any(test, feature = "sample"))]
pub mod sample;
#[cfg(test)]
mod tests;
