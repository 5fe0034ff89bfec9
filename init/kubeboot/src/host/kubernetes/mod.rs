//! The cluster's services, as this machine reaches them: the Kubernetes API, etcd and the node's health endpoints.

pub mod api;
pub mod etcd;
pub mod health_checks;
pub mod maintenance;
pub mod node_removal;
pub mod probe;
pub mod reconcile;
