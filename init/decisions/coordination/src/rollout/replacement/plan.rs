//! Says what a replacement, or its last step, would do.

use std::collections::BTreeSet;

use base::certificates::CertificateAuthority;
use base::certificates::shared_keys::SharedKey;
use serde::{Deserialize, Serialize};

use crate::rollout::facts::RolloutFacts;
use crate::rollout::order::NodeStanding;
use crate::rollout::report::ClusterNode;
use crate::rollout::scheduler::RolloutRules;

/// A list for people has at most this many names.
const MAX_NAMED: usize = 20;
pub(super) const CLUSTER_CA: SharedKey = SharedKey::Authority(CertificateAuthority::Cluster);

/// What the cluster has that rests on its keys. Each is named for people.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub struct Dependants {
    pub control_planes: Vec<String>,
    pub admins: Vec<String>,
    pub users: Vec<String>,
    pub join_tokens: Vec<String>,
    pub signing_keys: Vec<String>,
    pub secrets: Vec<String>,
    /// The Secrets of the type `kubernetes.io/service-account-token`.
    pub token_secrets: Vec<String>,
    /// The pods that may know only the old authority. After a theft, also those that know both.
    pub old_pods: Vec<String>,
    /// The pods that a kubelet's restart would end.
    pub ended_pods: Vec<String>,
    /// The Secrets whose rewrite has failed in a dry run, each with the error.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unwritable_secrets: Vec<String>,
    /// How many Secrets the dry run has had no time for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub untried_secrets: Option<usize>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub struct KeyPlan {
    pub keys: BTreeSet<SharedKey>,
    pub refusals: Vec<String>,
    /// What an admin does before anything else.
    pub first: Vec<String>,
    pub restarts: Vec<String>,
    pub stops_working: Vec<String>,
    pub notes: Vec<String>,
    /// The nodes that have not taken the steps so far.
    pub absent_nodes: Vec<String>,
    pub dependants: Dependants,
}

fn name_some(names: &[String]) -> String {
    match names.len() {
        0 => "none".to_owned(),
        1..=MAX_NAMED => names.join(", "),
        count => format!("{}, and {} more (--output json has all)", names[..MAX_NAMED].join(", "), count - MAX_NAMED),
    }
}

impl KeyPlan {
    pub fn for_start(
        facts: &RolloutFacts<'_>,
        (keys, is_after_theft): (&BTreeSet<SharedKey>, bool),
        dependants: Dependants,
    ) -> Self {
        let (state, nodes) = (&facts.object.state, facts.nodes);
        let mut plan = KeyPlan::new(keys, is_after_theft, dependants);
        plan.refusals =
            state.list_refusals_to_replace(nodes).iter().map(|refusal| refusal.explain(facts).into()).collect();
        plan.absent_nodes = nodes.iter().filter(|node| !node.is_ready).map(|node| node.name.clone()).collect();
        plan.notes.push(
            "Two steps run by themselves, and can be undone. The last one waits for: kubeboot keys finish".to_owned(),
        );
        plan.note_absent_nodes(is_after_theft);
        plan
    }

    pub fn for_finish(facts: &RolloutFacts<'_>, dependants: Dependants) -> Self {
        let (state, nodes) = (&facts.object.state, facts.nodes);
        let refusals =
            state.list_refusals_to_finish(nodes).iter().map(|refusal| refusal.explain(facts).into()).collect();
        let Some(rollout) = state.find_open_replacement() else { return KeyPlan { refusals, ..KeyPlan::default() } };
        let (keys, is_after_theft) = (&rollout.replacement.keys, rollout.replacement.is_after_theft);
        let mut plan = KeyPlan { refusals, ..KeyPlan::new(keys, is_after_theft, dependants) };
        let concerns_workers = keys.iter().any(|key| key.concerns_workers());
        let absent = nodes
            .iter()
            .filter(|it| rollout.find_standing(it) != NodeStanding::Done || (concerns_workers && !it.is_ready));
        plan.absent_nodes = absent.map(|node| node.name.clone()).collect();
        let lowest = nodes.iter().filter_map(ClusterNode::find_effective_version).min();
        plan.notes
            .extend(lowest.map(|it| format!("This step can't be undone, and no release below {it} runs after it.")));
        plan.note_absent_nodes(is_after_theft);
        plan
    }

    fn new(keys: &BTreeSet<SharedKey>, is_after_theft: bool, dependants: Dependants) -> Self {
        let readers: BTreeSet<&str> =
            keys.iter().flat_map(|key| key.list_readers()).copied().chain(["kubeboot-agent"]).collect();
        let place = if keys.iter().any(|key| key.concerns_workers()) { "node" } else { "control plane" };
        let mut restarts =
            vec![format!("at each step, on one {place} after the other: {}", Vec::from_iter(readers).join(", "))];
        if keys.iter().any(|key| key.list_readers().contains(&"kubelet")) && !dependants.ended_pods.is_empty() {
            restarts.push(format!(
                "pods that no longer fit their node's labels, and then end: {}",
                name_some(&dependants.ended_pods)
            ));
        }
        let mut notes = Vec::new();
        if keys.contains(&CLUSTER_CA) {
            notes.push(format!(
                "A program trusts the old authority until it reads its file again. These pods keep working, but whoever \
                 has the old key can pose as the API to them until you restart them after the last step: {}",
                name_some(&dependants.old_pods)
            ));
        }
        if keys.contains(&SharedKey::Encryption) {
            notes.push(format!("{} Secrets are written anew with the new key.", dependants.secrets.len()));
            notes.extend(
                dependants.untried_secrets.map(|count| format!("A dry run has had no time to try {count} of them.")),
            );
        }
        notes.push(
            "Snapshots stay restorable. A backup from before brings its old keys back, so take a new one.".to_owned(),
        );
        let mut first = if is_after_theft { list_steps_after_theft(&dependants) } else { Vec::new() };
        if !dependants.unwritable_secrets.is_empty() {
            first.push(format!(
                "Step 2 would stop at these Secrets. Delete them, or let them be written: {}",
                name_some(&dependants.unwritable_secrets)
            ));
        }
        KeyPlan {
            keys: keys.clone(),
            first,
            stops_working: list_losses(keys, &dependants),
            restarts,
            notes,
            dependants,
            ..KeyPlan::default()
        }
    }

    fn note_absent_nodes(&mut self, is_after_theft: bool) {
        let way = match is_after_theft {
            true => "each needs this if its console asks for it: kubeboot keys readmit ADDRESS",
            false => "they catch up by themselves",
        };
        if !self.absent_nodes.is_empty() {
            self.notes.push(format!("These nodes are left out, and {way}: {}", name_some(&self.absent_nodes)));
        }
    }

    pub fn render(&self) -> String {
        let sections = [
            ("FIRST", &self.first),
            ("RESTARTS", &self.restarts),
            ("STOPS WORKING AT THE LAST STEP", &self.stops_working),
            ("NOTES", &self.notes),
        ];
        let render = |(title, lines): &(&str, &Vec<String>)| format!("{title}\n  - {}\n", lines.join("\n  - "));
        sections.iter().filter(|(_, lines)| !lines.is_empty()).map(render).collect()
    }
}

fn list_steps_after_theft(dependants: &Dependants) -> Vec<String> {
    vec![
        "Block the thief's way to the nodes: TCP 2379, 2380, 6443, 7440, 7441 and 10250, and UDP 7440. Until the last \
         step has ended, the old keys give full control, also of the new keys."
            .to_owned(),
        format!(
            "Remove each control plane that is not yours, because these get the new keys: {}",
            name_some(&dependants.control_planes)
        ),
        format!("Review the admins: {}", name_some(&dependants.admins)),
        format!("Review the keys that were added to sign releases: {}", name_some(&dependants.signing_keys)),
        "Review the nodes, role bindings, webhooks and workloads, which the thief may have added.".to_owned(),
        format!(
            "The disk has a copy of these Secrets. Change what they hold, but only after the last step: {}",
            name_some(&dependants.secrets)
        ),
    ]
}

fn list_losses(keys: &BTreeSet<SharedKey>, dependants: &Dependants) -> Vec<String> {
    let mut losses = Vec::new();
    if keys.contains(&CLUSTER_CA) {
        losses.push(
            "every kubeconfig from before step 2, and what the cluster has signed for a CertificateSigningRequest. \
             For a new one: kubeboot kubeconfig"
                .to_owned(),
        );
        losses.push(format!(
            "the kubeconfigs of users, who each need kubeboot user create: {}",
            name_some(&dependants.users)
        ));
    }
    if keys.contains(&SharedKey::Authority(CertificateAuthority::Etcd)) {
        losses.push("certificates for etcd that were copied from a control plane".to_owned());
    }
    if keys.contains(&SharedKey::ServiceAccount) {
        losses.push(
            "ServiceAccount tokens from before step 2. Pods get new ones. Before the last step, restart programs that read \
             theirs only once or request their own, such as calico-node, and give the new public key to outside services that verify \
             tokens. They accept the old key until you take it from them"
                .to_owned(),
        );
        if !dependants.token_secrets.is_empty() {
            let secrets = name_some(&dependants.token_secrets);
            losses.push(format!("the tokens in these Secrets, so delete and create each again: {secrets}"));
        }
    }
    if keys.contains(&SharedKey::Identity) {
        losses.push(
            "the cluster's fingerprint. Each admin confirms the new one: kubeboot keys confirm FINGERPRINT".to_owned(),
        );
        losses.push(format!(
            "the seed, and all join tokens, also those in launch templates: {}",
            name_some(&dependants.join_tokens)
        ));
    }
    losses
}
