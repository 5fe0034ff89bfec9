//! Checks that are no scenarios: formatting, lints, unit tests, dependencies, unit files, and the tutorial.

use std::os::unix::fs::symlink;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use image_builder::cache::Cache;
use image_builder::components::{ComponentSource, build_ec2_metadata_mock, collect_components, run_go_tests};
use image_builder::kubeboot_binary::{BuildProfile, build_kubeboot};
use image_builder::release::{ReleaseInputs, build_release};
use image_builder::{command, find_repository_root, host};
use tempfile::TempDir;

use crate::history_program::test_history_program;
use crate::summary::{RunSummary, TestCounts};
use crate::timeout;
use crate::transcript::take_last_lines;

mod admin_builds;
mod bill_of_materials;
mod cluster_description;
mod dependencies;
mod disk_formats;
mod first_minutes;
mod linters;
mod netplan;
mod registries;
mod tutorial;
mod unit_files;
mod upstream_schema;
mod workflow;

pub use workflow::build_actionlint;

/// What the options of a run mean for its checks.
#[derive(Debug, Clone, Copy)]
pub struct CheckOptions {
    /// How the kubeboot is compiled that checks start.
    pub profile: BuildProfile,
    /// Whether the run has time for slow work.
    pub is_long: bool,
}

/// A check and how to run it. It counts what it checked.
pub struct Check {
    /// A sentence that is true if the check passes.
    pub name: &'static str,
    /// Whether the check runs only with `--long`.
    pub is_long: bool,
    /// Whether the check needs the release's programs. Their first build takes long, so `--fast` leaves the check
    /// out.
    pub needs_release_programs: bool,
    /// Whether the results count as unit tests.
    counts_unit_tests: bool,
    run: fn(CheckOptions) -> Result<TestCounts>,
}

const fn new_check(name: &'static str, run: fn(CheckOptions) -> Result<TestCounts>) -> Check {
    Check { name, is_long: false, needs_release_programs: false, counts_unit_tests: false, run }
}

const fn new_unit_test_check(name: &'static str, run: fn(CheckOptions) -> Result<TestCounts>) -> Check {
    Check { counts_unit_tests: true, ..new_check(name, run) }
}

/// Why a check that needs something from outside could not run. It has neither passed nor failed.
#[derive(Debug)]
struct SkippedCheckError(&'static str);

impl std::fmt::Display for SkippedCheckError {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(self.0)
    }
}

impl std::error::Error for SkippedCheckError {}

/// Time limit of a check, on a slow host that has not compiled anything yet.
pub(crate) const CHECK_TIMEOUT: Duration = Duration::from_secs(20 * 60);
/// Time limit of a check that runs only with `--long`.
const LONG_CHECK_TIMEOUT: Duration = Duration::from_secs(2 * 60 * 60);
/// Time limit for building the release's programs.
pub(crate) const BUILD_TIMEOUT: Duration = Duration::from_secs(80 * 60);

/// All checks, in the order in which they run.
pub const CHECKS: &[Check] = &[
    new_check("The code is formatted", linters::check_formatting),
    new_check("shellcheck reports nothing", linters::run_shellcheck),
    new_check("actionlint reports nothing", |_| workflow::run_actionlint()),
    new_check("Clippy reports nothing", linters::run_clippy),
    new_check("kubeboot type-checks for arm64", |_| admin_builds::check_arm64_build()),
    new_check("kubeboot type-checks for macOS", admin_builds::check_macos_build),
    new_unit_test_check("Every crate's own tests pass", |_| run_unit_tests()),
    new_check("systemd accepts the unit files", |_| unit_files::verify_unit_files()),
    new_check("Bonds, VLANs and bridges are rendered as by netplan", |_| netplan::compare_with_netplan()),
    new_unit_test_check("Other hosts reach pods, and pods the metadata service, only if a setting allows it", |_| {
        run_firewall_tests()
    }),
    new_check(
        "Dependencies have allowed licences and sources, and only one crypto provider",
        dependencies::check_dependencies,
    ),
    new_check("Dependencies have no known vulnerabilities", dependencies::check_advisories),
    new_unit_test_check("Each cloud's metadata is read from a mock, and no fault passes for an answer", |_| {
        run_cloud_tests()
    }),
    new_unit_test_check("The Go code's own tests pass", |_| run_go_unit_tests()),
    new_check("go vet reports nothing", linters::run_go_vet),
    Check {
        name: "Settings know the fields, flags and feature gates of the release's Kubernetes and etcd",
        needs_release_programs: true,
        ..new_check("", |_| upstream_schema::check_upstream_schema())
    },
    Check {
        name: "Keys of OpenSSH and PuTTYgen administer a cluster and open its backups",
        needs_release_programs: true,
        ..new_unit_test_check("", run_ssh_key_tests)
    },
    Check {
        name: "A generated folder and the OpenTofu module give valid user-data, and a destroy removes the node first",
        needs_release_programs: true,
        ..new_check("", cluster_description::check_descriptions)
    },
    Check {
        name: "Machines join a cluster with a real etcd and API server",
        needs_release_programs: true,
        ..new_unit_test_check("", |_| run_join_tests())
    },
    Check {
        name: "300 workers, at most 20 at a time, with reused names and addresses: each joins at its first attempt, and the \
               records stay in step with the living",
        is_long: true,
        needs_release_programs: true,
        ..new_unit_test_check("", |_| run_fleet_tests())
    },
    Check {
        name: "containerd and upgrades reach a real registry, with mirrors, passwords and a proxy",
        needs_release_programs: true,
        ..new_unit_test_check("", |_| registries::run_registry_tests())
    },
    Check {
        name: "A rollout of 500 nodes keeps its order, its leases and its load on a real API server",
        needs_release_programs: true,
        ..new_unit_test_check("", |_| run_rollout_tests())
    },
    Check {
        name: "The agent withstands attacks from another network namespace",
        needs_release_programs: true,
        ..new_unit_test_check("", run_attack_tests)
    },
    Check {
        name: "After any of three control planes is lost, the API answers again behind the balancer",
        needs_release_programs: true,
        ..new_unit_test_check("", run_control_plane_loss_tests)
    },
    Check {
        name: "Every format of the disk image has the disk's bytes and size",
        // It needs the tools tree, which is built with them.
        needs_release_programs: true,
        ..new_check("", disk_formats::check_disk_formats)
    },
    Check {
        name: "The bill of materials lists the modules of the release's programs",
        needs_release_programs: true,
        ..new_check("", |_| bill_of_materials::check_release_packages())
    },
    Check {
        name: "The tutorial's commands serve a page and upgrade the cluster",
        is_long: true,
        needs_release_programs: true,
        ..new_check("", tutorial::run_tutorial)
    },
    Check {
        name: "A user without root installs the command from a published folder, runs a cluster, and upgrades it",
        is_long: true,
        needs_release_programs: true,
        ..new_check("", first_minutes::run_pages)
    },
    Check {
        name: "The mesh recovers from random faults with a hundred seeds",
        is_long: true,
        ..new_unit_test_check("", |_| simulate_many_seeds())
    },
    Check {
        name: "The mesh recovers from random faults with two thousand nodes",
        is_long: true,
        ..new_unit_test_check("", |_| simulate_large_mesh())
    },
    Check {
        name: "Five thousand nodes form a mesh within its limits",
        is_long: true,
        ..new_unit_test_check("", |_| measure_large_mesh())
    },
    Check {
        name: "Every binary of the release is the same when built again without caches",
        is_long: true,
        needs_release_programs: true,
        ..new_check("", |_| check_reproducible_build())
    },
    Check {
        is_long: true,
        ..new_check("cargo installs kubeboot from a path and from git", |_| admin_builds::check_cargo_install())
    },
    Check { is_long: true, ..new_check("Fuzzing finds no fault in the parsers of untrusted input", |_| run_fuzzers()) },
    Check { is_long: true, ..new_unit_test_check("The mutation tool's own tests pass", |_| test_mutation_tool()) },
];

const ONE_PASSED: TestCounts = TestCounts { passed: 1, failed: 0 };

/// Runs a check, prints a line, and adds its result to `summary`. Returns whether it passed.
pub fn run_check(check: &'static Check, options: CheckOptions, summary: &mut RunSummary) -> bool {
    let start = Instant::now();
    let build = if check.needs_release_programs {
        timeout::run_with_timeout(BUILD_TIMEOUT, "", move || build_release_programs(options.profile))
    } else {
        Ok(())
    };
    let build_duration = start.elapsed();
    let limit = if options.is_long || check.is_long { LONG_CHECK_TIMEOUT } else { CHECK_TIMEOUT };
    let result = build.and_then(|()| timeout::run_with_timeout(limit, "", move || (check.run)(options)));
    let (count, outcome, text) = match result {
        Ok(count) if count.failed == 0 => (count, "pass", String::new()),
        Ok(count) => (count, "FAIL", format!("\n       {count}")),
        Err(error) if error.is::<SkippedCheckError>() => {
            summary.add_not_run(check.name, &error.to_string());
            (TestCounts::default(), "skip", format!(": {error}"))
        }
        Err(error) => {
            let text = format!("\n{error:#}").replace('\n', "\n       ");
            (TestCounts { passed: 0, failed: 1 }, "FAIL", text)
        }
    };
    println!("[{outcome}] {:>4} s  {}{text}", (start.elapsed() - build_duration).as_secs(), check.name);
    *(if check.counts_unit_tests { &mut summary.unit_tests } else { &mut summary.checks }) += count;
    summary.failures.extend((count.failed > 0).then(|| format!("{}{text}", check.name)));
    outcome == "pass"
}

/// Builds the programs that some checks need, so that the build does not count towards their time.
fn build_release_programs(profile: BuildProfile) -> Result<()> {
    let cache = Cache::open()?;
    // kubeboot's build ends with link-time optimisation, which uses one processor.
    std::thread::scope(|scope| {
        let kubeboot = scope.spawn(|| build_kubeboot(&cache, profile));
        collect_components(&cache, &ComponentSource::default())?;
        kubeboot.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)).map(drop)
    })
}

fn cargo_command(arguments: &[&str]) -> Command {
    let mut cargo = Command::new("cargo");
    cargo.current_dir(find_repository_root()).args(arguments);
    cargo
}

/// Compiles the libraries that the unit tests and clippy need.
///
/// # Errors
/// Something does not compile. All that does not depend on it is compiled anyway.
pub fn compile_libraries() -> Result<()> {
    let results = ["build", "clippy"].map(|subcommand| {
        let mut cargo = cargo_command(&[subcommand, "--quiet", "--locked", "--profile", "tools", "--workspace"]);
        command::run_command(cargo.args(["--tests", "--keep-going"]), "compile the tests")
    });
    results.into_iter().collect()
}

/// Lets the linters and Go's tests fill their caches. What they find is left to a run.
pub fn analyse_libraries() {
    let options = CheckOptions { profile: BuildProfile::Quick, is_long: false };
    let _ = (run_go_unit_tests(), linters::run_go_vet(options), linters::run_clippy(options));
}

fn run_unit_tests() -> Result<TestCounts> {
    // Tests read a partition table, and create and unpack volumes.
    host::ensure_packages(&["dosfstools", "fdisk", "mtools", "xorriso", "zstd"])?;
    // This program was built with the same profile, so its libraries are not built again.
    run_cargo_tests(&mut cargo_command(&["test", "--locked", "--profile", "tools", "--workspace", "--no-fail-fast"]))
}

fn test_mutation_tool() -> Result<TestCounts> {
    run_cargo_tests(&mut cargo_command(&["test", "--locked", "--manifest-path", "qemu-tests/mutations/Cargo.toml"]))
}

/// Runs the tests of the Go modules. Each group of modules that has tests counts as one test.
fn run_go_unit_tests() -> Result<TestCounts> {
    test_history_program()?;
    run_go_tests().map(|passed| TestCounts { passed: passed + 1, failed: 0 })
}

/// Runs ignored tests of kubeboot. `selection` selects them on cargo's command line, and `variables` are environment
/// variables for the tests.
fn run_ignored_tests(selection: &[&str], variables: &[(&str, &str)]) -> Result<TestCounts> {
    run_ignored_tests_in("tools", selection, variables)
}

fn run_ignored_tests_in(profile: &str, selection: &[&str], variables: &[(&str, &str)]) -> Result<TestCounts> {
    // With `--package`, libraries would get other features than in the unit tests, and be compiled again.
    let mut cargo = cargo_command(&["test", "--locked", "--profile", profile, "--workspace"]);
    // The tests run one at a time, because they share ports or measure time. `--show-output` also shows the output of
    // tests that pass, because it may contain a report.
    cargo
        .args(selection)
        .args((!selection.contains(&"--")).then_some("--"))
        .args(["--ignored", "--show-output", "--test-threads=1"])
        .envs(variables.iter().copied());
    let count = run_cargo_tests(&mut cargo)?;
    ensure!(count.passed + count.failed > 0, "no ignored test matches {}", selection.join(" "));
    Ok(count)
}

/// The release's own etcd and API server, as links in a temporary folder.
struct ReleasePrograms {
    _folder: TempDir,
    etcd: String,
    api_server: String,
}

impl ReleasePrograms {
    fn link_programs(cache: &Cache) -> Result<Self> {
        let components = collect_components(cache, &ComponentSource::default())?;
        let folder = tempfile::tempdir().context("can't create a temporary folder")?;
        let program = |name: &str| {
            let file =
                components.files.get(&format!("bin/{name}")).with_context(|| format!("the release has no {name}"))?;
            // A multi-call binary chooses its program by the name under which it is called.
            let path = folder.path().join(name);
            symlink(file, &path).with_context(|| format!("can't create {}", path.display()))?;
            Ok::<_, anyhow::Error>(path.display().to_string())
        };
        let (etcd, api_server) = (program("etcd")?, program("kube-apiserver")?);
        Ok(ReleasePrograms { _folder: folder, etcd, api_server })
    }

    fn environment_variables(&self) -> [(&str, &str); 2] {
        [("ETCD", &self.etcd), ("KUBE_APISERVER", &self.api_server)]
    }
}

const ROLLOUT_TESTS: &str = "::real::rollouts::";

fn run_join_tests() -> Result<TestCounts> {
    host::ensure_packages(&["e2fsprogs"])?;
    let programs = ReleasePrograms::link_programs(&Cache::open()?)?;
    run_ignored_tests(&["--lib", "--", "::real::", "--skip", ROLLOUT_TESTS], &programs.environment_variables())
}

fn run_rollout_tests() -> Result<TestCounts> {
    let programs = ReleasePrograms::link_programs(&Cache::open()?)?;
    run_ignored_tests(&["--lib", "--", ROLLOUT_TESTS], &programs.environment_variables())
}

fn run_fleet_tests() -> Result<TestCounts> {
    let programs = ReleasePrograms::link_programs(&Cache::open()?)?;
    run_ignored_tests(&["--lib", "--", "server::tests::fleet::"], &programs.environment_variables())
}

fn run_attack_tests(options: CheckOptions) -> Result<TestCounts> {
    run_namespace_tests("server::tests::agent::", options.profile)
}

fn run_control_plane_loss_tests(options: CheckOptions) -> Result<TestCounts> {
    run_namespace_tests("balancer::tests::loss::", options.profile)
}

/// Runs tests that create network namespaces. They also get the release's kubeboot.
fn run_namespace_tests(test: &str, profile: BuildProfile) -> Result<TestCounts> {
    host::ensure_packages(&["iproute2", "util-linux"])?;
    let cache = Cache::open()?;
    let (programs, kubeboot) =
        (ReleasePrograms::link_programs(&cache)?, build_kubeboot(&cache, profile)?.display().to_string());
    let variables = [&programs.environment_variables()[..], &[("KUBEBOOT", &kubeboot)]].concat();
    run_ignored_tests(&["--lib", test], &variables)
}

fn run_ssh_key_tests(options: CheckOptions) -> Result<TestCounts> {
    host::ensure_packages(&["age", "openssh-client", "openssl", "putty-tools", "util-linux"])?;
    let kubeboot = build_kubeboot(&Cache::open()?, options.profile)?.display().to_string();
    run_ignored_tests(&["--lib", "admin::tests::key_programs::"], &[("KUBEBOOT", &kubeboot)])
}

fn run_firewall_tests() -> Result<TestCounts> {
    host::ensure_packages(&["iproute2", "nftables"])?;
    run_ignored_tests(&["--test", "firewall"], &[])
}

fn run_cloud_tests() -> Result<TestCounts> {
    host::ensure_packages(&["iproute2", "util-linux"])?;
    let mock = build_ec2_metadata_mock(&Cache::open()?)?.display().to_string();
    run_ignored_tests(&["--lib", "sources::cloud::"], &[("EC2_METADATA_MOCK", &mock)])
}

fn simulate_many_seeds() -> Result<TestCounts> {
    run_ignored_tests(&["--test", "mesh_simulation", "many_seeds"], &[("MESH_SEEDS", "100")])
}

/// Compiles with optimisation. Without it, the simulation takes an hour, and the measurements do not apply to the
/// release.
fn run_optimised_simulation(test: &str, variables: &[(&str, &str)]) -> Result<TestCounts> {
    run_ignored_tests_in("simulation", &["--test", "mesh_simulation", test], variables)
}

fn simulate_large_mesh() -> Result<TestCounts> {
    run_optimised_simulation("many_seeds", &[("MESH_NODES", "2000"), ("MESH_SEEDS", "1")])
}

fn measure_large_mesh() -> Result<TestCounts> {
    run_optimised_simulation("large_mesh_stays_within_its_limits", &[("MESH_NODES", "5000")])
}

fn run_cargo_tests(cargo: &mut Command) -> Result<TestCounts> {
    let output = cargo.output().context("cargo does not start")?;
    let text = String::from_utf8_lossy(&output.stdout);
    let count = count_results(&text);
    if !output.status.success() && count.failed == 0 {
        // A hanging test is the last one in the output: after a minute, cargo prints its name.
        let (output_end, errors) = (take_last_lines(&text, 20), String::from_utf8_lossy(&output.stderr));
        bail!("cargo test ended with {}:\n{output_end}\n{}", output.status, take_last_lines(&errors, 40));
    }
    for line in parse_reports(&text).chain(shorten_lines(&parse_failures(&text))) {
        println!("       {line}");
    }
    Ok(count)
}

/// Finds the measurements that tests print for people, whether they pass or not.
fn parse_reports(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter_map(|line| line.trim_start().strip_prefix("report: "))
}

/// How many lines of the failed tests' output are shown at most.
const MAX_SHOWN_LINES: usize = 100;

/// Finds the output of the failed tests. cargo prints it between the heading `failures:` and the list of the
/// tests' names, which has the same heading.
fn parse_failures(text: &str) -> Vec<&str> {
    let mut is_in_section = false;
    let is_heading = |line: &&str| *line == "failures:";
    let lines = text.lines().filter(|line| {
        is_in_section = (is_in_section || is_heading(line)) && !line.starts_with("test result: ");
        is_in_section && !is_heading(line) && !line.is_empty()
    });
    lines.collect()
}

/// Keeps the first and the last lines. A failed simulation first prints its events, and at the end what was
/// wrong and how to replay it.
fn shorten_lines<'a>(lines: &[&'a str]) -> Vec<&'a str> {
    if lines.len() <= MAX_SHOWN_LINES {
        return lines.to_vec();
    }
    [&lines[..MAX_SHOWN_LINES / 2], &["…"], &lines[lines.len() - MAX_SHOWN_LINES / 2..]].concat()
}

/// Adds up cargo's result lines: `test result: ok. 3 passed; 0 failed; …`.
fn count_results(text: &str) -> TestCounts {
    let mut count = TestCounts::default();
    for line in text.lines().filter_map(|line| line.strip_prefix("test result: ")) {
        let number = |label: &str| {
            let before = line.split_once(label).map_or("", |(before, _)| before);
            before.split_whitespace().last().and_then(|number| number.parse().ok()).unwrap_or(0)
        };
        count += TestCounts { passed: number(" passed"), failed: number(" failed") };
    }
    count
}

/// Runs each fuzz target for five seconds. To run them for longer: `init/fuzz/run SECONDS`.
fn run_fuzzers() -> Result<TestCounts> {
    // libFuzzer is written in C++.
    host::ensure_packages(&["g++"])?;
    let mut fuzz = Command::new(find_repository_root().join("init/fuzz/run"));
    command::run_command(fuzz.arg("5"), "fuzz the parsers").map(|()| ONE_PASSED)
}

/// Rebuilds the Go programs without Go's cache, and kubeboot with its libraries in an empty folder. This takes
/// about a quarter of an hour.
fn check_reproducible_build() -> Result<TestCounts> {
    let source = ComponentSource { verify_reproducible: true, ..ComponentSource::default() };
    build_release(&Cache::open()?, &ReleaseInputs { source, ..ReleaseInputs::default() }).map(|_| ONE_PASSED)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_of_several_crates_are_added_up() {
        let text = "running 2 tests\ntest result: ok. 19 passed; 0 failed; 0 ignored\n\
                    test result: FAILED. 3 passed; 2 failed; 1 ignored\n";
        assert_eq!(count_results(text), TestCounts { passed: 22, failed: 2 });
    }

    #[test]
    fn reports_of_tests_are_shown() {
        let text = "running 1 test\n  joined in 1 s\n  report: 2 ms\ntest a ... ok\n";
        assert_eq!(parse_reports(text).collect::<Vec<_>>(), ["2 ms"]);
    }

    #[test]
    fn output_of_failed_tests_is_shown() {
        let text = "test a ... ok\ntest b ... FAILED\n\nfailures:\n\n---- b stdout ----\nno sfdisk\n\nfailures:\n    b\n\n\
                    test result: FAILED. 1 passed; 1 failed\nrunning 1 test\ntest c ... ok\n";
        assert_eq!(parse_failures(text), ["---- b stdout ----", "no sfdisk", "    b"]);
    }

    #[test]
    fn long_output_is_shortened_in_the_middle() {
        let numbers: Vec<String> = (0..3 * MAX_SHOWN_LINES).map(|number| number.to_string()).collect();
        let lines: Vec<&str> = numbers.iter().map(String::as_str).collect();
        let shown = shorten_lines(&lines);
        assert_eq!((shown.len(), shown.first(), shown.last()), (MAX_SHOWN_LINES + 1, lines.first(), lines.last()));
        assert_eq!(shorten_lines(&lines[..MAX_SHOWN_LINES]), lines[..MAX_SHOWN_LINES]);
    }
}
