//! What a node meets in its first year: host paths, block volumes, trimming, arrays, and services that verify tokens.

use std::fs;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use base::token::NodeRole;
use image_builder::host;
use model::kubernetes::addons::storage::DISK_FOLDER;
use serde_json::{Value, json};

use super::{add_volume, await_addons, build_pod, run_cases, run_script, start_pod};
use crate::kubectl::{Kubectl, command_in_namespace};
use crate::machine::Volume;
use crate::page::{Shell, Step, parse_steps, read_page};
use crate::scenario::{STOP_TIMEOUT, TestEnvironment, check_contains};
use crate::scenarios::join::{FOUNDER, await_node_ready};
use crate::scenarios::upgrade::QUICK_TRIAL;
use crate::scenarios::upgrade::cluster::UpgradeCluster;

const OTHER: &str = "node-1";
const PAGE_ISSUER: &str = "https://oidc.example.org/prod";
const ISSUER: &str = "https://10.77.0.1:8443/prod";
/// Serves the folder `www` at the issuer's address.
const SERVER_SCRIPT: &str = "mkdir www; ln -s ../issuer www/prod
    openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=issuer -addext subjectAltName=IP:10.77.0.1 -keyout key.pem -out ca.pem
    cd www; exec openssl s_server -quiet -WWW -accept 10.77.0.1:8443 -cert ../ca.pem -key ../key.pem";

pub(in crate::scenarios::upgrade) fn check_node(env: &mut TestEnvironment) -> Result<()> {
    let cluster = &mut UpgradeCluster::start(env, &[NodeRole::Worker])?;
    await_addons(cluster)?;
    run_cases(
        cluster,
        &[
            ("a pod without root opens its block volume", &check_block_volume),
            ("an encrypted /var is trimmed only with its setting", &check_trim),
            ("the load of a busy disk is shown", &check_load),
            ("/mnt and /srv are written, kept, named and deleted", &check_host_paths),
        ],
    )
}

fn check_block_volume(cluster: &mut UpgradeCluster) -> Result<()> {
    let kubectl = &cluster.kubectl;
    let device = run_script(kubectl, OTHER, "truncate -s 8M /run/block; losetup --find --show /run/block")?;
    let term = json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [OTHER]}]});
    let common = json!({"accessModes": ["ReadWriteOnce"], "volumeMode": "Block", "storageClassName": ""});
    let (mut volume, mut claim) = (common.clone(), common);
    (volume["capacity"], volume["local"]) = (json!({"storage": "8Mi"}), json!({"path": device.trim()}));
    volume["nodeAffinity"] = json!({"required": {"nodeSelectorTerms": [term]}});
    claim["resources"] = json!({"requests": {"storage": "8Mi"}});
    for (kind, spec) in [("PersistentVolume", volume), ("PersistentVolumeClaim", claim)] {
        kubectl.apply(
            &json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": "block"}, "spec": spec}).to_string(),
        )?;
    }
    let mut pod = build_pod("importer", OTHER, "exec sleep 86400");
    pod["spec"]["securityContext"] = json!({"runAsUser": 107, "runAsGroup": 107});
    pod["spec"]["volumes"] = json!([{"name": "block", "persistentVolumeClaim": {"claimName": "block"}}]);
    pod["spec"]["containers"][0]["volumeDevices"] = json!([{"name": "block", "devicePath": "/dev/block"}]);
    start_pod(kubectl, &pod)?;
    kubectl.exec("importer", &["sh", "-ec", "echo imported | dd of=/dev/block conv=fsync"])?;
    run_script(kubectl, OTHER, "grep -a imported /run/block")?;
    kubectl.run(&["delete", "pod/importer", "pvc/block", "pv/block"]).map(drop)
}

/// A mapping with the name of an encrypted `/var` stands in for one.
fn check_trim(cluster: &mut UpgradeCluster) -> Result<()> {
    let trims = |cluster: &UpgradeCluster| {
        let script = "systemctl start fstrim.service; systemctl show --value --property=ConditionResult fstrim.service";
        cluster.run_script(script).map(|result| result.trim() == "yes")
    };
    ensure!(trims(cluster)?, "a plain /var is not trimmed");
    cluster.run_script(
        "systemctl is-active fstrim.timer; truncate -s 1M /run/mapped
         dmsetup create kubeboot-var --noudevsync --table \"0 8 linear $(losetup --find --show /run/mapped) 0\"; udevadm settle",
    )?;
    for (text, is_allowed) in [("storage.trim-encrypted = true", true), ("storage.trim-encrypted = false", false)] {
        ensure!(trims(cluster)? != is_allowed, "the opposite of {text} does not hold");
        let file = cluster.env.folder.join("trim.toml");
        fs::write(&file, text)?;
        let file = file.display().to_string();
        cluster.run_on_founder(&[&["settings", "apply", &file, "--wait"], &QUICK_TRIAL[..]].concat(), 0, &[])?;
    }
    ensure!(!trims(cluster)?, "an encrypted /var is still trimmed");
    Ok(())
}

fn check_load(cluster: &mut UpgradeCluster) -> Result<()> {
    cluster.run_script(
        "systemd-run --unit=busy sh -c 'while dd if=/dev/zero of=/var/busy bs=64k count=16 conv=fsync; do :; done'",
    )?;
    let text = cluster.client.run_ok_at(1, &cluster.key, &["inspect", "load", "--output=json"]);
    cluster.run(&["inspect"], 0, &["WRITES/S", "PRESSURE", "memory"])?;
    cluster.run_script("systemctl stop busy")?;
    let report: Value = text?.parse()?;
    let mut disks = report["disk-loads"].as_array().into_iter().flatten();
    let is_busy = |disk: &Value| disk["name"] == "ubda" && disk["written-bytes-per-second"].as_u64() > Some(1 << 18);
    ensure!(disks.any(is_busy), "the disk seems idle: {report}");
    Ok(())
}

fn check_host_paths(cluster: &mut UpgradeCluster) -> Result<()> {
    for (name, path) in [("mnt", "/mnt/data"), ("srv", "/srv/kubernetes")] {
        let volume = json!({"hostPath": {"path": path, "type": "DirectoryOrCreate"}});
        let mut pod = add_volume(build_pod(name, OTHER, "echo written >/data/file; sync; exec sleep 86400"), volume);
        pod["metadata"]["namespace"] = json!("kube-system");
        start_pod(&cluster.kubectl, &pod)?;
    }
    let both = "grep written /mnt/data/file; grep written /srv/kubernetes/file";
    run_script(&cluster.kubectl, OTHER, both)?;
    run_script(&cluster.kubectl, OTHER, "mkdir /mnt/empty; chattr +i /mnt/empty; chown 1000 /srv/; chmod 770 /srv/")?;
    let kept = &*format!("{both}; stat --format=%u:%a /srv/ | grep -x 1000:770");
    cluster.kubectl.run(&["delete", "pods", "--namespace=kube-system", "mnt", "srv"])?;
    cluster.run(&["reset", "--yes"], 0, &["DELETED", "- /mnt/data", "- /srv/kubernetes"])?;
    cluster.run(&["reset", "--cancel"], 0, &[])?;
    for (flags, script) in [(&["--keep-volumes"][..], kept), (&[], "test -z \"$(find /mnt/ /srv/ -mindepth 1)\"")] {
        cluster.run_on_founder(&["node", "remove", OTHER, "--yes", "--without-drain"], 0, &[])?;
        cluster.reset_removed_worker(flags)?;
        cluster.restart_if_stopped()?;
        await_node_ready(&cluster.kubectl, OTHER, &*cluster.machine)?;
        run_script(&cluster.kubectl, OTHER, script)?;
    }
    Ok(())
}

/// Follows `docs/workload-identity.md` with PyJWT, also after another control plane has joined and has replaced the key.
pub(in crate::scenarios::upgrade) fn check_issuer(env: &mut TestEnvironment) -> Result<()> {
    host::ensure_packages(&["openssl", "python3-cryptography", "python3-jwt"])?;
    let cluster = &mut UpgradeCluster::start_with(env, &[NodeRole::ControlPlane], |spec| {
        let issuer = (spec.name == FOUNDER).then(|| format!("kubeboot.cluster.service-account-issuer={ISSUER}"));
        spec.kernel_parameters.extend(issuer);
    })?;
    await_addons(cluster)?;
    let _server = Shell::start(enter_folder(cluster)?, SERVER_SCRIPT, &cluster.env.folder.join("issuer.log"))?;
    let follow = |cluster: &UpgradeCluster, skipped: usize| {
        let page = read_page("workload-identity.md")?.replace(PAGE_ISSUER, ISSUER);
        parse_steps(&page).iter().skip(skipped).try_for_each(|step| {
            let (started, log) = (Instant::now(), cluster.env.folder.join("page.log"));
            step.check_output(&Shell::start(enter_folder(cluster)?, step.commands, &log)?.finish()?, started)
        })
    };
    follow(cluster, 0)?;
    let joined = Kubectl { server_url: Some("https://10.77.0.11:6443".to_owned()), ..cluster.kubectl.clone() };
    let token = joined.run(&["create", "token", "default"])?;
    let review =
        json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": {"token": token.trim()}});
    let mut ask = cluster.kubectl.command(&["create", "--output=json", "--filename=-"]);
    let answer = crate::command::run_with_input(&mut ask, review.to_string().as_bytes())?;
    check_contains(&answer, &["\"authenticated\": true", ISSUER, "https://kubernetes.default.svc.cluster.local"])?;
    cluster.run(&[&["keys", "replace", "service-account", "--wait"], &QUICK_TRIAL[..]].concat(), 0, &[])?;
    let stale = follow(cluster, 1).err().context("the earlier keys verify a token of the new one")?;
    check_contains(&format!("{stale:#}"), &["Unable to find a signing key"])?;
    follow(cluster, 0)?;
    cluster.run(&["keys", "finish", "--yes", "--wait"], 0, &[])?;
    follow(cluster, 0)
}

/// Returns a launcher for a shell in the test's network and folder, with kubectl and the issuer's CA.
fn enter_folder(cluster: &UpgradeCluster) -> Result<Command> {
    let (mut launcher, folder) =
        (command_in_namespace(Some(cluster.env.network.namespace()), "env"), &cluster.env.folder);
    let programs = folder.join("bin");
    if fs::create_dir(&programs).is_ok() {
        std::os::unix::fs::symlink(&cluster.kubectl.program, programs.join("kubectl"))?;
    }
    launcher.current_dir(folder).env("PATH", format!("{}:/usr/sbin:/usr/bin", programs.display())).env("HOME", folder);
    launcher.env("KUBECONFIG", &cluster.kubectl.kubeconfig).env("SSL_CERT_FILE", folder.join("ca.pem"));
    Ok(launcher)
}

/// Makes an array and a volume group as `docs/bare-metal.md` says, and beside each one as a guest in a pod would.
/// At the end, the node takes those over.
pub(in crate::scenarios::upgrade) fn check_arrays(env: &mut TestEnvironment) -> Result<()> {
    let cluster = &mut UpgradeCluster::start_after(env, &[], |env, specs| {
        for name in ["c", "d", "e", "f", "g"] {
            let path = env.folder.join(format!("ubd{name}.raw"));
            fs::File::create(&path)?.set_len(128 << 20)?;
            specs[0].volumes.push(Volume { path, is_writable: true });
        }
        specs[0].kernel_parameters.push("kubeboot.storage.disk=/dev/md/volumes".to_owned());
        Ok(())
    })?;
    let page = read_page("bare-metal.md")?;
    let steps: Vec<_> = parse_steps(&page).into_iter().filter(|step| step.heading == "Mirrors and LVM").collect();
    let [create, take_over] = &steps[..] else { anyhow::bail!("expected two blocks of commands, found {steps:?}") };
    let follow = |cluster: &UpgradeCluster, step: &Step<'_>, names: [(&str, &str); 3]| {
        cluster.run_script(&names.iter().fold(step.commands.to_owned(), |text, (from, to)| text.replace(from, to)))
    };
    follow(cluster, create, [("/dev/sdb", "/dev/ubdc"), ("/dev/sdc", "/dev/ubdd"), ("/dev/sdd", "/dev/ubde")])?;
    cluster.run_script(
        "mdadm --create /dev/md/guest --run --homehost=guest --level=1 --force --raid-devices=1 /dev/ubdf
         vgcreate guest /dev/ubdg; for group in data guest; do lvcreate --size 8M --name first $group; done
         for device in /dev/md/guest /dev/guest/first; do echo kept | dd of=$device conv=fsync; done",
    )?;
    cluster.machine.press_power_button()?;
    cluster.machine.wait_until_stopped(STOP_TIMEOUT)?;
    cluster.await_reboot()?;
    let found = run_script(
        &cluster.kubectl,
        FOUNDER,
        "udevadm settle; lsblk --list --output NAME,FSTYPE,LABEL,MOUNTPOINT; cat /proc/mdstat",
    )?;
    check_contains(&found, &["data-first", "guest:guest", "[UU]", DISK_FOLDER])?;
    ensure!(!found.contains("guest-first") && !found.contains("ubdf["), "a guest's volume is active:\n{found}");
    run_script(
        &cluster.kubectl,
        FOUNDER,
        "test -z \"$(systemctl list-units --failed --plain --no-legend 'md*' 'lvm*')\"",
    )?;
    cluster.run(&["status"], 0, &["volume-disk"])?;
    // A pod can give its volume the node's own marks.
    let forged = cluster.run_script(
        "cd /run; truncate -s 32M group array; group=$(losetup --find --show group); array=$(losetup --find --show array)
         vgcreate --addtag kubeboot forged $group; lvcreate --size 8M --name first forged; vgchange --activate n forged
         mdadm --create /dev/md/forged --run --level=1 --force --raid-devices=1 $array; mdadm --stop /dev/md/forged
         udevadm trigger --settle --action=add $group $array; udevadm settle; systemctl list-units --all 'lvm-activate-forged*'
         lsblk --list --output NAME $group $array",
    )?;
    let last = forged.lines().skip_while(|line| *line != "NAME").skip(1);
    ensure!(last.count() == 2 && !forged.contains("lvm-activate-forged"), "a pod's volume is active:\n{forged}");
    follow(cluster, take_over, [("md/volumes", "md/guest"), ("/dev/sdb /dev/sdc", "/dev/ubdf"), (" data", " guest")])?;
    cluster.machine.press_power_button()?;
    cluster.machine.wait_until_stopped(STOP_TIMEOUT)?;
    fs::File::create(&cluster.spec.volumes[2].path)?.set_len(128 << 20)?;
    cluster.await_reboot()?;
    let found = run_script(&cluster.kubectl, FOUNDER, "cat /proc/mdstat /proc/mounts")?;
    check_contains(&found, &["[U_]", DISK_FOLDER]).context("the mirror lacks a disk")?;
    let read = "for device in /dev/md/guest /dev/guest/first; do head -c 5 $device | grep -x kept; done";
    run_script(&cluster.kubectl, FOUNDER, read).map(drop).context("the array and the group that were taken over")
}
