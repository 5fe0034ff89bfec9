//! Cuts the power during installations.

use std::time::Instant;

use anyhow::{Result, ensure};
use image_builder::hardware::DiskBus;
use image_builder::installer::InstallerFormat;

use super::media::read_node;
use super::server::{STEP_TIMEOUT, Server, pack_installer};
use crate::machine::Machine as _;
use crate::machine::dhcp::DhcpServer;
use crate::scenario::{TestEnvironment, check_contains};

const CUTS: u32 = 20;
/// The console's lines at which the steps of an installation begin, and the line at its end.
const STEPS: [&str; 4] =
    ["installing on ", "[done] write the partitions", "[done] verify the root", "[done] install kubeboot on"];

/// Each installation starts from what the previous cut has left. If a cut came too late to stop it, the next one has
/// another tag, and so is a reinstallation: in turn with and without `/var`.
pub(super) fn check_power_cuts(env: &mut TestEnvironment) -> Result<()> {
    let _dhcp = DhcpServer::start(&env.network, 0, &env.folder)?;
    let (iso, server) = (pack_installer(env, InstallerFormat::Iso, "stick.iso")?, Server::new(env, 0, DiskBus::Nvme)?);
    let installer = |round: u32| {
        let again =
            format!("kubeboot.install.reinstall=round-{round} kubeboot.install.keep-var={}", round.is_multiple_of(2));
        server
            .with_stick(&iso)
            .with_parameters("kubeboot.install.disk=auto kubeboot.role=init kubeboot.name=cut")
            .with_parameters(&again)
    };
    let mut running = installer(0).start(env)?;
    let times = STEPS.iter().map(|step| running.expect(step).map(|()| Instant::now())).collect::<Result<Vec<_>>>()?;
    running.await_installation()?;
    let mut found = Vec::new();
    for round in 1..=CUTS {
        // A firmware that has been told to start the disk would not start the installer.
        server.clear_firmware()?;
        let mut running = installer(round).start(env)?;
        let step = round as usize % (STEPS.len() - 1);
        running.expect(STEPS[step])?;
        let delay = (times[step + 1] - times[step]).mul_f64((env.random.next_u64() % 1000) as f64 / 1000.0);
        // The cut comes at the step's end at the latest, so no result of the wait is an error.
        let _ = running.machine.console().wait_for_text(STEPS[step + 1], delay);
        running.machine.cut_power()?;
        let text = running.machine.console().text();
        found.extend(
            text.lines()
                .find(|line| line.contains("/dev/nvme0n1 "))
                .and_then(|line| line.split_once("  ("))
                .map(|it| it.1.to_owned()),
        );
    }
    ensure!(found.len() == CUTS as usize, "the installer has listed the disk {} times", found.len());
    let count = |start: &str| found.iter().filter(|contents| contents.starts_with(start)).count();
    println!(
        "       the installer found the disk {} times empty, {} unfinished, {} installed",
        count("empty"),
        count("kubeboot,"),
        count("kubeboot)")
    );
    server.clear_firmware()?;
    installer(CUTS + 2).install(env)?;
    let running = server.start(env)?;
    running.machine.console().wait_for_text(" files for Kubernetes ", STEP_TIMEOUT)?;
    drop(running);
    check_contains(&read_node(&server)?, &["\"cut\""])
}
