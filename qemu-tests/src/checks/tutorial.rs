//! Runs the commands of docs/tutorial.md, in a network namespace without an uplink.
//!
//! The test changes only the folder, the profile of the build, and the pod's image, which comes from an archive.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use image_builder::cache::{Cache, remove_directory};
use image_builder::command::run_command;
use image_builder::kubeboot_binary::BuildProfile;
use image_builder::slow_clock::SlowClock;
use image_builder::{find_repository_root, host};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{Signal, kill};

use super::{CheckOptions, ONE_PASSED};
use crate::oci::{BUSYBOX_IMAGE, build_busybox_archive};
use crate::page::{Shell, Step, parse_steps, read_page};
use crate::summary::TestCounts;
use crate::test_image::{TestRelease, build_test_image};
use crate::transcript::take_last_lines;
use crate::wait::{POLL_INTERVAL, PollOutcome, wait_until};

const BOOT_COMMAND: &str = "./image/boot ";
const QUICK_FLAG: &str = "--quick ";
const PAGE_FOLDER: &str = "~/tutorial";
const PAGE_IMAGE: &str = "busybox:1.37";
/// Longer than the limit of `image/boot`, whose own error says more.
const BOOT_TIMEOUT: Duration = Duration::from_secs(40 * 60);

pub(super) fn run_tutorial(options: CheckOptions) -> Result<TestCounts> {
    // All that needs a network comes first.
    host::ensure_packages(&["curl", "iproute2", "openssh-client", "util-linux"])?;
    let cache = Cache::open()?;
    build_test_image(&cache, TestRelease::Default, options.profile, None)?;
    SlowClock::install(&cache)?;
    let folder = tempfile::Builder::new().prefix("tutorial-").tempdir_in(cache.root())?.keep();
    fs::copy(build_busybox_archive()?, folder.join("busybox.tar"))?;
    let (shipped, quick) = if options.profile == BuildProfile::Quick { ("", QUICK_FLAG) } else { ("--shipped ", "") };
    let page = read_page("tutorial.md")?
        .replace(PAGE_FOLDER, "\"$FOLDER\"/tutorial")
        .replace(PAGE_IMAGE, BUSYBOX_IMAGE)
        .replace(BOOT_COMMAND, &format!("exec {BOOT_COMMAND}{shipped}--image-archive \"$FOLDER\"/busybox.tar "))
        .replace(QUICK_FLAG, quick);
    // Each check has a thread of its own, and this moves only that thread and the programs that it starts.
    unshare(CloneFlags::CLONE_NEWNET).context("can't create a network namespace")?;
    run_command(Command::new("ip").args(["link", "set", "lo", "up"]), "bring the loopback device up")?;
    run_steps(&parse_steps(&page), &folder).with_context(|| format!("the output is in {}", folder.display()))?;
    remove_directory(&folder).map(|()| ONE_PASSED)
}

fn run_steps(steps: &[Step<'_>], folder: &Path) -> Result<()> {
    let (boot, steps) = steps.split_first().context("the tutorial has no commands")?;
    let mut cluster = start_shell(boot.commands, folder, 0)?;
    wait_until("the instructions of image/boot", BOOT_TIMEOUT, POLL_INTERVAL, || {
        match (cluster.process.try_wait(), take_last_lines(&cluster.read_output(), 50)) {
            (Ok(None), output) if output.contains("To stop:") => PollOutcome::Met(()),
            (Ok(None), output) => PollOutcome::Pending(output),
            (_, output) => PollOutcome::Impossible(output),
        }
    })?;
    let (mut sourced, mut missing) = (String::new(), Vec::new());
    let result = (1..).zip(steps).try_for_each(|(number, step)| {
        let (started, commands) = (Instant::now(), step.commands);
        let output = start_shell(&format!("{sourced}{commands}"), folder, number)?.finish();
        missing.extend(step.find_missing_line(&output.with_context(|| commands.to_owned())?));
        sourced.extend(commands.split_inclusive('\n').filter(|line| line.starts_with(". ")));
        println!("       {:>4} s  {}", started.elapsed().as_secs(), commands.lines().last().unwrap_or_default());
        Ok(())
    });
    kill(cluster.pid(), Signal::SIGINT).context("can't press Ctrl-C")?;
    missing.extend(boot.find_missing_line(&result.and(cluster.finish())?));
    ensure!(missing.is_empty(), "the page shows lines that its commands did not print: {missing:?}");
    Ok(())
}

/// Starts a shell in the checkout.
fn start_shell(commands: &str, folder: &Path, number: usize) -> Result<Shell> {
    let mut launcher = Command::new("env");
    launcher
        .current_dir(find_repository_root())
        .env("FOLDER", folder)
        .env("KUBECACHEDIR", folder.join("kubectl-cache"));
    Shell::start(launcher, commands, &folder.join(format!("step-{number}.log")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_has_what_the_test_replaces_and_ends_with_an_upgrade() {
        let page = read_page("tutorial.md").unwrap();
        let steps = parse_steps(&page);
        let find = |text: &str| steps.iter().position(|step| step.commands.contains(text) && !step.output.is_empty());
        assert_eq!([find(BOOT_COMMAND), find(PAGE_FOLDER)], [Some(0); 2]);
        assert!(page.contains(&format!("./image/release {QUICK_FLAG}")), "it would compile kubeboot a second time");
        assert!([Some(1), find(PAGE_IMAGE), find("curl "), find("kubeboot upgrade ")].is_sorted());
    }
}
