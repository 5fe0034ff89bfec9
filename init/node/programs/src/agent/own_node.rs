//! Tells the cluster what only this machine can see. While nothing changes, these tasks send no request.

use common::sys::files;
use configuration::settings::NetworkBackend;
use model::disk::volumes::DiskPurpose;
use model::health::pod_traffic::build_bridge_patch;
use node::cluster::health_checks::read_boot_id;
use node::cluster::maintenance::update_var_cordon;
use node::machine::disk::find_write_error;
use node::machine::volume_disk;

use crate::agent::Agent;
use crate::agent::schedule::{Outcome, TaskResult};

/// Exists once the first pod of this boot has started.
const POD_BRIDGE: &str = "/sys/class/net/cni0";

impl Agent<'_> {
    /// Keeps pods away while `/var` or the containers' disk is read-only. `is_settled` says that no cordon of this kind
    /// is left to undo.
    pub(super) fn follow_var(&self, is_settled: &mut bool) -> TaskResult {
        let is_read_only = find_write_error(self.root).is_some()
            || volume_disk::find_failure(self.root, DiskPurpose::Containers).is_some();
        *is_settled &= !is_read_only;
        if !*is_settled {
            update_var_cordon(&self.api(), &self.this_node.node.name, is_read_only)?;
            *is_settled = !is_read_only;
        }
        Ok(Outcome::Done)
    }

    /// Lets other nodes know that their check `pod-traffic` can expect an answer from this one.
    pub(super) fn publish_bridge(&self, is_published: &mut bool) -> TaskResult {
        let has_no_tunnel = self.this_node.settings.network.backend == NetworkBackend::HostGw;
        if has_no_tunnel && !*is_published && files::exists(&self.root.path(POD_BRIDGE)) {
            self.api().patch_node(&self.this_node.node.name, &build_bridge_patch(&read_boot_id(self.root)))?;
            *is_published = true;
        }
        Ok(Outcome::Done)
    }
}
