//! Reads interfaces, addresses and routes.

use std::net::IpAddr;

use common::sys::error::{Context, HostError};
use common::sys::files::list_file_names;
use model::facts::{Interface, InterfaceAddress, Network, NetworkdLink, procfs};
use nix::ifaddrs::getifaddrs;

use crate::machine::facts::{SystemRoot, read_text, read_text_or_empty};

/// IPv4 addresses with their interfaces. No file of the kernel lists them, so they come from getifaddrs(3).
pub type Ipv4Addresses = Vec<(String, InterfaceAddress)>;

/// Asks the kernel for the IPv4 addresses.
pub(super) fn list_ipv4_addresses() -> Result<Ipv4Addresses, HostError> {
    let entries = getifaddrs().context("can't list addresses: getifaddrs")?;
    Ok(entries
        .filter_map(|entry| {
            let ip = entry.address?.as_sockaddr_in()?.ip();
            let mask = entry.netmask?.as_sockaddr_in()?.ip();
            let prefix = u8::try_from(u32::from(mask).leading_ones()).ok()?;
            Some((entry.interface_name, InterfaceAddress { ip: IpAddr::V4(ip), prefix }))
        })
        .collect())
}

/// Combines addresses, interfaces and routes.
pub(super) fn gather_network(
    root: &SystemRoot,
    list_ipv4: impl FnOnce() -> Result<Ipv4Addresses, HostError>,
) -> Result<Network, HostError> {
    // The links come first: only an address that is read after its link was configured is from that configuration.
    let list_names = || list_file_names(&root.path("/sys/class/net"));
    let links = list_names().iter().filter_map(|name| read_networkd_link(root, name)).collect();
    // A kernel without IPv6 has neither of these files.
    let ipv6 = procfs::parse_ipv6_addresses(&read_text_or_empty(root, "/proc/net/if_inet6"));
    let routes_ipv6 = procfs::parse_ipv6_routes(&read_text_or_empty(root, "/proc/net/ipv6_route"));
    let addresses: Vec<(String, InterfaceAddress)> = list_ipv4()?.into_iter().chain(ipv6).collect();
    let interface = |name: String| {
        let read_field = |field: &str| read_interface_field(root, &name, field);
        let (mtu, mac) = (read_field("mtu").parse().unwrap_or_default(), read_field("address"));
        let own = |(owner, address): &(String, InterfaceAddress)| (*owner == name).then_some(*address);
        let addresses = addresses.iter().filter_map(own).collect();
        Interface { mtu, mac, addresses, name }
    };
    let mut routes = procfs::parse_ipv4_routes(&read_text(root, "/proc/net/route")?);
    routes.extend(routes_ipv6);
    // Interfaces without address and route don't matter here, and a busy node has one for each pod.
    let matters = |name: &String| {
        addresses.iter().any(|(owner, _)| owner == name) || routes.iter().any(|route| route.interface == *name)
    };
    let interfaces = list_names().into_iter().filter(matters).map(interface).collect();
    Ok(Network { interfaces, routes, links })
}

fn read_interface_field(root: &SystemRoot, interface: &str, field: &str) -> String {
    read_text_or_empty(root, &format!("/sys/class/net/{interface}/{field}")).trim().to_owned()
}

/// Reads the host name in an interface's DHCP lease, as systemd-networkd saves it.
pub(super) fn read_dhcp_host_name(root: &SystemRoot, interface: &str) -> Option<String> {
    let path = format!("/run/systemd/netif/leases/{}", read_interface_field(root, interface, "ifindex"));
    read_text_or_empty(root, &path).lines().find_map(|line| line.strip_prefix("HOSTNAME=")).map(str::to_owned)
}

/// Hardware type of Ethernet (linux/if_arp.h).
const ARPHRD_ETHER: &str = "1";

/// Reads the state that systemd-networkd saves about a link for sd-network (systemd's
/// src/network/networkd-state-file.c). Returns `None` if there is none.
fn read_networkd_link(root: &SystemRoot, name: &str) -> Option<NetworkdLink> {
    let read_field = |field: &str| read_interface_field(root, name, field);
    let state = read_text(root, &format!("/run/systemd/netif/links/{}", read_field("ifindex"))).ok()?;
    let value =
        |key: &str| state.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('=')).unwrap_or_default();
    Some(NetworkdLink {
        name: name.to_owned(),
        mac: read_field("address"),
        is_ethernet: read_field("type") == ARPHRD_ETHER,
        // The file is empty while the link is down.
        has_carrier: read_field("carrier") == "1",
        state: value("ADMIN_STATE").to_owned(),
        network_file: value("NETWORK_FILE").rsplit('/').next().unwrap_or_default().to_owned(),
    })
}
