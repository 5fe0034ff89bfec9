//! The start of the agent: the mesh and discovery run in the background, then the agent waits for etcd's vote, for
//! the API server and for the node.

use std::time::Duration;

use base::console_text::LastMessage;
use base::fix::{Fix, Problem};
use base::paths;
use common::sys::error::{Context, HostError};
use common::sys::root::SystemRoot;
use common::sys::{clock, files, systemd, wait};
use configuration::settings::Role;
use model::etcd::Membership;
use model::etcd::peers::{EtcdPeers, NextAttempt};
use model::etcd::quorum::advise_to_rejoin;
use model::health::ObservedPod;
use node::api_client::ApiError;
use node::cluster::{health_checks, reconcile};
use node::discovery::service;
use node::enrolment::issue;
use node::etcd::{self, MembershipReply};
use node::machine::event_log::EventWriter;
use node::mesh::controller::MeshController;
use node::renewal;
use node::state::ThisNode;
use tracing::{info, warn};

use crate::agent::clock_watch::ClockWatch;
use crate::agent::{
    Agent, FIRST_RENEWAL_DELAY, MAX_RETRY_PAUSE, MAX_STARTUP_RETRY_PAUSE, MIN_RETRY_PAUSE, NODE_READY_TIMEOUT,
};
use crate::server::control_plane::load_other_identities;

/// How long a kubelet gets to show that it needs no restart. That would delay the other static pods for longer.
const KUBELET_REPORT_TIME: Duration = Duration::from_secs(3);
/// After a longer absence of the API server, each of the kubelet's watches pauses for up to a minute by itself. Without
/// that of the Services it starts only static pods, whatever it reports (`makeEnvironmentVariables` in its source).
const BRIEF_API_ABSENCE: Duration = Duration::from_secs(25);

impl Agent<'_> {
    /// Starts the mesh in the background. Nothing waits for it.
    pub(super) fn start_mesh(&mut self) {
        // Other nodes get their key when they join.
        let key = if self.this_node.is_control_plane() { issue::ensure_node_key(self.root).map(drop) } else { Ok(()) };
        match key.and_then(|()| MeshController::new(self.root, &self.this_node)) {
            Ok(mesh) => self.mesh = Some(mesh),
            Err(error) => warn!("the mesh does not run: {error}"),
        }
    }

    /// Starts discovery in the background. A cluster works even if it can't be found on the local network.
    pub(super) fn start_discovery(&mut self) {
        if self.this_node.is_control_plane() {
            let others = load_other_identities(self.root).into_iter().map(|(record, ..)| record);
            match service::start_service(&self.this_node, &Vec::from_iter(others)) {
                Ok(warning) => self.discovery_warning = warning,
                Err(error) => warn!("this control plane can't be found on the local network: {error}"),
            }
        }
    }

    /// On a control plane that joined: waits until its etcd member may vote, then starts the API server. The member
    /// gets its vote once it has all data of the others. An API server can't work with a member that has no vote.
    pub(super) fn await_etcd_vote(
        &mut self,
        watch: &mut ClockWatch,
        events: &mut EventWriter,
    ) -> Result<(), HostError> {
        let has_no_member =
            self.this_node.settings.role == Some(Role::ControlPlane) && self.this_node.etcd_membership.is_none();
        if has_no_member || etcd::recovery::is_left_out(self.root) {
            self.wait_for_reboot(watch, events);
        }
        let Some(mut membership) = resume_etcd_learner(self.root, &self.this_node)? else { return Ok(()) };
        let mut backoff = wait::Backoff::new(MIN_RETRY_PAUSE, MAX_RETRY_PAUSE);
        let mut next_renewal = clock::monotonic() + FIRST_RENEWAL_DELAY;
        let (mut peers, mut last_reason) = (EtcdPeers::default(), LastMessage::default());
        loop {
            self.work_while_waiting(watch, &mut next_renewal, events);
            let reason = match etcd::promote_learner(self.root, &membership, &self.this_node.node, &mut peers)? {
                etcd::PromotionOutcome::Promoted => break,
                etcd::PromotionOutcome::Pending(reason) => reason,
                etcd::PromotionOutcome::NoAnswer(reason) => self.find_etcd_members(&mut peers, &reason),
                etcd::PromotionOutcome::PeersChanged(changed) => {
                    info!("etcd's members have changed since this machine became one: etcd starts with the new list");
                    self.this_node.etcd_membership = Some(changed.clone());
                    membership = changed;
                    renewal::write_boot_manifests(self.root, &self.this_node)?;
                    continue;
                }
                // A machine that was rejoining: no boot deletes its data unasked.
                etcd::PromotionOutcome::Removed if files::exists(&self.root.path(paths::WAS_READY)) => {
                    let others = etcd::recovery::list_other_control_planes(self.root, &self.this_node.node);
                    etcd::recovery::leave_out(self.root, &others)?;
                    self.wait_for_reboot(watch, events);
                }
                etcd::PromotionOutcome::Removed => {
                    let removed = files::remove_file(&self.root.path(paths::ETCD_MEMBERSHIP));
                    removed.context(format!("can't remove {}", paths::ETCD_MEMBERSHIP))?;
                    self.wait_for_reboot(watch, events);
                }
            };
            let status = format!("this machine's etcd member has no vote yet: {reason}");
            systemd::notify_status(&status);
            if last_reason.update(&reason) {
                info!("{status}");
            }
            backoff.pause();
        }
        info!("this machine's etcd member has a vote now: the API server starts");
        self.api_silent_since = None;
        self.this_node.etcd_membership = Some(membership.promoted());
        renewal::write_boot_manifests(self.root, &self.this_node).map(drop)
    }

    /// Updates the etcd members after none of the known ones has answered. The mesh may know them, or the control
    /// planes are asked. Returns why this machine waits.
    fn find_etcd_members(&mut self, peers: &mut EtcdPeers, reason: &str) -> String {
        self.save_mesh_endpoints();
        if peers.record_silence(clock::monotonic()) == NextAttempt::AskControlPlanes {
            let control_planes = renewal::describe_control_planes(self.root, &self.this_node);
            let result = match self.ask_control_planes() {
                MembershipReply::Confirmed(record) => record.to_sentence(),
                MembershipReply::Unavailable(error) => format!("can't get the current addresses of etcd: {error}"),
                MembershipReply::Rejected(report) => report.to_line(),
            };
            peers.record_query_result(&control_planes, &result);
        }
        peers.explain_silence(reason)
    }

    /// Waits for a reboot, because this machine's etcd member no longer exists: it was left out, another machine got
    /// its place, or the node was removed. Only a boot can add a new member, after it has asked the cluster whether
    /// this machine is still a node. Until then no control plane component may run here.
    fn wait_for_reboot(&mut self, watch: &mut ClockWatch, events: &mut EventWriter) -> ! {
        let message = match etcd::recovery::is_left_out(self.root) {
            true => etcd::recovery::describe_left_out(),
            false => Problem::new(
                "this machine's etcd member was removed before it had a vote",
                "restart the machine; if it is still a node of the cluster, it joins etcd again",
            )
            .into(),
        };
        systemd::notify_status(&message);
        warn!("{message}");
        self.this_node.etcd_membership = None;
        let mut next_renewal = clock::monotonic() + FIRST_RENEWAL_DELAY;
        let mut backoff = wait::Backoff::new(MAX_RETRY_PAUSE, MAX_RETRY_PAUSE);
        loop {
            self.work_while_waiting(watch, &mut next_renewal, events);
            // `etcd rejoin` looks for the quorum at these addresses, and it may move meanwhile.
            self.save_mesh_endpoints();
            backoff.pause();
        }
    }

    /// Reports if the cluster removed this control plane while it was off, because its API server will then never
    /// start. Returns whether that is so.
    fn report_if_removed(&self) -> bool {
        let removed = self.this_node.is_control_plane() && etcd::was_removed(self.root, &self.this_node.node);
        if removed {
            let name = &self.this_node.node.name;
            let fix = Fix::new("after a recovery or a restore, ")
                .append(advise_to_rejoin())
                .say(format!(". If the cluster has removed {name}: "))
                .run_on("ADDRESS", "kubeboot reset --keep-volumes")
                .say(", and join again");
            let message = Problem::new(format!("etcd no longer has a member {name}"), fix).to_string();
            systemd::notify_status(&message);
            warn!("{message}");
        }
        removed
    }

    /// Does what can't wait, in each round of a long wait: notifies systemd's watchdog, renews certificates, and
    /// keeps the mesh and the server for admins running. Certificates can expire during the wait, or a time server
    /// sets the clock past their end, and then no server accepts this node.
    fn work_while_waiting(&mut self, watch: &mut ClockWatch, next_renewal: &mut Duration, events: &mut EventWriter) {
        systemd::notify_watchdog();
        self.this_node.reload_settings(self.root);
        if watch.find_step(clock::unix_seconds(), clock::monotonic()).is_some() || clock::monotonic() >= *next_renewal {
            *next_renewal = clock::monotonic() + FIRST_RENEWAL_DELAY;
            if let Err(error) = self.renew_certificates(events) {
                warn!("{error}");
            }
        }
        self.maintain_mesh();
    }

    /// Waits until the API server is ready. A new cluster's API server serves requests for several seconds before that,
    /// while it creates its roles, and the founder's node becomes Ready meanwhile. Returns whether the node's pod CIDR
    /// is taken care of. The agent has begun its work at `start`, and so has the kubelet.
    pub(super) fn await_api_server(
        &mut self,
        start: Duration,
        watch: &mut ClockWatch,
        events: &mut EventWriter,
    ) -> bool {
        systemd::notify_status("waiting for the API server");
        let mut backoff = wait::Backoff::new(MIN_RETRY_PAUSE, MAX_STARTUP_RETRY_PAUSE);
        // In a cluster that this machine joined, the controller-manager assigns the pod CIDR.
        let mut has_pod_cidr = self.this_node.settings.role != Some(Role::Init);
        let is_new_cluster = !has_pod_cidr && !files::exists(&self.root.path(paths::WAS_READY));
        let (mut is_kubelet_backing_off, mut has_answered) = (false, false);
        let mut next_renewal = clock::monotonic() + FIRST_RENEWAL_DELAY;
        let mut next_removal_check = next_renewal;
        let mut first_answer = None;
        loop {
            let answer = self.api().get_text("/readyz");
            first_answer = first_answer.or(answer.is_ok().then(clock::monotonic));
            match answer {
                Ok((200, _)) => break,
                Ok(_) if is_new_cluster => {
                    has_answered = true;
                    if std::mem::take(&mut is_kubelet_backing_off) {
                        restart_kubelet();
                    }
                    // `await_node_ready` tries again, and reports errors.
                    has_pod_cidr = has_pod_cidr || self.assign_pod_cidr().unwrap_or(false);
                }
                // A slow API server must not cause one restart after another.
                _ => is_kubelet_backing_off = self.this_node.is_control_plane() && !has_answered,
            }
            self.work_while_waiting(watch, &mut next_renewal, events);
            self.look_up_endpoints();
            if clock::monotonic() >= next_removal_check {
                // The settings may be the cause, and another control plane may know of better ones.
                if self.this_node.is_control_plane()
                    && !is_new_cluster
                    && let Err(error) = self.follow_rollouts()
                {
                    warn!("{error}");
                }
                // Nothing on this machine can change it, so it is reported once.
                next_removal_check =
                    if self.report_if_removed() { Duration::MAX } else { clock::monotonic() + FIRST_RENEWAL_DELAY };
            }
            backoff.pause();
        }
        self.api_silent_since = None;
        let was_brief = first_answer.is_some_and(|time| time < start + BRIEF_API_ABSENCE);
        if is_kubelet_backing_off && !(was_brief && self.has_kubelet_reconnected()) {
            restart_kubelet();
        }
        has_pod_cidr
    }

    /// A kubelet reports the new API server's container only when it watches its Node and its pods again.
    fn has_kubelet_reconnected(&self) -> bool {
        let node = &self.this_node.node.name;
        let is_api_server = |pod: &ObservedPod| pod.name == format!("kube-apiserver-{node}");
        let reported = wait::wait_until("the kubelet's report", KUBELET_REPORT_TIME, MAX_STARTUP_RETRY_PAUSE, || {
            let pods = health_checks::list_system_pods(self.root, &self.api(), node).unwrap_or_default();
            pods.into_iter().find(is_api_server).filter(ObservedPod::has_started).ok_or(())
        });
        reported.is_ok()
    }

    fn assign_pod_cidr(&self) -> Result<bool, ApiError> {
        reconcile::assign_first_node_cidr(&self.api(), &self.this_node.node.name, &self.this_node.settings)
    }

    /// Starts the static pods that had to wait for the API server. If the machine was switched off, their
    /// predecessors still hold the leases for leader election. This gives the leases up, because there would be no
    /// leader until they expire.
    pub(super) fn start_deferred_pods(&self) -> Result<(), HostError> {
        if !self.this_node.is_control_plane() {
            return Ok(());
        }
        if !renewal::has_deferred_pod_manifests(self.root, &self.this_node)
            && let Err(error) = reconcile::delete_own_leader_leases(&self.api(), &self.this_node.node.name)
        {
            warn!("{error}. The leases of this machine's last boot expire by themselves");
        }
        renewal::write_static_pod_manifests(self.root, &self.this_node).map(drop)
    }

    /// Waits a limited time until the node is Ready, because other services would take processor time that the
    /// kubelet needs for it. The only node of a new cluster also gets its pod CIDR here, long before the
    /// controller-manager could assign it. If that fails, the controller-manager assigns it later.
    pub(super) fn await_node_ready(&self, mut has_pod_cidr: bool) {
        systemd::notify_status("waiting for the node to be Ready");
        let node = &self.this_node.node.name;
        let boot_id = health_checks::read_boot_id(self.root);
        let ready = wait::wait_until("the node to be Ready", NODE_READY_TIMEOUT, MIN_RETRY_PAUSE, || {
            systemd::notify_watchdog();

            if !has_pod_cidr {
                has_pod_cidr = self.assign_pod_cidr().map_err(|error| error.to_string())?;
            }
            reconcile::check_node_ready(&self.api(), node, &boot_id)
        });
        if let Err(timeout) = ready {
            warn!("{timeout}. Everything else starts now");
        }
    }
}

/// The kubelet has retried in vain while the API server started, at intervals that grow up to a minute. A new process
/// connects at once. Pods survive the restart.
fn restart_kubelet() {
    if let Err(error) = systemd::restart_unit_if_running("kubelet.service") {
        warn!("the kubelet was not restarted: {error}. It connects to the API server within a minute");
    }
}

/// Returns this machine's etcd membership while it has no vote. It first renders the static pods for the recorded
/// membership, because an agent that ended between writing the record and the manifests left old ones, which
/// otherwise stay until the next boot. For a member without a vote there is no API server among these pods.
fn resume_etcd_learner(root: &SystemRoot, this_node: &ThisNode) -> Result<Option<Membership>, HostError> {
    let Some(membership) = &this_node.etcd_membership else { return Ok(None) };
    for path in renewal::write_boot_manifests(root, this_node)? {
        info!("{path} is rendered again: the previous agent ended before it rendered the file");
    }
    Ok((!membership.voter).then(|| membership.clone()))
}

#[cfg(test)]
mod tests {
    use model::etcd::Member;
    use node::sample_cluster;

    use crate::agent::startup::*;

    const API_SERVER_MANIFEST: &str = "/etc/kubernetes/manifests/kube-apiserver.yaml";
    const ETCD_MANIFEST: &str = "/etc/kubernetes/manifests/etcd.yaml";

    /// Returns the membership of a learner beside a member of this name, before etcd starts.
    fn build_learner_membership(other: &str) -> Membership {
        let peer_urls = vec!["https://192.0.2.9:2380".into()];
        let other = Member { id: 1, name: other.into(), peer_urls, client_urls: Vec::new(), is_learner: false };
        Membership::new_learner(7, "one", "https://192.0.2.10:2380", &[other])
    }

    /// Loads a control plane with this membership, as an agent finds it whose predecessor ended right after writing
    /// the record.
    fn load_restarted_node(root: &SystemRoot, membership: &Membership) -> ThisNode {
        files::write_atomic(&root.path(paths::ETCD_MEMBERSHIP), membership.to_json().as_bytes(), 0o600).unwrap();
        let mut this_node = ThisNode::load(root).unwrap();
        this_node.settings.role = Some(Role::ControlPlane);
        this_node
    }

    /// Returns a machine that booted as a learner beside `zero`.
    fn boot_as_learner() -> (tempfile::TempDir, SystemRoot) {
        let folder = tempfile::tempdir().unwrap();
        let root = SystemRoot::at(folder.path());
        sample_cluster::create_founder(&root);
        let this_node = load_restarted_node(&root, &build_learner_membership("zero"));
        renewal::write_boot_manifests(&root, &this_node).unwrap();
        (folder, root)
    }

    fn read_text(root: &SystemRoot, path: &str) -> String {
        String::from_utf8(files::read_optional(&root.path(path)).unwrap().unwrap_or_default()).unwrap()
    }

    #[test]
    fn restarted_agent_renders_etcd_for_a_changed_membership() {
        let (_folder, root) = boot_as_learner();
        assert!(read_text(&root, ETCD_MANIFEST).contains("zero=https://192.0.2.9:2380"));
        let changed = build_learner_membership("six");
        let this_node = load_restarted_node(&root, &changed);
        assert_eq!(resume_etcd_learner(&root, &this_node), Ok(Some(changed)));
        let etcd = read_text(&root, ETCD_MANIFEST);
        assert!(etcd.contains("six=https://192.0.2.9:2380") && !etcd.contains("zero="), "{etcd}");
        assert!(!files::exists(&root.path(API_SERVER_MANIFEST)), "a learner has no API server");
        assert_eq!(renewal::write_boot_manifests(&root, &this_node), Ok(Vec::new()), "all files are up to date");
    }

    #[test]
    fn restarted_agent_starts_the_api_server_after_a_vote() {
        let (_folder, root) = boot_as_learner();
        let etcd = read_text(&root, ETCD_MANIFEST);
        let this_node = load_restarted_node(&root, &build_learner_membership("zero").promoted());
        assert_eq!(resume_etcd_learner(&root, &this_node), Ok(None), "the member has a vote");
        assert!(files::exists(&root.path(API_SERVER_MANIFEST)));
        assert_eq!(read_text(&root, ETCD_MANIFEST), etcd, "the pod keeps running");
    }

    #[test]
    fn nothing_is_rendered_without_a_membership_record() {
        let folder = tempfile::tempdir().unwrap();
        let root = SystemRoot::at(folder.path());
        let mut this_node = sample_cluster::create_founder(&root);
        this_node.settings.role = Some(Role::ControlPlane);
        assert_eq!(resume_etcd_learner(&root, &this_node), Ok(None));
        assert!(!files::exists(&root.path(ETCD_MANIFEST)) && !files::exists(&root.path(API_SERVER_MANIFEST)));
    }
}
