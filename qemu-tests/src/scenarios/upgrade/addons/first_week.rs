//! What popular programs expect of a node (`docs/software.md`).

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};
use image_builder::cache::{Cache, CacheKey, EntryCheck};
use image_builder::command::{capture_output, run_command};
use image_builder::components::{ComponentSource, collect_components};
use image_builder::find_repository_root;
use image_builder::oci::build_image_archive;
use image_builder::tar::TarWriter;
use serde_json::json;

use super::{add_volume, await_addons, await_text, build_pod, prometheus, run_cases, run_script, start_pod};
use crate::kubectl::command_in_namespace;
use crate::machine::network::GATEWAY_ADDRESS;
use crate::oci::registry::Registry;
use crate::scenario::{TestEnvironment, check_contains};
use crate::scenarios::join::FOUNDER;
use crate::scenarios::upgrade::cluster::{REFUSED, UpgradeCluster};

const HELM: &str = "kubernetes-helm";

pub(in crate::scenarios::upgrade) fn check_software(env: &mut TestEnvironment) -> Result<()> {
    let cluster = &mut UpgradeCluster::start_with(env, &[], |spec| {
        let parameters =
            ["kubeboot.metrics.listen=network".to_owned(), format!("kubeboot.network.allow-to={GATEWAY_ADDRESS}/32")];
        spec.kernel_parameters.extend(parameters);
    })?;
    await_addons(cluster)?;
    run_cases(
        cluster,
        &[
            ("Prometheus has every target up", &prometheus::check_targets),
            ("the balancer, /opt and a camera's port are open", &check_host),
            ("a chained plugin adds an interface", &check_chained_plugin),
            ("Helm installs upstream's chart, through a mirror that a pod has set", &check_chart),
        ],
    )
}

fn check_host(cluster: &mut UpgradeCluster) -> Result<()> {
    let kubectl = &cluster.kubectl;
    let ready = "/run/kubeboot/slot/bin/kubectl --kubeconfig /etc/kubernetes/admin.conf --server https://127.0.0.1:7445 \
                 --tls-server-name kubernetes get --raw /readyz";
    run_script(kubectl, FOUNDER, ready)?;
    let volume = json!({"hostPath": {"path": "/opt/local-path-provisioner", "type": "DirectoryOrCreate"}});
    let mut pod = add_volume(build_pod("writer", FOUNDER, "echo written > /data/file; exec sleep 86400"), volume);
    pod["metadata"]["namespace"] = json!("kube-system");
    start_pod(kubectl, &pod)?;
    run_script(kubectl, FOUNDER, "grep written /var/opt/local-path-provisioner/file")?;
    let _camera = cluster.env.network.run_inside(|| std::net::TcpListener::bind((GATEWAY_ADDRESS, 7441)))??;
    kubectl.exec("kube-system/writer", &["nc", "-w", "10", GATEWAY_ADDRESS, "7441", "-e", "true"]).map(drop)
}

/// Does what Multus and Istio do: a pod puts a plugin into `/opt/cni/bin`, and a configuration in front of the node's
/// own. The plugin starts those of the release from that folder.
fn check_chained_plugin(cluster: &mut UpgradeCluster) -> Result<()> {
    let plugin = r#"#!/bin/sh
config=$(cat)
echo '{"cniVersion": "1.0.0", "name": "second", "type": "macvlan", "master": "vec0",
  "ipam": {"type": "static", "addresses": [{"address": "10.77.0.77/24"}]}}' |
  CNI_IFNAME=net1 CNI_ARGS= CNI_PATH=/opt/cni/bin /opt/cni/bin/macvlan >&2
echo "$config" | /opt/cni/bin/tuning"#;
    let chain = r#"s/{"type": "portmap"/{"type": "second", "sysctl": {"net.core.somaxconn": "77"}}, &/"#;
    let install = format!(
        "cat > /opt/cni/bin/second <<'END'\n{plugin}\nEND\nchmod +x /opt/cni/bin/second\ncd /etc/cni/net.d\n\
         sed '{chain}' 10-containerd-net.conflist > /tmp/chained; mv /tmp/chained 00-chained.conflist"
    );
    let kubectl = &cluster.kubectl;
    run_script(kubectl, FOUNDER, &install)?;
    let started = start_pod(
        kubectl,
        &build_pod("two-networks", FOUNDER, "ip address; cat /proc/sys/net/core/somaxconn; exec sleep 86400"),
    );
    let log = started.and_then(|()| await_text(kubectl, &["logs", "two-networks"], "\n77\n"));
    kubectl.run(&["delete", "pod", "two-networks"])?;
    run_script(kubectl, FOUNDER, "rm -f /etc/cni/net.d/00-chained.conflist")?;
    check_contains(&log?, &["10.244.0.", "10.77.0.77/24"])
}

/// Returns Helm as conda-forge has built it.
fn download_helm() -> Result<PathBuf> {
    let folder =
        Cache::open()?.get_or_create("helm", &CacheKey::builder("helm 1").finish(), EntryCheck::Listing, |folder| {
            let mut download = Command::new("micromamba");
            download.args([
                "create",
                "--yes",
                "--quiet",
                "--override-channels",
                "--channel",
                "conda-forge",
                "--prefix",
            ]);
            run_command(download.arg(folder.join("helm")).arg(HELM), "download Helm with micromamba")
        })?;
    Ok(folder.join("helm/bin/helm"))
}

/// Serves the release's metrics-server under upstream's name.
fn serve_image(cluster: &UpgradeCluster) -> Result<(Registry, String)> {
    let (mut layer, release) =
        (TarWriter::default(), collect_components(&Cache::open()?, &ComponentSource::default())?);
    layer.add_file("metrics-server", 0o755, &fs::read(&release.files["bin/addons"])?)?;
    let name = "registry.k8s.io/metrics-server/metrics-server:test";
    let (archive, env) = (cluster.env.folder.join("metrics-server.tar"), &cluster.env);
    fs::write(&archive, build_image_archive(name, &json!({"Entrypoint": ["/metrics-server"]}), &layer.finish())?)?;
    let (listener, address) = env.backend.listen_for_machines(&env.network)?;
    Ok((Registry::serve_archive(listener, &archive, &env.folder.join("registry"))?, address))
}

fn check_chart(cluster: &mut UpgradeCluster) -> Result<()> {
    cluster.run_on_founder(&["addon", "disable", "metrics"], 0, &[])?;
    let (_registry, address) = serve_image(cluster)?;
    let folder = "/etc/containerd/certs.d/registry.k8s.io";
    run_script(
        &cluster.kubectl,
        FOUNDER,
        &format!("mkdir -p {folder}; echo '[host.\"http://{address}\"]' > {folder}/hosts.toml"),
    )?;
    let mut module = Command::new("go");
    module.current_dir(find_repository_root().join("image/components/addons"));
    let module: serde_json::Value =
        capture_output(module.args(["mod", "download", "-json", "sigs.k8s.io/metrics-server"]), "find the chart")?
            .parse()?;
    let values = json!({
        "image": {"tag": "test"},
        "args": ["--kubelet-certificate-authority=/ca/ca.crt"],
        "extraVolumes": [{"name": "ca", "configMap": {"name": "kubelet-serving-ca"}}],
        "extraVolumeMounts": [{"name": "ca", "mountPath": "/ca"}],
    });
    let file = cluster.env.folder.join("values.json");
    fs::write(&file, values.to_string())?;
    let mut helm = command_in_namespace(Some(cluster.env.network.namespace()), &download_helm()?.to_string_lossy());
    helm.args([
        "install",
        "metrics-server",
        &format!("{}/charts/metrics-server", module["Dir"].as_str().context("Go names no folder")?),
    ]);
    helm.args(["--namespace=kube-system", "--wait", "--values"])
        .arg(file)
        .arg("--kubeconfig")
        .arg(&cluster.kubectl.kubeconfig);
    run_command(helm.env("HOME", &cluster.env.folder).env("no_proxy", "*"), "install the chart")?;
    await_text(&cluster.kubectl, &["top", "nodes"], "Mi")?;
    cluster.run_on_founder(&["addon", "enable", "metrics"], REFUSED, &["that is not kubeboot's"]).map(drop)
}
