//! A cluster with `network.backend=none`, whose user installs a network plugin.

use anyhow::{Result, ensure};
use serde_json::json;

use super::{await_text, build_pod, storage};
use crate::scenario::{READY_TIMEOUT, ReadyMachine, TestEnvironment, await_ready_event, stop_machine};
use crate::scenarios::join::{ClusterTokens, FOUNDER, build_founder_spec};
use crate::scenarios::workload;

pub(in crate::scenarios::upgrade) fn check_plugin(env: &mut TestEnvironment) -> Result<()> {
    let (tokens, images) = (ClusterTokens::new(env), env.create_image_volume()?);
    let mut spec = build_founder_spec(env, &tokens, &images)?;
    spec.kernel_parameters.push("kubeboot.network.backend=none".into());
    let mut machine = env.start_machine(spec)?;
    let kubectl = &env.await_admin_kubectl(&*machine)?;
    let message = ["get", "node", FOUNDER, "-o", "jsonpath={..message}"];
    kubectl.wait_for_output("the node to miss its network", READY_TIMEOUT, &message, |it| {
        it.contains("cni plugin not initialized")
    })?;
    await_text(kubectl, &["get", "serviceaccount", "default", "-n", "kube-system"], "default")?;
    kubectl.apply(&build_installer())?;
    let checked = await_ready_event(&*machine).and_then(|(node_name, cluster_id)| {
        let founder = ReadyMachine { machine, kubectl: kubectl.clone(), cluster_id, node_name };
        workload::check_workload(&founder)?;
        await_text(kubectl, &["exec", "client", "--", "ip", "address"], "10.244.7.")?;
        storage::check_quota(kubectl, "on-var", FOUNDER)?;
        let sets = kubectl.run(&["get", "daemonsets", "-n", "kube-system", "-o", "name"])?;
        ensure!(!sets.contains("kube-network-policies"), "kubeboot enforces policies beside the user's plugin");
        Ok(founder.machine)
    });
    machine = checked.inspect_err(|_| kubectl.write_diagnostics(&env.folder.join("cluster.log")))?;
    stop_machine(&mut *machine)
}

/// Returns a DaemonSet that installs a plugin as Calico and Cilium do: a program, and its configuration.
fn build_installer() -> String {
    let ipam = json!({"type": "host-local", "subnet": "10.244.7.0/24", "routes": [{"dst": "0.0.0.0/0"}]});
    let plugin = json!({"type": "own-bridge", "bridge": "own0", "isGateway": true, "hairpinMode": true, "ipam": ipam});
    let config = json!({"cniVersion": "1.0.0", "name": "own", "plugins": [plugin]});
    let script =
        format!("cp /release/bridge /bins/own-bridge; echo '{config}' > /configs/05-own.conflist; exec sleep 86400");
    let mut pod = build_pod("own-network", FOUNDER, &script);
    let folders = [("release", "/run/kubeboot/slot/cni/bin"), ("bins", "/opt/cni/bin"), ("configs", "/etc/cni/net.d")];
    let spec = &mut pod["spec"];
    spec["volumes"] = json!(folders.map(|(name, path)| json!({"name": name, "hostPath": {"path": path}})));
    spec["containers"][0]["volumeMounts"] =
        json!(folders.map(|(name, _)| json!({"name": name, "mountPath": format!("/{name}")})));
    (spec["hostNetwork"], spec["tolerations"]) = (json!(true), json!([{"operator": "Exists"}]));
    let labels = &pod["metadata"]["labels"];
    let spec =
        json!({"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod["spec"]}});
    json!({"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": "own-network", "namespace": "kube-system"}, "spec": spec}).to_string()
}
