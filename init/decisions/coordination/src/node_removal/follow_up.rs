//! Tells the user, or a program, what is left to do after a node was removed.

use base::token::NodeRole;
use model::cluster_records::objects::format_role;
use model::volumes::LocalVolume;
use serde_json::{Value, json};

use crate::node_removal::{RemovalStep, describe_stranded_volumes};

/// The secrets that every control plane has, and what somebody who has them can do.
pub const EXPOSED_SECRETS: [(&str, &str); 5] = [
    ("authority-keys", "issue certificates that the cluster trusts, in any name, even an admin's"),
    ("service-account-key", "issue tokens for any ServiceAccount"),
    ("encryption-key", "read the Secrets in a copy of etcd's data"),
    ("identity-key", "impersonate the cluster to joining machines and to admins"),
    ("secrets", "use the contents of the Secrets from the time when it was a control plane"),
];

/// Returns the role that the removed node had, derived from the steps that removed it.
fn find_removed_role(steps: &[RemovalStep]) -> NodeRole {
    let is_control_plane_step =
        |step: &RemovalStep| matches!(step, RemovalStep::RevokeControlPlane | RemovalStep::RemoveEtcdMember { .. });
    if steps.iter().any(is_control_plane_step) { NodeRole::ControlPlane } else { NodeRole::Worker }
}

/// Returns the text that the user sees after the removal. `volumes` are the node's, or none if they are not known.
pub fn format_follow_up(name: &str, steps: &[RemovalStep], volumes: Option<&[LocalVolume]>) -> String {
    let stranded = describe_stranded_volumes(name, volumes);
    let removed = match stranded.is_empty() {
        true => format!(
            "\n{name} is removed. If the machine still runs, switch it off, or delete its data with:\n\
             kubeboot --node ADDRESS reset --reboot\n"
        ),
        false => format!(
            "\n{name} is removed. {stranded}\
             To let the machine join again with this name and this data: kubeboot --node ADDRESS reset --keep-volumes --reboot\n\
             That deletes /opt, so first copy a volume that another provisioner keeps there to /mnt.\n\
             To give a volume's data up, so that its pod starts empty elsewhere: delete its claim and its pod with kubectl.\n"
        ),
    };
    if find_removed_role(steps) == NodeRole::Worker && !steps.contains(&RemovalStep::RevokeWorker) {
        return format!(
            "{removed}\nThe cluster had no record of it, so nothing was revoked. If it has certificates, they are valid for up to 7 days.\n"
        );
    }
    if find_removed_role(steps) == NodeRole::Worker {
        return format!(
            "{removed}\n\
             The name {name} is reserved for 7 days. Until then the removed machine has certificates with which it can pose\n\
             as a node of that name, although the API refuses them. Once it was reset, or its disk destroyed: kubeboot node free-name {name}\n\
             If it was compromised, revoke the tokens that it may know: kubeboot token list\n\
             To add a new machine: kubeboot token create\n"
        );
    }
    let consequences = EXPOSED_SECRETS.map(|(_, consequence)| consequence);
    format!(
        "{removed}\n\
         It knew the cluster's keys. Until they are replaced, anybody who has its disk can:\n  - {}\n\
         A reset leaves the keys in free blocks. Before the disk leaves your control, overwrite or destroy it, which also\n\
         destroys the volumes on it. If somebody else may have the disk: kubeboot keys replace --stolen --plan\n\n\
         A new machine can have the same name. To add it: kubeboot token create --role control-plane\n",
        consequences.join("\n  - ")
    )
}

/// Returns the result of the removal for programs.
pub fn build_report(name: &str, steps: &[RemovalStep], volumes: Option<&[LocalVolume]>) -> Value {
    let role = find_removed_role(steps);
    let exposed_secrets: Vec<&str> = match role {
        NodeRole::ControlPlane => EXPOSED_SECRETS.iter().map(|(secret, _)| *secret).collect(),
        NodeRole::Worker => Vec::new(),
    };
    json!({
        "removed": name,
        "role": format_role(role),
        "steps": steps,
        "exposed-secrets": exposed_secrets,
        "stranded-volumes": volumes,
    })
}

#[cfg(test)]
mod tests {
    use crate::node_removal::follow_up::*;

    #[test]
    fn removal_lists_secrets_that_control_plane_knew() {
        let control_plane = [
            RemovalStep::Cordon,
            RemovalStep::RevokeControlPlane,
            RemovalStep::RemoveEtcdMember { id: 7 },
            RemovalStep::DeleteNode,
        ];
        let worker = [
            RemovalStep::Cordon,
            RemovalStep::Drain,
            RemovalStep::RevokeWorker,
            RemovalStep::DeleteNode,
            RemovalStep::DeleteRecord,
        ];
        let texts = [("cp-3", &control_plane[..]), ("w-7", &worker[..])].map(|(name, steps)| {
            format!(
                "{}\n{}\n",
                format_follow_up(name, steps, Some(&[])),
                serde_json::to_string_pretty(&build_report(name, steps, Some(&[]))).unwrap()
            )
        });
        insta::assert_snapshot!(texts.join("---\n"));
    }

    #[test]
    fn follow_up_advises_no_reset_that_deletes_a_volume() {
        let (name, claim, size) = ("pvc-1".to_owned(), Some("shop/db".to_owned()), "1Gi".to_owned());
        let volumes = [LocalVolume { name, claim, size, ..LocalVolume::default() }];
        for known in [Some(&volumes[..]), None] {
            let text = format_follow_up("w-7", &[RemovalStep::RevokeWorker], known);
            assert!(text.contains("reset --keep-volumes") && !text.contains("reset --reboot"), "{text}");
            assert_eq!(text.contains("shop/db (pvc-1, 1Gi)"), known.is_some(), "{text}");
        }
    }

    #[test]
    fn resumed_removal_recognizes_control_planes() {
        // The etcd member was removed earlier, or the cluster had no record of the node.
        for steps in [
            &[RemovalStep::RevokeControlPlane, RemovalStep::DeleteRecord][..],
            &[RemovalStep::RemoveEtcdMember { id: 7 }],
        ] {
            assert!(format_follow_up("cp-3", steps, None).contains("It knew the cluster's keys"), "{steps:?}");
        }
    }
}
