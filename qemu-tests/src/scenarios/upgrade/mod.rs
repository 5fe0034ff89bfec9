//! Upgrades of one machine, driven as an admin does: by `kubeboot --node` with an ssh key.

mod backup;
mod broken_releases;
mod cluster;
mod firmware;
mod good_releases;
mod power_cuts;
mod surroundings;
mod test_releases;

use anyhow::{Result, ensure};

use crate::scenario::{ONE_MACHINE, Requirements, Scenario, Schedule, TestEnvironment};

const fn define(
    name: &'static str,
    machine_count: u8,
    schedule: Schedule,
    run: fn(&mut TestEnvironment) -> Result<()>,
) -> Scenario {
    Scenario { name, requirements: Requirements { machine_count, ..ONE_MACHINE }, schedule, run }
}

/// The scenarios of this module.
pub const SCENARIOS: &[Scenario] = &[
    define(
        "Upgrade: a lone control plane swaps while pods run, and leaves a broken release",
        1,
        Schedule::Always,
        good_releases::check_control_plane,
    ),
    define(
        "Upgrade: a worker swaps while pods run, reboots within disruption budgets, and rolls back alone",
        2,
        Schedule::Sampled(14),
        good_releases::check_worker,
    ),
    define(
        "Upgrade: a worker condemns a broken runtime, kubelet or network",
        2,
        Schedule::LongRunsOnly,
        broken_releases::check_node_programs,
    ),
    define(
        "Upgrade: a worker condemns a broken kubeboot, and counts the checks of its user",
        2,
        Schedule::LongRunsOnly,
        broken_releases::check_kubeboot,
    ),
    define(
        "Upgrade: a control plane condemns broken releases",
        1,
        Schedule::LongRunsOnly,
        broken_releases::check_control_plane,
    ),
    define(
        "Upgrade: a member of three whose etcd fails goes back, and a lost quorum is restored",
        3,
        Schedule::LongRunsOnly,
        backup::check_quorum,
    ),
    define(
        "Upgrade: faults of network, disk and clock condemn nothing",
        2,
        Schedule::LongRunsOnly,
        surroundings::check_faults,
    ),
    define(
        "Upgrade: a worker that loses power again and again runs the right release",
        2,
        Schedule::LongRunsOnly,
        power_cuts::check_power_cuts,
    ),
    define(
        "A backup brings a cluster back on a new machine, and a snapshot repairs its etcd",
        1,
        Schedule::Sampled(7),
        backup::check_new_hardware,
    ),
    Scenario {
        name: "Upgrade: a machine with firmware downloads a release and swaps to it",
        requirements: Requirements { firmware: true, memory_mib: 4096, ..ONE_MACHINE },
        schedule: Schedule::LongRunsOnly,
        run: firmware::check_download,
    },
];

/// Reports every failed case of a scenario, because starting its machines again takes minutes.
fn join_failures(results: Vec<Result<()>>) -> Result<()> {
    let failures: Vec<_> = results.into_iter().filter_map(Result::err).map(|error| format!("{error:#}")).collect();
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}
