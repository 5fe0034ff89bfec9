//! Measures how long a machine takes to become Ready, as a multiple of a baseline: the same binaries, all
//! started at once as plain processes, with all files created beforehand and no static pods.
//!
//! Both times run from the start of `kubeboot-slot.service`, the first unit after `/var` is mounted, until the
//! host first sees `/readyz` succeed and the node Ready.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use image_builder::command::capture_output;
use serde_json::Value;

use crate::disk::{self, MountedVar};
use crate::kubectl::{Kubectl, check_readyz};
use crate::lab::Lab;
use crate::machine::{Backend, Machine};
use crate::runner;
use crate::scenario::{ONE_MACHINE, READY_TIMEOUT, TestEnvironment, stop_machine};
use crate::wait::{PollOutcome, wait_until};

mod addons;
mod baseline;
mod first_name;
mod install;
mod kubeadm;
mod swap;

pub use addons::measure_addons;
pub use first_name::compare_with_kubeadm;
pub use install::measure_installations;
pub use swap::measure_swap;

/// How many pairs of boot and baseline are measured.
const MEASURED_PAIRS: usize = 5;
/// How often the host checks for readiness.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Measures boots and baselines alternately. Prints each pair and the ratio of the medians.
///
/// # Errors
/// A machine does not become Ready.
pub fn measure_boots(lab: &Lab, backend: &dyn Backend, seed: u64) -> Result<()> {
    let mut env = TestEnvironment::new(lab, backend, ONE_MACHINE, lab.folder.join("benchmark"), seed)?;
    let baseline = baseline::prepare_baseline(&mut env)?;
    println!("boot to Ready, and the baseline, in seconds on {}", backend.name());
    let measure_boot = |env: &mut TestEnvironment| measure_founder_boot(env).context("a founder's first boot");
    compare_in_pairs(&mut env, measure_boot, |env| baseline.measure_boot(env).context("the baseline"))
}

/// Measures kubeboot and something else alternately. Prints each pair and the ratio of the medians.
fn compare_in_pairs(
    env: &mut TestEnvironment,
    measure_own: impl Fn(&mut TestEnvironment) -> Result<f64>,
    measure_other: impl Fn(&mut TestEnvironment) -> Result<f64>,
) -> Result<()> {
    let (mut own, mut other) = (Vec::new(), Vec::new());
    for pair in 1..=MEASURED_PAIRS {
        own.push(measure_own(env)?);
        other.push(measure_other(env)?);
        if pair == 1 {
            let logs = runner::save_logs(&env.folder, Duration::from_secs_f64(own[0]))?;
            println!("timelines and journals of the first pair: {}", logs.display());
        }
        println!("pair {pair}: {:6.1} {:6.1}", own[pair - 1], other[pair - 1]);
    }
    let (own, other) = (find_median(&mut own), find_median(&mut other));
    println!("median: {own:6.1} {other:6.1}, ratio {:.2}", own / other);
    Ok(())
}

/// Measures the first boot of a founder, in seconds.
fn measure_founder_boot(env: &mut TestEnvironment) -> Result<f64> {
    let disk = env.create_disk()?;
    let spec = env.build_init_spec(&disk);
    let power_on = Instant::now();
    let mut machine = env.start_machine(spec)?;
    let kubectl = env.await_admin_kubectl(&*machine)?;
    measure_time_to_ready(&mut *machine, &kubectl, power_on, &disk)
}

/// Waits until the machine is Ready and stops it. Returns the seconds since the start of the first unit after
/// `/var` was mounted.
fn measure_time_to_ready(machine: &mut dyn Machine, kubectl: &Kubectl, power_on: Instant, disk: &Path) -> Result<f64> {
    // A single raw request: `kubectl get nodes` would first discover the API's resources, while the machine is at
    // its busiest.
    let nodes = ["get", "--raw", "/api/v1/nodes"];
    let endpoint = machine.api_endpoint();
    wait_until("/readyz", READY_TIMEOUT, POLL_INTERVAL, || {
        PollOutcome::from_result(check_readyz(endpoint.network_namespace.as_deref(), &endpoint.url))
    })?;
    wait_until("a Ready node", READY_TIMEOUT, POLL_INTERVAL, || {
        match kubectl.run(&nodes).and_then(|list| parse_ready_condition(&list)) {
            Ok(status) if status == "True" => PollOutcome::Met(()),
            Ok(status) => PollOutcome::Pending(format!("the node's condition Ready is {status:?}")),
            Err(error) => PollOutcome::Pending(format!("{error:#}")),
        }
    })?;
    let ready = power_on.elapsed().as_secs_f64();
    stop_machine(machine)?;
    Ok(ready - read_first_unit_time(disk)?)
}

/// Reads the status of the condition Ready of the only node in a NodeList. It is empty if there is none yet.
fn parse_ready_condition(list: &str) -> Result<String> {
    let list: Value = serde_json::from_str(list).context("the list of nodes is no JSON")?;
    let conditions = list.pointer("/items/0/status/conditions").and_then(Value::as_array);
    let ready = conditions.and_then(|all| all.iter().find(|condition| condition["type"] == "Ready"));
    Ok(ready.and_then(|condition| condition["status"].as_str()).unwrap_or_default().to_owned())
}

/// Reads from the journal when the first unit after `/var` started in the last boot, in seconds since the
/// kernel started.
fn read_first_unit_time(disk: &Path) -> Result<f64> {
    let var = MountedVar::mount_read_only(disk)?;
    let mut journalctl = Command::new("journalctl");
    journalctl.arg("-D").arg(var.host_path("/var/log/journal"));
    journalctl.args(["-b", "0", "-u", "kubeboot-slot.service", "-o", "json", "--no-pager"]);
    let lines = capture_output(&mut journalctl, "read a machine's journal")?;
    let first = lines.lines().next().context("the journal has no entry of kubeboot-slot.service")?;
    let entry: Value = serde_json::from_str(first).context("the output of journalctl is no JSON")?;
    let microseconds = entry["__MONOTONIC_TIMESTAMP"].as_str().and_then(|text| text.parse::<f64>().ok());
    Ok(microseconds.context("the journal's entry has no time")? / 1e6)
}

/// Returns the middle value of an odd number of values.
fn find_median(values: &mut [f64]) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// Copies a disk for one boot.
fn copy_boot_disk(env: &TestEnvironment, base: &Path, name: &str) -> Result<PathBuf> {
    let disk = env.folder.join(format!("{name}-boot.raw"));
    if disk.exists() {
        fs::remove_file(&disk).with_context(|| format!("can't remove {}", disk.display()))?;
    }
    disk::copy_disk(base, &disk)?;
    Ok(disk)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ready_condition_is_read_from_the_node_list() {
        let list = |conditions: &str| {
            parse_ready_condition(&format!("{{\"items\":[{{\"status\":{{\"conditions\":{conditions}}}}}]}}")).unwrap()
        };
        assert_eq!(list(r#"[{"type":"DiskPressure","status":"False"},{"type":"Ready","status":"True"}]"#), "True");
        assert_eq!(list("[]"), "");
        assert_eq!(parse_ready_condition("{\"items\":[]}").unwrap(), "");
        assert!(parse_ready_condition("Unauthorized").is_err());
    }

    #[test]
    fn median_is_the_middle_value() {
        assert!((find_median(&mut [9.0, 1.0, 5.0, 7.0, 3.0]) - 5.0).abs() < f64::EPSILON);
    }
}
