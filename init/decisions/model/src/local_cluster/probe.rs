//! Decides whether an accelerator works, by watching a kernel that starts with it and has no root file system. The
//! device file proves nothing: on some hosts it can be opened, but guests hang.

use std::time::Duration;

use base::architecture::Architecture;

use crate::local_cluster::qemu::{Accelerator, describe_machine};

/// The last message of a kernel without a root file system.
const MISSING_ROOT_MESSAGE: &str = "Unable to mount root fs";
/// How long the console may stay as it is, also while QEMU starts and the kernel unpacks itself.
const MAX_SILENCE: Duration = Duration::from_secs(10);
/// An accelerator that needs longer is no faster than emulation.
const MAX_DURATION: Duration = Duration::from_secs(30);
const EMULATION_SLOWDOWN: u32 = 10;

/// With these arguments, and with `-kernel` and `-serial`, a kernel reports that it has no root file system and ends,
/// if the accelerator works.
pub fn list_probe_arguments(architecture: Architecture, accelerator: Accelerator) -> Vec<String> {
    let ([machine, console, _], (name, processor)) =
        (describe_machine(architecture), accelerator.choose_processor(architecture));
    let line = format!("-nodefaults -no-user-config -machine {machine} -accel {name} -cpu {processor} -m 256");
    let rest = ["-display", "none", "-no-reboot", "-append", &format!("console={console} panic=-1")];
    line.split(' ').chain(rest).map(str::to_owned).collect()
}

/// What the probe's QEMU has done so far. Its caller reads `has_ended` first, so that the texts are then complete.
#[derive(Debug, Clone, Copy)]
pub struct ProbeObservation<'a> {
    pub elapsed: Duration,
    pub has_ended: bool,
    pub console: &'a str,
    /// QEMU's standard error.
    pub errors: &'a str,
}

/// Follows one probe.
#[derive(Debug)]
pub struct ProbeWatch {
    slowdown: u32,
    console_bytes: usize,
    last_growth: Duration,
}

impl ProbeWatch {
    pub fn new(accelerator: Accelerator) -> Self {
        let slowdown = if accelerator == Accelerator::Tcg { EMULATION_SLOWDOWN } else { 1 };
        Self { slowdown, console_bytes: 0, last_growth: Duration::ZERO }
    }

    /// The time after which [`judge`](Self::judge) always has a result.
    pub fn max_duration(&self) -> Duration {
        MAX_DURATION * self.slowdown
    }

    /// Returns nothing while the caller should wait, and then success or the reason for the failure.
    pub fn judge(&mut self, seen: ProbeObservation<'_>) -> Option<Result<(), String>> {
        if seen.console.contains(MISSING_ROOT_MESSAGE) {
            return Some(Ok(()));
        }
        if seen.console.len() > self.console_bytes {
            (self.console_bytes, self.last_growth) = (seen.console.len(), seen.elapsed);
        }
        let (max_silence, max_duration) = (MAX_SILENCE * self.slowdown, self.max_duration());
        let reason = if seen.has_ended {
            "QEMU ended early".to_owned()
        } else if seen.elapsed.saturating_sub(self.last_growth) >= max_silence {
            format!("the kernel printed nothing for {} s", max_silence.as_secs())
        } else if seen.elapsed >= max_duration {
            format!("the kernel was still starting after {} s", max_duration.as_secs())
        } else {
            return None;
        };
        let quote = |(source, text): (&str, &str)| {
            let line = text.lines().map(str::trim).rfind(|line| !line.is_empty())?;
            Some(format!("; {source} is {line:?}"))
        };
        // After an error of KVM, QEMU prints the registers, which tell a user nothing.
        let errors = seen.errors.split_inclusive('\n').find(|line| line.starts_with("KVM")).unwrap_or(seen.errors);
        let quotes =
            [("QEMU's last message", errors), ("the console's last line", seen.console)].into_iter().filter_map(quote);
        Some(Err(reason + &quotes.collect::<String>()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Looks at the console every second, and returns when and how the probe ends.
    fn watch_console(console_at: impl Fn(usize) -> String) -> (usize, Result<(), String>) {
        let mut watch = ProbeWatch::new(Accelerator::Kvm);
        let judge = |second| {
            let (elapsed, console) = (Duration::from_secs(second as u64), &console_at(second));
            Some((second, watch.judge(ProbeObservation { elapsed, has_ended: false, console, errors: "" })?))
        };
        (0..1000).find_map(judge).unwrap()
    }

    #[test]
    fn slow_kernel_succeeds_while_its_console_grows() {
        let console = |second| if second < 27 { "line\n".repeat(second / 9) } else { MISSING_ROOT_MESSAGE.to_owned() };
        assert_eq!(watch_console(console), (27, Ok(())));
    }

    #[test]
    fn silence_ends_the_probe() {
        assert_eq!(watch_console(|_| String::new()), (10, Err("the kernel printed nothing for 10 s".to_owned())));
        let reason = "the kernel printed nothing for 10 s; the console's last line is \"smpboot\"";
        assert_eq!(watch_console(|second| "smpboot\r\n".repeat(second.min(4))), (14, Err(reason.to_owned())));
    }

    #[test]
    fn endless_output_ends_the_probe() {
        let reason = "the kernel was still starting after 30 s; the console's last line is \"again\"";
        assert_eq!(watch_console(|second| "again\n".repeat(second)), (30, Err(reason.to_owned())));
    }

    #[test]
    fn end_of_qemu_is_a_failure_unless_the_kernel_got_to_its_root() {
        let seen = ProbeObservation { elapsed: Duration::ZERO, has_ended: true, console: "", errors: "a\nno KVM\n\n" };
        let judge = |seen| ProbeWatch::new(Accelerator::Kvm).judge(seen).unwrap();
        assert_eq!(judge(seen).unwrap_err(), "QEMU ended early; QEMU's last message is \"no KVM\"");
        let dump = ProbeObservation { errors: "KVM internal error. Suberror: 1\nRAX=00\nCode=05 83\n", ..seen };
        assert_eq!(
            judge(dump).unwrap_err(),
            "QEMU ended early; QEMU's last message is \"KVM internal error. Suberror: 1\""
        );
        assert_eq!(judge(ProbeObservation { console: "VFS: Unable to mount root fs on", ..seen }), Ok(()));
    }
}
