use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use common::sys::files::power_cut::record_power_cuts;
use common::sys::sample::{self, create_nested_directories};
use node::release::sample::TestMachine;

use crate::boot::reset::*;

fn create_machine() -> (tempfile::TempDir, SystemRoot) {
    let folder = tempfile::tempdir().unwrap();
    let root = SystemRoot::at(folder.path());
    for path in ["/var", "/var/lib", "/var/log", paths::STATE, paths::ETCD_DATA, paths::RELEASES, "/var/lib/other"] {
        files::create_directory(&root.path(path), 0o700).unwrap();
    }
    for path in [
        paths::NODE_IDENTITY,
        paths::WAS_READY,
        paths::MACHINE_ID,
        "/var/lib/etcd/db",
        "/var/lib/other/kept",
        paths::SLOTS,
    ] {
        files::write_atomic(&root.path(path), b"x", 0o600).unwrap();
    }
    (folder, root)
}

#[test]
fn without_a_request_nothing_is_removed() {
    let (_folder, root) = create_machine();
    assert_eq!(finish_pending_reset(&root, &root), Ok(false));
    assert!(files::exists(&root.path(paths::NODE_IDENTITY)));
}

#[test]
fn reset_removes_only_kubeboot_state() {
    let (_folder, root) = create_machine();
    for path in ["/var/opt", "/var/opt/cni", "/var/log/journal", "/var/log/journal/00ff"] {
        files::create_directory(&root.path(path), 0o700).unwrap();
    }
    files::write_atomic(&root.path(paths::RESET_REQUEST), b"", 0o600).unwrap();
    assert_eq!(finish_pending_reset(&root, &root), Ok(true));
    assert_eq!(files::list_directory(&root.path(paths::STATE)).unwrap(), Vec::<std::path::PathBuf>::new());
    for gone in [paths::ETCD_DATA, "/var/opt/cni", "/var/log/journal"] {
        assert!(!files::exists(&root.path(gone)), "{gone}");
    }
    assert!(files::exists(&root.path("/var/lib/other/kept")));
    assert_eq!(finish_pending_reset(&root, &root), Ok(false));
}

#[test]
fn reset_parameter_takes_effect_only_once() {
    let (_folder, root) = create_machine();
    files::create_directory(&root.path("/proc"), 0o755).unwrap();
    let machine_id = "0123456789abcdef0123456789abcdef";
    let write_command_line = |id: &str| {
        let text = format!("quiet kubeboot.role=init kubeboot.reset={id}\n");
        files::write_volatile(&root.path("/proc/cmdline"), text.as_bytes(), 0o600).unwrap();
    };
    let write_machine_id = |id: &str| files::write_atomic(&root.path(paths::MACHINE_ID), id.as_bytes(), 0o444).unwrap();
    write_machine_id(machine_id);
    write_command_line("fedcba9876543210fedcba9876543210");
    assert_eq!(finish_pending_reset(&root, &root), Ok(false));
    assert!(files::exists(&root.path(paths::NODE_IDENTITY)));
    write_command_line(machine_id);
    assert_eq!(finish_pending_reset(&root, &root), Ok(true));
    assert_eq!(files::list_file_names(&root.path(paths::STATE)), ["seen-reset-ids"]);
    assert_eq!(finish_pending_reset(&root, &root), Ok(false));
    // The next cluster on this disk has other IDs, so the old request does not affect it.
    write_machine_id("00112233445566778899aabbccddeeff");
    files::write_atomic(&root.path(paths::NODE_IDENTITY), b"x", 0o600).unwrap();
    assert_eq!(finish_pending_reset(&root, &root), Ok(false));
    assert!(files::exists(&root.path(paths::NODE_IDENTITY)));
}

/// A pod can create such folders in any of its volumes on the node's disk.
#[test]
fn deeply_nested_pod_folders_do_not_stop_a_reset() {
    let (_folder, root) = create_machine();
    files::create_directory(&root.path(paths::KUBELET), 0o700).unwrap();
    create_nested_directories(&root.path(paths::KUBELET), 2000, &"n".repeat(200));
    files::write_atomic(&root.path(paths::RESET_REQUEST), b"", 0o600).unwrap();
    assert_eq!(finish_pending_reset(&root, &root), Ok(true));
    assert!(!files::exists(&root.path(paths::KUBELET)));
}

#[test]
fn reset_completes_after_a_power_cut_at_any_point() {
    let (_folder, root) = sample::create_test_machine();
    let disk = root.path("/var");
    for path in ["/var/lib", paths::STATE, paths::ETCD_DATA, "/var/lib/etcd/member"] {
        files::create_directory(&root.path(path), 0o700).unwrap();
    }
    for path in [paths::NODE_IDENTITY, paths::RESET_REQUEST] {
        files::write_atomic(&root.path(path), b"x", 0o600).unwrap();
    }
    for cut in record_power_cuts(&disk, || assert_eq!(finish_pending_reset(&root, &root), Ok(true))) {
        cut.apply(&disk);
        let continued = finish_pending_reset(&root, &root).unwrap();
        assert!(!cut.action_done || !continued, "{}", cut.description);
        let left = [paths::NODE_IDENTITY, paths::ETCD_DATA].map(|path| files::exists(&root.path(path)));
        assert_eq!(left, [false; 2], "{}", cut.description);
    }
}

#[test]
fn partly_finished_reset_is_completed() {
    let (_folder, root) = create_machine();
    files::write_atomic(&root.path(paths::RESET_REQUEST), b"", 0o600).unwrap();
    directory_removal::remove_tree(&root.path(paths::ETCD_DATA)).unwrap();
    files::remove_file(&root.path(paths::NODE_IDENTITY)).unwrap();
    assert_eq!(finish_pending_reset(&root, &root), Ok(true));
    assert!(!files::exists(&root.path(paths::MACHINE_ID)));
}

#[test]
fn manual_names_the_settings_that_survive_a_reset() {
    let machine = TestMachine::create();
    machine.write_file(paths::CARRIED_SOURCES, b"{}");
    machine.write_file(paths::RESET_REQUEST, b"");
    assert!(boot(&machine, "") && files::exists(&machine.root.path(paths::CARRIED_SOURCES)));
    let (_, section) = include_str!("../../../../../../docs/security.md").split_once("## What a reset leaves").unwrap();
    assert!(section.contains(paths::INSTALLER_STATE));
}

const VOLUME_FILE: &str = "/var/lib/kubeboot/volumes/pvc-1/data/table";

fn load_samples() -> serde_json::Value {
    serde_json::from_str(include_str!("../../../../../kubeboot/tests/stored_formats.json")).unwrap()
}

/// Makes the machine the node `w-1`, with a volume. Returns the ID of its cluster.
fn join_cluster(machine: &TestMachine) -> String {
    let samples = load_samples();
    machine.write_file(paths::CLUSTER_RECORD, samples["cluster.json"].to_string().as_bytes());
    machine.write_file(paths::NODE_IDENTITY, br#"{"name": "w-1"}"#);
    machine.write_file(paths::NODE_KEY, b"key");
    machine.write_file(paths::BOOT_COUNT, b"7\n");
    machine.write_file(VOLUME_FILE, b"rows");
    samples["cluster.json"]["id"].as_str().unwrap().to_owned()
}

/// Returns whether a boot with this kernel command line resets the machine.
fn boot(machine: &TestMachine, command_line: &str) -> bool {
    machine.write_file("/proc/cmdline", command_line.as_bytes());
    forget_removed_parameter(&machine.root, &machine.root);
    finish_pending_reset(&machine.root, &machine.root).unwrap()
}

#[test]
fn parameter_that_stays_in_place_spares_a_machine_that_has_joined_again() {
    let machine = TestMachine::create();
    let parameter = format!("kubeboot.reset={}", join_cluster(&machine));
    assert!(boot(&machine, &parameter) && !files::exists(&machine.root.path(VOLUME_FILE)));
    join_cluster(&machine);
    assert!(!boot(&machine, &parameter) && !boot(&machine, &parameter));
    let machine_id = "00112233445566778899aabbccddeeff";
    machine.write_file(paths::MACHINE_ID, machine_id.as_bytes());
    assert_eq!(read_reset_id(&machine.root).as_deref(), Some(machine_id));
    assert!(boot(&machine, &format!("kubeboot.reset={machine_id}")));
    join_cluster(&machine);
    assert!(!boot(&machine, &parameter) && !boot(&machine, "quiet"));
    assert!(boot(&machine, &parameter), "after a boot without it, the parameter is a new request");
}

#[test]
fn parameter_of_the_first_boot_spares_the_cluster_that_the_machine_joins() {
    let parameter = format!("kubeboot.reset={}", join_cluster(&TestMachine::create()));
    let machine = TestMachine::create();
    assert!(!boot(&machine, &parameter));
    join_cluster(&machine);
    assert!(!boot(&machine, &parameter));
}

#[test]
fn volumes_and_name_are_kept_after_a_power_cut_at_any_point() {
    let machine = TestMachine::create();
    let (root, disk) = (&machine.root, machine.root.path("/var"));
    let parameter = format!("kubeboot.reset={},keep-volumes", join_cluster(&machine));
    for cut in record_power_cuts(&disk, || assert!(boot(&machine, &parameter))) {
        cut.apply(&disk);
        boot(&machine, &parameter);
        let mut left = files::list_file_names(&root.path(paths::STATE));
        left.retain(|name| !name.starts_with('.'));
        assert_eq!(left, ["kept-name", "seen-reset-ids", "volumes"], "{}", cut.description);
        assert_eq!(files::read_optional(&root.path(VOLUME_FILE)).unwrap().unwrap(), b"rows");
        assert_eq!(read_node_name(root).as_deref(), Some("w-1"), "{}", cut.description);
    }
    write_marker(root, false).unwrap();
    assert!(boot(&machine, "") && read_node_name(root).is_none() && !files::exists(&root.path(VOLUME_FILE)));
}

#[test]
fn parameter_that_keeps_the_volumes_replaces_an_earlier_request() {
    let machine = TestMachine::create();
    let parameter = format!("kubeboot.reset={},keep-volumes", join_cluster(&machine));
    write_marker(&machine.root, false).unwrap();
    assert!(boot(&machine, &parameter) && files::exists(&machine.root.path(VOLUME_FILE)));
}

/// The release writes the marker for an initrd of any later age, and an initrd the other files for the next one.
#[test]
fn files_of_a_reset_are_written_and_read_as_their_samples() {
    let read_sample = |path: &str| {
        let name = path.rsplit('/').next().unwrap();
        STANDARD.decode(load_samples()[name].as_str().unwrap()).unwrap()
    };
    let machine = TestMachine::create();
    let check = |path: &str| {
        assert_eq!(files::read_optional(&machine.root.path(path)).unwrap(), Some(read_sample(path)), "{path}");
    };
    let parameter = format!("kubeboot.reset={}", join_cluster(&machine));
    write_marker(&machine.root, true).unwrap();
    check(paths::RESET_KEEPING_VOLUMES);
    assert!(boot(&machine, "kubeboot.reset=0123"));
    check(paths::KEPT_NAME);
    assert_eq!(read_node_name(&machine.root).as_deref(), Some("w-1"));
    assert!(!boot(&machine, &parameter));
    check(paths::SEEN_RESET_IDS);
    join_cluster(&machine);
    assert!(!boot(&machine, &parameter));
}

#[test]
fn request_that_an_older_image_has_passed_over_resets_nothing_later() {
    let machine = TestMachine::create();
    join_cluster(&machine);
    write_marker(&machine.root, true).unwrap();
    assert!(check_older_image(&machine.root).is_empty(), "the request is of this boot");
    machine.write_file(paths::BOOT_COUNT, b"8\n");
    assert_eq!(check_older_image(&machine.root), [&*describe_missed_request()]);
    // If the release was rolled back too, only the next new initrd finds the request.
    write_marker(&machine.root, true).unwrap();
    machine.write_file(paths::BOOT_COUNT, b"9\n");
    assert!(!boot(&machine, "") && files::exists(&machine.root.path(paths::NODE_KEY)));
    write_marker(&machine.root, true).unwrap();
    assert!(boot(&machine, "") && !files::exists(&machine.root.path(paths::NODE_KEY)));
}

#[test]
fn release_warns_of_a_parameter_that_an_older_image_obeys_at_every_boot() {
    let machine = TestMachine::create();
    machine.write_file("/proc/cmdline", b"kubeboot.reset=0123");
    assert!(check_older_image(&machine.root).concat().contains("remove the parameter"));
    machine.write_file(paths::OS_IMAGE_INFO, b"level = 1\nrevision = 2\n");
    assert!(check_older_image(&machine.root).is_empty());
}

#[test]
fn founder_that_keeps_its_volumes_remembers_other_control_planes_until_a_plain_reset() {
    let (_folder, root) = sample::create_test_machine();
    node::sample_cluster::create_founder(&root);
    files::write_atomic(&root.path(paths::API_ENDPOINTS), br#"{"format":1,"servers":["192.0.2.9:6443"]}"#, 0o600)
        .unwrap();
    files::create_directory(&root.path("/var/log/journal"), 0o755).unwrap();
    files::disk_space::with_free_bytes(0, || remove_state(&root, true)).unwrap_err();
    assert!(!files::exists(&root.path("/var/log/journal")), "a full disk gets room before the first write");
    // The second round is a reset that continues after everything else is gone.
    for _ in 0..2 {
        remove_state(&root, true).unwrap();
        let kept: KeptCluster = files::try_read_json(&root.path(paths::KEPT_CLUSTER)).unwrap();
        assert_eq!(kept.control_planes, [std::net::IpAddr::from([192, 0, 2, 9])]);
    }
    remove_state(&root, false).unwrap();
    assert!(!files::exists(&root.path(paths::KEPT_CLUSTER)));
}
