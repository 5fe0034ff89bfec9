//! Debian's servers on the test's network. They run in a tree of their own, because their packages would start services
//! on the host.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use anyhow::{Context, Result};
use image_builder::cache::{Cache, CacheKey, EntryCheck};
use image_builder::command::run_command;

use crate::apt::PackageLists;
use crate::kubectl::command_in_namespace;
use crate::scenario::TestEnvironment;

const PACKAGES: [&str; 5] = ["prometheus", "nfs-ganesha-mem", "tgt", "dash", "coreutils"];
/// `$1` is the tree, and `$2` the folder that the program sees as `/tmp`. The other arguments are its command.
const ENTER: &str = r#"mount --bind "$2" "$1/tmp"; mount -t tmpfs run "$1/run"; mount -t proc proc "$1/proc"
    mount -t tmpfs var "$1/var"; ln -s ../run "$1/var/run"; mount --rbind /dev "$1/dev"
    tree=$1; shift 2; exec chroot "$tree" "$@""#;

/// Unpacks the packages with all that they need, and runs none of their scripts.
fn build_tree() -> Result<PathBuf> {
    let key = CacheKey::builder("servers 1").input("packages", PACKAGES.join(" ")).finish();
    Cache::open()?.get_or_create("servers", &key, EntryCheck::Listing, |tree| {
        let work = tempfile::tempdir()?;
        for package in PackageLists::fetch("trixie", work.path())?.download_with_dependencies(&PACKAGES)? {
            run_command(Command::new("dpkg-deb").arg("-x").args([&package, tree]), "unpack a package")?;
        }
        ["tmp", "run", "proc", "dev", "var"].iter().try_for_each(|folder| fs::create_dir_all(tree.join(folder)))?;
        let links = [("usr/bin", "bin"), ("usr/lib", "lib"), ("usr/lib64", "lib64"), ("../proc/mounts", "etc/mtab")];
        for (target, link) in links.into_iter().filter(|(_, link)| !tree.join(link).exists()) {
            std::os::unix::fs::symlink(target, tree.join(link))?;
        }
        Ok(())
    })
}

/// A server runs until this value is dropped.
pub(super) struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

impl Server {
    /// Runs a shell script that has `folder` as `/tmp`. Its output goes to `NAME.log` of the scenario.
    pub(super) fn start(env: &TestEnvironment, name: &str, folder: &Path, script: &str) -> Result<Self> {
        let log = File::create(env.folder.join(format!("{name}.log")))?;
        let mut command = command_in_namespace(Some(env.network.namespace()), "unshare");
        command.args(["--mount", "--pid", "--kill-child", "sh", "-ec", ENTER, "sh"]).args([&build_tree()?, folder]);
        command.args(["/usr/bin/dash", "-ec", script]).stdout(log.try_clone()?).stderr(log);
        command.spawn().map(Server).with_context(|| format!("can't start {name}"))
    }
}
