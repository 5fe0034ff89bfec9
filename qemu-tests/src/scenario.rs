//! Defines scenarios, and the environment in which one runs: its own disks, volumes and machines.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::timeline::EventKind;
use image_builder::qemu::create_secret_file;

use crate::kubectl::Kubectl;
use crate::lab::Lab;
use crate::machine::network::TestNetwork;
use crate::machine::{Backend, Machine, MachineSpec, StartMethod, Volume, report_channel};
use crate::random::SeededRandom;
use crate::test_image::TestRelease;
use crate::transcript::take_last_lines;
use crate::{disk, oci, volumes};

/// A test on virtual machines.
pub struct Scenario {
    /// A sentence that is true if the scenario passes.
    pub name: &'static str,
    /// What its machines must have.
    pub requirements: Requirements,
    /// Runs the scenario.
    pub run: fn(&mut TestEnvironment) -> Result<()>,
}

/// What a scenario requires of its machines.
#[derive(Debug, Clone, Copy)]
pub struct Requirements {
    /// UEFI firmware and the image's own boot loader.
    pub firmware: bool,
    /// A console that accepts input.
    pub keyboard: bool,
    /// A disk that loses unflushed writes in a power cut.
    pub write_cache: bool,
    /// How many machines run at once, on one network.
    pub machine_count: u8,
    /// How many of them need no processor of their own, because they are idle or off most of the time.
    pub light_machine_count: u8,
    /// Memory of each machine, in MiB.
    pub memory_mib: u32,
    /// The machines write so much that their disks don't fit into the host's memory beside them.
    pub large_disks: bool,
    /// The factory release in the machines' image.
    pub release: TestRelease,
    /// The factory release of machines started with [`TestEnvironment::start_joining_release`], if there are any.
    pub joining_release: Option<TestRelease>,
    /// Upstream's conformance tests, which take minutes to build.
    pub conformance_tests: bool,
    /// How long one run of the scenario may take on a busy host.
    pub timeout: Duration,
}

impl Requirements {
    /// Returns every release that some machine of the scenario has.
    pub fn releases(self) -> impl Iterator<Item = TestRelease> {
        [self.release].into_iter().chain(self.joining_release)
    }
}

/// One machine that every backend can provide.
pub const ONE_MACHINE: Requirements = Requirements {
    firmware: false,
    keyboard: false,
    write_cache: false,
    machine_count: 1,
    light_machine_count: 0,
    memory_mib: 2048,
    large_disks: false,
    release: TestRelease::Default,
    joining_release: None,
    conformance_tests: false,
    timeout: Duration::from_secs(25 * 60),
};

/// How long a machine may take from power-on to Ready on a busy build machine that emulates the processor.
/// QEMU needs up to a quarter of an hour there.
pub const READY_TIMEOUT: Duration = Duration::from_secs(1200);
/// How long a clean shutdown may take.
pub const STOP_TIMEOUT: Duration = Duration::from_secs(180);
/// How long kubeboot may take to write an early message to the console or the report channel.
pub const OUTPUT_TIMEOUT: Duration = Duration::from_secs(300);

/// Size of a machine's disk in MiB: the image, and space for `/var`.
const DISK_SIZE_MIB: u64 = 8192;

/// Everything that one run of one scenario uses.
pub struct TestEnvironment<'a> {
    /// Shared by all scenarios of the same release.
    pub lab: &'a Lab,
    /// What the machines run on.
    pub backend: &'a dyn Backend,
    /// This run's directory. Its logs are saved if the scenario fails.
    pub folder: PathBuf,
    /// The machines' network.
    pub network: TestNetwork,
    /// Source of seeded random choices.
    pub random: SeededRandom,
    /// The lab of the release that joining machines have, and the backend that they run on.
    pub joining_lab: Option<(&'a Lab, &'a dyn Backend)>,
    requirements: Requirements,
    boot_count: u32,
}

/// A machine that is Ready, and access to its cluster.
pub struct ReadyMachine {
    /// The machine.
    pub machine: Box<dyn Machine>,
    /// kubectl for its API server.
    pub kubectl: Kubectl,
    /// The cluster's id.
    pub cluster_id: String,
    /// The node's name.
    pub node_name: String,
}

impl<'a> TestEnvironment<'a> {
    /// Creates an environment without machines.
    ///
    /// # Errors
    /// The directory or the network can't be created.
    pub fn new(
        lab: &'a Lab,
        backend: &'a dyn Backend,
        requirements: Requirements,
        folder: PathBuf,
        seed: u64,
    ) -> Result<Self> {
        fs::create_dir_all(&folder).with_context(|| format!("can't create {}", folder.display()))?;
        let random = SeededRandom::new(seed);
        Ok(Self {
            lab,
            backend,
            folder,
            network: TestNetwork::new()?,
            random,
            joining_lab: None,
            requirements,
            boot_count: 0,
        })
    }

    /// Returns the lab whose kubeboot is the checkout's. Only machines of a released commit have another one.
    #[must_use]
    pub fn checkout_lab(&self) -> &'a Lab {
        let joining_lab = self.joining_lab.filter(|_| self.requirements.release.commit().is_some());
        joining_lab.map_or(self.lab, |(lab, _)| lab)
    }

    /// Creates a disk that no machine has booted from yet.
    ///
    /// # Errors
    /// The image can't be copied.
    pub fn create_disk(&self) -> Result<PathBuf> {
        self.create_disk_for("new")
    }

    /// Creates a disk that no machine has booted from yet, for one of several machines.
    ///
    /// # Errors
    /// The image can't be copied.
    pub fn create_disk_for(&self, machine: &str) -> Result<PathBuf> {
        let disk = self.folder.join(format!("{machine}.raw"));
        disk::create_disk(&self.lab.image, &disk, DISK_SIZE_MIB)?;
        Ok(disk)
    }

    /// Creates a volume with the image that the scenarios' pods use.
    ///
    /// # Errors
    /// The volume can't be created.
    pub fn create_image_volume(&self) -> Result<Volume> {
        Ok(Volume::read_only(volumes::create_image_volume(&self.folder, &[oci::build_busybox_archive()?])?))
    }

    /// Creates the disk of a machine that has bootstrapped a cluster just now, was Ready, and was shut down cleanly.
    ///
    /// # Errors
    /// The cluster can't be bootstrapped.
    pub fn create_bootstrapped_disk(&mut self) -> Result<PathBuf> {
        let disk = self.create_disk()?;
        let mut spec = self.build_init_spec(&disk);
        spec.volumes.push(self.create_image_volume()?);
        let machine = self.start_machine(spec)?;
        let mut founder = self.await_ready(machine)?;
        founder.kubectl.wait_for_pods("kube-system", READY_TIMEOUT)?;
        // These add-ons are applied only after Ready, and their first pods create folders in kubeboot's state.
        for name in ["kube-network-policies", "volume-provisioner"] {
            let query = ["get", "daemonset", name, "-n", "kube-system", "-o", "jsonpath={.status.numberReady}"];
            founder.kubectl.wait_for_output(&format!("{name} to run"), READY_TIMEOUT, &query, |it| it == "1")?;
        }
        stop_machine(&mut *founder.machine)?;
        Ok(disk)
    }

    /// Copies such a disk, which the first call of a run creates. Its cluster may be hours old.
    ///
    /// # Errors
    /// The cluster can't be bootstrapped.
    pub fn copy_bootstrapped_disk(&mut self) -> Result<PathBuf> {
        let bootstrapped = self.lab.bootstrapped_disk(|target| {
            let disk = self.create_bootstrapped_disk()?;
            fs::rename(&disk, target).with_context(|| format!("can't rename {}", disk.display()))
        })?;
        let disk = self.folder.join("bootstrapped.raw");
        disk::copy_disk(&bootstrapped, &disk)?;
        Ok(disk)
    }

    /// Describes a machine with this disk, whose admin key is the test run's own. The caller adds what its scenario
    /// needs.
    #[must_use]
    pub fn build_spec(&self, disk: &Path) -> MachineSpec {
        MachineSpec {
            name: "node".into(),
            network_index: 0,
            log_folder: self.folder.clone(),
            disk: disk.to_owned(),
            volumes: Vec::new(),
            volumes_first: false,
            start_method: if self.requirements.firmware { StartMethod::Firmware } else { StartMethod::Kernel },
            memory_mib: self.requirements.memory_mib,
            kernel_parameters: vec![
                "kubeboot.report=ttyS1".into(),
                format!("kubeboot.admin=\"{}\"", self.lab.admin.ssh_public_key()),
            ],
            credentials: Vec::new(),
            is_connected: true,
            hardware: None,
        }
    }

    /// Describes a founder: a machine with this disk and `kubeboot.role=init` on its kernel command line.
    #[must_use]
    pub fn build_init_spec(&self, disk: &Path) -> MachineSpec {
        let mut spec = self.build_spec(disk);
        spec.kernel_parameters.push("kubeboot.role=init".into());
        spec
    }

    /// Powers a machine on. Each boot has its own directory for logs.
    ///
    /// # Errors
    /// The backend can't start it.
    pub fn start_machine(&mut self, spec: MachineSpec) -> Result<Box<dyn Machine>> {
        let mut backends = [self.backend].into_iter().chain(self.lab.backends.iter().map(|backend| &**backend));
        let backend = backends.find(|backend| backend.has_firmware() || spec.start_method != StartMethod::Firmware);
        let backend = backend.context("no allowed backend has firmware")?;
        self.start_machine_on(backend, spec)
    }

    fn start_machine_on(&mut self, backend: &dyn Backend, mut spec: MachineSpec) -> Result<Box<dyn Machine>> {
        spec.log_folder = self.create_boot_folder()?;
        backend.start_machine(&spec, &self.network)
    }

    /// Creates the directory for the logs of the next boot.
    pub(crate) fn create_boot_folder(&mut self) -> Result<PathBuf> {
        self.boot_count += 1;
        let folder = self.folder.join(format!("boot-{}", self.boot_count));
        fs::create_dir_all(&folder).with_context(|| format!("can't create {}", folder.display()))?;
        Ok(folder)
    }

    /// Powers on a machine with a new disk, whose image contains the release in
    /// [`Requirements::joining_release`].
    ///
    /// # Errors
    /// The scenario names no such release, the image can't be copied, or the backend can't start the machine.
    pub fn start_joining_release(&mut self, mut spec: MachineSpec) -> Result<Box<dyn Machine>> {
        let (lab, backend) = self.joining_lab.context("the scenario names no release for joining machines")?;
        disk::create_disk(&lab.image, &spec.disk, DISK_SIZE_MIB)?;
        spec.name = format!("{}-{}", spec.name, lab.kubernetes_version);
        self.start_machine_on(backend, spec)
    }

    /// Starts a founder with this disk and waits until it is Ready. On a new disk it bootstraps a cluster.
    ///
    /// # Errors
    /// It does not become Ready.
    pub fn bootstrap_cluster(&mut self, disk: &Path) -> Result<ReadyMachine> {
        let spec = self.build_init_spec(disk);
        let machine = self.start_machine(spec)?;
        self.await_ready(machine)
    }

    /// Waits until a machine is Ready, and sets up kubectl for it.
    ///
    /// # Errors
    /// The machine reports an error, stops, or takes too long.
    pub fn await_ready(&self, machine: Box<dyn Machine>) -> Result<ReadyMachine> {
        let url = machine.api_endpoint().url;
        self.await_ready_at(machine, &url)
    }

    /// Does the same as [`TestEnvironment::await_ready`] for a machine whose address differs from the one that the
    /// test assigned.
    ///
    /// # Errors
    /// As for [`TestEnvironment::await_ready`].
    pub fn await_ready_at(&self, machine: Box<dyn Machine>, url: &str) -> Result<ReadyMachine> {
        let mut kubectl = self.await_admin_kubectl(&*machine)?;
        kubectl.server_url = (url != machine.api_endpoint().url).then(|| url.to_owned());
        let (node_name, cluster_id) = await_ready_event(&*machine)
            .inspect_err(|_| kubectl.write_diagnostics(&self.folder.join("cluster.log")))?;
        self.record_boot_time(&*machine);
        Ok(ReadyMachine { machine, kubectl, cluster_id, node_name })
    }

    /// Notes how long a founder took to become Ready, for the run's check of all boots.
    pub fn record_boot_time(&self, machine: &dyn Machine) {
        let events = report_channel::parse_events(&machine.report().text());
        let find_time =
            |matches: fn(&EventKind) -> bool| events.iter().find(|event| matches(&event.kind)).map(|event| event.t);
        let release_mounted = find_time(|event| matches!(event, EventKind::ReleaseMounted { .. }));
        let ready = find_time(|event| matches!(event, EventKind::Ready { .. }));
        if let (Some(release_mounted), Some(ready)) = (release_mounted, ready) {
            self.lab.record_boot_time(ready / release_mounted);
        }
    }

    /// Waits until the machine reports the admin's certificate, and sets up kubectl with it.
    ///
    /// # Errors
    /// The machine reports an error, stops, or takes too long.
    pub fn await_admin_kubectl(&self, machine: &dyn Machine) -> Result<Kubectl> {
        let (certificate, ca) =
            report_channel::wait_for_event(machine.report(), "an admin's certificate", READY_TIMEOUT, |event| {
                match event {
                    EventKind::AdminCertificate { certificate, ca, .. } => Some((certificate.clone(), ca.clone())),
                    _ => None,
                }
            })?;
        let endpoint = machine.api_endpoint();
        // Machines that run at the same time need separate kubeconfigs, so the name contains the server's address.
        let server: String = endpoint.url.chars().filter(|c| c.is_ascii_alphanumeric() || *c == '.').collect();
        let config = self.folder.join(format!("kubeconfig-{}-{server}", self.boot_count));
        create_secret_file(&config, &self.lab.admin.build_kubeconfig(&endpoint.url, &ca, &certificate))?;
        Ok(Kubectl {
            program: self.lab.kubectl.clone(),
            kubeconfig: config,
            network_namespace: endpoint.network_namespace,
            server_url: None,
        })
    }
}

/// Waits until the machine reports that its node is Ready. Returns the node's name and the cluster's ID.
///
/// # Errors
/// The machine reports an error, stops, or takes too long.
pub fn await_ready_event(machine: &dyn Machine) -> Result<(String, String)> {
    report_channel::wait_for_event(machine.report(), "the node to be Ready", READY_TIMEOUT, |event| match event {
        EventKind::Ready { node, cluster, .. } => Some((node.clone(), cluster.clone())),
        _ => None,
    })
}

/// Waits until all files that make the machine a node are on its disk.
///
/// # Errors
/// The machine reports an error, stops, or takes too long.
pub fn await_configured(machine: &dyn Machine) -> Result<()> {
    report_channel::wait_for_event(machine.report(), "the node to be configured", OUTPUT_TIMEOUT, |event| match event {
        EventKind::Phase { name } if name == "configured" => Some(()),
        _ => None,
    })
}

/// Shuts a machine down cleanly.
///
/// # Errors
/// It does not stop.
pub fn stop_machine(machine: &mut dyn Machine) -> Result<()> {
    stop_machines([machine])
}

/// Shuts several machines down cleanly, all at the same time.
///
/// # Errors
/// One of them does not stop.
pub fn stop_machines<const COUNT: usize>(mut machines: [&mut dyn Machine; COUNT]) -> Result<()> {
    machines.iter_mut().try_for_each(|machine| machine.press_power_button())?;
    machines.into_iter().try_for_each(|machine| machine.wait_until_stopped(STOP_TIMEOUT))
}

/// Prints a ratio of two figures of one run, and checks it. A slow host changes both, but not evenly, so `max` should be
/// a few times the usual ratio.
///
/// # Errors
/// The ratio is above `max`, or no number.
pub fn check_ratio(name: &str, ratio: f64, max: f64) -> Result<()> {
    println!("       {name}: {ratio:.2} (at most {max})");
    ensure!(ratio <= max, "{name} is {ratio:.2}, expected at most {max}");
    Ok(())
}

/// Checks that a text from the console or a report contains each of these parts.
///
/// # Errors
/// A part is missing. The message shows the end of the text.
pub fn check_contains(text: &str, parts: &[&str]) -> Result<()> {
    for part in parts {
        ensure!(text.contains(part), "expected {part:?}, found:\n{}", take_last_lines(text, 20));
    }
    Ok(())
}
