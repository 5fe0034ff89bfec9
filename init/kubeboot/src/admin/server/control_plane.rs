//! The admin API on a control plane, for admins on the network and for root on the machine itself.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use model::certificates::{CertificateAuthority, CertificateSpec, UnixSeconds, signing_request};
use model::cluster_records::objects::format_time;
use model::cluster_records::{NEVER, TokenOrigin, TokenRecord};
use model::exit::{CommandError, Exit};
use model::kubernetes::API_PORT;
use model::token::NodeRole;
use model::welcome::tokens;
use protocol::admin::key_line::{AdminKeyLine, collect_settings_keys};
use protocol::admin::objects::{AdminListEntry, FROM_SETTINGS, UserObject, list_admins, list_users};
use protocol::admin::user::{self, IssuedCertificate, UserRevocation, UserSpec, format_binding_name};
use protocol::admin::{AbortError, AdminRequest};
use protocol::mesh::view::MembersAnswer;
use serde_json::{Value, json};
use tracing::info;

use crate::admin::server::error::explain_host_error;
use crate::admin::server::programs::Programs;
use crate::admin::server::recorded_admins::RecordedAdmins;
use crate::admin::server::service::{AdminService, Caller, MachineAdmin, Permit, Permits};
use crate::admin::server::store::{AccountStore, ClusterApi, find_user_bindings};
use crate::admin::server::{maintenance, removal};
use crate::admin::sink::{AnswerSink, write_json};
use crate::api_client::RenewableApiClient;
use crate::api_client::config_maps::ConfigMapApi;
use crate::cluster::node_removal::{ClusterNodeRemoval, RemovalLookup};
use crate::enrolment::issue;
use crate::enrolment::store::EnrolmentStore;
use crate::mesh::{MeshStatusReader, members_socket};
use crate::node::ThisNode;
use crate::sys::error::{Context, HostError};
use crate::sys::root::SystemRoot;

/// The suggested fix if the cluster does not answer. A node's own status tries no write, so it passes beside a slow webhook.
const STATUS_HINT: &str = "see how the cluster is: kubeboot status --cluster";
/// A command waits this long for each control plane whose API server hangs, before it asks the next one.
const API_PROBE_TIMEOUT: Duration = Duration::from_secs(3);

fn explain_failure(summary: &str, error: &HostError) -> CommandError {
    explain_host_error(summary, error, STATUS_HINT)
}

/// Handles admins' requests on a control plane.
pub struct ControlPlaneAdmin {
    /// Handles the requests about this machine alone.
    pub(in crate::admin) machine: MachineAdmin,
    /// This machine's records as a node.
    pub(in crate::admin) this_node: ThisNode,
    accounts: AccountStore,
    store: EnrolmentStore,
    /// The cluster's API for everything except ConfigMaps.
    pub(in crate::admin) cluster_api: Arc<dyn ClusterApi>,
    /// Loads the facts about a node that an admin wants to remove.
    pub(in crate::admin) removal_lookup: Box<RemovalLookup>,
    recorded_admins: RecordedAdmins,
    permits: Permits,
}

impl ControlPlaneAdmin {
    /// Creates the service for this machine and its API server.
    pub fn new(root: &SystemRoot, this_node: &ThisNode, api: Arc<RenewableApiClient>) -> Self {
        ControlPlaneAdmin::with_backends(root, this_node, api.clone(), api, Programs::default())
    }

    /// Creates the service with other backends than an API server.
    pub(in crate::admin) fn with_backends(
        root: &SystemRoot,
        this_node: &ThisNode,
        config_maps: Arc<dyn ConfigMapApi>,
        cluster_api: Arc<dyn ClusterApi>,
        programs: Programs,
    ) -> Self {
        let recorded_admins = RecordedAdmins::new(root, config_maps.clone());
        let lookup_root = root.clone();
        ControlPlaneAdmin {
            machine: MachineAdmin { root: root.clone(), programs },
            this_node: this_node.clone(),
            accounts: AccountStore::new(config_maps.clone()),
            store: EnrolmentStore::new(config_maps),
            cluster_api,
            removal_lookup: Box::new(move |name| Ok(Box::new(ClusterNodeRemoval::load(&lookup_root, name)?))),
            recorded_admins,
            permits: Permits::default(),
        }
    }

    /// Adds the mesh, if there is one. It tells who is an admin while the API does not answer.
    #[must_use]
    pub fn with_mesh(mut self, mesh: Option<MeshStatusReader>) -> Self {
        self.recorded_admins = self.recorded_admins.with_mesh(mesh);
        self
    }

    /// Returns the cluster's record.
    pub fn cluster(&self) -> &model::records::ClusterRecord {
        &self.this_node.cluster
    }

    /// Returns the address at which other machines reach this one.
    pub fn address(&self) -> IpAddr {
        self.this_node.node.address
    }

    /// Returns the caller that stands for root on this machine.
    pub fn local_caller(&self) -> Caller {
        Caller { name: self.this_node.node.name.clone(), ssh_key: None }
    }

    /// Queries the recorded admins and keeps the list for when the API does not answer.
    ///
    /// # Errors
    /// The API does not answer. The previous list stays.
    pub fn refresh_admins(&self) -> Result<(), HostError> {
        self.recorded_admins.query_admins().map(drop)
    }

    /// Records the admins that this machine's settings name, except removed ones. They can then administer the
    /// cluster even if this machine is lost.
    ///
    /// # Errors
    /// The first admin that can't be recorded. Those recorded before stay.
    pub fn record_settings_admins(&self, now: UnixSeconds) -> Result<(), HostError> {
        let recorded_by = format!("the settings of {}", self.this_node.node.name);
        let from_settings = self.current_admins()?.into_iter().filter(|(_, entry)| entry.from == FROM_SETTINGS);
        for (line, AdminListEntry { fingerprint, .. }) in from_settings {
            let added = self.accounts.add_admin_if_unknown(&line, &recorded_by, now);
            if added.context(format!("admin {fingerprint} of the settings could not be recorded"))? {
                info!("admin {fingerprint} of this machine's settings is now recorded for the whole cluster");
                // If this fails, the next query finds the new admin.
                let _ = self.refresh_admins();
            }
        }
        Ok(())
    }
}

impl AdminService for ControlPlaneAdmin {
    /// While the API does not answer, the last known list decides, whether this process or an earlier one read it.
    fn is_admin(&self, key: &[u8]) -> Result<bool, HostError> {
        self.recorded_admins.is_admin(&self.this_node.settings, key)
    }

    fn acquire_permit(&self) -> Option<Permit<'_>> {
        self.permits.try_acquire()
    }

    fn handle_request(
        &self,
        caller: &Caller,
        request: &AdminRequest,
        now: UnixSeconds,
        sink: &mut dyn AnswerSink,
    ) -> Result<u8, AbortError> {
        request.validate()?;
        let summary = request.failure_summary();
        let failed = |error: HostError| explain_failure(summary, &error);
        let invalid_request = |reason| CommandError::new(Exit::BadInput, summary, reason, "report this as a bug.");
        // For requests about the machine alone, the last known list of admins is enough. But issued credentials can't
        // be taken back, and changes affect the whole cluster, so those requests need the current list.
        if caller.ssh_key.is_some() && request.needs_current_admins() {
            self.refresh_admins().map_err(failed)?;
        }
        // The key was checked when the connection was authenticated. An admin who was removed since then must not use
        // the open connection to return.
        self.ensure_admin(caller)?;
        match request {
            AdminRequest::Kubeconfig { certificate_request, ttl } => {
                let expected = user::describe_admin_csr();
                let public_key = signing_request::check_signing_request(&certificate_request.0, &expected)
                    .map_err(invalid_request)?;
                let wanted = user::describe_admin_certificate(&caller.name, *ttl);
                let issued = self.issue_certificate(&wanted, &public_key, now, Vec::new()).map_err(failed)?;
                write_json(sink, &issued)
            }
            AdminRequest::TokenCreate { .. } | AdminRequest::TokenList {} | AdminRequest::TokenRevoke { .. } => {
                self.handle_token_request(caller, request, now, sink)
            }
            AdminRequest::AdminAdd { key } => {
                let line = AdminKeyLine::parse(key).map_err(HostError::unexpected).map_err(failed)?;
                let admins = self.current_admins().map_err(failed)?;
                let added = !admins.iter().any(|(admin, _)| admin.key == line.key)
                    && self.accounts.set_admin(&line, true, &caller.name, now).map_err(failed)?;
                // The admin is recorded. If the refresh fails, the next query finds the record.
                let _ = self.refresh_admins();
                write_json(sink, &json!({"fingerprint": line.fingerprint(), "added": added}))
            }
            AdminRequest::AdminRemove { key, allow_last } => self.remove_admin(caller, key, *allow_last, now, sink),
            AdminRequest::AdminList {} => {
                let entries: Vec<_> =
                    self.current_admins().map_err(failed)?.into_iter().map(|(_, entry)| entry).collect();
                write_json(sink, &entries)
            }
            AdminRequest::UserCreate { user, certificate_request } => {
                let public_key =
                    signing_request::check_signing_request(&certificate_request.0, &user.certificate_spec())
                        .map_err(invalid_request)?;
                self.create_user(caller, user, &public_key, now, sink)
            }
            AdminRequest::UserList {} => {
                write_json(sink, &list_users(&self.accounts.list_users().map_err(failed)?, now))
            }
            AdminRequest::UserRevoke { name } => self.revoke_user(caller, name, now, sink),
            AdminRequest::Members {} => {
                let view = members_socket::load_mesh_view(&self.machine.root)?;
                // A new control plane's node does not have its label yet.
                let listed = self.cluster_api.list_control_planes(API_PROBE_TIMEOUT);
                let control_planes = listed.map(|listed| [listed, vec![self.address()]].concat()).unwrap_or_default();
                write_json(sink, &MembersAnswer { view, control_planes: Some(control_planes) })
            }
            AdminRequest::ControlPlanes {} => {
                let servers = self.cluster_api.list_api_servers().unwrap_or_default();
                let addresses: BTreeSet<IpAddr> = servers.iter().map(SocketAddr::ip).chain([self.address()]).collect();
                write_json(sink, &addresses)
            }
            AdminRequest::Status { .. }
            | AdminRequest::Logs { .. }
            | AdminRequest::SupportBundle {}
            | AdminRequest::Inspect(_) => {
                let result = self.machine.handle_request(request, Some(&*self.cluster_api), now, sink);
                result.unwrap_or_else(|| {
                    Err(failed(HostError::unexpected("a bug in kubeboot: the request is not handled")).into())
                })
            }
            AdminRequest::Maintenance(operation) => {
                let admins =
                    if request.needs_current_admins() { self.current_admins().map_err(failed)? } else { Vec::new() };
                let admins: Vec<_> = admins.into_iter().map(|(line, _)| line).collect();
                maintenance::handle_request(&self.machine.root, caller, operation, &admins, sink)
            }
            AdminRequest::NodeFreeName { name } => match self.store.free_name(name).map_err(failed)? {
                true => write_json(sink, &json!({"freed": name})),
                false => {
                    let reason =
                        format!("no worker was removed that had the name {name}, or the name was freed before");
                    let fix = format!("if a node has this name, remove the node: kubeboot node remove {name}");
                    Err(CommandError::new(Exit::Failure, summary, reason, &fix).into())
                }
            },
            AdminRequest::NodeRemove { name, drain_timeout } => {
                let node_removal = (self.removal_lookup)(name)
                    .map_err(|reason| removal::build_removal_error(name, &reason.to_string()))?;
                removal::remove_node(
                    &*node_removal,
                    drain_timeout.map(Duration::from_secs),
                    self.machine.programs.keepalive_interval,
                    sink,
                )
            }
        }
    }
}

impl ControlPlaneAdmin {
    fn current_admins(&self) -> Result<Vec<(AdminKeyLine, AdminListEntry)>, HostError> {
        Ok(list_admins(&collect_settings_keys(&self.this_node.settings), &self.recorded_admins.query_admins()?))
    }

    /// Handles the requests about tokens.
    fn handle_token_request(
        &self,
        caller: &Caller,
        request: &AdminRequest,
        now: UnixSeconds,
        sink: &mut dyn AnswerSink,
    ) -> Result<u8, AbortError> {
        let summary = request.failure_summary();
        let failed = |error: HostError| explain_failure(summary, &error);
        match request {
            AdminRequest::TokenCreate { role, key, ttl, uses, ephemeral } => {
                let public_key = key
                    .0
                    .as_slice()
                    .try_into()
                    .map_err(|_| failed(HostError::unexpected("its key does not have 32 bytes")))?;
                let origin = TokenOrigin::from_user(caller.name.clone(), *ephemeral);
                let expires_at = now.saturating_add(*ttl).min(NEVER);
                let record = TokenRecord { role: *role, public_key, expires_at, uses_left: *uses, origin };
                match self.store.create_token(record).map_err(failed)? {
                    true => write_json(sink, &json!({"expires": format_time(expires_at), "join": self.address()})),
                    false => {
                        let reason = "a token with this id exists already";
                        let fix = "repeat the command: it creates another token.";
                        Err(CommandError::new(Exit::Failure, summary, reason, fix).into())
                    }
                }
            }
            AdminRequest::TokenList {} => {
                let mut damaged = Vec::new();
                let tokens = self.store.list_tokens(&mut damaged).map_err(failed)?;
                let nodes = self.store.list_nodes(&mut damaged).map_err(failed)?;
                write_json(sink, &json!({"tokens": tokens::build_token_list(&tokens, &nodes, now), "damaged": damaged}))
            }
            AdminRequest::TokenRevoke { id } => {
                match self.store.delete_object(&format!("token-{id}")).map_err(failed)? {
                    true => write_json(sink, &json!({"revoked": id})),
                    false => {
                        let reason = format!("there is no token with the id {id}");
                        let fix = "list the tokens: kubeboot token list";
                        Err(CommandError::new(Exit::Failure, summary, reason, fix).into())
                    }
                }
            }
            _ => Err(failed(HostError::unexpected("a bug in kubeboot: the request is not about tokens")).into()),
        }
    }

    /// Removes an admin, but the last one only if `allow_last` is set. Without any admin, the only way to name one is
    /// to restart a control plane with other settings.
    fn remove_admin(
        &self,
        caller: &Caller,
        key: &str,
        allow_last: bool,
        now: UnixSeconds,
        sink: &mut dyn AnswerSink,
    ) -> Result<u8, AbortError> {
        let summary = "No admin was removed";
        let failed = |error: HostError| explain_failure(summary, &error);
        let matches_key = |line: &AdminKeyLine| {
            line.fingerprint() == key.trim() || AdminKeyLine::parse(key).is_ok_and(|parsed| parsed.key == line.key)
        };
        let build_last_admin_error = || {
            let reason = "it is the last admin: nobody could administer the cluster over the network any more";
            let fix = "add another first: kubeboot admin add KEY; or, if that is what you want, --yes-remove-the-last. \
                       Afterwards: kubeboot.admin= with another key on a control plane's kernel command line.";
            CommandError::new(Exit::BadInput, summary, reason, fix)
        };
        let all = self.current_admins().map_err(failed)?;
        let count = all.len();
        let listed = all.into_iter().map(|(line, _)| line).find(matches_key);
        if listed.is_some() && count == 1 && !allow_last {
            return Err(build_last_admin_error().into());
        }
        // A control plane's settings may name an admin that is not recorded yet.
        let target = listed.or_else(|| AdminKeyLine::parse(key).ok());
        let removed = match &target {
            Some(line) => self.accounts.set_admin(line, false, &caller.name, now).map_err(failed)?,
            None => false,
        };
        let Some(line) = target.filter(|_| removed) else {
            let reason = "there is no such admin";
            let fix =
                "list the admins: kubeboot admin list; an admin who is not listed can be removed by the whole key";
            return Err(CommandError::new(Exit::Failure, summary, reason, fix).into());
        };
        // Two admins may remove each other at the same time. Because both requests check again afterwards, at least one
        // of them restores the removed key.
        let remaining = self.current_admins().map_err(failed)?;
        if remaining.is_empty() && count > 0 && !allow_last {
            self.accounts.set_admin(&line, true, &caller.name, now).map_err(|reason| {
                failed(reason).with_state(format!("{} was removed, and no admin is left.", line.fingerprint()))
            })?;
            return Err(build_last_admin_error().into());
        }
        write_json(sink, &json!({"fingerprint": line.fingerprint(), "left": remaining.len()}))
    }

    fn issue_certificate(
        &self,
        request: &CertificateSpec,
        public_key: &[u8],
        now: UnixSeconds,
        notes: Vec<String>,
    ) -> Result<IssuedCertificate, HostError> {
        let floating = self.this_node.settings.api.address.map(|address| SocketAddr::new(address, API_PORT));
        let servers = floating.into_iter().chain(self.list_api_servers()?).collect();
        Ok(IssuedCertificate {
            user: request.common_name.clone(),
            certificate: issue::sign_certificate(&self.machine.root, request, public_key, now)?,
            authority: issue::read_public_file(&self.machine.root, CertificateAuthority::Cluster.certificate_path())?,
            servers,
            expires: user::format_expiry(now, request.lifetime),
            notes,
        })
    }

    /// Lists the API servers of all control planes: first those that serve now, then recorded ones that are just
    /// starting or switched off.
    fn list_api_servers(&self) -> Result<Vec<SocketAddr>, HostError> {
        let mut servers = self.cluster_api.list_api_servers()?;
        let enrolled = self.store.list_nodes(&mut Vec::new())?.into_iter().filter(|node| node.enrolled);
        let control_planes = enrolled.filter(|node| node.record.role == NodeRole::ControlPlane);
        for address in control_planes.map(|node| node.record.address) {
            if !servers.iter().any(|server| server.ip() == address) {
                servers.push(SocketAddr::new(address, API_PORT));
            }
        }
        if servers.is_empty() {
            servers.push(SocketAddr::new(self.address(), API_PORT));
        }
        Ok(servers)
    }

    /// Records the user first, so that no certificate exists without a record. Then binds the role and issues the
    /// certificate.
    fn create_user(
        &self,
        caller: &Caller,
        user: &UserSpec,
        public_key: &[u8],
        now: UnixSeconds,
        sink: &mut dyn AnswerSink,
    ) -> Result<u8, AbortError> {
        let name = &user.name;
        let failed = |state: &str| {
            let state = state.to_owned();
            move |reason: HostError| {
                CommandError::new(Exit::Failure, "No user was created", reason, STATUS_HINT).with_state(&state)
            }
        };
        let build_record = |before: Option<&UserObject>| UserObject::new(user, &caller.name, now, before);
        self.accounts.set_user(name, build_record).map_err(failed("Nothing was changed."))?;
        let failed_after_record =
            failed(&format!("{name} is recorded and has no new certificate; the same command continues."));
        let before = find_user_bindings(&*self.cluster_api, name).map_err(&failed_after_record)?;
        let (own, others): (Vec<_>, Vec<_>) = before.into_iter().partition(|binding| binding.managed_by_kubeboot);
        // The role of a binding can't be changed, so another role needs another binding.
        for outdated in own.iter().filter(|binding| !user.is_bound_by(binding)) {
            self.cluster_api.delete(&outdated.api_path()).map_err(&failed_after_record)?;
        }
        self.cluster_api.apply(&user.role_binding()).map_err(&failed_after_record)?;
        let namespace_path = user.namespace.as_ref().map(|namespace| format!("/api/v1/namespaces/{namespace}"));
        let namespace =
            namespace_path.map_or(Ok(Value::Null), |path| self.cluster_api.get(&path)).map_err(&failed_after_record)?;
        let mut notes: Vec<String> = user.escalation_warning(&namespace).map(str::to_owned).into_iter().collect();
        notes.extend(others.iter().map(|binding| format!("{binding} names this user, too")));
        let issued =
            self.issue_certificate(&user.certificate_spec(), public_key, now, notes).map_err(failed_after_record)?;
        write_json(sink, &issued)
    }

    fn revoke_user(
        &self,
        caller: &Caller,
        name: &str,
        now: UnixSeconds,
        sink: &mut dyn AnswerSink,
    ) -> Result<u8, AbortError> {
        let summary = "No user was revoked";
        let failed = |error: HostError| explain_failure(summary, &error);
        let user = self.accounts.get_user(name).map_err(failed)?;
        let bindings = find_user_bindings(&*self.cluster_api, name).map_err(failed)?;
        if user.is_none() && bindings.is_empty() {
            let reason = format!("there is no user {name}");
            return Err(CommandError::new(Exit::Failure, summary, reason, "list the users: kubeboot user list").into());
        }
        let (own, others): (Vec<_>, Vec<_>) = bindings.into_iter().partition(|binding| binding.managed_by_kubeboot);
        let mut deleted_bindings = Vec::new();
        for binding in &own {
            self.cluster_api.delete(&binding.api_path()).map_err(|reason| match deleted_bindings.as_slice() {
                [] => failed(reason),
                deleted => failed(reason).with_state(format!("Deleted: {}.", deleted.join(", "))),
            })?;
            deleted_bindings.push(binding.to_string());
        }
        if let Some(user) = &user {
            let revoked = |before: Option<&UserObject>| UserObject {
                revoked: true,
                changed_by: caller.name.clone(),
                changed_at: now,
                ..before.unwrap_or(user).clone()
            };
            let state = format!("{} was deleted, but the user is not recorded as revoked.", format_binding_name(name));
            self.accounts.set_user(name, revoked).map_err(|reason| failed(reason).with_state(state))?;
        }
        let still_valid = user.filter(|user| user.expires > now);
        let revocation = UserRevocation {
            name: name.to_owned(),
            certificate_until: still_valid.as_ref().map(|user| format_time(user.expires)),
            deleted_bindings,
            remaining_bindings: others.iter().map(ToString::to_string).collect(),
            groups: still_valid.map(|user| user.groups).unwrap_or_default(),
        };
        write_json(sink, &revocation)
    }
}

#[cfg(test)]
mod tests {
    use crate::admin::server::control_plane::*;
    use crate::api_client::ApiError;

    #[test]
    fn write_that_times_out_leads_to_the_status_that_tries_a_write() {
        let error = ApiError::Unreachable {
            server: "https://a".into(),
            reason: std::io::ErrorKind::TimedOut.into(),
            is_sent_write: true,
        };
        let report = explain_failure("No token was created", &error.into()).report;
        assert_eq!(report.reasons, ["a request to the API server at https://a timed out"]);
        assert!(report.state.starts_with("It may have been done"), "{report:?}");
        assert!(report.fix[0].ends_with("kubeboot status --cluster"), "{report:?}");
    }
}
