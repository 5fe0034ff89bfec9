//! From what a control plane has observed to the rows and the findings.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use base::api_objects::Node;
use base::certificates::UnixSeconds;
use base::certificates::expiry::CertificateStatus;
use base::check::CheckId;
use base::console_text::limit_text;
use base::fix::sentences::read_problem;
use base::fix::{Condition, Fix, Machine};
use base::token::NodeRole;
use model::cluster_records::NodeRecord;
use model::cluster_records::fleet::{describe_ending_tokens, describe_missing_token};
use model::cluster_records::objects::{NodeObject, TokenObject, format_removal_object_name};
use model::etcd::quorum::{EtcdReport, MemberHealth, MemberReport};
use model::health::clock::ClockReading;
use model::health::upkeep::check_address;
use model::volumes::VolumeInventory;

use crate::cluster_status::metallb::AddressPool;
use crate::cluster_status::node_checks::{FailingCheck, NodeChecks};
use crate::cluster_status::rollouts::judge_rollouts;
use crate::cluster_status::skew::judge_version_skew;
use crate::cluster_status::webhook::WriteFailure;
use crate::cluster_status::{Cause, ClusterFinding, ClusterStatus, ClusterWarning, MachineRow, NodeState};
use crate::fencing;
use crate::rollout::facts::RolloutFacts;
use crate::rollout::object::UpgradeObject;
use crate::rollout::report::{ClusterNode, add_control_planes};

/// What a control plane has observed. A part that it could not read is empty, and has an entry in `unreadable`.
#[derive(Debug, Default)]
pub struct ClusterObservation {
    /// The control plane's own name and address, if its machine no longer has that address.
    pub lost_address: Option<(String, IpAddr)>,
    pub etcd: Option<EtcdReport>,
    /// The members of the mesh, with `agent_answers`.
    pub mesh: Vec<MachineRow>,
    /// Why the control plane's own API server does not answer.
    pub api_problem: Option<String>,
    /// The control plane's own `api.address`, and why no API server of the cluster answers there.
    pub api_address: Option<IpAddr>,
    pub api_address_problem: Option<String>,
    /// None if no API server has listed them.
    pub nodes: Option<Vec<ObservedNode>>,
    /// The machines that the cluster has admitted.
    pub records: Vec<NodeRecord>,
    /// The names of those among them whose keys a removal has revoked.
    pub revoked: BTreeSet<String>,
    /// The volumes of each fleet's worker that is not Ready.
    pub fleet_volumes: BTreeMap<String, Vec<String>>,
    /// A problem and its fix for each token in use that ends soon, a fleet without one, and records from a copy.
    pub record_problems: Vec<(String, Fix)>,
    /// Whether the control plane itself has `fencing = "automatic"`.
    pub fences_automatically: bool,
    pub write_failures: Vec<WriteFailure>,
    pub metallb_problem: Option<String>,
    pub pools: Vec<AddressPool>,
    pub volumes: VolumeInventory,
    pub upgrade: UpgradeObject,
    /// The clocks of the control planes and of a few workers, if a machine is cut off. It can't report its own checks.
    pub clocks: Vec<ClockReading>,
    /// The control plane's own, if clocks were read. They show a slow clock without a second control plane.
    pub certificates: Vec<CertificateStatus>,
    pub unreadable: Vec<String>,
}

/// As much of a Node as the verdict needs, which is a small part of it.
#[derive(Debug, Clone)]
pub struct ObservedNode {
    pub row: MachineRow,
    /// What the rollouts know of it.
    member: ClusterNode,
    /// With dual stack, it has two.
    pub(super) addresses: Vec<IpAddr>,
    /// Whether its kubeboot is too old to report checks.
    is_older: bool,
    is_fenced: bool,
    /// Whether its watchdog is armed. None if it takes no part in automatic fencing.
    is_armed: Option<bool>,
    witnesses: Vec<fencing::Peer>,
    checks: Option<Vec<FailingCheck>>,
}

impl ObservedNode {
    pub fn from_node(node: &Node) -> Self {
        let mut observed = ObservedNode::from(ClusterNode::from_node(node));
        let checks = NodeChecks::from_node(node).filter(|_| !observed.is_older).map(|checks| checks.list_current(node));
        let takes_part = node.metadata.annotations.contains_key(fencing::REPORT_KEY);
        let is_armed = takes_part.then(|| fencing::find_armed_watchdog(node).is_some());
        observed.row.is_cordoned = node.spec.unschedulable;
        ObservedNode {
            addresses: node.list_addresses(),
            is_fenced: fencing::is_fenced(node),
            is_armed,
            witnesses: fencing::find_armed_watchdog(node).map(|(_, promise)| promise.witnesses).unwrap_or_default(),
            checks,
            ..observed
        }
    }
}

/// Nothing else is wrong with the node.
impl From<ClusterNode> for ObservedNode {
    fn from(member: ClusterNode) -> Self {
        let report = member.report.as_ref();
        let row = MachineRow {
            name: member.name.clone(),
            address: member.address,
            is_control_plane: member.is_control_plane,
            state: if member.is_ready { NodeState::Ready } else { NodeState::NotReady },
            release: report.map(|report| report.version),
            os_image: report.map(|report| report.os_image.version()),
            kubeboot: report.map(|report| limit_text(report.name_kubeboot_version())),
            ..MachineRow::default()
        };
        // After a rollback, the checks of the newer release stay on the Node.
        let is_older = report.is_some_and(|report| report.kubeboot.is_none());
        ObservedNode {
            row,
            member,
            addresses: Vec::new(),
            is_older,
            is_fenced: false,
            is_armed: None,
            witnesses: Vec::new(),
            checks: Some(Vec::new()),
        }
    }
}

impl ClusterObservation {
    /// `removals` are the names of the objects that mark keys as removed.
    pub fn take_records(
        &mut self,
        nodes: Vec<NodeObject>,
        tokens: &[TokenObject],
        removals: &BTreeSet<String>,
        now: UnixSeconds,
    ) {
        self.record_problems = describe_ending_tokens(tokens, &nodes, now);
        self.record_problems.extend(describe_missing_token(tokens, &nodes, now));
        self.records = nodes.into_iter().map(|node| node.record).collect();
        let revoked = self.records.iter().filter(|it| removals.contains(&format_removal_object_name(&it.public_key)));
        self.revoked = revoked.map(|record| record.name.clone()).collect();
    }

    /// Returns the nodes as a round of the rollouts sees them.
    fn list_members(&self) -> Vec<ClusterNode> {
        let mut members: Vec<_> = self.nodes.iter().flatten().map(|node| node.member.clone()).collect();
        if self.nodes.is_some() && self.upgrade.state.needs_every_control_plane() {
            let control_planes = self.records.iter().filter(|record| record.role == NodeRole::ControlPlane);
            add_control_planes(&mut members, control_planes.map(|record| record.name.clone()).collect());
        }
        members
    }

    pub fn judge(&self, now: UnixSeconds) -> ClusterStatus {
        let mut rows = self.list_machines();
        let members = self.list_members();
        let mut findings = self.judge_control_planes(&rows);
        let named: BTreeSet<String> = findings.iter().filter_map(|finding| finding.node.clone()).collect();
        let recorded: BTreeSet<&str> = self.records.iter().map(|record| record.name.as_str()).collect();
        for node in self.nodes.iter().flatten() {
            let Some(row) = rows.get_mut(&node.row.name).filter(|row| row.agent_answers != Some(false)) else {
                continue;
            };
            row.failing_checks = node.checks.as_ref().map(|checks| checks.iter().map(|it| it.check.clone()).collect());
            let owes_checks = !node.is_older && recorded.contains(row.name.as_str());
            findings.extend(judge_checks(row, node.checks.as_deref(), owes_checks));
        }
        let others = rows.values().filter(|row| !named.contains(&row.name));
        findings.extend(others.filter_map(|row| judge_machine(row, self.lacks_member(row), &rows)));
        findings
            .extend(self.nodes.iter().flatten().filter(|node| node.is_fenced).map(|node| judge_fence(&node.row.name)));
        self.judge_clocks(&mut findings);
        self.judge_removals(&mut findings);
        findings.extend(self.write_failures.iter().map(WriteFailure::to_finding));
        findings.extend(judge_version_skew(&members));
        findings.extend(self.judge_addresses());
        let mismatches = self.volumes.find_mismatches(now);
        findings.extend(
            mismatches.iter().map(|it| ClusterFinding::new(Cause::Volume, it, it.suggest_fix()).on_node(it.node())),
        );
        let rollouts = judge_rollouts(&RolloutFacts { object: &self.upgrade, nodes: &members, now });
        findings.extend(rollouts.findings);
        let fix = Fix::new("ask again. If it lasts, see this control plane's own checks: ").run_here("kubeboot status");
        findings.extend(self.unreadable.iter().map(|reason| ClusterFinding::new(Cause::Unknown, reason, fix.clone())));
        let mut warnings = self.judge_fleets(&rows, &mut findings);
        warnings.extend(self.judge_watchdogs());
        warnings.extend(rollouts.warnings);
        if let Some(finding) = self.judge_own_address() {
            // The others answer to its old address, so healthy machines look lost from here.
            rows.values_mut().for_each(|row| (row.agent_answers, row.etcd) = (None, None));
            (findings, warnings) = (vec![finding], Vec::new());
        }
        findings.sort_by_key(|finding| finding.cause);
        let mut nodes: Vec<MachineRow> = rows.into_values().collect();
        nodes.sort_by_key(|row| !row.is_control_plane);
        ClusterStatus { nodes, findings, warnings }
    }

    fn judge_own_address(&self) -> Option<ClusterFinding> {
        let (name, address) = self.lost_address.as_ref()?;
        let problem = check_address(name, *address, false).err()?;
        let observed = format!("address fails on {name}: {}, so it can't judge the other machines", problem.observed());
        let fix = problem.fix().cloned().unwrap_or_else(|| "ask another control plane".into());
        let finding = ClusterFinding::new(Cause::Check, observed, fix).on_node(name);
        Some(ClusterFinding { check: Some(CheckId::Address), ..finding })
    }

    /// Whether etcd works without this control plane. After a restore, its Node is as Ready as in the snapshot at first.
    fn lacks_member(&self, row: &MachineRow) -> bool {
        row.is_control_plane
            && row.etcd.is_none()
            && self.etcd.as_ref().is_some_and(|etcd| etcd.describe_outage().is_none())
            && self.records.iter().any(|record| record.name == row.name && record.role == NodeRole::ControlPlane)
    }

    /// A machine whose clock breaks certificates looks lost, but neither its removal nor a recovery of etcd is needed.
    fn judge_clocks(&self, findings: &mut Vec<ClusterFinding>) {
        for reading in &self.clocks {
            let Some(clock) = reading.find_certificate_fault(&self.clocks, &self.certificates) else { continue };
            let is_on_node = |finding: &ClusterFinding| finding.node.as_ref() == Some(&reading.name);
            findings.retain(|it| !is_on_node(it) || it.check != Some(CheckId::Clock));
            for finding in findings.iter_mut() {
                if is_on_node(finding) || (reading.is_control_plane && finding.cause == Cause::Quorum) {
                    finding.fix.clone_from(&clock.fix);
                }
            }
            let observed = format!("clock fails on {}: {}", reading.name, clock.observed);
            let finding = ClusterFinding::new(Cause::Check, observed, clock.fix).on_node(&reading.name);
            findings.push(ClusterFinding { check: Some(CheckId::Clock), ..finding });
        }
    }

    /// A machine with a revoked key can't return, so only the end of its removal mends what was found about it.
    fn judge_removals(&self, findings: &mut Vec<ClusterFinding>) {
        for name in &self.revoked {
            let fix = Fix::new("finish its removal: ").run(format!("kubeboot node remove {name}"));
            for finding in findings.iter_mut().filter(|finding| finding.node.as_ref() == Some(name)) {
                finding.fix.clone_from(&fix);
            }
            let observed = format!("the removal of {name} has revoked its key, and has not ended");
            findings.push(ClusterFinding::new(Cause::Machine, observed, fix).on_node(name));
        }
    }

    /// Names the Ready workers that an admin may believe to be fenced automatically, although they would not be.
    fn judge_watchdogs(&self) -> Option<ClusterWarning> {
        let records = BTreeMap::from_iter(self.records.iter().map(|record| (&record.name, record)));
        let is_node = |peer: &fencing::Peer| {
            records.get(&peer.name).is_some_and(|record| peer.is_recorded_as(record))
                && !self.revoked.contains(&peer.name)
        };
        let names: Vec<&str> = self
            .nodes
            .iter()
            .flatten()
            .filter(|node| {
                node.is_armed.map_or(self.fences_automatically, |is_armed| !is_armed)
                    || !node.witnesses.iter().all(is_node)
            })
            .filter(|node| !node.row.is_control_plane && node.row.state == NodeState::Ready)
            .map(|node| node.row.name.as_str())
            .collect();
        (!names.is_empty()).then(|| ClusterWarning {
            observed: format!(
                "workers whose watchdog is not armed, so that only kubeboot node fence fences them: {} ({})",
                names.len(),
                limit_text(&names.join(", "))
            ),
            fix: Fix::new("give all nodes fencing = \"automatic\". If they have it, see why: ")
                .run_on("ADDRESS", "kubeboot logs kubeboot-watchdog"),
        })
    }

    /// Returns the machines by name. The mesh remembers removed ones for a while, so it adds rows only without Nodes.
    fn list_machines(&self) -> BTreeMap<String, MachineRow> {
        let listed: Vec<&MachineRow> = match &self.nodes {
            Some(nodes) => nodes.iter().map(|node| &node.row).collect(),
            None => self.mesh.iter().collect(),
        };
        let mut rows: BTreeMap<_, _> = listed.into_iter().map(|row| (row.name.clone(), row.clone())).collect();
        let state = if self.nodes.is_some() { NodeState::NoNode } else { NodeState::Unknown };
        let build_row = |name: &str, address: IpAddr, is_control_plane: bool| MachineRow {
            name: name.to_owned(),
            address: Some(address),
            is_control_plane,
            state,
            ..MachineRow::default()
        };
        for NodeRecord { name, role, address, .. } in &self.records {
            rows.entry(name.clone()).or_insert_with(|| build_row(name, *address, *role == NodeRole::ControlPlane));
        }
        for member in self.etcd.iter().flat_map(|etcd| &etcd.members) {
            let name = name_member(member, &rows);
            let row = rows.entry(name.clone()).or_insert_with(|| build_row(&name, member.address, true));
            (row.etcd, row.is_control_plane) = (Some(member.health), true);
        }
        let answering = self.mesh.iter().filter(|member| member.agent_answers == Some(true));
        let answering: BTreeSet<_> = answering.map(|member| (&member.name, member.address)).collect();
        // A machine that was reset is a new member with its old name.
        for member in &self.mesh {
            if let Some(row) = rows.get_mut(&member.name) {
                row.agent_answers = row.agent_answers.max(member.agent_answers);
                // After a boot with a new address, the mesh may know that before the Node and etcd do.
                if member.agent_answers == Some(true) && !answering.contains(&(&member.name, row.address)) {
                    row.address = member.address.or(row.address);
                }
            }
        }
        rows
    }

    /// A lost quorum explains both the members and the API. It does not explain a silent member on a running machine.
    fn judge_control_planes(&self, rows: &BTreeMap<String, MachineRow>) -> Vec<ClusterFinding> {
        if let Some(outage) = self.etcd.as_ref().and_then(EtcdReport::describe_outage) {
            let lost =
                ClusterFinding::from_problem(Cause::Quorum, &outage, Fix::new("see: ").run("kubeboot etcd members"));
            let without_quorum = self.etcd.iter().filter(|etcd| etcd.has_lost_quorum());
            let silent = without_quorum.flat_map(EtcdReport::list_silent_members);
            let running = silent.filter_map(|member| judge_silent_member(rows.get(&name_member(member, rows))?));
            return [lost].into_iter().chain(running).collect();
        }
        let members = || self.etcd.iter().flat_map(|etcd| &etcd.members);
        let voters = members().filter(|member| member.voter).count();
        let healthy = members().filter(|member| member.voter && member.health == MemberHealth::Healthy).count();
        let risk = match healthy.cmp(&(voters / 2 + 1)) {
            Ordering::Less => " as seen from here, yet etcd has a leader. So others work too, or the quorum is ending",
            Ordering::Equal => ", so the next loss ends the quorum",
            Ordering::Greater => "",
        };
        let judge_member = |member: &MemberReport| {
            let (name, health) = (name_member(member, rows), member.health.describe());
            let answering = rows.get(&name).filter(|row| row.agent_answers == Some(true));
            let address = answering.and_then(|row| row.address).unwrap_or(member.address);
            let observed = if member.voter {
                format!("etcd's member {name}: {health}. {healthy} of {voters} voters work{risk}")
            } else {
                format!("etcd's member {name} is joining, and does not work yet. {healthy} of {voters} voters work")
            };
            ClusterFinding::new(Cause::EtcdMember, observed, advise_on_machine(&name, Some(address), rows))
                .on_node(&name)
        };
        let judge_api = |problem: &String| {
            let observed = format!("the API server of the control plane that was asked does not answer: {problem}");
            ClusterFinding::new(
                Cause::Api,
                observed,
                Fix::new("see why, with the same --node: ").run_here("kubeboot status"),
            )
        };
        let lost = members().filter(|member| member.health != MemberHealth::Healthy);
        lost.map(judge_member).chain(self.api_problem.iter().map(judge_api)).collect()
    }
}

/// A member has no name until it has started, but the record of its machine has its address.
fn name_member(member: &MemberReport, rows: &BTreeMap<String, MachineRow>) -> String {
    let row = rows.values().find(|row| member.name.is_empty() && row.address == Some(member.address));
    row.map_or_else(|| member.display_name(), |row| row.name.clone())
}

/// Without a quorum, no node reports its checks. Its own fix may bring the quorum back, without a recovery's loss.
fn judge_silent_member(row: &MachineRow) -> Option<ClusterFinding> {
    let observed = format!("{} is alive in the mesh, but its member of etcd is unreachable", row.name);
    let fix = ask_machine("see why, before any recovery: ", row.address);
    (row.agent_answers == Some(true)).then(|| ClusterFinding::new(Cause::EtcdMember, observed, fix).on_node(&row.name))
}

fn ask_machine(text: &str, address: Option<IpAddr>) -> Fix {
    Fix::new(text).run_on(Machine::at(address), "kubeboot status")
}

/// A machine that gets a new address while it runs can't tell the cluster.
fn advise_on_machine(name: &str, address: Option<IpAddr>, rows: &BTreeMap<String, MachineRow>) -> Fix {
    let fix = ask_machine("switch it on, or see why: ", address).say(". If it has a new address, ask it there");
    match rows.values().filter(|row| row.is_control_plane).map(|row| row.name.as_str()).eq([name]) {
        true => fix,
        false => fix.say(". ").run_if(Condition::Lost(name.to_owned()), format!("kubeboot node remove {name}")),
    }
}

fn judge_machine(row: &MachineRow, lacks_member: bool, rows: &BTreeMap<String, MachineRow>) -> Option<ClusterFinding> {
    let problem = match row.state {
        NodeState::NotReady => "is not Ready",
        NodeState::NoNode => "has no Node, but still belongs to the cluster",
        NodeState::Ready if row.agent_answers == Some(false) => "does not answer in the mesh, on port 7440",
        NodeState::Ready if lacks_member => "is a control plane, but no member of etcd",
        NodeState::Ready | NodeState::Unknown => return None,
    };
    let fix = advise_on_machine(&row.name, row.address, rows);
    Some(ClusterFinding::new(Cause::Machine, format!("{} {problem}", row.name), fix).on_node(&row.name))
}

fn judge_fence(name: &str) -> ClusterFinding {
    let observed = format!("{name} is fenced, so it takes no pods, and no other node is fenced automatically");
    let fix = Fix::new("boot its machine again. ")
        .run_if(Condition::Lost(name.to_owned()), format!("kubeboot node remove {name}"));
    ClusterFinding::new(Cause::Machine, observed, fix).on_node(name)
}

fn judge_checks(row: &MachineRow, checks: Option<&[FailingCheck]>, owes_checks: bool) -> Vec<ClusterFinding> {
    let name = &row.name;
    let judge = |FailingCheck { check, observed, fix }: &FailingCheck| {
        let problem = read_problem(observed, fix.as_ref());
        let fix = match problem.fix() {
            // The report is older than the member's own answer, and its fix would be a recovery that loses writes.
            _ if *check == CheckId::Quorum && row.etcd == Some(MemberHealth::Healthy) => {
                ask_machine("wait a minute, because its member of etcd works again. Or ask it: ", row.address)
            }
            Some(fix) => fix.direct_to(&Machine::at(row.address)),
            None => ask_machine("see all its checks: ", row.address),
        };
        let finding =
            ClusterFinding::new(Cause::Check, format!("{check} fails on {name}: {}", problem.observed()), fix);
        ClusterFinding { check: Some(check.clone()), ..finding.on_node(name) }
    };
    match checks {
        Some(checks) => checks.iter().map(judge).collect(),
        None if owes_checks && row.state == NodeState::Ready => {
            let observed = format!("{name} has not reported its checks since its boot");
            vec![
                ClusterFinding::new(Cause::Machine, observed, ask_machine("wait a minute, or ask it: ", row.address))
                    .on_node(name),
            ]
        }
        None => Vec::new(),
    }
}
