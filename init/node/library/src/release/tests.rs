//! Stages releases from files and from web servers that misbehave.

use std::io::{self, Write as _};
use std::net::TcpStream;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use base::paths;
use base::release::manifest::Digest;
use base::release::sample::{self, build_numbered_release};
use common::release::download::ReleaseDownload;
use common::release::oci::open_artifact;
use common::release::reader::RangeReader;
use common::sys::files::power_cut::record_power_cuts;
use common::sys::files::{self, disk_space};
use common::sys::sample_server::{send_response, serve};
use configuration::settings::Settings;
use model::slots::{Slot, SlotEvent};
use sha2::{Digest as _, Sha256};

use crate::release::local_blocks::LocalBlocks;
use crate::release::releases::locate_release_file;
use crate::release::sample::TestMachine;
use crate::release::staging::measure_space_for_release;
use crate::release::staging::{IncomingRelease, find_run_end, lock_maintenance};

fn count_files(machine: &TestMachine) -> usize {
    files::list_directory(&machine.root.path(paths::RELEASES)).unwrap().len()
}

#[test]
fn each_forgery_is_refused_with_its_own_text() {
    let flip = |offset: usize| {
        let mut file = build_numbered_release(2);
        file[offset] ^= 1;
        file
    };
    let manifest = sample::manifest().to_bytes().unwrap();
    let stranger = minisign::KeyPair::generate_unencrypted_keypair(minisign::KeyAlgorithm::Ed25519).unwrap();
    let signature = minisign::sign(None, &stranger.sk, manifest.as_slice(), None, None).unwrap().into_string();
    let machine = TestMachine::create();
    for (mut file, expected) in [
        (flip(4100), "the block at byte 4096"),
        (flip(8200), "hash tree"),
        (flip(12_300), "does not match its manifest"),
        ([build_numbered_release(2), vec![0]].concat(), "does not end with a release trailer"),
        (Vec::new(), "does not end with a release trailer"),
        (sample::build_file(&manifest, &signature), "does not trust"),
    ] {
        let error = machine.stage(Slot::A, &mut file).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
        assert_eq!((count_files(&machine), machine.read_table().slots.len()), (0, 0));
    }
}

#[test]
fn added_packages_of_an_image_without_a_list_are_found_by_their_copyright_files() {
    let machine = TestMachine::create();
    for file in ["lvm2/copyright", "systemd/copyright", "libaio1t64/copyright", "examples/README"] {
        machine.write_file(&format!("/usr/share/doc/{file}"), b"");
    }
    let read = || crate::release::releases::read_running_os_image(&machine.root).unwrap().info.packages;
    assert_eq!(read(), Some(vec!["lvm2".to_owned()]));
    machine.write_file(paths::OS_IMAGE_INFO, b"level = 1\npackages = []\n");
    assert_eq!(read(), None);
}

#[test]
fn condemned_release_is_recognized_in_another_file() {
    let machine = TestMachine::create().with_release(Slot::A, 3, &[SlotEvent::Start, SlotEvent::RollBack]);
    let manifest = sample::manifest().to_bytes().unwrap();
    let mut file = sample::build_file(&manifest, &sample::sign(0, &manifest).replacen("test", "fresh", 1));
    assert!(machine.stage(Slot::A, &mut file).unwrap_err().to_string().contains("condemned"));
}

#[test]
fn release_folder_survives_a_power_cut() {
    let machine = TestMachine::create();
    let disk = machine.root.path("/var");
    let cuts = record_power_cuts(&disk, || drop(lock_maintenance(&machine.root).unwrap()));
    for cut in cuts.iter().filter(|cut| cut.action_done) {
        cut.apply(&disk);
        assert!(files::exists(&machine.root.path(paths::RELEASES)), "{}", cut.description);
    }
}

#[test]
fn release_is_flushed_in_parts_while_it_is_copied() {
    let machine = TestMachine::create();
    let (disk, release) = (machine.root.path("/var"), build_numbered_release(2));
    let cuts = record_power_cuts(&disk, || _ = machine.stage(Slot::A, &mut release.clone()).unwrap());
    let has_first_part = cuts.iter().any(|cut| {
        cut.apply(&disk);
        std::fs::read(machine.root.path(paths::RELEASES).join("incoming")).is_ok_and(|left| left == release[..8192])
    });
    assert!(has_first_part, "none of {} power cuts leaves the first part", cuts.len());
}

#[test]
fn second_request_for_maintenance_is_told_to_wait() {
    let machine = TestMachine::create();
    let _first = lock_maintenance(&machine.root).unwrap();
    let fix = lock_maintenance(&machine.root).unwrap_err().root_cause().suggest_fix();
    assert!(fix.is_some_and(|fix| fix.starts_with("wait ")), "{fix:?}");
}

#[test]
fn interrupted_transfer_does_not_take_the_space_of_its_continuation() {
    let machine = TestMachine::create();
    drop(lock_maintenance(&machine.root).unwrap());
    // The file is sparse, and as long as the disk, so other tests' writes don't matter.
    let total = measure_space_for_release(&machine.root).unwrap().total;
    std::fs::File::create(machine.root.path(paths::RELEASES).join("incoming")).unwrap().set_len(total).unwrap();
    assert!(measure_space_for_release(&machine.root).unwrap().available >= total);
}

#[test]
fn full_disk_leaves_nothing_behind() {
    let machine = TestMachine::create().with_release(Slot::A, 2, &[SlotEvent::Start, SlotEvent::Commit]);
    let (before, mut release) = (machine.read_table(), build_numbered_release(3));
    for free in [0, 5000, release.len() - 1, release.len() + 100] {
        let error = disk_space::with_free_bytes(free, || machine.stage(Slot::B, &mut release)).unwrap_err();
        assert!(error.to_string().contains("No space left"), "{error}");
        assert_eq!((count_files(&machine), &machine.read_table()), (1, &before));
    }
}

/// A source that fails after this many ranges.
struct BreakingSource(Vec<u8>, usize);

impl RangeReader for BreakingSource {
    fn length(&mut self) -> io::Result<u64> {
        self.0.length()
    }

    fn read_range(&mut self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.1 = self.1.checked_sub(1).ok_or(io::ErrorKind::ConnectionReset)?;
        self.0.read_range(offset, buffer)
    }
}

#[test]
fn repeated_transfer_fetches_only_what_is_missing() {
    let (machine, release) = (TestMachine::create(), build_numbered_release(2));
    // Each attempt gets the tail and one of the two chunks.
    machine.stage(Slot::A, &mut BreakingSource(release.clone(), 2)).unwrap_err();
    machine.stage(Slot::A, &mut BreakingSource(release.clone(), 2)).unwrap();
    assert_eq!(std::fs::read(machine.root.path(machine.release_file(Slot::A))).unwrap(), release);
}

/// Answers a request for a file from an offset on.
type Respond = fn(&mut TcpStream, &[u8], usize) -> io::Result<()>;

fn start_server(respond: Respond) -> String {
    let file = build_numbered_release(2);
    let address = serve(0, move |request, stream| respond(stream, &file, request.range().unwrap_or_default().0));
    format!("http://ann:secret@{address}")
}

const IGNORES_RANGES: Respond = |stream, file, _| send_response(stream, 200, file.len(), file);

fn open_download(machine: &TestMachine, url: &str, settings: &Settings, seconds: u64) -> ReleaseDownload {
    ReleaseDownload::new(&machine.root, settings, url, Duration::from_secs(seconds)).unwrap()
}

#[test]
fn download_resumes_after_each_cut() {
    let url = start_server(|stream, file, offset| {
        send_response(stream, 206, file.len() - offset, &file[offset..file.len().min(offset + 5000)])
    });
    let machine = TestMachine::create();
    machine.stage(Slot::A, &mut open_download(&machine, &url, &Settings::default(), 60)).unwrap();
}

#[test]
fn download_pauses_as_asked_and_fetches_adjacent_chunks_at_once() {
    static REQUESTS: Mutex<Vec<Instant>> = Mutex::new(Vec::new());
    let url = start_server(|stream, file, offset| {
        let mut requests = REQUESTS.lock().unwrap();
        requests.push(Instant::now());
        match requests.len() {
            1 => send_response(stream, 502, 0, &[]),
            3 => stream.write_all(b"HTTP/1.0 429 X\r\nRetry-After: 1\r\n\r\n"),
            _ => send_response(stream, 206, file.len() - offset, &file[offset..]),
        }
    });
    let machine = TestMachine::create();
    machine.stage(Slot::A, &mut open_download(&machine, &url, &Settings::default(), 60)).unwrap();
    let requests = REQUESTS.lock().unwrap();
    assert_eq!(requests.len(), 5, "two for the length, two for the tail, and one for both chunks");
    assert!(requests[3] - requests[2] >= Duration::from_secs(1));
}

#[test]
fn request_spans_only_small_gaps() {
    assert_eq!(find_run_end(4096, [4096, 16384, 1 << 20].into_iter()), 20480);
}

#[test]
fn download_uses_the_proxy_and_needs_no_ranges() {
    let (machine, mut settings) = (TestMachine::create(), Settings::default());
    settings.egress.http_proxy = Some(start_server(IGNORES_RANGES));
    let (mut download, mut part) = (open_download(&machine, "http://releases.invalid/x", &settings, 60), [0; 100]);
    download.read_range(4321, &mut part).unwrap();
    assert_eq!(part, build_numbered_release(2)[4321..4421]);
    machine.stage(Slot::A, &mut download).unwrap();
}

#[test]
fn hostile_server_is_bounded_in_bytes_and_time() {
    let drips: Respond = |stream, file, _| {
        send_response(stream, 206, file.len(), &[])?;
        file.chunks(1)
            .try_for_each(|byte| stream.write_all(byte).map(|()| std::thread::sleep(Duration::from_millis(20))))
    };
    let servers: [(Respond, u64, &str); 5] = [
        (|stream, _, _| stream.write_all(b"HTTP/1.0 429 X\r\nRetry-After: 3600\r\n\r\n"), 60, "again in 3600 s"),
        (|stream, file, _| send_response(stream, 200, 1 << 40, file), 60, "A release has at most"),
        (|stream, _, _| stream.write_all(b"HTTP/1.1 200 X\r\n\r\nendless"), 60, "no Content-Length"),
        (|stream, _, _| send_response(stream, 404, 0, &[]), 60, "found 404"),
        (drips, 8, "too slow"),
    ];
    for (respond, seconds, expected) in servers {
        let machine = TestMachine::create();
        let mut download = open_download(&machine, &start_server(respond), &Settings::default(), seconds);
        let error = machine.stage(Slot::A, &mut download).unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains("secret"), "{error}");
    }
}

#[test]
fn local_blocks_are_not_fetched_unless_they_are_damaged() {
    let (release, mut damaged) = (build_numbered_release(2), build_numbered_release(1));
    damaged[4100] ^= 1;
    for (factory, missing) in [(build_numbered_release(1), 0), (damaged, 4096)] {
        let (machine, mut source) = (TestMachine::create(), release.clone());
        machine.write_file(paths::FACTORY_RELEASE, &factory);
        let (_lock, local) =
            (lock_maintenance(&machine.root).unwrap(), LocalBlocks::collect(&machine.root, &sample::keys()));
        let mut incoming = IncomingRelease::open(&mut source, &sample::keys()).unwrap();
        // The tail of a release this small is all of it.
        assert_eq!(
            incoming.copy_to_disk(&machine.root, &local, &mut |_, _| Ok(())).unwrap(),
            release.len() as u64 + missing
        );
        assert_eq!(std::fs::read(locate_release_file(&machine.root, incoming.release.digest)).unwrap(), release);
    }
}

#[test]
fn registry_gets_its_token_and_is_held_to_a_digest() {
    let layer = format!("sha256:{}", "a".repeat(64));
    let manifest = serde_json::json!({"layers": [{"digest": layer}]}).to_string();
    let digest = Digest(Sha256::digest(&manifest).into());
    let address = serve(0, move |request, stream| {
        let url = format!("http://{}", request.header("host"));
        let body = match request.path.as_str() {
            "/token?scope=pull" => br#"{"token": "abc"}"#.to_vec(),
            _ if request.header("authorization") != "Bearer abc" => {
                return write!(
                    stream,
                    "HTTP/1.0 401 X\r\nWWW-Authenticate: Bearer realm=\"{url}/token\",scope=\"pull\"\r\n\r\n"
                );
            }
            path if path == "/v2/a/b/manifests/stable" || path.starts_with("/v2/a/b/manifests/sha256:") => {
                manifest.clone().into()
            }
            path if path == format!("/v2/a/b/blobs/{layer}") => build_numbered_release(2),
            _ => Vec::new(),
        };
        send_response(stream, 200, body.len(), &body)
    });
    let mut settings = Settings::default();
    settings.registry.mirrors.insert("127.0.0.1:1".into(), vec![format!("http://{address}")]);
    let machine = TestMachine::create();
    let open = |reference: &str| open_artifact(&machine.root, &settings, reference).map_err(|error| error.to_string());
    machine.stage(Slot::A, &mut open("oci://127.0.0.1:1/a/b:stable").unwrap()).unwrap();
    assert_eq!(open(&format!("oci://127.0.0.1:1/a/b@sha256:{digest}")).err(), None);
    let error = open(&format!("oci://127.0.0.1:1/a/b@sha256:{}", Digest([0; 32]))).err().unwrap();
    assert!(error.contains(&format!("found sha256:{digest}")), "{error}");
    let error = open("oci://localhost:1/secret@127.0.0.1:1/a/b:stable").err().unwrap();
    assert!(!error.contains("secret"), "{error}");
}
