//! An office in a network namespace without an uplink: users' computers, which are trees of Debian with a desktop's name
//! services, and a distributor's folder that they reach by its host name over HTTPS.

use std::cell::Cell;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use image_builder::cache::{Cache, CacheKey, EntryCheck, remove_directory};
use image_builder::command::run_command;
use image_builder::host;
use image_builder::image::ImageOptions;
use image_builder::progress::Progress;
use image_builder::publish::{Publication, publish};
use image_builder::release::ReleaseInputs;
use image_builder::tools_tree::run_debootstrap;
use nix::sched::{CloneFlags, unshare};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

use super::CheckOptions;
use crate::page::Shell;

/// The manual's placeholder. Here DNS knows its host.
pub(super) const CHANNEL_URL: &str = "https://mirror.example.org/kubeboot";
/// The same server, by a name that only `/etc/hosts` has.
pub(super) const LISTED_HOST: &str = "listed.example.org";
const DNS_HOST: &str = "mirror.example.org";
const SERVER_ADDRESS: &str = "198.51.100.80";

pub(super) const DEBIAN_13: &str = "trixie";
/// The line `hosts` of `/etc/nsswitch.conf` on each desktop.
pub(super) const UBUNTU_HOSTS: &str = "files mdns4_minimal [NOTFOUND=return] dns";
pub(super) const FEDORA_HOSTS: &str = "files myhostname mdns4_minimal [NOTFOUND=return] resolve [!UNAVAIL=return] dns";
pub(super) const ARCH_HOSTS: &str = "mymachines resolve [!UNAVAIL=return] files myhostname dns";

const DESKTOP_PACKAGES: &str =
    "ca-certificates curl dbus libnss-mdns libnss-myhostname libnss-mymachines libnss-resolve libnss-systemd";
/// Debian 13 also runs the office's servers, and a cluster.
const DEBIAN_13_PACKAGES: &str = "busybox dnsmasq-base libfaketime ovmf qemu-system-x86 qemu-utils socat";

/// Enters the system `$0` with the office's folder `$1` and the line `$2`, and runs the further arguments there as the user
/// `$3`. The system has no `/dev/kvm`, so the result does not depend on the host's.
const ENTER_SCRIPT: &str = r#"mount --bind -o ro "$0" "$0"; mount --bind "$1/home" "$0/home"; mount --bind "$1/run" "$0/run"
    mount -t proc proc "$0/proc"; mount -t tmpfs tmpfs "$0/tmp"; mount --rbind /dev "$0/dev"; mount --rbind /sys "$0/sys"
    [ ! -e /dev/kvm ] || mount --bind "$0/etc/shadow" "$0/dev/kvm"
    printf 'passwd: files systemd\ngroup: files [SUCCESS=merge] systemd\nhosts: %s\n' "$2" >"$0/tmp/.nsswitch.conf"
    mount --bind "$0/tmp/.nsswitch.conf" "$0/etc/nsswitch.conf"; mount --bind "$1/hosts" "$0/etc/hosts"
    mount --bind "$1/ca.pem" "$0/etc/ssl/certs/ca-certificates.crt"; user=$3; shift 3
    exec chroot --userspec=$user:$user --groups= "$0" \
        env -i --chdir=/home HOME=/home PATH=/home/.local/bin:/usr/bin:/usr/sbin "$@""#;
/// Runs as root. Each tree's `/etc/resolv.conf` leads to the stub of this systemd-resolved, which asks dnsmasq.
const SERVER_SCRIPT: &str = r#"mkdir -p /run/systemd/resolved.conf.d
    printf '[Resolve]\nDNS=127.0.0.2\nDNSSEC=no\n' >/run/systemd/resolved.conf.d/office.conf
    dnsmasq --keep-in-foreground --conf-file= --pid-file= --no-resolv --no-hosts --bind-interfaces \
        --listen-address=127.0.0.2 --local=/example.org/ --host-record=$name,$address &
    /usr/lib/systemd/systemd-resolved &
    busybox httpd -f -p 127.0.0.1:8000 -h www &
    socat OPENSSL-LISTEN:443,bind=$address,fork,reuseaddr,cert=/run/server.pem,verify=0 TCP:127.0.0.1:8000"#;
const USER: &str = "1000";

pub(super) struct Office {
    folder: PathBuf,
    /// The CA of the distributor's server, in PEM. The computers trust only this one.
    pub(super) authority: String,
    shells: Cell<usize>,
}

/// A user's computer. All have the same home folder.
pub(super) struct Computer<'a> {
    office: &'a Office,
    system: &'a Path,
    hosts: &'a str,
}

pub(super) fn install_debian(cache: &Cache, suite: &str) -> Result<PathBuf> {
    let packages = [DESKTOP_PACKAGES, if suite == DEBIAN_13 { DEBIAN_13_PACKAGES } else { "" }].join(" ");
    let key = CacheKey::builder("user's system 2").input("packages", &packages).finish();
    cache.get_or_create(&format!("desktop-{suite}"), &key, EntryCheck::Listing, |root| {
        run_debootstrap(root, suite, &packages.split_whitespace().collect::<Vec<_>>())?;
        fs::remove_file(root.join("etc/resolv.conf"))?;
        std::os::unix::fs::symlink("../run/systemd/resolve/stub-resolv.conf", root.join("etc/resolv.conf"))?;
        Ok(fs::write(root.join("etc/hosts"), "")?)
    })
}

impl Office {
    /// Publishes the first build. That may need the network.
    pub(super) fn prepare(cache: &Cache, options: CheckOptions) -> Result<Self> {
        host::ensure_packages(&["iproute2", "util-linux"])?;
        let folder = tempfile::Builder::new().prefix("office-").tempdir_in(cache.root())?.keep();
        ["home/.local/bin", "run"].iter().try_for_each(|name| fs::create_dir_all(folder.join(name)))?;
        let mut authority = CertificateParams::default();
        authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        authority.distinguished_name.push(DnType::CommonName, "office");
        let (authority, key) = (
            CertifiedIssuer::self_signed(authority, KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?)?,
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?,
        );
        let server = CertificateParams::new([DNS_HOST, LISTED_HOST].map(str::to_owned))?.signed_by(&key, &authority)?;
        fs::write(folder.join("run/server.pem"), server.pem() + &key.serialize_pem())?;
        fs::write(folder.join("ca.pem"), authority.pem())?;
        fs::write(folder.join("hosts"), format!("127.0.0.1 localhost\n{SERVER_ADDRESS} {LISTED_HOST}\n"))?;
        let office = Office { folder, authority: authority.pem(), shells: Cell::default() };
        office.publish_build(cache, 1, options).map(|()| office)
    }

    pub(super) fn locate_home(&self) -> PathBuf {
        self.folder.join("home")
    }

    pub(super) fn publish_build(&self, cache: &Cache, build: u32, options: CheckOptions) -> Result<()> {
        let publication = Publication {
            revocations: Default::default(),
            folder: self.locate_home().join("www/kubeboot"),
            url: CHANNEL_URL.to_owned(),
            release: ReleaseInputs { build, profile: options.profile, ..ReleaseInputs::default() },
            images: vec![ImageOptions::default()],
            macos_command: None,
        };
        publish(cache, &publication, &mut Progress::start())
    }

    pub(super) fn open_computer<'a>(&'a self, system: &'a Path, hosts: &'a str) -> Computer<'a> {
        Computer { office: self, system, hosts }
    }

    /// Leaves the network, and runs `test` beside the servers of `debian_13`. A failure keeps the office's folder.
    pub(super) fn run_with_servers(self, debian_13: &Path, test: impl FnOnce(&Self) -> Result<()>) -> Result<()> {
        run_command(
            Command::new("chown").args(["-R", &format!("{USER}:{USER}")]).arg(self.locate_home()),
            "give the user a home",
        )?;
        // Each check has a thread of its own, and this moves only that thread and the programs that it starts.
        unshare(CloneFlags::CLONE_NEWNET).context("can't create a network namespace")?;
        // systemd-resolved asks nobody unless a link has an address.
        let links = format!(
            "ip link add lan type veth peer name peer; ip address add {SERVER_ADDRESS}/24 dev lan
             for link in lo lan peer; do ip link set $link up; done"
        );
        run_command(Command::new("sh").args(["-ec", &links]), "set up the office's network")?;
        let server = self.open_computer(debian_13, "files dns");
        let servers = server.start("0", &format!("name={DNS_HOST} address={SERVER_ADDRESS}; {SERVER_SCRIPT}"))?;
        let probe = format!("curl -fsS --retry 9 --retry-all-errors -o /dev/null {CHANNEL_URL}/x86_64/index.json");
        let result = server.run(&probe).and_then(|_| test(&self));
        drop(servers);
        result.with_context(|| format!("the output is in {}", self.folder.display()))?;
        remove_directory(&self.folder)
    }
}

impl Computer<'_> {
    fn start(&self, user: &str, commands: &str) -> Result<Shell> {
        let Office { folder, shells, .. } = self.office;
        let mut enter = Command::new("unshare");
        enter.args(["--mount", "sh", "-euc", ENTER_SCRIPT]).arg(self.system).arg(folder).args([self.hosts, user]);
        shells.set(shells.get() + 1);
        Shell::start(enter, commands, &folder.join(format!("step-{}.log", shells.get())))
    }

    /// Runs commands as the ordinary user, and returns their output.
    pub(super) fn run(&self, commands: &str) -> Result<String> {
        self.start(USER, commands)?.finish().with_context(|| commands.to_owned())
    }
}
