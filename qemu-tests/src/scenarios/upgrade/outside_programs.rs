//! Builds upstream programs that no release has, for the scenarios that meet them.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use image_builder::cache::{Cache, CacheKey, EntryCheck};
use image_builder::command::run_command;
use image_builder::find_repository_root;

/// The minor version after that of `image/components/etcd`.
pub(super) const NEXT_ETCD: &str = "3.7.5";
const S3_SERVER: &str = "github.com/versity/versitygw/cmd/versitygw@v1.8.0";
/// Dex 2.44.0, whose tag is no version of its module, and the API of that release.
const DEX: [&str; 2] =
    ["github.com/dexidp/dex/cmd/dex@v0.0.0-20250829100637-2dce75009acf", "github.com/dexidp/dex/api/v2@v2.4.0"];

fn run_go(folder: &Path, arguments: &[&str]) -> Result<()> {
    let mut go = Command::new("go");
    go.env("CGO_ENABLED", "0").env("GOFLAGS", "-gcflags=all=-dwarf=false").env("GOBIN", folder);
    run_command(go.current_dir(folder).args(arguments), "build an upstream program")
}

/// Returns a folder for `--from`. It is made as `docs/releases.md` says to upgrade a component.
pub(super) fn build_next_etcd() -> Result<PathBuf> {
    let source = find_repository_root().join("image/components/etcd");
    let key = CacheKey::builder("next etcd 1").input("version", NEXT_ETCD).files("source", &source)?.finish();
    Cache::open()?.get_or_create("components/next-etcd", &key, EntryCheck::Content, |folder| {
        for name in ["main.go", "go.mod", "go.sum"] {
            fs::copy(source.join(name), folder.join(name))?;
        }
        let [a, b, c] = ["server", "etcdctl", "etcdutl"].map(|name| format!("go.etcd.io/etcd/{name}/v3@v{NEXT_ETCD}"));
        run_go(folder, &["get", &a, &b, &c])?;
        run_go(folder, &["mod", "tidy"])?;
        run_go(folder, &["build", "-trimpath", "-ldflags=-s", "-o", "etcd", "."])?;
        Ok(["etcdctl", "etcdutl"].iter().try_for_each(|name| fs::hard_link(folder.join("etcd"), folder.join(name)))?)
    })
}

/// Returns the Versity S3 Gateway, which keeps each object as a plain file.
pub(super) fn build_s3_server() -> Result<PathBuf> {
    let key = CacheKey::builder("s3 server 1").input("package", S3_SERVER).finish();
    let build = |folder: &Path| run_go(folder, &["install", "-trimpath", S3_SERVER]);
    Ok(Cache::open()?.get_or_create("components/s3-server", &key, EntryCheck::Content, build)?.join("versitygw"))
}

/// Returns Dex, an issuer of OpenID Connect. `go install` refuses it, because its module replaces another one.
pub(super) fn build_dex() -> Result<PathBuf> {
    let key = CacheKey::builder("dex 1").input("packages", DEX.join(" ")).finish();
    let build = |folder: &Path| {
        run_go(folder, &["mod", "init", "kubeboot.local/dex"])?;
        run_go(folder, &["get", DEX[0], DEX[1]])?;
        run_go(folder, &["build", "-trimpath", "-ldflags=-s", "-o", "dex", "github.com/dexidp/dex/cmd/dex"])
    };
    Ok(Cache::open()?.get_or_create("components/dex", &key, EntryCheck::Content, build)?.join("dex"))
}
