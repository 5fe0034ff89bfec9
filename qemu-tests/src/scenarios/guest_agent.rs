//! Talks to a machine's `qemu-guest-agent` as Proxmox and libvirt do.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixStream};

use anyhow::{Context, Result, ensure};
use image_builder::hardware::GUEST_AGENT_SOCKET;
use serde_json::{Value, json};

use crate::machine::Machine;
use crate::machine::network::TestNetwork;
use crate::scenario::{OUTPUT_TIMEOUT, STOP_TIMEOUT, check_contains};

/// Checks that the host learns the first machine's address, can take a snapshot, can run and read nothing, and can
/// shut the machine down.
pub(super) fn check_and_shut_down(network: &TestNetwork, machine: &mut dyn Machine) -> Result<()> {
    let name = SocketAddr::from_abstract_name(GUEST_AGENT_SOCKET)?;
    let socket = network.run_inside(|| UnixStream::connect_addr(&name))?.context("can't reach the guest agent")?;
    socket.set_read_timeout(Some(OUTPUT_TIMEOUT))?;
    let send = |command: &str, arguments: Value| {
        (&socket).write_all(json!({"execute": command, "arguments": arguments}).to_string().as_bytes())
    };
    let mut answers = BufReader::new(&socket).lines();
    let mut ask = |command: &str, arguments: Value| -> Result<String> {
        send(command, arguments)?;
        answers.next().context("QEMU has ended")?.with_context(|| format!("the guest agent did not answer {command}"))
    };
    let address = format!("\"{}\"", TestNetwork::machine_address(0));
    check_contains(&ask("guest-network-get-interfaces", json!({}))?, &[&address])?;
    for (command, arguments) in [
        ("guest-exec", json!({"path": "/usr/bin/true"})),
        ("guest-file-open", json!({"path": "/etc/machine-id"})),
        ("guest-ssh-get-authorized-keys", json!({"username": "root"})),
    ] {
        check_contains(&ask(command, arguments)?, &["has been disabled"])?;
    }
    for command in ["guest-fsfreeze-freeze", "guest-fsfreeze-thaw"] {
        let answer: Value = serde_json::from_str(&ask(command, json!({}))?)?;
        ensure!(answer["return"].as_u64() > Some(0), "{command} reached no file system: {answer}");
    }
    // The agent enables commands again after a thaw.
    check_contains(&ask("guest-exec", json!({"path": "/usr/bin/true"}))?, &["has been disabled"])?;
    send("guest-shutdown", json!({}))?;
    machine.wait_until_stopped(STOP_TIMEOUT)
}
