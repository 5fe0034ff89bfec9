//! The names of health checks, and why a trial fails. Decisions use these types, and never a sentence.

use std::cmp::Ordering;
use std::fmt;

use serde::de::value::{Error, StrDeserializer};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A health check. It is stored, sent and sorted as its name, such as `static-pods` or `program/kubelet`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "kebab-case")]
pub enum CheckId {
    // Every boot waits for these.
    Api,
    Etcd,
    Kubelet,
    StaticPods,
    Network,
    Flannel,
    KubeProxy,
    SystemPods,
    Dns,
    // A trial adds these.
    AdminApi,
    NextBoot,
    NewPod,
    Service,
    PodNetwork,
    ScheduledPod,
    #[serde(rename = "kubelet.config")]
    KubeletConfig,
    /// The disk of `storage.disk` is mounted and works. `kubeboot status` has this check and the next one too.
    VolumeDisk,
    ContainerDisk,
    /// This program runs, and as the trial wants it.
    #[serde(skip)]
    Program(String),
    /// The pods of this workload of `kube-system` are ready.
    #[serde(skip)]
    Workload(String),
    // Only `kubeboot status` has these.
    /// `/var` can be written.
    Var,
    /// Most voting members of etcd answer.
    Quorum,
    /// Packets to the pod addresses of other nodes are answered.
    PodTraffic,
    Disk,
    /// The kubelet refuses no pods for lack of disk space, memory or process IDs.
    Pressure,
    EtcdSpace,
    Authorities,
    Address,
    /// With dual stack: the machine has the node's address of the other IP family, which etcd and the API don't need.
    SecondAddress,
    Backup,
    Registration,
    Addons,
    Cordon,
    Clock,
    /// The next boot opens an encrypted `/var` without a person.
    Tpm,
    /// A check that is named after a setting or a file, or one of a newer kubeboot.
    #[serde(skip)]
    Other(String),
}

impl CheckId {
    pub fn program(name: &str) -> Self {
        CheckId::Program(name.to_owned())
    }

    pub fn is_workload(&self) -> bool {
        matches!(self, CheckId::Workload(_))
    }

    /// Returns whether the check can vanish without a fault: a workload may leave, and a setting name no disk any more.
    pub fn may_vanish(&self) -> bool {
        matches!(self, CheckId::Workload(_) | CheckId::VolumeDisk | CheckId::ContainerDisk)
    }

    /// Returns whether the check can fail because of pods on other nodes.
    pub fn depends_on_other_nodes(&self) -> bool {
        matches!(self, CheckId::Dns | CheckId::PodNetwork | CheckId::ScheduledPod | CheckId::Workload(_))
    }
}

impl From<String> for CheckId {
    fn from(name: String) -> Self {
        match name.split_once('/') {
            Some(("program", program)) => CheckId::program(program),
            Some(("pod", workload)) => CheckId::Workload(workload.to_owned()),
            _ => CheckId::deserialize(StrDeserializer::<Error>::new(&name)).unwrap_or(CheckId::Other(name)),
        }
    }
}

impl fmt::Display for CheckId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CheckId::Program(program) => f.pad(&format!("program/{program}")),
            CheckId::Workload(workload) => f.pad(&format!("pod/{workload}")),
            CheckId::Other(name) => f.pad(name),
            _ => CheckId::serialize(self, f),
        }
    }
}

impl fmt::Debug for CheckId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Serialize for CheckId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for CheckId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer).map(CheckId::from)
    }
}

impl Ord for CheckId {
    fn cmp(&self, other: &Self) -> Ordering {
        self.to_string().cmp(&other.to_string())
    }
}

impl PartialOrd for CheckId {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// Why a release, an OS image or a revision of the settings is left.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum FailureCause {
    /// The time ran out while this check failed, or without one, just when a program had crashed.
    Timeout { check: Option<CheckId> },
    /// This program keeps crashing.
    Crash { program: String },
    /// The node is healthy, but this check finds that a setting has no effect.
    NoEffect { check: Option<CheckId> },
    /// The machine does not boot with it.
    Boot,
    /// The cause is one of a newer kubeboot, or none that decides anything.
    #[serde(other)]
    Other,
}

impl FailureCause {
    /// Reads the cause from the sentence in a slot table. Version 0.1.0 stores only that, and drops the typed causes
    /// when it writes the table. Its supervisor searches the same words, so timeouts must keep them.
    pub fn from_stored_reason(reason: &str) -> Self {
        if reason.starts_with("after ") {
            let check = reason.split_once(" s, the check ").and_then(|(_, rest)| rest.split_once(" fails"));
            return FailureCause::Timeout { check: check.map(|(name, _)| name.to_owned().into()) };
        }
        match reason.split_once(" keeps failing after ").filter(|(program, _)| !program.contains(' ')) {
            Some((program, _)) => FailureCause::Crash { program: program.to_owned() },
            None => FailureCause::Other,
        }
    }
}

/// A cause, and the sentence that tells people about it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    pub cause: FailureCause,
    pub reason: String,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn checks_keep_the_names_that_released_versions_store() {
        for (check, name) in [
            (CheckId::StaticPods, "static-pods"),
            (CheckId::KubeletConfig, "kubelet.config"),
            (CheckId::program("kube-proxy"), "program/kube-proxy"),
            (CheckId::Workload("coredns-5d".into()), "pod/coredns-5d"),
            (CheckId::Other("mirror https://a/b".into()), "mirror https://a/b"),
            (CheckId::Other("program".into()), "program"),
        ] {
            assert_eq!(json!(check), name);
            assert_eq!(serde_json::from_value::<CheckId>(json!(name)).unwrap(), check);
        }
        assert_eq!(format!("{:<5}|", CheckId::Api), "api  |");
        assert!(CheckId::Dns < CheckId::Etcd, "stored baselines are sorted by name");
    }

    #[test]
    fn stored_sentences_keep_their_meaning() {
        let workload = Some(CheckId::Workload("mine".into()));
        for (reason, cause) in [
            ("after 240 s, the check pod/mine fails: the check dns fails", FailureCause::Timeout { check: workload }),
            ("after 240 s, kubelet failed: panic", FailureCause::Timeout { check: None }),
            ("etcd keeps failing after 9 s: the check pod/a fails", FailureCause::Crash { program: "etcd".into() }),
            ("its first boot fails: it keeps failing after all", FailureCause::Other),
        ] {
            assert_eq!(FailureCause::from_stored_reason(reason), cause);
        }
    }

    #[test]
    fn cause_of_a_newer_kubeboot_is_no_damage() {
        let newer = json!({"kind": "keys", "key": "etcd-ca"});
        assert_eq!(serde_json::from_value::<FailureCause>(newer).unwrap(), FailureCause::Other);
    }
}
