//! Keeps the add-ons applied, and tidies up after their programs on this node.

use std::time::Duration;

use model::cluster_upgrade::settings::find_deciding_revision;
use model::kubernetes::addons::view::describe_conflict;
use model::kubernetes::addons::{self, AddOn, inventory, policies};
use model::paths;
use model::timeline::{EventKind, StepOutcome};
use tracing::{info, warn};

use crate::agent::Agent;
use crate::agent::schedule::AgentTask;
use crate::cluster::addons::{find_conflict, gather_inputs, read_selection};
use crate::cluster::dns;
use crate::cluster::inventory::apply_addons;
use crate::machine::event_log::EventWriter;
use crate::sys::error::{Context, HostError};
use crate::sys::{clock, files, process};
use crate::upgrade::cluster::store;

/// How long after a boot new add-ons wait for the node to be Ready. It may never be, without its user's network plugin.
const MAX_DEFERRAL: Duration = Duration::from_secs(600);
const READY_POLL_INTERVAL: Duration = Duration::from_secs(1);
const START_TIMEOUT: Duration = Duration::from_secs(30);

impl Agent<'_> {
    pub(super) fn reconcile_addons(&mut self, events: &mut EventWriter) -> Result<(), HostError> {
        let (start, api) = (clock::monotonic(), self.api());
        let state = store::read_object(&api)?.state;
        let (revision, is_final) = find_deciding_revision(&state);
        // Without the state, which an admin may have deleted, a node's own revision shows that there should be one.
        let purge = is_final && (revision.is_some() || self.this_node.settings.revision.is_none());
        let selection = read_selection(&api, &self.this_node, revision)?;
        let inputs = gather_inputs(self.root, &api, &selection)?;
        let mut wanted =
            self.keep_due_addons(addons::build_addons(&selection.lay_over(&self.this_node.settings), &inputs))?;
        dns::keep_admins_changes(&api, &mut wanted)?;
        let (changes, newer) = apply_addons(&api, &wanted, purge)?;
        self.node_count = inputs.node_count;
        changes.removed.iter().for_each(|object| info!("removed {object}, which no add-on needs any more"));
        addons::describe_newer_addons(&newer).iter().for_each(|line| info!("{line}"));
        let names: Vec<&str> = wanted.iter().map(|addon| addon.name.as_str()).collect();
        let step = format!("add-ons {} ({} objects)", names.join(", "), changes.applied);
        events.emit(EventKind::Step {
            step,
            outcome: StepOutcome::Done,
            seconds: (clock::monotonic() - start).as_secs_f64(),
        });
        Ok(())
    }

    /// Leaves out the new add-ons that wait for the node, and those that would take a user's objects.
    fn keep_due_addons(&mut self, wanted: Vec<AddOn>) -> Result<Vec<AddOn>, HostError> {
        let (api, mut due) = (self.api(), Vec::new());
        let recorded = inventory::parse_config_map(api.get_optional(inventory::PATH)?.as_ref());
        for addon in wanted {
            if recorded.contains_key(&addon.name) {
                due.push(addon);
            } else if addons::find_addon(&addon.name).is_some_and(|it| !it.is_urgent) && self.is_booting() {
                self.has_deferred_addons = true;
            } else if let Some(object) = find_conflict(&api, &addon)? {
                info!("{}", describe_conflict(&addon.name, &object));
            } else {
                due.push(addon);
            }
        }
        Ok(due)
    }

    fn is_booting(&self) -> bool {
        let health = files::read_optional(&self.root.path(paths::HEALTH)).ok().flatten().unwrap_or_default();
        let is_ready = serde_json::from_slice::<serde_json::Value>(&health).is_ok_and(|it| it["ready"] == true);
        !is_ready && clock::monotonic() < MAX_DEFERRAL
    }

    pub(super) fn release_deferred_addons(&mut self) {
        if self.has_deferred_addons && self.is_booting() {
            self.schedule.set_next_run(AgentTask::DeferredAddOns, clock::monotonic() + READY_POLL_INTERVAL);
        } else if std::mem::take(&mut self.has_deferred_addons) {
            self.schedule.trigger(&[AgentTask::AddOns]);
        }
    }

    /// Removes the rules of `policies` if its pod has gone without doing so, as when the add-on was disabled while this
    /// machine was off. They would drop pods' connections for good. The agent's sandbox may not change rules.
    pub(super) fn remove_stale_policy_rules(&self) -> Result<(), HostError> {
        let (link, node) = (self.root.path(policies::BOOT_LINK), &self.this_node.node.name);
        let query = format!("fieldSelector=spec.nodeName%3D{node}&labelSelector=k8s-app%3D{}", policies::PROGRAM);
        if !link.is_symlink()
            || !self.api().get(&format!("/api/v1/namespaces/kube-system/pods?{query}"))?["items"][0].is_null()
        {
            return Ok(());
        }
        let script =
            policies::TABLES.map(|table| format!("add table inet {table}; delete table inet {table}")).join("; ");
        process::run_program(
            "systemd-run",
            &["--quiet", "--wait", "--collect", "/usr/sbin/nft", &script],
            START_TIMEOUT,
        )?;
        info!("removed the rules of the add-on policies, which has no pod on this node");
        files::remove_file(&link).context(policies::BOOT_LINK)
    }

    /// Has the add-ons' programs of an earlier release restarted. The API server answers by now, so the kubelet can do
    /// that at once, and the trial sees whether they work. The agent's sandbox can't tell the release of a process.
    pub(super) fn restart_outdated_addons(&self) {
        if files::list_directory(&self.root.path(paths::MOUNTED_RELEASES)).is_ok_and(|mounts| mounts.len() > 1) {
            let program = format!("{}/bin/kubeboot", paths::RELEASE_MOUNT);
            let arguments = ["--quiet", "--collect", "--no-block", &program, "render", "--restart-addons"];
            if let Err(error) = process::run_program("systemd-run", &arguments, START_TIMEOUT) {
                warn!("the add-ons keep the programs of the previous release until the next boot: {error}");
            }
        }
    }
}
