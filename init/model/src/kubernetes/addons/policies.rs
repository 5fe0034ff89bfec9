//! The add-on `policies`: kube-network-policies on every node (`image/components/addons/policies.go`).

use std::fmt::Write as _;

use serde_json::{Value, json};

use crate::kubernetes::addons::AddOnInputs;
use crate::kubernetes::addons::rbac::{READ, build_named_rule, build_rule};
use crate::kubernetes::addons::workload::{SYSTEM_NAMESPACE, VolumeSource, Workload};
use crate::kubernetes::firewall::nftables_family;
use crate::settings::Settings;

pub const NAME: &str = crate::settings::addons::POLICIES;
pub const PROGRAM: &str = "kube-network-policies";
pub const DAEMON_SET_PATH: &str = "/apis/apps/v1/namespaces/kube-system/daemonsets/kube-network-policies";
/// The firewall includes the files of this folder.
pub const FOLDER: &str = "/var/lib/kubeboot/policies";
/// A link to [`BOOT_RULES_PATH`]. The program keeps it for as long as the cluster has a policy.
pub const BOOT_LINK: &str = "/var/lib/kubeboot/policies/boot.nft";
pub const BOOT_RULES_PATH: &str = "/run/kubeboot/config/boot-policies.nft";
/// The program's tables of nftables.
pub const TABLES: [&str; 3] = ["kubeboot-policies", "kubeboot-new-pods", BOOT_TABLE];
const BOOT_TABLE: &str = "kubeboot-boot-policies";
const QUEUE: u16 = 98;

/// Renders the rules that send every new connection of a pod to the program, from a boot until it has rules of its
/// own. Pods start at the same time as the program, and would have no policy until then.
pub fn render_boot_rules(settings: &Settings) -> String {
    let mut rules = String::new();
    for pods in settings.cluster.pod_cidrs() {
        for end in ["saddr", "daddr"] {
            let _ =
                writeln!(rules, "    ct state new {} {end} {pods} queue num {QUEUE}", nftables_family(pods.address));
        }
    }
    let table = format!("table inet {BOOT_TABLE}");
    format!(
        "{table}\ndelete {table}\n{table} {{\n  chain forward {{\n    type filter hook forward priority 0\n{rules}  }}\n}}\n"
    )
}

pub(super) fn build_objects(_: &Settings, _: &AddOnInputs) -> Vec<Value> {
    let workload = Workload {
        program: PROGRAM,
        namespace: SYSTEM_NAMESPACE,
        arguments: vec![
            "--node=$(NODE_NAME)".to_owned(),
            format!("--boot-link={BOOT_LINK}"),
            format!("--boot-rules={BOOT_RULES_PATH}"),
        ],
        capabilities: &["NET_ADMIN"],
        memory: 32,
    };
    let rules = [
        build_rule("", &["namespaces", "nodes", "pods"], READ),
        build_rule("networking.k8s.io", &["networkpolicies"], READ),
    ];
    let own = build_named_rule("apps", "daemonsets", PROGRAM, READ);
    let volumes = [(FOLDER, VolumeSource::HostFolder(FOLDER)), ("/var/run/nri", VolumeSource::HostFolder("/run/nri"))];
    let pods = workload.build_daemon_set(workload.build_pod(&volumes, &[], &json!({})), &json!({"hostNetwork": true}));
    [workload.build_account(&rules, &[own]), vec![pods]].concat()
}
