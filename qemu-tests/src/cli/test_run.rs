//! The order of a run: checks beside the builds, the core's scenarios, the other scenarios, and the slow checks.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use image_builder::cache::Cache;
use image_builder::components::{build_conformance_tests, has_conformance_tests};
use image_builder::{find_repository_root, host};

use super::long_run::LongRunRecord;
use super::{BackendKind, CliOptions, prepare};
use crate::checks::{Check, CheckOptions};
use crate::cleanup::CleanupProcess;
use crate::lab::{Lab, Labs};
use crate::machine::Backend;
use crate::qemu::QemuBackend;
use crate::released::{BETA_COMMIT, has_commit, has_released_image};
use crate::runner::{self, Deadline, HostCapacity, JobOutcome, ScenarioJob};
use crate::scenario::Schedule;
use crate::summary::RunSummary;
use crate::test_image::{TestRelease, build_test_image};
use crate::uml::processor::DemandBalancer;
use crate::uml::{self, Uml};
use crate::{checks, timeout};

/// How many bytes must be free in /dev/shm to keep disks there: enough for the disks of two machines and for the
/// bootstrapped one that scenarios copy.
const MIN_SHM_FOR_DISKS: u64 = 8 << 30;

/// Bytes that must be free in the cache: for a later run, and for the first one.
const MIN_FREE_CACHE: (u64, u64) = (4 << 30, 20 << 30);

/// The highest median of founders' time until Ready, as a multiple of the time until kubeboot's first unit in the same
/// boot. A slow host lengthens both. Most boots have 3 to 8, and one in QEMU may have 18.
const MAX_BOOT_TIME_RATIO: f64 = 20.0;

/// Reasons why a test was not run.
pub(super) const UNSUPPORTED: &str = "this kind of machine can't run them";
const NOT_COMPILED: &str = "upstream's tests are not compiled yet (--prepare --only conformance does that)";
const NOT_BUILT: &str = "the image of 0.1.0-beta is not built yet (--prepare --only beta does that)";
const TOO_LATE: &str = "the run would take too long";

/// Returns an error unless this process is allowed to run machines and the cache has enough free space.
pub(super) fn check_prerequisites() -> Result<()> {
    host::require_root("create the machines' networks")?;
    let cache = Cache::open()?;
    let stats = nix::sys::statvfs::statvfs(cache.root()).context("can't read how much space the cache has")?;
    let free = stats.blocks_available() * stats.fragment_size();
    let needed = if cache.root().join("image").exists() { MIN_FREE_CACHE.0 } else { MIN_FREE_CACHE.1 };
    ensure!(
        free >= needed,
        "only {} MiB are free for {}, but a run needs {}. Fix: free some space, or set XDG_CACHE_HOME to a directory \
         on another disk",
        free >> 20,
        cache.root().display(),
        needed >> 20
    );
    Ok(())
}

/// The results of a run so far.
struct Results {
    summary: RunSummary,
    /// Only a run with `--long` has one.
    record: Option<LongRunRecord>,
}

impl Results {
    fn add_pass(&self, name: &str) {
        self.record.iter().for_each(|record| record.add_pass(name));
    }

    fn add_outcome(&mut self, job: ScenarioJob, outcome: JobOutcome) {
        match outcome {
            JobOutcome::Passed => {
                self.summary.scenarios.passed += 1;
                self.add_pass(job.scenario.name);
            }
            JobOutcome::Failed(error) => {
                self.summary.scenarios.failed += 1;
                self.summary.failures.push(format!("{}\n{error}", job.scenario.name));
            }
            JobOutcome::TooLate => self.summary.add_not_run(job.scenario.name, TOO_LATE),
        }
    }

    /// Runs the checks, and returns how long they took.
    fn run_checks(&mut self, options: &CliOptions, checks: Vec<&'static Check>, deadline: Deadline) -> Duration {
        let (start, options) = (Instant::now(), CheckOptions { profile: options.profile(), is_long: options.long });
        for check in checks {
            if check.is_long && !deadline.allows(Schedule::LongRunsOnly, Instant::now()) {
                self.summary.add_not_run(check.name, TOO_LATE);
            } else if checks::run_check(check, options, &mut self.summary) {
                self.add_pass(check.name);
            }
        }
        start.elapsed()
    }
}

/// Runs the selected checks and these scenarios.
pub(super) fn run_checks_and_scenarios(
    options: &CliOptions,
    seed: u64,
    mut jobs: Vec<ScenarioJob>,
) -> Result<RunSummary> {
    let (start, is_whole) = (Instant::now(), options.only.is_empty());
    let deadline = options.deadline(start);
    let mut checks: Vec<_> = checks::CHECKS.iter().filter(|check| options.selects_check(check)).collect();
    let mut results = Results { summary: RunSummary::default(), record: open_record(options)? };
    if let Some(record) = results.record.as_mut().filter(|_| is_whole) {
        let selected = checks.len() + jobs.len();
        // Linters and unit tests also read documents and settings, which are no part of the record's key.
        checks.retain(|check| !((check.is_long || check.needs_release_programs) && record.claim_pass(check.name)));
        jobs.retain(|job| !record.claim_pass(job.scenario.name));
        println!("{} of {selected} tests have passed before with these sources", selected - checks.len() - jobs.len());
    }
    options.report_left_out(seed, &mut results.summary);
    if is_whole && !options.long && !has_conformance_tests(&Cache::open()?)? {
        for job in jobs.extract_if(.., |job| job.scenario.requirements.conformance_tests) {
            results.summary.add_not_run(job.scenario.name, NOT_COMPILED);
        }
    }
    if is_whole && !options.long && !has_released_image(&Cache::open()?, BETA_COMMIT)? {
        for job in jobs.extract_if(.., |job| job.scenario.requirements.release == TestRelease::Beta) {
            results.summary.add_not_run(job.scenario.name, NOT_BUILT);
        }
    }
    let commits: BTreeSet<_> = jobs.iter().filter_map(|job| job.scenario.requirements.release.commit()).collect();
    for commit in commits.into_iter().filter(|commit| !has_commit(commit)) {
        let reason = format!("this copy lacks commit {commit:.7} (git fetch --unshallow gets it)");
        results
            .summary
            .add_not_run("the released programs: their scenario started from this checkout's image", &reason);
    }
    let (last_checks, first_checks) = checks.into_iter().partition(|check| check.is_long);
    let mut builds = prepare::start_builds(options, &jobs);
    let mut duration = results.run_checks(options, first_checks, deadline);
    // A nice value counts only within a session, and each machine of user-mode Linux has its own. It would lose half
    // of its processor to a build.
    builds.wait();
    if !jobs.is_empty() {
        run_scenarios(options, jobs, deadline, &mut results)?;
    }
    duration += results.run_checks(options, last_checks, deadline);
    let Results { mut summary, record } = results;
    let is_complete = is_whole && summary.total().failed == 0 && !summary.not_run.contains_key(TOO_LATE);
    record.filter(|_| is_complete).map(|mut record| record.clear()).transpose()?;
    summary
        .durations
        .splice(0..0, [format!("{} s in all", start.elapsed().as_secs()), format!("checks {} s", duration.as_secs())]);
    Ok(summary)
}

fn open_record(options: &CliOptions) -> Result<Option<LongRunRecord>> {
    // A pass on another image says nothing about these sources.
    if !options.long || options.image.is_some() {
        return Ok(None);
    }
    let mut record = LongRunRecord::open(&Cache::open()?.root().join("long-runs"), &find_repository_root())?;
    if options.restart {
        record.clear()?;
    }
    Ok(Some(record))
}

/// Runs the core's scenarios, and then the others, as far as the deadline allows.
fn run_scenarios(
    options: &CliOptions,
    jobs: Vec<ScenarioJob>,
    deadline: Deadline,
    results: &mut Results,
) -> Result<()> {
    // The start may install packages.
    let run = Arc::new(timeout::run_with_timeout(checks::CHECK_TIMEOUT, "apt-get", TestRun::start)?);
    let is_core = |job: &ScenarioJob| options.only.is_empty() && job.scenario.schedule == Schedule::Core;
    let (core, others): (Vec<_>, Vec<_>) = jobs.into_iter().partition(is_core);
    let (mut labs, mut machine_duration) = (Arc::new(Labs::new()), Duration::ZERO);
    for mut jobs in [core, others] {
        // A scenario that is too late needs no image.
        for job in jobs.extract_if(.., |job| !deadline.allows(job.scenario.schedule, Instant::now())) {
            results.add_outcome(job, JobOutcome::TooLate);
        }
        if jobs.is_empty() {
            continue;
        }
        labs = Arc::new(add_labs(&run, options, &jobs, Labs::clone(&labs))?);
        // A scenario of the core stays, and fails with the reason.
        for job in jobs.extract_if(.., |job| !is_core(job) && runner::select_backend(&labs, job.scenario).is_err()) {
            results.summary.add_not_run(job.scenario.name, UNSUPPORTED);
        }
        let (mut capacity, machine_start) = (HostCapacity::available(), Instant::now());
        let _spreading = options.crowded.then(|| {
            capacity.processors *= 2;
            DemandBalancer::spread_until_dropped()
        });
        let HostCapacity { processors, memory_mib } = capacity;
        println!("{} scenarios, {processors} processors, {memory_mib} MiB for machines", jobs.len());
        runner::run_jobs(&labs, jobs, capacity, deadline, |job, outcome| results.add_outcome(job, outcome));
        machine_duration += machine_start.elapsed();
    }
    results.summary.durations.push(format!("machines {} s", machine_duration.as_secs()));
    check_boot_times(options, &labs, &mut results.summary);
    Ok(())
}

/// Adds the labs that the jobs need and that `labs` lacks. This builds their images.
fn add_labs(run: &Arc<TestRun>, options: &CliOptions, jobs: &[ScenarioJob], mut labs: Labs) -> Result<Labs> {
    let mut releases: BTreeSet<_> = jobs.iter().flat_map(|job| job.scenario.requirements.releases()).collect();
    releases.retain(|release| !labs.contains_key(release));
    let needs_conformance_tests = jobs.iter().any(|job| job.scenario.requirements.conformance_tests);
    let (run, options, cache) = (Arc::clone(run), options.clone(), run.cache.root().display().to_string());
    timeout::run_with_timeout(checks::BUILD_TIMEOUT, &cache, move || {
        // Building them while machines run would slow these down.
        if needs_conformance_tests {
            build_conformance_tests(&run.cache)?;
        }
        for release in releases {
            labs.insert(release, Arc::new(run.prepare_lab(&options, release)?));
        }
        Ok(labs)
    })
    .context("can't build the images and kernels for machines")
}

/// Reports how long the founders took to become Ready, and fails a whole run in which they were slow.
fn check_boot_times(options: &CliOptions, labs: &Labs, summary: &mut RunSummary) {
    let mut ratios: Vec<f64> = labs.values().flat_map(|lab| lab.boot_time_ratios()).collect();
    ratios.sort_by(f64::total_cmp);
    if let Some(median) = ratios.get(ratios.len() / 2) {
        let boots = format!("founders Ready after {median:.1} times the time until kubeboot's first unit");
        // The median of a few boots may be that of a scenario that holds its founder up on purpose.
        if options.only.is_empty() && *median > MAX_BOOT_TIME_RATIO {
            let failure = format!("Boots are slow: {boots}, expected at most {MAX_BOOT_TIME_RATIO}");
            println!("[FAIL]         {failure}");
            summary.failures.push(failure);
            summary.scenarios.failed += 1;
        }
        summary.durations.push(boots);
    }
}

/// A run with machines: its directory, and the process that removes it at the end.
pub(super) struct TestRun {
    cache: Cache,
    folder: PathBuf,
    _cleanup: CleanupProcess,
}

impl TestRun {
    pub(super) fn start() -> Result<Self> {
        check_prerequisites()?;
        host::ensure_packages(&["curl", "fdisk", "iproute2", "nftables", "systemd", "util-linux"])?;
        let cache = Cache::open()?;
        let folder = choose_disk_folder(cache.root()).join(std::process::id().to_string());
        let cleanup = CleanupProcess::start(&folder)?;
        Ok(Self { cache, folder, _cleanup: cleanup })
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
        Lab::new(release, &test_image, backends, self.folder.join(release.name()))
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
