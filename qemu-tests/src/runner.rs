//! Runs scenarios, as many in parallel as the host has processors and memory for, and saves the logs of those
//! that fail.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use image_builder::cache::Cache;
use image_builder::command;
use image_builder::kubeboot_binary::BuildProfile;

use crate::disk::MountedVar;
use crate::lab::{Lab, Labs};
use crate::level::Level;
use crate::machine::{Backend, report_channel};
use crate::scenario::{Scenario, TestEnvironment};
use crate::test_image::TestRelease;
use crate::{log_excerpt, timeout};

/// How many failures are kept. The oldest are deleted first.
const MAX_KEPT_FAILURES: usize = 20;
/// Time limit for saving a failure's logs, which are read from disks that may be damaged.
const SAVE_LOGS_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// One scenario with the seed it runs with.
#[derive(Clone, Copy)]
pub struct ScenarioJob {
    /// The scenario.
    pub scenario: &'static Scenario,
    /// Seed of the scenario's random choices.
    pub seed: u64,
}

/// The time after which no test starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Deadline {
    /// That time, if there is one.
    pub end: Option<Instant>,
    /// The tests below this level start at any time.
    pub lowest_level: Level,
}

impl Deadline {
    /// Whether a test of this level may start at `now`.
    #[must_use]
    pub fn allows(self, level: Level, now: Instant) -> bool {
        level < self.lowest_level || self.end.is_none_or(|end| now <= end)
    }
}

/// What has become of a job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JobOutcome {
    /// It ran this long, and passed.
    Passed(Duration),
    /// It ran and failed, with this error.
    Failed(String),
    /// Its turn came after the deadline.
    TooLate,
}

/// Processors and memory that the host can spare for machines.
#[derive(Debug, Clone, Copy)]
pub struct HostCapacity {
    /// Number of processors.
    pub processors: usize,
    /// Memory in MiB.
    pub memory_mib: u32,
}

impl HostCapacity {
    /// Returns what the host has available now, minus 2 GiB for the host itself.
    #[must_use]
    pub fn available() -> Self {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        let table = fs::read_to_string("/proc/meminfo").unwrap_or_default();
        let available = table.lines().find_map(|line| line.strip_prefix("MemAvailable:"));
        let kibibytes: u32 = available.and_then(|rest| rest.trim().trim_end_matches(" kB").parse().ok()).unwrap_or(0);
        Self { processors, memory_mib: (kibibytes / 1024).saturating_sub(2048) }
    }

    /// Returns what a scenario takes on a backend, at most the whole capacity: a scenario that needs more gets all
    /// of it.
    fn required_by(self, scenario: &Scenario, backend: &dyn Backend) -> Self {
        let machines = scenario.requirements.machine_count;
        let busy_machines = machines - scenario.requirements.light_machine_count;
        Self {
            processors: (backend.processors_per_machine() * usize::from(busy_machines)).min(self.processors),
            memory_mib: (scenario.requirements.memory_mib * u32::from(machines)).min(self.memory_mib),
        }
    }

    fn can_fit(self, share: Self) -> bool {
        share.processors <= self.processors && share.memory_mib <= self.memory_mib
    }
}

/// Returns the lab of the scenario's release, and the first backend there that meets its requirements.
///
/// # Errors
/// No backend does, or the release has no lab.
pub fn select_backend<'a>(labs: &'a Labs, scenario: &Scenario) -> Result<(&'a Lab, &'a dyn Backend)> {
    let requirements = scenario.requirements;
    let release = requirements.release;
    let lab = labs.get(&release).with_context(|| format!("there is no {} release", release.name()))?;
    let is_suitable = |backend: &&dyn Backend| {
        (backend.has_firmware() || !requirements.firmware)
            && (backend.has_keyboard() || !requirements.keyboard)
            && (backend.has_write_cache() || !requirements.write_cache)
            && (backend.has_shared_network() || requirements.machine_count == 1)
    };
    let backend = lab.backends.iter().map(|backend| &**backend).find(is_suitable);
    Ok((lab, backend.with_context(|| format!("no allowed backend meets the requirements {requirements:?}"))?))
}

/// Returns the lab of another release, and its backend of the same kind.
fn select_matching_backend<'a>(
    labs: &'a Labs,
    release: TestRelease,
    backend: &dyn Backend,
) -> Result<(&'a Lab, &'a dyn Backend)> {
    let lab = labs.get(&release).with_context(|| format!("there is no {} release", release.name()))?;
    let same_kind = lab.backends.iter().map(|other| &**other).find(|other| other.name() == backend.name());
    Ok((lab, same_kind.with_context(|| format!("no {} for the {} release", backend.name(), release.name()))?))
}

struct JobQueue {
    pending: Vec<ScenarioJob>,
    free: HostCapacity,
}

/// Runs the jobs, prints a line for each, and tells `report` each outcome as soon as it is known.
pub fn run_jobs(
    labs: &Arc<Labs>,
    jobs: Vec<ScenarioJob>,
    capacity: HostCapacity,
    deadline: Deadline,
    report: impl FnMut(ScenarioJob, JobOutcome) + Send,
) {
    let report = Mutex::new(report);
    let workers = capacity.processors.min(jobs.len());
    let queue = Mutex::new(JobQueue { pending: jobs, free: capacity });
    let freed = Condvar::new();
    std::thread::scope(|scope| {
        for _ in 0..workers {
            scope.spawn(|| {
                while let Some((job, share)) = take_next_job(labs, &queue, &freed, capacity) {
                    let outcome = if deadline.allows(Level::of_scenario(job.scenario), Instant::now()) {
                        run_job(labs, job)
                    } else {
                        JobOutcome::TooLate
                    };
                    report.lock().unwrap_or_else(PoisonError::into_inner)(job, outcome);
                    let mut queue = queue.lock().unwrap_or_else(PoisonError::into_inner);
                    queue.free.processors += share.processors;
                    queue.free.memory_mib += share.memory_mib;
                    freed.notify_all();
                }
            });
        }
    });
}

/// Takes the first job that fits into the free capacity, and waits until one does. Returns `None` if no job is
/// left.
fn take_next_job(
    labs: &Labs,
    queue: &Mutex<JobQueue>,
    freed: &Condvar,
    capacity: HostCapacity,
) -> Option<(ScenarioJob, HostCapacity)> {
    let mut queue = queue.lock().unwrap_or_else(PoisonError::into_inner);
    loop {
        if queue.pending.is_empty() {
            return None;
        }
        let free = queue.free;
        // A job without a suitable backend takes no capacity: it fails at once, and its error says why.
        let share = |job: &ScenarioJob| match select_backend(labs, job.scenario) {
            Ok((_, backend)) => capacity.required_by(job.scenario, backend),
            Err(_) => HostCapacity { processors: 0, memory_mib: 0 },
        };
        if let Some(index) = queue.pending.iter().position(|job| free.can_fit(share(job))) {
            let job = queue.pending.remove(index);
            let share = share(&job);
            queue.free.processors -= share.processors;
            queue.free.memory_mib -= share.memory_mib;
            return Some((job, share));
        }
        queue = freed.wait(queue).unwrap_or_else(PoisonError::into_inner);
    }
}

/// Runs one job, and prints its result.
fn run_job(labs: &Arc<Labs>, job: ScenarioJob) -> JobOutcome {
    let start = Instant::now();
    let name = job.scenario.name;
    let (lab, backend) = match select_backend(labs, job.scenario) {
        Ok(selected) => selected,
        Err(error) => {
            println!("[FAIL]    0 s  {name}\n       {error:#}");
            return JobOutcome::Failed(format!("{error:#}"));
        }
    };
    let parent = if job.scenario.requirements.large_disks { &lab.large_disk_folder } else { &lab.folder };
    let folder = parent.join(format!("{}-{}", slugify(name), job.seed));
    let is_quick = labs.values().any(|lab| lab.profile == BuildProfile::Quick);
    let (labs, env_folder) = (Arc::clone(labs), folder.clone());
    let limit = job.scenario.requirements.timeout;
    let result = timeout::run_with_timeout(limit, &folder.to_string_lossy(), move || {
        let (lab, backend) = select_backend(&labs, job.scenario)?;
        let mut env = TestEnvironment::new(lab, backend, job.scenario.requirements, env_folder, job.seed)?;
        env.joining_lab = job
            .scenario
            .requirements
            .joining_release
            .map(|release| select_matching_backend(&labs, release, backend))
            .transpose()?;
        (job.scenario.run)(&mut env).with_context(|| format!("on {}", backend.name()))
    });
    let seconds = start.elapsed().as_secs();
    let outcome = match result {
        Ok(()) => {
            println!("[pass] {seconds:>4} s  {name}");
            JobOutcome::Passed(start.elapsed())
        }
        Err(error) => {
            let (logs, duration) = (folder.clone(), start.elapsed());
            let kept = timeout::run_with_timeout(SAVE_LOGS_TIMEOUT, &folder.to_string_lossy(), move || {
                save_logs(&logs, duration)
            });
            let excerpt = kept.as_deref().map(log_excerpt::render_excerpt).unwrap_or_default();
            let kept = kept
                .map_or_else(|error| format!("no logs could be saved: {error:#}"), |kept| kept.display().to_string());
            let backend_option =
                if lab.backends.len() == 1 { format!("--backend {} ", backend.name()) } else { String::new() };
            let profile_option = if is_quick { "" } else { "--shipped " };
            println!(
                "[FAIL] {seconds:>4} s  {name}\n       {}\n       Logs: {kept}\n       To repeat it: \
                 ./qemu-tests/run {backend_option}{profile_option}--only '{name}' --seed {}",
                format!("{error:#}{excerpt}").replace('\n', "\n       "),
                job.seed
            );
            JobOutcome::Failed(format!("after {seconds} s with seed {}, {error:#}", job.seed))
        }
    };
    // The machines have stopped by now, so nothing uses their disks any more.
    let _ = fs::remove_dir_all(&folder);
    outcome
}

/// Saves what can explain a result: logs, reports, timelines, and the journal as far as it was written to disk.
pub fn save_logs(folder: &Path, duration: Duration) -> Result<PathBuf> {
    let failures = Cache::open()?.root().join("failures");
    let name = folder.file_name().context("the scenario's directory has no name")?.to_string_lossy().into_owned();
    let kept = failures.join(&name);
    if kept.exists() {
        fs::remove_dir_all(&kept).with_context(|| format!("can't replace {}", kept.display()))?;
    }
    fs::create_dir_all(&kept).with_context(|| format!("can't create {}", kept.display()))?;
    fs::write(kept.join("duration"), format!("{} s\n", duration.as_secs()))?;
    for entry in fs::read_dir(folder)?.flatten() {
        let path = entry.path();
        if path.is_dir() && entry.file_name().to_string_lossy().starts_with("boot-") {
            save_boot_logs(&path, &kept.join(entry.file_name()))?;
        } else if path.extension().is_some_and(|end| end == "log") {
            fs::copy(&path, kept.join(entry.file_name()))?;
        } else if path.extension().is_some_and(|end| end == "raw") {
            // A disk without `/var` has no logs: the machine failed before it created the partition.
            let _ = save_disk_logs(&path, &kept);
        }
    }
    remove_oldest_failures(&failures)?;
    Ok(kept)
}

fn save_boot_logs(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)?.flatten() {
        let name = entry.file_name();
        let is_log = [".log", ".jsonl", ".ppm"].iter().any(|end| name.to_string_lossy().ends_with(end));
        if is_log && entry.path().is_file() {
            fs::copy(entry.path(), to.join(&name))?;
        }
    }
    let events = report_channel::parse_events(&fs::read_to_string(to.join("report.jsonl")).unwrap_or_default());
    let lines: Vec<_> = events.iter().map(|event| format!("{:>9.3} {:?}\n", event.t, event.kind)).collect();
    fs::write(to.join("timeline"), lines.concat())?;
    Ok(())
}

/// Saves the journal (as text) and the container logs from a stopped machine's disk. The file names contain the
/// disk's name.
fn save_disk_logs(disk: &Path, to: &Path) -> Result<()> {
    let var = MountedVar::mount_read_only(disk)?;
    let machine = disk.file_stem().unwrap_or_default().to_string_lossy();
    let mut journalctl = Command::new("journalctl");
    journalctl.args(["--no-pager", "-o", "short-monotonic", "-D"]).arg(var.host_path("/var/log/journal"));
    let text = command::capture_output(&mut journalctl, "read a machine's journal")?;
    fs::write(to.join(format!("journal-{machine}.log")), text)?;
    let mut copy = Command::new("cp");
    copy.arg("--recursive").arg(var.host_path("/var/log/pods")).arg(to.join(format!("pods-{machine}")));
    command::capture_output(&mut copy, "copy the containers' logs").map(drop)
}

fn remove_oldest_failures(failures: &Path) -> Result<()> {
    let mut kept: Vec<_> = fs::read_dir(failures)?
        .flatten()
        .filter_map(|entry| Some((entry.metadata().ok()?.modified().ok()?, entry.path())))
        .collect();
    kept.sort();
    for (_, path) in kept.iter().rev().skip(MAX_KEPT_FAILURES) {
        fs::remove_dir_all(path).with_context(|| format!("can't remove {}", path.display()))?;
    }
    Ok(())
}

/// Returns a file name: lower case, words joined by hyphens, at most 40 characters.
fn slugify(name: &str) -> String {
    let words = name.split(|character: char| !character.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    let slug = words.collect::<Vec<_>>().join("-").to_lowercase();
    slug.chars().take(40).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scenario_name_becomes_a_file_name() {
        assert_eq!(slugify("A founder, started by UEFI, is Ready"), "a-founder-started-by-uefi-is-ready");
    }

    #[test]
    fn only_tests_from_the_lowest_level_on_can_be_too_late() {
        let (now, minute) = (Instant::now(), Duration::from_secs(60));
        let deadline = Deadline { end: Some(now + 2 * minute), lowest_level: Level::Rotation };
        assert!(deadline.allows(Level::Rotation, now + minute) && !deadline.allows(Level::Rotation, now + 3 * minute));
        assert!(Deadline { end: None, ..deadline }.allows(Level::Rotation, now + 999 * minute));
        assert!(deadline.allows(Level::Gate, now + 999 * minute));
    }

    #[test]
    fn capacity_counts_processors_and_memory() {
        let capacity = HostCapacity { processors: 2, memory_mib: 4096 };
        assert!(capacity.can_fit(HostCapacity { processors: 2, memory_mib: 4096 }));
        assert!(!capacity.can_fit(HostCapacity { processors: 1, memory_mib: 4097 }));
        assert!(!capacity.can_fit(HostCapacity { processors: 3, memory_mib: 1 }));
    }
}
