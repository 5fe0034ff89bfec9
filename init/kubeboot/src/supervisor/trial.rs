//! A trial: notes what is healthy, swaps or reboots, watches the health checks, and records the verdict.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use model::health::{self};
use model::slots::{ActiveRelease, ReleaseLocation, Slot, SlotContent, SlotEvent, SlotState, Slots, StagedFileState};
use model::upgrade::checks::{find_failures, find_missing_witness, is_workload_check};
use model::upgrade::surroundings::{Disturbance, MAX_CLOCK_STEP};
use model::upgrade::swap::{SwapStep, plan_swap};
use model::upgrade::trial::{Crash, MAX_CRASHES, Observation, Trial, TrialOutcome};
use protocol::admin::AbortError;
use tracing::warn;

use crate::cluster::maintenance;
use crate::cluster::node_removal::RemovalStepError;
use crate::node::{self, ThisNode};
use crate::release::{release_mount, release_store, slot_table, staging};
use crate::supervisor::{Supervisor, swap};
use crate::sys::clock;
use crate::sys::error::{Context, HostError};
use crate::upgrade::observer::TrialObserver;
use crate::upgrade::os_image::{Esp, write_os_image};
use crate::upgrade::requests::Rollback;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a check must fail before a trial to count as broken before.
const BASELINE_TIMEOUT: Duration = Duration::from_secs(45);
/// A repeated trial is cancelled after this many timeouts, because it holds the lease and blocks reboots and restores.
const MAX_VAIN_WAITS: u32 = 5;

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
        let mut passes = match self.observe_baseline(&mut observer, content, content.baseline.as_ref()) {
            Err(error) if self.vain_waits >= MAX_VAIN_WAITS => {
                self.vain_waits = 0;
                return self.record_event(release, SlotEvent::Cancel, &error.to_string()).map(drop);
            }
            passes => passes.context(&waits)?,
        };
        self.vain_waits = 0;
        // A workload that the first trial left out may be in a crash loop.
        if let Some(first) = &content.baseline {
            passes.iter_mut().for_each(|(check, pass)| *pass &= !is_workload_check(check) || first.contains(check));
        }
        let lock = staging::lock_maintenance(&self.root).context(&waits)?;
        if !self.is_unchanged(content) || maintenance::is_shutting_down(&self.root) {
            return Ok(());
        }
        // A container that is still starting does not survive any containerd's restart.
        let must_survive = !stops_pods(content) && passes.get("new-pod") == Some(&true);
        let canary = observer.probe_pod.take().filter(|pod| must_survive && !pod.has_restarted(&self.root));
        let prepared = self.prepare_trial(slots, slot, &observer.this_node, &passes);
        // The preparation may have taken minutes.
        if prepared.is_ok() && !self.may_take_turn(&observer.this_node, content).context(&waits)? {
            return Ok(());
        }
        let started = prepared.and_then(|remark| self.start_trial(slots, slot, &passes, &remark));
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

    /// Returns for each check whether it passed at least once before the swap. A repeated trial waits until the node
    /// is as healthy as before the first.
    pub(super) fn observe_baseline(
        &mut self,
        observer: &mut TrialObserver,
        content: &SlotContent,
        earlier: Option<&BTreeSet<String>>,
    ) -> Result<BTreeMap<String, bool>, HostError> {
        let check_surroundings = |disturbance| match disturbance {
            None | Some(Disturbance::DiskSlow) => Ok(()),
            Some(Disturbance::ClusterAway(_)) if is_forced(content) => Ok(()),
            Some(disturbance) => Err(HostError::unexpected(disturbance)),
        };
        check_surroundings(self.system.find_disturbance(observer))?;
        observer.distrusts_crashing_pods = earlier.is_none();
        self.announce("observing which health checks pass before the swap");
        let (start, timeout) = (self.system.now(), Duration::from_secs(content.options.timeout.into()));
        let mut passes = BTreeMap::new();
        loop {
            let _ = maintenance::uncordon_if_marked(&self.root);
            let results = self.system.run_checks(observer);
            results.iter().for_each(|result| *passes.entry(result.check.clone()).or_default() |= result.pass);
            let failures = earlier.map(|baseline| find_failures(baseline, &results));
            let is_healthy = failures.as_ref().map_or_else(|| health::all_pass(&results), Vec::is_empty);
            if is_healthy || !self.is_unchanged(content) {
                return Ok(passes);
            }
            check_surroundings(self.system.find_disturbance(observer))?;
            let waited = self.system.now() - start;
            // On a busy node the probe pod starts slowly, and a trial without it would miss a broken runtime.
            let awaits_probe = observer.probe_pod.is_some() && passes.get("new-pod") != Some(&true);
            match failures.as_deref() {
                Some([first, ..]) => self.announce(format!("the trial waits for {}: {}", first.check, first.observed)),
                // On a machine that has just booted, checks fail without being broken.
                _ if waited >= timeout
                    || (waited >= BASELINE_TIMEOUT && !awaits_probe && !self.system.is_booting()) =>
                {
                    return Ok(passes);
                }
                _ => {}
            }
            if waited >= timeout {
                self.vain_waits += 1;
                let checks: Vec<_> = failures.into_iter().flatten().map(|failure| failure.check).collect();
                let problem = HostError::unexpected("the node is less healthy than before the first trial");
                return Err(problem.context(checks.join(", ")));
            }
            self.system.sleep(CHECK_INTERVAL);
        }
    }

    /// Does all that takes long: writes an OS image, takes the snapshot, and drains. Returns a remark for the history.
    fn prepare_trial(
        &mut self,
        slots: &Slots,
        slot: Slot,
        this_node: &ThisNode,
        passes: &BTreeMap<String, bool>,
    ) -> Result<String, HostError> {
        let content = &slots.slots[&slot];
        if passes.get("kubelet") != Some(&true) && !content.options.waives_health() {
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
        passes: &BTreeMap<String, bool>,
        remark: &str,
    ) -> Result<Slots, HostError> {
        let (content, (release, mount_point)) = (&slots.slots[&slot], self.mount_slot(slots, slot)?);
        let (event, mut reason) = match content.options.reboot {
            true => (SlotEvent::Schedule, format!("the machine reboots{remark}")),
            false => (SlotEvent::Start, format!("the programs are swapped while pods run{remark}")),
        };
        let names = |wanted| passes.iter().filter(move |(_, pass)| **pass == wanted).map(|(check, _)| check.clone());
        if names(false).next().is_some() {
            reason += &format!("; broken before, and not counted: {}", names(false).collect::<Vec<_>>().join(", "));
        }
        let slots = slot_table::update_slots(&self.root, |slots| {
            slots.slots.entry(slot).and_modify(|content| content.baseline = Some(names(true).collect()));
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

    /// Runs the steps of a live swap, if any, and judges the release. If the outcome can't be recorded, the machine
    /// returns to the committed release all the same.
    pub(super) fn judge_trial(&mut self, slots: &Slots, slot: Slot, steps: Vec<SwapStep>) -> Result<(), HostError> {
        let content = &slots.slots[&slot];
        let release = (slot, content.digest);
        let recorded = self.watch_checks(content, steps).and_then(|outcome| match outcome {
            None => Ok(()),
            // A machine that died during its reboot begins the trial without asking anybody.
            Some(TrialOutcome::Passed(_)) if self.has_lost_lease(content) => {
                self.record_event(release, SlotEvent::Interrupt, LEASE_LOST).map(drop)
            }
            Some(TrialOutcome::Passed(reason)) => self.commit_release(slots, slot, &reason),
            Some(TrialOutcome::Unclear(reason)) => self.record_event(release, SlotEvent::Interrupt, &reason).map(drop),
            // dm-verity has checked the partitions that an OS image runs from.
            Some(TrialOutcome::Failed(reason)) if slot == Slot::Os => {
                self.record_event(release, SlotEvent::Fail, &reason).map(drop)
            }
            Some(TrialOutcome::Failed(reason)) => match self.store.verify_copy(release) {
                StagedFileState::Intact => self.record_event(release, SlotEvent::Fail, &reason).map(drop),
                StagedFileState::Unknown(reason) => self.record_event(release, SlotEvent::Interrupt, &reason).map(drop),
                StagedFileState::Damaged(reason) => Err(HostError::unexpected(reason)),
            },
        });
        self.canary = None;
        recorded.or_else(|error| {
            warn!("the trial of {} ends without a verdict: {error}", content.version);
            if slot == Slot::Os {
                self.leave_os_image(content)
            } else {
                self.return_to_committed(slots, content.options.reboot)
            }
        })
    }

    fn has_lost_lease(&self, content: &SlotContent) -> bool {
        ThisNode::load(&self.root).and_then(|node| self.system.is_lease_lost(&node, &content.options)).unwrap_or(false)
    }

    fn commit_release(&self, slots: &Slots, slot: Slot, reason: &str) -> Result<(), HostError> {
        let content = &slots.slots[&slot];
        let release = self.store.check_release(slots, ReleaseLocation::Slot(slot));
        if slot == Slot::Os {
            Esp::open(&self.root)?.bless_entry(content.version)?;
            // The new image need not trust the key that has signed it.
            let revoked = release.map(|it| it.verified.manifest.revoked_keys).unwrap_or_default();
            let commit = |slots: &mut Slots| {
                slots.revoked_keys.extend(revoked);
                slots.apply_event((slot, content.digest), SlotEvent::Commit, reason, clock::unix_seconds())
            };
            return slot_table::update_slots(&self.root, commit).map(|slots| self.report_last_change(&slots));
        }
        let release = release.map_err(HostError::unexpected)?.verified;
        let active = node::read_active_release(&self.root)?;
        let slots = slot_table::update_slots(&self.root, |slots| {
            slots
                .slots
                .entry(slot)
                .and_modify(|it| it.unbooted_since = (!it.options.reboot).then_some(active.boot_count));
            // Until a minor upgrade is complete, the machine needs the previous release, whichever key has signed it.
            slots.revoked_keys.extend(release.manifest.revoked_keys.iter().filter(|_| content.minor.is_none()));
            slots.apply_event((slot, release.digest), SlotEvent::Commit, reason, clock::unix_seconds())
        })?;
        self.report_last_change(&slots);
        // Only `status` shows this text.
        let _ = release_store::write_active_release(
            &self.root,
            &ActiveRelease { reason: "committed last".to_owned(), ..active },
        );
        Ok(())
    }

    /// A live trial can't show that a release boots, and without a boot no agent would accept a rollback. So the first
    /// boot still counts. Returns whether it has failed.
    pub(super) fn judge_first_boot(&mut self, slots: &Slots, active: &ActiveRelease) -> Result<bool, HostError> {
        let ReleaseLocation::Slot(slot) = active.location else { return Ok(false) };
        if slots.slots[&slot].unbooted_since.is_none_or(|boot| boot == active.boot_count) {
            return Ok(false);
        }
        let (state, restarts) = self.system.read_boot_state()?;
        // The attempts before a step of the clock say nothing about the release.
        let boot_time = self.system.read_boot_time();
        if boot_time.abs_diff(self.last_clock_step.0) > MAX_CLOCK_STEP {
            self.last_clock_step = (boot_time, restarts);
        }
        let restarts = restarts.saturating_sub(self.last_clock_step.1);
        let is_excused = || {
            TrialObserver::new(&self.root)
                .map_or(true, |it| self.system.find_disturbance(&it).is_some_and(|it| it.can_crash("kubeboot")))
        };
        // After the finish of a minor upgrade, leaving this release would leave nothing to run.
        let has_way_back = || Rollback::plan(&self.store, slots, slot).is_some();
        match state.as_deref() {
            Some("active") => {
                let confirm = |slots: &mut Slots| {
                    slots.slots.entry(slot).and_modify(|content| content.unbooted_since = None);
                    Ok(())
                };
                slot_table::update_slots(&self.root, confirm).map(|_| false)
            }
            state if (state == Some("failed") || restarts >= MAX_CRASHES) && !is_excused() && has_way_back() => {
                let reason = format!("its first boot fails: {}", self.system.read_last_boot_message());
                self.record_event((slot, active.digest), SlotEvent::Fail, &reason).map(|_| true)
            }
            _ => Ok(false),
        }
    }

    /// Condemns a release only if the committed one passes the checks that it failed. Otherwise the cause may be one
    /// that this machine can't see.
    pub(super) fn judge_suspect(&mut self, slots: &Slots, slot: Slot) -> Result<(), HostError> {
        let content = &slots.slots[&slot];
        let (event, reason) = match self.watch_checks(content, Vec::new())? {
            None => return Ok(()),
            Some(TrialOutcome::Passed(_)) => (SlotEvent::Condemn, content.reason.clone()),
            Some(TrialOutcome::Failed(reason) | TrialOutcome::Unclear(reason)) => {
                (SlotEvent::Interrupt, format!("the committed release does not pass either: {reason}"))
            }
        };
        self.record_event((slot, content.digest), event, &reason).map(drop)
    }

    /// Watches the active release until there is an outcome. Returns none if an admin has ended the upgrade.
    pub(super) fn watch_checks(
        &mut self,
        content: &SlotContent,
        mut steps: Vec<SwapStep>,
    ) -> Result<Option<TrialOutcome>, HostError> {
        let (start, is_trial) = (self.system.now(), content.state != SlotState::Suspect);
        let mut trial = match is_trial {
            true => Trial::new(&content.options),
            false => Trial::new_comparison(&content.options, &content.reason, std::mem::take(&mut self.swap_back)),
        };
        let accusation = if is_trial { "" } else { &content.reason };
        let mut observer = TrialObserver::new(&self.root)?;
        let baseline = content.baseline.as_ref().ok_or_else(|| HostError::unexpected("the trial has no baseline"))?;
        let subject = if is_trial { "on trial" } else { "checking the committed release" };
        while self.is_unchanged(content) {
            let mut seen = match self.run_swap_steps(&mut steps) {
                Ok(()) => self.observe_node(&mut observer, baseline, accusation),
                Err(crash) => Observation { crashes: vec![crash], ..Observation::default() },
            };
            // Pods stay away from a machine that may reboot again, unless CoreDNS may have found no other node.
            if !is_trial || (seen.fails_only_remotely() && self.system.now() - start > BASELINE_TIMEOUT) {
                let _ = maintenance::uncordon_if_marked(&self.root);
            }
            let problem = seen.describe_problem();
            seen.disturbance = problem.as_ref().and_then(|_| self.system.find_disturbance(&observer));
            if let Some(outcome) = trial.judge(self.system.now() - start, &seen) {
                let is_cut_off = matches!(
                    (&outcome, seen.disturbance),
                    (TrialOutcome::Unclear(_), Some(Disturbance::ClusterAway(_)))
                );
                self.cut_off_release = (is_trial && is_cut_off).then_some(content.digest);
                return Ok(Some(outcome));
            }
            // Checks fail in every swap while the programs start, so the text must not sound like a verdict.
            let state =
                seen.disturbance.map(|it| it.to_string()).or(problem).map(|it| format!("waiting, because {it}"));
            self.announce(format!("{subject}: {}", state.as_deref().unwrap_or("all health checks pass")));
            self.system.sleep(CHECK_INTERVAL);
        }
        Ok(None)
    }

    /// In a comparison, `accusation` is why the suspect failed.
    fn observe_node(
        &mut self,
        observer: &mut TrialObserver,
        baseline: &BTreeSet<String>,
        accusation: &str,
    ) -> Observation {
        let mut results = self.system.run_checks(observer);
        results.extend(find_missing_witness(baseline, &results, accusation));
        let has_result = |check: &str, pass| results.iter().any(|result| result.check == check && result.pass == pass);
        // A new CoreDNS gets no queries before the control plane has seen that it is ready.
        let is_control_plane_starting = baseline.contains("static-pods") && !has_result("static-pods", true);
        if has_result("program/coredns", false) && has_result("api", true) && !is_control_plane_starting {
            observer.expect_coredns_restart();
            swap::restart_old_coredns(&self.root);
        }
        let mut crashes = self.system.collect_crashes(observer);
        let counts = |program: &str| match program {
            "kubeboot" => true,
            "coredns" => baseline.contains("dns"),
            program => baseline.contains(&format!("program/{program}")),
        };
        crashes.retain(|crash| counts(&crash.program));
        if self.canary.take_if(|pod| pod.has_restarted(&self.root)).is_some() {
            let message = "a container from before the swap was restarted".to_owned();
            crashes.push(Crash { program: "containerd".to_owned(), count: MAX_CRASHES, message });
        }
        Observation { failures: find_failures(baseline, &results), crashes, disturbance: None }
    }

    /// Returns false once another process has changed the release's state. A table that can't be read changes nothing.
    fn is_unchanged(&self, content: &SlotContent) -> bool {
        slot_table::read_slots(&self.root).map_or(true, |slots| slots.slots.values().any(|now| now == content))
    }
}

/// An admin's `--force` was meant for the cluster as it was then, not for an unattended repetition.
fn is_forced(content: &SlotContent) -> bool {
    content.options.waives_health() && content.interruptions == 0
}

/// Kubernetes does not support running pods while their kubelet changes its minor version.
fn stops_pods(content: &SlotContent) -> bool {
    content.options.reboot || content.options.changes_kubelet_minor
}
