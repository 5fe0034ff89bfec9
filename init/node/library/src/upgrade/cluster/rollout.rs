//! Plans and starts the upgrade of a cluster, for an admin or unattended. This is where a release enters the cluster.

use std::collections::BTreeSet;
use std::convert::Infallible;

use base::api_objects::{ApiResourceList, Object, format_node_pods_path};
use base::certificates::UnixSeconds;
use base::console_text::limit_text;
use base::fix::{Fix, Problem};
use base::release::target::PlatformName;
use common::sys::clock;
use common::sys::error::{Context, HostError};
use common::sys::root::SystemRoot;
use coordination::node_removal::select_pods_to_evict;
use coordination::rollout::UpgradeState;
use coordination::rollout::config::{OS_IMAGE_KEY, UpgradeConfig};
use coordination::rollout::object::UpgradeObject;
use coordination::rollout::plan::{ClusterPlan, RolloutInputs, build_rollout, plan_rollout};
use model::preflight::format_size;
use model::upgrade::rules::{self, Refusal};
use model::upgrade::source::ReleaseSource;

use crate::api_client::ApiClient;
use crate::release::channel::ReleaseChannel;
use crate::release::local_blocks::LocalBlocks;
use crate::release::{releases, staging};
use crate::state::ThisNode;
use crate::upgrade::cluster::store;
use crate::upgrade::ended_pods::list_ended_pods;
use crate::upgrade::requests::{self, OpenSource};
use coordination::rollout::order::NO_REPORT;

/// The plan names the pods of this many nodes, and this many objects of each removed resource.
const MAX_NAMED: usize = 20;

/// Genuine files that somebody wants on all nodes.
pub struct RolloutRequest {
    api: ApiClient,
    inputs: RolloutInputs,
}

impl RolloutRequest {
    /// Changes nothing.
    pub fn prepare(
        root: &SystemRoot,
        this_node: &ThisNode,
        inputs: RolloutInputs,
        admin_time: UnixSeconds,
    ) -> Result<(Self, ClusterPlan), HostError> {
        let api = this_node.api_client(root)?;
        let (object, nodes) = (store::read_object(&api)?, store::list_nodes(&api, "")?);
        let mut dropped = Vec::new();
        for version in BTreeSet::from_iter(inputs.list_releases().flat_map(|it| &it.manifest.removed_apis)) {
            dropped.extend(list_objects(&api, version)?);
        }
        let mut plan = plan_rollout(&build_rollout(&inputs, &object.state, &nodes), &object, &nodes, &dropped);
        let mut facts = requests::gather_facts(root, this_node, admin_time)?;
        facts.newer_setting = facts.newer_setting.or(object.data.contains_key(OS_IMAGE_KEY).then_some(OS_IMAGE_KEY));
        for refusal in inputs.list_releases().flat_map(|release| rules::check_file(release, &facts)) {
            if !plan.refusals.contains(&refusal) {
                plan.refusals.push(refusal);
            }
        }
        plan.refusals.extend(check_space(root, &inputs, facts.disk.spare()));
        for step in plan.steps.iter_mut().filter(|step| step.drains).take(MAX_NAMED) {
            let pods = select_pods_to_evict(&api.list(&format_node_pods_path(None, &step.node))?);
            step.moving_pods = Some(pods.iter().map(|pod| format!("{}/{}", pod.namespace, pod.name)).collect());
        }
        let mut live: Vec<_> = plan.steps.iter_mut().filter(|step| !step.drains && !step.reboots).collect();
        let ended = if live.is_empty() { Vec::new() } else { list_ended_pods(&api, None)? };
        for (node, pod) in ended {
            live.iter_mut().filter(|step| step.node == node).take(1).for_each(|step| step.ended_pods.push(pod.clone()));
        }
        Ok((RolloutRequest { api, inputs }, plan))
    }

    /// Starts the rollout once the files are on this machine, and returns its number. The rules are applied again,
    /// because another upgrade may have begun during the transfer. Needs [`staging::lock_maintenance`].
    pub fn start(&self, root: &SystemRoot, admin: Option<&str>) -> Result<Result<u64, Vec<Refusal>>, HostError> {
        let started = store::update_object(&self.api, |object, nodes| {
            let rollout = build_rollout(&self.inputs, &object.state, nodes);
            let refusals = plan_rollout(&rollout, object, nodes, &[]).refusals;
            if !refusals.is_empty() {
                return Err(refusals);
            }
            let digests = Vec::from_iter(rollout.list_files().map(|file| file.digest));
            object.start_rollout(rollout, admin, clock::unix_seconds());
            Ok((object.state.last_event_number(), digests))
        })?;
        if let Ok((_, digests)) = &started {
            staging::remove_unused_files(root, digests)?;
        }
        Ok(started.map(|(number, _)| number))
    }
}

/// This control plane keeps every file, also those that it can't run.
fn check_space(root: &SystemRoot, inputs: &RolloutInputs, spare: u64) -> Option<Refusal> {
    let stored = releases::list_stored_files(root);
    let needed: u64 = inputs.list_releases().filter(|it| !stored.contains(&it.digest)).map(|it| it.length).sum();
    let reason = Problem::new(
        format!("this control plane can't spare {} for the files", format_size(needed)),
        "enlarge its disk, or name another with --node",
    );
    (needed > spare && !inputs.further_releases.is_empty())
        .then(|| Refusal { rule: "disk-space".to_owned(), reason: reason.into() })
}

/// Opens the files of a source. Those of a version are the ones that the cluster's nodes need.
pub fn open_sources<'a>(
    root: &SystemRoot,
    this_node: &ThisNode,
    source: &ReleaseSource,
    adopted_variant: Option<&str>,
) -> Result<Vec<OpenSource<'a>>, HostError> {
    let mut platforms = Vec::new();
    if let ReleaseSource::Version(wanted) = source {
        let nodes = store::list_nodes(&this_node.api_client(root)?, "")?;
        let reports: Vec<_> = nodes.into_iter().filter_map(|node| node.report).collect();
        // A control plane of 0.1.0 can lead the rollout of only one OS image.
        if !wanted.starts_with("os") || reports.iter().all(|report| report.chooses_file || !report.is_control_plane) {
            // The first platform decides the version, and must be the same on every control plane.
            let sorted =
                BTreeSet::from_iter(reports.into_iter().map(|it| (!it.is_control_plane, it.os_image.info.platform)));
            platforms.extend(sorted.into_iter().map(|(_, platform)| platform));
        }
    }
    platforms.push(releases::read_running_os_image(root)?.info.platform);
    let adopt = |name: &String| {
        let own = PlatformName::parse(name);
        PlatformName { variant: own.variant.or(adopted_variant), ..own }.to_string()
    };
    let platforms: Vec<_> = platforms.iter().map(adopt).collect();
    OpenSource::open(root, this_node, source, Some(&platforms))
}

/// Names the objects of an API, which is given as `GROUP/VERSION`.
fn list_objects(api: &ApiClient, version: &str) -> Result<Vec<String>, HostError> {
    let discovery: ApiResourceList = api.read_optional(&format!("/apis/{version}"))?.unwrap_or_default();
    let mut names = Vec::new();
    for resource in
        discovery.resources.iter().filter(|it| it.verbs.iter().any(|verb| verb == "list")).map(|it| &it.name)
    {
        let items: Vec<Object> = api.list(&format!("/apis/{version}/{resource}?limit={MAX_NAMED}"))?;
        names.extend(items.iter().map(|item| format!("{version} {resource} {}", item.metadata.format_full_name())));
    }
    Ok(names)
}

/// Records what the channel offers, and starts the rollout of the configured release, or else of the OS image.
pub fn check_for_upgrades(
    root: &SystemRoot,
    this_node: &ThisNode,
    api: &ApiClient,
    object: &UpgradeObject,
) -> Result<(), HostError> {
    let config = object.parse_config().map_err(HostError::unexpected)?;
    let running = this_node.release.effective_version().map_err(HostError::unexpected)?;
    let channel = config.channel.as_ref().map(|url| ReleaseChannel::fetch(root, &this_node.settings, url)).transpose();
    let available: Vec<_> = channel.iter().flatten().flat_map(|channel| channel.list_newest(running)).collect();
    let mut problems = Vec::new();
    for (key, source) in config.list_followed().filter(|_| !config.is_paused) {
        let state = store::read_object(api)?.state;
        // The end of a rollout causes another check.
        if config.os_image.is_none() || state.find_running_rollout().is_none() {
            let started = start_configured_rollout(root, this_node, (key, source), &config, &state);
            problems.extend(started.context(format!("The setting {key} is not followed")).err());
        }
    }
    problems.extend(channel.context("No newer version is known").err().filter(|_| problems.is_empty()));
    let problem =
        problems.iter().map(|error| limit_text(&error.to_string())).reduce(|first, next| first + "\n" + &next);
    let Ok(()) = store::update_object(api, |object, _| {
        (object.state.available, object.state.channel_problem) = (available.clone(), problem.clone());
        Ok::<_, Infallible>(())
    })?;
    Ok(())
}

fn start_configured_rollout(
    root: &SystemRoot,
    this_node: &ThisNode,
    (key, source): (&str, &ReleaseSource),
    config: &UpgradeConfig,
    state: &UpgradeState,
) -> Result<(), HostError> {
    let (keys, mut sources) = (releases::load_release_keys(root)?, open_sources(root, this_node, source, None)?);
    let verified: Result<Vec<_>, _> = sources.iter_mut().map(|source| source.verify(&keys)).collect();
    let mut incoming = verified.map_err(HostError::unexpected)?;
    if key == OS_IMAGE_KEY && incoming.iter().any(|file| file.release.manifest.os_image.is_none()) {
        return Err(HostError::unexpected("expected an OS image, found a release"));
    }
    let running = this_node.release.effective_version().map_err(HostError::unexpected)?;
    let mut versions = incoming.iter().filter_map(|file| file.release.manifest.target_version().as_release());
    if let Some(older) = versions.find(|version| version.minor < running.minor) {
        let problem = format!("it names {older}, and the cluster runs {running}");
        let fix = Fix::command(format!("kubeboot upgrade configure release={}", running.format_minor()));
        return Err(HostError::unexpected(Problem::new(problem, fix)));
    }
    let is_rolled_out =
        |digest| state.list_rollouts().any(|rollout| rollout.has_file(digest)) && !state.verdicts.contains_key(&digest);
    let inputs = RolloutInputs::from_releases(incoming.iter().map(|it| it.release.clone()), config.options);
    let Some(inputs) = inputs.filter(|it| !it.list_releases().all(|release| is_rolled_out(release.digest))) else {
        return Ok(());
    };
    let (request, plan) = RolloutRequest::prepare(root, this_node, inputs, 0)?;
    if !plan.refusals.is_empty() {
        return Err(join_refusals(&plan.refusals));
    }
    // An empty rollout would end the latest one's catching up and its rollback.
    if plan.steps.is_empty() {
        // A node that joins has no report yet.
        let passed_over = plan.passed_over.iter().find(|(_, reason)| *reason != NO_REPORT);
        return passed_over.map_or(Ok(()), |(node, reason)| Err(HostError::unexpected(format!("{node}: {reason}"))));
    }
    if let Some(stopped) = state.rollout.as_ref().filter(|rollout| rollout.failure.is_some()) {
        return Err(HostError::unexpected(format!(
            "the upgrade to {} has stopped, and waits for an admin",
            stopped.version()
        )));
    }
    // Nobody reads the plan of an unattended rollout.
    if let Some(problem) = plan.left_behind.filter(|_| config.os_image.is_some()) {
        return Err(HostError::unexpected(problem));
    }
    let _lock = staging::lock_maintenance(root)?;
    for file in &mut incoming {
        file.copy_to_disk(root, &LocalBlocks::collect(root, &keys), &mut |_, _| Ok(()))
            .map_err(HostError::unexpected)?;
    }
    request.start(root, None)?.map(drop).map_err(|refusals| join_refusals(&refusals))
}

pub(super) fn join_refusals(refusals: &[Refusal]) -> HostError {
    HostError::Several(refusals.iter().map(|refusal| HostError::unexpected(refusal.to_string())).collect())
}
