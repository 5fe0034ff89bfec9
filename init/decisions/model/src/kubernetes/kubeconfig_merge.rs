//! Adds a cluster to a user's kubeconfig, renews it and removes it again.
//!
//! kubectl reads a list of files, and for each name the first entry counts. kubeboot's own entries have a mark, so they
//! are found in any file and under any name. A renewal changes only their server, CA and credentials.

use serde_json::{Map, Value, json};
use zeroize::Zeroizing;

use crate::kubernetes::kubeconfig::API_SERVER_NAME;
use crate::kubernetes::kubectl_yaml::{Document, Loss, YamlError, parse_document, render_document};

/// The kinds of entries. An entry has its fields under this key, and their list is named by its plural.
const CLUSTER: &str = "cluster";
const CONTEXT: &str = "context";
const USER: &str = "user";
/// The name of the extension by which kubeboot recognizes its entries. kubectl keeps extensions.
const EXTENSION: &str = "kubeboot";
const CURRENT: &str = "current-context";
const SERVER_NAME: &str = "tls-server-name";
/// kubectl refuses these fields beside the CA and the credentials that kubeboot writes.
const CONFLICTING_FIELDS: [&str; 4] =
    ["certificate-authority", "insecure-skip-tls-verify", "client-certificate", "client-key"];

/// Whose entries are added.
#[derive(Debug, Clone, Copy)]
pub struct EntryOwner<'a> {
    /// The user's name for the cluster.
    pub name: &'a str,
    pub cluster_id: &'a str,
    /// Whether entries give way that kubeboot has made under this name for another cluster.
    pub replaces_other_cluster: bool,
}

/// Why no kubeconfig was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{cause}")]
pub struct MergeError {
    /// The index of the file that has the cause.
    pub file: usize,
    pub cause: MergeFault,
}

/// No variant quotes the file, which holds keys.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MergeFault {
    #[error(transparent)]
    Yaml(YamlError),
    #[error("{0}. Writing the file would lose that part")]
    Loss(Loss),
    #[error("it is no kubeconfig: {0} has the wrong type")]
    Shape(String),
    #[error("it has the {kind} {name} already, for another cluster")]
    Taken { kind: &'static str, name: String },
    #[error("it has a value that would not be written back unchanged")]
    Unwritable,
}

impl MergeFault {
    pub fn describe_fix(&self) -> &'static str {
        match self {
            MergeFault::Taken { .. } => "rename that entry with kubectl config, or give another --name.",
            MergeFault::Loss(Loss::SecondDocument(_) | Loss::RepeatedKey(_)) => {
                "put each kubeconfig into a file of its own, and list the files in KUBECONFIG."
            }
            _ => "correct that file, or name another one in KUBECONFIG.",
        }
    }
}

/// The result of a change.
pub struct ChangedKubeconfigs {
    /// For each file its new text, unless it stays as it is.
    pub texts: Vec<Option<Zeroizing<String>>>,
    pub current_context: String,
    /// The cluster's context, if it did not become the current one because an earlier file selects another.
    pub hidden_context: Option<String>,
}

/// Returns the name that a cluster's context for kubectl has until the user renames it.
pub fn format_context_name(name: &str) -> String {
    format!("kubeboot-{name}")
}

/// Adds the servers and the user of `own`, a kubeconfig of [`render_for_user`](super::kubeconfig::render_for_user), to
/// kubectl's files, and selects the first server. New entries go beside the owner's others, or else into the first file.
///
/// # Errors
/// [`MergeError`].
pub fn merge_cluster(files: &[&str], own: &str, owner: EntryOwner<'_>) -> Result<ChangedKubeconfigs, MergeError> {
    let mut files = Kubeconfigs::parse(files, owner.name, (!owner.replaces_other_cluster).then_some(owner.cluster_id))?;
    let own = parse_kubeconfig(own).map_err(|cause| MergeError { file: 0, cause })?.value;
    let (base, mark) = (format_context_name(owner.name), json!({"name": owner.name, "cluster-id": owner.cluster_id}));
    let servers: Vec<(&str, &Value)> = list_entries(&own, CLUSTER)
        .map(|entry| (read_name(entry).trim_start_matches("kubernetes-"), &entry[CLUSTER]))
        .collect();
    files.renew_servers(&base, &servers);
    files.edit_own_entries(USER, |entry| renew_fields(&mut entry[USER], &own["users"][0][USER]));
    for kind in [CLUSTER, CONTEXT, USER] {
        files.edit_own_entries(kind, |entry| replace_mark(&mut entry[kind], &mark));
    }
    let user = files.find_own_name(USER, |_| true).unwrap_or(base.clone());
    files.add_entry(USER, &user, own["users"][0][USER].clone(), &mark)?;
    let mut hidden_context = None;
    for (index, (address, fields)) in servers.iter().enumerate() {
        let (address, name) =
            if index == 0 { (None, base.clone()) } else { (Some(*address), format!("{base}@{address}")) };
        let cluster =
            files.find_own_name(CLUSTER, |entry| find_address(entry, &base) == address).unwrap_or(name.clone());
        files.add_entry(CLUSTER, &cluster, (*fields).clone(), &mark)?;
        let leads_there = |entry: &Value| entry[CONTEXT][CLUSTER] == cluster.as_str();
        let context = files.find_own_name(CONTEXT, leads_there).unwrap_or(name);
        let file = files.add_entry(CONTEXT, &context, json!({CLUSTER: cluster, USER: user}), &mark)?;
        if index == 0 {
            hidden_context = files.select_context(file, context, &cluster);
        }
    }
    Ok(ChangedKubeconfigs { hidden_context, ..files.render_changes()? })
}

/// Removes the entries that [`merge_cluster`] has added for this name, and for this cluster if its ID is known.
///
/// # Errors
/// [`MergeError`].
pub fn remove_cluster(files: &[&str], name: &str, cluster_id: Option<&str>) -> Result<ChangedKubeconfigs, MergeError> {
    let mut files = Kubeconfigs::parse(files, name, cluster_id)?;
    let contexts: Vec<String> = files.list_own_entries(CONTEXT).map(|(_, entry)| read_name(entry).to_owned()).collect();
    [CLUSTER, CONTEXT, USER].into_iter().for_each(|kind| files.remove_own_entries(kind, |_| true));
    for gone in contexts {
        if files.list_entries(CONTEXT).all(|(_, entry)| read_name(entry) != gone) {
            let selecting = files.configs.iter_mut().filter(|config| config[CURRENT] == gone.as_str());
            selecting.for_each(|config| config[CURRENT] = "".into());
        }
    }
    files.render_changes()
}

/// kubectl's files, and whose entries in them are meant.
struct Kubeconfigs<'a> {
    read: Vec<Document>,
    configs: Vec<Value>,
    owner: OwnerFilter<'a>,
}

#[derive(Clone, Copy)]
struct OwnerFilter<'a> {
    name: &'a str,
    cluster_id: Option<&'a str>,
}

impl OwnerFilter<'_> {
    fn owns(self, entry: &Value, kind: &str) -> bool {
        let marks = entry[kind]["extensions"].as_array().into_iter().flatten().filter(|it| it["name"] == EXTENSION);
        marks
            .map(|it| &it["extension"])
            .any(|mark| mark["name"] == self.name && self.cluster_id.is_none_or(|id| mark["cluster-id"] == id))
    }
}

impl<'a> Kubeconfigs<'a> {
    fn parse(files: &[&str], name: &'a str, cluster_id: Option<&'a str>) -> Result<Self, MergeError> {
        let parse = |(file, text): (usize, &&str)| parse_kubeconfig(text).map_err(|cause| MergeError { file, cause });
        let read = files.iter().enumerate().map(parse).collect::<Result<Vec<_>, _>>()?;
        let configs = read.iter().map(|document| document.value.clone()).collect();
        let mut files = Kubeconfigs { read, configs, owner: OwnerFilter { name, cluster_id } };
        files.release_redirected_contexts();
        Ok(files)
    }

    /// Lists the entries of all files, each with the index of its file.
    fn list_entries(&self, kind: &'static str) -> impl Iterator<Item = (usize, &Value)> {
        let files = self.configs.iter().enumerate();
        files.flat_map(move |(file, config)| list_entries(config, kind).map(move |entry| (file, entry)))
    }

    fn list_own_entries(&self, kind: &'static str) -> impl Iterator<Item = (usize, &Value)> {
        self.list_entries(kind).filter(move |(_, entry)| self.owner.owns(entry, kind))
    }

    fn find_own_name(&self, kind: &'static str, is_wanted: impl Fn(&Value) -> bool) -> Option<String> {
        self.list_own_entries(kind).find(|(_, entry)| is_wanted(entry)).map(|(_, entry)| read_name(entry).to_owned())
    }

    fn find_current_context(&self) -> String {
        let mut names = self.configs.iter().filter_map(|config| config[CURRENT].as_str());
        names.find(|name| !name.is_empty()).unwrap_or_default().to_owned()
    }

    fn edit_own_entries(&mut self, kind: &str, edit: impl FnMut(&mut Value)) {
        let entries = self.configs.iter_mut().filter_map(|config| config[format!("{kind}s")].as_array_mut()).flatten();
        entries.filter(|entry| self.owner.owns(entry, kind)).for_each(edit);
    }

    fn remove_own_entries(&mut self, kind: &str, is_chosen: impl Fn(&Value) -> bool) {
        for entries in self.configs.iter_mut().filter_map(|config| config[format!("{kind}s")].as_array_mut()) {
            entries.retain(|entry| !(self.owner.owns(entry, kind) && is_chosen(entry)));
        }
    }

    /// The entries of a control plane that is gone are removed, unless the user has made something of them. Then they
    /// lead to the first server.
    fn renew_servers(&mut self, base: &str, servers: &[(&str, &Value)]) {
        let find_server =
            |entry: &Value| servers.iter().find(|(address, _)| find_address(entry, base) == Some(address));
        let is_as_made = |entry: &Value| {
            let is_own_field = |key: &String| [CLUSTER, USER, "extensions"].contains(&key.as_str());
            self.owner.owns(entry, CONTEXT)
                && entry["name"] == entry[CONTEXT][CLUSTER]
                && entry[CONTEXT].as_object().is_some_and(|fields| fields.keys().all(is_own_field))
        };
        let is_unused = |name: &&str| {
            self.list_entries(CONTEXT).all(|(_, entry)| entry[CONTEXT][CLUSTER] != *name || is_as_made(entry))
        };
        let gone = self.list_own_entries(CLUSTER).map(|(_, entry)| entry);
        let gone = gone.filter(|entry| find_address(entry, base).is_some() && find_server(entry).is_none());
        let gone: Vec<String> = gone.map(read_name).filter(is_unused).map(str::to_owned).collect();
        for kind in [CLUSTER, CONTEXT] {
            self.remove_own_entries(kind, |entry| gone.iter().any(|name| name == read_name(entry)));
        }
        self.edit_own_entries(CLUSTER, |entry| {
            if let Some((_, fields)) = find_server(entry).or(servers.first()) {
                renew_fields(&mut entry[CLUSTER], fields);
            }
        });
    }

    /// Selects a context in its own file, unless the current one leads to that cluster too. Returns the context if an
    /// earlier file hides the choice. That file has nothing of kubeboot's, and may be a team's.
    fn select_context(&mut self, file: usize, context: String, cluster: &str) -> Option<String> {
        let current = self.find_current_context();
        let selected = self.list_entries(CONTEXT).find(|(_, entry)| read_name(entry) == current);
        if selected.is_some_and(|(_, entry)| entry[CONTEXT][CLUSTER] == cluster) {
            return None;
        }
        if self.configs[..file].iter().any(|config| config[CURRENT].as_str().is_some_and(|name| !name.is_empty())) {
            return Some(context);
        }
        self.configs[file][CURRENT] = context.into();
        None
    }

    /// A context that the user has pointed at another cluster is theirs now.
    fn release_redirected_contexts(&mut self) {
        let foreign = self.list_entries(CLUSTER).filter(|(_, entry)| !self.owner.owns(entry, CLUSTER));
        let foreign: Vec<Value> = foreign.map(|(_, entry)| entry["name"].clone()).collect();
        self.edit_own_entries(CONTEXT, |entry| {
            if foreign.contains(&entry[CONTEXT][CLUSTER]) {
                let extensions = entry[CONTEXT]["extensions"].as_array_mut();
                extensions.into_iter().for_each(|list| list.retain(|it| it["name"] != EXTENSION));
            }
        });
    }

    /// Adds an entry, unless kubectl finds the owner's under this name. Returns the index of its file.
    fn add_entry(
        &mut self,
        kind: &'static str,
        name: &str,
        mut fields: Value,
        mark: &Value,
    ) -> Result<usize, MergeError> {
        match self.list_entries(kind).find(|(_, entry)| read_name(entry) == name) {
            Some((file, entry)) if self.owner.owns(entry, kind) => return Ok(file),
            Some((file, _)) => {
                return Err(MergeError { file, cause: MergeFault::Taken { kind, name: name.to_owned() } });
            }
            None => {}
        }
        let file = self.list_own_entries(CLUSTER).chain(self.list_own_entries(USER)).next().map_or(0, |(file, _)| file);
        fields["extensions"] = json!([{"name": EXTENSION, "extension": mark}]);
        let entry = json!({"name": name, kind: fields});
        self.configs[file][format!("{kind}s")].as_array_mut().into_iter().for_each(|list| list.push(entry.clone()));
        Ok(file)
    }

    fn render_changes(&self) -> Result<ChangedKubeconfigs, MergeError> {
        let render = |(file, (config, read)): (usize, (&Value, &Document))| {
            let text = match read.loss {
                _ if *config == read.value => return Ok(None),
                Some(loss) => Err(MergeFault::Loss(loss)),
                None => render_document(config).ok_or(MergeFault::Unwritable),
            };
            text.map(Some).map_err(|cause| MergeError { file, cause })
        };
        let texts = self.configs.iter().zip(&self.read).enumerate().map(render).collect::<Result<_, _>>()?;
        Ok(ChangedKubeconfigs { texts, current_context: self.find_current_context(), hidden_context: None })
    }
}

fn list_entries<'a>(config: &'a Value, kind: &str) -> impl Iterator<Item = &'a Value> + use<'a> {
    config[format!("{kind}s")].as_array().into_iter().flatten()
}

fn read_name(entry: &Value) -> &str {
    entry["name"].as_str().unwrap_or_default()
}

/// Returns the address in the name of an entry for one control plane. The entry for the first server has none.
fn find_address<'a>(entry: &'a Value, base: &str) -> Option<&'a str> {
    read_name(entry).strip_prefix(base)?.strip_prefix('@')
}

fn renew_fields(fields: &mut Value, new: &Value) {
    let (Some(fields), Some(new)) = (fields.as_object_mut(), new.as_object()) else { return };
    fields.retain(|key, _| !CONFLICTING_FIELDS.contains(&key.as_str()));
    fields.retain(|key, value| key != SERVER_NAME || value != API_SERVER_NAME);
    fields.extend(new.clone());
}

fn replace_mark(fields: &mut Value, mark: &Value) {
    let extensions = fields["extensions"].as_array_mut().into_iter().flatten();
    extensions.filter(|it| it["name"] == EXTENSION).for_each(|it| it["extension"] = mark.clone());
}

/// Returns an object that has all three lists.
fn parse_kubeconfig(text: &str) -> Result<Document, MergeFault> {
    let Document { value, loss } = parse_document(text).map_err(MergeFault::Yaml)?;
    let mut config = match value {
        Value::Object(config) => config,
        Value::Null => Map::new(),
        _ => return Err(MergeFault::Shape("the whole file".to_owned())),
    };
    config.entry("apiVersion").or_insert("v1".into());
    if !["Config", ""].map(Value::from).contains(config.entry("kind").or_insert("Config".into())) {
        return Err(MergeFault::Shape("kind".to_owned()));
    }
    for list in [CLUSTER, CONTEXT, USER].map(|kind| format!("{kind}s")) {
        match config.entry(&list).or_insert(Value::Null) {
            empty @ Value::Null => *empty = json!([]),
            Value::Array(_) => {}
            _ => return Err(MergeFault::Shape(list)),
        }
    }
    Ok(Document { value: config.into(), loss })
}

#[cfg(test)]
mod tests;
