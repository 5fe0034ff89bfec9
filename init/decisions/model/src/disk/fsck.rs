//! Checks the file system of `/var` before it is mounted: the flags for e2fsck and the meaning of its exit code.

use crate::disk::var_error::VarError;

/// The request to debugfs after a repair that has failed. If a file system with quotas was not unmounted, e2fsck 1.47
/// first looks for deleted files that were still open, and gives up there at a damaged bitmap. Its later passes free
/// those files too, or put them into `lost+found`.
pub const FORGET_ORPHANS: &str = "feature -orphan_present";

/// Returns e2fsck's flags as requested on the kernel command line (`fsck.mode=`, `fsck.repair=`;
/// systemd-fsck@.service(8)), or `None` if the check is disabled. By default, e2fsck makes only the repairs that need
/// no decision, and checks thoroughly only if the file system was not cleanly unmounted.
pub fn choose_fsck_flags(command_line: &str) -> Option<Vec<&'static str>> {
    let (mut mode, mut repair) = ("auto", "preen");
    for parameter in command_line.split_whitespace() {
        match parameter.split_once('=') {
            Some(("fsck.mode", value)) => mode = value,
            Some(("fsck.repair", value)) => repair = value,
            _ => {}
        }
    }
    let repair = match repair {
        "yes" => "-y",
        "no" => "-n",
        _ => "-p",
    };
    match mode {
        "skip" => None,
        "force" => Some(vec![repair, "-f"]),
        _ => Some(vec![repair]),
    }
}

/// The result of a check after which the boot continues.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FsckOutcome {
    /// The file system is in order now, or the check was disabled.
    Passed,
    /// The check failed to run, for this reason. Mounting the file system will show whether it is usable.
    NotChecked(String),
}

/// The exit code for errors that were left uncorrected (e2fsck(8), "EXIT CODE").
const ERRORS_LEFT: i32 = 4;
/// The exit codes for a check that did not run: operational error (8), usage error (16), cancelled (32), or missing
/// library (128).
const CHECK_FAILED: i32 = 8 | 16 | 32 | 128;

/// Evaluates e2fsck's exit code, which is `None` if a signal ended e2fsck, and its output.
///
/// # Errors
/// The file system on `device` has uncorrected errors.
pub fn evaluate_fsck(device: &str, code: Option<i32>, output: &str) -> Result<FsckOutcome, VarError> {
    match code {
        Some(code) if code & ERRORS_LEFT != 0 => {
            Err(VarError::Damaged { device: device.to_owned(), fsck_output: last_lines(output) })
        }
        Some(code) if code & CHECK_FAILED != 0 => Ok(FsckOutcome::NotChecked(last_lines(output))),
        Some(_) => Ok(FsckOutcome::Passed),
        None => Ok(FsckOutcome::NotChecked("a signal ended it".to_owned())),
    }
}

/// Returns the last lines of e2fsck's output, which say why it stopped.
fn last_lines(output: &str) -> String {
    // Before its reason for a bad superblock, it prints general advice.
    let max_lines = if output.contains("e2fsck -b 32768 <device>") { 1 } else { 3 };
    let lines: Vec<&str> = output.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    match &lines[lines.len().saturating_sub(max_lines)..] {
        [] => "it printed nothing".to_owned(),
        lines => lines.join("; "),
    }
}

#[cfg(test)]
mod tests {
    use crate::disk::fsck::*;

    #[test]
    fn kernel_command_line_chooses_the_fsck_flags() {
        for (line, expected) in [
            ("", Some("-p")),
            ("quiet fsck.repair=preen fsck.mode=auto", Some("-p")),
            ("fsck.mode=force", Some("-p -f")),
            ("fsck.repair=yes fsck.mode=force", Some("-y -f")),
            ("fsck.repair=no fsck.repair=yes", Some("-y")),
            ("fsck.repair=no", Some("-n")),
            ("fsck.mode=skip fsck.repair=yes", None),
            ("xfsck.mode=skip fsck.mode", Some("-p")),
        ] {
            assert_eq!(choose_fsck_flags(line).map(|flags| flags.join(" ")).as_deref(), expected, "{line}");
        }
    }

    #[test]
    fn only_uncorrected_errors_stop_a_boot() {
        let output = "one\n\n two\n/dev/vda6: Resize inode not valid.\n/dev/vda6: UNEXPECTED INCONSISTENCY; RUN fsck MANUALLY.\n";
        let last = "two; /dev/vda6: Resize inode not valid.; /dev/vda6: UNEXPECTED INCONSISTENCY; RUN fsck MANUALLY.";
        for code in [0, 1, 2, 3] {
            assert_eq!(evaluate_fsck("vda6", Some(code), output), Ok(FsckOutcome::Passed), "{code}");
        }
        for code in [4, 5, 12] {
            assert_eq!(
                evaluate_fsck("vda6", Some(code), output),
                Err(VarError::Damaged { device: "vda6".to_owned(), fsck_output: last.to_owned() }),
                "{code}"
            );
        }
        for code in [8, 9, 16, 32, 128] {
            assert_eq!(
                evaluate_fsck("vda6", Some(code), ""),
                Ok(FsckOutcome::NotChecked("it printed nothing".to_owned())),
                "{code}"
            );
        }
        assert!(matches!(evaluate_fsck("vda6", None, output), Ok(FsckOutcome::NotChecked(_))));
        let advice = " or\n    e2fsck -b 32768 <device>\n\ne2fsck: Bad magic number\n";
        assert_eq!(last_lines(advice), "e2fsck: Bad magic number");
    }
}
