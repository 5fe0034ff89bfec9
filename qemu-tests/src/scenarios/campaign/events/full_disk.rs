//! A machine's `/var` has no free block for a while, or a pod keeps it nearly full.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;

use super::fault::{RETRY_INTERVAL, build_fault, play_fault, reserve_name};
use super::{Cluster, Event, Step};
use crate::oci::BUSYBOX_IMAGE;
use crate::scenarios::campaign::node::{Node, Power};
use crate::scenarios::upgrade::surroundings::{FILL_DISK, FREE_DISK};
use crate::wait::{PollOutcome, wait_until};

pub(super) const EVENT: Event = Event { name: "full-disk", variants: &["no-block", "pod-stays"], run };

/// Leaves 1,100 MiB: too little for the check `disk`, and so much that the kubelet evicts no pod.
const FILL_VOLUME: &str = "test -e /data/fill || \
    fallocate -l $(($(stat -f -c '%a * %S' /data) - 1100 * 1048576)) /data/fill; exec sleep 86400";
const POD_TIMEOUT: Duration = Duration::from_secs(120);

fn run(cluster: &Cluster, step: &Step) -> Result<()> {
    let node = cluster.choose_node(step, |_| true)?;
    if step.variant == "pod-stays" { fill_by_pod(cluster, step, &node) } else { fill_by_file(cluster, step, node) }
}

fn fill_by_file(cluster: &Cluster, step: &Step, node: Arc<Node>) -> Result<()> {
    // The filling ignores errors, so a read-only disk would count as filled.
    node.run_script("mountpoint -q /var; touch /var")?;
    let begun = node.run_script(&format!("mountpoint -q /var; {FILL_DISK}")).map(drop);
    // Without the flush, a power cut would bring the files back.
    let removal = format!("mountpoint -q /var; {FREE_DISK}; sync -f /var");
    let fault = build_fault(format!("/var of {} is full", node.name), None, move |_| match node.power() {
        Power::On | Power::Off => node.run_script(&removal).map(drop),
        Power::Lost => Ok(()),
    });
    play_fault(cluster, step, fault, begun)
}

fn fill_by_pod(cluster: &Cluster, step: &Step, node: &Node) -> Result<()> {
    let name = reserve_name();
    let container = json!({
        "name": "main", "image": BUSYBOX_IMAGE, "command": ["sh", "-c", FILL_VOLUME],
        "volumeMounts": [{"name": "data", "mountPath": "/data"}],
    });
    let spec = json!({
        "nodeName": node.name, "terminationGracePeriodSeconds": 1, "containers": [container],
        "volumes": [{"name": "data", "emptyDir": {}}],
    });
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec});
    let check_pod = || -> Result<()> {
        ensure!(cluster.kubectl.is_pod_ready(&name), "it does not run");
        Ok(())
    };
    let begun = cluster.kubectl.apply(&pod.to_string()).and_then(|()| {
        wait_until("the pod that fills the disk", POD_TIMEOUT, RETRY_INTERVAL, || PollOutcome::from_result(check_pod()))
    });
    let description = format!("the pod {name} nearly fills /var of {}", node.name);
    let fault = build_fault(description, Some("or delete pods"), move |cluster| {
        cluster.kubectl.run(&["delete", "pod", &name, "--ignore-not-found", "--wait=false"]).map(drop)
    });
    play_fault(cluster, step, fault, begun)
}
