//! Compares the lines that were flushed with those in the volumes. It reads them on the machines, so that it also finds
//! the data of a volume that has no pod or no PersistentVolume.

use anyhow::Result;
use model::kubernetes::addons::storage::FOLDER;

use super::listener::{LineCounts, Volume};
use crate::scenarios::campaign::cluster::Cluster;
use crate::scenarios::campaign::ledger::Ledger;
use crate::scenarios::campaign::node::Power;

/// Prints each file of `$folder` with the number of its lines that count up from 1.
const COUNT_SCRIPT: &str = r#"for file in "$folder"/*; do
    [ -f "$file" ] || continue
    count=0
    while read line && [ "$line" = $((count + 1)) ]; do count=$line; done <"$file"
    echo "${file##*/} $count"
done"#;

/// Returns the lines that a volume has now. A machine that is gone has none.
pub(super) fn count_lines(cluster: &Cluster, name: &str, volume: &Volume) -> Result<LineCounts> {
    match cluster.find_node(&volume.node).filter(|node| node.power() != Power::Lost) {
        Some(node) => Ok(parse_counts(&node.run_script(&format!("folder={FOLDER}/{name}/data\n{COUNT_SCRIPT}"))?)),
        None => Ok(LineCounts::new()),
    }
}

fn parse_counts(output: &str) -> LineCounts {
    let parse = |line: &str| {
        let (file, count) = line.split_once(' ')?;
        Some((file.to_owned(), count.parse().ok()?))
    };
    output.lines().filter_map(parse).collect()
}

/// Returns each file that lacks flushed lines, with a description of them.
pub(super) fn find_losses(flushed: &LineCounts, found: &LineCounts) -> Vec<(String, String)> {
    let compare = |(file, last): (&String, &u64)| {
        let kept = found.get(file).copied().unwrap_or(0);
        (kept < *last).then(|| (file.clone(), format!("lines {} to {last} of the file {file}", kept + 1)))
    };
    flushed.iter().filter_map(compare).collect()
}

/// Returns why a whole volume may be gone. It still existed when the ledger had `first_command` commands.
pub(super) fn find_excuse(ledger: &Ledger, first_command: usize, name: &str, volume: &Volume) -> Option<String> {
    if ledger.destroyed_machines.contains(&volume.node) {
        return Some(format!("an event has destroyed {}", volume.node));
    }
    let missed = ledger.missing_folders.iter().filter(|(observed, _)| observed.contains(name));
    let end = missed.map(|(_, command_count)| *command_count).min().unwrap_or(usize::MAX);
    // A command that only shows something announces no loss.
    let is_query = |line: &str| line.split_whitespace().any(|word| ["status", "list", "logs"].contains(&word));
    let names_it = |text: &str| text.contains(name) || text.contains(&volume.claim);
    let mut commands = ledger.commands.iter().take(end).skip(first_command);
    let (line, _) = commands.find(|(line, answer)| !is_query(line) && (names_it(line) || names_it(&answer.text())))?;
    Some(format!("it was named by {line}"))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::process::Command;

    use image_builder::command::capture_output;

    use super::*;
    use crate::scenarios::campaign::commands::Answer;

    #[test]
    fn missing_end_hole_and_missing_file_are_losses() {
        let folder = tempfile::tempdir().unwrap();
        for (file, text) in [("ahead", "1\n2\n3\n4\n"), ("hole", "1\n3\n"), ("torn", "1\n2\n3")] {
            fs::write(folder.path().join(file), text).unwrap();
        }
        let mut shell = Command::new("sh");
        let output = capture_output(shell.args(["-ec", COUNT_SCRIPT]).env("folder", folder.path()), "count lines");
        let flushed = parse_counts("ahead 3\ngone 3\nhole 3\ntorn 3");
        let losses: Vec<_> =
            find_losses(&flushed, &parse_counts(&output.unwrap())).into_iter().map(|it| it.1).collect();
        let expected =
            ["lines 1 to 3 of the file gone", "lines 2 to 3 of the file hole", "lines 3 to 3 of the file torn"];
        assert_eq!(losses, expected);
    }

    #[test]
    fn only_a_command_between_the_last_check_and_the_loss_excuses_it() {
        let volume = Volume { node: "cp-1".into(), claim: "data-w-0".into(), ..Volume::default() };
        let answer = Answer { code: Some(0), stdout: "default/data-w-0".into(), stderr: String::new() };
        let commands = ["kubeboot volume list", "kubeboot reset"].map(|line| (line.to_owned(), answer.clone()));
        let mut ledger = Ledger { commands: commands.into(), ..Ledger::default() };
        assert_eq!(find_excuse(&ledger, 0, "pvc-1", &volume).unwrap(), "it was named by kubeboot reset");
        assert_eq!(find_excuse(&ledger, 2, "pvc-1", &volume), None);
        ledger.missing_folders.insert("pvc-1 has no folder".into(), 1);
        assert_eq!(find_excuse(&ledger, 0, "pvc-1", &volume), None);
        ledger.destroyed_machines.push("cp-1".into());
        assert!(find_excuse(&ledger, 0, "pvc-1", &volume).is_some());
    }
}
