//! Tests real etcd members: a power cut on a real ext4, and a new address.

use std::path::{Path, PathBuf};
use std::time::Duration;

use base::paths;
use common::sys::root::SystemRoot;
use common::sys::{process, wait};
use model::etcd::{self, Member};
use serde_json::{Value, json};

use crate::etcd::make_renames_durable;
use crate::sample_cluster::{TestProcess, read_log_end, spawn_program};

const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A member of etcd on loopback.
struct TestMember {
    name: &'static str,
    client_url: &'static str,
    peer_url: &'static str,
}

const LEADER: TestMember =
    TestMember { name: "leader", client_url: "http://127.0.0.1:16379", peer_url: "http://127.0.0.1:16380" };
const LEARNER: TestMember =
    TestMember { name: "learner", client_url: "http://127.0.0.1:16381", peer_url: "http://127.0.0.1:16382" };

impl TestMember {
    fn start(&self, data: &Path, others: &[TestMember], log: &Path) -> TestProcess {
        let members: Vec<_> = others.iter().chain([self]).map(|one| format!("{}={}", one.name, one.peer_url)).collect();
        let flags = [
            format!("--name={}", self.name),
            // The leader sends a snapshot only if it has compacted its log.
            "--snapshot-count=5".to_owned(),
            "--snapshot-catchup-entries=2".to_owned(),
            format!("--data-dir={}", data.display()),
            format!("--listen-client-urls={}", self.client_url),
            format!("--advertise-client-urls={}", self.client_url),
            format!("--listen-peer-urls={}", self.peer_url),
            format!("--initial-advertise-peer-urls={}", self.peer_url),
            format!("--initial-cluster={}", members.join(",")),
            format!("--initial-cluster-state={}", if others.is_empty() { "new" } else { "existing" }),
        ];
        spawn_program(Path::new(&std::env::var_os("ETCD").expect("expected ETCD")), &flags, log)
    }

    /// Repeats a request until the member accepts it.
    fn send_request(&self, (path, body): etcd::EtcdRequest, log: &Path) -> Value {
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
        let client = reqwest::blocking::Client::builder().no_proxy().build().unwrap();
        let send = || client.post(format!("{}{path}", self.client_url)).body(body.to_string()).send();
        let answer = wait::wait_until(self.name, TIMEOUT, POLL_INTERVAL, || {
            send().and_then(|answer| answer.error_for_status()?.text()).map_err(|error| error.to_string())
        });
        serde_json::from_str(&answer.unwrap_or_else(|error| panic!("{error}\n{}", read_log_end(log)))).unwrap()
    }
}

/// A mounted disk image. Its journal is written only when a program asks for it.
struct MountedDisk(PathBuf);

impl MountedDisk {
    fn mount(image: &Path, folder: &Path) -> Self {
        run_program("mount", &["-o", "loop,commit=600"], &[image, folder]);
        MountedDisk(folder.to_owned())
    }
}

impl Drop for MountedDisk {
    fn drop(&mut self) {
        let _ = process::run_program("umount", &[&self.0.to_string_lossy()], TIMEOUT);
    }
}

fn run_program(program: &str, options: &[&str], paths: &[&Path]) {
    let arguments: Vec<&str> = options.iter().copied().chain(paths.iter().map(|path| path.to_str().unwrap())).collect();
    process::run_program(program, &arguments, TIMEOUT).unwrap_or_else(|error| panic!("{error}"));
}

/// `ETCD=PATH cargo test --workspace --lib etcd::tests::real -- --ignored --nocapture`
#[test]
#[ignore = "needs root, etcd and e2fsprogs"]
fn new_member_keeps_the_leaders_snapshot_after_a_power_cut() {
    let folder = tempfile::tempdir().unwrap();
    let [leader_data, leader_log, log, image, image_after_cut, mount_point] =
        ["leader", "leader.log", "learner.log", "disk", "disk-after-cut", "root"].map(|name| folder.path().join(name));
    let _leader = LEADER.start(&leader_data, &[], &leader_log);
    for _ in 0..30 {
        LEADER.send_request(("/v3/kv/put", json!({"key": "a2V5", "value": "a2VwdA=="})), &leader_log);
    }
    LEADER.send_request(etcd::add_learner(LEARNER.peer_url), &leader_log);

    std::fs::File::create(&image).unwrap().set_len(1 << 30).unwrap();
    std::fs::create_dir(&mount_point).unwrap();
    run_program("mkfs.ext4", &["-q"], &[&image]);
    let disk = MountedDisk::mount(&image, &mount_point);
    let root = SystemRoot::at(&mount_point);
    let data = root.path(paths::ETCD_DATA);
    std::fs::create_dir_all(&data).unwrap();
    make_renames_durable(&root).unwrap();
    let learner = LEARNER.start(&data, &[LEADER], &log);
    wait::wait_until("the learner to apply a snapshot", TIMEOUT, POLL_INTERVAL, || {
        let text = std::fs::read_to_string(&log).unwrap();
        text.contains("closed old backend file").then_some(()).ok_or_else(|| read_log_end(&log))
    })
    .unwrap();

    // The image holds what has reached the disk. The rest is in the memory of the mounted file system.
    drop(learner);
    run_program("cp", &["--sparse=always"], &[&image, &image_after_cut]);
    drop(disk);
    let _disk = MountedDisk::mount(&image_after_cut, &mount_point);
    let _learner = LEARNER.start(&data, &[LEADER], &log);
    let answer = LEARNER.send_request(("/v3/kv/range", json!({"key": "a2V5", "serializable": true})), &log);
    assert_eq!(answer["kvs"][0]["value"], "a2VwdA==", "{answer}");
}

#[test]
#[ignore = "needs etcd"]
fn member_that_has_moved_and_missed_much_returns_through_another_one() {
    const FIRST: TestMember =
        TestMember { name: "first", client_url: "http://127.0.0.1:16383", peer_url: "http://127.0.0.1:16384" };
    const SECOND: TestMember =
        TestMember { name: "second", client_url: "http://127.0.0.1:16385", peer_url: "http://127.0.0.1:16386" };
    const MOVED: TestMember = TestMember { peer_url: "http://127.0.0.1:16387", ..SECOND };
    let folder = tempfile::tempdir().unwrap();
    let [first_data, first_log, data, log] = ["a", "a.log", "b", "b.log"].map(|name| folder.path().join(name));
    let first = FIRST.start(&first_data, &[], &first_log);
    FIRST.send_request(etcd::add_learner(SECOND.peer_url), &first_log);
    let second = SECOND.start(&data, &[FIRST], &log);
    let read = || ("/v3/kv/range", json!({"key": "a2V5", "serializable": true}));
    SECOND.send_request(read(), &log);
    drop(second);
    for _ in 0..300 {
        FIRST.send_request(("/v3/kv/put", json!({"key": "a2V5", "value": "a2VwdA=="})), &first_log);
    }
    // If the learner joined by a snapshot, the leader compacts nothing for 30 s, and could still send it all entries.
    // After a restart, its log begins at its last snapshot.
    drop(first);
    let _first = FIRST.start(&first_data, &[], &first_log);
    FIRST.send_request(read(), &first_log);

    let _moved = MOVED.start(&data, &[FIRST], &log);
    let client = reqwest::blocking::Client::builder().no_proxy().timeout(Duration::from_secs(3)).build().unwrap();
    let (id, urls) = wait::wait_until("the known members", TIMEOUT, POLL_INTERVAL, || {
        let text = client.get(format!("{}/members", MOVED.peer_url)).send().and_then(|answer| answer.text());
        let answer = serde_json::from_str(&text.map_err(|error| error.to_string())?).unwrap();
        etcd::find_own_member(answer, MOVED.name).ok_or_else(|| read_log_end(&log))
    })
    .unwrap();
    assert_eq!(urls, [FIRST.client_url]);
    assert!(client.get(format!("{}/version", MOVED.client_url)).send().is_err(), "it has caught up by itself");
    let members = Member::parse_list(&FIRST.send_request(etcd::list_members(), &first_log)).unwrap();
    FIRST.send_request(etcd::plan_address_change(&members, id, MOVED.peer_url).unwrap(), &first_log);
    assert_eq!(MOVED.send_request(read(), &log)["kvs"][0]["version"], "300");
}
