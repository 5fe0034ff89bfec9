//! What `status --cluster` says about webhooks, MetalLB and a lost member of etcd.

use anyhow::{Context, Result, ensure};
use base::token::NodeRole;
use coordination::cluster_status::{Cause, ClusterStatus};
use serde_json::json;

use super::Trial;
use crate::machine::network::TestNetwork;
use crate::scenario::{READY_TIMEOUT, check_contains};
use crate::scenarios::join::{FOUNDER, build_joining_spec};
use crate::scenarios::upgrade::addons::{API_ADDRESS, POOL, run_script};
use crate::scenarios::upgrade::cluster::{RunningCommand, UpgradeCluster};
use crate::wait::{CONDITION_TIMEOUT, POLL_INTERVAL, PollOutcome, wait_until};

pub(super) const CASES: &[Trial] = &[
    ("every node reports its checks to the cluster", check_rows),
    ("a pool with a node's address is refused or named, and so is an invalid configuration", check_pools),
    ("a dead webhook is named to a joining machine and to admins", check_dead_webhook),
];

pub(super) const PROBE_CASES: &[Trial] = &[
    ("a dead webhook for pods or for Nodes fails the status", check_dead_webhooks),
    ("a kubeconfig comes with a note while the API's address is silent", check_silent_address),
];

pub(super) const LOST_MEMBER_CASES: &[Trial] =
    &[("a lost member of etcd is named to a watch, and also without its Node", check_lost_member)];

const WEBHOOK: &str = "dead.example.test";

/// Returns the verdict, after checking that the exit code agrees with it.
pub(super) fn fetch_status(cluster: &UpgradeCluster, index: u8) -> Result<ClusterStatus> {
    let output =
        cluster.client.build_command(index, &cluster.key, &["status", "--cluster", "--output=json"]).output()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let status: ClusterStatus = serde_json::from_str(&text).with_context(|| format!("the answer is: {text}"))?;
    let expected = i32::from(!status.findings.is_empty());
    ensure!(output.status.code() == Some(expected), "{} after:\n{}", output.status, status.render());
    Ok(status)
}

pub(super) fn await_success<T>(condition: &str, probe: impl Fn() -> Result<T>) -> Result<T> {
    wait_until(condition, CONDITION_TIMEOUT * 2, POLL_INTERVAL * 4, || PollOutcome::from_result(probe()))
}

/// Asks the machine with this index until its verdict is accepted.
pub(super) fn await_status(
    cluster: &UpgradeCluster,
    index: u8,
    condition: &str,
    accept: impl Fn(&ClusterStatus) -> bool,
) -> Result<()> {
    await_success(condition, || {
        let status = fetch_status(cluster, index)?;
        ensure!(accept(&status), "{}", status.render());
        Ok(())
    })
}

fn has_cause(status: &ClusterStatus, cause: Cause) -> bool {
    status.findings.iter().any(|finding| finding.cause == cause)
}

pub(super) fn await_finding(cluster: &UpgradeCluster, cause: Cause, texts: &[&str]) -> Result<()> {
    let is_named = |status: &ClusterStatus| has_cause(status, cause) && check_contains(&status.render(), texts).is_ok();
    await_status(cluster, 0, &format!("the finding {cause} with {texts:?}"), is_named)
}

/// A verdict that is incomplete proves nothing.
pub(super) fn await_end_of(cluster: &UpgradeCluster, causes: &[Cause]) -> Result<()> {
    let unwanted = [causes, &[Cause::Api, Cause::Quorum, Cause::Unknown]].concat();
    let have_ended = |status: &ClusterStatus| !unwanted.iter().any(|cause| has_cause(status, *cause));
    await_status(cluster, 0, &format!("the end of {causes:?}"), have_ended)
}

/// Asks the worker, which names the control plane.
fn check_rows(cluster: &mut UpgradeCluster) -> Result<()> {
    await_status(cluster, 1, "the cluster to pass, with two complete rows", |status| {
        let complete =
            status.nodes.iter().filter(|row| row.failing_checks.is_some() && row.agent_answers == Some(true));
        status.findings.is_empty() && complete.count() == 2 && status.nodes[0].etcd.is_some()
    })
}

fn check_pools(cluster: &mut UpgradeCluster) -> Result<()> {
    let (worker, kubectl) = (TestNetwork::machine_address(1), &cluster.kubectl);
    let apply_text = |text: &str| {
        let metadata = json!({"name": "settings", "namespace": "kubeboot-system"});
        let data = json!({"settings.toml": text});
        kubectl.apply(&json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data}).to_string())
    };
    let query = ["get", "configmap", "settings", "-n", "kubeboot-system", "--ignore-not-found", "-o"];
    let before = kubectl.run(&[&query[..], &["jsonpath={.data.settings\\.toml}"]].concat())?;
    apply_text(&format!("addresses.pool = [\"{worker}\"]"))?;
    let refused = await_finding(cluster, Cause::Rollout, &["the address of node-1"]);
    match before.trim() {
        "" => kubectl.run(&["delete", "configmap", "settings", "-n", "kubeboot-system"]).map(drop)?,
        _ => apply_text(&before)?,
    }

    // No Service may get the worker's address. The second entry overlaps kubeboot's pool.
    let spec = json!({"autoAssign": false, "addresses": [format!("{worker}/32"), POOL]});
    let metadata = json!({"name": "mine", "namespace": "metallb-system"});
    let pool = json!({"apiVersion": "metallb.io/v1beta1", "kind": "IPAddressPool", "metadata": metadata, "spec": spec});
    kubectl.apply(&pool.to_string())?;
    let named = await_finding(cluster, Cause::Metallb, &["overlaps", &format!("mine contains {worker}")])
        .and_then(|()| check_contains(&cluster.client.run_ok(&cluster.key, &["addon", "list"])?, &["overlaps"]));
    kubectl.run(&["delete", "ipaddresspool", "mine", "-n", "metallb-system"])?;
    refused.and(named).and(await_end_of(cluster, &[Cause::Rollout, Cause::Metallb, Cause::AddressPool]))
}

/// Its Service does not exist, so the API server connects to nothing.
pub(super) fn create_dead_webhook(cluster: &UpgradeCluster, resource: &str) -> Result<()> {
    let exempt = json!({"key": "kubernetes.io/metadata.name", "operator": "NotIn", "values": ["kube-system"]});
    let rule =
        json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE", "UPDATE"], "resources": [resource]});
    let webhook = json!({
        "name": WEBHOOK,
        "admissionReviewVersions": ["v1"],
        "sideEffects": "None",
        "clientConfig": {"service": {"namespace": "default", "name": "dead"}},
        "namespaceSelector": {"matchExpressions": [exempt]},
        "rules": [rule],
    });
    let (version, kind) = ("admissionregistration.k8s.io/v1", "ValidatingWebhookConfiguration");
    let object = json!({"apiVersion": version, "kind": kind, "metadata": {"name": "dead"}, "webhooks": [webhook]});
    cluster.kubectl.apply(&object.to_string())
}

fn check_dead_webhooks(cluster: &mut UpgradeCluster) -> Result<()> {
    [("pods", "blocks new pods"), ("nodes", "blocks Nodes")].into_iter().try_for_each(|(resource, text)| {
        create_dead_webhook(cluster, resource)?;
        let named = await_finding(cluster, Cause::Webhook, &[WEBHOOK, text, "validatingwebhookconfiguration dead"]);
        cluster.kubectl.run(&["delete", "validatingwebhookconfiguration", "dead"])?;
        named.and(await_end_of(cluster, &[Cause::Webhook]))
    })
}

/// The address has a short lifetime, which its stopped holder does not renew.
fn check_silent_address(cluster: &mut UpgradeCluster) -> Result<()> {
    let signal_holder = |signal: &str| {
        let find = format!("grep -ls -e '--addres[s]={API_ADDRESS}' /proc/[0-9]*/cmdline | cut -d/ -f3");
        run_script(&cluster.kubectl, FOUNDER, &format!("kill -{signal} $({find})"))
    };
    let await_note = |is_expected: bool| {
        await_success("a kubeconfig's note to follow the address", || {
            let file = tempfile::tempdir_in(&cluster.env.folder)?;
            let arguments = ["kubeconfig", "--out", &file.path().join("config").display().to_string()];
            let output = cluster.client.build_command(0, &cluster.key, &arguments).output()?;
            let has_note = String::from_utf8_lossy(&output.stderr).contains("does not answer yet");
            ensure!(output.status.success() && has_note == is_expected, "{output:?}");
            Ok(())
        })
    };
    signal_holder("STOP")?;
    let noted = await_note(true);
    signal_holder("CONT")?;
    noted.and(await_note(false))
}

fn check_dead_webhook(cluster: &mut UpgradeCluster) -> Result<()> {
    create_dead_webhook(cluster, "configmaps")?;
    let named = check_webhook_is_named(cluster);
    cluster.kubectl.run(&["delete", "validatingwebhookconfiguration", "dead"])?;
    named.and(await_end_of(cluster, &[Cause::Records]))
}

/// The machine is switched off before it can join, so the cluster keeps no trace of it.
fn check_webhook_is_named(cluster: &mut UpgradeCluster) -> Result<()> {
    await_finding(cluster, Cause::Records, &[WEBHOOK, "kubectl edit validatingwebhookconfiguration dead"])?;
    cluster.run_on_founder(&["token", "create"], 1, &[WEBHOOK, "kubeboot-system and kube-system"])?;
    let images = cluster.spec.volumes.last().context("the worker has no volume with images")?;
    let spec = build_joining_spec(cluster.env, NodeRole::Worker, "blocked", 2, &cluster.tokens, images)?;
    let mut machine = cluster.env.start_machine(spec)?;
    let shown = machine.console().wait_for_text(WEBHOOK, READY_TIMEOUT);
    machine.cut_power().and(shown)
}

fn await_watch(watch: &RunningCommand, texts: &[&str]) -> Result<()> {
    await_success("the output of status --cluster --watch", || check_contains(&watch.read_output(), texts))
}

/// Leaves the cluster without `node-2`.
fn check_lost_member(cluster: &mut UpgradeCluster) -> Result<()> {
    let texts = ["member node-2: unreachable", "2 of 3 voters", "kubeboot node remove node-2"];
    await_end_of(cluster, &[Cause::EtcdMember])?;
    // The watch asks the machine that is lost, and must go on with another.
    let watch = cluster.spawn(&["status", "--cluster", "--watch"])?;
    let started = await_watch(&watch, &["founder", "node-1", "node-2"]);
    cluster.machine.cut_power()?;
    let watched = started.and_then(|()| await_watch(&watch, &texts));
    drop(watch);
    cluster.query(&["delete", "node", "node-2", "--ignore-not-found"])?;
    await_finding(cluster, Cause::EtcdMember, &[&texts[..], &["no-node"]].concat())?;
    // `UpgradeCluster::run` would switch the machine on again.
    cluster.client.run_ok(&cluster.key, &["node", "remove", "node-2"])?;
    let is_gone = |status: &ClusterStatus| status.nodes.len() == 2 && !has_cause(status, Cause::EtcdMember);
    watched.and(await_status(cluster, 0, "the member to be removed", is_gone))
}
