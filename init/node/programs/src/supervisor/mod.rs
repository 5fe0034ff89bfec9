//! `kubeboot supervise`: leads this machine's upgrades, from a staged release to a commit or a rollback.
//!
//! The supervisor runs from the OS image, so it survives every swap and no broken release can stop it. It takes its
//! orders from the slot table, which `upgrade/requests.rs` changes for admins and for the cluster.

mod minor;
mod os_image;
pub mod probe;
pub mod render;
mod swap;
mod system;
#[cfg(test)]
pub(crate) mod tests;
mod trial;
mod verdict;

use std::convert::Infallible;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use base::check::Failure;
use base::console_text::LastMessage;
use base::exit::Exit;
use base::fix::Problem;
use base::paths;
use base::release::manifest::Digest;
use base::timeline::StepOutcome;
use common::sys::clock;
use common::sys::error::{Context, HostError};
use common::sys::root::SystemRoot;
use model::slots::{ReleaseLocation, Slot, SlotEvent, SlotState, Slots};
use model::upgrade::os_image::choose_os_image_task;
use model::upgrade::status::{UpgradeProgress, suggest_fix};
use model::upgrade::{SupervisorTask, choose_task};
use node::cluster::maintenance;
use node::release::release_store::{ReleaseStore, StoredRelease};
use node::release::{release_mount, releases, slot_table};
use node::state;
use node::upgrade::supervisor_channel::{self, WakeSocket};
use node::upgrade::trial::{RealSystem, await_spare_vote};
use node::upgrade::{probe_pod, processes};
use tracing::{error, info, warn};

use crate::supervisor::system::System;

/// The pause while there is nothing to do. A request ends it.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);
/// The pause after a task that could not be done.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// How often the active release is read completely. dm-verity notices only the blocks that programs read.
const SCRUB_INTERVAL: Duration = Duration::from_secs(6 * 60 * 60);

#[derive(Debug, clap::Args)]
pub struct Args {}

pub fn run(_: &Args) -> Exit {
    let root = SystemRoot::host();
    let Err(error) = Supervisor::new(root.clone(), Rc::new(RealSystem { root })).and_then(Supervisor::run);
    error!("{error}");
    Exit::Failure
}

struct Supervisor {
    root: SystemRoot,
    system: Rc<dyn System>,
    store: ReleaseStore,
    progress: UpgradeProgress,
    last_scrub: Duration,
    /// Whether the last scrub knew of dm-verity's error, which stays set.
    has_seen_verity_error: bool,
    /// The probe pod from before a live swap. It stands for the users' containers, which the swap must not restart.
    canary: Option<probe_pod::ProbePod>,
    /// The release whose trial has just ended while the cluster was out of reach.
    cut_off_release: Option<Digest>,
    /// Whether the swap keeps the release and changes the step of its minor upgrade.
    is_minor_step: bool,
    /// How long the last live return to the committed release took.
    swap_back: Duration,
    /// How often in a row a repeated trial has waited in vain for the node's earlier health.
    vain_waits: u32,
    /// The machine's boot time after the last step of the clock, and the count of the boot's restarts at that step.
    last_clock_step: (u64, u32),
}

impl Supervisor {
    fn new(root: SystemRoot, system: Rc<dyn System>) -> Result<Self, HostError> {
        let (store, progress) = (ReleaseStore::open(&root)?, supervisor_channel::read_progress(&root));
        Ok(Supervisor {
            root,
            store,
            progress,
            last_scrub: system.now(),
            last_clock_step: (system.read_boot_time(), 0),
            system,
            has_seen_verity_error: false,
            canary: None,
            cut_off_release: None,
            is_minor_step: false,
            swap_back: Duration::ZERO,
            vain_waits: 0,
        })
    }

    fn run(mut self) -> Result<Infallible, HostError> {
        let socket = WakeSocket::bind(&self.root).context(paths::UPGRADE_SOCKET)?;
        probe_pod::remove_leftovers(&self.root);
        if let Err(error) = self.end_forgotten_trial() {
            warn!("the boot loader still counts the tries of this OS image: {error}");
        }
        let mut last_error = LastMessage::default();
        loop {
            if maintenance::is_shutting_down(&self.root) {
                socket.wait(IDLE_INTERVAL);
                continue;
            }
            match self.run_next_task() {
                Ok(true) => last_error = LastMessage::default(),
                Ok(false) if maintenance::uncordon_if_marked(&self.root).is_ok() => socket.wait(IDLE_INTERVAL),
                Ok(false) => socket.wait(RETRY_INTERVAL),
                Err(error) => {
                    let _ = maintenance::uncordon_if_marked(&self.root);
                    self.announce(&error);
                    if last_error.update(&error.to_string()) {
                        warn!("{error}");
                    }
                    socket.wait(RETRY_INTERVAL);
                }
            }
        }
    }

    /// Returns false if there was nothing to do.
    fn run_next_task(&mut self) -> Result<bool, HostError> {
        // An admin may have added one.
        self.store.keys = releases::load_release_keys(&self.root)?;
        self.scrub_active_release()?;
        let (slots, active) = (slot_table::read_slots(&self.root)?, state::read_active_release(&self.root)?);
        if let Some(task) = choose_os_image_task(&slots, releases::read_running_os_image(&self.root)?.version()) {
            return self.run_os_image_task(&slots, task).map(|()| true);
        }
        match choose_task(&slots, active.location) {
            // A swap was cut short, by an error or by the end of the previous supervisor.
            _ if self.progress.is_swapping => self.return_to_committed(&slots, false)?,
            Some(SupervisorTask::Return(slot)) => {
                self.delay_return(&slots, slot);
                self.return_to_committed(&slots, slots.slots.get(&slot).is_some_and(|left| left.options.reboot))?;
            }
            Some(SupervisorTask::BeginTrial(slot)) => self.begin_trial(&slots, slot)?,
            Some(SupervisorTask::JudgeTrial(slot)) => self.judge_trial(&slots, slot, Vec::new())?,
            Some(SupervisorTask::AdvanceMinor(slot)) => self.advance_minor_upgrade(&slots, slot)?,
            Some(SupervisorTask::JudgeSuspect(slot)) => self.judge_suspect(&slots, slot)?,
            Some(SupervisorTask::RecordInterruption(slot)) => {
                let skipped = active.skipped.iter().find(|skipped| skipped.location == ReleaseLocation::Slot(slot));
                let cause = skipped.map_or("a power cut, a restart or a full disk", |skipped| &skipped.reason);
                let reason = format!("the trial was interrupted: {cause}");
                self.record_event((slot, slots.slots[&slot].digest), SlotEvent::Interrupt, &reason)?;
            }
            None => {
                self.release_old_mounts();
                return self.judge_first_boot(&slots, &active);
            }
        }
        Ok(true)
    }

    /// A rollback does not wait: an admin's needs no cluster, and the cluster's has asked the other control planes.
    fn delay_return(&mut self, slots: &Slots, slot: Slot) {
        let is_unordered = |state| matches!(state, SlotState::Suspect | SlotState::Pending | SlotState::Staged);
        let Some(content) = slots.slots.get(&slot).filter(|content| is_unordered(content.state)) else { return };
        let system = self.system.clone();
        await_spare_vote(&*system, |state| {
            self.announce(state);
            self.is_unchanged(content)
        });
    }

    fn mount_slot(&self, slots: &Slots, slot: Slot) -> Result<(StoredRelease, PathBuf), HostError> {
        let release = self.store.check_release(slots, ReleaseLocation::Slot(slot)).map_err(HostError::unexpected)?;
        let mount_point = self.system.mount_release(&release).map_err(HostError::unexpected)?;
        Ok((release, mount_point))
    }

    /// Discards the active release if its file is damaged. The next task then returns to another one.
    fn scrub_active_release(&mut self) -> Result<(), HostError> {
        let active = state::read_active_release(&self.root)?;
        let ReleaseLocation::Slot(slot) = active.location else { return Ok(()) };
        let has_error = self.system.has_verity_error();
        if (has_error && !self.has_seen_verity_error) || self.system.now() >= self.last_scrub + SCRUB_INTERVAL {
            self.last_scrub = self.system.now();
            self.store.verify_copy((slot, active.digest));
        }
        self.has_seen_verity_error = has_error;
        Ok(())
    }

    /// Unmounts the releases that no process uses, and publishes what runs from the others.
    fn release_old_mounts(&mut self) {
        let mounts = release_mount::list_inactive_mounts(&self.root);
        let mut old = if mounts.is_empty() { Vec::new() } else { processes::list_release_processes(&self.root) };
        old.retain(|process| !process.is_from_active_release);
        for mount in mounts.iter().filter(|mount| !old.iter().any(|process| mount.ends_with(&process.mount))) {
            release_mount::unmount_release(mount);
        }
        // A rollback without the cluster leaves this for later.
        if old.iter().any(|process| process.program == "coredns") && swap::is_api_ready(&self.root) {
            swap::restart_old_coredns(&self.root);
        }
        self.progress.activity = None;
        self.progress.old_programs.clear();
        for process in old {
            *self.progress.old_programs.entry(process.program).or_default() += 1;
        }
        supervisor_channel::write_progress(&self.root, &self.progress);
    }

    /// Publishes what the supervisor is doing, for `status` and `--wait`.
    fn announce(&mut self, activity: impl ToString) {
        let activity = activity.to_string();
        if self.progress.activity.as_ref() != Some(&activity) {
            info!("{activity}");
        }
        self.progress.activity = Some(activity);
        supervisor_channel::write_progress(&self.root, &self.progress);
    }

    fn record_event(&self, release: (Slot, Digest), event: SlotEvent, reason: &str) -> Result<Slots, HostError> {
        slot_table::record_event(&self.root, release, event, reason).inspect(|slots| self.report_last_change(slots))
    }

    fn record_failure(&self, release: (Slot, Digest), event: SlotEvent, failure: &Failure) -> Result<(), HostError> {
        let apply = |slots: &mut Slots| slots.apply_failure(release, event, failure, clock::unix_seconds());
        slot_table::update_slots(&self.root, apply).map(|slots| self.report_last_change(&slots))
    }

    /// Shows the latest entry of the history on the console and the report channel.
    fn report_last_change(&self, slots: &Slots) {
        let Some(entry) = slots.history.last() else { return };

        let is_progress = matches!(entry.state, SlotState::NextBoot | SlotState::Trial | SlotState::Committed);
        let outcome = if is_progress { StepOutcome::Done } else { StepOutcome::Failed };
        self.system.report_step(&Problem::with_optional_fix(entry, suggest_fix(entry.state)), outcome, Duration::ZERO);
    }
}
