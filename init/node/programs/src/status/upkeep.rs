//! Observes what the checks of [`model::health::upkeep`] judge.

use std::time::Duration;

use base::api_objects::format_node_path;
use base::check::CheckId;
use base::paths;
use common::sys::root::SystemRoot;
use common::sys::{clock, files, tcp};
use model::disk::encryption::{TPM_PROBLEM_FILE, explain_missing_tpm};
use model::health::cordon::{self, CordonedNode};
use model::health::{self, HealthCheckResult, Outcome, upkeep};
use model::kubernetes::containerd::{CNI_CONFIG_DIR, CNI_CONFIG_NAME};
use model::kubernetes::select_loopback_address;
use node::api_client::{ApiClient, FIELD_MANAGER};
use node::etcd::{EtcdClient, format_client_url};
use node::machine::disk::measure_disk_space;
use node::machine::volume_disk;
use node::state::ThisNode;

use crate::admin::scheduled_backup::check_backups;
use crate::status::Status;

/// Leaves out what can't be observed. The health checks, which `status` has, report a program that does not answer.
/// `api` is there if it is ready.
pub(super) fn run_checks(
    root: &SystemRoot,
    this_node: &ThisNode,
    status: &Status,
    api: Option<&ApiClient>,
) -> Vec<HealthCheckResult> {
    let (node, is_control_plane) = (&this_node.node, this_node.is_control_plane());
    let address = upkeep::check_address(&node.name, node.address, tcp::has_address(node.address));
    let second = node.second_address.map(|it| upkeep::check_second_address(&node.name, it, tcp::has_address(it)));
    let tpm_problem = files::read_optional(&root.path(TPM_PROBLEM_FILE)).ok().flatten();
    let results = [
        name_outcome(CheckId::Disk, measure_disk_space(root).ok().map(|it| upkeep::check_disk(it, is_control_plane))),
        name_outcome(CheckId::Tpm, tpm_problem.map(|it| Err(explain_missing_tpm(&String::from_utf8_lossy(&it))))),
        name_outcome(CheckId::EtcdSpace, is_control_plane.then(|| check_etcd(root, this_node, status)).flatten()),
        name_outcome(CheckId::Authorities, upkeep::check_authorities(&status.certificates, status.now)),
        name_outcome(CheckId::Address, Some(address)),
        name_outcome(CheckId::SecondAddress, second),
        name_outcome(CheckId::Backup, api.filter(|_| is_control_plane).and_then(|api| check_backups(api, status.now))),
        name_outcome(CheckId::Registration, api.and_then(|api| check_registration(root, api, &node.name))),
    ];
    volume_disk::check_disks(root, this_node).into_iter().chain(results.into_iter().flatten()).collect()
}

fn name_outcome(check: CheckId, outcome: Option<Outcome>) -> Option<HealthCheckResult> {
    Some(HealthCheckResult::from_outcome(check, outcome?))
}

/// A member with an alarm may fail its health check, and still tell of the alarm at once.
fn check_etcd(root: &SystemRoot, this_node: &ThisNode, status: &Status) -> Option<Outcome> {
    let timeout = match [CheckId::Etcd, CheckId::Quorum].map(|check| health::passes(&status.checks, &check)) {
        [true, _] => Duration::from_secs(5),
        [false, true] => Duration::from_millis(500),
        [false, false] => return None,
    };
    let url = format_client_url(select_loopback_address(this_node.node.address));
    Some(EtcdClient::new(root, &url).and_then(|client| client.read_status_within(timeout)).ok()?.check())
}

fn check_registration(root: &SystemRoot, api: &ApiClient, name: &str) -> Option<Outcome> {
    let config = files::read_optional(&root.path(CNI_CONFIG_DIR).join(CNI_CONFIG_NAME)).ok()??;
    Some(upkeep::check_registration(name, api.read_node(name).ok()?.as_ref(), &String::from_utf8_lossy(&config)))
}

/// A drain writes its marker before the cordon, and removes it afterwards. So one of both looks finds the marker.
pub(super) fn check_cordon(root: &SystemRoot, api: &ApiClient, name: &str) -> Option<HealthCheckResult> {
    let has_marker = || files::exists(&root.path(paths::CORDON_MARKER));
    let had_marker = has_marker();
    let node: CordonedNode = api.read(&format_node_path(name)).ok()?;
    let outcome = cordon::check_cordon(&node, FIELD_MANAGER, had_marker || has_marker(), clock::unix_seconds());
    name_outcome(CheckId::Cordon, outcome)
}
