//! Handles `kubeboot settings`.

use std::convert::Infallible;

use base::api_objects::ConfigMap;
use base::exit::{CommandError, Exit};
use common::answer_sink::{AnswerSink, write_json};
use common::sys::clock;
use common::sys::error::HostError;
use common::sys::root::SystemRoot;
use configuration::settings::SettingError;
use configuration::settings::addons::find_address_conflict;
use coordination::rollout::object::UpgradeObject;
use coordination::rollout::report::ClusterNode;
use coordination::rollout::settings;
use coordination::rollout::settings::diff::SettingsDiff;
use coordination::rollout::view::ClusterUpgradeView;
use coordination::rollout::waits::WaitReason;
use model::upgrade::UpgradeOptions;
use node::api_client::ApiClient;
use node::cluster::addons;
use node::state::{ThisNode, revision};
use node::upgrade::cluster::store;
use node::upgrade::settings::cluster::{self, RevisionError};
use node::upgrade::settings::requests;
use protocol::admin::maintenance::SettingsAction;
use serde_json::{Value, json};

use crate::admin::correction;
use crate::admin::error::{
    MaintenanceError, MaintenanceResult, explain_maintenance_failure, refuse, refuse_with_reasons, reject_input,
};
use crate::admin::keepalive::run_with_keepalives;
use crate::admin::service::Caller;

impl From<RevisionError> for MaintenanceError {
    fn from(error: RevisionError) -> Self {
        let mut bad_input = CommandError::new(Exit::BadInput, "", &error, "create the Secret first.");
        match error {
            RevisionError::Invalid(errors) => {
                bad_input.report.reasons = errors.iter().map(ToString::to_string).collect();
                bad_input.report.fix = errors.iter().map(SettingError::describe_fix).collect();
                MaintenanceError::Explained(bad_input)
            }
            RevisionError::Secret(_) => MaintenanceError::Explained(bad_input),
            RevisionError::Api(error) => HostError::from(error).into(),
        }
    }
}

pub(super) fn handle_action(
    root: &SystemRoot,
    this_node: &ThisNode,
    caller: &Caller,
    action: SettingsAction,
    sink: &mut dyn AnswerSink,
) -> MaintenanceResult {
    if let SettingsAction::Correct { length } = action {
        return Ok(correction::correct_settings(root, length, true, sink)?);
    }
    let mut text = vec![0; action.upload_length() as usize];
    if !text.is_empty() {
        sink.read_upload(0, &mut text).map_err(HostError::from)?;
    }
    let text = String::from_utf8(text).map_err(|_| refuse("the text is not in UTF-8", "save it as UTF-8."))?;
    let answer = run_with_keepalives(sink, || -> Result<Value, MaintenanceError> {
        let api = this_node.api_client(root).map_err(HostError::from)?;
        let cluster = Cluster { api: &api, this_node, admin: &caller.name };
        match action {
            SettingsAction::Get => {
                let mut config_map: ConfigMap =
                    api.read_optional(settings::PATH).map_err(HostError::from)?.unwrap_or_default();
                Ok(json!({"text": config_map.data.remove(settings::TEXT_KEY).unwrap_or_default()}))
            }
            SettingsAction::Status => {
                let object = cluster.read_current_object()?;
                Ok(cluster.build_view(&object, &store::complete_nodes(&api, &object, store::list_nodes(&api, "")?)?))
            }
            SettingsAction::Diff { .. } => {
                let state = store::read_object(&api)?.state;
                let revision = cluster::build_revision(&api, &state, &text)?;
                Ok(json!(SettingsDiff::new(&state, &revision, &store::list_nodes(&api, "")?)))
            }
            SettingsAction::Apply { hold, timeout, .. } => cluster.apply_text(&text, hold, timeout),
            SettingsAction::Rollback => cluster.roll_back(),
            SettingsAction::RollbackLocal => roll_back_machine(root).map(|()| json!({})),
            SettingsAction::Correct { .. } => unreachable!("a correction needs no API server, and has been answered"),
        }
    })?;
    Ok(write_json(sink, &answer)?)
}

struct Cluster<'a> {
    api: &'a ApiClient,
    this_node: &'a ThisNode,
    admin: &'a str,
}

impl Cluster<'_> {
    fn build_view(&self, object: &UpgradeObject, nodes: &[ClusterNode]) -> Value {
        json!(ClusterUpgradeView::of_settings(object, nodes, &self.this_node.node.name, clock::unix_seconds()))
    }

    /// The status of a text that kubectl has just written must not be that of the one before.
    fn read_current_object(&self) -> Result<UpgradeObject, HostError> {
        if self.this_node.is_control_plane() {
            cluster::adopt_text(self.api, &store::read_object(self.api)?, false)?;
        }
        store::read_object(self.api)
    }

    fn apply_text(&self, text: &str, hold: Option<u32>, timeout: Option<u32>) -> Result<Value, MaintenanceError> {
        let (object, nodes) = (store::read_object(self.api)?, store::list_nodes(self.api, "")?);
        let revision = cluster::build_revision(self.api, &object.state, text)?;
        if let Some(node) = nodes.iter().find(|node| node.is_too_old_for(&revision)) {
            return Err(refuse_with_reasons(vec![WaitReason::ReleaseTooOld(node.name.clone()).describe(&[])]));
        }
        let addresses: Vec<_> = nodes.iter().filter_map(|node| Some((node.name.as_str(), node.address?))).collect();
        let wanted =
            addons::read_selection(self.api, self.this_node, Some(&revision))?.lay_over(&self.this_node.settings);
        if let Some(conflict) = find_address_conflict(&wanted, &addresses) {
            return Err(reject_input(conflict, "choose other addresses."));
        }
        let usual = object.parse_config().map_or(UpgradeOptions::DEFAULT, |config| config.options);
        let options = UpgradeOptions { hold: hold.unwrap_or(usual.hold), ..usual }.with_timeout(timeout);
        cluster::write_text(self.api, text).map_err(HostError::from)?;
        let adopt = |object: &mut UpgradeObject, nodes: &[ClusterNode]| {
            object.state.adopt_revision(revision.clone(), Some((self.admin, options)), usual, clock::unix_seconds());
            Ok::<_, Infallible>(self.build_view(object, nodes))
        };
        let Ok(view) =
            store::update_object_with(self.api, |object| store::complete_nodes(self.api, object, nodes.clone()), adopt)
                .map_err(|error| {
                    let state =
                        "The text is stored all the same, and may be rolled out without this command's options.";
                    MaintenanceError::Explained(explain_maintenance_failure("", &error).with_state(state))
                })?;
        Ok(view)
    }

    fn roll_back(&self) -> Result<Value, MaintenanceError> {
        match self.read_current_object()?.state.find_rollback_text() {
            Some(text) => self.apply_text(text, None, None),
            None => Err(refuse("the cluster knows no earlier settings", "apply others: kubeboot settings apply FILE")),
        }
    }
}

fn roll_back_machine(root: &SystemRoot) -> Result<(), MaintenanceError> {
    if revision::read_request(root).is_some() {
        return Err(refuse("settings are on trial", "wait: the machine goes back by itself if they fail."));
    }
    if !requests::request_return(root)? {
        return Err(refuse("the machine has only the settings of its first boot", "see them: kubeboot status --why"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use common::sys::sample_authority::create_authority;
    use configuration::settings::addons::Selection;
    use node::api_client::fake_server::{create_client, start_server};
    use node::sample_cluster::create_founder_at;

    use crate::admin::settings::*;

    #[test]
    fn failure_after_the_text_was_stored_announces_its_rollout() {
        let (folder, authority) = (tempfile::tempdir().unwrap(), create_authority());
        let this_node = &create_founder_at(&SystemRoot::at(folder.path()), [192, 0, 2, 1].into());
        let selection = Selection::from_settings(&this_node.settings).to_config_map();
        let mut script = vec![(404, json!({})), (200, json!({"items": []})), (200, selection)];
        script.extend([404, 201, 500].map(|status| (status, json!({}))));
        let (address, server) = start_server(&authority, script);
        let cluster = Cluster { api: &create_client(&authority, &address), this_node, admin: "ada" };
        let Err(MaintenanceError::Explained(error)) = cluster.apply_text("", None, None) else { panic!("no state") };
        assert!(error.report.state.starts_with("The text is stored"), "{error:?}");
        assert!(server.join().unwrap()[4].starts_with("POST "));
    }
}
