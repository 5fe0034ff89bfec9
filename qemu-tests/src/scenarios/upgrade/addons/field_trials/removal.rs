//! The removal and the reset of a node that has a volume.

use anyhow::{Result, ensure};

use super::Trial;
use crate::scenario::check_contains;
use crate::scenarios::join::await_node_ready;
use crate::scenarios::upgrade::addons::start_pod;
use crate::scenarios::upgrade::addons::storage::claim_volume;
use crate::scenarios::upgrade::cluster::UpgradeCluster;
use crate::wait::CONDITION_TIMEOUT;

pub(super) const CASES: &[Trial] =
    &[("a removed worker returns with its name, its volume and its quota", check_return_with_volume)];

/// The name of the claim, and of its pod.
const CLAIM: &str = "only-copy";

fn check_return_with_volume(cluster: &mut UpgradeCluster) -> Result<()> {
    let name = cluster.spec.name.clone();
    let pod = claim_volume(&cluster.kubectl, CLAIM, &name, "16Mi")?;
    start_pod(&cluster.kubectl, &pod)?;
    cluster.kubectl.exec(CLAIM, &["sh", "-c", "echo rows > /data/table && sync"])?;

    let expected = ["default/only-copy", "16Mi", "its pods are evicted", "reset --keep-volumes"];
    let output = cluster.run_on_founder(&["node", "remove", &name], 0, &expected)?;
    ensure!(!output.contains("have moved") && !output.contains("reset --reboot"), "node remove answered: {output}");
    // The machine has no API server now.
    cluster.run(&["reset"], 2, &["DELETED", "default/only-copy", "16 MiB", "expected a terminal"])?;

    cluster.reset_removed_worker(&["--keep-volumes"])?;
    // Only what the reset has kept can give the machine its name.
    cluster.spec.kernel_parameters.retain(|parameter| !parameter.starts_with("kubeboot.name="));
    cluster.restart_if_stopped()?;
    await_node_ready(&cluster.kubectl, &name, &*cluster.machine)?;

    let kubectl = &cluster.kubectl;
    // A drain ends when a pod has stopped. Its object can outlast that, and would swallow the new pod.
    let query = ["get", "pod", CLAIM, "--ignore-not-found", "--output=name"];
    kubectl.wait_for_output("the evicted pod to be deleted", CONDITION_TIMEOUT, &query, str::is_empty)?;
    start_pod(kubectl, &pod)?;
    check_contains(&kubectl.exec(CLAIM, &["cat", "/data/table"])?, &["rows"])?;
    let write = kubectl.exec(CLAIM, &["dd", "if=/dev/zero", "of=/data/file", "bs=1M", "count=24", "conv=fsync"]);
    check_contains(&format!("{write:?}").to_lowercase(), &["quota exceeded"])?;
    kubectl.run(&["delete", "pod,pvc", CLAIM]).map(drop)
}
