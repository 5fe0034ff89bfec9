//! What a machine says before its reset, what an admin may ask of it, and why a reset is refused.

use base::exit::{CommandError, Exit};
use base::release::ReleaseVersion;
use configuration::sources::returning::ResetOutlook;
use coordination::rollout::plan::MAX_KUBELET_MINOR_SKEW;
use model::etcd::quorum::advise_to_rejoin;
use model::volumes::VolumeFolder;
use serde::{Deserialize, Serialize};

/// The node that an admin is asked about before a reset.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct ResetTarget {
    pub name: String,
    pub control_plane: bool,
    /// Whether its OS image can keep the volumes. A release that can't either does not say.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub can_keep_volumes: Option<bool>,
    /// None if its release is too old, or can't read their directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volumes: Option<Vec<VolumeFolder>>,
    /// What a plain reset deletes in `/mnt` and `/srv`. None if its release is too old, or can't read them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_paths: Option<Vec<String>>,
    /// How many more it deletes, if they are too many for that list.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unlisted_host_paths: Option<usize>,
    /// What the reset does to etcd, for people. None if it has no member, or if its release does not leave etcd.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub etcd: Option<String>,
    /// None if its release is too old to say.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outlook: Option<ResetOutlook>,
    /// The release that the machine behaves as, and its OS image's, which runs after a reset.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub releases: Option<[ReleaseVersion; 2]>,
}

impl ResetTarget {
    /// Refuses to keep the volumes on a machine that its cluster would not take back. One that waits to join can't upgrade.
    pub fn check_return(&self) -> Result<(), CommandError> {
        let Some([running, factory]) = self.releases else { return Ok(()) };
        let skew = if self.control_plane { 0 } else { MAX_KUBELET_MINOR_SKEW };
        let fix = match factory.minor {
            minor if minor > running.minor => "first upgrade the cluster, or roll this machine's OS image back",
            minor if minor + skew < running.minor => "first upgrade its OS image (kubeboot upgrade FILE)",
            _ => return Ok(()),
        };
        let [running, factory] = [running, factory].map(|version| version.format_minor());
        let reason = format!(
            "it runs Kubernetes {running}, and would start with its OS image's {factory}. A cluster of {running} would \
             not let it join"
        );
        let fix = format!("{fix}. If the cluster runs {factory}, add --change-release.");
        Err(CommandError::new(Exit::Rejected, "The machine was not reset", reason, &fix))
    }
}

/// Returns the error of a machine whose `part`, the release or the OS image, is too old for `--keep-volumes`.
pub fn refuse_keeping_volumes(part: &str) -> CommandError {
    let reason = format!("its {part} is too old for --keep-volumes, and would delete the volumes on /var");
    let fix = format!(
        "upgrade its {part} (kubeboot upgrade FILE). Or copy what you need from the volumes, and leave the flag out \
         to delete them."
    );
    CommandError::new(Exit::Rejected, "The machine was not reset", reason, &fix)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ResetAction {
    /// The machine is reset when it starts next.
    Request,
    /// The same, and the machine restarts now.
    Reboot,
    /// Withdraws the request.
    Cancel,
}

pub fn build_rejoin_error(error: impl ToString) -> CommandError {
    CommandError::new(
        Exit::Failure,
        "The control plane has not returned to etcd yet",
        error,
        &advise_to_rejoin().to_string(),
    )
    .with_state("The reset is cancelled, and no data was deleted.")
}

#[cfg(test)]
mod tests {
    use crate::admin::reset::*;

    #[test]
    fn volumes_are_kept_only_on_a_machine_that_can_return() {
        let may_return = |control_plane, factory: &str| {
            let releases = Some(["1.37.2-1", factory].map(|version| version.parse().unwrap()));
            ResetTarget { control_plane, releases, ..ResetTarget::default() }.check_return().is_ok()
        };
        let factories = ["1.33.0-1", "1.34.0-1", "1.37.9-1", "1.38.0-1"];
        assert_eq!(factories.map(|it| may_return(false, it)), [false, true, true, false]);
        assert_eq!(factories.map(|it| may_return(true, it)), [false, false, true, false]);
    }
}
