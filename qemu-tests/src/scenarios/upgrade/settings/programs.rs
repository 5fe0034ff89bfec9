//! Settings of the Kubernetes programs and etcd, each checked by what the program itself reports or does.

use anyhow::{Result, ensure};
use image_builder::command::capture_output;

use crate::kubectl::{Kubectl, command_in_namespace};
use crate::machine::network::TestNetwork;
use crate::scenario::check_contains;
use crate::scenarios::join::FOUNDER;
use crate::scenarios::upgrade::cluster::UpgradeCluster;
use crate::scenarios::upgrade::day_two::WORKER;
use crate::scenarios::upgrade::settings::{query_node, run_case};
use crate::wait::{PollOutcome, await_condition};

/// The keys that [`check_programs`] looks for. The test's own pods need the exemption.
pub(super) const KEYS: &str = r#"
metrics.listen = "network"
cloud-provider = "external"
feature-gates.ComponentStatusz = false
api.extra-args.max-requests-inflight = "321"
controller-manager.extra-args.concurrent-deployment-syncs = "7"
scheduler.extra-args.kube-api-burst = "123"
etcd.extra-args.metrics = "extensive"
proxy.config.nftables.syncPeriod = "41s"
api.extra-sans = ["api.example.org"]
api.audit-policy.apiVersion = "audit.k8s.io/v1"
api.audit-policy.kind = "Policy"
api.audit-policy.rules = [{level = "Request", namespaces = ["kube-public"]}, {level = "None"}]
api.pod-security.defaults.enforce = "restricted"
api.pod-security.exemptions.namespaces = ["default"]
"#;

const API_SERVER_PORT: u16 = 6443;
const CONTROLLER_MANAGER_PORT: u16 = 10257;
const SCHEDULER_PORT: u16 = 10259;
const PROXY_PORT: u16 = 10249;
const ETCD_PORT: u16 = 2381;

pub(super) fn check_programs(cluster: &UpgradeCluster) -> Vec<Result<()>> {
    let extra_name = ["get", "--raw=/version", "--tls-server-name=api.example.org"];
    vec![
        run_case("metrics need authentication", || check_metrics_need_authentication(cluster)),
        run_case("a feature gate", || check_feature_gate(cluster)),
        run_case("extra flags", || check_flags(cluster)),
        run_case("an audit policy", || check_audit_policy(cluster)),
        run_case("Pod Security defaults", || check_pod_security(cluster)),
        run_case("an extra name of the API", || cluster.query(&extra_name).map(drop)),
    ]
}

/// Fetches a page from the founder's address as the admin. Only the API server's certificate is from the cluster's CA.
fn fetch_as_admin(cluster: &UpgradeCluster, port: u16, path: &str) -> Result<String> {
    let server_url = Some(format!("https://{}:{port}", TestNetwork::machine_address(0)));
    let kubectl = Kubectl { server_url, ..cluster.kubectl.clone() };
    await_condition(&format!("{path} on port {port}"), || {
        PollOutcome::from_result(kubectl.run(&["get", "--raw", path, "--insecure-skip-tls-verify"]))
    })
}

/// Fetches a page from the address of the machine with this index, without credentials.
fn fetch(cluster: &UpgradeCluster, scheme: &str, index: u8, port: u16, path: &str) -> Result<String> {
    let url = format!("{scheme}://{}:{port}{path}", TestNetwork::machine_address(index));
    await_condition(&url, || {
        let mut curl = command_in_namespace(Some(cluster.env.network.namespace()), "curl");
        curl.args(["-sS", "--noproxy", "*", "-k", "-m", "20", &url]);
        PollOutcome::from_result(capture_output(&mut curl, "fetch a page"))
    })
}

fn check_metrics_need_authentication(cluster: &UpgradeCluster) -> Result<()> {
    for port in [CONTROLLER_MANAGER_PORT, SCHEDULER_PORT] {
        let answer = fetch(cluster, "https", 0, port, "/metrics")?;
        ensure!(answer.contains("Forbidden") || answer.contains("Unauthorized"), "port {port} answers: {answer:.300}");
    }
    Ok(())
}

fn check_feature_gate(cluster: &UpgradeCluster) -> Result<()> {
    for (program, metrics) in [
        ("kube-apiserver", fetch_as_admin(cluster, API_SERVER_PORT, "/metrics")?),
        ("kube-controller-manager", fetch_as_admin(cluster, CONTROLLER_MANAGER_PORT, "/metrics")?),
        ("kube-scheduler", fetch_as_admin(cluster, SCHEDULER_PORT, "/metrics")?),
        ("kubelet", cluster.query(&["get", "--raw", &format!("/api/v1/nodes/{WORKER}/proxy/metrics")])?),
        ("kube-proxy", fetch(cluster, "http", 1, PROXY_PORT, "/metrics")?),
    ] {
        let gate =
            metrics.lines().find(|line| line.starts_with("kubernetes_feature_enabled{name=\"ComponentStatusz\""));
        ensure!(gate.is_some_and(|line| line.ends_with(" 0")), "expected the gate off in {program}, found {gate:?}");
    }
    Ok(())
}

fn check_flags(cluster: &UpgradeCluster) -> Result<()> {
    for (port, flag, expected) in [
        (API_SERVER_PORT, "max-requests-inflight", "321"),
        (CONTROLLER_MANAGER_PORT, "concurrent-deployment-syncs", "7"),
        (CONTROLLER_MANAGER_PORT, "cloud-provider", "external"),
        (SCHEDULER_PORT, "kube-api-burst", "123"),
    ] {
        // The page chooses its separator at random.
        let page = fetch_as_admin(cluster, port, "/flagz")?;
        let found = page.lines().find_map(|line| Some(line.strip_prefix(flag)?.strip_prefix([':', '=', ' '])?.trim()));
        ensure!(found == Some(expected), "expected --{flag}={expected} on port {port}, found {found:?}");
    }
    // Only extensive metrics have this histogram.
    check_contains(&fetch(cluster, "http", 0, ETCD_PORT, "/metrics")?, &["grpc_server_handling_seconds"])?;
    check_contains(&fetch(cluster, "http", 1, PROXY_PORT, "/configz")?, &["\"41s\""])
}

/// The default policy logs no request's body.
fn check_audit_policy(cluster: &UpgradeCluster) -> Result<()> {
    let create = ["create", "configmap", "audited", "--namespace=kube-public", "--from-literal=word=in-the-body"];
    cluster.kubectl.run(&create)?;
    query_node(cluster, FOUNDER, "grep -q in-the-body /var/log/kubernetes/audit.log").map(drop)
}

/// The pod meets the standard `baseline`, which is kubeboot's default.
fn check_pod_security(cluster: &UpgradeCluster) -> Result<()> {
    let create = |namespace| cluster.kubectl.run(&["run", "plain", "--image=none", "--dry-run=server", namespace]);
    check_contains(&format!("{:?}", create("--namespace=kube-public")), &["Forbidden", "restricted"])?;
    ["--namespace=default", "--namespace=kube-system"].into_iter().try_for_each(|exempt| create(exempt).map(drop))
}
