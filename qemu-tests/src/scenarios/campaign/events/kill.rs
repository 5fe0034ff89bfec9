//! A program of a machine gets SIGKILL: once, or again and again for the step's time.

use std::thread;
use std::time::Instant;

use anyhow::Result;

use super::fault::RETRY_INTERVAL;
use super::{Cluster, Event, Step};

pub(super) const EVENT: Event = Event {
    name: "kill",
    variants: &[
        "etcd",
        "etcd-again",
        "kube-apiserver",
        "kube-apiserver-again",
        "kubelet",
        "kubelet-again",
        "containerd",
        "containerd-again",
        "kubeboot-agent",
        "kubeboot-agent-again",
        "kubeboot-balancer",
        "kubeboot-balancer-again",
        "kubeboot-upgrade",
        "kubeboot-upgrade-again",
        "flanneld",
        "flanneld-again",
        "kube-proxy",
        "kube-proxy-again",
    ],
    run,
};

fn run(cluster: &Cluster, step: &Step) -> Result<()> {
    let program = step.variant.trim_end_matches("-again");
    let is_pod = matches!(program, "etcd" | "kube-apiserver");
    let node = cluster.choose_node(step, |node| !is_pod || node.is_control_plane())?;
    let script = if is_pod {
        format!("kill -KILL $(pidof {program})")
    } else {
        format!("systemctl kill --kill-whom=main --signal=KILL {program}.service")
    };
    cluster.timeline.note(format!("{program} of {} is killed", node.name));
    let start = Instant::now();
    let mut killed = node.run_script(&script);
    while program != step.variant && start.elapsed() < step.duration() {
        thread::sleep(RETRY_INTERVAL);
        // The program may not have started again yet. One success is enough.
        killed = node.run_script(&script).or(killed);
    }
    killed.map(drop)
}
