//! Gathers facts from a directory that stands for a machine, and from the machine that runs the tests.

use std::fs;
use std::net::IpAddr;
use std::os::unix::fs::symlink;

use model::facts::{InterfaceAddress, KernelVersion, ModuleState, sample};

use crate::machine::facts::*;

/// A directory with the files of a small virtual machine.
struct FakeMachine(tempfile::TempDir);

impl FakeMachine {
    fn new() -> Self {
        let machine = FakeMachine(tempfile::tempdir().expect("a folder"));
        for (path, contents) in [
            ("/proc/sys/kernel/osrelease", "6.12.57+deb13-amd64\n"),
            ("/proc/sys/kernel/hostname", "node-a\n"),
            ("/proc/filesystems", "nodev\ttmpfs\n\text4\n\terofs\n"),
            ("/proc/meminfo", "MemTotal:        2014440 kB\nMemFree:          100 kB\n"),
            ("/proc/swaps", "Filename Type Size Used Priority\n/dev/sda3 partition 2097148 0 -2\n"),
            ("/proc/self/mountinfo", MOUNTINFO),
            ("/proc/net/route", ROUTE_TABLE),
            ("/proc/net/tcp", TCP_TABLE),
            ("/sys/devices/system/cpu/online", "0-1\n"),
            ("/sys/fs/cgroup/cgroup.controllers", "cpu io memory pids\n"),
            ("/sys/class/rtc/rtc0/since_epoch", "1796000000\n"),
            ("/sys/class/dmi/id/product_uuid", "7D1C1E7E-7F3C-4A9E-9A53-0A51D8F1C001\n"),
            ("/sys/class/net/eth0/mtu", "1500\n"),
            ("/sys/class/net/eth0/address", "52:54:00:aa:bb:01\n"),
            ("/sys/class/net/veth1234/mtu", "1450\n"),
            ("/sys/module/bridge/version", "2.3\n"),
            (
                "/lib/modules/6.12.57+deb13-amd64/modules.builtin",
                "kernel/fs/ext4/ext4.ko\nkernel/drivers/net/veth.ko\n",
            ),
            (
                "/lib/modules/6.12.57+deb13-amd64/modules.dep",
                "kernel/net/bridge/br_netfilter.ko.xz: kernel/net/bridge/bridge.ko.xz\nkernel/drivers/md/dm-verity.ko.xz:\n",
            ),
            ("/etc/machine-id", "4c4c45440051331080344b4c04563332\n"),
            ("/etc/resolv.conf", "nameserver 127.0.0.53\n"),
            ("/run/systemd/resolve/resolv.conf", "nameserver 10.0.2.3\n"),
            ("/run/kubeboot/slot/bin/etcd", ""),
            ("/proc/77/comm", "nginx\n"),
            ("/proc/78/comm", "bash\n"),
            ("/usr/lib/os-release", "ID=debian\n"),
        ] {
            machine.write_file(path, contents);
        }
        machine.write_file(paths::ACTIVE_RELEASE, &serde_json::to_string(&sample::active_release()).expect("JSON"));
        fs::create_dir_all(machine.root().path("/var/lib")).expect("a folder");
        fs::create_dir_all(machine.root().path("/proc/77/fd")).expect("a folder");
        symlink("/usr/sbin/nginx", machine.root().path("/proc/77/exe")).expect("a link");
        symlink("/dev/null", machine.root().path("/proc/77/fd/0")).expect("a link");
        symlink("socket:[4711]", machine.root().path("/proc/77/fd/3")).expect("a link");
        machine
    }

    fn root(&self) -> SystemRoot {
        SystemRoot::at(self.0.path())
    }

    fn write_file(&self, path: &str, contents: &str) {
        let path = self.root().path(path);
        fs::create_dir_all(path.parent().expect("a folder")).expect("a folder");
        fs::write(path, contents).expect("a file");
    }

    fn remove_file(&self, path: &str) {
        fs::remove_file(self.root().path(path)).expect("a file");
    }

    fn gather_facts(&self) -> Facts {
        let address = |ip: [u8; 4], prefix| InterfaceAddress { ip: IpAddr::V4(ip.into()), prefix };
        let ipv4 =
            vec![("lo".to_owned(), address([127, 0, 0, 1], 8)), ("eth0".to_owned(), address([10, 0, 2, 15], 24))];
        gather_facts_from(&self.root(), LatencyProbe::NewNodesOnly, || Ok(ipv4))
    }
}

const MOUNTINFO: &str = "\
22 1 254:0 / / ro,relatime - erofs /dev/dm-0 ro
30 22 254:5 / /var rw,relatime shared:5 - ext4 /dev/vda5 rw
31 22 7:0 / /run/kubeboot/slot ro,relatime - erofs /dev/loop0 ro
";

const ROUTE_TABLE: &str = "\
Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT
eth0\t00000000\t0202000A\t0003\t0\t0\t1024\t00000000\t0\t0\t0
";

const TCP_TABLE: &str = "\
  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 00000000:192B 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 4711 1 x
   1: 00000000:0016 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 4712 1 x
";

#[test]
fn facts_match_the_files_of_the_machine() {
    let machine = FakeMachine::new();
    let facts = machine.gather_facts();
    assert!(!facts.belongs_to_cluster);
    assert_eq!(facts.kernel.version(), Some(KernelVersion(6, 12)));
    assert_eq!(facts.memory, Fact::Known(2014440 * 1024));
    assert_eq!(facts.cpus, Fact::Known(2));
    assert_eq!(facts.host_name, Fact::Known("node-a".into()));
    assert_eq!(facts.machine_id.known().and_then(MachineId::problem), None);
    assert_eq!(facts.dmi.uuid, "7d1c1e7e-7f3c-4a9e-9a53-0a51d8f1c001");
    assert_eq!(facts.container, None);
    assert_eq!(facts.clock.hardware_time, Some(1_796_000_000));
    assert!(facts.clock.image_time > 1_700_000_000, "the time stamp of os-release");
    assert!(!facts.clock.synchronized);
    let controllers = facts.cgroup_controllers.known().expect("a list");
    assert_eq!(controllers.iter().map(String::as_str).collect::<Vec<_>>(), ["cpu", "io", "memory", "pids"]);
    let swap = facts.swap.known().expect("a list");
    assert_eq!((swap[0].path.as_str(), swap[0].bytes), ("/dev/sda3", 2097148 * 1024));
    let var = facts.var.known().expect("a file system");
    assert_eq!((var.fs_type.as_str(), var.source.as_str(), var.read_only), ("ext4", "/dev/vda5", false));
    assert!(var.total >= var.available && var.available > 0);
    assert!(matches!(facts.write_latency, Some(Fact::Known(latency)) if latency.writes > 0));
}

#[test]
fn module_state_comes_from_every_list_of_the_kernel() {
    let machine = FakeMachine::new();
    let kernel = machine.gather_facts().kernel;
    assert_eq!(kernel.module_state("erofs"), ModuleState::BuiltIn, "from /proc/filesystems");
    assert_eq!(kernel.module_state("bridge"), ModuleState::Loaded);
    assert_eq!(kernel.module_state("veth"), ModuleState::BuiltIn);
    assert_eq!(kernel.module_state("br_netfilter"), ModuleState::Loadable);
    assert_eq!(kernel.module_state("dm_verity"), ModuleState::Loadable, "the list says dm-verity");
    assert_eq!(kernel.module_state("wireguard"), ModuleState::Missing);
    machine.remove_file("/lib/modules/6.12.57+deb13-amd64/modules.builtin");
    let kernel = machine.gather_facts().kernel;
    assert_eq!(kernel.module_state("wireguard"), ModuleState::Unknown);
    assert_eq!(kernel.module_state("bridge"), ModuleState::Loaded);
}

#[test]
fn interfaces_without_address_and_route_are_omitted() {
    let machine = FakeMachine::new();
    let facts = machine.gather_facts();
    let network = facts.network.known().expect("a network");
    let names: Vec<&str> = network.interfaces.iter().map(|interface| interface.name.as_str()).collect();
    assert_eq!(names, ["eth0"]);
    assert_eq!((network.interfaces[0].mtu, network.interfaces[0].mac.as_str()), (1500, "52:54:00:aa:bb:01"));
    let address = facts.node_address(&sample::settings()).expect("an address");
    assert_eq!((address.ip.to_string().as_str(), address.interface.as_str()), ("10.0.2.15", "eth0"));
    assert_eq!(facts.name_servers, Fact::Known(vec![IpAddr::V4([10, 0, 2, 3].into())]), "not the stub resolver");
}

#[test]
fn only_reserved_ports_are_listed_with_their_process() {
    let listening = FakeMachine::new().gather_facts().listening_sockets;
    let sockets = listening.known().expect("a list");
    assert_eq!(sockets.len(), 1);
    let owner = sockets[0].owner.as_ref().expect("a process");
    assert_eq!((sockets[0].port, owner.pid), (6443, 77));
    assert_eq!((owner.name.as_str(), owner.program.as_str()), ("nginx", "/usr/sbin/nginx"));
}

#[test]
fn release_mount_lists_missing_programs() {
    let machine = FakeMachine::new();
    let facts = machine.gather_facts();
    let mount = facts.release_mount.known().expect("a release mount");
    assert_eq!((mount.fs_type.as_deref(), mount.read_only), (Some("erofs"), true));
    assert_eq!(mount.record, Some(Fact::Known(sample::active_release())));
    assert!(
        mount.missing_programs.contains(&"bin/kubelet".to_owned())
            && !mount.missing_programs.contains(&"bin/etcd".to_owned())
    );
    machine.write_file("/run/kubeboot/active-release.json", "{");
    let facts = machine.gather_facts();
    let record = facts.release_mount.known().and_then(|mount| mount.record.clone());
    assert!(
        matches!(record, Some(Fact::Unknown(reason)) if reason.starts_with("/run/kubeboot/active-release.json can't be parsed: "))
    );
    machine.write_file("/proc/self/mountinfo", "22 1 254:0 / / ro,relatime - erofs /dev/dm-0 ro\n");
    assert_eq!(machine.gather_facts().release_mount, Fact::Known(model::facts::ReleaseMount::default()));
}

#[test]
fn node_that_boots_again_skips_the_latency_probe() {
    let machine = FakeMachine::new();
    machine.write_file(paths::CLUSTER_RECORD, "{}");
    machine.write_file(paths::NODE_IDENTITY, r#"{"name":"node-p","address":"10.0.2.15","machine-id":"x"}"#);
    let before_bootstrap = machine.gather_facts();
    assert!(!before_bootstrap.belongs_to_cluster && before_bootstrap.write_latency.is_some());
    assert_eq!(before_bootstrap.pinned, None, "nothing depends on it until the bootstrap is complete");
    machine.write_file(paths::PINNED_SETTINGS, "{}");
    let facts = machine.gather_facts();
    assert!(facts.belongs_to_cluster);
    assert_eq!(facts.pinned.map(|pinned| pinned.name).as_deref(), Some("node-p"));
    assert_eq!(facts.write_latency, None);
    let always = gather_facts_from(&machine.root(), LatencyProbe::Always, || Ok(vec![]));
    assert!(matches!(always.write_latency, Some(Fact::Known(_))));
}

#[test]
fn each_kind_of_container_is_detected() {
    let machine = FakeMachine::new();
    machine.write_file("/run/.containerenv", "");
    assert_eq!(machine.gather_facts().container.as_deref(), Some("podman"));
    machine.write_file("/.dockerenv", "");
    assert_eq!(machine.gather_facts().container.as_deref(), Some("docker"));
    machine.write_file("/proc/vz/version", "");
    assert_eq!(machine.gather_facts().container.as_deref(), Some("openvz"));
    machine.write_file("/proc/sys/kernel/osrelease", "5.15.167.4-microsoft-standard-WSL2\n");
    assert_eq!(machine.gather_facts().container.as_deref(), Some("wsl"));
    machine.write_file("/run/systemd/container", "lxc\n");
    assert_eq!(machine.gather_facts().container.as_deref(), Some("lxc"));
}

#[test]
fn missing_files_make_single_facts_unknown() {
    let folder = tempfile::tempdir().expect("a folder");
    let facts = gather_facts_from(&SystemRoot::at(folder.path()), LatencyProbe::NewNodesOnly, || {
        Err(HostError::unexpected("no addresses"))
    });
    let unknown = [
        facts.memory.known().is_none(),
        facts.cpus.known().is_none(),
        facts.var.known().is_none(),
        facts.host_name.known().is_none(),
        facts.machine_id.known().is_none(),
        facts.listening_sockets.known().is_none(),
        facts.release_mount.known().is_none(),
    ];
    assert_eq!(unknown, [true; 7]);
    assert_eq!(facts.network, Fact::Unknown("no addresses".into()));
    assert!(matches!(&facts.memory, Fact::Unknown(reason) if reason.starts_with("can't read /proc/meminfo: ")));
    assert_eq!(facts.cgroup_controllers, Fact::Known(Default::default()), "cgroup v1 has no such file");
    assert_eq!(facts.swap, Fact::Known(vec![]), "a kernel without swap has no such file");
}

#[test]
fn facts_of_the_machine_that_runs_the_tests_are_known() {
    let facts = gather_facts_from(&SystemRoot::host(), LatencyProbe::NewNodesOnly, network::list_ipv4_addresses);
    assert!(facts.memory.known().is_some_and(|bytes| *bytes > 64 << 20), "{:?}", facts.memory);
    assert!(facts.cpus.known().is_some_and(|count| *count >= 1), "{:?}", facts.cpus);
    assert!(facts.var.known().is_some(), "{:?}", facts.var);
    assert!(facts.kernel.version().is_some(), "{:?}", facts.kernel.release);
    assert!(facts.listening_sockets.known().is_some(), "{:?}", facts.listening_sockets);
    let network = facts.network.known().expect("a network");
    let loopback = IpAddr::V4([127, 0, 0, 1].into());
    let has =
        |ip: IpAddr| network.interfaces.iter().any(|interface| interface.addresses.iter().any(|own| own.ip == ip));
    assert!(has(loopback), "{network:?}");
    assert!(facts.clock.now > 1_767_225_600);
}

#[test]
fn socket_of_this_process_is_listed_with_its_owner() {
    let number = model::facts::ports::RESERVED_PORTS.iter().map(|port| port.number);
    let Some(listener) = number.filter_map(|port| std::net::TcpListener::bind(("127.0.0.1", port)).ok()).next() else {
        panic!("expected one of the node's ports to be free on this machine");
    };
    let port = listener.local_addr().expect("an address").port();
    let facts = gather_facts_from(&SystemRoot::host(), LatencyProbe::NewNodesOnly, network::list_ipv4_addresses);
    let sockets = facts.listening_sockets.known().expect("a list");
    let own = |socket: &&model::facts::ListeningSocket| {
        socket.port == port && socket.owner.as_ref().is_some_and(|owner| owner.pid == std::process::id())
    };
    assert!(sockets.iter().any(|socket| own(&socket)), "{sockets:?}");
}

#[test]
fn await_address_returns_an_address_that_comes_later() {
    let (mut facts, settings) = (sample::facts(), sample::settings());
    let (mut reads, complete) = (0, sample::network());
    facts.network = Fact::Known(Network::default());
    let address = await_address_with(&mut facts, &settings, Duration::from_secs(10), Duration::from_millis(1), || {
        reads += 1;
        Fact::Known(if reads < 3 { Network::default() } else { complete.clone() })
    });
    assert_eq!(address.map(|address| address.interface).as_deref(), Ok("eth0"));
    assert_eq!((reads, facts.network), (3, Fact::Known(complete)));
}

#[test]
fn await_address_times_out_with_the_reason() {
    let (mut facts, settings) = (sample::facts(), sample::settings());
    facts.network = Fact::Known(Network::default());
    let read_network = || Fact::Known(Network::default());
    let error = await_address_with(&mut facts, &settings, Duration::ZERO, Duration::ZERO, read_network)
        .expect_err("no address");
    assert_eq!((error.condition.as_str(), error.last_seen.as_str()), ("the node's address", "no default route"));
}

#[test]
fn address_that_a_network_config_will_replace_is_not_taken() {
    let (mut facts, mut settings) = (sample::facts(), sample::settings());
    let text = "# x\n[Match]\nName=eth0\n\n[Network]\nDHCP=no\n".to_owned();
    settings.os.network = vec![configuration::settings::NetworkdFile { name: "10-kubeboot-eth0.network".into(), text }];
    let machine = FakeMachine::new();
    machine.write_file("/sys/class/net/eth0/ifindex", "2\n");
    machine.write_file("/sys/class/net/eth0/type", "1\n");
    machine.write_file("/sys/class/net/eth0/carrier", "1\n");
    let write_link_state = |admin_state: &str, file: &str| {
        let file = format!(
            "# private\nADMIN_STATE={admin_state}\nOPER_STATE=routable\nNETWORK_FILE=/run/systemd/network/{file}\n"
        );
        machine.write_file("/run/systemd/netif/links/2", &file);
    };
    let mut reads = 0;
    facts.network = Fact::Known(Network::default());
    let address = await_address_with(&mut facts, &settings, Duration::from_secs(10), Duration::from_millis(1), || {
        reads += 1;
        match reads {
            1 => write_link_state("configured", "80-kubeboot-ethernet.network"),
            2 => write_link_state("configuring", "10-kubeboot-eth0.network"),
            _ => write_link_state("configured", "10-kubeboot-eth0.network"),
        }
        machine.gather_facts().network
    });
    assert_eq!(address.map(|address| address.interface).as_deref(), Ok("eth0"));
    assert_eq!(reads, 3);
}

/// Otherwise the address from DHCP would pass for the one that the network-config has set since.
#[test]
fn link_counts_as_configured_only_if_it_was_before_its_addresses_were_read() {
    let machine = FakeMachine::new();
    machine.write_file("/sys/class/net/eth0/ifindex", "2\n");
    let write_state = |state: &str| machine.write_file("/run/systemd/netif/links/2", &format!("ADMIN_STATE={state}\n"));
    write_state("configuring");
    let facts = gather_facts_from(&machine.root(), LatencyProbe::NewNodesOnly, || {
        write_state("configured");
        Ok(Vec::new())
    });
    assert_eq!(facts.network.known().unwrap().links[0].state, "configuring");
}

/// The configuration names `eth0`, but the interface is `enp0s4`. Otherwise the address from DHCP would be pinned
/// instead of the configured one.
#[test]
fn no_address_is_taken_while_a_config_matches_no_interface() {
    let (mut facts, mut settings) = (sample::facts(), sample::settings());
    let text = "[Match]\nName=eth0\n\n[Network]\nDHCP=no\nAddress=10.0.2.50/24\n".to_owned();
    settings.os.network =
        vec![configuration::settings::NetworkdFile { name: "10-kubeboot-000-eth0.network".into(), text }];
    let mut network = sample::network();
    network.links = vec![model::facts::NetworkdLink {
        name: "enp0s4".into(),
        mac: "52:54:00:aa:bb:01".into(),
        is_ethernet: true,
        has_carrier: true,
        state: "configured".into(),
        network_file: "80-kubeboot-ethernet.network".into(),
    }];
    network.interfaces[1].name = "enp0s4".into();
    network.routes.iter_mut().for_each(|route| route.interface = "enp0s4".into());
    facts.network = Fact::Known(network.clone());
    let read_network = || Fact::Known(network.clone());
    let error = await_address_with(&mut facts, &settings, Duration::ZERO, Duration::ZERO, read_network)
        .expect_err("no address");
    assert!(error.last_seen.contains("10-kubeboot-000-eth0.network"), "{error}");
    facts.belongs_to_cluster = true;
    let address = await_address_with(&mut facts, &settings, Duration::ZERO, Duration::ZERO, read_network);
    assert_eq!(address.map(|address| address.interface).as_deref(), Ok("enp0s4"), "an existing node ignores it");
}

#[test]
fn doubtful_clock_is_accepted_after_a_time_server_answered() {
    let machine = FakeMachine::new();
    machine.write_file("/sys/class/rtc/rtc0/since_epoch", "12\n");
    let mut facts = machine.gather_facts();
    let error = await_time_server(&machine.root(), &mut facts, Duration::ZERO).expect_err("no time server");
    assert_eq!(error.condition, "a time server");
    machine.write_file("/run/systemd/timesync/synchronized", "");
    assert_eq!(await_time_server(&machine.root(), &mut facts, Duration::ZERO), Ok(()));
    assert!(facts.clock.synchronized, "the facts contain the last reading");
}
