//! The scenarios: tests of kubeboot on virtual machines.

use crate::scenario::Scenario;

mod admin;
mod attacks;
mod bad_input;
mod bootstrap;
mod control_planes;
mod damage;
mod discovery;
pub(crate) mod join;
mod join_rejections;
mod power_cut;
mod preflight;
mod prompt;
mod reboot;
mod releases;
mod reset;
mod secrets;
mod upgrade;
mod var_partition;
mod workload;

pub use power_cut::POWER_CUT_SCENARIO;
pub use workload::{PRIVILEGED_NAMESPACE, run_on_only_node};

/// Returns all scenarios, the longest first, so that a parallel run ends earlier.
#[must_use]
pub fn list_all() -> Vec<&'static Scenario> {
    [
        // The first scenario that needs a bootstrapped machine creates it, and the others wait. These come first, while
        // the scenarios below can use the time.
        reboot::SCENARIOS,
        bootstrap::SCENARIOS,
        control_planes::SCENARIOS,
        join::SCENARIOS,
        upgrade::SCENARIOS,
        discovery::SCENARIOS,
        join_rejections::SCENARIOS,
        admin::SCENARIOS,
        attacks::SCENARIOS,
        releases::SCENARIOS,
        reset::SCENARIOS,
        damage::SCENARIOS,
        power_cut::SCENARIOS,
        var_partition::SCENARIOS,
        prompt::SCENARIOS,
        preflight::SCENARIOS,
        bad_input::SCENARIOS,
    ]
    .into_iter()
    .flatten()
    .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scenario_names_are_unique_and_capitalized() {
        let mut names: Vec<_> = list_all().iter().map(|scenario| scenario.name).collect();
        assert!(names.iter().all(|name| name.starts_with(char::is_uppercase) && !name.contains('\'')), "{names:?}");
        names.sort_unstable();
        let count = names.len();
        names.dedup();
        assert_eq!(names.len(), count);
    }
}
