//! Whether a breach of the policy breaks the promise. `docs/addons.md` has the limits of policies.

use std::collections::BTreeMap;

use model::kubernetes::addons::policies::PROGRAM;
use serde_json::Value;

use super::addons::names_addon;
use super::manifests::CONFINED;

/// The UIDs of objects, by `KIND/NAME`. `Boot/NODE` identifies a node's boot, and `Program/NODE` the container in which
/// it runs the add-on.
pub(super) type Uids = BTreeMap<String, String>;

pub(super) fn collect_uids(items: &[Value]) -> Uids {
    let read = |item: &Value| {
        let (kind, metadata) = (item["kind"].as_str()?, &item["metadata"]);
        Some((format!("{kind}/{}", metadata["name"].as_str()?), metadata["uid"].as_str()?.to_owned()))
    };
    let read_boot = |node: &Value| {
        let (name, id) = (node["metadata"]["name"].as_str()?, node["status"]["nodeInfo"]["bootID"].as_str()?);
        Some((format!("Boot/{name}"), id.to_owned()))
    };
    let read_program = |pod: &Value| {
        let node = pod["spec"]["nodeName"].as_str()?;
        let id = pod["status"]["containerStatuses"][0]["containerID"].as_str()?;
        Some((format!("Program/{node}"), id.to_owned()))
    };
    let programs = items.iter().filter(|item| item["metadata"]["labels"]["k8s-app"] == PROGRAM);
    let boots = items.iter().filter_map(read_boot);
    items.iter().filter_map(read).chain(boots).chain(programs.filter_map(read_program)).collect()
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
        // From a boot until the program runs, nothing gets through. A later restart leaves only new pods open.
        let has_restarted = has_gone(format!("Program/{node}")) && !has_gone(format!("Boot/{node}"));
        let is_new = !self.before.contains_key(&format!("Pod/{pod}"));
        let excuses = [
            (switches(self.commands), "the admin has switched the add-on"),
            (has_restored && switches(self.earlier_commands), "a restore may have switched the add-on off"),
            (has_gone(format!("NetworkPolicy/{CONFINED}")), "the policy has gone"),
            // A kubelet that restarts registers it again, and the add-on's pod is not the first one to start.
            (has_gone(format!("Node/{node}")) && is_new, "it may have started before the program on its new Node"),
            (has_restarted && is_new, "it may have started while the add-on's program was down"),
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
    fn admin_excuses_a_breach_and_a_deleted_node_only_that_of_a_new_pod() {
        let (before, off, restore) = (list_uids("3"), "addon disable policies", "etcd restore a");
        let is_excused = |after: &Uids, earlier_commands: &[&str], commands: &[&str]| {
            Circumstances { before: &before, after, earlier_commands, commands }.find_excuse("cp-1", "p").is_some()
        };
        assert!(!is_excused(&before, &[off], &["addon disable metrics", "node reboot cp-1"]));
        assert!(!is_excused(&before, &[], &[restore]));
        assert!(is_excused(&before, &[], &[off]));
        assert!(is_excused(&before, &[off], &[restore]));
        let after = list_uids("4");
        assert!(!is_excused(&after, &[], &[]));
        let story = Circumstances { before: &before, after: &after, earlier_commands: &[], commands: &[] };
        assert!(story.find_excuse("cp-1", "new").is_some());
    }

    #[test]
    fn restart_of_the_program_excuses_only_a_new_pod_and_no_boot() {
        let collect = |boot: &str, container: &str| {
            let node = json!({"metadata": {"name": "cp-1"}, "status": {"nodeInfo": {"bootID": boot}}});
            let program = json!({
                "metadata": {"labels": {"k8s-app": PROGRAM}}, "spec": {"nodeName": "cp-1"},
                "status": {"containerStatuses": [{"containerID": container}]},
            });
            let mut uids = list_uids("3");
            uids.extend(collect_uids(&[node, program]));
            uids
        };
        let before = collect("a", "x");
        let is_excused = |after: &Uids, pod: &str| {
            let story = Circumstances { before: &before, after, earlier_commands: &[], commands: &[] };
            story.find_excuse("cp-1", pod).is_some()
        };
        assert!(is_excused(&collect("a", "y"), "new"));
        assert!(!is_excused(&collect("a", "y"), "p"));
        assert!(!is_excused(&collect("b", "y"), "new"));
        assert!(!is_excused(&before, "new"));
    }

    #[test]
    fn node_that_has_joined_must_enforce_the_policy() {
        let (before, after) = (Uids::new(), list_uids("3"));
        let story = Circumstances { before: &before, after: &after, earlier_commands: &[], commands: &[] };
        assert_eq!(story.find_excuse("cp-1", "p"), None);
    }
}
