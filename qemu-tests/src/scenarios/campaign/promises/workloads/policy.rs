//! Whether a breach of the policy breaks the promise. `docs/addons.md` has the limits of policies.

use std::collections::BTreeMap;

use serde_json::Value;

use super::addons::names_addon;
use super::manifests::CONFINED;

/// The UIDs of objects, by `KIND/NAME`.
pub(super) type Uids = BTreeMap<String, String>;

pub(super) fn collect_uids(items: &[Value]) -> Uids {
    let read = |item: &Value| {
        let (kind, metadata) = (item["kind"].as_str()?, &item["metadata"]);
        Some((format!("{kind}/{}", metadata["name"].as_str()?), metadata["uid"].as_str()?.to_owned()))
    };
    items.iter().filter_map(read).collect()
}

/// What a story has done to the policy, the nodes and the pods.
pub(super) struct Circumstances<'a> {
    pub(super) before: &'a Uids,
    pub(super) after: &'a Uids,
    pub(super) earlier_commands: &'a [&'a str],
    pub(super) commands: &'a [&'a str],
}

impl Circumstances<'_> {
    /// Returns why this pod may have got through, if it may.
    pub(super) fn find_excuse(&self, node: &str, pod: &str) -> Option<&'static str> {
        let has_gone = |key: String| {
            let now = self.after.get(&key);
            now.is_none() || self.before.get(&key).is_some_and(|uid| Some(uid) != now)
        };
        let switches = |lines: &[&str]| lines.iter().any(|line| names_addon(line, "policies"));
        let has_restored =
            self.commands.iter().any(|line| line.contains("etcd restore") || line.contains("etcd recover"));
        let excuses = [
            (switches(self.commands), "the admin has switched the add-on"),
            (has_restored && switches(self.earlier_commands), "a restore may have switched the add-on off"),
            (has_gone(format!("NetworkPolicy/{CONFINED}")), "the policy has gone"),
            (has_restored && has_gone(format!("Pod/{pod}")), "a restore has undone the pod"),
            // Its pods are deleted while they run, and the new ones start beside the add-on's.
            (has_gone(format!("Node/{node}")), "its Node was deleted"),
        ];
        excuses.into_iter().find_map(|(applies, excuse)| applies.then_some(excuse))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn list_uids(node_uid: &str) -> Uids {
        let objects = [("NetworkPolicy", CONFINED, "1"), ("Pod", "p", "2"), ("Node", "cp-1", node_uid)];
        collect_uids(&objects.map(|(kind, name, uid)| json!({"kind": kind, "metadata": {"name": name, "uid": uid}})))
    }

    #[test]
    fn only_the_admin_and_a_deleted_node_excuse_a_breach() {
        let (before, off, restore) = (list_uids("3"), "addon disable policies", "etcd restore a");
        let is_excused = |after: &Uids, earlier_commands: &[&str], commands: &[&str]| {
            Circumstances { before: &before, after, earlier_commands, commands }.find_excuse("cp-1", "p").is_some()
        };
        assert!(!is_excused(&before, &[off], &["addon disable metrics", "node reboot cp-1"]));
        assert!(!is_excused(&before, &[], &[restore]));
        assert!(is_excused(&before, &[], &[off]));
        assert!(is_excused(&before, &[off], &[restore]));
        assert!(is_excused(&list_uids("4"), &[], &[]));
    }

    #[test]
    fn node_that_has_joined_must_enforce_the_policy() {
        let (before, after) = (Uids::new(), list_uids("3"));
        let story = Circumstances { before: &before, after: &after, earlier_commands: &[], commands: &[] };
        assert_eq!(story.find_excuse("cp-1", "p"), None);
    }
}
