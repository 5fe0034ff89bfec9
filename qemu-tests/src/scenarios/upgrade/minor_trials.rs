//! A minor upgrade beside feature gates, restores, resets and an OS image. Each case needs the one before it.

use anyhow::{Context, Result};
use base::token::NodeRole;
use model::slots::{Slot, SlotState};

use crate::disk::run_on_esp;
use crate::machine::StartMethod;
use crate::scenario::{STOP_TIMEOUT, TestEnvironment, check_contains};
use crate::scenarios::upgrade::addons::run_cases;
use crate::scenarios::upgrade::cluster::{QUICK_TRIAL, REFUSED, UpgradeCluster, await_healthy};
use crate::scenarios::upgrade::day_two::await_output;
use crate::scenarios::upgrade::minor::check_versions;
use crate::scenarios::upgrade::os_image::build_os_image;
use crate::scenarios::upgrade::settings::{configure_quick_trials, roll_out};
use crate::scenarios::upgrade::test_releases::{build_release, describe_build};

/// Kubernetes 1.37 adds a gate that is on, and depends on the first of these.
const GATES: &str = "feature-gates = \"PodLevelResources=false,InPlacePodLevelResourcesVerticalScaling=false\"";
const CLUSTER_STATUS: [&str; 2] = ["status", "--cluster"];

pub(super) fn check_trials(env: &mut TestEnvironment) -> Result<()> {
    let (release, image) = (build_release(env, &describe_build(2), None)?, build_os_image(env, &[])?);
    let cluster =
        &mut UpgradeCluster::start_with(env, &[NodeRole::Worker], |spec| spec.start_method = StartMethod::BootEntry)?;
    configure_quick_trials(cluster)?;
    roll_out(cluster, GATES)?;
    run_cases(
        cluster,
        &[
            ("a minor upgrade that a restore has ended is named", &|it| check_forgotten_upgrade(it, &release)),
            ("feature gates stop the finish while the API still works", &check_feature_gates),
            ("a control plane with an older image keeps its version in a reset", &check_reset_is_refused),
            ("a restore names the OS image that hides the old release", &|it| check_restore_after_image(it, &image)),
            ("a worker that is newer than the API server fails the status", &check_skew),
            ("the only OS image of a disk is not left", &|it| check_only_image(it, &image)),
            ("an image whose trial a reset has ended is left", &|it| check_reset_on_trial(it, &image)),
        ],
    )
}

/// Restores the newest snapshot of this kind.
fn restore(cluster: &mut UpgradeCluster, kind: &str, code: i32, expected: &[&str]) -> Result<()> {
    let list = cluster.run_on_founder(&["etcd", "list"], 0, &[])?;
    let name = list.split_whitespace().rfind(|word| word.starts_with(kind)).with_context(|| list.clone())?;
    // The command must not start the machine again before the test has seen it stop.
    let command = ["etcd", "restore", name, "--discard-newer-data"];
    if code != 0 {
        return cluster.run_on_founder(&command, code, expected).map(drop);
    }
    check_contains(&cluster.client.run_ok(&cluster.key, &command)?, expected)?;
    cluster.others[0].wait_until_stopped(STOP_TIMEOUT)?;
    start_founder(cluster)
}

fn start_founder(cluster: &mut UpgradeCluster) -> Result<()> {
    cluster.others[0] = cluster.env.start_machine(cluster.other_specs[0].clone())?;
    await_healthy(&*cluster.others[0]).map(drop)
}

fn upgrade_founder(cluster: &mut UpgradeCluster, image: &str, flags: &[&str]) -> Result<()> {
    cluster
        .run_on_founder(&[&["upgrade", image, "--wait"], &QUICK_TRIAL[..], flags].concat(), 0, &["committed"])
        .map(drop)
}

fn check_forgotten_upgrade(cluster: &mut UpgradeCluster, release: &str) -> Result<()> {
    cluster.upgrade_cluster(release, &["--wait"], 0, &["is not finished"])?;
    restore(cluster, "upgrade-", 0, &[])?;
    let named = await_output(cluster, 0, &CLUSTER_STATUS, "but no upgrade of the cluster goes on");
    cluster.run_on_founder(&["upgrade", "resume"], 0, &[])?;
    cluster.upgrade_cluster(release, &["--wait"], 0, &["is not finished"]).and(named)
}

fn check_feature_gates(cluster: &mut UpgradeCluster) -> Result<()> {
    let finish = ["upgrade", "finish", "--yes", "--wait"];
    cluster.run_on_founder(&finish, 1, &["refuses its feature gates", "PodLevelResources"])?;
    check_versions(cluster, "37 as 36", "v1.36.")?;
    roll_out(cluster, "")?;
    cluster.run_on_founder(&["upgrade", "resume", "--wait"], 0, &["has ended"])?;
    check_versions(cluster, "37 as 37", "v1.37.")
}

/// Without `--yes` and a terminal, a reset that is not refused ends with bad input.
fn check_reset_is_refused(cluster: &mut UpgradeCluster) -> Result<()> {
    cluster.run_on_founder(&["reset", "--keep-volumes"], REFUSED, &["first upgrade its OS image"])?;
    cluster.run_on_founder(&["reset", "--keep-volumes", "--change-release"], 2, &["add --yes"])?;
    cluster.run(&["reset", "--keep-volumes"], 2, &["add --yes"]).map(drop)
}

fn check_restore_after_image(cluster: &mut UpgradeCluster, image: &str) -> Result<()> {
    upgrade_founder(cluster, image, &[])?;
    restore(cluster, "finish-", REFUSED, &["no longer has 1.36.", "kubeboot rollback --wait"])?;
    cluster.run_on_founder(&["reset", "--yes"], 0, &[])?;
    cluster.run_on_founder(&["rollback"], REFUSED, &["waiting-reset"])?;
    restore(cluster, "upgrade-", REFUSED, &["waiting-reset"])?;
    cluster.run_on_founder(&["reset", "--cancel"], 0, &[])?;
    cluster.run_on_founder(&["rollback", "--wait"], 0, &[])?;
    restore(cluster, "finish-", 0, &["returns to 1.36."])
}

fn check_skew(cluster: &mut UpgradeCluster) -> Result<()> {
    await_output(cluster, 0, &CLUSTER_STATUS, "a kubelet must not be newer than the API server")?;
    cluster.run_on_founder(&["node", "drain", "node-1"], 0, &[])?;
    cluster.run(&["rollback", "--wait"], 0, &["The machine runs 1.36."])?;
    cluster.kubectl.run(&["uncordon", "node-1"])?;
    await_output(cluster, 0, &CLUSTER_STATUS, "Nothing was found")
}

/// A reinstallation leaves one boot entry, and the slot table.
fn check_only_image(cluster: &mut UpgradeCluster, image: &str) -> Result<()> {
    upgrade_founder(cluster, image, &["--force"])?;
    cluster.others[0].cut_power()?;
    run_on_esp(&cluster.other_specs[0].disk, "mdel", &["::EFI/Linux/kubeboot_1.efi"])?;
    start_founder(cluster)?;
    cluster.run_on_founder(&["rollback", "--wait"], 1, &["the disk has no other OS image"]).map(drop)
}

fn check_reset_on_trial(cluster: &mut UpgradeCluster, image: &str) -> Result<()> {
    cluster.run(&["upgrade", image, "--hold=600", "--timeout=900"], 0, &[])?;
    cluster.await_status("the image's trial", |status| status.table.state(Slot::Os) == Some(SlotState::Trial))?;
    cluster.run(&["reset", "--keep-volumes", "--change-release", "--yes"], REFUSED, &["kubeboot rollback --wait"])?;
    cluster.run_on_founder(&["node", "remove", "node-1", "--yes", "--without-drain"], 0, &[])?;
    cluster.reset_removed_worker(&[])?;
    cluster.restart_if_stopped()?;
    cluster.await_reboot()?;
    cluster.await_status("the old image", |status| status.os_image.info.version == 1).map(drop)
}
