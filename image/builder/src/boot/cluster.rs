//! Runs `kubeboot cluster` for `image/boot`, with all its files in the machine's directory.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use model::disk_image::format_value;
use nix::sys::signalfd::SignalFd;
use serde::Deserialize;
use serde_json::Value;

use super::access::{CONFIG_FOLDER, KUBECONFIG_FILE};
use super::{BootOptions, Interruption};
use crate::cache::Cache;
use crate::command::{capture_output, run_command};
use crate::image::OsImage;
use crate::qemu::{Accelerator, create_secret_file};
use crate::slow_clock::SlowClock;
use crate::tools_tree::ToolsTree;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Stops the machines when its input ends, so also if the builder is killed. Only a cluster that has booted gets more
/// than 30 s for that.
const GUARD_SCRIPT: &str = r#"read -r timeout; exec "$0" cluster stop --timeout "${timeout:-30}""#;
const GUARD_LOG: &str = "stop.log";

/// What `kubeboot cluster` prints as JSON.
#[derive(Debug, Clone, Default, Deserialize)]
pub(super) struct ClusterDescription {
    pub(super) server: String,
    pub(super) kubeconfig: Option<PathBuf>,
    pub(super) identity: PathBuf,
    pub(super) fingerprint: Option<String>,
    pub(super) machines: Vec<MachineDescription>,
    /// Only after a wait for them.
    #[serde(default)]
    pub(super) nodes: Vec<ReadyNode>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct MachineDescription {
    pub(super) admin_address: String,
    running: bool,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct ReadyNode {
    pub(super) node: String,
    pub(super) cluster: String,
    pub(super) seconds_since_kernel: f64,
    pub(super) seconds_to_ready: f64,
}

/// A cluster whose machines stop when this is dropped.
pub(super) struct BootedCluster {
    pub(super) folder: PathBuf,
    kubeboot: PathBuf,
    guard: Child,
}

fn confine<'a>(command: &'a mut Command, folder: &Path) -> &'a mut Command {
    command.env("XDG_CONFIG_HOME", folder.join(CONFIG_FOLDER)).env("XDG_DATA_HOME", folder);
    for variable in ["KUBEBOOT_NODE", "KUBEBOOT_CONTEXT", "KUBEBOOT_FINGERPRINT"] {
        command.env_remove(variable);
    }
    command.env("KUBECONFIG", folder.join(KUBECONFIG_FILE))
}

fn is_interrupted(interrupts: &SignalFd) -> Result<bool> {
    Ok(interrupts.read_signal().context("Cannot wait for Ctrl-C")?.is_some())
}

impl BootedCluster {
    pub(super) fn guard(folder: &Path, kubeboot: &Path) -> Result<Self> {
        let (mut shell, log) = (Command::new("sh"), File::create(folder.join(GUARD_LOG))?);
        confine(&mut shell, folder).args(["-c", GUARD_SCRIPT]).arg(kubeboot).process_group(0);
        let guard =
            shell.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(log).spawn().context("Cannot start a shell")?;
        Ok(Self { folder: folder.to_owned(), kubeboot: kubeboot.to_owned(), guard })
    }

    /// Creates the cluster, and waits until its nodes are Ready.
    pub(super) fn create(
        &self,
        cache: &Cache,
        tools: &ToolsTree,
        image: &OsImage,
        options: &BootOptions,
        accelerator: Accelerator,
        interrupts: &SignalFd,
    ) -> Result<ClusterDescription> {
        let (mut command, answer) = (tools.command("env"), self.folder.join("cluster.json"));
        if accelerator == Accelerator::Tcg && !options.hardware.real_time {
            command.env("KUBEBOOT_FAKETIME_LIBRARY", SlowClock::install(cache)?.library());
        }
        confine(&mut command, &self.folder).arg(&self.kubeboot).args([
            "cluster",
            "create",
            "--without-role",
            "--output=json",
        ]);
        command.args(["--arch", tools.architecture().name()]);
        command.arg("--image").arg(image.disk()).args(list_flags(options, accelerator));
        if let Some(volume) = create_image_volume(tools, &self.folder, &options.image_archives)? {
            command.arg("--volume").arg(volume);
        }
        let find_token = |parameter: &&String| parameter.trim_start_matches("kubeboot.").starts_with("token=");
        let (tokens, parameters): (Vec<_>, Vec<_>) = options.parameters.iter().partition(find_token);
        if let Some((_, token)) = tokens.last().and_then(|parameter| parameter.split_once('=')) {
            create_secret_file(&self.folder.join("token"), token)?;
            command.arg("--token-file").arg(self.folder.join("token"));
        }
        command.arg("--").args(parameters).stdin(Stdio::null()).stdout(File::create(&answer)?);
        let mut process = command.spawn().context("Cannot start kubeboot")?;
        loop {
            // The terminal's Ctrl-C ends that process too.
            let has_ended = process.try_wait()?.is_some();
            if is_interrupted(interrupts)? {
                process.kill().and_then(|()| process.wait())?;
                bail!(Interruption);
            }
            if has_ended {
                return parse_answer(&fs::read(&answer)?);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    pub(super) fn describe(&self) -> Result<ClusterDescription> {
        let mut list = Command::new(&self.kubeboot);
        // Outside this process group, Ctrl-C does not end it.
        confine(&mut list, &self.folder).args(["cluster", "list", "--output=json"]).process_group(0);
        let clusters: Vec<_> = serde_json::from_str(&capture_output(&mut list, "ask for the machines")?)?;
        clusters.into_iter().next().context("The cluster does not exist")
    }

    /// Waits until the machines have powered off by themselves, or the user presses Ctrl-C. A cluster of one control
    /// plane ends with that.
    pub(super) fn wait_for_the_end(&self, control_planes: u8, interrupts: &SignalFd) -> Result<()> {
        let has_control_plane =
            |it: ClusterDescription| it.machines.iter().take(control_planes.into()).any(|it| it.running);
        while !is_interrupted(interrupts)? && has_control_plane(self.describe()?) {
            std::thread::sleep(POLL_INTERVAL * 2);
        }
        Ok(())
    }

    /// Presses all power buttons. A machine that still runs after `timeout` loses its power.
    pub(super) fn power_off(mut self, timeout: Option<Duration>) -> Result<()> {
        if let (Some(mut input), Some(timeout)) = (self.guard.stdin.take(), timeout) {
            writeln!(input, "{}", timeout.as_secs())?;
        }
        eprintln!("[ .. ] powering off");
        let (status, log) = (self.guard.wait()?, fs::read_to_string(self.folder.join(GUARD_LOG))?);
        ensure!(status.success() && !log.contains("[warn]"), "The machines did not power off by themselves:\n{log}");
        eprintln!("[done] powered off");
        Ok(())
    }
}

fn list_flags(options: &BootOptions, accelerator: Accelerator) -> Vec<String> {
    let hardware = &options.hardware;
    let mut flags = vec![
        format!("--control-planes={}", options.control_planes),
        format!("--workers={}", options.workers),
        format!("--memory={}", hardware.memory),
        format!("--cpus={}", hardware.cpus),
        format!("--accel={}", format_value(accelerator)),
        format!("--timeout={}", options.timeout.min(u32::MAX.into())),
    ];
    flags.extend(hardware.cpu_model.iter().map(|model| format!("--cpu-model={model}")));
    let switches = [("--real-time", hardware.real_time), ("--direct", options.direct), ("--verbose", options.verbose)];
    flags.extend(switches.iter().filter(|(_, is_given)| *is_given).map(|(flag, _)| (*flag).to_owned()));
    flags
}

/// The fixes of an error name commands for a cluster that lasts, so they are left out.
fn parse_answer(bytes: &[u8]) -> Result<ClusterDescription> {
    let answer: Value = serde_json::from_slice(bytes).context("kubeboot has ended without an answer")?;
    let Some(error) = answer.get("error") else { return Ok(serde_json::from_value(answer)?) };
    let reasons: Vec<_> = error["why"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
    Err(anyhow!("{}: {}", error["what"].as_str().unwrap_or_default(), reasons.join("; ")))
}

/// Creates the volume from which nodes import these archives of images, if there are any. Unlike the FAT of `kubeboot
/// cluster create --image-archive`, ISO 9660 takes files of any size.
fn create_image_volume(tools: &ToolsTree, folder: &Path, archives: &[PathBuf]) -> Result<Option<PathBuf>> {
    if archives.is_empty() {
        return Ok(None);
    }
    // The tools tree does not see every folder of the host, and nodes import only files named `*.tar`.
    let copies = tempfile::tempdir_in(folder).with_context(|| format!("Cannot write to {}", folder.display()))?;
    for (number, archive) in archives.iter().enumerate() {
        let copy = copies.path().join(format!("{number}.tar"));
        fs::copy(archive, copy).with_context(|| format!("Cannot copy {}", archive.display()))?;
    }
    let (mut xorriso, path) = (tools.command("xorriso"), folder.join("images.iso"));
    xorriso.args(["-as", "mkisofs", "-quiet", "-iso-level", "3", "-r", "-V", "kubeboot-images", "-o"]).arg(&path);
    run_command(xorriso.arg(copies.path()), "create the volume of images").map(|()| Some(path))
}
