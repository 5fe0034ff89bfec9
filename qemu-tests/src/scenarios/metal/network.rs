//! Installs from the network, with dnsmasq and iPXE, and runs nodes on a bond with a VLAN.

use std::fs;

use anyhow::{Context, Result, ensure};
use image_builder::hardware::DiskBus;
use image_builder::installer::InstallerFormat;

use super::media::read_node;
use super::server::{RunningServer, Server, pack_installer};
use crate::kubectl::Kubectl;
use crate::machine::dhcp::DhcpServer;
use crate::machine::network::TestNetwork;
use crate::scenario::{READY_TIMEOUT, TestEnvironment, check_contains};
use crate::scenarios::join::{ClusterTokens, await_node_ready};
use crate::scenarios::upgrade::web_server::WebServer;

/// Serves the files of `--format netboot`.
fn serve_installer(env: &TestEnvironment) -> Result<WebServer> {
    let listener = env.network.listen()?;
    let address = listener.local_addr()?.to_string();
    let server = WebServer::start_on(env, listener, &address)?;
    pack_installer(env, InstallerFormat::Netboot, "www").map(|_| server)
}

fn describe_server(env: &TestEnvironment, index: u8) -> Result<Server> {
    Ok(Server { boots_from_network: true, memory_mib: 3072, ..Server::new(env, index, DiskBus::Nvme)? })
}

pub(super) fn check_http_boot(env: &mut TestEnvironment) -> Result<()> {
    let web = serve_installer(env)?;
    // The firmware tries PXE first, for which this server has no file.
    let options = [
        "--dhcp-vendorclass=set:http,HTTPClient".to_owned(),
        "--dhcp-option-force=tag:http,60,HTTPClient".to_owned(),
        format!("--dhcp-boot=tag:http,{}/installer.efi", web.url),
    ];
    let dhcp = DhcpServer::start_with(&env.network, 0, &env.folder, &options)?;
    let mut server = describe_server(env, 0)?;
    for name in ["IPv4PXESupport", "IPv6PXESupport"] {
        server.devices.extend(["-fw_cfg".to_owned(), format!("name=opt/org.tianocore/{name},string=n")]);
    }
    server.with_parameters("kubeboot.install.disk=auto").install(env)?;
    drop(dhcp);

    let mut running = server.start(env)?;
    let token = ClusterTokens::new(env).worker().to_owned();
    running.answer("kubeboot> ", &format!("join 192.0.2.1 {token}"))?;
    running.answer("(none waits for DHCP): ", "10.77.0.33/24")?;
    running.answer("Gateway: ", "10.77.0.254")?;
    running.answer("Name server (or none): ", "")?;
    running.answer("VLAN number (or none): ", "")?;
    running.expect("the first thing that fails is the gateway: 10.77.0.254 does not answer")?;
    running.machine.lock_process().set_link("card0", false)?;
    running.expect("the first thing that fails is the link: ")?;
    drop(running);
    check_contains(&read_node(&server)?, &["\"10.77.0.33\""])
}

/// Returns a server's settings for iPXE. The nodes reach each other only by the VLAN. The host has no VLANs, so the test
/// reaches the API at an untagged address.
fn describe_node(env: &TestEnvironment, server: &Server, tokens: &ClusterTokens) -> String {
    let (index, untagged) = (server.index, TestNetwork::machine_address(0));
    let role = match index {
        0 => format!(
            "kubeboot.role=init kubeboot.token={} kubeboot.admin=\"{}\" kubeboot.api.extra-sans={untagged} ip={untagged}:::24::bond0:none",
            tokens.seed(),
            env.lab.admin.ssh_public_key()
        ),
        _ => format!("kubeboot.role=worker kubeboot.token={}", tokens.worker()),
    };
    format!(
        "kubeboot.install.disk=auto kubeboot.report=ttyS1 kubeboot.addons=coredns {role} ifname=a:{} ifname=b:{} \
         bond=bond0:a,b:mode=active-backup,miimon=100,primary=a vlan=vlan78:bond0 \
         ip=10.78.0.{}::10.78.0.1:24:node-{index}:vlan78:none",
        server.card_address(0),
        server.card_address(1),
        10 + index
    )
}

pub(super) fn check_bonded_cluster(env: &mut TestEnvironment) -> Result<()> {
    let (web, tokens) = (serve_installer(env)?, ClusterTokens::new(env));
    let servers =
        (0..3).map(|index| Ok(Server { cards: 2, ..describe_server(env, index)? })).collect::<Result<Vec<_>>>()?;
    let settings: String = servers
        .iter()
        .map(|it| {
            format!("\niseq ${{mac}} {} && set settings {} ||", it.card_address(0), describe_node(env, it, &tokens))
        })
        .collect();
    let script = web.folder.join("autoexec.ipxe");
    let text = fs::read_to_string(&script)?.replace("\nset settings", &settings);
    fs::write(&script, text.replace("chain ", &format!("chain {}/", web.url)))?;
    let options = ["--enable-tftp", &format!("--tftp-root={}", web.folder.display()), "--dhcp-boot=ipxe.efi"];
    let _dhcp = DhcpServer::start_with(&env.network, 9, &env.folder, &options.map(str::to_owned))?;

    let installers: Vec<RunningServer> = servers.iter().map(|server| server.start(env)).collect::<Result<_>>()?;
    installers.into_iter().try_for_each(|mut installer| installer.await_installation())?;
    let start = |server: &Server| Server { has_slow_clock: true, ..server.clone() }.start(env);
    let nodes: Vec<RunningServer> = servers.iter().map(start).collect::<Result<_>>()?;
    let kubectl = env.await_admin_kubectl(&nodes[0].machine)?;
    for (index, node) in nodes.iter().enumerate() {
        await_node_ready(&kubectl, &format!("node-{index}"), &node.machine)?;
    }
    let addresses = kubectl.run(&["get", "nodes", "-o", "jsonpath={..addresses[?(@.type=='InternalIP')].address}"])?;
    ensure!(addresses == "10.78.0.10 10.78.0.11 10.78.0.12", "the nodes have the addresses {addresses}");
    check_link_loss(&kubectl, &nodes[1])
}

/// Cuts the bond's active link. A node is no longer Ready if it fails to renew its lease five times.
fn check_link_loss(kubectl: &Kubectl, node: &RunningServer) -> Result<()> {
    let ready = [
        "get",
        "node",
        "node-1",
        "-o",
        "jsonpath={.status.conditions[?(@.type=='Ready')]['status','lastTransitionTime']}",
    ];
    let lease = ["get", "lease", "node-1", "--namespace=kube-node-lease", "-o", "jsonpath={.spec.renewTime}"];
    // The kubelet creates its lease some time after its node.
    kubectl.wait_for_output("the node's lease", READY_TIMEOUT, &lease, |_| true)?;
    let before = kubectl.run(&ready)?;
    node.machine.lock_process().set_link("card0", false)?;
    let mut renewed = kubectl.run(&lease)?;
    for _ in 0..3 {
        let is_newer = |time: &str| time != renewed;
        renewed = kubectl
            .wait_for_output("a renewal of the lease", READY_TIMEOUT, &lease, is_newer)
            .context("after the cut")?;
    }
    let after = kubectl.run(&ready)?;
    ensure!(after == before, "the node's condition Ready was {before}, and is {after}");
    Ok(())
}
