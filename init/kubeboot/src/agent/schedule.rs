//! The agent's tasks, and when each of them runs. All times are on the monotonic clock.

use std::time::Duration;

/// How often a task runs although no watch reported a change, like the resync period of a Kubernetes controller.
const RESYNC_INTERVAL: Duration = Duration::from_secs(300);
/// How often certificates are checked. Those with the shortest lifetime are due two days before they expire.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1800);
/// How often the agent checks the status of the mesh.
const MESH_INTERVAL: Duration = Duration::from_secs(15);
/// Changes start a task at most this often, however many machines join, and even if somebody undoes its work at once.
const MIN_TRIGGER_INTERVAL: Duration = Duration::from_secs(2);

/// A task that the agent repeats.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AgentTask {
    AddOns,
    /// Starts `AddOns` if the cluster got or lost its second node, on which CoreDNS has a replica.
    NodeCount,
    /// Restores the admission policies that limit what nodes may do, if somebody changed them.
    AdmissionPolicies,
    Enrolment,
    NodeLabels,
    /// Records the admins of this machine's settings in the cluster.
    Admins,
    /// Keeps removed machines locked out, even if somebody changes the objects that reject them.
    RemovedNodes,
    ExpiredTokens,
    Renewals,
    /// Updates the addresses of the API servers. A worker's balancer uses them, and so does a control plane that
    /// returns and needs another one to ask.
    Endpoints,
    /// Tells the mesh where to look for members, and gets a missing mesh key.
    Mesh,
    /// Publishes the cluster's API servers, admins and removed nodes in the mesh.
    MeshRecords,
}

/// The tasks of a control plane, in the order of their first run. Permissions and add-ons come first because others
/// wait for them. The admission policies are in force before the first machine is admitted.
const CONTROL_PLANE_TASKS: &[(AgentTask, Duration)] = &[
    (AgentTask::AddOns, RESYNC_INTERVAL),
    (AgentTask::AdmissionPolicies, RESYNC_INTERVAL),
    (AgentTask::Enrolment, RESYNC_INTERVAL),
    (AgentTask::Admins, RESYNC_INTERVAL),
    (AgentTask::NodeLabels, RESYNC_INTERVAL),
    (AgentTask::RemovedNodes, RESYNC_INTERVAL),
    (AgentTask::ExpiredTokens, RESYNC_INTERVAL),
    (AgentTask::Renewals, RENEWAL_INTERVAL),
    (AgentTask::Endpoints, RESYNC_INTERVAL),
    (AgentTask::MeshRecords, RESYNC_INTERVAL),
    (AgentTask::Mesh, MESH_INTERVAL),
    (AgentTask::NodeCount, RESYNC_INTERVAL),
];
/// The tasks of a worker. Only its kubelet changes objects of the cluster.
const WORKER_TASKS: &[(AgentTask, Duration)] = &[
    (AgentTask::Endpoints, RESYNC_INTERVAL),
    (AgentTask::Renewals, RENEWAL_INTERVAL),
    (AgentTask::Mesh, MESH_INTERVAL),
];
/// The tasks that run after the wall clock was set.
pub const CLOCK_DEPENDENT_TASKS: &[AgentTask] =
    &[AgentTask::Renewals, AgentTask::ExpiredTokens, AgentTask::RemovedNodes, AgentTask::MeshRecords];

struct ScheduledTask {
    task: AgentTask,
    interval: Duration,
    last_run: Duration,
    next_run: Duration,
}

/// The tasks of one node. Its methods ignore tasks that this node does not have.
pub struct Schedule(Vec<ScheduledTask>);

impl Schedule {
    /// Returns a schedule in which every task is due.
    pub fn new(is_control_plane: bool) -> Self {
        let tasks = if is_control_plane { CONTROL_PLANE_TASKS } else { WORKER_TASKS };
        let (last_run, next_run) = (Duration::ZERO, Duration::ZERO);
        Schedule(tasks.iter().map(|&(task, interval)| ScheduledTask { task, interval, last_run, next_run }).collect())
    }

    /// Returns the tasks to run now, and schedules each of them again after its interval.
    pub fn take_due_tasks(&mut self, now: Duration) -> Vec<AgentTask> {
        let mut due = Vec::new();
        for entry in self.0.iter_mut().filter(|entry| entry.next_run <= now) {
            (entry.last_run, entry.next_run) = (now, now + entry.interval);
            due.push(entry.task);
        }
        due
    }

    /// Returns when the next task is due.
    pub fn next_run(&self) -> Duration {
        self.0.iter().map(|entry| entry.next_run).min().unwrap_or_default()
    }

    pub fn set_next_run(&mut self, task: AgentTask, time: Duration) {
        self.0.iter_mut().filter(|entry| entry.task == task).for_each(|entry| entry.next_run = time);
    }

    /// Reschedules a task to `time` if that is earlier, as far as [`MIN_TRIGGER_INTERVAL`] allows.
    pub fn schedule_earlier(&mut self, task: AgentTask, time: Duration) {
        if let Some(entry) = self.0.iter_mut().find(|entry| entry.task == task) {
            entry.next_run = entry.next_run.min(time.max(entry.last_run + MIN_TRIGGER_INTERVAL));
        }
    }

    /// Lets the tasks run as soon as possible.
    pub fn trigger(&mut self, tasks: &[AgentTask]) {
        tasks.iter().for_each(|task| self.schedule_earlier(*task, Duration::ZERO));
    }
}

#[cfg(test)]
mod tests {
    use crate::agent::schedule::*;

    const START: Duration = Duration::from_secs(100);

    #[test]
    fn worker_changes_no_objects_of_the_cluster() {
        let mut schedule = Schedule::new(false);
        schedule.trigger(CLOCK_DEPENDENT_TASKS);
        assert_eq!(schedule.take_due_tasks(START), [AgentTask::Endpoints, AgentTask::Renewals, AgentTask::Mesh]);
    }

    #[test]
    fn burst_of_changes_runs_a_task_once() {
        let mut schedule = Schedule::new(true);
        schedule.take_due_tasks(START);
        (0..100).for_each(|_| schedule.trigger(&[AgentTask::ExpiredTokens]));
        assert_eq!(schedule.take_due_tasks(START), []);
        assert_eq!(schedule.take_due_tasks(START + MIN_TRIGGER_INTERVAL), [AgentTask::ExpiredTokens]);
        assert_eq!(schedule.next_run(), START + MESH_INTERVAL);
    }

    #[test]
    fn distant_deadline_does_not_delay_the_resync() {
        let mut schedule = Schedule::new(true);
        schedule.take_due_tasks(START);
        schedule.schedule_earlier(AgentTask::ExpiredTokens, Duration::MAX);
        assert!(schedule.take_due_tasks(START + RESYNC_INTERVAL).contains(&AgentTask::ExpiredTokens));
    }
}
