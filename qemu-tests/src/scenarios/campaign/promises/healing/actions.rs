//! Carries out what a fix asks for, without a login.

use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};

use super::choosing::{Action, begins_with};
use super::reading::{find_fixes, find_flag};
use crate::scenarios::campaign::cluster::Cluster;
use crate::scenarios::campaign::commands::{Answer, run_bounded};
use crate::scenarios::campaign::ledger::LastingFault;
use crate::scenarios::campaign::lock;
use crate::scenarios::campaign::node::Power;
use crate::transcript::take_last_lines;
use crate::wait::{PollOutcome, await_condition};

/// A drain may take five minutes.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(7 * 60);
const KUBECTL_TIMEOUT: Duration = Duration::from_secs(2 * 60);
/// A fix further up on a console has scrolled off.
const SCREEN_LINES: usize = 25;

/// The error of a command has all that it has printed. A question is answered with `--yes`, and at the last try a
/// refusal with any flag that it names.
pub(super) fn carry_out(cluster: &Cluster, action: &Action, is_last_try: bool) -> Result<()> {
    let find = |name: &String| cluster.find_node(name).with_context(|| format!("{name} was taken away"));
    match action {
        Action::SwitchOn(names) => names.iter().try_for_each(|name| find(name)?.switch_on()),
        Action::Restart(name) => {
            let node = find(name)?;
            node.cut_power(Power::Off)?;
            node.switch_on()
        }
        Action::ApplySettings => {
            let node = cluster.choose_control_plane()?;
            require_success(&cluster.apply_good_settings(&node)?)
        }
        Action::Kubeboot { machine, arguments } => run_kubeboot(cluster, machine, arguments, is_last_try),
        Action::Kubectl(arguments) => {
            let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
            let answer = run_bounded(cluster.kubectl.command(&words), KUBECTL_TIMEOUT)?;
            lock(&cluster.ledger).commands.push((action.to_string(), answer.clone()));
            require_success(&answer)
        }
        Action::Follow { .. } => Ok(()),
        Action::Repair(description) => repair_fault(cluster, description),
    }
}

fn require_success(answer: &Answer) -> Result<()> {
    ensure!(answer.code.is_some(), "it does not end\n{}", answer.text());
    ensure!(answer.is_success(), "{}", answer.text());
    Ok(())
}

fn run_kubeboot(cluster: &Cluster, machine: &str, arguments: &[String], is_last_try: bool) -> Result<()> {
    let node = cluster.find_node(machine).with_context(|| format!("{machine} was taken away"))?;
    let mut words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let mut answer = cluster.command(&node, &words, COMMAND_TIMEOUT)?;
    let flag = find_flag(&answer.text()).filter(|flag| !answer.is_success() && (is_last_try || flag == "--yes"));
    if let Some(flag) = &flag {
        words.push(flag);
        answer = cluster.command(&node, &words, COMMAND_TIMEOUT)?;
    }
    if answer.is_success() && answer.stdout.contains("To restart it now:") {
        words.push("--reboot");
        answer = cluster.command(&node, &words, COMMAND_TIMEOUT)?;
    }
    let takes_etcd_back = begins_with(arguments, "etcd recover") || begins_with(arguments, "etcd restore");
    if takes_etcd_back && (answer.is_success() || answer.text().contains("It may have been done")) {
        // Nobody knows since when the survivor has been behind, but it was not when the cluster was last whole.
        let mut ledger = lock(&cluster.ledger);
        let whole_at = ledger.last_whole.as_ref().filter(|_| begins_with(arguments, "etcd recover")).map(|it| it.time);
        ledger.allow_loss_since(whole_at.unwrap_or(SystemTime::UNIX_EPOCH));
    }
    require_success(&answer)?;
    if begins_with(arguments, "node remove") {
        // A machine that was reset frees its own name in this way, and stays.
        let was_reset = |name: &str| {
            let start = format!("kubeboot --node {name} reset");
            lock(&cluster.ledger).list_new_commands().iter().any(|(line, _)| line.starts_with(&start))
        };
        let removed = arguments.get(2).and_then(|name| cluster.find_node(name));
        if let Some(removed) = removed.filter(|it| it.power() == Power::Lost || !was_reset(&it.name)) {
            cluster.discard_node(&removed);
        }
    }
    Ok(())
}

/// The fault stays in the ledger if its repair fails.
fn repair_fault(cluster: &Cluster, description: &str) -> Result<()> {
    let fault = {
        let faults = &mut lock(&cluster.ledger).lasting_faults;
        let index = faults.iter().position(|fault| fault.description == description);
        faults.remove(index.context("it is repaired already")?)
    };
    let result = (fault.repair)(cluster);
    if result.is_err() {
        lock(&cluster.ledger).lasting_faults.push(fault);
    }
    result
}

/// Runs a command that only shows something, and returns its fixes. With a machine's `status` goes its console.
pub(super) fn read_pointer(cluster: &Cluster, machine: &str, arguments: &[String]) -> Vec<String> {
    let Some(node) = cluster.find_node(machine) else { return Vec::new() };
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let answer = cluster.ask(&node, &words).ok();
    let mut fixes = answer.as_ref().map(|answer| find_fixes(&answer.text())).unwrap_or_default();
    if begins_with(arguments, "status") {
        // The last error of a machine that passes is history.
        if answer.is_some_and(|answer| answer.is_success()) {
            return Vec::new();
        }
        fixes.extend(find_fixes(&take_last_lines(&node.read_console(), SCREEN_LINES)).pop());
    }
    fixes
}

/// Does something that no fix has asked for. A failure shows in the next look at the cluster.
pub(super) fn act_unasked(cluster: &Cluster, action: &Action) {
    cluster.timeline.note(format!("without a printed fix: {action}"));
    if let Err(error) = carry_out(cluster, action, true) {
        cluster.timeline.note(format!("{action} fails: {}", take_last_lines(&format!("{error:#}"), 4)));
    }
}

/// Runs kubeboot against a control plane, although no fix has asked for it.
pub(super) fn command_unasked(cluster: &Cluster, words: &[&str]) {
    if let Ok(node) = cluster.choose_control_plane() {
        let arguments = words.iter().map(ToString::to_string).collect();
        act_unasked(cluster, &Action::Kubeboot { machine: node.name.clone(), arguments });
    }
}

fn repair_unasked(cluster: &Cluster, accept: fn(&LastingFault) -> bool) {
    let describe = |fault: &LastingFault| accept(fault).then(|| fault.description.clone());
    let descriptions: Vec<String> = lock(&cluster.ledger).lasting_faults.iter().filter_map(describe).collect();
    for description in descriptions {
        act_unasked(cluster, &Action::Repair(description));
    }
}

/// Repairs the faults that their events could not end.
pub(super) fn end_overdue_faults(cluster: &Cluster) {
    repair_unasked(cluster, |fault| fault.asked_by.is_empty());
}

/// Switches on what is off, repairs every lasting fault, and removes what is lost.
pub(super) fn end_all_faults(cluster: &Cluster) {
    for node in cluster.list_nodes().iter().filter(|node| node.power() == Power::Off) {
        act_unasked(cluster, &Action::SwitchOn(vec![node.name.clone()]));
        // A repair may need the machine, which another thread starts.
        let has_started = || PollOutcome::from_result(node.with_machine(|_| Ok(())));
        if let Err(error) = await_condition(&format!("{} to start", node.name), has_started) {
            cluster.timeline.note(format!("{error:#}"));
        }
    }
    repair_unasked(cluster, |_| true);
    for node in cluster.list_nodes().iter().filter(|node| node.power() == Power::Lost) {
        command_unasked(cluster, &["node", "remove", &node.name]);
        // If the cluster still counts it, its findings lead to the same command.
        if cluster.find_node(&node.name).is_some() {
            cluster.discard_node(node);
        }
    }
}
