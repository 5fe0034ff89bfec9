//! Folders without a PersistentVolume.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::exit::Exit;
use model::kubernetes::addons::storage::FOLDER;
use model::volumes::view::{ORPHANED, VolumeList, VolumeRow};

use super::super::storage::claim_volume;
use super::super::{run_script, start_pod};
use super::Trial;
use crate::scenario::{STOP_TIMEOUT, check_contains};
use crate::scenarios::upgrade::cluster::{UpgradeCluster, await_healthy};
use crate::wait::{CONDITION_TIMEOUT, PollOutcome, wait_until};

pub(super) const CASES: &[Trial] =
    &[("a volume that a restore has orphaned is reported, adopted with its data, and deleted", check_orphaned_folder)];

const WORKER: &str = "node-1";
/// The name of the claim and of its pod.
const NAME: &str = "orphan";

fn check_orphaned_folder(cluster: &mut UpgradeCluster) -> Result<()> {
    let printed = cluster.run_on_founder(&["etcd", "snapshot"], 0, &[])?;
    let mut words = printed.split(|it: char| !it.is_ascii_alphanumeric() && it != '-');
    let snapshot = words.find(|word| word.starts_with("manual-")).with_context(|| printed.clone())?;
    let pod = claim_volume(&cluster.kubectl, NAME, WORKER, "16Mi")?;
    start_pod(&cluster.kubectl, &pod)?;
    cluster.kubectl.exec(NAME, &["sh", "-c", "echo precious >/data/file"])?;
    let volume = cluster.kubectl.run(&["get", "pvc", NAME, "-o", "jsonpath={.spec.volumeName}"])?;
    let delete = ["volume", "delete", volume.as_str(), "--yes"];
    cluster.run_on_founder(&delete, Exit::Rejected.code().into(), &["in the state Bound"])?;

    cluster.run_on_founder(&["etcd", "restore", snapshot, "--discard-newer-data"], 0, &[])?;
    cluster.others[0].wait_until_stopped(STOP_TIMEOUT)?;
    cluster.others[0] = cluster.env.start_machine(cluster.other_specs[0].clone())?;
    await_healthy(&*cluster.others[0])?;
    let (claim, row) = (format!("default/{NAME}"), await_orphan(cluster, &volume)?);
    ensure!(row.node == WORKER && row.claim.as_ref() == Some(&claim) && row.size == "16 MiB", "{row:?}");
    cluster.run_on_founder(&delete[..3], Exit::BadInput.code().into(), &[&claim, "add --yes"])?;
    cluster.run_on_founder(&["volume", "adopt", &volume, "--claim", &claim], 0, &["Retain"])?;
    start_pod(&cluster.kubectl, &pod)?;
    check_contains(&cluster.kubectl.exec(NAME, &["cat", "/data/file"])?, &["precious"])?;

    cluster.kubectl.run(&["delete", "pod,pvc", NAME])?;
    cluster.kubectl.run(&["delete", "pv", &volume])?;
    await_orphan(cluster, &volume)?;
    cluster.run_on_founder(&delete, 0, &["Deleted", &claim])?;
    run_script(&cluster.kubectl, WORKER, &format!("test ! -e {FOLDER}/{volume}")).map(drop)
}

pub(super) fn await_orphan(cluster: &UpgradeCluster, volume: &str) -> Result<VolumeRow> {
    let find_row = || -> Result<VolumeRow> {
        let text = cluster.client.run_ok(&cluster.key, &["volume", "list", "--output=json"])?;
        let list: VolumeList = serde_json::from_str(&text)?;
        list.volumes.into_iter().find(|row| row.name == volume && row.state == ORPHANED).context(text)
    };
    wait_until("the orphaned folder", CONDITION_TIMEOUT * 2, Duration::from_secs(5), || {
        PollOutcome::from_result(find_row())
    })
}
