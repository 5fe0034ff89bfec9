//! Builds programs with the processor time that checks and machines leave unused: while they link, download or wait.

use std::thread::JoinHandle;

use anyhow::{Context, Result};

use crate::checks::BUILD_TIMEOUT;
use crate::timeout;

/// A function that builds a program into the cache, unless it is there already.
pub type Build = fn() -> Result<()>;

/// The nice value of the builds: the lowest priority.
const NICE_VALUE: i32 = 19;

/// Builds that run one after the other on a thread of their own. Dropping them waits for their end, so that no
/// compiler outlives the run.
pub struct BackgroundBuilds(Option<JoinHandle<()>>);

impl BackgroundBuilds {
    /// Starts the builds. A failure is only printed, because the code that needs the program builds it again and
    /// returns the error.
    #[must_use]
    pub fn start(builds: Vec<Build>) -> Self {
        Self(Some(std::thread::spawn(|| {
            for error in builds.into_iter().filter_map(|build| run_at_low_priority(build).err()) {
                eprintln!("A build in the background failed, and is repeated when it is needed: {error:#}");
            }
        })))
    }

    /// Whether a build has not ended yet.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.0.as_ref().is_some_and(|thread| !thread.is_finished())
    }

    /// Waits until all builds have ended. Each has a time limit.
    pub fn wait(&mut self) {
        // A panic of a build has become its error.
        let _ = self.0.take().map(JoinHandle::join);
    }
}

impl Drop for BackgroundBuilds {
    fn drop(&mut self) {
        self.wait();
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
        BackgroundBuilds::start(vec![record]).wait();
        assert_eq!((IN_BUILD.get(), read_child_nice_value()), (Some(&NICE_VALUE), before));
    }

    #[test]
    fn failed_build_does_not_stop_the_next_one() {
        static NEXT_BUILD: OnceLock<()> = OnceLock::new();
        let next: Build = || {
            NEXT_BUILD.get_or_init(|| ());
            Ok(())
        };
        drop(BackgroundBuilds::start(vec![|| bail!("no compiler"), next]));
        assert!(NEXT_BUILD.get().is_some());
    }
}
