//! Runs programs of the host with an input, or in the background.

use std::io::Write;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, bail};

/// A process that is killed on drop.
pub struct BackgroundProcess(pub Child);

impl Drop for BackgroundProcess {
    fn drop(&mut self) {
        // An error means that it has ended already.
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// Runs a command to its end with `input` on standard input, and returns its standard output.
///
/// # Errors
/// The program can't be started, or exits with a status other than 0. The message contains its standard error.
pub fn run_with_input(command: &mut Command, input: &[u8]) -> Result<String> {
    let program = command.get_program().to_string_lossy().into_owned();
    let piped = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = piped.spawn().with_context(|| format!("can't start {program}"))?;
    let pipe = child.stdin.take();
    let output = std::thread::scope(|scope| {
        scope.spawn(|| {
            // A program may exit before it has read all input. Its exit status tells whether it failed.
            let _ = pipe.map(|mut pipe| pipe.write_all(input));
        });
        child.wait_with_output().with_context(|| format!("can't wait for {program}"))
    })?;
    if !output.status.success() {
        bail!("{program} ended with {}: {}", output.status, String::from_utf8_lossy(&output.stderr).trim_end());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_input_reaches_the_program() {
        let input = vec![b'x'; 1 << 20];
        assert_eq!(run_with_input(&mut Command::new("cat"), &input).unwrap().len(), 1 << 20);
    }

    #[test]
    fn error_names_the_program_and_its_stderr() {
        let mut command = Command::new("sh");
        let error = run_with_input(command.args(["-c", "echo reason >&2; exit 3"]), b"").unwrap_err().to_string();
        assert!(error.contains("sh ended with") && error.contains("reason"), "{error}");
    }
}
