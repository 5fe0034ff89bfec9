//! `kubeboot balancer`: forwards connections of this machine's programs to an API server that answers.

use std::path::PathBuf;

use model::exit::Exit;
use model::paths;
use tracing::error;

use crate::balancer::{self, BalancerConfig, BalancerFiles};

#[derive(Debug, clap::Args)]
pub struct Args {
    /// The list of API servers
    #[arg(long, value_name = "FILE", default_value = paths::API_ENDPOINTS)]
    endpoints: PathBuf,
    /// The cluster's certificate authority
    #[arg(long, value_name = "FILE", default_value = paths::CLUSTER_CA)]
    authority: PathBuf,
    /// Where to write the balancer's state
    #[arg(long, value_name = "FILE", default_value = paths::BALANCER_VIEW)]
    view: PathBuf,
}

/// Runs the balancer until a signal ends it, or an error that a retry can't fix.
pub fn run(args: &Args) -> Exit {
    let Args { endpoints, authority, view } = args;
    let files = BalancerFiles { endpoints: endpoints.clone(), authority: authority.clone(), view: view.clone() };
    let result =
        balancer::inherit_listener().and_then(|listener| balancer::run(listener, files, BalancerConfig::DEFAULT));
    let Err(error) = result;
    error!("the balancer has ended: {error}");
    Exit::Failure
}
