//! The verdict on kubelets that are newer than every API server, as after a restore or a reinstallation.

use base::fix::{Fix, Machine};
use model::slots::minor::MinorStep;

use crate::cluster_status::{Cause, ClusterFinding};
use crate::rollout::report::{ClusterNode, NodeReport};

pub(super) fn judge_version_skew(nodes: &[ClusterNode]) -> Vec<ClusterFinding> {
    let reports = || nodes.iter().filter_map(|node| Some((node, node.report.as_ref()?)));
    let api_servers = reports().filter(|(node, _)| node.is_control_plane).map(|(_, it)| it.effective_version);
    let Some(api) = api_servers.max() else { return Vec::new() };
    // Until a minor upgrade is complete, a control plane has the kubelet of its previous release.
    let is_newer = |report: &NodeReport| report.minor_step == MinorStep::Complete && report.version.minor > api.minor;
    let newer = reports().filter(|(node, report)| node.is_ready && is_newer(report));
    let judge = |(node, report): (&ClusterNode, &NodeReport)| {
        let (name, version) = (&node.name, report.version);
        let observed = format!("{name} runs {version}, and a kubelet must not be newer than the API server's {api}");
        let upgrade = Fix::new(format!("upgrade the cluster to {}", version.format_minor()));
        let fix = match report.effective_version == version {
            true => upgrade
                .say(". Or run ")
                .run(format!("kubeboot node drain {name}"))
                .say(", and then until it has the old release: ")
                .run_on(Machine::at(node.address), "kubeboot rollback --wait"),
            // The image's etcd has run on the data, which an earlier etcd may refuse.
            false if node.is_control_plane => upgrade,
            false => upgrade.say(". Or give the machine its earlier OS image again, and keep its /var"),
        };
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
    fn only_a_kubelet_that_is_newer_than_every_api_server_is_a_finding() {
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
        for is_control_plane in [true, false] {
            let mut reinstalled = build((is_control_plane, "1.37.2-1"));
            reinstalled.report.as_mut().unwrap().effective_version = "1.36.0-0".parse().unwrap();
            let fix = judge_version_skew(&[reinstalled, build((true, "1.36.3-1"))])[0].fix.to_line();
            assert_eq!(fix.contains("earlier OS image"), !is_control_plane, "{fix}");
        }
    }
}
