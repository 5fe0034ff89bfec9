//! What a node's `status` says about a blocked pod network and a read-only `/var`.

use anyhow::{Result, ensure};

use super::Trial;
use crate::scenarios::join::FOUNDER;
use crate::scenarios::upgrade::cluster::UpgradeCluster;
use crate::scenarios::upgrade::day_two::{WORKER, await_output};
use crate::wait::CONDITION_TIMEOUT;

pub(super) const CASES: &[Trial] = &[
    ("a blocked pod network is named with node and port at every call", check_blocked_network),
    ("a node with a read-only /var says so, takes no pods, and reboots", check_read_only_var),
];

const BLOCK_TUNNEL: &str = "nft add table inet trial; \
    nft add chain inet trial input '{ type filter hook input priority 0; }'; \
    nft add rule inet trial input udp dport 8472 drop";
/// Lets ext4 find an error, as a failing disk would. It waits, because containerd needs `/var` to end this command.
const BREAK_VAR: &str = "systemd-run --on-active=3 --timer-property=AccuracySec=1ms \
    sh -c 'echo trial | tee /sys/fs/ext4/*/trigger_fs_error'";

fn check_blocked_network(cluster: &mut UpgradeCluster) -> Result<()> {
    let worker = cluster.spec.network_index;
    for index in [0, worker] {
        await_output(cluster, index, &["status"], "packets for pods reach 1 other node")?;
    }
    cluster.run_script(BLOCK_TUNNEL)?;
    let named = check_blocked_statuses(cluster);
    cluster.run_script("nft delete table inet trial")?;
    named?;
    await_output(cluster, worker, &["status"], "ok   pod-traffic")
}

fn check_blocked_statuses(cluster: &mut UpgradeCluster) -> Result<()> {
    let describe = |node: &str| format!("FAIL pod-traffic  packets for pods do not reach {node} (");
    for _ in 0..10 {
        let status = cluster.run(&["status"], 1, &[&describe(FOUNDER), "UDP 8472"])?;
        let blames_dns = |line: &str| line.contains("FAIL dns") && !line.contains("because the check pod-traffic");
        ensure!(!status.lines().any(blames_dns), "the DNS is blamed for the network:\n{status}");
    }
    cluster.run_on_founder(&["status"], 1, &[&describe(WORKER), "UDP 8472"]).map(drop)
}

fn check_read_only_var(cluster: &mut UpgradeCluster) -> Result<()> {
    cluster.start_pod("to-drain", "exec sleep 86400")?;
    cluster.run_script(BREAK_VAR)?;
    let named = cluster.await_cordon(true).and_then(|()| {
        cluster.run(&["status"], 1, &["FAIL var", "/var is read-only", &format!("kubeboot node reboot {WORKER}")])
    });
    cluster.run_on_founder(&["node", "reboot", WORKER], 0, &["reboots"])?;
    cluster.await_reboot()?;
    named?;
    cluster.await_cordon(false)?;
    // The kubelet can remove the evicted pods only now.
    let query = ["get", "pods", "--all-namespaces", "--output=jsonpath={.items[*].metadata.deletionTimestamp}"];
    cluster.kubectl.wait_for_output("evicted pods to go", CONDITION_TIMEOUT, &query, |text| text.trim().is_empty())?;
    ensure!(cluster.query(&["get", "pod", "to-drain", "--ignore-not-found"])?.trim().is_empty(), "no pod was evicted");
    await_output(cluster, cluster.spec.network_index, &["status"], "ok   var")
}
