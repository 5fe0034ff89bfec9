//! Reboots of a configured machine. Of kubeboot's files, they change only the boot counter and what the agent learns.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::paths;
use base::timeline::EventKind;

use super::{admin, workload};
use crate::disk::{MountedVar, list_differences};
use crate::machine::{Volume, report_channel};
use crate::scenario::{
    ONE_MACHINE, OUTPUT_TIMEOUT, READY_TIMEOUT, ReadyMachine, Scenario, TestEnvironment, stop_machine,
};
use crate::volumes::{self, VolumeFormat};

/// The scenarios of this file.
pub const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "The second and the tenth boot change nothing but the boot counter",
        requirements: ONE_MACHINE,
        run: check_ten_boots,
    },
    Scenario {
        name: "A setting that changes after the first boot is ignored, and the console reports it",
        requirements: ONE_MACHINE,
        run: check_pinned_settings,
    },
];

/// Digests of all kubeboot files on a stopped machine's disk, by path.
type FileDigests = BTreeMap<String, String>;

fn check_ten_boots(env: &mut TestEnvironment) -> Result<()> {
    // The shared disk may be an hour old, and its agent would then take the first scheduled snapshot of etcd.
    let disk = env.create_bootstrapped_disk()?;
    let (boot_count, before) = (read_boot_count(&disk)?, read_state_digests(&disk)?);
    ensure!(boot_count == 1, "after the first boot, the boot counter is {boot_count}, expected 1");
    let mut second = env.bootstrap_cluster(&disk)?;
    second.kubectl.run(&["create", "configmap", "kept", "--from-literal=by=the-user"])?;
    let identity = read_cluster_identity(&second)?;
    stop_machine(&mut *second.machine)?;
    check_state_is_unchanged("second", &before, &disk)?;
    for boot in 3..10 {
        let spec = env.build_init_spec(&disk);
        let mut machine = env.start_machine(spec)?;
        // Boot has finished kubeboot's own work when the first health check runs.
        report_channel::wait_for_event(
            machine.report(),
            &format!("the first health check of boot {boot}"),
            OUTPUT_TIMEOUT,
            |event| matches!(event, EventKind::HealthCheck { .. }).then_some(()),
        )?;
        stop_machine(&mut *machine)?;
    }
    let mut tenth = env.bootstrap_cluster(&disk)?;
    let value = tenth.kubectl.run(&["get", "configmap", "kept", "-o", "jsonpath={.data.by}"])?;
    ensure!(value == "the-user", "the user's ConfigMap contains {value:?}");
    let now = read_cluster_identity(&tenth)?;
    ensure!(now == identity, "the cluster was {identity}, is {now}");
    tenth.kubectl.wait_for_pods("kube-system", READY_TIMEOUT)?;
    stop_machine(&mut *tenth.machine)?;
    check_state_is_unchanged("tenth", &before, &disk)?;
    let boot_count = read_boot_count(&disk)?;
    ensure!(boot_count == 10, "the boot counter is {boot_count}, expected 10");
    Ok(())
}

fn check_pinned_settings(env: &mut TestEnvironment) -> Result<()> {
    let disk = env.copy_bootstrapped_disk()?;
    let mut spec = env.build_init_spec(&disk);
    spec.kernel_parameters.push("kubeboot.cluster.dns-domain=elsewhere.example".into());
    // A USB stick that is plugged in later names another admin. The kernel command line would take precedence over
    // the stick, so its admin key is removed. The pinned settings must still apply.
    spec.kernel_parameters.retain(|parameter| !parameter.starts_with("kubeboot.admin="));
    let other_key = admin::read_public_key(&admin::create_ssh_key(env, "other-admin")?)?;
    let user_data = format!(
        "#cloud-config\nssh_authorized_keys: [\"{other_key}\"]\nkubeboot:\n  name: from-a-stick\n  admin: \
         [\"{other_key}\"]\n"
    );
    let files = [("user-data", user_data.as_str()), ("meta-data", "instance-id: a-test\n")];
    let stick = volumes::create_user_data_volume(&env.folder, VolumeFormat::Vfat, "cidata", &files)?;
    spec.volumes.push(Volume::read_only(stick));
    let machine = env.start_machine(spec)?;
    let founder = env.await_ready(machine)?;
    founder.machine.console().wait_for_text("cluster.dns-domain", Duration::from_secs(10))?;
    founder.machine.console().wait_for_text("\"from-a-stick\" is ignored", Duration::from_secs(10))?;
    ensure!(founder.node_name != "from-a-stick", "the node took the name from the USB stick");
    let admins = workload::run_kubeboot(&founder.kubectl, None, &["admin", "list"])?;
    ensure!(admins.contains("SHA256:") && !admins.contains("other-admin"), "the admins are: {admins}");
    let query = ["get", "configmap", "-n", "kube-system", "coredns", "-o", "jsonpath={.data}"];
    let config = founder.kubectl.run(&query)?;
    ensure!(config.contains("cluster.local") && !config.contains("elsewhere"), "CoreDNS is configured with {config}");
    Ok(())
}

/// Returns what identifies the cluster: its ID, the UID of a namespace, and the CA certificate.
fn read_cluster_identity(founder: &ReadyMachine) -> Result<String> {
    let uid = ["get", "namespace", "kube-system", "-o", "jsonpath={.metadata.uid}"];
    let ca = ["get", "configmap", "kube-root-ca.crt", "-n", "kube-public", "-o", "jsonpath={.data}"];
    let uid = founder.kubectl.run(&uid)?;
    let ca = founder.kubectl.wait_for_output("the cluster's CA", OUTPUT_TIMEOUT, &ca, |ca| !ca.is_empty())?;
    Ok(format!("{} {uid} {ca}", founder.cluster_id))
}

fn read_state_digests(disk: &Path) -> Result<FileDigests> {
    let mut state = MountedVar::mount_read_only(disk)?.digest_files(paths::STATE)?;
    let relative =
        |path| Path::new(path).strip_prefix(paths::STATE).with_context(|| format!("{path} is not in the state"));
    // The mesh counts its starts and stores what it learns. The agent changes these files, not the boot.
    let (counter, mesh) = (relative(paths::BOOT_COUNT)?, relative(paths::MESH_STATE)?);
    state.retain(|path, _| Path::new(path) != counter && !Path::new(path).starts_with(mesh));
    // The agent's copy of the records has the token that the console shows at each boot.
    let records = relative(paths::KNOWN_RECORDS)?;
    state.retain(|path, _| Path::new(path) != records);
    Ok(state)
}

fn check_state_is_unchanged(boot: &str, before: &FileDigests, disk: &Path) -> Result<()> {
    let changes = list_differences(before, &read_state_digests(disk)?);
    ensure!(changes.is_empty(), "the {boot} boot changed kubeboot's files: {}", changes.join("; "));
    Ok(())
}

/// Reads the boot counter from a stopped machine's disk.
fn read_boot_count(disk: &Path) -> Result<u64> {
    let var = MountedVar::mount_read_only(disk)?;
    let text = std::fs::read_to_string(var.host_path(paths::BOOT_COUNT)).context("can't read the boot counter")?;
    text.trim().parse().with_context(|| format!("the boot counter contains {text:?}"))
}
