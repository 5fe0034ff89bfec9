//! The later steps of a minor upgrade on a control plane: the finish, and then the new kubelet.

use std::time::Duration;

use base::check::Failure;
use base::release::ReleaseManifest;
use base::timeline::StepOutcome;
use common::sys::error::HostError;
use model::etcd::snapshots::parse_snapshot_number;
use model::slots::minor::{MinorStep, MinorUpgrade};
use model::slots::{Slot, SlotContent, Slots};
use model::upgrade::surroundings::Disturbance;
use model::upgrade::swap::{SwapStep, plan_swap};
use model::upgrade::trial::TrialOutcome;
use node::etcd::snapshots;
use node::release::{slot_table, staging};
use node::upgrade::observer::TrialObserver;

use crate::supervisor::Supervisor;
use crate::supervisor::trial::LEASE_LOST;

impl Supervisor {
    /// An error means that the step has to wait.
    pub(super) fn advance_minor_upgrade(&mut self, slots: &Slots, slot: Slot) -> Result<(), HostError> {
        let (content, mut observer) = (&slots.slots[&slot], TrialObserver::new(&self.root)?);
        let Some(MinorUpgrade { step, requested: Some(requested), .. }) = content.minor else { return Ok(()) };
        let (release, mount_point) = self.mount_slot(slots, slot)?;
        let manifest = &release.verified.manifest;
        // After a power cut, the boot has taken the step already.
        if step == requested {
            let problem = self.watch_minor_step(content, Vec::new())?;
            return self.end_minor_step(slot, manifest, problem);
        }
        if !self.may_take_turn(&observer.this_node, content)? {
            return self.end_minor_step(slot, manifest, Some(LEASE_LOST.to_owned()));
        }
        // The release's own trial may be days ago.
        let baseline = self.observe_baseline(&mut observer, content, None)?;
        drop(observer.probe_pod.take());
        if baseline.lacks_node {
            return self.end_minor_step(slot, manifest, Some(Disturbance::NodeDeleted.to_string()));
        }
        let lock = staging::lock_maintenance(&self.root)?;
        if requested == MinorStep::Complete
            && let Err(error) = self.drain_node(&observer.this_node, content)
        {
            return self.end_minor_step(slot, manifest, Some(error.to_string()));
        }
        if !self.may_take_turn(&observer.this_node, content)? {
            return Ok(());
        }
        let last_snapshot = snapshots::list_snapshots(&self.root).pop().and_then(|it| parse_snapshot_number(&it.name));
        let slots = slot_table::update_slots(&self.root, |slots| {
            slots.slots.entry(slot).and_modify(|content| content.baseline = Some(baseline.select(true)));
            slots.finish_minor_upgrade(slot, manifest.lowest_allowed, last_snapshot.unwrap_or_default())
        })?;
        // The new kubelet is on trial: the table on disk keeps the old one until the checks have passed.
        let mut on_trial = slots.clone();
        on_trial
            .slots
            .entry(slot)
            .and_modify(|content| _ = content.minor.take_if(|_| requested == MinorStep::Complete));
        self.switch_link(&on_trial, &release, &mount_point, "committed last")?;
        drop(lock);
        let problem = self.watch_minor_step(&slots.slots[&slot], plan_swap(true))?;
        if problem.is_some() && requested == MinorStep::Complete {
            // The next task then swaps to what the table says.
            self.progress.is_swapping = true;
        }
        self.end_minor_step(slot, manifest, problem)
    }

    fn watch_minor_step(&mut self, content: &SlotContent, steps: Vec<SwapStep>) -> Result<Option<String>, HostError> {
        Ok(match self.watch_checks(content, steps, None)? {
            Some(TrialOutcome::Passed(_)) => None,
            Some(TrialOutcome::Failed(Failure { reason, .. }) | TrialOutcome::Unclear { reason, .. }) => Some(reason),
            None => Some("the release was left meanwhile".to_owned()),
        })
    }

    fn end_minor_step(&self, slot: Slot, manifest: &ReleaseManifest, problem: Option<String>) -> Result<(), HostError> {
        let mut step = "end the emulation of the previous minor version";
        slot_table::update_slots(&self.root, |slots| {
            let minor = slots.find_minor_upgrade(slot)?;
            minor.problem.clone_from(&problem);
            minor.has_finish_passed |= problem.is_none();
            if minor.requested.take() == Some(MinorStep::Complete) {
                step = "upgrade the kubelet and kube-proxy";
                if problem.is_none() {
                    slots.slots.entry(slot).and_modify(|content| content.minor = None);
                    slots.revoked_keys.extend(&manifest.revoked_keys);
                }
            }
            Ok(())
        })?;
        match problem {
            None => self.system.report_step(step, StepOutcome::Done, Duration::ZERO),
            Some(problem) => {
                self.system.report_step(&format!("{step}: {problem}"), StepOutcome::Failed, Duration::ZERO)
            }
        }
        Ok(())
    }
}
