//! Reads the kernel's version, file systems and modules.

use std::collections::BTreeSet;
use std::fs;

use model::facts::kernel::CHECKED_MODULES;
use model::facts::{Kernel, ModuleState, procfs};

use crate::machine::facts::{SystemRoot, read_text_or_empty};

/// Looks up the version, the file systems and each module of [`CHECKED_MODULES`].
pub(super) fn gather_kernel(root: &SystemRoot) -> Kernel {
    let release = read_text_or_empty(root, "/proc/sys/kernel/osrelease").trim().to_owned();
    let filesystems = procfs::parse_filesystems(&read_text_or_empty(root, "/proc/filesystems"));
    let mut lists = ModuleLists { directory: format!("/lib/modules/{release}"), built_in: None, loadable: None };
    let modules = CHECKED_MODULES
        .iter()
        .map(|name| {
            let is_filesystem = filesystems.contains(*name);
            let state = if is_filesystem { ModuleState::BuiltIn } else { lists.module_state(root, name) };
            ((*name).to_owned(), state)
        })
        .collect();
    Kernel { release, filesystems, modules }
}

/// `modules.builtin` and `modules.dep` of the running kernel. Each file is read at most once, and only if a
/// module needs it.
struct ModuleLists {
    directory: String,
    built_in: Option<Option<BTreeSet<String>>>,
    loadable: Option<BTreeSet<String>>,
}

impl ModuleLists {
    fn module_state(&mut self, root: &SystemRoot, name: &str) -> ModuleState {
        // Built-in modules with parameters are listed here too. The difference does not matter to any caller.
        if root.path(format!("/sys/module/{name}")).exists() {
            return ModuleState::Loaded;
        }
        let built_in = self.built_in.get_or_insert_with(|| {
            fs::read_to_string(root.path(format!("{}/modules.builtin", self.directory)))
                .ok()
                .map(|text| parse_checked_modules(&text))
        });
        let Some(built_in) = built_in else { return ModuleState::Unknown };
        if built_in.contains(name) {
            return ModuleState::BuiltIn;
        }
        let loadable = self.loadable.get_or_insert_with(|| {
            parse_checked_modules(&read_text_or_empty(root, &format!("{}/modules.dep", self.directory)))
        });
        if loadable.contains(name) { ModuleState::Loadable } else { ModuleState::Missing }
    }
}

/// Returns the names of [`CHECKED_MODULES`] that occur in a list. Each line has a module's file, then a colon and
/// its dependencies.
fn parse_checked_modules(list: &str) -> BTreeSet<String> {
    list.lines()
        .filter_map(|line| procfs::parse_module_name(line.split(':').next()?))
        .filter(|name| CHECKED_MODULES.binary_search(&name.as_str()).is_ok())
        .collect()
}
