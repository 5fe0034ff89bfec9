//! The decisions of a cluster's upgrade (`docs/cluster-upgrade.md`).
//!
//! One ConfigMap has the admin's [`config`] and the [`UpgradeState`]. It changes only by compare-and-swap, so no
//! machine leads and any may die.
//!
//! 1. [`plan`] says what would happen, and [`commands`] start and steer a [`Rollout`].
//! 2. [`order`] says what each node has left to do, and the `scheduler` which nodes may begin, or why it [`waits`].
//! 3. [`controller`] runs on every control plane, and grants the upgrade leases.
//! 4. [`holder`] tells a node with a lease what to do. The node answers in its [`report`].
//! 5. [`view`] is what admins are told.
//!
//! [`files`] gives each node the file of its architecture and platform.
//! [`disruption`] lets reboots wait for holds and budgets, and [`catch_up`] returns to earlier rollouts.
//! The cluster's [`settings`] and the [`replacement`] of its keys use the same object, scheduler, leases and reports.

pub mod advice;
pub mod attempts;
pub(crate) mod catch_up;
pub mod commands;
pub mod config;
pub mod controller;
pub mod disruption;
pub mod facts;
pub mod files;
pub mod holder;
pub mod object;
pub mod order;
pub mod plan;
pub mod replacement;
pub mod report;
mod scheduler;
pub mod settings;
pub mod signing_keys;
#[cfg(test)]
pub(crate) mod tests;
pub mod view;
pub mod waits;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use base::certificates::UnixSeconds;
use base::console_text::limit_text;
use base::release::manifest::Digest;
use base::release::signature::{KeyId, PublicSigningKey};
use base::release::{ReleaseVersion, TargetVersion};
use model::slots::LaterFields;
use model::upgrade::UpgradeOptions;
use serde::{Deserialize, Serialize};

use crate::rollout::files::RolloutFile;
use crate::rollout::order::{NodeStep, RolloutKind};

const MAX_EVENTS: usize = 64;

/// What the cluster has on record about its upgrades.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub struct UpgradeState {
    /// The upgrade that the leases are for. That is the latest one, except while nodes catch up with another. It stays
    /// after its end, for machines that were off or that join later.
    pub rollout: Option<Rollout>,
    /// The other upgrades that have ended, and that such machines may need.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub other_rollouts: Vec<Rollout>,
    /// What is known of the disruption budgets, while nodes have reboots ahead.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub budgets: Option<disruption::BudgetRecord>,
    /// The nodes that may act now: one control plane, or some workers. No lease ends by time.
    pub leases: BTreeMap<String, UpgradeLease>,
    /// The holders that seem to have been off since their grant, with the numbers of their leases. They may not begin.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub withheld_leases: BTreeMap<String, u64>,
    /// Why releases were condemned, on whichever node.
    pub verdicts: BTreeMap<Digest, String>,
    /// The latest events, oldest first.
    pub history: Vec<UpgradeEvent>,
    /// The latest overrides. The progress of a large cluster would soon push them out of the history.
    pub overrides: Vec<UpgradeEvent>,
    /// The newest versions that the channel offers this cluster.
    pub available: Vec<TargetVersion>,
    /// Why the channel can't be read, or why the configured release is not rolled out.
    pub channel_problem: Option<String>,
    /// The signing keys that admins have added to those of the OS images.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub added_keys: BTreeSet<PublicSigningKey>,
    /// The signing keys that any control plane knows as revoked.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub revoked_keys: BTreeSet<KeyId>,
    /// The latest valid revision of the cluster's settings.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub settings: Option<settings::SettingsRollout>,
    /// Why the present text of the settings is not that revision.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub settings_problem: Option<settings::SettingsProblem>,
    /// The latest replacement of the cluster's keys.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keys: Option<replacement::KeyRollout>,
    /// Why MetalLB's speakers must not restart, as a control plane found when a node was last due.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metallb_problem: Option<String>,
    #[serde(flatten)]
    later_fields: LaterFields,
}

/// The upgrade of all nodes to one release or OS image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct Rollout {
    /// The only file that a kubeboot of 0.1.0 knows.
    #[serde(flatten)]
    pub file: RolloutFile,
    /// The same version for other architectures and platforms.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub further_files: Vec<RolloutFile>,
    /// The variant whose OS images the nodes without one get.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adopted_variant: Option<String>,
    pub options: UpgradeOptions,
    /// The number of the event that started it.
    pub number: u64,
    pub phase: RolloutPhase,
    /// Since when no node has had anything to do in this phase.
    pub idle_since: Option<UnixSeconds>,
    /// In a minor upgrade: the version that the cluster had.
    pub previous_minor: Option<ReleaseVersion>,
    /// Whether the control planes had kubeboot 0.3.0 or later when it began, so that a rollback keeps `os-image` working.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub leaves_0_3_or_later: bool,
    /// The control plane that finished first, and so has the last snapshot from before the finish.
    pub snapshot_node: Option<String>,
    /// Whether no admin has just asked for what happens next, so that the maintenance windows apply.
    pub is_unattended: bool,
    /// Whether one worker has succeeded, after which several may upgrade at once.
    pub has_canary_passed: bool,
    pub failure: Option<NodeFailure>,
    /// The nodes that an admin has taken out of this rollout, with the reason.
    pub overridden: BTreeMap<String, String>,
    #[serde(flatten)]
    later_fields: LaterFields,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RolloutPhase {
    /// A minor upgrade before its finish: only control planes change, and they behave as the previous version.
    Emulating,
    Upgrading,
    RollingBack,
}

/// The failure that has stopped a rollout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeFailure {
    pub node: String,
    pub reason: String,
}

/// A node's right and duty to take one step.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradeLease {
    /// The number of the event that granted it. A node acts on each number only once.
    pub number: u64,
    pub step: NodeStep,
    /// Nodes that have the file.
    pub sources: Vec<IpAddr>,
    /// For [`NodeStep::Configure`]: the indices of the revision's parts that select the node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub parts: Vec<usize>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradeEvent {
    pub number: u64,
    pub time: UnixSeconds,
    pub text: String,
}

impl UpgradeState {
    /// Adds an event, and returns its number. Numbers keep up with the clock, so that an object which was deleted or
    /// restored repeats none that a node remembers.
    fn record_event(&mut self, time: UnixSeconds, text: &str) -> u64 {
        let number = self.last_event_number().saturating_add(1).max(time.saturating_mul(1000));
        self.history.push(UpgradeEvent { number, time, text: limit_text(text) });
        self.history.drain(..self.history.len().saturating_sub(MAX_EVENTS));
        number
    }

    pub fn last_event_number(&self) -> u64 {
        self.history.last().map_or(0, |event| event.number)
    }

    /// Whether a node may begin the step of this lease. It must have reported on the lease before it read this state.
    pub fn may_begin(&self, node: &str, lease: &UpgradeLease) -> bool {
        self.leases.get(node) == Some(lease) && self.withheld_leases.get(node) != Some(&lease.number)
    }

    pub fn has_lease(&self, kind: RolloutKind) -> bool {
        self.leases.values().any(|lease| lease.step.kind() == kind)
    }

    fn has_release_lease(&self) -> bool {
        self.has_lease(RolloutKind::Release)
    }

    pub fn has_settings_lease(&self) -> bool {
        self.has_lease(RolloutKind::Settings)
    }

    /// Whether the cluster has had a rollout of any kind. Nodes may have to catch up with it at any time.
    pub fn has_any_rollout(&self) -> bool {
        self.rollout.is_some() || self.settings.is_some() || self.keys.is_some()
    }

    /// Returns the rollout while machines act on it, or will do so by themselves.
    pub fn find_running_rollout(&self) -> Option<&Rollout> {
        self.rollout.as_ref().filter(|it| self.has_release_lease() || (it.idle_since.is_none() && it.failure.is_none()))
    }
}

impl Rollout {
    pub fn version(&self) -> TargetVersion {
        self.file.manifest.target_version()
    }
}
