//! The plan of an upgrade: what restarts, what reboots, the disk space, and the rules that refuse it.

use base::fix::Problem;
use base::release::manifest::Digest;
use base::release::signature::KeyId;
use base::release::{ReleaseVersion, TargetVersion, VerifiedRelease};
use serde::{Deserialize, Serialize};

use crate::preflight::format_size;
use crate::slots::{ReleaseLocation, Slot, SlotState};
use crate::upgrade::os_image::choose_os_image_task;
use crate::upgrade::packages::list_lost_packages;
use crate::upgrade::readmission::describe_ended_pods;
use crate::upgrade::rules::{self, Refusal, UpgradeFacts, refuse};
use crate::upgrade::{UpgradeOptions, choose_task};

/// What an upgrade does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct UpgradePlan {
    pub from: TargetVersion,
    pub to: TargetVersion,
    pub digest: Digest,
    /// Whether the machine already runs this release, committed. Nothing happens then.
    pub is_up_to_date: bool,
    pub slot: Slot,
    /// The earlier committed release that loses its slot.
    pub overwrites: Option<TargetVersion>,
    /// On a control plane that gets the next minor version: the release that it keeps behaving as.
    pub emulated_version: Option<ReleaseVersion>,
    /// An OS image's factory release, if it is newer than the release in use.
    pub newer_factory_release: Option<ReleaseVersion>,
    /// The admin's options, with a reboot if the release needs one.
    pub options: UpgradeOptions,
    pub restarts: Vec<String>,
    /// The pods that end although all others keep running.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ended_pods: Vec<String>,
    /// The machine's platform and that of the OS image, if they differ.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub platforms: Option<[String; 2]>,
    /// The added packages that the OS image lacks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lost_packages: Vec<String>,
    pub takes_snapshot: bool,
    pub revoked_keys: Vec<KeyId>,
    pub needed_bytes: u64,
    pub spare_bytes: u64,
    pub refusals: Vec<Refusal>,
}

/// Plans the upgrade to a genuine release or OS image.
pub fn plan_upgrade(release: &VerifiedRelease, options: UpgradeOptions, facts: &UpgradeFacts) -> UpgradePlan {
    let (manifest, running) = (&release.manifest, facts.staging.running);
    let (is_os_image, is_control_plane) = (manifest.os_image.is_some(), facts.snapshot_length.is_some());
    let slot = if is_os_image { Slot::Os } else { facts.slots.choose_free_slot(facts.active.location) };
    let is_idle = choose_task(&facts.slots, facts.active.location).is_none()
        && choose_os_image_task(&facts.slots, facts.os_image.version()).is_none();
    let overwritten = facts.slots.slots.get(&slot).filter(|it| it.state == SlotState::Committed && !is_os_image);
    let emulates = !is_os_image && is_control_plane && manifest.version.minor > running.minor;
    let kubelet = facts.active.kubelet_version.unwrap_or(running);
    let copies_factory = is_os_image && facts.active.location == ReleaseLocation::Factory;
    let to = manifest.target_version();
    let reuses_version = manifest.os_image.as_ref().is_some_and(|it| it.reuses_version_of(&facts.os_image.info));
    let (image, own) = (manifest.os_image.as_ref(), &facts.os_image.info);
    let mut plan = UpgradePlan {
        from: if is_os_image { facts.os_image.version() } else { TargetVersion::Release(running) },
        to,
        digest: release.digest,
        is_up_to_date: is_idle
            && ((release.digest == facts.active.digest && !facts.active.is_last_resort())
                || (to == facts.os_image.version() && !reuses_version)),
        slot,
        overwrites: overwritten.map(|content| content.version),
        emulated_version: emulates.then_some(running),
        newer_factory_release: Some(manifest.version).filter(|factory| is_os_image && *factory > running),
        options: UpgradeOptions {
            reboot: options.reboot || manifest.needs_reboot || is_os_image,
            changes_kubelet_minor: !is_os_image && !emulates && manifest.version.minor != kubelet.minor,
            ..options
        },
        restarts: facts.programs.iter().map(ToString::to_string).collect(),
        ended_pods: facts.ended_pods.clone(),
        platforms: image.filter(|it| it.platform != own.platform).map(|it| [own, it].map(|it| it.platform.clone())),
        lost_packages: image.map(|image| list_lost_packages(image, own)).unwrap_or_default(),
        takes_snapshot: is_control_plane,
        revoked_keys: manifest.revoked_keys.clone(),
        needed_bytes: release.length
            + facts.snapshot_length.unwrap_or_default()
            + if copies_factory { facts.running.length } else { 0 },
        spare_bytes: facts.disk.spare(),
        refusals: Vec::new(),
    };
    if plan.is_up_to_date {
        return plan;
    }
    plan.refusals = rules::check_release(release, &plan.options, facts);
    if !is_idle {
        let fix = "wait for it (kubeboot release list), or end an upgrade with: kubeboot rollback";
        plan.refusals.push(refuse("one-at-a-time", Problem::new("an upgrade or a rollback has not ended", fix)));
    }
    if plan.needed_bytes > plan.spare_bytes {
        let reason = Problem::new(plan.describe_space(), "enlarge the disk and restart the machine, or delete pods");
        plan.refusals.push(refuse("disk-space", reason));
    }
    if !options.force {
        plan.refusals.extend(rules::check_waivable_rules(release, facts));
    }
    plan
}

impl UpgradePlan {
    /// Formats the plan for people, without the refusals.
    pub fn render(&self) -> String {
        if self.is_up_to_date {
            return format!("This machine already runs {}.\n", self.to);
        }
        let UpgradeOptions { reboot, hold, timeout, drain_timeout, .. } = self.options;
        let pods = match (reboot, drain_timeout.filter(|_| reboot || self.options.changes_kubelet_minor)) {
            (false, None) if !self.ended_pods.is_empty() => {
                format!("CoreDNS restarts, and these END: {}", describe_ended_pods(&self.ended_pods))
            }
            (false, None) => "keep running; CoreDNS restarts".to_owned(),
            (_, Some(seconds)) => format!("are evicted within {seconds} s, unless this is the only node"),
            (true, None) => "stop with the machine".to_owned(),
        };
        let extension = if self.options.follows_progress() { " or keep making progress" } else { "" };
        let overwrites = self.overwrites.map(|version| format!(", in place of {version}")).unwrap_or_default();
        let mut lines = vec![
            (
                if self.slot == Slot::Os { "OS image" } else { "release" },
                format!("{} to {} ({})", self.from, self.to, self.digest.abbreviate()),
            ),
            ("slot", format!("{}{overwrites}", self.slot)),
            if reboot { ("reboots", "the machine".to_owned()) } else { ("restarts", self.restarts.join(", ")) },
            ("pods", pods),
            ("disk", self.describe_space()),
            (
                "trial",
                format!("all health checks must pass within {timeout} s{extension}, and keep passing for {hold} s"),
            ),
        ];
        lines.extend(self.platforms.iter().map(|[from, to]| ("platform", format!("{from} to {to}"))));
        lines.extend((!self.lost_packages.is_empty()).then(|| ("removes", self.lost_packages.join(", "))));
        let etcd = "a snapshot comes first; this machine's API server is away until it has started again";
        lines.extend(self.takes_snapshot.then(|| ("etcd", etcd.to_owned())));
        lines.extend(self.newer_factory_release.map(|version| ("next", offer_factory_release(version))));
        lines.extend(self.revoked_keys.iter().map(|key| ("revokes", format!("the signing key {key}, for good"))));
        lines.iter().map(|(name, value)| format!("{name:<9} {value}\n")).collect()
    }

    fn describe_space(&self) -> String {
        format!("needs {} on /var, which can spare {}", format_size(self.needed_bytes), format_size(self.spare_bytes))
    }
}

pub fn offer_factory_release(version: ReleaseVersion) -> String {
    format!("the release in use goes on. The image's own is newer: upgrade to {version} afterwards")
}

#[cfg(test)]
mod tests {
    use crate::facts::DiskSpace;
    use crate::slots::Slots;
    use crate::upgrade::os_image::RunningOsImage;
    use base::newer_data::NewerData;
    use base::release::compatibility::StagingContext;
    use base::release::manifest::OsImageInfo;
    use base::release::sample;

    use crate::slots::SlotEvent;
    use crate::upgrade::plan::*;

    type Change = fn(&mut VerifiedRelease, &mut UpgradeFacts);

    fn plan_after(change: Change, force: bool) -> UpgradePlan {
        let (manifest, key) = (sample::manifest(), sample::keys().ids()[0]);
        let (running, lowest_allowed) = ("1.37.2-2".parse().unwrap(), Some("1.37.1-0".parse().unwrap()));
        let mut release = VerifiedRelease { manifest, digest: Digest([1; 32]), key, length: 130 << 20 };
        let mut facts = UpgradeFacts {
            running: release.clone(),
            os_image: RunningOsImage {
                info: OsImageInfo { version: 1, ..OsImageInfo::default() },
                has_boot_loader: true,
                ..RunningOsImage::default()
            },
            rollout: None,
            newer_cluster_state: None,
            oldest_api_server: None,
            slots: Slots::default(),
            active: crate::facts::sample::active_release(),
            staging: StagingContext { now: release.manifest.created, os_level: 1, running, lowest_allowed },
            programs: vec!["containerd", "kubelet"],
            disk: DiskSpace { available: 5 << 30, total: 8 << 30 },
            snapshot_length: Some(20 << 20),
            etcd_problem: None,
            ended_pods: Vec::new(),
            newer_setting: None,
            has_reset_request: false,
        };
        change(&mut release, &mut facts);
        plan_upgrade(&release, UpgradeOptions { force, ..UpgradeOptions::DEFAULT }, &facts)
    }

    fn make_os_image(release: &mut VerifiedRelease) -> &mut OsImageInfo {
        let keys = vec![release.key];
        release.manifest.os_image.insert(OsImageInfo { level: 1, version: 2, keys, ..OsImageInfo::default() })
    }

    fn apply_events(release: &VerifiedRelease, slots: &mut Slots, events: &[SlotEvent]) {
        slots
            .stage_release(Slot::A, release.digest, release.manifest.target_version(), UpgradeOptions::DEFAULT)
            .unwrap();
        events.iter().for_each(|event| slots.apply_event((Slot::A, release.digest), *event, "it hung", 0).unwrap());
    }

    #[test]
    fn each_rule_refuses_and_force_waives_only_eight() {
        use SlotEvent::{Request, RollBack, Start};
        let cases: [(&str, bool, Change); 30] = [
            ("architecture", false, |release, _| release.manifest = sample::move_to_arm64(sample::manifest())),
            ("expiry", false, |_, facts| facts.staging.now = facts.staging.now.plus_days(366)),
            ("os-level", false, |_, facts| facts.staging.os_level = 3),
            ("upgradable-from", false, |release, _| release.manifest.upgradable_from = release.manifest.version),
            ("lowest-allowed", false, |release, _| release.manifest.version.patch = 0),
            ("revoked-key", false, |release, facts| _ = facts.slots.revoked_keys.insert(release.key)),
            ("revoked-key", false, |release, _| release.manifest.revoked_keys.push(release.key)),
            ("older-kubeboot", false, |_, facts| facts.newer_setting = Some("os-image")),
            ("kubernetes-minor", false, |release, _| release.manifest.version.minor += 1),
            ("one-at-a-time", false, |release, facts| apply_events(release, &mut facts.slots, &[Request])),
            ("disk-space", false, |_, facts| facts.disk.available = (1024 + 140) << 20),
            ("etcd-minor", false, |release, _| _ = release.manifest.components.insert("etcd".into(), "3.7.0".into())),
            ("unfinished-minor", false, |release, facts| {
                make_os_image(release);
                facts.active.emulated_version = "1.36.3-1".parse().ok();
            }),
            ("waiting-reset", false, |release, facts| {
                make_os_image(release);
                facts.has_reset_request = true;
            }),
            ("waiting-reset", false, |release, facts| {
                (release.manifest.needs_reboot, facts.has_reset_request) = (true, true)
            }),
            ("os-version", false, |release, _| make_os_image(release).version = 0),
            ("os-version", false, |release, facts| {
                facts.os_image.info = OsImageInfo { root_hash: Some("aa".into()), ..make_os_image(release).clone() };
                make_os_image(release).root_hash = Some("bb".into());
            }),
            ("debug-image", true, |release, _| make_os_image(release).shell = true),
            ("os-platform", false, |release, facts| {
                (make_os_image(release).platform, facts.os_image.info.platform) = ("metal".into(), "vm".into());
            }),
            ("os-variant", true, |release, facts| {
                (make_os_image(release).platform, facts.os_image.info.platform) = ("vm".into(), "vm-zfs".into());
            }),
            ("os-packages", true, |release, facts| {
                make_os_image(release).packages = Some(vec!["mdadm".into()]);
                facts.os_image.info.packages = Some(vec!["lvm2".into(), "mdadm".into()]);
            }),
            ("boot-counting", true, |release, facts| {
                make_os_image(release);
                facts.os_image.has_u_boot = true;
            }),
            ("os-signer", false, |release, facts| {
                make_os_image(release);
                (facts.os_image.info.signer, facts.os_image.needs_same_signer) = (Some("aa".into()), true);
            }),
            ("os-keeps-release", false, |release, _| make_os_image(release).level = 9),
            ("os-keeps-release", false, |release, _| make_os_image(release).keys.clear()),
            ("boot-loader", false, |release, facts| {
                make_os_image(release);
                facts.os_image.has_boot_loader = false;
            }),
            ("cluster-upgrade", true, |_, facts| facts.rollout = "1.37.2-9".parse().ok()),
            ("condemned", true, |release, facts| apply_events(release, &mut facts.slots, &[Request, Start, RollBack])),
            ("downgrade", true, |release, _| release.manifest.version.build = 1),
            ("etcd-health", true, |_, facts| facts.etcd_problem = Some("cp-2 does not answer".into())),
        ];
        let newer = |_: &mut _, facts: &mut UpgradeFacts| facts.newer_cluster_state = NewerData::from_value("it", "x");
        assert!(plan_after(newer, false).refusals[0].reason.contains("newer kubeboot"));
        assert_eq!(plan_after(newer, true).refusals, []);
        let mut text = plan_after(|_, _| {}, false).render();
        assert_eq!(plan_after(|_, _| {}, false).refusals, []);
        for (rule, is_waivable, change) in cases {
            let refusal = plan_after(change, false).refusals.remove(0);
            assert_eq!(refusal.rule, rule);
            assert_eq!(plan_after(change, true).refusals.is_empty(), is_waivable, "{rule}");
            assert!(include_str!("../../../../../docs/upgrade.md").contains(&format!("| `{rule}` |")), "{rule}");
            text += &format!("{rule}: {}\n", refusal.reason.replace(&sample::keys().ids()[0].to_string(), "KEY"));
        }
        insta::assert_snapshot!(text);
    }

    #[test]
    fn machine_without_a_variant_adopts_one_and_the_plan_names_what_it_loses() {
        let adopt: Change = |release, facts| {
            (make_os_image(release).platform, facts.os_image.info.platform) = ("vm-zfs".into(), "vm".into());
        };
        let plan = plan_after(adopt, false);
        assert!(plan.refusals.is_empty() && plan.render().contains("platform  vm to vm-zfs\n"), "{plan:?}");
        let lose: Change = |release, facts| {
            (make_os_image(release).packages, facts.os_image.info.packages) = (Some(vec![]), Some(vec!["lvm2".into()]));
        };
        assert!(plan_after(lose, true).render().contains("removes   lvm2\n"));
    }

    #[test]
    fn control_plane_judges_the_file_of_another_architecture_by_the_same_level() {
        let judge: Change = |release, facts| {
            release.manifest = sample::move_to_arm64(sample::manifest());
            assert_eq!(rules::check_file(release, facts), []);
            make_os_image(release).level = 1001;
            assert_eq!(rules::check_file(release, facts), []);
            facts.staging.os_level = 3;
            assert_eq!(rules::check_file(release, facts)[0].rule, "os-level");
        };
        assert_eq!(plan_after(judge, true).refusals[0].rule, "architecture");
    }

    #[test]
    fn release_can_demand_a_reboot() {
        assert!(!plan_after(|_, _| {}, false).options.reboot);
        assert!(plan_after(|release, _| release.manifest.needs_reboot = true, false).options.reboot);
    }

    #[test]
    fn release_in_use_is_not_refused_after_its_expiry() {
        let change: Change = |release, facts| {
            facts.active.digest = release.digest;
            facts.staging.now = facts.staging.now.plus_days(366);
        };
        let plan = plan_after(change, false);
        assert!(plan.is_up_to_date && plan.refusals.is_empty());
    }

    #[test]
    fn next_etcd_comes_only_with_the_next_kubernetes() {
        fn prepare(release: &mut VerifiedRelease, facts: &mut UpgradeFacts) {
            release.manifest.components.insert("etcd".into(), "3.7.5".into());
            facts.running.manifest.components.insert("etcd".into(), "3.6.16".into());
            release.manifest.version.minor += 1;
            facts.os_image.info.revision = 1;
        }
        let cases: [(Change, Option<&str>); 5] = [
            (prepare, None),
            (
                |release, facts| {
                    prepare(release, facts);
                    facts.os_image.info.revision = 0;
                },
                Some("the OS image"),
            ),
            (
                |release, facts| {
                    prepare(release, facts);
                    release.manifest.version.minor -= 1;
                },
                Some("together"),
            ),
            (
                |release, facts| {
                    prepare(release, facts);
                    release.manifest.components.insert("etcd".into(), "3.8.0".into());
                },
                Some("found 3.8"),
            ),
            (
                |release, facts| {
                    prepare(release, facts);
                    (facts.os_image.info.revision, facts.snapshot_length) = (0, None);
                },
                None,
            ),
        ];
        for (change, expected) in cases {
            let refusal = plan_after(change, false).refusals.into_iter().find(|it| it.rule == "etcd-minor");
            assert_eq!(refusal.as_ref().map(|it| it.reason.contains(expected.unwrap_or("?"))), expected.map(|_| true));
        }
    }
}
