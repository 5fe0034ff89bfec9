//! What the pods of the add-ons have in common. Their image is the pause image, and their program is the release's.

use serde_json::{Value, json};

use crate::kubernetes::PAUSE_IMAGE;
use crate::kubernetes::addons::coredns;
use crate::paths;
use crate::settings::addons::NODE_LABEL;
use crate::settings::programs::merge_values;

/// The names of the binary `addons` of a release (`image/components/addons/main.go`).
pub const PROGRAMS: [&str; 6] = [
    "api-address",
    "kube-network-policies",
    "metallb-controller",
    "metallb-speaker",
    "metrics-server",
    "volume-provisioner",
];
pub(super) const CONTROL_PLANE_LABEL: &str = "node-role.kubernetes.io/control-plane";
pub(super) const SYSTEM_NAMESPACE: &str = "kube-system";
pub(super) const READ: &[&str] = &["get", "list", "watch"];
const RBAC_GROUP: &str = "rbac.authorization.k8s.io";
const NOBODY: u32 = 65534;

/// A Deployment or a DaemonSet with one container, and its service account. All have the name of the program.
pub(super) struct Workload {
    pub program: &'static str,
    pub namespace: &'static str,
    pub arguments: Vec<String>,
    /// A container with capabilities runs as root, and one without as nobody.
    pub capabilities: &'static [&'static str],
    /// The memory to request, in MiB. There is no limit, because the need grows with the cluster.
    pub memory: u32,
}

pub(super) fn build_rule(group: &str, resources: &[&str], verbs: &[&str]) -> Value {
    json!({"apiGroups": [group], "resources": resources, "verbs": verbs})
}

/// Returns a variable that the kubelet fills with a field of the pod.
pub(super) fn build_field_variable(name: &str, path: &str) -> Value {
    json!({"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}})
}

pub(super) fn build_host_path(path: &str) -> Value {
    json!({"hostPath": {"path": path, "type": "DirectoryOrCreate"}})
}

impl Workload {
    pub(super) fn build_object(&self, api_version: &str, kind: &str) -> Value {
        let metadata = json!({"name": self.program, "namespace": self.namespace, "labels": self.labels()});
        json!({"apiVersion": api_version, "kind": kind, "metadata": metadata})
    }

    pub(super) fn labels(&self) -> Value {
        json!({"k8s-app": self.program})
    }

    /// Builds the service account, with rights in the whole cluster and in its namespace.
    pub(super) fn build_account(&self, in_cluster: &[Value], in_namespace: &[Value]) -> Vec<Value> {
        let (name, mut objects) =
            (format!("kubeboot:{}", self.program), vec![self.build_object("v1", "ServiceAccount")]);
        for (kind, rules) in [("ClusterRole", in_cluster), ("Role", in_namespace)] {
            if !rules.is_empty() {
                let binding = self.build_binding(&name, kind, &name);
                let (version, metadata) = (&binding["apiVersion"], &binding["metadata"]);
                objects.extend([
                    json!({"apiVersion": version, "kind": kind, "metadata": metadata, "rules": rules}),
                    binding,
                ]);
            }
        }
        objects
    }

    /// Gives the service account a role of this kind.
    pub(super) fn build_binding(&self, name: &str, kind: &str, role: &str) -> Value {
        json!({
            "apiVersion": format!("{RBAC_GROUP}/v1"),
            "kind": format!("{kind}Binding"),
            "metadata": if kind == "Role" { json!({"name": name, "namespace": self.namespace}) } else { json!({"name": name}) },
            "roleRef": {"apiGroup": RBAC_GROUP, "kind": kind, "name": role},
            "subjects": [{"kind": "ServiceAccount", "name": self.program, "namespace": self.namespace}],
        })
    }

    /// Builds a pod's specification. `volumes` are paths in the container with their sources. `fields` are laid over
    /// the container.
    pub(super) fn build_pod(&self, volumes: &[(&str, Value)], fields: &Value) -> Value {
        let release = (paths::RELEASE_MOUNT, json!({"hostPath": {"path": paths::RELEASE_MOUNT, "type": "Directory"}}));
        let (mut mounts, mut sources) = (Vec::new(), Vec::new());
        for (path, mut source) in [release].into_iter().chain(volumes.iter().cloned()) {
            source["name"] = json!(path.rsplit('/').next());
            let is_read_only = source["hostPath"]["type"] != "DirectoryOrCreate";
            mounts.push(json!({"name": source["name"], "mountPath": path, "readOnly": is_read_only}));
            sources.push(source);
        }
        let mut container = json!({
            "name": self.program,
            "image": PAUSE_IMAGE,
            "imagePullPolicy": "Never",
            "command": [format!("{}/bin/{}", paths::RELEASE_MOUNT, self.program)],
            "args": self.arguments,
            "env": [build_field_variable("NODE_NAME", "spec.nodeName")],
            "resources": {"requests": {"cpu": "10m", "memory": format!("{}Mi", self.memory)}},
            "securityContext": {
                "capabilities": {"add": self.capabilities, "drop": ["ALL"]},
                "readOnlyRootFilesystem": true,
                "runAsUser": if self.capabilities.is_empty() { NOBODY } else { 0 },
                "seccompProfile": {"type": "RuntimeDefault"},
            },
            "terminationMessagePolicy": "FallbackToLogsOnError",
            "volumeMounts": mounts,
        });
        // The API server refuses the two together.
        if !self.capabilities.contains(&"SYS_ADMIN") {
            container["securityContext"]["allowPrivilegeEscalation"] = json!(false);
        }
        let mut variables = container["env"].as_array().cloned().unwrap_or_default();
        variables.extend(fields["env"].as_array().into_iter().flatten().cloned());
        merge_values(&mut container, fields);
        container["env"] = variables.into();
        json!({
            "containers": [container],
            "nodeSelector": {NODE_LABEL: ""},
            "serviceAccountName": self.program,
            "terminationGracePeriodSeconds": 5,
            "volumes": sources,
        })
    }

    fn build_controller(&self, kind: &str, mut pod: Value, fields: &Value) -> Value {
        merge_values(&mut pod, fields);
        let mut object = self.build_object("apps/v1", kind);
        let template = json!({"metadata": {"labels": self.labels()}, "spec": pod});
        object["spec"] = json!({"selector": {"matchLabels": self.labels()}, "template": template});
        object
    }

    /// Runs the pod on every node that it selects, whatever its taints.
    pub(super) fn build_daemon_set(&self, pod: Value) -> Value {
        let fields = json!({"priorityClassName": "system-node-critical", "tolerations": [{"operator": "Exists"}]});
        let mut object = self.build_controller("DaemonSet", pod, &fields);
        object["spec"]["updateStrategy"] = json!({"rollingUpdate": {"maxUnavailable": "10%"}});
        object
    }

    /// Runs the pod once, and on a control plane if it can, which leaves the workers' memory to users.
    pub(super) fn build_deployment(&self, pod: Value) -> Value {
        let control_plane = json!({"matchExpressions": [{"key": CONTROL_PLANE_LABEL, "operator": "Exists"}]});
        let preferences = json!([{"weight": 100, "preference": control_plane}]);
        let fields = json!({
            "affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": preferences}},
            "priorityClassName": "system-cluster-critical",
            "tolerations": coredns::list_tolerations(),
        });
        self.build_controller("Deployment", pod, &fields)
    }
}
