//! Machines as scenarios see them, independent of the backend.

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use image_builder::hardware::Hardware;

use crate::transcript::Transcript;

pub mod dhcp;
pub mod network;
pub mod report_channel;

/// How a machine gets from power-on to its kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartMethod {
    /// UEFI firmware, boot loader and unified kernel image.
    Firmware,
    /// A legacy BIOS.
    Bios,
    /// The backend itself loads the image's kernel and initrd.
    Kernel,
    /// User-mode Linux starts the boot entry that systemd-boot would choose, with its own kernel.
    BootEntry,
}

/// Configuration of a machine. It applies to one power-on; only the disk persists.
#[derive(Debug, Clone)]
pub struct MachineSpec {
    /// Name of the machine in messages and files.
    pub name: String,
    /// Index of the machine on the test's network, from 0. It determines the addresses.
    pub network_index: u8,
    /// Existing folder for logs.
    pub log_folder: PathBuf,
    /// Raw image of the machine's disk, which the machine writes to.
    pub disk: PathBuf,
    /// Further disks, in the order in which the machine sees them.
    pub volumes: Vec<Volume>,
    /// Whether the machine detects the volumes before its own disk. Not every backend supports this.
    pub volumes_first: bool,
    /// How the machine boots.
    pub start_method: StartMethod,
    /// Memory in MiB.
    pub memory_mib: u32,
    /// Parameters for the kernel command line, after the image's own.
    pub kernel_parameters: Vec<String>,
    /// systemd system credentials: names and contents.
    pub credentials: Vec<(String, Vec<u8>)>,
    /// Whether the machine has an address and a default route.
    pub is_connected: bool,
    /// The devices of another platform, which need QEMU. Such a machine is on the test's network, which has no uplink,
    /// and gets its address from dnsmasq.
    pub hardware: Option<Hardware>,
}

/// A disk in addition to the machine's own.
#[derive(Debug, Clone)]
pub struct Volume {
    /// Path of the raw image.
    pub path: PathBuf,
    /// Whether the machine may write to it.
    pub is_writable: bool,
}

impl Volume {
    /// Creates a volume that the machine can only read.
    #[must_use]
    pub fn read_only(path: PathBuf) -> Self {
        Self { path, is_writable: false }
    }
}

/// A running machine. Dropping it cuts its power.
pub trait Machine: Send {
    /// Returns the output on the machine's console.
    fn console(&self) -> &Transcript;

    /// Returns the output on the report channel: one JSON object per line, from kubeboot.
    fn report(&self) -> &Transcript;

    /// Types a line on the console.
    ///
    /// # Errors
    /// The machine has stopped.
    fn type_line(&mut self, line: &str) -> Result<()>;

    /// Gives a running machine its first volume: as a new disk, or as a CD in its empty drive.
    ///
    /// # Errors
    /// The machine has stopped.
    fn attach_volume(&mut self, image: &Path) -> Result<()>;

    /// Counts the pixels of the screen that are not black, and keeps the picture with the logs.
    ///
    /// # Errors
    /// The machine has no screen.
    fn count_lit_pixels(&mut self) -> Result<usize>;

    /// Requests an orderly shutdown, as the power button does.
    ///
    /// # Errors
    /// The machine does not accept the request.
    fn press_power_button(&mut self) -> Result<()>;

    /// Waits until the machine has stopped by itself. Both a power-off and a reboot stop it.
    ///
    /// # Errors
    /// The machine still runs when `limit` has passed.
    fn wait_until_stopped(&mut self, limit: Duration) -> Result<()>;

    /// Whether the machine still runs: it has neither stopped nor crashed.
    ///
    /// # Errors
    /// The state of the machine's process can't be read.
    fn is_running(&mut self) -> Result<bool>;

    /// Cuts the power at once. Data that the guest has not written yet is lost.
    ///
    /// # Errors
    /// The process can't be killed.
    fn cut_power(&mut self) -> Result<()>;

    /// Stops the machine's processor, or lets it go on. Its clocks run on meanwhile.
    ///
    /// # Errors
    /// The machine has stopped, or its backend can't do this.
    fn set_frozen(&mut self, _is_frozen: bool) -> Result<()> {
        anyhow::bail!("only a machine in user-mode Linux can be frozen")
    }

    /// Gives the machine most of the host's processor that it shares with others, or its usual part again. Two boots
    /// can be compared only if neither waits for its neighbours.
    fn set_preferred(&self, _is_preferred: bool) {}

    /// Returns how the host reaches port 6443 of the machine.
    fn api_endpoint(&self) -> ApiEndpoint;
}

/// How the host reaches a machine's API server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiEndpoint {
    /// Network namespace from which the URL is reachable; none means the host's own.
    pub network_namespace: Option<String>,
    /// `https://ADDRESS:PORT`
    pub url: String,
}

/// A kind of machine, such as QEMU.
pub trait Backend: Send + Sync {
    /// Returns the name that the command line uses.
    fn name(&self) -> &'static str;

    /// Whether machines can start from firmware.
    fn has_firmware(&self) -> bool;

    /// Whether a scenario can type on the console.
    fn has_keyboard(&self) -> bool;

    /// Whether a disk can lose unflushed writes in a power cut.
    fn has_write_cache(&self) -> bool;

    /// Whether several machines share the test's network, each with its own address.
    fn has_shared_network(&self) -> bool;

    /// Returns how many of the host's processors one machine keeps busy.
    fn processors_per_machine(&self) -> usize;

    /// Opens a port on the host that machines on this network can reach. Returns the listener, and its address as
    /// the machines see it.
    ///
    /// # Errors
    /// The port can't be opened.
    fn listen_for_machines(&self, network: &network::TestNetwork) -> Result<(TcpListener, String)>;

    /// Switches a machine on.
    ///
    /// # Errors
    /// The machine can't be started. If the guest fails later, its console shows why.
    fn start_machine(&self, spec: &MachineSpec, network: &network::TestNetwork) -> Result<Box<dyn Machine>>;
}
