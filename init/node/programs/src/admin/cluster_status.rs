//! Observes what [`coordination::cluster_status`] judges. Whatever does not answer becomes a finding, never an error.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::thread::ScopedJoinHandle;
use std::time::Duration;

use base::api_objects::{NODES_PATH, Node};
use base::console_text::limit_text;
use common::sys::error::HostError;
use common::sys::root::SystemRoot;
use common::sys::{clock, tcp, wait};
use coordination::cluster_status::verdict::{ClusterObservation, ObservedNode};
use coordination::cluster_status::webhook::ProbedKind;
use coordination::cluster_status::{ClusterStatus, MachineRow, NodeState};
use model::cluster_records::objects::{KIND_LABEL, NodeObject, REMOVAL_KIND, TokenObject};
use model::cluster_records::owner::{self, StrayRecords};
use model::etcd::quorum::MemberHealth;
use model::health::clock::ClockReading;
use model::kubernetes::API_PORT;
use model::volumes::VolumeInventory;
use node::api_client::config_maps::CONFIG_MAPS_PATH;
use node::api_client::{ApiClient, ApiError};
use node::cluster::clocks::{read_other_clocks, read_own_clock};
use node::cluster::{fleet, metallb, volumes};
use node::etcd;
use node::mesh::members_socket::load_mesh_view;
use node::renewal::list_certificates;
use node::state::ThisNode;
use node::upgrade::cluster::store;
use serde_json::Value;

use crate::admin::write_probes::{find_fence_failure, find_write_failure};

/// How long a member of etcd or an API server may take for a first answer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long either may take for a second one, once the other has shown that etcd has a quorum.
const SECOND_PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long `api.address` may be silent while another control plane takes it.
const FAILOVER_TIME: Duration = Duration::from_secs(5);
/// Reading one object needs etcd's quorum, which `/version` does not.
const PROBE_PATH: &str = "/api/v1/namespaces/kube-system";

pub fn gather_cluster_status(root: &SystemRoot, this_node: &ThisNode) -> ClusterStatus {
    let fences_automatically = this_node.settings.programs.fences_automatically();
    let node = &this_node.node;
    let lost_address = (!tcp::has_address(node.address)).then(|| (node.name.clone(), node.address));
    let mut seen = ClusterObservation { lost_address, fences_automatically, ..ClusterObservation::default() };
    let ask_members = |timeout: Duration| etcd::read_members(root, node, timeout);
    let ask_api = |timeout: Duration| probe_api(this_node.api_client(root), timeout);
    let (mut own, mut members) = std::thread::scope(|scope| {
        let members = scope.spawn(|| ask_members(PROBE_TIMEOUT));
        (ask_api(PROBE_TIMEOUT), join_thread(members))
    });
    // If only one of both has answered, the other may only be busy.
    match (own.is_ok(), members.as_ref().is_ok_and(|report| !report.has_lost_quorum())) {
        (false, true) => own = ask_api(SECOND_PROBE_TIMEOUT),
        (true, false) => members = ask_members(SECOND_PROBE_TIMEOUT),
        (true, true) | (false, false) => {}
    }
    seen.api_problem = own.as_ref().err().map(ToString::to_string);
    if let Some(api) = own.ok().or_else(|| find_other_api(root, this_node)) {
        seen.api_address = this_node.settings.api.address;
        seen.api_address_problem = std::thread::scope(|scope| {
            let problem = scope.spawn(|| find_api_address_problem(root, this_node));
            observe_objects(&api, &node.name, &this_node.cluster.id, &mut seen);
            join_thread(problem)
        });
    }
    seen.etcd = keep_readable(&mut seen.unreadable, "etcd's members", members);
    let mesh = load_mesh_view(root).map_err(|error| HostError::unexpected(error.report.to_line()));
    // A node that takes no part in the mesh hears from nobody.
    let mesh = keep_readable(&mut seen.unreadable, "the mesh", mesh).filter(|view| view.silent.is_none());
    let members = mesh.into_iter().flat_map(|view| view.members).map(|member| MachineRow {
        address: member.address.parse().ok().map(|address: SocketAddr| address.ip()),
        is_control_plane: member.role == "control-plane",
        agent_answers: Some(member.state != "down"),
        name: member.name,
        ..MachineRow::default()
    });
    seen.mesh = members.collect();
    seen.clocks = read_clocks(root, this_node, &seen);
    if !seen.clocks.is_empty() {
        seen.certificates = list_certificates(root, this_node).0;
    }
    seen.judge(clock::unix_seconds())
}

/// Asks nobody while all machines can report their own clocks.
fn read_clocks(root: &SystemRoot, this_node: &ThisNode, seen: &ClusterObservation) -> Vec<ClockReading> {
    let rows = seen.nodes.iter().flatten().map(|node| &node.row);
    let unready: BTreeSet<&str> = rows.filter(|row| row.state != NodeState::Ready).map(|row| &*row.name).collect();
    let mut members = seen.etcd.iter().flat_map(|etcd| &etcd.members);
    if unready.is_empty() && seen.api_problem.is_none() && members.all(|it| it.health == MemberHealth::Healthy) {
        return Vec::new();
    }
    let mut clocks = read_other_clocks(root, this_node, |name| unready.contains(name));
    clocks.push(read_own_clock(this_node));
    clocks
}

fn keep_readable<T>(unreadable: &mut Vec<String>, what: &str, result: Result<T, HostError>) -> Option<T> {
    result.inspect_err(|error| unreadable.push(limit_text(&format!("{what} can't be read: {error}")))).ok()
}

fn join_thread<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn probe_api(api: Result<ApiClient, ApiError>, timeout: Duration) -> Result<ApiClient, ApiError> {
    let api = api?;
    api.get_with_timeout(PROBE_PATH, timeout)?;
    Ok(api)
}

fn find_api_address_problem(root: &SystemRoot, this_node: &ThisNode) -> Option<String> {
    let server = SocketAddr::new(this_node.settings.api.address?, API_PORT);
    let probe = || probe_api(this_node.api_client_at(root, server), SECOND_PROBE_TIMEOUT);
    let answer = wait::wait_until("the API's address", FAILOVER_TIME, Duration::from_secs(1), probe);
    answer.err().map(|timeout| limit_text(&timeout.last_seen.to_string()))
}

/// Asks the API servers of the other control planes, all at once.
fn find_other_api(root: &SystemRoot, this_node: &ThisNode) -> Option<ApiClient> {
    let mut servers = etcd::read_api_servers(root);
    servers.retain(|server| server.ip() != this_node.node.address);
    etcd::ask_all(&servers, |server| probe_api(this_node.api_client_at(root, *server), PROBE_TIMEOUT).ok())
        .into_iter()
        .next()
}

/// Reads each list once, page by page, and keeps little of each item.
fn observe_objects(api: &ApiClient, own_name: &str, cluster: &str, seen: &mut ClusterObservation) {
    let fences_automatically = seen.fences_automatically;
    std::thread::scope(|scope| {
        // A webhook that hangs takes up to 30 s to be named.
        let writes = ProbedKind::ALL.map(|kind| scope.spawn(move || find_write_failure(api, kind, own_name)));
        let fences = scope.spawn(move || find_fence_failure(api, own_name, fences_automatically));
        let Records { nodes, tokens, removals, strays } =
            keep_readable(&mut seen.unreadable, "the records of machines", list_records(api, cluster))
                .unwrap_or_default();
        seen.take_records(nodes, &tokens, &removals, clock::unix_seconds());
        seen.record_problems.extend(strays.describe(cluster));
        let (unreadable, mut inventory) = (&mut seen.unreadable, VolumeInventory::default());
        let nodes = api.collect_items(NODES_PATH, |node: Node| {
            inventory.folders.insert(node.metadata.name.clone(), volumes::read_reported_folders(&node));
            Some(ObservedNode::from_node(&node))
        });
        seen.nodes = keep_readable(unreadable, "the Nodes", nodes);
        // With only one side of the inventory, every volume would seem lost.
        if seen.nodes.is_some()
            && let Some(volumes) = keep_readable(unreadable, "the volumes", volumes::list_local_volumes(api))
        {
            seen.volumes = VolumeInventory { volumes, ..inventory };
        }
        let rows = seen.nodes.iter().flatten().map(|node| &node.row);
        let ready: BTreeSet<&str> = rows.filter(|row| row.state == NodeState::Ready).map(|row| &*row.name).collect();
        let unready =
            seen.records.iter().filter(|it| seen.nodes.is_some() && it.is_in_fleet() && !ready.contains(&*it.name));
        let held = list_fleet_volumes(api, &unready.map(|it| it.name.as_str()).collect::<Vec<_>>());
        seen.fleet_volumes = keep_readable(unreadable, "the volumes of fleets", held).unwrap_or_default();
        let problem = metallb::find_invalid_configuration(api, usize::MAX, |node| ready.contains(node));
        seen.metallb_problem = keep_readable(unreadable, "MetalLB's verdicts", problem).flatten();
        let pools = metallb::list_pools(api).map_err(HostError::from);
        seen.pools = keep_readable(unreadable, "MetalLB's pools", pools).unwrap_or_default();
        seen.upgrade = keep_readable(unreadable, "the rollouts", store::read_object(api)).unwrap_or_default();
        seen.write_failures = writes.into_iter().filter_map(join_thread).collect();
        // A webhook that fails for all Nodes is named once.
        let has_failed = seen.write_failures.iter().any(|failure| failure.kind == ProbedKind::Node);
        seen.write_failures.extend(join_thread(fences).filter(|_| !has_failed));
    });
}

#[derive(Default)]
struct Records {
    nodes: Vec<NodeObject>,
    tokens: Vec<TokenObject>,
    /// The names of the objects that mark keys as removed.
    removals: BTreeSet<String>,
    strays: StrayRecords,
}

/// A damaged record is left out. `kubeboot token list` names it.
fn list_records(api: &ApiClient, cluster: &str) -> Result<Records, HostError> {
    let (mut tokens, mut removals, mut strays) = (Vec::new(), BTreeSet::new(), StrayRecords::default());
    let is_marked = owner::read_cluster(&api.get(owner::MARKED_NAMESPACE_PATH)?) == Some(cluster);
    let nodes = api.collect_items(&format!("{CONFIG_MAPS_PATH}?labelSelector={KIND_LABEL}"), |object: Value| {
        strays.take_record(&object, cluster, is_marked).then_some(())?;
        let node = NodeObject::from_json(&object).ok();
        if object["metadata"]["labels"][KIND_LABEL] == REMOVAL_KIND {
            removals.extend(object["metadata"]["name"].as_str().map(str::to_owned));
        } else if node.is_none() {
            tokens.extend(TokenObject::from_json(&object).ok());
        }
        node.filter(|node| node.enrolled)
    })?;
    Ok(Records { nodes, tokens, removals, strays })
}

/// Each worker takes two requests, so those beyond a limit are judged like any other machine.
fn list_fleet_volumes(api: &ApiClient, workers: &[&str]) -> Result<BTreeMap<String, Vec<String>>, HostError> {
    const MAX_WORKERS: usize = 100;
    let tied = if workers.is_empty() { Vec::new() } else { fleet::list_tied_volumes(api)? };
    let list = |name: &&str| fleet::list_volumes_of(api, name, &tied).map(|volumes| ((*name).to_owned(), volumes));
    workers.iter().take(MAX_WORKERS).map(list).collect()
}
