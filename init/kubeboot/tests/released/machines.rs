//! What a release has left on machines and with its admins.

use std::path::Path;

use base::certificates::verification::parse_certificate;
use base::certificates::{AdminRole, DAY, UnixSeconds};
use base::hex::decode_hex;
use base::paths;
use base::token::compute_fingerprint;
use common::sys::root::SystemRoot;
use model::plan::joined_node_spec::{RenewalScope, plan_joined_node};
use model::plan::{PlanStep, StateError, plan_control_plane};
use model::slots::{ReleaseLocation, Slot, SlotState, StagedFileState};
use node::etcd::{self, backup, snapshots};
use node::mesh::disk;
use node::release::release_store::ReleaseStore;
use node::release::slot_table;
use node::renewal;
use node::state::{self, ThisNode, admin_cache, joined_node_files, mesh_key, node_files, revision};
use node::upgrade::supervisor_channel;
use programs::boot::{self, AddressWait, BootReporter};
use protocol::admin::key_line::AdminKeyLine;
use protocol::admin::sample::public_line;
use protocol::balancer::BalancerView;
use protocol::mesh::{Record, disk_format};
use serde_json::json;
use sha2::{Digest as _, Sha256};

use crate::{assert_keeps, read, read_json, read_text, unpack};

/// The day after the samples' certificates were issued.
pub const NOW: UnixSeconds = 1_800_000_000 + DAY;

pub fn plan_boot(root: &SystemRoot, this_node: &ThisNode) -> Result<Vec<PlanStep>, StateError> {
    if this_node.is_control_plane() {
        let spec = renewal::build_control_plane_spec(this_node);
        return plan_control_plane(&spec, &node_files::observe_node_files(root, &spec), NOW);
    }
    let spec = renewal::build_joined_node_spec(this_node);
    plan_joined_node(&spec, &joined_node_files::observe_node_files(root, &spec), NOW, RenewalScope::UnusableOrDue)
}

/// Checks what all roles have: every key and certificate is still good, and every record is written back whole.
fn check_node(root: &SystemRoot, name: &str) -> ThisNode {
    let this_node = ThisNode::load(root).unwrap();
    assert_eq!((this_node.node.name.as_str(), this_node.settings.cluster.dns_domain.as_str()), (name, "old.example"));
    assert_eq!(state::find_damaged_record(root), None);
    assert_eq!(plan_boot(root, &this_node).unwrap(), []);
    assert_eq!(etcd::read_api_servers(root), ["192.0.2.10:6443".parse().unwrap()]);
    let key = mesh_key::read_mesh_key(root).unwrap();
    assert_eq!(disk_format::encode_key(&key)[..], read(&root.path(paths::MESH_KEY)));
    for (path, new) in [
        (paths::PINNED_SETTINGS, this_node.pinned.to_json().parse().unwrap()),
        (paths::NODE_IDENTITY, json!(this_node.node)),
        (paths::CLUSTER_RECORD, json!(this_node.cluster)),
        (paths::EFFECTIVE_SETTINGS, json!(this_node.settings)),
        (paths::ACTIVE_RELEASE, json!(this_node.release)),
    ] {
        assert_keeps(&new, &read_json(&root.path(path)), &[], path);
    }
    check_revision(root, &this_node);
    this_node
}

/// Checks that a boot arrives at the settings that were in effect, with the cluster's revision if the node has one.
fn check_revision(root: &SystemRoot, this_node: &ThisNode) {
    let config = boot::load_effective_config(root, &mut BootReporter::silent("boot"), AddressWait::None).unwrap();
    // A boot takes the revision that is on trial.
    let request = revision::read_request(root);
    let record = revision::read_record(root).unwrap();
    assert_eq!(record.overlay.digest, this_node.settings.revision);
    match &request {
        Some(request) => assert_eq!(config.settings.revision, request.overlay.digest),
        None => assert_eq!(config.settings, this_node.settings),
    }
    let records = [
        (paths::REVISION, json!(record)),
        (paths::REVISION_REQUEST, json!(request)),
        (paths::OWN_SETTINGS, json!(config.own_settings)),
    ];
    for (path, new) in records.into_iter().filter(|(path, _)| root.path(path).exists()) {
        assert_keeps(&new, &read_json(&root.path(path)), &[], path);
    }
}

pub fn founder_boots_without_a_change(sample: &Path) {
    let (_folder, root) = unpack(sample);
    let founder = check_node(&root, "cp-1");
    assert!(root.path(paths::WAS_READY).exists() && founder.etcd_membership.is_none());
    let [admin] = &renewal::build_control_plane_spec(&founder).admin_keys()[..] else { panic!("expected one admin") };
    assert_eq!(parse_certificate(&read(&root.path(admin.certificate_path()))).unwrap().public_key, admin.public_key);
    let (tokens, cluster) = (read(&root.path(paths::BOOTSTRAP_TOKENS)), &founder.cluster);
    let records =
        model::cluster_records::objects::BootstrapTokens::parse_records(&tokens, &cluster.bootstrap_key, NOW, None);
    let base::token::Token::Seed(seed) = base::token::Token::parse(&read_text(&root.path(paths::SEED))).unwrap() else {
        panic!("expected a seed")
    };
    for record in records.unwrap() {
        assert_eq!(record.public_key, seed.join_token(record.role).join_key().public_key());
    }
}

pub fn joined_control_plane_boots_without_a_change(sample: &Path) {
    let (_folder, root) = unpack(sample);
    let membership = check_node(&root, "cp-2").etcd_membership.unwrap();
    assert!(membership.voter && membership.id == 42);
    assert_keeps(&json!(membership), &read_json(&root.path(paths::ETCD_MEMBERSHIP)), &[], "etcd.json");
}

pub fn worker_boots_without_a_change(sample: &Path) {
    let (_folder, root) = unpack(sample);
    assert!(!check_node(&root, "w-1").is_control_plane());
    let view: BalancerView = serde_json::from_slice(&read(&root.path(paths::BALANCER_VIEW))).unwrap();
    assert_eq!(view.count_healthy_servers(), 1);
    assert_keeps(&json!(view), &read_json(&root.path(paths::BALANCER_VIEW)), &[], "view.json");
}

pub fn slot_table_keeps_its_releases_and_verdicts(sample: &Path) {
    let (_folder, root) = unpack(sample);
    let old = read_json(&root.path(paths::SLOTS));
    std::fs::remove_file(root.path(paths::SLOTS)).unwrap();
    let slots = slot_table::update_slots(&root, |_| Ok(())).unwrap();
    assert_eq!(Slot::ALL.map(|slot| slots.state(slot)), [Some(SlotState::Committed), Some(SlotState::Condemned)]);
    assert!(slots.verdicts.contains_key(&slots.slots[&Slot::B].digest));
    // The old OS image reads what this release writes, and computes the checksum like this.
    let new = read_json(&root.path(paths::SLOTS));
    assert_keeps(&new, &old, &["sha256"], "slots.json");
    assert_eq!(new["sha256"], base::hex::encode_hex(&Sha256::digest(new["table"].to_string())));
    let store = ReleaseStore::open(&root).unwrap();
    for (location, version) in [(ReleaseLocation::Factory, "1.37.2-1"), (ReleaseLocation::Slot(Slot::A), "1.37.2-2")] {
        assert_eq!(store.check_release(&slots, location).unwrap().verified.manifest.version.to_string(), version);
    }
    assert_eq!(store.verify_copy((Slot::A, slots.slots[&Slot::A].digest)), StagedFileState::Intact);
}

pub fn admins_and_mesh_records_are_known(sample: &Path) {
    let (_folder, root) = unpack(sample);
    let ThisNode { settings, cluster, .. } = ThisNode::load(&root).unwrap();
    let (id, identity) = (decode_hex(&cluster.id).unwrap(), cluster.identity_public_key());
    // The first is in the settings, the second was added, and the third was removed.
    let keys = [1, 2, 3].map(|number| AdminKeyLine::parse(&public_line(number, "")).unwrap().key);
    assert_eq!(keys.each_ref().map(|key| admin_cache::is_admin(&root, &settings, key).unwrap()), [true, true, false]);
    let published = disk::read_admins(&root, &id, &identity, NOW - DAY).unwrap().keys;
    assert_eq!(keys.each_ref().map(|key| published.is_admin(key)), [true, true, false]);
    if root.path(paths::ADMIN_ROLES).exists() {
        let reader = AdminKeyLine::parse(&public_line(4, "")).unwrap().key;
        let roles = [admin_cache::find_role(&root, &settings, &reader).unwrap(), published.find_role(&reader)];
        assert_eq!(roles, [Some(AdminRole::Reader); 2]);
    }
    assert!(admin_cache::is_removed(&root, &keys[2]).unwrap() && published.has_removed(&keys[2]));
    let records = disk::read_records(&root).unwrap();
    assert_eq!(records.len(), 5);
    for bytes in records {
        let record = Record::parse(&bytes).unwrap();
        assert!(record.verify(&id, &identity).is_ok() && record.bytes() == bytes);
    }
    assert_eq!(disk::increment_generation(&root).unwrap(), 2);
}

pub fn restored_etcd_data_is_installed(sample: &Path) {
    let (_folder, root) = unpack(sample);
    let names: Vec<_> = snapshots::list_snapshots(&root).into_iter().map(|snapshot| snapshot.name).collect();
    assert_eq!(names[..3], ["manual-1", "upgrade-2", "finish-3"]);
    assert_eq!(
        names.len(),
        std::fs::read_dir(root.path(paths::ETCD_SNAPSHOTS)).unwrap().flatten().filter(|it| it.path().is_file()).count()
    );
    let read_data =
        || [paths::ETCD_DATABASE, "/var/lib/kubeboot/replaced-etcd/snap/db"].map(|path| read_text(&root.path(path)));
    assert!(read_data() == ["current", "replaced"] && root.path(paths::RESTORE_MARKER).exists());
    assert!(snapshots::install_restored_data(&root).unwrap());
    assert_eq!(read_data(), ["restored", "current"]);
}

pub fn records_in_run_lose_nothing(sample: &Path) {
    let (_folder, root) = unpack(sample);
    let status = supervisor_channel::read_release_status(&root).unwrap();
    assert!(status.progress.is_swapping && !status.is_settled() && status.os_image.info.level == 3);
    assert_keeps(&json!(status.progress), &read_json(&root.path(paths::UPGRADE_PROGRESS)), &[], "upgrade.json");
    let lines = read_text(&root.path(paths::EVENTS));
    let (events, unknown) = base::timeline::parse_events(&lines);
    assert_eq!((events.len(), unknown), (9, 0));
    for (event, line) in events.iter().zip(lines.lines()) {
        assert_keeps(&event.to_json_line().parse().unwrap(), &line.parse().unwrap(), &[], "events.jsonl");
    }
    let error: base::exit::CommandError = serde_json::from_slice(&read(&root.path(paths::LAST_ERROR))).unwrap();
    let rewritten = error.to_json("boot");
    assert_eq!(rewritten, read_json(&root.path(paths::LAST_ERROR)));
}

/// A key that a later release adds to backups fails here, until restores can do without it.
pub fn backup_has_all_that_a_new_founder_needs(sample: &Path) {
    let (_folder, old_root) = unpack(&sample.with_file_name("founder.tar.gz"));
    let old = ThisNode::load(&old_root).unwrap();
    let folder = tempfile::tempdir().unwrap();
    let (root, snapshot) = (SystemRoot::at(folder.path()), folder.path().join("snapshot"));
    let file = read(sample);
    let unpacked = backup::unpack_backup(flate2::read::GzDecoder::new(&file[..]), &snapshot).unwrap();
    unpacked.write_keys(&root).unwrap();
    let (_folder, archive) = unpack(sample);
    if archive.path("versions.json").exists() {
        assert_keeps(&json!(unpacked.versions), &read_json(&archive.path("versions.json")), &[], "versions.json");
    }
    // etcd ends a snapshot with its SHA-256, which etcdutl checks.
    let snapshot = read(&snapshot);
    let (database, checksum) = snapshot.split_last_chunk::<32>().unwrap();
    assert_eq!(Sha256::digest(database)[..], checksum[..]);
    assert_eq!(unpacked.settings.apply_to(&old.pinned).0.settings, old.pinned.settings);
    for path in [paths::CLUSTER_RECORD, paths::MESH_KEY, paths::CLUSTER_CA] {
        assert_eq!(read(&root.path(path)), read(&old_root.path(path)), "{path}");
    }
    // With its records the machine counts as bootstrapped, so the plan refuses to replace any of the cluster's keys.
    std::fs::write(root.path(paths::NODE_IDENTITY), old.node.to_json()).unwrap();
    std::fs::write(root.path(paths::PINNED_SETTINGS), old.pinned.to_json()).unwrap();
    assert!(plan_boot(&root, &old).unwrap().iter().any(|step| matches!(step, PlanStep::Issue { .. })));
}

pub fn known_cluster_is_found_by_its_host(sample: &Path) {
    let (_folder, root) = unpack(&sample.with_file_name("founder.tar.gz"));
    let cluster = ThisNode::load(&root).unwrap().cluster;
    let mut known = client::admin::known_clusters::load_clusters(sample).unwrap();
    let is_new = known.insert("192.0.2.10:7440", &cluster.id, compute_fingerprint(&cluster.identity_public_key()));
    assert!(!is_new && known.text().lines().last() == read_text(sample).lines().last());
}
