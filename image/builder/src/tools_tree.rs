//! The tools tree: a small Debian sid in a folder, with programs that the build machine lacks or has in an old
//! version (mkosi, QEMU, OVMF, systemd-repart, ukify, erofs-utils), and the way to run them.
//!
//! This executable starts itself to run a program in the tree (see [`enter_if_requested`]). The new process creates
//! a private mount namespace, mounts a temporary overlay over the tree, binds the machine's own folders into it
//! at the same paths, and enters it with pivot_root. chroot is not enough, because mkosi's sandbox needs `/` to
//! be a mount point.
//!
//! The other architecture has a tree of its own, which also has compilers and an emulator.

use std::ffi::OsString;
use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, Result};
use model::architecture::Architecture;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};

use crate::cache::{Cache, CacheKey, EntryCheck};
use crate::debian_mirrors::{self, DebianMirrors};
use crate::toolchain::name_cross_compiler_package;
use crate::{command, host};

/// The packages in the tree, in addition to debootstrap's minimal system.
const PACKAGES: &[&str] = &[
    "apt",
    "ca-certificates",
    "cpio",
    "cryptsetup-bin",
    "debian-archive-keyring",
    "dosfstools",
    "e2fsprogs",
    "erofs-utils",
    "ipxe",
    "kmod",
    "mkosi",
    "mtools",
    "netplan.io",
    "openssl",
    "ovmf",
    "python3-pefile",
    "qemu-system-x86",
    "qemu-utils",
    "swtpm",
    "systemd-boot-efi",
    "systemd-boot-tools",
    "systemd-container",
    "systemd-repart",
    "systemd-ukify",
    "tpm2-tools",
    "udev",
    "util-linux",
    "xorriso",
    "xz-utils",
    "zstd",
];

const ARM64_PACKAGES: [&str; 2] = ["qemu-efi-aarch64", "qemu-system-arm"];
/// What builds for the other architecture, and the packages of that architecture.
const CROSS_PACKAGES: [&str; 6] = ["cargo", "gcc", "libc6-dev", "pkgconf", "qemu-user", "rustc"];
const FOREIGN_PACKAGES: [&str; 4] = ["libc6-dev", "libseccomp-dev", "libstd-rust-dev", "systemd-boot-efi"];

/// Lists further folders of the machine that a program in the tree sees, one on each line.
const FOLDERS_VARIABLE: &str = "KUBEBOOT_TREE_FOLDERS";

/// Top-level folders that belong to the tree. All others are the machine's own, at the same paths.
const TREE_FOLDERS: &[&str] = &["bin", "boot", "etc", "lib", "lib32", "lib64", "libx32", "sbin", "usr", "var", "run"];

/// The argument with which this executable enters the tree: `image-builder --enter-tools-tree TREE MODE PROGRAM …`.
const ENTER_ARGUMENT: &str = "--enter-tools-tree";

/// How the tree is mounted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MountMode {
    /// Changes go to an overlay in memory.
    Overlay,
    /// Changes are kept. Used only to create the tree.
    Writable,
}

/// A finished tools tree.
#[derive(Debug, Clone)]
pub struct ToolsTree {
    root: PathBuf,
    cache_key: CacheKey,
    architecture: Architecture,
}

fn list_packages(architecture: Architecture) -> Vec<String> {
    let emulation = ARM64_PACKAGES.iter().filter(|_| architecture == Architecture::Arm64);
    let mut packages: Vec<_> = PACKAGES.iter().chain(emulation).map(ToString::to_string).collect();
    if architecture != Architecture::HOST {
        packages.extend(CROSS_PACKAGES.map(str::to_owned));
        packages.extend(FOREIGN_PACKAGES.map(|name| format!("{name}:{architecture}")));
        packages.push(name_cross_compiler_package(architecture));
    }
    packages
}

fn compute_cache_key(architecture: Architecture) -> CacheKey {
    let key = CacheKey::builder("tools tree 1").architecture(architecture);
    list_packages(architecture).iter().fold(key, |key, name| key.input("package", name)).finish()
}

impl ToolsTree {
    /// Returns the tree, and creates it if the cache has none (about a minute).
    ///
    /// # Errors
    /// The process is not root, or debootstrap or apt failed.
    pub fn ensure(cache: &Cache) -> Result<Self> {
        Self::ensure_for(cache, Architecture::HOST)
    }

    /// The same for the tree that builds and boots the images of this architecture.
    ///
    /// # Errors
    /// As [`ensure`](Self::ensure).
    pub fn ensure_for(cache: &Cache, architecture: Architecture) -> Result<Self> {
        host::require_root(&format!("create and enter the tools tree for {architecture}"))?;
        let cache_key = compute_cache_key(architecture);
        let root = cache.get_or_create("tools", &cache_key, EntryCheck::Listing, |it| create_tree(it, architecture))?;
        Ok(Self { root, cache_key, architecture })
    }

    /// Returns whether the cache has the tree for this architecture.
    #[must_use]
    pub fn is_cached(cache: &Cache, architecture: Architecture) -> bool {
        cache.root().join("tools").join(compute_cache_key(architecture).as_str()).exists()
    }

    /// The architecture that the tree builds for.
    #[must_use]
    pub fn architecture(&self) -> Architecture {
        self.architecture
    }

    /// The cache key of the tree.
    #[must_use]
    pub fn cache_key(&self) -> &CacheKey {
        &self.cache_key
    }

    /// The tree's folder. It must not be changed.
    #[must_use]
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Returns the URL of the mirror from which the tree was installed. On a host that has none, debootstrap chose it.
    ///
    /// # Errors
    /// The tree's apt names no mirror.
    pub fn read_mirror(&self) -> Result<String> {
        let path = self.root.join("etc/apt/sources.list");
        let list = fs::read_to_string(&path).with_context(|| format!("Cannot read {}", path.display()))?;
        let url = list.split_whitespace().find(|word| word.contains("://"));
        url.map(str::to_owned).with_context(|| format!("{} names no mirror", path.display()))
    }

    /// Builds a command that runs a program of the tree. The child process becomes that program. Paths mean the same
    /// inside and outside, except below `/etc`, `/usr`, `/var` and `/run`.
    #[must_use]
    pub fn command(&self, program: &str) -> Command {
        build_tree_command(&self.root, MountMode::Overlay, program)
    }

    /// The same for a program that needs these folders of the machine, also if they are below `/usr` or `/var`.
    pub(crate) fn command_with_folders(&self, program: &Path, folders: &[PathBuf]) -> Command {
        let mut command = self.command(&program.to_string_lossy());
        command.env(FOLDERS_VARIABLE, folders.iter().map(|it| format!("{}\n", it.display())).collect::<String>());
        command
    }

    /// The same for a program that starts programs of the tree's architecture. Those of the other architecture get an
    /// emulator in a user namespace, which has a `binfmt_misc` of its own. That of the machine stays as it is.
    ///
    /// # Errors
    /// The kernel is too old for that.
    pub(crate) fn command_with_emulator(&self, program: &str) -> Result<Command> {
        if self.architecture == Architecture::HOST {
            return Ok(self.command(program));
        }
        // The start of an executable or a shared object in 64-bit ELF, up to its machine (elf(5)).
        let machine = if self.architecture.is_amd64() { r"\x3e" } else { r"\xb7" };
        let magic = format!(r"\x7fELF\x02\x01\x01{}\x02\x00{machine}\x00", r"\x00".repeat(9));
        let mask = format!(r"{}\x00{}\xfe\xff\xff\xff", r"\xff".repeat(7), r"\xff".repeat(8));
        // With the flag F, the emulator also works in the image's root, which does not have it.
        let rule = format!(":kubeboot:M::{magic}:{mask}:/usr/bin/qemu-{}:FP", self.architecture.machine_name());
        let build = |program| {
            let mut unshare = self.command("unshare");
            unshare.args(["--map-users=all", "--map-groups=all", "--mount-binfmt=/usr/lib/binfmt.d"]);
            unshare.arg(format!("--load-interp={rule}")).arg(program);
            unshare
        };
        command::run_command(&mut build("true"), "register the emulator").with_context(|| {
            format!(
                "An image for {} needs Linux 6.7 with binfmt_misc here. Fix: build on a newer one",
                self.architecture
            )
        })?;
        Ok(build(program))
    }
}

fn build_tree_command(root: &Path, mode: MountMode, program: &str) -> Command {
    // A build may have replaced the file at this executable's path.
    let mut command = Command::new("/proc/self/exe");
    command.arg(ENTER_ARGUMENT).arg(root).arg(if mode == MountMode::Writable { "write" } else { "layer" }).arg(program);
    command
}

/// Installs a small Debian of this suite with further packages into `root`. None of their services is started.
///
/// # Errors
/// The mirror cannot be reached, or lacks a package.
pub fn run_debootstrap(root: &Path, suite: &str, packages: &[&str]) -> Result<()> {
    host::ensure_packages(&["debootstrap", "debian-archive-keyring"])?;
    let mirrors = debian_mirrors::read_host_mirrors()?;
    let mut debootstrap = Command::new("debootstrap");
    debootstrap.args(["--variant=minbase", "--keyring=/usr/share/keyrings/debian-archive-keyring.gpg"]);
    if !packages.is_empty() {
        debootstrap.arg(format!("--include={}", packages.join(",")));
    }
    debootstrap.arg(suite).arg(root).args(mirrors.as_ref().map(|mirrors| &mirrors.archive_url));
    command::run_command(&mut debootstrap, "install a small Debian with debootstrap")
}

fn create_tree(root: &Path, architecture: Architecture) -> Result<()> {
    eprintln!("       building the tools tree for {architecture}: mkosi and QEMU");
    run_debootstrap(root, "sid", &[])?;
    if architecture != Architecture::HOST {
        let mut dpkg = build_tree_command(root, MountMode::Writable, "dpkg");
        command::run_command(dpkg.args(["--add-architecture", architecture.name()]), "add the architecture")?;
    }
    let mirrors = debian_mirrors::read_host_mirrors()?;
    fs::copy("/etc/resolv.conf", root.join("etc/resolv.conf")).context("Cannot copy /etc/resolv.conf")?;
    if let Some(DebianMirrors { archive_url, .. }) = &mirrors {
        let list = format!("deb {archive_url} sid main\n");
        fs::write(root.join("etc/apt/sources.list"), list).context("Cannot write the tools tree's sources.list")?;
    }
    // A mirror may be a snapshot whose package lists have expired.
    let options = ["-q", "-o", "Acquire::Check-Valid-Until=false", "-o", "APT::Install-Recommends=false"];
    let mut update = build_tree_command(root, MountMode::Writable, "apt-get");
    command::run_command(update.args(options).arg("update"), "read the package lists in the tools tree")?;
    let mut install = build_tree_command(root, MountMode::Writable, "apt-get");
    install
        .env("DEBIAN_FRONTEND", "noninteractive")
        .args(options)
        .args(["install", "--yes"])
        .args(list_packages(architecture));
    command::run_command(&mut install, "install the packages of the tools tree")?;
    let mut clean = build_tree_command(root, MountMode::Writable, "apt-get");
    command::run_command(clean.arg("clean"), "clean the tools tree")
}

/// Enters a tools tree and runs the program that the arguments name, if they ask for that. Every program that
/// uses [`ToolsTree`] calls this first in `main`, before it starts threads, and ends if it returns a status.
#[must_use]
pub fn enter_if_requested() -> Option<ExitCode> {
    let mut arguments = std::env::args_os().skip(1);
    if arguments.next()? != ENTER_ARGUMENT {
        return None;
    }
    let arguments: Vec<OsString> = arguments.collect();
    let error = match arguments.as_slice() {
        [root, mode, program, rest @ ..] => {
            let mode = if mode == "write" { MountMode::Writable } else { MountMode::Overlay };
            match enter_tree(Path::new(root), mode) {
                Ok(()) => {
                    let error = Command::new(program).args(rest).exec();
                    anyhow::Error::new(error).context(format!("Cannot start {}", program.to_string_lossy()))
                }
                Err(error) => error,
            }
        }
        _ => anyhow::anyhow!("{ENTER_ARGUMENT} needs a tree, a mode and a program"),
    };
    eprintln!("{error:#}");
    Some(ExitCode::FAILURE)
}

/// Makes the tree the root of this process.
fn enter_tree(tree: &Path, mode: MountMode) -> Result<()> {
    let working_directory = std::env::current_dir().unwrap_or_else(|_| PathBuf::from("/"));
    // The parent blocks signals that it handles through a descriptor. The program must not inherit that.
    nix::sys::signal::SigSet::empty().thread_set_mask().context("Cannot unblock signals")?;
    unshare(CloneFlags::CLONE_NEWNS).context("Cannot create a mount namespace")?;
    mount_with_flags(None, Path::new("/"), MsFlags::MS_PRIVATE | MsFlags::MS_REC)?;
    let root = match mode {
        MountMode::Writable => {
            bind_mount(tree, tree)?;
            tree.to_path_buf()
        }
        MountMode::Overlay => mount_overlay(tree)?,
    };
    for folder in fs::read_dir("/").context("Cannot list /")? {
        let folder = folder.context("Cannot list /")?;
        let name = folder.file_name();
        let belongs_to_tree = name.to_str().is_some_and(|name| TREE_FOLDERS.contains(&name));
        if belongs_to_tree || !folder.file_type().is_ok_and(|file_type| file_type.is_dir()) {
            continue;
        }
        let target = root.join(&name);
        // While the tree is created, only folders that it already has are bound, so that no empty folder is left in it.
        if mode == MountMode::Writable && !target.is_dir() {
            continue;
        }
        fs::create_dir_all(&target).with_context(|| format!("Cannot create {}", target.display()))?;
        bind_mount(&folder.path(), &target)?;
    }
    for folder in std::env::var(FOLDERS_VARIABLE).unwrap_or_default().lines().map(Path::new) {
        // A whole top-level folder would hide the tree's own.
        if let Some(below) = folder.strip_prefix("/").ok().filter(|it| it.iter().count() > 1 && folder.is_dir()) {
            fs::create_dir_all(root.join(below)).with_context(|| format!("Cannot create {}", folder.display()))?;
            bind_mount(folder, &root.join(below))?;
        }
    }
    // Large temporary files must not be kept in memory.
    bind_mount(Path::new("/var/tmp"), &root.join("var/tmp"))?;
    let run = root.join("run");
    mount(Some("tmpfs"), &run, Some("tmpfs"), MsFlags::empty(), None::<&str>).context("Cannot mount /run")?;
    nix::unistd::chdir(&root).with_context(|| format!("Cannot change to {}", root.display()))?;
    nix::unistd::pivot_root(".", ".").context("Cannot move into the tools tree (pivot_root)")?;
    umount2(".", MntFlags::MNT_DETACH).context("Cannot detach the old root")?;
    nix::unistd::chdir(&working_directory)
        .or_else(|_| nix::unistd::chdir("/"))
        .context("Cannot change to a folder of the tools tree")
}

/// Mounts an overlay over `tree` and returns its path. Changes stay in memory.
fn mount_overlay(tree: &Path) -> Result<PathBuf> {
    let parent = tree.parent().context("the tools tree has no parent folder")?;
    let base = parent.join("enter");
    fs::create_dir_all(&base).with_context(|| format!("Cannot create {}", base.display()))?;
    mount(Some("tmpfs"), &base, Some("tmpfs"), MsFlags::empty(), Some("mode=0755"))
        .context("Cannot mount a tmpfs for the overlay")?;
    let [upper, work, root] = ["upper", "work", "root"].map(|name| base.join(name));
    for folder in [&upper, &work, &root] {
        fs::create_dir(folder).with_context(|| format!("Cannot create {}", folder.display()))?;
    }
    let options = format!("lowerdir={},upperdir={},workdir={}", tree.display(), upper.display(), work.display());
    mount(Some("overlay"), &root, Some("overlay"), MsFlags::empty(), Some(options.as_str()))
        .with_context(|| format!("Cannot mount an overlay over {}", tree.display()))?;
    Ok(root)
}

fn bind_mount(from: &Path, to: &Path) -> Result<()> {
    mount_with_flags(Some(from), to, MsFlags::MS_BIND | MsFlags::MS_REC)
}

fn mount_with_flags(from: Option<&Path>, to: &Path, flags: MsFlags) -> Result<()> {
    mount(from, to, None::<&str>, flags, None::<&str>).with_context(|| format!("Cannot mount {}", to.display()))
}
