//! Combines kubeboot's flags of a static pod with those of the settings.

use configuration::settings::Settings;
use configuration::settings::owned::find_owner_reason;
use configuration::settings::programs::Flags;

use crate::kubernetes::RenderContext;
use crate::kubernetes::static_pods::{apiserver, controller_manager, etcd, scheduler};

/// The flags whose value is a list that the settings add to. Of two entries for one name, the programs take the last
/// feature gate, but the first controller.
const APPENDED: [&str; 2] = ["enable-admission-plugins", "feature-gates"];
const PREPENDED: &str = "controllers";

pub(super) fn combine_flags(context: &RenderContext<'_>, program: &str, own: &[(&str, String)]) -> Flags {
    let programs = &context.settings.programs;
    let mut flags: Flags = own.iter().map(|(name, value)| ((*name).to_owned(), value.clone())).collect();
    if program != etcd::NAME {
        flags.extend(context.emulated_version.map(|version| ("emulated-version".to_owned(), version.format_minor())));
        programs
            .feature_gates
            .iter()
            .for_each(|(gate, on)| add_flag(&mut flags, "feature-gates", &format!("{gate}={on}")));
    }
    if program == controller_manager::NAME && programs.has_external_cloud_provider() {
        add_flag(&mut flags, "cloud-provider", "external");
    }
    if [controller_manager::NAME, scheduler::NAME].contains(&program) && programs.exposes_metrics() {
        // Go listens on both families there, so probes still reach the loopback address.
        add_flag(&mut flags, "bind-address", "0.0.0.0");
    }
    let extra = select_extra_flags(context.settings, program);
    let is_allowed = |name: &str| !name.contains('=') && find_owner_reason(program, name).is_none();
    extra.iter().filter(|(name, _)| is_allowed(name)).for_each(|(name, value)| add_flag(&mut flags, name, value));
    drop_disabled_plugins(&mut flags);
    // The tokens of running pods have the issuer as their audience.
    if let Some(issuer) = flags.get(apiserver::ISSUER_FLAG).cloned() {
        flags.entry("api-audiences".to_owned()).and_modify(|others| *others = format!("{issuer},{others}"));
    }
    flags
}

fn select_extra_flags<'a>(settings: &'a Settings, program: &str) -> &'a Flags {
    match program {
        apiserver::NAME => &settings.api.extra_args,
        controller_manager::NAME => &settings.programs.controller_manager,
        scheduler::NAME => &settings.programs.scheduler,
        _ => &settings.programs.etcd,
    }
}

/// Lists each program of Kubernetes to which the settings give feature gates, with the value of its flag.
pub fn list_feature_gates(settings: &Settings) -> Vec<(&'static str, String)> {
    let join_gates = |program: &'static str| {
        let shared = settings.programs.feature_gates.iter().map(|(gate, on)| format!("{gate}={on}"));
        let gates = shared.chain(select_extra_flags(settings, program).get("feature-gates").cloned());
        Some((program, gates.reduce(|before, next| format!("{before},{next}"))?))
    };
    [apiserver::NAME, controller_manager::NAME, scheduler::NAME].into_iter().filter_map(join_gates).collect()
}

fn add_flag(flags: &mut Flags, name: &str, value: &str) {
    let value = match flags.get(name) {
        Some(before) if APPENDED.contains(&name) => format!("{before},{value}"),
        Some(before) if name == PREPENDED => format!("{value},{before}"),
        _ => value.to_owned(),
    };
    flags.insert(name.to_owned(), value);
}

/// The API server refuses a plugin that is both enabled and disabled.
fn drop_disabled_plugins(flags: &mut Flags) {
    let disabled = flags.get("disable-admission-plugins").cloned().unwrap_or_default();
    if let Some(enabled) = flags.get_mut("enable-admission-plugins") {
        let is_kept = |plugin: &&str| *plugin == "NodeRestriction" || !disabled.split(',').any(|it| it == *plugin);
        *enabled = enabled.split(',').filter(is_kept).collect::<Vec<_>>().join(",");
    }
}
