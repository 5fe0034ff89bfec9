//! Builds programs with the processor time that checks leave unused: while they link, download or wait.

use std::thread::JoinHandle;

use anyhow::{Context, Result};

use crate::checks::BUILD_TIMEOUT;
use crate::timeout;

/// A function that builds a program into the cache, unless it is there already.
pub type Build = Box<dyn FnOnce() -> Result<()> + Send>;

/// The nice value of the builds: the lowest priority.
const NICE_VALUE: i32 = 19;

/// Queues of builds, each on a thread of its own. Dropping them waits for their end, so that no compiler outlives the
/// run.
pub struct BackgroundBuilds {
    threads: Vec<JoinHandle<()>>,
}

impl BackgroundBuilds {
    /// Starts all queues. The builds of one queue run one after the other.
    #[must_use]
    pub fn start(queues: Vec<Vec<Build>>) -> Self {
        Self { threads: queues.into_iter().map(|builds| std::thread::spawn(|| run_builds(builds))).collect() }
    }

    /// Waits until all builds have ended. Each has a time limit.
    pub fn wait(&mut self) {
        for thread in self.threads.drain(..) {
            // A panic of a build has become its error.
            let _ = thread.join();
        }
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
        let record = || {
            IN_BUILD.get_or_init(read_child_nice_value);
            Ok(())
        };
        BackgroundBuilds::start(vec![vec![Box::new(record)]]).wait();
        assert_eq!((IN_BUILD.get(), read_child_nice_value()), (Some(&NICE_VALUE), before));
    }

    #[test]
    fn failed_build_does_not_stop_the_next_one() {
        static NEXT_BUILD: OnceLock<()> = OnceLock::new();
        let next = || {
            NEXT_BUILD.get_or_init(|| ());
            Ok(())
        };
        drop(BackgroundBuilds::start(vec![vec![Box::new(|| bail!("no compiler")), Box::new(next)]]));
        assert!(NEXT_BUILD.get().is_some());
    }
}
