//! A machine that kubeadm makes into a cluster: kubeboot's OS and programs, with all images already imported.
//!
//! It differs from a usual installation in three ways: its certificate authority exists already, its images share one
//! layer, and flanneld runs as a plain process instead of a DaemonSet.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use image_builder::cache::Cache;
use image_builder::command::{capture_output, run_command};
use image_builder::components::{self, ComponentSource};
use image_builder::host;
use image_builder::oci::build_image_archive;
use image_builder::tar::TarWriter;
use serde_json::json;

use super::baseline::{Baseline, build_spec_with_unit};
use super::copy_boot_disk;
use crate::disk::MountedVar;
use crate::kubectl::Kubectl;
use crate::machine::{Machine, MachineSpec};
use crate::oci;
use crate::scenario::{READY_TIMEOUT, TestEnvironment};

/// The programs in the image, which gets each name that kubeadm asks for.
const PROGRAMS: [&str; 3] = ["kube", "etcd", "coredns"];
const KUBE_LINKS: [&str; 4] = ["kube-apiserver", "kube-controller-manager", "kube-scheduler", "kube-proxy"];
/// kube-proxy needs it.
const NFT: &str = "/usr/sbin/nft";

/// The disk with the images, the volume with kubeadm and its files, and kubectl for the cluster.
pub struct Kubeadm {
    disk: PathBuf,
    volume: PathBuf,
    kubectl: Kubectl,
}

/// Builds kubeadm and its images, and boots a new disk once to import them.
///
/// # Errors
/// A build fails, or the machine does not power off.
pub fn prepare_kubeadm(env: &mut TestEnvironment, baseline: &Baseline) -> Result<Kubeadm> {
    let (disk, volume) = (env.create_disk_for("kubeadm")?, create_volume(env, baseline)?);
    let kubeadm = Kubeadm { disk, volume, kubectl: baseline.kubectl.clone() };
    let spec = kubeadm.build_spec(env, &kubeadm.disk, "prepare");
    env.start_machine(spec)?.wait_until_stopped(READY_TIMEOUT).context("the import of kubeadm's images")?;
    Ok(kubeadm)
}

impl Kubeadm {
    /// Copies the disk that has the images, and no cluster yet.
    pub fn copy_disk(&self, env: &TestEnvironment, name: &str) -> Result<PathBuf> {
        copy_boot_disk(env, &self.disk, name)
    }

    /// Powers on a copy of the prepared machine, which runs `kubeadm init`.
    pub fn start_machine(&self, env: &mut TestEnvironment) -> Result<(Box<dyn Machine>, Kubectl)> {
        let spec = self.build_spec(env, &self.copy_disk(env, "kubeadm")?, "init");
        let machine = env.start_machine(spec)?;
        let kubectl = Kubectl { server_url: Some(machine.api_endpoint().url), ..self.kubectl.clone() };
        Ok((machine, kubectl))
    }

    fn build_spec(&self, env: &TestEnvironment, disk: &Path, action: &str) -> MachineSpec {
        let unit = format!(
            "[Unit]\nRequires=kubeboot-slot.service\nFailureAction=poweroff\n\
             After=kubeboot-slot.service systemd-networkd.service systemd-resolved.service\n\
             [Service]\nStandardOutput=journal+console\n\
             ExecStartPre=mount --mkdir -o ro LABEL=kubeadm /run/kubeadm-files\n\
             ExecStart=sh /run/kubeadm-files/start {action}\n"
        );
        build_spec_with_unit(env, disk, &self.volume, &unit)
    }
}

/// kubeadm's defaults, except for what a single node with one processor, a read-only `/usr` and no iptables needs.
fn render_config(kubernetes_version: &str) -> String {
    let plugins = "/var/lib/kubelet/volume-plugins";
    let documents = [
        json!({
            "apiVersion": "kubeadm.k8s.io/v1beta4", "kind": "InitConfiguration",
            "nodeRegistration": {"taints": [], "ignorePreflightErrors": ["NumCPU", "SystemVerification"]},
        }),
        json!({
            "apiVersion": "kubeadm.k8s.io/v1beta4", "kind": "ClusterConfiguration",
            "kubernetesVersion": kubernetes_version,
            "networking": {"podSubnet": "10.244.0.0/16"},
            "apiServer": {"certSANs": ["127.0.0.1"]},
            "controllerManager": {"extraArgs": [{"name": "flex-volume-plugin-dir", "value": plugins}]},
        }),
        json!({
            "apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration",
            "volumePluginDir": plugins, "makeIPTablesUtilChains": false,
        }),
        json!({"apiVersion": "kubeproxy.config.k8s.io/v1alpha1", "kind": "KubeProxyConfiguration", "mode": "nftables"}),
    ];
    documents.map(|document| format!("---\n{document}\n")).concat()
}

fn create_volume(env: &TestEnvironment, baseline: &Baseline) -> Result<PathBuf> {
    let (cache, tree) = (Cache::open()?, env.folder.join("kubeadm.files"));
    fs::create_dir_all(&tree).with_context(|| format!("can't create {}", tree.display()))?;
    let var = MountedVar::mount_read_only(&baseline.disk)?;
    let authority = ["crt", "key"].map(|end| var.host_path(&format!("/var/lib/kubeboot/kubernetes/pki/ca.{end}")));
    let mut copy = Command::new("cp");
    copy.arg("--recursive").args(authority).arg(baseline.files.join("config"));
    copy.args([components::build_kubeadm(&cache)?, oci::build_busybox_archive()?]).arg(&tree);
    run_command(&mut copy, "collect kubeadm's files")?;
    for (name, contents) in [
        ("start", include_bytes!("kubeadm.sh").to_vec()),
        ("kubeadm.yaml", render_config(&env.lab.kubernetes_version).into_bytes()),
        ("programs.tar", build_programs_archive(&cache)?),
    ] {
        fs::write(tree.join(name), contents).with_context(|| format!("can't write kubeadm's {name}"))?;
    }
    let volume = env.folder.join("kubeadm.img");
    let mut mkfs = Command::new("mkfs.ext4");
    mkfs.args(["-q", "-F", "-L", "kubeadm", "-d"]).args([&tree, &volume]).arg("640M");
    run_command(&mut mkfs, "create kubeadm's volume")?;
    fs::remove_dir_all(&tree).with_context(|| format!("can't remove {}", tree.display()))?;
    Ok(volume)
}

/// Builds an image with the release's programs, and with the host's `nft`. Only CoreDNS's pods name no command.
fn build_programs_archive(cache: &Cache) -> Result<Vec<u8>> {
    host::ensure_packages(&["nftables"])?;
    let release = components::collect_components(cache, &ComponentSource::default())?;
    let libraries = capture_output(Command::new("ldd").arg(NFT), "list the libraries of nft")?;
    let of_host = libraries.split_whitespace().filter(|word| word.starts_with('/')).chain([NFT]);
    let mut files: Vec<_> = of_host.map(|path| (path[1..].to_owned(), PathBuf::from(path))).collect();
    for program in PROGRAMS {
        let source = release.files.get(&format!("bin/{program}")).with_context(|| format!("no {program} was built"))?;
        files.push((format!("usr/local/bin/{program}"), source.clone()));
    }
    let folders: BTreeSet<_> = files.iter().flat_map(|(name, _)| Path::new(name).ancestors().skip(1)).collect();
    let mut layer = TarWriter::default();
    for folder in folders.iter().filter_map(|folder| folder.to_str()).filter(|folder| !folder.is_empty()) {
        layer.add_directory(folder, 0o755)?;
    }
    for (name, source) in &files {
        layer.add_file(name, 0o755, &fs::read(source).with_context(|| format!("can't read {}", source.display()))?)?;
    }
    KUBE_LINKS.iter().try_for_each(|link| layer.add_symlink(&format!("usr/local/bin/{link}"), "kube"))?;
    let container = json!({"Env": ["PATH=/usr/local/bin:/usr/sbin"], "Entrypoint": ["coredns"]});
    build_image_archive("kubeboot-tests.local/programs:1", &container, &layer.finish())
}
