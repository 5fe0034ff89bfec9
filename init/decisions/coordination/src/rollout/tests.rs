//! Runs the controller against nodes that succeed, fail, lie and lose power.

mod catch_up;
mod disruption;
mod files;
mod leases;
mod replacement;
mod restored_keys;
mod search;
mod settings;

use base::release::manifest::OsImageInfo;
use base::release::timestamp::Timestamp;
use base::release::{VerifiedRelease, sample};
use model::slots::minor::MinorStep;
use model::upgrade::os_image::RunningOsImage;
use proptest::prelude::*;

use crate::cluster_status::verdict::ClusterObservation;
use crate::rollout::commands::{CommandRefusal, UpgradeCommand};
use crate::rollout::controller::{advance_rollout, only_waits_for_holders};
use crate::rollout::object::UpgradeObject;
use crate::rollout::plan::{ClusterPlan, RolloutInputs, build_rollout, plan_rollout};
use crate::rollout::report::{ClusterNode, NodeReport, StepProgress, has_older_control_plane};
use crate::rollout::view::ClusterUpgradeView;
use crate::rollout::*;

const OLD: Digest = Digest([1; 32]);
const NEW: Digest = Digest([2; 32]);
const SAME_MINOR: &str = "1.37.2-1";
const PREVIOUS_MINOR: &str = "1.36.3-1";

/// Three control planes and four workers, of which two may upgrade at once. The new release is 1.37.2-3.
struct Cluster {
    object: UpgradeObject,
    nodes: Vec<ClusterNode>,
    release: VerifiedRelease,
    old: ReleaseVersion,
    now: UnixSeconds,
}

pub(crate) fn build_report(is_control_plane: bool, version: ReleaseVersion) -> NodeReport {
    NodeReport {
        is_control_plane,
        version,
        digest: OLD,
        effective_version: version,
        minor_step: MinorStep::Complete,
        os_image: RunningOsImage {
            info: OsImageInfo { level: 1, version: 1, ..OsImageInfo::default() },
            has_boot_loader: true,
            ..RunningOsImage::default()
        },
        spare_bytes: 1 << 30,
        is_settled: true,
        installed: Vec::new(),
        files: vec![NEW],
        lease: None,
        takes_next_etcd: true,
        chooses_file: true,
        keys: None,
        settings: None,
        kubeboot: None,
    }
}

impl Cluster {
    fn new(version: &str) -> Self {
        let old = version.parse().unwrap();
        let build_node = |index: u8| ClusterNode {
            // Workers come first in the alphabet.
            name: format!("{}{index}", if index < 3 { "cp" } else { "a" }),
            address: Some([10, 0, 0, index].into()),
            is_control_plane: index < 3,
            is_ready: true,
            heartbeat: None,
            readiness_since: None,
            report: Some(build_report(index < 3, old)),
            newer_report: None,
            labels: BTreeMap::new(),
            marks: Default::default(),
        };
        let release =
            VerifiedRelease { manifest: sample::manifest(), digest: NEW, key: sample::keys().ids()[0], length: 1 };
        let object =
            UpgradeObject { data: [("max-unavailable".into(), "2".into())].into(), ..UpgradeObject::default() };
        Cluster { object, nodes: (0..7).map(build_node).collect(), release, old, now: 0 }
    }

    fn report(&mut self, index: usize) -> &mut NodeReport {
        self.nodes[index].report.as_mut().unwrap()
    }

    fn start(&mut self, force: bool) -> ClusterPlan {
        let options = UpgradeOptions { force, ..UpgradeOptions::DEFAULT };
        self.start_with(&RolloutInputs::new(self.release.clone(), options))
    }

    fn start_with(&mut self, inputs: &RolloutInputs) -> ClusterPlan {
        let rollout = build_rollout(inputs, &self.object.state, &self.nodes);
        let plan = plan_rollout(&rollout, &self.object, &self.nodes, &[]);
        if plan.refusals.is_empty() {
            self.object.start_rollout(rollout, Some("ann"), self.now);
        }
        plan
    }

    fn command(&mut self, command: UpgradeCommand) -> Result<(), CommandRefusal> {
        let mut changed = self.object.clone();
        changed.apply_command(&command, &self.nodes, "ann", self.now).map(|()| self.object = changed)
    }

    /// Returns the holders of the lease.
    fn advance(&mut self) -> String {
        advance_rollout(&mut self.object, &self.nodes, self.now);
        // The write wakes the controllers.
        if !self.object.state.withheld_leases.is_empty() {
            advance_rollout(&mut self.object, &self.nodes, self.now);
        }
        self.object.state.leases.keys().cloned().collect::<Vec<_>>().join("+")
    }

    fn answer(&mut self, index: usize, progress: StepProgress) {
        let (node, manifest) = (&mut self.nodes[index], &self.release.manifest);
        let Some(lease) = self.object.state.leases.get(&node.name).filter(|_| node.is_ready) else { return };
        let report = node.report.as_mut().unwrap();
        match (lease.step, &manifest.os_image) {
            _ if progress != StepProgress::Done => {}
            (NodeStep::Install, Some(image)) => report.os_image.info = image.clone(),
            (NodeStep::Install, None) => {
                (report.version, report.digest, report.installed) = (manifest.version, NEW, vec![NEW]);
                match node.is_control_plane && self.old.minor < manifest.version.minor {
                    true => report.minor_step = MinorStep::Emulated,
                    false => report.effective_version = manifest.version,
                }
            }
            (NodeStep::Finish, _) => {
                (report.minor_step, report.effective_version) = (MinorStep::Finished, manifest.version)
            }
            (NodeStep::UpgradeKubelet, _) => report.minor_step = MinorStep::Complete,
            (NodeStep::Configure, _) => {
                let revision = &self.object.state.settings.as_ref().unwrap().revision;
                report.settings.as_mut().unwrap().digest = revision.digest_parts(&lease.parts, node.is_control_plane);
                node.marks = crate::rollout::settings::marks::NodeMarks::from_parts(revision, &lease.parts);
            }
            (NodeStep::ChangeKeys, _) => {
                let rollout = self.object.state.keys.as_ref().unwrap();
                let position =
                    model::key_ring::KeyPosition { digest: Some(rollout.replacement.digest), stage: rollout.target };
                report.keys = Some(crate::rollout::replacement::KeysReport { position, is_settled: true });
            }
            (NodeStep::RewriteSecrets, _) => {}
            (NodeStep::RollBack, _) => *report = build_report(node.is_control_plane, self.old),
        }
        report.lease = Some((lease.number, progress));
    }

    /// Lets every holder succeed, for at most this many rounds. Returns the holders of each round.
    fn run(&mut self, rounds: usize) -> String {
        let run_round = |_| {
            let holders = self.advance();
            (0..7).for_each(|index| self.answer(index, StepProgress::Done));
            holders
        };
        (0..rounds).map(run_round).collect::<Vec<_>>().join(" ").trim().to_owned()
    }

    fn read_facts(&self) -> facts::RolloutFacts<'_> {
        facts::RolloutFacts { object: &self.object, nodes: &self.nodes, now: self.now }
    }

    /// Returns the first fix of `kubeboot status --cluster`.
    fn find_printed_fix(&self) -> String {
        let seen = ClusterObservation { upgrade: self.object.clone(), ..ClusterObservation::default() };
        seen.judge(self.now).findings.remove(0).fix.to_string()
    }

    fn show(&self) -> String {
        ClusterUpgradeView::new(&self.object, &self.nodes, "cp0", self.now).render()
    }
}

#[test]
fn each_node_has_the_version_that_its_report_shows() {
    let mut cluster = Cluster::new(SAME_MINOR);
    cluster.report(0).kubeboot = Some("0.2.0".to_owned());
    cluster.report(2).takes_next_etcd = false;
    cluster.nodes[3].report = None;
    let view = ClusterUpgradeView::new(&cluster.object, &cluster.nodes[..4], "cp0", 0);
    let versions: Vec<_> = view.nodes.iter().map(|node| node.kubeboot.as_deref()).collect();
    assert_eq!(versions, [Some("0.2.0"), Some("0.1.0"), Some("0.1.0-beta"), None]);

    let status = crate::cluster_status::ClusterStatus::without_verdict(view, "it is too old");
    assert_eq!((status.nodes.len(), status.findings.len()), (4, 1), "a list of versions is no pass");
}

#[test]
fn control_planes_go_first_and_then_one_worker() {
    for os_image in [None, Some(OsImageInfo { level: 1, version: 2, ..OsImageInfo::default() })] {
        let mut cluster = Cluster::new(SAME_MINOR);
        cluster.release.manifest.os_image = os_image;
        cluster.start(false);
        assert_eq!(cluster.run(20), "cp0 cp1 cp2 a3 a4+a5 a6");
    }
}

#[test]
fn finish_waits_for_a_control_plane_whose_node_was_deleted() {
    let mut cluster = Cluster::new(PREVIOUS_MINOR);
    let needs_all = |cluster: &Cluster| cluster.object.state.rollout.as_ref().unwrap().needs_every_control_plane();
    cluster.start(false);
    cluster.run(20);
    assert!(needs_all(&cluster));
    let whole = cluster.nodes.clone();
    cluster.nodes[1].report = None;
    cluster.nodes[1].is_control_plane = false;
    report::add_control_planes(&mut cluster.nodes, vec!["cp0".into(), "cp1".into()]);
    assert_eq!(cluster.command(UpgradeCommand::Finish), Err(CommandRefusal::NotReadyToFinish("cp1".into())));

    cluster.nodes = whole;
    cluster.command(UpgradeCommand::Finish).unwrap();
    assert_eq!(cluster.run(1), "cp0");
    cluster.command(UpgradeCommand::Pause).unwrap();
    assert_eq!(cluster.advance(), "");
    cluster.command(UpgradeCommand::Resume).unwrap();
    let deleted = cluster.nodes.remove(0);
    assert!(needs_all(&cluster));
    report::add_control_planes(&mut cluster.nodes, vec!["cp0".into()]);
    assert_eq!(cluster.advance(), "");
    assert!(cluster.show().contains("the control plane cp0 is not Ready"));
    // All control planes that have a Node still emulate, but the missing one may have written in the new format.
    assert_eq!(cluster.command(UpgradeCommand::RollBack), Err(CommandRefusal::Finished("cp0".into())));

    cluster.nodes[6] = deleted;
    assert_eq!(cluster.run(20), "cp1 cp2 cp0 cp1 cp2 a3 a4+a5 a6");
    assert!(!needs_all(&cluster));
}

#[test]
fn minor_upgrade_goes_there_and_back_and_there() {
    let mut cluster = Cluster::new(PREVIOUS_MINOR);
    let plan = cluster.start(false).render();
    assert_eq!(cluster.command(UpgradeCommand::Finish), Err(CommandRefusal::NotReadyToFinish("cp0".into())));
    assert_eq!(cluster.run(20), "cp0 cp1 cp2");
    insta::assert_snapshot!(plan + &cluster.show());
    cluster.command(UpgradeCommand::RollBack).unwrap();
    assert_eq!(cluster.run(20), "cp0 cp1 cp2");
    assert_eq!(cluster.start(false).refusals[0].rule, "condemned");
    cluster.start(true);
    cluster.run(20);
    cluster.command(UpgradeCommand::Finish).unwrap();
    assert_eq!(cluster.run(20), "cp0 cp1 cp2 cp0 cp1 cp2 a3 a4+a5 a6");
    cluster.start(true);
    assert_eq!(cluster.command(UpgradeCommand::RollBack), Err(CommandRefusal::Finished("cp0".into())));
}

#[test]
fn one_fast_clock_does_not_finish_the_upgrade() {
    let mut cluster = Cluster::new(PREVIOUS_MINOR);
    cluster.object.data.insert("finish-after".into(), "1h".into());
    cluster.start(false);
    cluster.run(20);
    (cluster.now, cluster.nodes[1].heartbeat) = (3600, Timestamp::from_unix(10).ok());
    assert_eq!(cluster.advance(), "");
    cluster.nodes[1].heartbeat = Timestamp::from_unix(3400).ok();
    assert_eq!(cluster.advance(), "cp0");
    // The way back stays open if the first control plane can't even begin.
    cluster.answer(0, StepProgress::Failed("no snapshot".into()));
    cluster.advance();
    cluster.command(UpgradeCommand::RollBack).unwrap();
}

#[test]
fn worker_that_is_off_is_caught_up_in_a_window() {
    let mut cluster = Cluster::new(SAME_MINOR);
    cluster.object.data.insert("windows".into(), "01:00-02:00".into());
    cluster.start(false);
    cluster.run(3);
    assert_eq!(cluster.advance(), "a3");
    cluster.nodes[3].is_ready = false;
    assert_eq!(cluster.run(20), "a4 a5+a6");
    cluster.nodes[3].is_ready = true;
    assert_eq!(cluster.run(20), "");
    cluster.now = 3600;
    assert_eq!(cluster.run(20), "a3");
}

#[test]
fn os_image_plan_names_nodes_that_lack_a_release_that_has_stopped() {
    let mut cluster = Cluster::new(SAME_MINOR);
    cluster.start(false);
    cluster.run(4);
    assert_eq!(cluster.advance(), "a4+a5");
    cluster.answer(4, StepProgress::Failed("a full disk".into()));
    cluster.run(20);
    cluster.release.digest = Digest([3; 32]);
    cluster.release.manifest.os_image = Some(OsImageInfo { level: 1, version: 2, ..OsImageInfo::default() });
    let plan = cluster.start(false).render();
    assert!(plan.contains("1.37.2-3 has not reached a4, a6, and no longer will"), "{plan}");
}

#[test]
fn dead_holder_keeps_the_lease_until_an_override() {
    let mut cluster = Cluster::new(SAME_MINOR);
    cluster.start(false);
    cluster.advance();
    (cluster.nodes[0].is_ready, cluster.now) = (false, 1 << 30);
    assert_eq!(cluster.advance(), "cp0");
    cluster.command(UpgradeCommand::Override { node: "cp0".into(), reason: "it burnt".into() }).unwrap();
    assert_eq!(cluster.advance(), "");
    assert!(cluster.show().contains("by ann: it burnt") && cluster.show().contains("kubeboot node remove cp0"));
    cluster.nodes.remove(0);
    assert_eq!(cluster.advance(), "cp1");
}

#[test]
fn lying_worker_counts_only_in_its_own_turn() {
    let mut cluster = Cluster::new(SAME_MINOR);
    cluster.start(false);
    cluster.advance();
    let number = cluster.object.state.last_event_number();
    cluster.report(3).lease = Some((number, StepProgress::Condemned("a lie".into())));
    assert_eq!((cluster.run(3), cluster.advance()), ("cp0 cp1 cp2".into(), "a3".into()));
    cluster.answer(3, StepProgress::Condemned("a lie".into()));
    assert_eq!(cluster.run(20), "");
    assert!(matches!(cluster.command(UpgradeCommand::Resume), Err(CommandRefusal::Condemned(..))));
    cluster.command(UpgradeCommand::Override { node: "a3".into(), reason: "it lies".into() }).unwrap();
    assert_eq!(cluster.run(20), "a4 a5+a6");
}

#[test]
fn stopped_upgrade_shows_only_the_ways_on_that_are_open() {
    for (progress, may_resume) in
        [(StepProgress::Failed("no room".into()), true), (StepProgress::Condemned("a crash".into()), false)]
    {
        let mut cluster = Cluster::new(SAME_MINOR);
        cluster.start(false);
        assert_eq!(cluster.advance(), "cp0");
        cluster.answer(0, progress);
        assert_eq!(cluster.run(3), "");
        let fix = cluster.find_printed_fix();
        assert!(fix.contains("rollback --cluster") && fix.ends_with("upgrade override cp0 --reason TEXT"), "{fix}");
        assert!(cluster.show().contains(&format!("Fix: {fix}")), "{}", cluster.show());
        assert_eq!(fix.contains("upgrade resume"), may_resume);
        let view = ClusterUpgradeView::new(&cluster.object, &cluster.nodes, "cp0", cluster.now);
        assert_eq!(view.fix.as_ref(), Some(&fix), "--wait ends with the same advice");
        match cluster.command(UpgradeCommand::Resume) {
            Ok(()) => assert!(may_resume),
            Err(refusal) => {
                assert!(!may_resume && refusal.suggest_fix().to_string().ends_with("override cp0 --reason TEXT"))
            }
        }
    }
}

#[test]
fn rollback_begins_with_a_control_plane_that_is_broken() {
    let mut cluster = Cluster::new(SAME_MINOR);
    cluster.start(false);
    cluster.run(20);
    cluster.nodes[2].is_ready = false;
    cluster.command(UpgradeCommand::RollBack).unwrap();
    assert_eq!(cluster.advance(), "cp2");
    cluster.nodes[2].is_ready = true;
    assert_eq!(cluster.run(20), "cp2 a3 a4+a5 a6 cp0 cp1");
}

#[test]
fn plan_names_the_rule_that_is_broken() {
    type Change = fn(&mut Cluster);
    let cases: [(&str, Change, &str); 8] = [
        ("1.35.0-1", |_| {}, "version-skew: cp0 runs 1.35.0-1, and an API server skips no"),
        ("1.38.0-1", |_| {}, "version-skew: cp0 runs 1.38.0-1, and an API server can't read"),
        ("1.37.3-1", |_| {}, "downgrade"),
        (PREVIOUS_MINOR, |it| it.report(3).effective_version.minor = 33, "version-skew: a3 runs 1.33"),
        (PREVIOUS_MINOR, |it| it.nodes[1].report = None, "version-skew: cp1 has not reported"),
        (PREVIOUS_MINOR, |it| it.report(1).minor_step = MinorStep::Emulated, "unfinished-minor"),
        (SAME_MINOR, |it| it.report(2).spare_bytes = 0, "disk-space: cp2"),
        (
            SAME_MINOR,
            |it| {
                it.start(false);
                it.release.digest = Digest([3; 32]);
            },
            "one-at-a-time",
        ),
    ];
    for (version, change, expected) in cases {
        let mut cluster = Cluster::new(version);
        change(&mut cluster);
        let refusal = cluster.start(false).refusals[0].to_string();
        assert!(refusal.starts_with(expected), "{refusal}");
    }
}

#[test]
fn only_the_oldest_release_applies_its_add_ons() {
    let mut cluster = Cluster::new(SAME_MINOR);
    cluster.start(false);
    for expected in [[false, true, true], [false, false, true], [true; 3]] {
        cluster.run(1);
        let applies = |index: usize| {
            let own = (cluster.report(index).version, cluster.report(index).digest);
            !has_older_control_plane(&cluster.nodes, &format!("cp{index}"), own)
        };
        assert_eq!([0, 1, 2].map(applies), expected);
    }
}

fn check_invariants(cluster: &Cluster, before: &UpgradeState) {
    let (state, control_planes) = (&cluster.object.state, &cluster.nodes[..3]);
    assert!(state.leases.len() <= if state.leases.keys().any(|name| name.starts_with("cp")) { 1 } else { 2 });
    for (name, _) in state.leases.iter().filter(|(_, lease)| lease.number > before.last_event_number()) {
        assert!(state.rollout.as_ref().unwrap().failure.is_none() && !cluster.object.data.contains_key("paused"));
        assert!(name.starts_with('a') || control_planes.iter().all(|node| node.is_ready || node.name == *name));
    }
    let reports: Vec<_> = cluster.nodes.iter().flat_map(|node| &node.report).collect();
    let oldest_api = reports[..3].iter().map(|report| report.effective_version.minor).min().unwrap();
    assert!(reports.iter().all(|it| it.minor_step != MinorStep::Complete || it.version.minor <= oldest_api));
}

proptest! {
    #[test]
    fn any_sequence_keeps_the_rules_and_can_be_completed(
        is_minor: bool,
        events in proptest::collection::vec((0..40, 0..7_usize), 0..200),
    ) {
        let mut cluster = Cluster::new(if is_minor { PREVIOUS_MINOR } else { SAME_MINOR });
        cluster.start(false);
        for (event, index) in events {
            let node = cluster.nodes[index].name.clone();
            match event {
                0 => cluster.nodes[index].is_ready = false,
                1 | 2 => cluster.nodes.iter_mut().for_each(|node| node.is_ready = true),
                3 => cluster.answer(index, StepProgress::Failed(String::new())),
                4 => cluster.answer(index, StepProgress::Condemned(String::new())),
                5 => _ = cluster.command(UpgradeCommand::Pause),
                6 => _ = cluster.command(UpgradeCommand::RollBack),
                7 => _ = cluster.command(UpgradeCommand::Override { node, reason: "x".into() }),
                8 | 9 => _ = cluster.start(true),
                10..14 => _ = cluster.command(UpgradeCommand::Resume),
                14..18 => _ = cluster.command(UpgradeCommand::Finish),
                _ => (0..=index).for_each(|index| cluster.answer(index, StepProgress::Done)),
            }
            let before = cluster.object.state.clone();
            let only_waits = only_waits_for_holders(&cluster.object, &cluster.nodes);
            cluster.advance();
            prop_assert!(!only_waits || cluster.object.state == before);
            check_invariants(&cluster, &before);
        }
        cluster.nodes.iter_mut().for_each(|node| node.is_ready = true);
        let _ = cluster.command(UpgradeCommand::Resume);
        cluster.run(20);
        prop_assert_eq!(cluster.start(true).refusals, []);
        cluster.run(20);
        let _ = cluster.command(UpgradeCommand::Finish);
        cluster.run(20);
        prop_assert_eq!(cluster.show().matches(" done").count(), 7, "{}", cluster.show());
    }
}

#[test]
fn labels_name_the_holders_and_keep_those_of_others() {
    let mut cluster = Cluster::new(SAME_MINOR);
    cluster.object.metadata = serde_json::from_str(r#"{"labels": {"team": "a"}, "finalizers": ["b"]}"#).unwrap();
    cluster.start(false);
    for holder in ["cp0", "cp1"] {
        assert_eq!(cluster.run(1), holder);
        assert!(!cluster.object.has_current_labels());
        cluster.object = UpgradeObject::from_config_map(&cluster.object.to_config_map()).unwrap();
        assert!(cluster.object.has_current_labels());
    }
    assert_eq!(cluster.object.to_config_map()["metadata"]["finalizers"][0], "b");
    let labels: std::collections::BTreeSet<_> = cluster.object.metadata.unwrap().labels.into_keys().collect();
    // Nodes of different releases must agree on a label's name.
    let expected = ["lease.kubeboot.local/306b6a7bc62143ed", "lease.kubeboot.local/last-event", "team"];
    assert_eq!(labels, expected.map(str::to_owned).into());
}

#[test]
fn plan_names_each_node_that_cannot_take_the_next_etcd() {
    let mut cluster = Cluster::new(PREVIOUS_MINOR);
    cluster.release.manifest.components.insert("etcd".into(), "3.7.0".into());
    (0..2).for_each(|index| cluster.report(index).os_image.info.revision = 1);
    cluster.report(6).takes_next_etcd = false;
    let plan = cluster.start(false);
    assert!(matches!(&plan.refusals[..], [only] if only.to_string().starts_with("etcd-minor: cp2")), "{plan:?}");
    assert!(plan.passed_over.len() == 1 && plan.passed_over["a6"].contains("a newer release"), "{plan:?}");
}

#[test]
fn node_that_joins_after_the_expiry_is_passed_over() {
    let mut cluster = Cluster::new(SAME_MINOR);
    cluster.start(false);
    cluster.run(9);
    for index in [2, 6] {
        *cluster.report(index) = build_report(index < 3, cluster.old);
        cluster.nodes[index].heartbeat = Some(cluster.release.manifest.expires.plus_days(1));
    }
    assert_eq!(cluster.run(2), "");
    assert!(cluster.show().contains("expiry: the file expired"), "{}", cluster.show());
}

#[test]
fn os_image_is_followed_only_by_control_planes_that_know_it_and_a_rollback_names_it() {
    let follow = |value: &str| UpgradeCommand::Configure([("os-image".to_owned(), value.to_owned())].into());
    let set_versions = |cluster: &mut Cluster, versions: [&str; 3]| {
        (0..).zip(versions).for_each(|(index, version)| cluster.report(index).kubeboot = Some(version.to_owned()));
    };
    let mut cluster = Cluster::new(SAME_MINOR);
    set_versions(&mut cluster, ["0.3.0", "0.2.0", "0.3.0"]);
    assert_eq!(cluster.start(false).refusals, []);
    assert!(cluster.command(follow("os")).unwrap_err().to_string().contains("cp1 has not reported kubeboot 0.3.0"));
    set_versions(&mut cluster, ["0.3.0", "0.10.0", "0.3.0"]);
    assert_eq!(cluster.command(follow("os")), Ok(()));
    // Repeating the command does not forget where the rollout began.
    cluster.start(false);
    assert_eq!(cluster.command(UpgradeCommand::RollBack), Err(CommandRefusal::OsImageInUse));
    assert_eq!([cluster.command(follow("")), cluster.command(UpgradeCommand::RollBack)], [Ok(()), Ok(())]);
    assert!(cluster.command(follow("os")).unwrap_err().to_string().contains("the rollback may leave"));

    let mut cluster = Cluster::new(SAME_MINOR);
    set_versions(&mut cluster, ["0.3.0"; 3]);
    cluster.start(false);
    assert_eq!([cluster.command(follow("os")), cluster.command(UpgradeCommand::RollBack)], [Ok(()), Ok(())]);
}
