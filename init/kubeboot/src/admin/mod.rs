//! The admin API (`docs/internals/admin-api.md`), and its client. Every node serves it on the network. A control plane
//! also serves it to root on the machine itself.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "it runs programs and connects to nodes")]

mod addons;
pub mod client;
pub mod control_plane;
mod inspection;
pub mod known_clusters;
mod maintenance;
pub mod output;
mod passphrase;
pub mod recorded_admins;
pub mod removal;
pub mod reset;
pub mod scheduled_backup;
pub mod service;
pub mod session;
mod settings;
pub mod ssh_identity;
pub mod store;
pub mod support_bundle;
mod upgrade;
pub mod worker;

#[cfg(test)]
pub(crate) mod tests;
