//! The text of the cluster's settings, as the admin keeps and applies it.

use std::io::Write;

use anyhow::Result;

use super::cluster::Cluster;
use super::commands::{Answer, QUERY_TIMEOUT};
use super::lock;
use super::node::Node;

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
}
