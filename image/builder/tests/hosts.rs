//! Runs the builder on what differs between hosts: apt's sources, the name server and the accelerator.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::unwrap_used, reason = "tests run programs")]

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc;

use base::architecture::Architecture;
use image_builder::accelerator::probe_accelerator;
use image_builder::cache::{Cache, CacheKey, EntryCheck};
use image_builder::command::{capture_output, run_command};
use model::local_cluster::qemu::{Accelerator, name_program};

const BUILDER: &str = env!("CARGO_BIN_EXE_image-builder");

/// Starts a mirror on loopback that has unsigned, empty archives. Returns its URL, and a channel with the paths that
/// it is asked for.
fn start_mirror() -> (String, mpsc::Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (url, (sender, receiver)) = (format!("http://{}", listener.local_addr().unwrap()), mpsc::channel());
    std::thread::spawn(move || {
        for mut connection in listener.incoming().flatten().take(200) {
            let lines = BufReader::new(&connection).lines().map_while(Result::ok);
            let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
            let path = head.first().and_then(|line| line.split(' ').nth(1)).unwrap_or_default();
            let _ = sender.send(path.to_owned());
            let (status, body) = match path.rsplit('/').next() {
                Some("Release") => {
                    let label = if path.contains("security") { "Debian-Security" } else { "Debian" };
                    ("200 OK", format!("Origin: Debian\nLabel: {label}\nDate: Sat, 09 Aug 2025 00:00:00 UTC\n"))
                }
                Some("Packages") => ("200 OK", "Package: a\nVersion: 1\nArchitecture: all\n".to_owned()),
                _ => ("404 Not Found", String::new()),
            };
            let length = body.len();
            let _ =
                write!(connection, "HTTP/1.1 {status}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}");
        }
    });
    (url, receiver)
}

/// Gives apt a state of its own in `folder`, with the sources of Debian's cloud images. Returns its configuration.
fn imitate_cloud_image(folder: &Path, mirror: &str) -> PathBuf {
    let root = folder.display();
    let mut sources = String::new();
    for (archive, suite) in [("debian", "trixie"), ("debian-security", "trixie-security")] {
        fs::write(folder.join(format!("{archive}.list")), format!("{mirror}/{archive}\n")).unwrap();
        sources += &format!(
            "Types: deb\nURIs: mirror+file://{root}/{archive}.list\nSuites: {suite}\nComponents: main\nTrusted: yes\n\n"
        );
    }
    for part in ["etc/apt/sources.list.d", "var/lib/apt/lists/partial", "var/cache/apt/archives/partial"] {
        fs::create_dir_all(folder.join(part)).unwrap();
    }
    fs::write(folder.join("etc/apt/sources.list.d/debian.sources"), sources).unwrap();
    let config = folder.join("apt.conf");
    fs::write(&config, format!("Dir \"{root}\";\nAPT::Sandbox::User \"root\";\n")).unwrap();
    let mut update = Command::new("apt-get");
    run_command(update.arg("update").env("APT_CONFIG", &config).env("no_proxy", "127.0.0.1"), "update").unwrap();
    config
}

/// The mirror has no signatures, so debootstrap ends after its first requests, which show what it was given.
#[test]
#[ignore = "needs root, apt and debootstrap"]
fn debootstrap_gets_the_mirror_of_a_cloud_image_or_that_of_the_user() {
    run_command(Command::new("debootstrap").arg("--version"), "find debootstrap").unwrap();
    let (folder, (mirror, requests)) = (tempfile::tempdir().unwrap(), start_mirror());
    let config = imitate_cloud_image(folder.path(), &mirror);
    for (named, expected) in [(String::new(), "/debian"), (format!("{mirror}/named/"), "/named")] {
        requests.try_iter().for_each(drop);
        let mut builder = Command::new(BUILDER);
        builder.arg("tools").env("XDG_CACHE_HOME", folder.path()).env("APT_CONFIG", &config);
        builder.env("KUBEBOOT_DEBIAN_MIRROR", named).env("no_proxy", "127.0.0.1");
        let error = run_command(&mut builder, "create the tree").unwrap_err().to_string();
        assert_eq!(requests.try_recv(), Ok(format!("{expected}/dists/trixie/InRelease")), "{error}");
        assert!(error.contains("name another in KUBEBOOT_DEBIAN_MIRROR"), "{error}");
    }
}

/// Returns a command for a program of the tools tree. The test's own program could not enter the tree.
fn build_tree_command(program: &str) -> Command {
    let tree = capture_output(Command::new(BUILDER).arg("tools"), "create the tools tree").unwrap();
    let mut command = Command::new(BUILDER);
    command.args(["--enter-tools-tree", tree.trim(), "layer", program]);
    command
}

#[test]
#[ignore = "needs root and the tools tree"]
fn tools_tree_has_the_name_server_of_today() {
    let (today, cat) = (tempfile::NamedTempFile::new().unwrap(), build_tree_command("cat"));
    fs::write(&today, "nameserver 192.0.2.53\n").unwrap();
    let mut moved = Command::new("unshare");
    moved.args(["--mount", "sh", "-c", "mount --bind \"$0\" /etc/resolv.conf && exec \"$@\""]).arg(today.path());
    moved.arg(cat.get_program()).args(cat.get_args()).arg("/etc/resolv.conf");
    assert_eq!(capture_output(&mut moved, "read the tree's name server").unwrap(), "nameserver 192.0.2.53\n");
}

/// Unpacks Debian's smallest kernel into the cache, so that the test need not wait for an image.
fn fetch_kernel() -> PathBuf {
    let script = "apt-get -q update && \
        apt-get -q download $(apt-cache depends linux-image-cloud-$(dpkg --print-architecture) | grep -om1 'linux-image-[0-9].*') && \
        dpkg-deb --fsys-tarfile *.deb | tar -xO --wildcards './boot/vmlinuz-*' >vmlinuz && rm *.deb";
    let (cache, key) = (Cache::open().unwrap(), CacheKey::builder("kernel for the probe").input("script", script));
    let fetch = |folder: &Path| run_command(build_tree_command("sh").args(["-c", script]).current_dir(folder), "fetch");
    cache.get_or_create("probe-kernel", &key.finish(), EntryCheck::Content, fetch).unwrap().join("vmlinuz")
}

#[test]
#[ignore = "needs root and the tools tree"]
fn probe_succeeds_with_a_real_kernel_under_emulation_and_quotes_qemu_without_one() {
    let probe = |kernel: &Path| {
        let (qemu, logs) = (build_tree_command(&name_program(Architecture::HOST)), tempfile::tempdir().unwrap());
        probe_accelerator(qemu, Accelerator::Tcg, kernel, logs.path())
    };
    probe(&fetch_kernel()).unwrap();
    let error = probe(Path::new("/missing/vmlinuz")).unwrap_err().to_string();
    assert!(
        error.starts_with("QEMU ended early; QEMU's last message is") && error.contains("/missing/vmlinuz"),
        "{error}"
    );
}
