//! Official binaries, used instead of our own.

use std::path::{Path, PathBuf};

use anyhow::{Result, bail};

use super::groups::{COMPONENT_GROUPS, ComponentGroup};
use crate::toolchain::Toolchain;

/// Returns the folder of official binaries if it has all programs of the group, each under its own name. Returns
/// `None` if it has none of them.
pub(super) fn find_group_folder(from: Option<&Path>, group: &ComponentGroup) -> Result<Option<PathBuf>> {
    // Only we build the binary of the add-ons.
    let Some(from) = from.filter(|_| group.name != super::overlay::GROUP) else { return Ok(None) };
    let names = list_program_names(group);
    let missing: Vec<&str> = names.iter().copied().filter(|name| !from.join(name).is_file()).collect();
    if missing.len() == names.len() {
        return Ok(None);
    }
    if !missing.is_empty() {
        bail!("{} has only some programs of {}. Missing: {}", from.display(), group.name, missing.join(", "));
    }
    Ok(Some(from.to_path_buf()))
}

/// Returns the names of a group's official programs. The multi-call binary `kube` is not one of them: only we
/// build it.
fn list_program_names(group: &ComponentGroup) -> Vec<&'static str> {
    group
        .programs
        .iter()
        .flat_map(|program| std::iter::once(program.name).chain(program.links.iter().copied()))
        .filter(|name| *name != "kube")
        .collect()
}

/// Returns the version of Kubernetes in `from`, if it has the programs.
pub(super) fn query_kubernetes_version(toolchain: &Toolchain, from: &Path) -> Result<Option<String>> {
    let Some(kube) = COMPONENT_GROUPS.iter().find(|group| group.name == "kube") else { return Ok(None) };
    let Some(folder) = find_group_folder(Some(from), kube)? else { return Ok(None) };
    super::query_program_version(toolchain, &folder.join("kubelet"), &["--version"]).map(Some)
}

#[cfg(test)]
mod tests {
    use super::*;

    const KUBERNETES_PROGRAMS: [&str; 6] =
        ["kube-apiserver", "kube-controller-manager", "kube-proxy", "kube-scheduler", "kubectl", "kubelet"];

    fn find_group(name: &str) -> &'static ComponentGroup {
        COMPONENT_GROUPS.iter().find(|group| group.name == name).unwrap()
    }

    /// Creates a folder with these programs. Each is a link to bash, which also reports a version. A newly written
    /// program could fail to start with "text file busy".
    fn create_official_folder(names: &[&str]) -> tempfile::TempDir {
        let folder = tempfile::tempdir().unwrap();
        for name in names {
            std::os::unix::fs::symlink("/bin/bash", folder.path().join(name)).unwrap();
        }
        folder
    }

    #[test]
    fn complete_group_is_used_and_absent_group_is_built() {
        let from = create_official_folder(&KUBERNETES_PROGRAMS);
        assert_eq!(find_group_folder(Some(from.path()), find_group("kube")).unwrap().as_deref(), Some(from.path()));
        assert_eq!(find_group_folder(Some(from.path()), find_group("etcd")).unwrap(), None);
        assert_eq!(find_group_folder(None, find_group("kube")).unwrap(), None);
        let bash =
            super::super::query_program_version(&Toolchain::native(), Path::new("/bin/bash"), &["--version"]).unwrap();
        assert_eq!(query_kubernetes_version(&Toolchain::native(), from.path()).unwrap(), Some(bash));
    }

    #[test]
    fn incomplete_group_is_rejected_with_the_missing_programs() {
        let from = create_official_folder(&["kubelet", "kubectl"]);
        let error = find_group_folder(Some(from.path()), find_group("kube")).unwrap_err().to_string();
        let missing =
            "only some programs of kube. Missing: kube-apiserver, kube-controller-manager, kube-proxy, kube-scheduler";
        assert!(error.ends_with(missing), "{error}");
    }

    #[test]
    fn separate_build_has_the_names_of_official_programs() {
        let separate = super::super::groups::SEPARATE_KUBERNETES;
        assert_eq!(separate.programs.iter().map(|program| program.name).collect::<Vec<_>>(), KUBERNETES_PROGRAMS);
        assert_eq!(separate.tags, find_group("kube").tags);
    }

    #[test]
    fn official_programs_replace_the_links_of_our_binary() {
        let from = create_official_folder(&KUBERNETES_PROGRAMS);
        let program = &find_group("kube").programs[0];
        let files: Vec<_> = program.installed_files(from.path(), Some(from.path())).into_iter().collect();
        let expected: Vec<_> = KUBERNETES_PROGRAMS.map(|name| (format!("bin/{name}"), from.path().join(name))).into();
        assert_eq!(files, expected);
        let built = program.installed_files(Path::new("/built"), Some(from.path()));
        assert_eq!(built.len(), 7);
        assert!(built.iter().all(|(_, file)| file == Path::new("/built/kube")));
    }
}
