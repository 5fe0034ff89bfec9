//! Checks of addresses, networks, ports and name servers.

use std::net::IpAddr;

use configuration::settings::addons::Selection;
use configuration::settings::{Cidr, NetworkBackend, NetworkdFile, Role, compute_tunnel_overhead, name_ip_family};

use crate::facts::network_config::{
    is_for_virtual_interface, list_default_gateways, list_static_addresses, read_match_section,
};
use crate::facts::ports::RESERVED_PORTS;
use crate::facts::{Fact, ListeningSocket, NodeAddress, NodeAddressError};
use crate::preflight::{CheckContext, CheckOutcome, Finding, Severity, check_if_known, error, warning};

/// Checks that there is a network card for each entry of the network-config.
pub(super) fn check_network_config(context: &CheckContext) -> CheckOutcome {
    let cards = context.facts.links_without_config(context.settings);
    let card_names: Vec<String> = cards.iter().map(|card| format!("{} ({})", card.name, card.mac)).collect();
    let available = match card_names.as_slice() {
        [] => "no unconfigured card".to_owned(),
        names => names.join(", "),
    };
    let finding = |file: &NetworkdFile| {
        let conditions: Vec<(&str, &str)> = read_match_section(file).collect();
        let descriptions = conditions.iter().map(|(key, value)| match *key {
            "MACAddress" | "PermanentMACAddress" => format!("the hardware address {value}"),
            "Driver" => format!("the driver {value}"),
            _ => format!("the name {value}"),
        });
        let problem = format!(
            "network-config is for a network card with {}, and this machine has {available}",
            descriptions.collect::<Vec<_>>().join(" and ")
        );
        let fix = match (&conditions[..], &cards[..]) {
            ([("Name", name)], [card]) => format!(
                "write {} instead of {name} in network-config, or name the card by its hardware address, {}",
                card.name, card.mac
            ),
            ([("MACAddress" | "PermanentMACAddress", mac)], [card]) => {
                format!("write {} instead of {mac} in network-config", card.mac)
            }
            (_, []) => "remove the entry from network-config, or give the machine that card".to_owned(),
            _ => "name one of these cards in network-config, by its name or hardware address".to_owned(),
        };
        error(problem, fix)
    };
    let unapplied = context.facts.unapplied_network_files(context.settings);
    let (interfaces, cards): (Vec<_>, Vec<_>) = unapplied.into_iter().partition(|file| is_for_virtual_interface(file));
    // Without its card, a VLAN is missing too.
    match cards.is_empty() {
        true => interfaces.into_iter().map(report_missing_interface).collect::<Vec<_>>().into(),
        false => cards.into_iter().map(finding).collect::<Vec<_>>().into(),
    }
}

fn report_missing_interface(file: &NetworkdFile) -> Finding {
    let name = read_match_section(file).map(|(_, name)| name).next().unwrap_or_default();
    error(
        format!("the kernel has not created the interface {name} of network-config"),
        "correct its parameters: its MTU can't exceed that of the interface below it",
    )
}

pub(super) fn check_node_address(context: &CheckContext) -> CheckOutcome {
    let facts = context.facts;
    let network = match &facts.network {
        Fact::Known(network) => network,
        Fact::Unknown(reason) => return CheckOutcome::Unchecked(reason.clone()),
    };
    let ipv4 = context.settings.cluster.pod_cidr.address.is_ipv4();
    let routes = network.default_routes(ipv4);
    let family = name_ip_family(ipv4);
    match facts.node_address(context.settings) {
        Err(problem) => {
            let mut finding = match problem {
                NodeAddressError::NoDefaultRoute if !network.default_routes(!ipv4).is_empty() => {
                    report_wrong_ip_family(ipv4)
                }
                _ => error(problem.to_string(), suggest_address_fix(&problem, family)),
            };
            let files = &context.settings.os.network;
            let may_be_misconfigured =
                matches!(problem, NodeAddressError::NoDefaultRoute | NodeAddressError::NoAddress(_));
            if may_be_misconfigured && !files.is_empty() {
                finding.fix = format!(
                    "check network-config first: it gives {}; or {}",
                    describe_network_config(files),
                    finding.fix
                );
            }
            finding.into()
        }
        Ok(address) if routes.is_empty() => report_missing_route(address.ip).into(),
        Ok(NodeAddress { second_ip: Some(ip), .. }) if network.default_routes(ip.is_ipv4()).is_empty() => {
            report_missing_route(ip).into()
        }
        Ok(_) => match routes[..] {
            [first, second, ..]
                if first.metric == second.metric
                    && first.interface != second.interface
                    && context.settings.node.ip.is_none()
                    && context.settings.node.ip_subnet.is_none()
                    && facts.pinned.is_none() =>
            {
                warning(
                    format!(
                        "two default routes are equal, through {} and {}; the address of {} is used",
                        first.interface, second.interface, first.interface
                    ),
                    "choose the node's address: node.ip=ADDRESS",
                )
                .into()
            }
            _ => CheckOutcome::Pass,
        },
    }
}

fn report_missing_route(address: IpAddr) -> Finding {
    let family = name_ip_family(address.is_ipv4());
    warning(
        format!("no {family} default route: programs on this node can't reach Services from {address}"),
        "add a default route, even one that leads nowhere",
    )
}

/// Describes the fixed addresses and gateways of a network-config.
fn describe_network_config(files: &[NetworkdFile]) -> String {
    let list = |what: &str, items: Vec<&str>| match items.as_slice() {
        [] => format!("no {what}"),
        items => format!("the {what} {}", items.join(", ")),
    };
    format!(
        "{} and {}",
        list("fixed address", list_static_addresses(files)),
        list("gateway", list_default_gateways(files))
    )
}

/// Reports that the machine is connected, but not with the IP family of the cluster's address blocks.
fn report_wrong_ip_family(ipv4: bool) -> Finding {
    let (family, available, pods, services) = if ipv4 {
        ("IPv4", "IPv6", "fd00:10:244::/56", "fd00:10:96::/112")
    } else {
        ("IPv6", "IPv4", "10.244.0.0/16", "10.96.0.0/16")
    };
    error(
        format!(
            "no {family} default route, and cluster.pod-cidr is {family}; this machine's default route is {available}"
        ),
        format!(
            "give the cluster {available} blocks that are free in your network, such as cluster.pod-cidr={pods} and \
             cluster.service-cidr={services}, or connect an {family} network"
        ),
    )
}

fn suggest_address_fix(problem: &NodeAddressError, family: &str) -> String {
    match problem {
        NodeAddressError::NetworkUnknown(_) => "check the network card, and restart the machine".to_owned(),
        NodeAddressError::NoDefaultRoute | NodeAddressError::NoAddress(_) => format!(
            "connect a network with DHCP, give an {family} address by ip= on the kernel command line, or choose one with node.ip="
        ),
        NodeAddressError::NotAssigned(_) => "correct node.ip, or give the machine that address".to_owned(),
        NodeAddressError::NoAddressInSubnet(_) => "correct node.ip, or connect the machine to that subnet".to_owned(),
        NodeAddressError::Unusable(_) => {
            format!("set node.ip to an {family} address of this machine that other machines reach")
        }
        NodeAddressError::NoSecondAddress { interface, family } => {
            format!("give {interface} an {family} address, from the network's router or in network-config")
        }
    }
}

/// Only a new machine is warned, because no check can see whether a firewall has been put in front of it.
pub(super) fn check_public_address(context: &CheckContext) -> CheckOutcome {
    if context.settings.network.backend != NetworkBackend::Vxlan || context.facts.belongs_to_cluster {
        return CheckOutcome::Pass;
    }
    let network = match &context.facts.network {
        Fact::Known(network) => network,
        Fact::Unknown(reason) => return CheckOutcome::Unchecked(reason.clone()),
    };
    // The tunnel listens on every address of the cluster's families, and not only on that of the node.
    let pods = context.settings.cluster.pod_cidrs();
    let is_exposed = |ip: &IpAddr| is_public(*ip) && pods.iter().any(|pods| pods.address.is_ipv4() == ip.is_ipv4());
    let addresses = network.interfaces.iter().flat_map(|interface| &interface.addresses);
    let Some(address) = addresses.map(|address| address.ip).find(is_exposed) else { return CheckOutcome::Pass };
    warning(
        format!("{address} is a public address, and the pods' VXLAN takes packets from anybody on UDP 8472"),
        "let only the nodes reach that port, in your provider's firewall. Without one, found the cluster anew with \
         network.backend=wireguard, because that setting can't change later",
    )
    .into()
}

/// Whether the internet can route to an address, by IANA's registries of special-purpose addresses.
fn is_public(address: IpAddr) -> bool {
    let is_in = |blocks: &str| blocks.split(' ').flat_map(str::parse::<Cidr>).any(|block| block.contains(address));
    let special = "0.0.0.0/8 10.0.0.0/8 100.64.0.0/10 127.0.0.0/8 169.254.0.0/16 172.16.0.0/12 192.0.0.0/24 \
        192.0.2.0/24 192.168.0.0/16 198.18.0.0/15 198.51.100.0/24 203.0.113.0/24 224.0.0.0/3 2001:db8::/32 3fff::/20";
    (address.is_ipv4() || is_in("2000::/3")) && !is_in(special)
}

pub(super) fn check_network_overlap(context: &CheckContext) -> CheckOutcome {
    let cluster = &context.settings.cluster;
    let (pods, services) = (cluster.pod_cidrs(), cluster.service_cidrs());
    let mut findings: Vec<Finding> = Vec::new();
    for (pods, services) in pods.iter().zip(&services).filter(|(pods, services)| pods.overlaps(services)) {
        let problem = format!("pods ({pods}) and Services ({services}) share addresses");
        findings.push(error(problem, "choose another cluster.pod-cidr or cluster.service-cidr"));
    }
    let mut cluster_networks: Vec<_> = pods.iter().map(|cidr| ("pods", "cluster.pod-cidr", *cidr)).collect();
    cluster_networks.extend(services.iter().map(|cidr| ("Services", "cluster.service-cidr", *cidr)));
    let fix = |setting: &str| format!("choose another {setting}");
    // flannel's host-gw backend routes traffic for pods of other nodes through the uplink. Another plugin has its own devices.
    let is_pod_route = |host: &Cidr| {
        context.facts.belongs_to_cluster
            && matches!(context.settings.network.backend, NetworkBackend::HostGw | NetworkBackend::None)
            && pods.iter().any(|pods| pods.contains(host.address) && pods.prefix < host.prefix)
    };
    if let Some(network) = context.facts.network.known() {
        for (host, interface) in network.host_networks().into_iter().filter(|(host, _)| !is_pod_route(host)) {
            for (what, setting, cidr) in cluster_networks.iter().filter(|(_, _, cidr)| cidr.overlaps(&host)) {
                let problem = format!("{what} ({cidr}) share addresses with the network {host} of {interface}");
                findings.push(error(problem, fix(setting)));
            }
        }
    }
    for server in context.facts.name_servers.known().into_iter().flatten() {
        for (what, setting, cidr) in cluster_networks.iter().filter(|(_, _, cidr)| cidr.contains(*server)) {
            let problem = format!("the name server {server} has an address of {what} ({cidr})");
            findings.push(error(problem, fix(setting)));
        }
    }
    if context.role != Role::Init && !context.facts.belongs_to_cluster {
        // Only the cluster's own blocks matter, and this machine learns them when it joins.
        for finding in &mut findings {
            finding.severity = Severity::Warning;
            finding.fix =
                "none is needed if the cluster has other blocks; otherwise move this machine to another network"
                    .to_owned();
        }
    }
    findings.extend(find_taken_address(context));
    match &context.facts.network {
        Fact::Unknown(reason) if findings.is_empty() => CheckOutcome::Unchecked(reason.clone()),
        _ => findings.into(),
    }
}

/// Compares `api.address` and the pool with what DHCP may have given. A joining machine can't change the cluster's.
pub(super) fn find_taken_address(context: &CheckContext) -> Option<Finding> {
    let own = context.facts.node_address(context.settings).ok();
    let own = own.into_iter().flat_map(|it| [Some(it.ip), it.second_ip]).flatten().map(|ip| ("this node", ip));
    let routes = context.facts.network.known().into_iter().flat_map(|network| &network.routes);
    let gateways = routes.filter(|route| route.destination.prefix == 0).filter_map(|route| route.gateway);
    let servers = context.facts.name_servers.known().into_iter().flatten().map(|ip| ("a name server", *ip));
    let taken: Vec<(&str, IpAddr)> = own.chain(gateways.map(|ip| ("the gateway", ip))).chain(servers).collect();
    let conflict = Selection::from_settings(context.settings).find_conflict(&[], &taken)?;
    let (problem, fix) = (conflict.to_string(), format!("give {} addresses that nothing else uses", conflict.key));
    Some(if context.role == Role::Init { error(problem, fix) } else { warning(problem, fix) })
}

pub(super) fn check_ports(context: &CheckContext) -> CheckOutcome {
    check_if_known(&context.facts.listening_sockets, |sockets| {
        let is_own_service =
            |socket: &ListeningSocket| socket.owner.as_ref().is_some_and(|owner| owner.is_from_active_release());
        let mut findings: Vec<Finding> = Vec::new();
        for port in RESERVED_PORTS.iter().filter(|port| port.is_needed_by(context.role)) {
            // A program often listens on a port twice, for IPv4 and IPv6. One finding is enough.
            let mut reported: Vec<Option<u32>> = Vec::new();
            for socket in sockets.iter().filter(|socket| socket.port == port.number && !is_own_service(socket)) {
                let pid = socket.owner.as_ref().map(|owner| owner.pid);
                if !reported.contains(&pid) {
                    reported.push(pid);
                    findings.push(report_port_in_use(socket, port.service));
                }
            }
        }
        findings.into()
    })
}

fn report_port_in_use(socket: &ListeningSocket, service: &str) -> Finding {
    let address = match socket.address {
        ip if ip.is_unspecified() => String::new(),
        ip => format!(" on {ip}"),
    };
    let problem =
        |program: &str| format!("port {}, which {service} needs, is in use{address} by {program}", socket.port);
    match &socket.owner {
        Some(owner) if owner.program.is_empty() => {
            error(problem(&format!("{} (PID {})", owner.name, owner.pid)), format!("stop {}", owner.name))
        }
        Some(owner) => error(
            problem(&format!("{} (PID {}, {})", owner.name, owner.pid, owner.program)),
            format!("stop {}, or have it listen on another port", owner.name),
        ),
        None => error(
            problem("a process that can't be seen"),
            "stop the pod that uses this port of the host, or restart the machine",
        ),
    }
}

pub(super) fn check_name_servers(context: &CheckContext) -> CheckOutcome {
    check_if_known(&context.facts.name_servers, |servers| {
        let fix = "give the machine a name server by DHCP or by the last fields of ip=; without one, pods resolve only \
                   the cluster's own names";
        match servers.as_slice() {
            [] => warning("no name server is known", fix).into(),
            servers if servers.iter().all(IpAddr::is_loopback) => warning(
                format!("the only name server is {}, this machine itself, which pods can't reach", servers[0]),
                fix,
            )
            .into(),
            _ => CheckOutcome::Pass,
        }
    })
}

/// The smallest MTU with which IPv6 (RFC 8200 §5) and QUIC work.
const MIN_MTU: u32 = 1280;

pub(super) fn check_mtu(context: &CheckContext) -> CheckOutcome {
    let settings = &context.settings.network;
    let address = match context.facts.node_address(context.settings) {
        Ok(address) if address.mtu > 0 => address,
        Ok(address) => return CheckOutcome::Unchecked(format!("found no MTU of {}", address.interface)),
        Err(problem) => return CheckOutcome::Unchecked(format!("this machine has no uplink: {problem}")),
    };
    let (interface, interface_mtu) = (&address.interface, address.mtu);
    let uplink_mtu = settings.mtu.unwrap_or(interface_mtu);
    if uplink_mtu > interface_mtu {
        return error(
            format!(
                "network.mtu is {uplink_mtu} bytes, but {interface} takes packets of {interface_mtu} bytes at most"
            ),
            format!("set network.mtu to {interface_mtu} or less, or leave it out"),
        )
        .into();
    }
    let headers = compute_tunnel_overhead(settings.backend, address.ip.is_ipv4() && address.second_ip.is_none());
    let pod_mtu = uplink_mtu.saturating_sub(headers);
    if pod_mtu >= MIN_MTU {
        return CheckOutcome::Pass;
    }
    let problem = format!(
        "pods can send packets of {pod_mtu} bytes ({interface} takes {uplink_mtu}, the pod network adds {headers}); \
         IPv6 and QUIC need at least {MIN_MTU}"
    );
    let fix = format!("raise the MTU of {interface} to {} or more, or use network.backend host-gw", MIN_MTU + headers);
    if context.settings.cluster.pod_cidrs().iter().any(|pods| pods.address.is_ipv6()) {
        error(problem, fix).into()
    } else {
        warning(problem, fix).into()
    }
}
