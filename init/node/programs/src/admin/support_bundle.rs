//! The support bundle: a gzipped tar archive with what is needed to find a fault. It contains public records and
//! what the machine reports about itself. No file that holds a key is opened, and all text is redacted.

use std::ops::ControlFlow;
use std::time::Duration;

use base::api_objects::{NODES_PATH, PODS_PATH};
use base::certificates::UnixSeconds;
use base::exit::{CommandError, Exit};
use base::paths;
use base::timeline::TimelineFormat;
use common::answer_sink::AnswerSink;
use common::sys::error::HostError;
use common::sys::root::SystemRoot;
use common::sys::{files, process};
use flate2::Compression;
use flate2::write::GzEncoder;
use model::kubernetes::pod_logs::select_own_containers;
use node::api_client::paging::visit_items;
use protocol::admin::AbortError;
use protocol::admin::inspection::Inspection;
use protocol::admin::redact::Redactor;
use serde_json::{Value, json};

use crate::admin::inspection::run_inspection;
use crate::admin::pod_logs::{LogRange, PodLogs};
use crate::admin::programs::{Programs, stream_journal};
use crate::admin::store::ClusterApi;

/// Timeout of each program.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum size of one file in the bundle, in bytes. Of a longer file, the end is kept, because it has the latest
/// events.
const MAX_FILE_SIZE: usize = 16 << 20;
/// The limits of each log of a container, in lines for each pod and in bytes.
const POD_LOG_LINES: u32 = 2000;
const MAX_POD_LOG_SIZE: usize = 2 << 20;

const NO_JOURNAL: &str = "The journal was not collected";
/// journalctl ends with the same code for a missing boot as for any other failure.
const NO_EARLIER_JOURNAL: &str = "No journal of an earlier boot was collected, which is normal at a first boot";

const NODE_FIELDS: &[&str] =
    &["/metadata/name", "/metadata/labels", "/spec/taints", "/spec/podCIDRs", "/spec/unschedulable", "/status"];
const POD_FIELDS: &[&str] =
    &["/metadata/namespace", "/metadata/name", "/metadata/creationTimestamp", "/spec/nodeName", "/status"];
const LEASE_FIELDS: &[&str] = &["/metadata/namespace", "/metadata/name", "/spec"];

/// Records without secrets, and what the kernel reports about the machine.
const INCLUDED_FILES: [&str; 20] = [
    paths::CLUSTER_RECORD,
    paths::NODE_IDENTITY,
    paths::SLOTS,
    paths::API_ENDPOINTS,
    paths::ACTIVE_RELEASE,
    paths::HEALTH,
    paths::EVENTS,
    paths::LAST_ERROR,
    paths::BALANCER_VIEW,
    "/usr/lib/os-release",
    "/proc/version",
    "/proc/uptime",
    "/proc/loadavg",
    "/proc/meminfo",
    "/proc/diskstats",
    "/proc/mounts",
    "/proc/cmdline",
    "/proc/pressure/cpu",
    "/proc/pressure/io",
    "/proc/pressure/memory",
];

/// Answers with the support bundle. `cluster_api` is the cluster's API, if this machine is a node.
///
/// # Errors
/// Nobody receives the answer any more. For what can't be collected, the bundle has the error.
pub fn write_bundle(
    root: &SystemRoot,
    programs: &Programs,
    cluster_api: Option<&dyn ClusterApi>,
    now: UnixSeconds,
    sink: &mut dyn AnswerSink,
) -> Result<u8, AbortError> {
    let mut bundle =
        BundleWriter { archive: tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default())), sink, now };
    for path in INCLUDED_FILES {
        let Some(contents) = files::read_optional(&root.path(path)).transpose() else { continue };
        let contents = contents.unwrap_or_else(|error| format!("can't be read: {error}\n").into_bytes());
        bundle.add_file(path.trim_start_matches('/'), contents)?;
    }
    let kubeboot = programs.kubeboot.to_string_lossy().into_owned();
    bundle.add_program_output("status.json", &kubeboot, &["status", "--why", "--output=json"])?;
    bundle.add_program_output("status.txt", &kubeboot, &["status"])?;
    for (name, inspection) in [
        ("plan.json", Inspection::Plan { json: true }),
        ("preflight.json", Inspection::Preflight { role: None, json: true }),
        ("timeline.txt", Inspection::Timeline { format: TimelineFormat::Table }),
        ("inspect.txt", Inspection::Machine { topic: None, json: false }),
    ] {
        match run_inspection(programs, inspection, bundle.sink) {
            Ok(output) => bundle.add_file(name, (output.stdout + &output.stderr).into_bytes())?,
            // A bundle is also wanted from a machine whose systemd starts no service.
            Err(_) => bundle.add_program_output(name, &kubeboot, &inspection.list_arguments())?,
        }
    }
    let journal: [(&str, &[&str], &str); 3] = [
        ("journal.txt", &["--boot=0", "--lines=50000"], NO_JOURNAL),
        ("journal-before.txt", &["--boot=-1", "--lines=10000"], NO_EARLIER_JOURNAL),
        ("kernel.txt", &["--dmesg", "--lines=10000"], NO_JOURNAL),
    ];
    for (name, extra_arguments, summary) in journal {
        let mut text = Vec::new();
        let arguments = ["--no-pager", "--quiet", "--output=short-iso-precise"].iter().chain(extra_arguments);
        let arguments: Vec<String> = arguments.map(|argument| (*argument).to_owned()).collect();
        let collected = stream_journal(summary, programs, &arguments, &mut text);
        if let Err(AbortError::Failed(error)) = collected {
            text.extend_from_slice(error.report.to_line().as_bytes());
        }
        bundle.add_file(name, text)?;
    }
    bundle.add_pod_logs(root, programs)?;
    let Some(cluster_api) = cluster_api else { return bundle.finish() };
    for (name, path, fields) in [
        ("nodes", NODES_PATH, NODE_FIELDS),
        ("pods", PODS_PATH, POD_FIELDS),
        ("leases", "/apis/coordination.k8s.io/v1/leases", LEASE_FIELDS),
    ] {
        bundle.add_list(name, cluster_api, path, fields)?;
    }
    bundle.finish()
}

/// Keeps the last [`MAX_POD_LOG_SIZE`] bytes of a log that is redacted already.
struct LogEnd(Vec<u8>);

impl AnswerSink for LogEnd {
    fn write_part(&mut self, bytes: &[u8]) -> Result<(), AbortError> {
        self.0.extend_from_slice(bytes);
        self.0.drain(..self.0.len().saturating_sub(MAX_POD_LOG_SIZE));
        Ok(())
    }
}

struct BundleWriter<'a> {
    archive: tar::Builder<GzEncoder<Vec<u8>>>,
    sink: &'a mut dyn AnswerSink,
    now: UnixSeconds,
}

impl BundleWriter<'_> {
    fn add_file(&mut self, name: &str, contents: Vec<u8>) -> Result<(), AbortError> {
        let text = redact_end(&contents, MAX_FILE_SIZE);
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o644);
        header.set_mtime(self.now);
        self.archive
            .append_data(&mut header, format!("kubeboot/{name}"), text.as_slice())
            .map_err(build_write_error)?;
        let compressed = std::mem::take(self.archive.get_mut().get_mut());
        if !compressed.is_empty() {
            self.sink.write_part(&compressed)?;
        }
        self.sink.keep_alive()
    }

    /// Adds the last two runs of kubeboot's own containers. Users' programs may log anything, so theirs stay out.
    fn add_pod_logs(&mut self, root: &SystemRoot, programs: &Programs) -> Result<(), AbortError> {
        for selector in select_own_containers(None) {
            let logs = PodLogs { root, selectors: &[selector], keepalive_interval: programs.keepalive_interval };
            for (previous, suffix) in [(false, ""), (true, "-previous")] {
                let (range, mut end) = (LogRange { previous, since: 0, lines: POD_LOG_LINES }, LogEnd(Vec::new()));
                if let Err(AbortError::Failed(error)) = logs.write_lines(range, false, &mut end) {
                    end.write_part(error.report.to_line().as_bytes())?;
                }
                if !end.0.is_empty() {
                    self.add_file(&format!("pods/{}{suffix}.txt", selector.name), end.0)?;
                }
            }
        }
        Ok(())
    }

    /// Writes a list as `NAME.json`, and goes on in `NAME-2.json` and so on before a file would be cut.
    fn add_list(&mut self, name: &str, api: &dyn ClusterApi, path: &str, fields: &[&str]) -> Result<(), AbortError> {
        let (mut items, mut number, mut written) = (String::new(), 0, Ok(()));
        let mut add_part = |text: String| {
            number += 1;
            let suffix = if number == 1 { String::new() } else { format!("-{number}") };
            self.add_file(&format!("{name}{suffix}.json"), text.into_bytes())
        };
        let listed = visit_items(
            |path| Ok::<_, HostError>(serde_json::from_value(api.get(path)?)?),
            path,
            |item| {
                if items.len() > MAX_FILE_SIZE / 2 {
                    written = add_part(format!("[\n{}\n]\n", std::mem::take(&mut items)));
                }
                items += &format!("{}{:#}", if items.is_empty() { "" } else { ",\n" }, select_fields(&item, fields));
                if written.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            },
        );
        written?;
        add_part(match listed {
            Ok(_) => format!("[\n{items}\n]\n"),
            Err(reason) => format!("{:#}\n", json!({"error": reason.to_string()})),
        })
    }

    fn add_program_output(&mut self, name: &str, program: &str, arguments: &[&str]) -> Result<(), AbortError> {
        let text = match process::capture_output(program, arguments, PROGRAM_TIMEOUT) {
            Ok(output) => output.stdout + &output.stderr,
            Err(reason) => format!("{reason}\n"),
        };
        self.add_file(name, text.into_bytes())
    }

    fn finish(self) -> Result<u8, AbortError> {
        let rest = self.archive.into_inner().and_then(GzEncoder::finish).map_err(build_write_error)?;
        self.sink.write_part(&rest)?;
        Ok(Exit::Success.code())
    }
}

/// Redacts a text and returns at most its last `max_length` bytes. Redacts before it cuts, because the rest of a
/// private key is not recognizable without its first line.
fn redact_end(contents: &[u8], max_length: usize) -> Vec<u8> {
    let mut redactor = Redactor::default();
    let mut text = redactor.redact(contents);
    text.extend(redactor.finish());
    text.split_off(text.len().saturating_sub(max_length))
}

fn build_write_error(error: std::io::Error) -> AbortError {
    CommandError::new(Exit::Failure, "No support bundle was created", error, "report this as a bug.").into()
}

/// Reduces an object to known fields, because users may put secrets into any other.
fn select_fields(item: &Value, fields: &[&str]) -> Value {
    fields.iter().filter_map(|pointer| Some((*pointer, item.pointer(pointer)?.clone()))).collect()
}

#[cfg(test)]
mod tests {
    use crate::admin::support_bundle::*;

    #[test]
    fn private_key_across_the_cut_is_redacted() {
        let key = "MC4CAQAwBQYDK2VwBCIEIJ1hsZ3v\n".repeat(4);
        let contents = format!("-----BEGIN PRIVATE KEY-----\n{key}-----END PRIVATE KEY-----\nstarted\n");
        assert_eq!(redact_end(contents.as_bytes(), 100), b"[redacted]\n[redacted]\nstarted\n");
        assert_eq!(redact_end(contents.as_bytes(), 8), b"started\n");
    }
}
