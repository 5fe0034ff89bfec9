//! RBAC objects: kubeadm's binding for admins, and permissions of the programs that kubeboot runs besides the API
//! server.

use serde_json::{Value, json};

/// Name of this set of objects.
pub const NAME: &str = "kubeboot";

const API_GROUP: &str = "rbac.authorization.k8s.io";

/// Returns the objects.
pub fn build_objects() -> Vec<Value> {
    vec![
        // Same as kubeadm. The certificates of kubeboot's admins have this group too.
        build_cluster_role_binding(
            "kubeadm:cluster-admins",
            "cluster-admin",
            &build_group_subject("kubeadm:cluster-admins"),
        ),
        build_cluster_role_binding(
            "kubeboot:kube-apiserver",
            "system:kubelet-api-admin",
            &build_user_subject("kube-apiserver-kubelet-client"),
        ),
        // flanneld authenticates as its node, so NodeRestriction limits it: it can write no other Node, and can
        // change neither taints nor restricted labels of its own. It also has to read how to reach the other
        // nodes.
        json!({
            "apiVersion": format!("{API_GROUP}/v1"),
            "kind": "ClusterRole",
            "metadata": {"name": "kubeboot:flannel"},
            "rules": [{"apiGroups": [""], "resources": ["nodes"], "verbs": ["get", "list", "watch"]}],
        }),
        build_cluster_role_binding("kubeboot:flannel", "kubeboot:flannel", &build_group_subject("system:nodes")),
        // A worker's agent watches the list of API servers. The list is no secret: every pod gets the address of
        // their Service.
        json!({
            "apiVersion": format!("{API_GROUP}/v1"),
            "kind": "Role",
            "metadata": {"name": "kubeboot:api-servers", "namespace": "default"},
            "rules": [{
                "apiGroups": ["discovery.k8s.io"],
                "resources": ["endpointslices"],
                "resourceNames": ["kubernetes"],
                "verbs": ["get", "list", "watch"],
            }],
        }),
        json!({
            "apiVersion": format!("{API_GROUP}/v1"),
            "kind": "RoleBinding",
            "metadata": {"name": "kubeboot:api-servers", "namespace": "default"},
            "roleRef": {"apiGroup": API_GROUP, "kind": "Role", "name": "kubeboot:api-servers"},
            "subjects": [build_group_subject("system:nodes")],
        }),
    ]
}

fn build_cluster_role_binding(name: &str, role: &str, subject: &Value) -> Value {
    json!({
        "apiVersion": format!("{API_GROUP}/v1"),
        "kind": "ClusterRoleBinding",
        "metadata": {"name": name},
        "roleRef": {"apiGroup": API_GROUP, "kind": "ClusterRole", "name": role},
        "subjects": [subject],
    })
}

fn build_group_subject(name: &str) -> Value {
    json!({"apiGroup": API_GROUP, "kind": "Group", "name": name})
}

fn build_user_subject(name: &str) -> Value {
    json!({"apiGroup": API_GROUP, "kind": "User", "name": name})
}
