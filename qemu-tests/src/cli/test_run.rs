//! The order of a run: checks, images, machines, and the checks whose tools were built meanwhile.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use image_builder::cache::Cache;
use image_builder::components::build_conformance_tests;
use image_builder::host;

use super::{BackendKind, CliOptions};
use crate::background::{BackgroundBuilds, Build};
use crate::cleanup::CleanupProcess;
use crate::lab::{Lab, Labs};
use crate::machine::Backend;
use crate::qemu::QemuBackend;
use crate::runner::{self, HostCapacity, ScenarioJob};
use crate::summary::RunSummary;
use crate::test_image::{TestRelease, build_test_image};
use crate::uml::{self, Uml};
use crate::{checks, timeout};

/// How many bytes must be free in /dev/shm to keep disks there: enough for the disks of two machines and for the
/// bootstrapped one that scenarios copy.
const MIN_SHM_FOR_DISKS: u64 = 8 << 30;

/// Bytes that must be free in the cache: for a later run, and for the first one.
const MIN_FREE_CACHE: (u64, u64) = (4 << 30, 20 << 30);

/// The highest median of founders' time until Ready, as a multiple of the time until kubeboot's first unit in the same
/// boot. A slow host lengthens both. Single boots were measured at 3 to 8, and one in QEMU at 18.
const MAX_BOOT_TIME_RATIO: f64 = 20.0;

/// How long the checks' tools take to build beside machines, if no cache has them.
const TOOL_BUILD_TIME: Duration = Duration::from_secs(15 * 60);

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

/// Runs the checks that need no tool of their own, the scenarios, and the other checks. The tools, and before them
/// user-mode Linux, are built in the background. If the tools' turn comes too late, their checks are skipped.
pub(super) fn run_checks_and_scenarios(options: &CliOptions, seed: u64, jobs: Vec<ScenarioJob>) -> Result<RunSummary> {
    let deadline = options.skip_deadline(Instant::now());
    let (first_checks, last_checks): (Vec<_>, Vec<_>) = checks::CHECKS
        .iter()
        .filter(|check| options.selects_check(check))
        .partition(|check| check.build_tool.is_none());
    let mut builds: Vec<Build> = Vec::new();
    if !jobs.is_empty() && options.backend != Some(BackendKind::Qemu) {
        builds.push(|| uml::kernel::get_or_build().map(drop));
    }
    let tool_builds = last_checks.iter().filter_map(|check| check.build_tool).collect();
    let mut summary = RunSummary::default();
    options.report_left_out(seed, &mut summary.not_run);
    let mut builds = BackgroundBuilds::start(builds, tool_builds, deadline.map(|end| end - TOOL_BUILD_TIME));
    let mut duration = checks::run_checks(&first_checks, &mut summary);
    if !jobs.is_empty() {
        run_scenarios(options, jobs, deadline, &mut builds, &mut summary)?;
    }
    builds.wait();
    if builds.has_skipped_optional() {
        for check in &last_checks {
            println!("[skip]         {}: the run would take too long", check.name);
        }
        summary.not_run.push(format!("{} checks, because the run would take too long", last_checks.len()));
    } else {
        duration += checks::run_checks(&last_checks, &mut summary);
    }
    summary.durations.insert(0, format!("checks {} s", duration.as_secs()));
    Ok(summary)
}

/// Runs the core scenarios, and then the others, as far as the deadline allows.
fn run_scenarios(
    options: &CliOptions,
    jobs: Vec<ScenarioJob>,
    deadline: Option<Instant>,
    builds: &mut BackgroundBuilds,
    summary: &mut RunSummary,
) -> Result<()> {
    let (start, selected) = (Instant::now(), jobs.len());
    // The start may install packages.
    let run = Arc::new(timeout::run_with_timeout(checks::CHECK_TIMEOUT, "apt-get", TestRun::start)?);
    let (core, others): (Vec<_>, Vec<_>) =
        jobs.into_iter().partition(|job| deadline.is_none() || job.scenario.schedule.is_core());
    let (mut labs, mut machine_duration, mut unsupported) = (Arc::new(Labs::new()), Duration::ZERO, 0);
    for mut jobs in [core, others] {
        // A skipped scenario needs no image.
        runner::skip_late_jobs(&mut jobs, deadline);
        if jobs.is_empty() {
            continue;
        }
        labs = Arc::new(add_labs(&run, options, &jobs, Labs::clone(&labs))?);
        for job in jobs.extract_if(.., |job| runner::select_backend(&labs, job.scenario).is_err()) {
            println!("[skip]         {}: not possible on this kind of machine", job.scenario.name);
            unsupported += 1;
        }
        let (capacity, machine_start) = (HostCapacity::available(), Instant::now());
        let HostCapacity { processors, memory_mib } = capacity;
        println!("{} scenarios, {processors} processors, {memory_mib} MiB for machines", jobs.len());
        // A nice value counts only within a session (autogroup). QEMU shares ours, but each machine of user-mode Linux
        // has its own, and would lose half of its processor to a build.
        let is_building = builds.is_running();
        let (in_qemu, rest) = jobs.into_iter().partition(|job| is_building && job.scenario.requirements.firmware);
        summary.scenarios += runner::run_jobs(&labs, in_qemu, capacity, deadline);
        builds.wait();
        summary.scenarios += runner::run_jobs(&labs, rest, capacity, deadline);
        machine_duration += machine_start.elapsed();
    }
    if unsupported > 0 {
        summary.not_run.push(format!("{unsupported} scenarios that this kind of machine can't run"));
    }
    let too_late = selected - unsupported - summary.scenarios.passed - summary.scenarios.failed;
    if too_late > 0 {
        summary.not_run.push(format!("{too_late} scenarios, because the run would take too long"));
    }
    summary.durations.push(format!("building {} s", start.elapsed().saturating_sub(machine_duration).as_secs()));
    summary.durations.push(format!("machines {} s", machine_duration.as_secs()));
    check_boot_times(options, &labs, summary);
    Ok(())
}

/// Adds the labs that the jobs need and that `labs` lacks. This builds their images.
fn add_labs(run: &Arc<TestRun>, options: &CliOptions, jobs: &[ScenarioJob], mut labs: Labs) -> Result<Labs> {
    let mut releases: BTreeSet<_> = jobs.iter().flat_map(|job| job.scenario.requirements.releases()).collect();
    releases.retain(|release| !labs.contains_key(release));
    let (run, options, cache) = (Arc::clone(run), options.clone(), run.cache.root().display().to_string());
    timeout::run_with_timeout(checks::BUILD_TIMEOUT, &cache, move || {
        // A scenario runs a sample of the conformance tests. Building them while machines run would slow these down.
        // The first build takes three minutes of one processor, because the release needs most of the same packages
        // anyway.
        build_conformance_tests(&run.cache)?;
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
            println!("[FAIL]         Boots are slow: {boots}, expected at most {MAX_BOOT_TIME_RATIO}");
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
        host::ensure_packages(&["curl", "fdisk", "iproute2", "systemd", "util-linux"])?;
        let cache = Cache::open()?;
        let folder = choose_disk_folder(cache.root()).join(std::process::id().to_string());
        let cleanup = CleanupProcess::start(&folder)?;
        Ok(Self { cache, folder, _cleanup: cleanup })
    }

    /// Prepares everything that machines with this release need.
    pub(super) fn prepare_lab(&self, options: &CliOptions, release: TestRelease) -> Result<Lab> {
        let existing_image = options.image.clone().filter(|_| release == TestRelease::Default);
        let test_image = build_test_image(&self.cache, release, existing_image)?;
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
        Lab::new(&test_image, backends, self.folder.join(release.name()))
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
