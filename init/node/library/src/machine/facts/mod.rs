//! Gathers [`Facts`]: reads the kernel's files, lists the addresses, and measures the write latency of `/var`
//! with a probe file.
//!
//! It writes nothing else, starts no process and sends no packet.

use std::fs;
use std::io::ErrorKind;
use std::time::Duration;

use base::paths;
use common::sys::clock;
use common::sys::error::{Context, HostError};
use common::sys::root::SystemRoot;
use common::sys::wait::{self, TimeoutError};
use configuration::settings::Settings;
use model::facts::{Clock, Dmi, Fact, Facts, MachineId, Network, NodeAddress, OTHER_LINKS_TIMEOUT, procfs};
use model::{plan, preflight};

mod kernel;
mod network;
mod release_mount;
mod sockets;
mod storage;
#[cfg(test)]
mod tests;

pub use network::Ipv4Addresses;

/// When to measure the write latency of `/var`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LatencyProbe {
    /// Only on a machine that is no node yet. A node that boots again has shown that its disk is fast enough.
    NewNodesOnly,
    /// Always, because a person asked for it.
    Always,
}

/// Gathers the facts of this machine. It never fails: a fact that can't be read contains the reason.
pub fn gather_facts_with(root: &SystemRoot, probe: LatencyProbe) -> Facts {
    gather_facts_from(root, probe, network::list_ipv4_addresses)
}

fn gather_facts_from(
    root: &SystemRoot,
    probe: LatencyProbe,
    list_ipv4: impl FnOnce() -> Result<Ipv4Addresses, HostError>,
) -> Facts {
    let belongs_to_cluster = plan::control_plane_spec::BOOTSTRAP_MARKERS.iter().any(|path| root.path(path).exists());
    let mounts = read_text(root, "/proc/self/mountinfo").into();
    Facts {
        belongs_to_cluster,
        // The plan reports a damaged record, because it manages the file. Until the bootstrap is complete, nothing
        // depends on the record, and an address that changed meanwhile is pinned again.
        pinned: belongs_to_cluster
            .then(|| serde_json::from_str(&read_text_or_empty(root, paths::NODE_IDENTITY)).ok())
            .flatten(),
        kernel: kernel::gather_kernel(root),
        cgroup_controllers: list_cgroup_controllers(root),
        memory: read_value(root, "/proc/meminfo", procfs::parse_memory_total),
        cpus: count_cpus(root),
        swap: list_swap_areas(root),
        var: storage::inspect_var(root, &mounts),
        write_latency: (probe == LatencyProbe::Always || !belongs_to_cluster)
            .then(|| storage::measure_write_latency(root).into()),
        clock: read_clock(root),
        host_name: read_text(root, "/proc/sys/kernel/hostname").map(|name| name.trim().to_owned()).into(),
        machine_id: read_text(root, "/etc/machine-id").map(|id| MachineId::new(&id)).into(),
        dmi: read_dmi(root),
        has_u_boot: crate::machine::has_u_boot(root),
        container: detect_container(root),
        network: network::gather_network(root, list_ipv4).into(),
        name_servers: list_name_servers(root),
        listening_sockets: sockets::list_listening_sockets(root).into(),
        release_mount: release_mount::inspect_release_mount(root, &mounts),
    }
}

/// Reads the interfaces, addresses and routes.
///
/// # Errors
/// Why they can't be read.
pub fn read_network(root: &SystemRoot) -> Result<Network, HostError> {
    network::gather_network(root, network::list_ipv4_addresses)
}

/// Waits until this machine has the address that its node will use, and no reason is left to wait longer. It
/// checks every `pause`, for at most `limit`, and updates the network in `facts`: at boot, the other facts are
/// known long before DHCP has answered.
///
/// # Errors
/// The time limit passed. The error contains the reason why there is no address; preflight reports the same with
/// its fix.
pub fn await_address(
    root: &SystemRoot,
    facts: &mut Facts,
    settings: &Settings,
    limit: Duration,
    pause: Duration,
) -> Result<NodeAddress, TimeoutError> {
    let result = await_address_with(facts, settings, limit, pause, || read_network(root).into());
    // The DHCP answer with the address also contains the name servers.
    facts.name_servers = list_name_servers(root);
    // systemd-networkd may not set the kernel's host name: that needs polkit, which the image lacks.
    if let Some(name) = result.as_ref().ok().and_then(|address| network::read_dhcp_host_name(root, &address.interface))
    {
        facts.adopt_dhcp_host_name(&name);
    }
    result
}

fn await_address_with(
    facts: &mut Facts,
    settings: &Settings,
    limit: Duration,
    pause: Duration,
    mut read_network: impl FnMut() -> Fact<Network>,
) -> Result<NodeAddress, TimeoutError> {
    let (start, mut first_seen) = (clock::monotonic(), None);
    let mut check_address = |facts: &Facts| {
        let address = facts.node_address(settings).map_err(|problem| problem.to_string())?;
        let now = clock::monotonic();
        let since = *first_seen.get_or_insert(now);
        match facts.check_network_ready(settings, &address) {
            Some(not_ready) if !not_ready.may_be_ignored(now.saturating_sub(since), now) => Err(not_ready.to_string()),
            _ => Ok(address),
        }
    };
    let condition = "the node's address";
    let outcome = wait::wait_until(condition, limit, pause, || {
        let result = check_address(facts).or_else(|_| {
            facts.network = read_network();
            check_address(facts)
        });
        let last_seen = match result {
            Ok(address) => return Ok(Ok(address)),
            Err(reason) => reason,
        };
        // Preflight rejects every address in this state. Its report helps more now than after the whole wait.
        let waited = clock::monotonic().saturating_sub(start);
        if !facts.belongs_to_cluster
            && waited >= OTHER_LINKS_TIMEOUT
            && !facts.unapplied_network_files(settings).is_empty()
        {
            return Ok(Err(TimeoutError { condition: condition.to_owned(), waited, last_seen }));
        }
        Err(last_seen)
    });
    outcome.flatten()
}

/// Reads the clock again. If its time is doubtful, waits for a time server for at most `limit`. `facts` then
/// contains the last reading. A machine that has just got its address usually reaches a time server within
/// seconds.
///
/// # Errors
/// No time server answered within the limit.
pub fn await_time_server(root: &SystemRoot, facts: &mut Facts, limit: Duration) -> Result<(), TimeoutError> {
    wait::wait_until("a time server", limit, Duration::from_millis(100), || {
        facts.clock = read_clock(root);
        match preflight::is_clock_doubtful(&facts.clock, clock::monotonic().as_secs()) {
            true => Err(format!(
                "the clock is at {} seconds since 1970, and no time server has confirmed it",
                facts.clock.now
            )),
            false => Ok(()),
        }
    })
}

/// Reads a file's text. An error names the file.
fn read_text(root: &SystemRoot, path: &str) -> Result<String, HostError> {
    fs::read_to_string(root.path(path)).context(format!("can't read {path}"))
}

/// Reads a file's text. Returns an empty text if the file can't be read, for example because the kernel or the
/// hardware lacks the feature.
fn read_text_or_empty(root: &SystemRoot, path: &str) -> String {
    fs::read_to_string(root.path(path)).unwrap_or_default()
}

/// Reads one value from a file's text.
fn read_value<T>(root: &SystemRoot, path: &str, parse: impl Fn(&str) -> Option<T>) -> Fact<T> {
    Fact::from(read_text(root, path)).and_then(|text| parse(text).ok_or_else(|| format!("found no value in {path}")))
}

/// Like [`read_text`], but returns an empty text if the file does not exist.
fn read_optional_text(root: &SystemRoot, path: &str) -> Result<String, HostError> {
    match fs::read_to_string(root.path(path)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(String::new()),
        result => result.context(format!("can't read {path}")),
    }
}

fn list_cgroup_controllers(root: &SystemRoot) -> Fact<std::collections::BTreeSet<String>> {
    read_optional_text(root, "/sys/fs/cgroup/cgroup.controllers")
        .map(|controllers| controllers.split_whitespace().map(str::to_owned).collect())
        .into()
}

fn count_cpus(root: &SystemRoot) -> Fact<u32> {
    // A kernel without SMP has no list of CPUs.
    match read_value(root, "/sys/devices/system/cpu/online", procfs::count_cpu_list) {
        Fact::Unknown(_) => read_value(root, "/proc/cpuinfo", procfs::count_cpuinfo_processors),
        known => known,
    }
}

fn list_swap_areas(root: &SystemRoot) -> Fact<Vec<model::facts::Swap>> {
    // A kernel without swap does not have this file.
    read_optional_text(root, "/proc/swaps").map(|swaps| procfs::parse_swaps(&swaps)).into()
}

fn read_clock(root: &SystemRoot) -> Clock {
    Clock {
        now: clock::unix_seconds(),
        image_time: clock::read_image_time(root),
        hardware_time: read_text_or_empty(root, "/sys/class/rtc/rtc0/since_epoch").trim().parse().ok(),
        // systemd-timesyncd creates this file, and so do other time services that systemd knows (systemd-timesyncd(8)).
        synchronized: root.path("/run/systemd/timesync/synchronized").exists(),
    }
}

fn read_dmi(root: &SystemRoot) -> Dmi {
    let field = |name: &str| read_text_or_empty(root, &format!("/sys/class/dmi/id/{name}")).trim().to_owned();
    Dmi { vendor: field("sys_vendor"), product: field("product_name"), uuid: field("product_uuid").to_lowercase() }
}

/// Detects whether the machine is a container. systemd's own record comes first, then the files that container
/// managers leave.
fn detect_container(root: &SystemRoot) -> Option<String> {
    let exists = |path: &str| root.path(path).exists();
    let recorded = read_text_or_empty(root, "/run/systemd/container").trim().to_owned();
    let release = read_text_or_empty(root, "/proc/sys/kernel/osrelease").to_lowercase();
    match () {
        () if !recorded.is_empty() => Some(recorded),
        () if release.contains("microsoft") => Some("wsl".into()),
        () if exists("/proc/vz") && !exists("/proc/bc") => Some("openvz".into()),
        () if exists("/.dockerenv") => Some("docker".into()),
        () if exists("/run/.containerenv") => Some("podman".into()),
        () => None,
    }
}

/// Lists the name servers behind a local stub resolver.
pub fn list_name_servers(root: &SystemRoot) -> Fact<Vec<std::net::IpAddr>> {
    const UPSTREAM_RESOLV_CONF: &str = "/run/systemd/resolve/resolv.conf";
    let servers = read_optional_text(root, "/etc/resolv.conf").map(|text| procfs::parse_name_servers(&text));
    match servers {
        // systemd-resolved's stub answers only this machine. The kubelet gives pods the servers behind it.
        Ok(servers)
            if servers.iter().all(std::net::IpAddr::is_loopback) && root.path(UPSTREAM_RESOLV_CONF).exists() =>
        {
            read_text(root, UPSTREAM_RESOLV_CONF).map(|text| procfs::parse_name_servers(&text)).into()
        }
        servers => servers.into(),
    }
}
