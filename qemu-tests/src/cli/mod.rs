//! The command line of `qemu-tests/run`: its options, and what they run.

use std::collections::BTreeSet;
use std::io::Write;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::{Parser, ValueEnum};
use image_builder::cache::Cache;
use image_builder::command::capture_output;
use image_builder::find_repository_root;
use test_run::{TestRun, check_prerequisites, run_checks_and_scenarios};

use crate::random::{SeededRandom, generate_seed};
use crate::runner::ScenarioJob;
use crate::scenario::{Scenario, Schedule};
use crate::scenarios::{self, POWER_CUT_SCENARIO};
use crate::summary::TestCounts;
use crate::test_image::TestRelease;
use crate::{benchmark, checks, conformance};

mod test_run;

/// Tests kubeboot: the code, and the image on virtual machines
///
/// Machines run in user-mode Linux if it has what the scenario needs, otherwise in QEMU. As many run at once as
/// processors and memory allow. The first run builds everything (half an hour on two cores); later runs build
/// only what changed.
///
/// A run includes the scenarios that matter most to users. Its seed selects further ones for the remaining time, and
/// the run prints the seed. A run that is late, such as the first on a small computer, skips all but a few scenarios,
/// and may skip fuzzing and the checks of dependencies. It names what it skips, and does not fail because of that.
#[derive(Debug, Clone, Parser)]
#[command(name = "qemu-tests/run", after_help = EXAMPLES)]
pub struct CliOptions {
    /// Run only checks that need no machine
    #[arg(long, conflicts_with = "long")]
    fast: bool,
    /// Run every scenario and the slow checks: builds without caches, an older Kubernetes, official binaries, twenty
    /// power cuts
    #[arg(long)]
    long: bool,
    /// Run only checks and scenarios whose name contains this, ignoring case; may be given several times
    #[arg(long, value_name = "NAME")]
    only: Vec<String>,
    /// Seed of every random choice, including which scenarios run; with --only, the seed of the selected scenarios.
    /// By default, a whole run uses the hash of the checkout, so that every run of one commit makes the same
    /// choices
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Use only this kind of machine
    #[arg(long, value_enum)]
    backend: Option<BackendKind>,
    /// Test this image (its directory in the cache) instead of building the default one
    #[arg(long, value_name = "DIR")]
    image: Option<PathBuf>,
    /// Measure instead of testing
    #[arg(long, value_enum, conflicts_with_all = ["fast", "long", "only"])]
    bench: Option<Benchmark>,
    /// Change kubeboot's decisions in N small ways (default: 100), leave out each flush, and list the changes that
    /// no unit test detects
    #[arg(long, value_name = "N", num_args = 0..=1, default_missing_value = "100")]
    #[arg(conflicts_with_all = ["fast", "long", "only", "bench", "list"])]
    mutations: Option<usize>,
    /// Run upstream's conformance tests for the release's Kubernetes instead: all, or those of one group; --only then
    /// selects tests by name, and case matters
    #[arg(long, value_enum, value_name = "GROUP", num_args = 0..=1, default_missing_value = "all",
          conflicts_with_all = ["fast", "long", "bench", "mutations", "list"])]
    conformance: Option<conformance::ConformanceGroup>,
    /// List the names of what would run, one per line; with --seed, what that seed selects
    #[arg(long)]
    list: bool,
}

const EXAMPLES: &str = "\
Examples:
  ./qemu-tests/run                                everything that a change must pass
  ./qemu-tests/run --fast                         without machines
  ./qemu-tests/run --list --long                  every name
  ./qemu-tests/run --seed 7                       the scenarios that seed 7 selects, with the same choices
  ./qemu-tests/run --only preflight               every scenario about preflight
  ./qemu-tests/run --only 'power cut' --seed 7    that one power cut again
  ./qemu-tests/run --bench ready --backend uml    how long a boot takes
  ./qemu-tests/run --mutations 20 --seed 7        whether tests detect twenty changes of the code
  ./qemu-tests/run --conformance network          upstream's conformance tests of SIG Network

Exit status: 0 if everything passed, 1 if something failed, 2 if the tests could not run.
Logs, journal and timeline of a failed machine are kept in ${XDG_CACHE_HOME:-~/.cache}/kubeboot/failures.
Ctrl-C ends a run at once, machines included, and leaves nothing behind.
A run with machines raises a low vm.max_map_count of the host, until its next boot.";

/// Exit status if the tests could not run.
pub const EXIT_NOT_RUN: u8 = 2;

/// A kind of machine, such as QEMU.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum BackendKind {
    /// QEMU: firmware and boot loader, as on a real machine
    Qemu,
    /// User-mode Linux: quick, several at once
    Uml,
}

/// What can be measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Benchmark {
    /// Time from boot to Ready, as a multiple of a baseline of plain processes
    Ready,
}

/// How many minutes of sampled scenarios a run includes, measured on one of two busy processors. On two cores, a
/// run with a warm cache should take 45 minutes; its last lines say how long it took.
const SAMPLED_SCENARIO_MINUTES: u32 = 14;

/// A run skips what would end later than this after its start, as on a slow host or with empty caches. The aim for a
/// whole run is 70 minutes, and the scenarios that it never skips may still follow.
const SKIP_DEADLINE: Duration = Duration::from_secs(55 * 60);

/// How many power cuts a run makes: normally, and with `--long`.
const POWER_CUT_COUNTS: (usize, usize) = (3, 20);

/// Runs what the options ask for and prints the results. Returns whether everything passed.
///
/// # Errors
/// Nothing can run: for example, the user is not root, there is no image, or no test has the given name.
pub fn run_with_options(options: &CliOptions) -> Result<bool> {
    if let Some(group) = options.conformance {
        let seed = options.seed.map_or_else(generate_seed, Ok)?;
        let run = TestRun::start()?;
        return conformance::run_conformance_tests(
            &run.prepare_lab(options, TestRelease::Default)?,
            group,
            &options.only,
            seed,
        );
    }
    options.validate_names()?;
    if options.list {
        // Ignores errors: the reader may have closed the pipe, as `head` does.
        let _ = std::io::stdout().write_all(options.list_names().as_bytes());
        return Ok(true);
    }
    if let Some(Benchmark::Ready) = options.bench {
        let seed = options.seed.map_or_else(generate_seed, Ok)?;
        let run = TestRun::start()?;
        let lab = run.prepare_lab(options, TestRelease::Default)?;
        let backend = lab.backends.first().context("no backend is allowed")?;
        benchmark::measure_boots(&lab, &**backend, seed)?;
        return Ok(true);
    }
    if let Some(count) = options.mutations {
        return run_mutation_tests(count, options.seed.map_or_else(generate_seed, Ok)?);
    }
    let seed = options.chosen_seed()?;
    let jobs = if options.fast { Vec::new() } else { options.create_jobs(seed) };
    if !jobs.is_empty() {
        // Checked before the other checks, which take minutes.
        check_prerequisites()?;
        println!("seed {seed}");
    }
    let summary = run_checks_and_scenarios(options, seed, jobs)?;
    if summary.total() == TestCounts::default() && summary.not_checked.is_empty() {
        bail!("no selected scenario can run on this kind of machine. Fix: leave --backend out");
    }
    println!("{summary}");
    Ok(summary.total().failed == 0)
}

impl CliOptions {
    /// Returns the given seed. Without one, a whole run uses the hash of the committed files, so that the same
    /// command repeats a failure of CI. Runs of named scenarios, and runs outside a repository, get a new seed.
    fn chosen_seed(&self) -> Result<u64> {
        let checkout_seed = || read_tree_hash().filter(|_| self.only.is_empty() && !self.long);
        self.seed.or_else(checkout_seed).map_or_else(generate_seed, Ok)
    }

    /// Whether one of the names given with `--only` is part of this name.
    fn selects_name(&self, name: &str) -> bool {
        self.only.iter().any(|part| contains_ignoring_case(name, part))
    }

    /// Whether a check runs. A check that `--only` names always runs.
    fn selects_check(&self, check: &checks::Check) -> bool {
        if self.only.is_empty() {
            (self.long || !check.is_long) && !(self.fast && check.needs_release_programs)
        } else {
            self.selects_name(check.name)
        }
    }

    /// Returns the scenarios that a run with this seed includes.
    fn selected_scenarios(&self, seed: u64) -> Vec<&'static Scenario> {
        let all = scenarios::list_all();
        if !self.only.is_empty() {
            return all.into_iter().filter(|scenario| self.selects_name(scenario.name)).collect();
        }
        let sample = sample_scenarios(&all, seed, SAMPLED_SCENARIO_MINUTES);
        let is_selected =
            |scenario: &&Scenario| self.long || scenario.schedule.is_core() || sample.contains(scenario.name);
        all.into_iter().filter(is_selected).collect()
    }

    /// Adds to `not_run` what a run without `--only` and `--long` leaves out.
    fn report_left_out(&self, seed: u64, not_run: &mut Vec<String>) {
        if !self.only.is_empty() || self.long {
            return;
        }
        let checks = checks::CHECKS.iter().filter(|check| !self.selects_check(check)).count();
        let (all, selected) = (scenarios::list_all(), self.selected_scenarios(seed));
        let long_only = all.iter().filter(|scenario| scenario.schedule == Schedule::LongRunsOnly).count();
        if self.fast {
            not_run.push(format!("{} scenarios and {checks} checks (--fast)", all.len()));
        } else {
            not_run.push(format!("{} scenarios that the seed did not select", all.len() - selected.len() - long_only));
            not_run.push(format!("{long_only} scenarios and {checks} checks that need --long"));
        }
    }

    /// Returns the deadline of a run that started at `start`. A run with `--only` or `--long` skips nothing.
    fn skip_deadline(&self, start: Instant) -> Option<Instant> {
        (self.only.is_empty() && !self.long).then(|| start + SKIP_DEADLINE)
    }

    /// Returns an error if a name given with `--only` is not part of any name.
    fn validate_names(&self) -> Result<()> {
        for part in &self.only {
            let check = checks::CHECKS.iter().any(|check| contains_ignoring_case(check.name, part));
            let scenario = scenarios::list_all().iter().any(|scenario| contains_ignoring_case(scenario.name, part));
            ensure!(check || scenario, "no test has {part:?} in its name. Fix: see ./qemu-tests/run --list --long");
            ensure!(check || !self.fast, "every test with {part:?} in its name needs a machine. Fix: leave --fast out");
        }
        Ok(())
    }

    /// Lists the names of what would run, one per line. Without a seed, that includes every scenario that a seed
    /// can select.
    fn list_names(&self) -> String {
        let mut lines = String::new();
        for check in checks::CHECKS.iter().filter(|check| self.selects_check(check)) {
            lines += &format!("{}{}\n", check.name, if check.is_long { " (--long)" } else { "" });
        }
        let selected = match self.seed {
            _ if self.fast => Vec::new(),
            Some(seed) => self.selected_scenarios(seed),
            None if self.only.is_empty() && !self.long => scenarios::list_all()
                .into_iter()
                .filter(|scenario| scenario.schedule != Schedule::LongRunsOnly)
                .collect(),
            None => self.selected_scenarios(0),
        };
        for scenario in selected {
            let schedule = match scenario.schedule {
                Schedule::Always => "each run",
                Schedule::UnlessLate(_) => "each run that is not late",
                Schedule::Sampled(_) => "if the seed selects it",
                Schedule::LongRunsOnly => "--long",
            };
            lines += &format!("{} ({schedule})\n", scenario.name);
        }
        lines
    }

    /// Returns the scenarios to run, each with its seed. A seed given together with a name is used unchanged, so
    /// that a failure can be repeated.
    fn create_jobs(&self, seed: u64) -> Vec<ScenarioJob> {
        let has_given_seed = self.seed.is_some() && !self.only.is_empty();
        let mut random = SeededRandom::new(seed);
        let mut jobs = Vec::new();
        for scenario in self.selected_scenarios(seed) {
            let power_cuts = if self.long { POWER_CUT_COUNTS.1 } else { POWER_CUT_COUNTS.0 };
            let repetitions = if scenario.name == POWER_CUT_SCENARIO && !has_given_seed { power_cuts } else { 1 };
            for _ in 0..repetitions {
                // 32 bits are short enough to type.
                let seed = if has_given_seed { seed } else { random.next_u64() >> 32 };
                jobs.push(ScenarioJob { scenario, seed });
            }
        }
        jobs
    }
}

/// Runs the mutation tests, which are a separate program. Returns whether it succeeded.
fn run_mutation_tests(count: usize, seed: u64) -> Result<bool> {
    let mut cargo = std::process::Command::new("cargo");
    cargo.args(["run", "--quiet", "--locked", "--manifest-path", "qemu-tests/mutations/Cargo.toml", "--"]);
    cargo.arg(Cache::open()?.root().join("mutations")).args([count.to_string(), seed.to_string()]);
    Ok(cargo.current_dir(find_repository_root()).status().context("cargo does not start")?.success())
}

/// Returns 32 bits of git's hash of the committed files.
fn read_tree_hash() -> Option<u64> {
    let mut git = std::process::Command::new("git");
    git.args(["rev-parse", "HEAD^{tree}"]).current_dir(find_repository_root());
    let hash = capture_output(&mut git, "read the hash of the committed files").ok()?;
    u64::from_str_radix(hash.get(..8)?, 16).ok()
}

/// Returns the names of the scenarios that a seed selects. The seed determines the order, and each scenario that
/// fits into the remaining minutes is selected.
fn sample_scenarios(all: &[&'static Scenario], seed: u64, mut minutes: u32) -> BTreeSet<&'static str> {
    let mut order = all.to_vec();
    order.retain(|scenario| matches!(scenario.schedule, Schedule::Sampled(_)));
    // The longest scenarios fit only in the first place, so the scenarios take that place in turn.
    if let Some(first) = seed.checked_rem(order.len() as u64).and_then(|index| usize::try_from(index).ok()) {
        order.swap(0, first);
        SeededRandom::new(seed).shuffle(&mut order[1..]);
    }
    let fits = |scenario: &&Scenario| match scenario.schedule {
        Schedule::Sampled(duration) if duration <= minutes => {
            minutes -= duration;
            true
        }
        _ => false,
    };
    order.into_iter().filter(fits).map(|scenario| scenario.name).collect()
}

/// Whether `name` contains `part`, ignoring case.
fn contains_ignoring_case(name: &str, part: &str) -> bool {
    name.to_lowercase().contains(&part.to_lowercase())
}

/// Parses the arguments of this process.
#[must_use]
pub fn parse_options() -> CliOptions {
    CliOptions::parse()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(arguments: &[&str]) -> CliOptions {
        CliOptions::parse_from(std::iter::once("run").chain(arguments.iter().copied()))
    }

    #[test]
    fn given_seed_is_used_unchanged() {
        let jobs = parse(&["--only", POWER_CUT_SCENARIO, "--seed", "7"]).create_jobs(7);
        assert_eq!(jobs.iter().map(|job| job.seed).collect::<Vec<_>>(), [7]);
    }

    #[test]
    fn fresh_power_cuts_have_different_seeds() {
        let mut seeds: Vec<_> =
            parse(&["--only", POWER_CUT_SCENARIO]).create_jobs(1).iter().map(|job| job.seed).collect();
        seeds.dedup();
        assert_eq!(seeds.len(), POWER_CUT_COUNTS.0);
        assert_eq!(parse(&["--only", POWER_CUT_SCENARIO, "--long"]).create_jobs(1).len(), POWER_CUT_COUNTS.1);
    }

    #[test]
    fn only_long_runs_test_other_releases_unless_they_are_named() {
        let releases = |arguments: &[&str]| -> BTreeSet<TestRelease> {
            parse(arguments).create_jobs(1).iter().flat_map(|job| job.scenario.requirements.releases()).collect()
        };
        let long_only = [TestRelease::OldestKubernetes, TestRelease::SeparateBinaries];
        assert!(releases(&[]).iter().all(|release| !long_only.contains(release)));
        assert!(long_only.iter().all(|release| releases(&["--long"]).contains(release)));
        assert_eq!(releases(&["--only", "OLDER kubernetes"]), [TestRelease::OldestKubernetes].into());
        assert_eq!(
            releases(&["--only", "a minor version older than"]),
            [TestRelease::Default, TestRelease::OldestKubernetes].into()
        );
    }

    #[test]
    fn same_seed_repeats_the_run_and_every_scenario_is_selected() {
        let select = |seed: u64| -> Vec<_> {
            let jobs = parse(&["--seed", &seed.to_string()]).create_jobs(seed);
            jobs.iter().map(|job| (job.scenario.name, job.seed)).collect()
        };
        assert_eq!(select(7), select(7));
        assert_ne!(select(7), select(8));
        let list_names = |matches: fn(Schedule) -> bool| -> BTreeSet<_> {
            scenarios::list_all()
                .iter()
                .filter(|scenario| matches(scenario.schedule))
                .map(|scenario| scenario.name)
                .collect()
        };
        let always = list_names(|schedule| matches!(schedule, Schedule::Always | Schedule::UnlessLate(_)));
        let mut missing = list_names(|schedule| matches!(schedule, Schedule::Sampled(_)));
        for seed in 0..100 {
            let names: BTreeSet<_> = select(seed).into_iter().map(|(name, _)| name).collect();
            assert!(always.iter().all(|name| names.contains(name)), "{names:?}");
            missing.retain(|name| !names.contains(name));
        }
        assert!(missing.is_empty(), "none of a hundred seeds selects {missing:?}");
    }

    #[test]
    fn named_and_long_runs_have_no_deadline() {
        let start = Instant::now();
        assert_eq!(parse(&[]).skip_deadline(start), Some(start + SKIP_DEADLINE));
        assert_eq!(parse(&["--long"]).skip_deadline(start), None);
        assert_eq!(parse(&["--only", "preflight"]).skip_deadline(start), None);
    }

    #[test]
    fn any_of_several_names_selects_a_check() {
        let options = parse(&["--only", "clippy", "--only", "FORMATTED"]);
        assert!(options.selects_name("Clippy reports nothing") && options.selects_name("The code is formatted"));
        assert!(!options.selects_name("Every crate's own tests pass"));
    }

    #[test]
    fn unknown_name_is_an_error() {
        let error = run_with_options(&parse(&["--only", "clippy", "--only", "nonsense"])).unwrap_err().to_string();
        assert!(error.contains("\"nonsense\"") && error.contains("--list"), "{error}");
        let error = run_with_options(&parse(&["--fast", "--only", POWER_CUT_SCENARIO])).unwrap_err().to_string();
        assert!(error.contains("needs a machine"), "{error}");
    }
}
