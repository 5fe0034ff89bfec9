//! The admin API (`docs/internals/admin-api.md`), and its client. Every node serves it on the network. A control plane
//! also serves it to root on the machine itself.
//!
//! [`client`] and [`server`] share only [`sink`].
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "it runs programs and connects to nodes")]

pub mod client;
pub mod server;
pub mod sink;

#[cfg(test)]
pub(crate) mod tests;
