//! The probe pod of a trial. Starting it takes the kubelet, containerd, the shim, runc and the CNI plugins; its packets
//! take the rules of kube-proxy and the routes of flanneld.

use std::convert::Infallible;
use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::time::Duration;

use model::health::{HealthCheckResult, ObservedPod};
use model::hex::encode_hex;
use model::paths;
use model::settings::Settings;
use model::upgrade::checks::{PROBE_POD_NAME, PROBE_PORT, build_probe_pod};

use crate::sys::root::SystemRoot;
use crate::sys::tcp::check_port;
use crate::sys::{files, random};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// kube-proxy picks an endpoint for each connection, so several are needed to reach the pods on other nodes.
const CONNECTIONS_PER_CHECK: usize = 4;

/// Inside the pod: answers each connection with the results of connecting to the Services of the API and of DNS.
pub fn serve_results(api: SocketAddr, dns: Option<SocketAddr>) -> io::Result<Infallible> {
    let unspecified: IpAddr = if api.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let listener = TcpListener::bind((unspecified, PROBE_PORT))?;
    loop {
        let (mut client, peer) = listener.accept()?;
        // Other pods must not keep the probe busy, and so fail a trial. The node connects from its bridge.
        if !client.local_addr().is_ok_and(|own| find_gateway(own.ip()) == peer.ip()) {
            continue;
        }
        let mut results = vec![HealthCheckResult::new("service", check_port(api))];
        let check_endpoints = |dns| (0..CONNECTIONS_PER_CHECK).try_fold(String::new(), |_, _| check_port(dns));
        results.extend(dns.map(|dns| HealthCheckResult::new("pod-network", check_endpoints(dns))));
        let _ = client.write_all(&serde_json::to_vec(&results)?);
    }
}

/// Returns the first address of a pod's node network, a /24 or a /64.
fn find_gateway(pod: IpAddr) -> IpAddr {
    match pod {
        IpAddr::V4(pod) => Ipv4Addr::from_bits(pod.to_bits() >> 8 << 8 | 1).into(),
        IpAddr::V6(pod) => Ipv6Addr::from_bits(pod.to_bits() >> 64 << 64 | 1).into(),
    }
}

/// A static pod that exists until this value is dropped. Its name is new, so no earlier report can stand for it.
pub struct ProbePod {
    manifest: PathBuf,
    name: String,
}

/// Removes the probe pods of a supervisor that was killed.
pub fn remove_leftovers(root: &SystemRoot) {
    for manifest in files::list_directory(&root.path(paths::MANIFESTS)).unwrap_or_default() {
        if manifest.to_string_lossy().contains(PROBE_POD_NAME) {
            let _ = files::remove_file(&manifest);
        }
    }
}

impl ProbePod {
    pub fn start(root: &SystemRoot, settings: &Settings) -> io::Result<Self> {
        let name = format!("{PROBE_POD_NAME}-{}", encode_hex(&random::generate_bytes::<4>()));
        let manifest = root.path(paths::MANIFESTS).join(format!("{name}.yaml"));
        files::write_volatile(&manifest, build_probe_pod(&name, settings).to_string().as_bytes(), 0o600)?;
        Ok(ProbePod { manifest, name })
    }

    /// Returns whether the kubelet has started the pod's container a second time.
    pub fn has_restarted(&self, root: &SystemRoot) -> bool {
        let pods = files::list_directory(&root.path("/var/log/pods")).unwrap_or_default();
        let prefix = format!("/kube-system_{}", self.name);
        pods.iter().any(|pod| pod.to_string_lossy().contains(&prefix) && files::exists(&pod.join("probe/1.log")))
    }

    /// Returns the check `new-pod`, and with `sends_packets` the checks that the pod runs.
    pub fn run_checks(&self, pods: &[ObservedPod], sends_packets: bool) -> Vec<HealthCheckResult> {
        let answer = match pods.iter().find(|pod| pod.name.starts_with(&self.name)).map(|pod| (pod, pod.address)) {
            Some((pod, _)) if pod.is_running() && !sends_packets => Ok(Vec::new()),
            Some((pod, Some(address))) if pod.is_running() => {
                fetch_results(address).map_err(|error| format!("the pod at {address} does not answer: {error}"))
            }
            Some((pod, _)) => Err(format!("{} is {}", pod.name, pod.describe_state())),
            None => Err(format!("the kubelet has not reported {}", self.name)),
        };
        let started = answer.as_ref().map(|_| format!("{} runs", self.name)).map_err(Clone::clone);
        [vec![HealthCheckResult::new("new-pod", started)], answer.unwrap_or_default()].concat()
    }
}

impl Drop for ProbePod {
    fn drop(&mut self) {
        let _ = files::remove_file(&self.manifest);
    }
}

fn fetch_results(address: IpAddr) -> io::Result<Vec<HealthCheckResult>> {
    let stream = TcpStream::connect_timeout(&SocketAddr::new(address, PROBE_PORT), CONNECT_TIMEOUT)?;
    stream.set_read_timeout(Some(3 * CONNECT_TIMEOUT))?;
    Ok(serde_json::from_reader(io::BufReader::new(stream.take(4096)))?)
}
