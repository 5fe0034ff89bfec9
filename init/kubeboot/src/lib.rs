//! kubeboot turns the machine that boots it into a Kubernetes node.
//!
//! For the reading order and the invariants see `docs/architecture.md`.

pub mod admin;
pub mod agent;
pub mod api_client;
pub mod balancer;
pub mod boot;
pub mod cli;
pub mod cluster;
pub mod discovery;
pub mod enrolment;
pub mod etcd;
pub mod machine;
pub mod mesh;
pub mod node;
pub mod release;
pub mod renewal;
pub mod server;
pub mod sources;
pub mod supervisor;
pub mod sys;
pub mod upgrade;
