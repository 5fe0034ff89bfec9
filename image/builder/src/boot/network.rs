//! The network between the machines of `image/boot --workers`. It needs no change to the host's network.
//!
//! Each machine keeps QEMU's user network on its first card, for the way out and for forwarded ports. Its second card
//! has the node's address, and leads to a hub in the founder's QEMU, which the workers reach by unix sockets. The user
//! network can't be on that hub, because it would also answer frames that are addressed to other machines.

use std::net::Ipv4Addr;
use std::path::Path;

use crate::qemu::escape_commas;

/// A hub copies every frame to every machine, so it suits only a few of them.
pub(super) const MAX_WORKERS: i64 = 16;

/// Returns a node's address; the founder has the index 0. Clients learn these addresses and may try them from the
/// host, so they are from a block that no real network uses (RFC 5737).
pub(super) fn compute_node_address(index: u8) -> Ipv4Addr {
    Ipv4Addr::new(192, 0, 2, 10 + index)
}

fn format_hardware_address(index: u8) -> String {
    format!("52:54:00:6b:62:{index:02x}")
}

/// Renders the `network-config` for a machine's second card.
pub(super) fn render_network_config(index: u8) -> String {
    let (card, address) = (format_hardware_address(index), compute_node_address(index));
    format!("version: 2\nethernets:\n  cluster: {{match: {{macaddress: \"{card}\"}}, addresses: [{address}/24]}}\n")
}

/// Returns QEMU's arguments for a machine's second card. The sockets are in `folder`.
pub(super) fn list_card_arguments(folder: &Path, index: u8, workers: u8) -> Vec<String> {
    let folder = escape_commas(&folder.display().to_string());
    let socket = |worker: u8| format!("addr.type=unix,addr.path={folder}/link-{worker}");
    let mut backends = Vec::new();
    if index == 0 {
        backends.push("hubport,id=cluster,hubid=0".to_owned());
        for worker in 1..=workers {
            backends.push(format!("stream,id=link{worker},server=on,{}", socket(worker)));
            backends.push(format!("hubport,id=port{worker},hubid=0,netdev=link{worker}"));
        }
    } else {
        // The founder's QEMU may not listen yet.
        backends.push(format!("stream,id=cluster,server=off,reconnect-ms=500,{}", socket(index)));
    }
    let card = format!("virtio-net-pci,netdev=cluster,mac={},romfile=", format_hardware_address(index));
    let backends = backends.into_iter().flat_map(|backend| ["-netdev".to_owned(), backend]);
    backends.chain(["-device".to_owned(), card]).collect()
}
