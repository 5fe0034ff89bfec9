//! Inspections and resets of the machine that answers.

use base::timeline::TimelineFormat;
use common::sys::files::power_cut::record_power_cuts;
use configuration::settings::Role;
use node::release::sample::TestMachine;
use protocol::admin::exchange::{explain_older_node, parse_request};
use protocol::admin::frame::Frame;
use protocol::admin::inspection::{Inspection, InspectionOutput};
use protocol::admin::maintenance::MaintenanceRequest;
use protocol::admin::reset::{ResetAction, ResetTarget};

use crate::admin::reset::apply_reset_action;
use crate::admin::tests::*;

const PLAN: AdminRequest = AdminRequest::Inspect(Inspection::Plan { json: true });
const RESET_TARGET: AdminRequest = AdminRequest::Maintenance(MaintenanceRequest::ResetTarget {});

#[test]
fn inspections_run_as_valid_commands_without_the_api() {
    let cluster = TestCluster::new();
    cluster.add_admin(BOB, "bob");
    *cluster.config_maps.is_down.lock().unwrap() = true;
    for (inspection, expected) in [
        (Inspection::Preflight { role: Some(Role::ControlPlane), json: false }, "preflight --role=control-plane"),
        (Inspection::Plan { json: true }, "plan --output=json"),
        (Inspection::Timeline { format: TimelineFormat::Svg }, "timeline --output=svg"),
    ] {
        let output: InspectionOutput = cluster.request_json(BOB, &AdminRequest::Inspect(inspection));
        assert!(output.stdout.ends_with(&format!(" echo {expected}\n")), "{output:?}");
        build_command().try_get_matches_from(format!("kubeboot {expected}").split(' ')).unwrap();
    }
}

#[test]
fn inspection_without_output_is_an_error() {
    let cluster = TestCluster::with_programs(Programs { systemd_run: "false", ..fake_programs() });
    assert!(cluster.request(ADA, &PLAN).unwrap_err().report.reasons[0].contains("without an answer"));
}

#[test]
fn reset_needs_an_admin_and_the_name_of_the_node() {
    let cluster = TestCluster::new();
    let marker = cluster.control_plane.admin.machine.root.path(paths::RESET_REQUEST);
    let ResetTarget { name, control_plane, .. } = cluster.request_json(ADA, &RESET_TARGET);
    let send = |person, name: &str, action| {
        let request =
            AdminRequest::Maintenance(MaintenanceRequest::Reset { name: name.to_owned(), action, keep_volumes: false });
        (cluster.request(person, &request).map_or_else(|error| error.exit.code(), |(_, exit)| exit), marker.exists())
    };
    assert!(control_plane);
    assert_eq!(send(CARL, &name, ResetAction::Request), (7, false));
    assert_eq!(send(ADA, "another", ResetAction::Request), (7, false));
    assert_eq!(send(ADA, &name, ResetAction::Cancel), (0, false));
    assert_eq!(send(ADA, &name, ResetAction::Request), (0, true));
    assert_eq!(send(ADA, &name, ResetAction::Cancel), (0, false));
}

#[test]
fn reset_names_the_volumes_without_the_api() {
    let cluster = TestCluster::new();
    let folder = cluster.control_plane.admin.machine.root.path(model::kubernetes::addons::storage::FOLDER);
    std::fs::create_dir_all(folder.join("pvc-1/data")).unwrap();
    std::fs::write(folder.join(model::volumes::RECORDS_FILE), r#"{"pvc-1": {"claim": "shop/db"}}"#).unwrap();
    *cluster.config_maps.is_down.lock().unwrap() = true;
    let ResetTarget { volumes, .. } = cluster.request_json(ADA, &RESET_TARGET);
    assert_eq!(volumes.unwrap()[0].claim.as_deref(), Some("shop/db"));
}

#[test]
fn cancelled_reset_stays_cancelled_after_a_power_cut() {
    let machine = TestMachine::create();
    let disk = machine.root.path("/var");
    apply_reset_action(&machine.root, ResetAction::Request, false).unwrap();
    let cuts = record_power_cuts(&disk, || apply_reset_action(&machine.root, ResetAction::Cancel, false).unwrap());
    assert!(cuts.iter().any(|cut| cut.action_done));
    for cut in cuts.iter().filter(|cut| cut.action_done) {
        cut.apply(&disk);
        assert!(!machine.root.path(paths::RESET_REQUEST).exists(), "{}", cut.description);
    }
}

#[test]
fn volumes_are_kept_only_by_an_os_image_that_can() {
    let machine = TestMachine::create();
    let markers = || [paths::RESET_REQUEST, paths::RESET_KEEPING_VOLUMES].map(|it| machine.root.path(it).exists());
    let keep = || apply_reset_action(&machine.root, ResetAction::Request, true);
    machine.write_file(paths::OS_IMAGE_INFO, b"level = 1\nrevision = 1\n");
    assert!(keep().unwrap_err().report.to_line().contains("its OS image is too old for --keep-volumes"));
    assert_eq!(markers(), [false, false]);
    apply_reset_action(&machine.root, ResetAction::Request, false).unwrap();
    assert!(keep().unwrap_err().report.state.contains("still requested"));
    machine.write_file(paths::OS_IMAGE_INFO, b"level = 1\nrevision = 2\n");
    keep().unwrap();
    assert_eq!(markers(), [false, true], "an older image would obey the first marker, and delete the volumes");
    apply_reset_action(&machine.root, ResetAction::Cancel, false).unwrap();
    assert_eq!(markers(), [false, false]);
}

#[test]
fn older_node_is_named_with_another_way() {
    let unknown = parse_request(&Frame::Request(br#"{"request": "new"}"#.to_vec()).encode().unwrap()).unwrap_err();
    for (request, other_way) in [(PLAN, "support-bundle"), (RESET_TARGET, "kubeboot.reset=")] {
        let text = explain_older_node(&request, unknown.clone()).report.to_line();
        assert!(text.contains("too old") && text.contains(other_way), "{text}");
        let mut other = unknown.clone();
        other.report.summary = "Another error".to_owned();
        assert_eq!(explain_older_node(&request, other.clone()), other);
    }
}
