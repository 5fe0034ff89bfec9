//! The machines of the search: their true state, their agents' steps, and what may befall them.
//!
//! The API always answers: of three control planes at most one is off, and a single one only reboots. The clock stands
//! still, except that it is inside or outside the maintenance window.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use base::certificates::CertificateAuthority;
use base::certificates::shared_keys::SharedKey;
use base::token::NodeRole;
use model::cluster_records::NodeRecord;
use model::cluster_records::fleet::absence::{Absences, FleetObservation, NodeSigns};
use model::cluster_records::fleet::make_unique_name;
use model::cluster_records::objects::NodeObject;
use model::key_ring::{KeyPair, KeyPosition, KeyRing, KeyStage, Replacement};

use crate::cluster_status::ClusterStatus;
use crate::rollout::controller::{Surroundings, run_round};
use crate::rollout::disruption::Budget as DisruptionBudget;
use crate::rollout::order::RolloutKind;
use crate::rollout::replacement::KeysReport;
use crate::rollout::replacement::catch_up::{ApiContact, KeyStep};
use crate::rollout::settings::SettingsReport;
use crate::rollout::tests::search::admin::AdminCommand;
use crate::rollout::tests::search::{Budget, Shape};
use crate::rollout::tests::*;

const WINDOW_CLOSED: UnixSeconds = 86_400;
const WINDOW_OPEN: UnixSeconds = WINDOW_CLOSED + 3600;
const CLUSTER_CA: SharedKey = SharedKey::Authority(CertificateAuthority::Cluster);

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Action {
    Round,
    NoteReadiness(usize),
    Report(usize),
    CompleteStep(usize),
    AskForKeys(usize),
    /// With whether the fault lasts.
    FailStep(usize, bool),
    /// With whether the machine is lost.
    CutPower(usize, bool),
    SwitchOn(usize),
    ToggleWindow,
    /// The cluster forgets the absent workers of fleets.
    LetTimePass,
    /// With whether the snapshot is from before all rollouts. Otherwise it is from this moment.
    Restore(bool),
    AllowSecret,
    StartNext,
    Offered(AdminCommand),
    Unasked(AdminCommand),
}

/// What a machine has on its disk.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Contents {
    pub has_release: bool,
    pub settings: Option<Digest>,
    pub keys: KeyPosition,
    attempt: Option<(u64, StepProgress)>,
}

#[derive(Clone)]
pub struct Machine {
    pub contents: Contents,
    pub is_on: bool,
    pub is_lost: bool,
    /// Each of its steps fails, and nothing mends that.
    pub is_broken: bool,
}

#[derive(Clone)]
pub struct World {
    pub shape: Shape,
    pub budget: Budget,
    pub started: usize,
    pub object: UpgradeObject,
    /// As the API has them. `machines` has the same order.
    pub nodes: Vec<ClusterNode>,
    pub machines: Vec<Machine>,
    pub now: UnixSeconds,
    /// Each with the position of the control planes at its start. The first byte of its digest is its number from 1.
    pub replacements: Vec<(Replacement, KeyPosition)>,
    /// Whether a policy refuses a Secret that has the first encryption key.
    pub refuses_secret: bool,
}

struct NoObjections;

impl Surroundings for NoObjections {
    fn has_record(&self, _: &str) -> bool {
        false
    }

    fn read_metallb_problem(&self, _: &[ClusterNode]) -> Option<Option<String>> {
        Some(None)
    }

    fn read_budgets(&self) -> Option<Vec<DisruptionBudget>> {
        Some(Vec::new())
    }
}

impl Shape {
    pub fn name_machine(&self, index: usize) -> String {
        let name = self.machines[index];
        if name == "fleet" { make_unique_name(name, &[0; 32]) } else { name.to_owned() }
    }
}

fn build_record(node: &ClusterNode) -> NodeObject {
    let role = if node.is_control_plane { NodeRole::ControlPlane } else { NodeRole::Worker };
    let record = NodeRecord { name: node.name.clone(), role, public_key: [0; 32], address: node.address.unwrap() };
    NodeObject { record, enrolled: true, token_id: None, admitted_at: 0, resource_version: None }
}

impl World {
    pub fn new(shape: Shape) -> Self {
        let sample = Cluster::new(SAME_MINOR).nodes.remove(0);
        let build_node = |(index, name): (usize, &&str)| ClusterNode {
            name: shape.name_machine(index),
            address: Some([10, 0, 0, index as u8].into()),
            is_control_plane: name.starts_with("cp"),
            readiness_since: Timestamp::from_unix(0).ok(),
            ..sample.clone()
        };
        let machine = Machine { contents: Contents::default(), is_on: true, is_lost: false, is_broken: false };
        let mut world = World {
            shape,
            budget: shape.budget,
            started: 0,
            object: UpgradeObject {
                data: [("windows".into(), "01:00-02:00".into())].into(),
                ..UpgradeObject::default()
            },
            nodes: shape.machines.iter().enumerate().map(build_node).collect(),
            machines: vec![machine; shape.machines.len()],
            now: WINDOW_CLOSED,
            replacements: Vec::new(),
            refuses_secret: false,
        };
        (0..world.nodes.len()).for_each(|index| world.publish_report(index));
        world
    }

    pub fn is_window_open(&self) -> bool {
        self.now == WINDOW_OPEN
    }

    /// The control plane that answers.
    pub fn find_server(&self) -> usize {
        self.machines.iter().position(|machine| machine.is_on).unwrap()
    }

    /// Returns the numbers of the replacements that made the key which this position uses, and the one that it also accepts.
    pub fn find_generations(&self, position: KeyPosition, key: SharedKey) -> [u8; 2] {
        let Some(Digest([number, ..])) = position.digest else { return [0, 0] };
        let (replacement, before) = &self.replacements[usize::from(number) - 1];
        let old = self.find_generations(*before, key)[0];
        let new = if replacement.keys.contains(&key) { number } else { old };
        [[old, old], [old, new], [new, old], [new, new]][position.stage as usize]
    }

    fn accepts(&self, position: KeyPosition, other: KeyPosition, key: SharedKey) -> bool {
        self.find_generations(position, key).contains(&self.find_generations(other, key)[0])
    }

    fn find_cluster_keys(&self) -> KeyPosition {
        self.machines[self.find_server()].contents.keys
    }

    pub fn lacks_keys(&self, index: usize) -> bool {
        let (own, cluster) = (self.machines[index].contents.keys, self.find_cluster_keys());
        let mut keys = SharedKey::ALL.into_iter().filter(|key| key.concerns_workers());
        keys.any(|key| !self.accepts(own, cluster, key) || !self.accepts(cluster, own, key))
    }

    fn find_contact(&self, index: usize) -> ApiContact {
        let is_known = self.accepts(self.find_cluster_keys(), self.machines[index].contents.keys, CLUSTER_CA);
        if is_known || self.nodes[index].is_control_plane { ApiContact::Accepted } else { ApiContact::Unauthorized }
    }

    pub fn reaches_api(&self, index: usize) -> bool {
        self.machines[index].is_on && self.find_contact(index) == ApiContact::Accepted
    }

    /// A cluster proves its former identities, but none from before a theft.
    pub fn needs_readmission(&self, index: usize) -> bool {
        let [known, used] = [self.machines[index].contents.keys, self.find_cluster_keys()]
            .map(|position| self.find_generations(position, SharedKey::Identity).map(usize::from));
        let (latest_known, oldest_used) = (known[0].max(known[1]), used[0].min(used[1]));
        self.replacements.iter().take(oldest_used).skip(latest_known).any(|(it, _)| it.is_after_theft)
    }

    pub fn grant_keys(&mut self, index: usize) {
        self.machines[index].contents.keys = self.find_cluster_keys();
    }

    /// Returns the ring of the control plane that answers.
    pub fn build_ring(&self) -> KeyRing {
        let (mut ring, KeyPosition { digest, stage }) = (KeyRing::default(), self.find_cluster_keys());
        let Some((replacement, _)) = self.replacements.iter().find(|(it, _)| Some(it.digest) == digest) else {
            return ring;
        };
        let keys = || [(CLUSTER_CA, KeyPair::default())].into();
        ring.prepare(keys(), keys(), replacement.is_after_theft);
        ring.enter(stage, [0; 32]);
        if matches!(stage, KeyStage::Old | KeyStage::Drop) {
            ring.retire(0);
        }
        ring.replacement = Some(replacement.clone());
        ring
    }

    fn build_report(&self, index: usize) -> NodeReport {
        let (contents, node) = (&self.machines[index].contents, &self.nodes[index]);
        let report_on = |lease: &UpgradeLease| {
            let attempt = contents.attempt.clone().filter(|(number, _)| *number == lease.number);
            attempt.unwrap_or((lease.number, StepProgress::Working(String::new())))
        };
        let report = NodeReport {
            lease: self.object.state.leases.get(&node.name).map(report_on),
            settings: Some(SettingsReport {
                format: crate::revision::FORMAT,
                digest: contents.settings,
                ..Default::default()
            }),
            keys: Some(KeysReport { position: contents.keys, is_settled: true }),
            ..build_report(node.is_control_plane, ReleaseVersion { build: 1, ..NEW_VERSION.with(|it| *it) })
        };
        let version = NEW_VERSION.with(|it| *it);
        match contents.has_release {
            true => NodeReport { version, effective_version: version, digest: NEW, installed: vec![NEW], ..report },
            false => report,
        }
    }

    fn publish_report(&mut self, index: usize) {
        self.nodes[index].report = Some(self.build_report(index));
    }

    /// Returns the lease whose step the machine has announced, and may carry out.
    fn find_begun_lease(&self, index: usize) -> Option<&UpgradeLease> {
        let (node, state) = (&self.nodes[index], &self.object.state);
        let lease = state
            .leases
            .get(&node.name)
            .filter(|lease| self.reaches_api(index) && state.may_begin(&node.name, lease))?;
        let has_ended =
            self.machines[index].contents.attempt.as_ref().is_some_and(|(number, _)| *number == lease.number);
        (!has_ended && matches!(node.find_progress(lease.number), Some(StepProgress::Working(_)))).then_some(lease)
    }

    /// With `fails`, a step that would change the machine fails.
    fn take_step(&mut self, index: usize, fails: bool) -> Option<()> {
        let (lease, node, state) = (self.find_begun_lease(index)?.clone(), &self.nodes[index], &self.object.state);
        let (mut after, failure) = (self.machines[index].contents.clone(), StepProgress::Failed("a fault".into()));
        let mut progress = StepProgress::Done;
        match lease.step {
            NodeStep::Install | NodeStep::RollBack => after.has_release = lease.step == NodeStep::Install,
            NodeStep::Configure if lease.number < state.settings.as_ref()?.number => progress = failure.clone(),
            NodeStep::Configure => {
                after.settings = state.settings.as_ref()?.revision.digest_parts(&lease.parts, node.is_control_plane)
            }
            NodeStep::Finish | NodeStep::UpgradeKubelet => unreachable!("the search has no minor upgrade"),
            NodeStep::ChangeKeys | NodeStep::RewriteSecrets => {
                match state.keys.as_ref()?.choose_step(&node.name, &lease, after.keys) {
                    KeyStep::Report(outcome) => progress = outcome,
                    KeyStep::RewriteSecrets
                        if (self.refuses_secret || fails)
                            && self.find_generations(after.keys, SharedKey::Encryption)[0] > 0 =>
                    {
                        (progress, self.refuses_secret) = (StepProgress::Failed("a Secret is refused".into()), true);
                    }
                    KeyStep::RewriteSecrets => {}
                    KeyStep::Change(replacement, stage) => {
                        after.keys = KeyPosition { digest: Some(replacement.digest), stage }
                    }
                }
            }
        }
        let machine = &mut self.machines[index];
        if after == machine.contents || !(fails || machine.is_broken) {
            machine.contents = after;
        } else if machine.is_broken && lease.step == NodeStep::Install {
            progress = StepProgress::Condemned("a crash".into());
        } else {
            progress = failure;
        }
        machine.contents.attempt = Some((lease.number, progress));
        self.publish_report(index);
        Some(())
    }

    fn cut_power(&mut self, index: usize, is_lost: bool) {
        // A step for keys begins again after the boot. Any other trial has failed then.
        let interrupted = self.find_begun_lease(index).filter(|lease| lease.step.kind() != RolloutKind::Keys);
        let attempt = interrupted.map(|lease| (lease.number, StepProgress::Failed("a fault".into())));
        let only_reboots = self.nodes[index].is_control_plane && self.count_control_planes() < 3;
        let machine = &mut self.machines[index];
        machine.contents.attempt = attempt.or(machine.contents.attempt.take());
        (machine.is_on, machine.is_lost) = (only_reboots, is_lost);
    }

    pub fn count_control_planes(&self) -> usize {
        self.nodes.iter().filter(|node| node.is_control_plane).count()
    }

    pub fn remove_machine(&mut self, index: usize) {
        self.nodes.remove(index);
        self.machines.remove(index);
    }

    /// Observes once a minute for this long. `fenced` is a machine that an admin has fenced.
    pub fn forget_absent_workers(&mut self, minutes: u64, fenced: Option<usize>) -> Option<()> {
        let mut seen =
            FleetObservation { records: self.nodes.iter().map(build_record).collect(), ..Default::default() };
        for (index, node) in self.nodes.iter().enumerate() {
            let signs = NodeSigns { is_ready: node.is_ready, is_fenced: fenced == Some(index), ..NodeSigns::default() };
            seen.nodes.insert(node.name.clone(), signs);
            seen.answers.insert(node.name.clone(), self.machines[index].is_on);
        }
        let mut absences = Absences::default();
        let mut gone = (0..=minutes).flat_map(|minute| absences.find_gone(&seen, Duration::from_secs(60 * minute)));
        let name = &gone.next()?.0.record.name;
        self.remove_machine(self.nodes.iter().position(|node| node.name == *name)?);
        Some(())
    }

    /// The other control planes join the restored one again, and get its keys.
    fn restore(&mut self, is_oldest: bool) {
        if is_oldest {
            let history = std::mem::take(&mut self.object.state.history);
            self.object = World::new(self.shape).object;
            self.object.state.history = history;
        }
        let (ring, reports) = (self.build_ring(), if is_oldest { &[] } else { &self.nodes[..] });
        self.object.follow_control_plane(&ring, reports, None, true, self.now);
        (0..self.count_control_planes()).for_each(|index| self.grant_keys(index));
    }

    pub fn list_automatic_steps(&self) -> Vec<Action> {
        let mut steps = vec![Action::Round];
        for (index, node) in self.nodes.iter().enumerate() {
            let asks = self.machines[index].is_on && self.find_contact(index).must_ask_control_planes();
            steps.extend((asks && !self.needs_readmission(index)).then_some(Action::AskForKeys(index)));
            steps.extend((node.is_ready != self.reaches_api(index)).then_some(Action::NoteReadiness(index)));
            steps.extend(self.find_begun_lease(index).map(|_| Action::CompleteStep(index)));
            let has_news = self.reaches_api(index) && node.report != Some(self.build_report(index));
            steps.extend(has_news.then_some(Action::Report(index)));
        }
        steps
    }

    /// Lists what may happen without being a fix.
    pub fn list_events(&self, is_at_rest: bool) -> Vec<Action> {
        let mut events = Vec::from_iter((self.started < self.shape.starts.len()).then_some(Action::StartNext));
        events.extend(is_at_rest.then_some(Action::ToggleWindow));
        let may = |left: u8| left > 0 && self.budget.total > 0 && self.started > 0;
        let count = self.count_control_planes();
        let has_spare_vote = count == 3 && self.machines[..count].iter().all(|it| it.is_on && !it.is_broken);
        for (index, machine) in self.machines.iter().enumerate() {
            // Nothing but a repair helps a control plane that the cluster can't do without.
            let may_go = index >= count || has_spare_vote;
            events.extend((!machine.is_on && !machine.is_lost).then_some(Action::SwitchOn(index)));
            if machine.is_on && may(self.budget.power_cuts) && (may_go || count < 3) {
                events.push(Action::CutPower(index, false));
                events.extend(may_go.then_some(Action::CutPower(index, true)));
            }
            if may(self.budget.failures) && self.find_begun_lease(index).is_some() {
                events.push(Action::FailStep(index, false));
                events.extend(may_go.then_some(Action::FailStep(index, true)));
            }
        }
        if may(self.budget.restores) && self.machines[..count].iter().all(|it| it.is_on) {
            events.push(Action::Restore(false));
            // A known limit: no ring tells which workers had missed the replacement before its own.
            events.extend((self.replacements.len() < 2).then_some(Action::Restore(true)));
        }
        if may(self.budget.commands) {
            events.extend(self.list_steering_commands().into_iter().map(Action::Unasked));
        }
        events
    }

    /// Returns none if the action is refused, or can't happen.
    pub fn apply(&self, action: Action) -> Option<World> {
        let mut next = self.clone();
        let budget = &mut next.budget;
        let spent = match action {
            Action::FailStep(..) => Some(&mut budget.failures),
            Action::CutPower(..) => Some(&mut budget.power_cuts),
            Action::Restore(_) => Some(&mut budget.restores),
            Action::Unasked(_) => Some(&mut budget.commands),
            _ => None,
        };
        if let Some(left) = spent {
            (*left, budget.total) = (*left - 1, budget.total - 1);
        }
        match action {
            Action::Round => run_round(&mut next.object, &next.nodes, next.now, &NoObjections),
            Action::NoteReadiness(index) => next.nodes[index].is_ready ^= true,
            Action::Report(index) => next.publish_report(index),
            Action::CompleteStep(index) => next.take_step(index, false)?,
            Action::AskForKeys(index) => next.grant_keys(index),
            Action::FailStep(index, lasts) => {
                next.machines[index].is_broken |= lasts;
                next.take_step(index, true)?;
            }
            Action::CutPower(index, is_lost) => next.cut_power(index, is_lost),
            Action::SwitchOn(index) => next.machines[index].is_on = true,
            Action::ToggleWindow => next.now = if self.is_window_open() { WINDOW_CLOSED } else { WINDOW_OPEN },
            Action::LetTimePass => next.forget_absent_workers(7 * 60, None)?,
            Action::Restore(is_oldest) => next.restore(is_oldest),
            Action::AllowSecret => next.refuses_secret = false,
            Action::StartNext => {
                next.started += 1;
                next.run_command(self.shape.starts[self.started]).ok()?;
            }
            Action::Offered(command) | Action::Unasked(command) => next.run_command(command).ok()?,
        }
        next.forget_history();
        Some(next)
    }

    /// Drops what no decision reads, so that equal states meet.
    fn forget_history(&mut self) {
        let state = &mut self.object.state;
        state.history.drain(..state.history.len().saturating_sub(1));
        state.overrides.clear();
        for index in 0..self.nodes.len() {
            let number = self.object.state.leases.get(&self.nodes[index].name).map(|lease| lease.number);
            self.machines[index].contents.attempt.take_if(|attempt| Some(attempt.0) != number);
            if number.is_none() && self.reaches_api(index) {
                self.nodes[index].report.iter_mut().for_each(|report| report.lease = None);
            }
        }
    }

    pub fn describe(&self, action: Action, next: &World) -> String {
        match action {
            Action::Round => format!("a round: {}", next.object.state.history.last().map_or("", |event| &event.text)),
            Action::StartNext => self.format_command(self.shape.starts[self.started]),
            Action::Offered(command) => format!("{}, as offered", self.format_command(command)),
            Action::Unasked(command) => self.format_command(command),
            other => format!("{other:?}"),
        }
    }

    pub fn read_status(&self) -> ClusterStatus {
        let nodes = Some(self.nodes.iter().cloned().map(Into::into).collect());
        let mut seen = ClusterObservation { nodes, upgrade: self.object.clone(), ..ClusterObservation::default() };
        seen.take_records(self.nodes.iter().map(build_record).collect(), &[], &BTreeSet::new(), self.now);
        let absent =
            seen.records.iter().zip(&self.nodes).filter(|(record, node)| record.is_in_fleet() && !node.is_ready);
        seen.fleet_volumes = absent.map(|(record, _)| (record.name.clone(), Vec::new())).collect();
        seen.judge(self.now)
    }

    /// Hashes all that decides the future. Only the order of the events' numbers does, so their ranks stand for them.
    pub fn compute_key(&self) -> u64 {
        let (state, mut hasher) = (&self.object.state, DefaultHasher::new());
        let mut numbers: Vec<u64> = state.leases.values().map(|lease| lease.number).collect();
        numbers.extend(state.settings.iter().map(|it| it.number).chain(state.keys.iter().map(|it| it.number)));
        let rank = |number: u64| (numbers.iter().filter(|it| **it < number).count(), numbers.contains(&number));
        let name = |failure: &Option<NodeFailure>| failure.as_ref().map(|it| it.node.clone());
        let position = |it: KeyPosition| (it.digest.map(|digest| digest.0[0]), it.stage as u8);
        let progress =
            |it: &Option<(u64, StepProgress)>| it.as_ref().map(|it| (rank(it.0), std::mem::discriminant(&it.1)));
        let budget = (self.budget.total > 0).then_some(self.budget);
        (budget, self.started, self.now, self.refuses_secret, self.object.data.len(), state.verdicts.len())
            .hash(&mut hasher);
        self.replacements.iter().for_each(|(_, before)| position(*before).hash(&mut hasher));
        let release = state.rollout.as_ref().map(|it| {
            let flags = [it.idle_since.is_some(), it.is_unattended, it.has_canary_passed];
            (it.phase as u8, flags, name(&it.failure), Vec::from_iter(it.overridden.keys()))
        });
        let settings = state.settings.as_ref().map(|it| {
            let flags =
                [it.is_unattended, it.is_rolled_out, it.proven.is_empty(), state.find_rollback_text().is_some()];
            (
                rank(it.number),
                flags,
                &it.revision.text,
                &it.last_good.text,
                name(&it.failure),
                Vec::from_iter(it.overridden.keys()),
            )
        });
        let keys = state.keys.as_ref().map(|it| {
            let flags = [it.is_undoing, it.needs_rewrite, it.is_idle, it.has_canary_passed];
            let behind = it
                .behind
                .iter()
                .map(|(name, lag)| (name, position(lag.position), lag.lacks_keys, lag.needs_readmission));
            let target = (it.replacement.digest.0[0], it.target as u8);
            (
                rank(it.number),
                target,
                flags,
                name(&it.failure),
                Vec::from_iter(it.overridden.keys()),
                Vec::from_iter(behind),
            )
        });
        (release, settings, keys, Vec::from_iter(state.withheld_leases.iter().map(|(name, it)| (name, rank(*it)))))
            .hash(&mut hasher);
        state.leases.iter().for_each(|(name, lease)| (name, rank(lease.number), lease.step as u8).hash(&mut hasher));
        for (node, machine) in self.nodes.iter().zip(&self.machines) {
            let (contents, report) = (&machine.contents, node.report.as_ref().unwrap());
            let flags = [
                node.is_ready,
                machine.is_on,
                machine.is_lost,
                machine.is_broken,
                contents.has_release,
                report.digest == NEW,
            ];
            let settings = [contents.settings.is_some(), report.settings.as_ref().unwrap().digest.is_some()];
            let keys = [contents.keys, report.keys.unwrap().position].map(position);
            (&node.name, flags, settings, keys, progress(&contents.attempt), progress(&report.lease)).hash(&mut hasher);
        }
        hasher.finish()
    }
}

thread_local! {
    static NEW_VERSION: ReleaseVersion = sample::manifest().version;
}
