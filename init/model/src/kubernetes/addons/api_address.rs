//! The add-on `api-address`: the control plane that holds a Lease has the setting `api.address`
//! (`image/components/addons/api_address.go`).

use serde_json::{Value, json};

use crate::kubernetes::API_PORT;
use crate::kubernetes::addons::AddOnInputs;
use crate::kubernetes::addons::workload::{
    CONTROL_PLANE_LABEL, SYSTEM_NAMESPACE, Workload, build_field_variable, build_rule,
};
use crate::settings::Settings;

const LEASE: &str = "kubeboot-api-address";

pub(super) fn build_objects(settings: &Settings, _: &AddOnInputs) -> Vec<Value> {
    let address = settings.api.address.map(|address| format!("--address={address}"));
    let workload = Workload {
        program: "api-address",
        namespace: SYSTEM_NAMESPACE,
        arguments: ["--node=$(NODE_NAME)".to_owned()].into_iter().chain(address).collect(),
        capabilities: &["NET_ADMIN", "NET_RAW"],
        memory: 24,
    };
    // The pod asks the API server of its own node, so a node whose API server is down can't hold the address.
    let server = build_field_variable("KUBERNETES_SERVICE_HOST", "status.hostIP");
    let port = json!({"name": "KUBERNETES_SERVICE_PORT", "value": API_PORT.to_string()});
    let mut pod = workload.build_pod(&[], &json!({"env": [server, port]}));
    (pod["hostNetwork"], pod["nodeSelector"][CONTROL_PLANE_LABEL]) = (json!(true), json!(""));
    let (mut lease, mut rule) = (
        workload.build_object("coordination.k8s.io/v1", "Lease"),
        build_rule("coordination.k8s.io", &["leases"], &["get", "update"]),
    );
    (lease["metadata"]["name"], rule["resourceNames"]) = (json!(LEASE), json!([LEASE]));
    [workload.build_account(&[], &[rule]), vec![lease, workload.build_daemon_set(pod)]].concat()
}
