//! Reads release files, the keys that may sign them, and the description of the OS image.

use std::fs::File;
use std::io::{self};
use std::path::Path;

use model::paths;
use model::release::{self, ReleaseKeys, ReleaseReadError, ReleaseVersion, VerifiedRelease};
use serde::Deserialize;

use crate::host::error::HostError;
use crate::host::files;
use crate::host::root::SystemRoot;

/// Maximum number of files below [`paths::RELEASES`] that are examined. Two slots use one each; interrupted stagings
/// may have left more.
const MAX_RELEASE_FILES: usize = 64;

/// Opens a release file and verifies its trailer, manifest and signature.
///
/// # Errors
/// The file can't be read, or is not a release that a trusted key signed.
pub fn open_release(path: &Path, keys: &ReleaseKeys) -> Result<VerifiedRelease, ReleaseReadError> {
    release::read_release(&mut File::open(path)?, keys)
}

/// Returns the highest `lowest_allowed` of the valid releases on `/var`. A machine whose slot table is damaged needs
/// this: no record says which releases were committed, so all of them count.
///
/// # Errors
/// The directory exists and can't be listed.
pub fn find_lowest_allowed_release(root: &SystemRoot, keys: &ReleaseKeys) -> io::Result<Option<ReleaseVersion>> {
    let folder = root.path(paths::RELEASES);
    if !files::exists(&folder) {
        return Ok(None);
    }
    let mut release_files = files::list_directory(&folder)?;
    release_files.truncate(MAX_RELEASE_FILES);
    Ok(release_files
        .iter()
        .filter_map(|path| open_release(path, keys).ok())
        .map(|release| release.manifest.lowest_allowed)
        .max())
}

/// Reads the release keys that the image trusts.
///
/// # Errors
/// A message: the file is missing, contains no key, or has an invalid line.
pub fn load_release_keys(root: &SystemRoot) -> Result<ReleaseKeys, HostError> {
    let describe_error = |error: HostError| error.context(paths::RELEASE_KEYS).advise("Fix: rebuild the image");
    let text = std::fs::read_to_string(root.path(paths::RELEASE_KEYS)).map_err(|error| describe_error(error.into()))?;
    ReleaseKeys::parse(&text).map_err(|error| describe_error(HostError::unexpected(error)))
}

/// The description of an OS image, in [`paths::OS_IMAGE_INFO`].
#[derive(Debug, Deserialize)]
struct OsImageInfo {
    /// The interface level, see [`model::release::manifest::OsLevelRange`].
    level: u32,
    /// Whether people can log in. Only the debug image allows it.
    #[serde(default)]
    shell: bool,
}

/// Returns the interface level of the OS image.
///
/// # Errors
/// A message: the file is missing, or has no `level`.
pub fn read_os_level(root: &SystemRoot) -> Result<u32, HostError> {
    read_os_image_info(root).map(|os| os.level)
}

/// Returns whether people can log in on this image. False if its description is missing or does not say so.
pub fn has_shell(root: &SystemRoot) -> bool {
    read_os_image_info(root).is_ok_and(|os| os.shell)
}

fn read_os_image_info(root: &SystemRoot) -> Result<OsImageInfo, HostError> {
    let describe_error = |error: HostError| error.context(paths::OS_IMAGE_INFO).advise("Fix: rebuild the image");
    let text =
        std::fs::read_to_string(root.path(paths::OS_IMAGE_INFO)).map_err(|error| describe_error(error.into()))?;
    toml::from_str(&text).map_err(|error| describe_error(HostError::unexpected(error.message())))
}
