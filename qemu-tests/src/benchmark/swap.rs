//! Measures a lone control plane's live swap, as a multiple of the same machine's first boot.

use std::time::Instant;

use anyhow::Result;

use crate::lab::Lab;
use crate::machine::Backend;
use crate::runner;
use crate::scenario::{ONE_MACHINE, TestEnvironment};
use crate::scenarios::measure_boot_and_swap;

/// Boots a founder, and lets it take another build. Prints both times and their ratio, and keeps the machine's logs.
///
/// # Errors
/// The machine does not become Ready, or does not commit the build.
pub fn measure_swap(lab: &Lab, backend: &dyn Backend, seed: u64) -> Result<()> {
    let mut env = TestEnvironment::new(lab, backend, ONE_MACHINE, lab.folder.join("swap"), seed)?;
    let start = Instant::now();
    let seconds = measure_boot_and_swap(&mut env);
    let logs = runner::save_logs(&env.folder, start.elapsed())?;
    println!("timeline, journal and pod logs of the boot and the swap: {}", logs.display());
    let (boot, swap) = seconds?;
    println!("until all checks pass: the first boot {boot:.1} s, the live swap {swap:.1} s, ratio {:.2}", swap / boot);
    Ok(())
}
