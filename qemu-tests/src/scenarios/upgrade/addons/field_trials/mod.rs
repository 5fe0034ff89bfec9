//! Faults where two features meet, as users of other distributions have reported them. The cases share two clusters, so
//! each undoes what it has done, except the last one of its cluster.

mod api_address;
mod cluster_status;
mod credentials;
pub(in crate::scenarios::upgrade) mod disks;
mod logs;
pub(in crate::scenarios::upgrade) mod networks;
mod new_identity;
mod node_health;
pub(in crate::scenarios::upgrade) mod quorum;
mod removal;
mod returns;
mod rollouts;
mod tenants;
mod volumes;

use anyhow::Result;
use base::token::NodeRole;

use super::{API_ADDRESS, Case, POOL, await_addons, run_cases};
use crate::scenario::TestEnvironment;
use crate::scenarios::join::FOUNDER;
use crate::scenarios::upgrade::cluster::UpgradeCluster;

/// A founder and the worker `node-1`, with every add-on. A third machine may run for the time of one case.
pub(in crate::scenarios::upgrade) fn check_founder_and_worker(env: &mut TestEnvironment) -> Result<()> {
    let cases = [
        logs::CASES,
        api_address::CASES,
        tenants::CASES,
        cluster_status::CASES,
        node_health::CASES,
        removal::CASES,
        volumes::CASES,
    ];
    run_trials(env, &[NodeRole::Worker], &[format!("addresses.pool={POOL}")], &cases.concat())
}

/// The control planes `founder`, `node-1` and `node-2`, with CoreDNS and volumes. The recovery leaves all three running,
/// the lost member leaves the first two, and the reset leaves the founder.
pub(in crate::scenarios::upgrade) fn check_control_planes(env: &mut TestEnvironment) -> Result<()> {
    let cases = [quorum::RECOVERY_CASES, cluster_status::LOST_MEMBER_CASES, quorum::RESET_CASES];
    run_trials(env, &[NodeRole::ControlPlane; 2], &["addons=coredns,storage".into()], &cases.concat())
}

/// A founder and the worker `node-1`, with CoreDNS. A worker of a fleet runs for the time of one case.
pub(in crate::scenarios::upgrade) fn check_rollouts(env: &mut TestEnvironment) -> Result<()> {
    let cases = [cluster_status::PROBE_CASES, rollouts::CASES];
    run_trials(env, &[NodeRole::Worker], &["addons=coredns".into()], &cases.concat())
}

/// A lone founder. A second machine runs for the time of some cases.
pub(in crate::scenarios::upgrade) fn check_credentials(env: &mut TestEnvironment) -> Result<()> {
    run_trials(env, &[], &["addons=coredns".into()], credentials::CASES)
}

/// A lone founder, and a worker of a fleet.
pub(in crate::scenarios::upgrade) fn check_new_identity(env: &mut TestEnvironment) -> Result<()> {
    run_trials(env, &[], &["addons=coredns".into(), "fencing=automatic".into()], new_identity::CASES)
}

/// A founder and two workers with automatic fencing. The last case replaces the workers by a control plane.
pub(in crate::scenarios::upgrade) fn check_returns(env: &mut TestEnvironment) -> Result<()> {
    let cluster = &mut UpgradeCluster::start_with(env, &[NodeRole::Worker; 2], |spec| {
        spec.kernel_parameters.extend(["fencing=automatic", "addons=coredns"].map(|it| format!("kubeboot.{it}")));
        spec.kernel_parameters.extend((spec.name == FOUNDER).then(|| format!("kubeboot.api.address={API_ADDRESS}")));
    })?;
    run_cases(cluster, &Vec::from_iter(returns::CASES.iter().map(|(name, steps)| (*name, steps as Case))))
}

/// What holds, and the steps that show it.
type Trial = (&'static str, fn(&mut UpgradeCluster) -> Result<()>);

fn run_trials(env: &mut TestEnvironment, joining: &[NodeRole], settings: &[String], trials: &[Trial]) -> Result<()> {
    let settings = [settings, &[format!("api.address={API_ADDRESS}")]].concat();
    let cluster = &mut UpgradeCluster::start_with(env, joining, |spec| {
        if spec.name == FOUNDER {
            spec.kernel_parameters.extend(settings.iter().map(|setting| format!("kubeboot.{setting}")));
        }
    })?;
    await_addons(cluster)?;
    let cases: Vec<_> = trials.iter().map(|(name, steps)| (*name, steps as Case)).collect();
    run_cases(cluster, &cases)
}
