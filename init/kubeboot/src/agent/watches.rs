//! Which changes in the cluster start which tasks of the agent.

use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::time::Duration;

use model::cluster_records::objects::{KIND_LABEL, REMOVAL_KIND, TOKEN_KIND};
use model::kubernetes::addons::admission::{BINDINGS_PATH, POLICIES_PATH};
use protocol::admin::objects::ADMIN_KIND;
use protocol::enrolment::api_server_releases::CONTROL_PLANE_LABEL;
use tracing::info;

use crate::agent::schedule::AgentTask;
use crate::api_client::RenewableApiClient;
use crate::api_client::config_maps::CONFIG_MAPS_PATH;
use crate::api_client::watch::WatchTarget;
use crate::sys::{runtime, supervise, wait};

/// Watches stop reading events while this many wait for the agent.
pub const MAX_QUEUED_CHANGES: usize = 256;
/// Pause before a watch starts again that the server has ended.
const RESTART_PAUSE: Duration = Duration::from_secs(1);
const NODES_PATH: &str = "/api/v1/nodes";

/// The tasks that depend on the objects of one watch.
pub type DependentTasks = &'static [AgentTask];

fn list_watches(is_control_plane: bool) -> Vec<(WatchTarget, DependentTasks)> {
    use AgentTask::*;
    if !is_control_plane {
        return vec![(WatchTarget::api_servers(), &[Endpoints, Record])];
    }
    let records = |kinds: &[&str]| {
        WatchTarget::new(CONFIG_MAPS_PATH, format!("labelSelector={KIND_LABEL} in ({})", kinds.join(",")))
    };
    vec![
        (WatchTarget::api_servers(), &[Endpoints, MeshRecords]),
        (WatchTarget::new(POLICIES_PATH, ""), &[AdmissionPolicies, RemovedNodes]),
        (WatchTarget::new(BINDINGS_PATH, ""), &[AdmissionPolicies, RemovedNodes]),
        (records(&[ADMIN_KIND, REMOVAL_KIND]), &[Enrolment, RemovedNodes, MeshRecords]),
        (records(&[TOKEN_KIND]), &[ExpiredTokens]),
        (WatchTarget::new(NODES_PATH, format!("labelSelector={CONTROL_PLANE_LABEL}")), &[Enrolment, NodeLabels]),
        (WatchTarget { ignores_updates: true, ..WatchTarget::new(NODES_PATH, "") }, &[NodeCount]),
    ]
}

/// Starts a thread for each watch of this node. They name the tasks to run to `sender`.
pub fn start_watches(
    api: &Arc<RenewableApiClient>,
    is_control_plane: bool,
    sender: &SyncSender<DependentTasks>,
) -> io::Result<()> {
    watch_targets(api, list_watches(is_control_plane), sender)
}

pub fn watch_targets(
    api: &Arc<RenewableApiClient>,
    targets: Vec<(WatchTarget, DependentTasks)>,
    sender: &SyncSender<DependentTasks>,
) -> io::Result<()> {
    for (target, tasks) in targets {
        let (api, sender) = (api.clone(), sender.clone());
        runtime::spawn_thread("watch", move || keep_watching(&api, &target, tasks, &sender))?;
    }
    Ok(())
}

fn keep_watching(
    api: &RenewableApiClient,
    target: &WatchTarget,
    tasks: DependentTasks,
    changes: &SyncSender<DependentTasks>,
) {
    let report_change = || changes.send(tasks).map_or(ControlFlow::Break(()), ControlFlow::Continue);
    let watch = || {
        // A failed watch may miss changes, so its tasks run after each attempt. They also report an outage of the API.
        let flow = api.api().watch(target, report_change).inspect_err(|_| _ = report_change())?;
        wait::sleep(RESTART_PAUSE);
        Ok(flow)
    };
    supervise::run_with_restarts(watch, |reason| info!(path = target.path, "a watch starts again: {reason}"));
}
