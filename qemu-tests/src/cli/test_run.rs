//! Runs the stages of a run: in each, the checks beside the builds, and then the scenarios.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use image_builder::cache::Cache;
use image_builder::components::build_conformance_tests;
use image_builder::host;

use super::results::Results;
use super::selection::Stage;
use super::{BackendKind, CliOptions, TOO_LATE, prepare};
use crate::checks::{self, Check, CheckOptions};
use crate::cleanup::CleanupProcess;
use crate::cli::prepare::check_prerequisites;
use crate::lab::{Lab, Labs};
use crate::level::Level;
use crate::machine::Backend;
use crate::qemu::QemuBackend;
use crate::released::has_commit;
use crate::runner::{self, Deadline, HostCapacity, JobOutcome, ScenarioJob};
use crate::summary::RunSummary;
use crate::test_image::{TestRelease, build_test_image};
use crate::timeout;
use crate::uml::processor::DemandBalancer;
use crate::uml::{self, Uml};

/// How many bytes must be free in /dev/shm to keep disks there: enough for the disks of two machines and for the
/// bootstrapped one that scenarios copy.
const MIN_SHM_FOR_DISKS: u64 = 8 << 30;

/// The highest median of founders' time until Ready, as a multiple of the time until kubeboot's first unit in the same
/// boot. A slow host lengthens both. Most boots have 3 to 8, and one in QEMU may have 18.
const MAX_BOOT_TIME_RATIO: f64 = 20.0;

/// The reason why a scenario is left out with `--backend`.
pub(super) const UNSUPPORTED: &str = "this kind of machine can't run them";

/// Runs the stages. `left_out` are the names of other tests, each with the reason.
pub(super) fn run_stages(
    options: &CliOptions,
    mut stages: Vec<Stage>,
    left_out: &[(&'static str, &str)],
) -> Result<RunSummary> {
    let start = Instant::now();
    let results = Results::begin(options, &mut stages)?;
    let mut runner =
        StageRunner { options, deadline: options.deadline(start), results, labs: Arc::default(), test_run: None };
    left_out.iter().for_each(|(name, reason)| runner.results.summary.add_not_run(name, reason));
    runner.check_released_commits(&stages)?;
    for stage in stages {
        runner.run_stage(stage)?;
    }
    runner.check_boot_times();
    runner.results.summary.durations.insert(0, format!("{} s in all", start.elapsed().as_secs()));
    runner.results.finish(options)
}

/// What the stages of a run share.
struct StageRunner<'a> {
    options: &'a CliOptions,
    deadline: Deadline,
    results: Results,
    labs: Arc<Labs>,
    /// It starts with the first scenario.
    test_run: Option<Arc<TestRun>>,
}

impl StageRunner<'_> {
    /// Without a released commit, its scenarios start from the checkout's image. That is no proof for a gate.
    fn check_released_commits(&mut self, stages: &[Stage]) -> Result<()> {
        let jobs = stages.iter().flat_map(|stage| &stage.jobs);
        let commits: BTreeSet<_> = jobs.filter_map(|job| job.scenario.requirements.release.commit()).collect();
        for commit in commits.into_iter().filter(|commit| !has_commit(commit)) {
            ensure!(
                !self.options.gate,
                "the gate upgrades machines of commit {commit:.8}, which this copy lacks. Nothing has run. Fix: git \
                 fetch --unshallow, or use a clone in place of a source archive"
            );
            let reason = format!("this copy lacks commit {commit:.7} (git fetch --unshallow gets it)");
            let name = "the released programs: their scenario started from this checkout's image";
            self.results.summary.add_not_run(name, &reason);
        }
        Ok(())
    }

    fn run_stage(&mut self, Stage { name, checks, mut jobs }: Stage) -> Result<()> {
        let start = Instant::now();
        // A scenario that is too late needs no image.
        for job in jobs.extract_if(.., |job| !self.deadline.allows(Level::of_scenario(job.scenario), start)) {
            self.results.add_outcome(job, JobOutcome::TooLate);
        }
        let lacks_lab = |job: &ScenarioJob| job.scenario.requirements.releases().any(|it| !self.labs.contains_key(&it));
        let mut builds = prepare::start_builds(self.options, jobs.iter().copied().filter(lacks_lab).collect());
        self.run_checks(checks);
        let checks_end = start.elapsed().as_secs();
        // A nice value counts only within a session, and each machine of user-mode Linux has its own. It would lose half
        // of its processor to a build.
        builds.wait();
        self.add_labs(&jobs)?;
        let builds_end = start.elapsed().as_secs();
        self.run_scenarios(jobs);
        let end = start.elapsed().as_secs();
        let (builds, machines) = (builds_end - checks_end, end - builds_end);
        let time = format!("{name}: {end} s (checks {checks_end} s, further builds {builds} s, machines {machines} s)");
        println!("{time}");
        self.results.summary.durations.push(time);
        Ok(())
    }

    fn run_checks(&mut self, checks: Vec<&'static Check>) {
        let options = CheckOptions { profile: self.options.profile(), level: self.options.level() };
        for check in checks {
            if !self.deadline.allows(check.level, Instant::now()) {
                self.results.summary.add_not_run(check.name, TOO_LATE);
            } else if let Some(duration) = checks::run_check(check, options, &mut self.results.summary) {
                self.results.add_pass(check.name, duration);
            }
        }
    }

    fn run_scenarios(&mut self, mut jobs: Vec<ScenarioJob>) {
        // A scenario of a fixed list stays, and fails with the reason.
        let is_fixed =
            |job: &ScenarioJob| self.options.runs_levels() && Level::of_scenario(job.scenario) < Level::Rotation;
        for job in
            jobs.extract_if(.., |job| !is_fixed(job) && runner::select_backend(&self.labs, job.scenario).is_err())
        {
            self.results.summary.add_not_run(job.scenario.name, UNSUPPORTED);
        }
        if jobs.is_empty() {
            return;
        }
        let mut capacity = HostCapacity::available();
        let _spreading = self.options.crowded.then(|| {
            capacity.processors *= 2;
            DemandBalancer::spread_until_dropped()
        });
        let HostCapacity { processors, memory_mib } = capacity;
        println!("{} scenarios, {processors} processors, {memory_mib} MiB for machines", jobs.len());
        runner::run_jobs(&self.labs, jobs, capacity, self.deadline, |job, outcome| {
            self.results.add_outcome(job, outcome)
        });
    }

    /// Adds the labs that the jobs need and that earlier stages have not made. This builds their images.
    fn add_labs(&mut self, jobs: &[ScenarioJob]) -> Result<()> {
        let run = match &self.test_run {
            _ if jobs.is_empty() => return Ok(()),
            Some(run) => Arc::clone(run),
            // The start may install packages.
            None => Arc::new(timeout::run_with_timeout(checks::CHECK_TIMEOUT, "apt-get", TestRun::start)?),
        };
        self.test_run = Some(Arc::clone(&run));
        let mut releases: BTreeSet<_> = jobs.iter().flat_map(|job| job.scenario.requirements.releases()).collect();
        releases.retain(|release| !self.labs.contains_key(release));
        let needs_conformance_tests = jobs.iter().any(|job| job.scenario.requirements.conformance_tests);
        let (mut labs, options) = (Labs::clone(&self.labs), self.options.clone());
        let cache = run.cache.root().display().to_string();
        let labs = timeout::run_with_timeout(checks::BUILD_TIMEOUT, &cache, move || {
            // Building them while machines run would slow these down.
            if needs_conformance_tests {
                build_conformance_tests(&run.cache)?;
            }
            for release in releases {
                labs.insert(release, Arc::new(run.prepare_lab(&options, release)?));
            }
            Ok(labs)
        });
        self.labs = Arc::new(labs.context("can't build the images and kernels for machines")?);
        Ok(())
    }

    /// Reports how long the founders took to become Ready, and fails a run of the fixed lists in which they were slow.
    fn check_boot_times(&mut self) {
        let Some(median) = find_median(self.labs.values().flat_map(|lab| lab.boot_time_ratios()).collect()) else {
            return;
        };
        let boots = format!("founders Ready after {median:.1} times the time until kubeboot's first unit");
        // The median of chosen scenarios may be that of one which holds its founder up on purpose.
        if self.options.runs_levels() && median > MAX_BOOT_TIME_RATIO {
            let failure = format!("Boots are slow: {boots}, expected at most {MAX_BOOT_TIME_RATIO}");
            println!("[FAIL]         {failure}");
            self.results.add_failure(failure);
        }
        self.results.summary.durations.push(boots);
    }
}

fn find_median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    Some(values.get(values.len() / 2)?.midpoint(values[(values.len() - 1) / 2]))
}

/// A run with machines: its directories, and the processes that remove them at the end.
pub(super) struct TestRun {
    cache: Cache,
    folder: PathBuf,
    large_disk_folder: PathBuf,
    _cleanups: [CleanupProcess; 2],
}

impl TestRun {
    pub(super) fn start() -> Result<Self> {
        check_prerequisites()?;
        host::ensure_packages(&["curl", "fdisk", "iproute2", "nftables", "systemd", "util-linux"])?;
        let cache = Cache::open()?;
        let [folder, large_disk_folder] = [choose_disk_folder(cache.root()), cache.root().join("large-disks")]
            .map(|parent| parent.join(std::process::id().to_string()));
        let cleanups = [CleanupProcess::start(&folder)?, CleanupProcess::start(&large_disk_folder)?];
        Ok(Self { cache, folder, large_disk_folder, _cleanups: cleanups })
    }

    /// Prepares everything that machines with this release need.
    pub(super) fn prepare_lab(&self, options: &CliOptions, release: TestRelease) -> Result<Lab> {
        let existing_image = options.image.clone().filter(|_| release == TestRelease::Default);
        let test_image = build_test_image(&self.cache, release, options.profile(), existing_image)?;
        let mut backends: Vec<Box<dyn Backend>> = Vec::new();
        // User-mode Linux is quicker and comes first: a scenario gets the first backend that offers what it needs.
        if options.backend != Some(BackendKind::Qemu) {
            uml::mapping_limit::raise_mapping_limit();
            let (initrd, cmdline) = (test_image.image.initrd(), test_image.image.command_line()?);
            backends.push(Box::new(Uml { kernel: uml::kernel::get_or_build()?, initrd, cmdline }));
        }
        if options.backend != Some(BackendKind::Uml) {
            backends.push(Box::new(QemuBackend::new(&self.cache, test_image.tools.clone(), test_image.image.clone())?));
        }
        Lab::new(release, &test_image, backends, self.folder.join(release.name()), self.large_disk_folder.clone())
    }
}

/// Chooses the directory for the machines' disks: in memory if there is enough. On a busy host's disk, each flush
/// of a guest would take tenths of a second, and etcd would wait for it. Memory is safe, because tests cut the
/// guest's power, not the host's. First removes the directories of killed runs, which still use memory.
fn choose_disk_folder(cache: &Path) -> PathBuf {
    let memory = Path::new("/dev/shm/kubeboot-scenarios");
    for run in std::fs::read_dir(memory).into_iter().flatten().flatten() {
        if !Path::new("/proc").join(run.file_name()).exists() {
            let _ = std::fs::remove_dir_all(run.path());
        }
    }
    let free =
        nix::sys::statvfs::statvfs("/dev/shm").map_or(0, |stats| stats.blocks_available() * stats.fragment_size());
    if free >= MIN_SHM_FOR_DISKS { memory.to_owned() } else { cache.join("scenarios") }
}
