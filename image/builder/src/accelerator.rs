//! Finds out whether machines can use KVM on this host.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use base::architecture::Architecture;
use model::local_cluster::probe::{ProbeObservation, ProbeWatch, list_probe_arguments};
use model::local_cluster::qemu::{Accelerator, escape_commas, name_program};

use crate::cache::{Cache, CacheKey, EntryCheck};
use crate::tools_tree::ToolsTree;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Returns KVM if a kernel starts with it. Otherwise it says why not, and returns emulation. A success is cached until
/// this host restarts. A failure is not, because a busy moment may have caused it.
///
/// # Errors
/// The id of the host's boot cannot be read.
pub fn detect_accelerator(cache: &Cache, tools: &ToolsTree, kernel: &Path) -> Result<Accelerator> {
    let reason = if tools.architecture() != Architecture::HOST {
        "This computer has another architecture".to_owned()
    } else if !Path::new("/dev/kvm").exists() {
        "This computer has no /dev/kvm".to_owned()
    } else {
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").context("Cannot read this boot's id")?;
        let key = CacheKey::builder("kvm probe 2").input("boot", boot).input("tools", tools.cache_key().as_str());
        match probe_unless_cached(cache, &key.finish(), tools.command(&name_program(Architecture::HOST)), kernel) {
            Ok(()) => return Ok(Accelerator::Kvm),
            Err(error) => format!("No kernel starts with this computer's KVM ({error:#})"),
        }
    };
    eprintln!("[warn] {reason}, so the processors are emulated, which is about ten times slower");
    Ok(Accelerator::Tcg)
}

fn probe_unless_cached(cache: &Cache, key: &CacheKey, qemu: Command, kernel: &Path) -> Result<()> {
    let probe = |folder: &Path| probe_accelerator(qemu, Accelerator::Kvm, kernel, folder);
    cache.get_or_create("kvm", key, EntryCheck::Listing, probe).map(drop)
}

/// Lets `qemu` start the kernel with this accelerator. The logs go to `folder`.
///
/// # Errors
/// The kernel does not get as far as its root file system. The error says what happened instead.
pub fn probe_accelerator(mut qemu: Command, accelerator: Accelerator, kernel: &Path, folder: &Path) -> Result<()> {
    let (console, errors) = (folder.join("console.log"), folder.join("qemu.log"));
    qemu.args(list_probe_arguments(Architecture::HOST, accelerator)).arg("-kernel").arg(kernel);
    qemu.arg("-serial").arg(format!("file:{}", escape_commas(&console.display().to_string())));
    let log = File::create(&errors).with_context(|| format!("Cannot create {}", errors.display()))?;
    let mut child = qemu.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn().context("Cannot start QEMU")?;
    let read_log = |path| String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned();
    let (start, mut watch) = (Instant::now(), ProbeWatch::new(accelerator));
    let verdict = loop {
        let (elapsed, has_ended) = (start.elapsed(), !matches!(child.try_wait(), Ok(None)));
        match watch.judge(ProbeObservation {
            elapsed,
            has_ended,
            console: &read_log(&console),
            errors: &read_log(&errors),
        }) {
            Some(verdict) => break verdict,
            None => std::thread::sleep(POLL_INTERVAL),
        }
    };
    let _ = child.kill();
    // After a success, the logs must not grow in the cache. A guest that hangs in the host's kernel may not end at
    // once, so nothing waits for that.
    if verdict.is_ok() {
        child.wait().context("Cannot wait for QEMU")?;
    }
    verdict.map_err(|reason| anyhow!(reason))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_success_is_cached() {
        let folder = tempfile::tempdir().unwrap();
        let (cache, key) = (Cache::at(folder.path().to_owned()).unwrap(), CacheKey::builder("test").finish());
        let probe = |script: &str| {
            let mut qemu = Command::new("sh");
            qemu.args(["-c", script, "qemu"]);
            probe_unless_cached(&cache, &key, qemu, Path::new("vmlinuz")).map_err(|error| error.to_string())
        };
        let failing = "echo failed to initialize kvm >&2; exit 1";
        assert_eq!(
            probe(failing).unwrap_err(),
            "QEMU ended early; QEMU's last message is \"failed to initialize kvm\""
        );
        assert_eq!(probe("for last; do :; done; echo Unable to mount root fs >\"${last#file:}\""), Ok(()));
        assert_eq!(probe(failing), Ok(()));
    }
}
