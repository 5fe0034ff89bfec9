//! `kubeboot boot`: sources → settings → facts → preflight → plan → execution. Every boot takes this path. On a
//! machine that is set up the plan is empty, and only files that a power-off deletes are rendered again.

pub(crate) mod cloud;
mod context;
mod correction;
#[cfg(test)]
mod founder_tests;
pub(crate) mod health;
pub(crate) mod images;
pub(crate) mod initrd;
mod joining;
pub(crate) mod os_health;
mod program_errors;
mod rejoin;
mod remote_files;
mod reporter;
mod reset;
mod restore;
mod revision;
pub(crate) mod slot;
mod volume_wait;
pub(crate) mod waiting;

use std::time::Duration;

use base::exit::{CommandError, Exit};
use base::paths;
use base::records::ClusterRecord;
use base::timeline::{EventKind, StepOutcome};
use base::token::{NodeRole, Seed, compute_fingerprint};
use configuration::settings::{Role, Settings};
use context::JoinedNode;
pub use context::{AddressWait, BootContext, BootGoal, EffectiveConfig, check_role, load_effective_config};
use model::disk::volumes::DiskPurpose;
use model::kubernetes;
use model::kubernetes::addons::policies;
use model::plan::joined_node_spec::NOT_JOINED_REASON;
use model::plan::{self, ControlPlaneSpec, PlanStep};
use protocol::discovery::{DiscoveredControlPlanes, DiscoveryKey, console_text as discovery_text};
pub use remote_files::download_remote_files;
pub use reporter::{BootReporter, build_state_error};

use common::sys::error::{Context, HostError};
use common::sys::root::SystemRoot;
use common::sys::{clock, files, systemd};
use node::discovery;
use node::etcd::{self, snapshots};
use node::machine::event_log::EventWriter;
use node::machine::{cni, mounts, os, sysctls, volume_disk};
use node::sources::{self, late_volumes};
use node::state::lock::lock_node_files;
use node::state::{self, key_ring, never_ready, node_files};

const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a founder listens for an existing cluster of its seed.
const SEED_LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

pub fn run() -> Exit {
    let root = SystemRoot::host();
    let mut reporter = BootReporter::open_for_retry(&root, "boot");
    match set_up_node(&root, &mut reporter) {
        Ok(exit) => {
            reporter.release_held();
            exit
        }
        Err(error) => {
            let exit = reporter.report_error(&root, &error);
            waiting::serve_admins(&root, &mut reporter);
            exit
        }
    }
}

fn set_up_node(root: &SystemRoot, reporter: &mut BootReporter) -> Result<Exit, CommandError> {
    let is_first_attempt = !files::exists(&root.path(paths::READ_VOLUMES));
    late_volumes::record_volumes(root);
    if is_first_attempt {
        reset::check_older_image(root).iter().for_each(|problem| reporter.note(problem));
    }
    let fetched = cloud::fetch_user_data(root, reporter, cloud::MetadataTimeouts::BOOT);
    if let Err(error) = correction::take_corrected_sources(root, reporter) {
        reporter.note(&format!("corrected settings can't be saved: {error}. The next boot tries again"));
    }
    let config = match fetched.and_then(|()| load_effective_config(root, reporter, AddressWait::Boot)) {
        Ok(config) => config,
        Err(error) => {
            configure_event_device(root, reporter, sources::read_report_device(root).as_deref());
            return Err(error);
        }
    };
    let settings = &config.settings;
    configure_event_device(root, reporter, settings.report.as_deref());
    os::configure_system(root, &settings.combine_os_settings()).iter().for_each(|problem| reporter.note(problem));
    sysctls::apply_sysctls(root, &settings.programs.sysctls).iter().for_each(|problem| reporter.note(problem));
    let Some(role) = check_role(&config)? else {
        systemd::notify_status("no role was given: asking on the console");
        start_unit(reporter, "kubeboot-console.service");
        return Ok(Exit::NoRole);
    };
    if is_first_attempt {
        volume_wait::await_expected_volume(root, reporter, &config);
    }
    // The wait for an address may be long, so a volume is looked for before it and after it.
    let is_outdated = || !config.is_node && late_volumes::has_unread_volume(root);
    let context = (!is_outdated()).then(|| BootContext::gather(root, reporter, &config, role, AddressWait::Boot));
    let Some(mut context) = context.filter(|_| !is_outdated()).transpose()? else {
        return read_new_volume(root, reporter);
    };
    // Preflight found no error, so the boot may write to /var from here on.
    mount_kubernetes_directories(root).map_err(build_setup_error)?;
    cloud::record_provider_id(root, cloud::MetadataTimeouts::PROVIDER_ID).iter().for_each(|it| reporter.note(it));
    if !config.is_node {
        never_ready::write_marker(root).map_err(build_setup_error)?;
    }
    if let Some(source) = settings.restore.as_ref().filter(|_| !config.is_node) {
        restore::restore_cluster(root, reporter, source, context.node(), &config.pinned)?;
        // The settings are the cluster's now, and pinned, so this happens once.
        return set_up_node(root, reporter);
    }
    if snapshots::install_restored_data(root).context("install etcd's restored data").map_err(build_setup_error)? {
        reporter.note("etcd starts from a restored snapshot, as the only member");
    }
    if let BootGoal::JoinedNode(member) = &mut context.goal {
        joining::apply_fleet_name(root, member)?;
    }
    let name = &context.node().name;
    if let Err(error) = os::set_host_name(name) {
        reporter.note(&format!("can't set the host name {name}: {error}"));
    }
    prepare_disks(root, settings).iter().for_each(|problem| reporter.note(problem));
    let lock = lock_node_files(root).map_err(build_setup_error)?;
    key_ring::prepare_keys(root).map_err(build_setup_error)?;
    if context.knows_cluster_settings() {
        // containerd and the local image need no certificate, so they start while certificates are created.
        let render_context = context.render_context(root, "").map_err(build_setup_error)?;
        node_files::write_rendered_files(root, &render_context, &kubernetes::render_runtime_files(&render_context))
            .map_err(build_setup_error)?;
        start_unit(reporter, "kubeboot-images.service");
    }
    if let Err(error) = execute_plan(root, reporter, &mut context) {
        drop(lock);
        return if is_outdated() { read_new_volume(root, reporter) } else { Err(error) };
    }
    if revision::fetch_overlay(root, reporter, &context.node().name, context.settings()) {
        // This happens once. containerd may run already, with the machine's own settings.
        drop(lock);
        systemd::stop_units(&["containerd"], STOP_TIMEOUT).map_err(build_setup_error)?;
        reporter.note("the cluster has settings for this machine");
        return set_up_node(root, reporter);
    }
    rejoin::rejoin_etcd(root, reporter);
    if let Err(error) = etcd::make_renames_durable(root) {
        let folder = paths::ETCD_DATA;
        reporter.note(&format!("can't set the attribute D of {folder}: {error}. A power cut may damage etcd's data"));
    }
    // A boot that is repeated finds programs that run already.
    if !files::exists(&root.path(paths::APPLIED_KEYS)) {
        key_ring::mark_applied(root, key_ring::read_position(root)).map_err(build_setup_error)?;
    }
    render_kubernetes_files(root, reporter, &context)?;
    prepare_for_pods(root, context.settings()).iter().for_each(|problem| reporter.note(problem));
    save_settings(root, reporter, &config, &context).map_err(build_setup_error)?;
    let _ = files::remove_file(&root.path(paths::LAST_ERROR));
    if let Err(error) = sources::cloud::remove_answers(root) {
        reporter.note(&format!("the copy of the user-data can't be removed: {error}. The next boot tries again"));
    }
    if crate::watchdog::unit::hold_kubelet(root).map_err(build_setup_error)? {
        reporter.note("the kubelet waits for an API server, because the cluster may have fenced this node");
    }
    start_unit(reporter, "kubeboot-node.target");
    reporter.emit(EventKind::Phase { name: "configured".into() });
    report_configuration(root, reporter, &context.goal);
    reporter.flush();
    // The cluster exists now, so this machine no longer needs the seed. Other machines join with tokens that are
    // created later.
    if let Err(error) = files::remove_file(&root.path(paths::SEED)) {
        reporter.note(&format!("{} can't be removed: {error}. The next boot tries again", paths::SEED));
    }
    systemd::notify_status("configured; the node's services are starting");
    Ok(Exit::Success)
}

/// Starts the boot over. This happens once for each volume.
fn read_new_volume(root: &SystemRoot, reporter: &mut BootReporter) -> Result<Exit, CommandError> {
    reporter.note(late_volumes::NEW_VOLUME_NOTE);
    set_up_node(root, reporter)
}

fn report_configuration(root: &SystemRoot, reporter: &mut BootReporter, goal: &BootGoal) {
    let events = match goal {
        BootGoal::Founder { spec, .. } => node_files::list_admin_events(root, spec),
        BootGoal::JoinedNode(member) if member.role == NodeRole::ControlPlane => {
            node_files::list_admin_events(root, &member.control_plane_spec())
        }
        BootGoal::JoinedNode(member) => return joining::report_rejected_labels(reporter, member),
    };
    events.into_iter().for_each(|event| reporter.emit(event));
}

/// Sends the events of this boot to a serial device, including those recorded before.
fn configure_event_device(root: &SystemRoot, reporter: &mut BootReporter, device: Option<&str>) {
    if let Some(device) = device
        && let Err(error) = EventWriter::set_device(root, device)
    {
        reporter.note(&format!("events can't be sent to {device}: {error}"));
    }
    reporter.reopen_events(root);
}

/// Mounts `/etc/kubernetes` from `/var`. The static pods' manifests get a tmpfs instead, so only those rendered at
/// this boot run.
fn mount_kubernetes_directories(root: &SystemRoot) -> Result<(), HostError> {
    let (state, etc, manifests) =
        (root.path(paths::KUBERNETES_STATE), root.path(paths::KUBERNETES), root.path(paths::MANIFESTS));
    for (path, mode) in [(&root.path(paths::STATE), 0o700), (&state, 0o755), (&etc, 0o755)] {
        files::create_directory(path, mode).context(format!("mount {}", path.display()))?;
    }
    if !mounts::is_mount_point(&etc) {
        mounts::mount_bind(&state, &etc).context(format!("mount {}", paths::KUBERNETES))?;
    }
    if !mounts::is_mount_point(&manifests) {
        files::create_directory(&manifests, 0o700)
            .and_then(|()| mounts::mount_tmpfs(&manifests, 0o700, "1m"))
            .context(format!("mount {}", paths::MANIFESTS))?;
    }
    Ok(())
}

/// Compares the desired state with the machine, and executes the steps that are missing.
fn execute_plan(root: &SystemRoot, reporter: &mut BootReporter, context: &mut BootContext) -> Result<(), CommandError> {
    let steps = rejoin::plan_steps(root, reporter, context)?;
    for step in steps.iter().filter(|step| is_repair(step)) {
        reporter.note(&format!("{step}: {}", step.reason()));
    }
    match &mut context.goal {
        BootGoal::Founder { spec, seed } => {
            if let Some(seed) = seed.as_ref().filter(|_| steps.contains(&PlanStep::Cluster)) {
                ensure_seed_is_unused(reporter, seed, spec)?;
            }
            execute_control_plane_steps(root, reporter, spec, &steps, seed.take())
        }
        BootGoal::JoinedNode(member) if member.role == NodeRole::Worker => {
            joining::execute_join_plan(root, reporter, member, &steps)
        }
        BootGoal::JoinedNode(member) => set_up_control_plane(root, reporter, member, &steps),
    }
}

/// Checks that the seed has no cluster yet. It may have one if a second machine was started with the same parameters.
/// The check can miss a cluster that is created at the same moment or that this machine can't hear. Both clusters
/// notice that later (`docs/internals/discovery.md`).
fn ensure_seed_is_unused(
    reporter: &mut BootReporter,
    seed: &Seed,
    spec: &ControlPlaneSpec,
) -> Result<(), CommandError> {
    let (start, address) = (clock::monotonic(), spec.node.address);
    systemd::notify_status(&format!(
        "looking for a cluster of this seed {}",
        discovery_text::describe_search_scope(address)
    ));
    let key = DiscoveryKey::from_fingerprint(&compute_fingerprint(&seed.bootstrap_key().public_key()));
    match discovery::discover_control_planes(address, &key, SEED_LOOKUP_TIMEOUT) {
        Ok(discovered) if discovered == DiscoveredControlPlanes::default() => {}
        Ok(discovered) => {
            return Err(CommandError {
                exit: Exit::Rejected,
                report: discovery_text::report_existing_cluster(&discovered),
            });
        }
        Err(reason) => reporter.note(&format!("can't find out whether this seed already has a cluster: {reason}")),
    }
    reporter.report_step(
        "look for another cluster of this seed",
        StepOutcome::Done,
        clock::monotonic().saturating_sub(start),
    );
    Ok(())
}

/// Sets up a control plane that joins or has joined: it joins the cluster if it has not yet, creates a control
/// plane's files, and becomes a member of etcd.
fn set_up_control_plane(
    root: &SystemRoot,
    reporter: &mut BootReporter,
    member: &mut JoinedNode,
    steps: &[PlanStep],
) -> Result<(), CommandError> {
    match member.join_token {
        None => execute_control_plane_steps(root, reporter, &member.control_plane_spec(), steps, None)?,
        Some(_) => {
            joining::execute_join_plan(root, reporter, member, steps)?;
            key_ring::install_keys(root).map_err(build_setup_error)?;
            let spec = member.control_plane_spec();
            let observed = node_files::observe_node_files(root, &spec);
            let remaining_steps = plan::plan_control_plane(&spec, &observed, clock::unix_seconds())
                .map_err(|reason| build_state_error(&reason))?;
            execute_control_plane_steps(root, reporter, &spec, &remaining_steps, None)?;
        }
    }
    if etcd::recovery::is_left_out(root) { Ok(()) } else { joining::join_etcd(root, reporter, member) }
}

fn execute_control_plane_steps(
    root: &SystemRoot,
    reporter: &mut BootReporter,
    spec: &ControlPlaneSpec,
    steps: &[PlanStep],
    seed: Option<Seed>,
) -> Result<(), CommandError> {
    let report_done = |step: &PlanStep, took| reporter.report_step(&step.to_string(), StepOutcome::Done, took);
    node_files::execute_steps(root, spec, steps, seed, report_done).map_err(build_setup_error)
}

/// Whether a step replaces or removes something that existed before. Those are reported separately.
fn is_repair(step: &PlanStep) -> bool {
    matches!(step, PlanStep::Remove { .. })
        || !matches!(step.reason(), "" | "missing" | "first success" | NOT_JOINED_REASON)
}

/// Renders the files that a power-off deletes.
fn render_kubernetes_files(
    root: &SystemRoot,
    reporter: &mut BootReporter,
    context: &BootContext,
) -> Result<(), CommandError> {
    let start = clock::monotonic();
    let cluster = read_cluster_record(root).map_err(build_setup_error)?;
    let render_context = context.render_context(root, &cluster.id).map_err(build_setup_error)?;
    let written =
        node_files::write_rendered_files(root, &render_context, &kubernetes::render_boot_files(&render_context))
            .map_err(build_setup_error)?;
    let took = clock::monotonic().saturating_sub(start);
    let release =
        state::read_active_release(root).map(|release| release.kubernetes).unwrap_or_else(|_| "unknown".to_owned());
    reporter.report_step(&format!("render {} files for Kubernetes {release}", written.len()), StepOutcome::Done, took);
    Ok(())
}

/// Mounts the disk for containers before containerd starts. Returns the problems, none of which stops the node.
fn prepare_disks(root: &SystemRoot, settings: &Settings) -> Vec<String> {
    let mut problems = Vec::from_iter(volume_disk::prepare_disk(root, DiskPurpose::Containers, settings));
    if settings.install.encrypt == Some(true) && !node::machine::is_var_encrypted(root) {
        problems.push("/var is not encrypted: install.encrypt counts only when the installer creates it".to_owned());
    }
    problems
}

/// Prepares the folders of network plugins and of volumes. Returns the problems, none of which stops the node.
fn prepare_for_pods(root: &SystemRoot, settings: &Settings) -> Vec<String> {
    let mut problems = cni::prepare_folders(root, settings);
    problems.extend(volume_disk::prepare_disk(root, DiskPurpose::Volumes, settings));
    // The cluster may have policies, and may send this machine pods before the program that enforces them runs.
    let is_new = settings.role != Some(Role::Init) && !files::exists(&root.path(policies::FOLDER));
    if is_new && settings.addons.iter().any(|addon| addon == policies::NAME) {
        let link = || std::os::unix::fs::symlink(policies::BOOT_RULES_PATH, root.path(policies::BOOT_LINK));
        let linked = files::create_directory(&root.path(policies::FOLDER), 0o700).and_then(|()| link());
        problems.extend(linked.err().map(|error| format!("pods may start before their policies: {error}")));
    }
    problems
}

/// Reads the record of the cluster that this machine belongs to.
fn read_cluster_record(root: &SystemRoot) -> Result<ClusterRecord, HostError> {
    let operation = format!("read {}", paths::CLUSTER_RECORD);
    let record = files::read_optional(&root.path(paths::CLUSTER_RECORD)).context(&operation)?;
    ClusterRecord::parse(&record.unwrap_or_default()).map_err(HostError::unexpected).context(operation)
}

/// Saves what the node's other programs need to know of this boot, and starts the trial of its settings.
fn save_settings(
    root: &SystemRoot,
    reporter: &mut BootReporter,
    config: &EffectiveConfig,
    context: &BootContext,
) -> Result<(), HostError> {
    files::write_volatile(&root.path(paths::UPLINK_MTU), context.mtu.to_string().as_bytes(), 0o600)
        .context(paths::UPLINK_MTU)?;
    config
        .own_settings
        .iter()
        .try_for_each(|own| state::revision::write_volatile_json(root, paths::OWN_SETTINGS, own))?;
    // If `kubeboot boot` is repeated, its trial has begun, and the kubelet may run.
    let is_repeated = files::exists(&root.path(paths::EFFECTIVE_SETTINGS));
    state::revision::save_effective_settings(root, context.settings())?;
    if !is_repeated && let Err(error) = revision::start_trial(root) {
        reporter.note(&format!("the cluster's settings get no trial: {error}"));
    }
    Ok(())
}

fn start_unit(reporter: &mut BootReporter, unit: &str) {
    if let Err(error) = systemd::start_unit(unit) {
        reporter.note(&format!("{unit} was not started: {error}"));
    }
}

/// Returns the error for a failure that may be temporary.
pub fn build_setup_error(error: impl Into<HostError>) -> CommandError {
    let error = error.into();
    let fix = error.root_cause().suggest_fix().unwrap_or("remove the cause.");
    CommandError::new(Exit::Failure, "This machine could not be set up as a node", error, fix)
        .with_state("The files on disk are unchanged; the next attempt continues from there.")
}
