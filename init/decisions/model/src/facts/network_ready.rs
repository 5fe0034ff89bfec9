//! Whether the network is ready. Until then, the current address may disappear, or a better one may appear.

use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use configuration::settings::syntax::is_node_internal;
use configuration::settings::{NetworkdFile, Role, Settings};

use crate::facts::network::is_local_only;
use crate::facts::network_config::{is_for_lower_interface, is_for_virtual_interface, read_match_section};
use crate::facts::{Fact, Facts, Network, NetworkdLink, NodeAddress};

/// How long to wait for addresses on other interfaces once there is one.
pub const OTHER_LINKS_TIMEOUT: Duration = Duration::from_secs(10);
/// A bridge with the spanning tree protocol forwards after 30 s. One without ports never has a carrier.
const CARRIER_TIMEOUT: Duration = Duration::from_secs(45);
/// How long a control plane waits for its old address once it has one that need not be the successor.
const OLD_ADDRESS_TIMEOUT: Duration = Duration::from_secs(30);
/// How long after its start a control plane waits for its old address on a card that has none. After a power cut, that
/// card's switch may be the last to start.
const IDLE_CARD_TIMEOUT: Duration = Duration::from_secs(600);

/// Why the current address should not be used yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NotReady {
    /// systemd-networkd has not applied the network-config to this interface yet. The address may come from the
    /// configuration before it, most likely from DHCP.
    NotConfigured {
        interface: String,
        /// The file that configures it.
        file: String,
        /// What systemd-networkd reports instead.
        observed: String,
    },
    /// These files of the network-config configure no interface. The network card may still appear, or have another
    /// name.
    UnappliedFiles(Vec<String>),
    /// A bond or a bridge has its address before it passes packets. A new machine would find no cluster, and found one.
    NoCarrier(String),
    /// Other interfaces may still get an address that is preferred.
    OtherLinks(Vec<String>),
    /// A control plane's old address may only be late. If all gave theirs up at once, etcd would lose its quorum.
    OldAddress { address: IpAddr, idle_card: Option<String> },
}

impl fmt::Display for NotReady {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            NotReady::NotConfigured { interface, file, observed } => {
                write!(f, "{interface} is not set up by {file} yet: {observed}")
            }
            NotReady::UnappliedFiles(files) => write!(f, "no network card is set up by {}", files.join(", ")),
            NotReady::NoCarrier(name) => write!(f, "{name} has no carrier yet"),
            NotReady::OtherLinks(names) => write!(f, "{} may still get an address", names.join(", ")),
            NotReady::OldAddress { address, idle_card: None } => write!(f, "its address {address} may still come"),
            NotReady::OldAddress { address, idle_card: Some(card) } => {
                let minutes = IDLE_CARD_TIMEOUT.as_secs() / 60;
                write!(f, "{card} may still get its address {address}; {minutes} min after the start it takes another")
            }
        }
    }
}

impl NotReady {
    /// Whether to use the address anyway, after the interface has had it for `address_age`.
    pub fn may_be_ignored(&self, address_age: Duration, uptime: Duration) -> bool {
        match self {
            NotReady::OldAddress { idle_card: None, .. } => address_age >= OLD_ADDRESS_TIMEOUT,
            NotReady::OldAddress { .. } => uptime >= IDLE_CARD_TIMEOUT,
            NotReady::NoCarrier(_) => address_age >= CARRIER_TIMEOUT,
            NotReady::NotConfigured { .. } => false,
            NotReady::UnappliedFiles(_) | NotReady::OtherLinks(_) => address_age >= OTHER_LINKS_TIMEOUT,
        }
    }
}

impl Facts {
    /// Why `address` should not be used yet; none if it can be. A pinned address, or one from `node.ip`, always can,
    /// but a second address waits if it is new or missing, and a new machine waits for its carrier.
    pub fn check_network_ready(&self, settings: &Settings, address: &NodeAddress) -> Option<NotReady> {
        let Fact::Known(network) = &self.network else { return None };
        let is_pinned = self.pinned.as_ref().is_some_and(|pinned| pinned.address == address.ip);
        let is_certain = is_pinned || settings.node.ip.is_some();
        let pinned_second = self.pinned.as_ref().and_then(|pinned| pinned.second_address);
        if let Some(late) = address.second_ip.filter(|ip| network.find_address(*ip).is_none()) {
            return Some(NotReady::OldAddress { address: late, idle_card: None });
        }
        let link = network.links.iter().find(|link| link.name == address.interface);
        let no_carrier = link
            .filter(|it| !it.has_carrier && !self.belongs_to_cluster)
            .map(|it| NotReady::NoCarrier(it.name.clone()));
        if is_certain && address.second_ip.is_none_or(|ip| pinned_second == Some(ip)) {
            return no_carrier;
        }
        let ipv4 = settings.cluster.pod_cidr.address.is_ipv4();
        if let Some(link) = link
            && let Some(file) = find_network_file(&settings.os.network, link)
            && (link.network_file != file || link.state != "configured")
        {
            let observed = match link.network_file.as_str() {
                "" => format!("systemd-networkd says {}", link.state),
                other => format!("systemd-networkd says {} by {other}", link.state),
            };
            return Some(NotReady::NotConfigured { interface: link.name.clone(), file: file.to_owned(), observed });
        }
        if is_certain || no_carrier.is_some() {
            return no_carrier;
        }
        let files = &settings.os.network;
        let old = self.pinned.as_ref().filter(|_| settings.role != Some(Role::Worker));
        if let Some(late) = old.and_then(|old| check_old_address(network, files, old.address, address)) {
            return Some(late);
        }
        let unapplied = self.unapplied_network_files(settings);
        if !self.belongs_to_cluster && !unapplied.is_empty() {
            return Some(NotReady::UnappliedFiles(unapplied.iter().map(|file| file.name.clone()).collect()));
        }
        let has_route =
            |link: &NetworkdLink| network.default_routes(ipv4).iter().any(|route| route.interface == link.name);
        let others =
            network.links.iter().filter(|link| link.name != address.interface && link.is_being_configured(files));
        let others: Vec<String> = others.filter(|link| !has_route(link)).map(|link| link.name.clone()).collect();
        (!others.is_empty()).then_some(NotReady::OtherLinks(others))
    }
}

/// Returns none if the new address is a new lease in the IPv4 network of the old one.
fn check_old_address(network: &Network, files: &[NetworkdFile], old: IpAddr, new: &NodeAddress) -> Option<NotReady> {
    if old.is_ipv4() && network.host_networks().iter().any(|(cidr, _)| cidr.contains(old) && cidr.contains(new.ip)) {
        return None;
    }
    let is_idle = |link: &&NetworkdLink| {
        let mut addresses = network.interfaces.iter().filter(|it| it.name == link.name).flat_map(|it| &it.addresses);
        link.is_ethernet
            && !is_node_internal(&link.name)
            && !link.has_file(files, is_for_lower_interface)
            && addresses.all(|address| is_local_only(address.ip))
    };
    Some(NotReady::OldAddress { address: old, idle_card: network.links.iter().find(is_idle).map(|it| it.name.clone()) })
}

impl NetworkdLink {
    /// Whether systemd-networkd is still configuring this link, and its cable is plugged in. A bond gets its carrier
    /// only after its members.
    fn is_being_configured(&self, files: &[NetworkdFile]) -> bool {
        self.is_ethernet
            && (self.has_carrier || self.has_file(files, is_for_virtual_interface))
            && matches!(self.state.as_str(), "pending" | "initialized" | "configuring")
    }

    /// Whether one of `files` configures this link, and passes the test.
    pub(super) fn has_file(&self, files: &[NetworkdFile], test: fn(&NetworkdFile) -> bool) -> bool {
        files.iter().any(|file| file.name == self.network_file && test(file))
    }
}

/// Finds the file that systemd-networkd has applied to a link, by any of the link's names. Without one, finds the
/// file that it will apply: the first matching one by name.
fn find_network_file<'a>(files: &'a [NetworkdFile], link: &NetworkdLink) -> Option<&'a str> {
    if let Some(file) = files.iter().find(|file| file.name == link.network_file) {
        return Some(&file.name);
    }
    files.iter().filter(|file| file_matches_link(file, link)).map(|file| file.name.as_str()).min()
}

/// Whether a file that kubeboot generated (`sources::network`) is for a link. The link's driver is not known
/// here, so a file that matches only by driver is for none.
fn file_matches_link(file: &NetworkdFile, link: &NetworkdLink) -> bool {
    let mut is_selected = false;
    for (name, value) in read_match_section(file) {
        let matches = match name {
            "MACAddress" | "PermanentMACAddress" => value.split(' ').any(|mac| mac.eq_ignore_ascii_case(&link.mac)),
            "Name" => matches_glob(value.as_bytes(), link.name.as_bytes()),
            _ => continue,
        };
        if !matches {
            return false;
        }
        is_selected = true;
    }
    is_selected
}

/// Whether a name matches a pattern with `*` and `?`.
pub(crate) fn matches_glob(pattern: &[u8], name: &[u8]) -> bool {
    match (pattern.split_first(), name.split_first()) {
        (None, None) => true,
        (Some((b'*', rest)), None) => matches_glob(rest, name),
        (Some((b'*', rest)), Some((_, tail))) => matches_glob(rest, name) || matches_glob(pattern, tail),
        (Some((b'?', rest)), Some((_, tail))) => matches_glob(rest, tail),
        (Some((expected, rest)), Some((actual, tail))) => expected == actual && matches_glob(rest, tail),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use configuration::settings::Source;
    use configuration::sources::network;

    use crate::facts::network_ready::*;
    use crate::facts::{Network, Route, sample};

    fn link(name: &str, state: &str, file: &str) -> NetworkdLink {
        let (state, network_file) = (state.to_owned(), file.to_owned());
        let mac = if name == "eth0" { "52:54:00:aa:bb:01" } else { "52:54:00:aa:bb:02" }.to_owned();
        NetworkdLink { name: name.to_owned(), mac, is_ethernet: true, has_carrier: true, state, network_file }
    }

    fn facts(links: Vec<NetworkdLink>) -> Facts {
        Facts { network: Fact::Known(Network { links, ..sample::network() }), ..sample::facts() }
    }

    fn check_links(links: Vec<NetworkdLink>, settings: &Settings) -> Option<NotReady> {
        let facts = facts(links);
        facts.check_network_ready(settings, &facts.node_address(settings).expect("an address"))
    }

    /// Converts a network-config to files for systemd-networkd.
    fn parse_network_config(text: &str) -> Vec<NetworkdFile> {
        let fragment = network::parse_network_config(Source::Baked, text.as_bytes());
        assert_eq!(fragment.problems, []);
        fragment.os.network.expect("files").1
    }

    const DHCP_FILE: &str = "80-kubeboot-ethernet.network";

    #[test]
    fn only_a_new_machine_waits_for_its_carrier() {
        let mut facts = facts(vec![NetworkdLink { has_carrier: false, ..link("eth0", "configured", DHCP_FILE) }]);
        let settings = sample::settings();
        let check = |facts: &Facts| facts.check_network_ready(&settings, &facts.node_address(&settings).unwrap());
        assert_eq!(check(&facts), Some(NotReady::NoCarrier("eth0".to_owned())));
        facts.belongs_to_cluster = true;
        assert_eq!(check(&facts), None);
    }

    #[test]
    fn address_waits_until_its_network_config_is_applied() {
        let by_mac =
            "version: 2\nethernets:\n  lan: {match: {macaddress: '52:54:00:AA:BB:01'}, addresses: [10.0.2.15/24]}\n";
        let by_name = "version: 2\nethernets:\n  lan: {match: {name: 'eth*'}, addresses: [10.0.2.15/24]}\n";
        for text in [by_mac, by_name] {
            let mut settings = sample::settings();
            settings.os.network = parse_network_config(text);
            let file = settings.os.network[0].name.clone();
            let states =
                [("configured", DHCP_FILE), ("pending", ""), ("configuring", file.as_str()), ("failed", &file)];
            for (state, by) in states {
                let not_ready = check_links(vec![link("eth0", state, by)], &settings).expect("not yet");
                assert!(
                    matches!(&not_ready, NotReady::NotConfigured { .. })
                        && !not_ready.may_be_ignored(OTHER_LINKS_TIMEOUT, Duration::MAX),
                    "{state}: {not_ready}"
                );
            }
            assert_eq!(check_links(vec![link("eth0", "configured", &file)], &settings), None);
            settings.node.ip = Some([10, 0, 2, 15].into());
            assert_eq!(
                check_links(vec![link("eth0", "pending", "")], &settings),
                None,
                "the settings name the address"
            );
        }
    }

    #[test]
    fn missing_interface_delays_the_address_for_a_limited_time() {
        let mut settings = sample::settings();
        let eth0 = || vec![link("eth0", "configuring", DHCP_FILE)];
        settings.os.network = parse_network_config("version: 2\nethernets:\n  eth7: {dhcp4: true}\n");
        assert_eq!(check_links(eth0(), &settings), None, "the image configures DHCP for every card");
        settings.os.network = parse_network_config("version: 2\nethernets:\n  eth7: {addresses: [10.0.2.50/24]}\n");
        let file = settings.os.network[0].name.clone();
        let not_ready = check_links(eth0(), &settings).expect("eth7 may still appear");
        assert_eq!(not_ready, NotReady::UnappliedFiles(vec![file.clone()]));
        assert!(
            !not_ready.may_be_ignored(OTHER_LINKS_TIMEOUT / 2, Duration::MAX)
                && not_ready.may_be_ignored(OTHER_LINKS_TIMEOUT, Duration::MAX)
        );
        // systemd-networkd also knows a card's alternative names: eth0 may be called eth7.
        let not_ready = check_links(vec![link("eth0", "configuring", &file)], &settings);
        assert!(matches!(not_ready, Some(NotReady::NotConfigured { .. })), "{not_ready:?}");
        assert_eq!(check_links(vec![link("eth0", "configured", &file)], &settings), None);
    }

    #[test]
    fn other_pending_link_delays_the_address_for_a_limited_time() {
        let settings = sample::settings();
        let uplink = link("eth0", "configuring", DHCP_FILE);
        assert_eq!(check_links(vec![uplink.clone()], &settings), None, "the uplink itself is ignored");
        let other = link("eth1", "configuring", DHCP_FILE);
        let not_ready =
            check_links(vec![uplink.clone(), other.clone()], &settings).expect("eth1 may get a preferred address");
        assert_eq!(not_ready, NotReady::OtherLinks(vec!["eth1".into()]));
        assert!(
            !not_ready.may_be_ignored(OTHER_LINKS_TIMEOUT / 2, Duration::MAX)
                && not_ready.may_be_ignored(OTHER_LINKS_TIMEOUT, Duration::MAX)
        );
        for irrelevant in [
            link("eth1", "configured", DHCP_FILE),
            NetworkdLink { has_carrier: false, ..other.clone() },
            NetworkdLink { is_ethernet: false, ..other.clone() },
        ] {
            assert_eq!(check_links(vec![uplink.clone(), irrelevant], &settings), None);
        }
        let mut facts = facts(vec![uplink, other]);
        let Fact::Known(network) = &mut facts.network else { panic!("known") };
        let route = Route { interface: "eth1".into(), ..network.routes[0].clone() };
        network.routes.insert(0, route);
        let address = facts.node_address(&settings).expect("an address");
        assert_eq!(address.interface, "eth0", "of equal routes, the first by interface name");
        assert_eq!(facts.check_network_ready(&settings, &address), None, "eth1 has a default route already");
    }

    #[test]
    fn control_plane_waits_for_an_old_address_that_may_be_late() {
        let find_wait = |role, old: &str, cards: &[&str]| {
            let mut facts = facts(cards.iter().map(|name| link(name, "configured", DHCP_FILE)).collect());
            facts.pinned = Some(crate::facts::PinnedIdentity {
                name: "a".into(),
                address: old.parse().unwrap(),
                second_address: None,
            });
            let settings = Settings { role: Some(role), ..sample::settings() };
            let late = facts.check_network_ready(&settings, &facts.node_address(&settings).unwrap());
            let has_ended = |time| late.as_ref().is_none_or(|late| late.may_be_ignored(time, time));
            (0..1000).find(|seconds| has_ended(Duration::from_secs(*seconds)))
        };
        assert_eq!(find_wait(Role::Init, "10.0.2.99", &["eth0", "eth1"]), Some(0), "a new lease");
        assert_eq!(find_wait(Role::Init, "10.9.9.9", &["eth0"]), Some(30));
        assert_eq!(find_wait(Role::ControlPlane, "10.9.9.9", &["eth0", "eth1"]), Some(600));
        assert_eq!(find_wait(Role::Worker, "10.9.9.9", &["eth0", "eth1"]), Some(0));
    }
}
