//! Objects that the agent keeps applied in the cluster with server-side apply.

pub mod admission;
pub mod certificate_requests;
pub mod coredns;
pub mod inventory;
pub mod node_networks;
pub mod rbac;
pub mod removed_nodes;

use std::collections::BTreeMap;

use serde_json::Value;

use crate::newer_data::{NewerData, ReadError};
use crate::settings::Settings;

/// The add-ons that the setting `addons` can name.
pub const ADDON_NAMES: [&str; 1] = [coredns::NAME];

/// Whether this release has the add-on. Any other name comes from a newer kubeboot.
pub fn is_known_addon(name: &str) -> bool {
    name == rbac::NAME || ADDON_NAMES.contains(&name)
}

/// Says for each name that this release does not know why it neither applies nor deletes that add-on.
pub fn describe_newer_addons<'a>(names: impl IntoIterator<Item = &'a String>) -> Vec<String> {
    let describe = |name| ReadError::Newer(NewerData::new("the list of add-ons", format!("the add-on {name:?}")));
    names.into_iter().filter(|name| !is_known_addon(name)).map(|name| describe(name).to_string()).collect()
}

/// A named set of objects.
#[derive(Debug, Clone, PartialEq)]
pub struct AddOn {
    /// Its name in the setting `addons`, or [`rbac::NAME`].
    pub name: &'static str,
    /// Its objects, in the order in which to apply them.
    pub objects: Vec<Value>,
}

/// Facts that add-ons depend on, besides the settings.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AddOnInputs {
    /// Whether the machine has DNS servers.
    pub has_name_servers: bool,
    /// Number of nodes in the cluster. All numbers from two on have the same effect.
    pub node_count: usize,
}

/// Builds all objects to apply: first those of every kubeboot cluster, then the add-ons of the settings in their
/// order.
pub fn build_addons(settings: &Settings, inputs: &AddOnInputs) -> Vec<AddOn> {
    let mut addons = vec![AddOn { name: rbac::NAME, objects: rbac::build_objects() }];
    for name in &settings.addons {
        if name == coredns::NAME {
            addons.push(AddOn { name: coredns::NAME, objects: coredns::build_objects(settings, inputs) });
        }
    }
    addons
}

/// Returns the labels of a control plane's Node that its kubelet must not set itself: kubeadm's and those of the
/// settings.
pub fn build_control_plane_labels(settings: &Settings) -> BTreeMap<String, String> {
    let mut labels = settings.node.labels.clone();
    labels.insert("node-role.kubernetes.io/control-plane".to_owned(), String::new());
    // As kubeadm does: external load balancers send no traffic for other Services to this node.
    labels.insert("node.kubernetes.io/exclude-from-external-load-balancers".to_owned(), String::new());
    labels
}

#[cfg(test)]
mod tests {
    use crate::kubernetes::addons::*;
    use crate::kubernetes::{sample, yaml};

    #[test]
    fn addon_objects_match_snapshots() {
        let mut settings = sample::settings();
        settings.addons = vec!["coredns".into()];
        for addon in build_addons(&settings, &AddOnInputs { has_name_servers: true, ..AddOnInputs::default() }) {
            let documents: Vec<String> = addon.objects.iter().map(yaml::to_string).collect();
            insta::assert_snapshot!(addon.name, documents.join("---\n"));
        }
    }

    #[test]
    fn coredns_runs_two_replicas_from_two_nodes_on() {
        let mut settings = sample::settings();
        settings.addons = vec!["coredns".into()];
        let replicas = |node_count| {
            let addons = build_addons(&settings, &AddOnInputs { node_count, ..AddOnInputs::default() });
            let mut objects = addons.iter().flat_map(|addon| &addon.objects);
            objects.find(|object| object["kind"] == "Deployment")?["spec"]["replicas"].as_u64()
        };
        assert_eq!([0, 1, 2, 7].map(replicas), [1, 1, 2, 2].map(Some));
    }

    #[test]
    fn coredns_without_name_servers_does_not_forward() {
        let mut settings = sample::settings();
        settings.addons = vec!["coredns".into()];
        let text = |has_name_servers| {
            format!("{:?}", build_addons(&settings, &AddOnInputs { has_name_servers, ..AddOnInputs::default() }))
        };
        assert!(text(true).contains("forward . /etc/resolv.conf"));
        assert!(!text(false).contains("forward"));
    }
}
