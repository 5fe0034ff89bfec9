//! Upgrades of one machine and of a cluster, driven as an admin does: by `kubeboot --node` with an ssh key.

mod addons;
mod address_load;
mod arm64;
mod backup;
mod broken_releases;
mod cluster;
mod day_two;
mod fencing;
mod five_machines;
mod from_released;
mod good_releases;
mod growth;
mod keys;
mod load;
mod minor;
mod minor_trials;
mod mixed_versions;
mod moves;
mod new_keys;
mod order;
mod os_image;
mod outside_programs;
mod power_cuts;
mod recording;
mod settings;
mod slow_link;
mod story;
pub(super) mod surroundings;
mod test_releases;
mod unattended;
mod variants;
pub(super) mod web_server;
mod years;

use std::time::Duration;

use anyhow::{Result, ensure};
pub(super) use broken_releases::KUBELET_REFUSES_FLAG;
pub(super) use cluster::QUICK_TRIAL;
pub(crate) use good_releases::measure_boot_and_swap;
pub(super) use os_image::build_os_image;
pub(super) use settings::CRASHING_KUBELET;
pub(super) use test_releases::{build_release, describe_build};

use crate::released::{BETA_COMMIT, RELEASED_COMMIT, V0_1_0_COMMIT};
use crate::scenario::{ONE_MACHINE, Requirements, Scenario, TestEnvironment};
use crate::test_image::TestRelease;

const fn define(name: &'static str, machine_count: u8, run: fn(&mut TestEnvironment) -> Result<()>) -> Scenario {
    Scenario { name, requirements: Requirements { machine_count, ..ONE_MACHINE }, run }
}

/// Defines a scenario with several cluster upgrades, which restart machines up to fifteen times.
const fn define_rollouts(
    name: &'static str,
    machine_count: u8,
    run: fn(&mut TestEnvironment) -> Result<()>,
) -> Scenario {
    let mut scenario = define(name, machine_count, run);
    scenario.requirements.timeout = Duration::from_secs(100 * 60);
    scenario
}

const fn define_minor(name: &'static str, machine_count: u8, run: fn(&mut TestEnvironment) -> Result<()>) -> Scenario {
    let mut scenario = define_rollouts(name, machine_count, run);
    scenario.requirements.release = TestRelease::OldestKubernetes;
    scenario.requirements.joining_release = Some(TestRelease::Default);
    scenario
}

/// A founder and a worker of the released commit, and now and then a third machine of either version.
const FROM_RELEASED: Requirements = Requirements {
    machine_count: 3,
    light_machine_count: 2,
    release: TestRelease::Released,
    joining_release: Some(TestRelease::Default),
    timeout: Duration::from_secs(35 * 60),
    ..ONE_MACHINE
};

const FROM_0_1_0: Requirements = Requirements { release: TestRelease::V0_1_0, ..FROM_RELEASED };

/// The scenarios of this module.
pub const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "A founder survives a power cut, a worker joins, and both upgrade under load and go back",
        requirements: Requirements { machine_count: 2, write_cache: true, ..ONE_MACHINE },
        run: story::check_story,
    },
    Scenario {
        name: "A cluster installed from the released commit takes this checkout, keeps all that it has, and goes back",
        requirements: FROM_RELEASED,
        run: |env| from_released::check_upgrade_and_rollback(env, RELEASED_COMMIT),
    },
    Scenario {
        name: "A machine of the released commit follows a channel that image/publish has made",
        requirements: Requirements { machine_count: 1, light_machine_count: 0, ..FROM_RELEASED },
        run: unattended::check_published_channel,
    },
    Scenario {
        name: "A cluster installed from 0.1.0 takes this checkout, keeps all that it has, and goes back",
        requirements: FROM_0_1_0,
        run: |env| from_released::check_upgrade_and_rollback(env, V0_1_0_COMMIT),
    },
    Scenario {
        name: "A machine of 0.1.0 follows a channel that image/publish has made",
        requirements: Requirements { machine_count: 1, light_machine_count: 0, ..FROM_0_1_0 },
        run: unattended::check_published_channel,
    },
    Scenario {
        name: "A cluster installed from 0.1.0-beta takes this checkout, serves a workload, and goes back",
        requirements: Requirements { release: TestRelease::Beta, ..FROM_RELEASED },
        run: |env| from_released::check_upgrade_and_rollback(env, BETA_COMMIT),
    },
    {
        let name = "Three control planes on the OS image of 0.1.0 recover their quorum and rejoin";
        let mut scenario = define_rollouts(name, 3, from_released::check_recovery_on_old_image);
        scenario.requirements.release = TestRelease::V0_1_0;
        scenario.requirements.joining_release = Some(TestRelease::Default);
        scenario
    },
    Scenario {
        name: "Control planes of the released commit and of this checkout go on with a rollout of each kind",
        requirements: Requirements { light_machine_count: 1, timeout: Duration::from_secs(100 * 60), ..FROM_RELEASED },
        run: mixed_versions::check_rollouts,
    },
    define(
        "A worker without power is fenced, its stateful pod moves, and its next boot lifts the fence",
        3,
        fencing::check_power_cut,
    ),
    define_rollouts(
        "A worker that is cut off resets before its stateful pod moves, and an outage of the API resets nobody",
        3,
        fencing::check_partitions,
    ),
    define(
        "Upgrade: a lone control plane swaps while pods run, and leaves a broken release",
        1,
        good_releases::check_control_plane,
    ),
    define(
        "Upgrade: a worker swaps while pods run, reboots within disruption budgets, and rolls back alone",
        2,
        good_releases::check_worker,
    ),
    define("Upgrade: a worker condemns a broken runtime, kubelet or network", 2, broken_releases::check_node_programs),
    define(
        "Upgrade: a worker condemns a broken kubeboot, and counts the checks of its user",
        2,
        broken_releases::check_kubeboot,
    ),
    define("Upgrade: the bad release that the README shows undoes itself", 1, recording::record_bad_upgrade),
    define("Upgrade: a control plane condemns broken releases", 1, broken_releases::check_control_plane),
    define(
        "Upgrade: a member of three whose etcd fails goes back, and a lost quorum is restored",
        3,
        backup::check_quorum,
    ),
    define("Upgrade: faults of network, disk and clock condemn nothing", 2, surroundings::check_faults),
    define(
        "Upgrade: a worker that loses power again and again runs the right release",
        2,
        power_cuts::check_power_cuts,
    ),
    define(
        "A backup brings a cluster back on a new machine, and a snapshot repairs its etcd",
        1,
        backup::check_new_hardware,
    ),
    define(
        "Day two: policies, crash loops, clocks, name servers, a deleted Node and a full disk lead to no dead end",
        2,
        day_two::check_events,
    ),
    define(
        "Day two: a 257th node waits, a worker outlives a restore, and a lone control plane changes its address",
        2,
        moves::check_lone_control_plane,
    ),
    define("Day two: one of two control planes changes its address", 2, moves::check_member),
    define(
        "Day two: a new signing key upgrades a cluster with WireGuard, and a new machine refuses the old one",
        2,
        new_keys::check_upgrade,
    ),
    define_rollouts(
        "Keys: three control planes and a worker replace all, and the old disk opens nothing",
        4,
        keys::old_disk::check_old_disk,
    ),
    define_rollouts("Keys: an undo at each step brings the old ones back", 2, keys::check_undo),
    define_rollouts("Keys: a worker that was off returns, and an older snapshot opens", 2, keys::check_absent_worker),
    define_rollouts("Keys: a backup from before takes its worker back", 2, keys::check_older_backup),
    define_rollouts("Keys: a replacement goes on after ten power cuts", 2, keys::check_power_cuts),
    define_rollouts("Day two: twelve years pass, and no pod restarts", 2, years::check_years),
    {
        let name = "Day two: backups go to S3, a full etcd recovers, and commands cope with 500 nodes";
        let mut scenario = define_rollouts(name, 1, growth::check_growth);
        scenario.requirements.memory_mib = 4096;
        scenario
    },
    define_minor(
        "Day two: etcd takes its next minor version at a finish, and a snapshot leads back",
        1,
        minor::check_next_etcd,
    ),
    {
        let name = "Cluster upgrade: five machines take a setting, an OS image and a build in order, and wait for a lost \
                    control plane";
        let mut scenario = define_rollouts(name, 5, five_machines::check_rollouts);
        // It builds an OS image, and has seven rollouts.
        scenario.requirements.timeout = Duration::from_secs(150 * 60);
        // With an OS image and a second release on each disk, machines and disks take more than 24 GiB.
        scenario.requirements.large_disks = true;
        scenario
    },
    define_rollouts(
        "Cluster upgrade: three control planes take three builds in a row with the default timeout",
        3,
        order::check_default_timeout,
    ),
    define_rollouts(
        "Cluster upgrade: a client writes through the address of the API while three control planes take a build",
        3,
        address_load::check_writes_during_upgrade,
    ),
    define_rollouts(
        "Cluster upgrade: the holder of the lease dies, is overridden and is caught up; a failure stops the rest",
        3,
        order::check_lease_and_failure,
    ),
    define_rollouts("Cluster upgrade: a worker on a slow link continues its transfer", 2, slow_link::check_transfer),
    define(
        "Cluster upgrade: a channel and a window work unattended, and a rolled-back release stays away",
        2,
        unattended::check_channel,
    ),
    {
        let name = "Cluster upgrade: five machines take a minor version, go back, and take it again";
        let mut scenario = define_minor(name, 5, minor::check_five_machines);
        // Each disk holds the programs and container images of two versions of Kubernetes.
        scenario.requirements.large_disks = true;
        scenario
    },
    define_minor(
        "Cluster upgrade: a minor version finishes by its timer, and a snapshot leads back",
        2,
        minor::check_snapshot,
    ),
    define_rollouts(
        "OS image: a worker from an old image catches up with the release and, after a hold, with the image",
        2,
        os_image::check_catching_up,
    ),
    define_rollouts(
        "OS image: a worker takes one and rolls back; a torn kernel, a panic, a hang or no vxlan do no harm",
        2,
        os_image::check_images,
    ),
    define_rollouts(
        "ZFS: the dataset of a pod outlasts an OS image of its variant and a reset, under Secure Boot",
        2,
        variants::check_zfs,
    ),
    define_rollouts(
        "NVIDIA: the driver loads under Secure Boot and finds no card, and its runtime runs a pod",
        2,
        variants::check_nvidia,
    ),
    {
        let name = "A worker of arm64 joins an x86-64 founder, swaps with it, takes an OS image and rolls back";
        let mut scenario = define_rollouts(name, 2, arm64::check_mixed_cluster);
        // It builds all of arm64, and emulates one machine.
        scenario.requirements.timeout = Duration::from_secs(200 * 60);
        scenario
    },
    {
        let name = "Settings: a cluster from 0.1.0-beta takes maxPods, a mirror and OIDC by one command";
        let mut scenario = define_rollouts(name, 2, settings::keys::check_keys);
        scenario.requirements.release = TestRelease::Beta;
        scenario.requirements.joining_release = Some(TestRelease::Default);
        scenario
    },
    define_rollouts(
        "Settings: twenty bad revisions never reach a second node",
        3,
        settings::bad_revisions::check_bad_revisions,
    ),
    define_rollouts(
        "Settings: a machine goes back after a bad boot, and for its admin",
        2,
        settings::reboots::check_returns,
    ),
    define_rollouts(
        "Settings: first boot, a power cut, a late worker and a backup",
        3,
        settings::lifecycle::check_lifecycle,
    ),
    define_rollouts(
        "Settings: a control plane joins with the revision, and a changed Secret is a new one",
        3,
        settings::control_planes::check_growth,
    ),
    define_rollouts(
        "Settings: a further runtime gets its RuntimeClass, which leads a pod to its node",
        2,
        settings::runtimes::check_runtimes,
    ),
    define(
        "Add-ons: a page has a volume and an address, and keeps its data when they are disabled",
        2,
        addons::defaults::check_page,
    ),
    define(
        "Add-ons: a NetworkPolicy holds when a pod starts, in an upgrade and in a boot",
        2,
        addons::defaults::check_policies,
    ),
    define(
        "Add-ons: the addresses of the API and of a Service outlive their holders",
        3,
        addons::failover::check_failover,
    ),
    {
        let name = "Field trials: a founder and a worker lose nothing and hide nothing";
        let mut scenario = define_rollouts(name, 3, addons::field_trials::check_founder_and_worker);
        scenario.requirements.light_machine_count = 1;
        scenario
    },
    {
        let name = "Field trials: every rollout that stands is named, and has a way out";
        let mut scenario = define_rollouts(name, 3, addons::field_trials::check_rollouts);
        scenario.requirements.light_machine_count = 1;
        scenario
    },
    define_rollouts(
        "Field trials: three control planes recover their quorum, and shrink to one",
        3,
        addons::field_trials::check_control_planes,
    ),
    define_rollouts(
        "Field trials: further disks grow, fail, are repaired and move",
        2,
        addons::field_trials::disks::check_disks,
    ),
    define_rollouts(
        "Field trials: addresses, a proxy and WireGuard outlast mistakes and restores",
        3,
        addons::field_trials::networks::check_networks,
    ),
    define_minor("Field trials: a minor upgrade meets restores, resets and an OS image", 2, minor_trials::check_trials),
    define_rollouts(
        "Field trials: no credential comes back unannounced, and an admin always gets through",
        2,
        addons::field_trials::check_credentials,
    ),
    define_rollouts(
        "Field trials: a forgotten worker returns after a theft, until its token is revoked",
        2,
        addons::field_trials::check_new_identity,
    ),
    define_rollouts(
        "Field trials: a machine returns as itself, whatever a webhook refuses",
        3,
        addons::field_trials::check_returns,
    ),
    define_rollouts(
        "A worker on the shipped kernel restarts with a watchdog that never fires, and with an i6300esb",
        3,
        fencing::check_real_watchdogs,
    ),
    define("First week: Prometheus, Helm and a chained plugin work", 1, addons::first_week::check_software),
    define("First year: host paths, block volumes, trimming and the load of disks", 2, addons::first_year::check_node),
    define_rollouts(
        "First year: a program outside verifies tokens of an own issuer, also with a new key",
        2,
        addons::first_year::check_issuer,
    ),
    define_rollouts("First year: a cluster follows releases and OS images", 1, unattended::check_both_kinds),
    {
        let name = "First year: bare metal activates its own arrays and volume groups, and no others";
        let mut scenario = define(name, 1, addons::first_year::check_arrays);
        scenario.requirements.release = TestRelease::BareMetal;
        scenario
    },
    define("First week: a network plugin of the user", 1, addons::own_network::check_plugin),
    {
        let name = "First week: NFS, iSCSI and AppArmor work on the shipped kernel";
        let mut scenario = define_rollouts(name, 1, addons::network_volumes::check_shipped_kernel);
        (scenario.requirements.firmware, scenario.requirements.memory_mib) = (true, 4096);
        scenario
    },
];

/// Reports every failed case of a scenario, because starting its machines again takes minutes.
fn join_failures(results: Vec<Result<()>>) -> Result<()> {
    let failures: Vec<_> = results.into_iter().filter_map(Result::err).map(|error| format!("{error:#}")).collect();
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}
