//! What admins are told about the add-ons.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::console_text::table::render_table;
use crate::settings::addons::Selection;

/// The answer to `kubeboot addon list`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct AddOnList {
    pub addons: Vec<AddOnStatus>,
    /// The values that the present text of the settings leads to.
    pub settings: Selection,
    /// The names of the admins' own manifests.
    pub manifests: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct AddOnStatus {
    pub name: String,
    pub purpose: String,
    pub enabled: bool,
    /// Whether the cluster has its objects.
    pub applied: bool,
    pub ready_pods: u64,
    pub wanted_pods: u64,
    /// An object of somebody else with the name of one of its own. The add-on is not applied while there is one.
    pub conflict: Option<String>,
}

/// Returns how many pods of a Deployment or a DaemonSet are ready and current, and how many it wants. One that its
/// controller has not seen yet wants at least one.
pub fn count_pods(workload: &Value) -> (u64, u64) {
    let count =
        |fields: [&str; 2]| fields.iter().find_map(|field| workload.pointer(field)?.as_u64()).unwrap_or_default();
    let wanted = count(["/spec/replicas", "/status/desiredNumberScheduled"]).max(1);
    let ready = count(["/status/readyReplicas", "/status/numberReady"])
        .min(count(["/status/updatedReplicas", "/status/updatedNumberScheduled"]));
    let is_seen = workload["status"]["observedGeneration"] == workload["metadata"]["generation"];
    (if is_seen { ready.min(wanted) } else { 0 }, wanted)
}

impl AddOnStatus {
    /// Whether the cluster has what the settings ask for.
    pub fn is_settled(&self) -> bool {
        self.enabled == self.applied && (!self.enabled || self.ready_pods == self.wanted_pods)
    }

    pub fn describe_state(&self) -> String {
        match (self.enabled, self.applied) {
            (false, false) => "off".to_owned(),
            (false, true) => "being removed".to_owned(),
            (true, false) if self.conflict.is_some() => "blocked".to_owned(),
            (true, false) => "not applied yet".to_owned(),
            (true, true) => format!("on, {} of {} pods ready", self.ready_pods, self.wanted_pods),
        }
    }

    pub fn describe_conflict(&self) -> Option<String> {
        self.conflict.as_ref().map(|object| describe_conflict(&self.name, object))
    }
}

pub fn describe_conflict(addon: &str, object: &str) -> String {
    format!("the add-on {addon} is not applied, because the cluster has a {object} that is not kubeboot's")
}

impl AddOnList {
    pub fn render(&self) -> String {
        let rows = self.addons.iter().map(|addon| [addon.name.clone(), addon.describe_state(), addon.purpose.clone()]);
        let conflicts = self.addons.iter().filter(|addon| addon.enabled).filter_map(AddOnStatus::describe_conflict);
        let own = (!self.manifests.is_empty()).then(|| format!("Your own manifests: {}", self.manifests.join(", ")));
        let pool = &self.settings.pool;
        let pool = (!pool.is_empty()).then(|| format!("Addresses for Services: {}", pool.join(", ")));
        let table = render_table(["NAME", "STATE", "PURPOSE"], rows).trim_end().to_owned();
        [table]
            .into_iter()
            .chain(conflicts.map(|text| format!("Note: {text}")))
            .chain(pool)
            .chain(self.settings.api_address.map(|address| format!("The API's address: {address}")))
            .chain(own)
            .collect::<Vec<_>>()
            .join("\n")
    }
}
