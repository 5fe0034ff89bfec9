//! The plan of an upgrade: what restarts, what reboots, the disk space, and the rules that refuse it.

use serde::{Deserialize, Serialize};

use crate::cluster_records::objects::format_time;
use crate::preflight::format_size;
use crate::release::compatibility::{IncompatibleReleaseError, StagingContext, find_staging_errors};
use crate::release::manifest::Digest;
use crate::release::signature::KeyId;
use crate::release::{ReleaseVersion, VerifiedRelease};
use crate::slots::{ActiveRelease, Slot, SlotState, Slots};
use crate::upgrade::surroundings::DiskSpace;
use crate::upgrade::{UpgradeOptions, choose_task};

/// What a plan needs to know about the machine.
#[derive(Debug, Clone)]
pub struct UpgradeFacts {
    pub slots: Slots,
    pub active: ActiveRelease,
    pub staging: StagingContext,
    /// The programs that run from the release.
    pub programs: Vec<&'static str>,
    pub disk: DiskSpace,
    /// On a control plane: the size of etcd's database.
    pub snapshot_length: Option<u64>,
    /// Why this machine's etcd member should not stop now.
    pub etcd_problem: Option<String>,
}

/// What an upgrade does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct UpgradePlan {
    pub from: ReleaseVersion,
    pub to: ReleaseVersion,
    pub digest: Digest,
    /// Whether the machine already runs this release, committed. Nothing happens then.
    pub is_up_to_date: bool,
    pub slot: Slot,
    /// The earlier committed release that loses its slot.
    pub overwrites: Option<ReleaseVersion>,
    /// The admin's options, with a reboot if the release needs one.
    pub options: UpgradeOptions,
    pub restarts: Vec<String>,
    pub takes_snapshot: bool,
    pub revoked_keys: Vec<KeyId>,
    pub needed_bytes: u64,
    pub spare_bytes: u64,
    pub refusals: Vec<Refusal>,
}

/// A rule that forbids the upgrade. `docs/upgrade.md` lists the rules.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    pub rule: String,
    /// What was found, and the fix.
    pub reason: String,
}

fn refuse(rule: &str, reason: impl ToString) -> Refusal {
    Refusal { rule: rule.to_owned(), reason: reason.to_string() }
}

/// Plans the upgrade to a genuine release.
pub fn plan_upgrade(release: &VerifiedRelease, options: UpgradeOptions, facts: &UpgradeFacts) -> UpgradePlan {
    let slot = facts.slots.choose_free_slot(facts.active.location);
    let is_idle = choose_task(&facts.slots, facts.active.location).is_none();
    let overwritten = facts.slots.slots.get(&slot).filter(|content| content.state == SlotState::Committed);
    let mut plan = UpgradePlan {
        from: facts.staging.running,
        to: release.manifest.version,
        digest: release.digest,
        is_up_to_date: is_idle && release.digest == facts.active.digest,
        slot,
        overwrites: overwritten.map(|content| content.version),
        options: UpgradeOptions { reboot: options.reboot || release.manifest.needs_reboot, ..options },
        restarts: facts.programs.iter().map(ToString::to_string).collect(),
        takes_snapshot: facts.snapshot_length.is_some(),
        revoked_keys: release.manifest.revoked_keys.clone(),
        needed_bytes: release.length + facts.snapshot_length.unwrap_or_default(),
        spare_bytes: facts.disk.spare(),
        refusals: Vec::new(),
    };
    if plan.is_up_to_date {
        return plan;
    }
    plan.refusals = check_release(release, facts);
    if !is_idle {
        let fix = "wait for it (kubeboot release list), or end an upgrade with: kubeboot rollback";
        plan.refusals.push(refuse("one-at-a-time", format!("an upgrade or a rollback has not ended. Fix: {fix}")));
    }
    if plan.needed_bytes > plan.spare_bytes {
        let reason = format!("{}. Fix: free space there, or enlarge the disk", plan.describe_space());
        plan.refusals.push(refuse("disk-space", reason));
    }
    if !options.force {
        plan.refusals.extend(check_waivable_rules(release, facts));
    }
    plan
}

/// Checks the rules about the release that nobody can waive.
fn check_release(release: &VerifiedRelease, facts: &UpgradeFacts) -> Vec<Refusal> {
    let mut errors = find_staging_errors(&release.manifest, &facts.staging);
    errors.extend(facts.slots.revoked_keys.get(&release.key).copied().map(IncompatibleReleaseError::RevokedKey));
    let name_rule = |error: &IncompatibleReleaseError| match error {
        IncompatibleReleaseError::Expired { .. } => "expiry",
        IncompatibleReleaseError::OsLevel { .. } => "os-level",
        IncompatibleReleaseError::SkipsRelease { .. } => "upgradable-from",
        IncompatibleReleaseError::BelowLowestAllowed { .. } => "lowest-allowed",
        IncompatibleReleaseError::RevokedKey(_) => "revoked-key",
    };
    let mut refusals: Vec<_> = errors.iter().map(|error| refuse(name_rule(error), error)).collect();
    if release.manifest.revoked_keys.contains(&release.key) {
        let reason = format!("the release revokes its own key {}. Fix: sign it with another key", release.key);
        refusals.push(refuse("revoked-key", reason));
    }
    let (running, new) = (facts.staging.running, release.manifest.version);
    if (new.major, new.minor) != (running.major, running.minor) {
        let reason = format!(
            "one machine can't change its minor version of Kubernetes alone. Fix: use a release of {}.{}",
            running.major, running.minor
        );
        refusals.push(refuse("kubernetes-minor", reason));
    }
    refusals
}

fn check_waivable_rules(release: &VerifiedRelease, facts: &UpgradeFacts) -> Vec<Refusal> {
    let (running, new) = (facts.staging.running, release.manifest.version);
    let verdict = facts.slots.verdicts.get(&release.digest).map(|verdict| {
        let time = format_time(verdict.time);
        ("condemned", format!("this release was condemned at {time}: {}", verdict.reason), "use another release")
    });
    let downgrade =
        (new < running).then(|| ("downgrade", format!("{new} is older than {running}"), "use kubeboot rollback"));
    let etcd = facts.etcd_problem.clone().map(|problem| ("etcd-health", problem, "repair etcd first"));
    let broken = [verdict, downgrade, etcd].into_iter().flatten();
    broken.map(|(rule, problem, fix)| refuse(rule, format!("{problem}. Fix: {fix}, or add --force"))).collect()
}

impl UpgradePlan {
    /// Formats the plan for people, without the refusals.
    pub fn render(&self) -> String {
        if self.is_up_to_date {
            return format!("This machine already runs release {} ({}).\n", self.to, self.digest.abbreviate());
        }
        let UpgradeOptions { reboot, hold, timeout, drain_timeout, .. } = self.options;
        let pods = match (reboot, drain_timeout) {
            (false, _) => "keep running; CoreDNS restarts".to_owned(),
            (true, Some(seconds)) => format!("are evicted within {seconds} s, unless this is the only node"),
            (true, None) => "stop with the machine".to_owned(),
        };
        let overwrites = self.overwrites.map(|version| format!(", in place of {version}")).unwrap_or_default();
        let mut lines = vec![
            ("release", format!("{} to {} ({})", self.from, self.to, self.digest.abbreviate())),
            ("slot", format!("{}{overwrites}", self.slot)),
            if reboot { ("reboots", "the machine".to_owned()) } else { ("restarts", self.restarts.join(", ")) },
            ("pods", pods),
            ("disk", self.describe_space()),
            ("trial", format!("all health checks must pass within {timeout} s, and keep passing for {hold} s")),
        ];
        let etcd = "a snapshot comes first; this machine's API server is away until it has started again";
        lines.extend(self.takes_snapshot.then(|| ("etcd", etcd.to_owned())));
        lines.extend(self.revoked_keys.iter().map(|key| ("revokes", format!("the signing key {key}, for good"))));
        lines.iter().map(|(name, value)| format!("{name:<9} {value}\n")).collect()
    }

    fn describe_space(&self) -> String {
        format!("needs {} on /var, which can spare {}", format_size(self.needed_bytes), format_size(self.spare_bytes))
    }
}

#[cfg(test)]
mod tests {
    use crate::release::sample;
    use crate::slots::SlotEvent;
    use crate::upgrade::plan::*;

    type Change = fn(&mut VerifiedRelease, &mut UpgradeFacts);

    fn plan_after(change: Change, force: bool) -> UpgradePlan {
        let (manifest, key) = (sample::manifest(), sample::keys().ids()[0]);
        let (running, lowest_allowed) = ("1.37.2-2".parse().unwrap(), Some("1.37.1-0".parse().unwrap()));
        let mut facts = UpgradeFacts {
            slots: Slots::default(),
            active: crate::facts::sample::active_release(),
            staging: StagingContext { now: manifest.created, os_level: 1, running, lowest_allowed },
            programs: vec!["containerd", "kubelet"],
            disk: DiskSpace { available: 5 << 30, total: 8 << 30 },
            snapshot_length: Some(20 << 20),
            etcd_problem: None,
        };
        let mut release = VerifiedRelease { manifest, digest: Digest([1; 32]), key, length: 130 << 20 };
        change(&mut release, &mut facts);
        plan_upgrade(&release, UpgradeOptions { force, ..UpgradeOptions::DEFAULT }, &facts)
    }

    fn apply_events(release: &VerifiedRelease, slots: &mut Slots, events: &[SlotEvent]) {
        slots.stage_release(Slot::A, release.digest, release.manifest.version, UpgradeOptions::DEFAULT).unwrap();
        events.iter().for_each(|event| slots.apply_event((Slot::A, release.digest), *event, "it hung", 0).unwrap());
    }

    #[test]
    fn each_rule_refuses_and_force_waives_only_three() {
        use SlotEvent::{Request, RollBack, Start};
        let cases: [(&str, bool, Change); 12] = [
            ("expiry", false, |_, facts| facts.staging.now = facts.staging.now.plus_days(366)),
            ("os-level", false, |_, facts| facts.staging.os_level = 3),
            ("upgradable-from", false, |release, _| release.manifest.upgradable_from = release.manifest.version),
            ("lowest-allowed", false, |release, _| release.manifest.version.patch = 0),
            ("revoked-key", false, |release, facts| _ = facts.slots.revoked_keys.insert(release.key)),
            ("revoked-key", false, |release, _| release.manifest.revoked_keys.push(release.key)),
            ("kubernetes-minor", false, |release, _| release.manifest.version.minor += 1),
            ("one-at-a-time", false, |release, facts| apply_events(release, &mut facts.slots, &[Request])),
            ("disk-space", false, |_, facts| facts.disk.available = (1024 + 140) << 20),
            ("condemned", true, |release, facts| apply_events(release, &mut facts.slots, &[Request, Start, RollBack])),
            ("downgrade", true, |release, _| release.manifest.version.build = 1),
            ("etcd-health", true, |_, facts| facts.etcd_problem = Some("cp-2 does not answer".into())),
        ];
        let mut text = plan_after(|_, _| {}, false).render();
        assert_eq!(plan_after(|_, _| {}, false).refusals, []);
        for (rule, is_waivable, change) in cases {
            let refusal = plan_after(change, false).refusals.remove(0);
            assert_eq!(refusal.rule, rule);
            assert_eq!(plan_after(change, true).refusals.is_empty(), is_waivable, "{rule}");
            assert!(include_str!("../../../../docs/upgrade.md").contains(&format!("| `{rule}` |")), "{rule}");
            text += &format!("{rule}: {}\n", refusal.reason.replace(&sample::keys().ids()[0].to_string(), "KEY"));
        }
        insta::assert_snapshot!(text);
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
}
