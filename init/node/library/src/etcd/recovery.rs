//! Takes a control plane out of etcd, and brings it back without touching anything but etcd's data.
//!
//! A control plane that is *left out* has [`paths::ETCD_LEFT_OUT`], and runs no static pod. Its agent goes on answering
//! admins. A restore on it, or a boot that finds [`paths::ETCD_REJOIN_REQUEST`], ends that state. The release's own
//! programs take every step, so the age of the OS image does not matter.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use base::api_objects::api_types;
use base::console_text::LastMessage;
use base::fix::Problem;
use base::paths;
use base::records::{ApiEndpoints, NodeIdentity};
use common::sys::error::{Context, HostError};
use common::sys::root::SystemRoot;
use common::sys::{clock, files, process, wait};
use model::etcd::quorum::{LEFT_OUT_PROBLEM, advise_to_rejoin};
use model::etcd::recovery::{Departure, Quorum, mark_successor, read_successor_mark};
use model::etcd::{self, JoinStep, LEARNER_TIMEOUT, LocalMember, Membership};
use model::kubernetes::API_PORT;
use model::kubernetes::static_pods::POD_NAMES;

use crate::etcd::members::{ask_all, read_addresses, read_known_members};
use crate::etcd::{
    EtcdClient, MembershipReply, format_client_url, format_peer_url, hand_over_api_address, read_members,
    save_endpoints, save_membership, snapshots,
};
use crate::state::{ThisNode, key_ring};

/// The limit of one request. A member that takes longer counts as silent.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a missing quorum may be an election.
pub const QUORUM_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a boot waits for a quorum to join. No admin can reach the machine meanwhile.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(120);
pub const RETRY_PAUSE: Duration = Duration::from_secs(2);

pub fn is_left_out(root: &SystemRoot) -> bool {
    files::exists(&root.path(paths::ETCD_LEFT_OUT))
}

/// Says what is wrong with a control plane that is left out, and the fix.
pub fn describe_left_out() -> String {
    Problem::new(LEFT_OUT_PROBLEM, advise_to_rejoin()).into()
}

/// Returns the record of the API servers on these control planes.
pub fn build_endpoints(addresses: &[IpAddr]) -> ApiEndpoints {
    ApiEndpoints::new(addresses.iter().map(|address| SocketAddr::new(*address, API_PORT)))
}

fn write_addresses(root: &SystemRoot, path: &str, addresses: &[IpAddr]) -> Result<(), HostError> {
    files::write_atomic(&root.path(path), build_endpoints(addresses).to_json().as_bytes(), 0o600).context(path)
}

fn remove_marker(root: &SystemRoot, path: &str) -> Result<(), HostError> {
    files::remove_file(&root.path(path)).context(format!("remove {path}"))
}

/// Lists every other control plane that this one has heard of.
pub fn list_other_control_planes(root: &SystemRoot, node: &NodeIdentity) -> Vec<IpAddr> {
    let known = read_known_members(root, node.address, ANSWER_TIMEOUT).unwrap_or_default();
    add_noted_control_planes(
        root,
        node,
        known.iter().filter_map(|member| etcd::find_address(&member.peer_urls)).collect(),
    )
}

/// Does the same without asking etcd.
pub fn list_noted_control_planes(root: &SystemRoot, node: &NodeIdentity) -> Vec<IpAddr> {
    add_noted_control_planes(root, node, Vec::new())
}

fn add_noted_control_planes(root: &SystemRoot, node: &NodeIdentity, mut addresses: Vec<IpAddr>) -> Vec<IpAddr> {
    for path in [paths::ETCD_LEFT_OUT, paths::ETCD_FORMER_MEMBERS, paths::API_ENDPOINTS] {
        addresses.extend(read_addresses(root, path));
    }
    addresses.retain(|address| *address != node.address);
    addresses.sort_unstable();
    addresses.dedup();
    addresses
}

/// Returns the answers of those of these control planes whose member is a part of a quorum.
pub fn find_quorums(root: &SystemRoot, addresses: &[IpAddr]) -> Vec<Quorum> {
    ask_all(addresses, |&address| {
        let client = EtcdClient::new(root, &format_client_url(address)).ok()?;
        let status = client.read_status_within(ANSWER_TIMEOUT).ok().filter(|status| status.has_leader)?;
        let members = client.list_members_within(ANSWER_TIMEOUT).ok()?;
        Some(Quorum { address, members, revision: status.revision, is_corrupt: status.is_corrupt })
    })
}

/// Records the other control planes before a recovery or a restore, so that a second one among them is noticed.
pub fn record_former_members(root: &SystemRoot, others: &[IpAddr]) -> Result<(), HostError> {
    match others {
        [] => Ok(()),
        _ => write_addresses(root, paths::ETCD_FORMER_MEMBERS, others),
    }
}

/// Returns what [`record_former_members`] has recorded, until etcd has a second member again.
pub fn list_former_members(root: &SystemRoot) -> Vec<IpAddr> {
    read_addresses(root, paths::ETCD_FORMER_MEMBERS)
}

/// Stops etcd and the other static pods, also for later boots. etcd goes on at `addresses`. No data is deleted.
pub fn leave_out(root: &SystemRoot, addresses: &[IpAddr]) -> Result<(), HostError> {
    let marked = write_addresses(root, paths::ETCD_LEFT_OUT, addresses);
    // They stop even if /var takes no marker.
    stop_static_pods(root).and(marked)
}

/// At a boot: leaves out a control plane that has lost etcd's files, if it knows another one. Its agent can be told
/// to rejoin. Returns whether it is left out.
pub fn leave_out_without_data(root: &SystemRoot, node: &NodeIdentity) -> bool {
    let has_others = read_addresses(root, paths::API_ENDPOINTS).iter().any(|address| *address != node.address);
    has_others && leave_out(root, &[]).is_ok()
}

/// At a boot: undoes [`leave_out_without_data`], whose marker names nobody. The files may be back, with their disk.
pub fn look_for_data_again(root: &SystemRoot) -> Result<(), HostError> {
    let marker = files::read_optional(&root.path(paths::ETCD_LEFT_OUT)).context(paths::ETCD_LEFT_OUT)?;
    let names_nobody = marker.is_some_and(|bytes| bytes == build_endpoints(&[]).to_json().as_bytes());
    if names_nobody { remove_marker(root, paths::ETCD_LEFT_OUT) } else { Ok(()) }
}

pub fn stop_static_pods(root: &SystemRoot) -> Result<(), HostError> {
    POD_NAMES.iter().try_for_each(|name| remove_marker(root, &format!("{}/{name}.yaml", paths::MANIFESTS)))
}

/// Returns the control planes on which etcd has gone on without this machine's member. If that went on too, the
/// cluster would be split in two. Only this member's own list counts: another machine's may be of an older etcd.
/// A member that was recovered marks itself here, and nobody yields to an etcd without such a mark.
///
/// A successor that has moved tells only its own etcd. So `locate` is asked for the present addresses of the members
/// that are missed at their recorded ones, by their names.
///
/// # Errors
/// This machine's member does not run, or does not take the mark.
pub fn find_successors(
    root: &SystemRoot,
    node: &NodeIdentity,
    locate: impl FnOnce(&[&str]) -> Vec<IpAddr>,
) -> Result<Vec<IpAddr>, HostError> {
    let known = read_known_members(root, node.address, ANSWER_TIMEOUT)?;
    let Some(own) = known.iter().find(|member| member.name == node.name) else { return Ok(Vec::new()) };
    let others = known.iter().filter(|member| member.id != own.id);
    let mut others: Vec<IpAddr> = others.filter_map(|member| etcd::find_address(&member.peer_urls)).collect();
    let is_alone = known.len() == 1;
    if is_alone {
        others = list_former_members(root);
    }
    let connect = |address| EtcdClient::new(root, &format_client_url(address));
    if is_alone && !others.is_empty() {
        let client = connect(node.address)?;
        if !is_successor(&client, own.id) {
            client.send_request(mark_successor(own.id))?;
        }
    }
    let mut quorums = find_quorums(root, &others);
    let answers_at = |address| quorums.iter().any(|quorum| Some(quorum.address) == address);
    let missed = known.iter().filter(|it| it.id != own.id && !answers_at(etcd::find_address(&it.peer_urls)));
    let missed: Vec<&str> = missed.map(|member| member.name.as_str()).collect();
    if !missed.is_empty() {
        let moved: Vec<IpAddr> = locate(&missed).into_iter().filter(|address| !others.contains(address)).collect();
        quorums.extend(find_quorums(root, &moved));
    }
    if quorums.iter().any(|quorum| quorum.has_member(own.id)) && !files::exists(&root.path(paths::RESTORED_ETCD_DATA)) {
        // A record that stays costs only requests.
        let _ = remove_marker(root, paths::ETCD_FORMER_MEMBERS);
    }
    let has_successor = |quorum: &Quorum| {
        connect(quorum.address).is_ok_and(|client| quorum.members.iter().any(|member| is_successor(&client, member.id)))
    };
    quorums.retain(|quorum| !quorum.has_member(own.id) && has_successor(quorum));
    if !quorums.is_empty() {
        let status = connect(node.address)?.read_status_within(ANSWER_TIMEOUT);
        // A member that has started without a quorum tells no revision.
        let revision = if is_alone { status?.revision } else { status.map_or(0, |status| status.revision) };
        quorums
            .retain(|quorum| if is_alone { quorum.outranks(&node.name, revision) } else { quorum.follows(revision) });
    }
    Ok(quorums.iter().map(|quorum| quorum.address).collect())
}

fn is_successor(client: &EtcdClient, id: u64) -> bool {
    api_types! { struct Range { kvs: Vec<serde_json::Value> } }
    let answer = client.send_request_within(read_successor_mark(id), ANSWER_TIMEOUT).ok();
    answer.and_then(|answer| serde_json::from_value::<Range>(answer).ok()).is_some_and(|range| !range.kvs.is_empty())
}

/// Removes this machine's member, if `quorum` lists one.
fn remove_own_member(root: &SystemRoot, node: &NodeIdentity, quorum: &Quorum) -> Result<(), HostError> {
    let Some(member) = quorum.find_member(&node.name, node.address) else { return Ok(()) };
    let client = EtcdClient::new(root, &format_client_url(quorum.address))?;
    client.remove_member(member.id).context(format!("remove the member {} from etcd", node.name))
}

/// Says what a reset would do to etcd.
pub fn plan_departure(root: &SystemRoot, node: &NodeIdentity) -> Departure {
    if ![paths::ETCD_MEMBER, paths::ETCD_MEMBERSHIP].iter().any(|path| files::exists(&root.path(path))) {
        return Departure::NoMember;
    }
    match read_members(root, node, ANSWER_TIMEOUT) {
        Ok(report) => Departure::plan(&report, node.address),
        Err(_) if list_other_control_planes(root, node).is_empty() => Departure::OnlyVoter,
        Err(_) => Departure::NoQuorum,
    }
}

/// Takes this machine's member out of etcd, if the others keep a quorum. Returns what has happened.
///
/// # Errors
/// The member could leave, and etcd did not remove it.
pub fn leave_etcd(root: &SystemRoot, node: &NodeIdentity) -> Result<Departure, HostError> {
    let mut others = Vec::new();
    // The error of an attempt is the result if no later attempt is better.
    let attempt = || match plan_departure(root, node) {
        Departure::Leaves => {
            // A removed member stops at once, and its API server can then hand nothing over.
            if others.is_empty()
                && let Ok(this_node) = ThisNode::load(root)
            {
                hand_over_api_address(root, &this_node);
            }
            others = list_other_control_planes(root, node);
            let quorums = find_quorums(root, &others);
            let quorum = quorums.iter().find(|quorum| quorum.find_member(&node.name, node.address).is_some());
            let quorum = quorum.ok_or_else(|| HostError::unexpected("no other member of etcd answers with a quorum"));
            quorum.and_then(|quorum| remove_own_member(root, node, quorum)).map(|()| Departure::Leaves).map_err(Err)
        }
        // Only the answer to the removal was lost.
        Departure::NoMember if !others.is_empty() => Ok(Departure::Leaves),
        departure @ (Departure::NoMember | Departure::OnlyVoter) => Ok(departure),
        departure @ (Departure::NoQuorum | Departure::BreaksQuorum(_)) => Err(Ok(departure)),
    };
    let departure = wait::wait_until("a quorum", QUORUM_TIMEOUT, RETRY_PAUSE, attempt).or_else(|it| it.last_seen)?;
    if departure == Departure::Leaves {
        // The reset deletes the request. If none takes place, the machine returns.
        leave_out_until_rejoin(root, &others).advise("The member has left etcd")?;
    }
    Ok(departure)
}

/// Lets the next boot join the etcd that answers with `quorums`. A member that it still has of this machine goes first.
pub fn request_rejoin(root: &SystemRoot, node: &NodeIdentity, quorums: &[&Quorum]) -> Result<(), HostError> {
    quorums.iter().take(1).try_for_each(|quorum| remove_own_member(root, node, quorum))?;
    leave_out_until_rejoin(root, &quorums.iter().map(|quorum| quorum.address).collect::<Vec<_>>())
}

fn leave_out_until_rejoin(root: &SystemRoot, addresses: &[IpAddr]) -> Result<(), HostError> {
    leave_out(root, addresses)?;
    files::write_atomic(&root.path(paths::ETCD_REJOIN_REQUEST), b"", 0o600).context(paths::ETCD_REJOIN_REQUEST)
}

/// Follows a request to rejoin without a reboot, if there is one, and returns whether there is. The work is done by a
/// unit of its own, which outlasts the agent and may move etcd's data. It begins once the admin has an answer.
pub fn start_rejoin(root: &SystemRoot) -> Result<bool, HostError> {
    if !files::exists(&root.path(paths::ETCD_REJOIN_REQUEST)) {
        return Ok(false);
    }
    let program = format!("{}/bin/kubeboot", paths::RELEASE_MOUNT);
    let timer = ["--unit=kubeboot-rejoin", "--collect", "--on-active=1s", "--timer-property=AccuracySec=1ms"];
    let start_agent = "--property=ExecStopPost=/usr/bin/systemctl start --no-block kubeboot-agent";
    let arguments = [&timer[..], &[start_agent, &program, "render", "--rejoin-etcd"]].concat();
    process::run_program("systemd-run", &arguments, ANSWER_TIMEOUT).map(|_| true).context("start to rejoin etcd")
}

/// While etcd can't start: follows a request to rejoin. The old data gives way only after a quorum has taken this
/// machine as a learner. `check_membership` asks the cluster whether it is still a node.
///
/// # Errors
/// The machine stays left out.
pub fn finish_rejoin(
    root: &SystemRoot,
    node: &NodeIdentity,
    check_membership: &dyn Fn() -> MembershipReply,
    on_wait: &mut dyn FnMut(&str),
) -> Result<(), HostError> {
    let mut rejoin = || install_membership(root, &become_learner(root, node, check_membership, on_wait)?);
    // Without the marker, a power cut has left nothing but the request.
    let result = if is_left_out(root) { rejoin() } else { Ok(()) };
    result.and(remove_marker(root, paths::ETCD_REJOIN_REQUEST))
}

/// The marker goes last, so etcd never starts with the old data and the new membership.
fn install_membership(root: &SystemRoot, membership: &Membership) -> Result<(), HostError> {
    snapshots::set_data_aside(root, true).context("set etcd's old data aside")?;
    save_membership(root, membership)?;
    // The machine may have restored a snapshot itself, and those data are gone.
    remove_marker(root, paths::RESTORE_MARKER)?;
    key_ring::forget_restored_data(root)?;
    remove_marker(root, paths::ETCD_LEFT_OUT)
}

/// An earlier boot may have added the learner already. That one has never started, and is taken over.
fn become_learner(
    root: &SystemRoot,
    node: &NodeIdentity,
    check_membership: &dyn Fn() -> MembershipReply,
    on_wait: &mut dyn FnMut(&str),
) -> Result<Membership, HostError> {
    let own = LocalMember { name: node.name.clone(), peer_url: format_peer_url(node.address), has_wal: false };
    let (addresses, start) = (read_addresses(root, paths::ETCD_LEFT_OUT), clock::monotonic());
    let (mut last_answer, mut last_reason) = (start, LastMessage::default());
    save_endpoints(root, &build_endpoints(&addresses))?;
    loop {
        let quorum = find_quorums(root, &addresses).into_iter().next();
        if quorum.is_some() {
            last_answer = clock::monotonic();
        }
        let step = quorum.map(|quorum| (quorum.address, etcd::decide_join_step(&quorum.members, &own)));
        let send = |address, request| EtcdClient::new(root, &format_client_url(address))?.send_request(request);
        let result = match step {
            None => Err(HostError::unexpected("no control plane answers with a quorum")),
            Some((_, JoinStep::UseMembership(membership))) => return Ok(membership),
            Some((at, JoinStep::AddLearner | JoinStep::DiscardData)) => match check_membership() {
                MembershipReply::Confirmed(_) => send(at, etcd::add_learner(&own.peer_url)),
                MembershipReply::Unavailable(reason) => Err(HostError::unexpected(reason)),
                MembershipReply::Rejected(report) => return Err(HostError::Enrolment(Box::new(report))),
            },
            Some((at, JoinStep::RemoveStaleLearner(id))) => send(at, etcd::remove_member(id)),
            Some((_, JoinStep::WaitForLearner(member))) => {
                Err(HostError::unexpected(format!("{} joins etcd now, and this one is next", member.display_name())))
            }
            Some((_, JoinStep::VoterConflict(member))) => {
                let name = member.display_name();
                return Err(HostError::unexpected(format!("etcd's voter {name} has this machine's name or address")));
            }
        };
        let now = clock::monotonic();
        if now >= start + LEARNER_TIMEOUT || now >= last_answer + SILENCE_TIMEOUT {
            return Err(result
                .err()
                .unwrap_or_else(|| HostError::unexpected("etcd took too long to add this machine")));
        }
        if let Err(reason) = result.map_err(|error| error.to_string())
            && last_reason.update(&reason)
        {
            on_wait(&reason);
        }
        wait::sleep(RETRY_PAUSE);
    }
}

#[cfg(test)]
mod tests {
    mod real;

    use common::sys::files::power_cut::record_power_cuts;
    use common::sys::sample::create_test_machine;
    use model::plan::plan_control_plane;

    use crate::etcd::recovery::*;
    use crate::renewal;
    use crate::sample_cluster::create_founder;
    use crate::state::{node_files, read_membership};

    fn write_database(folder: &std::path::Path, contents: &str) {
        std::fs::create_dir_all(folder).unwrap();
        std::fs::write(folder.join("db"), contents).unwrap();
    }

    fn build_learner() -> Membership {
        Membership::new_learner(7, "one", "https://192.0.2.10:2380", &[])
    }

    #[test]
    fn control_plane_that_is_left_out_gets_no_static_pod_and_still_boots() {
        let folder = tempfile::tempdir().unwrap();
        let root = SystemRoot::at(folder.path());
        let this_node = create_founder(&root);
        assert_eq!(renewal::write_static_pod_manifests(&root, &this_node).unwrap().len(), POD_NAMES.len());
        files::write_atomic(&root.path(paths::WAS_READY), b"", 0o600).unwrap();
        let spec = renewal::build_control_plane_spec(&this_node);
        let boots = || plan_control_plane(&spec, &node_files::observe_node_files(&root, &spec), clock::unix_seconds());
        assert!(boots().is_err(), "etcd's data is missing");

        assert!(!leave_out_without_data(&root, &this_node.node), "it has nobody to rejoin");
        let others = [IpAddr::from([192, 0, 2, 99])];
        save_endpoints(&root, &build_endpoints(&others)).unwrap();
        assert!(leave_out_without_data(&root, &this_node.node) && boots().is_ok());
        look_for_data_again(&root).unwrap();
        assert!(!is_left_out(&root));

        leave_out(&root, &others).unwrap();
        look_for_data_again(&root).unwrap();
        renewal::write_static_pod_manifests(&root, &this_node).unwrap();
        assert_eq!(files::list_file_names(&root.path(paths::MANIFESTS)), Vec::<String>::new());
        assert!(boots().is_ok());
        install_membership(&root, &build_learner()).unwrap();
        assert!(boots().is_ok() && !is_left_out(&root), "a learner starts without data");
    }

    #[test]
    fn power_cut_in_a_rejoin_loses_no_data_and_never_starts_the_old() {
        let (_folder, root) = create_test_machine();
        write_database(&root.path(paths::ETCD_DATABASE_FOLDER), "old");
        std::fs::create_dir_all(root.path(paths::STATE)).unwrap();
        write_addresses(&root, paths::ETCD_LEFT_OUT, &[]).unwrap();
        for cut in record_power_cuts(&root.path("/var"), || install_membership(&root, &build_learner()).unwrap()) {
            cut.apply(&root.path("/var"));
            if is_left_out(&root) {
                assert!(!cut.action_done, "{}", cut.description);
                install_membership(&root, &build_learner()).unwrap();
            }
            assert!(!files::exists(&root.path(paths::ETCD_MEMBER)), "{}", cut.description);
            assert_eq!(read_membership(&root), Ok(Some(build_learner())), "{}", cut.description);
            let kept = std::fs::read_to_string(root.path(paths::ETCD_SNAPSHOTS).join("replaced-1"));
            assert_eq!(kept.ok().as_deref(), Some("old"), "{}", cut.description);
        }
    }

    #[test]
    fn restore_ends_a_rejoin_despite_a_power_cut() {
        let (_folder, root) = create_test_machine();
        write_database(&root.path(paths::ETCD_DATABASE_FOLDER), "old");
        write_database(&root.path(paths::RESTORED_ETCD_DATA), "restored");
        write_addresses(&root, paths::ETCD_LEFT_OUT, &[]).unwrap();
        save_membership(&root, &build_learner()).unwrap();
        for cut in record_power_cuts(&root.path("/var"), || assert!(snapshots::install_restored_data(&root).unwrap())) {
            cut.apply(&root.path("/var"));
            snapshots::install_restored_data(&root).unwrap();
            assert!(!is_left_out(&root), "{}", cut.description);
            assert_eq!(read_membership(&root), Ok(Some(build_learner().promoted())), "{}", cut.description);
        }
    }
}
