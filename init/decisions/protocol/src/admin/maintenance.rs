//! The admin requests that upgrade, restart, reset or back up the machine that receives them, or upgrade its cluster.

use base::certificates::UnixSeconds;
use base::release::target::parse_variant;
use configuration::settings::manifests;
use coordination::revision::MAX_TEXT_LENGTH;
use coordination::rollout::commands::UpgradeCommand;
use coordination::rollout::files::MAX_FILES;
use coordination::rollout::plan::ClusterPlan;
use model::etcd::snapshots::parse_snapshot_number;
use model::facts::find_rfc1123_problem;
use model::kubernetes::addons::inventory::is_set_name;
use model::upgrade::UpgradeOptions;
use model::upgrade::plan::UpgradePlan;
use model::upgrade::source::ReleaseSource;
use serde::{Deserialize, Serialize};

use crate::admin::cluster_keys::KeysAction;
use crate::admin::key_line::AdminKeyLine;
use crate::admin::request::{MAX_DRAIN_TIMEOUT, quote_for_shell};
use crate::admin::reset::ResetAction;
use crate::admin::volumes::VolumeAction;

/// The longest backup, in bytes. etcd does not recommend a larger database.
pub const MAX_BACKUP_LENGTH: u64 = 8 << 30;
/// The types of ssh keys that age can encrypt for.
pub const RECIPIENT_KEY_TYPES: [&str; 2] = ["ssh-ed25519", "ssh-rsa"];
const MAX_RECIPIENTS: usize = 16;

/// The flag of `etcd restore` that a node names when it refuses to undo revocations unasked.
pub const UNDO_REVOCATIONS_FLAG: &str = "--undo-revocations";

/// The range of an upgrade's `hold` and `timeout`, in seconds.
pub const TRIAL_SECONDS: std::ops::RangeInclusive<u32> = 5..=3600;

/// The body of [`AdminRequest::Maintenance`](crate::admin::AdminRequest::Maintenance).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "operation", rename_all = "kebab-case", rename_all_fields = "kebab-case", deny_unknown_fields)]
pub enum MaintenanceRequest {
    /// Stages a release and requests its trial. Answer: one [`UpgradeMessage`] per line.
    Upgrade {
        source: ReleaseSource,
        options: UpgradeOptions,
        plan_only: bool,
        /// The admin's clock. A node whose own clock was set back still refuses an expired release.
        now: UnixSeconds,
        /// Whether the control plane stores the file and starts the upgrade of all nodes instead.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        cluster: bool,
        /// For a cluster: the files of other architectures and platforms. Each upload begins where the last has ended.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        further_sources: Vec<ReleaseSource>,
        /// For a cluster: the variant whose OS images the nodes without one get.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        adopted_variant: Option<String>,
    },
    /// Answer: [`coordination::rollout::view::ClusterUpgradeView`].
    UpgradeStatus {},
    /// Answer: as for `UpgradeStatus`.
    SteerUpgrade {
        command: UpgradeCommand,
    },
    /// Answer: [`model::upgrade::status::ReleaseStatus`].
    Rollback {
        reboot: bool,
        force: bool,
    },
    /// Answer: [`model::upgrade::status::ReleaseStatus`].
    ReleaseList {},
    /// Reads the slots' files, and discards damaged ones. Answer: a [`model::health::HealthCheckResult`] for each.
    ReleaseVerify {},
    /// Answer: `{"node": …}`.
    Node {
        name: String,
        action: NodeAction,
        drain_timeout: Option<u32>,
        force: bool,
    },
    /// Says what a drain or a stop would do to a node's pods. Answer: a list of sentences.
    DrainWarnings {
        name: String,
        action: NodeAction,
        drain_timeout: Option<u32>,
    },
    /// Answer: a list with the new [`model::etcd::snapshots::Snapshot`].
    EtcdSnapshot {},
    /// Answer: the list of all snapshots.
    EtcdList {},
    /// Answer: the list of the remaining snapshots.
    EtcdDelete {
        snapshot: String,
    },
    /// Answer: `{"restored": …}`. The machine reboots.
    EtcdRestore {
        snapshot: String,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        discard_newer_data: bool,
        /// Whether the admin accepts that revocations and replacements of keys since the snapshot are undone.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        undo_revocations: bool,
        /// Whether the admin accepts that `finish-N` does not lead back to the previous minor version.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        keep_release: bool,
    },
    /// Answer: [`model::etcd::quorum::EtcdReport`].
    EtcdMembers {},
    /// Answer: `{"recovered": …, "others": […]}`, with the addresses that have to rejoin. The machine reboots.
    EtcdRecover {},
    /// Answer: `{"rejoins": […]}`, with the addresses of the quorum. The machine reboots.
    EtcdRejoin {},
    /// Answer: a tar archive, encrypted with age.
    Backup {
        /// Public keys that can open it, beside those of the admins.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        recipients: Vec<String>,
        /// The list of admins can't be read, so the sender is the only admin who can open it.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        without_api: bool,
    },
    /// Says which volumes the removal of a node would strand. Answer: a list of [`model::volumes::LocalVolume`].
    StrandedVolumes {
        name: String,
    },
    /// Sets the out-of-service taint on a node that does not answer. Answer: `{"node": …, "was-fenced": …}`.
    NodeFence {
        name: String,
    },
    /// Says which machine a reset would erase. Answer: [`ResetTarget`].
    ResetTarget {},
    /// Only the node with this name accepts it. Answer: `{"etcd": …}`, with what has happened to etcd.
    Reset {
        name: String,
        action: ResetAction,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        keep_volumes: bool,
    },
    Settings {
        action: SettingsAction,
    },
    Volume {
        action: VolumeAction,
    },
    Keys {
        action: KeysAction,
    },
    /// Answer: [`coordination::cluster_status::ClusterStatus`].
    ClusterStatus {},
    /// Answer: [`model::kubernetes::addons::view::AddOnList`].
    AddonList {},
    /// Applies an upload of `length` bytes, objects in a JSON array, as the manifests of this name. Answer:
    /// [`model::kubernetes::addons::inventory::AppliedObjects`].
    AddonApply {
        name: String,
        length: u64,
        purge: bool,
        /// The path of the file, if it has given the name. Other files of this name then keep their objects.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        file: Option<String>,
        #[serde(default, rename = "dry-run", skip_serializing_if = "std::ops::Not::not")]
        dry_run: bool,
    },
}

/// What to do with the cluster's settings. A text is an upload of `length` bytes, because it may not fit into a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum SettingsAction {
    /// Answer: `{"text": …}`.
    Get,
    /// Answer: [`coordination::rollout::view::ClusterUpgradeView`].
    Status,
    /// Answer: [`coordination::rollout::settings::diff::SettingsDiff`].
    Diff { length: u64 },
    /// Times that are left out are those of the upgrade's configuration. Answer: as for `Status`.
    Apply { length: u64, hold: Option<u32>, timeout: Option<u32> },
    /// Applies the last good text. Answer: as for `Status`.
    Rollback,
    /// Makes this machine go back, without the cluster. Answer: `{}`.
    RollbackLocal,
    /// Corrects a machine that was never Ready. The upload is a [`configuration::sources::correction::Correction`] in JSON.
    /// Answer: `{"corrected": […], "reboots": …}`.
    Correct { length: u64 },
}

impl SettingsAction {
    pub fn upload_length(self) -> u64 {
        match self {
            Self::Diff { length } | Self::Apply { length, .. } | Self::Correct { length } => length,
            Self::Get | Self::Status | Self::Rollback | Self::RollbackLocal => 0,
        }
    }

    fn is_allowed_on_workers(self) -> bool {
        matches!(self, Self::Status | Self::RollbackLocal | Self::Correct { .. })
    }
}

/// What happens to a node after its pods have moved.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum NodeAction {
    Drain,
    Reboot,
    Shutdown,
}

/// A line of the answer to an upgrade request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UpgradeMessage {
    Plan(UpgradePlan),
    ClusterPlan(ClusterPlan),
    /// How many bytes the node has verified.
    Progress {
        done: u64,
        total: u64,
    },
    /// The trial or the rollout is requested. Contains the number of this entry in the history.
    Requested(u64),
}

impl MaintenanceRequest {
    /// Lists where the files of an upgrade come from.
    pub fn list_sources(&self) -> Vec<&ReleaseSource> {
        let Self::Upgrade { source, further_sources, .. } = self else { return Vec::new() };
        std::iter::once(source).chain(further_sources).collect()
    }

    /// Returns how many bytes of an upgrade's files are on the admin's computer.
    pub(super) fn sum_uploaded_files(&self) -> u64 {
        self.list_sources().into_iter().fold(0, |sum, source| match source {
            ReleaseSource::Upload { length } => sum.saturating_add(*length),
            _ => sum,
        })
    }

    pub fn is_allowed_on_workers(&self) -> bool {
        match self {
            Self::Upgrade { cluster, .. } => !cluster,
            Self::Settings { action } => action.is_allowed_on_workers(),
            Self::Keys { action } => action.is_for_worker(),
            Self::UpgradeStatus {}
            | Self::Rollback { .. }
            | Self::ReleaseList {}
            | Self::ReleaseVerify {}
            | Self::ResetTarget {}
            | Self::Reset { .. }
            | Self::DrainWarnings { .. }
            | Self::Node { .. } => true,
            Self::SteerUpgrade { .. }
            | Self::StrandedVolumes { .. }
            | Self::NodeFence { .. }
            | Self::Volume { .. }
            | Self::ClusterStatus {}
            | Self::AddonList {}
            | Self::AddonApply { .. }
            | Self::EtcdSnapshot {}
            | Self::EtcdList {}
            | Self::EtcdMembers {}
            | Self::EtcdRecover {}
            | Self::EtcdRejoin {}
            | Self::EtcdRestore { .. }
            | Self::EtcdDelete { .. }
            | Self::Backup { .. } => false,
        }
    }

    pub(super) fn needs_current_admins(&self) -> bool {
        match self {
            Self::Upgrade { cluster, .. } => *cluster,
            Self::NodeFence { .. } => true,
            Self::Volume { .. } => true,
            Self::SteerUpgrade { .. } | Self::AddonList {} | Self::AddonApply { .. } => true,
            Self::Settings { action } => !action.is_allowed_on_workers(),
            Self::Keys { action } => !action.is_for_worker(),
            // Whom the last known list names could also get the keys by a restore.
            Self::Backup { without_api, .. } => !without_api,
            // It is needed most when no API server answers.
            Self::ClusterStatus {} => false,
            Self::UpgradeStatus {}
            | Self::Rollback { .. }
            | Self::ReleaseList {}
            | Self::ReleaseVerify {}
            | Self::ResetTarget {}
            | Self::Reset { .. }
            | Self::DrainWarnings { .. }
            | Self::Node { .. }
            | Self::EtcdSnapshot {}
            | Self::EtcdList {}
            | Self::EtcdMembers {}
            | Self::EtcdRecover {}
            | Self::EtcdRejoin {}
            | Self::StrandedVolumes { .. }
            | Self::EtcdDelete { .. }
            | Self::EtcdRestore { .. } => false,
        }
    }

    /// Returns the command that sends this request, for logs and suggestions.
    pub fn command_line(&self) -> String {
        let flag = |name: &'static str, is_set: bool| if is_set { name } else { "" };
        match self {
            Self::Upgrade { options, plan_only, cluster, adopted_variant, .. } => {
                let sources: String = self.list_sources().iter().map(|source| format!(" {source:?}")).collect();
                let variant = adopted_variant.as_ref().map(|name| format!(" --adopt-variant {}", name.escape_debug()));
                let flags = [
                    flag(" --cluster", *cluster),
                    flag(" --plan", *plan_only),
                    flag(" --reboot", options.reboot),
                    flag(" --force", options.force),
                ];
                format!("upgrade{sources}{}{}", flags.concat(), variant.unwrap_or_default())
            }
            Self::Rollback { reboot, force } => {
                format!("rollback{}{}", flag(" --reboot", *reboot), flag(" --force", *force))
            }
            Self::UpgradeStatus {} => "upgrade status".to_owned(),
            Self::SteerUpgrade { command } => String::from(match command {
                UpgradeCommand::Pause => "upgrade pause",
                UpgradeCommand::Resume => "upgrade resume",
                UpgradeCommand::Finish => "upgrade finish",
                UpgradeCommand::RollBack => "rollback --cluster",
                UpgradeCommand::Override { .. } => "upgrade override",
                UpgradeCommand::TrustKeys(_) => "release trust",
                UpgradeCommand::Configure(_) => "upgrade configure",
            }),
            Self::Volume { action } => action.command_line(),
            Self::Keys { action } => action.command_line(),
            Self::ClusterStatus {} => "status --cluster".to_owned(),
            Self::AddonList {} => "addon list".to_owned(),
            Self::AddonApply { name, purge, file, dry_run, .. } => {
                let source = file.as_deref().map_or_else(|| format!("FILE --name {name}"), quote_for_shell);
                let (purge, dry_run) = (if *purge { " --purge" } else { "" }, if *dry_run { " --dry-run" } else { "" });
                format!("addon apply -f {source}{purge}{dry_run}")
            }
            Self::Settings { action } => String::from(match action {
                SettingsAction::Get => "settings get",
                SettingsAction::Status => "settings status",
                SettingsAction::Diff { .. } => "settings diff FILE",
                SettingsAction::Apply { .. } => "settings apply FILE",
                SettingsAction::Rollback => "settings rollback",
                SettingsAction::RollbackLocal => "settings rollback --local",
                SettingsAction::Correct { .. } => "settings correct FILE",
            }),
            Self::ReleaseList {} => "release list".to_owned(),
            Self::ReleaseVerify {} => "release verify".to_owned(),
            Self::Node { name, action, force, .. } => {
                format!("node {action:?} {name}{}", flag(" --force", *force)).to_lowercase()
            }
            Self::DrainWarnings { name, .. } => format!("drain-warnings {name}"),
            Self::EtcdSnapshot {} => "etcd snapshot".to_owned(),
            Self::EtcdMembers {} => "etcd members".to_owned(),
            Self::EtcdRecover {} => "etcd recover".to_owned(),
            Self::EtcdRejoin {} => "etcd rejoin".to_owned(),
            Self::EtcdList {} => "etcd list".to_owned(),
            Self::EtcdRestore { snapshot, .. } => format!("etcd restore {snapshot}"),
            Self::EtcdDelete { snapshot } => format!("etcd delete {snapshot}"),
            Self::Backup { recipients, .. } => {
                recipients.iter().fold("backup".to_owned(), |line, key| line + " --recipient " + &quote_for_shell(key))
            }
            Self::NodeFence { name } => format!("node fence {name}"),
            Self::StrandedVolumes { name } => format!("stranded-volumes {name}"),
            Self::ResetTarget {} => "reset-target".to_owned(),
            Self::Reset { action, keep_volumes, .. } => {
                let flags = [
                    flag(" --reboot", *action == ResetAction::Reboot),
                    flag(" --cancel", *action == ResetAction::Cancel),
                    flag(" --keep-volumes", *keep_volumes),
                ];
                format!("reset{}", flags.concat())
            }
        }
    }

    pub fn failure_summary(&self) -> &'static str {
        match self {
            Self::Upgrade { cluster: true, .. } => "The cluster was not upgraded",
            Self::UpgradeStatus {} => "The cluster's upgrade can't be shown",
            Self::SteerUpgrade { .. } => "The cluster's upgrade was not changed",
            Self::Upgrade { .. } => "The machine was not upgraded",
            Self::Rollback { .. } => "The machine was not rolled back",
            Self::Settings { action: SettingsAction::Get | SettingsAction::Status } => "The settings can't be shown",
            Self::Settings { action: SettingsAction::Diff { .. } } => "The settings were not compared",
            Self::Settings { .. } => "The settings were not changed",
            Self::Volume { action } => action.failure_summary(),
            Self::Keys { action } => action.failure_summary(),
            Self::ClusterStatus {} => "The cluster's status can't be shown",
            Self::AddonList {} => "The add-ons can't be shown",
            Self::AddonApply { .. } => "The manifests were not applied",
            Self::ReleaseList {} => "The releases can't be listed",
            Self::ReleaseVerify {} => "The releases can't be verified",
            Self::Node { action: NodeAction::Drain, .. } => "The node was not drained",
            Self::Node { .. } => "The machine keeps running",
            Self::DrainWarnings { .. } => "The node's pods can't be listed",
            Self::EtcdSnapshot {} => "No snapshot was taken",
            Self::EtcdMembers {} => "The members of etcd can't be listed",
            Self::EtcdRecover {} => "etcd was not recovered",
            Self::EtcdRejoin {} => "The machine does not rejoin etcd",
            Self::EtcdList {} => "The snapshots can't be listed",
            Self::EtcdRestore { .. } => "No snapshot was restored",
            Self::EtcdDelete { .. } => "No snapshot was deleted",
            Self::Backup { .. } => "No backup was created",
            Self::NodeFence { .. } => "The node was not fenced",
            Self::StrandedVolumes { .. } => "The node's volumes can't be listed",
            Self::ResetTarget {} => "No reset was requested or cancelled",
            Self::Reset { action: ResetAction::Cancel, .. } => "The reset was not cancelled",
            Self::Reset { .. } => "The machine was not reset",
        }
    }

    /// Checks the request's limits. The error has the reason and the fix.
    pub(super) fn validate(&self) -> Result<(), (String, &'static str)> {
        let trial_times = match self {
            Self::Upgrade { options, .. } => [Some(options.hold), Some(options.timeout)],
            Self::Settings { action: SettingsAction::Apply { hold, timeout, .. } } => [*hold, *timeout],
            _ => [None; 2],
        };
        match self {
            _ if !trial_times.iter().flatten().all(|time| TRIAL_SECONDS.contains(time)) => {
                let reason = format!("expected times of {} to {} s", TRIAL_SECONDS.start(), TRIAL_SECONDS.end());
                Err((reason, "give another --hold or --timeout."))
            }
            Self::Upgrade { options: UpgradeOptions { drain_timeout: Some(seconds), .. }, .. }
            | Self::Node { drain_timeout: Some(seconds), .. }
                if !(1..=MAX_DRAIN_TIMEOUT).contains(&u64::from(*seconds)) =>
            {
                Err((format!("pods have 1 to {MAX_DRAIN_TIMEOUT} s to move"), "give another --drain-timeout."))
            }
            Self::Settings { action } if action.upload_length() > MAX_TEXT_LENGTH as u64 => {
                Err((format!("the text has more than {MAX_TEXT_LENGTH} bytes"), "shorten it."))
            }
            Self::Volume { action } => action.validate(),
            Self::AddonApply { length, .. } if *length > manifests::MAX_TEXT_LENGTH as u64 => Err((
                format!("the files have more than {} MiB", manifests::MAX_TEXT_LENGTH >> 20),
                "apply them in parts.",
            )),
            Self::AddonApply { name, .. } if !is_set_name(name) => Err((
                "expected a name of at most 63 lower-case letters, digits, - and ., and not that of an add-on"
                    .to_owned(),
                "give another with --name.",
            )),
            Self::Upgrade { cluster: false, further_sources, adopted_variant, .. }
                if !further_sources.is_empty() || adopted_variant.is_some() =>
            {
                Err(("one machine takes one file, with the variant that it has".to_owned(), "add --cluster."))
            }
            // A node asks for the parts of an upload by offsets of 32 bits.
            Self::Upgrade { further_sources, .. }
                if further_sources.len() >= MAX_FILES
                    || (!further_sources.is_empty() && self.sum_uploaded_files() > u32::MAX.into()) =>
            {
                let reason = format!("expected at most {MAX_FILES} files, and less than 4 GiB from this computer");
                Err((reason, "give fewer, or give their URLs."))
            }
            Self::Upgrade { adopted_variant: Some(name), .. } if parse_variant(name).is_err() => {
                Err(("this is not the name of a variant".to_owned(), "give the name that --variant had in the build."))
            }
            Self::Upgrade { options: UpgradeOptions { lease: Some(_), .. }, .. } => {
                Err(("only the cluster grants an upgrade lease".to_owned(), "add --cluster."))
            }
            Self::Node { name, .. }
            | Self::DrainWarnings { name, .. }
            | Self::StrandedVolumes { name }
            | Self::NodeFence { name }
            | Self::Reset { name, .. }
                if find_rfc1123_problem(name).is_some() =>
            {
                Err(("this is not a valid node name".to_owned(), "take it from: kubectl get nodes"))
            }
            Self::Keys { action } => action.validate(),
            Self::Backup { recipients, .. } if recipients.len() > MAX_RECIPIENTS => Err((
                format!("expected at most {MAX_RECIPIENTS} recipients, found {}", recipients.len()),
                "give fewer.",
            )),
            // The text is not repeated, because it may be a private key.
            Self::Backup { recipients, .. } if !recipients.iter().all(|key| is_recipient(key)) => Err((
                "a recipient is no public key of age (age1…), and no line with an ssh-ed25519 or ssh-rsa key"
                    .to_owned(),
                "give the text of the public key, as in: --recipient \"$(cat key.pub)\"",
            )),
            Self::EtcdRestore { snapshot, .. } | Self::EtcdDelete { snapshot }
                if parse_snapshot_number(snapshot).is_none() =>
            {
                Err((
                    "expected the name of a snapshot, such as upgrade-7".to_owned(),
                    "take it from: kubeboot etcd list",
                ))
            }
            _ => Ok(()),
        }
    }
}

/// Whether age can encrypt for this public key.
pub fn is_recipient(key: &str) -> bool {
    let is_age_key = key.starts_with("age1") && key.len() <= 4096 && key.bytes().all(|it| it.is_ascii_alphanumeric());
    is_age_key
        || (!key.contains('\n') && AdminKeyLine::parse(key).is_ok_and(|it| RECIPIENT_KEY_TYPES.contains(&it.kind)))
}

#[cfg(test)]
mod tests {
    use crate::admin::AdminRequest;
    use crate::admin::exchange::{ClientEvent, ClientExchange, ClientStep, parse_request};
    use crate::admin::frame::Frame;
    use crate::admin::maintenance::*;

    fn build_upgrade(length: u64, hold: u32) -> AdminRequest {
        let (source, options) = (ReleaseSource::Upload { length }, UpgradeOptions { hold, ..UpgradeOptions::DEFAULT });
        AdminRequest::Maintenance(MaintenanceRequest::Upgrade {
            source,
            options,
            plan_only: false,
            now: 0,
            cluster: false,
            further_sources: Vec::new(),
            adopted_variant: None,
        })
    }

    #[test]
    fn only_a_cluster_takes_several_files_and_only_within_the_limits() {
        let check = |is_cluster, lengths: &[u64], variant: Option<&str>| {
            let mut request = build_upgrade(1, 60);
            if let AdminRequest::Maintenance(MaintenanceRequest::Upgrade {
                cluster,
                further_sources,
                adopted_variant,
                ..
            }) = &mut request
            {
                further_sources.extend(lengths.iter().map(|&length| ReleaseSource::Upload { length }));
                (*cluster, *adopted_variant) = (is_cluster, variant.map(str::to_owned));
            }
            request.validate().is_ok()
        };
        assert!(check(true, &[1 << 30; 3], Some("zfs")) && check(true, &[1; 15], None));
        assert!(!check(false, &[1], None) && !check(false, &[], Some("zfs")) && !check(true, &[], Some("a-b")));
        assert!(!check(true, &[1 << 30; 4], None) && !check(true, &[u64::MAX], None) && !check(true, &[1; 16], None));
    }

    #[test]
    fn node_checks_the_limits_of_a_request() {
        let send = |request: &AdminRequest| parse_request(&ClientExchange::start(request, 0).unwrap().1);
        assert_eq!(send(&build_upgrade(1, 60)), Ok(build_upgrade(1, 60)));
        assert!(send(&build_upgrade(1, 0)).is_err());
        assert!(
            send(&AdminRequest::Maintenance(MaintenanceRequest::EtcdRestore {
                discard_newer_data: false,
                undo_revocations: false,
                keep_release: false,
                snapshot: "../x".into()
            }))
            .is_err()
        );
    }

    #[test]
    fn recipients_of_a_backup_are_public_keys() {
        let check =
            |key: &str| MaintenanceRequest::Backup { recipients: vec![key.into()], without_api: false }.validate();
        assert!(check("age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p").is_ok());
        for key in ["AGE-SECRET-KEY-1QQQQ", "key.pub", "age1x --output=/etc", ""] {
            assert!(!check(key).unwrap_err().0.contains("QQQQ"), "{key}");
        }
    }

    #[test]
    fn node_fetches_only_a_bounded_part_of_an_offered_file() {
        let count_uploads = |request: AdminRequest, length| {
            let (mut client, _) = ClientExchange::start(&request, 0).unwrap();
            let frame = Frame::Fetch { offset: 7, length }.encode().unwrap();
            let upload = ClientStep::Upload { offset: 7, length: length as usize };
            (0..10).filter(|_| client.handle(&ClientEvent::Message(&frame)) == upload).count()
        };
        assert_eq!(count_uploads(build_upgrade(200, 60), 100), 4);
        assert_eq!(count_uploads(build_upgrade(1 << 32, 60), 1 << 30), 0);
        assert_eq!(count_uploads(AdminRequest::Members {}, 1), 0);
    }
}
