//! A machine for trials. Its files and its choice of a release at boot are real. Its clock moves only while the code
//! waits, and a script says what is wrong at each moment.

use std::cell::{Cell, RefCell};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::LazyLock;
use std::time::Duration;

use base::check::CheckId;
use base::paths;
use base::release::ReleaseVersion;
use base::timeline::StepOutcome;
use common::sys::error::HostError;
use common::sys::files;
use configuration::settings::{Role, Settings};
use model::health::HealthCheckResult;
use model::slots::{ActiveRelease, ReleaseLocation, Slot, SlotContent, SlotEvent, UnusableReleaseError};
use model::upgrade::UpgradeOptions;
use model::upgrade::checks::ReleaseProcess;
use model::upgrade::surroundings::Disturbance;
use model::upgrade::swap::SwapStep;
use model::upgrade::trial::Crash;
use node::cluster::node_removal::{KeepAlive, RemovalStepError};
use node::release::release_store::StoredRelease;
use node::release::sample::TestMachine;
use node::release::staging;
use node::sample_cluster::create_founder;
use node::state::{ThisNode, read_active_release, revision};
use node::upgrade::observer::TrialObserver;
use node::upgrade::probe_pod::ProbePod;
use node::upgrade::trial::TrialSystem;

use crate::boot::slot::activate_release;
use crate::reconfigure::system::SettingsSystem;
use crate::supervisor::Supervisor;
use crate::supervisor::system::System;

const CHECKS: [&str; 11] = [
    "program/containerd",
    "program/kubelet",
    "program/kubeboot-balancer",
    "program/kubeboot-agent",
    "program/kube-proxy",
    "program/flanneld",
    "api",
    "kubelet",
    "dns",
    "new-pod",
    "pod/addon",
];
/// In seconds.
pub const BOOT_TIME: u64 = 50;
pub const DRAIN_TIME: u64 = 100;
const MAX_TASKS: usize = 30;

#[derive(Debug, Clone, PartialEq)]
pub enum Fault {
    Check(&'static str),
    /// A workload of `kube-system` is no longer on the node.
    WorkloadGone,
    /// The program exits once a second.
    Crash(&'static str),
    /// The check `api` fails because of it.
    Surroundings(Disturbance),
    /// The Node is gone, so the checks `kubelet` and `new-pod` fail.
    NodeDeleted,
    /// The kubelet starts the containers of all pods again.
    PodsRestarted,
    /// A step of a swap fails, or the switch to other settings.
    SwapStep,
    /// The programs that read changed settings have not restarted.
    NoRestart,
    /// The kubelet does not report its settings.
    NoEffect,
    Boot,
    /// The boot has failed three times, and is repeated.
    RepeatedBoots,
    /// The same, and the clock was set since.
    ClockSetAfterBoots,
    PowerCut,
    LeaseLost,
    OtherControlPlaneAway,
    Snapshot,
    Drain,
    /// A block of the release in slot A is damaged, and the check `api` fails.
    DamagedFile,
    /// An admin runs `kubeboot rollback`.
    Rollback,
}

/// What a script sees.
pub struct Moment {
    pub second: u64,
    /// Whether the release in slot A runs.
    pub is_new: bool,
    pub active: ActiveRelease,
    /// Whether a revision of the settings is in effect.
    pub has_revision: bool,
}

type Script = Box<dyn Fn(&Moment) -> Option<Fault>>;
struct PowerCut;

pub struct FakeSystem {
    pub machine: TestMachine,
    pub second: Cell<u64>,
    /// What the supervisor has done to the machine and the cluster.
    actions: RefCell<Vec<&'static str>>,
    script: RefCell<Script>,
    is_rebooting: Cell<bool>,
    has_read_boot_time: Cell<bool>,
    pub has_revision: Cell<bool>,
}

impl FakeSystem {
    /// Boots a node from its factory release.
    pub fn boot_node(role: Role) -> Rc<Self> {
        static FOUNDER: LazyLock<ThisNode> = LazyLock::new(|| create_founder(&TestMachine::create().root));
        let system = Rc::new(FakeSystem {
            machine: TestMachine::create().with_records(&FOUNDER, "one", role),
            second: Cell::new(0),
            actions: RefCell::default(),
            script: RefCell::new(Box::new(|_| None)),
            is_rebooting: Cell::new(false),
            has_read_boot_time: Cell::new(false),
            has_revision: Cell::new(false),
        });
        system.boot();
        system
    }

    /// Boots a node, and requests the trial of `file` in slot A.
    pub fn request_trial(
        role: Role,
        mut file: Vec<u8>,
        options: UpgradeOptions,
        emulated: Option<ReleaseVersion>,
    ) -> Rc<Self> {
        let system = Self::boot_node(role);
        let release = system.machine.store_release(&mut file).unwrap();
        staging::request_trial(&system.machine.root, Slot::A, &release, options, emulated, "").unwrap();
        system
    }

    /// Runs the supervisor, through reboots, until it is idle or has to wait. The script's time starts at 0.
    pub fn supervise(self: &Rc<Self>, script: impl Fn(&Moment) -> Option<Fault> + 'static) -> Result<(), String> {
        self.supervise_through_waits(script, 0)
    }

    /// Does the same, but goes on after this many waits.
    pub fn supervise_through_waits(
        self: &Rc<Self>,
        script: impl Fn(&Moment) -> Option<Fault> + 'static,
        mut waits: u32,
    ) -> Result<(), String> {
        self.begin_script(script);
        let start = || Supervisor::new(self.machine.root.clone(), self.clone()).unwrap();
        let mut supervisor = start();
        for _ in 0..MAX_TASKS {
            match catch_unwind(AssertUnwindSafe(|| supervisor.run_next_task())) {
                Ok(Ok(true)) if !self.is_rebooting.take() => continue,
                Ok(Ok(true)) => {}
                Ok(Err(_)) if waits > 0 => {
                    waits -= 1;
                    continue;
                }
                Ok(result) => return result.map(drop).map_err(|error| error.to_string()),
                Err(panic) if panic.is::<PowerCut>() => {}
                Err(panic) => resume_unwind(panic),
            }
            self.boot();
            supervisor = start();
        }
        panic!("the supervisor does not come to rest: {}", self.list_states());
    }

    pub fn begin_script(&self, script: impl Fn(&Moment) -> Option<Fault> + 'static) {
        *self.script.borrow_mut() = Box::new(script);
        self.second.set(0);
        self.actions.take();
    }

    pub fn boot(self: &Rc<Self>) {
        self.has_read_boot_time.set(false);
        files::remove_file(&self.machine.root.path(paths::UPGRADE_PROGRESS)).unwrap();
        activate_release(&self.machine.root, &mut |release| self.mount_release(release)).unwrap();
        self.second.update(|second| second + BOOT_TIME);
    }

    /// Returns the states that the release has had since the request.
    pub fn list_states(&self) -> String {
        let history = self.machine.read_table().history;
        history[1..].iter().map(|entry| entry.state.to_string()).collect::<Vec<_>>().join(" ")
    }

    pub fn list_actions(&self) -> String {
        self.actions.borrow().join(" ")
    }

    pub fn read_slot(&self) -> SlotContent {
        self.machine.read_table().slots[&Slot::A].clone()
    }

    pub fn read_moment(&self) -> Moment {
        let active = read_active_release(&self.machine.root).unwrap();
        let has_revision = self.has_revision.get();
        Moment {
            second: self.second.get(),
            is_new: active.location == ReleaseLocation::Slot(Slot::A),
            active,
            has_revision,
        }
    }

    fn find_fault(&self) -> Option<Fault> {
        self.script.borrow()(&self.read_moment())
    }

    fn act(&self, action: &'static str, fails_with: Fault) -> Result<(), HostError> {
        self.actions.borrow_mut().push(action);
        match self.find_fault() == Some(fails_with) {
            true => Err(HostError::unexpected(format!("the {action} fails"))),
            false => Ok(()),
        }
    }

    fn damage_file(&self) {
        let path = self.machine.release_file(Slot::A);
        let mut file = files::read_optional(&self.machine.root.path(&path)).unwrap().unwrap();
        file[4096..4200].fill(0);
        self.machine.write_file(&path, &file);
    }

    /// Writes the log of a second container for each static pod.
    fn restart_pods(&self) {
        for manifest in files::list_directory(&self.machine.root.path(paths::MANIFESTS)).unwrap() {
            let pod = manifest.file_stem().unwrap().display();
            self.machine.write_file(&format!("/var/log/pods/kube-system_{pod}/probe/1.log"), b"");
        }
    }
}

impl TrialSystem for FakeSystem {
    fn now(&self) -> Duration {
        Duration::from_secs(self.second.get())
    }

    fn sleep(&self, pause: Duration) {
        self.second.update(|second| second + pause.as_secs());
        match self.find_fault() {
            Some(Fault::PowerCut) => resume_unwind(Box::new(PowerCut)),
            Some(Fault::PodsRestarted) => self.restart_pods(),
            Some(Fault::Rollback) => self.machine.record(Slot::A, SlotEvent::RollBack),
            _ => {}
        }
    }

    fn report_step(&self, _: &str, _: StepOutcome, _: Duration) {}

    fn find_disturbance(&self, _: &TrialObserver) -> Option<Disturbance> {
        if let Fault::Surroundings(disturbance) = self.find_fault()? { Some(disturbance) } else { None }
    }

    fn run_checks(&self, observer: &mut TrialObserver) -> Vec<HealthCheckResult> {
        let start_pod = || ProbePod::start(&self.machine.root, &observer.this_node.settings).unwrap();
        observer.probe_pod.get_or_insert_with(start_pod);
        let failing = match self.find_fault() {
            Some(Fault::Check(check)) => check,
            Some(Fault::Surroundings(_)) => "api",
            Some(Fault::DamagedFile) => {
                self.damage_file();
                "api"
            }
            _ => "",
        };
        observer.lacks_node = self.find_fault() == Some(Fault::NodeDeleted);
        let fails = |check: &str| check == failing || (observer.lacks_node && ["kubelet", "new-pod"].contains(&check));
        let run = |check: &str| if fails(check) { Err("no answer".to_owned()) } else { Ok(String::new()) };
        let count = CHECKS.len() - usize::from(self.find_fault() == Some(Fault::WorkloadGone));
        CHECKS[..count].iter().map(|check| HealthCheckResult::new((*check).to_owned(), run(check))).collect()
    }

    fn collect_crashes(&self, _: &mut TrialObserver) -> Vec<Crash> {
        let Some(Fault::Crash(program)) = self.find_fault() else { return Vec::new() };
        vec![Crash { program: program.to_owned(), count: 1, message: "panic".to_owned() }]
    }

    fn is_booting(&self) -> bool {
        false
    }

    fn is_needed_for_quorum(&self) -> bool {
        self.find_fault() == Some(Fault::OtherControlPlaneAway)
    }

    fn reboot(&self) -> Result<(), HostError> {
        self.actions.borrow_mut().push("reboot");
        self.is_rebooting.set(true);
        Ok(())
    }
}

impl System for FakeSystem {
    fn await_health(&self, _: &TrialObserver, _: Duration) -> Result<(), HostError> {
        self.act("recovery", Fault::Check("kubelet"))
    }

    fn read_boot_time(&self) -> u64 {
        // The supervisor asks first at its start.
        let is_running = self.has_read_boot_time.replace(true);
        if is_running && self.find_fault() == Some(Fault::ClockSetAfterBoots) { 3600 } else { 0 }
    }

    fn read_boot_state(&self) -> Result<(Option<String>, u32), HostError> {
        if matches!(self.find_fault(), Some(Fault::RepeatedBoots | Fault::ClockSetAfterBoots)) {
            return Ok((Some("activating".to_owned()), 3));
        }
        let has_failed = matches!(self.find_fault(), Some(Fault::Boot | Fault::Surroundings(_)));
        Ok((Some(if has_failed { "failed" } else { "active" }.to_owned()), 0))
    }

    fn read_last_boot_message(&self) -> String {
        "panic".to_owned()
    }

    fn is_lease_lost(&self, _: &ThisNode, options: &UpgradeOptions) -> Result<bool, HostError> {
        Ok(options.lease.is_some() && self.find_fault() == Some(Fault::LeaseLost))
    }

    fn hand_over_control_plane(&self, _: &ThisNode) -> Result<(), HostError> {
        self.act("handover", Fault::OtherControlPlaneAway)
    }

    fn take_snapshot(&self, _: &ThisNode) -> Result<String, HostError> {
        self.act("snapshot", Fault::Snapshot).map(|()| "upgrade-1".to_owned())
    }

    fn has_other_nodes(&self, _: &ThisNode) -> Result<bool, HostError> {
        Ok(true)
    }

    fn drain_node(&self, _: &ThisNode, _: Duration, _: KeepAlive) -> Result<(), RemovalStepError> {
        self.second.update(|second| second + DRAIN_TIME);
        self.act("drain", Fault::Drain).map_err(RemovalStepError::Failed)
    }

    fn mount_release(&self, release: &StoredRelease) -> Result<PathBuf, UnusableReleaseError> {
        Ok(release.file.clone())
    }

    fn has_verity_error(&self) -> bool {
        false
    }

    /// A swap fails in its first step, or not at all.
    fn run_swap_step(&self, step: SwapStep, _: bool) -> Result<(), Crash> {
        let result = if step == SwapStep::Render { self.act("swap", Fault::SwapStep) } else { Ok(()) };
        result.map_err(|error| Crash { program: "kubeboot".to_owned(), count: 1, message: error.to_string() })
    }
}

impl SettingsSystem for FakeSystem {
    fn switch_settings(&self, _: &ThisNode, (_, to): (&Settings, &Settings), is_return: bool) -> Result<(), HostError> {
        revision::save_effective_settings(&self.machine.root, to)?;
        self.has_revision.set(to.revision.is_some());
        self.act(if is_return { "return" } else { "switch" }, Fault::SwapStep)
    }

    fn check_restart(&self, program: &str, _: [&[ReleaseProcess]; 2]) -> HealthCheckResult {
        let is_old = self.find_fault() == Some(Fault::NoRestart);
        HealthCheckResult::new(CheckId::program(program), if is_old { Err("it is old") } else { Ok(String::new()) })
    }

    fn check_effects(&self, _: &ThisNode) -> Vec<HealthCheckResult> {
        let differs = self.find_fault() == Some(Fault::NoEffect);
        vec![HealthCheckResult::new(
            CheckId::KubeletConfig,
            if differs { Err("it differs") } else { Ok(String::new()) },
        )]
    }
}
