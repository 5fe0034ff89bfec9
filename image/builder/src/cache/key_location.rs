//! Which folder holds the keys that sign what a cache builds.

use std::path::PathBuf;

/// Names another folder for the keys.
pub(crate) const FOLDER_VARIABLE: &str = "KUBEBOOT_SIGNING_KEYS";

/// Names a file with one secret key, as CI systems provide secrets.
pub(crate) const SECRET_FILE_VARIABLE: &str = "KUBEBOOT_SIGNING_KEY_FILE";

/// Where the signing keys are.
#[derive(Debug, Clone)]
pub struct KeyLocation {
    pub(crate) folder: PathBuf,
    /// Whether the user has named the folder.
    pub(crate) is_chosen: bool,
    /// If set, this key signs, and the folder provides only the public keys.
    pub(crate) secret_file: Option<PathBuf>,
}

impl KeyLocation {
    /// Reads the user's choice. Returns none if there is neither a choice nor a home folder.
    #[must_use]
    pub fn from_environment() -> Option<Self> {
        let read = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        let data = read("XDG_DATA_HOME").or_else(|| Some(read("HOME")?.join(".local/share")));
        let chosen = read(FOLDER_VARIABLE);
        Some(Self {
            is_chosen: chosen.is_some(),
            folder: chosen.or_else(|| Some(data?.join("kubeboot/keys")))?,
            secret_file: read(SECRET_FILE_VARIABLE),
        })
    }

    /// A default folder at this path.
    #[must_use]
    pub fn at(folder: PathBuf) -> Self {
        Self { folder, is_chosen: false, secret_file: None }
    }
}
