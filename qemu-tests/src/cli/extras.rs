//! Chooses the extra scenarios of a run: first those about the paths that changed, then others by the seed.

use std::collections::BTreeSet;

use crate::random::SeededRandom;
use crate::scenario::{Scenario, Schedule};
use crate::scenarios::{self, ScenarioGroup};

/// How many minutes of extras a run selects, measured on one of two busy processors. The longest extra just fits.
const EXTRA_MINUTES: u32 = 14;

/// Returns the extras in the order in which they should run.
pub(super) fn choose_extras(changed_paths: &BTreeSet<String>, seed: u64) -> Vec<&'static Scenario> {
    let is_changed = |group: &&ScenarioGroup| {
        group.paths.iter().any(|prefix| changed_paths.iter().any(|path| path.starts_with(prefix)))
    };
    let (affected, others): (Vec<_>, Vec<_>) = scenarios::GROUPS.iter().partition(is_changed);
    let mut minutes = EXTRA_MINUTES;
    let fits = |scenario: &&Scenario| match scenario.schedule {
        Schedule::Extra(duration) if duration <= minutes => {
            minutes -= duration;
            true
        }
        _ => false,
    };
    [affected, others].iter().flat_map(|groups| shuffle_extras(groups, seed)).filter(fits).collect()
}

fn shuffle_extras(groups: &[&ScenarioGroup], seed: u64) -> Vec<&'static Scenario> {
    let all = groups.iter().flat_map(|group| group.scenarios);
    let mut order: Vec<_> = all.filter(|scenario| matches!(scenario.schedule, Schedule::Extra(_))).collect();
    // The longest scenarios fit only in the first place, so the scenarios take that place in turn.
    if let Some(first) = seed.checked_rem(order.len() as u64).and_then(|index| usize::try_from(index).ok()) {
        order.swap(0, first);
        SeededRandom::new(seed).shuffle(&mut order[1..]);
    }
    order
}

#[cfg(test)]
mod tests {
    use super::*;

    fn choose(paths: &[&str], seed: u64) -> Vec<&'static str> {
        let paths = paths.iter().map(ToString::to_string).collect();
        choose_extras(&paths, seed).iter().map(|scenario| scenario.name).collect()
    }

    #[test]
    fn same_seed_chooses_the_same_and_every_extra_gets_its_turn() {
        assert_eq!(choose(&[], 7), choose(&[], 7));
        assert_ne!(choose(&[], 7), choose(&[], 8));
        let chosen: BTreeSet<_> = (0..100).flat_map(|seed| choose(&[], seed)).collect();
        for scenario in scenarios::list_all() {
            let is_extra = matches!(scenario.schedule, Schedule::Extra(_));
            assert_eq!(chosen.contains(scenario.name), is_extra, "{}", scenario.name);
        }
    }

    #[test]
    fn changed_path_comes_before_the_seed() {
        for seed in 0..20 {
            let chosen = choose(&["README.md", "init/model/src/preflight/mod.rs"], seed);
            let count = chosen.iter().take_while(|name| name.to_lowercase().contains("preflight")).count();
            assert!(count >= 6 && chosen.len() > count, "{chosen:?}");
            assert_eq!(choose(&["docs/internals/mesh.md"], seed), choose(&[], seed));
        }
    }
}
