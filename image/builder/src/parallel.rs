//! Builds the parts of a release that don't depend on each other at the same time.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

use anyhow::Result;

use crate::cache::Cache;
use crate::components::{COMPONENT_GROUPS, build_component_group};
use crate::kubeboot_binary::build_kubeboot_for;
use crate::release::ReleaseInputs;
use crate::tools_tree::ToolsTree;

type Build<'a> = Box<dyn FnOnce() -> Result<()> + Send + 'a>;

/// Builds the programs of a release into the cache, and the tools tree if `needs_tools`. A finished release
/// needs none.
///
/// # Errors
/// A build failed.
pub fn build_programs(cache: &Cache, inputs: &ReleaseInputs, needs_tools: bool) -> Result<()> {
    if inputs.finished.file.is_some() {
        return Ok(());
    }
    let mut builds: VecDeque<Build<'_>> = VecDeque::new();
    for group in COMPONENT_GROUPS {
        builds.push_back(Box::new(|| build_component_group(cache, &inputs.source, group)));
    }
    // Kubernetes is the first group, and takes as long as all the rest. The builds that often use only one processor
    // run beside it: first kubeboot, which compiles while Go still downloads.
    builds.insert(1, Box::new(|| build_kubeboot_for(cache, inputs.profile, inputs.source.architecture).map(drop)));
    if needs_tools {
        builds.insert(
            2,
            Box::new(|| {
                // A kernel that can't register the emulator is found before the long builds have ended.
                ToolsTree::ensure_for(cache, inputs.source.architecture)?.command_with_emulator("true").map(drop)
            }),
        );
    }
    run_two_at_a_time(builds)
}

/// Each compiler uses all processors, so a second build only has to fill the time in which the first one downloads or
/// links. After a failure no further build starts.
fn run_two_at_a_time(builds: VecDeque<Build<'_>>) -> Result<()> {
    let queue = Mutex::new(builds);
    let lock_queue = || queue.lock().unwrap_or_else(PoisonError::into_inner);
    let run_builds = || {
        std::iter::from_fn(|| lock_queue().pop_front()).try_for_each(|build| build()).inspect_err(|error| {
            lock_queue().clear();
            let error = error.to_string();
            eprintln!("       stopping after the builds that have begun: {}", error.lines().next().unwrap_or_default());
        })
    };
    std::thread::scope(|scope| {
        let other = scope.spawn(run_builds);
        run_builds().and(other.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use anyhow::bail;

    use super::*;

    #[test]
    fn later_builds_run_while_the_first_one_lasts() {
        let (sender, receiver) = mpsc::channel();
        let first: Build<'_> = Box::new(move || Ok(receiver.recv_timeout(Duration::from_secs(60))?));
        let builds = [first, Box::new(|| Ok(())), Box::new(move || Ok(sender.send(())?))];
        assert!(run_two_at_a_time(builds.into()).is_ok());
    }

    #[test]
    fn failure_is_returned_and_drops_the_waiting_builds() {
        let (sender, receiver) = mpsc::channel();
        let first: Build<'_> = Box::new(move || {
            assert_eq!(receiver.recv_timeout(Duration::from_secs(60)), Err(mpsc::RecvTimeoutError::Disconnected));
            Ok(())
        });
        let builds = [first, Box::new(|| bail!("no compiler")), Box::new(move || Ok(sender.send(())?))];
        assert_eq!(run_two_at_a_time(builds.into()).unwrap_err().to_string(), "no compiler");
    }
}
