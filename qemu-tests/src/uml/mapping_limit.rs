//! Raises the host's limit of memory mappings for each process, `vm.max_map_count`.
//!
//! A guest's process is a process of the host, which needs up to one mapping for each of its pages. At the limit, the
//! host refuses the next mapping, and user-mode Linux 7.2 overlooks the error. The thread then repeats one page fault
//! without end. An API server under load reaches the kernel's default of 65530, and answers nobody until it is killed.

use std::fs;

use anyhow::{Context, Result};

const LIMIT_PATH: &str = "/proc/sys/vm/max_map_count";
/// One mapping for each page of 4 GiB. Newer releases of Debian and Ubuntu have this limit anyway.
const NEEDED_MAPPINGS: u64 = 1 << 20;

/// Raises the limit until the host's next boot, if it is lower than machines need. Prints what it has changed, or why
/// it can't. Most scenarios stay below the default, so they run in either case.
pub fn raise_mapping_limit() {
    match raise_limit_at(LIMIT_PATH) {
        Ok(None) => {}
        Ok(Some(before)) => println!("vm.max_map_count of this host was {before}, and is {NEEDED_MAPPINGS} now"),
        Err(error) => println!(
            "warning: {error:#}. An API server under load may stand still. Fix: on the host, run sysctl \
             vm.max_map_count={NEEDED_MAPPINGS}"
        ),
    }
}

/// Returns the former limit if it was raised.
fn raise_limit_at(path: &str) -> Result<Option<u64>> {
    let text = fs::read_to_string(path).with_context(|| format!("can't read {path}"))?;
    let limit: u64 = text.trim().parse().with_context(|| format!("expected a number in {path}, found {text:?}"))?;
    if limit >= NEEDED_MAPPINGS {
        return Ok(None);
    }
    fs::write(path, NEEDED_MAPPINGS.to_string()).with_context(|| format!("can't raise {path} from {limit}"))?;
    Ok(Some(limit))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_is_raised_and_never_lowered() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (before, raised_from, after) in [("65530\n", Some(65530), "1048576"), ("2000000\n", None, "2000000\n")] {
            fs::write(&file, before).unwrap();
            assert_eq!(raise_limit_at(file.path().to_str().unwrap()).unwrap(), raised_from);
            assert_eq!(fs::read_to_string(&file).unwrap(), after);
        }
    }
}
