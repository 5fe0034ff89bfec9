//! The trial of an OS image, where it differs from that of a release: the boot loader chooses what runs.

use std::time::Duration;

use base::check::{Failure, FailureCause};
use base::fix::Fix;
use common::sys::error::{Context, HostError};
use common::sys::systemd;
use model::slots::{Slot, SlotContent, SlotEvent, Slots};
use model::upgrade::os_image::{BOOT_TRIES, BootEntry, OsImageTask};
use node::release::{releases, slot_table};
use node::state;
use node::upgrade::os_image::{Esp, is_boot_counted};
use tracing::warn;

use crate::supervisor::Supervisor;

const DEADLINE_TIMER: &str = "kubeboot-boot-deadline.timer";
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

impl Supervisor {
    pub(super) fn run_os_image_task(&mut self, slots: &Slots, task: OsImageTask) -> Result<(), HostError> {
        let content = &slots.slots[&Slot::Os];
        let (event, reason) = match task {
            OsImageTask::Return => {
                self.delay_return(slots, Slot::Os);
                return self.leave_os_image(content);
            }
            OsImageTask::StartTrial => (SlotEvent::Start, "the firmware has started it".to_owned()),
            OsImageTask::ExplainFallback => self.explain_fallback(slots, content)?,
            OsImageTask::JudgeTrial => match state::read_active_release(&self.root)?.skipped.first() {
                // The plan has checked that the image accepts the release, so the cause may well be the disk.
                Some(skipped) => {
                    (SlotEvent::Interrupt, format!("the image does not run the release: {}", skipped.reason))
                }
                None => {
                    // The trial's own timeout takes over.
                    systemd::stop_units(&[DEADLINE_TIMER], STOP_TIMEOUT)?;
                    return self.judge_trial(slots, Slot::Os, Vec::new());
                }
            },
        };
        let image = (Slot::Os, content.digest);
        match event {
            SlotEvent::Fail => self.record_failure(image, event, &Failure { cause: FailureCause::Boot, reason }),
            _ => self.record_event(image, event, &reason).map(drop),
        }
    }

    pub(super) fn leave_os_image(&mut self, content: &SlotContent) -> Result<(), HostError> {
        let esp = Esp::open(&self.root)?;
        // Without an entry, something else than the boot loader may have started this image, and would do so again.
        esp.find_entry(content.version).advise(Fix::new("restart the machine from its disk").to_line())?;
        if !esp.has_other_good_entry(content.version)? {
            return self.keep_only_os_image(&esp, content);
        }
        esp.remove_entries(|version| version == content.version)?;
        drop(esp);
        self.reboot_machine()
    }

    /// The installer has written the image whose upgrade has failed, or has removed the one before it. The slot table is
    /// older than that installation.
    fn keep_only_os_image(&mut self, esp: &Esp, content: &SlotContent) -> Result<(), HostError> {
        esp.bless_entry(content.version)?;
        let problem = format!("the disk has no other OS image, so the machine stays on {}", content.version);
        warn!("{problem}");
        self.progress.recovery_problem = Some(problem.clone());
        self.announce(&problem);
        slot_table::update_slots(&self.root, |slots| {
            slots.slots.remove(&Slot::Os);
            Ok(())
        })
        .map(drop)
    }

    /// A reset during an image's trial deletes the slot table, so no verdict would end the counting of its boots.
    pub(super) fn end_forgotten_trial(&mut self) -> Result<(), HostError> {
        if !is_boot_counted(&self.root) || slot_table::read_slots(&self.root)?.has_os_image_upgrade() {
            return Ok(());
        }
        let (esp, running) = (Esp::open(&self.root)?, releases::read_running_os_image(&self.root)?.version());
        if !esp.has_other_good_entry(running)? {
            esp.bless_entry(running)?;
            return Ok(systemd::stop_units(&[DEADLINE_TIMER], STOP_TIMEOUT)?);
        }
        warn!("a reset has ended the trial of {running}, so the machine returns to the OS image before it");
        esp.remove_entries(|version| version == running)?;
        drop(esp);
        self.reboot_machine()
    }

    fn explain_fallback(&self, slots: &Slots, content: &SlotContent) -> Result<(SlotEvent, String), HostError> {
        let esp = Esp::open(&self.root)?;
        let entry = esp
            .find_entry(content.version)
            .and_then(|entry| esp.verify_entry(&entry, &self.mount_slot(slots, Slot::Os)?.1).map(|()| entry));
        Ok(judge_fallback(entry))
    }
}

/// An image is at fault only if the boot loader has used up its tries on the kernel that was signed.
pub(super) fn judge_fallback(verified_entry: Result<BootEntry, HostError>) -> (SlotEvent, String) {
    match verified_entry {
        Ok(entry) if entry.tries_done >= BOOT_TRIES => {
            (SlotEvent::Fail, format!("the image did not start in {BOOT_TRIES} tries: it crashes or hangs"))
        }
        Ok(_) => (SlotEvent::Interrupt, "the boot loader has not started the image".to_owned()),
        Err(error) => (SlotEvent::Interrupt, error.to_string()),
    }
}
