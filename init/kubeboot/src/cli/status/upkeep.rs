//! Observes what the checks of [`model::health::upkeep`] judge.

use model::certificates::UnixSeconds;
use model::certificates::expiry::CertificateStatus;
use model::check::CheckId;
use model::health::{HealthCheckResult, Outcome, upkeep};
use model::kubernetes::containerd::{CNI_CONFIG_DIR, CNI_CONFIG_NAME};
use model::kubernetes::select_loopback_address;

use crate::admin::server::scheduled_backup::check_backups;
use crate::etcd::{EtcdClient, format_client_url};
use crate::machine::disk::measure_disk_space;
use crate::machine::volume_disk;
use crate::node::ThisNode;
use crate::sys::root::SystemRoot;
use crate::sys::{files, tcp};

/// Leaves out what can't be observed. The health checks report a program that does not answer.
pub(super) fn run_checks(
    root: &SystemRoot,
    this_node: &ThisNode,
    (certificates, now): (&[CertificateStatus], UnixSeconds),
    is_api_silent: bool,
) -> Vec<HealthCheckResult> {
    let (node, is_control_plane) = (&this_node.node, this_node.is_control_plane());
    let volume_disk = volume_disk::check_disk(root, this_node.settings.addon_values.disk.as_deref());
    let has_address = tcp::has_address(node.address);
    let results = [
        name_outcome(CheckId::Disk, measure_disk_space(root).ok().map(|it| upkeep::check_disk(it, is_control_plane))),
        name_outcome(CheckId::VolumeDisk, volume_disk),
        name_outcome(CheckId::EtcdSpace, is_control_plane.then(|| check_etcd(root, this_node)).flatten()),
        name_outcome(CheckId::Authorities, upkeep::check_authorities(certificates, now)),
        name_outcome(CheckId::Address, Some(upkeep::check_address(&node.name, node.address, has_address))),
        name_outcome(
            CheckId::Backup,
            (is_control_plane && !is_api_silent).then(|| check_backups(root, this_node, now)).flatten(),
        ),
        name_outcome(CheckId::Registration, (!is_api_silent).then(|| check_registration(root, this_node)).flatten()),
    ];
    results.into_iter().flatten().collect()
}

fn name_outcome(check: CheckId, outcome: Option<Result<String, impl ToString>>) -> Option<HealthCheckResult> {
    Some(HealthCheckResult::new(check, outcome?))
}

fn check_etcd(root: &SystemRoot, this_node: &ThisNode) -> Option<Outcome> {
    let url = format_client_url(select_loopback_address(this_node.node.address));
    Some(EtcdClient::new(root, &url).and_then(|client| client.read_status_quickly()).ok()?.check())
}

fn check_registration(root: &SystemRoot, this_node: &ThisNode) -> Option<Outcome> {
    let file = root.path(CNI_CONFIG_DIR).join(CNI_CONFIG_NAME);
    let (config, name) = (files::read_optional(&file).ok()??, &this_node.node.name);
    let node = this_node.api_client(root).ok()?.read_node(name).ok()?;
    Some(upkeep::check_registration(name, node.as_ref(), &String::from_utf8_lossy(&config)))
}
