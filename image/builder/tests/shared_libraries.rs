//! Checks that programs agree on the versions and features of their libraries, so that each is compiled once.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::unwrap_used, reason = "tests ask cargo")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::process::Command;

use image_builder::command::capture_output;
use image_builder::find_repository_root;
use image_builder::kubeboot_binary::QUICK_FEATURES;

/// Returns the version of each module that a group's go.mod requires, and as `MODULE =>` that of its replacement.
fn read_go_versions(group: &str) -> BTreeMap<String, String> {
    let text = fs::read_to_string(find_repository_root().join("image/components").join(group).join("go.mod")).unwrap();
    let (mut versions, mut block) = (BTreeMap::new(), "");
    for line in text.lines() {
        let words: Vec<&str> = line.split_whitespace().take_while(|word| *word != "//").collect();
        match (block, &words[..]) {
            (_, [directive, "("]) => block = *directive,
            (_, [")"]) => block = "",
            ("require", [module, version]) | (_, ["require", module, version]) => {
                versions.insert(module.to_string(), version.to_string());
            }
            (_, [.., module, "=>", _, version]) => {
                versions.insert(format!("{module} =>"), version.to_string());
            }
            _ => {}
        }
    }
    versions
}

/// Go compiles a package again if its version differs, or that of anything that it imports.
fn assert_same_go_versions(group: &str, model: &str, is_compared: impl Fn(&str) -> bool) {
    let (found, mut expected) = (read_go_versions(group), read_go_versions(model));
    expected.retain(|module, _| found.contains_key(module) && is_compared(module));
    assert!(expected.contains_key("k8s.io/client-go"), "{group} and {model} share no client-go");
    expected.retain(|module, version| found[module] != *version);
    let render_flag = |(module, version): (&String, &String)| match module.strip_suffix(" =>") {
        Some(module) => format!(" -replace={module}={module}@{version}"),
        None => format!(" -require={module}@{version}"),
    };
    assert!(
        expected.is_empty(),
        "{group}/go.mod has other versions than {model}/go.mod. Fix: in image/components/{group}, run\n  \
         go mod edit{} && go mod tidy\n\
         If a version rises again, a dependency requires it: `go mod graph` says which. If the newer version has a \
         security fix, take it in {model} too. Otherwise add -exclude=MODULE@NEWER to the command. A `replace` \
         does not help, because Go's cache goes by the required version.",
        expected.iter().map(render_flag).collect::<String>()
    );
}

#[test]
fn conformance_tests_and_kubeadm_use_the_module_versions_of_the_release() {
    for group in ["e2e", "kubeadm"] {
        assert_eq!(read_go_versions(group)["k8s.io/kubernetes"], read_go_versions("kube")["k8s.io/kubernetes"]);
        assert_same_go_versions(group, "kube", |_| true);
    }
}

/// client-go imports none of these, so another version of them costs little.
fn is_worth_sharing(module: &str) -> bool {
    let own =
        ["github.com/mdlayher/", "github.com/vishvananda/", "github.com/prometheus/", "google.golang.org/genproto/"];
    !own.iter().any(|prefix| module.starts_with(prefix))
}

#[test]
fn coredns_and_flannel_use_the_module_versions_of_the_addons() {
    for group in ["coredns", "flannel"] {
        assert_same_go_versions(group, "addons", is_worth_sharing);
    }
}

/// MetalLB and CoreDNS require `golang.org/x/net` 0.60, which fixes faults of HTTP/2 such as GO-2026-6617. Nearly all
/// of Kubernetes' libraries import that module, so nothing is gained by sharing less than it.
#[test]
fn addons_use_the_module_versions_of_kubernetes_unless_these_lack_security_fixes() {
    let minor: u32 = read_go_versions("kube")["golang.org/x/net"].split('.').nth(1).unwrap().parse().unwrap();
    assert_same_go_versions("addons", "kube", |module| {
        module == "k8s.io/client-go" || (minor >= 60 && is_worth_sharing(module))
    });
}

/// Returns a line for each crate that cargo compiles for this selection: its name, version and features.
fn list_crates(selection: &[&str]) -> BTreeSet<String> {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.current_dir(find_repository_root()).args(["tree", "--frozen", "--prefix=none", "--format={p} [{f}]"]);
    let tree = capture_output(cargo.args(selection), "list the crates").unwrap();
    tree.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

#[test]
fn commands_and_quick_kubeboot_use_the_features_of_the_unit_tests() {
    let tests = list_crates(&["--workspace"]);
    for selection in [&["--workspace", "--edges=no-dev"][..], &["--package=kubeboot", "--edges=no-dev", QUICK_FEATURES]]
    {
        let crates = list_crates(selection);
        let different: Vec<_> = crates.difference(&tests).collect();
        assert!(
            different.is_empty(),
            "With {selection:?}, these crates lack features that they have in the unit tests: {different:#?}\n\
             Fix: `cargo tree --workspace --edges=features --invert CRATE` names them. Let the feature `tools` in \
             init/protocol/Cargo.toml ask for them too."
        );
    }
}

#[test]
fn shipped_kubeboot_has_no_samples() {
    let crates = list_crates(&["--package=kubeboot", "--edges=no-dev"]);
    for name in ["model v", "protocol v"] {
        let line = crates.iter().find(|line| line.starts_with(name)).unwrap();
        assert!(line.ends_with(" []"), "{line}");
    }
}
