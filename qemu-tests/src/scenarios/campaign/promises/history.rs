//! The clients' history of reads and conditional writes is linearizable, and a restore loses only what is newer than its
//! snapshot. The program in `qemu-tests/history` plays the clients and judges their history.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};

use crate::command::BackgroundProcess;
use crate::history_program::build_history_program;
use crate::kubectl::command_in_namespace;
use crate::scenarios::campaign::cluster::{API_ADDRESS, Cluster};
use crate::scenarios::campaign::lock;
use crate::scenarios::campaign::timeline::Promise;
use crate::wait::{PollOutcome, wait_until};

/// The list of API servers, in the environment's folder. The clients read it before each request.
const SERVERS_FILE: &str = "api-servers";
/// More than the recorder's own limits for its last requests.
const FINISH_TIMEOUT: Duration = Duration::from_secs(300);

/// Tells the clients the address of the API, and after it that of each control plane that is switched on. The cluster's
/// own list would lack a control plane that is cut off, which is the one that could give a stale answer.
pub(in crate::scenarios::campaign) fn publish_servers(cluster: &Cluster) -> Result<()> {
    let mut text = format!("{API_ADDRESS}:6443\n");
    let nodes = cluster.list_running();
    text.extend(nodes.iter().filter(|node| node.is_control_plane()).map(|node| node.address() + ":6443\n"));
    let path = cluster.env.folder.join(SERVERS_FILE);
    if fs::read_to_string(&path).is_ok_and(|found| found == text) {
        return Ok(());
    }
    let temporary = path.with_extension("new");
    let written = fs::write(&temporary, text).and_then(|()| fs::rename(&temporary, &path));
    written.with_context(|| format!("can't write {}", path.display()))
}

/// The clients of one story. They end when this is dropped, or when this process ends and closes their input.
pub(in crate::scenarios::campaign) struct Clients {
    recorder: BackgroundProcess,
    program: PathBuf,
    history: PathBuf,
}

impl Clients {
    /// Returns when the story's keys exist, so that each snapshot of the story has them.
    pub(in crate::scenarios::campaign) fn start(cluster: &Cluster, story_number: usize) -> Result<Self> {
        let (program, folder) = (build_history_program()?, &cluster.env.folder);
        let history = folder.join(format!("history-{story_number}.log"));
        // A restore between two stories excuses no loss in the second.
        lock(&cluster.ledger).restored_to = None;
        let mut command = command_in_namespace(Some(cluster.env.network.namespace()), &program.to_string_lossy());
        command.args(["record", "-prefix", &format!("story-{story_number}")]).arg("-history").arg(&history);
        command.arg("-kubeconfig").arg(&cluster.kubectl.kubeconfig).arg("-servers").arg(folder.join(SERVERS_FILE));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut recorder = BackgroundProcess(command.spawn().context("can't start the clients")?);
        let mut line = String::new();
        // The recorder limits this wait.
        BufReader::new(recorder.0.stdout.as_mut().context("the clients have no output")?).read_line(&mut line)?;
        let mut clients = Self { recorder, program, history };
        ensure!(line == "ready\n", "the clients can't begin: {}", clients.read_errors());
        Ok(clients)
    }

    /// Stops the clients and judges their history. In a cluster that has healed, they first read each key once more.
    pub(in crate::scenarios::campaign) fn check(mut self, cluster: &Cluster, has_healed: bool) -> Result<()> {
        if let Err(error) = self.finish(has_healed) {
            cluster.timeline.report_broken(Promise::History, error);
        }
        let restored_to = lock(&cluster.ledger).restored_to.take();
        let mut command = create_check_command(&self.program, &self.history, has_healed, restored_to)?;
        let output = command.output().context("can't start the check of the history")?;
        let [counts, faults] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
        let (name, counts) = (self.history.file_name().unwrap_or_default().to_string_lossy(), counts.trim_end());
        if output.status.success() {
            let extent = if restored_to.is_some() { " as far as the restore allows" } else { "" };
            cluster.timeline.note(format!("{name} is linearizable{extent}: {counts}"));
        } else {
            let text = format!("{name} ({counts}), with times since the story's start:\n{}", faults.trim_end());
            cluster.timeline.report_broken(Promise::History, text);
        }
        Ok(())
    }

    fn finish(&mut self, has_healed: bool) -> Result<()> {
        let child = &mut self.recorder.0;
        // The recorder gives up as soon as its input is closed, so the input of a healed cluster stays open.
        let input = child.stdin.take().filter(|_| has_healed);
        if let Some(mut input) = input.as_ref() {
            // If the recorder has ended, its status tells why.
            let _ = input.write_all(b"healed\n");
        }
        let status =
            wait_until("the clients to end", FINISH_TIMEOUT, Duration::from_millis(250), || match child.try_wait() {
                Ok(Some(status)) => PollOutcome::Met(status),
                Ok(None) => PollOutcome::Pending("they still run".into()),
                Err(error) => PollOutcome::Impossible(error.to_string()),
            })?;
        ensure!(status.success(), "the clients have ended with {status}: {}", self.read_errors());
        Ok(())
    }

    /// Waits for the end of the recorder.
    fn read_errors(&mut self) -> String {
        let mut text = String::new();
        // The text only adds to an error.
        let _ = self.recorder.0.stderr.as_mut().map(|pipe| pipe.read_to_string(&mut text));
        text.trim_end().to_owned()
    }
}

fn create_check_command(
    program: &Path,
    history: &Path,
    has_healed: bool,
    restored_to: Option<SystemTime>,
) -> Result<Command> {
    let mut command = Command::new(program);
    command.args(["check", "-history"]).arg(history).args(has_healed.then_some("-healed"));
    if let Some(time) = restored_to {
        // To the program, 0 means that nothing was restored.
        let nanoseconds = time.duration_since(SystemTime::UNIX_EPOCH)?.as_nanos().max(1);
        command.arg(format!("-restored-to={nanoseconds}"));
    }
    Ok(command)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_learns_of_the_healing_and_of_a_restore() {
        let list_arguments = |has_healed, restored_to| {
            let command =
                create_check_command(Path::new("history"), Path::new("h.log"), has_healed, restored_to).unwrap();
            let arguments: Vec<_> = command.get_args().map(|argument| argument.to_str().unwrap()).collect();
            arguments.join(" ")
        };
        assert_eq!(list_arguments(false, None), "check -history h.log");
        let time = SystemTime::UNIX_EPOCH + Duration::from_secs(2);
        assert_eq!(list_arguments(true, Some(time)), "check -history h.log -healed -restored-to=2000000000");
        assert_eq!(list_arguments(false, Some(SystemTime::UNIX_EPOCH)), "check -history h.log -restored-to=1");
    }
}
