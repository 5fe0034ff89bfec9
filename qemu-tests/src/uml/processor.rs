//! Keeps each machine on one of the host's processors, and spreads the machines evenly.
//!
//! A machine's kernel and its processes are processes of the host. They alternate at every system call and page
//! fault, and never run at the same time. On two processors, each change would have to wake the other processor.
//! If the host is a virtual machine itself, that costs an interrupt and a VM exit.
//!
//! The host's scheduler can't move such a machine, so this module does, whenever a machine starts or stops.
//! Otherwise two control planes can starve on one processor while the other one is nearly idle.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result};
use nix::errno::Errno;
use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::{Pid, getsid};

use crate::wait::{CONDITION_TIMEOUT, PollOutcome, wait_until};

/// The running machines of this test run, in the order of their start.
static MACHINES: Mutex<Vec<(Pid, Load)>> = Mutex::new(Vec::new());

/// How much processor time a machine needs, in relation to other machines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Load {
    /// A worker.
    Worker = 1,
    /// A control plane, or a machine whose role is not known.
    ControlPlane = 3,
}

/// A machine's place on the host's processors. Dropping it gives the place to the other machines.
pub struct ReservedProcessor(Pid);

impl ReservedProcessor {
    /// Reserves a processor for the machine whose processes are the session of `kernel`.
    ///
    /// # Errors
    /// The host does not say which processors may be used, or refuses to move a process.
    pub fn reserve(kernel: Pid, load: Load) -> Result<Self> {
        let reservation = Self(kernel);
        change_machines(|machines| machines.push((kernel, load)))?;
        Ok(reservation)
    }

    /// Sets the weight of the machine's session to nine times that of another, or back.
    ///
    /// # Errors
    /// The host's kernel has no autogroups, or the machine has stopped.
    pub fn set_preferred(&self, is_preferred: bool) -> Result<()> {
        set_session_niceness(self.0, if is_preferred { -10 } else { 0 })
    }
}

/// See autogroups in sched(7). A process that has just started is still in the group of this one, until its `setsid`.
fn set_session_niceness(leader: Pid, niceness: i8) -> Result<()> {
    let (path, own) = (format!("/proc/{leader}/autogroup"), fs::read_to_string("/proc/self/autogroup")?);
    wait_until("the machine's session", CONDITION_TIMEOUT, Duration::from_millis(5), || {
        match fs::read_to_string(&path) {
            Ok(group) if group == own => PollOutcome::Pending(group),
            Ok(_) => PollOutcome::Met(()),
            Err(error) => PollOutcome::Impossible(error.to_string()),
        }
    })?;
    fs::write(&path, niceness.to_string()).context(path)
}

impl Drop for ReservedProcessor {
    fn drop(&mut self) {
        if let Err(error) = change_machines(|machines| machines.retain(|(kernel, _)| *kernel != self.0)) {
            println!("       the remaining machines stay on their processors: {error:#}");
        }
    }
}

/// Changes the list of machines, and moves each to its processor.
fn change_machines(change: impl FnOnce(&mut Vec<(Pid, Load)>)) -> Result<()> {
    let mut machines = MACHINES.lock().unwrap_or_else(PoisonError::into_inner);
    change(&mut machines);
    spread_machines(&machines.iter().map(|(kernel, load)| (*kernel, *load as u64)).collect::<Vec<_>>())
}

fn spread_machines(machines: &[(Pid, u64)]) -> Result<()> {
    let allowed = sched_getaffinity(Pid::from_raw(0)).context("can't read which processors may be used")?;
    let usable: Vec<usize> = (0..CpuSet::count()).filter(|number| allowed.is_set(*number).unwrap_or(false)).collect();
    assign_processors(machines, &usable).into_iter().try_for_each(|(kernel, number)| move_session(kernel, number))
}

/// Spreads the machines by what they have needed lately, in place of their roles. An idle control plane with every add-on
/// needs a third of a processor, so one that boots beside another starves both, while a third one has time to spare.
#[derive(Default)]
pub struct DemandBalancer {
    /// For each process, the nanoseconds in which it has run or waited for a processor.
    demands: BTreeMap<Pid, u64>,
}

impl DemandBalancer {
    /// Spreads the machines every two seconds, until the result is dropped or the host refuses it.
    #[must_use]
    pub fn spread_until_dropped() -> mpsc::Sender<()> {
        let (guard, end) = mpsc::channel();
        std::thread::spawn(move || {
            let mut balancer = Self::default();
            while end.recv_timeout(Duration::from_secs(2)) == Err(RecvTimeoutError::Timeout) {
                if let Err(error) = balancer.spread() {
                    return println!("       the machines stay on their processors: {error:#}");
                }
            }
        });
        guard
    }

    /// Moves the machines by their demand since the last call.
    fn spread(&mut self) -> Result<()> {
        let machines = MACHINES.lock().unwrap_or_else(PoisonError::into_inner);
        let earlier = std::mem::take(&mut self.demands);
        let mut loads: BTreeMap<Pid, u64> = machines.iter().map(|(kernel, load)| (*kernel, *load as u64)).collect();
        for process in list_ids("/proc") {
            let Some(load) = getsid(Some(process)).ok().and_then(|kernel| loads.get_mut(&kernel)) else { continue };
            // See sched-stats in the kernel's documentation. A process that has ended adds nothing.
            let statistics = fs::read_to_string(format!("/proc/{process}/schedstat")).unwrap_or_default();
            let demand: u64 = statistics.split(' ').take(2).filter_map(|field| field.parse::<u64>().ok()).sum();
            *load += demand.saturating_sub(earlier.get(&process).copied().unwrap_or(0));
            self.demands.insert(process, demand);
        }
        spread_machines(&loads.into_iter().collect::<Vec<_>>())
    }
}

/// Gives each machine the processor with the least load so far, the heaviest machines first.
fn assign_processors(machines: &[(Pid, u64)], usable: &[usize]) -> BTreeMap<Pid, usize> {
    let mut machines = machines.to_vec();
    machines.sort_by_key(|(_, load)| Reverse(*load));
    let mut totals: BTreeMap<usize, u64> = usable.iter().map(|number| (*number, 0)).collect();
    let assign = |(kernel, load): (Pid, u64)| {
        let (number, total) = totals.iter_mut().min_by_key(|(_, total)| **total)?;
        *total += load;
        Some((kernel, *number))
    };
    machines.into_iter().filter_map(assign).collect()
}

/// Moves all threads of a session to one processor. The leader moves first, because new processes inherit from it.
fn move_session(leader: Pid, number: usize) -> Result<()> {
    let mut processor = CpuSet::new();
    processor.set(number).with_context(|| format!("there is no processor {number}"))?;
    let move_thread = |thread| match sched_setaffinity(thread, &processor) {
        Ok(()) | Err(Errno::ESRCH) => Ok(()),
        Err(error) => Err(error).with_context(|| format!("can't move thread {thread} to processor {number}")),
    };
    move_thread(leader)?;
    let processes = list_ids("/proc").into_iter().filter(|process| getsid(Some(*process)) == Ok(leader));
    processes.flat_map(|process| list_ids(&format!("/proc/{process}/task"))).try_for_each(move_thread)
}

/// Returns the processes or threads in a folder of `/proc`. The folder of a process that has ended has none.
fn list_ids(folder: &str) -> Vec<Pid> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).map(Pid::from_raw).collect()
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::process::{Command, Stdio};

    use super::Load::{ControlPlane, Worker};
    use super::*;

    fn assign(loads: &[Load], usable: &[usize]) -> Vec<usize> {
        let machines: Vec<_> = (1..).map(Pid::from_raw).zip(loads.iter().map(|load| *load as u64)).collect();
        assign_processors(&machines, usable).into_values().collect()
    }

    #[test]
    fn workers_go_where_fewer_control_planes_run() {
        assert_eq!(assign(&[ControlPlane, Worker, Worker, ControlPlane, ControlPlane], &[1, 3]), [1, 3, 3, 3, 1]);
    }

    #[test]
    fn two_remaining_control_planes_get_a_processor_each() {
        assert_eq!(assign(&[ControlPlane, Worker, Worker, ControlPlane], &[0, 1]), [0, 0, 1, 1]);
    }

    #[test]
    fn niceness_goes_to_the_session_of_a_process_that_has_just_started() {
        let Ok(own) = fs::read_to_string("/proc/self/autogroup") else { return };
        let mut session = Command::new("setpriv").args(["setsid", "cat"]).stdin(Stdio::piped()).spawn().unwrap();
        set_session_niceness(Pid::from_raw(session.id().try_into().unwrap()), 7).unwrap();
        assert!(fs::read_to_string(format!("/proc/{}/autogroup", session.id())).unwrap().ends_with("nice 7\n"));
        assert_eq!(fs::read_to_string("/proc/self/autogroup").unwrap(), own);
        session.wait().unwrap();
    }

    #[test]
    fn move_reaches_every_process_of_the_session() {
        let mut command = Command::new("setsid");
        command.args(["sh", "-c", "sh -c 'echo $$; read -r line'; true"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut session = command.spawn().unwrap();
        let child = BufReader::new(session.stdout.take().unwrap()).lines().next().unwrap().unwrap();
        let (leader, child) = (Pid::from_raw(session.id().try_into().unwrap()), Pid::from_raw(child.parse().unwrap()));
        let number = nix::sched::sched_getcpu().unwrap();
        let mut expected = CpuSet::new();
        expected.set(number).unwrap();
        move_session(leader, number).unwrap();
        assert_eq!([leader, child].map(|process| sched_getaffinity(process).unwrap()), [expected; 2]);
        // This closes the shells' input, which ends them.
        session.wait().unwrap();
    }
}
