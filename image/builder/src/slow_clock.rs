//! Slows the clock of an emulated machine down, so that it seems to have faster processors.
//!
//! An idle control plane probes, polls and renews at fixed intervals. Emulated on a slow host, that alone takes both
//! processors; requests then time out, and their retries take more. QEMU derives all its timers from the host's clock,
//! which libfaketime scales, so the guest's clocks and its watchdog stay consistent with each other.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};

use crate::cache::{Cache, CacheKey, EntryCheck};
use crate::host;

const LIBRARY: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1";
/// The guest's seconds in one of the host. Every wait in the guest takes longer by its inverse.
const RATE: f64 = 0.25;
/// A time server would set the clock forward again and again.
pub(crate) const KERNEL_PARAMETER: &str = "systemd.mask=systemd-timesyncd.service";

/// A copy of libfaketime that programs of the tools tree can load: they don't see the host's `/usr`.
#[derive(Debug, Clone)]
pub struct SlowClock(PathBuf);

impl SlowClock {
    /// Installs the library, and copies it to the cache.
    ///
    /// # Errors
    /// The package can't be installed, or the cache can't be written.
    pub fn install(cache: &Cache) -> Result<Self> {
        host::ensure_packages(&["libfaketime"])?;
        let key = CacheKey::builder("libfaketime 1").files("library", Path::new(LIBRARY))?.finish();
        let name = "libfaketime.so";
        let folder = cache.get_or_create("libfaketime", &key, EntryCheck::Content, |folder| {
            fs::copy(LIBRARY, folder.join(name)).map(drop).with_context(|| format!("Cannot copy {LIBRARY}"))
        })?;
        Ok(Self(folder.join(name)))
    }

    /// Returns how long `guest_time` takes by the host's clock.
    pub(crate) fn to_host_time(guest_time: Duration) -> Duration {
        guest_time.div_f64(RATE)
    }

    /// Returns QEMU's environment variables.
    pub(crate) fn list_variables(&self) -> Vec<String> {
        vec![
            format!("LD_PRELOAD={}", self.0.display()),
            format!("FAKETIME=+0 x{RATE}"),
            // The library would parse the rate again every ten seconds.
            "FAKETIME_CACHE_DURATION=86400".to_owned(),
        ]
    }
}

/// Removes what libfaketime leaves behind if its process is killed. A later process with that ID would not start.
pub(crate) fn remove_shared_memory(process_id: u32) {
    for name in ["faketime_shm", "sem.faketime_sem"] {
        // After a normal end, or without the library, there is nothing to remove.
        let _ = fs::remove_file(format!("/dev/shm/{name}_{process_id}"));
    }
}
