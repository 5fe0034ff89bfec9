//! Keeps the agent's long-running parts running. An error or a panic restarts one part and affects no other.

use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use model::console_text::LastMessage;

use crate::sys::error::HostError;
use crate::sys::wait;

/// First pause before a restart. Each further pause is twice as long.
const MIN_RESTART_PAUSE: Duration = Duration::from_secs(1);
/// Longest pause before a restart.
const MAX_RESTART_PAUSE: Duration = Duration::from_secs(15);

/// Calls `run` until it returns [`ControlFlow::Break`], with a growing pause after errors and panics. `log` gets the
/// reason for a restart, but a lasting one only once.
pub fn run_with_restarts(mut run: impl FnMut() -> Result<ControlFlow<()>, HostError>, log: impl Fn(&str)) {
    let mut backoff = wait::Backoff::new(MIN_RESTART_PAUSE, MAX_RESTART_PAUSE);
    let mut last_reason = LastMessage::default();
    loop {
        let reason = match catch_unwind(AssertUnwindSafe(&mut run)) {
            Ok(Ok(ControlFlow::Break(()))) => return,
            Ok(Ok(ControlFlow::Continue(()))) => {
                backoff.reset();
                continue;
            }
            Ok(Err(error)) => error.to_string(),
            // The panic handler has printed the location already.
            Err(_) => "a bug in kubeboot".to_owned(),
        };
        if last_reason.update(&reason) {
            log(&reason);
        }
        backoff.pause();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use crate::sys::supervise::*;

    #[test]
    fn part_restarts_after_a_panic_until_it_ends() {
        let ((log, reasons), mut count) = (channel(), 0);
        let run = || {
            count += 1;
            assert!(count > 1, "a panic on purpose");
            Ok(ControlFlow::Break(()))
        };
        run_with_restarts(run, |reason| log.send(reason.to_owned()).expect("the test listens"));
        assert_eq!(reasons.try_iter().collect::<Vec<_>>(), ["a bug in kubeboot"]);
    }
}
