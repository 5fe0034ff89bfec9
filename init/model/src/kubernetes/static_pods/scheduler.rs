//! The static pod of kube-scheduler (`kube-scheduler --help`; kubeadm's `phases/controlplane/manifests.go`).

use crate::kubernetes::static_pods::{Mount, Probes, StaticPod, list_leader_election_flags};

pub(super) const NAME: &str = "kube-scheduler";
pub(super) const PORT: u16 = 10259;

const KUBECONFIG: &str = "/etc/kubernetes/scheduler.conf";

/// Files that the scheduler reads only when it starts.
pub(super) const STARTUP_FILES: &[&str] = &[KUBECONFIG];

pub(super) fn build_pod() -> StaticPod {
    let [elect, lease_duration, renew_deadline] = list_leader_election_flags();
    let flag = |name, value: &str| (name, value.to_owned());
    StaticPod {
        name: NAME,
        annotations: Vec::new(),
        flags: vec![
            flag("authentication-kubeconfig", KUBECONFIG),
            flag("authorization-kubeconfig", KUBECONFIG),
            flag("bind-address", "127.0.0.1"),
            flag("kubeconfig", KUBECONFIG),
            elect,
            lease_duration,
            renew_deadline,
            flag("profiling", "false"),
        ],
        cpu_request: "50m",
        memory_request: None,
        port: PORT,
        probes: Probes {
            host: "127.0.0.1".to_owned(),
            scheme: "HTTPS",
            liveness_path: "/livez",
            readiness_path: Some("/readyz"),
        },
        mounts: vec![Mount::file("kubeconfig", KUBECONFIG)],
        environment: Vec::new(),
    }
}
