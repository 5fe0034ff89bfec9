//! Runs the commands of docs/download.md and docs/local-cluster.md as an ordinary user of Debian 13, who has its QEMU and
//! no compiler. The channel is a folder of `image/publish` behind BusyBox's web server, in a network namespace without
//! an uplink.

use std::fs;
use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use image_builder::cache::{Cache, CacheKey, EntryCheck, remove_directory};
use image_builder::command::run_command;
use image_builder::host;
use image_builder::image::ImageOptions;
use image_builder::progress::Progress;
use image_builder::publish::{Publication, publish};
use image_builder::release::ReleaseInputs;
use image_builder::tools_tree::run_debootstrap;
use nix::sched::{CloneFlags, unshare};

use super::{CheckOptions, ONE_PASSED};
use crate::oci::{BUSYBOX_IMAGE, build_busybox_archive};
use crate::page::{Shell, parse_steps, read_page};
use crate::scenario::check_contains;
use crate::summary::TestCounts;
use crate::test_image::{TestRelease, build_test_image};

const PACKAGES: [&str; 6] = ["busybox", "curl", "libfaketime", "ovmf", "qemu-system-x86", "qemu-utils"];
const PAGE_URL: &str = "https://mirror.example.org/kubeboot";
const URL: &str = "http://127.0.0.1:8000";
const PAGE_IMAGE: &str = "busybox:1.37";
const CREATE_COMMAND: &str = "kubeboot cluster create";
/// The heading before whose commands the second build is published.
const UPGRADE_HEADING: &str = "Upgrade it";
const USER: u32 = 1000;
/// Enters the system `$0` with the home folder `$1`, and runs the further arguments there as the user. The system has no
/// `/dev/kvm`, so the result does not depend on the host's.
const ENTER_SCRIPT: &str = r#"mount --bind -o ro "$0" "$0"; mount --bind "$1" "$0/home"; shift
    mount -t proc proc "$0/proc"; mount -t tmpfs tmpfs "$0/tmp"; mount --rbind /dev "$0/dev"
    [ ! -e /dev/kvm ] || mount --bind "$0/etc/shadow" "$0/dev/kvm"
    exec chroot --userspec=1000:1000 --groups= "$0" \
        env -i --chdir=/home HOME=/home PATH=/home/.local/bin:/usr/bin "$@""#;
/// Changes what the server has in three ways. Each must be refused, and leave no file.
const DAMAGE_SCRIPT: &str = r#"cd www/x86_64; export XDG_CACHE_HOME=/tmp/cache; disk=kubeboot-os-1-vm.raw.zst
    refuse() { if kubeboot image get --out /tmp/disk; then exit 1; fi; [ -z "$(ls -A /tmp | grep disk)" ]; }
    cp $disk /tmp/whole
    printf changed | dd of=$disk bs=1 seek=1000000 conv=notrunc status=none; refuse
    truncate --size=1000000 $disk; refuse
    cp /tmp/whole $disk; echo >>index.json; refuse
    truncate --size=-1 index.json; sha256sum --check --strict --quiet SHA256SUMS"#;

/// The user's computer.
struct Computer {
    system: PathBuf,
    folder: PathBuf,
    steps: usize,
}

impl Computer {
    fn start(&mut self, commands: &str) -> Result<Shell> {
        let mut enter = Command::new("unshare");
        enter.args(["--mount", "sh", "-euc", ENTER_SCRIPT]).arg(&self.system).arg(self.folder.join("home"));
        self.steps += 1;
        Shell::start(enter, commands, &self.folder.join(format!("step-{}.log", self.steps)))
    }

    fn run(&mut self, commands: &str) -> Result<String> {
        self.start(commands)?.finish().with_context(|| commands.to_owned())
    }
}

fn install_debian(cache: &Cache) -> Result<PathBuf> {
    let key = CacheKey::builder("user's system 1").input("packages", PACKAGES.join(" ")).finish();
    cache.get_or_create("debian-13", &key, EntryCheck::Listing, |root| run_debootstrap(root, "trixie", &PACKAGES))
}

fn publish_build(cache: &Cache, home: &Path, build: u32, options: CheckOptions) -> Result<()> {
    let release = ReleaseInputs { build, profile: options.profile, ..ReleaseInputs::default() };
    let publication =
        Publication { folder: home.join("www"), url: URL.to_owned(), release, images: vec![ImageOptions::default()] };
    publish(cache, &publication, &mut Progress::start())
}

pub(super) fn run_pages(options: CheckOptions) -> Result<TestCounts> {
    // All that needs a network comes first.
    host::ensure_packages(&["iproute2", "util-linux"])?;
    let cache = Cache::open()?;
    let (system, image) =
        (install_debian(&cache)?, build_test_image(&cache, TestRelease::Default, options.profile, None)?);
    let folder = tempfile::Builder::new().prefix("first-minutes-").tempdir_in(cache.root())?.keep();
    let home = folder.join("home");
    fs::create_dir_all(home.join(".local/bin"))?;
    fs::copy(image.kube_binary, home.join(".local/bin/kubectl"))?;
    fs::copy(build_busybox_archive()?, home.join("busybox.tar"))?;
    publish_build(&cache, &home, 1, options)?;
    run_command(Command::new("chown").args(["-R", &USER.to_string()]).arg(&home), "give the user a home")?;
    chown(&home, Some(USER), Some(USER))?;
    // Each check has a thread of its own, and this moves only that thread and the programs that it starts.
    unshare(CloneFlags::CLONE_NEWNET).context("can't create a network namespace")?;
    run_command(Command::new("ip").args(["link", "set", "lo", "up"]), "bring the loopback device up")?;
    let mut computer = Computer { system, folder: folder.clone(), steps: 0 };
    let _server = computer.start("exec busybox httpd -f -p 127.0.0.1:8000 -h www")?;
    let result = follow_pages(&mut computer, || publish_build(&cache, &home, 2, options));
    // After a failure, the machines would run on. Their consoles stay.
    let _ = computer.run("kubeboot cluster stop --timeout 0");
    result.with_context(|| format!("the output is in {}", folder.display()))?;
    remove_directory(&folder).map(|()| ONE_PASSED)
}

fn follow_pages(computer: &mut Computer, publish_next: impl Fn() -> Result<()>) -> Result<()> {
    computer.run(&format!("for program in cc cargo go; do ! command -v $program || exit 1; done; curl -fsS --retry 9 --retry-connrefused {URL}/x86_64/index.json"))?;
    let pages = (read_page("download.md")? + &read_page("local-cluster.md")?)
        .replace(PAGE_URL, URL)
        .replace(PAGE_IMAGE, BUSYBOX_IMAGE)
        .replace(&format!("{CREATE_COMMAND}\n"), &format!("{CREATE_COMMAND} --image-archive busybox.tar\n"));
    let mut is_published = false;
    for step in parse_steps(&pages) {
        if step.commands.starts_with(CREATE_COMMAND) {
            let errors = computer.run(DAMAGE_SCRIPT)?;
            check_contains(&errors, &["has the SHA-256", "has 1000000 bytes", "does not match its signature"])?;
        }
        if step.heading == UPGRADE_HEADING && !std::mem::replace(&mut is_published, true) {
            publish_next()?;
        }
        let started = Instant::now();
        step.check_output(&computer.run(step.commands)?, started)?;
    }
    let left = computer.run("ls -A .local/share/kubeboot/clusters; kubectl config get-contexts --output=name")?;
    ensure!(left.is_empty(), "the deleted cluster has left: {left}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_have_what_the_test_replaces() {
        let [download, cluster] = ["download.md", "local-cluster.md"].map(|name| read_page(name).unwrap());
        assert!(parse_steps(&download)[0].commands.contains(PAGE_URL));
        let steps = parse_steps(&cluster);
        assert!(steps[0].commands.starts_with(&format!("{CREATE_COMMAND}\n")) && cluster.contains(PAGE_IMAGE));
        assert!(steps.iter().any(|step| step.heading == UPGRADE_HEADING));
    }
}
