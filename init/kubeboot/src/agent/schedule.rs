//! The agent's tasks, and when each of them runs. All times are on the monotonic clock.

use std::time::Duration;

use crate::agent::{MAX_RETRY_PAUSE, MIN_RETRY_PAUSE};
use crate::sys::wait::Backoff;

/// How often a task runs although no watch reported a change, like the resync period of a Kubernetes controller.
const RESYNC_INTERVAL: Duration = Duration::from_secs(300);
/// How often certificates are checked. Those with the shortest lifetime are due two days before they expire.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1800);
/// How often the agent checks what needs no request: the status of the mesh, and the name servers.
const LOCAL_INTERVAL: Duration = Duration::from_secs(15);
/// A task's backoff starts again after it has not run for this long.
const QUIET_PERIOD: Duration = Duration::from_secs(30);

/// A task that the agent repeats.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AgentTask {
    AddOns,
    /// Starts `AddOns` again once a new founder is Ready.
    DeferredAddOns,
    /// Removes the rules that the add-on `policies` has left on this node.
    PolicyRules,
    /// Starts `AddOns` if the cluster got or lost its second node, on which CoreDNS has a replica.
    NodeCount,
    /// Moves a replica of CoreDNS if all run on one node.
    DnsReplicas,
    /// Replaces this node's CoreDNS if the machine has got other name servers.
    NameServers,
    /// Restores the admission policies that limit what nodes may do, if somebody changed them.
    AdmissionPolicies,
    Enrolment,
    NodeLabels,
    /// Applies the objects of the setting `manifests`, once.
    Manifests,
    /// Records the admins of this machine's settings in the cluster.
    Admins,
    /// Keeps removed machines locked out, even if somebody changes the objects that reject them.
    RemovedNodes,
    ExpiredTokens,
    Renewals,
    /// Lets a worker whose Node is missing ask to be recorded again, as it must after a restore.
    Record,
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
    (AgentTask::Mesh, LOCAL_INTERVAL),
    (AgentTask::NodeCount, RESYNC_INTERVAL),
    (AgentTask::DnsReplicas, RESYNC_INTERVAL),
    (AgentTask::NameServers, LOCAL_INTERVAL),
    (AgentTask::Manifests, RESYNC_INTERVAL),
    (AgentTask::DeferredAddOns, LOCAL_INTERVAL),
    (AgentTask::PolicyRules, RESYNC_INTERVAL),
];
/// The tasks of a worker. They change no objects of the cluster but its own pods.
const WORKER_TASKS: &[(AgentTask, Duration)] = &[
    (AgentTask::Endpoints, RESYNC_INTERVAL),
    (AgentTask::Record, RESYNC_INTERVAL),
    (AgentTask::Renewals, RENEWAL_INTERVAL),
    (AgentTask::Mesh, LOCAL_INTERVAL),
    (AgentTask::NameServers, LOCAL_INTERVAL),
    (AgentTask::PolicyRules, RESYNC_INTERVAL),
];
/// The tasks that run after the wall clock was set.
pub const CLOCK_DEPENDENT_TASKS: &[AgentTask] =
    &[AgentTask::Renewals, AgentTask::ExpiredTokens, AgentTask::RemovedNodes, AgentTask::MeshRecords];

struct ScheduledTask {
    task: AgentTask,
    interval: Duration,
    /// Slows down a task that fails or is triggered again and again: while many machines join, or while somebody undoes
    /// its work.
    backoff: Backoff,
    /// The end of the current backoff.
    not_before: Duration,
    has_failed: bool,
    next_run: Duration,
}

/// The tasks of one node. Its methods ignore tasks that this node does not have.
pub struct Schedule(Vec<ScheduledTask>);

impl Schedule {
    /// Returns a schedule in which every task is due.
    pub fn new(is_control_plane: bool) -> Self {
        let tasks = if is_control_plane { CONTROL_PLANE_TASKS } else { WORKER_TASKS };
        let schedule = |&(task, interval): &(AgentTask, Duration)| ScheduledTask {
            task,
            interval,
            backoff: Backoff::new(MIN_RETRY_PAUSE, MAX_RETRY_PAUSE),
            not_before: Duration::ZERO,
            has_failed: false,
            next_run: Duration::ZERO,
        };
        Schedule(tasks.iter().map(schedule).collect())
    }

    /// Returns the tasks to run now, and schedules each of them again after its interval.
    pub fn take_due_tasks(&mut self, now: Duration) -> Vec<AgentTask> {
        let mut due = Vec::new();
        for entry in self.0.iter_mut().filter(|entry| entry.next_run <= now) {
            if now >= entry.not_before + QUIET_PERIOD {
                entry.backoff.reset();
            }
            entry.not_before = now + entry.backoff.next_pause();
            entry.next_run = now + entry.interval;
            entry.has_failed = false;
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

    /// Reschedules a task to `time` if that is earlier, as far as its backoff allows.
    pub fn schedule_earlier(&mut self, task: AgentTask, time: Duration) {
        if let Some(entry) = self.0.iter_mut().find(|entry| entry.task == task) {
            entry.next_run = entry.next_run.min(time.max(entry.not_before));
        }
    }

    /// Schedules a retry after the task's backoff. Returns whether no task before it in the list is failing.
    pub fn record_failure(&mut self, task: AgentTask) -> bool {
        self.0.iter_mut().filter(|entry| entry.task == task).for_each(|entry| entry.has_failed = true);
        self.trigger(&[task]);
        self.0.iter().find(|entry| entry.has_failed).is_some_and(|entry| entry.task == task)
    }

    /// Returns whether the last run of any task failed.
    pub fn has_failures(&self) -> bool {
        self.0.iter().any(|entry| entry.has_failed)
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
    fn worker_has_only_tasks_about_itself() {
        let mut schedule = Schedule::new(false);
        schedule.trigger(CLOCK_DEPENDENT_TASKS);
        assert_eq!(
            schedule.take_due_tasks(START),
            [
                AgentTask::Endpoints,
                AgentTask::Record,
                AgentTask::Renewals,
                AgentTask::Mesh,
                AgentTask::NameServers,
                AgentTask::PolicyRules
            ]
        );
    }

    #[test]
    fn burst_of_changes_runs_a_task_once() {
        let mut schedule = Schedule::new(true);
        schedule.take_due_tasks(START);
        (0..100).for_each(|_| schedule.trigger(&[AgentTask::ExpiredTokens]));
        assert_eq!(schedule.take_due_tasks(START), []);
        assert_eq!(schedule.take_due_tasks(START + 2 * MIN_RETRY_PAUSE), [AgentTask::ExpiredTokens]);
        assert_eq!(schedule.next_run(), START + LOCAL_INTERVAL);
    }

    #[test]
    fn changes_do_not_shorten_the_backoff_of_a_failing_task() {
        let (mut schedule, mut runs) = (Schedule::new(false), 0);
        for tenths in 0..600 {
            if schedule.take_due_tasks(START + Duration::from_millis(100 * tenths)).contains(&AgentTask::Endpoints) {
                runs += 1;
                schedule.record_failure(AgentTask::Endpoints);
            }
            schedule.trigger(&[AgentTask::Endpoints]);
        }
        assert!(schedule.has_failures() && (8..=10).contains(&runs), "{runs} runs in a minute");
        let later = START + RESYNC_INTERVAL;
        schedule.take_due_tasks(later);
        schedule.trigger(&[AgentTask::Endpoints]);
        assert!(!schedule.has_failures() && schedule.next_run() < later + 2 * MIN_RETRY_PAUSE);
    }

    #[test]
    fn distant_deadline_does_not_delay_the_resync() {
        let mut schedule = Schedule::new(true);
        schedule.take_due_tasks(START);
        schedule.schedule_earlier(AgentTask::ExpiredTokens, Duration::MAX);
        assert!(schedule.take_due_tasks(START + RESYNC_INTERVAL).contains(&AgentTask::ExpiredTokens));
    }
}
