//! Faults of a machine's surroundings. While one lasts, a failing health check says nothing about the release.

use crate::facts::DiskSpace;
use crate::preflight::format_size;

/// The surroundings, observed without any program of the release.
#[derive(Debug, Clone, PartialEq)]
pub struct Surroundings {
    /// Why the machine does not reach the rest of its cluster.
    pub cluster_problem: Option<String>,
    pub disk: DiskSpace,
    /// The percentage of the last ten seconds in which all tasks waited for a disk (`full` in `/proc/pressure/io`).
    pub io_pressure: f32,
    /// How many seconds the clock was set forward or back since the observation began.
    pub clock_step: u64,
}

/// A fault of the surroundings.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Disturbance {
    #[error("the cluster is out of reach: {0}")]
    ClusterAway(String),
    #[error("/var is nearly full: {} are free", format_size(*.0))]
    DiskFull(u64),
    #[error("the disk is slow")]
    DiskSlow,
    #[error("the clock was set by {0} s")]
    ClockSet(u64),
    /// A kubelet registers its Node only when it starts.
    #[error("the Node was deleted")]
    NodeDeleted,
    /// Only a trial notices it, by the time between two observations.
    #[error("the machine stood still for {0} s")]
    Paused(u64),
}

const MAX_IO_PRESSURE: f32 = 30.0;
/// In seconds.
pub const MAX_CLOCK_STEP: u64 = 60;

impl Surroundings {
    pub fn find_disturbance(&self) -> Option<Disturbance> {
        if self.disk.spare() == 0 {
            Some(Disturbance::DiskFull(self.disk.available))
        } else if self.clock_step > MAX_CLOCK_STEP {
            Some(Disturbance::ClockSet(self.clock_step))
        } else if let Some(problem) = &self.cluster_problem {
            Some(Disturbance::ClusterAway(problem.clone()))
        } else {
            (self.io_pressure > MAX_IO_PRESSURE).then_some(Disturbance::DiskSlow)
        }
    }
}

impl Disturbance {
    /// Whether the disturbance can make this program crash.
    pub fn can_crash(&self, program: &str) -> bool {
        match self {
            // A `kubeboot boot` that crashes configures no network, so a cluster out of reach must not excuse it.
            Disturbance::ClusterAway(_) => !matches!(program, "kubeboot" | "containerd"),
            // flanneld exits if it finds no Node at its start, and kube-proxy when its Node goes.
            Disturbance::NodeDeleted => matches!(program, "flanneld" | "kube-proxy"),
            Disturbance::Paused(_) => false,
            Disturbance::DiskFull(_) | Disturbance::DiskSlow | Disturbance::ClockSet(_) => true,
        }
    }
}
