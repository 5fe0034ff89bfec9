//! Mutation testing: changes kubeboot's decisions in many small ways, and reports which changes no test
//! detects.
//!
//! All changes are compiled into one test binary, in a copy of the sources. An environment variable switches
//! one of them on.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use random::SeededRandom;
use sites::Mutation;

#[allow(dead_code, reason = "the scenarios need more of it")]
#[path = "../../src/random.rs"]
mod random;
mod sites;

/// The modules to change. Their decisions are tested without a machine.
const MUTATED_MODULES: [&str; 7] = [
    "init/protocol/src/enrolment",
    "init/model/src/slots",
    "init/model/src/plan",
    "init/model/src/certificates",
    "init/protocol/src/mesh",
    "init/protocol/src/balancer",
    "init/model/src/settings",
];
/// The module of the mesh protocol, which is left out. Its tests are simulations
/// (`init/kubeboot/tests/mesh_simulation.rs`), which take too long to repeat for each change.
const SIMULATED_MODULE: &str = "init/protocol/src/mesh/state_machine/mod.rs";
/// Tests of the crate `kubeboot` that run as well: they carry out plans in a folder, and issue certificates. The other
/// tests there have deadlines, so a busy machine could look like a detected change.
const PLAN_TESTS: [&str; 3] = ["host::node::node_files::", "host::node::joined_node_files::", "host::node::keys::"];
/// The crates whose tests run.
const CRATES: [&str; 3] = ["model", "protocol", "kubeboot"];
/// How many test processes run at once.
const TEST_PROCESSES: usize = 2;
/// Limits memory and time of a test process, because a changed loop may never end.
const LIMIT_COMMAND: [&str; 4] = ["prlimit", "--as=8589934592", "timeout", "600"];

/// Chooses changes by a seed and prints those that no test detects. Run it in the repository's root. Arguments:
/// a folder for the copy, the number of changes, and the seed.
fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [copy, count, seed] = arguments.as_slice() else { bail!("expected FOLDER COUNT SEED") };
    let (copy, count, seed) = (Path::new(copy), count.parse()?, seed.parse()?);
    let start = Instant::now();
    let mut mutations = Vec::new();
    for module in MUTATED_MODULES {
        collect_mutations(&format!("{module}/mod.rs"), &mut mutations)?;
    }
    println!("seed {seed}: {count} of {} possible changes", mutations.len());
    SeededRandom::new(seed).shuffle(&mut mutations);
    let (drawn, binaries) = loop {
        let drawn = choose_mutations(&mutations, count);
        copy_sources(copy)?;
        write_mutations(copy, &drawn)?;
        match compile_tests(copy)? {
            Ok(binaries) => break (drawn, binaries),
            // Some changes have a different type, or outlive a value that they borrow.
            Err(errors) => {
                let before = mutations.len();
                mutations
                    .retain(|one| !errors.iter().any(|(file, line)| one.file == *file && one.lines.contains(line)));
                ensure!(mutations.len() < before, "the copy in {} does not compile: {errors:?}", copy.display());
                println!("{} changes do not compile and are replaced", before - mutations.len());
            }
        }
    };
    println!("compiled after {} s", start.elapsed().as_secs());
    // Returns the first test that fails, if any. Tests of the changed module run first.
    let find_detecting_test = |number: &str, file: &str| {
        let (own_crate, module) = split_path(file);
        let (own_binary, module) = (&binaries[own_crate], format!("{module}::"));
        let other_crate = if own_crate == "model" { "protocol" } else { "model" };
        let steps = [
            (own_binary, vec![module.as_str()]),
            (own_binary, vec!["--skip", module.as_str()]),
            (&binaries[other_crate], vec![]),
            (&binaries["kubeboot"], PLAN_TESTS.to_vec()),
        ];
        steps
            .iter()
            .find_map(|(binary, filter)| find_first_failure(copy, binary, number, filter).transpose())
            .transpose()
    };
    if let Some(test) = find_detecting_test("", "init/model/src/settings/mod.rs")? {
        bail!("without any change a test fails: {test}");
    }
    println!("all tests pass without a change after {} s", start.elapsed().as_secs());
    let (next, survivors) = (AtomicUsize::new(0), AtomicUsize::new(0));
    let work = || -> Result<()> {
        loop {
            let number = next.fetch_add(1, Relaxed);
            let Some(mutation) = drawn.get(number) else { return Ok(()) };
            let place = format!("{}:{}: {}", mutation.file, mutation.lines.start, mutation.description);
            if let Some(test) = find_detecting_test(&number.to_string(), &mutation.file)? {
                println!("[detected] {number} {place}  ({test})");
            } else {
                println!("[SURVIVED] {number} {place}");
                survivors.fetch_add(1, Relaxed);
            }
        }
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..TEST_PROCESSES).map(|_| scope.spawn(work)).collect();
        threads.into_iter().try_for_each(|thread| thread.join().expect("it does not panic"))
    })?;
    let (survivors, seconds) = (survivors.into_inner(), start.elapsed().as_secs());
    println!("{survivors} of {} changes survived; it took {seconds} s", drawn.len());
    Ok(())
}

/// Returns the crate and the module that a file belongs to: `model` and `slots` for `init/model/src/slots/mod.rs`.
fn split_path(file: &str) -> (&str, &str) {
    let part = |index: usize| file.split('/').nth(index).unwrap_or_default();
    (part(1), part(3))
}

/// Copies all files that git tracks or would add.
fn copy_sources(copy: &Path) -> Result<()> {
    let _ = fs::remove_dir_all(copy);
    fs::create_dir_all(copy).with_context(|| format!("can't make {}", copy.display()))?;
    let script =
        "git ls-files -z --cached --others --exclude-standard | xargs -0 cp --no-dereference --parents -t \"$0\"";
    let status = Command::new("sh").args(["-c", script]).arg(copy).status().context("sh does not start")?;
    ensure!(status.success(), "can't copy the sources to {}", copy.display());
    let library = copy.join("init/model/src/lib.rs");
    // Both crates with mutations know this one as `model`.
    let switch = "
        extern crate self as model;
        pub fn mutation_is_on(number: usize) -> bool {
            static ON: std::sync::LazyLock<Option<usize>> =
                std::sync::LazyLock::new(|| std::env::var(\"KUBEBOOT_MUTATION\").ok()?.parse().ok());
            *ON == Some(number)
        }";
    fs::write(&library, fs::read_to_string(&library)? + switch).context("can't change the copy")
}

/// Collects the possible changes of a module's file and of the modules below it.
fn collect_mutations(file: &str, mutations: &mut Vec<Mutation>) -> Result<()> {
    let text = fs::read_to_string(file).with_context(|| format!("can't read {file}"))?;
    let (found, modules) = sites::find_mutations(file, &text).with_context(|| format!("{file} is not Rust"))?;
    mutations.extend(found);
    let folder = file.strip_suffix("/mod.rs").or(file.strip_suffix(".rs")).unwrap_or(file);
    for module in modules {
        let (flat, nested) = (format!("{folder}/{module}.rs"), format!("{folder}/{module}/mod.rs"));
        let file = if Path::new(&flat).exists() { flat } else { nested };
        if file != SIMULATED_MODULE {
            collect_mutations(&file, mutations)?;
        }
    }
    Ok(())
}

/// Returns the first `count` changes that do not overlap.
fn choose_mutations(mutations: &[Mutation], count: usize) -> Vec<Mutation> {
    let mut drawn: Vec<Mutation> = Vec::new();
    for one in mutations {
        let is_apart = |other: &Mutation| {
            one.file != other.file
                || one.byte_range.end <= other.byte_range.start
                || other.byte_range.end <= one.byte_range.start
        };
        if drawn.len() < count && drawn.iter().all(is_apart) {
            drawn.push(one.clone());
        }
    }
    drawn
}

/// Writes the chosen changes into the copy. The number of a change is its position in the list.
fn write_mutations(copy: &Path, drawn: &[Mutation]) -> Result<()> {
    let files: BTreeSet<&String> = drawn.iter().map(|mutation| &mutation.file).collect();
    for file in files {
        let of_file: Vec<_> = drawn.iter().enumerate().filter(|(_, mutation)| mutation.file == *file).collect();
        let text = fs::read_to_string(copy.join(file))?;
        fs::write(copy.join(file), sites::apply_mutations(&text, &of_file))
            .with_context(|| format!("can't change {file}"))?;
    }
    Ok(())
}

/// The test binary of each crate.
type TestBinaries = BTreeMap<&'static str, PathBuf>;

/// Compiles the tests of the copy. Returns the binaries, or the files and lines with errors.
fn compile_tests(copy: &Path) -> Result<Result<TestBinaries, Vec<(String, usize)>>> {
    let mut cargo = Command::new("cargo");
    cargo.args(["test", "--locked", "--profile", "tools", "--workspace", "--lib", "--no-run", "--message-format", "json"]);
    for package in CRATES {
        // With this option, cargo keeps the output apart from what the checkout compiles into the same folder.
        cargo.args(["--config", &format!("profile.tools.package.{package}.debug=false")]);
    }
    let output = cargo.current_dir(copy).stderr(Stdio::inherit()).output().context("cargo does not start")?;
    let (mut binaries, mut errors) = (TestBinaries::new(), Vec::new());
    for message in
        output.stdout.split(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice::<Value>(line).ok())
    {
        let package = CRATES.into_iter().find(|package| message["target"]["name"] == *package);
        if let (Some(package), Some(binary)) = (package, message["executable"].as_str()) {
            binaries.insert(package, PathBuf::from(binary));
        }
        let spans = message["message"]["spans"].as_array().filter(|_| message["message"]["level"] == "error");
        for span in spans.into_iter().flatten().filter(|span| span["is_primary"] == true) {
            let line = span["line_start"].as_u64().and_then(|line| line.try_into().ok()).unwrap_or_default();
            errors.push((span["file_name"].as_str().unwrap_or_default().to_owned(), line));
        }
    }
    ensure!(output.status.success() || !errors.is_empty(), "cargo ended with {}", output.status);
    if !errors.is_empty() {
        return Ok(Err(errors));
    }
    ensure!(binaries.len() == CRATES.len(), "cargo names these test binaries only: {binaries:?}");
    Ok(Ok(binaries))
}

/// Runs the tests that `filter` selects with one change switched on, and returns the first that fails.
fn find_first_failure(copy: &Path, binary: &Path, number: &str, filter: &[&str]) -> Result<Option<String>> {
    let mut tests = Command::new(LIMIT_COMMAND[0]);
    tests.args(&LIMIT_COMMAND[1..]).arg(binary).args(filter).arg("--test-threads=2");
    // A file system in memory, so that no test waits for a disk.
    tests
        .env("KUBEBOOT_MUTATION", number)
        .env("TMPDIR", "/dev/shm")
        .env("INSTA_WORKSPACE_ROOT", copy)
        .env("INSTA_UPDATE", "no");
    tests.current_dir(copy.join("init/kubeboot")).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut process = tests.spawn().context("the tests do not start")?;
    let lines =
        BufReader::new(process.stdout.take().context("the tests have no output")?).lines().map_while(Result::ok);
    let failed =
        lines.filter_map(|line| Some(line.strip_prefix("test ")?.strip_suffix(" ... FAILED")?.to_owned())).next();
    // The rest of the output is not read. The process ends at its next write.
    let status = process.wait().context("can't wait for the tests")?;
    Ok(failed.or((!status.success()).then(|| format!("the tests ended with {status}"))))
}
