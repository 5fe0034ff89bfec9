//! Takes a running node to a stage of a replacement of keys, and back if it fails its trial.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use base::certificates::LeafCertificate;
use base::check::Failure;
use base::hex::encode_hex;
use base::paths;
use base::records::ClusterRecord;
use base::timeline::StepOutcome;
use base::token::compute_fingerprint;
use common::sys::error::{Context, HostError};
use common::sys::root::SystemRoot;
use common::sys::{files, systemd, wait};
use coordination::rollout::report::StepProgress;
use model::key_ring::{KeyPosition, KeyRing, KeyStage, Replacement};
use model::kubernetes::render_agent_files;
use model::kubernetes::static_pods::POD_NAMES;
use model::plan::joined_node_spec::WORKER_AUTHORITIES;
use model::upgrade::trial::TrialOutcome;
use node::state::{ThisNode, admin_cache, key_ring, node_files, revision};
use node::upgrade::processes::stop_static_pods;
use node::upgrade::trial::await_spare_vote;
use node::{etcd, renewal};
use tracing::warn;
use zeroize::Zeroizing;

use crate::reconfigure::Change;
use crate::reconfigure::watch::WatchedSettings;

const RESTART_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the control planes may fail to send the new keys.
const GRANT_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The units in the order of their restart.
const UNITS: [&str; 4] = ["kubeboot-balancer", "kubelet", "kube-proxy", "flanneld"];

/// What a node returns to.
enum Before {
    ControlPlane(KeyStage),
    /// The files that a grant replaces, and their contents if they exist.
    Worker(Vec<(&'static str, Option<Zeroizing<Vec<u8>>>)>),
}

/// Writes the manifests, and stops the static pods whose manifest has changed. Returns their names.
fn replace_static_pods(root: &SystemRoot, this_node: &ThisNode) -> Result<Vec<&'static str>, HostError> {
    let mut changed = renewal::write_static_pod_manifests(root, this_node)?;
    let deferred = render_agent_files(&renewal::build_render_context(root, this_node));
    // The agent writes these again as after a boot, and gives up their leaders' leases, which would last 40 s more.
    if deferred.iter().any(|it| changed.contains(&it.path)) {
        for manifest in deferred {
            files::remove_file(&root.path(&manifest.path)).context(&manifest.path)?;
            changed.push(manifest.path);
        }
    }
    let has_changed = |name: &&str| changed.iter().any(|path| path.ends_with(&format!("/{name}.yaml")));
    let pods: Vec<&str> = POD_NAMES.into_iter().filter(has_changed).collect();
    stop_static_pods(root, &pods)?;
    Ok(pods)
}

impl Change<'_> {
    /// Can be repeated. After an error, the node has the keys of before.
    pub(super) fn try_keys(
        &self,
        replacement: &Replacement,
        stage: KeyStage,
        sources: &[IpAddr],
    ) -> Result<(), HostError> {
        let is_control_plane = self.this_node.is_control_plane();
        let readers = replacement.keys.iter().flat_map(|key| key.list_readers()).copied().chain(["kubeboot-agent"]);
        let restarts: BTreeSet<&str> = readers.filter(|name| is_control_plane || !POD_NAMES.contains(name)).collect();
        let _lock = self.await_turn(&restarts)?;
        let wanted = KeyPosition { digest: Some(replacement.digest), stage };
        if is_control_plane {
            self.fetch_ring(wanted, sources).context("nothing was changed")?;
        }
        self.announce("observing which health checks pass before the change");
        let (mut watched, before) = (WatchedSettings::before_change(self, &restarts)?, self.remember_keys()?);
        let (step, start) = (name_step(stage), self.system.now());
        self.announce(&format!("{step}, and restarting their readers"));
        self.system.report_step("keys: the trial begins", StepOutcome::Done, Duration::ZERO);
        let mut has_changed = false;
        let tried = self.change_files(wanted, &restarts).and_then(|()| {
            has_changed = true;
            let pods = self.restart_programs(&restarts, false)?;
            watched.excuse_restarts(|program| POD_NAMES.contains(&program) && !pods.contains(&program));
            match watched.watch()? {
                TrialOutcome::Passed(_) => self.commit_keys(wanted),
                TrialOutcome::Failed(Failure { reason, .. }) | TrialOutcome::Unclear { reason, .. } => {
                    Err(HostError::unexpected(reason))
                }
            }
        });
        match &tried {
            Ok(()) => self.system.report_step(
                &format!("keys: committed: {step}"),
                StepOutcome::Done,
                self.system.now() - start,
            ),
            Err(_) => {
                self.return_to_keys(&before, has_changed.then_some(&restarts))?;
                watched.await_recovery();
            }
        }
        tried
    }

    /// Takes the new keys from another control plane, unless this one has them. Their digest is in the cluster's state.
    fn fetch_ring(&self, wanted: KeyPosition, sources: &[IpAddr]) -> Result<(), HostError> {
        let (own, is_same) =
            (key_ring::read_ring(self.root)?, |ring: &KeyRing| ring.position().digest == wanted.digest);
        // An undo that a restore has interrupted may need keys again that this machine has forgotten.
        if is_same(&own) && (own.has_keys_of(wanted.stage) || own.stage != KeyStage::Old) {
            return Ok(());
        }
        self.announce("asking the other control planes for the new keys");
        let fetch = || {
            let mut last_error = HostError::unexpected("no other control plane has them");
            for &source in sources.iter().filter(|source| **source != self.this_node.node.address) {
                match renewal::fetch_key_ring(self.root, &self.this_node, source) {
                    Ok(Some(ring)) if is_same(&ring) && ring.has_keys_of(wanted.stage) => return Ok(ring),
                    Ok(_) => {}
                    Err(error) => last_error = error,
                }
            }
            Err(last_error)
        };
        let mut fetched: KeyRing = wait::wait_until("the new keys", GRANT_TIMEOUT, POLL_INTERVAL * 5, fetch)?;
        key_ring::update_ring(self.root, |ring| {
            fetched.local.has_restored_data = ring.local.has_restored_data;
            // This machine's files are those of an open replacement's start.
            fetched.stage = if fetched.is_open() { KeyStage::Old } else { fetched.stage };
            *ring = fetched;
            Ok(())
        })
    }

    fn remember_keys(&self) -> Result<Before, HostError> {
        if self.this_node.is_control_plane() {
            return Ok(Before::ControlPlane(key_ring::read_ring(self.root)?.stage));
        }
        let leaves = LeafCertificate::OF_EVERY_NODE.into_iter().flat_map(|leaf| leaf.files().paths());
        // The stage goes back first, so that a power cut can't leave it ahead of the other files.
        let records = [paths::WORKER_KEYS, paths::CLUSTER_RECORD, paths::WORKER_STATEMENT];
        let all = records.into_iter().chain(WORKER_AUTHORITIES.iter().map(|it| it.certificate_path())).chain(leaves);
        let read = |path| Ok((path, files::read_optional(&self.root.path(path)).context(path)?.map(Zeroizing::new)));
        all.map(read).collect::<Result<_, HostError>>().map(Before::Worker)
    }

    fn change_files(&self, wanted: KeyPosition, restarts: &BTreeSet<&str>) -> Result<(), HostError> {
        if !self.this_node.is_control_plane() {
            let refresh = || {
                renewal::refresh_worker_keys(self.root, &self.this_node)?;
                let found = key_ring::read_position(self.root);
                // A control plane that an undone replacement never reached grants the same keys under the earlier name.
                (found == wanted || (wanted.stage == KeyStage::Old && found.digest != wanted.digest))
                    .then_some(())
                    .ok_or_else(|| HostError::unexpected("the control plane is at another step"))
            };
            return Ok(wait::wait_until("a grant", GRANT_TIMEOUT, POLL_INTERVAL * 5, refresh)?);
        }
        if restarts.contains("etcd") {
            etcd::hand_over_leadership(self.root, &self.this_node);
        }
        if restarts.contains("kube-apiserver") {
            etcd::hand_over_api_address(self.root, &self.this_node);
        }
        self.enter_stage(wanted.stage)
    }

    fn enter_stage(&self, stage: KeyStage) -> Result<(), HostError> {
        let node_key = key_ring::read_node_key(self.root)?;
        let gone = || HostError::unexpected("the keys of that step are gone");
        key_ring::update_ring(self.root, |ring| ring.enter(stage, node_key).then_some(()).ok_or_else(gone))?;
        let mut spec = renewal::build_control_plane_spec(&self.this_node);
        admin_cache::drop_removed_admins(self.root, &mut spec.settings);
        node_files::renew_control_plane_files(self.root, &spec).map(drop)
    }

    /// Returns the static pods that restart. The kubelet comes after the API server, from which it gets its pods' tokens.
    /// `is_return` says that the control plane may be broken.
    fn restart_programs(&self, restarts: &BTreeSet<&str>, is_return: bool) -> Result<Vec<&'static str>, HostError> {
        let (root, this_node) = (self.root, &ThisNode::load(self.root)?);
        let mut pods = Vec::new();
        if this_node.is_control_plane() {
            let awaits_api = !is_return && this_node.is_api_ready(root);
            // A kubelet would stop etcd together with the API server, which then hangs until it is killed. And it stops
            // no pod until it has reached an API server.
            systemd::stop_units(&["kubelet"], RESTART_TIMEOUT)?;
            let replaced = replace_static_pods(root, this_node);
            systemd::restart_units(&["kubelet"], Some(RESTART_TIMEOUT))?;
            pods = replaced?;
            if awaits_api {
                let timeout = Duration::from_secs(self.request.options.timeout.into());
                wait::wait_until("the API server to restart", timeout, POLL_INTERVAL, || {
                    this_node.is_api_ready(root).then_some(()).ok_or("it is not ready".to_owned())
                })?;
            }
        }
        for unit in UNITS.into_iter().filter(|unit| restarts.contains(unit)) {
            systemd::restart_unit_if_running(unit).context(format!("{unit} does not start"))?;
        }
        systemd::restart_units(&["kubeboot-agent"], None)?;
        Ok(pods)
    }

    fn commit_keys(&self, position: KeyPosition) -> Result<(), HostError> {
        revision::update_record(self.root, |record| record.conclude(StepProgress::Done))?;
        key_ring::mark_applied(self.root, position)?;
        let ring = key_ring::read_ring(self.root)?;
        let new_identity = ring.find_new_identity().and_then(|record| ClusterRecord::parse(record.as_bytes()).ok());
        if let Some(record) = new_identity.filter(|_| position.stage == KeyStage::Use) {
            let fingerprint = encode_hex(&compute_fingerprint(&record.identity_public_key()));
            let step = format!("keys: the cluster has a new fingerprint: kubeboot keys confirm {fingerprint}");
            self.system.report_step(&step, StepOutcome::Done, Duration::ZERO);
        }
        Ok(())
    }

    /// A boot starts every program with the files that it finds, so it is the last resort.
    fn return_to_keys(&self, before: &Before, restarts: Option<&BTreeSet<&str>>) -> Result<(), HostError> {
        if restarts.is_some_and(|restarts| restarts.contains("etcd")) {
            await_spare_vote(self.system, |state| {
                self.announce(state);
                true
            });
        }
        self.announce("going back to the keys of before");
        let restored = match before {
            Before::ControlPlane(stage) => self.enter_stage(*stage),
            Before::Worker(contents) => contents.iter().try_for_each(|(path, bytes)| match bytes {
                Some(bytes) => files::write_if_changed(
                    &self.root.path(path),
                    bytes,
                    if path.ends_with(".crt") { 0o644 } else { 0o600 },
                )
                .map(drop)
                .context(path),
                None => files::remove_file(&self.root.path(path)).context(path),
            }),
        };
        // Without a restart, no program has left the keys of before, and a reboot would not make room on a full disk.
        let Some(restarts) = restarts else { return restored };
        restored.and_then(|()| self.restart_programs(restarts, true)).map(drop).or_else(|error| {
            warn!("{error}");
            self.system.reboot()
        })
    }
}

fn name_step(stage: KeyStage) -> &'static str {
    match stage {
        KeyStage::Old => "forgetting the new keys",
        KeyStage::Trust => "using the old keys and trusting the new ones",
        KeyStage::Use => "using the new keys",
        KeyStage::Drop => "dropping the old keys",
    }
}
