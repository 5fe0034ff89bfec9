//! What all scenarios that test the same release share: the image, the backends, the admin key, and the disk of
//! a bootstrapped machine.

use std::collections::BTreeMap;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context, Result};
use image_builder::admin_key::AdminKeyPair;
use image_builder::kubeboot_binary::BuildProfile;

use crate::machine::Backend;
use crate::test_image::{TestImage, TestRelease};

/// A lab for each release that a run tests.
pub type Labs = BTreeMap<TestRelease, Arc<Lab>>;

/// What a run prepares once for each release.
pub struct Lab {
    /// The factory release in its image.
    pub release: TestRelease,
    /// The disk image under test.
    pub image: PathBuf,
    /// The version of Kubernetes in the image: `1.37.2`.
    pub kubernetes_version: String,
    /// The kinds of machines on which the image can run.
    pub backends: Vec<Box<dyn Backend>>,
    /// The admin of every cluster of the run.
    pub admin: AdminKeyPair,
    /// Path of the tested release's kubectl.
    pub kubectl: PathBuf,
    /// Path of the tested release's kubeboot, for commands that administer clusters over the network.
    pub kubeboot: PathBuf,
    /// How that kubeboot was compiled.
    pub profile: BuildProfile,
    /// Folder for the machines' files; removed at the end.
    pub folder: PathBuf,
    /// Folder for the files of scenarios with large disks. It is never in memory, and is removed at the end.
    pub large_disk_folder: PathBuf,
    /// Disk of a machine that was bootstrapped, became Ready and was shut down. It is created when first needed.
    bootstrapped_disk: Mutex<Option<PathBuf>>,
    /// For each first boot of a founder, the time until Ready divided by the time until kubeboot's first unit
    /// started.
    boot_time_ratios: Mutex<Vec<f64>>,
}

impl Lab {
    /// Creates a lab and its folder.
    ///
    /// # Errors
    /// The folder or the admin key can't be created.
    pub fn new(
        release: TestRelease,
        test_image: &TestImage,
        backends: Vec<Box<dyn Backend>>,
        folder: PathBuf,
        large_disk_folder: PathBuf,
    ) -> Result<Self> {
        std::fs::create_dir_all(&folder).with_context(|| format!("can't create {}", folder.display()))?;
        let kubectl = folder.join("kubectl");
        symlink(&test_image.kube_binary, &kubectl).with_context(|| format!("can't create {}", kubectl.display()))?;
        Ok(Self {
            release,
            image: test_image.image.disk(),
            kubernetes_version: test_image.kubernetes_version.clone(),
            backends,
            admin: AdminKeyPair::generate()?,
            kubectl,
            kubeboot: test_image.kubeboot_binary.clone(),
            profile: test_image.profile,
            folder,
            large_disk_folder,
            bootstrapped_disk: Mutex::new(None),
            boot_time_ratios: Mutex::new(Vec::new()),
        })
    }

    /// Records the ratio of one boot (see [`Lab::boot_time_ratios()`]).
    pub fn record_boot_time(&self, ratio: f64) {
        self.boot_time_ratios.lock().unwrap_or_else(PoisonError::into_inner).push(ratio);
    }

    /// Returns, for each recorded boot, the time until Ready divided by the time until kubeboot's first unit
    /// started. The order has no meaning.
    #[must_use]
    pub fn boot_time_ratios(&self) -> Vec<f64> {
        self.boot_time_ratios.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the disk of a bootstrapped machine, to be copied. If it does not exist yet, `bootstrap` creates it
    /// while other callers wait.
    ///
    /// # Errors
    /// `bootstrap` failed. The next caller tries again.
    pub fn bootstrapped_disk(&self, bootstrap: impl FnOnce(&Path) -> Result<()>) -> Result<PathBuf> {
        let mut bootstrapped = self.bootstrapped_disk.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(disk) = &*bootstrapped {
            return Ok(disk.clone());
        }
        let disk = self.folder.join("bootstrapped.raw");
        bootstrap(&disk).context("can't bootstrap the machine that scenarios start from")?;
        *bootstrapped = Some(disk.clone());
        Ok(disk)
    }
}
