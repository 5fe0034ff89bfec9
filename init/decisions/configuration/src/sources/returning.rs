//! What a machine does after a reset. One that has kept its volumes returns as itself: with its name, to which the
//! volumes are bound, and to its cluster, although its sources may still tell it to found one.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::settings::{Inputs, Role, Source};
use crate::sources::correction::{Correction, find_corrected_role};

/// The file [`base::paths::KEPT_CLUSTER`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct KeptCluster {
    pub format: u32,
    pub control_planes: Vec<IpAddr>,
    /// The setting `restore` with which the machine has founded its cluster. Another one means that the cluster is gone.
    pub spent_restore: Option<String>,
}

/// A fleet's worker gets a new name with its new key.
fn is_of_fleet(name: &str) -> bool {
    name.rsplit_once('-').is_some_and(|(_, end)| end.len() == 10 && end.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

/// Returns what the machine lays over its sources. A value that a person has given by hand stays, and
/// `corrections` that ask for a founder get the one that the sources describe.
pub fn keep_identity(
    inputs: &Inputs,
    name: Option<&str>,
    cluster: Option<&KeptCluster>,
    corrections: &[Correction],
) -> Correction {
    let is_by_hand = |key: &str| inputs.values.get(key).is_some_and(|value| value.origin.source == Source::Manual);
    let name = name.filter(|name| !is_by_hand("name") && !is_of_fleet(name));
    let mut correction = Correction {
        text: name.map(|name| format!("name = {}\n", json!(name))).unwrap_or_default(),
        unset: Vec::new(),
    };
    let has = |key: &str| inputs.values.contains_key(key);
    let founds = inputs.read_text("role") == Some("init") && !is_by_hand("role");
    let is_meant = |cluster: &KeptCluster| {
        inputs.read_text("restore").is_some_and(|file| cluster.spent_restore.as_deref() != Some(file))
            || find_corrected_role(corrections).as_deref() == Some("init")
    };
    if let Some(cluster) = cluster.filter(|cluster| founds && !is_meant(cluster)) {
        correction.text += &format!("role = \"control-plane\"\njoin = {}\n", json!(cluster.control_planes));
        let is_seed = inputs.read_join_token().is_none();
        let spent = ["restore", "expect"].into_iter().chain(is_seed.then_some("token"));
        correction.unset.extend(spent.filter(|key| has(key)).map(str::to_owned));
    }
    correction
}

/// What decides a machine's first boot after a reset.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub struct ResetOutlook {
    /// None if the role is not from the machine's sources, or not known.
    pub role: Option<Role>,
    pub knows_control_planes: bool,
    /// See [`base::release::manifest::OsImageInfo::keeps_identity_at_reset`].
    pub keeps_identity: bool,
}

impl ResetOutlook {
    fn awaits_token(self, keep_volumes: bool) -> bool {
        keep_volumes && self.knows_control_planes && self.keeps_identity
    }

    /// Whether the machine can join its cluster again after a reset that keeps its volumes. The only control plane
    /// leaves none behind.
    pub fn can_return(self, is_control_plane: bool) -> bool {
        let founds_cluster = self.role == Some(Role::Init) && !self.awaits_token(true);
        !founds_cluster && (self.knows_control_planes || !is_control_plane)
    }

    pub fn describe(self, keep_volumes: bool) -> &'static str {
        let awaits_token = self.awaits_token(keep_volumes);
        match self.role {
            Some(Role::Init) if awaits_token => {
                "Its role is init, but it knows other control planes. So it then waits for a control plane's token, \
                 which kubeboot settings correct can give it."
            }
            Some(Role::Init) if self.knows_control_planes => {
                "Its role is init, so it then FOUNDS A NEW CLUSTER beside its present one, with the same api.address if \
                 it has one. To have it join instead, first give it role=control-plane and a token."
            }
            Some(Role::Init) => "Its role is init, so it then founds a new cluster.",
            Some(Role::ControlPlane | Role::Worker) => {
                "It then asks to join with the token in its user-data or on its kernel command line, and waits until it \
                 has a valid one."
            }
            None if awaits_token => "It then waits for a token, or asks on its console if its sources name no role.",
            None => {
                "It then takes the role that its user-data or kernel command line names. With init, it founds a new \
                 cluster. Without a role, it asks on its console."
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::settings::ValidatedSettings;
    use crate::sources::correction::tests::read_inputs;
    use crate::sources::correction::validate_corrected;
    use crate::sources::returning::*;

    fn boot(sources: &str, name: &str, has_others: bool) -> ValidatedSettings {
        boot_corrected(sources, name, has_others, "")
    }

    fn boot_corrected(sources: &str, name: &str, has_others: bool, text: &str) -> ValidatedSettings {
        let spent_restore = Some("volume:A/old.tar".to_owned());
        let cluster = KeptCluster { format: 1, control_planes: vec![[10, 0, 0, 2].into()], spent_restore };
        let (inputs, given) = (read_inputs(sources), [Correction { text: text.to_owned(), unset: Vec::new() }]);
        let kept = keep_identity(&inputs, Some(name), has_others.then_some(&cluster), &given);
        validate_corrected(inputs, &[[kept], given].concat()).unwrap()
    }

    #[test]
    fn only_control_plane_has_no_cluster_to_return_to() {
        for role in [None, Some(Role::Init), Some(Role::ControlPlane)] {
            let outlook = |knows_control_planes| ResetOutlook { role, knows_control_planes, keeps_identity: true };
            assert!(outlook(true).can_return(true) && !outlook(false).can_return(true), "{role:?}");
        }
        assert!(ResetOutlook { role: Some(Role::Worker), ..ResetOutlook::default() }.can_return(false));
    }

    #[test]
    fn kept_name_outranks_the_sources_except_in_a_fleet() {
        let find_name = |kept| boot("role = 'worker'\nname = 'cp-1'", kept, false).settings.name.unwrap();
        assert_eq!(["w-1", "web-0123456789"].map(find_name), ["w-1", "cp-1"]);
    }

    #[test]
    fn founder_that_knew_others_joins_them_unless_it_is_given_a_backup() {
        let seed = base::token::Seed::new([1; base::token::SECRET_LENGTH]).to_text();
        let sources = format!("role = 'init'\nexpect = 3\napi.address = '10.0.0.9'\ntoken = '{}'", *seed);
        let ValidatedSettings { settings, token, .. } = boot(&sources, "cp-1", true);
        assert_eq!(
            (settings.role, settings.join, token.is_none()),
            (Some(Role::ControlPlane), vec!["10.0.0.2".into()], true)
        );
        assert_eq!(boot(&sources, "cp-1", false).settings.role, Some(Role::Init));
        assert_eq!(boot("role = 'init'\nrestore = 'volume:A/b.tar'", "cp-1", true).settings.role, Some(Role::Init));
        let spent = boot("role = 'init'\nrestore = 'volume:A/old.tar'", "cp-1", true);
        assert_eq!(spent.settings.role, Some(Role::ControlPlane));
        let meant = boot_corrected(&sources, "cp-1", true, "role = 'init'");
        assert!(meant.settings.role == Some(Role::Init) && meant.token.is_some());
    }
}
