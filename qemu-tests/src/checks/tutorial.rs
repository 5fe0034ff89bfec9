//! Runs the commands of docs/tutorial.md, in a network namespace without an uplink.
//!
//! Every `sh` block of the page runs, and must print the lines of a `text` block that follows it. The test changes
//! only the folder, the profile of the build, and the pod's image, which comes from an archive.

use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use image_builder::cache::{Cache, remove_directory};
use image_builder::command::run_command;
use image_builder::kubeboot_binary::BuildProfile;
use image_builder::slow_clock::SlowClock;
use image_builder::{find_repository_root, host};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;

use super::{CheckOptions, ONE_PASSED};
use crate::oci::{BUSYBOX_IMAGE, build_busybox_archive};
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

/// A block of commands, and lines that it prints.
#[derive(Debug, PartialEq, Eq)]
struct Step<'a> {
    commands: &'a str,
    output: &'a str,
}

fn parse_steps(page: &str) -> Vec<Step<'_>> {
    let mut steps = Vec::new();
    for block in page.split("```").skip(1).step_by(2) {
        match (block.split_once('\n'), steps.last_mut()) {
            (Some(("text", text)), Some(Step { output, .. })) => *output = text,
            (Some(("sh", commands)), _) => steps.push(Step { commands, output: "" }),
            _ => {}
        }
    }
    steps
}

/// Returns the first expected line that `output` lacks. `…` stands for any text, and spaces don't count.
fn find_missing_line<'a>(expected: &'a str, output: &str) -> Option<&'a str> {
    let matches = |pattern: &str, line: &str| {
        let [pattern, line] =
            [pattern, line].map(|text| format!("\n{}\n", text.split_whitespace().collect::<String>()));
        pattern.split('…').try_fold(line.as_str(), |rest, part| Some(rest.split_once(part)?.1)).is_some()
    };
    expected.lines().find(|pattern| !output.lines().any(|line| matches(pattern, line)))
}

fn read_page() -> Result<String> {
    fs::read_to_string(find_repository_root().join("docs/tutorial.md")).context("can't read the tutorial")
}

pub(super) fn run_tutorial(options: CheckOptions) -> Result<TestCounts> {
    // All that needs a network comes first.
    host::ensure_packages(&["curl", "iproute2", "openssh-client", "util-linux"])?;
    let cache = Cache::open()?;
    build_test_image(&cache, TestRelease::Default, options.profile, None)?;
    SlowClock::install(&cache)?;
    let folder = tempfile::Builder::new().prefix("tutorial-").tempdir_in(cache.root())?.keep();
    fs::copy(build_busybox_archive()?, folder.join("busybox.tar"))?;
    let (shipped, quick) = if options.profile == BuildProfile::Quick { ("", QUICK_FLAG) } else { ("--shipped ", "") };
    let page = read_page()?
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
    let mut cluster = Shell::start(boot.commands, folder, 0)?;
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
        let output = Shell::start(&format!("{sourced}{commands}"), folder, number)?.finish();
        missing.extend(find_missing_line(step.output, &output.with_context(|| commands.to_owned())?));
        sourced.extend(commands.split_inclusive('\n').filter(|line| line.starts_with(". ")));
        println!("       {:>4} s  {}", started.elapsed().as_secs(), commands.lines().last().unwrap_or_default());
        Ok(())
    });
    kill(cluster.pid(), Signal::SIGINT).context("can't press Ctrl-C")?;
    missing.extend(find_missing_line(boot.output, &result.and(cluster.finish())?));
    ensure!(missing.is_empty(), "the page shows lines that its commands did not print: {missing:?}");
    Ok(())
}

/// A shell in the checkout. Dropping it ends all that it has started.
struct Shell {
    process: Child,
    log: PathBuf,
}

impl Shell {
    fn start(commands: &str, folder: &Path, number: usize) -> Result<Self> {
        let log = folder.join(format!("step-{number}.log"));
        let output = File::create(&log).with_context(|| format!("can't create {}", log.display()))?;
        let mut shell = Command::new("setpriv");
        shell.args(["--pdeathsig", "TERM", "sh", "-euc", commands]).current_dir(find_repository_root());
        shell.env("FOLDER", folder).env("KUBECACHEDIR", folder.join("kubectl-cache")).env("no_proxy", "*");
        shell.process_group(0).stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
        Ok(Self { process: shell.spawn().context("can't start a shell")?, log })
    }

    fn pid(&self) -> Pid {
        Pid::from_raw(self.process.id().cast_signed())
    }

    fn read_output(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    /// Waits for the shell's success, within the check's time limit, and returns its output.
    fn finish(mut self) -> Result<String> {
        let (status, output) = (self.process.wait()?, self.read_output());
        ensure!(status.success(), "it ended with {status}:\n{}", take_last_lines(&output, 40));
        Ok(output)
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        // Mostly, nothing is left to end.
        let _ = killpg(self.pid(), Signal::SIGKILL);
        let _ = self.process.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_has_what_the_test_replaces_and_ends_with_an_upgrade() {
        let page = read_page().unwrap();
        let steps = parse_steps(&page);
        let find = |text: &str| steps.iter().position(|step| step.commands.contains(text) && !step.output.is_empty());
        assert_eq!([find(BOOT_COMMAND), find(PAGE_FOLDER)], [Some(0); 2]);
        assert!(page.contains(&format!("./image/release {QUICK_FLAG}")), "it would compile kubeboot a second time");
        assert!([Some(1), find(PAGE_IMAGE), find("curl "), find("kubeboot upgrade ")].is_sorted());
    }

    #[test]
    fn whole_line_must_match_except_for_ellipses() {
        let expected = "cp-1 Ready … v1.37.2\n";
        assert_eq!(find_missing_line(expected, "NAME\ncp-1    Ready   2m   v1.37.2\n"), None);
        for output in ["", "cp-1 NotReady 2m v1.37.2", "cp-1 Ready 2m v1.37.20", "cp-1 Ready\nv1.37.2"] {
            assert_eq!(find_missing_line(expected, output), Some(expected.trim()), "{output}");
        }
    }
}
