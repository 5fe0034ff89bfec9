//! Add-ons that the admin has switched off, and that therefore promise nothing.

use std::sync::atomic::AtomicBool;

use model::kubernetes::addons::view::AddOnList;

use crate::scenarios::campaign::cluster::Cluster;
use crate::scenarios::campaign::lock;

/// Whether a command line switches this add-on on or off.
pub(in crate::scenarios::campaign::promises) fn names_addon(line: &str, addon: &str) -> bool {
    ["enable", "disable"].iter().any(|verb| line.contains(&format!("addon {verb} {addon}")))
}

/// Whether the add-on may be off by the admin's will. A restore can undo a command, so the cluster is asked.
pub(in crate::scenarios::campaign::promises) fn is_switched_off(
    cluster: &Cluster,
    addon: &str,
    is_over: &AtomicBool,
) -> bool {
    let is_enabled = || -> Option<bool> {
        let node = cluster.choose_control_plane().ok()?;
        let answer = cluster.ask_until(&node, &["addon", "list", "--output=json"], is_over).ok()?;
        let list: AddOnList = serde_json::from_str(&answer.stdout).ok()?;
        Some(list.addons.iter().any(|status| status.name == addon && status.enabled))
    };
    let was_switched = lock(&cluster.ledger).commands.iter().any(|(line, _)| names_addon(line, addon));
    was_switched && is_enabled() != Some(true)
}
