//! Finds the running pods that a new kubelet ends. It admits every pod again, and fails those whose `nodeSelector` or
//! required node affinity no longer fits the Node (`pkg/kubelet/lifecycle/predicate.go`).

use serde_json::Value;

/// A plan names this many such pods.
const MAX_NAMED: usize = 20;

/// Whether a kubelet that starts on the node with these labels ends this pod.
pub fn is_ended_by_restart(pod: &Value, labels: &Value) -> bool {
    let spec = &pod["spec"];
    let fits_selector =
        spec["nodeSelector"].as_object().into_iter().flatten().all(|(key, value)| labels[key] == *value);
    let fits_term = |term: &Value| {
        let (expressions, fields) = (list_items(&term["matchExpressions"]), list_items(&term["matchFields"]));
        let find_label = |rule: &Value| labels[rule["key"].as_str().unwrap_or_default()].as_str();
        // The only field that a term can name is the node's name.
        !(expressions.is_empty() && fields.is_empty())
            && expressions.iter().all(|rule| is_satisfied(rule, find_label(rule)))
            && fields.iter().all(|rule| is_satisfied(rule, spec["nodeName"].as_str()))
    };
    let required = &spec["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"];
    let fits_affinity = required.is_null() || list_items(&required["nodeSelectorTerms"]).iter().any(fits_term);
    let has_ended = matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed"));
    !(has_ended || (fits_selector && fits_affinity))
}

fn list_items(list: &Value) -> &[Value] {
    list.as_array().map(Vec::as_slice).unwrap_or_default()
}

/// Evaluates a `NodeSelectorRequirement`.
fn is_satisfied(rule: &Value, found: Option<&str>) -> bool {
    let is_listed = found.is_some_and(|found| list_items(&rule["values"]).iter().any(|value| value == found));
    let parse = |text: Option<&str>| text?.parse::<i64>().ok();
    let numbers = parse(found).zip(parse(rule["values"][0].as_str()));
    match rule["operator"].as_str().unwrap_or_default() {
        "In" => is_listed,
        "NotIn" => !is_listed,
        "Exists" => found.is_some(),
        "DoesNotExist" => found.is_none(),
        "Gt" => numbers.is_some_and(|(found, limit)| found > limit),
        "Lt" => numbers.is_some_and(|(found, limit)| found < limit),
        _ => true,
    }
}

/// Says for a plan which pods end, and how to keep them.
pub fn describe_ended_pods(pods: &[String]) -> String {
    let more = pods.len().checked_sub(MAX_NAMED).filter(|count| *count > 0).map(|count| format!(" and {count} more"));
    format!(
        "{}{}: the node's labels no longer fit. To keep them, put the labels back first",
        pods[..pods.len().min(MAX_NAMED)].join(", "),
        more.unwrap_or_default()
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::upgrade::readmission::*;

    #[test]
    fn only_running_pods_that_no_longer_fit_are_ended() {
        let labels = json!({"disk": "ssd", "cores": "8"});
        let with_terms = |terms: Value| {
            let required = json!({"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}});
            json!({"nodeName": "one", "affinity": {"nodeAffinity": required}})
        };
        let term =
            |key, operator, value| json!({"matchExpressions": [{"key": key, "operator": operator, "values": [value]}]});
        let by_name = |name| json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [name]}]});
        for (spec, is_ended) in [
            (json!({}), false),
            (json!({"nodeSelector": {"disk": "ssd"}}), false),
            (json!({"nodeSelector": {"disk": "ssd", "gone": ""}}), true),
            (with_terms(json!([term("disk", "In", "hdd")])), true),
            (with_terms(json!([term("disk", "In", "hdd"), term("cores", "Gt", "4")])), false),
            (with_terms(json!([term("cores", "Lt", "4"), term("gone", "Exists", ""), {}])), true),
            (with_terms(json!([term("gone", "NotIn", "x")])), false),
            (with_terms(json!([term("disk", "DoesNotExist", "")])), true),
            (with_terms(json!([by_name("one")])), false),
            (with_terms(json!([by_name("two")])), true),
        ] {
            assert_eq!(is_ended_by_restart(&json!({"spec": spec}), &labels), is_ended, "{spec}");
            assert!(!is_ended_by_restart(&json!({"spec": spec, "status": {"phase": "Failed"}}), &labels));
        }
    }
}
