//! Runs machines in user-mode Linux. They start fast, have one processor and no firmware, and several can run on
//! one network.

use std::io::Write;
use std::net::TcpListener;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use base64::Engine;
use boot_loader::LoadedEntry;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use processor::{Load, ReservedProcessor};
use tempfile::TempDir;

use crate::machine::network::{GATEWAY_ADDRESS, TestNetwork};
use crate::machine::{ApiEndpoint, Backend, Machine, MachineSpec, StartMethod};
use crate::transcript::Transcript;
use crate::wait::{PollOutcome, wait_until};

mod boot_loader;
pub mod kernel;
pub mod mapping_limit;
pub mod mconsole;
pub mod processor;
pub mod write_cache;

/// User-mode Linux on this host.
pub struct Uml {
    /// The kernel, from [`kernel::get_or_build`].
    pub kernel: PathBuf,
    /// The image's initrd.
    pub initrd: PathBuf,
    /// The kernel command line in the image.
    pub cmdline: String,
}

impl Backend for Uml {
    fn name(&self) -> &'static str {
        "uml"
    }

    fn has_firmware(&self) -> bool {
        false
    }

    fn has_keyboard(&self) -> bool {
        true
    }

    fn has_write_cache(&self) -> bool {
        true
    }

    fn has_shared_network(&self) -> bool {
        true
    }

    fn processors_per_machine(&self) -> usize {
        1
    }

    fn listen_for_machines(&self, network: &TestNetwork) -> Result<(TcpListener, String)> {
        let listener = network.listen()?;
        let address = listener.local_addr().context("can't read the port")?.to_string();
        Ok((listener, address))
    }

    fn start_machine(&self, spec: &MachineSpec, network: &TestNetwork) -> Result<Box<dyn Machine>> {
        if spec.start_method == StartMethod::BootEntry {
            let LoadedEntry { initrd, cmdline, credentials } = boot_loader::load_boot_entry(&spec.disk)?;
            let credentials = [spec.credentials.clone(), credentials].concat();
            let spec = MachineSpec { start_method: StartMethod::Kernel, credentials, ..spec.clone() };
            return Uml { kernel: self.kernel.clone(), initrd, cmdline }.start_machine(&spec, network);
        }
        ensure!(
            spec.start_method == StartMethod::Kernel,
            "user-mode Linux has no firmware to start {} from",
            spec.name
        );
        // The directory needs a short name, because a socket's path can have at most 108 bytes.
        let sockets = tempfile::tempdir().context("can't create a folder for the control socket")?;
        // The kernel kills the machine when this process ends, for whatever reason.
        let mut command = Command::new("setpriv");
        command
            .args(["--pdeathsig", "KILL", "setsid", "ip", "netns", "exec", network.namespace()])
            .arg(&self.kernel)
            .args(self.kernel_arguments(spec)?);
        if spec.is_connected {
            let tap = network.add_tap(spec.network_index)?;
            let mac = TestNetwork::machine_mac_address(spec.network_index);
            // The host and the other machines' network cards send segments of up to 64 KiB (segmentation offload).
            // Without `gro=1` this card drops everything longer than its MTU, so bulk data has to be sent again.
            command.arg(format!("vec0:transport=tap,ifname={tap},mac={mac},depth=128,gro=1"));
        }
        command.arg(format!("uml_dir={}/", sockets.path().display()));
        let shm = PathBuf::from("/dev/shm");
        if shm.is_dir() {
            command.env("TMPDIR", shm);
        }
        // The guest's processes are processes of the host. Their own session allows killing them together, and
        // makes the host schedule them as one (autogroup). Otherwise a machine loses its processor at each system call.
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut process = command.spawn().with_context(|| format!("can't start {}", self.kernel.display()))?;
        let is_worker = spec.kernel_parameters.iter().any(|parameter| parameter == "kubeboot.role=worker");
        let load = if is_worker { Load::Worker } else { Load::ControlPlane };
        let processor = ReservedProcessor::reserve(get_process_id(&process)?, load).inspect_err(|_| {
            // The first error is the one to report.
            let _ = process.kill().and_then(|()| process.wait());
        })?;
        let (stdin, stdout, stderr) = (process.stdin.take(), process.stdout.take(), process.stderr.take());
        let (Some(keyboard), Some(stdout), Some(stderr)) = (stdin, stdout, stderr) else {
            bail!("{} has no pipes for its serial lines", spec.name);
        };
        let console = Transcript::record(stdout, &spec.log_folder.join("console.log"))?;
        let report = Transcript::record(stderr, &spec.log_folder.join("report.jsonl"))?;
        let mconsole_socket = sockets.path().join(&spec.name).join("mconsole");
        let url = format!("https://{}:6443", TestNetwork::machine_address(spec.network_index));
        let api_endpoint = ApiEndpoint { network_namespace: Some(network.namespace().to_owned()), url };
        Ok(Box::new(UmlMachine {
            name: spec.name.clone(),
            process,
            keyboard,
            console,
            report,
            mconsole_socket,
            api_endpoint,
            processor: Some(processor),
            _sockets: sockets,
        }))
    }
}

impl Uml {
    /// Returns the arguments of the kernel: those of user-mode Linux itself, the image, the network and the test.
    fn kernel_arguments(&self, spec: &MachineSpec) -> Result<Vec<String>> {
        let mut arguments = vec![
            "seccomp=on".to_owned(),
            // A reboot ends the process. The test starts the machine again, maybe with other arguments.
            "noreboot".to_owned(),
            format!("umid={}", spec.name),
            format!("mem={}M", spec.memory_mib),
            format!("initrd={}", self.initrd.display()),
            "con=null".to_owned(),
            "ssl0=fd:0,fd:1".to_owned(),
            "ssl1=null,fd:2".to_owned(),
        ];
        // systemd would arm the kernel's watchdog, which resets a machine that gets no processor for half a minute.
        if !spec.kernel_parameters.iter().any(|parameter| parameter == "kubeboot.fencing=automatic") {
            arguments.push("initcall_blacklist=softdog_init".to_owned());
        }
        // `t` turns discards off. The driver splits one into requests of 32 KiB, which takes seconds of a first boot.
        let mut disks: Vec<_> =
            spec.volumes.iter().map(|volume| (&volume.path, if volume.is_writable { "" } else { "r" })).collect();
        disks.insert(if spec.volumes_first { disks.len() } else { 0 }, (&spec.disk, "t"));
        for (index, (path, mode)) in disks.into_iter().enumerate() {
            arguments.push(format!("ubd{index}{mode}={}", path.display()));
        }
        arguments.extend(self.cmdline.split_whitespace().map(str::to_owned));
        // Without `root=`, this kernel uses its first disk as root. The image's root file system is behind dm-verity.
        arguments.push("root=/dev/mapper/root".to_owned());
        if spec.is_connected {
            let address = TestNetwork::machine_address(spec.network_index);
            arguments.push(format!("ip={address}::{GATEWAY_ADDRESS}:255.255.255.0::vec0:off:{GATEWAY_ADDRESS}"));
        }
        for (name, value) in &spec.credentials {
            let value = base64::engine::general_purpose::STANDARD.encode(value);
            arguments.push(format!("systemd.set_credential_binary={name}:{value}"));
        }
        arguments.extend(spec.kernel_parameters.iter().cloned());
        // The limit is `COMMAND_LINE_SIZE` of `arch/um`.
        let length = arguments.iter().map(|argument| argument.len() + 1).sum::<usize>();
        ensure!(length < 4096, "the kernel command line of {} is {length} bytes long, more than 4095", spec.name);
        Ok(arguments)
    }
}

fn get_process_id(process: &Child) -> Result<Pid> {
    Ok(Pid::from_raw(i32::try_from(process.id()).context("a process id beyond 31 bits")?))
}

struct UmlMachine {
    name: String,
    process: Child,
    keyboard: ChildStdin,
    console: Transcript,
    report: Transcript,
    mconsole_socket: PathBuf,
    api_endpoint: ApiEndpoint,
    /// `None` once the machine has stopped. Scenarios keep stopped machines, and the next one should get the processor.
    processor: Option<ReservedProcessor>,
    /// Deleted when the machine is dropped.
    _sockets: TempDir,
}

impl Machine for UmlMachine {
    fn set_preferred(&self, is_preferred: bool) {
        if let Some(Err(error)) = self.processor.as_ref().map(|processor| processor.set_preferred(is_preferred)) {
            println!("       the machine keeps its part of the processor: {error:#}");
        }
    }

    fn console(&self) -> &Transcript {
        &self.console
    }

    fn report(&self) -> &Transcript {
        &self.report
    }

    fn type_line(&mut self, line: &str) -> Result<()> {
        self.keyboard.write_all(format!("{line}\n").as_bytes()).with_context(|| format!("can't type to {}", self.name))
    }

    fn attach_volume(&mut self, image: &Path) -> Result<()> {
        mconsole::send_command(&self.mconsole_socket, &format!("config ubd1r={}", image.display()))
    }

    fn count_lit_pixels(&mut self) -> Result<usize> {
        anyhow::bail!("user-mode Linux has no screen")
    }

    fn press_power_button(&mut self) -> Result<()> {
        mconsole::send_command(&self.mconsole_socket, "cad")
            .with_context(|| format!("{} does not accept Ctrl-Alt-Del", self.name))
    }

    fn wait_until_stopped(&mut self, limit: Duration) -> Result<()> {
        let (name, child) = (&self.name, &mut self.process);
        wait_until(&format!("{name} to stop"), limit, Duration::from_millis(100), || match child.try_wait() {
            Ok(Some(status)) if status.signal().is_some() => {
                PollOutcome::Impossible(format!("it was ended by {status}"))
            }
            Ok(Some(_)) => PollOutcome::Met(()),
            Ok(None) => PollOutcome::Pending("it still runs".into()),
            Err(error) => PollOutcome::Impossible(error.to_string()),
        })?;
        self.cut_power()
    }

    fn is_running(&mut self) -> Result<bool> {
        let status = self.process.try_wait().with_context(|| format!("can't read the status of {}", self.name))?;
        if status.is_some() {
            self.cut_power()?;
        }
        Ok(status.is_none())
    }

    fn cut_power(&mut self) -> Result<()> {
        // The host may have given the id of a stopped machine to another process.
        if self.processor.is_none() {
            return Ok(());
        }
        match killpg(get_process_id(&self.process)?, Signal::SIGKILL) {
            Ok(()) | Err(nix::errno::Errno::ESRCH) => {}
            Err(error) => bail!("can't cut the power of {}: {error}", self.name),
        }
        self.process.wait().with_context(|| format!("can't wait for {}", self.name))?;
        self.processor = None;
        Ok(())
    }

    fn set_frozen(&mut self, is_frozen: bool) -> Result<()> {
        ensure!(self.is_running()?, "{} has stopped", self.name);
        let signal = if is_frozen { Signal::SIGSTOP } else { Signal::SIGCONT };
        killpg(get_process_id(&self.process)?, signal).with_context(|| format!("can't send {signal} to {}", self.name))
    }

    fn api_endpoint(&self) -> ApiEndpoint {
        self.api_endpoint.clone()
    }
}

impl Drop for UmlMachine {
    fn drop(&mut self) {
        if let (Some(_), Ok(Some(status))) = (&self.processor, self.process.try_wait()) {
            println!("       {} had stopped unexpectedly, with {status}", self.name);
        }
        // An error is ignored: a caller that can handle it has called `cut_power` itself.
        let _ = self.cut_power();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::Volume;

    fn build_spec() -> MachineSpec {
        MachineSpec {
            name: "m0".into(),
            network_index: 0,
            log_folder: "/f".into(),
            disk: "/f/disk".into(),
            volumes: vec![Volume::read_only("/f/seed".into())],
            volumes_first: false,
            start_method: StartMethod::Kernel,
            memory_mib: 2048,
            kernel_parameters: vec!["kubeboot.role=init".into()],
            credentials: vec![("kubeboot.role".into(), b"init".to_vec())],
            is_connected: true,
            hardware: None,
        }
    }

    fn build_uml() -> Uml {
        Uml { kernel: "/linux".into(), initrd: "/initrd".into(), cmdline: "roothash=ab console=ttyS0\n".into() }
    }

    #[test]
    fn kernel_arguments_follow_the_spec() {
        let arguments = build_uml().kernel_arguments(&build_spec()).unwrap().join(" ");
        for part in [
            "mem=2048M initrd=/initrd",
            "ubd0t=/f/disk ubd1r=/f/seed",
            "roothash=ab console=ttyS0 root=/dev/mapper/root \
             ip=10.77.0.10::10.77.0.1:255.255.255.0::vec0:off:10.77.0.1",
            "systemd.set_credential_binary=kubeboot.role:aW5pdA== kubeboot.role=init",
        ] {
            assert!(arguments.contains(part), "{part} in {arguments}");
        }
    }

    #[test]
    fn only_a_machine_with_automatic_fencing_has_a_watchdog() {
        let lacks_watchdog = |parameter: &str| {
            let spec = MachineSpec { kernel_parameters: vec![parameter.to_owned()], ..build_spec() };
            build_uml().kernel_arguments(&spec).unwrap().join(" ").contains("initcall_blacklist=softdog_init")
        };
        assert_eq!(["kubeboot.role=init", "kubeboot.fencing=automatic"].map(lacks_watchdog), [true, false]);
    }

    #[test]
    fn volumes_first_puts_volumes_before_the_disk() {
        let arguments =
            build_uml().kernel_arguments(&MachineSpec { volumes_first: true, ..build_spec() }).unwrap().join(" ");
        assert!(arguments.contains("ubd0r=/f/seed ubd1t=/f/disk"), "{arguments}");
    }

    #[test]
    fn too_long_command_line_is_rejected() {
        let mut spec = build_spec();
        spec.kernel_parameters = vec!["x".repeat(4000)];
        assert!(build_uml().kernel_arguments(&spec).unwrap_err().to_string().contains("more than 4095"));
    }
}
