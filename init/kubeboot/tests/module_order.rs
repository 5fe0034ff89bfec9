//! Tests that each module imports only modules below it in its crate's table in `docs/architecture.md`,
//! so that there is no cycle. Tests may import upwards: some need a whole server.
#![allow(clippy::disallowed_methods, reason = "a test that reads the sources")]

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

const CRATES: [&str; 3] = ["kubeboot", "protocol", "model"];

/// Returns the modules of a crate's table, the top one first.
fn read_module_order(crate_name: &str) -> Vec<&'static str> {
    let heading = format!("\n### Modules of `{crate_name}`\n");
    let (_, section) = include_str!("../../../docs/architecture.md").split_once(&heading).expect("a section");
    let lines = section.lines().take_while(|line| !line.starts_with('#'));
    lines.filter_map(|line| line.strip_prefix("| `")?.split('`').next()).collect()
}

fn source_folder(crate_name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name(crate_name).join("src")
}

/// Removes lines of comments and `#[cfg(test)]` modules from code that rustfmt has formatted.
fn remove_tests_and_comments(text: &str) -> String {
    let mut lines = text.lines().filter(|line| !line.trim_start().starts_with("//")).peekable();
    let mut code = Vec::new();
    while let Some(line) = lines.next() {
        match lines.next_if(|next| line == "#[cfg(test)]" && parse_module_name(next).is_some()) {
            Some(module) if module.ends_with('{') => while lines.next().is_some_and(|line| line != "}") {},
            Some(_) => {}
            None => code.push(line),
        }
    }
    code.join("\n")
}

/// Returns the name of the module that a line declares.
fn parse_module_name(line: &str) -> Option<&str> {
    let (before, after) = line.split_once("mod ")?;
    (before.is_empty() || before.starts_with("pub")).then(|| split_name(after).0)
}

fn split_name(text: &str) -> (&str, &str) {
    text.split_at(text.find(|c: char| !c.is_alphanumeric() && !"_*".contains(c)).unwrap_or(text.len()))
}

/// Lists the modules in files of their own that the code declares.
fn list_submodules(code: &str) -> impl Iterator<Item = &str> {
    code.lines().filter(|line| line.ends_with(';')).filter_map(parse_module_name)
}

/// Lists what the code names in the crate's root. Its module is `depth` levels below the root.
fn list_imports(code: &str, depth: usize) -> BTreeSet<&str> {
    let mut imports = BTreeSet::new();
    for root in ["crate::".to_owned(), "super::".repeat(depth)] {
        for (at, _) in code.match_indices(&root) {
            let path = &code[at + root.len()..];
            imports.insert(split_name(path).0);
            let mut level = 0;
            for (at, c) in path.char_indices() {
                level += i32::from(c == '{') - i32::from(c == '}');
                match (level, c) {
                    (0, _) => break,
                    (1, '{' | ',') => _ = imports.insert(split_name(path[at + 1..].trim_start()).0),
                    _ => {}
                }
            }
        }
    }
    imports.remove("");
    imports
}

fn list_upward_imports(crate_name: &str) -> Vec<String> {
    let (order, folder) = (read_module_order(crate_name), source_folder(crate_name));
    let mut upwards = Vec::new();
    for (rank, top) in order.iter().enumerate() {
        let mut modules = vec![PathBuf::from(top)];
        while let Some(module) = modules.pop() {
            let files = [module.with_extension("rs"), module.join("mod.rs")];
            let file = files.iter().find(|file| folder.join(file).exists());
            let file = file.unwrap_or_else(|| panic!("neither of {files:?} exists in {crate_name}"));
            let code = remove_tests_and_comments(&fs::read_to_string(folder.join(file)).expect("a source file"));
            modules.extend(list_submodules(&code).map(|name| module.join(name)));
            let imports = list_imports(&code, module.iter().count()).into_iter();
            let forbidden = imports.filter(|name| !order[rank..].contains(name));
            upwards.extend(forbidden.map(|name| format!("{crate_name}/src/{} imports {name}", file.display())));
        }
    }
    upwards
}

#[test]
fn table_lists_every_module_once() {
    for name in CRATES {
        let root = fs::read_to_string(source_folder(name).join("lib.rs")).unwrap();
        let (mut declared, mut listed) = (list_submodules(&root).collect::<Vec<_>>(), read_module_order(name));
        declared.sort_unstable();
        listed.sort_unstable();
        assert_eq!(declared, listed, "lib.rs of {name} (left) differs from its table in docs/architecture.md (right)");
    }
}

#[test]
fn modules_import_only_downwards() {
    let upwards: Vec<_> = CRATES.into_iter().flat_map(list_upward_imports).collect();
    assert!(upwards.is_empty(), "move what is shared down; the order is in docs/architecture.md: {upwards:#?}");
}

#[test]
fn client_and_server_of_the_admin_api_do_not_import_each_other() {
    for (side, other) in [("client", "server"), ("server", "client")] {
        let entries = fs::read_dir(source_folder("kubeboot").join("admin").join(side)).unwrap();
        for path in entries.map(|entry| entry.unwrap().path()).filter(|path| path.is_file()) {
            let code = remove_tests_and_comments(&fs::read_to_string(&path).unwrap());
            // With `admin` as the root, the imports are its modules.
            let code = code.replace("crate::", "").replace("admin::", "crate::");
            let depth = if path.ends_with("mod.rs") { 1 } else { 2 };
            assert!(!list_imports(&code, depth).contains(other), "{} imports admin::{other}", path.display());
        }
    }
}

#[test]
fn imports_are_found_in_every_form() {
    for (code, depth, expected) in [
        ("use crate::a::{b, c};", 1, "a"),
        ("use crate::{a, b::{c, d}, e as f};", 1, "a b e"),
        ("use crate::{\n    a,\n    b::c,\n};", 1, "a b"),
        ("f(crate::a::g(), h)", 1, "a"),
        ("use crate::*;", 1, "*"),
        ("use super::{a, b};", 1, "a b"),
        ("use super::a;\nsuper::super::b::f()", 2, "b"),
    ] {
        assert_eq!(Vec::from_iter(list_imports(code, depth)).join(" "), expected, "{code}");
    }
}

#[test]
fn code_after_a_test_module_counts() {
    let text = "/// crate::a\n#[cfg(test)]\npub mod b;\nmod c;\n#[cfg(test)]\nmod tests {\n    use crate::d;\n}\nuse crate::e;";
    assert_eq!(remove_tests_and_comments(text), "mod c;\nuse crate::e;");
}
