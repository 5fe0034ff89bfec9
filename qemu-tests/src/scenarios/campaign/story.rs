//! Stories: which events happen when. A seed draws them, and their text can be edited and replayed.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context, Error, Result, bail, ensure};

use super::events::{ADMIN_EVENTS, Event, FAULTS};
use crate::random::SeededRandom;
use crate::timeout::limit_wait;

/// No step begins later than this, or lasts longer.
const MAX_SECONDS: u64 = 3600;

/// One event of a story.
#[derive(Clone, Copy)]
pub(super) struct Step {
    /// Seconds after the story's start.
    pub(super) start: u64,
    pub(super) event: &'static Event,
    /// Chooses among the machines that the event can happen to.
    pub(super) machine: usize,
    /// How long a fault lasts.
    pub(super) seconds: u64,
    /// One of the event's variants.
    pub(super) variant: &'static str,
}

impl Step {
    /// No fault outlasts the time limit of a scenario.
    pub(super) fn duration(&self) -> Duration {
        limit_wait(Duration::from_secs(self.seconds))
    }
}

impl fmt::Display for Step {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { start, event, machine, seconds, variant } = self;
        write!(formatter, "at {start} {} {variant} on {machine} for {seconds}", event.name)
    }
}

impl FromStr for Step {
    type Err = Error;

    fn from_str(line: &str) -> Result<Self> {
        let words: Vec<_> = line.split_whitespace().collect();
        let ["at", start, name, variant, "on", machine, "for", seconds] = words[..] else {
            bail!("expected: at SECONDS EVENT VARIANT on MACHINE for SECONDS");
        };
        let events = || ADMIN_EVENTS.iter().chain(FAULTS);
        let event = events().find(|event| event.name == name).with_context(|| {
            format!("there is no event {name:?}, only {}", events().map(|it| it.name).collect::<Vec<_>>().join(", "))
        })?;
        let variant = event.variants.iter().find(|known| **known == variant);
        let variant = variant.with_context(|| {
            let mut variants = event.variants.to_vec();
            variants.dedup();
            format!("{name} has the variants {}", variants.join(", "))
        })?;
        let parse = |word: &str, text: &str| {
            text.parse::<u64>().ok().with_context(|| format!("expected a whole number after {word:?}, found {text:?}"))
        };
        let (start, seconds) = (parse("at", start)?, parse("for", seconds)?);
        ensure!(u64::max(start, seconds) <= MAX_SECONDS, "a time can be at most {MAX_SECONDS} seconds");
        Ok(Self { start, event, machine: parse("on", machine)?.try_into()?, seconds, variant })
    }
}

/// Events that may overlap. The promises are checked after the last one.
#[derive(Clone)]
pub(super) struct Story(pub(super) Vec<Step>);

impl fmt::Display for Story {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|step| writeln!(formatter, "{step}"))
    }
}

/// Parses a step on each line. An empty line ends a story, and `#` begins a comment.
pub(super) fn parse_stories(text: &str) -> Result<Vec<Story>> {
    let mut stories = vec![Story(Vec::new())];
    for (number, line) in (1..).zip(text.trim_start_matches('\u{feff}').lines()) {
        let step = line.split('#').next().unwrap_or_default().trim();
        if line.trim().is_empty() {
            stories.push(Story(Vec::new()));
        } else if let Some(story) = stories.last_mut().filter(|_| !step.is_empty()) {
            story.0.push(step.parse().with_context(|| format!("line {number} is {step:?}"))?);
        }
    }
    stories.retain(|story| !story.0.is_empty());
    ensure!(!stories.is_empty(), "it has no event");
    Ok(stories)
}

/// Deals all cards before any comes again, so that a short campaign has every kind too.
struct Deck<T>(Vec<T>);

impl<T: Copy> Deck<T> {
    fn draw(&mut self, random: &mut SeededRandom, all: impl Iterator<Item = T>) -> Option<T> {
        if self.0.is_empty() {
            self.0.extend(all);
            random.shuffle(&mut self.0);
        }
        self.0.pop()
    }
}

/// The endless series of a seed's stories. They do not depend on what happens in them.
pub(super) struct DrawnStories {
    random: SeededRandom,
    admin_events: Deck<&'static Event>,
    faults: Deck<&'static Event>,
}

impl DrawnStories {
    pub(super) fn new(seed: u64) -> Self {
        Self { random: SeededRandom::new(seed), admin_events: Deck(Vec::new()), faults: Deck(Vec::new()) }
    }
}

impl Iterator for DrawnStories {
    type Item = Story;

    fn next(&mut self) -> Option<Story> {
        let random = &mut self.random;
        let mut events = Vec::new();
        for _ in 0..random.choose(&[1, 2, 2]) {
            events.push(self.admin_events.draw(random, ADMIN_EVENTS.iter())?);
        }
        for _ in 0..random.choose(&[2, 3, 4, 5]) {
            events.push(self.faults.draw(random, FAULTS.iter())?);
        }
        random.shuffle(&mut events);
        let mut next_start = 0;
        let steps = events.into_iter().map(|event| {
            let start = next_start;
            next_start += random.choose(&[0, 0, 3, 10, 20, 45]);
            let (machine, seconds) = (random.choose(&[0, 1, 2, 3]), random.choose(&[5, 20, 45, 90]));
            Step { start, event, machine, seconds, variant: random.choose(event.variants) }
        });
        Some(Story(steps.collect()))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn render(stories: impl IntoIterator<Item = Story>) -> String {
        stories.into_iter().map(|story| story.to_string()).collect::<Vec<_>>().join("\n")
    }

    #[test]
    fn seed_chooses_the_stories_and_their_text_replays_them() {
        let draw = |seed| render(DrawnStories::new(seed).take(30));
        assert_eq!(draw(7), draw(7));
        assert_ne!(draw(7), draw(8));
        assert_eq!(render(parse_stories(&draw(7)).unwrap()), draw(7));
        let edited = format!("\u{feff}# shorter\r\n{}", draw(7).replace('\n', " \r\n"));
        assert_eq!(render(parse_stories(&edited).unwrap()), draw(7));
    }

    #[test]
    fn few_stories_have_every_event() {
        let count = ADMIN_EVENTS.len().max(FAULTS.len());
        let names: BTreeSet<_> =
            DrawnStories::new(1).take(count).flat_map(|story| story.0).map(|step| step.event.name).collect();
        assert_eq!(names.len(), ADMIN_EVENTS.len() + FAULTS.len());
    }

    #[test]
    fn mistake_is_named_with_its_line() {
        for (text, expected) in [
            ("\nat 0 flood short on 0 for 5", "line 2"),
            ("at 0 flood short on 0 for 5", "power-cut"),
            ("at 0 power-cut long on 0 for 5", "has the variants short, all, stays-off"),
            ("at 0 power-cut short on worker for 5", r#"number after "on", found "worker""#),
            ("at 0 power-cut short on 0 for 99999", "at most 3600"),
            ("power-cut", "expected: at SECONDS"),
            ("# nothing", "no event"),
        ] {
            let error = format!("{:#}", parse_stories(text).err().unwrap());
            assert!(error.contains(expected), "{error}");
        }
    }
}
