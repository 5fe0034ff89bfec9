//! Builds programs with the processor time that checks leave unused: while they link, download or wait.

use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result};

use crate::checks::BUILD_TIMEOUT;
use crate::timeout;

/// A function that builds a program into the cache, unless it is there already.
pub type Build = Box<dyn FnOnce() -> Result<()> + Send>;

/// What is added to the nice value of the first queue, and of the others. All give way to checks, and the first one gets
/// three times the share of another.
const NICE_INCREMENTS: (i32, i32) = (14, 19);

/// Queues of builds, each on a thread of its own. Dropping them waits for their end, so that no compiler outlives the
/// run.
pub struct BackgroundBuilds {
    threads: Vec<JoinHandle<()>>,
}

impl BackgroundBuilds {
    /// Starts all queues. The builds of one queue run one after the other. The first queue is for builds that mostly use
    /// one processor. It has precedence, so that it does not end alone while the other processors idle.
    #[must_use]
    pub fn start(queues: Vec<Vec<Build>>) -> Self {
        let increments = std::iter::once(NICE_INCREMENTS.0).chain(std::iter::repeat(NICE_INCREMENTS.1));
        // The queues share the processors, so a build takes longer than it would alone.
        let limit = queues.iter().map(|_| BUILD_TIMEOUT).sum();
        let start_queue = |(builds, increment)| std::thread::spawn(move || run_builds(builds, increment, limit));
        Self { threads: queues.into_iter().zip(increments).map(start_queue).collect() }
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
fn run_builds(builds: Vec<Build>, nice_increment: i32, limit: Duration) {
    for error in builds.into_iter().filter_map(|build| run_at_low_priority(build, nice_increment, limit).err()) {
        eprintln!("A build in the background failed, and is repeated when it is needed: {error:#}");
    }
}

fn run_at_low_priority(build: Build, nice_increment: i32, limit: Duration) -> Result<()> {
    timeout::run_with_timeout(limit, "", move || {
        // On Linux, this changes only the calling thread and the processes that it starts.
        rustix::process::nice(nice_increment).context("can't lower the priority")?;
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
    fn only_builds_get_a_low_priority_and_later_queues_the_lowest() {
        static IN_BUILDS: [OnceLock<i32>; 2] = [OnceLock::new(), OnceLock::new()];
        let before = read_child_nice_value();
        let record_in = |value: &'static OnceLock<i32>| -> Vec<Build> {
            vec![Box::new(move || {
                value.get_or_init(read_child_nice_value);
                Ok(())
            })]
        };
        BackgroundBuilds::start(IN_BUILDS.iter().map(record_in).collect()).wait();
        let expected = [14, 19].map(|increment| Some((before + increment).min(19)));
        assert_eq!(
            (IN_BUILDS.each_ref().map(|value| value.get().copied()), read_child_nice_value()),
            (expected, before)
        );
    }

    #[test]
    fn build_beside_another_queue_has_more_time() {
        static LIMIT: OnceLock<Duration> = OnceLock::new();
        let record = || {
            LIMIT.get_or_init(|| timeout::limit_wait(Duration::MAX));
            Ok(())
        };
        BackgroundBuilds::start(vec![vec![Box::new(record)], Vec::new()]).wait();
        assert!((BUILD_TIMEOUT..=BUILD_TIMEOUT * 2).contains(LIMIT.get().unwrap()));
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
