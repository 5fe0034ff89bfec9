//! `kubeboot agent`: keeps the cluster's objects and the node's certificates in their desired state while the node
//! runs.
//!
//! The agent has one loop in one thread, which runs the tasks of `schedule`. A task runs when `watches` reports a
//! change of its objects, or when its interval has passed. A task that fails is retried with backoff. The mesh,
//! discovery, the repair after a step of the clock, etcd's upkeep, backups, the cluster's upgrade and the server for
//! admins and joining machines have threads of their own.

mod addons;
mod admin_server;
mod backups;
pub mod balancer;
mod clock_repair;
mod clock_watch;
mod cluster_upgrade;
mod endpoints;
mod etcd_upkeep;
mod kubelet_restart;
mod schedule;
mod screen;
mod startup;
mod watches;

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use clock_watch::ClockWatch;
use kubelet_restart::ReplacedCertificate;
use model::certificates::expiry::CertificateStatus;
use model::certificates::{LeafCertificate, ValidityState};
use model::cluster_upgrade::report::has_older_control_plane;
use model::console_text::LastMessage;
use model::exit::Exit;
use model::kubernetes::addons::coredns;
use model::paths;
use model::timeline::EventKind;
use protocol::enrolment::api_server_releases::CONTROL_PLANE_LABEL;
use schedule::{AgentTask, Schedule};
use tracing::{debug, error, info, warn};
use watches::DependentTasks;

use crate::api_client::{ApiClient, RenewableApiClient};
use crate::boot::health;
use crate::cluster::{dns, manifests, reconcile};
use crate::discovery::service::DuplicateClusterWarning;
use crate::machine::event_log::EventWriter;
use crate::mesh::controller::MeshController;
use crate::node::ThisNode;
use crate::renewal;
use crate::server::control_plane::EnrolmentServer;
use crate::server::metrics;
use crate::sys::error::{Context, HostError};
use crate::sys::root::SystemRoot;
use crate::sys::{clock, systemd, wait};
use crate::upgrade::cluster::store::list_nodes;

/// After this time without an answer from any API server, the node asks a control plane for their addresses, and then
/// again at this interval.
const API_SILENCE_TIMEOUT: Duration = Duration::from_secs(60);
/// Delay of the first certificate check. The boot has just checked them, but a time server may have set the clock
/// since.
const FIRST_RENEWAL_DELAY: Duration = Duration::from_secs(60);
/// How long a new node may take to get its pod of the add-on `policies`.
const POLICY_POD_TIMEOUT: Duration = Duration::from_secs(60);
/// Longest pause of the loop. The loop also notifies systemd's watchdog.
const MAX_PAUSE: Duration = Duration::from_secs(10);
/// First pause after a failure. It doubles with each further failure.
const MIN_RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Longest pause after failures.
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(15);
/// Longest pause while the API server starts. The node can't be Ready before the agent notices that it answers.
const MAX_STARTUP_RETRY_PAUSE: Duration = Duration::from_millis(500);

/// How long the node's other services wait for the node to be Ready.
const NODE_READY_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, clap::Args)]
pub struct Args {}

/// Runs the agent until a signal ends it, or an error that a retry can't fix.
pub fn run(_: &Args) -> Exit {
    let root = SystemRoot::host();
    let mut events = EventWriter::open(&root);
    let Err(error) = Agent::new(&root).and_then(|mut agent| agent.run(&mut events));
    let fix = error.root_cause().suggest_fix().map(|fix| format!(". Fix: {fix}")).unwrap_or_default();
    error!("{error}{fix}");
    events.emit(EventKind::Error { command: "agent".to_owned(), message: error.to_string() });
    Exit::Failure
}

struct Agent<'a> {
    root: &'a SystemRoot,
    this_node: ThisNode,
    api_client: Arc<RenewableApiClient>,
    schedule: Schedule,
    /// The number of nodes, up to two, for which the add-ons were last applied.
    node_count: usize,
    /// Set on a control plane once the agent serves admins. It admits machines once it is open.
    enrolment: Option<Arc<EnrolmentServer>>,
    /// When the agent next tries to start the server for admins. None once it runs.
    next_serve_attempt: Option<Duration>,
    /// None if its thread could not be started.
    mesh: Option<MeshController>,
    /// On a control plane: warns if another cluster was created from the same seed.
    discovery_warning: DuplicateClusterWarning,
    /// Since when no API server has answered, or when this node last asked a control plane for their addresses.
    api_silent_since: Option<Duration>,
    /// The printed result of the last such query.
    last_lookup_result: LastMessage,
    /// The kubelet's previous client certificate, unless the kubelet has restarted since.
    replaced_certificate: Option<ReplacedCertificate>,
    /// Whether a control plane has answered this worker since its Node went missing.
    has_asked_for_record: bool,
    /// The nodes between which a replica of CoreDNS was last asked to move.
    tried_dns_move: Option<(String, serde_json::Value)>,
    /// How often the setting `manifests` could not be applied.
    manifest_attempts: u32,
    follows_rollouts: bool,
    /// Whether new add-ons wait for this node to be Ready.
    has_deferred_addons: bool,
    /// Where other threads name the tasks to run.
    triggers: (SyncSender<DependentTasks>, Receiver<DependentTasks>),
}

impl<'a> Agent<'a> {
    fn new(root: &'a SystemRoot) -> Result<Self, HostError> {
        let this_node = ThisNode::load(root)?;
        let api = this_node.api_client(root)?;
        Ok(Agent {
            root,
            schedule: Schedule::new(this_node.is_control_plane()),
            node_count: 0,
            this_node,
            api_client: Arc::new(RenewableApiClient::new(Arc::new(api))),
            enrolment: None,
            next_serve_attempt: Some(Duration::ZERO),
            mesh: None,
            discovery_warning: DuplicateClusterWarning::default(),
            api_silent_since: None,
            last_lookup_result: LastMessage::default(),
            replaced_certificate: None,
            has_asked_for_record: false,
            tried_dns_move: None,
            manifest_attempts: 0,
            follows_rollouts: false,
            has_deferred_addons: false,
            triggers: sync_channel(watches::MAX_QUEUED_CHANGES),
        })
    }

    fn api(&self) -> Arc<ApiClient> {
        self.api_client.api()
    }

    fn run(&mut self, events: &mut EventWriter) -> Result<Infallible, HostError> {
        self.start_mesh();
        // This comes before every step that may wait forever, because an admin who looks for a fault connects now.
        self.serve_admins();
        self.start_discovery();
        if let Err(error) = screen::start_thread(self.root, &self.this_node, &self.api_client) {
            warn!("the screen does not show this node's health: {error}");
        }
        if self.this_node.settings.programs.exposes_metrics() {
            metrics::start_threads().context("start a thread for metrics")?;
        }
        clock_repair::start_thread(self.root).context("start a thread for the clock")?;
        let mut watch = ClockWatch::new(clock::unix_seconds(), clock::monotonic());
        self.await_etcd_vote(&mut watch, events)?;
        if self.this_node.is_control_plane() {
            etcd_upkeep::start_thread(self.root, &self.this_node).context("start a thread for etcd")?;
        }
        let has_pod_cidr = self.await_api_server(&mut watch, events);
        self.await_node_ready(has_pod_cidr);
        systemd::notify_ready("the node's other services start");
        self.this_node.reload_settings(self.root);
        self.start_deferred_pods()?;
        self.run_loop(watch, events)
    }

    fn run_loop(&mut self, mut watch: ClockWatch, events: &mut EventWriter) -> Result<Infallible, HostError> {
        watches::start_watches(&self.api_client, self.this_node.is_control_plane(), &self.triggers.0)
            .context("start a thread for a watch")?;
        self.follow_rollouts()?;
        if self.this_node.is_control_plane() {
            backups::start_thread(self.root, &self.this_node, &self.api_client)
                .context("start a thread for backups")?;
        }
        self.schedule.set_next_run(AgentTask::Renewals, clock::monotonic() + FIRST_RENEWAL_DELAY);
        self.schedule.set_next_run(AgentTask::PolicyRules, clock::monotonic() + POLICY_POD_TIMEOUT);
        self.restart_outdated_addons();
        let (mut last_warning, mut logged_error) = (LastMessage::default(), LastMessage::default());
        loop {
            systemd::notify_watchdog();
            let warning = self.discovery_warning.text();
            if last_warning.update(warning.as_deref().unwrap_or_default())
                && let Some(message) = warning.clone()
            {
                events.emit(EventKind::Error { command: "agent".to_owned(), message });
            }
            if watch.find_step(clock::unix_seconds(), clock::monotonic()).is_some() {
                self.schedule.trigger(schedule::CLOCK_DEPENDENT_TASKS);
            }
            match self.run_due_tasks(events).map_err(|error| error.to_string()) {
                Err(message) if logged_error.update(&message) => {
                    systemd::notify_status(&message);
                    warn!("{message}");
                }
                _ if self.schedule.has_failures() => {}
                _ => {
                    systemd::notify_status(warning.as_deref().unwrap_or("everything is as it should be"));
                    logged_error = LastMessage::default();
                }
            }
            // Changes that arrive together are handled together.
            wait::sleep(MIN_RETRY_PAUSE);
            let changes = &self.triggers.1;
            let first_change =
                changes.recv_timeout(self.schedule.next_run().saturating_sub(clock::monotonic()).min(MAX_PAUSE));
            for tasks in first_change.into_iter().chain(changes.try_iter().take(watches::MAX_QUEUED_CHANGES)) {
                self.schedule.trigger(tasks);
            }
        }
    }

    fn follow_rollouts(&mut self) -> Result<(), HostError> {
        if std::mem::replace(&mut self.follows_rollouts, true) {
            return Ok(());
        }
        cluster_upgrade::start_threads(self.root, &self.this_node, &self.api_client, self.triggers.0.clone())
            .context("start a thread for upgrades")
    }

    /// Runs every task that is due. Returns the error of the first failing task, if it was among them.
    fn run_due_tasks(&mut self, events: &mut EventWriter) -> Result<(), HostError> {
        let mut outcome = Ok(());
        for task in self.schedule.take_due_tasks(clock::monotonic()) {
            systemd::notify_watchdog();
            self.this_node.reload_settings(self.root);
            let start = clock::monotonic();
            let result = self.run_task(task, events);
            debug!(?task, ?result, seconds = (clock::monotonic() - start).as_secs_f64(), "ran a task");
            match result {
                Ok(true) => {}
                Ok(false) => self.schedule.set_next_run(task, start),
                Err(error) => {
                    // The same task speaks for all, or the errors of several would alternate on the console.
                    if self.schedule.record_failure(task) {
                        outcome = Err(error);
                    }
                }
            }
        }
        outcome
    }

    /// Runs a task. Returns false if it is not possible yet.
    fn run_task(&mut self, task: AgentTask, events: &mut EventWriter) -> Result<bool, HostError> {
        match task {
            AgentTask::AddOns if self.this_node.release.emulated_version.is_some() => Ok(true),
            AgentTask::AddOns | AgentTask::AdmissionPolicies if self.is_left_to_older_release(task)? => Ok(true),
            AgentTask::AddOns => self.reconcile_addons(events).map(|()| true),
            AgentTask::DeferredAddOns => {
                self.release_deferred_addons();
                Ok(true)
            }
            AgentTask::PolicyRules => self.remove_stale_policy_rules().map(|()| true),
            AgentTask::NodeCount => {
                if reconcile::count_nodes_up_to_two(&self.api())? != self.node_count {
                    self.schedule.trigger(&[AgentTask::AddOns]);
                }
                Ok(true)
            }
            AgentTask::DnsReplicas | AgentTask::NameServers if !self.runs_coredns() => Ok(true),
            AgentTask::DnsReplicas => dns::spread_replicas(&self.api(), &mut self.tried_dns_move).map(|()| true),
            AgentTask::NameServers => {
                dns::follow_name_servers(self.root, &self.api(), &self.this_node.node.name).map(|()| true)
            }
            AgentTask::NodeLabels => {
                // The cluster's settings set their own labels.
                let mut settings = self.this_node.settings.clone();
                settings.node.labels.clone_from(&self.this_node.pinned.settings.node.labels);
                reconcile::apply_node_labels(&self.api(), &self.this_node.node.name, &settings).map_err(HostError::from)
            }
            AgentTask::Manifests => {
                manifests::apply_manifests(self.root, self.this_node.list_manifests(), &mut self.manifest_attempts)
                    .map(|()| true)
            }
            AgentTask::AdmissionPolicies => reconcile::ensure_policies(&self.api(), &self.this_node.settings.cluster)
                .map(|()| true)
                .map_err(HostError::from),
            AgentTask::RemovedNodes => reconcile::deny_removed_nodes(&self.api(), clock::unix_seconds())
                .map(|()| true)
                .map_err(HostError::from),
            AgentTask::ExpiredTokens => self.delete_expired_tokens(),
            AgentTask::Enrolment => self.open_enrolment(),
            AgentTask::Admins => self.record_admins(),
            AgentTask::Renewals => self.renew_certificates(events),
            AgentTask::Record => self.restore_record().map(|()| true),
            AgentTask::Endpoints => self.update_endpoints().map(|()| true),
            AgentTask::MeshRecords => self.publish_mesh_records(),
            AgentTask::Mesh => {
                self.maintain_mesh();
                Ok(true)
            }
        }
    }

    fn runs_coredns(&self) -> bool {
        self.this_node.settings.addons.iter().any(|addon| addon == coredns::NAME)
    }

    /// While releases are mixed, only the oldest one applies its objects, so that they don't flap. Policies protect the
    /// cluster, so they don't wait for a control plane that is away.
    fn is_left_to_older_release(&self, task: AgentTask) -> Result<bool, HostError> {
        let ThisNode { node, release, .. } = &self.this_node;
        let mut control_planes = list_nodes(&self.api(), CONTROL_PLANE_LABEL)?;
        control_planes.retain(|other| other.is_ready || task == AgentTask::AddOns);
        let version = release.version.parse().map_err(HostError::unexpected)?;
        Ok(has_older_control_plane(&control_planes, &node.name, (version, release.digest)))
    }

    /// Prepares everything that enrolment needs, then admits machines to the cluster. Later runs restore what is
    /// missing.
    fn open_enrolment(&mut self) -> Result<bool, HostError> {
        self.serve_admins();
        // `serve_admins` has logged why there is none.
        let Some(enrolment) = &self.enrolment else { return Ok(false) };
        enrolment.prepare_objects()?;
        if !enrolment.is_open() {
            // Other machines rely on the cluster from now on. With this marker, later boots treat missing etcd data
            // as an error instead of creating it again.
            health::mark_ready(self.root);
            enrolment.open();
            info!("machines with a token can join on port {}", protocol::enrolment::PORT);
        }
        Ok(true)
    }

    /// Does nothing until enrolment is open, because the cluster's objects are not prepared before.
    fn delete_expired_tokens(&mut self) -> Result<bool, HostError> {
        let Some(enrolment) = self.enrolment.as_ref().filter(|enrolment| enrolment.is_open()) else { return Ok(false) };
        if let Some(next_expiry) = enrolment.store.delete_expired_tokens(clock::unix_seconds())? {
            let remaining = Duration::from_secs(next_expiry.saturating_sub(clock::unix_seconds()));
            self.schedule.schedule_earlier(AgentTask::ExpiredTokens, clock::monotonic().saturating_add(remaining));
        }
        Ok(true)
    }

    /// Does nothing until enrolment is open, so that enrolment never waits for this task.
    fn record_admins(&self) -> Result<bool, HostError> {
        match self.enrolment.as_ref().filter(|enrolment| enrolment.is_open()) {
            Some(enrolment) => enrolment.record_admins().map(|()| true),
            None => Ok(false),
        }
    }

    fn renew_certificates(&mut self, events: &mut EventWriter) -> Result<bool, HostError> {
        let (before, _) = renewal::list_certificates(self.root, &self.this_node);
        let renewed = renewal::renew_node_files(self.root, &self.this_node)?;
        for line in &renewed.messages {
            info!("{line}");
        }
        for event in renewed.admin_events {
            events.emit(event);
        }
        if renewed.kubelet_client_renewed {
            let old = before.iter().find(|it| it.name == LeafCertificate::KubeletClient.name());
            let validity = old.filter(|it| it.standing == Some(ValidityState::Due)).and_then(|it| it.validity);
            // After two renewals in a row, the kubelet may still use the oldest certificate.
            self.restart_kubelet_if_locked_out();
            self.replaced_certificate = Some(ReplacedCertificate { validity, since: clock::monotonic() });
        }
        self.restart_kubelet_if_locked_out();
        if !renewed.messages.is_empty() {
            self.restart_flanneld_for_new_authority(&before);
            // The agent's own client certificate may be among the renewed ones.
            self.api_client.set_api(Arc::new(self.this_node.api_client(self.root)?));
        }
        Ok(true)
    }

    /// client-go reloads an authority from version 0.36 on, and flannel has an earlier one.
    fn restart_flanneld_for_new_authority(&self, before: &[CertificateStatus]) {
        let find_end = |list: &[CertificateStatus]| {
            list.iter().find(|it| it.path == paths::CLUSTER_CA).and_then(|it| Some(it.validity?.not_after))
        };
        if find_end(&renewal::list_certificates(self.root, &self.this_node).0) > find_end(before)
            && let Err(error) = systemd::restart_unit_if_running("flanneld.service")
        {
            warn!("flanneld was not restarted for the renewed authority: {error}");
        }
    }

    fn restart_kubelet_if_locked_out(&mut self) {
        if self
            .replaced_certificate
            .take_if(|old| old.needs_restart(clock::unix_seconds(), clock::monotonic()))
            .is_some()
        {
            restart_kubelet("its previous certificate is not valid");
        }
    }
}

fn restart_kubelet(reason: &str) {
    match systemd::restart_unit_if_running("kubelet.service") {
        Ok(()) => info!("the kubelet restarts, because {reason}"),
        Err(error) => warn!("the kubelet was not restarted, although {reason}: {error}"),
    }
}
