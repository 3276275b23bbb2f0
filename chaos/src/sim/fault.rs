//! The faults of simulations. [`KINDS`] has an entry for each kind, and [`Strike::draw`] draws the next one by the seed.
//! [`super::nemesis`] injects it into replicas, and [`crate::wire`] into whole programs.

use std::iter::repeat_n;

use serde::Serialize;

use super::dice::Dice;
use super::record::{Record, What};
use super::{Level, Shape};

/// A kind of fault, or its end.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Fault {
    /// Two sides that do not hear each other.
    Split,
    /// The leader on one side alone.
    IsolateLeader,
    /// One member does not hear the others, and is heard by them.
    OneWay,
    /// Two sides that do not hear each other, and one that hears both.
    Bridge,
    /// Each hears its two neighbours alone.
    Ring,
    /// As a ring that is open at one place.
    Chain,
    /// The leader does not hear the others, and is heard by them.
    LeaderDeaf,
    /// The leader is not heard by the others, and hears them.
    LeaderMute,
    /// Links are clogged one by one, and released one by one in another order.
    Swizzle,
    /// Nothing arrives between two sides; what is sent arrives later.
    Hold,
    /// Network and disks work again, and stopped programs go on.
    Heal,
    /// A program is killed.
    Kill,
    /// The leader's is.
    KillLeader,
    /// A machine loses power: what was not flushed is gone, in any part.
    PowerLoss,
    /// All do at once.
    PowerLossOfAll,
    /// A worker's program is killed.
    KillWorker,
    /// A worker's machine loses power.
    PowerLossOfWorker,
    /// Whoever is down starts again.
    Restart,
    /// A program is stopped for a while, as by SIGSTOP: nothing of it runs, and time goes by.
    Pause,
    /// The leader's is.
    PauseLeader,
    /// The network is slow, and loses some.
    Storm,
    /// A disk fails each write.
    DiskError,
    /// A disk is full.
    DiskFull,
    /// Flushes of a disk take seconds.
    DiskStall,
    /// A machine is lost with its disk; another one joins in its place.
    DiskLost,
    /// The leader is asked to hand over.
    HandOver,
    /// A task ends by itself.
    TaskEnds,
    /// A member is hostile: it says over Raft whatever can be written down.
    Hostile,
}

/// Whom a fault hits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Whom {
    /// The network, or all.
    All,
    Leader,
    /// Any manager.
    Manager,
    Worker,
}

/// How long a fault lasts, where nothing else ends it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Lasts {
    /// It is no fault: it takes others back.
    NotAtAll,
    /// It is over as soon as it was done.
    AMoment,
    /// Until the program that it ended runs again.
    UntilItRuns,
    /// Until the program that it hit ends, or all is healed.
    UntilItEnds,
    /// Until the next fault that says who does not hear whom, or all is healed. There is one such fault at a time.
    UntilTheNextCut,
    /// Until all is healed.
    UntilHealed,
}

/// All that there is to say of a kind of fault.
pub(crate) struct Kind {
    fault: Fault,
    /// How often it is among what a strike is drawn from, of replicas and of whole programs. Healing and restarting are more often
    /// there, or the cluster would mostly stand still.
    often: (usize, usize),
    pub(crate) whom: Whom,
    pub(crate) lasts: Lasts,
}

const fn kind(fault: Fault, often: (usize, usize), whom: Whom, lasts: Lasts) -> Kind {
    Kind {
        fault,
        often,
        whom,
        lasts,
    }
}

const KINDS: &[Kind] = &[
    kind(Fault::Split, (1, 1), Whom::All, Lasts::UntilTheNextCut),
    kind(Fault::IsolateLeader, (1, 1), Whom::Leader, Lasts::UntilTheNextCut),
    kind(Fault::OneWay, (1, 2), Whom::Manager, Lasts::UntilTheNextCut),
    kind(Fault::Bridge, (1, 0), Whom::All, Lasts::UntilTheNextCut),
    kind(Fault::Ring, (1, 0), Whom::All, Lasts::UntilTheNextCut),
    kind(Fault::Chain, (1, 0), Whom::All, Lasts::UntilTheNextCut),
    kind(Fault::LeaderDeaf, (1, 1), Whom::Leader, Lasts::UntilTheNextCut),
    kind(Fault::LeaderMute, (1, 1), Whom::Leader, Lasts::UntilTheNextCut),
    kind(Fault::Swizzle, (1, 0), Whom::All, Lasts::UntilHealed),
    kind(Fault::Hold, (0, 1), Whom::All, Lasts::UntilTheNextCut),
    kind(Fault::Heal, (5, 4), Whom::All, Lasts::NotAtAll),
    kind(Fault::Kill, (2, 1), Whom::Manager, Lasts::UntilItRuns),
    kind(Fault::KillLeader, (3, 1), Whom::Leader, Lasts::UntilItRuns),
    kind(Fault::PowerLoss, (3, 2), Whom::Manager, Lasts::UntilItRuns),
    kind(Fault::PowerLossOfAll, (3, 1), Whom::All, Lasts::AMoment),
    kind(Fault::KillWorker, (0, 1), Whom::Worker, Lasts::UntilItRuns),
    kind(Fault::PowerLossOfWorker, (0, 1), Whom::Worker, Lasts::UntilItRuns),
    kind(Fault::Restart, (6, 4), Whom::All, Lasts::NotAtAll),
    kind(Fault::Pause, (1, 0), Whom::Manager, Lasts::UntilItEnds),
    kind(Fault::PauseLeader, (2, 0), Whom::Leader, Lasts::UntilItEnds),
    kind(Fault::Storm, (1, 1), Whom::All, Lasts::UntilHealed),
    kind(Fault::DiskError, (1, 1), Whom::Manager, Lasts::UntilHealed),
    kind(Fault::DiskFull, (1, 1), Whom::Manager, Lasts::UntilHealed),
    kind(Fault::DiskStall, (1, 0), Whom::Manager, Lasts::UntilItEnds),
    kind(Fault::DiskLost, (1, 0), Whom::Manager, Lasts::AMoment),
    kind(Fault::HandOver, (2, 0), Whom::Leader, Lasts::AMoment),
    kind(Fault::TaskEnds, (0, 1), Whom::Worker, Lasts::AMoment),
    kind(Fault::Hostile, (0, 0), Whom::Manager, Lasts::UntilHealed), // drawn apart
];

impl Fault {
    /// Its entry.
    pub(crate) fn kind(self) -> &'static Kind {
        let mut kinds = KINDS.iter();
        kinds.find(|it| it.fault == self).expect("each has an entry")
    }

    /// The shape that it gives the network, if it does. Whom it hits is the first there.
    pub(crate) fn shape(self) -> Option<Shape> {
        match self {
            Fault::Bridge => Some(Shape::Bridge),
            Fault::Ring => Some(Shape::Ring),
            Fault::Chain => Some(Shape::Chain),
            Fault::IsolateLeader => Some(Shape::FirstAlone),
            Fault::OneWay | Fault::LeaderDeaf => Some(Shape::FirstDeaf),
            Fault::LeaderMute => Some(Shape::FirstMute),
            _ => None,
        }
    }
}

/// How a program ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Ending {
    /// Killed: what it wrote, synced or not, is with the system.
    Killed,
    /// The machine lost power: of what was not synced, any part is gone, and so is every task.
    PowerLost,
}

/// The dice of strikes are those of parts from here on.
const FIRST_PART: u64 = 100_000;
/// The dice that say whether a member turns hostile instead are drawn apart, so that a seed's other strikes stay what they were.
const FIRST_TURN: u64 = 400_000;
/// In a hundred strikes at replicas.
const TURNS: usize = 6;

/// One fault that is injected. Each strike has dice of its own, so that leaving one out changes no other.
pub(crate) struct Strike {
    pub(crate) fault: Fault,
    /// The manager or worker that it is for, by its id; nobody: the network or all, or there is no leader now.
    pub(crate) whom: Option<u64>,
    pub(crate) dice: Dice,
}

impl Strike {
    /// The next strike of a run, unless it is left out; `managers` are those whose programs can be hit.
    pub(crate) fn draw(record: &Record, leader: Option<u64>, managers: &[u64]) -> Option<Strike> {
        let plan = &record.plan;
        let number = record.next_strike();
        if plan.without.contains(&number) {
            return None;
        }
        let dice = Dice::new(plan.seed, FIRST_PART + u64::from(number));
        let often = |kind: &Kind| match plan.level {
            Level::Core => repeat_n(kind.fault, kind.often.0),
            Level::Wire => repeat_n(kind.fault, kind.often.1),
        };
        let mut fault = dice.pick(&Vec::from_iter(KINDS.iter().flat_map(often)))?;
        if plan.level == Level::Core && Dice::new(plan.seed, FIRST_TURN + u64::from(number)).percent(TURNS) {
            fault = Fault::Hostile;
        }
        let manager = dice.pick(managers);
        let whom = match fault.kind().whom {
            Whom::All => None,
            Whom::Leader => leader,
            Whom::Manager => manager,
            Whom::Worker => dice.pick(&Vec::from_iter(1..=plan.workers)),
        };
        record.note(format_args!("strike {number}: {fault:?} {whom:?}"));
        // The picture has a lane for each manager.
        if fault.kind().whom != Whom::Worker {
            record.event(What::Strike {
                number,
                fault,
                member: whom,
            });
        }
        Some(Strike { fault, whom, dice })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_fault_has_one_entry_and_is_drawn_somewhere() {
        for kind in KINDS {
            let entries = KINDS.iter().filter(|it| it.fault == kind.fault);
            assert_eq!(entries.count(), 1, "{:?}", kind.fault);
            assert!(
                kind.often != (0, 0) || kind.fault == Fault::Hostile,
                "{:?}",
                kind.fault
            );
        }
    }
}
