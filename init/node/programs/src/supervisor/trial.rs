//! The beginning of a trial: waits for the node's turn, notes what is healthy, prepares, and swaps or reboots.

use std::collections::BTreeSet;
use std::time::Duration;

use base::check::CheckId;
use common::sys::clock;
use common::sys::error::{Context, HostError};
use model::slots::{Slot, SlotContent, SlotEvent, Slots};
use model::upgrade::surroundings::Disturbance;
use model::upgrade::swap::plan_swap;
use node::cluster::maintenance;
use node::cluster::node_removal::RemovalStepError;
use node::release::{release_mount, slot_table, staging};
use node::state::ThisNode;
use node::upgrade::observer::TrialObserver;
use node::upgrade::os_image::{Esp, write_os_image};
use node::upgrade::trial::{Baseline, observe_baseline};
use protocol::admin::AbortError;

use crate::supervisor::{Supervisor, swap};

/// A repeated trial is cancelled after this many timeouts, because it holds the lease and blocks reboots and restores.
const MAX_VAIN_WAITS: u32 = 5;
/// However short the timeout is, the waits outlast the five minutes in which a kubelet refuses pods after a full disk.
const MIN_VAIN_SECONDS: u32 = 7 * 60;

pub(super) const LEASE_LOST: &str = "this node no longer holds the cluster's upgrade lease";

impl Supervisor {
    /// An error means that the trial has to wait. If waiting can't help, the trial is cancelled.
    pub(super) fn begin_trial(&mut self, slots: &Slots, slot: Slot) -> Result<(), HostError> {
        let content = &slots.slots[&slot];
        let (release, waits) = ((slot, content.digest), format!("the trial of {} waits", content.version));
        let mut observer = TrialObserver::new(&self.root)?;
        // Pods may arrive before the trial needs room for its own.
        observer.needed_room = 10;
        if self.cut_off_release.take() == Some(content.digest) && self.system.find_disturbance(&observer).is_none() {
            let reason = "the cluster was out of reach only while this release ran, so the release may be the cause";
            return self.record_event(release, SlotEvent::Cancel, reason).map(drop);
        }
        if !self.may_take_turn(&observer.this_node, content).context(&waits)? {
            return self.record_event(release, SlotEvent::Cancel, LEASE_LOST).map(drop);
        }
        let max_waits = MAX_VAIN_WAITS.max(MIN_VAIN_SECONDS.div_ceil(content.options.timeout.max(1)));
        let mut baseline = match self.observe_baseline(&mut observer, content, content.baseline.as_ref()) {
            Err(error) if self.vain_waits >= max_waits => {
                self.vain_waits = 0;
                return self.record_event(release, SlotEvent::Cancel, &error.to_string()).map(drop);
            }
            baseline => baseline.context(&waits)?,
        };
        self.vain_waits = 0;
        if baseline.lacks_node && !content.options.waives_health() {
            return self.record_event(release, SlotEvent::Cancel, &Disturbance::NodeDeleted.to_string()).map(drop);
        }
        // A workload that the first trial left out may be in a crash loop.
        if let Some(first) = &content.baseline {
            baseline.passes.iter_mut().for_each(|(check, pass)| *pass &= !check.is_workload() || first.contains(check));
        }
        let lock = staging::lock_maintenance(&self.root).context(&waits)?;
        if !self.is_unchanged(content) || maintenance::is_shutting_down(&self.root) {
            return Ok(());
        }
        // A container that is still starting does not survive any containerd's restart.
        let must_survive = !stops_pods(content) && baseline.has_passed(&CheckId::NewPod);
        let canary = observer.probe_pod.take().filter(|pod| must_survive && !pod.has_restarted(&self.root));
        let prepared = self.prepare_trial(slots, slot, &observer.this_node, &baseline);
        // The preparation may have taken minutes.
        if prepared.is_ok() && !self.may_take_turn(&observer.this_node, content).context(&waits)? {
            return Ok(());
        }
        let started = prepared.and_then(|remark| self.start_trial(slots, slot, &baseline, &remark));
        drop(lock);
        match started {
            Ok(_) if content.options.reboot => Ok(()),
            Ok(slots) => {
                self.canary = canary;
                self.judge_trial(&slots, slot, plan_swap(observer.this_node.is_control_plane()))
            }
            Err(error) if !self.is_unchanged(content) => Err(error),
            Err(error) => self.record_event(release, SlotEvent::Cancel, &error.to_string()).map(drop),
        }
    }

    /// Returns false if the cluster has taken its lease back. An error names the machine that this one has to wait for.
    /// A control plane that may go on no longer leads etcd.
    pub(super) fn may_take_turn(&self, this_node: &ThisNode, content: &SlotContent) -> Result<bool, HostError> {
        if self.system.is_lease_lost(this_node, &content.options)? {
            return Ok(false);
        }
        if this_node.is_control_plane() && !is_forced(content) {
            self.system.hand_over_control_plane(this_node)?;
        }
        Ok(true)
    }

    /// A repeated trial waits until the node is as healthy as before the first, unless its Node was deleted.
    pub(super) fn observe_baseline(
        &mut self,
        observer: &mut TrialObserver,
        content: &SlotContent,
        earlier: Option<&BTreeSet<CheckId>>,
    ) -> Result<Baseline, HostError> {
        let check_surroundings = |disturbance| match disturbance {
            None | Some(Disturbance::DiskSlow) => Ok(()),
            Some(Disturbance::ClusterAway(_)) if is_forced(content) => Ok(()),
            Some(disturbance) => Err(HostError::unexpected(disturbance)),
        };
        check_surroundings(self.system.find_disturbance(observer))?;
        self.announce("observing which health checks pass before the swap");
        let system = self.system.clone();
        let _ = maintenance::uncordon_if_marked(&self.root);
        let baseline = observe_baseline(&*system, observer, &content.options, earlier, |observer, missed| {
            if !self.is_unchanged(content) {
                return Ok(false);
            }
            check_surroundings(system.find_disturbance(observer))?;
            let _ = maintenance::uncordon_if_marked(&self.root);
            // A return without a verdict has no comparison, which would have ended the tried release's CoreDNS.
            if missed.is_some_and(|it| it.check == CheckId::program("coredns")) {
                swap::restart_old_coredns(&self.root);
            }
            missed.inspect(|it| self.announce(format!("the trial waits for {}: {}", it.check, it.observed)));
            Ok::<_, HostError>(true)
        })?;
        if baseline.missed.is_empty() || (baseline.lacks_node && !content.options.waives_health()) {
            return Ok(baseline);
        }
        self.vain_waits += 1;
        let problem = HostError::unexpected("the node is less healthy than before the first trial");
        Err(problem.context(join_checks(baseline.missed.into_iter().map(|failure| failure.check))))
    }

    /// Does all that takes long: writes an OS image, takes the snapshot, and drains. Returns a remark for the history.
    fn prepare_trial(
        &mut self,
        slots: &Slots,
        slot: Slot,
        this_node: &ThisNode,
        baseline: &Baseline,
    ) -> Result<String, HostError> {
        let content = &slots.slots[&slot];
        if !baseline.has_passed(&CheckId::Kubelet) && !content.options.waives_health() {
            return Err(HostError::unexpected(
                "the node is not Ready, so a trial would check almost nothing; --force for this one machine \
                 accepts that",
            ));
        }
        let (_, mount_point) = self.mount_slot(slots, slot)?;
        if slot == Slot::Os {
            self.announce("writing the OS image");
            write_os_image(&self.root, &mount_point, content.version)?;
        } else if !content.options.reboot {
            release_mount::preload_programs(&mount_point);
        }
        // A snapshot after the drain would bring the cordon back.
        let remark = if this_node.is_control_plane() { self.take_snapshot(this_node, content)? } else { String::new() };
        if stops_pods(content) {
            self.drain_node(this_node, content)?;
        }
        Ok(remark)
    }

    /// Records the baseline, and then reboots or activates the release.
    fn start_trial(
        &mut self,
        slots: &Slots,
        slot: Slot,
        baseline: &Baseline,
        remark: &str,
    ) -> Result<Slots, HostError> {
        let (content, (release, mount_point)) = (&slots.slots[&slot], self.mount_slot(slots, slot)?);
        let (event, mut reason) = match content.options.reboot {
            true => (SlotEvent::Schedule, format!("the machine reboots{remark}")),
            false => (SlotEvent::Start, format!("the programs are swapped while pods run{remark}")),
        };
        let broken = join_checks(baseline.select(false));
        if !broken.is_empty() {
            reason += &format!("; broken before, and not counted: {broken}");
        }
        let slots = slot_table::update_slots(&self.root, |slots| {
            slots.slots.entry(slot).and_modify(|content| content.baseline = Some(baseline.select(true)));
            slots.apply_event((slot, content.digest), event, &reason, clock::unix_seconds())
        })?;
        self.report_last_change(&slots);
        if slot == Slot::Os {
            Esp::open(&self.root)?.arm_entry(content.version)?;
        }
        match content.options.reboot {
            true => self.reboot_machine()?,
            false => self.switch_link(&slots, &release, &mount_point, "on trial")?,
        }
        Ok(slots)
    }

    /// Returns a remark for the history.
    fn take_snapshot(&mut self, this_node: &ThisNode, content: &SlotContent) -> Result<String, HostError> {
        self.announce("taking a snapshot of etcd");
        match self.system.take_snapshot(this_node) {
            Ok(name) => Ok(format!("; etcd's snapshot is {name}")),
            Err(error) if content.options.waives_health() => {
                Ok(format!("; forced without a snapshot of etcd: {error}"))
            }
            Err(error) => Err(error.context("no snapshot of etcd was taken")),
        }
    }

    pub(super) fn drain_node(&mut self, this_node: &ThisNode, content: &SlotContent) -> Result<(), HostError> {
        let Some(limit) = content.options.drain_timeout.map(|seconds| Duration::from_secs(seconds.into())) else {
            return Ok(());
        };
        if !self.system.has_other_nodes(this_node)? {
            return Ok(());
        }
        self.announce("moving the pods to other nodes");
        let mut keep_alive = || if self.is_unchanged(content) { Ok(()) } else { Err(AbortError::OutputClosed) };
        self.system.drain_node(this_node, limit, &mut keep_alive).map_err(|error| match error {
            RemovalStepError::Failed(error) => error,
            RemovalStepError::Aborted(_) => HostError::unexpected("the upgrade was ended"),
        })
    }

    /// Returns false once another process has changed the release's state. A table that can't be read changes nothing.
    pub(super) fn is_unchanged(&self, content: &SlotContent) -> bool {
        slot_table::read_slots(&self.root).map_or(true, |slots| slots.slots.values().any(|now| now == content))
    }
}

fn join_checks(checks: impl IntoIterator<Item = CheckId>) -> String {
    checks.into_iter().map(|check| check.to_string()).collect::<Vec<_>>().join(", ")
}

/// An admin's `--force` was meant for the cluster as it was then, not for an unattended repetition.
fn is_forced(content: &SlotContent) -> bool {
    content.options.waives_health() && content.interruptions == 0
}

/// Kubernetes does not support running pods while their kubelet changes its minor version.
fn stops_pods(content: &SlotContent) -> bool {
    content.options.reboot || content.options.changes_kubelet_minor
}
