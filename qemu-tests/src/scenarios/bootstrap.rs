//! Bootstraps clusters, each with another source of the machine's settings.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Error, Result, ensure};
use base::hex::encode_hex;
use base::paths;
use base::timeline::EventKind;
use configuration::settings::Role;
use configuration::settings::pinned::PinnedSettings;
use image_builder::cache::Cache;
use image_builder::command::run_command;
use image_builder::find_repository_root;
use image_builder::hardware::Hardware;
use image_builder::kubeboot_binary::BuildProfile;
use image_builder::oci::build_image_archive;
use image_builder::tools_tree::ToolsTree;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::hypervisors::{EMULATED, PROXMOX, build_hardware_spec, check_pinned_node};
use super::{attacks, consoles, guest_agent, workload};
use crate::disk::{MountedVar, run_on_esp};
use crate::kubectl::Kubectl;
use crate::machine::network::TestNetwork;
use crate::machine::{MachineSpec, Volume, report_channel};
use crate::oci;
use crate::oci::registry::Registry;
use crate::scenario::{
    ONE_MACHINE, READY_TIMEOUT, ReadyMachine, Requirements, Scenario, TestEnvironment, await_configured,
    check_contains, stop_machine,
};
use crate::test_image::TestRelease;
use crate::volumes::{self, VolumeFormat};

/// The scenarios of this file.
pub const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "A founder started by UEFI on the devices of Proxmox pulls from a mirror and serves workloads",
        requirements: Requirements { firmware: true, memory_mib: 4096, ..ONE_MACHINE },
        run: check_uefi_boot,
    },
    Scenario {
        name: "A founder from the image for bare metal serves workloads",
        requirements: Requirements { firmware: true, memory_mib: 4096, release: TestRelease::BareMetal, ..ONE_MACHINE },
        run: check_command_line_role,
    },
    Scenario {
        name: "The first command in the README starts a Ready node",
        requirements: Requirements { firmware: true, memory_mib: 4096, ..ONE_MACHINE },
        run: check_image_boot_command,
    },
    Scenario {
        name: "A founder started without firmware serves workloads",
        requirements: ONE_MACHINE,
        run: check_command_line_role,
    },
    Scenario {
        name: "A founder gets its role from a systemd credential",
        requirements: ONE_MACHINE,
        run: check_credential_role,
    },
    Scenario {
        name: "A founder gets a plain and an encrypted credential from the ESP",
        requirements: EMULATED,
        run: check_esp_credentials,
    },
    Scenario {
        name: "A founder gets its settings from NoCloud on a vfat volume",
        requirements: ONE_MACHINE,
        run: check_nocloud_vfat,
    },
    Scenario {
        name: "A founder gets its settings from NoCloud on an ISO 9660 volume",
        requirements: ONE_MACHINE,
        run: check_nocloud_iso,
    },
    Scenario {
        name: "A founder gets its settings from a ConfigDrive",
        requirements: ONE_MACHINE,
        run: check_config_drive,
    },
    Scenario {
        name: "A founder downloads the settings of its Ignition config, and boots again without the server",
        requirements: ONE_MACHINE,
        run: check_ignition,
    },
    Scenario {
        name: "A network-config sets the address of the node, whatever address the machine had before",
        requirements: ONE_MACHINE,
        run: check_network_config,
    },
    Scenario {
        name: "A founder becomes Ready with each of the other network backends",
        requirements: ONE_MACHINE,
        run: check_network_backends,
    },
];

/// flannel's backends, without the default one.
const OTHER_NETWORK_BACKENDS: [&str; 2] = ["host-gw", "wireguard"];

/// The host name is in a form that platforms use. The kernel setting is in a file that kubeboot writes only after
/// the system has read the files of that directory.
const CLOUD_CONFIG: &str = "#cloud-config
hostname: From_User-Data
write_files:
  - path: /etc/sysctl.d/99-test.conf
    content: vm.max_map_count = 262145
kubeboot:
  role: init
  node:
    labels:
      origin: user-data
";
const TOML_USER_DATA: &str =
    "#kubeboot\nrole = \"init\"\nname = \"from-user-data\"\n\n[node.labels]\norigin = \"user-data\"\n";
/// A network-config for each backend. Before it applies, the machine has another address.
const NETWORK_CONFIGS: [(&str, &str); 2] = [
    (
        "uml",
        "version: 2
ethernets:
  lan: {match: {name: vec0}, addresses: [10.77.0.200/24], gateway4: 10.77.0.1, nameservers: {addresses: [10.77.0.1]}}
",
    ),
    (
        "qemu",
        "version: 2
ethernets:
  lan: {match: {name: 'en*'}, addresses: [10.0.2.200/24], gateway4: 10.0.2.2, nameservers: {addresses: [10.0.2.3]}}
",
    ),
];
const NETWORK_POLICY: &str = r#"{"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "deny-all"},
    "spec": {"podSelector": {}, "policyTypes": ["Ingress"]}}"#;
/// What a hypervisor's template often contains: DHCP and an MTU.
const DHCP_NETWORK_CONFIG: &str = "version: 2\nethernets:\n  card: {match: {name: 'en*'}, dhcp4: true, mtu: 1400}\n";
/// A registry that exists only as a mirror.
const MIRRORED_REGISTRY: &str = "registry.example";
const META_DATA: &str = "instance-id: a-test\n";

fn check_network_backends(env: &mut TestEnvironment) -> Result<()> {
    let images = env.create_image_volume()?;
    for backend in OTHER_NETWORK_BACKENDS {
        let disk = env.create_disk()?;
        let mut spec = env.build_init_spec(&disk);
        spec.kernel_parameters.push(format!("kubeboot.network.backend={backend}"));
        spec.volumes.push(images.clone());
        let machine = env.start_machine(spec)?;
        let mut founder = env.await_ready(machine).with_context(|| backend.to_owned())?;
        let config = workload::run_on_only_node(&founder.kubectl, &["cat", "/run/kubeboot/config/flannel.json"])?;
        ensure!(config.contains(&format!("\"{backend}\"")), "flannel is configured with: {config}");
        stop_machine(&mut *founder.machine)?;
    }
    Ok(())
}

/// Runs the image as users do. Only the hypervisor and the registry belong to the tests.
fn check_uefi_boot(env: &mut TestEnvironment) -> Result<()> {
    let listener = env.network.listen()?;
    let mirror = listener.local_addr()?;
    let registry =
        Registry::serve_archive(listener, &oci::build_busybox_registry_archive()?, &env.folder.join("registry"))?;
    let files = [("user-data", CLOUD_CONFIG), ("meta-data", META_DATA), ("network-config", DHCP_NETWORK_CONFIG)];
    let volume = volumes::create_user_data_volume(&env.folder, VolumeFormat::Iso9660, "cidata", &files)?;
    let mut founder = bootstrap_with_and_check_workloads(env, |spec| {
        spec.kernel_parameters.push(format!("kubeboot.registry.mirrors={MIRRORED_REGISTRY}=http://{mirror}"));
        spec.kernel_parameters.retain(|parameter| parameter != "kubeboot.role=init");
        spec.volumes.insert(0, Volume::read_only(volume));
        spec.hardware = Some(PROXMOX);
    })?;
    let kubectl = &founder.kubectl;
    check_dhcp_address(kubectl)?;
    let origin = kubectl.run(&["get", "node", &founder.node_name, "-o", "jsonpath={.metadata.labels.origin}"])?;
    ensure!(origin == "user-data", "the node's label from the user-data is {origin:?}");
    kubectl.run(&[
        "run",
        "pulled",
        &format!("--image={MIRRORED_REGISTRY}/busybox:1"),
        "--image-pull-policy=Always",
        "--",
        "sleep",
        "86400",
    ])?;
    kubectl
        .wait_for_pods("default", READY_TIMEOUT)
        .with_context(|| format!("the mirror got these requests: {:?}", registry.requested_paths()))?;
    let requested = registry.requested_paths();
    ensure!(
        requested.iter().any(|path| path.contains("/blobs/")),
        "the pod runs, but the mirror got only these requests: {requested:?}"
    );
    attacks::check_pod_attempt_is_logged(kubectl, "client")?;
    guest_agent::check_and_shut_down(&env.network, &mut *founder.machine)
}

/// Checks that the node's address comes from DHCP, and that the network card has the MTU of the network-config.
fn check_dhcp_address(kubectl: &Kubectl) -> Result<()> {
    let address = workload::get_node_address(kubectl)?;
    let leases = workload::run_on_only_node(kubectl, &["sh", "-c", "cat /run/systemd/netif/leases/*"])?;
    ensure!(
        leases.lines().any(|line| line == format!("ADDRESS={address}")),
        "expected a DHCP lease of {address}, found: {leases}"
    );
    let mtu = workload::run_on_only_node(kubectl, &["sh", "-c", "cat /sys/class/net/en*/mtu"])?;
    ensure!(mtu.trim() == "1400", "the card's MTU is {mtu}, expected 1400, as in the network-config");
    Ok(())
}

fn check_image_boot_command(env: &mut TestEnvironment) -> Result<()> {
    let summary = env.folder.join("summary.json");
    let mut boot = Command::new(find_repository_root().join("image/boot"));
    // With the run's profile, the image is in the cache, and no build slows other machines down.
    boot.args((env.lab.profile == BuildProfile::Shipped).then_some("--shipped"));
    boot.arg("--json").arg(&summary).args(["--once", "kubeboot.role=init"]);
    run_command(&mut boot, "boot a machine with image/boot")?;
    let text = fs::read_to_string(&summary).context("image/boot wrote no summary")?;
    let summary: Value = serde_json::from_str(&text).with_context(|| text.clone())?;
    ensure!(summary["ready"] == true && summary["node"].is_string(), "image/boot reported: {text}");
    Ok(())
}

fn check_command_line_role(env: &mut TestEnvironment) -> Result<()> {
    stop_machine(&mut *bootstrap_and_check_workloads(env)?.machine)
}

/// Bootstraps a cluster, runs workloads, and checks that the versions it reports are those of the release.
///
/// # Errors
/// The machine does not become Ready, or something does not work.
pub(super) fn bootstrap_and_check_workloads(env: &mut TestEnvironment) -> Result<ReadyMachine> {
    bootstrap_with_and_check_workloads(env, |_| ())
}

/// Does the same with a machine whose spec `extend` changes.
fn bootstrap_with_and_check_workloads(
    env: &mut TestEnvironment,
    extend: impl FnOnce(&mut MachineSpec),
) -> Result<ReadyMachine> {
    let disk = env.create_disk()?;
    let mut spec = env.build_init_spec(&disk);
    spec.volumes.push(env.create_image_volume()?);
    extend(&mut spec);
    let has_screen = spec.hardware.is_some_and(|hardware| hardware.has_screen);
    let machine = env.start_machine(spec)?;
    let mut founder = env.await_ready(machine)?;
    founder.kubectl.wait_for_pods("kube-system", READY_TIMEOUT)?;
    workload::check_workload(&founder)?;
    let console =
        if has_screen { consoles::read_ready_screen(&mut founder)? } else { founder.machine.console().text() };
    check_contains(&console, &["[done]", "To add a machine:", "kubeboot.role=worker"])?;
    // This founder has generated its seed. The founder that a worker joins was given one.
    ensure!(
        !console.contains("kb1s-") && !console.contains("kb1c-"),
        "the console shows the seed or a control plane's token"
    );
    let expected = format!("v{}", env.lab.kubernetes_version);
    let kubelet = ["get", "node", &founder.node_name, "-o", "jsonpath={.status.nodeInfo.kubeletVersion}"];
    let kubelet = founder.kubectl.run(&kubelet)?;
    ensure!(kubelet == expected, "the node reports Kubernetes {kubelet}, expected {expected}");
    let server = founder.kubectl.run(&["get", "--raw=/version"])?;
    ensure!(server.contains(&format!("{expected:?}")), "the API server reports {server}, expected {expected}");
    check_node_state(&founder.kubectl)?;
    Ok(founder)
}

/// Checks what is visible only on the machine itself.
fn check_node_state(kubectl: &Kubectl) -> Result<()> {
    let images =
        workload::run_on_only_node(kubectl, &["/run/kubeboot/slot/bin/ctr", "--namespace=k8s.io", "images", "list"])?;
    let pinned = |line: &str| line.starts_with(oci::BUSYBOX_IMAGE) && line.contains("io.cri-containerd.pinned=pinned");
    ensure!(images.lines().any(pinned), "the volume's image is not pinned, so the kubelet may delete it:\n{images}");
    let mounts = workload::run_on_only_node(kubectl, &["cat", "/proc/self/mounts"])?;
    let quotas = |line: &str| line.contains(" /var ext4 ") && line.contains("prjquota");
    ensure!(mounts.lines().any(quotas), "/var has no project quotas:\n{mounts}");
    kubectl.apply(NETWORK_POLICY)?;
    let status = workload::run_kubeboot(kubectl, None, &["status"])?;
    ensure!(!status.contains("NOT ENFORCED"), "a new cluster does not enforce a NetworkPolicy:\n{status}");
    kubectl.run(&["delete", "networkpolicy", "deny-all"]).map(drop)
}

fn check_credential_role(env: &mut TestEnvironment) -> Result<()> {
    let disk = env.create_disk()?;
    let mut spec = env.build_spec(&disk);
    spec.credentials.push(("kubeboot.role".into(), b"init".to_vec()));
    spec.credentials.push(("kubeboot.config".into(), b"name = \"from-credential\"\n".to_vec()));
    let machine = env.start_machine(spec)?;
    let founder = env.await_ready(machine)?;
    founder.kubectl.run(&["get", "node", "from-credential"]).map(drop)
}

fn check_esp_credentials(env: &mut TestEnvironment) -> Result<()> {
    let spec = build_hardware_spec(env, Hardware::VIRTIO)?;
    let [role, plain, encrypted] = ["kubeboot.role.cred", "config", "kubeboot.config.cred"]
        .map(|name| env.folder.join(name).display().to_string());
    fs::write(&role, "init\n")?;
    fs::write(&plain, "name = \"from-the-esp\"\n")?;
    let mut encrypt = ToolsTree::ensure(&Cache::open()?)?.command("systemd-creds");
    run_command(encrypt.args(["encrypt", "--with-key=null", &plain, &encrypted]), "encrypt a credential")?;
    run_on_esp(&spec.disk, "mmd", &["::/loader/credentials"])?;
    run_on_esp(&spec.disk, "mcopy", &[&role, &encrypted, "::/loader/credentials"])?;
    check_pinned_node(&mut *env.start_machine(spec.clone())?, &spec, "from-the-esp", &TestNetwork::machine_address(0))
}

fn check_nocloud_vfat(env: &mut TestEnvironment) -> Result<()> {
    let files = [("user-data", CLOUD_CONFIG), ("meta-data", META_DATA)];
    let volume = volumes::create_user_data_volume(&env.folder, VolumeFormat::Vfat, "cidata", &files)?;
    check_user_data_settings(env, volume)
}

fn check_nocloud_iso(env: &mut TestEnvironment) -> Result<()> {
    let files = [("user-data", TOML_USER_DATA), ("meta-data", META_DATA)];
    let volume = volumes::create_user_data_volume(&env.folder, VolumeFormat::Iso9660, "cidata", &files)?;
    check_pinned_settings(env, volume, "cidata")
}

fn check_config_drive(env: &mut TestEnvironment) -> Result<()> {
    let files =
        [("openstack/latest/user_data", CLOUD_CONFIG), ("openstack/latest/meta_data.json", "{\"uuid\": \"a-test\"}")];
    let volume = volumes::create_user_data_volume(&env.folder, VolumeFormat::Iso9660, "config-2", &files)?;
    check_pinned_settings(env, volume, "config-2")
}

fn check_ignition(env: &mut TestEnvironment) -> Result<()> {
    // A registry serves any blob by its digest, so it can be the web server.
    let archive = env.folder.join("settings.tar");
    fs::write(&archive, build_image_archive("a/settings:1", &json!({}), TOML_USER_DATA.as_bytes())?)?;
    let (listener, address) = env.backend.listen_for_machines(&env.network)?;
    let server = Registry::serve_archive(listener, &archive, &env.folder.join("registry"))?;
    let digest = encode_hex(&Sha256::digest(TOML_USER_DATA));
    // systemd-resolved knows the host by this name, so the static kubeboot has to resolve a name.
    let (_, port) = address.rsplit_once(':').context("the server has no port")?;
    let source = format!("http://_gateway:{port}/v2/settings/blobs/sha256:{digest}");
    let contents = json!({"source": source, "verification": {"hash": format!("sha256-{digest}")}});
    let config = json!({
        "ignition": {"version": "3.4.0"},
        "storage": {"files": [{"path": "/etc/kubeboot/kubeboot.toml", "contents": contents}]},
        "systemd": {"units": [{"name": "docker.service", "enabled": true}]},
    });
    let volume = volumes::create_user_data_volume(
        &env.folder,
        VolumeFormat::Vfat,
        "cidata",
        &[("user-data", &config.to_string())],
    )?;
    let disk = env.create_disk()?;
    let mut start_machine = || {
        let mut spec = env.build_spec(&disk);
        spec.volumes.push(Volume::read_only(volume.clone()));
        env.start_machine(spec)
    };
    let mut machine = start_machine()?;
    await_configured(&*machine)?;
    check_contains(&machine.console().text(), &["not applied: systemd"])?;
    machine.cut_power()?;
    drop((machine, server));
    let machine = start_machine()?;
    env.await_ready(machine)?.kubectl.run(&["get", "node", "from-user-data"]).map(drop)
}

fn check_network_config(env: &mut TestEnvironment) -> Result<()> {
    let (_, network_config) = NETWORK_CONFIGS
        .iter()
        .find(|(backend, _)| *backend == env.backend.name())
        .context("no network-config for this kind of machine")?;
    let files = [("user-data", CLOUD_CONFIG), ("meta-data", META_DATA), ("network-config", *network_config)];
    let volume = volumes::create_user_data_volume(&env.folder, VolumeFormat::Vfat, "cidata", &files)?;
    let disk = env.create_disk()?;
    let mut spec = env.build_spec(&disk);
    spec.volumes.push(Volume::read_only(volume));
    spec.volumes.push(env.create_image_volume()?);
    let machine = env.start_machine(spec)?;
    let server =
        report_channel::wait_for_event(
            machine.report(),
            "an admin's certificate",
            READY_TIMEOUT,
            |event| match event {
                EventKind::AdminCertificate { server, .. } => Some(server.clone()),
                _ => None,
            },
        )?;
    ensure!(server.ends_with(".200:6443"), "the API server has the wrong address: {server}");
    if !env.backend.has_shared_network() {
        // QEMU's user network forwards the host's connections only to the address that the machine had before.
        return Ok(());
    }
    let mut founder = env.await_ready_at(machine, &server)?;
    let address = workload::get_node_address(&founder.kubectl)?;
    ensure!(server == format!("https://{address}:6443"), "the API server is at {server}, the node at {address}");
    let addresses =
        workload::run_on_only_node(&founder.kubectl, &["ip", "-4", "-o", "address", "show", "scope", "global"])?;
    let card_count = addresses.lines().filter(|line| line.contains(": vec") || line.contains(": en")).count();
    ensure!(card_count == 1 && addresses.contains(&address), "the machine has the addresses: {addresses}");
    stop_machine(&mut *founder.machine)
}

/// Checks that the machine's disk contains the role and the settings of the user-data. That such a machine
/// becomes Ready is tested with a vfat volume.
fn check_pinned_settings(env: &mut TestEnvironment, volume: PathBuf, label: &str) -> Result<()> {
    let disk = env.create_disk()?;
    let mut spec = env.build_spec(&disk);
    spec.volumes.push(Volume::read_only(volume));
    let mut machine = env.start_machine(spec)?;
    await_configured(&*machine)?;
    machine.cut_power()?;
    let var = MountedVar::mount_read_only(&disk)?;
    let text =
        fs::read_to_string(var.host_path(paths::PINNED_SETTINGS)).context("the machine has no settings on its disk")?;
    let pinned = PinnedSettings::parse(&text).map_err(Error::msg).with_context(|| text.clone())?;
    let role = pinned.origins.get("role").map(ToString::to_string).unwrap_or_default();
    let labels = &pinned.settings.node.labels;
    ensure!(
        pinned.settings.role == Some(Role::Init)
            && role.contains(label)
            && labels.get("origin").is_some_and(|origin| origin == "user-data")
            && var.host_path(paths::CLUSTER_RECORD).is_file(),
        "the machine stored these settings: {text}"
    );
    Ok(())
}

fn check_user_data_settings(env: &mut TestEnvironment, volume: PathBuf) -> Result<()> {
    let disk = env.create_disk()?;
    let mut spec = env.build_spec(&disk);
    spec.volumes.push(Volume::read_only(volume));
    spec.volumes.push(env.create_image_volume()?);
    let machine = env.start_machine(spec)?;
    let founder = env.await_ready(machine)?;
    let get_label = ["get", "node", "from-user-data", "-o", "jsonpath={.metadata.labels.origin}"];
    founder
        .kubectl
        .wait_for_output("the node's label from the user-data", READY_TIMEOUT, &get_label, |label| label == "user-data")
        .context("the settings in the user-data were not applied")?;
    let setting = workload::run_on_only_node(&founder.kubectl, &["cat", "/proc/sys/vm/max_map_count"])?;
    ensure!(setting.trim() == "262145", "vm.max_map_count is {setting}, expected 262145, as in the user-data");
    Ok(())
}
