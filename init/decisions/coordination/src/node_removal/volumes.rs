//! Tells the user which volumes a reset deletes, and which a node's removal strands. None stands for a list that can't be
//! had, and never for an empty one.

use std::fmt::Display;

use base::console_text::replace_control_characters;
use model::volumes::{LocalVolume, VolumeFolder};

const MAX_HOST_PATHS: usize = 100;

fn format_list<T: Display>(heading: &str, items: impl Iterator<Item = T>) -> String {
    let lines: String = items.map(|item| format!("  - {item}\n")).collect();
    if lines.is_empty() { lines } else { format!("{heading}\n{lines}") }
}

/// Returns lines about what a reset does to the machine's volumes.
pub fn describe_reset_volumes(folders: Option<&[VolumeFolder]>, keep_volumes: bool) -> String {
    let Some(folders) = folders else {
        let fate = if keep_volumes { "They stay" } else { "ALL that are on /var are deleted with their data" };
        return format!("The machine can't list its volumes. {fate}. To see them: kubectl get pv\n");
    };
    let is_kept = |folder: &&VolumeFolder| keep_volumes || folder.on_disk;
    let heading =
        "These volumes are DELETED with their data, which no backup of kubeboot has (--keep-volumes keeps them):";
    let deleted = format_list(heading, folders.iter().filter(|folder| !is_kept(folder)));
    let heading = "These volumes stay. Their pods wait until the machine has joined again with its name:";
    deleted + &format_list(heading, folders.iter().filter(is_kept))
}

/// Sorts the entries of `/mnt` and `/srv`. Returns the first ones, and the number of those that are too many to name.
pub fn shorten_host_paths(mut names: Vec<String>) -> (Vec<String>, usize) {
    names.sort_unstable();
    let unlisted = names.split_off(names.len().min(MAX_HOST_PATHS)).len();
    (names, unlisted)
}

/// Returns lines about what a plain reset deletes in `/mnt` and `/srv`. Pods have chosen the names.
pub fn describe_reset_host_paths(names: Option<&[String]>, unlisted: usize) -> String {
    let Some(names) = names else {
        return "The machine does not list /var/mnt and /var/srv. An OS image newer than 0.2.0 deletes all in them.\n"
            .to_owned();
    };
    let heading = "These files and folders of pods are DELETED (--keep-volumes keeps them):";
    let rest = (unlisted > 0).then(|| format!("and {unlisted} more in /mnt and /srv"));
    format_list(heading, names.iter().map(|name| replace_control_characters(name)).chain(rest))
}

/// Returns lines about the volumes that stay on the machine of a removed node. Empty if there are none.
pub fn describe_stranded_volumes(name: &str, volumes: Option<&[LocalVolume]>) -> String {
    let consequence = "They stay on its machine, and their pods can run nowhere else";
    match volumes {
        Some(volumes) => {
            format_list(&format!("{name} has the only copy of these volumes. {consequence}:"), volumes.iter())
        }
        None => format!("The volumes of {name} can't be listed. {consequence}. To see them: kubectl get pv\n"),
    }
}

#[cfg(test)]
mod tests {
    use crate::node_removal::volumes::*;

    #[test]
    fn host_paths_are_named_as_text_and_the_rest_is_counted() {
        let names = (0..102).map(|number| format!("/srv/{number}")).chain(["/mnt/a\nb".to_owned()]).collect();
        let (names, unlisted) = shorten_host_paths(names);
        assert!(names.iter().all(|name| name.starts_with('/')), "{names:?}");
        let text = describe_reset_host_paths(Some(&names), unlisted);
        assert!(text.lines().nth(1).unwrap().starts_with("  - /mnt/a") && text.lines().count() == 102, "{text}");
        assert!(text.ends_with("and 3 more in /mnt and /srv\n"), "{text}");
        assert_eq!(describe_reset_host_paths(Some(&[]), 0), "");
    }

    #[test]
    fn reset_names_each_volume_under_what_happens_to_it() {
        let build = |claim: &str, on_disk| {
            let (name, claim) = ("pvc-1".to_owned(), Some(claim.to_owned()));
            VolumeFolder { name, on_disk, claim, size: Some(1 << 30), ..VolumeFolder::default() }
        };
        let folders = [build("shop/logs", true), build("shop/\u{1b}db", false)];
        let text = describe_reset_volumes(Some(&folders), false);
        let lines: Vec<&str> = text.lines().collect();
        assert!(lines[0].contains("DELETED") && lines[2].contains("stay"), "{text}");
        assert_eq!([lines[1], lines[3]], ["  - shop/ db (pvc-1, 1 GiB)", "  - shop/logs (pvc-1, 1 GiB)"]);
        let kept = describe_reset_volumes(Some(&folders), true);
        assert!(!kept.contains("DELETED") && kept.lines().count() == 3, "{kept}");
    }

    #[test]
    fn unknown_volumes_are_not_taken_for_none() {
        assert_eq!(describe_reset_volumes(Some(&[]), false), "");
        assert_eq!(describe_stranded_volumes("w-1", Some(&[])), "");
        assert!(describe_reset_volumes(None, false).contains("are deleted"));
        assert!(describe_stranded_volumes("w-1", None).contains("can't be listed"));
    }
}
