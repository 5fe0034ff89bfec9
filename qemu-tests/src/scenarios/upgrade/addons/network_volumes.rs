//! What only the shipped kernel has: NFS, iSCSI and AppArmor. Its modules for quotas and queues are tried too.

use std::fs;

use anyhow::{Result, ensure};
use image_builder::hardware::Hardware;
use serde_json::json;

use super::servers::Server;
use super::{add_volume, await_text, build_pod, run_script, start_pod, storage};
use crate::kubectl::Kubectl;
use crate::machine::network::GATEWAY_ADDRESS;
use crate::scenario::{TestEnvironment, check_contains};
use crate::scenarios::join::{ClusterTokens, FOUNDER, build_founder_spec};

const TARGET: &str = "iqn.2026-12.example:disk";
const EXPORTS: &str = "
NFS_CORE_PARAM { Protocols = 4; Enable_NLM = false; Enable_RQUOTA = false; Enable_UDP = false; allow_set_io_flusher_fail = true; }
NFSV4 { Graceless = true; RecoveryRoot = /tmp/recovery; Only_Numeric_Owners = true; }
MEM { Inode_Size = 65536; }
EXPORT { Export_Id = 1; Path = /share; Pseudo = /share; Access_Type = RW; Squash = None; SecType = sys; FSAL { Name = MEM; } }
";
const TEXT: &str = "written-by-a-pod";

fn start_servers(env: &TestEnvironment) -> Result<[Server; 2]> {
    let folder = env.folder.join("servers");
    fs::create_dir_all(folder.join("recovery"))?;
    fs::write(folder.join("ganesha.conf"), EXPORTS)?;
    fs::File::create(folder.join("disk"))?.set_len(64 << 20)?;
    let iscsi = format!(
        "tgtd -f & until tgtadm --mode target --op new --tid 1 --targetname {TARGET}; do sleep 1; done
         tgtadm --mode logicalunit --op new --tid 1 --lun 1 --backing-store /tmp/disk
         tgtadm --mode target --op bind --tid 1 --initiator-address ALL; wait"
    );
    let nfs = "exec ganesha.nfsd -F -L STDOUT -f /tmp/ganesha.conf -p /run/ganesha.pid";
    Ok([Server::start(env, "nfs", &folder, nfs)?, Server::start(env, "iscsi", &folder, &iscsi)?])
}

pub(in crate::scenarios::upgrade) fn check_shipped_kernel(env: &mut TestEnvironment) -> Result<()> {
    let (_servers, tokens, images) = (start_servers(env)?, ClusterTokens::new(env), env.create_image_volume()?);
    let mut spec = build_founder_spec(env, &tokens, &images)?;
    spec.hardware = Some(Hardware::VIRTIO);
    let machine = env.start_machine(spec)?;
    let founder = env.await_ready(machine)?;
    let kubectl = &founder.kubectl;
    let iscsi = json!({"iscsi": {"targetPortal": GATEWAY_ADDRESS, "iqn": TARGET, "lun": 1, "fsType": "ext4"}});
    let results = vec![
        check_volume(kubectl, "nfs", json!({"nfs": {"server": GATEWAY_ADDRESS, "path": "/share"}}), " nfs4 "),
        check_volume(kubectl, "iscsi", iscsi, "/dev/sd").and_then(|()| {
            let disk = fs::read(env.folder.join("servers/disk"))?;
            ensure!(disk.windows(TEXT.len()).any(|it| it == TEXT.as_bytes()), "the server's disk lacks the pod's file");
            run_script(kubectl, FOUNDER, "grep \"kubeboot:$(cat /etc/machine-id)$\" /etc/iscsi/initiatorname.iscsi")
                .map(drop)
        }),
        storage::check_quota(kubectl, "on-var", FOUNDER),
        check_confinement(kubectl),
    ];
    super::super::join_failures(results).inspect_err(|_| kubectl.write_diagnostics(&env.folder.join("cluster.log")))
}

fn check_volume(kubectl: &Kubectl, name: &str, volume: serde_json::Value, source: &str) -> Result<()> {
    let script =
        format!("echo {TEXT} > /data/file && sync && grep ' /data ' /proc/mounts && cat /data/file; exec sleep 86400");
    start_pod(kubectl, &add_volume(build_pod(name, FOUNDER, &script), volume))?;
    check_contains(&await_text(kubectl, &["logs", name], TEXT)?, &[source])?;
    println!("       a pod wrote to its {name} volume");
    Ok(())
}

/// The pod asks for AppArmor's default profile, and a policy keeps it from the cluster's DNS.
fn check_confinement(kubectl: &Kubectl) -> Result<()> {
    let mut pod = build_pod("confined", FOUNDER, "cat /proc/self/attr/current; exec sleep 86400");
    pod["spec"]["securityContext"] = json!({"appArmorProfile": {"type": "RuntimeDefault"}});
    start_pod(kubectl, &pod)?;
    await_text(kubectl, &["logs", "confined"], "cri-containerd.apparmor.d (enforce)")?;
    let connect = ["exec", "confined", "--", "sh", "-c", "nc -w 3 10.96.0.10 53 -e true && echo open || echo closed"];
    await_text(kubectl, &connect, "open")?;
    let spec = json!({"podSelector": {"matchLabels": {"app": "confined"}}, "policyTypes": ["Egress"]});
    let mut policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "confined"}, "spec": spec});
    kubectl.apply(&policy.to_string())?;
    await_text(kubectl, &connect, "closed")?;
    policy["spec"]["egress"] = json!([{"ports": [{"port": 53}]}]);
    kubectl.apply(&policy.to_string())?;
    await_text(kubectl, &connect, "open").map(drop)
}
