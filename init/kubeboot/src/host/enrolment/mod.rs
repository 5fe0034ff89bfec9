//! Enrolment over the network: TLS and messages for both sides, the store of tokens and nodes, and grants.

pub mod channel;
pub mod issue;
pub mod store;
pub mod tls;
