//! Users' own manifests: YAML or JSON texts with Kubernetes objects.

use base::api_objects::{ManifestMeta, Object, ObjectReference};
use serde::Deserialize;
use serde_json::Value;

use crate::settings::is_dns_name;
use crate::settings::manifest_value::ManifestValue;

/// The longest text of `kubeboot addon apply`, in bytes.
pub const MAX_TEXT_LENGTH: usize = 16 << 20;

/// Completes "found …". It repeats no text, which may be a Secret.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ManifestError {
    #[error("invalid YAML at line {0}")]
    InvalidYaml(u64),
    #[error("no complete object as document {0}")]
    IncompleteObject(usize),
    #[error("{0} in document {1}")]
    WrongField(&'static str, usize),
    #[error("a URL, which kubeboot does not download, as document {0}")]
    Url(usize),
    #[error("no object")]
    Empty,
}

/// A document such as `kubectl get -o yaml` prints.
#[derive(Deserialize)]
struct ListDocument {
    kind: String,
    items: Vec<Value>,
}

/// Parses all documents, and the items of lists.
pub fn parse_objects(text: &str) -> Result<Vec<Value>, ManifestError> {
    // kubectl takes the last of two equal keys, which charts do produce. It also reads 0644 as an octal number.
    let options = serde_saphyr::options! {
        duplicate_keys: serde_saphyr::DuplicateKeyPolicy::LastWins,
        legacy_octal_numbers: true,
        budget: serde_saphyr::budget! { max_nodes: MAX_TEXT_LENGTH / 4, max_events: MAX_TEXT_LENGTH, max_documents: 1 << 14 },
    };
    let documents: Vec<ManifestValue> =
        serde_saphyr::from_multiple_with_options(text.trim_start_matches('\u{feff}'), options)
            .map_err(|error| ManifestError::InvalidYaml(error.location().map_or(1, |it| it.line())))?;
    let mut objects = Vec::new();
    for (index, document) in
        documents.into_iter().map(|it| it.0).enumerate().filter(|(_, document)| !document.is_null())
    {
        let list = ListDocument::deserialize(&document)
            .ok()
            .filter(|list| document.is_object() && list.kind.ends_with("List"));
        let items = list.map_or_else(|| vec![document], |list| list.items);
        if let Some(item) = items.iter().find(|item| !is_object(item)) {
            return Err(explain_refusal(item, index + 1));
        }
        objects.extend(items);
    }
    Ok(objects)
}

/// Parses the objects as they travel to a control plane: as one array in JSON.
pub fn parse_json_objects(bytes: &[u8]) -> Result<Vec<Value>, &'static str> {
    let objects = serde_json::from_slice::<Vec<Value>>(bytes).ok().filter(|objects| objects.iter().all(is_object));
    objects.ok_or("the request has no array of complete objects")
}

/// Whether the fields that identify an object can become the path of a request.
pub fn is_object(object: &Value) -> bool {
    // serde would read a struct from a list of its fields too.
    object["metadata"].is_object()
        && Object::<ManifestMeta>::deserialize(object).is_ok_and(|Object { api_version, kind, metadata }| {
            api_version.splitn(2, '/').all(is_dns_name)
                && is_segment(&kind)
                && is_segment(&metadata.name)
                && (metadata.namespace.is_empty() || is_segment(&metadata.namespace))
        })
}

fn is_segment(text: &str) -> bool {
    !["", ".", ".."].contains(&text) && !text.contains(['/', '?', '#', '%'])
}

/// Says why [`is_object`] refuses an item of the document with this number.
fn explain_refusal(item: &Value, document: usize) -> ManifestError {
    let is_valid = |field: &Value| field.as_str().is_some_and(is_segment);
    let metadata = &item["metadata"];
    let field = match item {
        Value::String(text) if text.contains("://") => return ManifestError::Url(document),
        _ if !item.is_object() => return ManifestError::IncompleteObject(document),
        _ if !item["apiVersion"].as_str().is_some_and(|it| it.splitn(2, '/').all(is_dns_name)) => "no valid apiVersion",
        _ if !is_valid(&item["kind"]) => "no valid kind",
        _ if !is_valid(&metadata["name"]) => "no valid metadata.name",
        _ if !metadata["labels"].is_null() && !metadata["labels"].is_object() => {
            "metadata.labels that are not written as NAME: VALUE"
        }
        _ => "an invalid metadata.namespace",
    };
    ManifestError::WrongField(field, document)
}

/// Puts first what other objects need. All else keeps its order.
pub fn sort_for_applying(objects: &mut [Value]) {
    let is_needed = |kind: &str| matches!(kind, "Namespace" | "CustomResourceDefinition");
    objects.sort_by_cached_key(|object| !is_needed(&ObjectReference::from_object(object).kind));
}

#[cfg(test)]
mod tests {
    use crate::settings::manifests::*;

    #[test]
    fn documents_and_lists_are_read_as_kubectl_reads_them() {
        let pod = "{apiVersion: v1, kind: Pod, metadata: {name: a}, mode: 0644, mode: 0755, text: \"0644\"}";
        let text =
            format!("\u{feff}---\n# none\n---\nkind: List\nitems: [{pod}]\n---\n{}\n", pod.replace("Pod", "Namespace"));
        let mut objects = parse_objects(&text).unwrap();
        sort_for_applying(&mut objects);
        assert_eq!(objects.iter().map(|it| &it["kind"]).collect::<Vec<_>>(), ["Namespace", "Pod"]);
        assert_eq!((&objects[1]["mode"], &objects[1]["text"]), (&0o755.into(), &"0644".into()));
    }

    #[test]
    fn values_of_every_type_and_size_are_read() {
        let values =
            "[18446744073709552000, -9223372036854776000, 18446744073709551615, -1, 0.5, true, ~, {80: a, b: }]";
        let objects = parse_objects(&format!("{{apiVersion: v1, kind: Pod, metadata: {{name: a}}, values: {values}}}"));
        let expected =
            serde_json::json!([2f64.powi(64), -2f64.powi(63), u64::MAX, -1, 0.5, true, null, {"80": "a", "b": null}]);
        assert_eq!(objects.unwrap()[0]["values"], expected);
    }

    #[test]
    fn incomplete_objects_are_refused_without_their_text() {
        for (metadata, field) in [
            ("{}", "metadata.name "),
            ("{name: a/b}", "metadata.name "),
            ("{name: a, labels: secret}", "metadata.labels"),
            ("{name: a, namespace: ..}", "metadata.namespace"),
            ("secret", "metadata.name "),
            ("[a]", "metadata.name "),
        ] {
            let error = parse_objects(&format!("{{apiVersion: v1, kind: Secret, metadata: {metadata}}}")).unwrap_err();
            let error = error.to_string();
            assert!(error.contains(field) && error.ends_with("document 1") && !error.contains("secret"), "{error}");
        }
        assert!(parse_objects("[v1, Pod, {name: a}]").is_err() && parse_objects("[List, []]").is_err());
        assert!(
            parse_objects("{apiVersion: v1, kind: Pod, metadata: {name: a, namespace: null, labels: {a: 1}}}").is_ok()
        );
        assert!(parse_objects("secret").is_err() && parse_objects("a: [").is_err());
    }
}
