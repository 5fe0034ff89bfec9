//! Keeps the control planes' records in step with their node keys, which change with the cluster's identity: a control
//! plane's node key gets every other key by enrolment.

use std::collections::BTreeMap;

use base::certificates::shared_keys::SharedKey;
use base::token::NodeRole;
use common::sys::clock;
use common::sys::error::HostError;
use common::sys::root::SystemRoot;
use model::cluster_records::objects::NodeObject;

use crate::enrolment::store::EnrolmentStore;
use crate::state::{ThisNode, key_ring};

fn list_control_planes(store: &EnrolmentStore) -> Result<impl Iterator<Item = NodeObject>, HostError> {
    Ok(store.list_nodes(&mut Vec::new())?.into_iter().filter(|node| node.record.role == NodeRole::ControlPlane))
}

/// Lets a cluster whose data are from before this machine's new node key know it again, unless it has revoked the former one.
pub fn introduce_node_key(root: &SystemRoot, this_node: &ThisNode, store: &EnrolmentStore) -> Result<(), HostError> {
    match key_ring::read_ring(root)?.local.former_node_key {
        Some(former) if !store.is_removed(&former)? => record_new_node_key(root, this_node, store),
        _ => Ok(()),
    }
}

fn record_new_node_key(root: &SystemRoot, this_node: &ThisNode, store: &EnrolmentStore) -> Result<(), HostError> {
    if let Some(former) = key_ring::read_ring(root)?.local.former_node_key
        && let Some(record) = store.find_node(&this_node.node.name)?.filter(|it| it.record.public_key == former)
    {
        store.replace_node_key(&record, key_ring::read_node_key(root)?, clock::unix_seconds())?;
    }
    Ok(())
}

/// Records this machine's new node key. After a restore, it also takes back the node keys that the snapshot has revived.
pub fn repair_records(root: &SystemRoot, this_node: &ThisNode, store: &EnrolmentStore) -> Result<(), HostError> {
    record_new_node_key(root, this_node, store)?;
    let (ring, now) = (key_ring::read_ring(root)?, clock::unix_seconds());
    let replaced_at = ring.replaced_at.get(&SharedKey::Identity).filter(|_| ring.local.has_restored_data);
    let Some(&replaced_at) = replaced_at else { return Ok(()) };
    // Until the last step has ended, the ring does not know the others' keys. Only a theft is worth locking them out.
    let may_remove = !ring.node_keys.is_empty() || ring.replacement.is_some_and(|it| it.is_after_theft);
    for node in list_control_planes(store)?.filter(|node| node.admitted_at <= replaced_at) {
        let own_key = (node.record.name == this_node.node.name).then(|| key_ring::read_node_key(root)).transpose()?;
        match own_key.or(ring.node_keys.get(&node.record.name).copied()) {
            Some(key) if key == node.record.public_key => {}
            Some(key) => store.replace_node_key(&node, key, now)?,
            None if may_remove => store.record_removal(&node.record, now)?,
            None => {}
        }
    }
    Ok(())
}

/// Notes the control planes' node keys, after the replacement has ended. The note follows the records, because a control
/// plane may catch up later, or be removed or replaced.
pub(super) fn remember_node_keys(root: &SystemRoot, store: &EnrolmentStore) -> Result<(), HostError> {
    let mut node_keys = BTreeMap::new();
    for NodeObject { record, .. } in list_control_planes(store)? {
        if !store.is_removed(&record.public_key)? {
            node_keys.insert(record.name, record.public_key);
        }
    }
    if key_ring::read_ring(root)?.node_keys == node_keys {
        return Ok(());
    }
    key_ring::update_ring(root, |ring| {
        ring.node_keys = node_keys;
        Ok(())
    })
}
