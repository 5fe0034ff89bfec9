//! The variant with ZFS of `docs/image.md`, on a worker with the shipped kernel and Secure Boot.

use std::fs::{self, File};

use anyhow::Result;
use image_builder::hardware::{Chipset, Hardware};
use image_builder::image::ImageOptions;
use model::token::NodeRole;
use serde_json::json;

use crate::disk;
use crate::machine::{MachineSpec, StartMethod, Volume};
use crate::oci::BUSYBOX_IMAGE;
use crate::scenario::{OUTPUT_TIMEOUT, TestEnvironment, check_contains};
use crate::scenarios::metal::secure_boot::create_signing_key;
use crate::scenarios::upgrade::cluster::UpgradeCluster;
use crate::scenarios::upgrade::day_two::WORKER;
use crate::scenarios::upgrade::os_image::build_image_and_upgrade;
use crate::scenarios::workload::{PRIVILEGED_NAMESPACE, start_privileged_pod};

pub(super) fn check_variant(env: &mut TestEnvironment) -> Result<()> {
    let options = ImageOptions {
        variant: Some("zfs".to_owned()),
        packages: vec!["zfsutils-linux".to_owned()],
        dkms_packages: vec!["zfs-dkms".to_owned()],
        secure_boot: Some(create_signing_key(env)?),
        ..ImageOptions::default()
    };
    let (image, next_image) = build_image_and_upgrade(env, &options)?;
    let (worker_disk, pool) = (env.folder.join("zfs.raw"), env.folder.join("pool.raw"));
    disk::create_disk(&image.disk(), &worker_disk, 8192)?;
    File::create(&pool)?.set_len(512 << 20)?;
    let adapt = |spec: &mut MachineSpec| {
        spec.hardware = Some(Hardware { chipset: Chipset::Q35SecureBoot, ..Hardware::VIRTIO });
        (spec.start_method, spec.disk) = (StartMethod::Firmware, worker_disk.clone());
        spec.volumes.push(Volume { path: pool.clone(), is_writable: true });
    };
    // systemd-boot enrols the certificate, and resets the machine.
    let mut enrolling = MachineSpec { is_connected: false, ..env.build_spec(&worker_disk) };
    adapt(&mut enrolling);
    env.start_machine(enrolling)?.wait_until_stopped(OUTPUT_TIMEOUT)?;

    // QEMU can't share the founder's volume.
    let images = Volume::read_only(env.folder.join("images.img"));
    fs::rename(env.create_image_volume()?.path, &images.path)?;
    let cluster = &mut UpgradeCluster::start_with(env, &[NodeRole::Worker], |spec| {
        if spec.name == WORKER {
            spec.volumes = vec![images.clone()];
            adapt(spec);
        }
    })?;
    let create = "cat /sys/kernel/security/lockdown; zpool create -m /var/tank tank /dev/vdc; zfs create tank/data";
    check_contains(&cluster.run_script(create)?, &["[integrity]"])?;
    run_pod(cluster, "echo kept by ZFS >/data/note")?;

    cluster.upgrade_cluster(
        &next_image,
        &["--wait"],
        0,
        &["NO FILE for vm,", "node-1: install is done", "has ended"],
    )?;
    cluster.await_rollout(&["node-1 worker 1.37.2-1 os-2 done"])?;
    check_contains(
        &run_pod(cluster, "cat /data/note; grep /data /proc/mounts")?,
        &["kept by ZFS", "tank/data /data zfs"],
    )
}

/// Runs a script in a new pod that has the dataset as `/data`.
fn run_pod(cluster: &UpgradeCluster, script: &str) -> Result<String> {
    let container = json!({
        "name": "main", "image": BUSYBOX_IMAGE, "command": ["sleep", "86400"],
        "volumeMounts": [{"name": "data", "mountPath": "/data"}],
    });
    let volume = json!({"name": "data", "hostPath": {"path": "/var/tank/data", "type": "Directory"}});
    let spec =
        json!({"nodeName": WORKER, "terminationGracePeriodSeconds": 1, "containers": [container], "volumes": [volume]});
    let metadata = json!({"name": "dataset", "namespace": PRIVILEGED_NAMESPACE});
    start_privileged_pod(
        &cluster.kubectl,
        &json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}),
    )?;
    let output = cluster.kubectl.exec(&format!("{PRIVILEGED_NAMESPACE}/dataset"), &["sh", "-ec", script])?;
    // A drain would stop at a pod without a controller.
    cluster.kubectl.run(&["delete", "pods", "--all", "--namespace", PRIVILEGED_NAMESPACE]).map(|_| output)
}
