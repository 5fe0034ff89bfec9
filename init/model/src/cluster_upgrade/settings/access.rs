//! What nodes may read for the cluster's settings.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use crate::cluster_records::objects::NAMESPACE;
use crate::cluster_upgrade::UpgradeState;

const GROUP: &str = "rbac.authorization.k8s.io";
/// The label of the Role and the RoleBinding of each Secret.
pub const SECRET_LABEL: &str = "kubeboot.local/registry-credentials";

fn build_role(kind: &str, name: &str, rule: &Value, subjects: &[(&str, String)]) -> [Value; 2] {
    let metadata = match kind {
        "Role" => json!({"name": name, "namespace": NAMESPACE, "labels": {SECRET_LABEL: ""}}),
        _ => json!({"name": name}),
    };
    let subjects: Vec<_> =
        subjects.iter().map(|(kind, name)| json!({"apiGroup": GROUP, "kind": kind, "name": name})).collect();
    let version = format!("{GROUP}/v1");
    let binding = json!({
        "apiVersion": version,
        "kind": format!("{kind}Binding"),
        "metadata": metadata,
        "roleRef": {"apiGroup": GROUP, "kind": kind, "name": name},
        "subjects": subjects,
    });
    [json!({"apiVersion": version, "kind": kind, "metadata": metadata, "rules": [rule]}), binding]
}

/// Builds the permissions of nodes. Each may ask a kubelet for its configuration. It may read a Secret if a part with
/// that Secret is for all nodes or names it, and if it holds a lease with such a part.
pub fn build_objects(state: &UpgradeState) -> Vec<Value> {
    let Some(rollout) = &state.settings else { return Vec::new() };
    let all_nodes = || ("Group", "system:nodes".to_owned());
    let rule = json!({"apiGroups": [""], "resources": ["nodes/configz"], "verbs": ["get"]});
    let mut objects = Vec::from(build_role("ClusterRole", "kubeboot:settings", &rule, &[all_nodes()]));
    let mut readers: BTreeMap<&str, BTreeSet<_>> = BTreeMap::new();
    for (index, part) in rollout.revision.parts.iter().enumerate() {
        let Some(secret) = part.find_secret() else { continue };
        let leases =
            state.leases.iter().filter(|(_, lease)| lease.number > rollout.number && lease.parts.contains(&index));
        let names = leases.map(|(name, _)| name).chain(part.names.iter().filter(|_| part.labels.is_empty()));
        let readers = readers.entry(secret).or_default();
        match part.names.is_empty() && part.labels.is_empty() {
            true => _ = readers.insert(all_nodes()),
            false => readers.extend(names.map(|name| ("User", format!("system:node:{name}")))),
        }
    }
    for (secret, subjects) in readers {
        let rule = json!({"apiGroups": [""], "resources": ["secrets"], "resourceNames": [secret], "verbs": ["get"]});
        objects.extend(build_role("Role", &format!("kubeboot:secret:{secret}"), &rule, &Vec::from_iter(subjects)));
    }
    objects
}
