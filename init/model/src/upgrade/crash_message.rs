//! Finds the line of a program's output that says why it ended.

/// How many lines from the end of the output are searched.
pub const SEARCHED_LINES: usize = 500;

/// How Go's runtime begins the line before a stack trace, and its package `flag` the line before the usage.
const GO_COMPLAINTS: [&str; 7] = [
    "panic: ",
    "fatal error: ",
    "flag provided but not defined: ",
    "flag needs an argument: ",
    "bad flag syntax: ",
    "invalid value ",
    "invalid boolean ",
];

/// Rust's runtime prints this after the message of a panic.
const RUST_HINT: &str = "note: run with `RUST_BACKTRACE=1`";

/// Returns the last line, or the complaint before it if the output ends in a stack trace or a usage, whose last lines
/// are indented. Without that sign, a complaint may be that of an earlier start.
pub fn find_crash_message<'a>(newest_first: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let mut lines = newest_first.into_iter().filter(|line| !line.trim().is_empty() && !line.starts_with(RUST_HINT));
    let last = lines.next()?;
    let is_complaint = |line: &&str| GO_COMPLAINTS.iter().any(|start| line.starts_with(start));
    let complaint = if last.starts_with([' ', '\t']) { lines.find(is_complaint) } else { None };
    Some(complaint.unwrap_or(last).trim())
}

#[cfg(test)]
mod tests {
    use crate::upgrade::crash_message::*;

    fn find(output: &str) -> Option<&str> {
        find_crash_message(output.lines().rev())
    }

    #[test]
    fn a_usage_or_a_stack_trace_does_not_hide_the_complaint() {
        let usage = "flag provided but not defined: -x\nUsage of coredns:\n  -version\n    \tShow version\n\n";
        assert_eq!(find(usage), Some("flag provided but not defined: -x"));
        let trace = "panic: older\npanic: no member\n\ngoroutine 1 [running]:\nmain.main()\n\tmain.go:4 +0x25\n";
        assert_eq!(find(trace), Some("panic: no member"));
        assert_eq!(find(&format!("panicked at a.rs:1:1:\nno slot\n{RUST_HINT} to see more\n")), Some("no slot"));
    }

    #[test]
    fn any_other_output_gives_its_last_line() {
        assert_eq!(find("panic: an earlier start\n\tmain.go:4\nstarting\nout of memory\n"), Some("out of memory"));
        assert_eq!(find("the settings are invalid\n  Fix: correct them\n"), Some("Fix: correct them"));
        assert_eq!(find("\n \n"), None);
    }
}
