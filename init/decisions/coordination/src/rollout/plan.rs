//! The plan of a cluster's upgrade: the order, what happens to each node, and the rules that refuse it.

use std::collections::BTreeMap;

use base::console_text::table::render_table;
use base::fix::{Fix, Problem};
use base::release::manifest::Digest;
use base::release::{TargetVersion, VerifiedRelease};
use model::slots::minor::MinorStep;
use model::upgrade::UpgradeOptions;
use model::upgrade::packages::list_lost_packages;
use model::upgrade::plan::offer_factory_release;
use model::upgrade::readmission::describe_ended_pods;
use model::upgrade::rules::{Refusal, advise_on_unfinished_minor, check_debug_image, check_os_image_fits, refuse};
use serde::{Deserialize, Serialize};

use crate::rollout::files::{RolloutFile, sort_files};
use crate::rollout::object::UpgradeObject;
use crate::rollout::order::{NodeStanding, NodeStep};
use crate::rollout::report::{ClusterNode, NodeReport, find_control_plane_before_0_3};
use crate::rollout::scheduler::RolloutRules;
use crate::rollout::{Rollout, RolloutPhase, UpgradeState};

/// How many minor versions a kubelet may be older than an API server (Kubernetes version skew policy).
pub const MAX_KUBELET_MINOR_SKEW: u32 = 3;
/// A sentence names this many nodes.
const MAX_NAMED: usize = 10;

/// What an admin or the setting `release` wants on all nodes.
#[derive(Debug, Clone)]
pub struct RolloutInputs {
    pub release: VerifiedRelease,
    /// The files for other architectures and platforms.
    pub further_releases: Vec<VerifiedRelease>,
    pub options: UpgradeOptions,
    pub adopted_variant: Option<String>,
}

impl RolloutInputs {
    pub fn new(release: VerifiedRelease, options: UpgradeOptions) -> Self {
        RolloutInputs { release, further_releases: Vec::new(), options, adopted_variant: None }
    }

    /// Returns none if there is no file.
    pub fn from_releases(releases: impl IntoIterator<Item = VerifiedRelease>, options: UpgradeOptions) -> Option<Self> {
        let mut releases = releases.into_iter();
        let first = RolloutInputs::new(releases.next()?, options);
        Some(RolloutInputs { further_releases: releases.collect(), ..first })
    }

    pub fn list_releases(&self) -> impl Iterator<Item = &VerifiedRelease> {
        std::iter::once(&self.release).chain(&self.further_releases)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct ClusterPlan {
    pub to: TargetVersion,
    pub digest: Digest,
    /// The file of each architecture or platform, if there are several.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub files: BTreeMap<String, Digest>,
    /// The nodes that are behind and have no file, by the architecture or the platform that they need.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub missing_files: BTreeMap<String, Vec<String>>,
    pub steps: Vec<PlannedStep>,
    pub passed_over: BTreeMap<String, String>,
    pub notes: Vec<String>,
    /// The note on the nodes that the latest rollout would then never reach.
    #[serde(skip)]
    pub left_behind: Option<String>,
    pub refusals: Vec<Refusal>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct PlannedStep {
    pub node: String,
    pub step: NodeStep,
    pub is_control_plane: bool,
    pub reboots: bool,
    pub drains: bool,
    /// The pods that would move now, if they were looked up.
    pub moving_pods: Option<Vec<String>>,
    /// The pods that the kubelet's restart ends.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ended_pods: Vec<String>,
}

fn list_reports(nodes: &[ClusterNode]) -> impl Iterator<Item = (&str, &NodeReport)> {
    nodes.iter().filter_map(|node| Some((node.name.as_str(), node.report.as_ref()?)))
}

fn format_names(names: &[String]) -> String {
    let (named, rest) = names.split_at(names.len().min(MAX_NAMED));
    named.join(", ") + &if rest.is_empty() { String::new() } else { format!(" and {} more", rest.len()) }
}

/// Builds the rollout of genuine files. Repeating the command for a rollout keeps its phase, and its other good files.
pub fn build_rollout(inputs: &RolloutInputs, state: &UpgradeState, nodes: &[ClusterNode]) -> Rollout {
    let manifest = &inputs.release.manifest;
    let newest = list_reports(nodes).filter(|(_, it)| it.is_control_plane).map(|(_, it)| it.effective_version).max();
    let previous_minor = newest.filter(|old| manifest.os_image.is_none() && old.minor < manifest.version.minor);
    let phase = if previous_minor.is_some() { RolloutPhase::Emulating } else { RolloutPhase::Upgrading };
    let given: Vec<_> = inputs.list_releases().map(RolloutFile::from).collect();
    let same = state.list_rollouts().find(|it| it.phase != RolloutPhase::RollingBack && it.is_continued_by(&given));
    let is_kept = |file: &&RolloutFile| {
        !state.verdicts.contains_key(&file.digest)
            && given.iter().all(|new| new.digest != file.digest && new.target() != file.target())
    };
    let mut files: Vec<_> =
        given.iter().chain(same.into_iter().flat_map(Rollout::list_files).filter(is_kept)).cloned().collect();
    sort_files(&mut files, nodes);
    let adopted =
        same.and_then(|it| it.adopted_variant.clone()).filter(|name| files.iter().any(|it| it.has_variant(name)));
    Rollout {
        file: files.remove(0),
        further_files: files,
        adopted_variant: inputs.adopted_variant.clone().or(adopted),
        options: inputs.options,
        number: 0,
        phase: same.map_or(phase, |same| same.phase),
        idle_since: None,
        previous_minor: same.map_or(previous_minor, |same| same.previous_minor),
        leaves_0_3_or_later: same
            .map_or_else(|| find_control_plane_before_0_3(nodes).is_none(), |it| it.leaves_0_3_or_later),
        snapshot_node: same.and_then(|same| same.snapshot_node.clone()),
        is_unattended: false,
        has_canary_passed: false,
        failure: None,
        overridden: BTreeMap::new(),
        later_fields: BTreeMap::new(),
    }
}

/// `dropped_objects` are the cluster's objects in APIs that the release removes.
pub fn plan_rollout(
    rollout: &Rollout,
    object: &UpgradeObject,
    nodes: &[ClusterNode],
    dropped_objects: &[String],
) -> ClusterPlan {
    let whole = Rollout { phase: RolloutPhase::Upgrading, ..rollout.clone() };
    let mut refusals = Vec::from_iter(rollout.check_files());
    refusals.extend(check_state(rollout, object));
    refusals.extend(list_reports(nodes).filter_map(|(name, report)| check_node(rollout, name, report)));
    refusals.extend(check_os_images(&whole, nodes));
    refusals.extend(check_older_control_planes(rollout, nodes));
    let silent = nodes.iter().find(|node| node.is_control_plane && node.report.is_none());
    if let Some(newer) = silent.and_then(|node| node.newer_report.as_ref()) {
        refusals.push(refuse("version-skew", Problem::new(&newer.reason, "name that control plane with --node")));
    } else if silent.is_some() || !nodes.iter().any(|node| node.is_control_plane) {
        let name = silent.map_or("a control plane", |node| &node.name);
        let reason =
            Problem::new(format!("{name} has not reported its release"), "wait until it has started, or remove it");
        refusals.push(refuse("version-skew", reason));
    }
    if !dropped_objects.is_empty() {
        let (version, objects) = (rollout.version(), dropped_objects.join(", "));
        refusals.push(refuse(
            "removed-api",
            Problem::new(format!("{version} drops {objects}"), "migrate or delete these objects"),
        ));
    }
    let find_reason = |node: &ClusterNode| match whole.find_standing(node) {
        NodeStanding::PassedOver(reason) => Some((node.name.clone(), reason)),
        _ => None,
    };
    let named_files = rollout.list_files().filter(|_| !rollout.further_files.is_empty());
    ClusterPlan {
        to: rollout.version(),
        digest: rollout.file.digest,
        files: named_files.map(|file| (file.target().to_string(), file.digest)).collect(),
        missing_files: whole.list_missing_files(nodes),
        steps: list_steps(&whole, nodes),
        passed_over: nodes.iter().filter_map(find_reason).collect(),
        notes: list_notes(rollout, object, nodes),
        left_behind: object
            .state
            .rollout
            .as_ref()
            .and_then(|latest| describe_nodes_left_behind(latest, rollout, nodes)),
        refusals,
    }
}

fn list_steps(rollout: &Rollout, nodes: &[ClusterNode]) -> Vec<PlannedStep> {
    let mut steps = Vec::new();
    for (node, first) in rollout.list_due_nodes(nodes) {
        let manifest = &rollout.find_node_file(node).unwrap_or(&rollout.file).manifest;
        let is_control_plane = node.is_control_plane;
        let changes_minor = manifest.os_image.is_none()
            && node.report.as_ref().is_some_and(|report| report.effective_version.minor < manifest.version.minor);
        let last = if changes_minor && is_control_plane { NodeStep::UpgradeKubelet } else { first };
        let all = [NodeStep::Install, NodeStep::Finish, NodeStep::UpgradeKubelet];
        for step in all.into_iter().filter(|step| (first..=last).contains(step)) {
            let reboots = step == NodeStep::Install && (rollout.options.reboot || manifest.needs_reboot);
            let needs_drain = reboots || step == NodeStep::UpgradeKubelet || (changes_minor && !is_control_plane);
            let drains = needs_drain && rollout.options.drain_timeout.is_some() && nodes.len() > 1;
            steps.push(PlannedStep {
                node: node.name.clone(),
                step,
                is_control_plane,
                reboots,
                drains,
                moving_pods: None,
                ended_pods: Vec::new(),
            });
        }
    }
    steps.sort_by_key(|planned| (!planned.is_control_plane, planned.step));
    steps
}

fn list_notes(rollout: &Rollout, object: &UpgradeObject, nodes: &[ClusterNode]) -> Vec<String> {
    let limit = object.data.get("max-unavailable").map_or("1", String::as_str);
    let mut notes = vec![format!("Control planes go one at a time. Then one worker goes, and then {limit} at a time.")];
    if let Some(previous) = rollout.previous_minor.filter(|_| rollout.phase == RolloutPhase::Emulating) {
        let timer = object.data.get("finish-after").map(|time| format!(", or for {time}")).unwrap_or_default();
        notes.push(format!(
            "After their install, the control planes behave as {} and keep their kubelets. A rollback then loses \
             nothing.\nAll other steps wait for kubeboot upgrade finish{timer}.",
            previous.format_minor()
        ));
    }
    let unused = rollout.list_unused_files(nodes).map(RolloutFile::target);
    notes.extend(unused.map(|target| format!("NO NODE takes the file for {target}. It serves only later machines.")));
    notes.extend(describe_image_changes(rollout, nodes));
    let factory = rollout.file.manifest.version;
    if rollout.is_os_image() && list_reports(nodes).any(|(_, report)| report.version < factory) {
        notes.push(format!("On the new image, {}.", offer_factory_release(factory)));
    }
    notes.extend(object.state.rollout.as_ref().and_then(|latest| describe_nodes_left_behind(latest, rollout, nodes)));
    let away = nodes.iter().filter(|node| node.is_control_plane && !node.is_ready);
    notes.extend(away.map(|node| format!("No node begins until the control plane {} is Ready.", node.name)));
    if object.parse_config().is_ok_and(|config| config.is_paused) {
        notes.push("No node begins until: kubeboot upgrade resume".to_owned());
    }
    if let Ok(config) = object.parse_config() {
        notes.extend(config.list_holds().map(|hold| hold.describe(&[])).map(|hold| format!("Hold: {hold}")));
    }
    notes
}

/// Names the nodes that get a variant, that lose packages in a forced upgrade, or that may lose some unseen.
fn describe_image_changes(rollout: &Rollout, nodes: &[ClusterNode]) -> Vec<String> {
    let mut changes = BTreeMap::<String, Vec<String>>::new();
    for (node, _) in rollout.list_due_nodes(nodes) {
        let image = rollout.find_node_file(node).and_then(|file| file.manifest.os_image.as_ref());
        let Some((image, running)) = image.zip(node.report.as_ref().map(|it| &it.os_image.info)) else { continue };
        let lost = list_lost_packages(image, running);
        let adoption =
            (image.platform != running.platform).then(|| format!("{} replaces {}", image.platform, running.platform));
        let loss = (!lost.is_empty()).then(|| format!("The upgrade REMOVES {}", lost.join(", ")));
        let is_silent = node.report.as_ref().is_some_and(|report| !report.chooses_file);
        let doubt = is_silent.then(|| "Until their release is upgraded, no plan sees added packages".to_owned());
        for change in adoption.into_iter().chain(loss).chain(doubt) {
            changes.entry(change).or_default().push(node.name.clone());
        }
    }
    changes.iter().map(|(change, names)| format!("{change} on {}.", format_names(names))).collect()
}

/// Only a complete rollout goes on catching nodes up, and an OS image does not bring a release, nor a release an image.
fn describe_nodes_left_behind(latest: &Rollout, next: &Rollout, nodes: &[ClusterNode]) -> Option<String> {
    let is_other_kind = latest.is_os_image() != next.is_os_image();
    let behind: Vec<_> =
        list_reports(nodes).filter(|(_, report)| latest.find_step(report).is_some()).map(|(name, _)| name).collect();
    (is_other_kind && !latest.is_complete() && !behind.is_empty()).then(|| {
        let (version, names) = (latest.version(), behind.join(", "));
        match latest.phase {
            RolloutPhase::RollingBack => Problem::new(
                format!("{version} stays on {names}"),
                Fix::new("run ").run_here("kubeboot rollback").say(" there first."),
            )
            .to_string(),
            _ => Problem::new(
                format!("{version} has not reached {names}, and no longer will"),
                "repeat that upgrade afterwards.",
            )
            .to_string(),
        }
    })
}

fn check_state(rollout: &Rollout, object: &UpgradeObject) -> Vec<Refusal> {
    let running = object.state.find_running_rollout();
    let is_repeated = |other: &Rollout| {
        other.file.digest == rollout.file.digest && other.list_files().all(|file| rollout.has_file(file.digest))
    };
    let other = running.filter(|other| !is_repeated(other) || other.phase == RolloutPhase::RollingBack);
    let other = other.map(|other| {
        let fix = "wait for it (kubeboot upgrade status --wait), or end it (kubeboot rollback --cluster)";
        refuse(
            "one-at-a-time",
            Problem::new(format!("the cluster's upgrade to {} has not ended", other.version()), fix),
        )
    });
    let verdict = object.state.find_verdict(rollout).filter(|_| !rollout.options.force).map(|(file, verdict)| {
        let target = if rollout.further_files.is_empty() { String::new() } else { format!(" for {}", file.target()) };
        let version = rollout.version();
        refuse(
            "condemned",
            Problem::new(format!("{version}{target} was condemned {verdict}"), "use another one, or add --force"),
        )
    });
    let config = object.parse_config().err().map(|error| refuse("settings", error));
    [other, verdict, config].into_iter().flatten().collect()
}

/// Nodes that were installed from another build of the same version stop no upgrade of the others.
fn check_os_images(rollout: &Rollout, nodes: &[ClusterNode]) -> Option<Refusal> {
    let pairs: Vec<_> = list_reports(nodes)
        .filter_map(|(_, report)| Some((&rollout.find_file(&report.os_image.info)?.manifest, &report.os_image)))
        .filter_map(|(manifest, running)| Some((manifest.os_image.as_ref()?, running)))
        .collect();
    if pairs.iter().all(|(image, running)| image.reuses_version_of(&running.info)) {
        return pairs.first().and_then(|(image, running)| check_os_image_fits(image, running));
    }
    pairs.iter().filter(|_| !rollout.options.force).find_map(|(image, running)| check_debug_image(image, running))
}

/// A control plane of 0.1.0 leads a rollout as if it had only its first file. That harms no worker of a release's other
/// architecture, because all control planes have left 0.1.0 when its turn comes.
fn check_older_control_planes(rollout: &Rollout, nodes: &[ClusterNode]) -> Option<Refusal> {
    let list_control_planes = || list_reports(nodes).filter(|(_, report)| report.is_control_plane);
    let (older, _) = list_control_planes().find(|(_, report)| !report.chooses_file)?;
    let has_other_file = |report: &NodeReport| {
        rollout.find_file(&report.os_image.info).is_none_or(|file| file.digest != rollout.file.digest)
    };
    let (is_refused, problem) = match rollout.is_os_image() {
        true => {
            (!rollout.further_files.is_empty() || rollout.adopted_variant.is_some(), "one OS image, and no variant")
        }
        false => (list_control_planes().any(|(_, report)| has_other_file(report)), "no other architecture than amd64"),
    };
    let fix = format!("first upgrade that machine alone: kubeboot --node {older} upgrade RELEASE");
    is_refused.then(|| refuse("version-skew", Problem::new(format!("the release of {older} knows {problem}"), fix)))
}

fn check_node(rollout: &Rollout, name: &str, report: &NodeReport) -> Option<Refusal> {
    let (old, new) = (report.effective_version, rollout.file.manifest.version);
    let is_release = !rollout.is_os_image();
    let skew = |rule: &str, fix: &str| {
        Some(refuse("version-skew", Problem::new(format!("{name} runs {old}, and {rule}"), fix)))
    };
    if !report.is_control_plane {
        let is_too_old =
            rollout.phase == RolloutPhase::Emulating && new.minor.saturating_sub(old.minor) > MAX_KUBELET_MINOR_SKEW;
        return skew("a kubelet is at most three minor versions older than the API server", "upgrade or remove it")
            .filter(|_| is_too_old);
    }
    let repairs_finish = is_release && rollout.phase == RolloutPhase::Upgrading && new.minor == report.version.minor;
    if report.minor_step != MinorStep::Complete && !rollout.has_file(report.digest) && !repairs_finish {
        let reason = Problem::new(
            format!("the upgrade of {name} to {} is not complete", report.version),
            advise_on_unfinished_minor(),
        );
        Some(refuse("unfinished-minor", reason))
    } else if is_release && (new.major != old.major || new.minor.saturating_sub(old.minor) > 1) {
        skew("an API server skips no minor version", "upgrade to the next one first")
    } else if is_release && new.minor < old.minor {
        let fix = format!(
            "use a release of {}. Only a snapshot from before the finish leads back, which loses all that was written since",
            old.format_minor()
        );
        skew("an API server can't read the data of a later minor version", &fix)
    } else if is_release && new < old && !rollout.options.force {
        let fix = "use kubeboot rollback --cluster, or add --force";
        Some(refuse("downgrade", Problem::new(format!("{new} is older than {old} on {name}"), fix)))
    } else {
        // A control plane may keep its OS image while others get a new one, but not its release.
        let is_meant = is_release || rollout.find_file(&report.os_image.info).is_some();
        let installs = is_meant && rollout.find_step(report) == Some(NodeStep::Install);
        let obstacle = rollout.find_obstacle(report).filter(|_| installs)?;
        Some(Refusal { reason: format!("{name}: {}", obstacle.reason), ..obstacle })
    }
}

impl ClusterPlan {
    /// Formats the plan for people, without the refusals.
    pub fn render(&self) -> String {
        let describe_missing = |(target, names): (&String, &Vec<String>)| {
            format!("There is NO FILE for {target}, which leaves out {}.\n", format_names(names))
        };
        let mut text: String = self.missing_files.iter().map(describe_missing).collect();
        let files: Vec<_> = self.files.iter().map(|(target, it)| format!("{target}: {}", it.abbreviate())).collect();
        let files = if files.is_empty() { self.digest.abbreviate() } else { files.join(", ") };
        text += &format!("Upgrade of the cluster to {} ({files})\n", self.to);
        text += &match self.steps.is_empty() {
            true => "No node has anything to do now.\n".to_owned(),
            false => render_table(["NODE", "STEP", "WHAT", "PODS"], self.steps.iter().map(PlannedStep::to_row)),
        };
        text.extend(self.passed_over.iter().map(|(node, reason)| format!("{node} is passed over: {reason}\n")));
        text + &self.notes.join("\n") + "\n"
    }
}

impl PlannedStep {
    fn to_row(&self) -> [String; 4] {
        let what = match (self.reboots, self.is_control_plane) {
            (true, _) => "reboots",
            (false, true) => "restarts containerd, kubelet, network, etcd, control plane",
            (false, false) => "restarts containerd, kubelet, network",
        };
        let pods = match &self.moving_pods {
            Some(pods) if pods.is_empty() => "none to evict".to_owned(),
            Some(pods) => format!("evicted: {}", pods.join(", ")),
            None if self.drains => "evicted".to_owned(),
            None if self.reboots => "stop with the machine".to_owned(),
            None if !self.ended_pods.is_empty() => format!("these END: {}", describe_ended_pods(&self.ended_pods)),
            None => "keep running".to_owned(),
        };
        [self.node.clone(), self.step.to_string(), what.to_owned(), pods]
    }
}
