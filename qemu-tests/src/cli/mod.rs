//! The command line of `qemu-tests/run`: its options, and what they run.

use std::collections::BTreeSet;
use std::io::Write;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::{Parser, ValueEnum};
use image_builder::cache::Cache;
use image_builder::find_repository_root;
use image_builder::kubeboot_binary::BuildProfile;
use test_run::{TestRun, check_prerequisites, run_checks_and_scenarios};

use crate::random::{SeededRandom, generate_seed};
use crate::runner::{Deadline, ScenarioJob};
use crate::scenario::{Scenario, Schedule};
use crate::scenarios::{self, CAMPAIGN_SCENARIO, Campaign, POWER_CUT_SCENARIO};
use crate::summary::{RunSummary, TestCounts};
use crate::test_image::TestRelease;
use crate::{benchmark, checks, conformance, git};

mod extras;
mod long_run;
mod prepare;
mod test_run;

/// Tests kubeboot: the code, and the image on virtual machines
///
/// Machines run in user-mode Linux if it has what the scenario needs, otherwise in QEMU. As many run at once as
/// processors and memory allow. The first run builds everything; later runs build only what changed.
///
/// Every run has the core, and fails if a part of it can't run: linters, unit tests, the tests with a real API server,
/// and the scenarios that matter most to users. Extras follow while there is time: first those about the paths that
/// changed, then others by the seed. The last lines name what did not run.
#[derive(Debug, Clone, Parser)]
#[command(name = "qemu-tests/run", after_help = EXAMPLES)]
pub struct CliOptions {
    /// Run only checks that need no machine
    #[arg(long, conflicts_with = "long")]
    fast: bool,
    /// Run every scenario and the slow checks: builds without caches, an older Kubernetes, official binaries, fuzzing,
    /// twenty power cuts. What has passed in an unfinished run with the same sources is not repeated
    #[arg(long, group = "timed")]
    long: bool,
    /// Run a fault campaign instead: the seed draws stories of admins' acts and faults, and kubeboot's promises are
    /// checked after each
    #[arg(long, group = "timed")]
    #[arg(conflicts_with_all = ["fast", "only", "prepare", "bench", "mutations", "conformance", "list"])]
    campaign: bool,
    /// With --campaign: play the stories of this file, such as the stories.log of a failure or a part of it
    #[arg(long, value_name = "FILE", requires = "campaign", conflicts_with = "minutes")]
    replay: Option<PathBuf>,
    /// With --campaign: install the machines from the last released commit
    #[arg(long, requires = "campaign")]
    released: bool,
    /// With --long: start nothing after this many minutes, except the core. The next run continues there. With
    /// --campaign: begin stories for this many minutes [default: 30]
    #[arg(long, value_name = "N", requires = "timed")]
    minutes: Option<u32>,
    /// With --long: forget what has passed, and begin anew
    #[arg(long, requires = "long")]
    restart: bool,
    /// Run only checks and scenarios whose name contains this, ignoring case; may be given several times. They get a
    /// kubeboot that is compiled incrementally
    #[arg(long, value_name = "NAME")]
    only: Vec<String>,
    /// With --only or --campaign: test kubeboot as it is shipped, as every other run does
    #[arg(long)]
    shipped: bool,
    /// With --only: start two machines for each processor. They idle about half of the time, so the run ends sooner,
    /// but a scenario with short timeouts may fail, and must then be repeated without this option
    #[arg(long, requires = "only")]
    crowded: bool,
    /// Test nothing, but build all that is slow and that no edit changes; with --only or --long, also what those
    /// scenarios need
    #[arg(long, conflicts_with_all = ["fast", "bench", "mutations", "conformance", "list"])]
    prepare: bool,
    /// Choose extras by the paths that differ from this commit [default: the upstream branch, or else the last change]
    #[arg(long, value_name = "COMMIT")]
    since: Option<String>,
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
    /// List the names of what would run, one per line; with --seed or --since, only the extras that they select
    #[arg(long)]
    list: bool,
    /// The paths by which extras are chosen.
    #[arg(skip)]
    changed_paths: BTreeSet<String>,
}

const EXAMPLES: &str = "\
Examples:
  ./qemu-tests/run                                everything that a change must pass
  ./qemu-tests/run --prepare                      the slow builds, first on a new computer
  ./qemu-tests/run --long --minutes 60            the next hour of everything
  ./qemu-tests/run --fast                         without machines
  ./qemu-tests/run --list --long                  every name
  ./qemu-tests/run --seed 7                       the scenarios that seed 7 selects, with the same choices
  ./qemu-tests/run --only preflight               every scenario about preflight
  ./qemu-tests/run --only 'power cut' --seed 7    that one power cut again
  ./qemu-tests/run --campaign --seed 7 --minutes 60    an hour of faults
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
    /// Time from power-on until a pod resolves a name, as a multiple of that with kubeadm
    Kubeadm,
    /// Time from boot to Ready with the default add-ons, as a multiple of that without them; and a worker's time,
    /// as a multiple of its founder's
    Addons,
    /// Time to install from a stick, as a multiple of that of dd
    Install,
    /// Time of a lone control plane's live swap, as a multiple of its first boot
    Swap,
}

/// A run leaves out the extras that would end later than this after its start, as on a slow host or with empty caches.
const EXTRAS_DEADLINE: Duration = Duration::from_secs(40 * 60);

/// How many power cuts a run makes: normally, and with `--long`.
const POWER_CUT_COUNTS: (usize, usize) = (3, 20);

/// How many half hours of campaigns a run with `--long` has.
const CAMPAIGN_COUNT: usize = 6;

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
    if options.campaign {
        return run_campaign(options);
    }
    options.validate_names()?;
    let options = &CliOptions { changed_paths: options.list_changed_paths()?, ..options.clone() };
    if options.list {
        // Ignores errors: the reader may have closed the pipe, as `head` does.
        let _ = std::io::stdout().write_all(options.list_names().as_bytes());
        return Ok(true);
    }
    if let Some(chosen) = options.bench {
        let seed = options.seed.map_or_else(generate_seed, Ok)?;
        let run = TestRun::start()?;
        let release = if chosen == Benchmark::Install { TestRelease::BareMetal } else { TestRelease::Default };
        let lab = run.prepare_lab(options, release)?;
        let backend = lab.backends.first().context("no backend is allowed")?;
        match chosen {
            Benchmark::Ready => benchmark::measure_boots(&lab, &**backend, seed)?,
            Benchmark::Kubeadm => benchmark::compare_with_kubeadm(&lab, &**backend, seed)?,
            Benchmark::Addons => benchmark::measure_addons(&lab, &**backend, seed)?,
            Benchmark::Install => benchmark::measure_installations(&lab, &**backend, seed)?,
            Benchmark::Swap => benchmark::measure_swap(&lab, &**backend, seed)?,
        }
        return Ok(true);
    }
    if let Some(count) = options.mutations {
        return run_mutation_tests(count, options.seed.map_or_else(generate_seed, Ok)?);
    }
    let seed = options.chosen_seed()?;
    let jobs = if options.fast { Vec::new() } else { options.create_jobs(seed) };
    if options.prepare {
        return prepare::prepare(options, &jobs).map(|()| true);
    }
    if !jobs.is_empty() {
        // Checked before the other checks, which take minutes.
        check_prerequisites()?;
        println!("seed {seed}");
    }
    let summary = run_checks_and_scenarios(options, seed, jobs)?;
    if summary.total() == TestCounts::default() && summary.not_run.contains_key(test_run::UNSUPPORTED) {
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

    fn list_changed_paths(&self) -> Result<BTreeSet<String>> {
        let Some(commit) = &self.since else { return Ok(git::list_recently_changed_paths()) };
        git::list_changed_paths(commit)
            .with_context(|| format!("the checkout has no commit {commit:?}. Fix: give --since one from git log"))
    }

    /// Only campaigns and tests that are named get the quick build. `--conformance` takes names too, but of upstream's tests.
    fn profile(&self) -> BuildProfile {
        let is_quick =
            (self.campaign || !self.only.is_empty()) && !self.shipped && !self.long && self.conformance.is_none();
        if is_quick { BuildProfile::Quick } else { BuildProfile::Shipped }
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
        let (core, others): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|scenario| scenario.schedule == Schedule::Core);
        [core, if self.long { others } else { extras::choose_extras(&self.changed_paths, seed) }].concat()
    }

    /// Adds to `summary` what a run without `--only` and `--long` leaves out.
    fn report_left_out(&self, seed: u64, summary: &mut RunSummary) {
        if !self.only.is_empty() || self.long {
            return;
        }
        if self.fast {
            return summary.add_not_run("every scenario, and the checks that need the release's programs", "of --fast");
        }
        for check in checks::CHECKS.iter().filter(|check| !self.selects_check(check)) {
            summary.add_not_run(check.name, "they need --long");
        }
        let selected = self.selected_scenarios(seed);
        for scenario in scenarios::list_all() {
            if scenario.schedule == Schedule::LongRunsOnly {
                summary.add_not_run(scenario.name, "they need --long");
            } else if !selected.iter().any(|other| other.name == scenario.name) {
                summary.add_not_run(scenario.name, "other extras were chosen");
            }
        }
    }

    /// Returns the deadline of a run that started at `start`.
    fn deadline(&self, start: Instant) -> Deadline {
        match self.minutes {
            Some(minutes) => Deadline::StartBy(start + Duration::from_secs(60) * minutes),
            None if self.only.is_empty() && !self.long => Deadline::EndBy(start + EXTRAS_DEADLINE),
            None => Deadline::Never,
        }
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
        let selected = match self.seed.or_else(|| self.since.as_ref().and_then(|_| self.chosen_seed().ok())) {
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
                Schedule::Core => "each run",
                Schedule::Extra(_) => "if a changed path or the seed selects it",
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
            let repetitions = match scenario.name {
                POWER_CUT_SCENARIO if !has_given_seed => power_cuts,
                CAMPAIGN_SCENARIO if !has_given_seed && self.long => CAMPAIGN_COUNT,
                _ => 1,
            };
            for _ in 0..repetitions {
                // 32 bits are short enough to type.
                let seed = if has_given_seed { seed } else { random.next_u64() >> 32 };
                jobs.push(ScenarioJob { scenario, seed });
            }
        }
        jobs
    }
}

/// Runs a fault campaign. Returns whether every promise has held.
fn run_campaign(options: &CliOptions) -> Result<bool> {
    let seed = options.seed.map_or_else(generate_seed, Ok)?;
    let campaign = Campaign::new(seed, options.minutes.unwrap_or(30), options.replay.as_deref())?;
    let run = TestRun::start()?;
    let checkout = run.prepare_lab(options, TestRelease::Default)?;
    let released = options.released.then(|| run.prepare_lab(options, TestRelease::Released)).transpose()?;
    campaign.run(released.as_ref().unwrap_or(&checkout), &checkout)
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
    u64::from_str_radix(git::resolve_revision("HEAD^{tree}")?.get(..8)?, 16).ok()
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
    fn every_run_has_the_core_and_names_all_that_it_leaves_out() {
        for seed in 0..20 {
            let (options, mut summary) = (parse(&[]), RunSummary::default());
            let run: BTreeSet<_> = options.create_jobs(seed).iter().map(|job| job.scenario.name).collect();
            options.report_left_out(seed, &mut summary);
            for scenario in scenarios::list_all() {
                let is_named = summary.not_run.values().any(|names| names.contains(&scenario.name));
                assert_ne!(run.contains(scenario.name), is_named, "{}", scenario.name);
                assert!(!is_named || scenario.schedule != Schedule::Core, "{}", scenario.name);
            }
        }
    }

    #[test]
    fn named_and_long_runs_have_a_deadline_only_if_asked() {
        let start = Instant::now();
        assert_eq!(parse(&[]).deadline(start), Deadline::EndBy(start + EXTRAS_DEADLINE));
        assert_eq!(parse(&["--long"]).deadline(start), Deadline::Never);
        assert_eq!(parse(&["--only", "preflight"]).deadline(start), Deadline::Never);
        let end = start + Duration::from_secs(120);
        assert_eq!(parse(&["--long", "--minutes", "2"]).deadline(start), Deadline::StartBy(end));
    }

    #[test]
    fn only_named_tests_get_the_quick_build() {
        assert_eq!(parse(&["--only", "preflight"]).profile(), BuildProfile::Quick);
        for arguments in
            ["", "--long", "--bench ready", "--only a --shipped", "--only a --long", "--conformance --only a"]
        {
            let arguments: Vec<_> = arguments.split_whitespace().collect();
            assert_eq!(parse(&arguments).profile(), BuildProfile::Shipped, "{arguments:?}");
        }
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
