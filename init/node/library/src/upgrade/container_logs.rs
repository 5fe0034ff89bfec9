//! Reads what the kubelet's logs of containers say about their restarts.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use common::sys::root::SystemRoot;
use common::sys::{files, process};
use model::kubernetes::static_pods::POD_NAMES;
use model::upgrade::crash_message::{SEARCHED_LINES, find_crash_message};
use protocol::admin::redact::redact_line;

const TAIL_TIMEOUT: Duration = Duration::from_secs(60);

/// Lists the log folders of the containers that run a program of the release.
pub(super) fn list_log_folders(root: &SystemRoot) -> Vec<(&'static str, PathBuf)> {
    let find_container = |pod: PathBuf| {
        let name = pod.file_name()?.to_str()?.strip_prefix("kube-system_")?;
        let program = POD_NAMES.into_iter().chain(["coredns"]).find(|program| name.starts_with(program))?;
        Some((program, pod.join(program)))
    };
    files::list_directory(&root.path("/var/log/pods"))
        .unwrap_or_default()
        .into_iter()
        .filter_map(find_container)
        .collect()
}

/// The kubelet names each log after the container's restart count. Logs of earlier boots are ignored, because the
/// container's first start after a reboot raises the count too, and is no crash.
pub(super) fn read_restart_count(folder: &Path, boot_time: u64) -> Option<u32> {
    let is_from_this_boot = |log: &&PathBuf| log.metadata().is_ok_and(|it| it.mtime().unsigned_abs() >= boot_time);
    let logs = files::list_directory(folder).ok()?;
    logs.iter().filter(is_from_this_boot).filter_map(|log| log.file_stem()?.to_str()?.parse().ok()).max()
}

/// Returns why a container has ended, by its log, without the time, the stream and the tag before each line.
pub(super) fn read_crash_message(log: &Path) -> String {
    let length = format!("--lines={SEARCHED_LINES}");
    let tail = process::run_program("tail", &[&length, &log.to_string_lossy()], TAIL_TIMEOUT).unwrap_or_default();
    let lines = tail.lines().rev().filter_map(|line| line.splitn(4, ' ').nth(3));
    redact_line(
        find_crash_message(lines)
            .as_deref()
            .unwrap_or("it left no message, so containerd or runc may not have started it"),
    )
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::time::UNIX_EPOCH;

    use crate::upgrade::container_logs::*;

    #[test]
    fn logs_of_an_earlier_boot_give_no_restart_count() {
        let folder = tempfile::tempdir().unwrap();
        let write_log = |name: &str, time| {
            File::create(folder.path().join(name))
                .unwrap()
                .set_modified(UNIX_EPOCH + Duration::from_secs(time))
                .unwrap();
        };
        write_log("3.log", 990);
        assert_eq!(read_restart_count(folder.path(), 1000), None);
        write_log("4.log", 1010);
        assert_eq!(read_restart_count(folder.path(), 1000), Some(4));
    }

    #[test]
    fn a_refused_flag_is_read_from_before_the_usage() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let lines = ["flag provided but not defined: -x", "Usage:", "    Run the proxy.", ""];
        std::fs::write(&log, lines.map(|line| format!("2027-01-01T00:00:00Z stderr F {line}\n")).concat()).unwrap();
        assert_eq!(read_crash_message(log.path()), lines[0]);
    }

    #[test]
    fn a_secret_in_a_json_record_is_redacted() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let record = r#"{"msg":"no access","error":"bad password=hunter2","password":"hunter3"}"#;
        std::fs::write(&log, format!("2027-01-01T00:00:00Z stderr F {record}\n")).unwrap();
        let message = read_crash_message(log.path());
        assert!(message.starts_with("no access: bad password=") && !message.contains("hunter"), "{message}");
    }
}
