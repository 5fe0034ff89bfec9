//! Changes the kubeconfig that kubectl reads.

use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use model::kubernetes::kubeconfig_merge::MergeError;
use zeroize::Zeroizing;

use crate::sys::error::{Context, HostError};
use crate::sys::user_folders::{create_private_folder, read_folder_variable};
use crate::sys::{files, wait};

const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the file to which kubectl would add an entry: of those in `KUBECONFIG` the first that exists or else the
/// last, and without that variable `~/.kube/config`.
///
/// # Errors
/// Neither `KUBECONFIG` nor `HOME` is set.
pub fn locate_kubeconfig() -> Result<PathBuf, HostError> {
    let list = std::env::var_os("KUBECONFIG").unwrap_or_default();
    let listed: Vec<PathBuf> = std::env::split_paths(&list).filter(|path| !path.as_os_str().is_empty()).collect();
    let chosen = listed.iter().find(|path| files::exists(path)).or(listed.last()).cloned();
    let chosen = chosen.or_else(|| Some(read_folder_variable("HOME")?.join(".kube/config")));
    Ok(std::path::absolute(chosen.ok_or_else(|| HostError::unexpected("neither KUBECONFIG nor HOME is set"))?)?)
}

/// Replaces the file with the text that `change` makes of it, if it makes one. A missing file counts as empty.
///
/// # Errors
/// The file can't be read, changed or written. It is then as before.
pub fn update_kubeconfig(
    path: &Path,
    change: impl FnOnce(&str) -> Result<Option<Zeroizing<String>>, MergeError>,
) -> Result<(), HostError> {
    path.parent().filter(|folder| !folder.as_os_str().is_empty()).map_or(Ok(()), create_private_folder)?;
    let lock = take_lock(path)?;
    let update = || {
        let target = files::resolve_file(path).unwrap_or_else(|| path.to_owned());
        if files::exists(&target) && !target.is_file() {
            return Err(HostError::unexpected("it is not a regular file"));
        }
        let bytes = Zeroizing::new(files::read_optional(&target)?.unwrap_or_default());
        let text = str::from_utf8(&bytes).map_err(|_| HostError::unexpected("it is not UTF-8 text"))?;
        let changed = change(text).map_err(HostError::unexpected)?;
        Ok(changed.map_or(Ok(()), |text| files::write_atomic(&target, text.as_bytes(), 0o600))?)
    };
    let result = update().context(path.display());
    result.and(std::fs::remove_file(&lock).context(lock.display()))
}

/// Creates the file by which kubectl keeps other writers out (client-go, `clientcmd.ModifyConfig`).
fn take_lock(path: &Path) -> Result<PathBuf, HostError> {
    let lock = path.with_added_extension("lock");
    let create = || match File::create_new(&lock) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            Err("it exists; remove it if no kubectl runs".to_owned())
        }
        result => Ok(result),
    };
    let created = wait::wait_until(&format!("the lock {}", lock.display()), LOCK_TIMEOUT, LOCK_TIMEOUT / 50, create)?;
    created.context(lock.display()).map(|_| lock.clone())
}

#[cfg(test)]
mod tests {
    use crate::admin::client::kubeconfig_file::*;

    #[test]
    fn link_stays_a_link_and_a_failed_change_leaves_no_trace() {
        let folder = tempfile::tempdir().unwrap();
        let (link, file) = (folder.path().join("config"), folder.path().join("real"));
        std::fs::write(&file, "old").unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        assert!(update_kubeconfig(&link, |_| Err(MergeError::Unwritable)).is_err());
        update_kubeconfig(&link, |text| Ok(Some(format!("{text}, new").into()))).unwrap();
        assert_eq!(std::fs::read_to_string(&file).unwrap(), "old, new");
        assert_eq!(files::list_file_names(folder.path()), ["config", "real"]);
        assert!(link.is_symlink());
    }
}
