//! Measures what a user waits for: the time from power-on until a new pod resolves a name, as a multiple of kubeadm's.
//!
//! Both start from the same disk, which has the images. The host creates the pod as soon as the API server accepts it.
//! The pod reads the machine's uptime at the first answer, so the kubelet's delay in reporting does not count.

use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::json;

use super::{baseline, compare_in_pairs, kubeadm};
use crate::kubectl::Kubectl;
use crate::lab::Lab;
use crate::machine::{Backend, Machine};
use crate::oci::BUSYBOX_IMAGE;
use crate::scenario::{ONE_MACHINE, READY_TIMEOUT, TestEnvironment, stop_machine};
use crate::wait::{PollOutcome, wait_until};

const PODS_PATH: &str = "/api/v1/namespaces/default/pods";
const SCRIPT: &str = "until nslookup -type=a -timeout=1 -retry=1 kubernetes.default.svc.cluster.local.; \
    do sleep 0.25; done; cut -d ' ' -f 1 /proc/uptime >/dev/termination-log";

/// Measures first boots of kubeboot and of kubeadm alternately. Prints each pair and the ratio of the medians.
///
/// # Errors
/// No pod resolves a name.
pub fn compare_with_kubeadm(lab: &Lab, backend: &dyn Backend, seed: u64) -> Result<()> {
    let mut env = TestEnvironment::new(lab, backend, ONE_MACHINE, lab.folder.join("benchmark"), seed)?;
    let baseline = baseline::prepare_baseline(&mut env)?;
    let kubeadm = kubeadm::prepare_kubeadm(&mut env, &baseline)?;
    println!("power-on until a pod resolves a name, with kubeboot and kubeadm, in seconds on {}", backend.name());
    let measure_kubeboot = |env: &mut TestEnvironment| {
        let spec = env.build_init_spec(&kubeadm.copy_disk(env, "kubeboot")?);
        let mut machine = env.start_machine(spec)?;
        let kubectl = env.await_admin_kubectl(&*machine)?;
        measure_first_name(&mut *machine, &kubectl).context("kubeboot")
    };
    compare_in_pairs(&mut env, measure_kubeboot, |env| {
        let (mut machine, kubectl) = kubeadm.start_machine(env)?;
        measure_first_name(&mut *machine, &kubectl).context("kubeadm")
    })
}

/// Returns the machine's uptime in seconds when a pod has first resolved a name, and stops the machine.
fn measure_first_name(machine: &mut dyn Machine, kubectl: &Kubectl) -> Result<f64> {
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "lookup"}, "spec": {
        "restartPolicy": "Never",
        "containers": [{"name": "lookup", "image": BUSYBOX_IMAGE, "command": ["sh", "-c", SCRIPT]}],
    }});
    // The proxy keeps its connection, so that the machine's processor is spared a handshake for each attempt.
    let proxy = kubectl.start_proxy()?;
    wait_until("the API server to accept a pod", READY_TIMEOUT, Duration::from_millis(500), || {
        match proxy.create_object(PODS_PATH, &pod, Duration::from_secs(40)) {
            Err(_) if !machine.is_running().unwrap_or(false) => PollOutcome::Impossible(machine.console().text()),
            result => PollOutcome::from_result(result),
        }
    })?;
    let uptime = wait_until("the pod to resolve a name", READY_TIMEOUT, Duration::from_secs(3), || {
        let read_uptime = || {
            let pod: serde_json::Value =
                serde_json::from_str(&kubectl.run(&["get", "--raw", &format!("{PODS_PATH}/lookup")])?)?;
            let message = pod["status"]["containerStatuses"][0]["state"]["terminated"]["message"].as_str();
            message.and_then(|it| it.trim().parse().ok()).with_context(|| pod["status"].to_string())
        };
        PollOutcome::from_result(read_uptime())
    })?;
    stop_machine(machine)?;
    Ok(uptime)
}
