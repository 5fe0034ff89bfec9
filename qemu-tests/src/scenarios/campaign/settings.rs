//! The text of the cluster's settings, as the admin keeps and applies it.

use std::io::Write;

use anyhow::Result;

use super::admin::{TRIES, insist};
use super::cluster::Cluster;
use super::commands::{Answer, QUERY_TIMEOUT};
use super::lock;
use super::node::Node;
use crate::scenarios::upgrade::CRASHING_KUBELET;

/// Shortens trials. Their timeout stays the default, because the promises are about that.
pub(super) const SHORT_HOLD: &str = "--hold=5";

impl Cluster<'_> {
    /// Runs `settings apply` with this text against a control plane. Does not wait for the rollout.
    pub(super) fn apply_settings(&self, node: &Node, text: &str) -> Result<Answer> {
        let mut file = tempfile::Builder::new().prefix("settings-").suffix(".toml").tempfile_in(&self.env.folder)?;
        file.write_all(text.as_bytes())?;
        self.timeline.note(format!("the admin's settings are:\n{text}"));
        self.command(node, &["settings", "apply", &file.path().to_string_lossy(), SHORT_HOLD], QUERY_TIMEOUT)
    }

    /// Applies the last good text. Does not wait for the rollout.
    pub(super) fn apply_good_settings(&self, node: &Node) -> Result<Answer> {
        let text = lock(&self.ledger).good_settings.clone();
        self.apply_settings(node, &text)
    }

    /// Ends what a story has left in the settings, so that the next one begins with a good text and every add-on.
    pub(super) fn tidy_settings(&self) {
        let get = || self.ask(&*self.choose_control_plane()?, &["settings", "get"])?.require_success();
        let text = get().unwrap_or_default();
        let is_bad = text.contains(CRASHING_KUBELET);
        if !is_bad && !lacks_addon(&text) {
            return;
        }
        if let Ok(Some(_)) = insist(TRIES, || self.apply_good_settings(&*self.choose_control_plane()?)) {
            self.follow_rollout("settings");
        } else if is_bad {
            lock(&self.ledger).guards.bad_attempts += 1;
        }
    }
}

/// Whether `addon disable` has left its mark in a text.
fn lacks_addon(text: &str) -> bool {
    let lacks = |line: &str| line.starts_with("addons") && !(line.contains("metrics") && line.contains("storage"));
    text.lines().any(|line| lacks(line) || line.ends_with("pool = []"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disabled_addon_is_seen_in_the_text() {
        assert!(!lacks_addon("kubelet.config.maxPods = 112\n"));
        assert!(!lacks_addon("addons = [\"storage\", \"metrics\"]\naddresses.pool = [\"10.77.0.240\"]\n"));
        assert!(lacks_addon("addons = [\"coredns\", \"storage\"]\n"));
        assert!(lacks_addon("addresses.pool = []\n"));
    }
}
