//! Settings that a machine leaves on its own: after the boot that they waited for, and at an admin's word.

use anyhow::Result;
use model::token::NodeRole;

use crate::scenario::{TestEnvironment, check_contains};
use crate::scenarios::upgrade::cluster::UpgradeCluster;
use crate::scenarios::upgrade::day_two::{WORKER, await_output};
use crate::scenarios::upgrade::join_failures;
use crate::scenarios::upgrade::settings::{
    COMMITTED, REVISION_TIMEOUT, await_max_pods, await_node, await_step, render_part, roll_out, run_case,
};

pub(crate) fn check_returns(env: &mut TestEnvironment) -> Result<()> {
    let cluster = &mut UpgradeCluster::start_with(env, &[NodeRole::Worker], |spec| {
        if spec.name == WORKER {
            spec.kernel_parameters.push("kubeboot.cloud-provider=external".to_owned());
        }
    })?;
    let taints = await_node(cluster, WORKER, "{.spec.taints}", |_| true)?;
    join_failures(vec![
        run_case("a node waits for its cloud provider", || check_contains(&taints, &["kubernetes.io/uninitialized"])),
        run_case("a reboot is the trial of a value that waits for it", || check_reboots(cluster)),
        run_case("a local rollback stops the rollout", || check_local_rollback(cluster)),
    ])
}

/// The kubelet refuses the second policy, so the machine reboots again, with the first.
fn check_reboots(cluster: &mut UpgradeCluster) -> Result<()> {
    let query = ["get", "--raw", &format!("/api/v1/nodes/{WORKER}/proxy/configz")];
    for (policy, reboots, status) in [("static", 1, "is rolled out"), ("statc", 2, "kubelet keeps failing")] {
        roll_out(cluster, &render_part(&[WORKER], &format!("kubelet.config.cpuManagerPolicy = '{policy}'")))?;
        await_output(cluster, 0, &["settings", "status"], "waits for a reboot")?;
        cluster.client.run_ok(&cluster.key, &["node", "reboot", WORKER])?;
        for _ in 0..reboots {
            cluster.machine.wait_until_stopped(REVISION_TIMEOUT)?;
            cluster.restart_if_stopped()?;
        }
        cluster.measure_boot()?;
        if reboots == 1 {
            await_step(&*cluster.machine, COMMITTED, 1)?;
        }
        await_output(cluster, 0, &["settings", "status"], status)?;
        check_contains(&cluster.query(&query)?, &[r#""cpuManagerPolicy":"static""#])?;
    }
    Ok(())
}

fn check_local_rollback(cluster: &mut UpgradeCluster) -> Result<()> {
    roll_out(cluster, &render_part(&[WORKER], "kubelet.config = {cpuManagerPolicy = 'static', maxPods = 120}"))?;
    await_max_pods(cluster, WORKER, 120)?;
    cluster.run(&["settings", "rollback", "--local"], 0, &[])?;
    await_output(cluster, 0, &["settings", "status"], "an admin has taken the revision back")?;
    await_max_pods(cluster, WORKER, 110)
}
