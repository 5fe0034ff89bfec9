//! A cluster goes from the oldest minor version of Kubernetes to the next, and back.

use anyhow::{Result, ensure};
use base::token::NodeRole;
use image_builder::release::ReleaseInputs;
use serde_json::Value;

use crate::machine::Machine;
use crate::scenario::{OUTPUT_TIMEOUT, STOP_TIMEOUT, TestEnvironment};
use crate::scenarios::join::build_joining_spec;
use crate::scenarios::upgrade::backup::create_secret;
use crate::scenarios::upgrade::cluster::{REFUSED, UpgradeCluster, await_healthy, check_order};
use crate::scenarios::upgrade::load::ApiLoad;
use crate::scenarios::upgrade::order::{CONTROL_PLANES, JOINING_ROLES, WORKERS};
use crate::scenarios::upgrade::outside_programs::{NEXT_ETCD, build_next_etcd};
use crate::scenarios::upgrade::test_releases::{build_release, describe_build};
use crate::wait::{PollOutcome, await_condition};

/// The second worker joins while versions are mixed.
pub(super) fn check_five_machines(env: &mut TestEnvironment) -> Result<()> {
    let release = build_release(env, &describe_build(2), None)?;
    let cluster = &mut UpgradeCluster::start(env, &JOINING_ROLES[..3])?;
    let load = ApiLoad::start(cluster)?;
    cluster.kubectl.run(&["create", "secret", "generic", "kept", "--from-literal=word=abc"])?;
    let before = describe_objects(cluster)?;
    check_order(
        &cluster.upgrade_cluster(&release, &["--wait"], 0, &["is not finished"])?,
        &[(CONTROL_PLANES, "install")],
    )?;
    check_versions(cluster, "37 as 36", "v1.36.")?;
    let _worker = check_joining_machines(cluster, 4)?;

    let output = cluster.run(&["rollback", "--cluster", "--wait"], 0, &["is rolled back"])?;
    check_order(&output, &[(CONTROL_PLANES, "roll-back")])?;
    check_versions(cluster, "36 as 36", "v1.36.")?;
    ensure!(describe_objects(cluster)? == before, "objects differ after the rollback from: {before}");
    cluster.upgrade_cluster(&release, &[], REFUSED, &["condemned in a rollback"])?;

    cluster.upgrade_cluster(&release, &["--wait", "--force"], 0, &["is not finished"])?;
    let output = cluster.run(&["upgrade", "finish", "--yes", "--wait"], 0, &["has ended"])?;
    check_order(&output, &[(CONTROL_PLANES, "finish"), (CONTROL_PLANES, "upgrade-kubelet"), (WORKERS, "install")])?;
    check_versions(cluster, "37 as 37", "v1.37.")?;
    ensure!(describe_objects(cluster)? == before, "objects differ after the finish from: {before}");
    load.check(cluster)
}

pub(super) fn check_snapshot(env: &mut TestEnvironment) -> Result<()> {
    let cluster = &mut UpgradeCluster::start(env, &[NodeRole::Worker])?;
    // No API that Kubernetes really removes is served by default.
    let inputs = ReleaseInputs { removed_apis: vec!["apps/v1".to_owned()], ..describe_build(2) };
    let release = build_release(cluster.env, &inputs, None)?;
    let plan = ["upgrade-kubelet", "evicted: kube-system/coredns", "removed-api", "deployments kube-system/coredns"];
    cluster.upgrade_cluster(&release, &["--plan"], REFUSED, &plan)?;
    let release = build_release(cluster.env, &describe_build(2), None)?;
    cluster.run(&["upgrade", &release], REFUSED, &["kubernetes-minor", "--cluster"])?;
    cluster.start_pod("bare", "exec sleep 86400")?;
    cluster.upgrade_cluster(&release, &["--wait"], 0, &["is not finished"])?;
    restart_founder(cluster)?;
    check_versions(cluster, "37 as 36", "v1.36.")?;
    cluster.run_on_founder(&["release", "list"], 0, &["lowest   1.36.0-0"])?;
    cluster.run(&["upgrade", "finish"], 2, &["only a snapshot leads back"])?;

    cluster.run(&["upgrade", "configure", "finish-after=10s"], 0, &[])?;
    cluster.await_rollout(&["the finish is requested by the setting finish-after"])?;
    cluster.await_rollout(&["has ended"])?;
    check_versions(cluster, "37 as 37", "v1.37.")?;
    ensure!(cluster.query(&["get", "pods", "-o", "name"])?.is_empty(), "a pod stayed while its kubelet changed");
    cluster.await_cordon(false)?;
    cluster.run(&["rollback", "--cluster"], REFUSED, &["only a snapshot on founder"])?;
    cluster.run_on_founder(&["rollback", "--force"], REFUSED, &["no other committed release"])?;
    cluster.run_on_founder(&["release", "list"], 0, &["lowest   1.37.0-0"])?;

    cluster.run(&["rollback", "--wait"], 0, &["The machine runs 1.36."])?;
    cluster.run_on_founder(&["etcd", "restore", "finish-2", "--discard-newer-data"], 0, &["1.36."])?;
    cluster.others[0].wait_until_stopped(STOP_TIMEOUT)?;
    restart_founder(cluster)?;
    cluster.await_rollout(&["etcd was restored"])?;
    check_versions(cluster, "36 as 36", "v1.36.")?;
    cluster.query(&["get", "pod", "bare"])?;
    cluster.run_on_founder(&["release", "list"], 0, &["lowest   1.36.0-0"]).map(drop)
}

/// etcd stays at its minor version while the control plane emulates, so the rollback loses nothing.
pub(super) fn check_next_etcd(env: &mut TestEnvironment) -> Result<()> {
    let mut inputs = describe_build(2);
    inputs.source.official_binaries = Some(build_next_etcd()?);
    let release = build_release(env, &inputs, None)?;
    let cluster = &mut UpgradeCluster::start(env, &[])?;
    let read_version = |cluster: &UpgradeCluster| {
        let script = "cd /etc/kubernetes/pki/etcd; /run/kubeboot/slot/bin/etcdctl --cacert=ca.crt \
            --cert=healthcheck-client.crt --key=healthcheck-client.key endpoint status --write-out=json";
        let status: Value =
            await_condition("etcd", || PollOutcome::from_result(cluster.run_script(script)))?.parse()?;
        cluster.query(&["get", "secret", "kept"])?;
        anyhow::Ok(status[0]["Status"]["version"].as_str().unwrap_or_default().to_owned())
    };
    create_secret(cluster)?;
    let old = read_version(cluster)?;
    cluster.upgrade_cluster(&release, &["--wait"], 0, &["is not finished"])?;
    ensure!(read_version(cluster)? == old, "etcd has changed before the finish");
    cluster.run(&["upgrade", "finish", "--yes", "--wait"], 0, &["has ended"])?;
    ensure!(read_version(cluster)? == NEXT_ETCD && old != NEXT_ETCD, "etcd is not {NEXT_ETCD} after the finish");
    cluster.run(&["etcd", "restore", "finish-2", "--discard-newer-data"], 0, &["1.36."])?;
    cluster.await_reboot()?;
    check_versions(cluster, "36 as 36", "v1.36.")?;
    cluster.kubectl.run(&["delete", "pods", "--all", "--namespace=privileged"])?;
    ensure!(read_version(cluster)? == old, "the snapshot has not brought etcd {old} back");
    Ok(())
}

fn restart_founder(cluster: &mut UpgradeCluster) -> Result<()> {
    cluster.others.clear();
    cluster.others.push(cluster.env.start_machine(cluster.other_specs[0].clone())?);
    await_healthy(&*cluster.others[0]).map(drop)
}

/// A machine with the new release is refused, and one with the old release joins.
fn check_joining_machines(cluster: &mut UpgradeCluster, index: u8) -> Result<Box<dyn Machine>> {
    let (env, images) = (&mut *cluster.env, &cluster.spec.volumes[0]);
    let early =
        env.start_joining_release(build_joining_spec(env, NodeRole::Worker, "early", index, &cluster.tokens, images)?)?;
    for text in ["Unable to join", "this machine has release 1.37.", "the cluster runs 1.36.", "finish that upgrade"] {
        early.report().wait_for_text(text, OUTPUT_TIMEOUT)?;
    }
    drop(early);
    let spec = build_joining_spec(env, NodeRole::Worker, &format!("node-{index}"), index, &cluster.tokens, images)?;
    let worker = env.start_machine(spec)?;
    await_healthy(&*worker).map(|_| worker)
}

/// `api` has the minor version of the API server's program, and the one that it behaves as.
pub(super) fn check_versions(cluster: &UpgradeCluster, api: &str, kubelet: &str) -> Result<()> {
    let version: Value = cluster.query(&["get", "--raw", "/version"])?.parse()?;
    let found = format!("{} as {}", version["minor"], version["emulationMinor"]).replace('"', "");
    let kubelets = cluster.query(&["get", "nodes", "-o", "jsonpath={.items[*].status.nodeInfo.kubeletVersion}"])?;
    ensure!(found == api && kubelets.split(' ').all(|it| it.starts_with(kubelet)), "found {found} and {kubelets}");
    println!("       API server {found}, kubelets {kubelets}");
    Ok(())
}

/// Describes a Secret and the add-ons, so that even a change which was undone shows.
fn describe_objects(cluster: &UpgradeCluster) -> Result<String> {
    let objects = ["deployment/coredns", "daemonset/relay", "validatingadmissionpolicy/kubeboot-node-networks"];
    let query = "jsonpath={range .items[*]}{.metadata.uid} {.metadata.generation} {end}";
    let add_ons = cluster.query(&[&["get", "--namespace=kube-system", "-o", query], &objects[..]].concat())?;
    Ok(add_ons + &cluster.query(&["get", "secret", "kept", "-o", "yaml"])?)
}
