//! Observes the state that the health checks evaluate.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use base::api_objects::{Node, format_node_pods_path};
use base::fix::Problem;
use base::paths;
use common::sys::root::SystemRoot;
use common::sys::tcp::check_port;
use common::sys::{clock, files};
use model::health::{self, ExpectedState, ObservedPod, ObservedState, Outcome, observe_pods};
use model::kubernetes::authorization::REFUSAL;
use model::kubernetes::containerd::CONTAINER_STATE_DIR;
use model::kubernetes::static_pods::POD_PORTS;

use crate::api_client::{ApiClient, ApiError};
use crate::cluster::probe;
use crate::state::ThisNode;

/// etcd's health port on loopback, plain HTTP (`--listen-metrics-urls` in kubeadm).
const ETCD_HEALTH_PORT: u16 = 2381;
/// The seconds after which a kubelet has created a mirror pod, unless an admission policy or a webhook refuses it.
const MIRROR_POD_TIME: u64 = 90;
/// How long an admin waits for each answer of the API server. One on a busy machine needs several seconds.
const ANSWER_TIME: Duration = Duration::from_secs(10);
/// The same while etcd has no quorum, without which it is not ready.
const ANSWER_TIME_WITHOUT_QUORUM: Duration = Duration::from_millis(500);
const KUBE_PROXY_HEALTH_PORT: u16 = 10256;
/// API path of the endpoints of the Service kube-dns.
const DNS_ENDPOINTS_PATH: &str = "/apis/discovery.k8s.io/v1/namespaces/kube-system/endpointslices\
                             ?labelSelector=kubernetes.io%2Fservice-name%3Dkube-dns";
/// flanneld writes this file as soon as it has its subnet lease.
pub const FLANNEL_SUBNET_FILE: &str = "/run/flannel/subnet.env";

/// The kernel generates a new id at each boot (random(4)), and the kubelet reports it in its Node.
const BOOT_ID_FILE: &str = "/proc/sys/kernel/random/boot_id";

/// Reads the id of this boot. Returns an empty text if it can't be read, which matches no Node.
pub fn read_boot_id(root: &SystemRoot) -> String {
    let text = files::read_optional(&root.path(BOOT_ID_FILE)).ok().flatten().unwrap_or_default();
    String::from_utf8_lossy(&text).trim().to_owned()
}

/// Lists the ids of the containers that containerd has started since the machine booted.
fn list_started_containers(root: &SystemRoot) -> BTreeSet<String> {
    let folders = files::list_directory(&root.path(CONTAINER_STATE_DIR)).unwrap_or_default();
    let name = |path: std::path::PathBuf| Some(path.file_name()?.to_str()?.to_owned());
    folders.into_iter().filter_map(name).collect()
}

/// Lists the pods of `kube-system` on this node.
pub fn list_system_pods(root: &SystemRoot, api: &ApiClient, node: &str) -> Result<Vec<ObservedPod>, Problem> {
    let pods = api.list(&format_node_pods_path(Some("kube-system"), node)).map_err(|error| error.to_string())?;
    // List the containers after the pods: every container that the answer reports as running had started before.
    Ok(observe_pods(&pods, &list_started_containers(root)))
}

/// Observes the node and keeps the results, so that [`observe_pending`](Self::observe_pending) can skip what has
/// passed.
pub struct HealthObserver {
    api: ApiClient,
    expected: ExpectedState,
    /// Loopback address at which the node's services listen.
    loopback_address: IpAddr,
    /// Address of the cluster's DNS Service.
    dns_address: IpAddr,
    root: SystemRoot,
    observed: ObservedState,
}

impl HealthObserver {
    /// Creates an observer of this node.
    ///
    /// # Errors
    /// The kubeconfig can't be used.
    pub fn new(root: &SystemRoot, this_node: &ThisNode) -> Result<Self, ApiError> {
        Ok(HealthObserver {
            api: this_node.api_client(root)?,
            expected: this_node.expected_state(read_boot_id(root)),
            loopback_address: model::kubernetes::select_loopback_address(this_node.node.address),
            dns_address: model::kubernetes::select_dns_address(&this_node.settings),
            root: root.clone(),
            observed: ObservedState::default(),
        })
    }

    /// The state that the health checks expect.
    pub fn expected(&self) -> &ExpectedState {
        &self.expected
    }

    pub fn api(&self) -> &ApiClient {
        &self.api
    }

    /// The state that was observed last.
    pub fn observed(&self) -> &ObservedState {
        &self.observed
    }

    /// Returns whether the API server was ready when it was last asked.
    pub fn is_api_ready(&self) -> bool {
        has_passed(&self.observed.api)
    }

    /// Observes everything for an admin who waits, even if parts of it fail. An API server that is not ready is asked
    /// nothing more, nor is one that has hung, also by [`api`](Self::api). `lacks_quorum` is called only if this node's
    /// etcd fails.
    pub fn observe_all(&mut self, lacks_quorum: impl FnOnce() -> bool) {
        if self.is_control_plane() {
            self.observed.etcd = Some(self.check_endpoint(ETCD_HEALTH_PORT, "/readyz"));
        }
        self.observed.flannel = Some(self.read_flannel_lease());
        if self.expected.has_kube_proxy {
            self.observed.kube_proxy = Some(self.check_endpoint(KUBE_PROXY_HEALTH_PORT, "/healthz"));
        }
        let is_hopeless = matches!(self.observed.etcd, Some(Err(_))) && lacks_quorum();
        self.api.give_up_after(if is_hopeless { ANSWER_TIME_WITHOUT_QUORUM } else { ANSWER_TIME });
        let api = self.interpret_readyz(self.api.get_text("/readyz"));
        self.api.give_up_after(ANSWER_TIME);
        self.observed.node = Some(api.clone().and_then(|_| self.get_node()));
        self.observed.pods =
            Some(api.clone().and_then(|_| list_system_pods(&self.root, &self.api, &self.expected.node_name)));
        self.observed.hidden_static_pods = self.list_hidden_static_pods();
        if let Some(name) = &self.expected.dns_name {
            // Only a control plane asks the API server about the DNS.
            let needs_api = self.is_control_plane() && api.is_err();
            self.observed.dns = Some(if needs_api { api.clone() } else { self.check_dns(name) });
        }
        self.observed.api = Some(api);
    }

    /// Forgets all results and observes again. One lost DNS query is no failure.
    pub fn observe_for_trial(&mut self) {
        self.observed = ObservedState::default();
        self.observe_pending();
        if let (Some(Err(_)), Some(name)) = (&self.observed.dns, &self.expected.dns_name) {
            self.observed.dns = Some(self.check_dns(name));
        }
    }

    /// Observes what has not passed yet, in the order of dependencies: each part only after those that it needs have
    /// passed. A machine that starts a control plane has no CPU time to spare for requests that can't succeed yet.
    pub fn observe_pending(&mut self) {
        if !self.is_api_ready() {
            self.observed.api = Some(self.interpret_readyz(self.api.get_text("/readyz")));
        }
        if !self.is_api_ready() {
            return;
        }
        if !self.is_node_ready() {
            self.observed.node = Some(self.get_node());
        }
        if !self.is_node_ready() {
            return;
        }
        if self.is_control_plane() && !has_passed(&self.observed.etcd) {
            self.observed.etcd = Some(self.check_endpoint(ETCD_HEALTH_PORT, "/readyz"));
        }
        if self.expected.has_flannel && !has_passed(&self.observed.flannel) {
            self.observed.flannel = Some(self.read_flannel_lease());
        }
        if self.expected.has_kube_proxy && !has_passed(&self.observed.kube_proxy) {
            self.observed.kube_proxy = Some(self.check_endpoint(KUBE_PROXY_HEALTH_PORT, "/healthz"));
        }
        // Pods are listed every time, because a list does not show that another pod is still missing.
        self.observed.pods = Some(list_system_pods(&self.root, &self.api, &self.expected.node_name));
        self.observed.hidden_static_pods = self.list_hidden_static_pods();
        if let Some(name) = &self.expected.dns_name
            && !has_passed(&self.observed.dns)
        {
            self.observed.dns = Some(self.check_dns(name));
        }
    }

    fn is_control_plane(&self) -> bool {
        !self.expected.static_pods.is_empty()
    }

    fn is_node_ready(&self) -> bool {
        let Some(Ok(node)) = &self.observed.node else { return false };
        let has_block = !node.spec.pod_cidrs.is_empty() || !self.expected.has_flannel;
        node.status.node_info.boot_id == self.expected.boot_id && node.is_ready() && has_block
    }

    /// Sends a DNS query, but only if the Service has a ready endpoint: an unanswered query takes its whole timeout.
    fn check_dns(&self, name: &str) -> Outcome {
        // A worker has no permission to list the endpoints. In most cases the cluster's DNS has been running long
        // before a worker joins.
        if self.is_control_plane() {
            let slices = self.api.list(DNS_ENDPOINTS_PATH).map_err(|error| error.to_string())?;
            if !health::has_ready_endpoint(&slices) {
                return Err("the Service kube-dns has no ready endpoint".into());
            }
        }
        let server = self.dns_address;
        probe::resolve_name(server, name).map(|address| format!("{server} resolves {name} to {address}"))
    }

    fn interpret_readyz(&self, answer: Result<(u16, String), ApiError>) -> Outcome {
        match answer {
            Ok((200, _)) => Ok(format!("{} is ready", self.api.server())),
            Ok((_, body)) if body.contains(REFUSAL) => Err(format!(
                "{REFUSAL}, because this machine was removed from the cluster. To use it again, reset it, and let it join anew"
            ).into()),
            Ok((401, _)) => Err(format!(
                "{} refuses this node's certificate: the cluster has other keys, or a clock is wrong. For what the node \
                 does about it, see: kubeboot logs kubeboot-agent",
                self.api.server()
            ).into()),
            Ok((status, body)) => {
                Err(format!("{} answers {status}: {}", self.api.server(), extract_failed_checks(&body)).into())
            }
            Err(error) => Err(error.to_string().into()),
        }
    }

    fn get_node(&self) -> Result<Node, Problem> {
        match self.api.read_node(&self.expected.node_name) {
            Ok(Some(node)) => Ok(node),
            Ok(None) => Err(format!("the kubelet has not registered {} yet", self.expected.node_name).into()),
            Err(error) => Err(error.to_string().into()),
        }
    }

    /// Lists the static pods that listen on their ports, but have had no mirror pod for long.
    fn list_hidden_static_pods(&self) -> Vec<String> {
        let Some(Ok(pods)) = &self.observed.pods else { return Vec::new() };
        let is_hidden = |(name, port): &(&String, u16)| {
            let manifest = self.root.path(paths::MANIFESTS).join(format!("{name}.yaml")).metadata();
            let age = manifest.map_or(0, |it| it.mtime().unsigned_abs().abs_diff(clock::unix_seconds()));
            let listens = |address: &IpAddr| check_port((*address, *port).into()).is_ok();
            !pods.iter().any(|pod| pod.name == format!("{name}-{}", self.expected.node_name))
                && age > MIRROR_POD_TIME
                && [Ipv4Addr::LOCALHOST.into(), self.loopback_address].iter().any(listens)
        };
        self.expected.static_pods.iter().zip(POD_PORTS).filter(is_hidden).map(|(name, _)| name.clone()).collect()
    }

    fn check_endpoint(&self, port: u16, path: &str) -> Outcome {
        let address = SocketAddr::new(self.loopback_address, port);
        match probe::send_http_get(address, path) {
            Ok((200, _)) => Ok(format!("{address}{path} is healthy")),
            Ok((status, body)) => {
                Err(format!("{address}{path} answers {status}: {}", extract_failed_checks(&body)).into())
            }
            Err(error) => Err(format!("{address}{path}: {error}").into()),
        }
    }

    fn read_flannel_lease(&self) -> Outcome {
        let text = files::read_optional(&self.root.path(FLANNEL_SUBNET_FILE)).ok().flatten().unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let subnet = text.lines().find_map(|line| line.strip_prefix("FLANNEL_SUBNET="));
        subnet
            .map(|subnet| format!("flanneld serves {subnet}"))
            .ok_or_else(|| format!("no lease yet in {FLANNEL_SUBNET_FILE}").into())
    }
}

fn has_passed(answer: &Option<Outcome>) -> bool {
    matches!(answer, Some(Ok(_)))
}

/// Returns the failed checks of a verbose health response (`[-]etcd failed: …`), or its first line if there are
/// none.
fn extract_failed_checks(body: &str) -> String {
    let failed: Vec<&str> = body.lines().filter_map(|line| line.strip_prefix("[-]")).take(5).collect();
    if failed.is_empty() { body.lines().next().unwrap_or_default().to_owned() } else { failed.join(", ") }
}

#[cfg(test)]
mod tests {
    use crate::api_client::fake_server;
    use crate::cluster::health_checks::*;

    #[test]
    fn containers_of_this_boot_come_from_the_tmpfs() {
        let folder = tempfile::tempdir().unwrap();
        let root = SystemRoot::at(folder.path());
        assert!(list_started_containers(&root).is_empty());
        std::fs::create_dir_all(root.path(CONTAINER_STATE_DIR).join("0a1b")).unwrap();
        assert_eq!(list_started_containers(&root), BTreeSet::from(["0a1b".to_owned()]));
    }

    #[test]
    fn api_server_that_is_not_ready_is_asked_nothing_more() {
        let (authority, folder) = (common::sys::sample_authority::create_authority(), tempfile::tempdir().unwrap());
        let answers = vec![(500, "etcd failed".into()), (200, "unused".into())];
        let (url, server) = fake_server::start_server(&authority, answers);
        let expected = ExpectedState {
            node_name: "w-1".to_owned(),
            boot_id: String::new(),
            kubelet_version: String::new(),
            static_pods: Vec::new(),
            has_kube_proxy: false,
            has_flannel: false,
            dns_name: None,
        };
        let mut observer = HealthObserver {
            api: fake_server::create_client(&authority, &url),
            expected,
            loopback_address: Ipv4Addr::LOCALHOST.into(),
            dns_address: Ipv4Addr::LOCALHOST.into(),
            root: SystemRoot::at(folder.path()),
            observed: ObservedState::default(),
        };
        observer.observe_all(|| false);
        assert!(matches!(&observer.observed().node, Some(Err(finding)) if finding.contains("etcd failed")));
        observer.api().get_text("/end").unwrap();
        assert_eq!(server.join().unwrap(), ["GET /readyz", "GET /end"]);
    }

    #[test]
    fn boot_id_is_read_or_empty() {
        assert_eq!(read_boot_id(&SystemRoot::host()).len(), 36);
        assert_eq!(read_boot_id(&SystemRoot::at(tempfile::tempdir().unwrap().path())), "");
    }

    #[test]
    fn only_failed_checks_are_shown() {
        let body = "[+]ping ok\n[-]poststarthook/rbac/bootstrap-roles failed: reason withheld\nreadyz check failed\n";
        assert_eq!(extract_failed_checks(body), "poststarthook/rbac/bootstrap-roles failed: reason withheld");
        assert_eq!(extract_failed_checks("no leader\nx"), "no leader");
    }
}
