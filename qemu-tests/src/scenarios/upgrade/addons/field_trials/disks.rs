//! A worker's disks for volumes and for containers grow, fail, are damaged, and move to another machine.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use base::token::NodeRole;
use image_builder::command::run_command;
use model::disk::FORGET_ORPHANS;
use model::kubernetes::addons::storage::DISK_FOLDER;
use serde_json::json;

use super::super::storage::claim_volume;
use super::super::{WORKER, add_volume, await_addons, await_text, build_pod, run_cases, run_script, start_pod};
use super::volumes::await_orphan;
use crate::disk::{copy_disk, enlarge_disk};
use crate::machine::Volume;
use crate::scenario::{STOP_TIMEOUT, TestEnvironment, check_contains};
use crate::scenarios::join::FOUNDER;
use crate::scenarios::upgrade::cluster::{REFUSED, UpgradeCluster, await_healthy};
use crate::scenarios::upgrade::day_two::await_output;
use crate::scenarios::upgrade::settings::{ROLLED_BACK, apply, await_step, render_part};

/// The name of the claim and of its pod.
const NAME: &str = "db";

pub(in crate::scenarios::upgrade) fn check_disks(env: &mut TestEnvironment) -> Result<()> {
    let disks = ["volumes.raw", "containers.raw"].map(|name| env.folder.join(name));
    disks.iter().try_for_each(|path| File::create(path)?.set_len(1 << 30))?;
    let cluster = &mut UpgradeCluster::start_with(env, &[NodeRole::Worker], |spec| {
        if spec.name == WORKER {
            spec.volumes.extend(disks.clone().map(|path| Volume { path, is_writable: true }));
            spec.kernel_parameters.push("kubeboot.storage.container-disk=/dev/ubdd".into());
        }
        // The founder lacks this disk until the last case.
        spec.kernel_parameters.push("kubeboot.storage.disk=/dev/ubdc".into());
        spec.kernel_parameters.extend((spec.name == FOUNDER).then(|| "kubeboot.addons=coredns,storage".into()));
    })?;
    await_addons(cluster)?;
    start_pod(&cluster.kubectl, &claim_volume(&cluster.kubectl, NAME, WORKER, "16Mi")?)?;
    cluster.kubectl.exec(NAME, &["sh", "-c", "echo precious >/data/file; sync"])?;
    run_cases(
        cluster,
        &[
            ("a retirement names the volumes of other provisioners", &check_foreign_volume),
            ("a full disk of volumes fails the status", &check_full_disk),
            ("a failed disk of volumes fails the status", &check_failed_volume_disk),
            ("a failed container disk cordons its node", &check_failed_container_disk),
            ("an enlarged disk grows, and a missing container disk fails the status", &check_growth),
            ("a revision that loses the disk of volumes is rolled back", &check_lost_disk),
            ("a damaged superblock is left alone, and the printed repair keeps the data", &check_damage),
            ("damaged quotas are repaired, and the volume has its size again", &check_damaged_quotas),
            ("a dead node's disk is adopted on another node", &check_moved_disk),
        ],
    )
}

fn locate_volume_disk(cluster: &UpgradeCluster) -> PathBuf {
    cluster.env.folder.join("volumes.raw")
}

/// Cuts the worker's power, calls `change` with its disk of volumes, and boots it.
fn change_while_off(cluster: &mut UpgradeCluster, change: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
    cluster.machine.cut_power()?;
    change(&locate_volume_disk(cluster))?;
    cluster.restart_if_stopped()?;
    cluster.measure_boot().map(drop)
}

fn check_data(cluster: &UpgradeCluster) -> Result<()> {
    await_text(&cluster.kubectl, &["exec", NAME, "--", "cat", "/data/file"], "precious").map(drop)
}

/// Starts the pod anew on this node, and checks its data.
fn replace_pod(cluster: &UpgradeCluster, node: &str) -> Result<()> {
    cluster.kubectl.run(&["delete", "pod", NAME, "--force", "--ignore-not-found"])?;
    let claim = json!({"persistentVolumeClaim": {"claimName": NAME}});
    start_pod(&cluster.kubectl, &add_volume(build_pod(NAME, node, "exec sleep 86400"), claim))?;
    check_data(cluster)
}

/// Lets ext4 find an error, as a failing disk would. It waits, because containerd needs its disk to end this command.
fn break_disk(cluster: &UpgradeCluster, device: &str) -> Result<()> {
    let command = format!("sh -c 'echo trial >/sys/fs/ext4/{device}/trigger_fs_error'");
    cluster.run_script(&format!("systemd-run --on-active=3 --timer-property=AccuracySec=1ms {command}")).map(drop)
}

fn check_foreign_volume(cluster: &mut UpgradeCluster) -> Result<()> {
    let term = json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [WORKER]}]});
    let spec = json!({
        "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "local": {"path": "/mnt/pg"},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}, "claimRef": {"namespace": "default", "name": "pg"},
    });
    let volume = json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "by-hand"}, "spec": spec});
    cluster.kubectl.apply(&volume.to_string())?;
    cluster.run_on_founder(&["node", "retire", WORKER], REFUSED, &["default/db", "by-hand"]).map(drop)
}

fn check_full_disk(cluster: &mut UpgradeCluster) -> Result<()> {
    let file = format!("{DISK_FOLDER}/fill");
    cluster.run_script(&format!("! fallocate --length 5G {file}"))?;
    let named = cluster.run(&["status"], 1, &["FAIL volume-disk", "under 1%"]);
    cluster.run_script(&format!("rm {file}")).and(named).map(drop)
}

fn check_failed_volume_disk(cluster: &mut UpgradeCluster) -> Result<()> {
    break_disk(cluster, "ubdc")?;
    await_output(cluster, cluster.spec.network_index, &["status"], "storage.disk /dev/ubdc has failed")?;
    ensure!(cluster.kubectl.exec(NAME, &["touch", "/data/later"]).is_err(), "ext4 writes to a damaged file system");
    Ok(())
}

fn check_failed_container_disk(cluster: &mut UpgradeCluster) -> Result<()> {
    break_disk(cluster, "ubdd")?;
    cluster.await_cordon(true)?;
    let fix = ["node", "reboot", WORKER, "--without-drain"];
    cluster.run(&["status"], 1, &["storage.container-disk /dev/ubdd has failed", &fix.join(" ")])?;
    cluster.run_on_founder(&fix, 0, &["reboots"])?;
    cluster.await_reboot()?;
    cluster.await_cordon(false)?;
    cluster.run(&["status"], 0, &["has the volumes", "has the images"])?;
    check_data(cluster)
}

fn check_growth(cluster: &mut UpgradeCluster) -> Result<()> {
    cluster.spec.volumes.pop();
    change_while_off(cluster, |disk| enlarge_disk(disk, 3 << 10))?;
    let missing = cluster.run(&["status"], 1, &["FAIL container-disk", "no such device"]).map(drop);
    cluster.kubectl.run(&[
        "patch",
        "pvc",
        NAME,
        "-p",
        r#"{"spec": {"resources": {"requests": {"storage": "2Gi"}}}}"#,
    ])?;
    let grown = await_text(&cluster.kubectl, &["get", "pvc", NAME, "-o", "jsonpath={.status.capacity.storage}"], "2Gi");
    crate::scenarios::upgrade::join_failures(vec![missing, grown.map(drop)])
}

fn check_lost_disk(cluster: &mut UpgradeCluster) -> Result<()> {
    let text = render_part(&[WORKER], "storage.disk = \"/dev/ubdx\"\nstorage.container-disk = \"none\"");
    apply(cluster, &text, &["--wait", "--hold=5", "--timeout=90"], 0, &[])?;
    change_while_off(cluster, |_| Ok(()))?;
    if let Err(error) = await_step(&*cluster.machine, ROLLED_BACK, 1) {
        apply(cluster, "", &["--wait", "--hold=5"], 0, &[])?;
        return change_while_off(cluster, |_| Ok(())).and(Err(error));
    }
    cluster.await_reboot()?;
    // The orderly shutdown has ended the pod, which has no controller.
    replace_pod(cluster, WORKER)
}

fn check_damage(cluster: &mut UpgradeCluster) -> Result<()> {
    let copy = cluster.env.folder.join("copy.raw");
    change_while_off(cluster, |disk| {
        copy_disk(disk, &copy)?;
        Ok(File::options().write(true).open(disk)?.write_all_at(b"X", 1200)?)
    })?;
    if let Err(error) = cluster.run(&["status"], 1, &["FAIL volume-disk", "e2fsck -fy /dev/ubdc"]) {
        change_while_off(cluster, |disk| copy_disk(&copy, disk))?;
        return Err(error);
    }
    repair_disk(cluster)
}

/// `e2fsck -p` calls this file system clean, and Linux refuses to mount it.
fn check_damaged_quotas(cluster: &mut UpgradeCluster) -> Result<()> {
    cluster.kubectl.exec(NAME, &["sh", "-c", "chmod 2750 /data; sync"])?;
    change_while_off(cluster, |disk| {
        let script = "e2fsck -p \"$0\"; inode=$(dumpe2fs -h \"$0\" | sed -n 's/^Project quota inode: *//p'); \
                      debugfs -w -R \"zap_block -f <$inode> 0\" \"$0\"";
        run_command(Command::new("sh").args(["-c", script]).arg(disk), "damage the quotas")
    })?;
    let named = cluster.run(&["status"], 1, &["FAIL volume-disk", "e2fsck -fy /dev/ubdc"]);
    repair_disk(cluster).and(named)?;
    await_text(&cluster.kubectl, &["exec", NAME, "--", "df", "-m", "/data"], " 2048 ")?;
    await_text(&cluster.kubectl, &["exec", NAME, "--", "ls", "-ld", "/data"], "drwxr-s---").map(drop)
}

fn repair_disk(cluster: &mut UpgradeCluster) -> Result<()> {
    // e2fsck(8): 1 says that errors were corrected.
    let repair = "e2fsck -fy /dev/ubdc || test $? = 1";
    let script = format!("{repair} || {{ debugfs -n -w -R '{FORGET_ORPHANS}' /dev/ubdc; {repair}; }}");
    run_script(&cluster.kubectl, WORKER, &script)?;
    change_while_off(cluster, |_| Ok(()))?;
    check_data(cluster)
}

fn check_moved_disk(cluster: &mut UpgradeCluster) -> Result<()> {
    let volume = cluster.kubectl.run(&["get", "pvc", NAME, "-o", "jsonpath={.spec.volumeName}"])?;
    cluster.machine.cut_power()?;
    cluster.client.run_ok(&cluster.key, &["node", "remove", WORKER, "--yes", "--without-drain"])?;
    cluster.client.run_ok(&cluster.key, &["node", "reboot", FOUNDER, "--without-drain", "--force"])?;
    cluster.others[0].wait_until_stopped(STOP_TIMEOUT)?;
    let mut spec = cluster.other_specs[0].clone();
    spec.volumes.push(Volume { path: locate_volume_disk(cluster), is_writable: true });
    cluster.others[0] = cluster.env.start_machine(spec)?;
    await_healthy(&*cluster.others[0])?;
    await_orphan(cluster, &volume)?;
    let fix = ["volume", "adopt", &volume, "--claim", "default/db"];
    let status = cluster.client.build_command(0, &cluster.key, &["status", "--cluster"]).output()?;
    check_contains(&String::from_utf8_lossy(&status.stdout), &[&fix.join(" ")])?;
    cluster.client.run_ok(&cluster.key, &fix)?;
    replace_pod(cluster, FOUNDER)
}
