//! A worker fetches a release over a link on which that takes longer than one connection between nodes may last.

use std::fs::File;
use std::io::{self, Read as _};

use anyhow::Result;
use base::ports;
use base::token::NodeRole;
use image_builder::cache::Cache;
use image_builder::release::build_test_release;
use image_builder::signing_keys::SigningKeyStore;

use crate::scenario::TestEnvironment;
use crate::scenarios::upgrade::cluster::{QUICK_TRIAL, UpgradeCluster};
use crate::scenarios::upgrade::test_releases::describe_build;

/// The release has so many random bytes, which the worker can't find in its own files.
const BALLAST_LENGTH: u64 = 14 << 20;
/// At this rate, they and the hash tree take over ten minutes, and one MiB takes longer than a server may be silent.
const KIB_PER_SECOND: u32 = 24;

pub(super) fn check_transfer(env: &mut TestEnvironment) -> Result<()> {
    let (release, ballast, cache) = (env.folder.join("new.release"), env.folder.join("ballast"), Cache::open()?);
    io::copy(&mut File::open("/dev/urandom")?.take(BALLAST_LENGTH), &mut File::create(&ballast)?)?;
    build_test_release(&cache, &describe_build(2), &SigningKeyStore::open(&cache)?, &release, |files| {
        files.insert("bin/kubeboot".to_owned(), env.checkout_lab().kubeboot.clone());
        files.insert("ballast".to_owned(), ballast);
    })?;
    let cluster = &mut UpgradeCluster::start(env, &[NodeRole::Worker])?;
    cluster.run_script(&format!(
        "nft 'add table inet slow; add chain inet slow input {{ type filter hook input priority 0; }}; \
         add rule inet slow input tcp sport {} limit rate over {KIB_PER_SECOND} kbytes/second burst 64 kbytes drop'",
        ports::DISTRIBUTION
    ))?;
    let path = release.to_string_lossy();
    let command = cluster.spawn_at(0, &[&["upgrade", &path, "--cluster", "--wait"], &QUICK_TRIAL[..]].concat())?;
    cluster.await_rollout(&["node-1: install begins"])?;
    cluster.await_rollout(&["MiB have arrived"])?;
    // A shipped release is compressed otherwise than one of the tests, so the rest may be hours of this link.
    cluster.run_script("nft delete table inet slow")?;
    cluster.finish(command, 0, &["node-1: install is done", "has ended"])?;
    cluster.await_commit(2).map(drop)
}
