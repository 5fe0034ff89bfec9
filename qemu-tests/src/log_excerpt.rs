//! Selects the lines of a failed scenario's logs that the run prints. CI keeps only the run's output, and a
//! scenario's error describes the machine that it waited for, which may not be the one that failed.

use std::fs;
use std::path::Path;

use crate::transcript::{strip_control_sequences, take_last_lines};

/// Parts of kernel messages that can explain why a machine no longer answers.
const KERNEL_FAULTS: [&str; 5] =
    ["Kernel panic", "BUG: ", "Out of memory", "page allocation failure", "the host refused a read or write"];
/// How many boots are shown: the last ones. The scenario with five machines has eight.
const MAX_BOOTS: usize = 10;
/// How many kernel faults of a log, and how many last lines of a console, are shown.
const MAX_LINES: usize = 5;

/// Renders the end of each console and the kernels' faults, from logs that [`crate::runner::save_logs`] has saved.
/// Each line starts with a line break.
#[must_use]
pub fn render_excerpt(logs: &Path) -> String {
    let consoles: Vec<_> =
        (1..).map(|boot| format!("boot-{boot}/console.log")).take_while(|name| logs.join(name).exists()).collect();
    let names =
        fs::read_dir(logs).into_iter().flatten().flatten().filter_map(|entry| entry.file_name().into_string().ok());
    let mut journals: Vec<_> = names.filter(|name| name.starts_with("journal-")).collect();
    journals.sort();
    let read_log = |name: &str| strip_control_sequences(&fs::read(logs.join(name)).unwrap_or_default());
    let mut excerpt = String::new();
    for name in consoles.iter().chain(&journals) {
        let text = read_log(name);
        let faults = text.lines().filter(|line| KERNEL_FAULTS.iter().any(|fault| line.contains(fault)));
        excerpt.extend(faults.take(MAX_LINES).map(|line| format!("\nKernel fault in {name}: {line}")));
    }
    for name in &consoles[consoles.len().saturating_sub(MAX_BOOTS)..] {
        excerpt += &format!("\nEnd of {name}:");
        excerpt.extend(take_last_lines(&read_log(name), MAX_LINES).lines().map(|line| format!("\n  | {line}")));
    }
    excerpt
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write_log(logs: &Path, name: &str, text: &str) {
        let path = logs.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    #[test]
    fn excerpt_has_kernel_faults_and_each_console_end() {
        let logs = tempfile::tempdir().unwrap();
        write_log(logs.path(), "boot-1/console.log", "Ready\r\nKernel panic - not syncing\r\n1\n2\n3\n4\n5\n");
        write_log(logs.path(), "boot-2/console.log", "Unable to join\n");
        write_log(logs.path(), "journal-founder.log", "started\nkernel: etcd: page allocation failure\n");
        assert_eq!(
            render_excerpt(logs.path()),
            "\nKernel fault in boot-1/console.log: Kernel panic - not syncing\
             \nKernel fault in journal-founder.log: kernel: etcd: page allocation failure\
             \nEnd of boot-1/console.log:\n  | 1\n  | 2\n  | 3\n  | 4\n  | 5\
             \nEnd of boot-2/console.log:\n  | Unable to join"
        );
    }

    #[test]
    fn excerpt_has_only_the_ends_of_the_last_boots() {
        let logs = tempfile::tempdir().unwrap();
        for boot in 1..=11 {
            write_log(logs.path(), &format!("boot-{boot}/console.log"), "");
        }
        let excerpt = render_excerpt(logs.path());
        assert!(excerpt.starts_with("\nEnd of boot-2/") && excerpt.ends_with("boot-11/console.log:"), "{excerpt}");
    }
}
