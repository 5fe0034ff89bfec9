//! Workers that were off during a replacement: how far they are behind, and what brings them back.

use std::collections::BTreeMap;

use base::certificates::shared_keys::SharedKey;
use model::key_ring::{KeyPosition, KeyStage, Replacement};
use serde::{Deserialize, Serialize};

use crate::rollout::UpgradeLease;
use crate::rollout::order::NodeStep;
use crate::rollout::replacement::KeyRollout;
use crate::rollout::report::{ClusterNode, StepProgress};

/// What a node's keys lack.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub struct KeyLag {
    /// Any other position shows that the node has got the cluster's keys since.
    pub position: KeyPosition,
    /// Whether one of the node and the cluster uses keys that the other does not accept.
    pub lacks_keys: bool,
    /// Whether it knows only a stolen identity of the cluster, and so can't get the keys by itself.
    pub needs_readmission: bool,
}

/// What the holder of a lease for keys does.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeyStep {
    Report(StepProgress),
    RewriteSecrets,
    /// The node restarts the programs that read the keys of this replacement.
    Change(Replacement, KeyStage),
}

/// How the API has answered a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ApiContact {
    Accepted,
    Unreachable,
    /// The cluster may have replaced its authority while the node was cut off.
    Unauthorized,
}

impl ApiContact {
    /// A node that can't read a lease asks the control planes for its keys without one.
    pub fn must_ask_control_planes(self) -> bool {
        self != ApiContact::Accepted
    }
}

impl KeyRollout {
    fn find_earlier_lag(&self, name: &str, position: KeyPosition) -> Option<KeyLag> {
        self.behind.get(name).copied().filter(|lag| lag.position == position)
    }

    /// Returns none if the node's programs have all keys that the target means for them.
    pub fn find_lag(&self, node: &ClusterNode) -> Option<KeyLag> {
        let position = node.find_keys_report()?.position;
        let earlier = self.find_earlier_lag(&node.name, position);
        if !self.concerns(node) || self.is_reached_by(position) {
            return earlier;
        }
        let stage = if position.digest == Some(self.replacement.digest) { position.stage } else { KeyStage::Old };
        let is_identity_stolen =
            self.replacement.is_after_theft && self.replacement.keys.contains(&SharedKey::Identity);
        // Only neighbouring stages accept each other's keys. The first step of an undo begins at the stage `Use`.
        let highest = if self.is_undoing && self.target == KeyStage::Trust { KeyStage::Use } else { self.target };
        let is_apart = [self.target, highest].iter().any(|other| (stage as u8).abs_diff(*other as u8) > 1);
        let earlier = earlier.unwrap_or_default();
        Some(KeyLag {
            position,
            lacks_keys: earlier.lacks_keys || is_apart,
            needs_readmission: earlier.needs_readmission
                || (is_identity_stolen
                    && !node.is_control_plane
                    && (stage, self.target) == (KeyStage::Old, KeyStage::Drop)),
        })
    }

    /// Whether a node with this lag accepts stolen keys, although their replacement has ended.
    pub fn is_stolen_key_left_on(&self, lag: &KeyLag) -> bool {
        self.replacement.is_after_theft
            && self.has_ended()
            && self.target == KeyStage::Drop
            && !self.is_reached_by(lag.position)
    }

    pub(super) fn concerns(&self, node: &ClusterNode) -> bool {
        node.is_control_plane || self.replacement.keys.iter().any(|key| key.concerns_workers())
    }

    /// The next replacement may be undone, or may be of keys that workers don't have. So it remembers these.
    pub(super) fn list_workers_behind(&self, nodes: &[ClusterNode]) -> BTreeMap<String, KeyLag> {
        let workers = nodes.iter().filter(|node| !node.is_control_plane);
        workers.filter_map(|node| Some((node.name.clone(), self.find_lag(node)?))).collect()
    }

    /// `applied` is the position with which the programs of the node `name` run.
    pub fn choose_step(&self, name: &str, lease: &UpgradeLease, applied: KeyPosition) -> KeyStep {
        match lease.step {
            _ if lease.number < self.number => {
                KeyStep::Report(StepProgress::Failed("the replacement is undone".to_owned()))
            }
            NodeStep::RewriteSecrets => KeyStep::RewriteSecrets,
            // One grant has all keys of a worker, also those of the replacements that it has missed.
            _ if self.find_earlier_lag(name, applied).is_some() => {
                KeyStep::Change(Replacement { keys: SharedKey::ALL.into(), ..self.replacement.clone() }, self.target)
            }
            _ if self.is_reached_by(applied) => KeyStep::Report(StepProgress::Done),
            _ => KeyStep::Change(self.replacement.clone(), self.target),
        }
    }
}
