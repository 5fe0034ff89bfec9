//! Finds the certificates to refuse, from the cluster's records of admins, users and removed nodes.

use base::certificates::{AdminRole, DAY, UnixSeconds};
use base::newer_data::ReadError;
use model::cluster_records::objects::{ConfigMapData, KIND_LABEL, REMOVAL_KIND, read_removal_time};
use model::cluster_records::revoked_token::{self, RevokedToken};
use model::kubernetes::addons::removed_nodes;
use model::kubernetes::authorization::{Revocation, RevokedCertificates};
use serde_json::Value;

use crate::admin::objects::{ADMIN_KIND, AdminObject, UserObject};
use crate::admin::user::{USER_KIND, is_name_of_component};

/// The kinds of the records that [`list_revocations`] reads.
pub const RECORD_KINDS: [&str; 4] = [ADMIN_KIND, USER_KIND, REMOVAL_KIND, revoked_token::KIND];

/// Returns the revocations in order. Damaged records are left out, as they are in the lists of admins and users.
///
/// # Errors
/// A newer kubeboot has written a record, which may revoke certificates too.
pub fn list_revocations(records: &[Value], now: UnixSeconds) -> Result<Vec<Revocation>, ReadError> {
    let mut revocations = Vec::new();
    for record in records {
        let revocation = match record["metadata"]["labels"][KIND_LABEL].as_str() {
            Some(ADMIN_KIND) => AdminObject::from_config_map(record).map(revoke_admin),
            Some(USER_KIND) => UserObject::from_config_map(record).map(|user| revoke_user(user, now)),
            Some(revoked_token::KIND) => Ok(RevokedToken::from_json(record).map(revoke_token)),
            _ => Ok(revoke_node(record, now)),
        };
        match revocation {
            Ok(revocation) => revocations.extend(revocation),
            Err(ReadError::Damaged(_)) => {}
            Err(newer) => return Err(newer),
        }
    }
    revocations.sort();
    Ok(revocations)
}

/// A token has no certificate, so only a restore asks about it.
fn revoke_token(RevokedToken { id, since, .. }: RevokedToken) -> Revocation {
    Revocation { holder: format!("the token {id}"), since, certificates: RevokedCertificates::Expired }
}

fn revoke_admin(admin: AdminObject) -> Option<Revocation> {
    let fingerprint = admin.key_line.fingerprint();
    let names = AdminRole::ALL.map(|role| role.format_user_name(&fingerprint)).into();
    (admin.role.is_none() || admin.uid.is_some()).then(|| Revocation {
        holder: format!("the admin {fingerprint}"),
        since: admin.changed_at,
        certificates: RevokedCertificates::Names { names, valid_uid: admin.uid.filter(|_| admin.role.is_some()) },
    })
}

fn revoke_user(user: UserObject, now: UnixSeconds) -> Option<Revocation> {
    // The day is for clocks that differ.
    let is_due = (user.revoked || user.uid.is_some()) && now < user.expires.saturating_add(DAY);
    (is_due && !is_name_of_component(&user.name)).then(|| Revocation {
        holder: format!("the user {}", user.name),
        since: user.changed_at,
        certificates: RevokedCertificates::Names {
            names: vec![user.name],
            valid_uid: user.uid.filter(|_| !user.revoked),
        },
    })
}

fn revoke_node(removal: &Value, now: UnixSeconds) -> Option<Revocation> {
    let (since, certificates) = match removed_nodes::read_removal(removal, now) {
        Some((since, uid)) => (since, RevokedCertificates::Uid(uid)),
        None => (read_removal_time(removal)?, RevokedCertificates::Expired),
    };
    let data = ConfigMapData::new(removal);
    // The record does not tell whether the control plane was removed, or only its key was replaced.
    let kind = if data.text("role") == Ok("control-plane") { "a key of the control plane" } else { "the node" };
    let holder = format!("{kind} {}", data.text("name").unwrap_or_default());
    Some(Revocation { holder, since, certificates })
}
