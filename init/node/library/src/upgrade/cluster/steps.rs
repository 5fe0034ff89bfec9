//! Begins the step that this node's upgrade lease names.

use std::fs::File;
use std::net::IpAddr;
use std::time::Duration;

use base::console_text::limit_text;
use base::fix::{Fix, Problem};
use base::{paths, ports};
use common::release::reader::RangeReader;
use common::sys::error::{Context, HostError};
use common::sys::root::SystemRoot;
use common::sys::{process, tcp};
use coordination::rollout::holder::{choose_options, find_slot_to_leave, runs_rollout};
use coordination::rollout::order::NodeStep;
use coordination::rollout::report::StepProgress;
use coordination::rollout::{Rollout, UpgradeLease};
use model::etcd::snapshots::SnapshotKind;
use model::kubernetes::static_pods::list_feature_gates;
use model::preflight::format_size;
use model::slots::ReleaseLocation;
use model::slots::minor::MinorStep;
use model::upgrade::UpgradeOptions;
use model::upgrade::plan::plan_upgrade;
use tracing::warn;

use crate::cluster::maintenance;
use crate::cluster::node_removal::RemovalStepError;
use crate::etcd::{self, snapshots};
use crate::release::local_blocks::LocalBlocks;
use crate::release::release_store::ReleaseStore;
use crate::release::releases::{self, locate_release_file};
use crate::release::slot_table;
use crate::release::staging::{self, CopyError};
use crate::state::ThisNode;
use crate::upgrade::cluster::distribution::PeerDownload;
use crate::upgrade::cluster::rollout::join_refusals;
use crate::upgrade::requests::{self, OpenSource, Rollback};
use crate::upgrade::supervisor_channel::{read_release_status, wake_supervisor};

const REQUESTER: &str = "the cluster";
/// A program that is read through dm-verity for the first time starts slowly.
const GATES_TIMEOUT: Duration = Duration::from_secs(120);

/// Why a step has not begun.
#[derive(Debug)]
pub enum StepHindrance {
    /// The node waits for other machines, for as long as it holds the lease.
    Waiting(HostError),
    /// Another attempt may succeed.
    Error(HostError),
    /// Another attempt continues the transfer after the `copied` bytes.
    Interrupted { error: HostError, copied: u64 },
    /// Another attempt would end the same way.
    Refused(StepProgress),
}

impl From<HostError> for StepHindrance {
    fn from(error: HostError) -> Self {
        StepHindrance::Error(error)
    }
}

fn refuse_step(reason: impl ToString) -> StepHindrance {
    StepHindrance::Refused(StepProgress::Failed(limit_text(&reason.to_string())))
}

pub fn begin_step(root: &SystemRoot, rollout: &Rollout, lease: &UpgradeLease) -> Result<(), StepHindrance> {
    let this_node = ThisNode::load(root)?;
    let lock = staging::lock_maintenance(root).map_err(StepHindrance::Waiting)?;
    etcd::hand_over_leadership(root, &this_node);
    // Copying and verifying a release can stall a small machine for seconds.
    if this_node.settings.api.address.is_some_and(tcp::has_address) {
        etcd::hand_over_api_address(root, &this_node);
    }
    let result = match lease.step {
        NodeStep::Install => install_file(root, &this_node, rollout, lease),
        NodeStep::Finish => request_minor_step(root, &this_node, rollout, lease, MinorStep::Finished),
        NodeStep::UpgradeKubelet => request_minor_step(root, &this_node, rollout, lease, MinorStep::Complete),
        NodeStep::RollBack => roll_back(root, &this_node, rollout),
        NodeStep::Configure | NodeStep::ChangeKeys | NodeStep::RewriteSecrets => {
            Err(refuse_step("the lease is not for a release"))
        }
    };
    drop(lock);
    wake_supervisor(root);
    result
}

/// Tries one source after the other. Each gets the checks of a file from a stranger.
fn install_file(
    root: &SystemRoot,
    this_node: &ThisNode,
    rollout: &Rollout,
    lease: &UpgradeLease,
) -> Result<(), StepHindrance> {
    let facts = requests::gather_facts(root, this_node, 0)?;
    let options = choose_options(rollout, lease, &facts.slots);
    let image = &facts.os_image.info;
    let digest = rollout.find_file(image).ok_or_else(|| refuse_step(rollout.refuse_without_file(image)))?.digest;
    if let Some(verdict) = facts.slots.verdicts.get(&digest).filter(|_| !options.force) {
        return Err(StepHindrance::Refused(StepProgress::Condemned(verdict.reason.clone())));
    }
    let keys = releases::load_release_keys(root)?;
    let (local, mut errors) = (LocalBlocks::collect(root, &keys), Vec::new());
    // How many of how many bytes an interrupted transfer has left on the disk.
    let mut kept = None;
    let mut install_from = |address: IpAddr| {
        let reader: Box<dyn RangeReader> = match address == this_node.node.address {
            true => Box::new(File::open(locate_release_file(root, digest)).map_err(HostError::from)?),
            false => Box::new(PeerDownload::connect(root, (address, ports::DISTRIBUTION).into(), digest)?),
        };
        let mut source = OpenSource { reader, digest: Some(digest) };
        let mut incoming = source.verify(&keys).map_err(HostError::unexpected)?;
        let plan = plan_upgrade(&incoming.release, options, &facts);
        if !plan.refusals.is_empty() {
            return Err(refuse_step(join_refusals(&plan.refusals)));
        }
        let mut reached = None;
        let copy = incoming.copy_to_disk(root, &local, &mut |done, total| {
            reached = Some((done, total));
            Ok(())
        });
        kept = reached.filter(|_| matches!(copy, Err(CopyError::Interrupted(_))));
        let fetched = copy.map_err(HostError::unexpected)?;
        requests::request_upgrade(root, &incoming.release, &plan, REQUESTER, fetched).map(drop).map_err(refuse_step)
    };
    for address in &lease.sources {
        match install_from(*address) {
            Err(StepHindrance::Error(error)) => {
                warn!("{} is not taken from {address}: {error}", rollout.version());
                errors.push(error.context(address));
            }
            result => return result,
        }
    }
    let errors = HostError::Several(errors);
    let Some((copied, total)) = kept else { return Err(errors.context("no node has passed the file on").into()) };
    let error = errors.context(format!("{} of {} have arrived", format_size(copied), format_size(total)));
    Err(StepHindrance::Interrupted { error, copied })
}

fn request_minor_step(
    root: &SystemRoot,
    this_node: &ThisNode,
    rollout: &Rollout,
    lease: &UpgradeLease,
    step: MinorStep,
) -> Result<(), StepHindrance> {
    let ReleaseLocation::Slot(slot) = this_node.release.location else {
        return Err(refuse_step("the machine has left the release"));
    };
    if this_node.release.emulated_version.is_some() {
        check_feature_gates(root, this_node)?;
    }
    if this_node.release.emulated_version.is_some() && rollout.snapshot_node.as_ref() == Some(&this_node.node.name) {
        snapshots::take_snapshot(root, &this_node.node, SnapshotKind::Finish)
            .context("no snapshot of etcd was taken")?;
    }
    slot_table::update_slots(root, |slots| {
        let options = UpgradeOptions { lease: Some(lease.number), ..rollout.options };
        slots.slots.entry(slot).and_modify(|content| content.options = options);
        slots.find_minor_upgrade(slot).map(|minor| minor.requested = Some(step))
    })?;
    Ok(())
}

/// The new version may refuse gates that it accepts while it emulates the old one, and no rollback follows a finish. Each
/// program validates them before it prints its version.
fn check_feature_gates(root: &SystemRoot, this_node: &ThisNode) -> Result<(), StepHindrance> {
    for (program, gates) in list_feature_gates(&this_node.settings) {
        let path = root.path(paths::RELEASE_MOUNT).join("bin").join(program);
        let arguments = [&format!("--feature-gates={gates}"), "--version"];
        let output =
            process::capture_output(&path.to_string_lossy(), &arguments, GATES_TIMEOUT).map_err(HostError::from)?;
        if !output.status.success() {
            let error = output.stderr.lines().find(|line| line.contains("feature")).unwrap_or("it gives no reason");
            let fix = Fix::new("correct the gates with ").run("kubeboot settings apply FILE");
            let error = error.split_once("err=").map_or(error, |(_, error)| error);
            let problem = format!("{program} refuses its feature gates without the emulation: {error}");
            return Err(refuse_step(Problem::new(problem, fix)));
        }
    }
    Ok(())
}

fn roll_back(root: &SystemRoot, this_node: &ThisNode, rollout: &Rollout) -> Result<(), StepHindrance> {
    let status = read_release_status(root)?;
    let Some(slot) = find_slot_to_leave(rollout, &status) else { return Ok(()) };
    let mut rollback = Rollback::plan(&ReleaseStore::open(root)?, &status.table, slot)
        .ok_or_else(|| refuse_step("no other committed release may run on this machine"))?;
    rollback.check_waiting_reset(root).map_err(refuse_step)?;
    let check_others = || match this_node.is_control_plane() && runs_rollout(rollout, &status) {
        true => etcd::check_other_control_planes(root, this_node).map_err(StepHindrance::Waiting),
        false => Ok(()),
    };
    check_others()?;
    let stops_pods = rollback.reboot || status.table.slots[&slot].options.changes_kubelet_minor;
    if let Some(seconds) = rollout.options.drain_timeout.filter(|_| stops_pods && status.is_settled())
        && maintenance::has_other_nodes(root, this_node)?
    {
        rollback.take_snapshot(root, this_node);
        let drained =
            maintenance::drain_this_node(root, this_node, Duration::from_secs(seconds.into()), &mut || Ok(()));
        if let Err(RemovalStepError::Failed(error)) = drained {
            return Err(refuse_step(error));
        }
        check_others()?;
    }
    Ok(rollback.request(root, this_node, REQUESTER)?)
}
