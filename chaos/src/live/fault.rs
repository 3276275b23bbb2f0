//! The faults that can be injected into a running cluster, and their targets. [`FAULTS`] has one entry for each fault: its name,
//! which nodes it may strike, and what it does. The driver does that and takes it back.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::links::{self, Cut, Layout};
use super::relay::Harm;

/// Whom a kind of fault is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Whom {
    /// The whole cluster, so that it has no target.
    All,
    Node,
    Manager,
    Worker,
}

/// What is done. Each lasts for a while, but for those that are over when they are done.
#[derive(Clone, Copy, Debug)]
pub(super) enum Does {
    /// Every process of it dies at once. It starts again in the end.
    Kills,
    /// Its program is asked to end, and starts again in the end.
    Stops,
    /// It dies and its replicated store is lost; it starts in the end, and has to come back as a new member.
    LosesStore,
    /// Its agent dies alone, and its launcher starts another one. Over at once.
    KillsAgent,
    /// Every process of it stands still.
    Pauses,
    /// Its network is unplugged, for its clients, too. In a container it may come back with another address.
    Unplugs,
    /// Some nodes do not hear others.
    Cuts(fn(&Layout) -> Cut),
    /// Connections to it go a way that harms them.
    Harms(Harm),
    /// Its disk is full.
    FillsDisk,
    /// Its wall clock is wrong by so many seconds, which may depend on whether it is a manager, and on a counter that rises through the whole run.
    SetsClock(fn(bool, u64) -> i32),
    /// It can open no more files and connections.
    TakesDescriptors,
    /// It stands still for 90 of each 100 ms.
    Starves,
    /// The root of the cluster is rotated. Over at once: the cluster carries on by itself.
    RotatesRoot,
    /// It takes no tasks.
    Drains,
}

impl Does {
    /// What takes it back, for reports.
    pub(super) fn undone_by(self) -> &'static str {
        match self {
            Self::Kills | Self::Stops | Self::LosesStore => "a start",
            Self::KillsAgent => "its launcher",
            Self::Pauses | Self::Starves => "a signal to go on",
            Self::Unplugs => "its network plugged in",
            Self::Cuts(_) | Self::Harms(_) => "rules taken out",
            Self::FillsDisk => "room on the disk",
            Self::SetsClock(_) => "the machine's clock",
            Self::TakesDescriptors => "its limit of open files",
            Self::RotatesRoot => "nothing: the cluster carries on",
            Self::Drains => "the worker active again",
        }
    }
}

/// A kind of fault. Scenarios and reports call it by its name.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(transparent)]
pub(crate) struct Fault {
    name: &'static str,
    #[serde(skip)]
    pub(super) whom: Whom,
    #[serde(skip)]
    pub(super) does: Does,
}

const fn fault(name: &'static str, whom: Whom, does: Does) -> Fault {
    Fault { name, whom, does }
}

const HOUR: i32 = 3_600;
const DAY: i32 = 24 * HOUR;
/// What a slow connection adds to each piece, at most.
const DELAY: Duration = Duration::from_millis(120);
/// One of so many pieces that a bad connection changes.
const CORRUPT: usize = 50;

static FAULTS: &[Fault] = &[
    fault("kill", Whom::Node, Does::Kills),
    fault("stop", Whom::Node, Does::Stops),
    fault("lose-store", Whom::Manager, Does::LosesStore),
    fault("kill-agent", Whom::Worker, Does::KillsAgent),
    fault("pause", Whom::Node, Does::Pauses),
    fault("disconnect", Whom::Worker, Does::Unplugs),
    fault("isolate", Whom::Node, Does::Cuts(links::isolate)),
    fault("deaf", Whom::Node, Does::Cuts(links::deafen)),
    fault("mute", Whom::Node, Does::Cuts(links::mute)),
    fault("split", Whom::Manager, Does::Cuts(links::split)),
    fault("bridge", Whom::Manager, Does::Cuts(links::bridge)),
    fault("ring", Whom::All, Does::Cuts(links::ring)),
    fault("loss", Whom::All, Does::Cuts(links::lose)),
    fault("reset", Whom::Node, Does::Cuts(links::reset)),
    fault("delay", Whom::Manager, Does::Harms(Harm::Delay(DELAY))),
    fault("corrupt", Whom::Manager, Does::Harms(Harm::Corrupt(CORRUPT))),
    fault("disk-full", Whom::Manager, Does::FillsDisk),
    fault(
        "clock-ahead",
        Whom::Node,
        Does::SetsClock(|manager, _| if manager { HOUR } else { 100 * DAY }),
    ),
    fault("clock-behind", Whom::Node, Does::SetsClock(|_, _| -10 * DAY)),
    fault(
        "clock-jumps",
        Whom::Node,
        Does::SetsClock(|_, turn| if turn.is_multiple_of(2) { HOUR } else { -HOUR }),
    ),
    fault("no-descriptors", Whom::Manager, Does::TakesDescriptors),
    fault("starve", Whom::Node, Does::Starves),
    fault("rotate-root", Whom::All, Does::RotatesRoot),
    fault("drain", Whom::Worker, Does::Drains),
];

impl Fault {
    /// The one of this name.
    pub(super) fn named(name: &str) -> Option<Self> {
        FAULTS.iter().find(|it| it.name == name).copied()
    }

    /// Whether it is over as soon as it was done.
    pub(super) fn is_over_at_once(self) -> bool {
        match self.does {
            Does::KillsAgent | Does::RotatesRoot => true,
            Does::Kills | Does::Stops | Does::LosesStore | Does::Pauses | Does::Starves => false,
            Does::Unplugs | Does::Cuts(_) | Does::Harms(_) => false,
            Does::FillsDisk | Does::SetsClock(_) | Does::TakesDescriptors | Does::Drains => false,
        }
    }

    /// Whether it is a matter of the network between nodes.
    pub(super) fn is_of_network(self) -> bool {
        matches!(self.does, Does::Cuts(_) | Does::Harms(_))
    }

    /// Whether managers need disks that can be filled for it.
    pub(crate) fn fills_disk(self) -> bool {
        matches!(self.does, Does::FillsDisk)
    }
}

impl PartialEq for Fault {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

impl<'de> Deserialize<'de> for Fault {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let name = String::deserialize(deserializer)?;
        Self::named(&name).ok_or_else(|| {
            let known = Vec::from_iter(FAULTS.iter().map(|it| it.name)).join(", ");
            de::Error::custom(format!("there is no fault '{name}': it is one of {known}"))
        })
    }
}

/// Whom a fault is for. Who that is shows when it strikes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Target {
    /// The manager that leads.
    #[default]
    Leader,
    /// A manager that does not.
    Follower,
    /// Any manager.
    Manager,
    /// Any worker.
    Worker,
    /// Every manager at once.
    AllManagers,
    /// The node of this name.
    #[serde(untagged)]
    Node(String),
}

/// The words for each of them.
pub(super) const TARGETS: &str = "leader, follower, manager, worker, all-managers, or a node's name";

/// Refuses strikes whose targets are none of these nodes.
///
/// # Errors
/// Where there are any.
pub(crate) fn must_be_there(strikes: &[Strike], nodes: &[String]) -> anyhow::Result<()> {
    let unknown: BTreeSet<&str> = strikes
        .iter()
        .filter_map(|strike| match &strike.target {
            Target::Node(name) if !nodes.contains(name) => Some(name.as_str()),
            _ => None,
        })
        .collect();
    anyhow::ensure!(
        unknown.is_empty(),
        "there is no {}: a target is {TARGETS}; the nodes are {}",
        Vec::from_iter(unknown).join(", and no "),
        nodes.join(", ")
    );
    Ok(())
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f) // as scenarios write it
    }
}

/// One fault of a run: when, which, to whom and for how long.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Strike {
    /// Since the run began.
    #[serde(serialize_with = "millis")]
    pub(crate) at: Duration,
    /// What is done.
    pub(crate) fault: Fault,
    /// To whom.
    pub(crate) target: Target,
    /// For how long.
    #[serde(rename = "for", serialize_with = "millis")]
    pub(crate) lasts: Duration,
}

fn millis<S: Serializer>(time: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_u64(u64::try_from(time.as_millis()).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_that_is_no_node_is_refused() {
        let strike = |target| Strike {
            at: std::time::Duration::ZERO,
            fault: Fault::named("kill").expect("there"),
            target,
            lasts: std::time::Duration::ZERO,
        };
        let nodes = ["manager-1", "worker-1"].map(str::to_owned);
        for target in [Target::Leader, Target::Worker, Target::Node("worker-1".into())] {
            must_be_there(&[strike(target)], &nodes).expect("there is one");
        }
        let error = must_be_there(&[strike(Target::Node("boss".into()))], &nodes).expect_err("no such node");
        let text = error.to_string();
        for part in ["there is no boss", "leader, follower", "manager-1, worker-1"] {
            assert!(text.contains(part), "{text}");
        }
    }

    #[test]
    fn each_fault_has_a_name_of_its_own_by_which_scenarios_call_it() {
        let mut names = BTreeSet::new();
        for Fault { name, .. } in FAULTS {
            let fault: Fault = serde_json::from_str(&format!("\"{name}\"")).expect("a name");
            assert_eq!(serde_json::to_value(fault).expect("text"), *name);
            assert!(names.insert(name), "{name} is there twice");
        }
        let unknown = serde_json::from_str::<Fault>("\"explode\"").expect_err("none");
        assert!(unknown.to_string().contains("rotate-root"), "{unknown}");
    }

    #[test]
    fn a_target_is_a_part_of_the_cluster_or_the_name_of_a_node() {
        let parse = |text: &str| serde_json::from_str::<Target>(&format!("\"{text}\"")).expect("a word");
        assert_eq!(parse("leader"), Target::Leader);
        assert_eq!(parse("all-managers"), Target::AllManagers);
        assert_eq!(parse("worker-2"), Target::Node("worker-2".into()));
        for text in ["leader", "follower", "worker-2"] {
            assert_eq!(parse(text).to_string(), text);
        }
    }
}
