//! Fills three real members of etcd to their quota through a real API server, and restores a snapshot of that state.

use std::path::PathBuf;

use base::paths;
use common::sys::isolated_test::run_in_namespaces;
use common::sys::{process, wait};
use nix::mount::{MsFlags, mount};
use serde_json::json;

use crate::api_client::ApiClient;
use crate::etcd::snapshots;
use crate::etcd::upkeep::*;
use crate::sample_cluster::{self as fixture, TestProcess};

const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const QUOTA: u64 = 32 << 20;
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

fn locate_program(variable: &str) -> PathBuf {
    std::env::var_os(variable).unwrap_or_else(|| panic!("expected {variable}")).into()
}

fn locate_key_file(root: &SystemRoot, name: &str) -> String {
    root.path(paths::PKI).join(name).display().to_string()
}

/// Starts one of three members. The first has the ports and the folder of a control plane's member.
fn start_member(root: &SystemRoot, index: u16) -> (TestProcess, EtcdClient) {
    let peer_url = |index: u16| format!("http://127.0.0.1:{}", 2380 + 10 * index);
    let url = format!("https://127.0.0.1:{}", 2379 + 10 * index);
    let data = if index == 0 { root.path(paths::ETCD_DATA) } else { root.path(format!("/member-{index}")) };
    let flags = [
        format!("--name=m{index}"),
        format!("--data-dir={}", data.display()),
        format!("--quota-backend-bytes={QUOTA}"),
        format!("--listen-client-urls={url}"),
        format!("--advertise-client-urls={url}"),
        format!("--listen-peer-urls={}", peer_url(index)),
        format!("--initial-advertise-peer-urls={}", peer_url(index)),
        format!("--initial-cluster={}", [0, 1, 2].map(|index| format!("m{index}={}", peer_url(index))).join(",")),
        format!("--cert-file={}", locate_key_file(root, "etcd/server.crt")),
        format!("--key-file={}", locate_key_file(root, "etcd/server.key")),
        format!("--trusted-ca-file={}", locate_key_file(root, "etcd/ca.crt")),
    ];
    let process = fixture::spawn_program(&locate_program("ETCD"), &flags, &root.path(format!("/etcd-{index}.log")));
    (process, EtcdClient::new(root, &url).unwrap())
}

fn start_api_server(root: &SystemRoot) -> TestProcess {
    let mut flags = fixture::build_api_server_flags(root);
    flags.extend([
        "--etcd-servers=https://127.0.0.1:2379".to_owned(),
        format!("--etcd-cafile={}", locate_key_file(root, "etcd/ca.crt")),
        format!("--etcd-certfile={}", locate_key_file(root, "apiserver-etcd-client.crt")),
        format!("--etcd-keyfile={}", locate_key_file(root, "apiserver-etcd-client.key")),
        "--bind-address=127.0.0.1".to_owned(),
        // The namespace has no route from which the server could guess one.
        "--advertise-address=192.0.2.10".to_owned(),
        format!("--secure-port={}", fixture::API_PORT),
    ]);
    fixture::spawn_program(&locate_program("KUBE_APISERVER"), &flags, &root.path("/kube-apiserver.log"))
}

fn write_large_object(api: &ApiClient) -> Result<(), String> {
    let object = json!({"metadata": {"generateName": "large-"}, "data": {"text": "x".repeat(900_000)}});
    api.post(CONFIG_MAPS, &object).map(drop).map_err(|error| error.to_string())
}

/// Lets the machine of each member do its upkeep until `is_done` succeeds. Returns the steps that they took.
fn run_upkeep(root: &SystemRoot, members: &[&EtcdClient], is_done: impl Fn() -> Result<(), String>) -> Vec<UpkeepStep> {
    let mut steps = Vec::new();
    wait::wait_until("the upkeep to end", TIMEOUT, POLL_INTERVAL, || {
        for member in members {
            steps.extend(take_upkeep_step(root, member, || false).map_err(|error| error.to_string())?);
        }
        is_done()
    })
    .unwrap();
    steps
}

fn check_full_cluster_recovers(root: &SystemRoot, api: &ApiClient, members: &[&EtcdClient]) {
    let error = (0..100).find_map(|_| write_large_object(api).err()).expect("the quota is reached");
    assert!(error.contains("database space exceeded"), "{error}");
    assert!(members[0].read_status().unwrap().check().unwrap_err().contains("NOSPACE"));
    let node = base::records::NodeIdentity { address: [127, 0, 0, 1].into(), ..model::kubernetes::sample::node() };
    let name = snapshots::take_snapshot(root, &node, model::etcd::snapshots::SnapshotKind::Manual).unwrap();
    snapshots::prepare_restore(root, &node, &name, &Default::default()).unwrap();

    assert!(api.delete(CONFIG_MAPS).unwrap());
    assert!(write_large_object(api).is_err(), "etcd does not recover by itself");
    let steps = run_upkeep(root, members, || write_large_object(api));
    assert_eq!(steps.last(), Some(&UpkeepStep::LiftAlarms), "{steps:?}");
    members.iter().for_each(|member| _ = member.read_status().unwrap().check().unwrap());
}

fn check_empty_files_shrink(root: &SystemRoot, api: &ApiClient, members: &[&EtcdClient]) {
    (0..8).for_each(|_| write_large_object(api).unwrap());
    assert!(api.delete(CONFIG_MAPS).unwrap());
    // An API server does this every five minutes.
    members[0].send_request(upkeep::compact_history(members[0].read_status().unwrap().revision)).unwrap();
    members.iter().for_each(|member| assert_eq!(take_upkeep_step(root, member, || true), Ok(None)));
    let steps = run_upkeep(root, members, || {
        let sizes: Vec<_> = members.iter().map(|member| member.read_status().unwrap().size).collect();
        if sizes.iter().all(|size| *size < QUOTA / 8) { Ok(()) } else { Err(format!("{sizes:?}")) }
    });
    let count = steps.iter().filter(|step| matches!(step, UpkeepStep::Defragment(_))).count();
    assert!(count == 3 && steps.contains(&UpkeepStep::HandOverLeadership), "{steps:?}");
}

/// `highest` is a revision that clients have seen.
fn check_restored_member_recovers(root: &SystemRoot, highest: u64) {
    assert!(snapshots::install_restored_data(root).unwrap());
    let (_process, member) = start_member(root, 0);
    let read_status = || member.read_status().map_err(|error| error.to_string());
    let status = wait::wait_until("the restored member", TIMEOUT, POLL_INTERVAL, read_status).unwrap();
    assert!(status.is_full() && status.revision > highest, "{status:?}");
    // From `/registry/configmaps/` to `/registry/configmaps0`.
    let range = json!({"key": "L3JlZ2lzdHJ5L2NvbmZpZ21hcHMv", "range_end": "L3JlZ2lzdHJ5L2NvbmZpZ21hcHMw"});
    member.send_request(("/v3/kv/deleterange", range)).unwrap();
    let put = || member.send_request(("/v3/kv/put", json!({"key": "a2V5"}))).map(drop).map_err(|it| it.to_string());
    assert_eq!(run_upkeep(root, &[&member], put).last(), Some(&UpkeepStep::LiftAlarms));
}

/// `ETCD=PATH KUBE_APISERVER=PATH cargo test --workspace --lib upkeep::tests::real -- --ignored --nocapture`
#[test]
#[ignore = "needs etcd and kube-apiserver, and half a minute"]
fn full_etcd_recovers_also_after_a_restore() {
    run_in_namespaces("etcd::upkeep::tests::real::full_etcd_recovers_also_after_a_restore", |folder| {
        process::run_program("ip", &["link", "set", "lo", "up"], TIMEOUT).unwrap();
        // A snapshot is refused on a disk that is nine tenths full, as the host's may be.
        mount(Some("tmpfs"), &folder, Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
        let root = SystemRoot::at(folder);
        fixture::create_founder(&root);
        let programs = root.path(paths::RELEASE_MOUNT).join("bin");
        std::fs::create_dir_all(&programs).unwrap();
        std::os::unix::fs::symlink(locate_program("ETCD"), programs.join("etcdutl")).unwrap();
        let started = [0, 1, 2].map(|index| start_member(&root, index));
        let (server, api) = (start_api_server(&root), fixture::create_admin_client(&root));
        fixture::wait_for_api(&api, &root.path("/"));
        let members = started.each_ref().map(|(_, client)| client);
        check_full_cluster_recovers(&root, &api, &members);
        check_empty_files_shrink(&root, &api, &members);
        let highest = members[0].read_status().unwrap().revision;
        drop((server, started));
        check_restored_member_recovers(&root, highest);
    });
}
