//! etcd and the three control plane components as static pods. They have kubeadm's flags, labels, probes, ports
//! and paths (`k8s.io/kubernetes/cmd/kubeadm/app/phases/{etcd,controlplane}`, `util/staticpod`), and run from the
//! active release.
//!
//! Differences from kubeadm, and their reasons:
//! - The image is kubeboot's own and empty. The program comes from the active release through a read-only mount.
//! - Probes run more often, because a node becomes Ready only after them.
//! - Containers have no capabilities and a read-only root file system.
//! - The manifests come in two parts. Without an API server the controller-manager and the scheduler could only
//!   crash or wait, and would take CPU time that the API server needs to start.

mod apiserver;
mod controller_manager;
mod etcd;
mod flags;
mod scheduler;

use base::paths;
pub use controller_manager::NODE_MONITOR_GRACE_SECONDS;
pub use flags::list_feature_gates;
use serde_json::{Value, json};

use crate::kubernetes::{PAUSE_IMAGE, RenderContext, RenderedFile, yaml};

/// Names of the pods, in the order of their dependencies.
pub const POD_NAMES: [&str; 4] = [etcd::NAME, apiserver::NAME, controller_manager::NAME, scheduler::NAME];

/// The port on which each of [`POD_NAMES`] answers its probes.
pub const POD_PORTS: [u16; 4] = [etcd::METRICS_PORT, super::API_PORT, controller_manager::PORT, scheduler::PORT];

/// Renders the manifests that boot writes: etcd and the API server. Next to an etcd learner, which has no vote
/// yet, there is no API server. When the learner becomes a voter, the agent renders these manifests again.
pub fn render_boot_manifests(context: &RenderContext<'_>) -> Vec<RenderedFile> {
    let etcd = context.has_etcd().then(|| render_manifest(context, &etcd::build_pod(context)));
    let api_server = context.has_api_server().then(|| render_manifest(context, &apiserver::build_pod(context)));
    etcd.into_iter().chain(api_server).collect()
}

/// Renders the manifests that the agent writes once the local API server is ready.
pub fn render_agent_manifests(context: &RenderContext<'_>) -> Vec<RenderedFile> {
    if !context.has_api_server() {
        return Vec::new();
    }
    vec![
        render_manifest(context, &controller_manager::build_pod(context)),
        render_manifest(context, &scheduler::build_pod()),
    ]
}

fn render_manifest(context: &RenderContext<'_>, pod: &StaticPod) -> RenderedFile {
    RenderedFile::private(format!("{}/{}.yaml", paths::MANIFESTS, pod.name), yaml::to_string(&pod.manifest(context)))
}

/// Lists the files that a pod reads only when it starts. After a renewal of one of them the pod has to restart.
pub fn list_startup_files(name: &str) -> &'static [&'static str] {
    match name {
        etcd::NAME => etcd::STARTUP_FILES,
        apiserver::NAME => apiserver::STARTUP_FILES,
        controller_manager::NAME => controller_manager::STARTUP_FILES,
        scheduler::NAME => scheduler::STARTUP_FILES,
        _ => &[],
    }
}

/// A static pod with one container.
struct StaticPod {
    name: &'static str,
    annotations: Vec<(&'static str, String)>,
    flags: Vec<(&'static str, String)>,
    /// Also sets the pod's share of the CPU when CPU time is scarce. All pods together request as much as
    /// kubeadm's. etcd gets a larger part, because all others wait for it.
    cpu_request: &'static str,
    memory_request: Option<&'static str>,
    port: u16,
    probes: Probes,
    mounts: Vec<Mount>,
    environment: Vec<(&'static str, String)>,
}

/// Where the kubelet sends the health checks of the component.
struct Probes {
    host: String,
    scheme: &'static str,
    liveness_path: &'static str,
    readiness_path: Option<&'static str>,
}

/// A host path that the container mounts at the same path.
struct Mount {
    name: &'static str,
    path: &'static str,
    host_path_type: &'static str,
    writable: bool,
}

impl Mount {
    fn directory(name: &'static str, path: &'static str) -> Self {
        Mount { name, path, host_path_type: "Directory", writable: false }
    }

    fn file(name: &'static str, path: &'static str) -> Self {
        Mount { name, path, host_path_type: "File", writable: false }
    }

    fn writable(self) -> Self {
        Mount { writable: true, ..self }
    }

    fn volume_mount(&self) -> Value {
        json!({"name": self.name, "mountPath": self.path, "readOnly": !self.writable})
    }
}

/// How long a component may take to start before the kubelet restarts it, in seconds. There is a probe every two
/// seconds.
const STARTUP_TIMEOUT_SECONDS: u32 = 600;

/// Lists the flags that controller-manager and scheduler have in common.
fn list_controller_flags(kubeconfig: &str) -> Vec<(&'static str, String)> {
    vec![
        ("authentication-kubeconfig", kubeconfig.to_owned()),
        ("authorization-kubeconfig", kubeconfig.to_owned()),
        ("bind-address", "127.0.0.1".to_owned()),
        ("kubeconfig", kubeconfig.to_owned()),
        // A leader exits if it can't renew its lease within the deadline, and on slow hardware an API server misses
        // upstream's 10 s. The price: the next leader waits for the lease's end, 25 s longer than upstream's 15 s.
        ("leader-elect", "true".to_owned()),
        ("leader-elect-lease-duration", "40s".to_owned()),
        ("leader-elect-renew-deadline", "30s".to_owned()),
        ("profiling", "false".to_owned()),
    ]
}

impl StaticPod {
    fn locate_release(&self, context: &RenderContext<'_>) -> &'static str {
        match self.name {
            etcd::NAME if context.keeps_previous_etcd => paths::KUBELET_RELEASE_MOUNT,
            _ => paths::RELEASE_MOUNT,
        }
    }

    fn manifest(&self, context: &RenderContext<'_>) -> Value {
        let mut annotations: serde_json::Map<String, Value> =
            self.annotations.iter().map(|(key, value)| ((*key).to_owned(), json!(value))).collect();
        if let Some(digest) = context.startup_file_digests.get(self.name) {
            annotations.insert("kubeboot.local/inputs".to_owned(), json!(digest));
        }
        let release = Mount::directory("kubeboot-slot", self.locate_release(context));
        let mounts: Vec<&Mount> = self.mounts.iter().chain([&release]).collect();
        let spec = json!({
            "containers": [self.container(context, &mounts)],
            "hostNetwork": true,
            "priority": 2_000_001_000,
            "priorityClassName": "system-node-critical",
            "securityContext": {"seccompProfile": {"type": "RuntimeDefault"}},
            "volumes": mounts.iter().map(|mount| json!({
                "name": mount.name,
                "hostPath": {"path": mount.path, "type": mount.host_path_type},
            })).collect::<Vec<_>>(),
        });
        json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {
                "name": self.name,
                "namespace": "kube-system",
                "annotations": annotations,
                "labels": {"component": self.name, "tier": "control-plane"},
            },
            "spec": spec,
        })
    }

    fn container(&self, context: &RenderContext<'_>, mounts: &[&Mount]) -> Value {
        let flags = flags::combine_flags(context, self.name, &self.flags);
        let program = [format!("{}/bin/{}", self.locate_release(context), self.name)];
        // The kubelet replaces `$(NAME)` in a command, and makes one dollar sign of two.
        let flags = flags.iter().flat_map(|(name, list)| {
            let values = list.split(|it| it == ',' && *name == apiserver::ISSUER_FLAG);
            values.map(move |value| format!("--{name}={value}").replace('$', "$$"))
        });
        let mut requests = json!({"cpu": self.cpu_request});
        if let Some(memory) = self.memory_request {
            requests["memory"] = json!(memory);
        }
        // etcd answers no probe while it defragments, which takes minutes for a large database.
        let failed_probes = if self.name == etcd::NAME { 60 } else { 8 };
        let mut container = json!({
            "name": self.name,
            "image": PAUSE_IMAGE,
            "imagePullPolicy": "Never",
            "command": program.into_iter().chain(flags).collect::<Vec<_>>(),
            "ports": [{"name": "probe-port", "containerPort": self.port, "protocol": "TCP"}],
            "resources": {"requests": requests},
            "securityContext": {
                "allowPrivilegeEscalation": false,
                "capabilities": {"drop": ["ALL"]},
                "readOnlyRootFilesystem": true,
            },
            "startupProbe": self.probes.probe(self.probes.liveness_path, 2, STARTUP_TIMEOUT_SECONDS / 2),
            "livenessProbe": self.probes.probe(self.probes.liveness_path, 10, failed_probes),
            "volumeMounts": mounts.iter().map(|mount| mount.volume_mount()).collect::<Vec<_>>(),
        });
        // A restarted kubelet skips the startup probe of a running container, and would kill one that starts slowly.
        container["livenessProbe"]["initialDelaySeconds"] = json!(STARTUP_TIMEOUT_SECONDS);
        if let Some(path) = self.probes.readiness_path {
            container["readinessProbe"] = self.probes.probe(path, 5, 3);
        }
        if !self.environment.is_empty() {
            let variable = |(name, value): &(&str, String)| json!({"name": name, "value": value});
            container["env"] = self.environment.iter().map(variable).collect();
        }
        container
    }
}

impl Probes {
    /// Creates probes with the usual paths.
    fn new(host: impl ToString, scheme: &'static str) -> Self {
        Probes { host: host.to_string(), scheme, liveness_path: "/livez", readiness_path: Some("/readyz") }
    }

    fn probe(&self, path: &str, period_seconds: u32, failure_threshold: u32) -> Value {
        json!({
            "httpGet": {"host": self.host, "path": path, "port": "probe-port", "scheme": self.scheme},
            "periodSeconds": period_seconds,
            "failureThreshold": failure_threshold,
            "timeoutSeconds": 15,
        })
    }
}
