//! Runs work with a time limit, and kills the programs that it still waits for when the time is over.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// How long the work may take to end after its time limit, while its programs are being killed.
const KILL_GRACE_PERIOD: Duration = Duration::from_secs(60);

thread_local! {
    /// When the work of this thread must have ended.
    static DEADLINE: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Returns how long a wait may last: its own limit, or the rest of the time limit of the work that it is part
/// of.
#[must_use]
pub fn limit_wait(own: Duration) -> Duration {
    DEADLINE.get().map_or(own, |deadline| own.min(deadline.saturating_duration_since(Instant::now())))
}

/// Returns `work` with the time limit of this thread, for a thread that this one starts.
pub(crate) fn inherit_deadline<T>(work: impl FnOnce() -> T) -> impl FnOnce() -> T {
    let deadline = DEADLINE.get();
    move || {
        DEADLINE.set(deadline);
        work()
    }
}

/// Runs `work` on its own thread for at most `limit`. After that, every wait in it ends with a message about
/// what it last saw, and the programs that it runs are killed: all children of this process whose arguments
/// contain `mark`, with their own children.
///
/// # Errors
/// The work returned an error, panicked, or took too long.
pub fn run_with_timeout<T: Send + 'static>(
    limit: Duration,
    mark: &str,
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let (sender, result) = mpsc::channel();
    let deadline = Instant::now() + limit;
    let limited = move || {
        DEADLINE.set(Some(deadline));
        // Nobody receives the result if the work was abandoned.
        let _ = sender.send(catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| {
            let text = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
            bail!("it panicked: {}", text.unwrap_or("no message"))
        }));
    };
    std::thread::Builder::new().name("limited".into()).spawn(limited).context("can't start a thread")?;
    if let Ok(result) = result.recv_timeout(limit) {
        return result;
    }
    let message = format!("it took longer than {} s, so its programs were killed", limit.as_secs());
    while deadline.elapsed() < KILL_GRACE_PERIOD {
        match result.recv_timeout(Duration::from_secs(1)) {
            Ok(Ok(_)) => bail!("{message}"),
            Ok(Err(error)) => return Err(error.context(message)),
            // Repeated, because the work may start further programs.
            Err(RecvTimeoutError::Timeout) => kill_children(mark),
            Err(RecvTimeoutError::Disconnected) => break,
        }
    }
    bail!("{message}; it still hangs and was abandoned")
}

/// Kills the children of this process whose arguments contain `mark`, and everything that they started.
fn kill_children(mark: &str) {
    let mut children: BTreeMap<i32, Vec<i32>> = BTreeMap::new();
    for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
        let Some(process) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
        // proc(5): the name in parentheses is followed by the state and the parent's process id.
        let stat = fs::read_to_string(entry.path().join("stat")).unwrap_or_default();
        let parent = stat.rsplit_once(") ").and_then(|(_, rest)| rest.split(' ').nth(1)?.parse().ok());
        children.entry(parent.unwrap_or(0)).or_default().push(process);
    }
    let mut pending = vec![(Pid::this().as_raw(), false)];
    while let Some((process, is_marked)) = pending.pop() {
        for child in children.remove(&process).unwrap_or_default() {
            let arguments = fs::read(format!("/proc/{child}/cmdline")).unwrap_or_default();
            let is_marked = is_marked || String::from_utf8_lossy(&arguments).contains(mark);
            if is_marked {
                // The process may have ended already.
                let _ = kill(Pid::from_raw(child), Signal::SIGKILL);
            }
            pending.push((child, is_marked));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::wait::{PollOutcome, wait_until};

    const DAY: Duration = Duration::from_secs(86_400);

    #[test]
    fn hanging_program_is_killed_with_its_children() {
        let start = Instant::now();
        let hang = || {
            // The inner shell keeps the pipe open.
            let output =
                Command::new("sh").args(["-c", "sh -c 'sleep 86399; true'; true", "hangs-in-a-test"]).output()?;
            bail!("ended with {}", output.status)
        };
        let error = run_with_timeout::<()>(Duration::from_millis(50), "hangs-in-a-test", hang).unwrap_err();
        let error = format!("{error:#}");
        assert!(error.contains("took longer than") && error.contains("ended with signal: 9"), "{error}");
        assert!(start.elapsed() < KILL_GRACE_PERIOD, "it was abandoned");
    }

    #[test]
    fn wait_ends_at_the_timeout_with_the_last_observation() {
        let wait =
            || wait_until::<()>("the moon", DAY, Duration::from_millis(10), || PollOutcome::Pending("clouds".into()));
        let error = format!("{:#}", run_with_timeout(Duration::from_millis(50), "no program", wait).unwrap_err());
        assert!(error.contains("Last observed: clouds"), "{error}");
    }

    #[test]
    fn thread_inherits_a_time_limit_only_if_there_is_one() {
        let measure = || std::thread::spawn(inherit_deadline(|| limit_wait(DAY * 2))).join().unwrap();
        assert!(run_with_timeout(DAY, "no program", move || Ok(measure())).unwrap() <= DAY);
        assert_eq!(measure(), DAY * 2);
    }

    #[test]
    fn finished_work_returns_its_result_or_panic() {
        assert_eq!(run_with_timeout(DAY, "no program", || Ok(7)).unwrap(), 7);
        let error = run_with_timeout::<()>(DAY, "no program", || panic!("a {}", "panic")).unwrap_err();
        assert_eq!(error.to_string(), "it panicked: a panic");
    }
}
