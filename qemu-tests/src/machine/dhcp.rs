//! dnsmasq as the DHCP server of a test's network.

use std::fs::File;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use image_builder::host;

use super::network::TestNetwork;
use crate::command::BackgroundProcess;

/// The host name that the server offers with the reserved address.
pub const DHCP_HOST_NAME: &str = "from-dhcp";

/// A DHCP server, which ends on drop.
pub struct DhcpServer {
    _process: BackgroundProcess,
}

impl DhcpServer {
    /// Starts a server that logs to `folder`. It reserves the address of the machine with this index for the client
    /// identifier that consists of its MAC address. Other clients get an address from 10.77.0.200 on.
    ///
    /// # Errors
    /// dnsmasq can't be installed or started.
    pub fn start(network: &TestNetwork, index: u8, folder: &Path) -> Result<Self> {
        Self::start_with(network, index, folder, &[])
    }

    /// Starts the same server with further options, such as those for PXE.
    ///
    /// # Errors
    /// dnsmasq can't be installed or started.
    pub fn start_with(network: &TestNetwork, index: u8, folder: &Path, options: &[String]) -> Result<Self> {
        host::ensure_packages(&["dnsmasq-base"])?;
        let (mac, address) = (TestNetwork::machine_mac_address(index), TestNetwork::machine_address(index));
        let log = File::create(folder.join("dnsmasq.log")).context("can't create the log of dnsmasq")?;
        let mut dnsmasq = Command::new("dnsmasq");
        dnsmasq.args(["--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--no-ping"]);
        dnsmasq.args(["--leasefile-ro", "--dhcp-authoritative", "--dhcp-range=10.77.0.200,10.77.0.250,12h"]);
        dnsmasq.arg(format!("--dhcp-host=id:01:{mac},{address},{DHCP_HOST_NAME}"));
        dnsmasq.args(options).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        let child = network.run_inside(|| dnsmasq.spawn())?.context("can't start dnsmasq")?;
        Ok(Self { _process: BackgroundProcess(child) })
    }
}
