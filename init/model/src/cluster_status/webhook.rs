//! Admission webhooks that keep kubeboot from writing its records. Kubernetes lets no client bypass one, and a machine
//! that joined without a record could take another's name, or use a token once too often.

use crate::api_objects::{ObjectMeta, api_types};

/// The kinds of objects that configure webhooks, as kubectl and, in the plural, the API name them.
pub const CONFIGURATION_KINDS: [&str; 2] = ["validatingwebhookconfiguration", "mutatingwebhookconfiguration"];
/// A webhook's name is a DNS subdomain.
pub const MAX_NAME_LENGTH: usize = 253;
/// The fix for whoever does not know the webhook's configuration.
pub const FIX: &str = "repair the webhook, or exempt the namespaces kubeboot-system and kube-system from it. The \
                       command for that is in: kubeboot status --cluster";

api_types! {
    pub struct WebhookConfiguration { metadata: ObjectMeta, webhooks: Vec<Webhook> }
    pub struct Webhook { name: String, rules: Vec<WebhookRule> }
    pub struct WebhookRule { resources: Vec<String> }
}

impl WebhookConfiguration {
    /// Returns whether a rule covers ConfigMaps. A selector may still exempt kubeboot's records.
    pub fn covers_config_maps(&self) -> bool {
        let mut resources = self.webhooks.iter().flat_map(|webhook| &webhook.rules).flat_map(|rule| &rule.resources);
        resources.any(|resource| matches!(resource.as_str(), "configmaps" | "*" | "*/*"))
    }
}

/// Finds the webhook in an API server's error. The server names it only in the message: after `failed calling` if it
/// gave no answer, and after `admission` if it denied the request.
pub fn find_name(message: &str) -> Option<&str> {
    let (before, rest) = message.split_once(" webhook \"")?;
    let (name, _) = rest.split_once('"')?;
    let is_name = (1..=MAX_NAME_LENGTH).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_graphic());
    (is_name && (before.ends_with("failed calling") || before.ends_with("admission"))).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn webhook_is_named_whether_it_is_silent_or_denies() {
        let silent = r#"Internal error occurred: failed calling webhook "dead.example.test": service "dead" not found"#;
        assert_eq!(find_name(silent), Some("dead.example.test"));
        assert_eq!(find_name(r#"admission webhook "a.b.c" denied the request: webhook "x" says so"#), Some("a.b.c"));
        for other in ["etcdserver: request timed out", r#"no webhook "a.b.c""#, "admission webhook \"\x1b[2J\" denied"]
        {
            assert_eq!(find_name(other), None, "{other}");
        }
    }
}
