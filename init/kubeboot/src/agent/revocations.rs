//! Tells this control plane's API server which certificates are revoked. That has a thread of its own, because a removal
//! must not wait for the agent's other tasks.

use std::ops::ControlFlow;
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use model::cluster_records::objects::KIND_LABEL;
use model::console_text::LastMessage;
use protocol::admin::revocations::{RECORD_KINDS, list_revocations};
use tracing::info;

use crate::agent::{Agent, watches};
use crate::api_client::ApiClient;
use crate::api_client::config_maps::CONFIG_MAPS_PATH;
use crate::api_client::watch::WatchTarget;
use crate::node::revocations::write_revocations;
use crate::sys::error::HostError;
use crate::sys::{clock, supervise, wait};

/// How often the file is compared with the last list. Another program may have rendered it from an older one.
const FILE_INTERVAL: Duration = Duration::from_secs(5);
/// How often the records are read although no watch has reported a change.
const RESYNC_INTERVAL: Duration = Duration::from_secs(300);
/// An API server that starts accepts what was revoked during its absence, until this thread has read the records.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// After an outage, the watch may pause for this long.
const WATCH_RETURN_TIME: Duration = Duration::from_secs(20);

pub(super) fn start_thread(agent: &Agent<'_>) -> Result<(), HostError> {
    let (root, api) = (agent.root.clone(), agent.api_client.clone());
    let selector = format!("labelSelector={KIND_LABEL} in ({})", RECORD_KINDS.join(","));
    let (sender, changes) = sync_channel(watches::MAX_QUEUED_CHANGES);
    let mut unused_sender = Some(sender);
    let (mut revocations, mut next_read, mut polls_until) = (Vec::new(), Duration::ZERO, Duration::ZERO);
    let mut last_problem = LastMessage::default();
    let follow = move || {
        let now = clock::monotonic();
        if now >= next_read {
            // The agent's loop reports an API server that does not answer.
            let Ok(records) = read_records(&api.api(), &selector) else {
                polls_until = now + WATCH_RETURN_TIME;
                changes.try_iter().take(watches::MAX_QUEUED_CHANGES).for_each(drop);
                wait::sleep(POLL_INTERVAL);
                return Ok(ControlFlow::Continue(()));
            };
            // This thread starts before the API server, and a watch that fails would pause.
            if let Some(sender) = unused_sender.take() {
                watches::start_watch(&api, WatchTarget::new(CONFIG_MAPS_PATH, selector.clone()), (), sender)?;
            }
            revocations = list_revocations(&records, clock::unix_seconds()).map_err(HostError::unexpected)?;
            next_read = if now < polls_until { now } else { now + RESYNC_INTERVAL };
        }
        // An error must not delay the next change: on a full disk, the API server's file is written all the same.
        let problem = write_revocations(&root, &revocations).err().map(|error| error.to_string()).unwrap_or_default();
        if last_problem.update(&problem) && !problem.is_empty() {
            info!("{problem}");
        }
        let pause = if now < polls_until { POLL_INTERVAL } else { FILE_INTERVAL };
        if changes.recv_timeout(pause).into_iter().chain(changes.try_iter()).take(watches::MAX_QUEUED_CHANGES).count()
            > 0
        {
            next_read = Duration::ZERO;
        }
        Ok(ControlFlow::Continue(()))
    };
    supervise::start_job("revocations", follow, |reason| info!("the revoked certificates are not current: {reason}"))
}

fn read_records(api: &ApiClient, selector: &str) -> Result<Vec<serde_json::Value>, HostError> {
    api.collect_items(&format!("{CONFIG_MAPS_PATH}?{selector}"), Some)
}
