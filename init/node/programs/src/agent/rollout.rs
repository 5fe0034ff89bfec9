//! This node's part in the rollouts of releases and settings: it reports what it has, and acts when it holds the upgrade
//! lease. A control plane also grants the leases. All this has its own thread, because a transfer or a drain takes
//! minutes.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use base::api_objects::CONTROL_PLANE_LABEL;
use base::console_text::{LastMessage, limit_text};
use base::paths;
use base::release::manifest::Digest;
use common::sys::error::{Context, HostError};
use common::sys::root::SystemRoot;
use common::sys::{clock, files, supervise, wait};
use coordination::rollout::attempts::{RETRY_LIMIT, StepAttempts};
use coordination::rollout::config::OS_IMAGE_KEY;
use coordination::rollout::holder::judge_step;
use coordination::rollout::object::{self, UpgradeObject};
use coordination::rollout::order::{NodeStep, RolloutKind};
use coordination::rollout::replacement::{KeyRollout, KeysReport};
use coordination::rollout::report::{NodeReport, StepProgress};
use coordination::rollout::settings::access;
use coordination::rollout::{UpgradeLease, UpgradeState};
use model::cluster_records::objects::KIND_LABEL;
use model::key_ring::KeyPosition;
use model::upgrade::scheduled_pod;
use node::api_client::config_maps::CONFIG_MAPS_PATH;
use node::api_client::watch::WatchTarget;
use node::api_client::{ApiClient, RenewableApiClient};
use node::etcd;
use node::release::releases::list_stored_files;
use node::release::staging::measure_space_for_release;
use node::state::{ThisNode, key_ring, revision};
use node::upgrade::cluster::leases::LeaseController;
use node::upgrade::cluster::steps::{self, StepHindrance};
use node::upgrade::cluster::{distribution, rollout, signing_keys, store};
use node::upgrade::replacement::steps as replacement;
use node::upgrade::settings::{cluster, requests};
use node::upgrade::supervisor_channel::read_release_status;
use tracing::{info, warn};

use crate::agent::schedule::Change;
use crate::agent::{Agent, watches};

/// The shortest pause between two rounds.
const BUSY_INTERVAL: Duration = Duration::from_millis(500);
/// How often an idle node looks at its own slots, and a control plane for nodes to catch up.
const IDLE_INTERVAL: Duration = Duration::from_secs(15);
/// How often the object is read and the report is written, although neither seems to have changed.
const RESYNC_INTERVAL: Duration = Duration::from_secs(300);
/// Each lease that ends wakes all control planes, so without this pause a large cluster would be listed all the time.
const PAUSE_PER_LISTED_NODE: Duration = Duration::from_millis(5);
const CHANNEL_INTERVAL: Duration = Duration::from_secs(3600);

pub(super) fn start_threads(agent: &Agent<'_>) -> Result<(), HostError> {
    let server_root = agent.root.clone();
    let serve = move || distribution::serve_files(&server_root).map(|never| match never {});
    supervise::start_job("distribution", serve, |reason| {
        info!("releases can't be passed on to other nodes: {reason}")
    })?;
    let mut participant = Participant::new(agent.root, &agent.this_node, &agent.api_client)?;
    participant.triggers = Some(agent.triggers.0.clone());
    let run_round = move || {
        let pause = participant.run_round().inspect_err(|_| participant.follow_lease_elsewhere())?;
        wait::sleep(pause.fixed);
        participant.await_change(pause.until_change);
        Ok(ControlFlow::Continue(()))
    };
    supervise::start_job("upgrade", run_round, |reason| info!("the cluster's upgrade is not followed: {reason}"))
}

struct Participant {
    root: SystemRoot,
    this_node: ThisNode,
    api: Arc<RenewableApiClient>,
    changes: Receiver<()>,
    /// Where to tell the agent's loop that the add-ons may have to change.
    triggers: Option<SyncSender<Change>>,
    memory: Memory,
}

/// Saves requests and bounds retries. The cluster has all of it, or can do without.
#[derive(Default)]
struct Memory {
    /// None if the object may have changed.
    object: Option<UpgradeObject>,
    /// On a control plane, the state as it was last read.
    last_state: UpgradeState,
    published: Option<NodeReport>,
    leases: LeaseController,
    /// What this agent has last written to [`paths::NEEDED_FILES`].
    needed_files: Option<BTreeSet<Digest>>,
    next_resync: Duration,
    /// False if the text of the settings may have changed.
    knows_settings: bool,
    /// The number of the last revision that was seen rolled out.
    settled_revision: Option<u64>,
    /// The permissions for the settings that were last applied.
    access: Vec<serde_json::Value>,
    /// The configuration and the number of the rollout with which the channel was last read.
    channel_inputs: (BTreeMap<String, String>, Option<u64>),
    next_channel_check: Duration,
    /// Those of the last lease whose step did not begin at once.
    attempts: Option<StepAttempts>,
    /// The stage of the node's keys and the cluster's replacement for which all that follows was last done.
    settled_keys: Option<(KeyPosition, Option<KeyRollout>)>,
    last_key_problem: LastMessage,
    /// Since when a step is done but for that problem.
    unsettled_since: Option<Duration>,
}

/// The pause after a round has two parts, of which a change of the object ends only the second.
struct Pause {
    fixed: Duration,
    until_change: Duration,
}

impl Participant {
    fn new(root: &SystemRoot, this_node: &ThisNode, api: &Arc<RenewableApiClient>) -> Result<Self, HostError> {
        let selector = match this_node.is_control_plane() {
            // The ConfigMaps that are no records: this object, and the text of the settings.
            true => format!("labelSelector=!{KIND_LABEL}"),
            // A worker that woke at every change would read the object for each step of each other node.
            false => {
                let label = object::name_lease_label(&this_node.node.name);
                format!("fieldSelector=metadata.name%3D{}&labelSelector={label}", object::NAME)
            }
        };
        let (sender, changes) = sync_channel(watches::MAX_QUEUED_CHANGES);
        watches::start_watch(api, WatchTarget::new(CONFIG_MAPS_PATH, selector), (), sender)?;
        Ok(Participant {
            root: root.clone(),
            this_node: this_node.clone(),
            api: api.clone(),
            changes,
            triggers: None,
            memory: Memory::default(),
        })
    }

    fn run_round(&mut self) -> Result<Pause, HostError> {
        let api = self.api.api();
        // The resync may write a state of its own.
        if self.this_node.is_control_plane()
            && self.memory.last_state.has_any_rollout()
            && clock::monotonic() >= self.memory.next_resync
        {
            self.read_object(&api)?;
        }
        self.resync_if_due(&api)?;
        let object = self.memory.object.take().map_or_else(|| self.read_object(&api), Ok)?;
        // A full disk must not keep the node from its report.
        let adopted = signing_keys::adopt_keys(&self.root, &object.state);
        // The node's own trial needs the permissions. An error must not keep a release from its rollout.
        let followed = if self.this_node.is_control_plane() { self.follow_settings(&api, &object) } else { Ok(()) };
        let kept = self.keep_needed_files(&object.state);
        let is_busy = self.follow_lease(&api, &object.state)?;
        let (start, controls) = (clock::monotonic(), self.this_node.is_control_plane() && !is_busy);
        let listed = if controls && object.state.has_any_rollout() { self.memory.leases.advance(&api)? } else { 0 };
        if controls {
            signing_keys::publish_keys(&self.root, &api, &object.state)?;
        }
        adopted.and(followed).and(kept)?;
        // Listing thousands of nodes takes seconds, and must remain a small part of an API server's work.
        let cost = clock::monotonic() - start;
        let until_change = match object.state.find_running_rollout().is_some()
            || object.state.is_settings_rollout_running()
            || object.state.is_replacement_running()
        {
            _ if is_busy => BUSY_INTERVAL,
            true if controls => (cost * 10).clamp(BUSY_INTERVAL * 6, IDLE_INTERVAL * 2),
            _ => (cost * 100).clamp(IDLE_INTERVAL, RESYNC_INTERVAL),
        };
        if controls && object.metadata.is_some() && object.state.find_running_rollout().is_none() {
            self.check_channel_if_due(&api, &object)?;
        }
        // While only control planes of an earlier release write the object, a worker's watch sees no lease.
        // Without a rollout nobody writes the labels, and reading the object in every round would never end.
        self.memory.object = Some(object).filter(|it| it.has_current_labels() || !it.state.has_any_rollout());
        Ok(Pause { fixed: (PAUSE_PER_LISTED_NODE * listed).clamp(BUSY_INTERVAL, IDLE_INTERVAL * 2), until_change })
    }

    /// A GitOps tool that prunes the object takes kubeboot's state with it.
    fn read_object(&mut self, api: &ApiClient) -> Result<UpgradeObject, HostError> {
        let mut object = store::read_object(api)?;
        if self.this_node.is_control_plane() {
            let recover =
                |object: &mut UpgradeObject| object.recover_state(&self.memory.last_state, clock::unix_seconds());
            if recover(&mut object) {
                let Ok(_) =
                    store::update_object_with(api, |_| Ok(Vec::new()), |it, _| Ok::<_, Infallible>(recover(it)))?;
                warn!(
                    "the ConfigMap upgrade had lost its state, which is back. Check its keys: kubeboot upgrade status"
                );
                object = store::read_object(api)?;
            }
            self.memory.last_state = object.state.clone();
        }
        Ok(object)
    }

    /// A control plane may have the only copy of an OS image that it can't run, and its next upgrade would delete that.
    fn keep_needed_files(&mut self, state: &UpgradeState) -> Result<(), HostError> {
        let needed = Some(state.list_needed_files());
        if self.this_node.is_control_plane() && needed != self.memory.needed_files {
            revision::write_volatile_json(&self.root, paths::NEEDED_FILES, &needed)?;
            self.memory.needed_files = needed;
        }
        Ok(())
    }

    /// Returns whether the object may have changed.
    fn await_change(&mut self, limit: Duration) -> bool {
        let changes = self.changes.recv_timeout(limit).into_iter().chain(self.changes.try_iter());
        let has_changed = changes.take(watches::MAX_QUEUED_CHANGES).count() > 0;
        self.memory.object.take_if(|_| has_changed);
        self.memory.knows_settings &= !has_changed;
        has_changed
    }

    fn resync_if_due(&mut self, api: &ApiClient) -> Result<(), HostError> {
        if clock::monotonic() < self.memory.next_resync {
            return Ok(());
        }
        if self.this_node.is_control_plane() {
            self.api.ensure_namespace()?;
            object::build_reader_role().iter().try_for_each(|object| api.apply(object).map(drop))?;
        }
        // An admission policy may refuse these. Trials then do without their check.
        if self.this_node.is_control_plane()
            && let Err(error) = scheduled_pod::build_objects().iter().try_for_each(|object| api.apply(object).map(drop))
        {
            info!("trials can't have a pod scheduled: {error}");
        }
        let marker = self.root.path(paths::RESTORE_MARKER);
        if self.this_node.is_control_plane() {
            self.correct_restored_state(api, files::exists(&marker))?;
        }
        if files::exists(&marker) {
            if let Some(rollout) = store::read_object(api)?.state.settings
                && let Err(error) = requests::request_restored_settings(&self.root, &self.this_node, api, &rollout)
            {
                info!("{error}");
            }
            files::remove_file(&marker).context(paths::RESTORE_MARKER)?;
        }
        (self.memory.object, self.memory.published, self.memory.settled_keys) = (None, None, None);
        (self.memory.knows_settings, self.memory.access) = (false, Vec::new());
        self.memory.next_resync = clock::monotonic() + RESYNC_INTERVAL;
        Ok(())
    }

    /// Ends a restored upgrade, and puts this machine's replacement of keys into a state that was restored or has lost it.
    fn correct_restored_state(&self, api: &ApiClient, was_restored: bool) -> Result<(), HostError> {
        let ring = key_ring::read_ring(&self.root)?;
        if !UpgradeObject::may_lag_behind(&ring, was_restored) {
            return Ok(());
        }
        let lowest = read_release_status(&self.root)?.table.find_lasting_minimum();
        let Ok(()) = store::update_object_with(
            api,
            |_| if was_restored { store::list_nodes(api, CONTROL_PLANE_LABEL) } else { Ok(Vec::new()) },
            |object, nodes| {
                object.follow_control_plane(&ring, nodes, lowest, was_restored, clock::unix_seconds());
                Ok::<_, Infallible>(())
            },
        )?;
        Ok(())
    }

    /// Does what follows from the stage with which the node runs, and returns that stage.
    fn settle_keys(&mut self, state: &UpgradeState) -> (KeyPosition, Result<(), HostError>) {
        let current = (key_ring::read_applied_position(&self.root), state.keys.clone());
        let position = current.0;
        if self.memory.settled_keys.as_ref() == Some(&current) {
            return (position, Ok(()));
        }
        let settled = replacement::settle_stage(&self.root, &self.this_node, &self.api.api(), state, position);
        self.memory.settled_keys = settled.is_ok().then_some(current);
        (position, settled)
    }

    /// Reports this node's state, and begins the step of its lease. Returns whether the machine is busy.
    fn follow_lease(&mut self, api: &ApiClient, state: &UpgradeState) -> Result<bool, HostError> {
        // A change removes its request last, so the settings that are read afterwards are its result.
        let is_changing = revision::read_request(&self.root).is_some();
        let lease = state.leases.get(&self.this_node.node.name);
        let mut change_progress = match lease.map(|lease| (lease, lease.step.kind())) {
            Some((lease, RolloutKind::Settings)) if state.settings.is_some() => {
                Some(requests::judge_step(&self.root, lease)?)
            }
            Some((lease, RolloutKind::Keys)) if state.keys.is_some() => {
                Some(replacement::judge_step(&self.root, lease)?)
            }
            _ => None,
        };
        // A trial may still go back to the keys that would be forgotten.
        let is_changing = is_changing || matches!(change_progress, Some(Some(StepProgress::Working(_))));
        let (position, settled) = match is_changing {
            true => (key_ring::read_applied_position(&self.root), Ok(())),
            false => self.settle_keys(state),
        };
        let unsettled_since = self.memory.unsettled_since.take().unwrap_or_else(clock::monotonic);
        if let Err(error) = &settled {
            let problem = limit_text(&error.to_string());
            if self.memory.last_key_problem.update(&problem) {
                info!("the keys are not settled: {problem}");
            }
            if change_progress == Some(Some(StepProgress::Done)) && state.has_lease(RolloutKind::Keys) {
                // Whatever refuses it, such as a policy for Secrets, would otherwise keep the lease for ever.
                let is_overdue = clock::monotonic() >= unsettled_since + RETRY_LIMIT;
                self.memory.unsettled_since = Some(unsettled_since);
                change_progress =
                    Some(Some(if is_overdue { StepProgress::Failed(problem) } else { StepProgress::Working(problem) }));
            }
        }
        self.this_node.reload_settings(&self.root);
        let (root, status) = (&self.root, read_release_status(&self.root)?);
        let spare_bytes = measure_space_for_release(root)?.spare();
        let mut report =
            NodeReport::new(&status, self.this_node.is_control_plane(), spare_bytes, list_stored_files(root))
                .map_err(HostError::unexpected)?;
        report.settings = requests::build_report(root, &self.this_node);
        report.keys = Some(KeysReport { position, is_settled: settled.is_ok() });
        report.is_settled &= !is_changing;
        let release_progress = || Some(judge_step(state.rollout.as_ref()?, lease?, &status));
        let Some((lease, progress)) = lease.zip(change_progress.or_else(release_progress)) else {
            let is_busy = !report.is_settled;
            return self.publish_report(api, report).map(|()| is_busy);
        };
        let earlier = self.memory.attempts.clone().filter(|it| it.lease == lease.number);
        let attempts = earlier.unwrap_or_else(|| StepAttempts::start(lease.number, clock::monotonic()));
        let is_working = matches!(progress.as_ref().unwrap_or(&attempts.progress), StepProgress::Working(_));
        let begins = progress.is_none() && is_working;
        report.lease = Some((lease.number, progress.unwrap_or_else(|| attempts.progress.clone())));
        self.publish_report(api, report)?;
        // The lease is read again after the report, so that it is not put off while this node acts on it.
        let state = if begins { store::read_object(api)?.state } else { return Ok(is_working) };
        if state.may_begin(&self.this_node.node.name, lease) {
            self.begin_step(api, &state, lease, attempts);
        }
        Ok(is_working)
    }

    /// Its settings or keys may be what keeps this control plane's own API server down. So it takes others through another.
    fn follow_lease_elsewhere(&mut self) {
        // One that is left out of etcd can pass no trial, and the last step of keys would leave it unknown to the cluster.
        if !self.this_node.is_control_plane() || etcd::recovery::is_left_out(&self.root) {
            return;
        }
        let (root, this_node) = (&self.root, &self.this_node);
        let others = etcd::read_api_servers(root).into_iter().filter(|server| server.ip() != this_node.node.address);
        let mut clients = others.filter_map(|server| this_node.api_client_at(root, server).ok());
        if let Some((object, api)) = clients.find_map(|api| Some((store::read_object(&api).ok()?, api)))
            && object
                .state
                .leases
                .get(&this_node.node.name)
                .is_some_and(|lease| lease.step.kind() != RolloutKind::Release)
            && let Err(error) = self.follow_lease(&api, &object.state)
        {
            info!("the lease is not followed: {error}");
        }
    }

    /// On a control plane: adopts the text of the settings, and lets nodes read what they need for it.
    fn follow_settings(&mut self, api: &ApiClient, object: &UpgradeObject) -> Result<(), HostError> {
        let state = &object.state;
        // Secrets are not watched.
        let names_secret = state.settings.iter().flat_map(|it| &it.revision.parts).any(|it| it.find_secret().is_some());
        if !self.memory.knows_settings || names_secret || state.settings_problem.is_some() {
            cluster::adopt_text(api, object, self.this_node.settings.revision.is_some())?;
            self.memory.knows_settings = true;
        }
        let settled = state.settings.as_ref().filter(|rollout| rollout.is_rolled_out).map(|rollout| rollout.number);
        if settled.is_some() && std::mem::replace(&mut self.memory.settled_revision, settled) != settled {
            self.triggers.iter().for_each(|it| _ = it.try_send(Change::Revision));
        }
        let access = access::build_objects(state);
        if access != self.memory.access {
            cluster::apply_access(api, &access)?;
            self.memory.access = access;
        }
        Ok(())
    }

    fn begin_step(&mut self, api: &ApiClient, state: &UpgradeState, lease: &UpgradeLease, attempts: StepAttempts) {
        let keys = state.keys.as_ref().filter(|_| lease.step.kind() == RolloutKind::Keys);
        let begun = match (&state.settings, &state.rollout) {
            _ if keys.is_some() => keys
                .iter()
                .try_for_each(|keys| replacement::begin_step(&self.root, &self.this_node, api, keys, lease))
                .map_err(StepHindrance::Error),
            (Some(settings), _) if lease.step == NodeStep::Configure => {
                requests::begin_step(&self.root, &self.this_node, api, (settings, lease)).map_err(StepHindrance::Error)
            }
            (_, rollout) => rollout.iter().try_for_each(|rollout| steps::begin_step(&self.root, rollout, lease)),
        };
        let Err(hindrance) = begun else { return };
        let now = clock::monotonic();
        self.memory.attempts = Some(match hindrance {
            StepHindrance::Refused(progress) => attempts.note_refusal(progress),
            StepHindrance::Waiting(error) => attempts.note_wait(&error.context("waiting").to_string(), now),
            StepHindrance::Error(error) => attempts.note_error(&error.to_string(), now),
            StepHindrance::Interrupted { error, copied } => attempts.note_interruption(&error.to_string(), copied, now),
        });
        wait::sleep(BUSY_INTERVAL * 8);
    }

    fn publish_report(&mut self, api: &ApiClient, report: NodeReport) -> Result<(), HostError> {
        if self.memory.published.take().as_ref() != Some(&report) {
            store::publish_report(api, &self.this_node.node.name, &report)?;
        }
        self.memory.published = Some(report);
        Ok(())
    }

    /// Only the first control plane that is Ready asks, so that a release enters the cluster once.
    fn check_channel_if_due(&mut self, api: &ApiClient, object: &UpgradeObject) -> Result<(), HostError> {
        // The OS image follows as soon as the rollout of a release has ended.
        let ended = object.state.rollout.as_ref().filter(|_| object.data.contains_key(OS_IMAGE_KEY));
        let present = (object.data.clone(), ended.map(|rollout| rollout.number));
        let is_due = self.memory.channel_inputs != present || clock::monotonic() >= self.memory.next_channel_check;
        if object.parse_config().is_err() || !is_due {
            return Ok(());
        }
        let first = store::list_nodes(api, CONTROL_PLANE_LABEL)?.into_iter().find(|node| node.is_ready);
        let Some(first) = first else { return Ok(()) };
        if first.name == self.this_node.node.name {
            rollout::check_for_upgrades(&self.root, &self.this_node, api, object)?;
        }
        self.memory.channel_inputs = present;
        self.memory.next_channel_check = clock::monotonic() + CHANNEL_INTERVAL;
        Ok(())
    }
}
