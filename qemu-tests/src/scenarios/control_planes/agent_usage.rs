//! Measures the memory and processor time of kubeboot's agent.

use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::kubectl::Kubectl;
use crate::scenarios::workload::run_on_node;

/// Limit for an agent's resident memory, in kB. `docs/performance.md` has the measurements.
const MAX_AGENT_MEMORY_KB: u64 = 16_000;
/// Limit for an idle agent's use of one processor on a busy host, in percent.
const MAX_AGENT_CPU_PERCENT: f64 = 2.0;

/// The processor time that an agent has used so far, and its machine's uptime at that moment.
pub struct AgentCpuUsage {
    node: &'static str,
    pid: String,
    cpu_time: Duration,
    uptime: Duration,
}

impl AgentCpuUsage {
    fn measure(kubectl: &Kubectl, node: &'static str, pid: &str) -> Result<Self> {
        let text = run_on_node(kubectl, Some(node), &["cat", &format!("/proc/{pid}/stat"), "/proc/uptime"])?;
        // proc(5): after the name in brackets, the 12th and 13th fields are user and system time, in hundredths of a
        // second.
        let parse = || {
            let (stat, uptime) = text.rsplit_once(')')?.1.split_once('\n')?;
            let mut ticks = stat.split_whitespace().skip(11).map(str::parse::<u64>);
            let cpu_time = Duration::from_millis(10 * (ticks.next()?.ok()? + ticks.next()?.ok()?));
            let uptime = Duration::from_secs_f64(uptime.split_whitespace().next()?.parse().ok()?);
            Some((cpu_time, uptime))
        };
        let (cpu_time, uptime) =
            parse().with_context(|| format!("/proc has unexpected values for the agent of {node}: {text}"))?;
        Ok(Self { node, pid: pid.to_owned(), cpu_time, uptime })
    }

    /// Prints how much processor time the agent has used since this measurement, and checks that it is below the
    /// limit.
    ///
    /// # Errors
    /// The agent used more, or has restarted.
    pub fn check_usage_since(&self, kubectl: &Kubectl) -> Result<()> {
        let now = Self::measure(kubectl, self.node, &self.pid)?;
        let (used, time) = (now.cpu_time - self.cpu_time, now.uptime - self.uptime);
        let percent = 100.0 * used.as_secs_f64() / time.as_secs_f64();
        println!(
            "       the agent of {} used {percent:.2} % of a processor for {:.0} s",
            self.node,
            time.as_secs_f64()
        );
        ensure!(
            percent <= MAX_AGENT_CPU_PERCENT,
            "the agent of {} used {percent:.2} % of a processor, at most {MAX_AGENT_CPU_PERCENT} % are allowed",
            self.node
        );
        Ok(())
    }
}

/// Checks the resident memory of the agent on a node. Returns the first measurement of its processor time.
///
/// # Errors
/// The agent does not run, or uses too much memory.
pub fn check_agent_memory(kubectl: &Kubectl, node: &'static str) -> Result<AgentCpuUsage> {
    let run = |command: &[&str]| run_on_node(kubectl, Some(node), command);
    let pid = run(&["systemctl", "show", "kubeboot-agent.service", "--property=MainPID", "--value"])?;
    let status = run(&["cat", &format!("/proc/{}/status", pid.trim())])?;
    let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.trim().strip_suffix(" kB"));
    let resident: u64 = resident.with_context(|| format!("no VmRSS in {status}"))?.trim().parse()?;
    println!("       the agent of {node} has {:.1} MB resident", resident as f64 / 1000.0);
    ensure!(
        resident <= MAX_AGENT_MEMORY_KB,
        "the agent of {node} has {resident} kB resident, at most {MAX_AGENT_MEMORY_KB} kB are allowed"
    );
    AgentCpuUsage::measure(kubectl, node, pid.trim())
}
