//! Tests the firewall's rules in a real kernel: which machines outside the cluster reach the addresses of pods
//! and Services.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "a test with network namespaces of its own")]
#![allow(clippy::unwrap_used, reason = "what fails here fails the test")]

use std::fs::File;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::time::Duration;

use model::kubernetes::{RenderContext, firewall};
use model::plan::record::NodeIdentity;
use model::settings::{NetworkBackend, NetworkSettings, Settings};
use nix::sched::{CloneFlags, setns};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A network namespace. Dropping it deletes the namespace.
struct NetworkNamespace(String);

impl NetworkNamespace {
    fn new(name: &str) -> Self {
        // The same form of name as in qemu-tests, which delete the namespaces of processes that have ended.
        let machine = NetworkNamespace(format!("kubeboot-{}-{name}", std::process::id()));
        run_ip(&["netns", "add", &machine.0]);
        machine.run_ip("link set lo up");
        machine
    }

    /// Runs `ip` with these arguments in the namespace.
    fn run_ip(&self, words: &str) {
        run_ip(&[&["-n", &self.0][..], &words.split(' ').collect::<Vec<_>>()].concat());
    }

    /// Runs a closure in a thread in the namespace.
    fn run_inside<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let enter = || {
            setns(File::open(format!("/run/netns/{}", self.0)).unwrap(), CloneFlags::CLONE_NEWNET).unwrap();
            work()
        };
        std::thread::scope(|scope| scope.spawn(enter).join().unwrap())
    }

    fn listen(&self, address: &str) -> TcpListener {
        self.run_inside(|| TcpListener::bind(address).unwrap())
    }

    fn can_reach(&self, address: &str) -> bool {
        let address: SocketAddr = address.parse().unwrap();
        self.run_inside(|| TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).is_ok())
    }

    /// Loads rules with nft.
    fn load_rules(&self, rules: &str) {
        let mut nft = Command::new("ip");
        let mut nft = nft.args(["netns", "exec", &self.0, "nft", "-f", "-"]).stdin(Stdio::piped()).spawn().unwrap();
        std::io::Write::write_all(&mut nft.stdin.take().unwrap(), rules.as_bytes()).unwrap();
        assert!(nft.wait().unwrap().success(), "nft refuses:\n{rules}");
    }
}

impl Drop for NetworkNamespace {
    fn drop(&mut self) {
        let _ = Command::new("ip").args(["netns", "delete", &self.0]).status();
    }
}

fn run_ip(words: &[&str]) {
    let status = Command::new("ip").args(words).status().unwrap();
    assert!(status.success(), "ip {}", words.join(" "));
}

/// Renders the rules of a node with these network settings. Leaves out those that name the pods' cgroup, which
/// this machine does not have.
fn render_rules(network: NetworkSettings) -> String {
    let settings = Settings { network, ..Settings::default() };
    let node = NodeIdentity { name: "one".into(), address: [192, 0, 2, 10].into(), machine_id: "0".repeat(32) };
    let policy = RenderContext {
        emulated_version: None,
        settings: &settings,
        node: &node,
        cluster_id: "00112233445566778899aabbccddeeff",
        membership: None,
        mtu: 1500,
        has_host_ca_certs: true,
        startup_file_digests: Default::default(),
    };
    let rendered =
        firewall::render_files(&policy).into_iter().find(|render| render.path == firewall::RULES_PATH).unwrap();
    let kept = rendered.contents.lines().filter(|line| !line.contains("cgroupv2"));
    kept.map(|line| format!("{line}\n")).collect()
}

const POD_ADDRESS: &str = "10.244.0.5:80";
const SERVICE_ADDRESS: &str = "10.96.0.9:80";
const NODE_PORT_ADDRESS: &str = "192.0.2.10:30080";

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn external_machines_reach_pods_only_where_allowed() {
    let [neighbour, node, pod] = ["lan", "node", "pod"].map(NetworkNamespace::new);
    run_ip(&["link", "add", "eth0", "netns", &neighbour.0, "type", "veth", "peer", "name", "eth0", "netns", &node.0]);
    run_ip(&["link", "add", "eth0", "netns", &pod.0, "type", "veth", "peer", "name", "veth5", "netns", &node.0]);
    neighbour.run_ip("address add 192.0.2.1/24 dev eth0");
    neighbour.run_ip("link set eth0 up");
    node.run_ip("address add 192.0.2.10/24 dev eth0");
    node.run_ip("link set eth0 up");
    node.run_ip("link add cni0 type bridge");
    node.run_ip("link set veth5 master cni0 up");
    node.run_ip("address add 10.244.0.1/24 dev cni0");
    node.run_ip("link set cni0 up");
    // As flanneld creates it.
    node.run_ip("link add flannel.1 address 02:6b:0a:f4:00:00 type vxlan id 1 dstport 8472 dev eth0 local 192.0.2.10 nolearning");
    node.run_ip("address add 10.244.0.0/32 dev flannel.1");
    node.run_ip("link set flannel.1 up");
    pod.run_ip("address add 10.244.0.5/24 dev eth0");
    pod.run_ip("link set eth0 up");
    pod.run_ip("route add default via 10.244.0.1");
    node.run_inside(|| std::fs::write("/proc/sys/net/ipv4/ip_forward", "1").unwrap());
    // As kube-proxy does.
    node.load_rules(
        "table ip proxy {\n chain services {\n type nat hook prerouting priority dstnat;\n ip daddr 10.96.0.9 tcp dport 80 \
         dnat to 10.244.0.5:80\n ip daddr 192.0.2.10 tcp dport 30080 dnat to 10.244.0.5:80\n }\n}\n",
    );
    let _served = [pod.listen(POD_ADDRESS), node.listen("0.0.0.0:7440")];
    neighbour.run_ip("route add 10.244.0.0/16 via 192.0.2.10");
    neighbour.run_ip("route add 10.96.0.0/16 via 192.0.2.10");
    let reached = || [POD_ADDRESS, SERVICE_ADDRESS, NODE_PORT_ADDRESS].map(|address| neighbour.can_reach(address));
    assert_eq!((reached(), node.can_reach("127.0.0.1:7440")), ([true; 3], true), "without the rules");

    let network = |backend, allowed: &[&str]| NetworkSettings {
        backend,
        mtu: None,
        allow_from: allowed.iter().map(|report| report.parse().unwrap()).collect(),
    };
    node.load_rules(&render_rules(network(NetworkBackend::Vxlan, &[])));
    assert_eq!(reached(), [false, false, true], "by default");
    assert!(node.can_reach(POD_ADDRESS), "a kubelet's probe");
    assert!(!pod.can_reach("192.0.2.10:7440"), "a pod at the port of enrolment");
    // `kubectl port-forward` to a pod on the host's network does not reach the port, but a joining machine does.
    assert!(!node.can_reach("127.0.0.1:7440") && neighbour.can_reach("192.0.2.10:7440"));
    node.load_rules(&render_rules(network(NetworkBackend::HostGw, &[])));
    assert_eq!(reached(), [true, false, true], "with host-gw");
    node.load_rules(&render_rules(network(NetworkBackend::Wireguard, &["192.0.2.0/24"])));
    assert_eq!(reached(), [true; 3], "from a network that is allowed");

    // Sends packets through the pods' VXLAN, whose port accepts packets from every machine.
    neighbour.run_ip("link add tunnel type vxlan id 1 dstport 8472 remote 192.0.2.10");
    neighbour.run_ip("link set tunnel mtu 1400 up");
    neighbour.run_ip("neighbour replace 10.244.0.0 lladdr 02:6b:0a:f4:00:00 dev tunnel nud permanent");
    for address in ["10.244.0.5", "10.96.0.9"] {
        neighbour.run_ip(&format!("route replace {address} via 10.244.0.0 dev tunnel onlink src 192.0.2.1"));
    }
    node.load_rules("delete table inet kubeboot\n");
    assert_eq!(reached(), [true; 3], "by VXLAN, without the rules");
    node.load_rules(&render_rules(network(NetworkBackend::Vxlan, &[])));
    assert_eq!(reached(), [false, false, true], "by VXLAN");
}
