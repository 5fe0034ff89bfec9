//! Sinks for the answer to a request, and programs whose output is an answer.

use std::fs::OpenOptions;
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use model::exit::Exit;
use protocol::admin::redact::Redactor;
use protocol::admin::{ADMIN_REQUEST_TIMEOUT, AbortError, KEEPALIVE_INTERVAL, RequestError};
use serde::Serialize;

use crate::sys::{files, systemd};

/// Size of the buffer for a program's output, in bytes.
const READ_BUFFER_SIZE: usize = 16 << 10;

/// Receives the answer to a request.
pub trait AnswerSink {
    /// Takes the next part of the answer.
    ///
    /// # Errors
    /// [`AbortError::OutputClosed`].
    fn write_part(&mut self, bytes: &[u8]) -> Result<(), AbortError>;
    /// Notes that the request is still being worked on.
    ///
    /// # Errors
    /// [`AbortError`]: the work has to stop.
    fn keep_alive(&mut self) -> Result<(), AbortError>;

    /// Reads a part of the file that the sender of the request offers.
    fn read_upload(&mut self, _offset: u64, _buffer: &mut [u8]) -> io::Result<()> {
        Err(io::Error::other("the request offers no file"))
    }
}

/// Collects the whole answer in memory.
impl AnswerSink for Vec<u8> {
    fn write_part(&mut self, bytes: &[u8]) -> Result<(), AbortError> {
        self.extend_from_slice(bytes);
        Ok(())
    }

    fn keep_alive(&mut self) -> Result<(), AbortError> {
        Ok(())
    }
}

/// Maximum length of a line, in bytes.
const MAX_LINE_LENGTH: usize = 64 << 10;

/// Passes an answer on line by line.
pub struct LineSink<F> {
    on_line: F,
    buffer: Vec<u8>,
}

impl<F: FnMut(&str) -> io::Result<()>> LineSink<F> {
    /// Calls `on_line` with every line, without its line feed.
    pub fn new(on_line: F) -> Self {
        LineSink { on_line, buffer: Vec::new() }
    }
}

impl<F: FnMut(&str) -> io::Result<()>> AnswerSink for LineSink<F> {
    fn write_part(&mut self, bytes: &[u8]) -> Result<(), AbortError> {
        self.buffer.extend_from_slice(bytes);
        while let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = self.buffer.drain(..=end).collect();
            (self.on_line)(&String::from_utf8_lossy(&line[..end])).map_err(|_| AbortError::OutputClosed)?;
        }
        if self.buffer.len() > MAX_LINE_LENGTH { Err(AbortError::OutputClosed) } else { Ok(()) }
    }

    fn keep_alive(&mut self) -> Result<(), AbortError> {
        Ok(())
    }
}

/// Writes an answer as it arrives, to standard output or to a file. The file appears under its name only when it
/// is complete.
pub struct AnswerWriter {
    writer: Box<dyn Write>,
    temp_and_final_path: Option<(PathBuf, PathBuf)>,
}

impl AnswerWriter {
    /// Writes to standard output.
    pub fn stdout() -> Self {
        AnswerWriter { writer: Box::new(std::io::stdout()), temp_and_final_path: None }
    }

    /// Writes to a new temporary file beside `path`, with mode 0600.
    ///
    /// # Errors
    /// The file can't be created.
    pub fn create_file(path: &Path) -> io::Result<Self> {
        let temporary = files::derive_temp_path(path)?;
        match std::fs::remove_file(&temporary) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temporary)?;
        Ok(AnswerWriter { writer: Box::new(file), temp_and_final_path: Some((temporary, path.to_owned())) })
    }

    /// Returns the destination, for an answer that this program produces itself.
    pub fn writer(&mut self) -> &mut dyn Write {
        &mut self.writer
    }

    /// Finishes the complete answer: renames a temporary file to its final name.
    ///
    /// # Errors
    /// The file can't be written or renamed.
    pub fn commit(mut self) -> io::Result<()> {
        self.writer.flush()?;
        if let Some((temporary, path)) = &self.temp_and_final_path {
            files::flush::flush_file(&std::fs::File::open(temporary)?)?;
            std::fs::rename(temporary, path)?;
            files::sync_parent(path)?;
            self.temp_and_final_path = None;
        }
        Ok(())
    }
}

impl Drop for AnswerWriter {
    fn drop(&mut self) {
        if let Some((temporary, _)) = &self.temp_and_final_path {
            let _ = std::fs::remove_file(temporary);
        }
    }
}

impl AnswerSink for AnswerWriter {
    fn write_part(&mut self, bytes: &[u8]) -> Result<(), AbortError> {
        self.writer.write_all(bytes).and_then(|()| self.writer.flush()).map_err(|_| AbortError::OutputClosed)
    }

    fn keep_alive(&mut self) -> Result<(), AbortError> {
        Ok(())
    }
}

/// Replaces the control characters in another machine's text, because a compromised node could control the user's
/// terminal with them. Line feeds and tabs stay, and every other control character becomes a `?`.
pub struct SanitizedSink<S> {
    inner: S,
    /// The first bytes of a character whose last bytes come with the next part.
    incomplete_char: Vec<u8>,
}

impl<S: AnswerSink> SanitizedSink<S> {
    /// Passes the sanitized text on to `inner`.
    pub fn new(inner: S) -> Self {
        SanitizedSink { inner, incomplete_char: Vec::new() }
    }
}

impl<S: AnswerSink> AnswerSink for SanitizedSink<S> {
    fn write_part(&mut self, bytes: &[u8]) -> Result<(), AbortError> {
        let mut text = std::mem::take(&mut self.incomplete_char);
        text.extend_from_slice(bytes);
        let mut plain = String::with_capacity(text.len());
        let mut remaining = text.len();
        for chunk in text.utf8_chunks() {
            remaining -= chunk.valid().len() + chunk.invalid().len();
            plain.extend(chunk.valid().chars().map(|c| if c.is_control() && !"\n\t".contains(c) { '?' } else { c }));
            let is_incomplete = std::str::from_utf8(chunk.invalid()).is_err_and(|error| error.error_len().is_none());
            match chunk.invalid() {
                [] => {}
                incomplete if remaining == 0 && is_incomplete => self.incomplete_char = incomplete.to_vec(),
                _ => plain.push(char::REPLACEMENT_CHARACTER),
            }
        }
        self.inner.write_part(plain.as_bytes())
    }

    fn keep_alive(&mut self) -> Result<(), AbortError> {
        self.inner.keep_alive()
    }
}

/// Answers with a value as JSON.
///
/// # Errors
/// [`AbortError::OutputClosed`].
pub fn write_json(sink: &mut dyn AnswerSink, value: &impl Serialize) -> Result<u8, AbortError> {
    sink.write_part(&serde_json::to_vec(value).expect("plain data"))?;
    Ok(Exit::Success.code())
}

/// Programs whose output is an answer.
#[derive(Debug, Clone)]
pub struct Programs {
    /// The executable of kubeboot itself.
    pub kubeboot: PathBuf,
    /// systemd's journalctl(1), and its first arguments.
    pub journalctl: Vec<String>,
    /// systemd-run(1).
    pub systemd_run: &'static str,
    /// Returns whether systemd knows no unit of this name.
    pub is_unit_unknown: fn(&str) -> bool,
    /// How often the waiting client gets a keepalive while a program runs.
    pub keepalive_interval: Duration,
}

impl Default for Programs {
    fn default() -> Self {
        let kubeboot = std::env::current_exe().unwrap_or_else(|_| PathBuf::from("kubeboot"));
        Programs {
            kubeboot,
            journalctl: vec!["journalctl".to_owned()],
            systemd_run: "systemd-run",
            is_unit_unknown: systemd::is_unit_unknown,
            keepalive_interval: KEEPALIVE_INTERVAL,
        }
    }
}

/// Answers with the last lines of the journal.
///
/// # Errors
/// There is no such unit, and those of [`stream_program_output`].
pub fn write_logs(
    programs: &Programs,
    unit: Option<&str>,
    follow: bool,
    lines: u32,
    sink: &mut dyn AnswerSink,
) -> Result<u8, AbortError> {
    if let Some(unit) = unit.filter(|unit| (programs.is_unit_unknown)(unit)) {
        let (summary, reason) = ("The logs can't be shown", format!("there is no unit {unit}"));
        let fix = "correct the name, such as kubelet, or leave it out to see the logs of all units.";
        return Err(RequestError::new(Exit::BadInput, summary, reason, fix).into());
    }
    let mut arguments = vec!["--no-pager".to_owned(), "--quiet".to_owned(), "--output=short-iso".to_owned()];
    arguments.push(format!("--lines={lines}"));
    arguments.extend(unit.map(|unit| format!("--unit={unit}")));
    arguments.extend(follow.then(|| "--follow".to_owned()));
    stream_program_output(
        "The logs can't be shown",
        &programs.journalctl,
        &arguments,
        programs.keepalive_interval,
        sink,
    )?;
    Ok(Exit::Success.code())
}

/// A child process that is killed when this value is dropped.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Answers with a program's output, redacted line by line, until the program ends or [`ADMIN_REQUEST_TIMEOUT`] has
/// passed. At every `keepalive_interval`, the sink decides whether to continue.
///
/// # Errors
/// The program can't be started or fails, or the sink aborts the answer. A running program is killed then.
pub fn stream_program_output(
    summary: &'static str,
    program: &[String],
    arguments: &[String],
    keepalive_interval: Duration,
    sink: &mut dyn AnswerSink,
) -> Result<(), AbortError> {
    let failed =
        |reason: String| RequestError::new(Exit::Failure, summary, reason, "try again, or see: kubeboot status");
    let (name, first_arguments) =
        program.split_first().ok_or_else(|| failed("no program is configured for it".to_owned()))?;
    let child = Command::new(name)
        .args(first_arguments)
        .args(arguments)
        .env("LC_ALL", "C.UTF-8")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .map_err(|error| failed(format!("{name} could not be started: {error}")))?;
    let mut child = KillOnDrop(child);
    let mut pipe = child.0.stdout.take().expect("stdout is piped");
    // The channel is bounded, so that a slow reader slows down the program and does not fill this machine's memory.
    let (sender, receiver) = mpsc::sync_channel::<Vec<u8>>(2);
    std::thread::spawn(move || {
        let mut buffer = vec![0; READ_BUFFER_SIZE];
        while let Ok(count @ 1..) = pipe.read(&mut buffer) {
            if sender.send(buffer[..count].to_vec()).is_err() {
                return;
            }
        }
    });
    let (start, mut last_keepalive) = (Instant::now(), Instant::now());
    let mut redactor = Redactor::default();
    loop {
        let part = receiver.recv_timeout(keepalive_interval);
        if last_keepalive.elapsed() >= keepalive_interval || matches!(part, Err(RecvTimeoutError::Timeout)) {
            sink.keep_alive()?;
            last_keepalive = Instant::now();
        }
        match part {
            Ok(part) => sink.write_part(&redactor.redact(&part))?,
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => break,
        }
        if start.elapsed() >= ADMIN_REQUEST_TIMEOUT {
            return sink.write_part(&redactor.finish());
        }
    }
    sink.write_part(&redactor.finish())?;
    match child.0.wait() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(failed(format!("{name} ended with {status}")).into()),
        Err(error) => Err(failed(format!("{name}: {error}")).into()),
    }
}

#[cfg(test)]
mod tests {
    use crate::admin::output::*;
    use crate::sys::files::power_cut::record_power_cuts;
    use crate::sys::sample::create_test_machine;

    /// Writes into a borrowed buffer, which the test reads afterwards.
    struct BorrowedSink<'a>(&'a mut Vec<u8>);

    impl AnswerSink for BorrowedSink<'_> {
        fn write_part(&mut self, bytes: &[u8]) -> Result<(), AbortError> {
            self.0.write_part(bytes)
        }

        fn keep_alive(&mut self) -> Result<(), AbortError> {
            Ok(())
        }
    }

    fn sanitize(text: &[u8], part_size: usize) -> String {
        let mut sanitized = Vec::new();
        let mut sink = SanitizedSink::new(BorrowedSink(&mut sanitized));
        text.chunks(part_size).for_each(|part| sink.write_part(part).unwrap());
        String::from_utf8(sanitized).unwrap()
    }

    #[test]
    fn control_characters_are_replaced_wherever_parts_are_split() {
        let text = "a\tb\u{1b}]0;title\u{7}\u{9b}31m\r\n\u{e9}\u{20ac}\u{1f600}\u{7f}\n".as_bytes();
        for size in 1..=text.len() {
            assert_eq!(sanitize(text, size), "a\tb?]0;title??31m?\n\u{e9}\u{20ac}\u{1f600}?\n", "{size}");
        }
        for size in 1..=3 {
            assert_eq!(sanitize(b"\xc2\x1b\x9b\xffx", size), "\u{fffd}?\u{fffd}\u{fffd}x", "{size}");
        }
    }

    #[test]
    fn power_cut_leaves_the_old_or_the_whole_answer() {
        let (_folder, root) = create_test_machine();
        let (disk, path) = (root.path("/var"), root.path("/var/backup"));
        std::fs::write(&path, "old").unwrap();
        let write_answer = || {
            let mut writer = AnswerWriter::create_file(&path).unwrap();
            writer.write_part(b"new").unwrap();
            writer.commit().unwrap();
        };
        for cut in record_power_cuts(&disk, write_answer) {
            cut.apply(&disk);
            let left = std::fs::read(&path).unwrap();
            assert!(left == b"new" || left == b"old" && !cut.action_done, "{}: {left:?}", cut.description);
        }
    }

    #[test]
    fn answer_that_cannot_be_renamed_leaves_no_temporary_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("bundle");
        let writer = AnswerWriter::create_file(&path).unwrap();
        std::fs::create_dir(&path).unwrap();
        assert!(writer.commit().is_err());
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 1);
    }
}
