//! Runs `e2e.test` with its test runner, ginkgo, and reads the report.
//!
//! Source: ginkgo 2, `types.Report` and "Filtering Specs" (onsi.github.io/ginkgo).

pub mod sample;

use std::collections::BTreeMap;
use std::fmt::{Display, Formatter};
use std::fs::{self, File};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use serde::Deserialize;

use crate::kubectl::{Kubectl, command_in_namespace};
use crate::transcript::take_last_lines;

/// How many lines of a failure's message are printed. The log contains the full message.
const MAX_REASON_LINES: usize = 6;

/// The test programs, and the cluster that they test.
pub struct ConformanceSuite<'a> {
    /// Folder with `e2e.test` and `ginkgo`.
    pub programs: &'a Path,
    /// Access to the cluster's API server, and the kubectl that tests use.
    pub kubectl: &'a Kubectl,
    /// Folder for logs and reports.
    pub folder: &'a Path,
}

/// Which tests to run, and how.
pub struct TestSelection<'a> {
    /// Name of the log and the report.
    pub name: &'a str,
    /// Filter in the syntax of ginkgo's labels.
    pub label_filter: String,
    /// A test runs only if its name contains one of these. If empty, the names do not matter.
    pub names: &'a [&'a str],
    /// How many tests run at once.
    pub processes: usize,
    /// Time limit after which ginkgo stops the tests.
    pub timeout: Duration,
}

/// Results of the selected tests.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct TestOutcome {
    /// How many tests passed, including those that needed a second attempt.
    pub passed: usize,
    /// Tests that only passed at the second attempt.
    pub flaky: Vec<String>,
    /// Failed tests with their reasons.
    pub failed: BTreeMap<String, String>,
    /// How many tests did not start before the time limit, or skipped themselves because they do not fit the
    /// cluster.
    pub not_run: usize,
}

impl ConformanceSuite<'_> {
    /// Runs the selected tests.
    ///
    /// # Errors
    /// ginkgo can't be started, or exited without a report. The message contains the end of its log.
    pub fn run(&self, selection: &TestSelection) -> Result<TestOutcome> {
        let report = self.folder.join(format!("{}.json", selection.name));
        let log = self.folder.join(format!("conformance-{}.log", selection.name));
        let output = File::create(&log).with_context(|| format!("can't create {}", log.display()))?;
        let errors = output.try_clone().context("can't share the log of the conformance tests")?;
        let mut ginkgo = command_in_namespace(
            self.kubectl.network_namespace.as_deref(),
            &self.programs.join("ginkgo").display().to_string(),
        );
        ginkgo
            .arg(format!("--procs={}", selection.processes))
            .arg(format!("--timeout={}s", selection.timeout.as_secs()));
        ginkgo.arg(format!("--label-filter={}", selection.label_filter)).args([
            "--flake-attempts=2",
            "--no-color",
            "--silence-skips",
        ]);
        if !selection.names.is_empty() {
            ginkgo.arg(format!("--focus={}", build_focus_regex(selection.names)));
        }
        ginkgo
            .arg(format!("--output-dir={}", self.folder.display()))
            .arg(format!("--json-report={}.json", selection.name));
        ginkgo.arg(self.programs.join("e2e.test")).arg("--").args(["--provider=skeleton", "--disable-log-dump"]);
        ginkgo.arg(format!("--kubeconfig={}", self.kubectl.kubeconfig.display()));
        ginkgo.arg(format!("--kubectl-path={}", self.kubectl.program.display()));
        ginkgo.env("KUBECACHEDIR", self.kubectl.kubeconfig.with_extension("cache")).current_dir(self.folder);
        let status = ginkgo.stdout(output).stderr(errors).status().context("can't start ginkgo")?;
        let text = fs::read(&report).with_context(|| {
            let log = String::from_utf8_lossy(&fs::read(&log).unwrap_or_default()).into_owned();
            format!("ginkgo ended with {status} and no report:\n{}", take_last_lines(&log, 30))
        })?;
        TestOutcome::parse_report(&text).with_context(|| format!("can't read {}", report.display()))
    }
}

/// Builds a regular expression (Go syntax) that matches every text with one of these parts.
fn build_focus_regex(parts: &[&str]) -> String {
    let escaped = |part: &&str| {
        part.chars().fold(String::new(), |mut text, character| {
            if r"\.+*?()|[]{}^$".contains(character) {
                text.push('\\');
            }
            text.push(character);
            text
        })
    };
    parts.iter().map(escaped).collect::<Vec<_>>().join("|")
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct GinkgoReport {
    pre_run_stats: PreRunStats,
    #[serde(default)]
    special_suite_failure_reasons: Option<Vec<String>>,
    spec_reports: Option<Vec<SpecReport>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct PreRunStats {
    specs_that_will_run: usize,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SpecReport {
    container_hierarchy_texts: Option<Vec<String>>,
    leaf_node_type: String,
    leaf_node_text: String,
    state: String,
    #[serde(default)]
    num_attempts: usize,
    failure: Option<Failure>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Failure {
    message: String,
}

impl SpecReport {
    fn name(&self) -> String {
        let texts = self.container_hierarchy_texts.iter().flatten().chain([&self.leaf_node_text]);
        let name = texts.filter(|text| !text.is_empty()).cloned().collect::<Vec<_>>().join(" ");
        // The setup of the whole suite has no text.
        if name.is_empty() { self.leaf_node_type.clone() } else { name }
    }
}

impl TestOutcome {
    /// Parses ginkgo's JSON report.
    fn parse_report(text: &[u8]) -> Result<Self> {
        let reports: Vec<GinkgoReport> = serde_json::from_slice(text)?;
        let mut outcome = Self::default();
        for report in reports {
            let (mut ran, reasons) = (0, report.special_suite_failure_reasons.unwrap_or_default());
            for spec in report.spec_reports.unwrap_or_default() {
                let is_test = spec.leaf_node_type == "It";
                match spec.state.as_str() {
                    "passed" if is_test => {
                        ran += 1;
                        outcome.passed += 1;
                        if spec.num_attempts > 1 {
                            outcome.flaky.push(spec.name());
                        }
                    }
                    // Successful setup, and tests that were not selected, did not start in time, or skipped themselves.
                    "passed" | "skipped" | "pending" => {}
                    state => {
                        ran += usize::from(is_test);
                        let message = spec.failure.as_ref().map_or("", |failure| failure.message.trim());
                        let reason = message.lines().take(MAX_REASON_LINES).collect::<Vec<_>>().join("\n");
                        outcome.failed.insert(spec.name(), format!("{state}: {reason}"));
                    }
                }
            }
            outcome.not_run += report.pre_run_stats.specs_that_will_run.saturating_sub(ran);
            // If the suite failed before its first test, nothing else in the report says so.
            if ran == 0 && !reasons.is_empty() {
                outcome.failed.insert("the suite".into(), reasons.join("; "));
            }
        }
        Ok(outcome)
    }

    /// Prints the failed tests with their reasons, the tests that needed a second attempt, and the counts.
    pub fn print(&self, description: &str) {
        for (name, reason) in &self.failed {
            println!("[FAIL]         {name}\n       {}", reason.replace('\n', "\n       "));
        }
        for name in &self.flaky {
            println!("       passed at the second attempt: {name}");
        }
        println!("       {description}: {self}");
    }

    /// Whether tests were selected, and all of them ran and passed.
    pub fn all_passed(&self) -> bool {
        self.passed > 0 && self.failed.is_empty() && self.not_run == 0
    }

    /// Adds the results of other tests.
    pub fn merge(&mut self, other: Self) {
        self.passed += other.passed;
        self.flaky.extend(other.flaky);
        self.failed.extend(other.failed);
        self.not_run += other.not_run;
    }
}

impl Display for TestOutcome {
    fn fmt(&self, formatter: &mut Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{} passed, {} failed, {} not run", self.passed, self.failed.len(), self.not_run)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn focus_names_are_escaped() {
        assert_eq!(build_focus_regex(&["a (b) [c]", "d."]), r"a \(b\) \[c\]|d\.");
    }

    #[test]
    fn report_counts_passed_failed_flaky_and_not_run_tests() {
        let spec = |text: &str, state: &str, attempts: usize| {
            serde_json::json!({
                "ContainerHierarchyTexts": ["[sig-x] Things"], "LeafNodeType": "It", "LeafNodeText": text, "State": state,
                "NumAttempts": attempts, "Failure": { "Message": "expected 1\nto equal 2" },
            })
        };
        let specs = [
            spec("work", "passed", 1),
            spec("work late", "passed", 2),
            spec("break", "failed", 2),
            spec("were not selected", "skipped", 0),
            serde_json::json!({ "LeafNodeType": "SynchronizedBeforeSuite", "LeafNodeText": "", "State": "timedout" }),
        ];
        let report = serde_json::json!([{ "PreRunStats": { "SpecsThatWillRun": 4 }, "SpecReports": specs }]);
        let outcome = TestOutcome::parse_report(report.to_string().as_bytes()).unwrap();
        let failed = [
            ("[sig-x] Things break".to_owned(), "failed: expected 1\nto equal 2".to_owned()),
            ("SynchronizedBeforeSuite".to_owned(), "timedout: ".to_owned()),
        ];
        let flaky = vec!["[sig-x] Things work late".to_owned()];
        assert_eq!(outcome, TestOutcome { passed: 2, flaky, failed: failed.into(), not_run: 1 });
    }
}
