//! Checks whether this machine can become a node, or remain one. Each check is a pure function of [`Facts`] and
//! [`Settings`]. All checks run, so that the report lists all findings at once, each with its fix.
//!
//! A check that could not run ([`CheckOutcome::Unchecked`]) has neither passed nor failed, and stops nothing.

use Severity::{Error, Warning};
use configuration::settings::{Role, Settings};
use serde::Serialize;

use crate::facts::{Fact, Facts};

mod identity;
mod machine;
mod network;
mod report;
mod storage;
#[cfg(test)]
mod tests;

pub use machine::find_memory_needs;
pub use machine::is_clock_doubtful;
pub use report::PreflightReport;

/// How serious a finding is, from the least to the most serious.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Severity {
    /// The node works, but worse than it could.
    Warning,
    /// The node can't work, so kubeboot sets nothing up.
    Error,
}

/// A problem that a check reports.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// How serious it is.
    pub severity: Severity,
    /// The problem, with figures and names.
    pub problem: String,
    /// How to fix it.
    pub fix: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CheckOutcome {
    /// There is no problem.
    Pass,
    /// One or more findings.
    Findings(Vec<Finding>),
    /// The check could not run, for this reason.
    Unchecked(String),
}

#[derive(Debug, Clone, Copy)]
pub struct PreflightCheck {
    /// Short name, as documented in `docs/troubleshooting.md`.
    pub name: &'static str,
    /// The worst severity of its findings.
    pub severity: Severity,
    /// The worst severity on a machine that is already a node. Some findings make a new node useless, but should
    /// not stop a node that has work to do.
    pub severity_on_node: Severity,
    /// The roles to which it applies.
    pub roles: &'static [Role],
    /// Why it matters.
    pub why: &'static str,
    /// Checks the machine.
    pub run: fn(&CheckContext) -> CheckOutcome,
}

/// The input of a check.
#[derive(Debug, Clone, Copy)]
pub struct CheckContext<'a> {
    /// Facts about the machine.
    pub facts: &'a Facts,
    /// The settings in effect.
    pub settings: &'a Settings,
    /// What the machine is to become.
    pub role: Role,
}

/// Returns why pods could not work with the MTU of these settings.
pub fn find_mtu_error(facts: &Facts, settings: &Settings) -> Option<String> {
    let context = CheckContext { facts, settings, role: Role::Worker };
    let CheckOutcome::Findings(findings) = network::check_mtu(&context) else { return None };
    findings.into_iter().find(|finding| finding.severity == Severity::Error).map(|finding| finding.problem)
}

/// Says which address of the machine or of its network `api.address` or the pool would take.
pub fn find_address_conflict(facts: &Facts, settings: &Settings) -> Option<String> {
    network::find_taken_address(&CheckContext { facts, settings, role: Role::Worker }).map(|finding| finding.problem)
}

const ALL_ROLES: &[Role] = &[Role::Init, Role::ControlPlane, Role::Worker];
const CONTROL_PLANE_ROLES: &[Role] = &[Role::Init, Role::ControlPlane];

/// Defines a check whose findings are as serious on a node as on a new machine.
const fn define_check(
    name: &'static str,
    severity: Severity,
    why: &'static str,
    run: fn(&CheckContext) -> CheckOutcome,
) -> PreflightCheck {
    PreflightCheck { name, severity, severity_on_node: severity, roles: ALL_ROLES, why, run }
}

/// Defines a check whose errors are only warnings on a machine that is already a node.
const fn define_new_node_check(
    name: &'static str,
    why: &'static str,
    run: fn(&CheckContext) -> CheckOutcome,
) -> PreflightCheck {
    PreflightCheck { name, severity: Severity::Error, severity_on_node: Severity::Warning, roles: ALL_ROLES, why, run }
}

const fn limit_to_control_planes(check: PreflightCheck) -> PreflightCheck {
    PreflightCheck { roles: CONTROL_PLANE_ROLES, ..check }
}

/// Every check, in the order of the report: the machine, its disk, its names, its network.
pub const CHECKS: &[PreflightCheck] = &[
    define_check(
        "container",
        Error,
        "The kubelet needs a kernel, a cgroup tree and mounts of its own",
        machine::check_container,
    ),
    define_check(
        "kernel-version",
        Error,
        "kube-proxy's nftables mode and cgroup v2 need a recent kernel",
        machine::check_kernel_version,
    ),
    define_check(
        "kernel-modules",
        Error,
        "Pods' file systems, networks and Services need kernel modules",
        machine::check_kernel_modules,
    ),
    define_check(
        "cgroup-controllers",
        Error,
        "The kubelet limits and accounts for pods by cgroup v2 controllers",
        machine::check_cgroup_controllers,
    ),
    define_new_node_check("memory", "A node without enough memory kills its own services", machine::check_memory),
    limit_to_control_planes(define_check(
        "cpus",
        Warning,
        "A control plane on one CPU is slow to start and to answer",
        machine::check_cpus,
    )),
    define_check("swap", Error, "The kubelet refuses to start while swap is on", machine::check_swap),
    define_check("clock", Error, "Certificates are valid only between two dates", machine::check_clock),
    define_check("var-file-system", Error, "The node's identity and data are on /var", storage::check_var_file_system),
    define_new_node_check(
        "var-space",
        "etcd, images and logs fill /var; the kubelet evicts pods when it gets full",
        storage::check_var_space,
    ),
    limit_to_control_planes(define_new_node_check(
        "var-latency",
        "etcd writes each change to disk before it answers; with a slow disk it loses its leader",
        storage::check_write_latency,
    )),
    define_check(
        "active-release",
        Error,
        "Every program of the node runs from the mounted release",
        identity::check_active_release,
    ),
    define_check(
        "machine-id",
        Error,
        "Machines with the same id get the same address, and their logs get mixed up",
        identity::check_machine_id,
    ),
    define_check("host-name", Error, "A node's name must be an RFC 1123 subdomain", identity::check_host_name),
    define_new_node_check(
        "network-config",
        "A node keeps its first address, so the configuration must apply before the first boot",
        network::check_network_config,
    ),
    define_check(
        "node-address",
        Error,
        "Other nodes and the API server reach this node at its address",
        network::check_node_address,
    ),
    define_new_node_check(
        "network-overlap",
        "An address that belongs to two networks can't be reached reliably",
        network::check_network_overlap,
    ),
    define_check(
        "public-address",
        Warning,
        "VXLAN authenticates no sender, so whoever reaches its port can send packets to every pod",
        network::check_public_address,
    ),
    define_check("ports", Error, "The node's services listen on fixed ports", network::check_ports),
    define_check(
        "name-servers",
        Warning,
        "CoreDNS asks the name servers for every name outside the cluster",
        network::check_name_servers,
    ),
    define_new_node_check("mtu", "A packet larger than the path allows is dropped silently", network::check_mtu),
    define_check(
        "boot-counting",
        Warning,
        "A machine returns from an OS image that does not start only if its boots are counted",
        machine::check_boot_counting,
    ),
];

/// Runs every check that applies to `role`.
pub fn run_checks(facts: &Facts, settings: &Settings, role: Role) -> PreflightReport {
    let context = CheckContext { facts, settings, role };
    let results = CHECKS.iter().filter(|check| check.roles.contains(&role)).map(|check| {
        let worst = if facts.belongs_to_cluster { check.severity_on_node } else { check.severity };
        let outcome = match (check.run)(&context) {
            CheckOutcome::Findings(mut findings) => {
                findings.iter_mut().for_each(|finding| finding.severity = finding.severity.min(worst));
                CheckOutcome::Findings(findings)
            }
            other => other,
        };
        (check, outcome)
    });
    PreflightReport::new(role, results.collect())
}

fn error(problem: impl Into<String>, fix: impl Into<String>) -> Finding {
    Finding { severity: Error, problem: problem.into(), fix: fix.into() }
}

fn warning(problem: impl Into<String>, fix: impl Into<String>) -> Finding {
    Finding { severity: Warning, problem: problem.into(), fix: fix.into() }
}

/// Checks a fact if it is known; otherwise the outcome is [`CheckOutcome::Unchecked`].
fn check_if_known<T>(fact: &Fact<T>, check: impl FnOnce(&T) -> CheckOutcome) -> CheckOutcome {
    match fact {
        Fact::Known(value) => check(value),
        Fact::Unknown(why) => CheckOutcome::Unchecked(why.clone()),
    }
}

impl From<Vec<Finding>> for CheckOutcome {
    fn from(findings: Vec<Finding>) -> Self {
        if findings.is_empty() { CheckOutcome::Pass } else { CheckOutcome::Findings(findings) }
    }
}

impl From<Finding> for CheckOutcome {
    fn from(finding: Finding) -> Self {
        CheckOutcome::Findings(vec![finding])
    }
}

/// Formats a number of bytes: `2 GiB`, `1.5 GiB`, `512 MiB`. It rounds down, so that too little never looks like
/// enough.
pub fn format_size(bytes: u64) -> String {
    const UNITS: [(&str, u32); 3] = [("GiB", 30), ("MiB", 20), ("KiB", 10)];
    let Some((unit, shift)) = UNITS.into_iter().find(|(_, shift)| bytes >> shift > 0) else {
        return format!("{bytes} bytes");
    };
    let (whole, tenths) = (bytes >> shift, ((bytes & ((1 << shift) - 1)) * 10) >> shift);
    if whole < 10 && tenths > 0 { format!("{whole}.{tenths} {unit}") } else { format!("{whole} {unit}") }
}
