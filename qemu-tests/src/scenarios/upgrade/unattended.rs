//! A cluster follows a channel within its maintenance window, and takes nothing again that was rolled back.

use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Result, ensure};
use base::token::NodeRole;
use image_builder::cache::Cache;
use image_builder::progress::Progress;
use image_builder::publish::{CHANNEL_FOLDER, Publication, publish};
use image_builder::release::{ReleaseInputs, write_channel_index};
use image_builder::signing_keys::SigningKeyName;
use serde_json::json;

use crate::machine::StartMethod;
use crate::scenario::TestEnvironment;
use crate::scenarios::upgrade::build_os_image;
use crate::scenarios::upgrade::cluster::{REFUSED, UpgradeCluster, check_order};
use crate::scenarios::upgrade::test_releases::{Fault, build_release, describe_build};
use crate::scenarios::upgrade::web_server::WebServer;

/// A small program that differs, and still works.
const WRAPPED_PLUGIN: Fault = Fault { program: "cni/bin/portmap", script: "exec $REAL", verdict: "" };

/// The index of such a channel has a list that the kubeboot of 0.1.0 does not know.
pub(super) fn check_published_channel(env: &mut TestEnvironment) -> Result<()> {
    let server = WebServer::start(env)?;
    let release = ReleaseInputs { profile: env.checkout_lab().profile, ..describe_build(2) };
    let publication = Publication {
        revocations: Default::default(),
        folder: server.folder.clone(),
        url: server.url.clone(),
        release,
        images: Vec::new(),
        macos_command: None,
    };
    publish(&Cache::open()?, &publication, &mut Progress::start())?;
    let cluster = &mut UpgradeCluster::start(env, &[])?;
    cluster.run(&["upgrade", "configure", &format!("channel={}/{CHANNEL_FOLDER}", server.url)], 0, &[])?;
    cluster.upgrade_cluster("1.37", &["--wait"], 0, &["The upgrade to 1.37.2-2 has ended"]).map(drop)
}

pub(super) fn check_channel(env: &mut TestEnvironment) -> Result<()> {
    let server = WebServer::start(env)?;
    server.publish(&build_release(env, &describe_build(2), None)?, "2.release")?;
    write_channel_index(&Cache::open()?, &server.folder, SigningKeyName::A, None)?;
    let mirror = format!("kubeboot.registry.mirrors=registry.example={}", server.url);
    let cluster =
        &mut UpgradeCluster::start_with(env, &[NodeRole::Worker], |spec| spec.kernel_parameters.push(mirror.clone()))?;
    cluster.upgrade_cluster("1.37", &[], 1, &["upgrade configure channel="])?;
    cluster.run(&["upgrade", "configure", "window=Sat"], REFUSED, &["is unknown", "windows"])?;
    let hour = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs() / 3600;
    let window = |from: u64| format!("windows={}:00-{}:00", (hour + from) % 24, (hour + from + 3) % 24);
    cluster.run(
        &["upgrade", "configure", &format!("channel={}", server.url), &window(6), "hold=5s", "timeout=10m"],
        0,
        &[],
    )?;
    cluster.await_rollout(&["A newer version is available"])?;
    cluster.run(&["status"], 0, &["A newer version is available: kubeboot upgrade 1.37.2-2 --cluster"])?;

    let patch = json!({"data": {"release": "1.37"}}).to_string();
    cluster.kubectl.run(&["patch", "configmap", "upgrade", "--namespace=kubeboot-system", "--patch", &patch])?;
    cluster.await_rollout(&["no maintenance window is open", "founder control-plane 1.37.2-1 os-1 install is due"])?;
    cluster.run(&["upgrade", "configure", &window(0)], 0, &[])?;
    cluster.run_on_founder(&["upgrade", "status", "--wait"], 0, &["node-1: install is done", "has ended"])?;
    let whole = server.take_sent_share("2.release")?;

    let output = cluster.run_on_founder(&["rollback", "--cluster", "--wait"], 0, &["is rolled back"])?;
    check_order(&output, &[(&["node-1", "founder"], "roll-back")])?;
    let verdict = "1.37.2-2 was condemned in a rollback by SHA256:";
    cluster.await_rollout(&["The setting release is not followed", verdict, "node-1 worker 1.37.2-1"])?;
    server.move_tag("2.release")?;
    cluster.upgrade_cluster("oci://registry.example/kubeboot:stable", &[], REFUSED, &[verdict])?;

    cluster.run(&["upgrade", "configure", "release=", "paused=true"], 0, &[])?;
    server.publish(&build_release(cluster.env, &describe_build(3), Some(WRAPPED_PLUGIN))?, "3.release")?;
    server.move_tag("3.release").and_then(|()| server.take_sent_share("3.release"))?;
    cluster.upgrade_cluster("oci://registry.example/kubeboot:stable", &[], 0, &["The upgrade begins"])?;
    let part = server.take_sent_share("3.release")?;
    println!("       from outside into the cluster: {whole:.3} of a new release, {part:.3} of one with a small change");
    ensure!(whole <= 1.05 && part <= 0.15, "too many bytes were fetched");
    Ok(())
}

pub(super) fn check_both_kinds(env: &mut TestEnvironment) -> Result<()> {
    let server = WebServer::start(env)?;
    server.publish(&build_os_image(env, &[])?, "os-2.release")?;
    let release = server.publish(&build_release(env, &describe_build(2), None)?, "2.release")?;
    write_channel_index(&Cache::open()?, &server.folder, SigningKeyName::A, None)?;
    let cluster = &mut UpgradeCluster::start_with(env, &[], |spec| spec.start_method = StartMethod::BootEntry)?;
    let (channel, wrong) = (format!("channel={}", server.url), format!("os-image={release}"));
    cluster.run(&["upgrade", "configure", &channel, &wrong, "hold=5s", "timeout=10m"], 0, &[])?;
    cluster.await_rollout(&["os-image is not followed: expected an OS image", "Only OS images are followed"])?;
    cluster.run(&["upgrade", "configure", "paused=true", "release=1.37", "os-image="], 0, &[])?;
    cluster.run(&["status"], 0, &["Only releases are followed", "kubeboot upgrade configure os-image=os"])?;
    cluster.run(&["status"], 0, &["while upgrades are paused"])?;
    cluster.run(&["upgrade", "configure", "os-image=os", "paused="], 0, &[])?;
    cluster.await_status("the OS image", |status| status.os_image.info.version == 2 && status.is_settled())?;
    let text = cluster.await_rollout(&["The upgrade to os-2 has ended", "founder control-plane 1.37.2-2 os-2 done"])?;
    ensure!(!text.contains("followed"), "{text}");
    let history = cluster.run(&["upgrade", "status", "--output=json"], 0, &[])?;
    let order = ["by the setting release", "by the setting os-image"].map(|text| history.find(text));
    ensure!(order[0].is_some() && order[0] < order[1], "expected the release first: {history}");
    cluster.run(&["rollback", "--cluster", "--wait"], 0, &["is rolled back"])?;
    cluster.await_rollout(&["The setting os-image is not followed", "os-2 was condemned", "1.37.2-2 os-1"]).map(drop)
}
