//! One machine of `image/boot`: its disk and volumes, and what it has reported.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, Result, anyhow};
use model::kubernetes::kubeconfig;
use model::ports;
use model::timeline::EventKind;

use super::access::AdminAccess;
use super::parameters::{MachineParameters, name_machine};
use super::{BootOptions, network, phases};
use crate::command::{quote_last_lines, run_command};
use crate::export::{DiskSize, copy_disk};
use crate::hardware::Hardware;
use crate::image::OsImage;
use crate::qemu::{Accelerator, BootMethod, Drive, MachineConfig, NetworkBackend, RunningMachine};
use crate::report::ReportFollower;
use crate::slow_clock::{self, SlowClock};
use crate::tools_tree::ToolsTree;

/// Lines from the end of the console log that an error shows.
const CONSOLE_TAIL_LINES: usize = 30;

/// What the machines of one cluster have in common.
pub(super) struct MachineTemplate<'a> {
    pub(super) tools: &'a ToolsTree,
    pub(super) image: &'a OsImage,
    pub(super) options: &'a BootOptions,
    pub(super) access: &'a AdminAccess,
    pub(super) accelerator: Accelerator,
    pub(super) slow_clock: Option<SlowClock>,
    /// The first machine's directory. Those of the workers are inside.
    pub(super) folder: &'a Path,
    /// The port of 127.0.0.1 that leads to the first machine's API server.
    pub(super) api_port: u16,
    /// The volume with images for pods.
    pub(super) images: Option<Drive>,
}

impl MachineTemplate<'_> {
    /// Starts the machine with this index. `admin_port` of 127.0.0.1 leads to its agent.
    pub(super) fn start_machine(&self, index: u8, parameters: MachineParameters, admin_port: u16) -> Result<Machine> {
        let running = self.configure_machine(index, parameters, admin_port)?.start(self.tools)?;
        Ok(Machine {
            prefix: if self.options.workers > 0 { format!("{}: ", name_machine(index)) } else { String::new() },
            admin_address: format!("127.0.0.1:{admin_port}"),
            started: Instant::now(),
            follower: ReportFollower::new(&running.report_file()),
            running,
            last_error: None,
            kubeconfig: None,
            node: None,
        })
    }

    pub(super) fn format_server_url(&self) -> String {
        format!("https://127.0.0.1:{}", self.api_port)
    }

    fn configure_machine(&self, index: u8, parameters: MachineParameters, admin_port: u16) -> Result<MachineConfig> {
        let Self { image, options, .. } = self;
        let folder = if index == 0 { self.folder.to_owned() } else { self.folder.join(name_machine(index)) };
        fs::create_dir_all(&folder).with_context(|| format!("Cannot create {}", folder.display()))?;
        let disk = folder.join("disk.raw");
        copy_disk(&image.disk(), &disk, Some(DiskSize::USABLE))?;
        let boot_method = if options.direct {
            BootMethod::DirectKernel {
                kernel: image.kernel(),
                initrd: image.initrd(),
                command_line: image.command_line()?,
            }
        } else {
            BootMethod::Uefi { variable_store: folder.join("variables.fd") }
        };
        let mut kernel_parameters = vec!["kubeboot.report=ttyS1".to_owned()];
        let mut port_forwards = vec![(admin_port, ports::ENROLMENT)];
        if index == 0 {
            kernel_parameters.extend(self.access.list_parameters());
            port_forwards.push((self.api_port, 6443));
        }
        kernel_parameters.extend(self.slow_clock.as_ref().map(|_| slow_clock::KERNEL_PARAMETER.to_owned()));
        kernel_parameters.extend(parameters.kernel);
        let (mut volumes, mut extra_arguments) = (Vec::from_iter(self.images.clone()), Vec::new());
        if options.workers > 0 {
            let config = folder.join("network-config");
            fs::write(&config, network::render_network_config(index))
                .with_context(|| format!("Cannot write {}", config.display()))?;
            volumes.push(create_volume(self.tools, &folder, "cidata", &config)?);
            extra_arguments = network::list_card_arguments(self.folder, index, options.workers);
        }
        // QEMU takes the last `-cpu`.
        extra_arguments.extend(options.cpu_model.iter().flat_map(|model| ["-cpu".to_owned(), model.clone()]));
        Ok(MachineConfig {
            disk: Drive { path: disk, format: "raw", read_only: false },
            boot_method,
            hardware: Hardware::VIRTIO,
            accelerator: self.accelerator,
            memory_mib: options.memory,
            cpus: options.cpus,
            kernel_parameters,
            credentials: parameters.credentials,
            network: NetworkBackend::User { port_forwards },
            volumes,
            folder,
            has_terminal: true,
            extra_arguments,
            slow_clock: self.slow_clock.clone(),
        })
    }
}

/// Creates the volume from which nodes import these archives of images, if there are any.
pub(super) fn create_image_volume(tools: &ToolsTree, folder: &Path, archives: &[PathBuf]) -> Result<Option<Drive>> {
    if archives.is_empty() {
        return Ok(None);
    }
    // The tools tree does not see every folder of the host, and nodes import only files named `*.tar`.
    let copies = tempfile::tempdir_in(folder).with_context(|| format!("Cannot write to {}", folder.display()))?;
    for (number, archive) in archives.iter().enumerate() {
        let copy = copies.path().join(format!("{number}.tar"));
        fs::copy(archive, copy).with_context(|| format!("Cannot copy {}", archive.display()))?;
    }
    create_volume(tools, folder, "kubeboot-images", copies.path()).map(Some)
}

/// Creates an ISO 9660 volume with one file, or with the files of a directory.
fn create_volume(tools: &ToolsTree, folder: &Path, label: &str, contents: &Path) -> Result<Drive> {
    let (mut xorriso, path) = (tools.command("xorriso"), folder.join(format!("{label}.iso")));
    xorriso.args(["-as", "mkisofs", "-quiet", "-iso-level", "3", "-r", "-V", label, "-o"]).arg(&path).arg(contents);
    run_command(&mut xorriso, &format!("create the volume {label}"))?;
    Ok(Drive { path, format: "raw", read_only: true })
}

/// A node whose health checks have passed.
pub(super) struct ReadyNode {
    pub(super) name: String,
    pub(super) cluster: String,
    pub(super) seconds_since_kernel: f64,
    /// A worker has no API server, and no certificate authority that could sign an admin's certificate.
    is_worker: bool,
}

/// A started machine, with what it has reported so far.
pub(super) struct Machine {
    /// What its lines begin with.
    prefix: String,
    /// The value of `kubeboot --node` for it.
    pub(super) admin_address: String,
    pub(super) started: Instant,
    pub(super) running: RunningMachine,
    follower: ReportFollower,
    last_error: Option<String>,
    pub(super) kubeconfig: Option<PathBuf>,
    pub(super) node: Option<ReadyNode>,
}

impl Machine {
    /// Prints and notes the new events. Returns an error if the machine can't become Ready any more.
    pub(super) fn follow_events(&mut self, template: &MachineTemplate<'_>) -> Result<()> {
        let exit_status = self.running.try_wait()?;
        let describe = if template.options.verbose { phases::describe_event } else { phases::describe_phase };
        for event in self.follower.poll()? {
            match event.kind {
                EventKind::AdminCertificate { key, certificate, ca, .. }
                    if key == template.access.key_pair.fingerprint() =>
                {
                    let server = template.format_server_url();
                    self.kubeconfig = Some(template.access.write_kubeconfig(&server, &certificate, &ca)?);
                }
                EventKind::Ready { node: name, cluster, server, .. } => {
                    eprintln!("[done] node {name} is Ready ({:.1} s)", self.started.elapsed().as_secs_f64());
                    let is_worker = server == kubeconfig::BALANCER_URL;
                    self.node = Some(ReadyNode { name, cluster, seconds_since_kernel: event.t, is_worker });
                }
                EventKind::Error { command, message } => {
                    eprintln!("[fail] {}kubeboot {command}: {message}", self.prefix);
                    self.last_error = Some(format!("kubeboot {command}: {message}"));
                    if matches!(command.as_str(), "initrd" | "slot" | "boot") {
                        return Err(self.explain_failure("Its boot has stopped"));
                    }
                }
                other => describe(&other).iter().for_each(|line| eprintln!("{:6.1} {}{line}", event.t, self.prefix)),
            }
        }
        let Some(status) = exit_status else { return Ok(()) };
        let log = fs::read_to_string(self.running.console_log().with_file_name("qemu.log")).unwrap_or_default();
        Err(self.explain_failure(format!("QEMU ended with {status}\n{}", quote_last_lines(&log, 5)).trim_end()))
    }

    /// Names what the machine has still to report before it can be used.
    pub(super) fn find_missing_event(&self) -> Option<&'static str> {
        match &self.node {
            None => Some("the event that reports the node as Ready"),
            Some(node) => (!node.is_worker && self.kubeconfig.is_none()).then_some("the admin certificate"),
        }
    }

    /// Returns an error with the end of the machine's console, the reason, and the machine's last error.
    pub(super) fn explain_failure(&self, reason: &str) -> anyhow::Error {
        let console = fs::read(self.running.console_log()).unwrap_or_default();
        let console = quote_last_lines(&String::from_utf8_lossy(&console), CONSOLE_TAIL_LINES);
        let error = match &self.last_error {
            Some(error) => format!("The machine's last error: {error}"),
            None => "The machine reported no error".into(),
        };
        anyhow!("{}The machine did not become Ready. The end of its console:\n{console}{reason}. {error}", self.prefix)
    }
}
