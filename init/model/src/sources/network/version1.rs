//! Version 1: cloud-init's own format, a list of devices with subnets.

use std::net::IpAddr;

use crate::settings::Cidr;
use crate::sources::network::{
    Link, MAX_ENTRIES, NetworkConfigReader, Route, count_address_bits, parse_cidr, parse_prefix_length,
};
use crate::sources::tree::{DocumentNode, DocumentValue};

/// Keys of a subnet that do not affect how the machine is reached.
const IGNORED_SUBNET_KEYS: [&str; 4] = ["broadcast", "scope", "pointopoint", "control"];

pub fn read_devices(reader: &mut NetworkConfigReader<'_>, node: &DocumentNode) {
    let Some(DocumentNode { value: DocumentValue::List(items), .. }) = node.get("config") else {
        return reader.add_invalid_value("config", node, "a list of devices");
    };
    let items = &items[..items.len().min(MAX_ENTRIES)];
    for item in items {
        match item.get("type").and_then(DocumentNode::as_text) {
            Some("physical") => {
                if let Some(link) = parse_physical(reader, item) {
                    reader.links.push(link);
                }
            }
            Some("loopback" | "nameserver" | "route") => {}
            Some("bond" | "bridge" | "vlan") => {
                reader.add_invalid_value(
                    "type",
                    item.get("type").unwrap_or(item),
                    "physical: this release sets up Ethernet interfaces only",
                );
            }
            _ => reader.add_invalid_value("type", item.get("type").unwrap_or(item), "physical, nameserver or route"),
        }
    }
    // Name servers and routes outside the interfaces apply to those that were read.
    for item in items {
        match item.get("type").and_then(DocumentNode::as_text) {
            Some("nameserver") => add_name_servers(reader, item),
            Some("route") => add_global_route(reader, item),
            _ => {}
        }
    }
}

/// Adds name servers to the interface that they name, or to all interfaces.
fn add_name_servers(reader: &mut NetworkConfigReader<'_>, node: &DocumentNode) {
    let dns = node.get("address").map(|node| reader.parse_addresses("nameserver.address", node)).unwrap_or_default();
    let search = node.get("search").map(|node| reader.parse_domains("nameserver.search", node)).unwrap_or_default();
    let interface = node.get("interface").and_then(DocumentNode::as_text);
    let is_meant = |link: &Link| interface.is_none_or(|name| name == link.id);
    if !reader.links.iter().any(is_meant) {
        reader.fragment.add_not_applied("name servers for a card that network-config does not describe");
    }
    for link in reader.links.iter_mut().filter(|link| is_meant(link)) {
        link.dns.extend(&dns);
        link.search.extend(search.iter().cloned());
    }
}

/// Adds a route to the interface whose network contains the route's gateway.
fn add_global_route(reader: &mut NetworkConfigReader<'_>, node: &DocumentNode) {
    let Some(route) = parse_route(reader, "route", node) else { return };
    let reaches_gateway = |link: &&mut Link| {
        let is_in_network = |gateway| {
            link.addresses.iter().any(|(address, prefix)| Cidr { address: *address, prefix: *prefix }.contains(gateway))
        };
        route.via.is_some_and(is_in_network)
    };
    match reader.links.iter_mut().find(reaches_gateway) {
        Some(link) => link.routes.push(route),
        None => reader.add_invalid_value(
            "route.gateway",
            node.get("gateway").unwrap_or(node),
            "a gateway within the network of an interface's address",
        ),
    }
}

fn parse_physical(reader: &mut NetworkConfigReader<'_>, node: &DocumentNode) -> Option<Link> {
    let mut link = Link { line: node.line, ..Link::default() };
    let DocumentValue::Map(entries) = &node.value else { return None };
    for (key, value) in entries.iter().filter(|(_, value)| value.value != DocumentValue::Null) {
        match key.as_str() {
            "type" => {}
            "name" => link.id = reader.parse_interface_name("name", value)?,
            "mac_address" => link.match_mac = reader.parse_mac("mac_address", value),
            "mtu" => link.mtu = reader.parse_number("mtu", value, 65535),
            "accept-ra" => link.accept_ra = Some(reader.parse_flag("accept-ra", value)),
            "subnets" => {
                for item in reader.list_items("subnets", value) {
                    read_subnet(reader, &mut link, item);
                }
            }
            other => {
                reader.add_unsupported_key("physical", other, value, &["params", "wakeonlan", "keep_configuration"])
            }
        }
    }
    if link.id.is_empty() {
        reader.add_invalid_value("name", node, "a device with a name");
        return None;
    }
    if link.match_mac.is_none() {
        link.match_name = Some(link.id.clone());
    }
    Some(link)
}

fn read_subnet(reader: &mut NetworkConfigReader<'_>, link: &mut Link, node: &DocumentNode) {
    let DocumentValue::Map(entries) = &node.value else {
        return reader.add_invalid_value("subnets", node, "a group with type");
    };
    let kind = node.get("type").and_then(DocumentNode::as_text).unwrap_or_default();
    let metric = node.get("metric").filter(|node| node.value != DocumentValue::Null);
    let metric = metric.and_then(|node| reader.parse_number("subnets.metric", node, u32::MAX));
    let dhcp_metric = metric.map(|metric| format!("RouteMetric={metric}"));
    match kind {
        "dhcp" | "dhcp4" => {
            link.dhcp4 = true;
            link.dhcp4_options.extend(dhcp_metric);
        }
        "dhcp6" | "ipv6_dhcpv6-stateful" | "ipv6_dhcpv6-stateless" => {
            link.dhcp6 = true;
            link.accept_ra.get_or_insert(true);
        }
        "ipv6_slaac" => link.accept_ra = Some(true),
        "manual" => {}
        "static" | "static6" => link.addresses.extend(parse_static_address(reader, "subnets", node)),
        _ => {
            return reader.add_invalid_value(
                "subnets.type",
                node.get("type").unwrap_or(node),
                "dhcp, dhcp4, dhcp6, ipv6_slaac, static, static6 or manual",
            );
        }
    }
    for (key, value) in entries.iter().filter(|(_, value)| value.value != DocumentValue::Null) {
        match key.as_str() {
            "address" | "ip_address" if !kind.starts_with("static") && !value.is_empty() => {
                reader.add_invalid_value("subnets.address", value, &format!("none with type: {kind}, or type: static"));
            }
            "type" | "address" | "ip_address" | "netmask" | "prefix" | "metric" | "ipv4" | "ipv6" => {}
            "gateway" | "mtu" if value.is_empty() => {}
            "control" if matches!(value.as_text(), Some("auto")) => {}
            "gateway" => {
                let via = reader.parse_address("subnets.gateway", value);
                link.routes.extend(via.map(|via| Route::default_via(via, metric)));
            }
            "mtu" => link.mtu = reader.parse_number("subnets.mtu", value, 65535),
            "dns_nameservers" => link.dns.extend(reader.parse_addresses("subnets.dns_nameservers", value)),
            "dns_search" => link.search.extend(reader.parse_domains("subnets.dns_search", value)),
            "routes" => {
                for item in reader.list_items("subnets.routes", value) {
                    link.routes.extend(parse_route(reader, "subnets.routes", item));
                }
            }
            other => reader.add_unsupported_key("subnets", other, value, &IGNORED_SUBNET_KEYS),
        }
    }
}

/// Parses a static address. Its prefix length follows a slash, or is in `prefix` or `netmask`. The default is /24, and
/// /64 for IPv6, as in cloud-init.
pub(super) fn parse_static_address(
    reader: &mut NetworkConfigReader<'_>,
    group: &str,
    node: &DocumentNode,
) -> Option<(IpAddr, u8)> {
    let Some(address) = node.get("address").or_else(|| node.get("ip_address")) else {
        reader.add_invalid_value(&format!("{group}.address"), node, "an address, because the type is static");
        return None;
    };
    let separate_prefix = parse_separate_prefix(reader, group, node).ok()?;
    reader.parse_host_address(&format!("{group}.address"), address, |ip| {
        separate_prefix.or(Some(if ip.is_ipv4() { 24 } else { 64 }))
    })
}

/// Parses `prefix` or `netmask`. Fails if the value is not valid.
fn parse_separate_prefix(
    reader: &mut NetworkConfigReader<'_>,
    group: &str,
    node: &DocumentNode,
) -> Result<Option<u8>, ()> {
    for key in ["prefix", "netmask"] {
        let Some(value) = node.get(key).filter(|value| value.value != DocumentValue::Null) else { continue };
        let length = value.as_text().and_then(parse_prefix_length);
        if length.is_none() {
            reader.add_invalid_value(
                &format!("{group}.{key}"),
                value,
                "a prefix length such as 24, or a mask such as 255.255.255.0",
            );
        }
        return length.map(Some).ok_or(());
    }
    Ok(None)
}

/// Parses a route of version 1 or of OpenStack.
pub(super) fn parse_route(reader: &mut NetworkConfigReader<'_>, group: &str, node: &DocumentNode) -> Option<Route> {
    let Some(network) = node.get("network").or_else(|| node.get("destination")) else {
        reader.add_invalid_value(group, node, "a route with destination and gateway");
        return None;
    };
    let separate_prefix = parse_separate_prefix(reader, group, node).ok()?;
    let default_prefix =
        |ip: IpAddr| separate_prefix.or(Some(if ip.is_unspecified() { 0 } else { count_address_bits(ip) }));
    let to = match network.as_text().map(str::trim) {
        Some("default") => None,
        text => match text.and_then(|text| parse_cidr(text, default_prefix)) {
            Some((ip, 0)) if ip.is_unspecified() => None,
            Some(cidr) => Some(cidr),
            None => {
                reader.add_invalid_value(&format!("{group}.network"), network, "a network such as 10.0.0.0/8");
                return None;
            }
        },
    };
    let get_value = |key: &str| node.get(key).filter(|value| value.value != DocumentValue::Null);
    let (gateway, metric) = (get_value("gateway"), get_value("metric"));
    Some(Route {
        to,
        via: gateway.and_then(|node| reader.parse_address(&format!("{group}.gateway"), node)),
        metric: metric.and_then(|node| reader.parse_number(&format!("{group}.metric"), node, u32::MAX)),
        ..Route::default()
    })
}
