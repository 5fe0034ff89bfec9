//! Clusters with two architectures, with variants, and with nodes that know neither.

use base::release::target::PlatformName;

use crate::rollout::tests::*;

/// `cp2`, `a5` and `a6` are arm64.
const MIXED: [&str; 7] = ["vm", "vm", "vm-arm64", "vm", "vm-zfs", "vm-arm64", "vm-arm64-zfs"];
const ARM_WORKERS: [&str; 7] = ["vm", "vm", "vm", "vm", "vm", "vm-arm64", "vm-arm64"];
/// Each file's digest is its place in this list, from 10 on. `rebuilt` is another release for arm64.
const FILES: [&str; 8] = ["amd64", "arm64", "rebuilt", "vm", "metal", "vm-zfs", "vm-arm64", "vm-arm64-zfs"];

fn find_digest(name: &str) -> Digest {
    Digest([10 + FILES.iter().position(|it| *it == name).unwrap() as u8; 32])
}

fn name_file(digest: Digest) -> &'static str {
    FILES[usize::from(digest.0[0] - 10)]
}

fn describe_image(platform: &str, version: u32) -> OsImageInfo {
    let level = PlatformName::parse(platform).architecture.translate_os_level(1);
    OsImageInfo { level, version, platform: platform.to_owned(), packages: Some(Vec::new()), ..OsImageInfo::default() }
}

fn build_inputs(names: &str) -> RolloutInputs {
    let build_file = |name: &str| {
        let is_arm64 = name.contains("arm64") || name == "rebuilt";
        let mut manifest = if is_arm64 { sample::move_to_arm64(sample::manifest()) } else { sample::manifest() };
        manifest.os_image = FILES[3..].contains(&name).then(|| describe_image(name, 2));
        VerifiedRelease { manifest, digest: find_digest(name), key: sample::keys().ids()[0], length: 1 }
    };
    RolloutInputs::from_releases(names.split(' ').map(build_file), UpgradeOptions::DEFAULT).unwrap()
}

impl Cluster {
    /// Only `cp0` has the files.
    fn with_platforms(version: &str, platforms: [&str; 7]) -> Self {
        let mut cluster = Cluster::new(version);
        (0..7).for_each(|index| cluster.install_machine(index, platforms[index]));
        cluster.report(0).files = FILES.map(find_digest).into();
        cluster
    }

    fn install_machine(&mut self, index: usize, platform: &str) {
        *self.report(index) = NodeReport { files: Vec::new(), ..build_report(index < 3, self.old) };
        self.report(index).os_image.info = describe_image(platform, 1);
    }

    #[track_caller]
    fn start_files(&mut self, names: &str) -> String {
        let plan = self.start_with(&build_inputs(names));
        assert_eq!(plan.refusals, []);
        plan.render()
    }

    fn list_rules(&mut self, names: &str) -> Vec<String> {
        self.start_with(&build_inputs(names)).refusals.into_iter().map(|refusal| refusal.rule).collect()
    }

    /// Lets the holders succeed for this many rounds. Returns who has taken which file, or which other step.
    fn follow(&mut self, rounds: usize) -> String {
        let mut taken = Vec::new();
        for _ in 0..rounds {
            self.object = UpgradeObject::from_config_map(&self.object.to_config_map()).unwrap();
            self.advance();
            let steps: Vec<_> = (0..7).filter_map(|index| self.take_step(index)).collect();
            taken.extend((!steps.is_empty()).then(|| steps.join("+")));
        }
        taken.join(" ")
    }

    fn take_step(&mut self, index: usize) -> Option<String> {
        let (name, report) = (self.nodes[index].name.clone(), self.report(index).clone());
        let (step, rollout) = (self.object.state.leases.get(&name)?.step, self.object.state.rollout.as_ref()?);
        let file = if report.chooses_file { rollout.find_file(&report.os_image.info).unwrap() } else { &rollout.file };
        let digest = file.digest;
        self.release.manifest = file.manifest.clone();
        self.answer(index, StepProgress::Done);
        let is_release = self.release.manifest.os_image.is_none();
        let after = self.report(index);
        match step {
            NodeStep::Install if is_release => (after.digest, after.installed) = (digest, vec![digest]),
            NodeStep::RollBack => (after.os_image, after.files) = (report.os_image, report.files),
            _ => {}
        }
        Some(format!("{name}:{}", if step == NodeStep::Install { name_file(digest).into() } else { step.to_string() }))
    }
}

#[test]
fn each_node_gets_the_release_of_its_architecture_and_the_image_of_its_variant() {
    let mut cluster = Cluster::with_platforms(SAME_MINOR, MIXED);
    let plan = cluster.start_files("arm64 amd64");
    assert!(plan.starts_with("Upgrade of the cluster to 1.37.2-3 (amd64: 0a0a0a0a0a0a, arm64: 0b0b"), "{plan}");
    assert_eq!(cluster.follow(9), "cp0:amd64 cp1:amd64 cp2:arm64 a3:amd64 a4:amd64+a5:arm64 a6:arm64");
    cluster.start_files("vm-arm64-zfs vm-zfs vm vm-arm64");
    assert_eq!(cluster.follow(9), "cp0:vm cp1:vm cp2:vm-arm64 a3:vm a4:vm-zfs+a5:vm-arm64 a6:vm-arm64-zfs");
    assert_eq!(cluster.object.state.list_needed_files().len(), 6);
    cluster.install_machine(6, "vm-arm64-zfs");
    assert_eq!(cluster.follow(9), "a6:arm64 a6:vm-arm64-zfs");
}

#[test]
fn one_node_tries_each_file_before_others_get_it() {
    let mut cluster = Cluster::with_platforms(SAME_MINOR, ["vm", "vm", "vm", "vm", "vm-arm64", "vm-arm64", "vm-arm64"]);
    cluster.start_files("amd64 arm64");
    assert_eq!(cluster.follow(9), "cp0:amd64 cp1:amd64 cp2:amd64 a3:amd64 a4:arm64 a5:arm64+a6:arm64");
}

#[test]
fn minor_upgrade_and_its_rollback_take_both_architectures() {
    let mut cluster = Cluster::with_platforms(PREVIOUS_MINOR, MIXED);
    cluster.start_files("amd64 arm64");
    assert_eq!(cluster.follow(9), "cp0:amd64 cp1:amd64 cp2:arm64");
    cluster.command(UpgradeCommand::RollBack).unwrap();
    assert_eq!(cluster.follow(9), "cp0:roll-back cp1:roll-back cp2:roll-back");
    assert!(cluster.object.state.verdicts.keys().eq(&["amd64", "arm64"].map(find_digest)));
    let options = UpgradeOptions { force: true, ..UpgradeOptions::DEFAULT };
    cluster.start_with(&RolloutInputs { options, ..build_inputs("amd64 arm64") });
    cluster.follow(9);
    cluster.command(UpgradeCommand::Finish).unwrap();
    assert!(cluster.follow(20).ends_with("cp2:upgrade-kubelet a3:amd64 a4:amd64+a5:arm64 a6:arm64"));
}

#[test]
fn plan_first_names_the_workers_without_a_file_and_a_later_command_adds_it() {
    let mut cluster = Cluster::with_platforms(SAME_MINOR, ARM_WORKERS);
    let plan = cluster.start_files("amd64");
    assert!(plan.starts_with("There is NO FILE for arm64, which leaves out a5, a6.\n"), "{plan}");
    assert_eq!(cluster.follow(9), "cp0:amd64 cp1:amd64 cp2:amd64 a3:amd64 a4:amd64");
    assert!(cluster.show().contains("passed over: architecture: the upgrade has no file for arm64"));
    cluster.start_files("arm64");
    assert_eq!(cluster.follow(9), "a5:arm64 a6:arm64");
    assert_eq!(cluster.object.state.rollout.as_ref().unwrap().file.digest, find_digest("amd64"));
}

#[test]
fn plan_names_a_file_that_no_node_takes() {
    let mut cluster = Cluster::with_platforms(SAME_MINOR, ["vm-arm64"; 7]);
    assert!(!cluster.start_files("arm64").contains("NO NODE"));
    cluster.follow(9);
    assert!(cluster.start_files("amd64").contains("\nNO NODE takes the file for amd64."));
    assert_eq!(cluster.follow(9), "");
}

#[test]
fn control_plane_without_a_file_and_files_that_differ_are_refused() {
    let mut cluster = Cluster::with_platforms(SAME_MINOR, MIXED);
    assert_eq!(cluster.list_rules("amd64"), ["architecture"]);
    assert_eq!(cluster.list_rules("amd64 arm64 rebuilt"), ["files"]);
    assert_eq!(cluster.list_rules("amd64 arm64 vm"), ["files"]);
    let mut inputs = build_inputs("amd64 arm64");
    inputs.further_releases[0].manifest.components.insert("etcd".into(), "3.6.0".into());
    assert!(cluster.start_with(&inputs).refusals[0].reason.contains("minor versions of etcd"));
    // No control plane needs a new OS image.
    assert!(cluster.start_files("vm-zfs").starts_with("There is NO FILE for vm, which leaves out cp0, cp1, a3."));
    assert_eq!(cluster.follow(9), "a4:vm-zfs");
}

#[test]
fn verdict_is_about_the_file_of_the_node_that_failed() {
    let mut cluster = Cluster::with_platforms(SAME_MINOR, ["vm", "vm", "vm", "vm-arm64", "vm", "vm", "vm-arm64"]);
    cluster.start_files("amd64 arm64");
    cluster.follow(3);
    assert_eq!(cluster.advance(), "a3");
    cluster.answer(3, StepProgress::Condemned("it hangs".into()));
    assert_eq!(cluster.advance(), "");
    assert!(cluster.object.state.verdicts.keys().eq([&find_digest("arm64")]));
    assert_eq!(cluster.object.state.list_needed_files(), [find_digest("amd64")].into());
    assert!(matches!(cluster.command(UpgradeCommand::Resume), Err(CommandRefusal::Condemned(..))));
    assert_eq!(cluster.list_rules("amd64 arm64"), ["condemned"]);
    cluster.start_files("amd64");
    assert_eq!(cluster.follow(9), "a4:amd64 a5:amd64");
    cluster.start_files("rebuilt");
    assert_eq!(cluster.follow(9), "a3:rebuilt a6:rebuilt");
}

#[test]
fn node_waits_while_no_other_has_its_file() {
    let mut cluster = Cluster::with_platforms(SAME_MINOR, ARM_WORKERS);
    cluster.start_files("amd64 arm64");
    cluster.report(0).files.retain(|digest| *digest != find_digest("arm64"));
    assert!(!cluster.follow(9).contains("arm64") && cluster.show().contains("no node that is Ready has the file"));
}

#[test]
fn node_of_0_1_0_gets_only_the_first_file_and_only_if_that_is_its_own() {
    let mut cluster = Cluster::with_platforms(SAME_MINOR, ["vm", "vm", "vm", "vm", "metal", "metal", "vm-arm64"]);
    (3..6).for_each(|index| cluster.report(index).chooses_file = false);
    let plan = cluster.start_files("vm vm-arm64 metal");
    assert!(plan.contains("a3 is passed over: version-skew: its release can't choose"), "{plan}");
    assert_eq!(cluster.follow(9), "cp0:vm cp1:vm cp2:vm a4:metal a5:metal+a6:vm-arm64");
    assert!(cluster.start_files("vm").contains("no plan sees added packages on a3."));
    assert_eq!(cluster.follow(9), "a3:vm");
    cluster.start_files("arm64 amd64");
    assert_eq!(cluster.follow(9), "cp0:amd64 cp1:amd64 cp2:amd64 a3:amd64 a4:amd64+a5:amd64 a6:arm64");
}

#[test]
fn control_plane_of_0_1_0_leads_no_release_for_another_control_planes_architecture() {
    for (platforms, files, is_refused) in [
        (MIXED, "amd64 arm64", true),
        (ARM_WORKERS, "arm64", true),
        (ARM_WORKERS, "amd64 arm64", false),
        (ARM_WORKERS, "vm vm-arm64", true),
        (ARM_WORKERS, "vm", false),
    ] {
        let mut cluster = Cluster::with_platforms(SAME_MINOR, platforms);
        cluster.report(1).chooses_file = false;
        assert_eq!(cluster.list_rules(files).contains(&"version-skew".to_owned()), is_refused, "{files}");
    }
}

#[test]
fn file_stays_one_for_arm64_after_a_control_plane_of_0_1_0_has_dropped_that_field() {
    let mut cluster = Cluster::with_platforms("1.37.2-3", ARM_WORKERS);
    cluster.start_files("arm64");
    cluster.object.state.rollout.as_mut().unwrap().file.manifest.architecture = Default::default();
    assert_eq!(cluster.follow(9), "a5:arm64 a6:arm64");
}

#[test]
fn nodes_adopt_a_variant_only_if_the_admin_names_it() {
    let mut cluster = Cluster::with_platforms(SAME_MINOR, ["vm", "vm", "vm", "vm", "vm-zfs", "vm-nvidia", "vm"]);
    cluster.report(6).chooses_file = false;
    let adopt = |name: &str| RolloutInputs { adopted_variant: Some(name.to_owned()), ..build_inputs("vm-zfs") };
    assert_eq!(cluster.start_with(&adopt("nvidia")).refusals[0].rule, "files");
    cluster.start_files("vm-zfs");
    assert_eq!(cluster.follow(9), "a4:vm-zfs");
    let plan = cluster.start_with(&adopt("zfs")).render();
    assert!(plan.contains("vm-zfs replaces vm on cp0, cp1, cp2, a3."), "{plan}");
    cluster.start_files("vm-zfs");
    assert_eq!(cluster.follow(9), "cp0:vm-zfs cp1:vm-zfs cp2:vm-zfs a3:vm-zfs");
}

#[test]
fn node_that_would_lose_a_package_is_passed_over_unless_the_upgrade_is_forced() {
    let mut cluster = Cluster::with_platforms(SAME_MINOR, ["vm"; 7]);
    let add_package =
        |cluster: &mut Cluster, index| cluster.report(index).os_image.info.packages = Some(vec!["lvm2".into()]);
    [1, 4].into_iter().for_each(|index| add_package(&mut cluster, index));
    let plan = cluster.start_files("vm");
    assert!(plan.contains("cp1 is passed over: os-packages: the machine would lose lvm2"), "{plan}");
    assert_eq!(cluster.follow(9), "cp0:vm cp2:vm a3:vm a5:vm+a6:vm");
    let options = UpgradeOptions { force: true, ..UpgradeOptions::DEFAULT };
    let plan = cluster.start_with(&RolloutInputs { options, ..build_inputs("vm") }).render();
    assert!(plan.contains("The upgrade REMOVES lvm2 on cp1, a4."), "{plan}");
    assert_eq!(cluster.follow(9), "cp1:vm a4:vm");
    cluster.install_machine(6, "vm");
    add_package(&mut cluster, 6);
    assert_eq!(cluster.follow(9), "");
}

#[test]
fn forced_debug_image_reaches_no_machine_that_joins_later() {
    let mut cluster = Cluster::with_platforms(SAME_MINOR, ["vm"; 7]);
    let options = UpgradeOptions { force: true, ..UpgradeOptions::DEFAULT };
    let mut inputs = RolloutInputs { options, ..build_inputs("vm") };
    inputs.release.manifest.os_image.as_mut().unwrap().shell = true;
    cluster.start_with(&inputs);
    assert!(cluster.follow(9).contains("a6:vm"));
    cluster.install_machine(6, "vm");
    assert_eq!(cluster.follow(9), "");
}

#[test]
fn variant_that_was_left_out_is_still_named_after_the_next_rollout() {
    let mut cluster = Cluster::with_platforms(SAME_MINOR, ["vm", "vm", "vm", "vm", "vm", "vm", "vm-zfs"]);
    for files in ["vm", "amd64"] {
        cluster.start_files(files);
        cluster.follow(9);
    }
    let behind = cluster.object.state.describe_nodes_behind(&cluster.nodes).concat();
    assert!(behind.contains("os-2 has not reached a6") && behind.contains("vm-zfs"), "{behind}");
}
