//! Interfaces, addresses and routes, and how the node's address is chosen.

use std::net::IpAddr;

use configuration::settings::syntax::is_node_internal;
use configuration::settings::{Cidr, NetworkdFile, Settings, name_ip_family};

use crate::facts::{Fact, Facts, network_config};

/// The machine's own network, without what the node's pods add to it at run time.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Network {
    /// Every interface.
    pub interfaces: Vec<Interface>,
    /// Active routes of the main table: IPv4, then IPv6.
    pub routes: Vec<Route>,
    /// What systemd-networkd reports for each interface that it knows.
    pub links: Vec<NetworkdLink>,
}

/// An interface as systemd-networkd reports it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkdLink {
    /// Name, such as `eth0`.
    pub name: String,
    /// Hardware address, such as `52:54:00:12:34:56`; empty if there is none.
    pub mac: String,
    /// Whether it is an Ethernet interface.
    pub is_ethernet: bool,
    /// Whether a cable, or its virtual counterpart, is plugged in.
    pub has_carrier: bool,
    /// Its setup state as in networkctl(1): `pending`, `configuring`, `configured`, `unmanaged`, …
    pub state: String,
    /// Name of the systemd.network(5) file that configures it, without the directory; empty if there is none.
    pub network_file: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Interface {
    /// Name, such as `eth0`.
    pub name: String,
    /// Largest packet in bytes.
    pub mtu: u32,
    /// Hardware address, such as `52:54:00:12:34:56`; empty if there is none.
    pub mac: String,
    /// In the kernel's order.
    pub addresses: Vec<InterfaceAddress>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InterfaceAddress {
    pub ip: IpAddr,
    /// Length of its network's prefix, in bits.
    pub prefix: u8,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route {
    /// The destination network. A prefix of 0 is the default route.
    pub destination: Cidr,
    /// The gateway; none for a network that the interface is connected to.
    pub gateway: Option<IpAddr>,
    /// The outgoing interface.
    pub interface: String,
    /// The kernel uses the route with the lowest metric.
    pub metric: u32,
}

/// The address by which other nodes reach this one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeAddress {
    pub ip: IpAddr,
    /// With dual stack: the same interface's address of the other IP family.
    pub second_ip: Option<IpAddr>,
    pub interface: String,
    /// That interface's MTU in bytes.
    pub mtu: u32,
}

/// Why no node address can be chosen.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NodeAddressError {
    /// The machine's network is unknown, for this reason.
    #[error("{0}")]
    NetworkUnknown(String),
    /// There is no default route in the pods' address family.
    #[error("no default route")]
    NoDefaultRoute,
    #[error("the default route leads through {0}, which has no usable address")]
    NoAddress(String),
    #[error("node.ip is {0}, which no interface has")]
    NotAssigned(IpAddr),
    #[error("node.ip is {0}, in which no interface has an address")]
    NoAddressInSubnet(Cidr),
    /// `node.ip` is not in the address family of `cluster.pod-cidr`, or other machines can't reach it.
    #[error("node.ip is {0}, which other nodes can't use")]
    Unusable(IpAddr),
    #[error("the cluster is dual-stack, and {interface} has no {family} address that other nodes can use")]
    NoSecondAddress { interface: String, family: &'static str },
}

impl Facts {
    /// Chooses the node's address: the pinned one, else `node.ip`, else the first address of the default route's
    /// interface, in the family of `cluster.pod-cidr`. A node whose pinned address is gone gets another one, with
    /// new certificates. With dual stack, the interface must also have an address of the other family.
    ///
    /// # Errors
    /// Why no address can be chosen.
    pub fn node_address(&self, settings: &Settings) -> Result<NodeAddress, NodeAddressError> {
        let network = match &self.network {
            Fact::Known(network) => network,
            Fact::Unknown(reason) => return Err(NodeAddressError::NetworkUnknown(reason.clone())),
        };
        let mut address = self.choose_primary_address(network, settings)?;
        if settings.cluster.is_dual_stack() {
            let pinned = self.pinned.as_ref().and_then(|pinned| pinned.second_address);
            // etcd and the API server need only the primary address, so a router that has lost its prefix stops no node.
            let lost = pinned.filter(|_| self.pinned.as_ref().is_some_and(|pinned| pinned.address == address.ip));
            let found = network.choose_second_address(&address, pinned, &settings.os.network);
            address.second_ip = Some(found.or_else(|error| lost.ok_or(error))?);
        }
        Ok(address)
    }

    fn choose_primary_address(&self, network: &Network, settings: &Settings) -> Result<NodeAddress, NodeAddressError> {
        let ipv4 = settings.cluster.pod_cidr.address.is_ipv4();
        if let Some(address) = self.pinned.as_ref().and_then(|pinned| network.find_address(pinned.address)) {
            return Ok(address);
        }
        if let Some(subnet) = settings.node.ip_subnet {
            return network.choose_address_in(subnet, settings).ok_or(NodeAddressError::NoAddressInSubnet(subnet));
        }
        match settings.node.ip {
            Some(ip) if ip.is_ipv4() != ipv4 || is_local_only(ip) => Err(NodeAddressError::Unusable(ip)),
            Some(ip) => network.find_address(ip).ok_or(NodeAddressError::NotAssigned(ip)),
            None => network.choose_address(ipv4, &settings.os.network),
        }
    }
}

impl Network {
    /// The default routes of an address family in the order in which the kernel uses them. Routes with the same
    /// metric are sorted by interface.
    pub fn default_routes(&self, ipv4: bool) -> Vec<&Route> {
        let mut routes: Vec<&Route> = self
            .routes
            .iter()
            .filter(|route| route.destination.prefix == 0 && route.destination.address.is_ipv4() == ipv4)
            .collect();
        routes.sort_by_key(|route| (route.metric, &route.interface));
        routes
    }

    /// Networks that this machine is connected to or has routes to, each with its interface. Leaves out the default
    /// route, the loopback and what the node's own services add.
    pub fn host_networks(&self) -> Vec<(Cidr, &str)> {
        let connected = self.interfaces.iter().flat_map(|interface| {
            let cidr = |address: &InterfaceAddress| Cidr::containing(address.ip, address.prefix);
            interface.addresses.iter().map(move |address| (cidr(address), interface.name.as_str()))
        });
        let routed = self.routes.iter().map(|route| (route.destination, route.interface.as_str()));
        let mut networks: Vec<(Cidr, &str)> = Vec::new();
        for (cidr, interface) in connected.chain(routed) {
            let is_covered = networks.iter().any(|(known, _)| known.overlaps(&cidr) && known.prefix <= cidr.prefix);
            if cidr.prefix > 0 && !is_node_internal(interface) && !is_local_only(cidr.address) && !is_covered {
                networks.push((cidr, interface));
            }
        }
        networks
    }

    pub(super) fn find_address(&self, ip: IpAddr) -> Option<NodeAddress> {
        let has_address = |interface: &&Interface| interface.addresses.iter().any(|address| address.ip == ip);
        let interface = self.interfaces.iter().find(has_address)?;
        Some(NodeAddress { ip, second_ip: None, interface: interface.name.clone(), mtu: interface.mtu })
    }

    /// Chooses the lowest address in a subnet, and prefers those that the network-config assigns. A wide subnet may
    /// include the addresses that a running node has for its pods.
    fn choose_address_in(&self, subnet: Cidr, settings: &Settings) -> Option<NodeAddress> {
        let addresses = self.interfaces.iter().filter(|it| !is_node_internal(&it.name)).flat_map(|it| &it.addresses);
        let usable = addresses.map(|address| address.ip).filter(|ip| subnet.contains(*ip) && !is_local_only(*ip));
        self.find_address(usable.min_by_key(|ip| (!network_config::assigns_address(&settings.os.network, *ip), *ip))?)
    }

    /// Chooses an address of the default route's interface. `files` are those of the network-config: an address that
    /// they assign is preferred, because router advertisements may have added others.
    fn choose_address(&self, ipv4: bool, files: &[NetworkdFile]) -> Result<NodeAddress, NodeAddressError> {
        let routes = self.default_routes(ipv4);
        let route = routes.first().ok_or(NodeAddressError::NoDefaultRoute)?;
        let no_address = || NodeAddressError::NoAddress(route.interface.clone());
        let interface =
            self.interfaces.iter().find(|interface| interface.name == route.interface).ok_or_else(no_address)?;
        let is_usable = |address: &&InterfaceAddress| address.ip.is_ipv4() == ipv4 && !is_local_only(address.ip);
        // An interface may have addresses in several networks. Packets leave with the one in the gateway's network.
        let is_in_gateway_network = |address: &&InterfaceAddress| {
            let cidr = Cidr { address: address.ip, prefix: address.prefix };
            route.gateway.is_some_and(|gateway| cidr.contains(gateway))
        };
        let mut addresses: Vec<&InterfaceAddress> = interface.addresses.iter().filter(is_usable).collect();
        // The sort is stable: of equally good addresses, the first one is used.
        addresses.sort_by_key(|address| {
            (!is_in_gateway_network(address), !network_config::assigns_address(files, address.ip))
        });
        let address = addresses.first().ok_or_else(no_address)?;
        Ok(NodeAddress { ip: address.ip, second_ip: None, interface: interface.name.clone(), mtu: interface.mtu })
    }

    /// Chooses the address of the other family, on the same interface because flannel needs that: the pinned one, else
    /// one that the network-config assigns, else the lowest. The facts have no temporary or tentative addresses.
    fn choose_second_address(
        &self,
        primary: &NodeAddress,
        pinned: Option<IpAddr>,
        files: &[NetworkdFile],
    ) -> Result<IpAddr, NodeAddressError> {
        let ipv4 = !primary.ip.is_ipv4();
        let addresses = self.interfaces.iter().filter(|it| it.name == primary.interface).flat_map(|it| &it.addresses);
        let usable = addresses.map(|address| address.ip).filter(|ip| ip.is_ipv4() == ipv4 && !is_local_only(*ip));
        let best = usable.min_by_key(|ip| (pinned != Some(*ip), !network_config::assigns_address(files, *ip), *ip));
        best.ok_or_else(|| NodeAddressError::NoSecondAddress {
            interface: primary.interface.clone(),
            family: name_ip_family(ipv4),
        })
    }
}

/// Loopback, link-local, unspecified and multicast addresses. Other machines can't reach this one by them.
pub(super) fn is_local_only(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_loopback() || ip.is_link_local() || ip.is_unspecified() || ip.is_multicast(),
        IpAddr::V6(ip) => ip.is_loopback() || ip.is_unicast_link_local() || ip.is_unspecified() || ip.is_multicast(),
    }
}

#[cfg(test)]
mod tests {
    use configuration::settings::Role;

    use crate::facts::network::*;
    use crate::facts::{PinnedIdentity, sample};

    fn ip(text: &str) -> IpAddr {
        text.parse().expect("an address")
    }

    fn find_node_ip(facts: &Facts, settings: &Settings) -> Option<IpAddr> {
        facts.node_address(settings).ok().map(|address| address.ip)
    }

    #[test]
    fn the_node_has_the_address_of_its_default_route() {
        let (facts, settings) = (sample::facts(), sample::settings());
        let expected = NodeAddress { ip: ip("10.0.2.15"), second_ip: None, interface: "eth0".into(), mtu: 1500 };
        assert_eq!(facts.node_address(&settings), Ok(expected));
        assert_eq!(find_node_ip(&facts, &settings), Some(ip("10.0.2.15")));
    }

    #[test]
    fn address_in_the_gateway_network_is_preferred() {
        let (mut facts, settings) = (sample::facts(), sample::settings());
        let mut network = sample::network();
        let other = InterfaceAddress { ip: ip("192.168.7.1"), prefix: 24 };
        network.interfaces[1].addresses.insert(0, other);
        facts.network = Fact::Known(network.clone());
        assert_eq!(find_node_ip(&facts, &settings), Some(ip("10.0.2.15")));
        network.routes[0].gateway = None;
        facts.network = Fact::Known(network);
        assert_eq!(find_node_ip(&facts, &settings), Some(ip("192.168.7.1")), "without a gateway, the first address");
    }

    /// Router advertisements add IPv6 addresses beside the configured one.
    #[test]
    fn address_from_network_config_is_preferred() {
        let (mut facts, mut settings) = (sample::facts(), sample::settings());
        let mut network = sample::network();
        let address = |text| InterfaceAddress { ip: ip(text), prefix: 24 };
        network.interfaces[1].addresses = vec![address("10.0.2.15"), address("10.0.2.50"), address("10.9.0.50")];
        facts.network = Fact::Known(network);
        let name = "10-kubeboot-000-lan.network".to_owned();
        let text = "[Match]\nName=eth0\n\n[Network]\nAddress=10.9.0.50/24\nAddress=10.0.2.50/24\n".to_owned();
        settings.os.network = vec![NetworkdFile { name, text }];
        assert_eq!(find_node_ip(&facts, &settings), Some(ip("10.0.2.50")));
    }

    #[test]
    fn default_route_with_the_lowest_metric_is_used() {
        let (mut facts, settings) = (sample::facts(), sample::settings());
        let mut network = sample::network();
        let address = InterfaceAddress { ip: ip("192.168.7.9"), prefix: 24 };
        network.interfaces.push(Interface {
            name: "eth1".into(),
            mtu: 9000,
            mac: String::new(),
            addresses: vec![address],
        });
        let gateway = Some(ip("192.168.7.1"));
        network.routes.push(Route {
            destination: sample::cidr("0.0.0.0/0"),
            gateway,
            interface: "eth1".into(),
            metric: 5,
        });
        facts.network = Fact::Known(network);
        let chosen = facts.node_address(&settings).expect("an address");
        assert_eq!((chosen.ip, chosen.interface.as_str(), chosen.mtu), (ip("192.168.7.9"), "eth1", 9000));
    }

    #[test]
    fn subnet_selects_the_private_card() {
        let (mut facts, mut settings, mut network) = (sample::facts(), sample::settings(), sample::network());
        let subnet = sample::cidr("10.128.0.0/9");
        settings.node.ip_subnet = Some(subnet);
        let mut add_interface = |name: &str, address| {
            let addresses = vec![InterfaceAddress { ip: ip(address), prefix: 32 }];
            network.interfaces.push(Interface { name: name.into(), mtu: 1450, mac: String::new(), addresses });
            facts.network = Fact::Known(network.clone());
            facts.node_address(&settings)
        };
        assert_eq!(add_interface("cni0", "10.244.0.1"), Err(NodeAddressError::NoAddressInSubnet(subnet)));
        let expected = NodeAddress { ip: ip("10.250.0.2"), second_ip: None, interface: "eth1".into(), mtu: 1450 };
        assert_eq!(add_interface("eth1", "10.250.0.2"), Ok(expected));
        assert!(serde_json::json!(settings)["node"]["ip"].is_null(), "older releases read only an address there");
        assert_eq!(configuration::settings::pinned::flatten_settings(&settings)["node.ip"], "10.128.0.0/9");
    }

    #[test]
    fn each_missing_address_has_its_own_error() {
        let (mut facts, mut settings) = (sample::facts(), sample::settings());
        settings.node.ip = Some(ip("10.9.9.9"));
        assert_eq!(facts.node_address(&settings), Err(NodeAddressError::NotAssigned(ip("10.9.9.9"))));
        settings.node.ip = Some(ip("127.0.0.1"));
        assert_eq!(facts.node_address(&settings), Err(NodeAddressError::Unusable(ip("127.0.0.1"))));
        settings.node.ip = Some(ip("fec0::5"));
        assert_eq!(facts.node_address(&settings), Err(NodeAddressError::Unusable(ip("fec0::5"))));
        (facts.pinned, settings.node.ip) = (None, None);
        let mut network = sample::network();
        network.interfaces[1].addresses[0] = InterfaceAddress { ip: ip("169.254.3.4"), prefix: 16 };
        facts.network = Fact::Known(network.clone());
        assert_eq!(facts.node_address(&settings), Err(NodeAddressError::NoAddress("eth0".into())));
        network.routes.clear();
        facts.network = Fact::Known(network);
        assert_eq!(facts.node_address(&settings), Err(NodeAddressError::NoDefaultRoute));
        facts.network = Fact::Unknown("no".into());
        assert_eq!(facts.node_address(&settings), Err(NodeAddressError::NetworkUnknown("no".into())));
    }

    #[test]
    fn node_replaces_a_lost_address() {
        let (mut facts, mut settings) = (sample::facts(), sample::settings());
        let pin = |address| Some(PinnedIdentity { name: "node-a".into(), address, second_address: None });
        let current = facts.node_address(&settings).unwrap();
        facts.pinned = pin(ip("10.9.9.9"));
        for role in [Role::Init, Role::ControlPlane, Role::Worker] {
            settings.role = Some(role);
            assert_eq!(facts.node_address(&settings), Ok(current.clone()), "{role:?}");
        }
        settings.node.ip = Some(ip("10.9.9.9"));
        assert_eq!(
            facts.node_address(&settings),
            Err(NodeAddressError::NotAssigned(ip("10.9.9.9"))),
            "an address from the settings is not replaced"
        );
        facts.pinned = pin(current.ip);
        assert_eq!(facts.node_address(&settings), Ok(current), "the pinned address is present");
    }

    #[test]
    fn an_ipv6_cluster_gets_an_ipv6_address() {
        let (mut facts, mut settings) = (sample::facts(), sample::settings());
        settings.cluster.pod_cidr = sample::cidr("fd00:10:244::/56");
        assert_eq!(facts.node_address(&settings), Err(NodeAddressError::NoDefaultRoute));
        let mut network = sample::network();
        let addresses = &mut network.interfaces[1].addresses;
        addresses.push(InterfaceAddress { ip: ip("fe80::5054:ff:feaa:bb01"), prefix: 64 });
        addresses.push(InterfaceAddress { ip: ip("fec0::15"), prefix: 64 });
        let destination = sample::cidr("::/0");
        let gateway = Some(ip("fe80::2"));
        network.routes.push(Route { destination, gateway, interface: "eth0".into(), metric: 1024 });
        facts.network = Fact::Known(network);
        assert_eq!(find_node_ip(&facts, &settings), Some(ip("fec0::15")));
    }

    #[test]
    fn host_networks_exclude_node_internal_interfaces() {
        let mut network = sample::network();
        for (name, destination) in
            [("cni0", "10.244.0.0/24"), ("flannel.1", "10.244.1.0/24"), ("eth0", "172.16.0.0/12")]
        {
            let destination = sample::cidr(destination);
            network.routes.push(Route { destination, gateway: None, interface: name.into(), metric: 0 });
        }
        let shown: Vec<String> =
            network.host_networks().iter().map(|(cidr, interface)| format!("{cidr} {interface}")).collect();
        assert_eq!(shown, ["10.0.2.0/24 eth0", "172.16.0.0/12 eth0"]);
    }

    #[test]
    fn second_address_is_the_pinned_the_configured_or_the_lowest_one() {
        let (mut facts, mut settings, mut network) = (sample::facts(), sample::settings(), sample::network());
        settings.cluster = crate::kubernetes::sample::dual_stack_settings().cluster;
        let address = |text| InterfaceAddress { ip: ip(text), prefix: 64 };
        network.interfaces[1].addresses.retain(|address| address.ip.is_ipv4());
        network.interfaces[1].addresses.push(address("fe80::1"));
        facts.network = Fact::Known(network.clone());
        let missing = NodeAddressError::NoSecondAddress { interface: "eth0".into(), family: "IPv6" };
        assert_eq!(facts.node_address(&settings), Err(missing));
        let report = crate::preflight::run_checks(&facts, &settings, Role::Init);
        assert!(report.findings(crate::preflight::Severity::Error).any(|it| it.fix.starts_with("give eth0 an IPv6")));

        let pinned = PinnedIdentity { name: "a".into(), address: ip("10.0.2.15"), second_address: Some(ip("fd07::9")) };
        let moved =
            Facts { pinned: Some(PinnedIdentity { address: ip("10.9.0.1"), ..pinned.clone() }), ..facts.clone() };
        assert!(moved.node_address(&settings).is_err(), "another card without IPv6 is no place to go");
        let member = Facts { pinned: Some(pinned), ..facts.clone() };
        let late = member.check_network_ready(&settings, &member.node_address(&settings).unwrap()).unwrap();
        assert!(late.may_be_ignored(std::time::Duration::from_secs(30), Default::default()), "{late}");

        network.interfaces[1].addresses.extend(["fd07::9", "2001:db8::5", "fd07::7"].map(address));
        facts.network = Fact::Known(network);
        let choose = |facts: &Facts, settings: &Settings| facts.node_address(settings).unwrap().second_ip;
        assert_eq!(choose(&facts, &sample::settings()), None);
        assert_eq!(choose(&facts, &settings), Some(ip("2001:db8::5")));
        let text = "[Match]\nName=eth0\n\n[Network]\nAddress=fd07::7/64\n".to_owned();
        settings.os.network = vec![NetworkdFile { name: "10-kubeboot-000-lan.network".to_owned(), text }];
        assert_eq!(choose(&facts, &settings), Some(ip("fd07::7")));
        for (pinned, expected) in [("fd07::9", "fd07::9"), ("fd07::99", "fd07::7")] {
            let second_address = Some(ip(pinned));
            facts.pinned = Some(PinnedIdentity { name: "a".into(), address: ip("10.0.2.15"), second_address });
            assert_eq!(choose(&facts, &settings), Some(ip(expected)));
        }
    }
}
