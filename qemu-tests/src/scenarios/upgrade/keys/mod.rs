//! Replacements of the cluster's keys: their undo, machines that are off or lose power, and snapshots from before.

mod enrolment;
pub(super) mod old_disk;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::token::NodeRole;
use coordination::rollout::replacement::view::KeysView;
use model::key_ring::KeyStage;

use crate::machine::network::TestNetwork;
use crate::scenario::{READY_TIMEOUT, STOP_TIMEOUT, TestEnvironment, check_contains};
use crate::scenarios::upgrade::backup::{attach_backup, create_backup, create_secret};
use crate::scenarios::upgrade::cluster::{QUICK_TRIAL, REFUSED, UpgradeCluster, await_healthy};
use crate::wait::{CONDITION_TIMEOUT, POLL_INTERVAL, PollOutcome, await_condition, wait_until};

const POWER_CUTS: usize = 10;
/// About as long as a control plane's step takes.
const LATEST_CUT_MILLISECONDS: u64 = 80_000;

impl UpgradeCluster<'_, '_> {
    /// Repeats a command until the founder takes it. A machine without power stays off meanwhile.
    pub(super) fn insist(&self, arguments: &[&str]) -> Result<String> {
        await_condition(&format!("kubeboot {}", arguments.join(" ")), || {
            PollOutcome::from_result(self.client.run_ok(&self.key, arguments))
        })
    }

    pub(super) fn begin_replacement(&self, selection: &[&str]) -> Result<String> {
        self.insist(&[&["keys", "replace"], selection, &QUICK_TRIAL[..]].concat())
    }

    pub(super) fn await_keys(&self, condition: &str, accept: impl Fn(&KeysView) -> bool) -> Result<KeysView> {
        wait_until(condition, 3 * READY_TIMEOUT, 3 * POLL_INTERVAL, || {
            let text = self.client.run_ok(&self.key, &["keys", "status", "--output=json"]);
            match text.and_then(|text| Ok(serde_json::from_str::<KeysView>(&text)?)) {
                Ok(view) if view.rollout.failure.is_some() => PollOutcome::Impossible(view.render()),
                Ok(view) if accept(&view) => PollOutcome::Met(view),
                Ok(view) => PollOutcome::Pending(view.render()),
                Err(error) => PollOutcome::Pending(format!("{error:#}")),
            }
        })
    }

    pub(super) fn await_end_of_replacement(&self) -> Result<KeysView> {
        self.await_keys("the end of the replacement", |view| view.stage.is_none() && !view.rollout.is_running)
    }

    /// Does what an admin does before the last step: reads the console, confirms, and fetches a kubeconfig.
    pub(super) fn adopt_new_keys(&mut self) -> Result<()> {
        self.await_keys("every node to use the new keys", |view| view.awaits_finish)?;
        self.confirm_fingerprint()
    }

    fn confirm_fingerprint(&mut self) -> Result<()> {
        let founder = self.others.first().unwrap_or(&self.machine);
        let fingerprint = founder.console().wait_for("a fingerprint", CONDITION_TIMEOUT, |text| {
            // After a boot, the banner has it.
            let line =
                text.rsplit_once("fingerprint: kubeboot keys confirm ").or_else(|| text.rsplit_once("  fingerprint "));
            Some(line?.1.get(..32)?.to_owned())
        })?;
        self.insist(&["keys", "confirm", &fingerprint])?;
        self.client.fingerprint = fingerprint;
        self.renew_kubeconfig()
    }

    fn renew_kubeconfig(&self) -> Result<()> {
        let fresh = self.env.folder.join("kubeconfig-new");
        self.insist(&["kubeconfig", "--out", &fresh.to_string_lossy()])?;
        Ok(std::fs::rename(fresh, &self.kubectl.kubeconfig)?)
    }

    /// Checks that the founder finds no fault, that Secrets open, and that the API reaches a new pod on the last machine.
    pub(super) fn check_cluster_works(&self) -> Result<()> {
        wait_until("a healthy cluster", READY_TIMEOUT, 5 * POLL_INTERVAL, || {
            PollOutcome::from_result(self.client.run_ok(&self.key, &["status", "--cluster"]))
        })?;
        check_contains(&self.query(&["get", "secret", "kept", "-o", "jsonpath={.data.word}"])?, &["YWJj"])?;
        self.start_pod("probe", "echo started; exec sleep 86400")?;
        self.kubectl.wait_for_output("a log", CONDITION_TIMEOUT, &["logs", "probe"], |log| log.contains("started"))?;
        self.query(&["delete", "pod", "probe"]).map(drop)
    }
}

fn check_all_keys_differ(before: &KeysView, after: &KeysView) -> Result<()> {
    let is_replaced = before.keys.iter().zip(&after.keys).all(|(old, new)| old.id != new.id);
    ensure!(is_replaced && after.keys.len() == 7, "before:\n{}\nafter:\n{}", before.render(), after.render());
    Ok(())
}

/// An undo before any node has begun, in each of the two steps, and after both.
pub(super) fn check_undo(env: &mut TestEnvironment) -> Result<()> {
    let cluster = &mut UpgradeCluster::start(env, &[NodeRole::Worker])?;
    create_secret(cluster)?;
    let (before, fingerprint) = (cluster.await_end_of_replacement()?, cluster.client.fingerprint.clone());
    let kubeconfig = std::fs::read(&cluster.kubectl.kubeconfig)?;
    let is_at_worker = |view: &KeysView| view.rollout.nodes.iter().any(|it| it.holds_lease && it.name == "node-1");
    for moment in ["paused", "trust", "use", "confirmed"] {
        if moment == "paused" {
            cluster.insist(&["upgrade", "pause"])?;
        }
        cluster.begin_replacement(&["--all"])?;
        match moment {
            "trust" => drop(cluster.await_keys("step 1", |it| it.stage == Some(KeyStage::Trust) && is_at_worker(it))?),
            "use" => drop(cluster.await_keys("step 2", |it| it.stage == Some(KeyStage::Use) && is_at_worker(it))?),
            "confirmed" => cluster.adopt_new_keys()?,
            _ => {}
        }
        cluster.insist(&["keys", "undo"])?;
        cluster.client.fingerprint.clone_from(&fingerprint);
        std::fs::write(&cluster.kubectl.kubeconfig, &kubeconfig)?;
        if moment == "paused" {
            cluster.insist(&["upgrade", "resume"])?;
        }
        let after = cluster.await_end_of_replacement()?;
        ensure!(after.keys == before.keys, "the undo at {moment} has left:\n{}", after.render());
        cluster.check_cluster_works().with_context(|| format!("after the undo at {moment}"))?;
    }
    Ok(())
}

/// The worker is off during a routine replacement, and during one after a theft.
pub(super) fn check_absent_worker(env: &mut TestEnvironment) -> Result<()> {
    let cluster = &mut UpgradeCluster::start(env, &[NodeRole::Worker])?;
    create_secret(cluster)?;
    cluster.run_script("echo precious >/var/lib/kubelet/marker; sync")?;
    cluster.run_on_founder(&["etcd", "snapshot"], 0, &["manual-1"])?;
    for selection in [&["--all"][..], &["--stolen", "--yes"]] {
        let (before, is_theft) = (cluster.await_end_of_replacement()?, selection.len() == 2);
        cluster.machine.cut_power()?;
        let readiness = ["get", "node", "node-1", "-o", "jsonpath={.status.conditions[?(@.type=='Ready')].status}"];
        cluster.kubectl.wait_for_output("a missing worker", CONDITION_TIMEOUT, &readiness, |it| it == "Unknown")?;
        cluster.begin_replacement(selection)?;
        cluster.adopt_new_keys()?;
        let way = if is_theft { "kubeboot keys readmit ADDRESS: node-1" } else { "by themselves: node-1" };
        check_contains(&cluster.insist(&["keys", "finish", "--yes"])?, &[way])?;
        check_all_keys_differ(&before, &cluster.await_end_of_replacement()?)?;
        cluster.restart_if_stopped()?;
        if is_theft {
            cluster.machine.console().wait_for_text("kubeboot keys readmit", READY_TIMEOUT)?;
            cluster.insist(&["keys", "readmit", &TestNetwork::machine_address(1)])?;
        }
        await_healthy(&*cluster.machine)?;
        cluster.check_cluster_works()?;
        check_contains(&cluster.run_script("cat /var/lib/kubelet/marker")?, &["precious"])?;
    }
    check_older_snapshot(cluster)?;
    check_backup_with_new_keys(cluster)
}

/// A new machine with the founder's name and address restores a backup.
fn replace_founder(cluster: &mut UpgradeCluster, backup: &Path) -> Result<()> {
    cluster.others[0].cut_power()?;
    cluster.other_specs[0].disk = cluster.env.create_disk_for("replacement")?;
    attach_backup(&mut cluster.other_specs[0], backup);
    cluster.others[0] = cluster.env.start_machine(cluster.other_specs[0].clone())?;
    await_healthy(&*cluster.others[0]).map(drop)
}

/// The worker outlives the founder, and has keys that the backup does not know.
pub(super) fn check_older_backup(env: &mut TestEnvironment) -> Result<()> {
    let cluster = &mut UpgradeCluster::start(env, &[NodeRole::Worker])?;
    create_secret(cluster)?;
    cluster.run_script("echo precious >/var/lib/kubelet/marker; sync")?;
    let (before, backup) = (cluster.await_end_of_replacement()?, create_backup(cluster)?);
    cluster.begin_replacement(&["--all"])?;
    cluster.adopt_new_keys()?;
    cluster.insist(&["keys", "finish", "--yes"])?;
    check_all_keys_differ(&before, &cluster.await_end_of_replacement()?)?;
    cluster.check_cluster_works()?;
    let (address, fingerprint) = (TestNetwork::machine_address(1), cluster.client.fingerprint.clone());

    replace_founder(cluster, &backup)?;
    cluster.confirm_fingerprint()?;
    ensure!(cluster.await_end_of_replacement()?.keys == before.keys, "the backup has other keys");
    let readmit = ["keys", "readmit", &address, "--from", &fingerprint];
    cluster.machine.console().wait_for_text(&readmit.join(" "), READY_TIMEOUT)?;
    check_contains(&format!("{:?}", cluster.client.run_ok(&cluster.key, &readmit[..3])), &["add --from"])?;
    cluster.insist(&readmit)?;
    cluster.machine.console().wait_for_text("so they restart", READY_TIMEOUT)?;
    cluster.check_cluster_works()?;
    // The worker has its admins from the mesh, so this needs both the identity and the mesh key of the backup.
    cluster.await_status("the worker to answer its admin", |_| true)?;
    check_contains(&cluster.run_script("cat /var/lib/kubelet/marker")?, &["precious"])
}

/// The restored cluster must admit the worker to new keys.
fn check_backup_with_new_keys(cluster: &mut UpgradeCluster) -> Result<()> {
    let (before, backup) = (cluster.await_end_of_replacement()?, create_backup(cluster)?);
    replace_founder(cluster, &backup)?;
    ensure!(cluster.await_end_of_replacement()?.keys == before.keys, "the backup has other keys");
    cluster.begin_replacement(&["kubelet-serving-ca"])?;
    cluster.await_keys("every node to use the new key", |view| view.awaits_finish)?;
    cluster.check_cluster_works()
}

/// The snapshot's Secrets have a key from two replacements before, and its record of the founder another node key.
fn check_older_snapshot(cluster: &mut UpgradeCluster) -> Result<()> {
    let (before, restore) =
        (cluster.await_end_of_replacement()?, ["etcd", "restore", "manual-1", "--discard-newer-data"]);
    cluster.run_on_founder(&restore, REFUSED, &["before the replacement of ca, ", "--undo-revocations"])?;
    cluster.run_on_founder(&[&restore[..], &["--undo-revocations"]].concat(), 0, &[])?;
    cluster.others[0].wait_until_stopped(STOP_TIMEOUT)?;
    cluster.others[0] = cluster.env.start_machine(cluster.other_specs[0].clone())?;
    await_healthy(&*cluster.others[0])?;
    cluster.check_cluster_works()?;
    ensure!(cluster.await_end_of_replacement()?.keys == before.keys, "the restore has changed keys");
    Ok(())
}

/// Each cut hits the machine that has the lease. Replacements follow each other until all cuts are made.
pub(super) fn check_power_cuts(env: &mut TestEnvironment) -> Result<()> {
    let cluster = &mut UpgradeCluster::start(env, &[NodeRole::Worker])?;
    create_secret(cluster)?;
    let mut cuts = 0;
    while cuts < POWER_CUTS {
        let before = cluster.await_end_of_replacement()?;
        cluster.begin_replacement(&["--all"])?;
        cut_power_of_holders(cluster, &mut cuts)?;
        cluster.adopt_new_keys()?;
        cluster.insist(&["keys", "finish", "--yes"])?;
        cut_power_of_holders(cluster, &mut cuts)?;
        check_all_keys_differ(&before, &cluster.await_end_of_replacement()?)?;
        cluster.check_cluster_works()?;
    }
    Ok(())
}

fn cut_power_of_holders(cluster: &mut UpgradeCluster, cuts: &mut usize) -> Result<()> {
    let mut last_event = None;
    while *cuts < POWER_CUTS {
        let find_event = |view: &KeysView| view.rollout.history.last().map(|event| event.number);
        let find_holder = |view: &KeysView| view.rollout.nodes.iter().position(|node| node.holds_lease);
        let view = cluster.await_keys("another step", |view| {
            !view.rollout.is_running || (find_holder(view).is_some() && find_event(view) != last_event)
        })?;
        let Some(holder) = find_holder(&view).map(|index| &view.rollout.nodes[index]) else { break };
        let is_founder = holder.name == "founder";
        // The moment is a part of the test's input, so this waits for no condition.
        let delay = cluster.env.random.next_in_range(0..LATEST_CUT_MILLISECONDS / if is_founder { 1 } else { 4 });
        std::thread::sleep(Duration::from_millis(delay));
        (*cuts, last_event) = (*cuts + 1, find_event(&view));
        println!("       cut {cuts}: {} at {:?}, {delay} ms after \"{}\"", holder.name, view.stage, holder.progress);
        let (machine, spec) = match is_founder {
            true => (&mut cluster.others[0], &cluster.other_specs[0]),
            false => (&mut cluster.machine, &cluster.spec),
        };
        machine.cut_power()?;
        *machine = cluster.env.start_machine(spec.clone())?;
        await_healthy(&**machine)?;
    }
    Ok(())
}
