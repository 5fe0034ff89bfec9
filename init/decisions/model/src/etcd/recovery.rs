//! Decides who may recover etcd, who may join it again, and whether a control plane leaves it before a reset.
//!
//! A recovery makes a new etcd with one member, and raises its revision above all that the old one has reached. So of
//! two quorums, the one with the higher revision is the later one.

use std::net::IpAddr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;

use crate::etcd::quorum::{EtcdReport, MemberHealth, MemberReport};
use crate::etcd::{EtcdRequest, Member, find_address};

/// A key of etcd that has a member's id appended. It says that an admin has told this member to replace the old etcd,
/// which then had no quorum. A cluster from a backup has other ids, so it never replaces the one that it is a copy of.
const SUCCESSOR_KEY: &str = "/kubeboot/successor/";

fn encode_successor_key(id: u64) -> String {
    STANDARD.encode(format!("{SUCCESSOR_KEY}{id:x}"))
}

/// The request that marks a member as the old etcd's successor.
pub fn mark_successor(id: u64) -> EtcdRequest {
    ("/v3/kv/put", json!({"key": encode_successor_key(id)}))
}

/// The request for a member's mark.
pub fn read_successor_mark(id: u64) -> EtcdRequest {
    ("/v3/kv/range", json!({"key": encode_successor_key(id)}))
}

/// What a control plane answers whose member is a part of a quorum.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Quorum {
    pub address: IpAddr,
    pub members: Vec<Member>,
    pub revision: u64,
    /// Whether a member has raised the alarm CORRUPT.
    pub is_corrupt: bool,
}

impl Quorum {
    /// Finds a machine's member, which has no name until it has started.
    pub fn find_member(&self, name: &str, address: IpAddr) -> Option<&Member> {
        self.members.iter().find(|member| member.name == name || find_address(&member.peer_urls) == Some(address))
    }

    pub fn has_member(&self, id: u64) -> bool {
        self.members.iter().any(|member| member.id == id)
    }

    /// Whether a member of another etcd, which has `revision`, must stop for this quorum. The names of the members say
    /// nothing, because new machines take those of lost ones.
    pub fn follows(&self, revision: u64) -> bool {
        self.revision > revision
    }

    /// Whether the lone member `name`, which was recovered and has `revision`, must stop for this quorum. That is so if
    /// etcd was recovered here too, and later or with more members: an admin who recovers again has given up the first
    /// attempt. The old etcd is earlier, and still lists the name.
    pub fn outranks(&self, name: &str, revision: u64) -> bool {
        self.follows(revision) || (self.members.len() > 1 && self.members.iter().all(|member| member.name != name))
    }
}

/// Returns a member that has newer data than the one at `address`, and is therefore the better one to recover.
pub fn find_newer_member(report: &EtcdReport, address: IpAddr) -> Option<&MemberReport> {
    let own = report.members.iter().find(|member| member.address == address)?.revision?;
    report.members.iter().filter(|member| member.voter && member.revision > Some(own)).max_by_key(|it| it.revision)
}

/// Why a control plane keeps its data of etcd.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RejoinRefusal {
    #[error("no other control plane has a quorum, so this one may have the last good copy of etcd's data")]
    NoQuorum,
    #[error("this control plane is a working member of etcd")]
    IsMember,
    #[error("etcd at {0} has the alarm CORRUPT, so this control plane may have the last good copy of its data")]
    Corrupt(IpAddr),
}

impl RejoinRefusal {
    pub fn fix(&self) -> &'static str {
        match self {
            Self::NoQuorum => "run kubeboot etcd recover on one control plane, and wait until that one is back.",
            Self::IsMember => "name one that kubeboot etcd members does not list as healthy.",
            Self::Corrupt(_) => "restore a snapshot there first: kubeboot etcd list",
        }
    }
}

/// Returns the control planes whose etcd the one at `own` joins: those of the latest quorum. There is at least one.
pub fn plan_rejoin(quorums: &[Quorum], own: IpAddr) -> Result<Vec<&Quorum>, RejoinRefusal> {
    let latest = quorums.iter().max_by_key(|quorum| quorum.revision).ok_or(RejoinRefusal::NoQuorum)?;
    let is_same = |quorum: &&Quorum| *quorum == latest || quorum.members.iter().any(|it| latest.has_member(it.id));
    let chosen: Vec<&Quorum> = quorums.iter().filter(is_same).collect();
    if chosen.iter().any(|quorum| quorum.address == own) {
        return Err(RejoinRefusal::IsMember);
    }
    if latest.is_corrupt { Err(RejoinRefusal::Corrupt(latest.address)) } else { Ok(chosen) }
}

/// What the reset of a control plane does to etcd.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Departure {
    /// Its member leaves first, and the others keep their quorum.
    Leaves,
    NoMember,
    OnlyVoter,
    /// No quorum can remove its member.
    NoQuorum,
    /// The others have no quorum without it, because these do not work.
    BreaksQuorum(Vec<String>),
}

impl Departure {
    /// Decides for the control plane at `address`.
    pub fn plan(report: &EtcdReport, address: IpAddr) -> Self {
        let own = report.members.iter().find(|member| member.address == address).filter(|_| !report.left_out);
        let others: Vec<_> = report.members.iter().filter(|it| it.voter && it.address != address).collect();
        let lost = others.iter().filter(|member| member.health != MemberHealth::Healthy);
        let lost: Vec<String> = lost.map(|member| member.display_name()).collect();
        match own {
            Some(_) if others.is_empty() => Self::OnlyVoter,
            _ if report.has_lost_quorum() => Self::NoQuorum,
            None => Self::NoMember,
            Some(own) if own.voter && 2 * lost.len() >= others.len() => Self::BreaksQuorum(lost),
            Some(_) => Self::Leaves,
        }
    }

    /// Says what happens, for the question before a reset and for its answer.
    pub fn describe(&self) -> Option<String> {
        let recover = "until you run this on one of them: kubeboot --node SURVIVOR etcd recover";
        Some(match self {
            Self::NoMember => return None,
            Self::Leaves => "It leaves etcd at once, and its API server stops. The other control planes keep their \
                             quorum. If the reset is cancelled, it returns by itself."
                .to_owned(),
            Self::OnlyVoter => "It is etcd's only voting member, so the reset destroys the cluster.".to_owned(),
            Self::NoQuorum => format!(
                "It can't leave etcd, because no quorum answers, and it may have the last copy of the cluster's data. \
                 Other control planes may stay without a quorum {recover}"
            ),
            Self::BreaksQuorum(lost) => format!(
                "It can't leave etcd, because the other members have no quorum without it (not working: {}). After \
                 the reset the cluster is down until those return, or {recover}",
                lost.join(", ")
            ),
        })
    }
}

#[cfg(test)]
mod tests {
    use crate::etcd::quorum::MemberHealth::{Healthy, NoLeader, Recovered, Unreachable};
    use crate::etcd::recovery::*;

    fn address(number: u8) -> IpAddr {
        [192, 0, 2, number].into()
    }

    /// The answer of machine `at`. A member's id is its machine's number plus the revision.
    fn build_quorum(at: u8, machines: &[u8], revision: u64) -> Quorum {
        let describe = |number: &u8| Member {
            id: revision + u64::from(*number),
            name: format!("cp-{number}"),
            peer_urls: vec![format!("https://{}:2380", address(*number))],
            client_urls: Vec::new(),
            is_learner: false,
        };
        Quorum { address: address(at), members: machines.iter().map(describe).collect(), revision, is_corrupt: false }
    }

    #[test]
    fn data_is_dropped_only_for_a_later_and_sound_quorum() {
        let quorums = [build_quorum(2, &[1, 2, 3], 10), build_quorum(3, &[1, 2, 3], 10), build_quorum(1, &[1], 900)];
        assert_eq!(plan_rejoin(&quorums, address(2)), Ok(vec![&quorums[2]]));
        assert_eq!(plan_rejoin(&quorums, address(1)), Err(RejoinRefusal::IsMember));
        assert_eq!(plan_rejoin(&quorums[..2], address(2)), Err(RejoinRefusal::IsMember));
        assert_eq!(plan_rejoin(&[], address(2)), Err(RejoinRefusal::NoQuorum));
        let corrupt = [Quorum { is_corrupt: true, ..build_quorum(1, &[1], 900) }];
        assert_eq!(plan_rejoin(&corrupt, address(2)), Err(RejoinRefusal::Corrupt(address(1))));
    }

    #[test]
    fn member_yields_only_to_a_later_etcd() {
        assert!(build_quorum(1, &[1], 900).follows(10));
        assert!(build_quorum(1, &[1, 2, 3], 900).follows(10), "new machines have the names of the lost ones");
        assert!(!build_quorum(1, &[1, 3], 10).follows(900), "an old member has a lost one's address");
    }

    #[test]
    fn of_two_recoveries_the_one_stays_that_a_rejoin_chooses() {
        let (first, second) = (build_quorum(1, &[1], 500), build_quorum(2, &[2], 900));
        assert!(second.outranks("cp-1", first.revision) && !first.outranks("cp-2", second.revision));
        assert_eq!(plan_rejoin(&[first, second.clone()], address(1)), Ok(vec![&second]));
        assert!(build_quorum(1, &[1, 3], 500).outranks("cp-2", 900), "the earlier one has grown");
        assert!(build_quorum(2, &[1, 2, 3], 900).outranks("cp-1", 500), "a new machine has the name");
        assert!(!build_quorum(2, &[1, 2, 3], 10).outranks("cp-1", 500), "that is the old etcd");
    }

    #[test]
    fn survivor_with_newer_data_is_named() {
        let mut report = EtcdReport::sample(&[NoLeader, NoLeader, Unreachable, Unreachable, Unreachable]);
        assert_eq!(find_newer_member(&report, address(1)), None);
        report.members[1].revision = Some(8);
        assert_eq!(find_newer_member(&report, address(1)), Some(&report.members[1]));
        assert_eq!(find_newer_member(&report, address(2)), None);
    }

    #[test]
    fn member_leaves_only_if_the_others_keep_a_quorum() {
        let plan = |health: &[MemberHealth]| Departure::plan(&EtcdReport::sample(health), address(1));
        assert_eq!(plan(&[Healthy, Healthy]), Departure::Leaves);
        assert_eq!(plan(&[Unreachable, Healthy, Healthy]), Departure::Leaves);
        assert_eq!(plan(&[Healthy, Healthy, Healthy, Unreachable]), Departure::Leaves);
        assert_eq!(plan(&[Healthy, Healthy, Unreachable]), Departure::BreaksQuorum(vec!["cp-3".into()]));
        assert_eq!(plan(&[NoLeader, Unreachable]), Departure::NoQuorum);
        assert_eq!(plan(&[NoLeader, Recovered]), Departure::NoMember);
        assert_eq!(plan(&[Healthy]), Departure::OnlyVoter);
    }
}
