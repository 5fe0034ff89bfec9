//! Which add-ons a cluster has. All control planes must agree on that, or they would create and delete in turn.
//!
//! So none goes by its own settings. A ConfigMap keeps the values of the cluster's first boot, and the last revision
//! that was rolled out is laid over them. A control plane that joined with an older release does not know the former.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use toml_edit::{DocumentMut, Item};

use crate::cluster_upgrade::UpgradeState;
use crate::kubernetes::addons::{AddOnDefinition, Switch};
use crate::settings::Settings;
use crate::settings::addons::{API_ADDRESS_KEY, NO_ADDRESS, POOL_KEY};
use crate::settings::revision::Revision;

pub const CONFIG_MAPS_PATH: &str = "/api/v1/namespaces/kube-system/configmaps";
/// The ConfigMap with the values of the first boot.
pub const FIRST_VALUES: &str = "kubeboot-first-addons";
const DATA_KEY: &str = "settings.json";
/// The keys of [`Selection`].
pub const KEYS: [&str; 4] = ["addons", POOL_KEY, API_ADDRESS_KEY, "storage.max-percent"];

/// The settings that decide on the objects of the add-ons.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Selection {
    pub addons: Vec<String>,
    #[serde(rename = "addresses.pool")]
    pub pool: Vec<String>,
    #[serde(rename = "api.address")]
    pub api_address: Option<IpAddr>,
    #[serde(rename = "storage.max-percent")]
    pub max_percent: Option<u8>,
}

/// Returns the revision that decides, and whether it will stay. Objects are deleted only then.
pub fn find_deciding_revision(state: &UpgradeState) -> (Option<&Revision>, bool) {
    let revision = state.settings.as_ref().map(|rollout| rollout.find_settled_revision());
    (revision, state.settings.as_ref().is_none_or(|rollout| rollout.is_rolled_out))
}

impl Selection {
    pub fn from_settings(settings: &Settings) -> Self {
        Selection {
            addons: settings.addons.clone(),
            pool: settings.addon_values.pool.clone(),
            api_address: settings.api.address,
            max_percent: settings.addon_values.max_percent,
        }
    }

    /// Returns `settings` with these values in place of its own.
    pub fn lay_over(&self, settings: &Settings) -> Settings {
        let mut settings = Settings { addons: self.addons.clone(), ..settings.clone() };
        (settings.addon_values.pool, settings.addon_values.max_percent) = (self.pool.clone(), self.max_percent);
        settings.api.address = self.api_address;
        settings
    }

    pub fn has(&self, addon: &AddOnDefinition) -> bool {
        match addon.switch {
            Switch::Listed => self.addons.iter().any(|name| name == addon.name),
            Switch::Pool => !self.pool.is_empty(),
            Switch::ApiAddress => self.api_address.is_some(),
        }
    }

    pub fn to_config_map(&self) -> Value {
        let metadata = json!({"name": FIRST_VALUES, "namespace": "kube-system"});
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {DATA_KEY: json!(self).to_string()}})
    }

    pub fn from_config_map(config_map: &Value) -> Result<Self, String> {
        serde_json::from_str(config_map["data"][DATA_KEY].as_str().unwrap_or_default()).map_err(|error| {
            format!("the ConfigMap kube-system/{FIRST_VALUES} is damaged: {error}. No add-on changes. Fix: delete it")
        })
    }

    /// Lays a revision over the values. Only its part for all nodes can have these keys.
    pub fn revise(&self, revision: Option<&Revision>) -> Result<Self, String> {
        let mut all = json!(self);
        let values = revision.and_then(|revision| revision.parts.first()).into_iter().flat_map(|part| &part.values);
        for (key, value) in values.filter(|(key, _)| KEYS.contains(&key.as_str())) {
            all[key] = if value.is_null() { json!(Selection::default())[key].take() } else { value.clone() };
        }
        serde_json::from_value(all).map_err(|error| format!("the cluster's settings can't be read: {error}"))
    }

    /// Returns the text of the cluster's settings with these add-ons on or off, and all else as it was. `values` are
    /// the addresses of an add-on that has some.
    pub fn switch_in_text(
        &self,
        text: &str,
        addon: &AddOnDefinition,
        values: Option<&[String]>,
    ) -> Result<String, String> {
        let (key, value): (_, toml_edit::Value) = match addon.switch {
            Switch::Listed => {
                let others = self.addons.iter().map(String::as_str).filter(|name| *name != addon.name);
                ("addons", others.chain(values.map(|_| addon.name)).collect())
            }
            Switch::Pool => (POOL_KEY, values.unwrap_or_default().iter().collect()),
            Switch::ApiAddress => (API_ADDRESS_KEY, values.map_or(NO_ADDRESS.to_owned(), |it| it.join(",")).into()),
        };
        let mut document: DocumentMut =
            text.parse().map_err(|error: toml_edit::TomlError| error.message().to_owned())?;
        // A key may stand in quotes, dots and all.
        let place = match key.split_once('.').filter(|_| !document.contains_key(key)) {
            Some((group, name)) => {
                let mut table = toml_edit::Table::new();
                table.set_dotted(true);
                let group = document.entry(group).or_insert(table.into()).as_table_like_mut();
                group.ok_or_else(|| format!("the group of {key} is no table"))?.entry(name).or_insert(Item::None)
            }
            None => &mut document[key],
        };
        let mut value = value;
        *value.decor_mut() = place.as_value().map(|old| old.decor().clone()).unwrap_or_default();
        *place = value.into();
        Ok(document.to_string())
    }
}

#[cfg(test)]
mod tests {
    use crate::kubernetes::addons::find_addon;
    use crate::kubernetes::addons::selection::*;

    fn switch(first: &Selection, text: &str, name: &str, values: Option<&[&str]>) -> (String, Selection) {
        let revise = |text: &str| first.revise(Some(&Revision::parse(text).unwrap())).unwrap();
        let values = values.map(|values| values.iter().map(ToString::to_string).collect::<Vec<_>>());
        let text = revise(text).switch_in_text(text, find_addon(name).unwrap(), values.as_deref()).unwrap();
        let selection = revise(&text);
        (text, selection)
    }

    #[test]
    fn switch_keeps_the_rest_of_the_text() {
        let first = Selection { addons: vec!["coredns".into()], ..Selection::default() };
        let text = "# ours\naddons = [\"coredns\"] # few\n[api]\nextra-sans = [\"a.example\"]\n[[nodes]]\nmatch.names = [\"a\"]\n";
        let (text, _) = switch(&first, text, "metrics", Some(&[]));
        let (text, _) = switch(&first, &text, "addresses", Some(&["192.0.2.16/28"]));
        let (text, on) = switch(&first, &text, "api-address", Some(&["192.0.2.9"]));
        assert_eq!(
            text,
            "# ours\naddons = [\"coredns\", \"metrics\"] # few\naddresses.pool = [\"192.0.2.16/28\"]\n[api]\n\
             extra-sans = [\"a.example\"]\naddress = \"192.0.2.9\"\n[[nodes]]\nmatch.names = [\"a\"]\n"
        );
        assert_eq!((on.pool.len(), on.api_address.is_some(), on.addons.len()), (1, true, 2));
    }

    #[test]
    fn revision_switches_off_what_the_first_boot_had() {
        let (pool, api_address) = (vec!["192.0.2.7".into()], "192.0.2.9".parse().ok());
        let first = Selection { addons: vec!["storage".into()], pool, api_address, max_percent: None };
        assert_eq!(Selection::from_config_map(&first.to_config_map()).unwrap(), first);
        let (text, _) = switch(&first, "", "storage", None);
        let (text, _) = switch(&first, &text, "addresses", None);
        assert_eq!(switch(&first, &text, "api-address", None).1, Selection::default());
    }
}
