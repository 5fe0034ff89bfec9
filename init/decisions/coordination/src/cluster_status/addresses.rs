//! The verdict on the API's address and on the pools of load balancers.

use base::fix::Fix;

use crate::cluster_status::verdict::ClusterObservation;
use crate::cluster_status::{Cause, ClusterFinding, metallb};

impl ClusterObservation {
    pub(super) fn judge_addresses(&self) -> Vec<ClusterFinding> {
        let invalid =
            self.metallb_problem.iter().map(|problem| ClusterFinding::new(Cause::Metallb, problem, metallb::FIX));
        let nodes = self.nodes.iter().flatten();
        let of_nodes = nodes.flat_map(|node| node.addresses.iter().map(|address| (Some(&node.row.name), *address)));
        let taken = of_nodes.chain(self.api_address.map(|address| (None, address))).filter_map(|(node, address)| {
            let pool = &self.pools.iter().find(|pool| pool.contains(address))?.metadata.name;
            let (owner, victim) = node.map_or(("the API", "kubectl"), |name| (name, "that node"));
            let observed = format!(
                "the IPAddressPool {pool} contains {address}, the address of {owner}. A Service may get it, and cut \
                 {victim} off"
            );
            Some(ClusterFinding {
                node: node.cloned(),
                ..ClusterFinding::new(Cause::AddressPool, observed, metallb::FIX)
            })
        });
        invalid.chain(taken).chain(self.judge_api_address()).collect()
    }

    fn judge_api_address(&self) -> Option<ClusterFinding> {
        let (address, problem) = (self.api_address?, self.api_address_problem.as_ref()?);
        let fix = Fix::new(
            "a new address works once every node has the change. Otherwise see why, with the context of a control plane: \
             kubectl -n kube-system logs daemonset/api-address. To choose another: ",
        )
        .run("kubeboot addon enable api-address ADDRESS");
        Some(ClusterFinding::new(Cause::Api, format!("api.address {address} does not answer: {problem}"), fix))
    }
}
