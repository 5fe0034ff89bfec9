//! Reads and writes the tokens and nodes in the Kubernetes API, in the format of [`model::cluster_records::objects`].

mod revocations;

use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use base::certificates::UnixSeconds;
use base::fix::Problem;
use base::token::{JoinToken, NodeRole, SECRET_LENGTH};
use common::sys::error::HostError;
use common::sys::random;
use model::cluster_records::fleet::forgotten;
use model::cluster_records::objects::{self, NAMESPACE, NodeObject, TokenObject};
use model::cluster_records::{NodeRecord, TokenOrigin, TokenRecord, shorten_token_id};
use model::facts::find_rfc1123_problem;
use protocol::enrolment::admission_transaction::{AdmissionTransaction, ApiRequest, ApiResponse, TransactionStep};
use protocol::enrolment::decision::{Admission, AdmissionFacts, AdmissionQuery};
use protocol::enrolment::server::TransactionOutcome;
use serde_json::Value;
use tracing::{info, warn};

use crate::api_client::config_maps::ConfigMapApi;

pub use revocations::record_forgotten_worker;

/// Limits the requests of one admission. `AdmissionTransaction` needs far fewer.
const MAX_API_REQUESTS: usize = 64;

/// Lifetime of the token that a founder shows for the next worker, in seconds.
const CONSOLE_TOKEN_LIFETIME: u64 = 60 * 60;
/// Limits the expired tokens that one call deletes, because the agent has other tasks, and a watchdog.
const MAX_TOKENS_PER_CLEANUP: usize = 32;

/// Stores the cluster's tokens and nodes.
pub struct EnrolmentStore {
    config_maps: Arc<dyn ConfigMapApi>,
    /// Held from reading a token until its use is reserved, so that connections of one server don't conflict.
    token_use_lock: Mutex<()>,
}

impl EnrolmentStore {
    /// Uses these ConfigMaps.
    pub fn new(config_maps: Arc<dyn ConfigMapApi>) -> Self {
        EnrolmentStore { config_maps, token_use_lock: Mutex::new(()) }
    }

    /// Loads the facts that decide about a request.
    ///
    /// # Errors
    /// A request failed or an object is damaged.
    pub fn load_facts(&self, query: &AdmissionQuery) -> Result<AdmissionFacts, HostError> {
        let AdmissionQuery { token_id, name, node_key, address } = query;
        // The name comes from an unauthenticated client, so only a valid node name becomes part of a path.
        let (with_name, name_reserved_until) = match find_rfc1123_problem(name) {
            None => (self.find_node(name)?, self.find_name_reservation(name)?),
            Some(_) => (None, None),
        };
        let with_key = self.list_nodes_by_label(objects::NODE_KEY_LABEL, &objects::format_key_label(node_key))?;
        let address_owners = self.list_address_owners(*address, name)?;
        let key_removed = self.config_maps.find_object(&objects::format_removal_object_name(node_key))?.is_some();
        let holder = objects::format_token_holder(node_key, name);
        let token = match token_id {
            Some(id) => self.find_token(id)?.map(|token| token.record_for(Some(&holder))),
            None => None,
        };
        let is_forgotten_worker_revoked = self.check_forgotten_worker(name, node_key)?;
        // An incomplete admission of this machine itself does not count: it was interrupted, and the machine continues
        // it.
        let is_own_incomplete =
            |node: &NodeObject| !node.enrolled && node.record.public_key == *node_key && node.record.name == *name;
        let with_key =
            with_key.into_iter().filter(|node| node.record.public_key == *node_key && !is_own_incomplete(node));
        Ok(AdmissionFacts {
            token,
            node_with_name: with_name.filter(|node| !is_own_incomplete(node)).map(|node| node.record),
            node_with_key: with_key.max_by_key(|node| node.enrolled).map(|node| node.record),
            key_removed,
            address_owners,
            name_reserved_until,
            is_forgotten_worker_revoked,
        })
    }

    /// Lists the nodes that are recorded with the address, as [`AdmissionFacts::address_owners`] describes them.
    fn list_address_owners(&self, address: IpAddr, asking_node: &str) -> Result<Vec<NodeRecord>, HostError> {
        let labels = vec![objects::format_address_label(address), objects::format_former_address_label(address)];
        let request = ApiRequest::ListByLabelValues(objects::ADDRESS_LABEL, labels);
        let ApiResponse::List(mut nodes) = self.config_maps.send_request(&request)? else { return Ok(Vec::new()) };
        if nodes.iter().any(|node| node["data"]["name"] == asking_node && objects::holds_address(node, address)) {
            nodes.retain(|node| objects::holds_address(node, address));
        }
        nodes
            .iter()
            .map(|node| NodeObject::from_json(node).map(|it| it.record).map_err(HostError::unexpected))
            .collect()
    }

    /// Marks in the records of the displaced workers that they have lost the address. Returns false if one of them
    /// was changed at the same time.
    fn displace_owners(&self, admission: &Admission) -> Result<bool, HostError> {
        let NodeRecord { name, address, .. } = &admission.node;
        for owner in &admission.displaced {
            let object = self.config_maps.find_object(&objects::format_node_object_name(&owner.name))?;
            let is_owner = |object: &Value| NodeObject::from_json(object).is_ok_and(|node| node.record == *owner);
            let released = object.filter(is_owner).and_then(|object| objects::release_address(object, *address));
            let Some(released) = released else { continue };
            if self.config_maps.send_request(&ApiRequest::Update(released))? == ApiResponse::Conflict {
                return Ok(false);
            }
            info!("enrolment: {name} takes the address {address} from {}, which does not answer there", owner.name);
        }
        Ok(true)
    }

    /// Returns until when a name is reserved because a removed worker had it.
    fn find_name_reservation(&self, name: &str) -> Result<Option<UnixSeconds>, HostError> {
        let removals = self.config_maps.list_by_label(objects::RESERVED_NAME_LABEL, name)?;
        Ok(removals.iter().filter_map(objects::read_reservation_end).max())
    }

    /// Ends the reservation of a removed worker's name. Returns false if the name was not reserved.
    ///
    /// # Errors
    /// A request failed, or the removal was changed at the same time.
    pub fn free_name(&self, name: &str) -> Result<bool, HostError> {
        let removals = self.config_maps.list_by_label(objects::RESERVED_NAME_LABEL, name)?;
        for mut removal in removals.iter().cloned() {
            if let Some(labels) = removal.pointer_mut("/metadata/labels").and_then(Value::as_object_mut) {
                labels.remove(objects::RESERVED_NAME_LABEL);
            }
            if self.config_maps.send_request(&ApiRequest::Update(removal))? == ApiResponse::Conflict {
                return Err(HostError::unexpected(format!("the removal of {name} was changed at the same time")));
            }
        }
        Ok(!removals.is_empty())
    }

    /// Records the node and takes one use of its token: both or neither. The caller has found that none of the
    /// displaced workers answers.
    ///
    /// # Errors
    /// A request failed or an object is damaged. The same machine can continue the admission
    /// later.
    pub fn record_admission(&self, admission: &Admission, now: UnixSeconds) -> Result<TransactionOutcome, HostError> {
        if !self.displace_owners(admission)? {
            return Ok(TransactionOutcome::Conflict);
        }
        let (mut transaction, mut request) =
            AdmissionTransaction::start(admission.clone(), now, random::generate_bytes());
        let mut token_lock: Option<MutexGuard<'_, ()>> =
            Some(self.token_use_lock.lock().unwrap_or_else(PoisonError::into_inner));
        for _ in 0..MAX_API_REQUESTS {
            if matches!(request, ApiRequest::Create(_)) {
                token_lock = None;
            }
            match transaction
                .handle_response(self.config_maps.send_request(&request)?)
                .map_err(HostError::unexpected)?
            {
                TransactionStep::SendRequest(next) => request = next,
                TransactionStep::Finished(outcome) => {
                    drop(token_lock);
                    if outcome == TransactionOutcome::Committed && admission.is_new {
                        self.recall_worker(&admission.node)?;
                    }
                    return Ok(outcome);
                }
            }
        }
        drop(token_lock);
        Err(HostError::unexpected(format!("the node was not recorded after {MAX_API_REQUESTS} API requests")))
    }

    /// Returns the node with this name, even if its admission is not complete.
    ///
    /// # Errors
    /// A request failed or the object is damaged.
    pub fn find_node(&self, name: &str) -> Result<Option<NodeObject>, HostError> {
        let object = self.config_maps.find_object(&objects::format_node_object_name(name))?;
        object.as_ref().map(NodeObject::from_json).transpose().map_err(HostError::unexpected)
    }

    /// Records a node that needed no token: the founder.
    ///
    /// # Errors
    /// A request failed, or the name belongs to another machine.
    pub fn record_node(&self, record: &NodeRecord, now: UnixSeconds) -> Result<(), HostError> {
        let object = NodeObject {
            record: record.clone(),
            enrolled: true,
            token_id: None,
            admitted_at: now,
            resource_version: None,
        };
        match self.find_node(&record.name)? {
            Some(node) if node.record == *record && node.enrolled => Ok(()),
            Some(node) if node.record.public_key == record.public_key => {
                let object = NodeObject { resource_version: node.resource_version, ..object };
                self.config_maps.send_request(&ApiRequest::Update(object.to_json())).map(drop)
            }
            Some(_) => Err(HostError::unexpected(format!(
                "another machine is recorded as {name}: the ConfigMap {NAMESPACE}/{object_name} has another node key. \
                 Fix, if that record is an old one: kubectl -n {NAMESPACE} delete configmap {object_name}",
                object_name = object.name(),
                name = record.name,
            ))),
            None => self.config_maps.send_request(&ApiRequest::Create(object.to_json())).map(drop),
        }
    }

    /// Gives a node's record its new address. A record that was removed stays away.
    ///
    /// # Errors
    /// A request failed.
    pub fn update_address(&self, record: &NodeRecord) -> Result<(), HostError> {
        let has_moved = |old: &NodeObject| old.record.public_key == record.public_key && old.record != *record;
        let Some(old) = self.find_node(&record.name)?.filter(has_moved) else { return Ok(()) };
        let object = NodeObject { record: record.clone(), ..old };
        self.config_maps.send_request(&ApiRequest::Update(object.to_json())).map(drop)
    }

    /// Gives a node's record another node key, and records the former one as removed.
    ///
    /// # Errors
    /// A request failed, or the record has changed since it was read.
    pub fn replace_node_key(&self, node: &NodeObject, public_key: [u8; 32], now: UnixSeconds) -> Result<(), HostError> {
        self.record_removal(&node.record, now)?;
        // After a restore, only a key from before the latest replacement is taken for a revived one.
        let record = NodeRecord { public_key, ..node.record.clone() };
        let object = NodeObject { record, admitted_at: now, ..node.clone() };
        match self.config_maps.send_request(&ApiRequest::Update(object.to_json()))? {
            ApiResponse::Conflict => {
                Err(HostError::unexpected(format!("the record of {} has just changed", node.record.name)))
            }
            _ => Ok(()),
        }
    }

    /// Creates a token's object. Returns false if one with its name exists.
    ///
    /// # Errors
    /// The request failed.
    pub fn create_token(&self, record: TokenRecord) -> Result<bool, HostError> {
        let response = self.config_maps.send_request(&ApiRequest::Create(TokenObject::new(record).to_json()))?;
        Ok(response != ApiResponse::Conflict)
    }

    /// Creates a token for one worker, valid for an hour. A founder shows it on its console. `identity` is the public
    /// half of the cluster's identity key.
    ///
    /// # Errors
    /// The request failed.
    pub fn create_token_for_next_worker(
        &self,
        identity: &[u8; 32],
        created_by: &str,
        now: UnixSeconds,
    ) -> Result<JoinToken, HostError> {
        let token = JoinToken::new(NodeRole::Worker, random::generate_bytes(), identity);
        let created = self.create_token(TokenRecord {
            role: NodeRole::Worker,
            public_key: token.join_key().public_key(),
            expires_at: now.saturating_add(CONSOLE_TOKEN_LIFETIME),
            uses_left: Some(1),
            origin: TokenOrigin::Created { by: created_by.to_owned() },
        })?;
        if created { Ok(token) } else { Err(HostError::unexpected("a token with this id exists already")) }
    }

    /// Returns the token with this id. A damaged token admits nobody, and is reported.
    fn find_token(&self, id: &[u8; SECRET_LENGTH]) -> Result<Option<TokenObject>, HostError> {
        if self.find_revocation(&shorten_token_id(id))?.is_some() {
            return Ok(None);
        }
        let object = self.config_maps.find_object(&objects::format_token_object_name(id))?;
        Ok(object.and_then(|object| match TokenObject::from_json(&object) {
            Ok(token) => Some(token),
            Err(error) => {
                let add_fix = |reason| {
                    Problem::new(format!("{reason}. It admits nobody"), "delete it, and create a new token").to_string()
                };
                warn!("{}", error.describe_damage(add_fix));
                None
            }
        }))
    }

    /// Lists the readable tokens. Adds an error for each damaged one to `damaged`.
    ///
    /// # Errors
    /// The request failed.
    pub fn list_tokens(&self, damaged: &mut Vec<String>) -> Result<Vec<TokenObject>, HostError> {
        let revoked = self.list_revoked_names()?;
        let mut tokens = self.config_maps.list_by_label(objects::KIND_LABEL, objects::TOKEN_KIND)?;
        tokens.retain(|token| !revoked.contains(objects::ConfigMapData::new(token).object_name()));
        Ok(tokens
            .iter()
            .filter_map(|object| TokenObject::from_json(object).map_err(|reason| damaged.push(reason.to_string())).ok())
            .collect())
    }

    /// Lists the readable nodes. Adds an error for each damaged one to `damaged`.
    ///
    /// # Errors
    /// The request failed.
    pub fn list_nodes(&self, damaged: &mut Vec<String>) -> Result<Vec<NodeObject>, HostError> {
        let nodes = self.config_maps.list_by_label(objects::KIND_LABEL, objects::NODE_KIND)?;
        Ok(nodes
            .iter()
            .filter_map(|object| NodeObject::from_json(object).map_err(|reason| damaged.push(reason.to_string())).ok())
            .collect())
    }

    /// Records permanently that a node key was removed. Its machine is never admitted again.
    ///
    /// # Errors
    /// The request failed.
    pub fn record_removal(&self, node: &NodeRecord, now: UnixSeconds) -> Result<(), HostError> {
        // An existing removal says the same, so a conflict is no error.
        self.config_maps.send_request(&ApiRequest::Create(objects::build_removal(node, now))).map(drop)
    }

    /// # Errors
    /// The request failed.
    pub fn is_removed(&self, node_key: &[u8; 32]) -> Result<bool, HostError> {
        Ok(self.config_maps.find_object(&objects::format_removal_object_name(node_key))?.is_some())
    }

    /// Deletes a node's record, which frees its name. Returns false if there is none.
    ///
    /// # Errors
    /// A request failed, or the object keeps changing.
    pub fn delete_node(&self, node: &str) -> Result<bool, HostError> {
        let was_forgotten = self.delete_object(&forgotten::format_object_name(node))?;
        Ok(self.delete_object(&objects::format_node_object_name(node))? || was_forgotten)
    }

    /// Deletes expired tokens, so that they don't become valid again when a clock is set back. All control planes do
    /// this at the same time: each object is deleted only in the version that was read. Returns when to call this
    /// again, or none if no token is left.
    ///
    /// # Errors
    /// A request failed.
    pub fn delete_expired_tokens(&self, now: UnixSeconds) -> Result<Option<UnixSeconds>, HostError> {
        self.delete_revoked_tokens()?;
        // A damaged token admits nobody, so it can stay.
        let tokens = self.list_tokens(&mut Vec::new())?;
        let (expired, valid): (Vec<_>, Vec<_>) = tokens.into_iter().partition(|token| token.record.expires_at <= now);
        let mut all_deleted = expired.len() <= MAX_TOKENS_PER_CLEANUP;
        for token in expired.iter().take(MAX_TOKENS_PER_CLEANUP) {
            let (name, resource_version) = (token.name(), token.resource_version.clone().unwrap_or_default());
            all_deleted &=
                self.config_maps.send_request(&ApiRequest::Delete { name, resource_version })? != ApiResponse::Conflict;
        }
        Ok(if all_deleted { valid.iter().map(|token| token.record.expires_at).min() } else { Some(now) })
    }

    /// Deletes a token or a node by its object's name. Returns false if there is none.
    ///
    /// # Errors
    /// A request failed, or the object keeps changing.
    pub fn delete_object(&self, name: &str) -> Result<bool, HostError> {
        for _ in 0..MAX_API_REQUESTS {
            let Some(object) = self.config_maps.find_object(name)? else { return Ok(false) };
            let resource_version = objects::read_resource_version(&object).unwrap_or_default();
            if let ApiResponse::Changed(_) =
                self.config_maps.send_request(&ApiRequest::Delete { name: name.to_owned(), resource_version })?
            {
                return Ok(true);
            }
        }
        Err(HostError::unexpected(format!(
            "{NAMESPACE}/{name} is changed by others again and again: {MAX_API_REQUESTS} attempts failed"
        )))
    }

    fn list_nodes_by_label(&self, label: &'static str, value: &str) -> Result<Vec<NodeObject>, HostError> {
        let objects = self.config_maps.list_by_label(label, value)?;
        objects.iter().map(|object| NodeObject::from_json(object).map_err(HostError::unexpected)).collect()
    }
}
