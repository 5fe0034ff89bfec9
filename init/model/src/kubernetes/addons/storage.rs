//! The add-on `storage`: directories with project quotas as local volumes (`image/components/addons/volumes.go`).

use serde_json::{Value, json};

use crate::api_objects::Object;
use crate::kubernetes::addons::rbac::{READ, build_rule};
use crate::kubernetes::addons::workload::{SYSTEM_NAMESPACE, VolumeSource, Workload, build_field_variable};
use crate::kubernetes::addons::{AddOnInputs, admission};
use crate::settings::Settings;

pub const NAME: &str = "storage";
/// The volumes on `/var`. The initrd of every OS image removes this folder at a reset.
pub const FOLDER: &str = "/var/lib/kubeboot/volumes";
/// The mount point of `storage.disk`. While it exists, the provisioner puts no new volume on `/var`.
pub const DISK_FOLDER: &str = "/var/lib/kubeboot/volumes/disk";
pub const CLASSES_PATH: &str = "/apis/storage.k8s.io/v1/storageclasses";
const CLASS: &str = "local";
const DEFAULT_ANNOTATION: &str = "storageclass.kubernetes.io/is-default-class";
const PROVISIONER: &str = "volumes.kubeboot.local";
const GROUP: &str = "storage.k8s.io";
const DEFAULT_MAX_PERCENT: u8 = 50;

/// A new class is the default one unless another is. After that, it is what the admin has made it.
pub fn is_default_class(classes: &[Object]) -> bool {
    let is_default = |class: &Object| class.metadata.annotations.get(DEFAULT_ANNOTATION).is_some_and(|it| it == "true");
    let own = classes.iter().find(|class| class.metadata.name == CLASS);
    own.map_or_else(|| !classes.iter().any(is_default), is_default)
}

pub(super) fn build_objects(settings: &Settings, inputs: &AddOnInputs) -> Vec<Value> {
    let percent = settings.addon_values.max_percent.unwrap_or(DEFAULT_MAX_PERCENT);
    let workload = Workload {
        program: "volume-provisioner",
        namespace: SYSTEM_NAMESPACE,
        arguments: vec![
            "--node=$(NODE_NAME)".to_owned(),
            format!("--root={FOLDER}"),
            format!("--max-percent={percent}"),
        ],
        // The first sets quotas, and the others delete the files of any user.
        capabilities: &["SYS_ADMIN", "DAC_OVERRIDE", "FOWNER"],
        memory: 32,
    };
    let in_cluster = [
        build_rule("", &["persistentvolumes"], &["get", "list", "watch", "create", "patch", "delete"]),
        build_rule("", &["persistentvolumeclaims"], &["get", "list", "watch", "update"]),
        build_rule("", &["persistentvolumeclaims/status"], &["patch"]),
        build_rule("", &["events"], &["create", "patch"]),
        build_rule(GROUP, &["storageclasses"], READ),
    ];
    let in_namespace = [build_rule(GROUP, &["csistoragecapacities"], &["create", "patch"])];
    let variables =
        [build_field_variable("POD_NAME", "metadata.name"), build_field_variable("POD_UID", "metadata.uid")];
    let pod = workload.build_pod(&[(FOLDER, VolumeSource::HostFolder(FOLDER))], &variables, &json!({}));
    let class = json!({
        "apiVersion": format!("{GROUP}/v1"),
        "kind": "StorageClass",
        "metadata": {"name": CLASS, "annotations": {DEFAULT_ANNOTATION: inputs.is_default_class.to_string()}},
        "provisioner": PROVISIONER,
        "allowVolumeExpansion": true,
        "volumeBindingMode": "WaitForFirstConsumer",
    });
    // The volumes are not CSI's. This object only makes the scheduler read how much room each node has.
    let driver = json!({
        "apiVersion": format!("{GROUP}/v1"),
        "kind": "CSIDriver",
        "metadata": {"name": PROVISIONER},
        "spec": {"attachRequired": false, "storageCapacity": true},
    });
    let others = vec![workload.build_daemon_set(pod, &json!({})), driver, class];
    [build_policy(&workload).into(), workload.build_account(&in_cluster, &in_namespace), others].concat()
}

/// Every node has a token of the provisioner. This policy limits it to the volumes of its own node.
fn build_policy(workload: &Workload) -> [Value; 2] {
    let name = "kubeboot-volumes";
    let rule = |group: &str, resources: &[&str]| {
        admission::build_resource_rule(group, resources, &["CREATE", "UPDATE", "DELETE"])
    };
    let claims_and_volumes = ["persistentvolumes", "persistentvolumeclaims", "persistentvolumeclaims/status"];
    let account = format!("system:serviceaccount:{}:{}", workload.namespace, workload.program);
    let is_own =
        |object: &str, key: &str| format!("{object}.metadata.?annotations[?'{key}'].orValue('') == variables.node");
    let node_key = format!("{PROVISIONER}/node");
    let checks = [
        format!(
            "request.resource.resource == 'persistentvolumeclaims' ? {} : [object, oldObject].all(it, it == null || {})",
            is_own("oldObject", "volume.kubernetes.io/selected-node"),
            is_own("it", &node_key)
        ),
        format!(
            "request.resource.resource != 'persistentvolumes' || object == null || (has(object.spec.local) \
             && object.spec.local.path in ['{FOLDER}/', '{DISK_FOLDER}/'].map(it, it + object.metadata.name + '/data') \
             && object.spec.nodeAffinity.required.nodeSelectorTerms.all(term, term.matchExpressions.exists(it, \
             it.key == 'kubernetes.io/hostname' && it.operator == 'In' && it.values == [variables.node])))"
        ),
    ];
    let message = "the provisioner of a node may change only that node's volumes";
    let node = "request.userInfo.extra['authentication.kubernetes.io/node-name'][0]";
    let rules = [rule("", &claims_and_volumes), rule(GROUP, &["csistoragecapacities"])];
    let spec = json!({
        "matchConditions": [{"name": "is-the-provisioner", "expression": format!("request.userInfo.username == '{account}'")}],
        "variables": [{"name": "node", "expression": node}],
        "validations": checks.map(|check| json!({"expression": check, "message": message, "reason": "Forbidden"})),
    });
    [admission::build_policy(name, &rules, spec), admission::build_binding(name)]
}

#[cfg(test)]
mod tests {
    use crate::kubernetes::addons::storage::*;

    #[test]
    fn default_class_is_left_to_the_admin() {
        let judge = |classes: &[(&str, &str)]| {
            let build = |(name, is_default): &(&str, &str)| json!({"metadata": {"name": name, "annotations": {DEFAULT_ANNOTATION: is_default}}});
            is_default_class(&serde_json::from_value::<Vec<Object>>(classes.iter().map(build).collect()).unwrap())
        };
        assert!(judge(&[]) && judge(&[("nfs", "false")]) && judge(&[("nfs", "true"), (CLASS, "true")]));
        assert!(!judge(&[("nfs", "true")]) && !judge(&[(CLASS, "false")]));
    }
}
