//! A bond with LACP, whose partner is Open vSwitch. That switches in user space, so the host's kernel needs no bonding.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;

use anyhow::Result;
use image_builder::command::capture_output;
use image_builder::hardware::DiskBus;
use image_builder::host;

use super::server::Server;
use crate::apt::unpack_host_packages;
use crate::command::BackgroundProcess;
use crate::kubectl::command_in_namespace;
use crate::machine::network::{BRIDGE_NAME, GATEWAY_ADDRESS, TestNetwork};
use crate::scenario::{TestEnvironment, check_contains};
use crate::scenarios::admin::{AdminClient, create_ssh_key, read_public_key};
use crate::scenarios::join::ClusterTokens;
use crate::volumes::{VolumeFormat, create_user_data_volume};
use crate::wait::{PollOutcome, await_condition};

/// The taps of the first server's two cards.
const TAPS: [&str; 2] = ["tap0", "tap16"];

/// A switch in the test's namespace. It ends on drop.
struct Switch {
    folder: PathBuf,
    namespace: String,
    processes: Vec<BackgroundProcess>,
}

impl Switch {
    /// Starts a switch that has the test's network as VLAN 10.
    fn start(env: &TestEnvironment) -> Result<Self> {
        host::ensure_packages(&["openvswitch-common"])?;
        let folder = env.folder.join("switch");
        fs::create_dir(&folder)?;
        unpack_host_packages(&folder, &["openvswitch-switch"])?;
        let mut switch = Switch { folder, namespace: env.network.namespace().to_owned(), processes: Vec::new() };
        switch.run("ovsdb-tool create conf.db usr/share/openvswitch/vswitch.ovsschema")?;
        for line in [
            "ovsdb-server conf.db --remote=punix:db.sock",
            "usr/lib/openvswitch-switch/ovs-vswitchd --pidfile --disable-system",
        ] {
            let log = File::options().create(true).append(true).open(env.folder.join("switch.log"))?;
            switch.processes.push(BackgroundProcess(switch.build_command(line).stderr(log).spawn()?));
        }
        switch.configure("add-br switch -- set bridge switch datapath_type=netdev")?;
        switch.configure("add-port switch uplink tag=10 -- set interface uplink type=internal")?;
        env.network.run_ip(&["link", "set", "uplink", "master", BRIDGE_NAME, "up"]).map(|()| switch)
    }

    fn build_command(&self, line: &str) -> Command {
        let (program, arguments) = line.split_once(' ').unwrap_or((line, ""));
        let mut command = command_in_namespace(Some(&self.namespace), program);
        command.args(arguments.split(' ')).current_dir(&self.folder);
        command.envs(["OVS_RUNDIR", "OVS_DBDIR", "OVS_SYSCONFDIR"].map(|name| (name, &self.folder)));
        command
    }

    fn run(&self, line: &str) -> Result<String> {
        capture_output(&mut self.build_command(line), "run Open vSwitch")
    }

    fn configure(&self, commands: &str) -> Result<()> {
        self.run(&format!("usr/bin/ovs-vsctl --retry --timeout=60 {commands}")).map(drop)
    }

    /// Waits until the switch forwards on exactly these links of the bond.
    fn await_links(&self, are_enabled: [bool; 2]) -> Result<()> {
        let state = |link: usize| if are_enabled[link] { "enabled" } else { "disabled" };
        let lines = [0, 1].map(|link| format!("{}: {}", TAPS[link], state(link)));
        await_condition(&lines.join(" and "), || {
            let expected = ["lacp_status: negotiated", &lines[0], &lines[1]];
            PollOutcome::from_result(self.run("ovs-appctl bond/show").and_then(|it| check_contains(&it, &expected)))
        })
    }
}

/// Returns the example of `docs/network.md`, with the server's addresses.
fn describe_network(server: &Server) -> Result<String> {
    let page = fs::read_to_string(image_builder::find_repository_root().join("docs/network.md"))?;
    let example = page.split("```yaml\n").find(|block| block.starts_with("version: 2") && block.contains("802.3ad"));
    let example = example.and_then(|block| block.split("```").next()).unwrap_or_default();
    Ok(example
        .replace("3c:ec:ef:00:00:01", &server.card_address(0))
        .replace("3c:ec:ef:00:00:02", &server.card_address(1))
        .replace("10.0.0.10", &TestNetwork::machine_address(0))
        .replace("10.0.0.1", GATEWAY_ADDRESS))
}

/// The switch forwards nothing without LACP, and learns of a cut link only by it.
pub(super) fn check_lacp(env: &mut TestEnvironment) -> Result<()> {
    let (switch, ssh_key, tokens) = (Switch::start(env)?, create_ssh_key(env, "ann")?, ClusterTokens::new(env));
    let mut server = Server { cards: 2, ..Server::new(env, 0, DiskBus::Nvme)? };
    server.disk = env.create_disk_for("node")?;
    // LACP needs a speed, and the switch complete checksums.
    for property in ["speed=10000", "duplex=full", "csum=off"] {
        server.devices.extend(["-global".to_owned(), format!("virtio-net-device.{property}")]);
    }
    let (seed, admin) = (tokens.seed(), read_public_key(&ssh_key)?);
    let user_data = format!("#cloud-config\nkubeboot: {{role: init, token: '{seed}', admin: '{admin}'}}\n");
    let files = [("user-data", user_data.as_str()), ("network-config", &describe_network(&server)?)];
    server.volumes = vec![create_user_data_volume(&env.folder, VolumeFormat::Vfat, "cidata", &files)?];
    let running = server.start(env)?;
    TAPS.iter().try_for_each(|tap| env.network.run_ip(&["link", "set", tap, "nomaster"]))?;
    let bond = "lacp=active bond_mode=balance-tcp other_config:lacp-time=fast";
    switch.configure(&format!("add-bond switch bond {} trunks=10 {bond}", TAPS.join(" ")))?;
    running.await_configured()?;

    let client = AdminClient::on_network(env, &tokens)?;
    for links in [[true, true], [false, true], [true, true], [true, false]] {
        for (card, is_up) in links.into_iter().enumerate() {
            running.machine.lock_process().set_link(&format!("card{card}"), is_up)?;
        }
        switch.await_links(links)?;
        await_condition("the node's answer", || {
            PollOutcome::from_result(client.run_ok(&ssh_key, &["release", "list"]))
        })?;
    }
    Ok(())
}
