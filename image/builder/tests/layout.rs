//! Checks that the image's partitions, units and profiles agree. Each program reads its own file, so some values
//! are written in several places.
#![allow(clippy::disallowed_methods, clippy::unwrap_used, reason = "tests read the repository")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

fn locate_in_repository(path: &str) -> PathBuf {
    image_builder::find_repository_root().join(path)
}

/// Returns every regular file below `folder`.
fn list_files(folder: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(list_files(&path));
        } else if !path.is_symlink() {
            files.push(path);
        }
    }
    files.sort();
    files
}

/// Reads a file in systemd's format: each key with its values in order.
fn read_settings(path: &Path) -> BTreeMap<String, Vec<String>> {
    let mut settings: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for line in fs::read_to_string(path).unwrap().lines().filter(|line| !line.starts_with('#')) {
        if let Some((key, value)) = line.split_once('=') {
            settings.entry(key.trim().to_owned()).or_default().push(value.trim().to_owned());
        }
    }
    settings
}

fn read_partition_size(path: &str) -> String {
    let settings = read_settings(&locate_in_repository(path));
    let max = settings["SizeMaxBytes"][0].clone();
    if let Some(min) = settings.get("SizeMinBytes") {
        assert_eq!(min[0], max, "{path}: a partition of a slot has one size");
    }
    max
}

#[test]
fn both_slots_have_the_partition_sizes_of_the_image() {
    assert_eq!(
        read_partition_size("image/mkosi/mkosi.repart/00-esp.conf"),
        read_partition_size("units/repart.d/00-esp.conf")
    );
    for file in ["10-root-a.conf", "20-root-b.conf"] {
        assert_eq!(
            read_partition_size("image/mkosi/mkosi.repart/10-root-a.conf"),
            read_partition_size(&format!("units/repart.d/{file}")),
            "{file}"
        );
    }
    for file in ["11-verity-a.conf", "21-verity-b.conf"] {
        assert_eq!(
            read_partition_size("image/mkosi/mkosi.repart/11-verity-a.conf"),
            read_partition_size(&format!("units/repart.d/{file}")),
            "{file}"
        );
    }
}

#[test]
fn units_refer_only_to_existing_units() {
    let folder = locate_in_repository("units/systemd/system");
    let existing: BTreeSet<String> =
        list_files(&folder).iter().map(|path| path.file_name().unwrap().to_string_lossy().into_owned()).collect();
    let mut checked = 0;
    for unit in list_files(&folder) {
        for (key, values) in read_settings(&unit) {
            let relations = ["After", "Before", "Wants", "Requires", "RequiredBy", "WantedBy", "OnFailure", "Slice"];
            if !relations.contains(&key.as_str()) {
                continue;
            }
            for name in values.iter().flat_map(|value| value.split_whitespace()) {
                if !["kube", "containerd", "flanneld"].iter().any(|prefix| name.starts_with(prefix)) {
                    continue;
                }
                // A slice needs no file: systemd and the kubelet know it by its name.
                let exists = existing.contains(name) || name == "kubepods.slice";
                assert!(exists, "{}: {key}={name} is not a unit", unit.display());
                checked += 1;
            }
        }
    }
    assert!(checked > 20, "only {checked} relations were checked: the test looks in the wrong directory");
}

#[test]
fn units_that_need_config_files_are_not_wanted_by_the_target() {
    let target = read_settings(&locate_in_repository("units/systemd/system/kubeboot.target"));
    let wanted: BTreeSet<&str> = target["Wants"].iter().flat_map(|value| value.split_whitespace()).collect();
    for unit in list_files(&locate_in_repository("units/systemd/system")) {
        let name = unit.file_name().unwrap().to_string_lossy().into_owned();
        let conditions = read_settings(&unit).remove("ConditionPathExists").unwrap_or_default();
        if conditions.iter().any(|path| path.starts_with("/run/kubeboot/config/")) {
            assert!(!wanted.contains(name.as_str()), "{name} would be skipped before its configuration exists");
        }
    }
}

#[test]
fn only_the_debug_profile_allows_logins() {
    let base = fs::read_to_string(locate_in_repository("image/mkosi/mkosi.conf")).unwrap();
    assert!(base.contains("systemd.getty_auto=no"));
    for file in
        list_files(&locate_in_repository("image/mkosi")).into_iter().chain(list_files(&locate_in_repository("units")))
    {
        let text = fs::read_to_string(&file).unwrap();
        let is_debug_profile = file.to_string_lossy().contains("mkosi.profiles/debug/");
        for word in ["openssh", "Autologin", "getty_auto=yes", "enable ssh", "enable getty", "enable serial-getty"] {
            assert!(is_debug_profile || !text.contains(word), "{} has {word}", file.display());
        }
    }
}

#[test]
fn units_start_programs_only_from_the_image_or_the_release() {
    for unit in list_files(&locate_in_repository("units"))
        .into_iter()
        .filter(|path| path.extension().is_some_and(|e| e == "service"))
    {
        for (key, values) in read_settings(&unit) {
            for value in values.iter().filter(|_| key.starts_with("Exec")) {
                // A `-` before the program means that its failure is ignored (systemd.service(5)).
                let program = value.strip_prefix('-').unwrap_or(value);
                let allowed =
                    ["/usr/bin/", "/usr/sbin/nft ", "/run/kubeboot/slot/bin/", "/run/kubeboot/kubelet-slot/bin/"]
                        .iter()
                        .any(|prefix| program.starts_with(prefix));
                assert!(allowed && !value.contains("sh -c"), "{}: {key}={value}", unit.display());
            }
        }
    }
}
