//! `image/boot`: builds missing files, starts one machine, waits until its node is Ready, and prints how to use it.

use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};
use model::console_text::{ColorMode, format_warning};
use model::kubernetes::kubeconfig;
use model::sources::{SourceFiles, quote_parameter};
use model::timeline::{EventKind, StepOutcome};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use serde::Serialize;
use zeroize::Zeroizing;

use crate::admin_key::AdminKeyPair;
use crate::cache::Cache;
use crate::command::{quote_last_lines, run_command};
use crate::image::OsImage;
use crate::progress::Progress;
use crate::qemu::{
    Accelerator, BootMethod, Drive, MachineConfig, NetworkBackend, RunningMachine, create_secret_file,
    detect_accelerator, find_free_port,
};
use crate::report::ReportFollower;
use crate::tools_tree::ToolsTree;

/// Size of a machine's disk in bytes. The file is sparse.
const DISK_SIZE: u64 = 20 << 30;
/// Interval at which the machine's events are read.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Longest time for a machine to power off.
const POWER_OFF_TIMEOUT: Duration = Duration::from_secs(120);
/// Longest time for a machine to power off after its boot failed.
const FAILED_BOOT_POWER_OFF_TIMEOUT: Duration = Duration::from_secs(30);
/// Lines from the end of the console log that an error shows.
const CONSOLE_TAIL_LINES: usize = 30;
/// Secret parameters. They are passed as systemd credentials, because everyone can read `/proc/cmdline`.
const SECRET_PARAMETERS: &[&str] = &["kubeboot.token"];

/// Options of `image/boot`.
#[derive(Debug, Clone, clap::Args)]
pub struct BootOptions {
    /// Power off the machine once its node is Ready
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
    /// Memory in MiB
    #[arg(long, default_value_t = 4096, value_name = "MIB")]
    pub memory: u32,
    /// Processors
    #[arg(long, default_value_t = 2, value_name = "COUNT")]
    pub cpus: u32,
    /// How long the node may take to become Ready, in seconds
    #[arg(long, default_value_t = 1800, value_name = "SECONDS")]
    pub timeout: u64,
    /// Boot the kernel without firmware and boot loader
    #[arg(long)]
    pub direct: bool,
    /// Parameters for the machine, such as kubeboot.role=init
    #[arg(value_name = "KEY=VALUE")]
    pub parameters: Vec<String>,
}

/// The summary that `--json` writes.
#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "kebab-case")]
struct BootSummary {
    ready: bool,
    accelerator: Accelerator,
    /// Seconds from the start of QEMU to the event that reports the node as Ready.
    seconds_to_ready: Option<f64>,
    /// The machine's own clock at that event, in seconds since its kernel started.
    seconds_since_kernel: Option<f64>,
    steps: Vec<StepDuration>,
    node: Option<String>,
    cluster: Option<String>,
    server: String,
    kubeconfig: Option<PathBuf>,
    folder: PathBuf,
    error: Option<String>,
}

#[derive(Debug, Clone, Serialize)]
struct StepDuration {
    step: String,
    seconds: f64,
}

impl BootSummary {
    /// Records the outcome for a machine that started at `started`.
    fn set_outcome(&mut self, outcome: &Result<BootOutcome>, started: Instant) {
        match outcome {
            Ok(BootOutcome::Ready { node, cluster, seconds_since_kernel }) => {
                self.ready = true;
                self.seconds_to_ready = Some(started.elapsed().as_secs_f64());
                self.seconds_since_kernel = Some(*seconds_since_kernel);
                (self.node, self.cluster) = (Some(node.clone()), Some(cluster.clone()));
            }
            Ok(BootOutcome::Interrupted) => self.error = Some("interrupted".into()),
            Err(error) => self.error = Some(format!("{error:#}")),
        }
    }
}

/// How the wait for the node ended.
enum BootOutcome {
    /// The node is Ready.
    Ready { node: String, cluster: String, seconds_since_kernel: f64 },
    /// The user pressed Ctrl-C.
    Interrupted,
}

/// Boots `image` and waits as the options say. `kubectl` is a program that acts as kubectl when it is called by that
/// name.
///
/// # Errors
/// The machine stopped, failed or took too long. The error contains the machine's last error and the end of its
/// console.
pub fn boot_machine(
    cache: &Cache,
    tools: &ToolsTree,
    image: &OsImage,
    options: &BootOptions,
    kubectl: Option<&Path>,
    mut progress: Progress,
) -> Result<()> {
    let interrupts = block_signals()?;
    let folder = create_machine_directory(cache)?;
    let accelerator = match options.accel {
        Some(accelerator) => accelerator,
        None => detect_accelerator(cache, tools, &image.kernel())?,
    };
    if let Some(program) = kubectl {
        let link = folder.join("kubectl");
        symlink(program, &link).with_context(|| format!("Cannot create the link {}", link.display()))?;
    }
    let admin = AdminKeyPair::generate()?;
    create_secret_file(&folder.join("admin.pem"), &admin.private_key_pem())?;
    let port = find_free_port()?;
    let machine = configure_machine(image, options, &folder, accelerator, port, &admin)?;
    progress
        .finish_step(&format!("machine configured ({accelerator:?}, {} MiB, {} CPUs)", options.memory, options.cpus));
    let started = Instant::now();
    let mut running = machine.start(tools)?;
    eprintln!(
        "       console: {} (to type on it: screen {}/console)",
        running.console_log().display(),
        folder.display()
    );
    let server = format!("https://127.0.0.1:{port}");
    let mut wait =
        ReadinessWait { follower: ReportFollower::new(&running.report_file()), last_error: None, kubeconfig: None };
    let deadline = started + Duration::from_secs(options.timeout);
    let outcome = wait.until_ready(&mut running, &admin, &server, deadline, &interrupts);
    let mut summary = BootSummary {
        ready: false,
        accelerator,
        seconds_to_ready: None,
        seconds_since_kernel: None,
        steps: progress
            .steps()
            .iter()
            .map(|(step, seconds)| StepDuration { step: step.clone(), seconds: *seconds })
            .collect(),
        node: None,
        cluster: None,
        server,
        kubeconfig: wait.kubeconfig.clone(),
        folder: folder.clone(),
        error: None,
    };
    summary.set_outcome(&outcome, started);
    if let Some(path) = &options.json {
        let text = serde_json::to_string_pretty(&summary).context("Cannot write the summary")?;
        fs::write(path, text + "\n").with_context(|| format!("Cannot write {}", path.display()))?;
    }
    let result = finish_boot(outcome, &mut running, options, &summary, &interrupts);
    drop(running);
    if options.keep || result.is_err() {
        eprintln!("       kept: {}", folder.display());
    } else {
        fs::remove_dir_all(&folder).with_context(|| format!("Cannot remove {}", folder.display()))?;
    }
    result
}

fn finish_boot(
    outcome: Result<BootOutcome>,
    running: &mut RunningMachine,
    options: &BootOptions,
    summary: &BootSummary,
    interrupts: &SignalFd,
) -> Result<()> {
    let outcome = match outcome {
        Ok(outcome) => outcome,
        Err(error) => {
            // Powers off cleanly if possible, so that the journal on the kept disk is complete.
            if running.press_power_button().is_ok() {
                let _ = running.wait(FAILED_BOOT_POWER_OFF_TIMEOUT);
            }
            let console = String::from_utf8_lossy(&fs::read(running.console_log()).unwrap_or_default()).into_owned();
            let console = quote_last_lines(&console, CONSOLE_TAIL_LINES);
            return Err(error.context(format!("The machine did not become Ready. The end of its console:\n{console}")));
        }
    };
    if let BootOutcome::Ready { node, .. } = &outcome {
        eprintln!("[done] node {node} is Ready ({:.1} s)", summary.seconds_to_ready.unwrap_or_default());
        if !options.once {
            print_instructions(summary, running);
            wait_for_power_off(running, interrupts)?;
        }
    }
    if running.try_wait()?.is_none() {
        running.press_power_button()?;
        running.wait(POWER_OFF_TIMEOUT)?;
        eprintln!("[done] machine powered off");
    }
    match outcome {
        BootOutcome::Ready { .. } => Ok(()),
        BootOutcome::Interrupted => bail!("Interrupted before the node was Ready"),
    }
}

fn print_instructions(summary: &BootSummary, running: &RunningMachine) {
    if let Some(kubeconfig) = &summary.kubeconfig {
        let kubectl = summary.folder.join("kubectl");
        let kubectl = if kubectl.is_file() { kubectl } else { PathBuf::from("kubectl") };
        println!("\nUse the cluster:  export KUBECONFIG={}", kubeconfig.display());
        println!("                  {} get pods -A", kubectl.display());
    }
    println!("Watch it:         tail -f {}", running.console_log().display());
    println!("Stop it:          Ctrl-C, or kill {}\n", std::process::id());
}

/// Waits until the machine powers off by itself or the user presses Ctrl-C.
fn wait_for_power_off(running: &mut RunningMachine, interrupts: &SignalFd) -> Result<()> {
    while running.try_wait()?.is_none() {
        if interrupts.read_signal().context("Cannot wait for Ctrl-C")?.is_some() {
            eprintln!("       powering off the machine");
            return Ok(());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// The wait for a Ready node, with what the machine reported so far.
struct ReadinessWait {
    follower: ReportFollower,
    last_error: Option<String>,
    kubeconfig: Option<PathBuf>,
}

impl ReadinessWait {
    fn until_ready(
        &mut self,
        running: &mut RunningMachine,
        admin: &AdminKeyPair,
        server: &str,
        deadline: Instant,
        interrupts: &SignalFd,
    ) -> Result<BootOutcome> {
        let mut ready = None;
        // A worker has no API server, and no certificate authority that could sign an admin's certificate.
        let mut is_worker = false;
        loop {
            let exit_status = running.try_wait()?;
            for event in self.follower.poll()? {
                match event.kind {
                    EventKind::AdminCertificate { certificate, ca, .. } => {
                        self.kubeconfig = Some(write_kubeconfig(running, admin, server, &certificate, &ca)?);
                    }
                    EventKind::Ready { node, cluster, server, .. } => {
                        is_worker = server == kubeconfig::BALANCER_URL;
                        ready = Some(BootOutcome::Ready { node, cluster, seconds_since_kernel: event.t });
                    }
                    EventKind::Error { command, message } => {
                        eprintln!("[fail] kubeboot {command}: {message}");
                        self.last_error = Some(format!("kubeboot {command}: {message}"));
                        if matches!(command.as_str(), "initrd" | "slot" | "boot") {
                            bail!("{}", self.describe_last_error());
                        }
                    }
                    other => print_event(event.t, &other),
                }
            }
            if let Some(outcome) = ready.take_if(|_| is_worker || self.kubeconfig.is_some()) {
                return Ok(outcome);
            }
            if let Some(status) = exit_status {
                bail!("QEMU ended with {status}. {}", self.describe_last_error());
            }
            if Instant::now() > deadline {
                let missing =
                    if ready.is_some() { "the admin certificate" } else { "the event that reports the node as Ready" };
                bail!("The deadline passed while waiting for {missing}. {}", self.describe_last_error());
            }
            if interrupts.read_signal().context("Cannot wait for Ctrl-C")?.is_some() {
                return Ok(BootOutcome::Interrupted);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn describe_last_error(&self) -> String {
        match &self.last_error {
            Some(error) => format!("The machine's last error: {error}"),
            None => "The machine reported no error".into(),
        }
    }
}

/// Prints an event as one line, like the machine's own console.
fn print_event(t: f64, event: &EventKind) {
    match event {
        EventKind::ReleaseMounted { slot, version, reason } => {
            eprintln!("{t:7.1} [done] release {version} from slot {slot}: {reason}")
        }
        EventKind::Step { step, outcome, seconds } => {
            let outcome = match outcome {
                StepOutcome::Done => "done",
                StepOutcome::Skipped => "skip",
                StepOutcome::Failed => "fail",
            };
            eprintln!("{t:7.1} [{outcome}] {step} ({seconds:.2} s)");
        }
        EventKind::Phase { name } => eprintln!("{t:7.1} {name}"),
        EventKind::HealthCheck { check, pass, observed } => {
            eprintln!("{t:7.1} health check {check}: {} ({observed})", if *pass { "passes" } else { "waits" });
        }
        _ => {}
    }
}

fn write_kubeconfig(
    running: &RunningMachine,
    admin: &AdminKeyPair,
    server: &str,
    certificate: &str,
    ca: &str,
) -> Result<PathBuf> {
    let path = running.console_log().with_file_name("kubeconfig");
    let _ = fs::remove_file(&path);
    create_secret_file(&path, &admin.build_kubeconfig(server, ca, certificate))?;
    Ok(path)
}

fn configure_machine(
    image: &OsImage,
    options: &BootOptions,
    folder: &Path,
    accelerator: Accelerator,
    port: u16,
    admin: &AdminKeyPair,
) -> Result<MachineConfig> {
    let disk = folder.join("disk.raw");
    copy_disk(&image.disk(), &disk)?;
    let boot_method = if options.direct {
        BootMethod::DirectKernel { kernel: image.kernel(), initrd: image.initrd(), command_line: image.command_line()? }
    } else {
        BootMethod::Uefi { variable_store: folder.join("variables.fd") }
    };
    let (credentials, parameters) = split_parameters(&options.parameters)?;
    let mut kernel_parameters = vec!["kubeboot.report=ttyS1".to_owned()];
    kernel_parameters.push(format!("kubeboot.admin=\"{}\"", admin.ssh_public_key()));
    kernel_parameters.extend(parameters);
    Ok(MachineConfig {
        hardware: crate::hardware::Hardware::VIRTIO,
        disk: Drive { path: disk, format: "raw", read_only: false },
        boot_method,
        accelerator,
        memory_mib: options.memory,
        cpus: options.cpus,
        kernel_parameters,
        credentials,
        network: NetworkBackend::User { port_forwards: vec![(port, 6443)] },
        volumes: Vec::new(),
        folder: folder.to_path_buf(),
        has_terminal: true,
        extra_arguments: Vec::new(),
        environment: Vec::new(),
    })
}

/// Validates the parameters as `kubeboot check` does, so that a mistake is reported before a machine starts. Prints what
/// the machine would not apply.
///
/// # Errors
/// Every invalid parameter, with its fix.
pub fn validate_parameters(parameters: &[String]) -> Result<()> {
    let (credentials, kernel_parameters) = split_parameters(parameters)?;
    let mut sources = SourceFiles::default();
    credentials.into_iter().for_each(|(name, value)| sources.add_file(&name, Zeroizing::new(value)));
    sources.add_parameters(kernel_parameters.join(" ").as_bytes());
    let validated = sources.validate().map_err(|report| anyhow!("{}", report.render(ColorMode::Plain).trim_end()))?;
    validated.warnings.iter().for_each(|warning| eprintln!("{}", format_warning(warning, ColorMode::Plain)));
    Ok(())
}

/// Credentials by name, and parameters for the kernel command line.
type SplitParameters = (Vec<(String, Vec<u8>)>, Vec<String>);

/// Separates secret parameters, which become credentials, from the others.
fn split_parameters(parameters: &[String]) -> Result<SplitParameters> {
    let (mut credentials, mut kernel_parameters) = (Vec::new(), Vec::new());
    for parameter in parameters {
        let (key, value) = parameter.split_once('=').unwrap_or((parameter, ""));
        if key.is_empty() || key.contains(char::is_whitespace) {
            bail!("{parameter:?} is not a parameter. Expected KEY=VALUE, such as kubeboot.role=init");
        }
        if SECRET_PARAMETERS.contains(&key) {
            credentials.push((key.to_owned(), value.as_bytes().to_vec()));
        } else {
            kernel_parameters.push(quote_parameter(parameter));
        }
    }
    Ok((credentials, kernel_parameters))
}

/// Copies a sparse disk image and extends the copy to the size of a machine's disk.
fn copy_disk(from: &Path, to: &Path) -> Result<()> {
    let mut copy = std::process::Command::new("cp");
    copy.args(["--sparse=always", "--reflink=auto"]).arg(from).arg(to);
    run_command(&mut copy, "copy the image's disk")?;
    let disk = File::options().write(true).open(to).with_context(|| format!("Cannot open {}", to.display()))?;
    disk.set_len(DISK_SIZE).with_context(|| format!("Cannot grow {}", to.display()))
}

/// Creates a directory for one machine in the cache.
fn create_machine_directory(cache: &Cache) -> Result<PathBuf> {
    let parent = cache.root().join("machines");
    fs::create_dir_all(&parent).with_context(|| format!("Cannot create {}", parent.display()))?;
    for number in 0..1000 {
        let folder = parent.join(format!("{}-{number}", std::process::id()));
        match fs::create_dir(&folder) {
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
    use super::*;

    #[test]
    fn token_is_passed_as_a_credential() {
        let parameters =
            ["kubeboot.role=init", "kubeboot.token=kb1s-x", "kubeboot.name=a b", "debug"].map(str::to_owned);
        let (credentials, kernel_parameters) = split_parameters(&parameters).unwrap();
        assert_eq!(credentials, [("kubeboot.token".to_owned(), b"kb1s-x".to_vec())]);
        assert_eq!(kernel_parameters, ["kubeboot.role=init", "kubeboot.name=\"a b\"", "debug"]);
    }

    #[test]
    fn invalid_setting_is_rejected_before_the_boot() {
        let validate =
            |parameter: &str| validate_parameters(&[parameter.to_owned()]).map_err(|error| error.to_string());
        for good in
            ["kubeboot.role=init", "kubeboot.role=worker", "kubeboot.reset=00112233", "debug", "kubeboot.name=a-b"]
        {
            assert_eq!(validate(good), Ok(()), "{good}");
        }
        for (bad, fix) in
            [("kubeboot.rol=init", "write kubeboot.role"), ("kubeboot.role=inti", "correct or remove kubeboot.role")]
        {
            assert!(validate(bad).unwrap_err().contains(fix), "{bad}");
        }
    }

    #[test]
    fn parameter_without_a_key_is_rejected() {
        assert!(split_parameters(&["=x".to_owned()]).unwrap_err().to_string().contains("Expected KEY=VALUE"));
    }
}
