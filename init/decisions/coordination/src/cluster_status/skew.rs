//! The verdict on workers that are newer than every API server, as after a restore or a reinstallation.

use base::fix::{Fix, Machine};

use crate::cluster_status::{Cause, ClusterFinding};
use crate::rollout::report::{ClusterNode, NodeReport};

pub(super) fn judge_version_skew(nodes: &[ClusterNode]) -> Vec<ClusterFinding> {
    let reports = || nodes.iter().filter_map(|node| Some((node, node.report.as_ref()?)));
    let api_servers = reports().filter(|(node, _)| node.is_control_plane).map(|(_, it)| it.effective_version);
    let Some(api) = api_servers.max() else { return Vec::new() };
    // A worker emulates nothing, so its kubelet is that of its release.
    let newer = reports().filter(|(node, it)| node.is_ready && !node.is_control_plane && it.version.minor > api.minor);
    let judge = |(node, report): (&ClusterNode, &NodeReport)| {
        let (name, version) = (&node.name, report.version);
        let observed = format!("{name} runs {version}, and a kubelet must not be newer than the API server's {api}");
        let fix = Fix::new(format!("upgrade the cluster to {}. Or run ", version.format_minor()))
            .run(format!("kubeboot node drain {name}"))
            .say(", and then until it has the old release: ")
            .run_on(Machine::at(node.address), "kubeboot rollback --wait");
        ClusterFinding::new(Cause::Machine, observed, fix).on_node(name)
    };
    newer.map(judge).collect()
}

#[cfg(test)]
mod tests {
    use base::api_objects::Node;

    use crate::cluster_status::skew::*;
    use crate::rollout::tests::build_report;

    #[test]
    fn only_a_worker_that_is_newer_than_every_api_server_is_a_finding() {
        let build = |(is_control_plane, version): (bool, &str)| ClusterNode {
            is_control_plane,
            is_ready: true,
            report: Some(build_report(is_control_plane, version.parse().unwrap())),
            ..ClusterNode::from_node(&Node::default())
        };
        let count =
            |nodes: &[(bool, &str)]| judge_version_skew(&Vec::from_iter(nodes.iter().copied().map(build))).len();
        assert_eq!(count(&[(true, "1.36.3-1"), (false, "1.37.2-1"), (false, "1.36.9-1")]), 1);
        assert_eq!(count(&[(true, "1.36.3-1"), (true, "1.37.2-1"), (false, "1.37.2-1")]), 0);
        assert_eq!(count(&[(false, "1.37.2-1")]), 0);
    }
}
