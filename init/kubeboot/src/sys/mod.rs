//! Files, processes, sockets, systemd, the clock, randomness, the log and the error type. They know nothing of nodes.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "it wraps the operating system")]

pub mod clock;
pub mod environment;
pub mod error;
pub mod files;
pub mod framing;
pub mod http;
#[cfg(test)]
pub(crate) mod isolated_test;
pub mod log;
pub mod process;
pub mod random;
pub mod root;
pub mod runtime;
#[cfg(test)]
pub(crate) mod sample;
pub mod server_trust;
pub mod supervise;
pub mod systemd;
pub(crate) mod tcp;
pub mod terminals;
pub mod wait;
