//! A cluster whose nodes have their own files, credentials, watches and agents. The test plays the kubelets and the
//! supervisors, and runs each round of an agent itself, so that counts of requests don't depend on the host's speed.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use base::api_objects::CONTROL_PLANE_LABEL;
use base::certificates::profile::build_node_specs;
use base::paths;
use common::pki::{CertificateSigner, PemKeyPair};
use common::sys::environment::read_variable;
use common::sys::root::SystemRoot;
use common::sys::{clock, files, wait};
use configuration::settings::Role;
use coordination::rollout::commands::{CommandRefusal, UpgradeCommand};
use coordination::rollout::object::UpgradeObject;
use coordination::rollout::plan::RolloutInputs;
use model::kubernetes::kubeconfig::{KUBELET_PATH, render_with_embedded_credentials};
use model::slots::{ReleaseLocation, SlotEvent};
use model::upgrade::UpgradeOptions;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use node::api_client::{ApiClient, RenewableApiClient};
use node::release::release_store::{ReleaseStore, write_active_release};
use node::release::sample::TestMachine;
use node::sample_cluster::{
    API_PORT, TestProcess, create_admin_client, create_founder, start_etcd_and_api_server, wait_for_api,
};
use node::state::ThisNode;
use node::upgrade::cluster::rollout::RolloutRequest;
use node::upgrade::cluster::store;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::agent::rollout::{Participant, Pause};
use crate::boot::slot::activate_release;

const SUPER_ADMIN_KUBECONFIG: &str = "/etc/kubernetes/super-admin.conf";

pub struct TestCluster {
    /// The nodes that are on: `cp-0` and up, and `worker-000` and up.
    pub nodes: BTreeMap<String, TestNode>,
    pub api: Arc<ApiClient>,
    _servers: [TestProcess; 2],
    _folder: TempDir,
}

pub struct TestNode {
    pub machine: TestMachine,
    pub agent: Participant,
}

impl TestCluster {
    /// Returns when every node is Ready, runs build 1, and has said so.
    pub fn start(control_planes: usize, workers: usize) -> Self {
        Self::start_with(control_planes, workers, |_, _| {})
    }

    /// `prepare` gets each machine and its name before it boots.
    pub fn start_with(control_planes: usize, workers: usize, prepare: fn(&str, &TestMachine)) -> Self {
        // Each node has two connections and a runtime.
        let (_, limit) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        setrlimit(Resource::RLIMIT_NOFILE, limit, limit).unwrap();
        let folder = tempfile::tempdir().unwrap();
        let root = SystemRoot::at(folder.path().join("root"));
        let founder = create_founder(&root);
        let programs = ["ETCD", "KUBE_APISERVER"].map(|name| PathBuf::from(read_variable(name).expect(name)));
        let servers = start_etcd_and_api_server(&root, &programs, folder.path());
        let api = create_admin_client(&root);
        wait_for_api(&api, folder.path());
        let control_planes = (0..control_planes).map(|index| (format!("cp-{index}"), Role::Init));
        let workers = (0..workers).map(|index| (format!("worker-{index:03}"), Role::Worker));
        let start_node = |(name, role): (String, Role)| {
            api.post("/api/v1/nodes", &build_node_object(&name, role)).unwrap();
            let machine = TestMachine::create().with_records(&founder, &name, role);
            write_kubeconfig(&machine, &root, &name, role);
            prepare(&name, &machine);
            (name, TestNode::start(machine))
        };
        let nodes = map_in_parallel(control_planes.chain(workers), start_node).into_iter().collect();
        TestCluster { nodes, api, _servers: servers, _folder: folder }
    }

    /// Requests the upgrade as an admin does. Nodes can't reach each other, so each one has the file already, and finds
    /// its own address among the sources.
    pub fn start_rollout(&mut self, file: Vec<u8>) {
        self.start_rollout_of(vec![file]);
    }

    pub fn start_rollout_of(&mut self, files: Vec<Vec<u8>>) {
        let store = |mut file: Vec<u8>| {
            Vec::from_iter(self.nodes.values().map(|node| node.machine.store_release(&mut file).unwrap())).remove(0)
        };
        let inputs = RolloutInputs::from_releases(files.into_iter().map(store), UpgradeOptions::DEFAULT).unwrap();
        let Participant { root, this_node, .. } = &self.nodes["cp-0"].agent;
        let (request, plan) = RolloutRequest::prepare(root, this_node, inputs, 0).unwrap();
        assert_eq!(plan.refusals, []);
        let number = request.start(root, Some("ann")).unwrap().unwrap();
        let is_known = |node: &TestNode| node.read_object().state.rollout.is_some_and(|it| it.number == number);
        for node in self.nodes.values_mut().filter(|node| node.is_control_plane()) {
            node.run_until("it knows the rollout", is_known);
        }
    }

    pub fn send_command(&self, command: UpgradeCommand) -> Result<(), CommandRefusal> {
        send_command(&self.api, &command)
    }

    pub fn read_object(&self) -> UpgradeObject {
        store::read_object(&self.api).unwrap()
    }

    /// Lets all control planes race to end and grant leases. Returns the holders, once those that are on have begun.
    pub fn advance(&mut self) -> Vec<String> {
        map_in_parallel(self.nodes.values_mut().filter(|node| node.is_control_plane()), TestNode::run_round);
        let leases = self.read_object().state.leases;
        map_in_parallel(&mut self.nodes, |(name, node)| {
            match leases.contains_key(name) {
                true => node.run_until(&format!("{name} begins its step"), TestNode::is_upgrading),
                false if !node.is_control_plane() => node.run_if_woken(),
                false => {}
            }
            assert_eq!(node.is_upgrading(), leases.contains_key(name), "{name}");
        });
        leases.into_keys().collect()
    }

    pub fn end_trials(&mut self, names: &[String], verdict: &[SlotEvent]) {
        let nodes = self.nodes.iter_mut().filter(|(name, _)| names.contains(name));
        assert_eq!(map_in_parallel(nodes, |(_, node)| node.end_trial(verdict)).len(), names.len());
    }

    pub fn switch_off(&mut self, name: &str) -> TestNode {
        self.set_ready(name, false);
        self.nodes.remove(name).unwrap()
    }

    pub fn switch_on(&mut self, node: TestNode) {
        let name = node.agent.this_node.node.name.clone();
        self.set_ready(&name, true);
        self.nodes.insert(name, node);
    }

    fn set_ready(&self, name: &str, is_ready: bool) {
        let patch = json!({"status": {"conditions": [build_ready_condition(is_ready)]}});
        self.api.merge_patch(&format!("/api/v1/nodes/{name}/status"), &patch).unwrap();
    }

    pub fn read_metrics(&self) -> Metrics {
        Metrics(self.api.get_text("/metrics").unwrap().1)
    }
}

pub fn send_command(api: &ApiClient, command: &UpgradeCommand) -> Result<(), CommandRefusal> {
    store::update_object(api, |object, nodes| object.apply_command(command, nodes, "ann", clock::unix_seconds()))
        .unwrap()
}

impl TestNode {
    fn start(machine: TestMachine) -> Self {
        let root = &machine.root;
        activate_release(root, &mut |release| Ok(release.file.clone())).unwrap();
        let this_node = ThisNode::load(root).unwrap();
        let api = Arc::new(RenewableApiClient::new(Arc::new(this_node.api_client(root).unwrap())));
        let mut agent = Participant::new(root, &this_node, &api).unwrap();
        // The API server needs a moment to see the role that lets workers read.
        wait_for("the first round", || agent.run_round().map_err(|error| error.to_string()));
        TestNode { machine, agent }
    }

    fn is_control_plane(&self) -> bool {
        self.agent.this_node.is_control_plane()
    }

    pub fn is_upgrading(&self) -> bool {
        self.machine.read_table().find_upgrade().is_some()
    }

    /// Returns what the agent has in memory.
    fn read_object(&self) -> UpgradeObject {
        self.agent.memory.object.clone().unwrap_or_default()
    }

    /// Asks the API server, as the supervisor does.
    pub fn is_lease_lost(&self) -> bool {
        let options = self.machine.read_table().find_upgrade().unwrap().1.options;
        store::is_lease_lost(&self.machine.root, &self.agent.this_node, &options).unwrap()
    }

    pub fn run_round(&mut self) -> Pause {
        self.agent.await_change(Duration::ZERO);
        self.agent.run_round().unwrap()
    }

    fn run_if_woken(&mut self) {
        if self.agent.await_change(Duration::ZERO) {
            self.agent.run_round().unwrap();
        }
    }

    /// Runs a round after each event of the agent's watch, and at no other time.
    fn run_until(&mut self, condition: &str, is_met: impl Fn(&Self) -> bool) {
        wait_for(condition, || {
            self.run_if_woken();
            is_met(self).then_some(()).ok_or_else(|| format!("{:?}", self.agent.memory.attempts))
        });
    }

    /// Plays the supervisor, and lets the agent report the verdict.
    fn end_trial(&mut self, verdict: &[SlotEvent]) {
        let (root, table) = (&self.machine.root, self.machine.read_table());
        let (slot, _) = table.find_upgrade().unwrap();
        [SlotEvent::Start].iter().chain(verdict).for_each(|event| self.machine.record(slot, *event));
        if verdict == [SlotEvent::Commit] {
            let release = ReleaseStore::open(root).unwrap().check_release(&table, ReleaseLocation::Slot(slot)).unwrap();
            match &release.verified.manifest.os_image {
                Some(image) => {
                    self.machine.write_file(paths::OS_IMAGE_INFO, toml::to_string(image).unwrap().as_bytes())
                }
                None => write_active_release(root, &release.to_active_release("committed last", 1)).unwrap(),
            }
        }
        self.run_round();
    }
}

/// Spreads the items over four threads. The results are in no order.
pub fn map_in_parallel<T: Send, R: Send>(items: impl IntoIterator<Item = T>, run: impl Fn(T) -> R + Sync) -> Vec<R> {
    let mut shares: [Vec<T>; 4] = Default::default();
    items.into_iter().enumerate().for_each(|(index, item)| shares[index % 4].push(item));
    let run = &run;
    std::thread::scope(|scope| {
        let threads = shares.map(|share| scope.spawn(move || Vec::from_iter(share.into_iter().map(run))));
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    })
}

#[track_caller]
pub fn wait_for<T>(condition: &str, probe: impl FnMut() -> Result<T, String>) -> T {
    wait::wait_until(condition, Duration::from_secs(60), Duration::from_millis(5), probe).unwrap()
}

fn build_ready_condition(is_ready: bool) -> Value {
    json!({"type": "Ready", "status": if is_ready { "True" } else { "Unknown" }})
}

fn build_node_object(name: &str, role: Role) -> Value {
    let labels = if role == Role::Worker { json!({}) } else { json!({CONTROL_PLANE_LABEL: ""}) };
    let addresses = json!([{"type": "InternalIP", "address": "127.0.0.1"}]);
    json!({
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": {"name": name, "labels": labels},
        "status": {"addresses": addresses, "conditions": [build_ready_condition(true)]},
    })
}

/// A worker gets a node's certificate, so the API server allows it no more than a real one.
fn write_kubeconfig(machine: &TestMachine, founder: &SystemRoot, name: &str, role: Role) {
    let read = |path: &str| files::read_optional(&founder.path(path)).unwrap().unwrap();
    if role != Role::Worker {
        let config = String::from_utf8(read(SUPER_ADMIN_KUBECONFIG)).unwrap().replace(":6443", &format!(":{API_PORT}"));
        return machine.write_file(SUPER_ADMIN_KUBECONFIG, config.as_bytes());
    }
    let authority = read(paths::CLUSTER_CA);
    let signer = CertificateSigner::load(&authority, &read(&format!("{}/ca.key", paths::PKI))).unwrap();
    let [(leaf, spec), ..] = build_node_specs(name, [127, 0, 0, 1].into(), &[0; 32]);
    let PemKeyPair { public, private_key } = signer.issue(&spec, clock::unix_seconds()).unwrap();
    let server = format!("https://127.0.0.1:{API_PORT}");
    let config = render_with_embedded_credentials(leaf, &server, &authority, public.as_bytes(), private_key.as_bytes());
    machine.write_file(KUBELET_PATH, config.as_bytes());
}

/// The API server's own counters, in the text format of Prometheus.
pub struct Metrics(String);

impl Metrics {
    /// Returns how much the series with this name and these labels have grown in all.
    pub fn count_since(&self, earlier: &Metrics, name: &str, labels: &[(&str, &str)]) -> f64 {
        let sum = |text: &str| -> f64 {
            let series = text.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix('{')?.rsplit_once("} "));
            let has_labels = |found: &str| {
                labels.iter().all(|(key, value)| found.split(',').any(|label| label == format!("{key}=\"{value}\"")))
            };
            series.filter(|(found, _)| has_labels(found)).map(|(_, value)| value.parse::<f64>().unwrap()).sum()
        };
        sum(&self.0) - sum(&earlier.0)
    }
}
