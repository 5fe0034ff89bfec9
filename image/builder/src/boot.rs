//! `image/boot`: starts a machine or a cluster, waits until the nodes are Ready, and prints how to use them.

mod access;
mod machine;
mod network;
mod parameters;
mod phases;

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

pub use access::AdminPrograms;
use access::{AdminAccess, quote_path};
use anyhow::{Context, Result, bail};
use machine::{Machine, MachineTemplate, create_image_volume};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
pub use parameters::ClusterParameters;
use serde::Serialize;

use crate::cache::Cache;
use crate::find_repository_root;
use crate::host::parse_output_path;
use crate::image::OsImage;
use crate::progress::{Progress, announce_work};
use crate::qemu::{Accelerator, detect_accelerator};
use crate::slow_clock::SlowClock;
use crate::tools_tree::ToolsTree;

/// Interval at which the machine's events are read.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Longest time for a machine to power off, by its own clock. The kubelet gives its pods 30 s of that.
const POWER_OFF_TIMEOUT: Duration = Duration::from_secs(120);
/// Longest time for a machine to power off after its boot failed.
const FAILED_BOOT_POWER_OFF_TIMEOUT: Duration = Duration::from_secs(30);

/// Options of `image/boot`.
#[derive(Debug, Clone, clap::Args)]
pub struct BootOptions {
    /// Start a new cluster with one control plane and this many workers
    #[arg(long, default_value_t = 0, value_name = "COUNT")]
    #[arg(value_parser = clap::value_parser!(u8).range(..=network::MAX_WORKERS))]
    pub workers: u8,
    /// Where to write the shell variables for kubectl and kubeboot [default: in the machine's directory]
    #[arg(long, value_name = "FILE", value_parser = parse_output_path)]
    pub env: Option<PathBuf>,
    /// An archive of an image for pods, which every node imports; may be given several times
    #[arg(long = "image-archive", value_name = "FILE", value_parser = |path: &str| fs::canonicalize(path))]
    pub image_archives: Vec<PathBuf>,
    /// Print every step and health check of a boot
    #[arg(long)]
    pub verbose: bool,
    /// Power off the machines once their nodes are Ready
    #[arg(long)]
    pub once: bool,
    /// Keep the machine's directory: disk, logs, kubeconfig
    #[arg(long)]
    pub keep: bool,
    /// Write a summary to this file
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
    /// QEMU accelerator; by default KVM if it works, otherwise emulation
    #[arg(long, value_name = "KIND")]
    pub accel: Option<Accelerator>,
    /// Keep real time also if several emulated machines have more processors than this computer
    #[arg(long)]
    pub real_time: bool,
    /// Memory of each machine, in MiB
    #[arg(long, default_value_t = 4096, value_name = "MIB")]
    pub memory: u32,
    /// Processors of each machine
    #[arg(long, default_value_t = 2, value_name = "COUNT")]
    pub cpus: u32,
    /// QEMU's model of the processor, such as `max`; by default the host's, or x86-64-v2 if it is emulated
    #[arg(long, value_name = "MODEL")]
    pub cpu_model: Option<String>,
    /// How long the nodes may take to become Ready, in seconds
    #[arg(long, default_value_t = 1800, value_name = "SECONDS")]
    pub timeout: u64,
    /// Boot the kernel without firmware and boot loader
    #[arg(long)]
    pub direct: bool,
    /// Parameters for the first machine, such as kubeboot.role=init
    #[arg(value_name = "KEY=VALUE")]
    pub parameters: Vec<String>,
}

impl BootOptions {
    /// Returns whether the machines' periodic work alone could use up the host's processors.
    fn needs_slow_clock(&self, accelerator: Accelerator, host_processors: usize) -> bool {
        let processors = (1 + usize::from(self.workers)) * self.cpus as usize;
        accelerator == Accelerator::Tcg && !self.real_time && self.workers > 0 && processors > host_processors
    }
}

/// The summary that `--json` writes.
#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "kebab-case")]
struct BootSummary {
    ready: bool,
    accelerator: Accelerator,
    /// Seconds from the start of QEMU to the event that reports the last node as Ready.
    seconds_to_ready: Option<f64>,
    /// The first machine's own clock when it was Ready, in seconds since its kernel started.
    seconds_since_kernel: Option<f64>,
    steps: Vec<StepDuration>,
    node: Option<String>,
    cluster: Option<String>,
    server: String,
    kubeconfig: Option<PathBuf>,
    /// The value of `kubeboot --node` for each machine.
    admin_addresses: Vec<String>,
    folder: PathBuf,
    error: Option<String>,
}

#[derive(Debug, Clone, Serialize)]
struct StepDuration {
    step: String,
    seconds: f64,
}

impl BootSummary {
    fn new(
        template: &MachineTemplate<'_>,
        machines: &[Machine],
        progress: &Progress,
        outcome: &Result<BootOutcome>,
    ) -> Self {
        let (first, ready) = (&machines[0], matches!(outcome, Ok(BootOutcome::Ready)));
        let node = first.node.as_ref().filter(|_| ready);
        let steps = progress.steps().iter().cloned().map(|(step, seconds)| StepDuration { step, seconds });
        Self {
            ready,
            accelerator: template.accelerator,
            seconds_to_ready: ready.then(|| first.started.elapsed().as_secs_f64()),
            seconds_since_kernel: node.map(|node| node.seconds_since_kernel),
            steps: steps.collect(),
            node: node.map(|node| node.name.clone()),
            cluster: node.map(|node| node.cluster.clone()),
            server: template.format_server_url(),
            kubeconfig: first.kubeconfig.clone(),
            admin_addresses: machines.iter().map(|machine| machine.admin_address.clone()).collect(),
            folder: template.folder.to_owned(),
            error: match outcome {
                Ok(BootOutcome::Ready) => None,
                Ok(BootOutcome::Interrupted) => Some("interrupted".into()),
                Err(error) => Some(format!("{error:#}")),
            },
        }
    }
}

/// How the wait for the nodes ended.
enum BootOutcome {
    /// All nodes are Ready.
    Ready,
    /// The user pressed Ctrl-C.
    Interrupted,
}

/// Boots machines from `image`, and waits as the options say.
///
/// # Errors
/// A machine stopped, failed or took too long. The error contains its last error and the end of its console.
pub fn boot_machines(
    cache: &Cache,
    tools: &ToolsTree,
    image: &OsImage,
    options: &BootOptions,
    parameters: ClusterParameters,
    programs: &AdminPrograms,
    mut progress: Progress,
) -> Result<()> {
    let interrupts = block_signals()?;
    let folder = &create_machine_directory(cache)?;
    let accelerator = options.accel.map_or_else(|| detect_accelerator(cache, tools, &image.kernel()), Ok)?;
    let access = &AdminAccess::create(folder, programs)?;
    let images = create_image_volume(tools, folder, &options.image_archives)?;
    let ports = find_free_ports(1 + parameters.machines.len()).context("Cannot find free ports")?;
    let host_processors = std::thread::available_parallelism().map_or(1, usize::from);
    let slow_clock =
        options.needs_slow_clock(accelerator, host_processors).then(|| SlowClock::install(cache)).transpose()?;
    let api_port = ports[0];
    let template = MachineTemplate { tools, image, options, access, accelerator, slow_clock, folder, api_port, images };
    let mut machines = Vec::new();
    for ((index, machine), admin_port) in (0..).zip(parameters.machines).zip(&ports[1..]) {
        machines.push(template.start_machine(index, machine, *admin_port)?);
    }
    progress
        .finish_step(&format!("machine configured ({accelerator:?}, {} MiB, {} CPUs)", options.memory, options.cpus));
    if template.slow_clock.is_some() {
        eprintln!("       the clocks run at a quarter of the speed: without KVM, processors are scarce");
    }
    for log in machines.iter().map(|machine| machine.running.console_log()) {
        eprintln!("       console: {} (to type on it: screen {})", log.display(), log.with_extension("").display());
    }
    let outcome = announce_work("booting", || wait_until_ready(&template, &mut machines, &interrupts));
    let summary = BootSummary::new(&template, &machines, &progress, &outcome);
    if let Some(path) = &options.json {
        let text = serde_json::to_string_pretty(&summary).context("Cannot write the summary")?;
        fs::write(path, text + "\n").with_context(|| format!("Cannot write {}", path.display()))?;
    }
    // After a failure too, the machines power off cleanly if they can, so that their journals are complete.
    let timeout = if outcome.is_ok() { POWER_OFF_TIMEOUT } else { FAILED_BOOT_POWER_OFF_TIMEOUT };
    let timeout = if template.slow_clock.is_some() { SlowClock::to_host_time(timeout) } else { timeout };
    let result = outcome.and_then(|outcome| match outcome {
        BootOutcome::Interrupted => bail!("Interrupted before the node was Ready"),
        BootOutcome::Ready if options.once => Ok(()),
        BootOutcome::Ready => {
            let path = std::path::absolute(options.env.clone().unwrap_or_else(|| folder.join("env")))?;
            let text = access.render_environment(&summary.admin_addresses, parameters.fingerprint.as_deref());
            fs::write(&path, text).with_context(|| format!("Cannot write {}", path.display()))?;
            print_instructions(&path, &summary, parameters.fingerprint.is_some());
            wait_for_the_end(&mut machines[0], &interrupts)
        }
    });
    let result = result.and(power_off(machines, timeout));
    if options.keep || result.is_err() {
        eprintln!("       kept: {}", folder.display());
    } else {
        fs::remove_dir_all(folder).with_context(|| format!("Cannot remove {}", folder.display()))?;
    }
    result
}

fn wait_until_ready(
    template: &MachineTemplate<'_>,
    machines: &mut [Machine],
    interrupts: &SignalFd,
) -> Result<BootOutcome> {
    while !is_interrupted(interrupts)? {
        machines.iter_mut().try_for_each(|machine| machine.follow_events(template))?;
        match machines.iter().find_map(|machine| Some((machine, machine.find_missing_event()?))) {
            None => return Ok(BootOutcome::Ready),
            Some((machine, missing)) if machine.started.elapsed().as_secs() >= template.options.timeout => {
                return Err(machine.explain_failure(&format!("The deadline passed while waiting for {missing}")));
            }
            Some(_) => std::thread::sleep(POLL_INTERVAL),
        }
    }
    Ok(BootOutcome::Interrupted)
}

fn print_instructions(environment: &Path, summary: &BootSummary, has_fingerprint: bool) {
    println!("\nIn another root shell:\n  cd {}\n  . {}", quote_path(&find_repository_root()), quote_path(environment));
    if summary.kubeconfig.is_some() {
        println!("  kubectl get nodes");
    }
    if !has_fingerprint {
        println!("  export KUBEBOOT_FINGERPRINT=…    # from the machine's console");
    }
    println!("  kubeboot status\n  kubeboot logs kubelet");
    if summary.admin_addresses.len() > 1 {
        println!("  kubeboot --node \"$WORKER_1\" status");
    }
    let timeout = if summary.accelerator == Accelerator::Tcg { " --timeout 900" } else { "" };
    println!("  ./image/release --build 2 --output next.release");
    println!("  kubeboot upgrade next.release --cluster --wait{timeout}");
    println!("To stop: Ctrl-C, or kill {}\n", std::process::id());
}

/// Waits until the first machine powers off by itself or the user presses Ctrl-C.
fn wait_for_the_end(first: &mut Machine, interrupts: &SignalFd) -> Result<()> {
    while first.running.try_wait()?.is_none() && !is_interrupted(interrupts)? {
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

fn is_interrupted(interrupts: &SignalFd) -> Result<bool> {
    Ok(interrupts.read_signal().context("Cannot wait for Ctrl-C")?.is_some())
}

/// Presses all power buttons. A machine that still runs after `timeout` loses its power.
fn power_off(mut machines: Vec<Machine>, timeout: Duration) -> Result<()> {
    eprintln!("[ .. ] powering off");
    let deadline = Instant::now() + timeout;
    for machine in &mut machines {
        // This fails only for a machine that is off already.
        let _ = machine.running.press_power_button();
    }
    for machine in &mut machines {
        machine.running.wait(deadline.saturating_duration_since(Instant::now()))?;
    }
    eprintln!("[done] powered off");
    Ok(())
}

/// Returns different ports of 127.0.0.1 on which nothing listens at the moment.
fn find_free_ports(count: usize) -> std::io::Result<Vec<u16>> {
    let bind = |port: u16| TcpListener::bind(("127.0.0.1", port));
    // The first one is for the API server. `kubeboot kubeconfig` assumes its usual port, unless it gets `--server`.
    let first = bind(6443).or_else(|_| bind(0));
    let listeners: Vec<_> = [first].into_iter().chain((1..count).map(|_| bind(0))).collect();
    listeners.into_iter().map(|listener| Ok(listener?.local_addr()?.port())).collect()
}

/// Creates a directory for one machine in the cache.
fn create_machine_directory(cache: &Cache) -> Result<PathBuf> {
    let parent = cache.root().join("machines");
    fs::create_dir_all(&parent).with_context(|| format!("Cannot create {}", parent.display()))?;
    for number in 0..1000 {
        let folder = parent.join(format!("{}-{number}", std::process::id()));
        // The disks have the keys of the cluster.
        match fs::DirBuilder::new().mode(0o700).create(&folder) {
            Ok(()) => return Ok(folder),
            Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => {}
            Err(error) => return Err(error).with_context(|| format!("Cannot create {}", folder.display())),
        }
    }
    bail!("{} contains too many machines. Fix: remove it", parent.display())
}

/// Blocks Ctrl-C and other signals that would end the process, so that they can be read instead.
fn block_signals() -> Result<SignalFd> {
    let signals: SigSet = [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP].into_iter().collect();
    signals.thread_block().context("Cannot block signals")?;
    SignalFd::with_flags(&signals, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC).context("Cannot wait for signals")
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, FromArgMatches as _};

    use super::*;

    #[test]
    fn only_an_emulated_cluster_that_overloads_its_host_gets_a_slow_clock() {
        let is_slow = |line: &str, accelerator, host_processors| {
            let matches = BootOptions::augment_args(clap::Command::new("boot")).get_matches_from(line.split(' '));
            BootOptions::from_arg_matches(&matches).unwrap().needs_slow_clock(accelerator, host_processors)
        };
        assert!(is_slow("boot --workers 1", Accelerator::Tcg, 3));
        assert!(!is_slow("boot --workers 1", Accelerator::Tcg, 4));
        assert!(!is_slow("boot --workers 1", Accelerator::Kvm, 2));
        assert!(!is_slow("boot --workers 1 --real-time", Accelerator::Tcg, 2));
        assert!(!is_slow("boot", Accelerator::Tcg, 1));
    }
}
