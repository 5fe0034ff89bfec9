//! WireGuard, the pool, a proxy and the API's address, beside mistakes and restores.

use std::io::{Read as _, Write as _};

use anyhow::{Result, ensure};
use base::token::NodeRole;
use coordination::cluster_status::Cause;
use serde_json::json;

use super::super::{API_ADDRESS, POOL, WORKER, await_text, run_script};
use super::cluster_status::{await_end_of, await_finding};
use super::{Trial, run_trials};
use crate::machine::network::GATEWAY_ADDRESS;
use crate::scenario::{STOP_TIMEOUT, TestEnvironment, await_ready_event};
use crate::scenarios::join::FOUNDER;
use crate::scenarios::upgrade::backup::{attach_backup, create_backup};
use crate::scenarios::upgrade::cluster::{UpgradeCluster, await_healthy};
use crate::scenarios::upgrade::settings::{WAIT, apply, configure_quick_trials, roll_out};

const CASES: &[Trial] = &[
    ("a pod's packets fit the tunnel", check_mtu),
    ("a user's pool with the API's address is named", check_own_pool),
    ("a pool with the router is refused", check_router_in_pool),
    ("a proxy that demands a login is refused", check_proxy_login),
    ("a copy of the cluster leaves the API's address alone", check_copy),
    ("the pod network heals after a restore has brought an old key back", check_restored_keys),
    ("an API address that nobody holds fails the status", check_unheld_address),
];

pub(in crate::scenarios::upgrade) fn check_networks(env: &mut TestEnvironment) -> Result<()> {
    let settings = ["network.backend=wireguard".into(), "addons=coredns".into(), format!("addresses.pool={POOL}")];
    run_trials(env, &[NodeRole::Worker], &settings, CASES)
}

fn check_mtu(cluster: &mut UpgradeCluster) -> Result<()> {
    cluster.start_pod("web", "exec httpd -f -p 80 -h /www")?;
    let pod = cluster.kubectl.exec("web", &["cat", "/sys/class/net/eth0/mtu"])?;
    let tunnel = run_script(&cluster.kubectl, WORKER, "cat /sys/class/net/flannel-wg/mtu")?;
    ensure!(pod.trim() == tunnel.trim(), "a pod has the MTU {pod}, and the tunnel {tunnel}");
    cluster.kubectl.run(&["delete", "pod", "web", "--wait=false"]).map(drop)
}

fn check_own_pool(cluster: &mut UpgradeCluster) -> Result<()> {
    let spec = json!({"autoAssign": false, "addresses": [format!("{API_ADDRESS}/32")]});
    let metadata = json!({"name": "mine", "namespace": "metallb-system"});
    let pool = json!({"apiVersion": "metallb.io/v1beta1", "kind": "IPAddressPool", "metadata": metadata, "spec": spec});
    cluster.kubectl.apply(&pool.to_string())?;
    let named = await_finding(cluster, Cause::AddressPool, &["the address of the API"]);
    cluster.kubectl.run(&["delete", "ipaddresspool", "mine", "-n", "metallb-system"])?;
    named
}

/// Checks that the first node refuses this text, and goes back to none.
fn check_refusal(cluster: &mut UpgradeCluster, text: &str, reason: &str) -> Result<()> {
    let refused = apply(cluster, text, &WAIT, 1, &["nothing was changed", reason]);
    roll_out(cluster, "").and(refused).map(drop)
}

fn check_router_in_pool(cluster: &mut UpgradeCluster) -> Result<()> {
    configure_quick_trials(cluster)?;
    check_refusal(cluster, &format!("addresses.pool = [\"{GATEWAY_ADDRESS}\"]"), "the gateway")
}

fn check_proxy_login(cluster: &mut UpgradeCluster) -> Result<()> {
    const CHALLENGE: &str = "HTTP/1.1 407 Proxy Authentication Required\r\nProxy-Authenticate: Basic realm=\"test\"\r\n\
        Content-Length: 0\r\nConnection: close\r\n\r\n";
    let listener = cluster.env.network.listen()?;
    let text = format!("https-proxy = \"http://{}\"", listener.local_addr()?);
    // The thread ends with the run.
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten().take(1000) {
            _ = stream.read(&mut [0; 4096]).and_then(|_| stream.write_all(CHALLENGE.as_bytes()));
        }
    });
    check_refusal(cluster, &text, "demands a login")
}

/// The copy has the same authority, so no client could tell it from the original.
fn check_copy(cluster: &mut UpgradeCluster) -> Result<()> {
    let (backup, mut spec) = (create_backup(cluster)?, cluster.other_specs[0].clone());
    (spec.disk, spec.network_index) = (cluster.env.create_disk_for("copy")?, 2);
    attach_backup(&mut spec, &backup);
    let mut copy = cluster.env.start_machine(spec)?;
    await_ready_event(&*copy)?;
    let (refusal, copy_kubectl) = (format!("{API_ADDRESS} is in use"), cluster.env.await_admin_kubectl(&*copy));
    let logged = copy_kubectl
        .and_then(|kubectl| await_text(&kubectl, &["logs", "-n", "kube-system", "daemonset/api-address"], &refusal));
    copy.cut_power().and(logged).map(drop)
}

fn check_restored_keys(cluster: &mut UpgradeCluster) -> Result<()> {
    cluster.start_pod_on(FOUNDER, "client", "exec sleep 86400")?;
    cluster.run_on_founder(&["etcd", "snapshot"], 0, &["manual-1"])?;
    cluster.run_on_founder(&["node", "reboot", WORKER, "--without-drain"], 0, &[])?;
    cluster.await_reboot()?;
    cluster.run_on_founder(&["etcd", "restore", "manual-1", "--discard-newer-data"], 0, &[])?;
    cluster.others[0].wait_until_stopped(STOP_TIMEOUT)?;
    cluster.others[0] = cluster.env.start_machine(cluster.other_specs[0].clone())?;
    await_healthy(&*cluster.others[0])?;
    cluster.start_pod("later", "exec httpd -f -p 80 -h /www")?;
    let url = format!("http://{}/", cluster.query(&["get", "pod", "later", "--output=jsonpath={.status.podIP}"])?);
    await_text(&cluster.kubectl, &["exec", "client", "--", "wget", "-q", "-T", "5", "-O", "-", &url], "a page")
        .map(drop)
}

fn check_unheld_address(cluster: &mut UpgradeCluster) -> Result<()> {
    await_end_of(cluster, &[])?;
    roll_out(cluster, "api.address = \"10.78.0.9\"")?;
    await_finding(cluster, Cause::Api, &["api.address 10.78.0.9 does not answer", "logs daemonset/api-address"])
}
