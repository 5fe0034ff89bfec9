//! Looks after etcd, in a thread of its own: a defragmentation takes long, and a full etcd must get its room back even
//! if no API server starts on it.

use std::ops::ControlFlow;
use std::time::Duration;

use base::paths;
use common::sys::error::{Context, HostError};
use common::sys::files;
use common::sys::root::SystemRoot;
use common::sys::{clock, supervise, wait};
use model::etcd::snapshots::is_snapshot_due;
use model::kubernetes::select_loopback_address;
use node::etcd::{EtcdClient, format_client_url, snapshots, update_own_address, upkeep};
use node::state::ThisNode;
use node::upgrade::cluster::store::find_lease_holder;
use node::upgrade::supervisor_channel::read_release_status;
use tracing::info;

const ROUND_INTERVAL: Duration = Duration::from_secs(20);
/// The pause after a step that failed, such as a defragmentation on a full disk. Each attempt stops a member.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// The most steps of one round: one for each of seven members, and the alarms.
const MAX_STEPS: usize = 8;
/// How often the address and the other members are examined without a reason. Each question costs a TLS handshake.
const RESYNC_INTERVAL: Duration = Duration::from_secs(300);

/// What a round without a fault leaves for the next one.
#[derive(Clone, Copy)]
struct GoodRound {
    was_leader: bool,
    next_resync: Duration,
}

pub(super) fn start_thread(root: &SystemRoot, this_node: &ThisNode) -> Result<(), HostError> {
    let (root, this_node) = (root.clone(), this_node.clone());
    let (mut pause, mut last) = (ROUND_INTERVAL, None::<GoodRound>);
    let run = move || {
        wait::sleep(std::mem::replace(&mut pause, RETRY_INTERVAL));
        last = run_round(&root, &this_node, last.take().filter(|it| clock::monotonic() < it.next_resync))?;
        pause = ROUND_INTERVAL;
        Ok(ControlFlow::Continue(()))
    };
    supervise::start_job("etcd", run, |reason| info!("etcd's upkeep has failed, and is repeated: {reason}"))
}

fn run_round(root: &SystemRoot, this_node: &ThisNode, last: Option<GoodRound>) -> Result<Option<GoodRound>, HostError> {
    let client = EtcdClient::new(root, &format_client_url(select_loopback_address(this_node.node.address)))?;
    // Without a quorum this fails, and a snapshot is needed all the more.
    let has_address = if last.is_some() { Ok(true) } else { update_own_address(root, &this_node.node) };
    // The health checks report a member that does not answer.
    let Ok(status) = client.read_status() else { return has_address.map(|_| None) };
    let is_upgrading =
        || find_lease_holder(root, this_node).is_some() || read_release_status(root).is_ok_and(|it| !it.is_settled());
    let max_steps = if status.calls_for_upkeep(last.is_some_and(|it| it.was_leader)) { MAX_STEPS } else { 0 };
    let mut steps = (0..max_steps).map(|_| upkeep::take_upkeep_step(root, &client, is_upgrading));
    let last_step = steps.find(|step| !matches!(step, Ok(Some(_)))).transpose();
    // Snapshots of damaged data would displace those from before the damage.
    let (existing, born) = (snapshots::list_snapshot_files(root), this_node.cluster.bootstrapped_at);
    // One from before a restored backup's uploads are paused would resume them, which a drill must not do.
    let is_unpaused_copy = files::exists(&root.path(paths::BACKUP_RESTORE_MARKER));
    if !status.is_corrupt && !is_unpaused_copy && is_snapshot_due(&existing, born, clock::unix_seconds()) {
        let name = snapshots::take_scheduled_snapshot(root, &this_node.node).context("take a scheduled snapshot")?;
        info!("took the snapshot {name} of etcd");
    }
    let is_good = has_address? && status.has_leader;
    let next_resync = last.map_or(clock::monotonic() + RESYNC_INTERVAL, |it| it.next_resync);
    last_step.map(|_| is_good.then_some(GoodRound { was_leader: status.is_leader, next_resync }))
}
