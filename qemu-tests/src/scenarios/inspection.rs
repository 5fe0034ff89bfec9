//! Checks `preflight`, `plan` and `timeline` with `--node`, on the machines of other scenarios.

use std::path::Path;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::admin::AdminClient;
use crate::wait::{PollOutcome, await_condition};

/// Checks the answers of a healthy node. Within the agent's sandbox, preflight and plan would fail.
pub(super) fn check_inspections(client: &AdminClient, index: u8, key: &Path) -> Result<()> {
    let run = |arguments: &[&str]| client.run_ok_at(index, key, arguments);
    // A worker learns its admins from the mesh.
    await_condition("the node to answer its admin", || PollOutcome::from_result(run(&["members"])))?;
    let preflight: Value = run(&["preflight", "--output=json"])?.parse()?;
    ensure!(preflight["passed"] == true, "preflight answered: {preflight}");
    let plan: Value = run(&["plan", "--output=json"])?.parse()?;
    ensure!(plan["steps"] == json!([]) && plan["rendered"][0].is_string(), "plan answered: {plan}");
    let timeline = run(&["timeline"])?;
    ensure!(timeline.contains("kubelet"), "timeline answered: {timeline}");
    Ok(())
}
