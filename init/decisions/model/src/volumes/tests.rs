use serde_json::json;

use crate::volumes::*;

const NOW: UnixSeconds = 1_800_000_000;

fn build_folder(name: &str, orphaned: bool) -> VolumeFolder {
    let claim = Some("shop/db".to_owned());
    VolumeFolder { name: name.to_owned(), on_disk: false, size: Some(1 << 30), used: Some(1 << 20), claim, orphaned }
}

fn build_volume(name: &str, node: &str, phase: &str, age: u64) -> LocalVolume {
    LocalVolume {
        name: name.to_owned(),
        folder: name.to_owned(),
        on_disk: false,
        node: node.to_owned(),
        claim: Some("shop/db".to_owned()),
        size: "1Gi".to_owned(),
        phase: phase.to_owned(),
        created: NOW - age,
    }
}

/// `w-1` has the folders, and `old` reports none.
fn build_inventory(folders: Vec<VolumeFolder>, volumes: Vec<LocalVolume>) -> VolumeInventory {
    VolumeInventory { folders: [("w-1".to_owned(), Some(folders)), ("old".to_owned(), None)].into(), volumes }
}

#[test]
fn restore_leaves_folders_without_volumes_and_the_reverse() {
    let volumes = vec![build_volume("pvc-2", "w-1", "Bound", 900), build_volume("pvc-3", "gone", "Bound", 900)];
    let found = build_inventory(vec![build_folder("pvc-1", true)], volumes).find_mismatches(NOW);
    assert_eq!(
        found.iter().map(ToString::to_string).collect::<Vec<_>>(),
        [
            "the folder of shop/db (pvc-1, 1 GiB, 1 MiB used) on w-1 has no PersistentVolume",
            "the volume of shop/db (pvc-2, 1Gi) has no folder on w-1",
            "the volume of shop/db (pvc-3, 1Gi) is on gone, which is no node",
        ]
    );
    assert!(found[0].suggest_fix().contains("kubeboot volume adopt pvc-1 --claim shop/db"));
    assert!(found[1].suggest_fix().ends_with("kubectl delete pvc --namespace shop db"));
    let fix = found[2].suggest_fix();
    let (keeping, destroying) = fix.split_once("Only if its data is lost").unwrap();
    assert!(keeping.contains("node reboot gone --without-drain") && keeping.contains("reset --keep-volumes"), "{fix}");
    assert!(!keeping.contains("kubectl delete") && destroying.ends_with("--namespace shop db"), "{fix}");
}

#[test]
fn volume_that_is_being_made_adopted_or_deleted_is_no_mismatch() {
    let folders = vec![build_folder("pvc-made", false), build_folder("pvc-adopted", true)];
    let volumes = vec![
        build_volume("pvc-adopted", "w-1", "Bound", 1),
        build_volume("pvc-unreported", "w-1", "Bound", 20),
        build_volume("pvc-released", "w-1", "Released", 900),
        build_volume("pvc-of-an-old-node", "old", "Bound", 900),
    ];
    assert_eq!(build_inventory(folders, volumes).find_mismatches(NOW), []);
}

#[test]
fn volume_is_known_by_its_path_whoever_wrote_it() {
    let read = |path: &str| {
        let term =
            json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["w-1"]}]});
        let spec = json!({"local": {"path": path}, "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}});
        let object = serde_json::from_value(json!({"metadata": {"name": "mine"}, "spec": spec})).unwrap();
        LocalVolume::from_object(&object).map(|volume| (volume.node, volume.folder, volume.on_disk))
    };
    assert_eq!(read("/var/lib/kubeboot/volumes/pvc-1/data"), Some(("w-1".into(), "pvc-1".into(), false)));
    assert_eq!(read("/var/lib/kubeboot/volumes/disk/pvc-1/data"), Some(("w-1".into(), "pvc-1".into(), true)));
    assert_eq!(read("/mnt/pvc-1/data"), None);
}

#[test]
fn volume_of_any_driver_is_on_a_node_if_no_other_can_use_it() {
    let is_on_worker = |terms: &[&[&str]]| {
        let build =
            |values| json!({"matchExpressions": [{"key": "openebs.io/nodename", "operator": "In", "values": values}]});
        let spec = json!({"claimRef": {}, "nodeAffinity": {"required": {"nodeSelectorTerms": Vec::from_iter(terms.iter().map(build))}}});
        LocalVolume::find_on_node(&serde_json::from_value(json!({"spec": spec})).unwrap(), "w-1").is_some()
    };
    assert!(is_on_worker(&[&["w-1"]]));
    for terms in [&[][..], &[&["w-2"][..]], &[&["w-1", "w-2"]], &[&["w-1"], &["w-2"]]] {
        assert!(!is_on_worker(terms), "{terms:?}");
    }
}

#[test]
fn moved_folder_replaces_its_volume_only_if_that_node_is_gone() {
    let find = |node: &str| {
        let volumes = vec![build_volume("pvc-1", node, "Bound", 900)];
        orphans::Orphan::find(&build_inventory(vec![build_folder("pvc-1", true)], volumes), "w-1", "pvc-1")
    };
    assert!(matches!(find("old"), Err(orphans::OrphanRefusal::HasVolume(_))));
    let orphan = find("gone").unwrap();
    assert!(orphan.replaces.is_some() && orphan.check_earlier_claim("shop/db").is_ok());
    assert!(orphan.check_earlier_claim("shop/other").is_err());
}

#[test]
fn report_has_only_what_seldom_changes_and_only_safe_names() {
    let folders = [build_folder("pvc-1", false), build_folder("pvc-2", true), build_folder("pvc-3/../..", true)];
    let mut node = Node::default();
    assert_eq!(parse_report(&node), None);
    node.metadata.annotations.insert(REPORT_ANNOTATION.to_owned(), format_report(&folders).unwrap());
    let in_use = VolumeFolder { used: None, claim: None, ..folders[0].clone() };
    assert_eq!(parse_report(&node), Some(vec![in_use, folders[1].clone()]));
    assert_eq!(format_report(&vec![folders[1].clone(); 5000]), None);
}

#[test]
fn list_has_one_row_for_a_folder_and_its_volume() {
    let folders = vec![build_folder("pvc-1", false), build_folder("pvc-2", true), build_folder("pvc-3", false)];
    let volumes = vec![build_volume("pvc-1", "w-1", "Bound", 900), build_volume("pvc-4", "w-1", "Bound", 900)];
    let list = view::VolumeList::new(&build_inventory(folders, volumes), NOW);
    let states: Vec<&str> = list.volumes.iter().map(|row| row.state.as_str()).collect();
    assert_eq!(states, ["Bound", "Orphaned", "Unsettled", "NoFolder"]);
    let text = list.render();
    assert!(text.contains("kubeboot volume delete pvc-2") && text.ends_with("were not compared: old\n"), "{text}");
}

#[test]
fn only_an_orphaned_folder_is_adopted_or_deleted() {
    let folders = vec![build_folder("pvc-1", true), build_folder("pvc-2", true), build_folder("pvc-3", false)];
    let written_by_hand = LocalVolume { name: "mine".to_owned(), ..build_volume("pvc-2", "", "Bound", 1) };
    let inventory = build_inventory(folders, vec![written_by_hand]);
    let find = |node: &str, name: &str| orphans::Orphan::find(&inventory, node, name);
    assert!(matches!(find("w-1", "pvc-2"), Err(orphans::OrphanRefusal::HasVolume(_))));
    for (node, name) in [("w-1", "pvc-3"), ("old", "pvc-1"), ("w-1", "pvc-9")] {
        assert!(matches!(find(node, name), Err(orphans::OrphanRefusal::NotOrphaned { .. })), "{name} on {node}");
    }
    let orphan = find("w-1", "pvc-1").unwrap();
    let build_patch =
        |spec: serde_json::Value| orphan.build_claim_patch(&serde_json::from_value(json!({"spec": spec})).unwrap());
    assert!(build_patch(json!({})).is_ok() && build_patch(json!({"volumeName": "pvc-1"})).is_ok());
    assert!(
        build_patch(json!({"volumeName": "pvc-7"})).is_err() && build_patch(json!({"volumeMode": "Block"})).is_err()
    );
}

#[test]
fn folder_without_a_quota_gets_no_claim_of_a_guessed_size() {
    let build_claim = |size| {
        let inventory = build_inventory(vec![VolumeFolder { size, ..build_folder("pvc-1", true) }], Vec::new());
        orphans::Orphan::find(&inventory, "w-1", "pvc-1").unwrap().build_claim("db")
    };
    assert_eq!(build_claim(Some(1 << 30)).unwrap()["spec"]["resources"]["requests"]["storage"], "1048576Ki");
    assert_eq!(build_claim(None), Err(orphans::OrphanRefusal::UnknownSize("pvc-1".to_owned())));
}
