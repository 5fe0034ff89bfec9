//! `kubeboot reconfigure`: tries other settings or keys on this node, and goes back if they fail. It takes its order from
//! `upgrade/settings/requests.rs`, and needs neither the cluster nor a write to `/var` to go back.

mod cluster_keys;
mod switch;
pub(crate) mod system;
#[cfg(test)]
mod tests;
mod watch;

use std::collections::BTreeSet;
use std::time::Duration;

use base::check::{CheckId, Failure};
use base::console_text::limit_text;
use base::exit::Exit;
use base::paths;
use base::timeline::StepOutcome;
use common::sys::error::{Context, HostError};
use common::sys::root::SystemRoot;
use common::sys::{files, wait};
use configuration::settings::addons::Selection;
use configuration::settings::{Settings, shutdown};
use coordination::revision::Overlay;
use coordination::revision::effects::{hold_back_for_boot, needs_trial};
use coordination::rollout::report::StepProgress;
use coordination::rollout::settings::record::{ChangeKind, ChangeRequest, INTERRUPTED_TRIAL, RevisionRecord};
use model::preflight::{find_address_conflict, find_mtu_error};
use model::upgrade::checks::count_pods;
use model::upgrade::trial::TrialOutcome;
use node::etcd;
use node::machine::facts::{LatencyProbe, gather_facts_with};
use node::release::staging::lock_maintenance;
use node::state::{ThisNode, revision};
use node::upgrade::observer::find_pod_limit;
use node::upgrade::processes::list_release_processes;
use node::upgrade::settings::checks::check_servers;
use node::upgrade::supervisor_channel::read_release_status;
use node::upgrade::trial::{RealSystem, await_spare_vote};
use tracing::{error, info, warn};

use crate::reconfigure::system::SettingsSystem;
use crate::reconfigure::watch::WatchedSettings;

/// How long a change waits for an upgrade or a drain of this machine, or for the other control planes.
const TURN_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// How long a mirror or a proxy may fail to answer.
const SERVER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an admin's return waits for room on a full disk.
const STORE_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
const RETURN_ATTEMPTS: usize = 3;

#[derive(Debug, clap::Args)]
pub struct Args {}

/// Exits with a failure only if systemd has to start it again.
pub fn run(_: &Args) -> Exit {
    let root = SystemRoot::host();
    run_request(&root, &RealSystem { root: root.clone() })
}

fn run_request(root: &SystemRoot, system: &dyn SettingsSystem) -> Exit {
    let Some(request) = revision::read_request(root) else { return Exit::Success };
    let subject = if matches!(request.kind, ChangeKind::Keys { .. }) { "keys" } else { "settings" };
    let outcome = Change::prepare(root, system, request).and_then(Change::carry_out);
    if let Err(error) = outcome {
        let reason = limit_text(&error.to_string());
        system.report_step(&format!("{subject}: rolled back: {reason}"), StepOutcome::Failed, Duration::ZERO);
        warn!("{reason}");
        if let Err(error) = revision::update_record(root, |record| record.conclude(StepProgress::Failed(reason))) {
            warn!("{error}");
        }
    }
    match files::remove_file(&root.path(paths::REVISION_REQUEST)) {
        Ok(_) => Exit::Success,
        Err(error) => {
            error!("{}: {error}", paths::REVISION_REQUEST);
            Exit::Failure
        }
    }
}

struct Change<'a> {
    root: &'a SystemRoot,
    system: &'a dyn SettingsSystem,
    request: ChangeRequest,
    /// The node as it was when this program started.
    this_node: ThisNode,
    own: Settings,
}

impl<'a> Change<'a> {
    fn prepare(
        root: &'a SystemRoot,
        system: &'a dyn SettingsSystem,
        request: ChangeRequest,
    ) -> Result<Self, HostError> {
        let this_node = ThisNode::load(root)?;
        Ok(Change { root, system, request, own: revision::keep_own_settings(root, &this_node.settings)?, this_node })
    }

    /// Returns the settings that an overlay gives the running node, and the keys that wait for a boot.
    fn build_settings(&self, overlay: &Overlay) -> Result<(Settings, Vec<String>), HostError> {
        let mut settings = overlay.apply_to(&self.own).map_err(HostError::unexpected)?;
        let pending = hold_back_for_boot(&mut settings, &self.this_node.settings);
        Ok((settings, pending))
    }

    /// Publishes what this program is doing.
    fn announce(&self, activity: &str) {
        let request = ChangeRequest { activity: Some(limit_text(activity)), ..self.request.clone() };
        if revision::read_request(self.root).as_ref() != Some(&request) {
            info!("{activity}");
            let _ = revision::write_volatile_json(self.root, paths::REVISION_REQUEST, &request);
        }
    }

    /// After an error, the node has its last good settings.
    fn carry_out(self) -> Result<(), HostError> {
        let (wanted, pending) = self.build_settings(&self.request.overlay)?;
        let was_cut_short = self.request.activity.is_some();
        self.announce("preparing");
        match &self.request.kind {
            ChangeKind::Live if was_cut_short => {
                self.go_back(&wanted, &self.build_settings(&revision::read_record(self.root)?.overlay)?.0)?;
                Err(HostError::unexpected(format!("{INTERRUPTED_TRIAL}, because its program has ended")))
            }
            ChangeKind::Live => self.try_live(&wanted, pending),
            ChangeKind::Boot => self.judge_boot(),
            ChangeKind::Keys { replacement, stage, sources } => self.try_keys(replacement, *stage, sources),
            ChangeKind::Return(left) if was_cut_short => {
                self.return_for_admin(left, (&self.build_settings(left)?.0, &wanted), &pending)
            }
            ChangeKind::Return(left) => self.return_for_admin(left, (&self.this_node.settings, &wanted), &pending),
        }
    }

    fn commit(&self, pending: Vec<String>, reason: &str) -> Result<(), HostError> {
        let waiting = pending.iter().map(|key| format!("; {key} waits for a reboot")).collect::<String>();
        revision::update_record(self.root, |record| {
            record.commit(self.request.overlay.clone(), pending);
            record.conclude(StepProgress::Done);
            record.rejected.clear();
        })?;
        self.system.report_step(&format!("settings: committed: {reason}{waiting}"), StepOutcome::Done, Duration::ZERO);
        Ok(())
    }

    fn try_live(&self, wanted: &Settings, pending: Vec<String>) -> Result<(), HostError> {
        let running = &self.this_node.settings;
        let restarts = switch::list_restarts(self.root, &self.this_node, running, wanted)?;
        self.check_network().context("nothing was changed")?;
        let _lock = self.await_turn(&restarts)?;
        if !needs_trial(running, wanted) {
            self.commit(pending, "no program has other files")?;
            return self.system.switch_settings(&self.this_node, (running, wanted), false);
        }
        self.check_beforehand(wanted)?;
        self.announce("observing which health checks pass before the change");
        let mut watched = WatchedSettings::before_change(self, &restarts)?;
        if restarts.contains("etcd") {
            etcd::hand_over_leadership(self.root, &self.this_node);
        }
        self.announce("rendering the files, and restarting their readers");
        self.system.report_step("settings: the trial begins", StepOutcome::Done, Duration::ZERO);
        let start = self.system.now();
        let tried = self.system.switch_settings(&self.this_node, (running, wanted), false).and_then(|()| {
            self.system.report_step("settings: applied", StepOutcome::Done, self.system.now() - start);
            match watched.watch()? {
                TrialOutcome::Passed(reason) => self.commit(pending, &reason),
                TrialOutcome::Unclear { reason, is_cut_off: false } => {
                    Err(HostError::unexpected(format!("{INTERRUPTED_TRIAL}: {reason}")))
                }
                // The settings themselves may have cut the node off.
                TrialOutcome::Failed(Failure { reason, .. }) | TrialOutcome::Unclear { reason, .. } => {
                    Err(HostError::unexpected(reason))
                }
            }
        });
        if tried.is_err() {
            self.go_back(wanted, running)?;
            watched.await_recovery();
        }
        tried
    }

    /// Returns the lock that keeps upgrades and reboots away.
    fn await_turn(&self, restarts: &BTreeSet<&str>) -> Result<impl Sized, HostError> {
        // A program that is down takes nothing from the others. etcd may vote although its API server is down.
        let stops_api = (restarts.contains("etcd") || restarts.contains("kube-apiserver"))
            && self.this_node.is_api_ready(self.root);
        let own_member = [etcd::format_client_url(self.this_node.node.address)];
        let stops_voter = restarts.contains("etcd") && etcd::connect_to_healthy_member(self.root, &own_member).is_ok();
        let take_turn = || {
            if !read_release_status(self.root)?.is_settled() {
                return Err(HostError::unexpected("the machine is being upgraded"));
            }
            if stops_api {
                etcd::check_other_control_planes(self.root, &self.this_node)?;
            } else if stops_voter {
                etcd::check_voters(self.root, self.this_node.node.address)?;
            }
            lock_maintenance(self.root)
        };
        Ok(wait::wait_until("the node's turn", TURN_TIMEOUT, Duration::from_secs(2), || {
            take_turn().inspect_err(|it| self.announce(&format!("waiting: {it}")))
        })?)
    }

    /// Refuses what no trial would notice. The boot that puts an MTU into effect sends no large packet, and a load balancer
    /// takes the router's address only later.
    fn check_network(&self) -> Result<(), HostError> {
        let (running, wanted) = (&self.this_node.settings, self.request.overlay.apply_to(&self.own));
        let wanted = wanted.map_err(HostError::unexpected)?;
        let has_new_mtu = wanted.network.mtu != running.network.mtu;
        if !has_new_mtu && Selection::from_settings(&wanted) == Selection::from_settings(running) {
            return Ok(());
        }
        let facts = gather_facts_with(self.root, LatencyProbe::NewNodesOnly);
        // A name server may have become a Service of the pool.
        let conflict =
            find_address_conflict(&facts, &wanted).filter(|_| find_address_conflict(&facts, running).is_none());
        let problem = find_mtu_error(&facts, &wanted).filter(|_| has_new_mtu).or(conflict);
        problem.map_or(Ok(()), |problem| Err(HostError::unexpected(problem)))
    }

    /// Refuses what would do harm before a trial could see it.
    fn check_beforehand(&self, wanted: &Settings) -> Result<(), HostError> {
        let running = &self.this_node.settings;
        let [before, limit] = [running, wanted].map(find_pod_limit);
        let pods = count_pods(&list_release_processes(self.root));
        if limit < before && limit < pods + 2 {
            let reason = format!("a limit of {limit} pods has no room for the node's {pods} pods and the 2 of a trial");
            return Err(HostError::unexpected(reason).context("nothing was changed"));
        }
        if shutdown::find_request(&wanted.programs.kubelet) != shutdown::find_request(&running.programs.kubelet)
            && let Ok(Some(logind)) = files::read_optional(&self.root.path(shutdown::LOGIND_CONFIG))
            && let Some(reason) =
                shutdown::find_image_problem(&String::from_utf8_lossy(&logind), &wanted.programs.kubelet)
        {
            return Err(HostError::unexpected(reason).context("nothing was changed"));
        }
        if (&wanted.registry, &wanted.egress) == (&running.registry, &running.egress) {
            return Ok(());
        }
        self.announce("asking mirrors and proxies");
        let broken = check_servers(self.root, running);
        let is_excused = |check: &CheckId| broken.iter().any(|before| before.check == *check && !before.pass);
        let checked = wait::wait_until("mirrors and proxies", SERVER_TIMEOUT, Duration::from_secs(2), || {
            let failure = check_servers(self.root, wanted).into_iter().find(|it| !it.pass && !is_excused(&it.check));
            failure.map_or(Ok(()), |failure| Err(format!("the {} fails: {}", failure.check, failure.observed)))
        });
        checked.map_err(|timeout| HostError::unexpected(timeout.last_seen)).context("nothing was changed")
    }

    /// A boot renders everything from the stored settings, so it is the last resort.
    fn go_back(&self, from: &Settings, to: &Settings) -> Result<(), HostError> {
        let restarts_etcd =
            || switch::list_restarts(self.root, &self.this_node, from, to).is_ok_and(|it| it.contains("etcd"));
        // An admin's return needs no cluster.
        if !matches!(self.request.kind, ChangeKind::Return(_)) && self.this_node.is_control_plane() && restarts_etcd() {
            await_spare_vote(self.system, |state| {
                self.announce(state);
                true
            });
        }
        self.announce("going back to the last good settings");
        // A control plane that joins may have got its vote, and with it further static pods.
        let this_node = ThisNode::load(self.root).unwrap_or_else(|_| self.this_node.clone());
        let switch = |_| self.system.switch_settings(&this_node, (from, to), true).inspect_err(|it| warn!("{it}"));
        if (0..RETURN_ATTEMPTS).map(switch).any(|result| result.is_ok()) {
            return Ok(());
        }
        self.system.reboot()
    }

    fn judge_boot(&self) -> Result<(), HostError> {
        let _lock = lock_maintenance(self.root).ok();
        let record = revision::read_record(self.root)?;
        let mut watched = WatchedSettings::after_boot(self, record.pending.is_some());
        if let Some(before) = record.pending.as_ref().and_then(|pending| pending.fallback.apply_to(&self.own).ok()) {
            watched.require_new_disks(&before);
        }
        let (reason, is_at_fault) = match watched.watch()? {
            TrialOutcome::Passed(reason) => return self.commit(Vec::new(), &reason),
            // No value that waits for a boot disturbs the surroundings, so the next boot tries again.
            TrialOutcome::Unclear { .. } if record.pending.is_some() => return Ok(()),
            // A new machine does without the revision, until a lease gives it another trial.
            TrialOutcome::Unclear { reason, .. } => (reason, false),
            TrialOutcome::Failed(failure) => (failure.reason, true),
        };
        let fallback = record.pending.map_or(record.overlay, |pending| pending.fallback);
        let (settings, pending) = self.build_settings(&fallback)?;
        let stored = revision::update_record(self.root, |record| {
            (record.overlay, record.pending) = (fallback, None);
            if is_at_fault {
                record.reject(self.request.overlay.digest, &limit_text(&reason));
            }
        });
        match stored.is_err() || pending.is_empty() {
            true => self.go_back(&self.this_node.settings, &settings)?,
            false => self.system.reboot()?,
        }
        Err(HostError::unexpected(reason))
    }

    /// The record comes first, so that a boot ends the return if nothing else does. On a full disk it comes later, and
    /// until then the request keeps the cluster from bringing the revision back.
    fn return_for_admin(
        &self,
        left: &Overlay,
        (from, to): (&Settings, &Settings),
        pending: &[String],
    ) -> Result<(), HostError> {
        let take_back =
            |record: &mut RevisionRecord| record.take_back(left, self.request.overlay.clone(), pending.into());
        let store = || revision::update_record(self.root, take_back).map_err(|error| error.to_string());
        let is_stored = store().is_ok();
        self.go_back(from, to)?;
        self.system.report_step("settings: rolled back by an admin", StepOutcome::Done, Duration::ZERO);
        if !is_stored {
            wait::wait_until("the return to be stored", STORE_TIMEOUT, Duration::from_secs(5), || {
                store().inspect_err(|error| self.announce(&format!("gone back, but only until a reboot: {error}")))
            })?;
        }
        Ok(())
    }
}
