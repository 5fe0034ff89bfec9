//! Runs the checks of a node, and asks its API server about the cluster. What hangs is awaited only once, because
//! the answer matters most then.

use std::time::Duration;

use base::api_objects::{CONTROL_PLANE_LABEL, NODES_PATH, Node, Object};
use base::check::CheckId;
use base::fix::Problem;
use common::sys::clock;
use common::sys::error::HostError;
use common::sys::root::SystemRoot;
use configuration::settings::NetworkBackend;
use coordination::rollout::object::{self, UpgradeObject};
use coordination::rollout::view::summarize_upgrade;
use model::etcd::quorum::EtcdReport;
use model::etcd::quorum_check::check_quorum;
use model::health::clock::{WrongClock, is_comparison_due, may_ask_without_api};
use model::health::control_planes::ControlPlane;
use model::health::{self, HealthCheckResult, causes, network_policies, var};
use model::kubernetes::addons::policies;
use node::api_client::ApiClient;
use node::cluster::clocks::{read_other_clocks, read_own_clock};
use node::cluster::health_checks::HealthObserver;
use node::cluster::pod_traffic::check_pod_traffic;
use node::etcd;
use node::machine::disk::find_write_error;
use node::mesh::members_socket::load_mesh_view;
use node::release::releases;
use node::state::ThisNode;
use node::upgrade::supervisor_channel::read_release_status;

use crate::status::{Status, upkeep};

/// How long a member of etcd may take to answer.
const MEMBER_TIMEOUT: Duration = Duration::from_millis(1500);

/// Needs the certificates in `status`.
pub(super) fn add_checks(root: &SystemRoot, this_node: &ThisNode, status: &mut Status) {
    let var = var::check_var(&this_node.node.name, find_write_error(root));
    let is_writable = var.is_ok();
    let mut observer =
        HealthObserver::new(root, this_node).inspect_err(|error| status.problems.push(error.to_string())).ok();
    match &mut observer {
        Some(observer) => {
            status.checks.push(HealthCheckResult::from_outcome(CheckId::Var, var));
            status.checks.extend(run_health_checks(root, this_node, observer));
        }
        // Without a health check, the node does not pass.
        None => status.problems.extend(var.err().map(|finding| finding.to_string())),
    }
    let api = observer.as_ref().filter(|observer| observer.is_api_ready()).map(HealthObserver::api);
    status.upkeep = upkeep::run_checks(root, this_node, status, api);
    let pods = observer.as_ref().and_then(|observer| observer.observed().pods.as_ref()?.as_ref().ok());
    let addons = pods.and_then(|pods| health::upkeep::check_addons(pods, status.now, clock::monotonic().as_secs()));
    status.upkeep.extend(addons.map(|result| HealthCheckResult::from_outcome(CheckId::Addons, result)));
    let own_node = observer.as_ref().and_then(|observer| observer.observed().node.as_ref()?.as_ref().ok());
    let disk_fails = status.upkeep.iter().any(|result| result.check == CheckId::Disk && !result.pass);
    let pressure = own_node.and_then(|node| health::upkeep::describe_pressure(node, disk_fails));
    status.upkeep.extend(pressure.map(|text| HealthCheckResult::new(CheckId::Pressure, Err(text))));
    if own_node.is_some_and(|node| node.spec.unschedulable) {
        status.upkeep.extend(api.and_then(|api| upkeep::check_cordon(root, api, &this_node.node.name)));
    }
    let control_planes = api.map(|api| add_cluster_status(root, this_node, api, status));
    if api.is_none() {
        status.problems.push("the cluster's control planes are not known: no API server is ready".to_owned());
    }
    let wrong_clock = find_wrong_clock(root, this_node, status, control_planes.as_deref());
    let may_be_cause = wrong_clock.as_ref().is_some_and(|clock| clock.breaks_certificates);
    let wrong_clock = wrong_clock.map(|clock| Problem::new(clock.observed, clock.fix));
    status.upkeep.extend(wrong_clock.map(|text| HealthCheckResult::from_outcome(CheckId::Clock, Err(text))));
    let upkeep = status.upkeep.iter_mut().filter(|result| may_be_cause || result.check != CheckId::Clock);
    causes::assign_causes(status.checks.iter_mut().chain(upkeep));
    let is_upgrading = is_writable && read_release_status(root).is_ok_and(|releases| !releases.is_settled());
    causes::add_fixes(&mut status.checks, &this_node.node.name, this_node.is_control_plane(), is_upgrading);
}

/// `control_planes` are none if no API server is ready, which a wrong clock may explain.
fn find_wrong_clock(
    root: &SystemRoot,
    this_node: &ThisNode,
    status: &Status,
    control_planes: Option<&[Node]>,
) -> Option<WrongClock> {
    let is_due = match control_planes {
        Some(nodes) => is_comparison_due(&this_node.node.name, status.now, nodes),
        None => {
            load_mesh_view(root).is_ok_and(|view| may_ask_without_api(this_node.is_control_plane(), view.members.len()))
        }
    };
    let others = if is_due { read_other_clocks(root, this_node, |_| false) } else { Vec::new() };
    let own = read_own_clock(this_node);
    own.compare_with(&others).or_else(|| own.compare_with_authorities(&status.certificates))
}

/// Asks etcd's members beside the node's own programs: without a quorum, both take their whole time.
fn run_health_checks(root: &SystemRoot, this_node: &ThisNode, observer: &mut HealthObserver) -> Vec<HealthCheckResult> {
    let members = std::thread::scope(|scope| {
        let read_members = || etcd::read_members(root, &this_node.node, MEMBER_TIMEOUT);
        let mut thread = this_node.is_control_plane().then(|| scope.spawn(read_members));
        let mut members: Option<Result<EtcdReport, HostError>> = None;
        observer.observe_all(|| {
            members = thread.take().and_then(|thread| thread.join().ok());
            !matches!(&members, Some(Ok(report)) if report.describe_outage().is_none())
        });
        members.or_else(|| thread?.join().ok())
    });
    let checks = health::evaluate_checks(observer.expected(), observer.observed());
    let is_member_ready = health::passes(&checks, &CheckId::Etcd);
    let quorum = members.and_then(|members| check_quorum(members, &this_node.node.name, is_member_ready));
    quorum.map(|outcome| HealthCheckResult::from_outcome(CheckId::Quorum, outcome)).into_iter().chain(checks).collect()
}

/// Returns the Nodes of the control planes.
fn add_cluster_status(root: &SystemRoot, this_node: &ThisNode, api: &ApiClient, status: &mut Status) -> Vec<Node> {
    let control_planes: Vec<Node> = api
        .list(&format!("{NODES_PATH}?labelSelector={CONTROL_PLANE_LABEL}"))
        .inspect_err(|error| status.problems.push(format!("the cluster's control planes are not known: {error}")))
        .unwrap_or_default();
    status.control_planes = control_planes.iter().map(ControlPlane::from_node).collect();
    if let Ok(object) = api.get(object::PATH) {
        let os_image = releases::read_running_os_image(root).ok().map(|image| image.version());
        match UpgradeObject::from_config_map(&object) {
            Ok(object) => {
                status.cluster_upgrade =
                    summarize_upgrade(&object, this_node.release.version.parse().ok().zip(os_image))
            }
            Err(error) => status.problems.push(error.to_string()),
        }
    }
    // With `NetworkBackend::None` the user installs a network plugin, which may enforce the policies.
    let has_flannel = this_node.settings.network.backend != NetworkBackend::None;
    if this_node.is_control_plane() && has_flannel && api.get(policies::DAEMON_SET_PATH).is_err() {
        match api.list::<Object>(network_policies::PATH) {
            Ok(policies) => {
                status.unenforced_network_policies = policies.iter().map(|it| it.metadata.format_full_name()).collect()
            }
            Err(error) => status.problems.push(format!("the NetworkPolicies are not known: {error}")),
        }
    }
    match check_pod_traffic(api, this_node, &control_planes) {
        Ok(outcome) => status.checks.extend(outcome.map(|it| HealthCheckResult::from_outcome(CheckId::PodTraffic, it))),
        Err(error) => status.problems.push(format!("the pod traffic to other nodes is not checked: {error}")),
    }
    control_planes
}
