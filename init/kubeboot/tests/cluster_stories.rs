//! Drives the decisions about leases, trials, records and etcd's members together, through stories that seeds draw.
//!
//! The decisions are those of `model` and `protocol`. The programs that call them are imitated, each with the name of
//! its original. Minor upgrades, OS images, budgets and fencing are left out.
//!
//! `STORY_SEED=7 cargo test --profile tools --workspace --test cluster_stories -- --nocapture` tells one story.
//! `STORY_COUNT` runs more stories.
#![allow(clippy::disallowed_methods, reason = "a test that is told its seed by the environment")]

#[path = "cluster_stories/agent.rs"]
mod agent;
#[path = "cluster_stories/ending.rs"]
mod ending;
#[path = "cluster_stories/events.rs"]
mod events;
#[path = "cluster_stories/machine.rs"]
mod machine;
#[path = "cluster_stories/membership.rs"]
mod membership;
#[path = "cluster_stories/trials.rs"]
mod trials;
#[path = "cluster_stories/world.rs"]
mod world;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::world::{Reached, Story, World};

const STORIES: u64 = 2000;
const THREADS: usize = 4;
/// How many stories must reach each state. Promises hold easily in stories in which nothing happens.
const COVERAGE: [(Reached, usize); 17] = [
    (Reached::ReleaseOnAllNodes, 100),
    (Reached::RevisionOnAllNodes, 100),
    (Reached::BadReleaseCondemned, 50),
    (Reached::BadRevisionTried, 50),
    (Reached::TrialInterrupted, 20),
    (Reached::ReleaseRolledBack, 20),
    (Reached::TwoWorkersAtOnce, 50),
    (Reached::WriteConflict, 50),
    (Reached::MachineAdmitted, 100),
    (Reached::AdmissionRefused, 50),
    (Reached::AddressTaken, 5),
    (Reached::LearnerPromoted, 100),
    (Reached::MemberRemoved, 50),
    (Reached::RemovalRefusedForQuorum, 3),
    (Reached::SnapshotRestored, 50),
    (Reached::QuorumRecovered, 3),
    (Reached::RolloutBlocked, 20),
];

fn read_variable(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().expect("a number"))
}

fn run_story(seed: u64) -> Story {
    let mut world = World::new(seed);
    let result = catch_unwind(AssertUnwindSafe(|| {
        world.run_events();
        world.run_ending();
    }));
    world.ensure(result.is_ok(), "nothing panics");
    world.story
}

fn run_stories(count: u64) -> Vec<Story> {
    std::thread::scope(|scope| {
        let run_share = move |first: u64| (first..count).step_by(THREADS).map(run_story).collect::<Vec<_>>();
        let threads: Vec<_> = (0..THREADS as u64).map(|first| scope.spawn(move || run_share(first))).collect();
        threads.into_iter().flat_map(|thread| thread.join().expect("a share of the stories")).collect()
    })
}

/// Tells the shortest story for each promise that was broken.
fn describe_failures(stories: &[Story]) -> String {
    let mut groups: BTreeMap<&str, Vec<&Story>> = BTreeMap::new();
    for (promise, story) in stories.iter().filter_map(|story| Some((story.broken?, story))) {
        groups.entry(promise).or_default().push(story);
    }
    let mut text = String::new();
    for (promise, mut group) in groups {
        group.sort_by_key(|story| story.steps.len());
        text += &format!("\n{} stories break the promise that {promise}. The shortest:\n{}", group.len(), group[0]);
    }
    text
}

#[test]
fn seeded_stories_keep_the_promises() {
    if let Some(story) = read_variable("STORY_SEED").map(run_story) {
        println!("{story}");
        assert_eq!(story.broken, None);
        return;
    }
    let stories = run_stories(read_variable("STORY_COUNT").unwrap_or(STORIES).max(STORIES));
    let mut counts: BTreeMap<Reached, usize> = BTreeMap::new();
    stories.iter().flat_map(|story| &story.reached).for_each(|state| *counts.entry(*state).or_default() += 1);
    println!("Of {} stories, so many have reached each state: {counts:#?}", stories.len());
    let failures = describe_failures(&stories);
    assert!(failures.is_empty(), "{failures}");
    let rare: Vec<_> = COVERAGE.iter().filter(|(state, least)| counts.get(state).unwrap_or(&0) < least).collect();
    assert!(rare.is_empty(), "too few stories have reached these states: {rare:?}");
}

#[test]
fn same_seed_gives_the_same_story() {
    (0..10).for_each(|seed| assert_eq!(run_story(seed).steps, run_story(seed).steps));
}
