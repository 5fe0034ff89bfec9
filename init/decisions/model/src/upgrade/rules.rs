//! The rules that refuse a genuine release or OS image. `docs/upgrade.md` lists them.

use std::fmt;

use base::architecture::Architecture;
use base::fix::{Fix, Problem};
use base::newer_data::NewerData;
use base::release::compatibility::{IncompatibleReleaseError, StagingContext, find_staging_errors};
use base::release::manifest::OsImageInfo;
use base::release::target::PlatformName;
use base::release::{ReleaseManifest, ReleaseVersion, TargetVersion, VerifiedRelease};
use serde::{Deserialize, Serialize};

use crate::cluster_records::objects::format_time;
use crate::facts::DiskSpace;
use crate::slots::{ActiveRelease, Slots};
use crate::upgrade::UpgradeOptions;
use crate::upgrade::os_image::RunningOsImage;
use crate::upgrade::packages::list_lost_packages;

/// The fix if a control plane may not stop. Without a quorum, the refusal itself can name no machine.
pub const ETCD_HEALTH_FIX: &str = "first repair what this finds: kubeboot status --cluster";

/// A rule that forbids the upgrade.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    pub rule: String,
    /// What was found, and the fix.
    pub reason: String,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.rule, self.reason)
    }
}

pub fn refuse(rule: &str, reason: impl ToString) -> Refusal {
    Refusal { rule: rule.to_owned(), reason: reason.to_string() }
}

/// Checks the rules that nobody can waive.
pub(super) fn check_release(release: &VerifiedRelease, options: &UpgradeOptions, facts: &UpgradeFacts) -> Vec<Refusal> {
    let (file, machine) = (release.manifest.architecture, Architecture::from_os_level(facts.staging.os_level));
    if file != machine {
        return vec![refuse("architecture", IncompatibleReleaseError::Architecture { file, machine })];
    }
    let (mut refusals, manifest) = (check_file(release, facts), &release.manifest);
    let (running, new) = (facts.staging.running, manifest.version);
    let changes_minor = (new.major, new.minor) != (running.major, running.minor);
    let follows_cluster = options.lease.is_some() || facts.oldest_api_server.is_some_and(|api| new.minor <= api.minor);
    if let Some(image) = &manifest.os_image {
        refusals.extend(check_os_image_fits(image, &facts.os_image));
    } else if changes_minor && (!follows_cluster || new < running) {
        let reason = Problem::new(
            "one machine can't change its minor version of Kubernetes alone",
            format!("add --cluster, or use a release of {}", running.format_minor()),
        );
        refusals.push(refuse("kubernetes-minor", reason));
    }
    refusals.extend((facts.has_reset_request && options.reboot).then(refuse_waiting_reset));
    // After the finish, another build may still repair a kubelet that failed.
    let old_kubelet = facts.active.kubelet_version.filter(|_| changes_minor || manifest.os_image.is_some());
    let emulated =
        facts.active.emulated_version.filter(|_| !facts.active.is_last_resort() || manifest.os_image.is_some());
    if let Some(previous) = emulated.or(old_kubelet) {
        let reason = Problem::new(format!("the machine still needs {previous}"), advise_on_unfinished_minor());
        refusals.push(refuse("unfinished-minor", reason));
    }
    refusals
}

pub const UNFINISHED_MINOR_FIX: &str = "kubeboot upgrade finish, or kubeboot rollback --cluster";

pub fn advise_on_unfinished_minor() -> String {
    format!("{UNFINISHED_MINOR_FIX}. If a restore has ended that upgrade, first repeat its command")
}

/// Refuses a reboot that would carry out a reset.
pub fn refuse_waiting_reset() -> Refusal {
    let problem = "the reboot would carry out the reset that was requested, which may delete volumes";
    refuse("waiting-reset", Problem::new(problem, Fix::default().run_here("kubeboot reset --cancel")))
}

/// Checks the rules for which one control plane can speak for its whole cluster, also for another architecture.
pub fn check_file(release: &VerifiedRelease, facts: &UpgradeFacts) -> Vec<Refusal> {
    let (manifest, revoked) = (&release.manifest, &facts.slots.revoked_keys);
    let os_level = manifest.architecture.translate_os_level(facts.staging.os_level);
    let mut errors = find_staging_errors(manifest, &StagingContext { os_level, ..facts.staging });
    errors.extend(revoked.get(&release.key).copied().map(IncompatibleReleaseError::RevokedKey));
    let mut refusals: Vec<_> = errors.iter().filter_map(|error| name_rule(manifest, error)).collect();
    if manifest.revoked_keys.contains(&release.key) {
        let reason =
            Problem::new(format!("the release revokes its own key {}", release.key), "sign it with another key");
        refusals.push(refuse("revoked-key", reason));
    }
    if let Some(setting) = facts.newer_setting.filter(|_| manifest.has_kubeboot_before_0_3()) {
        let problem =
            format!("the kubeboot of {} does not know the setting {setting}, which the cluster uses", manifest.version);
        refusals.push(refuse("older-kubeboot", Problem::new(problem, "use a release of kubeboot 0.3.0 or later")));
    }
    let VerifiedRelease { manifest: running, key, .. } = &facts.running;
    refusals.extend(match &manifest.os_image {
        Some(image) => {
            let is_added = image.trusts_added_keys() && facts.slots.added_keys.iter().any(|it| it.id() == *key);
            let is_trusted = (image.keys.contains(key) || is_added)
                && !revoked.contains(key)
                && !manifest.revoked_keys.contains(key);
            let level = running.architecture.translate_os_level(image.level);
            let fits = (running.os.min..=running.os.max).contains(&level);
            let problem = if fits { format!("its key {key}") } else { format!("the OS level {}", image.level) };
            let reason = Problem::new(
                format!("the image would not run {} because of {problem}", running.version),
                "upgrade the release first",
            );
            (!is_trusted || !fits).then(|| refuse("os-keeps-release", reason))
        }
        None => check_etcd_version(manifest, facts),
    });
    refusals
}

/// Returns none for the rules about an OS image's factory release, which an upgrade does not run.
pub fn name_rule(manifest: &ReleaseManifest, error: &IncompatibleReleaseError) -> Option<Refusal> {
    let rule = match error {
        IncompatibleReleaseError::Expired { .. } => "expiry",
        IncompatibleReleaseError::Architecture { .. } => "architecture",
        IncompatibleReleaseError::OsLevel { .. } => "os-level",
        IncompatibleReleaseError::RevokedKey(_) => "revoked-key",
        _ if manifest.os_image.is_some() => return None,
        IncompatibleReleaseError::SkipsRelease { .. } => "upgradable-from",
        IncompatibleReleaseError::BelowLowestAllowed { .. } => "lowest-allowed",
    };
    Some(refuse(rule, error))
}

/// No rollback leads back from another minor version of etcd, so it may come only with the finish of a minor upgrade.
fn check_etcd_version(manifest: &ReleaseManifest, facts: &UpgradeFacts) -> Option<Refusal> {
    let running = &facts.running.manifest;
    let (old, new, is_control_plane) = (running.etcd_minor(), manifest.etcd_minor(), facts.snapshot_length.is_some());
    let fix = if old == new || !is_control_plane {
        return None;
    } else if old.map(|(major, minor)| (major, minor + 1)) != new || manifest.version.minor <= running.version.minor {
        "take etcd's next minor version together with that of Kubernetes"
    } else if !facts.os_image.info.holds_etcd_back() {
        "upgrade the OS image of the control planes first"
    } else {
        return None;
    };
    let [old, new] =
        [old, new].map(|it| it.map_or("of no version".to_owned(), |(major, minor)| format!("{major}.{minor}")));
    Some(refuse(
        "etcd-minor",
        Problem::new(format!("expected etcd {old}, found {new}, from which no rollback leads back"), fix),
    ))
}

pub fn check_os_image_fits(image: &OsImageInfo, running: &RunningOsImage) -> Option<Refusal> {
    let OsImageInfo { version, platform, .. } = &running.info;
    let (own, offered) = (PlatformName::parse(platform), PlatformName::parse(&image.platform));
    if !running.has_boot_loader {
        Some(refuse("boot-loader", Problem::new("no firmware has started the machine", "boot its disk by UEFI")))
    } else if (offered.kind, offered.architecture) != (own.kind, own.architecture) {
        let reason = Problem::new(
            format!("the image is for {offered}"),
            format!("use one that was built with {}", own.format_options()),
        );
        Some(refuse("os-platform", reason))
    } else if running.needs_same_signer && running.info.signer.is_some() && image.signer != running.info.signer {
        let reason = Problem::new(
            "the machine has Secure Boot or an encrypted /var, and the image lacks the signature for it",
            "build with the --secure-boot-key of the image that runs",
        );
        Some(refuse("os-signer", reason))
    } else if image.reuses_version_of(&running.info) {
        let reason =
            Problem::new(format!("the machine has another image as os-{version}"), "build with a higher --os-version");
        Some(refuse("os-version", reason))
    } else {
        let reason = Problem::new(
            format!("the machine has os-{version}"),
            Fix::new("use a higher --os-version, or ").run_here("kubeboot rollback"),
        );
        (image.version < *version).then(|| refuse("os-version", reason))
    }
}

/// Lists the waivable rules by which the image would give the machine a login, take something from it, or could not be undone.
pub fn check_os_image_risks(image: &OsImageInfo, running: &RunningOsImage) -> impl Iterator<Item = Refusal> {
    let offered = PlatformName::parse(&image.platform).variant;
    let variant = PlatformName::parse(&running.info.platform).variant.filter(|own| Some(*own) != offered).map(|own| {
        ("os-variant", format!("the image lacks the variant {own}"), format!("build it with --variant {own}"))
    });
    let lost = list_lost_packages(image, &running.info);
    let packages = (!lost.is_empty()).then(|| {
        ("os-packages", format!("the machine would lose {}", lost.join(", ")), "add each with --package".to_owned())
    });
    let counting = running.has_u_boot.then(|| {
        let problem = "U-Boot may not count boots, so a kernel that fails would start for ever";
        ("boot-counting", problem.to_owned(), "use firmware of EDK II".to_owned())
    });
    let broken = [variant, packages, counting].into_iter().flatten();
    let risks =
        broken.map(|(rule, problem, fix)| refuse(rule, Problem::new(problem, format!("{fix}, or add --force"))));
    check_debug_image(image, running).into_iter().chain(risks)
}

/// Refuses to give a machine a login by accident.
pub fn check_debug_image(image: &OsImageInfo, running: &RunningOsImage) -> Option<Refusal> {
    let reason = Problem::new("the image has a login for root", "build it without --profile debug, or add --force");
    (image.shell && !running.info.shell).then(|| refuse("debug-image", reason))
}

pub(super) fn check_waivable_rules(release: &VerifiedRelease, facts: &UpgradeFacts) -> Vec<Refusal> {
    let running = facts.staging.running;
    let verdict = facts.slots.verdicts.get(&release.digest).map(|verdict| {
        let time = format_time(verdict.time);
        ("condemned", format!("this release was condemned at {time}: {}", verdict.reason), "use another release")
    });
    let older = release.manifest.target_version().as_release().filter(|new| *new < running);
    let downgrade = older.map(|new| ("downgrade", format!("{new} is older than {running}"), "use kubeboot rollback"));
    let etcd = facts.etcd_problem.clone().map(|problem| ("etcd-health", problem, ETCD_HEALTH_FIX));
    let cluster = facts.rollout.map(|version| {
        ("cluster-upgrade", format!("the cluster's upgrade to {version} has not ended"), "see kubeboot upgrade status")
    });
    let newer = facts.newer_cluster_state.as_ref().map(|newer| {
        ("cluster-upgrade", newer.to_string(), "see kubeboot upgrade status on a node with that kubeboot")
    });
    let broken = [verdict, downgrade, etcd, cluster.or(newer)].into_iter().flatten();
    let refusals =
        broken.map(|(rule, problem, fix)| refuse(rule, Problem::new(problem, format!("{fix}, or add --force"))));
    let risks = release.manifest.os_image.iter().flat_map(|image| check_os_image_risks(image, &facts.os_image));
    refusals.chain(risks).collect()
}

/// What a plan needs to know about the machine.
#[derive(Debug, Clone)]
pub struct UpgradeFacts {
    pub slots: Slots,
    pub active: ActiveRelease,
    /// The file of the active release.
    pub running: VerifiedRelease,
    pub os_image: RunningOsImage,
    /// What the cluster is being upgraded to.
    pub rollout: Option<TargetVersion>,
    /// Why this release can't tell whether the cluster upgrades.
    pub newer_cluster_state: Option<NewerData>,
    /// On a worker: the oldest version that a control plane behaves as.
    pub oldest_api_server: Option<ReleaseVersion>,
    pub staging: StagingContext,
    /// The programs that run from the release.
    pub programs: Vec<&'static str>,
    pub disk: DiskSpace,
    /// On a control plane: the size of etcd's database.
    pub snapshot_length: Option<u64>,
    /// Why this machine's etcd member should not stop now.
    pub etcd_problem: Option<String>,
    /// The pods that a restart of the kubelet would end.
    pub ended_pods: Vec<String>,
    /// On a control plane: a setting in use that no kubeboot before 0.3.0 knows.
    pub newer_setting: Option<&'static str>,
    /// Whether the next boot resets the machine.
    pub has_reset_request: bool,
}
