//! Decides what `--node` and the variables mean beside a context. Names and private addresses repeat across clusters, so
//! a context must never capture a command that is meant for another one.

use std::net::IpAddr;

use model::contexts::ClusterContext;

use crate::admin::known_clusters::KnownClusters;

/// What the user has said about the machine to ask.
#[derive(Debug, Clone, Copy, Default)]
pub struct NodeChoice<'a> {
    /// The value of `--node` or else of `KUBEBOOT_NODE`, and the same with its port, as the known clusters have it.
    pub node: Option<(&'a str, &'a str)>,
    /// `KUBEBOOT_NODE`, unless `--context` overrides it.
    pub node_variable: Option<&'a str>,
    /// Whether a flag or a variable names the context. Otherwise it is only the current one.
    pub is_context_named: bool,
    /// Whether a fingerprint or a cluster ID is given.
    pub names_cluster: bool,
}

/// How the command finds its machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Routing {
    /// The first control plane of the context that answers.
    ControlPlane,
    /// The context's node with that name. A DNS name that no node has is routed as without one, as `else_in_context` says.
    Member { else_in_context: bool },
    /// That address, which must prove the context's cluster.
    InContext,
    /// That address with the context's key and forwarded ports, but the cluster that the user names.
    ForwardedOnly,
    /// As if there were no context.
    WithoutContext,
    /// The two variables name different clusters.
    Conflict,
}

/// Returns whether a value of `--node` could be the name of a node: it is no address, and has no port.
pub fn may_be_node_name(node: &str) -> bool {
    node.parse::<IpAddr>().is_err() && !node.contains(':')
}

impl NodeChoice<'_> {
    pub fn choose_routing(self, context: &ClusterContext, known: &KnownClusters) -> Routing {
        let Some((node, host)) = self.node else { return Routing::ControlPlane };
        let is_endpoint = context.has_endpoint(node);
        let variable_is_inside = self.node_variable.map(|variable| context.has_endpoint(variable));
        let known_cluster = known.clusters.iter().find(|entry| entry.host == host).map(|entry| &entry.cluster_id);
        if self.is_context_named && variable_is_inside == Some(false) {
            return Routing::Conflict;
        }
        // What worked before there was a context keeps its meaning.
        let is_elsewhere = known_cluster.is_some_and(|cluster| *cluster != context.cluster_id)
            || (variable_is_inside == Some(false) && !is_endpoint);
        let is_inside = self.is_context_named || is_endpoint || variable_is_inside == Some(true);
        let in_context = is_inside || known.resolve(host, None, None).is_err();
        match () {
            () if is_elsewhere && !self.is_context_named => Routing::WithoutContext,
            () if self.names_cluster && is_inside => Routing::ForwardedOnly,
            () if self.names_cluster => Routing::WithoutContext,
            () if may_be_node_name(node) && !is_endpoint => Routing::Member { else_in_context: in_context },
            () if in_context => Routing::InContext,
            () => Routing::WithoutContext,
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::admin::routing::*;

    /// The context is the cluster `lab`. `words` has `--node`'s value, and those of `named`, `fingerprint` and `$NODE`
    /// that apply.
    fn choose(words: &str) -> Routing {
        let lab = ClusterContext {
            cluster_id: "lab".to_owned(),
            control_planes: ["10.0.0.10", "10.0.0.11"].map(|it| it.parse().unwrap()).into(),
            ..ClusterContext::default()
        };
        let mut known = KnownClusters::default();
        for (host, cluster) in [("10.0.0.10", "lab"), ("10.0.0.11", "rebuilt"), ("10.9.0.1", "prod"), ("db", "prod")] {
            known.insert(host, cluster, [0; 16]);
        }
        let words: Vec<&str> = words.split(' ').collect();
        let choice = NodeChoice {
            node: (!words[0].is_empty()).then_some((words[0], words[0])),
            node_variable: words.iter().find_map(|word| word.strip_prefix('$')),
            is_context_named: words.contains(&"named"),
            names_cluster: words.contains(&"fingerprint"),
        };
        choice.choose_routing(&lab, &known)
    }

    #[test]
    fn context_serves_names_and_addresses_that_nothing_else_claims() {
        let member = Routing::Member { else_in_context: true };
        for (words, expected) in [
            ("", Routing::ControlPlane),
            ("w-1", member),
            ("w-1 $10.0.0.10", member),
            ("db named", member),
            ("10.0.0.10", Routing::InContext),
            ("10.0.0.21", Routing::InContext),
            ("10.9.0.1 named", Routing::InContext),
            ("10.0.0.10 fingerprint", Routing::ForwardedOnly),
        ] {
            assert_eq!(choose(words), expected, "{words}");
        }
    }

    #[test]
    fn current_context_captures_no_command_for_another_cluster() {
        for words in ["10.9.0.1", "db", "10.0.0.11", "w-1 $10.9.0.1", "10.9.0.2 $10.9.0.1", "w-1 fingerprint"] {
            assert_eq!(choose(words), Routing::WithoutContext, "{words}");
        }
        assert_eq!(choose("w-1 named $10.9.0.1"), Routing::Conflict);
    }
}
