//! Typical use of a cluster: pods with an image from a volume, DNS, Services, logs, exec and port forwarding.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::kubectl::Kubectl;
use crate::oci::BUSYBOX_IMAGE;
use crate::scenario::ReadyMachine;
use crate::wait::{CONDITION_TIMEOUT, PollOutcome, await_condition};

/// Starts pods and uses them.
///
/// # Errors
/// Something does not work, which the message names.
pub fn check_workload(founder: &ReadyMachine) -> Result<()> {
    let kubectl = &founder.kubectl;
    start_test_pods(kubectl, &build_test_manifests())?;
    let look_up = ["nslookup", "kubernetes.default.svc.cluster.local"];
    let addresses = await_condition("CoreDNS to resolve kubernetes.default.svc", || {
        PollOutcome::from_result(kubectl.exec("client", &look_up))
    })?;
    ensure!(addresses.contains("10.96.0.1"), "nslookup answered: {addresses}");
    let fetch = ["wget", "-q", "-T", "20", "-O", "-", "http://web/"];
    // kube-proxy learns of an endpoint a moment after it is ready. Until then it refuses connections.
    let page = await_condition("the Service web to reach its pod", || {
        PollOutcome::from_result(kubectl.exec("client", &fetch))
    })?;
    ensure!(page.contains("a page from the pod"), "the Service answered: {page}");
    let short = kubectl.exec("client", &["wget", "-q", "-T", "20", "-O", "-", "http://web.default.svc/"])?;
    ensure!(short == page, "the Service answered by its longer name: {short}");
    let logs = kubectl.run(&["logs", "client"])?;
    ensure!(logs.contains("the client started"), "kubectl logs gave: {logs}");
    let forwarded = kubectl.forward_port("web", 80)?.fetch_page(CONDITION_TIMEOUT)?;
    ensure!(forwarded == page, "the forwarded port answered: {forwarded}");
    Ok(())
}

/// Applies manifests with pods in the default namespace, and waits until they run.
///
/// # Errors
/// A pod does not start.
pub fn start_test_pods(kubectl: &Kubectl, manifests: &str) -> Result<()> {
    // The API server rejects pods until their namespace has a service account.
    let account = ["get", "serviceaccount", "default"];
    kubectl.wait_for_output("the default service account", CONDITION_TIMEOUT, &account, |_| true)?;
    kubectl.apply(manifests)?;
    kubectl.wait_for_pods("default", CONDITION_TIMEOUT)
}

/// Returns the address of the only node.
///
/// # Errors
/// kubectl failed.
pub fn get_node_address(kubectl: &Kubectl) -> Result<String> {
    let query = "jsonpath={.items[0].status.addresses[?(@.type=='InternalIP')].address}";
    kubectl.run(&["get", "nodes", "-o", query])
}

fn build_test_manifests() -> String {
    let pod = |name: &str, command: &[&str]| {
        json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": { "name": name, "labels": { "app": name } },
            // As process 1 of its own PID namespace, a busybox program would ignore the signal to terminate.
            "spec": { "shareProcessNamespace": true, "terminationGracePeriodSeconds": 1, "containers": [
                { "name": "main", "image": BUSYBOX_IMAGE, "imagePullPolicy": "Never", "command": command },
            ] },
        })
    };
    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": { "name": "web" },
        "spec": { "selector": { "app": "web" }, "ports": [{ "port": 80 }] },
    });
    let serve = ["httpd", "-f", "-p", "80", "-h", "/www"];
    let wait = ["sh", "-c", "echo the client started; exec sleep 86400"];
    json!({ "apiVersion": "v1", "kind": "List", "items": [service, pod("web", &serve), pod("client", &wait)] })
        .to_string()
}

/// Namespace for privileged pods, which have full access to their node. Its label admits them; other namespaces
/// reject them.
pub const PRIVILEGED_NAMESPACE: &str = "privileged";

/// Returns the pod through which commands run on the node with this name, or on the only one, as `namespace/pod`.
pub fn derive_node_pod_name(node: Option<&str>) -> String {
    node.map_or_else(|| format!("{PRIVILEGED_NAMESPACE}/node"), |node| format!("{PRIVILEGED_NAMESPACE}/node-{node}"))
}

/// Creates the namespace for privileged pods, and starts this pod there.
///
/// # Errors
/// The pod is rejected, or does not start.
pub fn start_privileged_pod(kubectl: &Kubectl, pod: &Value) -> Result<()> {
    let namespace = json!({
        "apiVersion": "v1", "kind": "Namespace",
        "metadata": { "name": PRIVILEGED_NAMESPACE, "labels": { "pod-security.kubernetes.io/enforce": "privileged" } },
    });
    kubectl.apply(&namespace.to_string())?;
    let account = ["get", "serviceaccount", "default", "-n", PRIVILEGED_NAMESPACE];
    kubectl.wait_for_output("the namespace's service account", CONDITION_TIMEOUT, &account, |_| true)?;
    // A node's graceful shutdown ends its pods for good.
    kubectl.run(&["delete", "pods", "-n", PRIVILEGED_NAMESPACE, "--field-selector=status.phase=Failed"])?;
    kubectl.apply(&pod.to_string())?;
    kubectl.wait_for_pods(PRIVILEGED_NAMESPACE, CONDITION_TIMEOUT)
}

/// Runs a command on the only node, as root in the node's own root directory, through a privileged pod.
///
/// # Errors
/// The pod does not start, or the command fails.
pub fn run_on_only_node(kubectl: &Kubectl, command: &[&str]) -> Result<String> {
    run_on_node(kubectl, None, command)
}

/// Runs a command in the same way on the node with this name, or on the only one.
///
/// # Errors
/// As for [`run_on_only_node`].
pub fn run_on_node(kubectl: &Kubectl, node: Option<&str>, command: &[&str]) -> Result<String> {
    let name = derive_node_pod_name(node);
    let mut pod = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": { "name": name.rsplit('/').next(), "namespace": PRIVILEGED_NAMESPACE },
        "spec": {
            "hostPID": true, "hostNetwork": true, "terminationGracePeriodSeconds": 1,
            "tolerations": [{ "operator": "Exists" }],
            "volumes": [{ "name": "root", "hostPath": { "path": "/" } }],
            "containers": [{
                "name": "main", "image": BUSYBOX_IMAGE, "imagePullPolicy": "Never", "command": ["sleep", "86400"],
                "securityContext": { "privileged": true },
                "volumeMounts": [{ "name": "root", "mountPath": "/host", "mountPropagation": "HostToContainer" }],
            }],
        },
    });
    if let Some(node) = node {
        pod["spec"]["nodeSelector"] = json!({ "kubernetes.io/hostname": node });
    }
    if !kubectl.is_pod_ready(&name) {
        start_privileged_pod(kubectl, &pod)?;
    }
    // Process 1 has the node's namespaces. `env` is needed because busybox's nsenter prefers its own applets to the
    // node's programs of the same name, and `PATH` because the pod has another one than the node.
    let enter = ["nsenter", "-t", "1", "-m", "-u", "-i", "-n", "--", "/usr/bin/env", "PATH=/usr/sbin:/usr/bin"];
    kubectl.exec(&name, &[&enter, command].concat())
}

/// Runs the node's own kubeboot on the node with this name, or on the only one.
///
/// # Errors
/// As for [`run_on_only_node`].
pub fn run_kubeboot(kubectl: &Kubectl, node: Option<&str>, arguments: &[&str]) -> Result<String> {
    run_on_node(kubectl, node, &[&["/run/kubeboot/slot/bin/kubeboot"], arguments].concat())
}
