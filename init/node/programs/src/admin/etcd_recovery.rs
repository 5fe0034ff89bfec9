//! The two sides of the way back from a lost quorum: one control plane recovers etcd, and the others rejoin it.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use base::api_objects::{CONTROL_PLANE_LABEL, api_types};
use base::certificates::expiry::CertificateStatus;
use base::records::NodeIdentity;
use common::answer_sink::{AnswerSink, write_json};
use common::sys::error::{Context, HostError};
use common::sys::root::SystemRoot;
use common::sys::wait;
use coordination::rollout::report::ClusterNode;
use model::etcd::recovery::{Quorum, find_newer_member, plan_rejoin};
use model::health::clock::ClockReading;
use model::kubernetes::API_PORT;
use model::upgrade::rules::refuse_waiting_reset;
use node::api_client::RenewableApiClient;
use node::cluster::clocks::{read_other_clocks, read_own_clock};
use node::cluster::maintenance;
use node::enrolment::store::EnrolmentStore;
use node::etcd::recovery::{self, ANSWER_TIMEOUT, QUORUM_TIMEOUT, RETRY_PAUSE};
use node::etcd::{self, MembershipReply, snapshots};
use node::release::staging::lock_maintenance;
use node::renewal;
use node::state::{ThisNode, key_ring, reset_request};
use node::upgrade::cluster::store;
use node::upgrade::replacement::records::introduce_node_key;
use node::upgrade::supervisor_channel::read_release_status;
use serde_json::json;

use crate::admin::error::{MaintenanceError, MaintenanceResult, fail, refuse};
use crate::admin::keepalive::run_with_keepalives;
use crate::admin::reset::read_releases;

/// How long `etcd members` waits for a member.
const LIST_TIMEOUT: Duration = Duration::from_secs(3);
const JOIN_ANEW: &str = "let it join as a new node with its volumes: kubeboot --node ADDRESS reset --keep-volumes";
const WAIT: &str = "wait until kubeboot status passes on a control plane that has the quorum.";

pub(super) fn write_members(root: &SystemRoot, node: &NodeIdentity, sink: &mut dyn AnswerSink) -> MaintenanceResult {
    let report = run_with_keepalives(sink, || etcd::read_members(root, node, LIST_TIMEOUT));
    let fix = "see why etcd does not run: kubeboot logs etcd";
    Ok(write_json(sink, &report.map_err(|error| fail(error, "Nothing was changed.", fix))?)?)
}

/// A reboot would count against a trial, or carry out a reset.
pub(super) fn require_harmless_reboot(root: &SystemRoot) -> Result<(), MaintenanceError> {
    if reset_request::find_request(root).is_some() {
        return Err(refuse(refuse_waiting_reset(), "cancel the reset, and run the command again."));
    }
    // A step of a minor upgrade would wait for the lost quorum for ever, and no rollback ends it.
    let status = read_release_status(root)?;
    if !status.is_settled() && status.find_minor_upgrade().is_none_or(|minor| minor.requested.is_none()) {
        return Err(refuse(
            "an upgrade or a rollback has not ended",
            "wait for it, or end it: kubeboot rollback --wait",
        ));
    }
    Ok(())
}

/// Returns the other control planes, and the answers of all that have a quorum. A certificate that can't be read, a
/// wrong clock and an election don't count as a lost quorum.
pub(super) fn await_quorums(
    root: &SystemRoot,
    this_node: &ThisNode,
) -> Result<(Vec<IpAddr>, Vec<Quorum>), MaintenanceError> {
    let node = &this_node.node;
    etcd::EtcdClient::new(root, &etcd::format_client_url(node.address))?;
    let others = recovery::list_other_control_planes(root, node);
    let all = [vec![node.address], others.clone()].concat();
    let find = || Some(recovery::find_quorums(root, &all)).filter(|quorums| !quorums.is_empty()).ok_or(());
    let quorums = wait::wait_until("a quorum", QUORUM_TIMEOUT, RETRY_PAUSE, find).unwrap_or_default();
    if quorums.is_empty() {
        let (clocks, (certificates, _)) =
            (read_other_clocks(root, this_node, |_| false), renewal::list_certificates(root, this_node));
        require_usable_clock(&read_own_clock(this_node), &clocks, &certificates)?;
    }
    Ok((others, quorums))
}

/// A machine that refuses every certificate finds no quorum, however healthy the others are.
fn require_usable_clock(
    own: &ClockReading,
    others: &[ClockReading],
    certificates: &[CertificateStatus],
) -> Result<(), MaintenanceError> {
    let Some(clock) = own.find_certificate_fault(others, certificates) else { return Ok(()) };
    let choice = if others.is_empty() { "" } else { ". A control plane that is switched off is not compared" };
    let reason = format!("this machine can't see whether etcd has a quorum: {}", clock.observed);
    Err(refuse(reason, &format!("{}{choice}.", clock.fix)))
}

pub(super) fn recover_etcd(root: &SystemRoot, this_node: &ThisNode, sink: &mut dyn AnswerSink) -> MaintenanceResult {
    let (_lock, node) = (lock_maintenance(root)?, &this_node.node);
    require_harmless_reboot(root)?;
    let (others, quorums) = run_with_keepalives(sink, || await_quorums(root, this_node))?;
    if let Some(quorum) = quorums.first() {
        let reason = format!("etcd has a quorum at {}, and a second one would split the cluster", quorum.address);
        return Err(refuse(reason, "see what each control plane needs: kubeboot --node ADDRESS etcd members"));
    }
    if this_node.etcd_membership.as_ref().is_some_and(|membership| !membership.voter) {
        let fix = "recover another control plane, or restore a snapshot: kubeboot etcd list";
        return Err(refuse("this member has no vote yet, so its data may be incomplete", fix));
    }
    let report = run_with_keepalives(sink, || etcd::read_members(root, node, ANSWER_TIMEOUT)).ok();
    if let Some(newer) = report.as_ref().and_then(|report| find_newer_member(report, node.address)) {
        let fix = format!("recover that one: kubeboot --node {} etcd recover", newer.address);
        return Err(refuse(format!("{} has newer data", newer.display_name()), &fix));
    }
    sink.keep_alive()?;
    recovery::record_former_members(root, &others)?;
    let fix = "remove the cause. If the data is damaged, restore a snapshot: kubeboot etcd list";
    run_with_keepalives(sink, || snapshots::prepare_recovery(root, node))
        .map_err(|error| fail(error, "etcd's data is unchanged.", fix))?;
    maintenance::stop_machine(root, "reboot")
        .map_err(|error| fail(error, "etcd is recovered at the next boot.", "restart the machine."))?;
    Ok(write_json(sink, &json!({"recovered": node.name, "others": others}))?)
}

pub(super) fn rejoin_etcd(root: &SystemRoot, this_node: &ThisNode, sink: &mut dyn AnswerSink) -> MaintenanceResult {
    let (_lock, node) = (lock_maintenance(root)?, &this_node.node);
    require_harmless_reboot(root)?;
    let (_, quorums) = run_with_keepalives(sink, || await_quorums(root, this_node))?;
    let chosen = plan_rejoin(&quorums, node.address).map_err(|refusal| refuse(&refusal, refusal.fix()))?;
    let addresses: Vec<IpAddr> = chosen.iter().map(|quorum| quorum.address).collect();
    run_with_keepalives(sink, || check_cluster_accepts(root, this_node, &addresses))?;
    sink.keep_alive()?;
    run_with_keepalives(sink, || recovery::request_rejoin(root, node, &chosen))?;
    maintenance::stop_machine(root, "reboot")
        .map_err(|error| fail(error, "The machine rejoins etcd at its next boot.", "restart the machine."))?;
    Ok(write_json(sink, &json!({"rejoins": addresses}))?)
}

/// Checks that the cluster at `addresses` knows this node, and was not restored to an earlier minor version.
fn check_cluster_accepts(
    root: &SystemRoot,
    this_node: &ThisNode,
    addresses: &[IpAddr],
) -> Result<(), MaintenanceError> {
    api_types! { struct Version { minor: String, emulation_minor: Option<String> } }
    etcd::save_endpoints(root, &recovery::build_endpoints(addresses))?;
    // The data may be from before this machine's last step of a replacement. If this fails, the next check says so.
    let record_key = |address: &IpAddr| {
        let api = this_node.api_client_at(root, (*address, API_PORT).into())?;
        introduce_node_key(root, this_node, &EnrolmentStore::new(Arc::new(RenewableApiClient::new(Arc::new(api)))))
    };
    _ = addresses.iter().find(|address| record_key(address).is_ok());
    match renewal::check_membership(root, this_node) {
        MembershipReply::Confirmed(_) => {}
        MembershipReply::Unavailable(reason) => return Err(fail(reason, "Nothing was changed.", WAIT)),
        MembershipReply::Rejected(report) => return Err(refuse(report.reasons.join("; "), JOIN_ANEW)),
    }
    let read =
        |address: &IpAddr| this_node.api_client_at(root, (*address, API_PORT).into())?.read::<Version>("/version");
    let Some(version) = addresses.iter().find_map(|address| read(address).ok()) else {
        return Err(fail("no API server answers beside the quorum", "Nothing was changed.", WAIT));
    };
    let minor = version.emulation_minor.unwrap_or(version.minor);
    let minor: u32 =
        minor.trim_end_matches('+').parse().map_err(HostError::unexpected).context("read the API server's version")?;
    let own = this_node.release.effective_version().map_err(HostError::unexpected)?.minor;
    if own > minor {
        let factory = read_releases(root).map(|[_, factory]| factory.minor);
        let reason = format!("the cluster has Kubernetes 1.{minor}, and this machine has 1.{own}");
        return Err(refuse(reason, &advise_on_older_cluster(minor, factory)));
    }
    check_keys_fit(root, this_node, addresses)
}

/// After a reset, the machine runs its OS image's release, whose minor version is `factory`. An earlier image from the
/// installer does not run on the cluster's data, so that reset must be requested first.
fn advise_on_older_cluster(minor: u32, factory: Option<u32>) -> String {
    match factory == Some(minor) {
        true => format!("{JOIN_ANEW} --change-release"),
        false => format!(
            "give it its earlier OS image of 1.{minor}: kubeboot --node ADDRESS rollback --wait. Then {JOIN_ANEW} \
             --change-release. If it has no such image, request that reset first, without a reboot, and then start the \
             installer of 1.{minor} and keep /var"
        ),
    }
}

/// Checks that this machine could read the cluster's Secrets and tokens, and that the others could read its own.
fn check_keys_fit(root: &SystemRoot, this_node: &ThisNode, addresses: &[IpAddr]) -> Result<(), MaintenanceError> {
    let own = key_ring::read_ring(root)?;
    let Some(&address) = addresses.first().filter(|_| own.replacement.is_some()) else { return Ok(()) };
    let theirs =
        renewal::fetch_key_ring(root, this_node, address).map_err(|it| fail(it, "Nothing was changed.", WAIT))?;
    if own.has_left_behind(&theirs.unwrap_or_default()) {
        return Err(refuse(
            "the cluster has keys that this machine has replaced, as after a restore of a backup",
            JOIN_ANEW,
        ));
    }
    // Only the machine that has restored a snapshot uses the retired keys.
    let api = this_node.api_client_at(root, (address, API_PORT).into()).map_err(HostError::from)?;
    let is_rewriting = |node: &ClusterNode| {
        let keys = node.report.as_ref().and_then(|report| report.keys.as_ref());
        node.address.is_some_and(|it| addresses.contains(&it)) && keys.is_some_and(|keys| !keys.is_settled)
    };
    match store::list_nodes(&api, CONTROL_PLANE_LABEL)?.into_iter().find(is_rewriting) {
        Some(node) if own.has_retired_encryption_keys() => {
            let fix = format!("wait a minute. If it lasts, see why: kubeboot --node {} logs kubeboot-agent", node.name);
            Err(refuse(format!("{} has not encrypted the restored Secrets with the present key", node.name), &fix))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use base::certificates::DAY;
    use base::exit::Exit;

    use crate::admin::etcd_recovery::*;

    #[test]
    fn reset_after_a_restore_is_advised_only_with_an_image_of_the_cluster() {
        assert!(advise_on_older_cluster(36, Some(36)).starts_with(JOIN_ANEW));
        let advice = advise_on_older_cluster(36, Some(37));
        let steps = ["OS image of 1.36", "rollback", "reset --keep-volumes", "installer"].map(|step| advice.find(step));
        assert!(steps[0].is_some() && steps.is_sorted(), "{advice}");
    }

    #[test]
    fn quorum_is_not_taken_for_lost_while_the_clock_breaks_certificates() {
        let read = |name: &str, time| ClockReading {
            name: name.to_owned(),
            address: [192, 0, 2, 1].into(),
            is_control_plane: true,
            time,
        };
        let check = |time| require_usable_clock(&read("cp-1", time), &[read("cp-2", 1000 * DAY)], &[]);
        assert!(check(1000 * DAY).is_ok() && check(1000 * DAY - 5 * 3600).is_ok());
        for time in [635 * DAY, 1365 * DAY] {
            let Err(MaintenanceError::Explained(error)) = check(time) else { panic!("{time} is accepted") };
            assert_eq!(error.exit, Exit::Rejected);
            assert!(error.report.fix[0].starts_with("let cp-1 reach a time server"), "{error:?}");
        }
    }
}
