//! Adds a cluster to a user's kubeconfig and removes it again, and leaves all other entries as they are.

use serde_json::{Map, Value, json};
use zeroize::Zeroizing;

/// The lists of a kubeconfig, each with the key under which an entry has its fields.
const LISTS: [(&str, &str); 3] = [("clusters", "cluster"), ("contexts", "context"), ("users", "user")];
/// The name of the extension by which kubeboot recognizes its entries. kubectl keeps extensions.
const EXTENSION: &str = "kubeboot";
const CURRENT: &str = "current-context";

/// Whose entries are added.
#[derive(Debug, Clone, Copy)]
pub struct EntryOwner<'a> {
    /// The user's name for the cluster.
    pub name: &'a str,
    pub cluster_id: &'a str,
    /// Whether entries give way that kubeboot has made under this name for another cluster.
    pub replaces_other_cluster: bool,
}

/// Why a kubeconfig was not changed. No variant quotes the file, which holds keys.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MergeError {
    #[error("it is not valid YAML, at line {0}")]
    Syntax(u64),
    #[error("it is no kubeconfig: {0} has the wrong type")]
    Shape(&'static str),
    #[error("it has the {kind} {name} already, for another cluster")]
    Taken { kind: &'static str, name: String },
    #[error("it has a value that would not be written back unchanged")]
    Unwritable,
}

/// Returns the name of a cluster's context for kubectl.
pub fn format_context_name(name: &str) -> String {
    format!("kubeboot-{name}")
}

/// Adds the servers and the user of `own`, a kubeconfig of [`render_for_user`](super::kubeconfig::render_for_user), to
/// `existing`, and selects the first server. Earlier entries of this owner are replaced, but keep their namespace.
///
/// # Errors
/// [`MergeError`].
pub fn merge_cluster(existing: &str, own: &str, owner: EntryOwner<'_>) -> Result<Zeroizing<String>, MergeError> {
    let (mut config, own, base) =
        (parse_kubeconfig(existing)?, parse_kubeconfig(own)?, format_context_name(owner.name));
    let earlier = config["contexts"].as_array().cloned().unwrap_or_default();
    remove_entries(&mut config, |mark| {
        mark["name"] == owner.name && (owner.replaces_other_cluster || mark["cluster-id"] == owner.cluster_id)
    });
    let mut entries = vec![(LISTS[2], base.clone(), own["users"][0]["user"].clone())];
    for (index, cluster) in own["clusters"].as_array().into_iter().flatten().enumerate() {
        let address = cluster["name"].as_str().unwrap_or_default().trim_start_matches("kubernetes-");
        let name = if index == 0 { base.clone() } else { format!("{base}@{address}") };
        let mut context = json!({"cluster": name, "user": base});
        let earlier = earlier.iter().find(|context| context["name"] == name.as_str());
        if let Some(namespace) = earlier.and_then(|context| context["context"].get("namespace")) {
            context["namespace"] = namespace.clone();
        }
        entries.extend([(LISTS[0], name.clone(), cluster["cluster"].clone()), (LISTS[1], name, context)]);
    }
    for ((list, kind), name, mut fields) in entries {
        let list = config[list].as_array_mut().ok_or(MergeError::Shape(list))?;
        if list.iter().any(|entry| entry["name"] == name.as_str()) {
            return Err(MergeError::Taken { kind, name });
        }
        fields["extensions"] =
            json!([{"name": EXTENSION, "extension": {"name": owner.name, "cluster-id": owner.cluster_id}}]);
        list.push(json!({"name": name, kind: fields}));
    }
    config[CURRENT] = base.into();
    render_kubeconfig(&config)
}

/// Removes the entries that [`merge_cluster`] has added for this name, and for this cluster if its ID is known. Returns `None` if there are none.
///
/// # Errors
/// [`MergeError`].
pub fn remove_cluster(
    existing: &str,
    name: &str,
    cluster_id: Option<&str>,
) -> Result<Option<Zeroizing<String>>, MergeError> {
    let mut config = parse_kubeconfig(existing)?;
    let before = config.clone();
    remove_entries(&mut config, |mark| mark["name"] == name && cluster_id.is_none_or(|id| mark["cluster-id"] == id));
    let has_current = |config: &Value| {
        config["contexts"].as_array().into_iter().flatten().any(|context| context["name"] == config[CURRENT])
    };
    if has_current(&before) && !has_current(&config) {
        config[CURRENT] = "".into();
    }
    (config != before).then(|| render_kubeconfig(&config)).transpose()
}

fn remove_entries(config: &mut Value, is_chosen: impl Fn(&Value) -> bool) {
    for (list, kind) in LISTS {
        let is_marked = |entry: &Value| {
            let mut extensions = entry[kind]["extensions"].as_array().into_iter().flatten();
            extensions.any(|it| it["name"] == EXTENSION && is_chosen(&it["extension"]))
        };
        config[list].as_array_mut().into_iter().for_each(|entries| entries.retain(|entry| !is_marked(entry)));
    }
}

/// Returns an object that has all three lists.
fn parse_kubeconfig(text: &str) -> Result<Value, MergeError> {
    let parsed: Option<Value> = serde_saphyr::from_str(text.trim_start_matches('\u{feff}'))
        .map_err(|error| MergeError::Syntax(error.location().map_or(1, |location| location.line())))?;
    let mut config = match parsed {
        Some(Value::Object(config)) => config,
        None | Some(Value::Null) => Map::new(),
        Some(_) => return Err(MergeError::Shape("the whole file")),
    };
    config.entry("apiVersion").or_insert("v1".into());
    if config.entry("kind").or_insert("Config".into()) != "Config" {
        return Err(MergeError::Shape("kind"));
    }
    for (list, _) in LISTS {
        match config.entry(list).or_insert(Value::Null) {
            empty @ Value::Null => *empty = json!([]),
            Value::Array(_) => {}
            _ => return Err(MergeError::Shape(list)),
        }
    }
    Ok(config.into())
}

fn render_kubeconfig(config: &Value) -> Result<Zeroizing<String>, MergeError> {
    let text = serde_saphyr::to_string(config).map(Zeroizing::new).map_err(|_| MergeError::Unwritable)?;
    if parse_kubeconfig(&text).as_ref() == Ok(config) { Ok(text) } else { Err(MergeError::Unwritable) }
}

#[cfg(test)]
mod tests {
    use crate::kubernetes::kubeconfig::render_for_user;
    use crate::kubernetes::kubeconfig_merge::*;

    const OTHERS: &str = r#"apiVersion: v1
kind: Config
preferences: {}
current-context: "123"
clusters:
- {name: kubernetes, cluster: {server: "https://a.example", insecure-skip-tls-verify: true}}
contexts:
- {name: "123", context: {cluster: kubernetes, user: "no"}}
users:
- name: "no"
  user: {exec: {command: aws, args: [eks, "010", "1e3", "a: b"], env: null}}
"#;

    fn merge(existing: &str, name: &str, cluster_id: &str, servers: &[&str]) -> Result<String, MergeError> {
        let servers: Vec<String> = servers.iter().map(|server| format!("https://{server}:6443")).collect();
        let own = render_for_user("ann", None, &servers, cluster_id.as_bytes(), b"certificate", b"key");
        let owner = EntryOwner { name, cluster_id, replaces_other_cluster: false };
        merge_cluster(existing, &own, owner).map(|text| text.to_string())
    }

    fn list_names(text: &str, list: &str) -> Vec<String> {
        let config = parse_kubeconfig(text).unwrap();
        config[list].as_array().unwrap().iter().map(|entry| entry["name"].as_str().unwrap().to_owned()).collect()
    }

    #[test]
    fn two_clusters_of_one_admin_do_not_collide() {
        let text =
            merge(&merge(OTHERS, "a", "1", &["10.0.0.1"]).unwrap(), "b", "2", &["10.0.0.1", "10.0.0.2"]).unwrap();
        assert_eq!(list_names(&text, "contexts"), ["123", "kubeboot-a", "kubeboot-b", "kubeboot-b@10.0.0.2-6443"]);
        assert_eq!(list_names(&text, "users"), ["no", "kubeboot-a", "kubeboot-b"]);
        assert_eq!(parse_kubeconfig(&text).unwrap()[CURRENT], "kubeboot-b");
    }

    #[test]
    fn second_merge_replaces_the_servers_and_keeps_the_namespace() {
        let mut config = parse_kubeconfig(&merge("", "a", "1", &["10.0.0.1", "10.0.0.2"]).unwrap()).unwrap();
        config["contexts"][0]["context"]["namespace"] = "shop".into();
        let text = merge(&config.to_string(), "a", "1", &["10.0.0.3"]).unwrap();
        assert_eq!(list_names(&text, "clusters"), ["kubeboot-a"]);
        assert!(text.contains("namespace: shop") && text.contains("10.0.0.3") && !text.contains("10.0.0.1"), "{text}");
    }

    #[test]
    fn name_of_another_cluster_is_refused() {
        let taken = Err(MergeError::Taken { kind: "user", name: "kubeboot-a".to_owned() });
        assert_eq!(merge(&merge("", "a", "1", &["10.0.0.1"]).unwrap(), "a", "2", &["10.0.0.1"]), taken);
        assert_eq!(merge("users: [{name: kubeboot-a, user: {}}]", "a", "1", &["10.0.0.1"]), taken);
    }

    #[test]
    fn removal_leaves_what_was_there_before() {
        let merged = merge(OTHERS, "a", "1", &["10.0.0.1", "10.0.0.2"]).unwrap();
        assert_eq!(remove_cluster(&merged, "a", Some("2")), Ok(None));
        let left = remove_cluster(&merged, "a", Some("1")).unwrap().unwrap();
        assert_eq!(parse_kubeconfig(&left), parse_kubeconfig(&OTHERS.replacen("\"123\"", "\"\"", 1)));
    }

    #[test]
    fn other_file_is_refused_without_being_quoted() {
        assert_eq!(
            merge("a: 1\nkey: [secret\nb: }", "a", "1", &["h"]).map_err(|it| it.to_string().contains("secret")),
            Err(false)
        );
        for (text, field) in [("text", "the whole file"), ("kind: Pod", "kind"), ("users: 1", "users")] {
            assert_eq!(merge(text, "a", "1", &["h"]), Err(MergeError::Shape(field)));
        }
        assert!(merge("# empty\n", "a", "1", &["h"]).is_ok() && merge("clusters: null\n", "a", "1", &["h"]).is_ok());
    }
}
