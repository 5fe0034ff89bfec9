//! What happened in a campaign, for people to read, and the counts for its summary.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display};
use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::sync::Mutex;
use std::time::Instant;

use anyhow::{Context, Result};

use super::lock;

/// What kubeboot promises, whatever happens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Promise {
    /// The clients' history is linearizable.
    History,
    /// No flushed line of a volume is lost, unless a command has named the volume.
    Volumes,
    /// `status --cluster` is true in both directions.
    Status,
    /// The cluster heals by itself, or by the printed fixes.
    Fixes,
    /// No good release is condemned, no bad revision spreads, and the policy holds.
    Guards,
}

/// The counts of a campaign.
#[derive(Debug, Default)]
pub(super) struct Tally {
    pub(super) stories: usize,
    /// How often each event took effect.
    pub(super) events: BTreeMap<&'static str, usize>,
    /// The fixes that were carried out and worked, with placeholders for names and addresses.
    pub(super) fixes: BTreeSet<String>,
    pub(super) broken_promises: Vec<String>,
}

impl Tally {
    pub(super) fn add(&mut self, other: Self) {
        self.stories += other.stories;
        other.events.into_iter().for_each(|(name, count)| *self.events.entry(name).or_default() += count);
        self.fixes.extend(other.fixes);
        self.broken_promises.extend(other.broken_promises);
    }
}

/// With `{:#}`, the broken promises are only counted.
impl Display for Tally {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let events: Vec<_> = self.events.iter().map(|(name, count)| format!("{name} {count}")).collect();
        let total: usize = self.events.values().sum();
        writeln!(formatter, "Stories: {}. Events: {total} ({})", self.stories, events.join(", "))?;
        writeln!(formatter, "Printed fixes that were carried out and worked: {}", self.fixes.len())?;
        self.fixes.iter().try_for_each(|fix| writeln!(formatter, "  {fix}"))?;
        write!(formatter, "Broken promises: {}", self.broken_promises.len())?;
        if formatter.alternate() {
            return Ok(());
        }
        self.broken_promises.iter().try_for_each(|text| write!(formatter, "\n  {}", text.replace('\n', "\n    ")))
    }
}

/// The record of one cluster. It prints each entry, and appends it to `timeline.log`.
pub(super) struct Timeline {
    start: Instant,
    file: Mutex<File>,
    pub(super) tally: Mutex<Tally>,
}

impl Timeline {
    pub(super) fn create(folder: &Path) -> Result<Self> {
        let path = folder.join("timeline.log");
        let file = File::create(&path).with_context(|| format!("can't create {}", path.display()))?;
        Ok(Self { start: Instant::now(), file: Mutex::new(file), tally: Mutex::default() })
    }

    /// Returns the time of an entry that is made now.
    pub(super) fn format_time(&self) -> String {
        let seconds = self.start.elapsed().as_secs();
        format!("{:>3}:{:02}", seconds / 60, seconds % 60)
    }

    pub(super) fn note(&self, text: impl Display) {
        let entry = format!("{} {}", self.format_time(), text.to_string().trim_end().replace('\n', "\n         "));
        println!("{entry}");
        // The entry was printed, so a failed write loses little.
        let _ = writeln!(lock(&self.file), "{entry}");
    }

    /// Notes that a promise is broken. The campaign goes on, and fails at its end.
    pub(super) fn report_broken(&self, promise: Promise, text: impl Display) {
        let text = format!("BROKEN {promise:?}: {text:#}");
        self.note(&text);
        let mut tally = lock(&self.tally);
        let text = format!("story {}: {text}", tally.stories);
        tally.broken_promises.push(text);
    }

    /// Notes that a printed fix was carried out, and that the cluster was whole afterwards.
    pub(super) fn count_fix(&self, fix: String) {
        lock(&self.tally).fixes.insert(fix);
    }
}
