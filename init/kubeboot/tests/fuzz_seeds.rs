//! Runs each target of `init/fuzz` on its seeds, without libFuzzer. The targets are compiled as modules of this test,
//! which stands in for the two crates that they import.
#![allow(clippy::disallowed_methods, reason = "a test that reads the seeds")]
#![allow(clippy::box_default, reason = "as in init/fuzz/Cargo.toml")]

extern crate self as kubeboot_fuzz;
extern crate self as libfuzzer_sys;

#[path = "../../fuzz/src/lib.rs"]
mod shared_checks;

use std::fs;
use std::path::{Path, PathBuf};

pub use shared_checks::*;

/// Makes a test of a target's body.
#[macro_export]
macro_rules! fuzz_target {
    ($body:expr) => {
        #[test]
        fn seeds_pass() {
            $crate::replay_seeds(module_path!(), $body);
        }
    };
}

macro_rules! declare_targets {
    ($($name:ident),*) => {
        const TARGETS: &[&str] = &[$(stringify!($name)),*];

        #[allow(unused_attributes, reason = "each target is also the root of a crate, with `no_main`")]
        #[path = "../../fuzz/targets"]
        mod targets {
            $(mod $name;)*
        }
    };
}

declare_targets!(
    admin,
    cloud,
    command_line,
    discovery,
    enrolment,
    fencing,
    gpt,
    images,
    installer,
    key_ring,
    logs,
    mesh,
    registry,
    release,
    token,
    toml,
    user_data,
    workstation
);

/// Lists a folder of `init/fuzz`, sorted.
fn list_files(folder: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../fuzz").join(folder));
    let entries = entries.unwrap_or_else(|error| panic!("init/fuzz/{folder}: {error}"));
    let mut files: Vec<PathBuf> = entries.map(|entry| entry.expect("an entry").path()).collect();
    files.sort();
    files
}

fn replay_seeds(module: &str, target: fn(&[u8])) {
    let (_, name) = module.rsplit_once("::").expect("a target is a module");
    let seeds = list_files(&format!("seeds/{name}"));
    assert!(!seeds.is_empty(), "init/fuzz/seeds/{name} has no seeds");
    for seed in seeds {
        let data = fs::read(&seed).expect("a readable seed");
        assert!(std::panic::catch_unwind(|| target(&data)).is_ok(), "{name} fails on {}", seed.display());
    }
}

#[test]
fn every_target_is_replayed() {
    let files = list_files("targets");
    let names: Vec<&str> = files.iter().filter_map(|file| file.file_stem()?.to_str()).collect();
    assert_eq!(names, TARGETS, "init/fuzz/targets (left) differs from declare_targets! (right)");
}
