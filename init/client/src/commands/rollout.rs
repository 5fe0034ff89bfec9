//! Follows the rollout of a release or of the settings.

use std::time::Duration;

use base::console_text::LastMessage;
use base::exit::{CommandError, Exit};
use common::command::output::{OutputFormat, print_text, sanitize_lines};
use common::command::this_machine::RequestScope;
use common::sys::{clock, wait};
use coordination::rollout::view::ClusterUpgradeView;
use protocol::admin::AdminRequest;
use protocol::admin::maintenance::MaintenanceRequest;
use protocol::enrolment::api_server_releases::MAX_CONTROL_PLANES;

use crate::commands::connection::UNREADABLE_ANSWER_STATE;
use crate::commands::target::Target;

const POLL_INTERVAL: Duration = Duration::from_secs(4);
/// `--wait` gives up after this time without a new event.
const STALL_TIMEOUT: Duration = Duration::from_secs(2 * 60 * 60);

/// The control planes, the one to ask first in front. Each of them is away for a while during an upgrade.
pub(super) struct ControlPlanes {
    targets: Vec<Target>,
    /// The request for the rollout's view.
    status: MaintenanceRequest,
}

impl ControlPlanes {
    /// Asks any node.
    pub(super) fn find(
        target: &Target,
        status: MaintenanceRequest,
    ) -> Result<(Self, ClusterUpgradeView), CommandError> {
        let connection = target.connect(RequestScope::Machine)?;
        let cluster = connection.cluster().cloned();
        let view: ClusterUpgradeView = connection.call(&AdminRequest::Maintenance(status.clone()))?;
        let nodes = view.nodes.iter().filter(|node| node.is_control_plane).take(MAX_CONTROL_PLANES);
        let mut targets: Vec<_> =
            nodes.filter_map(|node| Some(target.redirect_to(node.address?, cluster.as_ref()?))).collect();
        targets.insert(if view.is_from_control_plane { 0 } else { targets.len() }, target.clone());
        Ok((ControlPlanes { targets, status }, view))
    }

    pub(super) fn choose_reachable(&mut self) -> Result<&Target, CommandError> {
        self.fetch_view().map(|_| &self.targets[0])
    }

    fn fetch_view(&mut self) -> Result<ClusterUpgradeView, CommandError> {
        let ask = |target: &Target| target.call(self.status.clone());
        ask(&self.targets[0]).or_else(|error| {
            let (index, view) = (1..self.targets.len())
                .find_map(|index| Some((index, ask(&self.targets[index]).ok()?)))
                .ok_or(error)?;
            self.targets.rotate_left(index);
            Ok(view)
        })
    }

    /// Prints the events from the number `next` on, and what the holders of the lease do. Returns the last view.
    pub(super) fn follow_rollout(
        &mut self,
        mut next: u64,
        output: OutputFormat,
    ) -> Result<ClusterUpgradeView, CommandError> {
        let (mut last_activity, mut last_event) = (LastMessage::default(), clock::monotonic());
        while clock::monotonic() < last_event + STALL_TIMEOUT {
            let (view, first) = (self.fetch_view(), next);
            for event in view.iter().flat_map(|view| &view.history).filter(|event| event.number >= first) {
                print_progress(output, &event.to_string());
                (next, last_event) = (event.number.saturating_add(1), clock::monotonic());
            }
            let activity = match view {
                Ok(view) if !view.is_running => return Ok(view),
                Ok(view) => describe_activity(&view),
                Err(error) if error.report.state == UNREADABLE_ANSWER_STATE => format!("  {}", error.report.to_line()),
                Err(_) => "  no control plane answers".to_owned(),
            };
            if last_activity.update(&activity) {
                print_progress(output, &activity);
            }
            wait::sleep(POLL_INTERVAL);
        }
        let fix = format!("see what it waits for: kubeboot {}", self.status.command_line());
        let error = CommandError::new(
            Exit::Timeout,
            "The rollout has not ended",
            "no step has begun or ended for two hours",
            &fix,
        );
        Err(error.with_state("It continues by itself."))
    }
}

fn describe_activity(view: &ClusterUpgradeView) -> String {
    let holders =
        view.nodes.iter().filter(|node| node.holds_lease).map(|node| format!("  {}: {}\n", node.name, node.progress));
    holders.chain(view.waits_for.iter().map(|reason| format!("  no further node begins, because {reason}\n"))).collect()
}

pub(crate) fn print_progress(output: OutputFormat, text: &str) {
    if output == OutputFormat::Text {
        // The upgrade goes on without a reader.
        let _ = print_text(&sanitize_lines(text));
    }
}
