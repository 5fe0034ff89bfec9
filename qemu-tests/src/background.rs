//! Builds programs with the processor time that checks and machines leave unused: while they link, download or wait.

use std::thread::JoinHandle;
use std::time::Instant;

use anyhow::{Context, Result};

use crate::checks::BUILD_TIMEOUT;
use crate::timeout;

/// A function that builds a program into the cache, unless it is there already.
pub type Build = fn() -> Result<()>;

/// The nice value of the builds: the lowest priority.
const NICE_VALUE: i32 = 19;

/// Builds that run one after the other on a thread of their own. Dropping them waits for their end, so that no
/// compiler outlives the run.
pub struct BackgroundBuilds {
    /// The thread returns whether it skipped the optional builds.
    thread: Option<JoinHandle<bool>>,
    has_skipped_optional: bool,
}

impl BackgroundBuilds {
    /// Starts the required builds. The optional ones follow, unless it is later than `latest_start` by then.
    #[must_use]
    pub fn start(required: Vec<Build>, optional: Vec<Build>, latest_start: Option<Instant>) -> Self {
        let thread = std::thread::spawn(move || {
            run_builds(required);
            let is_late = latest_start.is_some_and(|latest| Instant::now() >= latest);
            if !is_late {
                run_builds(optional);
            }
            is_late
        });
        Self { thread: Some(thread), has_skipped_optional: false }
    }

    /// Whether a build has not ended yet.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.thread.as_ref().is_some_and(|thread| !thread.is_finished())
    }

    /// Waits until all builds have ended. Each has a time limit.
    pub fn wait(&mut self) {
        // A panic of a build has become its error.
        self.has_skipped_optional |= self.thread.take().is_some_and(|thread| thread.join().unwrap_or(false));
    }

    /// Whether the optional builds were skipped. This is known after [`Self::wait`].
    #[must_use]
    pub fn has_skipped_optional(&self) -> bool {
        self.has_skipped_optional
    }
}

impl Drop for BackgroundBuilds {
    fn drop(&mut self) {
        self.wait();
    }
}

/// A failure is only printed, because the code that needs the program builds it again and returns the error.
fn run_builds(builds: Vec<Build>) {
    for error in builds.into_iter().filter_map(|build| run_at_low_priority(build).err()) {
        eprintln!("A build in the background failed, and is repeated when it is needed: {error:#}");
    }
}

fn run_at_low_priority(build: Build) -> Result<()> {
    timeout::run_with_timeout(BUILD_TIMEOUT, "", move || {
        // On Linux, this changes only the calling thread and the processes that it starts.
        rustix::process::setpriority_process(None, NICE_VALUE).context("can't lower the priority")?;
        build()
    })
}

#[cfg(test)]
mod tests {
    use std::process::Command;
    use std::sync::OnceLock;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use anyhow::bail;
    use image_builder::command::capture_output;

    use super::*;

    fn read_child_nice_value() -> i32 {
        capture_output(&mut Command::new("nice"), "read the nice value").unwrap().trim().parse().unwrap()
    }

    #[test]
    fn only_builds_get_the_lowest_priority() {
        static IN_BUILD: OnceLock<i32> = OnceLock::new();
        let before = read_child_nice_value();
        let record: Build = || {
            IN_BUILD.get_or_init(read_child_nice_value);
            Ok(())
        };
        BackgroundBuilds::start(vec![record], Vec::new(), None).wait();
        assert_eq!((IN_BUILD.get(), read_child_nice_value()), (Some(&NICE_VALUE), before));
    }

    #[test]
    fn failed_build_does_not_stop_the_next_one() {
        static NEXT_BUILD: OnceLock<()> = OnceLock::new();
        let next: Build = || {
            NEXT_BUILD.get_or_init(|| ());
            Ok(())
        };
        drop(BackgroundBuilds::start(vec![|| bail!("no compiler"), next], Vec::new(), None));
        assert!(NEXT_BUILD.get().is_some());
    }

    #[test]
    fn only_optional_builds_are_skipped_when_it_is_late() {
        static BUILD_COUNT: AtomicUsize = AtomicUsize::new(0);
        let count: Build = || {
            BUILD_COUNT.fetch_add(1, Ordering::Relaxed);
            Ok(())
        };
        let (now, hour) = (Instant::now(), Duration::from_secs(3600));
        for (latest_start, expected) in [(None, (3, false)), (Some(now + hour), (3, false)), (Some(now), (1, true))] {
            let mut builds = BackgroundBuilds::start(vec![count], vec![count, count], latest_start);
            // A run waits more than once.
            builds.wait();
            builds.wait();
            assert_eq!((BUILD_COUNT.swap(0, Ordering::Relaxed), builds.has_skipped_optional()), expected);
        }
    }
}
