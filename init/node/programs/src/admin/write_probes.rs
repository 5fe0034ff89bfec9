//! Finds what admission keeps from being written, by dry runs, which pass it as real writes do.

use base::api_objects::{NODES_PATH, Node, format_node_path};
use base::console_text::limit_text;
use common::sys::error::{ErrorCause, HostError};
use coordination::cluster_status::webhook::{
    self, CONFIGURATION_KINDS, ProbedKind, WebhookConfiguration, WriteFailure,
};
use coordination::fencing::{FENCE_KEY, REPORT_KEY, plan_lift};
use model::cluster_records::objects::{KIND_LABEL, NODE_KIND, format_node_object_name};
use node::api_client::config_maps::CONFIG_MAPS_PATH;
use node::api_client::{ApiClient, ApiError, conflict_to_none, not_found_to_none};
use serde_json::json;

const ADMISSION_PATH: &str = "/apis/admissionregistration.k8s.io/v1";

pub(super) fn find_write_failure(api: &ApiClient, kind: ProbedKind, own_name: &str) -> Option<WriteFailure> {
    let written = match kind {
        ProbedKind::Record => write_record(api, own_name),
        ProbedKind::Pod => {
            api.post("/api/v1/namespaces/default/pods?dryRun=All", &webhook::build_probe_pod()).map(drop)
        }
        ProbedKind::Node => api.dry_run_merge_patch(&format_node_path(own_name), &json!({})).map(drop),
        ProbedKind::Fence => {
            let patch = json!({"metadata": {"labels": {REPORT_KEY: ""}, "annotations": {REPORT_KEY: "{}"}}});
            // A deleted Node has a finding of its own.
            not_found_to_none(api.dry_run_merge_patch(&format!("{}/status", format_node_path(own_name)), &patch))
                .map(drop)
        }
    };
    explain_write_failure(api, kind, &written.err()?.into())
}

/// Tries to lift each fence that is due, and with automatic fencing the write on which a worker's kubelet waits.
pub(super) fn find_fence_failure(api: &ApiClient, own_name: &str, fences_automatically: bool) -> Option<WriteFailure> {
    let lift = |node: Node| {
        let written = api.dry_run_merge_patch(&format_node_path(&node.metadata.name), &plan_lift(&node)?);
        explain_write_failure(api, ProbedKind::Fence, &conflict_to_none(not_found_to_none(written)).err()?.into())
    };
    let refused = api.find_item(&format!("{NODES_PATH}?labelSelector={FENCE_KEY}"), lift).ok().flatten();
    refused.or_else(|| fences_automatically.then(|| find_write_failure(api, ProbedKind::Fence, own_name))?)
}

/// Creates and replaces a record.
fn write_record(api: &ApiClient, own_name: &str) -> Result<(), ApiError> {
    let metadata = json!({"generateName": "node-", "labels": {KIND_LABEL: NODE_KIND}});
    let record = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata});
    api.post(&format!("{CONFIG_MAPS_PATH}?dryRun=All"), &record)?;
    let path = format!("{CONFIG_MAPS_PATH}/{}", format_node_object_name(own_name));
    if let Some(own_record) = api.get_optional(&path)? {
        conflict_to_none(api.put(&format!("{path}?dryRun=All"), &own_record))?;
    }
    Ok(())
}

/// Returns none if the error is no fault of the cluster.
fn explain_write_failure(api: &ApiClient, kind: ProbedKind, error: &HostError) -> Option<WriteFailure> {
    if error.root_cause() == ErrorCause::TimedOut {
        return explain_slow_write(api, kind);
    }
    let message = match ApiError::find_in(error) {
        Some(ApiError::ErrorResponse { message, .. }) => message.as_str(),
        _ => "",
    };
    kind.is_fault(message).then(|| {
        let name = webhook::find_name(message);
        let has_it = |it: &WebhookConfiguration| it.webhooks.iter().any(|webhook| Some(&*webhook.name) == name);
        let configuration = name.and_then(|_| list_configurations(api, has_it).into_iter().next());
        WriteFailure { kind, error: limit_text(&error.to_string()), webhook: name.map(str::to_owned), configuration }
    })
}

/// An API server does not say which webhook it waits for, so this names each configuration that may have it.
fn explain_slow_write(api: &ApiClient, kind: ProbedKind) -> Option<WriteFailure> {
    let observed = "the API server answers reads, but a write has timed out";
    let error = match list_configurations(api, |it| it.covers(kind)).as_slice() {
        // The probe of the records tells of a server that is slow for everything.
        [] if kind != ProbedKind::Record => return None,
        [] => observed.to_owned(),
        names => format!("{observed}; webhooks for {} are in {}", kind.resource(), names.join(", ")),
    };
    Some(WriteFailure { kind, error: limit_text(&error), webhook: None, configuration: None })
}

/// Names them as kubectl takes them.
fn list_configurations(api: &ApiClient, is_wanted: impl Fn(&WebhookConfiguration) -> bool) -> Vec<String> {
    let list = |kind: &str| {
        let select = |it: WebhookConfiguration| is_wanted(&it).then(|| format!("{kind} {}", it.metadata.name));
        api.collect_items(&format!("{ADMISSION_PATH}/{kind}s"), select).unwrap_or_default()
    };
    CONFIGURATION_KINDS.into_iter().flat_map(list).collect()
}

#[cfg(test)]
mod tests {
    use common::sys::sample_authority::create_authority;
    use node::api_client::fake_server::{create_client, start_server};
    use serde_json::Value;

    use crate::admin::write_probes::*;

    fn list_configuration(name: &str, resource: &str) -> (u16, Value) {
        let webhooks = json!([{"name": format!("{name}.b.c"), "rules": [{"resources": [resource]}]}]);
        (200, json!({"metadata": {}, "items": [{"metadata": {"name": name}, "webhooks": webhooks}]}))
    }

    #[test]
    fn slow_write_names_the_webhooks_for_config_maps_and_no_silent_server() {
        let authority = create_authority();
        let script = vec![list_configuration("other", "pods"), list_configuration("slow", "configmaps")];
        let (server, _thread) = start_server(&authority, script);
        let api = create_client(&authority, &server);
        let error = HostError::from(ApiError::Unreachable {
            server,
            reason: std::io::ErrorKind::TimedOut.into(),
            is_sent_write: false,
        });
        let text = explain_write_failure(&api, ProbedKind::Record, &error).unwrap().error;
        assert!(text.starts_with("the API server answers reads"), "{text}");
        assert!(text.ends_with("are in mutatingwebhookconfiguration slow"), "{text}");
    }

    #[test]
    fn deleted_node_is_no_fault_of_admission() {
        let authority = create_authority();
        let script = vec![(404, json!({"message": "nodes \"cp-1\" not found"})), (403, json!({"message": "denied"}))];
        let (server, _thread) = start_server(&authority, script);
        let api = create_client(&authority, &server);
        assert_eq!([(); 2].map(|()| find_write_failure(&api, ProbedKind::Fence, "cp-1").is_some()), [false, true]);
    }

    #[test]
    fn dead_webhook_for_pods_is_a_fault_and_a_denial_is_none() {
        let authority = create_authority();
        let script = vec![
            (400, json!({"message": "admission webhook \"dead.b.c\" denied the request"})),
            (500, json!({"message": "Internal error occurred: failed calling webhook \"dead.b.c\": refused"})),
            list_configuration("dead", "pods"),
            list_configuration("other", "pods"),
        ];
        let (server, _thread) = start_server(&authority, script);
        let api = create_client(&authority, &server);
        assert!(find_write_failure(&api, ProbedKind::Pod, "cp-1").is_none());
        let failure = find_write_failure(&api, ProbedKind::Pod, "cp-1").unwrap();
        assert_eq!(failure.configuration.as_deref(), Some("validatingwebhookconfiguration dead"));
    }
}
