//! Decides whether a clause of a fix applies, by the state of the hardware, and fills its placeholders.

use std::fmt;
use std::net::IpAddr;

use super::reading::{Act, Advice, CommandLine, Condition};
use crate::scenarios::campaign::node::Power;

/// What the admin knows about a machine without asking it.
#[derive(Debug, Clone)]
pub(super) struct Hardware {
    pub(super) name: String,
    pub(super) address: String,
    pub(super) power: Power,
    pub(super) is_control_plane: bool,
    /// It is not Ready yet, and has started so recently that this is no fault.
    pub(super) is_booting: bool,
    /// The admin has begun to remove it in this story.
    pub(super) is_being_removed: bool,
    /// The admin has added it in this story.
    pub(super) is_new: bool,
}

impl Hardware {
    fn may_lack_vote(&self) -> bool {
        self.is_new || self.is_being_removed
    }
}

/// A fix, and where it was printed.
#[derive(Debug, Clone, Default)]
pub(super) struct Lead {
    pub(super) fix: String,
    /// The machine that it is about.
    pub(super) subject: Option<String>,
    /// The machine that has printed it, which gets the commands without `--node`.
    pub(super) source: Option<String>,
    /// False for what an admin does without being told.
    pub(super) is_printed: bool,
}

/// Something to do, without placeholders.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Action {
    SwitchOn(Vec<String>),
    Restart(String),
    ApplySettings,
    Kubeboot {
        machine: String,
        arguments: Vec<String>,
    },
    Kubectl(Vec<String>),
    Follow {
        machine: String,
        arguments: Vec<String>,
    },
    /// Repairs the lasting fault with this description.
    Repair(String),
}

/// Actions with the same text have the same effect, so it names the machine only where that matters.
impl fmt::Display for Action {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::SwitchOn(names) => write!(formatter, "switch on {}", names.join(", ")),
            Self::Restart(name) => write!(formatter, "switch {name} off and on"),
            Self::ApplySettings => write!(formatter, "apply the last good settings"),
            Self::Kubeboot { arguments, .. } if !begins_with(arguments, "etcd") && !begins_with(arguments, "reset") => {
                write!(formatter, "kubeboot {}", arguments.join(" "))
            }
            Self::Kubeboot { machine, arguments } | Self::Follow { machine, arguments } => {
                write!(formatter, "kubeboot --node {machine} {}", arguments.join(" "))
            }
            Self::Kubectl(arguments) => write!(formatter, "kubectl {}", arguments.join(" ")),
            Self::Repair(description) => write!(formatter, "repair that {description}"),
        }
    }
}

pub(super) fn begins_with(arguments: &[String], words: &str) -> bool {
    words.split(' ').enumerate().all(|(index, word)| arguments.get(index).is_some_and(|it| it == word))
}

/// What the admin knows while reading a fix.
pub(super) struct Situation<'a> {
    pub(super) machines: &'a [Hardware],
    pub(super) lead: &'a Lead,
    /// Whether the cluster has had its time to heal by itself. Until then, only what waiting can't do is done.
    pub(super) is_overdue: bool,
}

impl Situation<'_> {
    /// Returns none if the clause does not apply, or not yet.
    pub(super) fn choose_action(&self, advice: &Advice) -> Option<Action> {
        let subject = self.lead.subject.as_deref();
        let machine = subject.and_then(|name| self.find(name));
        let is_off = |machine: &&Hardware| machine.power == Power::Off;
        match &advice.act {
            Act::SwitchOn | Act::Restart if machine.is_some_and(|it| it.power == Power::Off) => {
                machine.map(|it| Action::SwitchOn(vec![it.name.clone()]))
            }
            Act::SwitchOnControlPlanes => {
                let off = self.machines.iter().filter(is_off).filter(|it| it.is_control_plane);
                let names: Vec<String> = off.map(|it| it.name.clone()).collect();
                (!names.is_empty()).then_some(Action::SwitchOn(names))
            }
            Act::Restart => machine
                .filter(|it| it.power == Power::On && !it.is_booting && self.holds(advice.condition, subject))
                .map(|it| Action::Restart(it.name.clone())),
            Act::ApplySettings => self.holds(advice.condition, subject).then_some(Action::ApplySettings),
            Act::Kubectl(arguments) if self.holds(advice.condition, subject) => {
                self.fill_arguments(arguments).map(Action::Kubectl)
            }
            Act::Kubeboot(command) => self.choose_command(advice.condition, command),
            Act::Follow(command) if self.is_overdue => {
                // The admin finds a machine that has lost the printed address, or has given it to another.
                let has_address = command.node.as_ref().is_some_and(|node| node.parse::<IpAddr>().is_ok());
                let target = machine.filter(|_| has_address).or_else(|| self.find_target(command));
                let target = target.filter(|it| it.power == Power::On)?;
                Some(Action::Follow { machine: target.name.clone(), arguments: command.arguments.clone() })
            }
            Act::SwitchOn | Act::Kubectl(_) | Act::Follow(_) | Act::Look | Act::Wait | Act::LogIn => None,
        }
    }

    fn choose_command(&self, condition: Condition, command: &CommandLine) -> Option<Action> {
        let arguments = self.fill_arguments(&command.arguments)?;
        let named = arguments.get(2).filter(|_| begins_with(&arguments, "node"));
        let name = named.or(self.lead.subject.as_ref()).map(String::as_str);
        let machine = name.and_then(|name| self.find(name));
        let applies = if begins_with(&arguments, "etcd recover") {
            self.has_lost_majority()
        } else if begins_with(&arguments, "node remove") && machine.is_some_and(|it| it.is_being_removed) {
            self.is_overdue
        } else if begins_with(&arguments, "node reboot") || begins_with(&arguments, "reset") {
            machine.is_some_and(|it| it.power == Power::On && !it.is_booting) && self.holds(condition, name)
        } else {
            self.holds(condition, name)
        };
        let target = self.find_target(command).filter(|it| applies && it.power == Power::On)?;
        Some(Action::Kubeboot { machine: target.name.clone(), arguments })
    }

    /// A recovery loses writes, so a careful admin needs more than a silence. A machine that joins or leaves does not
    /// count once it has run for a while without bringing the quorum back.
    fn has_lost_majority(&self) -> bool {
        let has_had_time = |it: &Hardware| self.is_overdue && it.power == Power::On && !it.is_booting;
        let control_planes = self.machines.iter().filter(|it| it.is_control_plane);
        let voters = control_planes.filter(|it| !(it.may_lack_vote() && has_had_time(it)));
        let (lost, others): (Vec<_>, Vec<_>) = voters.partition(|it| it.power == Power::Lost);
        !lost.is_empty() && lost.len() >= others.len()
    }

    /// `name` is the machine that the clause is about. One that the admin no longer has is lost too.
    fn holds(&self, condition: Condition, name: Option<&str>) -> bool {
        let is_lost = name.is_some_and(|name| self.find(name).is_none_or(|it| it.power == Power::Lost));
        match condition {
            Condition::Always => self.is_overdue,
            Condition::Lost => is_lost,
            Condition::OtherIsGone => is_lost || (self.is_overdue && name == self.lead.subject.as_deref()),
            Condition::Unknown => false,
        }
    }

    fn find(&self, name: &str) -> Option<&Hardware> {
        self.machines.iter().find(|it| it.name == name || it.address == name)
    }

    /// Commands go only to the campaign's own machines, whatever address is printed.
    fn find_target(&self, command: &CommandLine) -> Option<&Hardware> {
        let find = |name: &Option<String>| name.as_deref().and_then(|name| self.find(name));
        let control_planes = || self.machines.iter().filter(|it| it.is_control_plane && it.power == Power::On);
        match command.node.as_deref() {
            None if begins_with(&command.arguments, "node remove") => {
                // No node removes itself.
                let may_remove = |it: &&Hardware| it.is_control_plane && command.arguments.get(2) != Some(&it.name);
                find(&self.lead.source).filter(may_remove).or_else(|| control_planes().find(may_remove))
            }
            None => find(&self.lead.source).or_else(|| control_planes().next()),
            Some("ADDRESS" | "NEW-ADDRESS" | "WORKER") => find(&self.lead.subject).or(find(&self.lead.source)),
            Some("SURVIVOR" | "CONTROL-PLANE") => control_planes().min_by_key(|it| it.may_lack_vote()),
            Some("OTHER") => control_planes().find(|it| Some(&it.name) != self.lead.subject.as_ref()),
            Some(address) => self.find(address),
        }
    }

    /// Returns none if a placeholder has no known value.
    fn fill_arguments(&self, arguments: &[String]) -> Option<Vec<String>> {
        let fill = |word: &String| match word.as_str() {
            "NAME" => self.lead.subject.clone(),
            "TEXT" => Some("lost".to_owned()),
            other if other.starts_with(|it: char| it.is_ascii_uppercase()) => None,
            _ => Some(word.clone()),
        };
        arguments.iter().map(fill).collect()
    }
}
