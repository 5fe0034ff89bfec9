//! Passes the workers of a fleet through a real etcd and a real kube-apiserver. The test plays their kubelets, the mesh
//! and the monotonic clock.

use std::collections::{BTreeSet, VecDeque};
use std::path::PathBuf;

use base::api_objects::{NODES_PATH, Node, VOLUMES_PATH, format_node_path};
use common::sys::root::SystemRoot;
use coordination::fencing::build_fence_patch;
use model::cluster_records::NEVER;
use model::cluster_records::fleet::absence::{Absences, MAX_ABSENCE, MAX_OBSERVATION_GAP};
use model::cluster_records::fleet::{forgotten, make_unique_name};
use model::cluster_records::statement::NodeStatement;
use model::kubernetes::network::count_node_blocks;
use node::api_client::config_maps::CONFIG_MAPS_PATH;
use node::api_client::{ApiClient, RenewableApiClient};
use node::cluster::fleet::{forget_gone_workers, observe_fleets};
use node::sample_cluster::{create_admin_client, create_founder, start_etcd_and_api_server, wait_for_api};
use node::state::ThisNode;
use serde_json::json;

use crate::server::control_plane::EnrolmentServer;
use crate::server::tests::real::{open_enrolment, serve_on_loopback};
use crate::server::tests::*;

const WORKERS: usize = 300;
const MAX_LIVING: usize = 20;
const WAVE: usize = 10;

struct Worker {
    key: SigningKey,
    name: String,
    /// Decides its host name and its address.
    place: u8,
    statement: Option<NodeStatement>,
}

impl Worker {
    fn new(place: u8) -> Self {
        let key = Seed::new(random::generate_bytes()).bootstrap_key();
        Worker { name: make_unique_name(&format!("web-{place}"), &key.public_key()), key, place, statement: None }
    }

    fn address(&self) -> IpAddr {
        [192, 0, 2, self.place].into()
    }

    /// Makes one attempt.
    fn enrol(&mut self, server: &SocketAddr, credential: Credential) -> Result<(), HandshakeError> {
        let (name, address) = (self.name.clone(), self.address());
        let certificate_requests = profile::build_node_specs(&name, address, &self.key.public_key())
            .map(|(_, request)| sample::build_signing_request(&request, |_| {}));
        let machine = JoiningMachine { name, address, release: "1.37.2-4".parse().unwrap(), certificate_requests };
        let mut channel =
            Channel::connect(server, tls::build_client_config().unwrap(), ChannelTimeouts::default()).unwrap();
        let (mut handshake, hello) =
            JoinHandshake::start(machine, credential, &self.key, channel.exporter(), random::generate_bytes());
        handshake.set_statement(self.statement.clone());
        let mut message = Zeroizing::new(hello);
        let enrolled = loop {
            channel.send(&message).unwrap();
            let reply = channel.receive(handshake.max_message_length()).unwrap();
            match handshake.handle(clock::unix_seconds(), &JoinEvent::Message(&reply)) {
                JoinStep::Send(next) => message = next,
                JoinStep::Enrolled(enrolled) => break enrolled,
                JoinStep::Failed(error) => return Err(error),
            }
        };
        channel.close();
        self.statement.clone_from(&enrolled.grant.statement);
        Ok(())
    }
}

struct Cluster {
    api: Arc<ApiClient>,
    store: EnrolmentStore,
    server: SocketAddr,
    token: JoinToken,
    living: VecDeque<Worker>,
    /// What the mesh would say.
    answers: BTreeMap<String, bool>,
}

impl Cluster {
    fn register(&mut self, worker: Worker) {
        let addresses = json!([{"type": "InternalIP", "address": worker.address()}]);
        let status = json!({"addresses": addresses, "conditions": [{"type": "Ready", "status": "True"}]});
        let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": worker.name}, "status": status});
        self.api.post(NODES_PATH, &node).unwrap();
        self.answers.insert(worker.name.clone(), true);
        self.living.push_back(worker);
    }

    /// Lets new machines join at the same time, each at its first attempt.
    fn join(&mut self, places: &[u8]) {
        let mut workers: Vec<Worker> = places.iter().copied().map(Worker::new).collect();
        thread::scope(|scope| {
            for worker in &mut workers {
                let (server, token) = (self.server, self.token.clone());
                scope.spawn(move || worker.enrol(&server, Credential::Token(token)).unwrap());
            }
        });
        for worker in workers {
            self.register(worker);
        }
    }

    fn switch_off_oldest(&mut self) -> Worker {
        let worker = self.living.pop_front().unwrap();
        let patch = json!({"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}});
        self.api.merge_patch(&format!("{}/status", format_node_path(&worker.name)), &patch).unwrap();
        self.answers.insert(worker.name.clone(), false);
        worker
    }

    /// Does what the agent does for this long.
    fn look_for(&self, duration: Duration) {
        let mut absences = Absences::default();
        for round in 0..=duration.as_secs() / MAX_OBSERVATION_GAP.as_secs() {
            let records = self.store.list_nodes(&mut Vec::new()).unwrap();
            let seen = observe_fleets(&self.api, records, self.answers.clone()).unwrap();
            let now = Duration::from_secs(round * MAX_OBSERVATION_GAP.as_secs());
            forget_gone_workers(&self.api, &seen, &mut absences, now).unwrap();
        }
    }

    /// Checks that exactly the living workers and these others have a record and a Node.
    fn assert_knows(&self, others: &[&Worker]) {
        let expected: BTreeSet<String> =
            self.living.iter().chain(others.iter().copied()).map(|it| it.name.clone()).collect();
        let records = self.store.list_nodes(&mut Vec::new()).unwrap().into_iter().map(|node| node.record);
        let recorded: BTreeSet<String> = records.filter(|it| it.role == NodeRole::Worker).map(|it| it.name).collect();
        let nodes = self.api.collect_items(NODES_PATH, |node: Node| Some(node.metadata.name)).unwrap();
        assert_eq!(recorded, expected);
        assert_eq!(BTreeSet::from_iter(nodes), expected);
    }
}

fn start_enrolment(root: &SystemRoot, this_node: &ThisNode) -> SocketAddr {
    let api = Arc::new(RenewableApiClient::new(create_admin_client(root)));
    let enrolment = Arc::new(open_enrolment(EnrolmentServer::new(root, this_node, api, None).unwrap()));
    assert_eq!(enrolment.prepare_objects(), Ok(None));
    serve_on_loopback(&enrolment)
}

#[test]
#[ignore = "needs etcd and kube-apiserver"]
fn records_of_a_fleet_stay_in_step_with_the_living() {
    let program = |name: &str| PathBuf::from(std::env::var_os(name).unwrap_or_else(|| panic!("expected {name}")));
    let folder = tempfile::tempdir().unwrap();
    let root = SystemRoot::at(folder.path().join("root"));
    let mut this_node = create_founder(&root);
    let _processes = start_etcd_and_api_server(&root, &[program("ETCD"), program("KUBE_APISERVER")], folder.path());
    let api = create_admin_client(&root);
    wait_for_api(&api, folder.path());
    let server = start_enrolment(&root, &this_node);
    let token = JoinToken::for_fleet(random::generate_bytes(), &this_node.cluster.identity_public_key());
    let (public_key, origin) = (token.join_key().public_key(), TokenOrigin::Fleet { by: "a test".to_owned() });
    let store = EnrolmentStore::new(Arc::new(RenewableApiClient::new(api.clone())));
    let record = TokenRecord { role: NodeRole::Worker, public_key, expires_at: NEVER, uses_left: None, origin };
    assert!(store.create_token(record).unwrap());
    let mut cluster = Cluster { api, store, server, token, living: VecDeque::new(), answers: BTreeMap::new() };
    pass_workers_through(&mut cluster);
    check_forgotten_worker_returns(&mut cluster, &this_node);
    this_node.settings.cluster.pod_cidr.prefix = 19;
    cluster.server = start_enrolment(&root, &this_node);
    check_full_cluster_makes_room(&mut cluster, count_node_blocks(&this_node.settings).unwrap());
    check_fenced_worker_leaves_no_pod(&mut cluster);
    check_worker_with_a_volume_stays(&mut cluster);
}

/// In every other wave, a cloud controller deletes the Nodes, and then no time has to pass.
fn pass_workers_through(cluster: &mut Cluster) {
    let start = Instant::now();
    cluster.join(&Vec::from_iter((1..).take(MAX_LIVING)));
    for wave in 0..(WORKERS - MAX_LIVING) / WAVE {
        let gone: Vec<Worker> = (0..WAVE).map(|_| cluster.switch_off_oldest()).collect();
        let deletes_nodes = wave % 2 == 0;
        for worker in gone.iter().filter(|_| deletes_nodes) {
            assert!(cluster.api.delete(&format_node_path(&worker.name)).unwrap());
        }
        cluster.join(&Vec::from_iter(gone.iter().map(|worker| worker.place)));
        cluster.look_for(if deletes_nodes { Duration::ZERO } else { MAX_ABSENCE });
        cluster.assert_knows(&[]);
    }
    assert_eq!((cluster.answers.len(), cluster.living.len()), (WORKERS, MAX_LIVING));
    println!("{WORKERS} workers joined at their first attempt in {:?}, at {MAX_LIVING} addresses", start.elapsed());
}

fn check_forgotten_worker_returns(cluster: &mut Cluster, this_node: &ThisNode) {
    let mut worker = cluster.switch_off_oldest();
    cluster.look_for(MAX_ABSENCE - MAX_OBSERVATION_GAP);
    cluster.assert_knows(&[&worker]);
    cluster.look_for(MAX_ABSENCE);
    cluster.assert_knows(&[]);
    worker.enrol(&cluster.server, Credential::NodeKey(this_node.cluster.clone())).unwrap();
    cluster.register(worker);
    cluster.assert_knows(&[]);
    // Once its statement and the cluster's note of its key have expired, it needs the token.
    let mut worker = Worker { statement: None, ..cluster.switch_off_oldest() };
    cluster.look_for(MAX_ABSENCE);
    let note = format!("{CONFIG_MAPS_PATH}/{}", forgotten::format_object_name(&worker.name));
    assert!(cluster.api.delete(&note).unwrap());
    assert!(worker.enrol(&cluster.server, Credential::NodeKey(this_node.cluster.clone())).is_err());
    worker.enrol(&cluster.server, Credential::Token(cluster.token.clone())).unwrap();
    cluster.register(worker);
    cluster.assert_knows(&[]);
}

fn check_full_cluster_makes_room(cluster: &mut Cluster, blocks: u64) {
    // The founder has one block.
    cluster.join(&Vec::from_iter((100..200).take(usize::try_from(blocks).unwrap() - MAX_LIVING - 1)));
    let gone = cluster.switch_off_oldest();
    let refused = Worker::new(250).enrol(&cluster.server, Credential::Token(cluster.token.clone()));
    assert!(matches!(refused, Err(HandshakeError::Rejected { .. })), "a worker that may only reboot keeps its block");
    cluster.assert_knows(&[&gone]);
    cluster.join(&[gone.place]);
    cluster.assert_knows(&[]);
}

/// No collector of pods runs here, so only kubeboot can end the pod that Kubernetes has evicted.
fn check_fenced_worker_leaves_no_pod(cluster: &mut Cluster) {
    let worker = cluster.switch_off_oldest();
    let (api, namespace) = (&cluster.api, "/api/v1/namespaces/default");
    let account = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "db"}});
    api.post(&format!("{namespace}/serviceaccounts"), &account).unwrap();
    let containers = json!([{"name": "main", "image": "db"}]);
    let spec = json!({"nodeName": worker.name, "serviceAccountName": "db", "containers": containers});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "db-0"}, "spec": spec});
    api.post(&format!("{namespace}/pods"), &pod).unwrap();
    let path = format!("{namespace}/pods/db-0");
    assert!(api.delete(&path).unwrap());
    assert!(api.get_optional(&path).unwrap().is_some(), "the pod waits for its kubelet");
    let node = api.read_node(&worker.name).unwrap().unwrap();
    api.patch_node(&worker.name, &build_fence_patch(&node, false)).unwrap();
    cluster.look_for(Duration::ZERO);
    cluster.assert_knows(&[]);
    assert_eq!(api.get_optional(&path).unwrap(), None);
}

fn check_worker_with_a_volume_stays(cluster: &mut Cluster) {
    let worker = cluster.switch_off_oldest();
    let host = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": [worker.name]});
    let spec = json!({
        "capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "local": {"path": "/var/data"},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [host]}]}},
    });
    let volume = json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "data"}, "spec": spec});
    cluster.api.post(VOLUMES_PATH, &volume).unwrap();
    cluster.look_for(MAX_ABSENCE);
    cluster.assert_knows(&[&worker]);
}
