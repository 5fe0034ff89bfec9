//! Measures how long a node's balancer reached no API server.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use model::kubernetes::kubeconfig::BALANCER_URL;

use crate::kubectl::Kubectl;
use crate::scenarios::workload::{derive_node_pod_name, run_on_node};
use crate::wait::{PollOutcome, await_condition};

/// File on a node with the times at which an API server answered through the node's balancer.
const PROBE_LOG: &str = "/run/balancer-probe";
/// File on a node that ends the probe.
const STOP_FILE: &str = "/run/balancer-probe.stop";

/// Starts a loop in a pod on a node. It asks for the API server's readiness through the node's balancer, each time
/// over a new connection, and logs when it gets an answer.
///
/// # Errors
/// The pod does not start, or no API server answers.
pub fn start_probe(kubectl: &Kubectl, node: &str) -> Result<()> {
    let request = format!("wget -q -T 2 --no-check-certificate -O /dev/null {BALANCER_URL}/readyz");
    let log_time = "read -r now rest </proc/uptime && echo \"$now\"";
    let script = format!(
        "for i in $(seq 3000); do [ -e /host{STOP_FILE} ] && break; {request} && {log_time}; usleep 200000; done \
         >/host{PROBE_LOG} 2>/host{PROBE_LOG}.errors &"
    );
    // This starts the node's privileged pod, which is on the host network.
    run_on_node(kubectl, Some(node), &["true"])?;
    kubectl.exec(&derive_node_pod_name(Some(node)), &["sh", "-c", &script])?;
    await_condition("the API server to answer through the balancer", || {
        match run_on_node(kubectl, Some(node), &["cat", PROBE_LOG]) {
            Ok(log) if log.lines().count() > 2 => PollOutcome::Met(()),
            Ok(log) => PollOutcome::Pending(log),
            Err(error) => PollOutcome::Pending(format!("{error:#}")),
        }
    })
}

/// Returns the longest time between two answers, or between the last answer and now. Then stops the probe, because
/// its TLS handshakes take processor time that the API servers need on a small host.
///
/// # Errors
/// The log can't be read, or has no answers.
pub fn measure_longest_outage(kubectl: &Kubectl, node: &str) -> Result<Duration> {
    let script = format!("cat {PROBE_LOG} /proc/uptime && touch {STOP_FILE}");
    let log = run_on_node(kubectl, Some(node), &["sh", "-c", &script])?;
    let times = log.lines().map(|line| line.split(' ').next().unwrap_or_default().parse::<f64>());
    let times = times.collect::<Result<Vec<_>, _>>().with_context(|| format!("the probe on {node} logged: {log}"))?;
    ensure!(times.len() > 2, "the probe on {node} logged no answers: {log}");
    let longest = times.windows(2).map(|pair| pair[1] - pair[0]).fold(0.0, f64::max);
    Ok(Duration::from_secs_f64(longest))
}
