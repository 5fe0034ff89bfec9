//! etcd's members as one control plane sees them, and the words for the way back from a lost quorum.

use base::console_text::table::render_table;
use base::fix::{Condition, Fix, Problem};
use serde::{Deserialize, Serialize};

pub fn advise_on_lost_quorum() -> Fix {
    Fix::new(
        "switch on the other control planes, or mend their network (TCP 2379 and 2380). If one of them \
         runs, see why its etcd does not: ",
    )
    .run_on("ADDRESS", "kubeboot status")
    .say(". If they are lost: ")
    .run_on("SURVIVOR", "kubeboot etcd recover")
}

/// Returns the fix for a control plane without which etcd has gone on.
pub fn advise_to_rejoin() -> Fix {
    Fix::new("let it join etcd again, which keeps its volumes: ").run_on("ADDRESS", "kubeboot etcd rejoin")
}

/// What is wrong with such a control plane.
pub const LEFT_OUT_PROBLEM: &str = "this control plane is no longer a member of the cluster's etcd";

/// How a member answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MemberHealth {
    /// It has a leader, which etcd keeps only with a quorum.
    Healthy,
    NoLeader,
    /// It runs, and answers no client in time. A member that has started without a quorum never does.
    NotServing,
    Unreachable,
    /// Its machine has recovered or restored etcd, or has joined one that did, and has a quorum without this machine.
    Recovered,
}

impl MemberHealth {
    pub fn describe(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::NoLeader => "no leader",
            Self::NotServing => "not serving",
            Self::Unreachable => "unreachable",
            Self::Recovered => "recovered",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct MemberReport {
    /// The node's name; empty until the member has started once.
    pub name: String,
    /// In hexadecimal, as in etcd's log.
    pub id: String,
    pub address: std::net::IpAddr,
    pub voter: bool,
    pub leader: bool,
    pub health: MemberHealth,
    /// The revision of its data, if it serves clients. The highest one belongs to the newest data.
    pub revision: Option<u64>,
}

impl MemberReport {
    /// Its name in messages.
    pub fn display_name(&self) -> String {
        if self.name.is_empty() { self.address.to_string() } else { self.name.clone() }
    }
}

/// The answer of `kubeboot etcd members`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct EtcdReport {
    /// Whether these members have a quorum, as far as this machine can reach them.
    pub quorum: bool,
    /// Whether etcd has gone on without this machine's member.
    pub left_out: bool,
    /// Sorted by name. Empty if this machine is left out, and no member answers.
    pub members: Vec<MemberReport>,
}

impl EtcdReport {
    /// `is_listed` says whether this machine has a member among these.
    pub fn new(mut members: Vec<MemberReport>, is_listed: bool) -> Self {
        members.sort_by(|one, other| one.name.cmp(&other.name));
        let quorum = members.iter().any(|member| member.voter && member.health == MemberHealth::Healthy);
        let left_out = !is_listed || members.iter().any(|member| member.health == MemberHealth::Recovered);
        EtcdReport { quorum, left_out, members }
    }

    /// Lists the members that are a part of a quorum, which may be that of a recovered etcd.
    pub fn list_working_members(&self) -> impl Iterator<Item = &MemberReport> {
        let works = |member: &&MemberReport| member.voter && member.health == MemberHealth::Healthy;
        self.members.iter().filter(move |member| works(member) || member.health == MemberHealth::Recovered)
    }

    /// Whether no quorum answers, so that only the return of members or a recovery helps.
    pub fn has_lost_quorum(&self) -> bool {
        self.list_working_members().next().is_none()
    }

    /// Whether the quorum exists, and would end without this member. Fewer than three voters lose it at every restart.
    pub fn needs_member(&self, name: &str) -> bool {
        let voters = self.members.iter().filter(|member| member.voter).count();
        let working: Vec<_> = self.members.iter().filter(|it| it.voter && it.health == MemberHealth::Healthy).collect();
        voters >= 3 && working.len() == voters / 2 + 1 && working.iter().any(|member| member.name == name)
    }

    /// Whether this is the only voter that is down, so that its machine takes no vote with it. The other one of two
    /// voters runs without a leader then.
    pub fn lacks_only(&self, name: &str) -> bool {
        let voters = self.members.iter().filter(|member| member.voter);
        let (own, others): (Vec<_>, Vec<_>) = voters.partition(|member| member.name == name);
        match (own.first().map(|member| member.health), &others[..]) {
            (None | Some(MemberHealth::Healthy), _) => false,
            (Some(MemberHealth::Unreachable), [other]) => other.health != MemberHealth::Unreachable,
            (Some(_), _) => others.iter().all(|member| member.health == MemberHealth::Healthy),
        }
    }

    /// Lists the voters that do not contribute to a quorum.
    pub fn list_lost_members(&self) -> impl Iterator<Item = &MemberReport> {
        self.members.iter().filter(|member| member.voter && member.health != MemberHealth::Healthy)
    }

    /// Lists the voters whose etcd does not run, or can't be reached.
    pub fn list_silent_members(&self) -> impl Iterator<Item = &MemberReport> {
        self.list_lost_members().filter(|member| member.health == MemberHealth::Unreachable)
    }

    /// Says in one line, with the fix, why this control plane can't use etcd. Returns none if it has a quorum.
    pub fn describe_outage(&self) -> Option<Problem> {
        if !self.has_lost_quorum() {
            return self.left_out.then(|| Problem::new(LEFT_OUT_PROBLEM, advise_to_rejoin()));
        }
        let silent = match self.list_silent_members().map(MemberReport::display_name).collect::<Vec<_>>().join(", ") {
            names if names.is_empty() => names,
            names => format!(": no answer from {names}"),
        };
        Some(Problem::new(format!("etcd has lost its quorum{silent}"), advise_on_lost_quorum()))
    }

    /// Formats the table, and below it what is wrong.
    pub fn render(&self) -> String {
        let rows = self.members.iter().map(|member| {
            let role = match (member.leader, member.voter) {
                (true, _) => "leader",
                (false, true) => "voter",
                (false, false) => "learner",
            };
            [
                member.display_name(),
                member.address.to_string(),
                member.id.clone(),
                role.to_owned(),
                member.health.describe().to_owned(),
                member.revision.map_or("-".to_owned(), |revision| revision.to_string()),
            ]
        });
        let verdict = self.describe_outage().unwrap_or_else(|| match self.list_lost_members().next() {
            None => "etcd has a quorum.".into(),
            Some(lost) => {
                let name = lost.display_name();
                let remove = format!("kubeboot node remove {name}");
                let fix = Fix::new("switch it on; ").run_if(Condition::Lost(name.clone()), remove);
                Problem::new(format!("etcd has a quorum, but not with {name}"), fix)
            }
        });
        render_table(["NAME", "ADDRESS", "ID", "ROLE", "HEALTH", "REVISION"], rows) + &verdict
    }
}

#[cfg(any(test, feature = "sample"))]
impl EtcdReport {
    /// The report of the voters `cp-1`, `cp-2`, … at 192.0.2.1, …, for tests.
    pub fn sample(health: &[MemberHealth]) -> Self {
        let describe = |(number, &health): (u8, &MemberHealth)| MemberReport {
            name: format!("cp-{number}"),
            id: format!("{number:x}"),
            address: [192, 0, 2, number].into(),
            voter: true,
            leader: false,
            health,
            revision: matches!(health, MemberHealth::Healthy | MemberHealth::NoLeader).then_some(7),
        };
        EtcdReport::new((1..).zip(health).map(describe).collect(), true)
    }
}

#[cfg(test)]
mod tests {
    use crate::etcd::quorum::MemberHealth::{Healthy, NoLeader, NotServing, Recovered, Unreachable};
    use crate::etcd::quorum::*;

    #[test]
    fn member_is_needed_only_if_it_works_and_no_vote_is_spare() {
        let is_needed = |health: &[MemberHealth]| EtcdReport::sample(health).needs_member("cp-1");
        assert!(is_needed(&[Healthy, Healthy, Unreachable]));
        assert!(!is_needed(&[NotServing, Healthy, Healthy]) && !is_needed(&[NoLeader, Unreachable, Unreachable]));
        assert!(!is_needed(&[Healthy; 3]) && !is_needed(&[Healthy; 2]) && !is_needed(&[Healthy]));
    }

    #[test]
    fn only_the_one_voter_that_is_down_takes_no_vote_with_it() {
        let may_stop = |health: &[MemberHealth]| EtcdReport::sample(health).lacks_only("cp-1");
        assert!(may_stop(&[Unreachable, Healthy, Healthy]) && may_stop(&[NotServing, Healthy, Healthy]));
        assert!(may_stop(&[Unreachable, NoLeader]) && may_stop(&[NotServing]));
        assert!(!may_stop(&[Healthy, Unreachable, Healthy]) && !may_stop(&[Unreachable, Unreachable, NoLeader]));
        assert!(!may_stop(&[NoLeader, Unreachable]) && !may_stop(&[Healthy; 3]) && !may_stop(&[]));
    }

    #[test]
    fn lost_member_is_named_and_is_no_outage() {
        let report = EtcdReport::sample(&[Healthy, Healthy, Unreachable]);
        assert_eq!(report.describe_outage(), None);
        assert!(report.render().ends_with("kubeboot node remove cp-3"), "{}", report.render());
    }

    #[test]
    fn recovery_is_advised_only_while_no_quorum_answers() {
        let outage = |health: &[MemberHealth]| EtcdReport::sample(health).describe_outage().unwrap().to_string();
        let lost = format!("etcd has lost its quorum: no answer from cp-2, cp-3. Fix: {}", advise_on_lost_quorum());
        assert_eq!(outage(&[NotServing, Unreachable, Unreachable]), lost);
        assert!(outage(&[NoLeader, Recovered, Unreachable]).ends_with(&advise_to_rejoin().to_string()));
        assert!(
            outage(&[Healthy, Healthy, Recovered]).ends_with(&advise_to_rejoin().to_string()),
            "the old members have a quorum too"
        );
        assert!(
            EtcdReport::new(Vec::new(), false)
                .describe_outage()
                .unwrap()
                .ends_with(&advise_on_lost_quorum().to_string())
        );
    }
}
