//! The rollout that replaces the cluster's keys (`docs/keys.md`): the leases, reports and commands of a release. Every
//! node reaches one [`KeyStage`] before any goes on to the next.

pub mod catch_up;
pub(crate) mod order;
pub mod plan;
mod refusal;
pub mod view;

use std::collections::BTreeMap;

use base::certificates::UnixSeconds;
use base::certificates::shared_keys::SharedKey;
use base::release::ReleaseVersion;
use model::key_ring::{KeyPosition, KeyRing, KeyStage, Replacement};
use model::slots::minor::MinorStep;
use model::slots::{LaterFields, UpgradeOptions};
pub use refusal::KeyRefusal;
use serde::{Deserialize, Serialize};

use crate::rollout::object::UpgradeObject;
use crate::rollout::order::{NodeStanding, RolloutKind};
use crate::rollout::replacement::catch_up::KeyLag;
use crate::rollout::report::ClusterNode;
use crate::rollout::scheduler::RolloutRules;
use crate::rollout::{NodeFailure, UpgradeState};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct KeyRollout {
    pub replacement: Replacement,
    /// The stage to which the nodes go now.
    pub target: KeyStage,
    /// The number of the event that set the target.
    pub number: u64,
    pub options: UpgradeOptions,
    pub is_undoing: bool,
    /// Whether Secrets may be encrypted with another key than the target uses.
    pub needs_rewrite: bool,
    /// Whether nothing more happens without an admin, except that nodes catch up.
    pub is_idle: bool,
    /// Since when new pods know the new authority.
    pub trusted_since: Option<UnixSeconds>,
    /// The release that the last step makes the lowest allowed one.
    pub lowest_release: Option<ReleaseVersion>,
    pub has_canary_passed: bool,
    pub failure: Option<NodeFailure>,
    pub overridden: BTreeMap<String, String>,
    /// The workers that had not caught up with an earlier replacement when this one began.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub behind: BTreeMap<String, KeyLag>,
    #[serde(flatten)]
    later_fields: LaterFields,
}

/// A node's report about its keys.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub struct KeysReport {
    /// With what its programs run.
    pub position: KeyPosition,
    /// Whether it has done all that follows from that stage.
    pub is_settled: bool,
}

impl KeyRollout {
    fn new(replacement: Replacement, target: KeyStage, number: u64, options: UpgradeOptions) -> Self {
        KeyRollout {
            replacement,
            target,
            number,
            options,
            is_undoing: false,
            needs_rewrite: false,
            is_idle: false,
            trusted_since: None,
            lowest_release: None,
            has_canary_passed: false,
            failure: None,
            overridden: BTreeMap::new(),
            behind: BTreeMap::new(),
            later_fields: LaterFields::new(),
        }
    }

    pub fn has_ended(&self) -> bool {
        self.is_idle && matches!(self.target, KeyStage::Old | KeyStage::Drop)
    }

    pub fn awaits_finish(&self) -> bool {
        self.is_idle && self.target == KeyStage::Use
    }

    /// Whether a node whose programs run with this has nothing to do for the target.
    pub fn is_reached_by(&self, position: KeyPosition) -> bool {
        match position.digest == Some(self.replacement.digest) {
            // A restore may bring back an earlier target, and no node returns from the last stage.
            true => position.stage == self.target || position.stage == KeyStage::Drop,
            false => self.target == KeyStage::Old,
        }
    }

    fn is_at_stage(&self, node: &ClusterNode, stage: KeyStage) -> bool {
        let position = KeyPosition { digest: Some(self.replacement.digest), stage };
        node.find_keys_report().is_some_and(|it| it.position == position)
    }

    /// Whether the ring has taken no step that this state and these reports don't know. After a recovery that is always
    /// so. Then they know more than one machine's ring: what the others have yet to do, and whether it is an undo.
    fn is_as_new_as(&self, ring: &KeyRing, nodes: &[ClusterNode]) -> bool {
        let position = ring.position_of_files();
        let mut reports = nodes.iter().filter(|node| node.is_control_plane).filter_map(ClusterNode::find_keys_report);
        ring.position() == KeyPosition { digest: Some(self.replacement.digest), stage: self.target }
            || reports.any(|report| report.position == position)
    }

    fn has_control_plane_dropped(&self, nodes: &[ClusterNode]) -> bool {
        nodes.iter().any(|node| node.is_control_plane && self.is_at_stage(node, KeyStage::Drop))
    }

    fn aim_at(&mut self, target: KeyStage, number: u64) {
        // Only these two stages follow one that may have encrypted with the other key.
        let changes_key =
            matches!((self.target, target), (KeyStage::Trust, KeyStage::Use) | (KeyStage::Use, KeyStage::Trust));
        self.needs_rewrite |= changes_key && self.replacement.keys.contains(&SharedKey::Encryption);
        (self.target, self.number, self.is_idle, self.has_canary_passed) = (target, number, false, false);
    }
}

fn list_node_refusals(nodes: &[ClusterNode]) -> Vec<KeyRefusal> {
    let find_refusal = |node: &ClusterNode| {
        let name = node.name.clone();
        match &node.report {
            _ if node.is_control_plane && !node.is_ready => Some(KeyRefusal::ControlPlaneAway(name)),
            Some(report) if report.keys.is_none() => Some(KeyRefusal::ReleaseTooOld(name)),
            Some(it) if node.is_ready && (!it.is_settled || it.minor_step != MinorStep::Complete) => {
                Some(KeyRefusal::Upgrading(name))
            }
            None if node.is_control_plane => Some(KeyRefusal::Upgrading(name)),
            _ => None,
        }
    };
    nodes.iter().filter_map(find_refusal).collect()
}

impl UpgradeState {
    /// Returns the replacement, unless it has ended.
    pub fn find_open_replacement(&self) -> Option<&KeyRollout> {
        self.keys.as_ref().filter(|rollout| !rollout.has_ended())
    }

    /// Whether a rollback would leave the release on which an open replacement began. If an upgrade runs or has failed,
    /// its rollback returns to that release instead. The rollback of an OS image keeps the release.
    pub(super) fn is_replacement_newer_than_upgrade(&self) -> bool {
        self.find_open_replacement().is_some()
            && self.find_latest_rollout().is_some_and(|it| !it.is_os_image())
            && self.rollout.as_ref().is_some_and(|it| it.failure.is_none() && self.find_running_rollout().is_none())
    }

    /// Whether nodes take a step of a replacement, or will do so by themselves.
    pub fn is_replacement_running(&self) -> bool {
        self.has_lease(RolloutKind::Keys) || self.keys.as_ref().is_some_and(|it| !it.is_idle && it.failure.is_none())
    }

    pub fn list_refusals_to_replace(&self, nodes: &[ClusterNode]) -> Vec<KeyRefusal> {
        let holder = self.leases.keys().next().filter(|_| self.has_lease(RolloutKind::Keys));
        // The next replacement would take the place of the ring by which that machine drops its old keys.
        let lags = |node: &&ClusterNode| {
            let is_midway = |it: KeysReport| matches!(it.position.stage, KeyStage::Trust | KeyStage::Use);
            node.is_control_plane && node.is_ready && node.find_keys_report().is_some_and(is_midway)
        };
        let late = self.keys.as_ref().and_then(|_| nodes.iter().find(lags)).map(|node| &node.name);
        match (self.find_open_replacement(), holder.or(late)) {
            (Some(_), _) => vec![KeyRefusal::UnderWay],
            (None, Some(holder)) => vec![KeyRefusal::CatchingUp(holder.clone())],
            (None, None) => list_node_refusals(nodes),
        }
    }

    /// Starts a replacement that [`Self::list_refusals_to_replace`] allows.
    pub fn start_replacement(
        &mut self,
        replacement: Replacement,
        options: UpgradeOptions,
        nodes: &[ClusterNode],
        admin: &str,
        now: UnixSeconds,
    ) {
        let number =
            self.record_event(now, &format!("a replacement of {} is requested by {admin}", replacement.name_keys()));
        let behind = self.keys.as_ref().map(|earlier| earlier.list_workers_behind(nodes)).unwrap_or_default();
        self.keys = Some(KeyRollout { behind, ..KeyRollout::new(replacement, KeyStage::Trust, number, options) });
    }

    pub fn list_refusals_to_finish(&self, nodes: &[ClusterNode]) -> Vec<KeyRefusal> {
        let Some(rollout) = self.find_open_replacement() else { return vec![KeyRefusal::NotUnderWay] };
        let is_due = |node: &ClusterNode| matches!(rollout.find_standing(node), NodeStanding::Due(_));
        if !rollout.awaits_finish() || self.has_lease(RolloutKind::Keys) || nodes.iter().any(is_due) {
            return vec![KeyRefusal::NotReadyToFinish];
        }
        list_node_refusals(nodes)
    }

    /// Begins the last step, which [`Self::list_refusals_to_finish`] allows.
    pub fn finish_replacement(&mut self, nodes: &[ClusterNode], admin: &str, now: UnixSeconds) {
        let number = self.record_event(now, &format!("the end of the old keys is requested by {admin}"));
        if let Some(rollout) = &mut self.keys {
            rollout.aim_at(KeyStage::Drop, number);
            rollout.failure = None;
            rollout.lowest_release = nodes.iter().filter_map(ClusterNode::find_effective_version).min();
        }
    }

    /// Returns the replacement, if it can be undone.
    pub(super) fn check_undo(&self, nodes: &[ClusterNode]) -> Result<&KeyRollout, KeyRefusal> {
        let rollout = self.find_open_replacement().ok_or(KeyRefusal::NotUnderWay)?;
        if rollout.target == KeyStage::Drop || rollout.has_control_plane_dropped(nodes) {
            Err(KeyRefusal::Dropping)
        } else {
            Ok(rollout)
        }
    }

    pub fn undo_replacement(&mut self, nodes: &[ClusterNode], admin: &str, now: UnixSeconds) -> Result<(), KeyRefusal> {
        let rollout = self.check_undo(nodes)?;
        // After a restore, nodes and Secrets may be ahead of the target.
        let is_in_use = rollout.target == KeyStage::Use
            || rollout.needs_rewrite
            || nodes.iter().any(|node| rollout.is_at_stage(node, KeyStage::Use));
        let number = self.record_event(now, &format!("a return to the old keys is requested by {admin}"));
        if let Some(rollout) = &mut self.keys {
            if !std::mem::replace(&mut rollout.is_undoing, true) {
                rollout.aim_at(if is_in_use { KeyStage::Trust } else { KeyStage::Old }, number);
            }
            rollout.failure = None;
        }
        Ok(())
    }
}

/// After a theft, a replacement that no node has begun counts too: the status must fail until it has ended.
fn is_under_way(ring: &KeyRing) -> bool {
    ring.is_open() && (ring.stage != KeyStage::Old || ring.replacement.as_ref().is_some_and(|it| it.is_after_theft))
}

impl UpgradeObject {
    /// Whether a control plane with this ring has to look at the cluster's state, by [`Self::follow_control_plane`].
    pub fn may_lag_behind(ring: &KeyRing, was_restored: bool) -> bool {
        was_restored || (ring.is_open() && ring.stage != KeyStage::Old)
    }

    /// Brings a state that was restored, or that has lost its replacement, in line with a control plane's keys. `nodes`
    /// have the reports that were restored with it.
    pub fn follow_control_plane(
        &mut self,
        ring: &KeyRing,
        nodes: &[ClusterNode],
        lowest_release: Option<ReleaseVersion>,
        was_restored: bool,
        now: UnixSeconds,
    ) {
        let is_lost = |ended: &KeyRollout| {
            ended.has_ended() && is_under_way(ring) && ring.position().digest != Some(ended.replacement.digest)
        };
        match &self.state.keys {
            Some(ended) if is_lost(ended) => self.adopt_replacement(ring, lowest_release, now),
            Some(_) if !was_restored => {}
            Some(rollout) if rollout.is_as_new_as(ring, nodes) => self.pause_restored_replacement(ring, now),
            _ => self.adopt_replacement(ring, lowest_release, now),
        }
        if was_restored {
            self.forget_restored_rollout(now);
        }
    }

    /// Other nodes may have gone on since the data were written, so an admin decides whether an open one continues.
    fn pause_restored_replacement(&mut self, ring: &KeyRing, now: UnixSeconds) {
        if self.state.find_open_replacement().is_none() {
            return;
        }
        self.data.insert("paused".to_owned(), "true".to_owned());
        let number = self.state.record_event(now, "etcd was restored, so the replacement of keys is paused");
        if let Some(rollout) = &mut self.state.keys {
            // No node uses a new key before every control plane trusts it. Then an undo needs no new key, which may be lost.
            let has_begun = ring.position_of_files().digest == Some(rollout.replacement.digest);
            rollout.needs_rewrite |= has_begun
                && matches!(rollout.target, KeyStage::Trust | KeyStage::Use)
                && rollout.replacement.keys.contains(&SharedKey::Encryption);
            rollout.aim_at(rollout.target, number);
        }
    }

    /// Takes the replacement from a control plane's ring, after the cluster's state was lost or restored. If it is open,
    /// nobody knows any more whether it was being undone, so an admin decides. If it has ended there, other nodes may still
    /// have to catch up, and take `lowest_release`.
    pub fn adopt_replacement(&mut self, ring: &KeyRing, lowest_release: Option<ReleaseVersion>, now: UnixSeconds) {
        let behind = self.state.keys.take().map(|restored| restored.behind).unwrap_or_default();
        let is_undone = !ring.is_open() && ring.stage == KeyStage::Old;
        let has_begun = ring.stage != KeyStage::Old || is_under_way(ring);
        let target = if ring.is_open() { ring.stage.max(KeyStage::Trust) } else { ring.stage };
        self.state.keys = ring.replacement.clone().filter(|_| is_undone || has_begun).map(|replacement| {
            let text = match ring.is_open() {
                true => {
                    self.data.insert("paused".to_owned(), "true".to_owned());
                    "a control plane is in a replacement of keys, which is paused"
                }
                false => "a control plane has kept the keys of the latest replacement",
            };
            let has_dropped = ring.stage == KeyStage::Drop;
            KeyRollout {
                is_undoing: is_undone,
                behind,
                needs_rewrite: !has_dropped
                    && ring.stage != KeyStage::Old
                    && replacement.keys.contains(&SharedKey::Encryption),
                is_idle: !ring.is_open(),
                lowest_release: lowest_release.filter(|_| has_dropped),
                ..KeyRollout::new(replacement, target, self.state.record_event(now, text), UpgradeOptions::DEFAULT)
            }
        });
    }
}
