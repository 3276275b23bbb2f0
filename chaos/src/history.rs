//! The history of a run: the requests of clients and the answers that they got. Simulations and campaigns keep it in the same form.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bulkhead_identity::seam::Clock;

use crate::check::Histories;
use crate::counts::{Counts, Tried};
use crate::rules::{Rule, Violation};

/// How names of secrets begin that clients of the API make. Each has two more parts.
pub(crate) const PREFIX: &str = "chaos-";

/// What became of an object that a client was to make.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    /// It was asked for, or its removal was; nobody knows more.
    Unknown,
    /// That it was made was acknowledged.
    Made,
    /// It was surely not made.
    Refused,
    /// That it was removed was acknowledged.
    Removed,
}

/// A write that was acknowledged: when it was sent first, and when the answer came.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Ack {
    pub(crate) sent_us: u64,
    pub(crate) done_us: u64,
}

/// All of it.
#[derive(Debug, Default)]
pub(crate) struct Did {
    pub(crate) counts: Counts,
    /// Objects that one client made, by name.
    pub(crate) made: BTreeMap<String, Fate>,
    pub(crate) acks: Vec<Ack>,
    /// The index of the newest write that was acknowledged: a read that begins now must see it.
    pub(crate) newest: u64,
    /// Objects that clients contended for.
    pub(crate) contended: Histories,
    /// Rules that were broken.
    pub(crate) broken: Vec<Violation>,
}

impl Did {
    /// What the names of all objects that are there in the end say against it.
    pub(crate) fn against(&self, there: &BTreeSet<String>) -> Vec<(Rule, String)> {
        let mut wrong = Vec::new();
        for (name, fate) in &self.made {
            let kept = Rule::AcknowledgedIsKept;
            let absent = Rule::RefusedNeverAppears;
            wrong.push(match (fate, there.contains(name)) {
                (Fate::Made, false) => (kept, format!("{name} was acknowledged, and is not there")),
                (Fate::Removed, true) => (
                    kept,
                    format!("the removal of {name} was acknowledged, and it is there"),
                ),
                (Fate::Refused, true) => (absent, format!("{name} was refused, and is there")),
                (Fate::Unknown, _) | (Fate::Made, true) | (Fate::Removed | Fate::Refused, false) => continue,
            });
        }
        let ours = there.iter().filter(|name| name.starts_with(PREFIX));
        for name in ours.filter(|name| !self.made.contains_key(*name) && name.matches('-').count() == 2) {
            let evidence = format!("{name} is there, and nobody asked for it");
            wrong.push((Rule::AcknowledgedIsKept, evidence));
        }
        wrong
    }
}

/// The history of a run under way. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct History {
    clock: Arc<dyn Clock>,
    did: Arc<Mutex<Did>>,
}

impl History {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            clock,
            did: Arc::default(),
        }
    }

    pub(crate) fn did(&self) -> MutexGuard<'_, Did> {
        self.did.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Microseconds since the run began.
    pub(crate) fn now_us(&self) -> u64 {
        u64::try_from(self.clock.monotonic().as_micros()).unwrap_or(u64::MAX)
    }

    pub(crate) fn count(&self, tried: Tried) {
        self.did().counts.count(tried, 1);
    }

    /// A rule was broken.
    pub(crate) fn broke(&self, rule: Rule, evidence: String) {
        let broken = Violation::new(rule, self.now_us(), evidence);
        self.did().broken.push(broken);
    }

    /// An object is to be made, or removed, from now on. Gives the time.
    pub(crate) fn sends(&self, name: &str) -> u64 {
        self.did().made.insert(name.to_owned(), Fate::Unknown);
        self.now_us()
    }

    /// What was sent at this time was acknowledged, at this index of the log.
    pub(crate) fn acknowledged(&self, name: &str, fate: Fate, sent_us: u64, index: u64) {
        let done_us = self.now_us();
        let mut did = self.did();
        did.counts.count(Tried::Accepted, 1);
        did.made.insert(name.to_owned(), fate);
        did.acks.push(Ack { sent_us, done_us });
        did.newest = did.newest.max(index);
    }

    /// An object was surely not made.
    pub(crate) fn refused(&self, name: &str) {
        self.count(Tried::Refused);
        self.did().made.insert(name.to_owned(), Fate::Refused);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_acknowledged_is_there_and_what_was_removed_or_refused_is_not() {
        let mut did = Did::default();
        for (name, fate) in [
            ("chaos-1-1", Fate::Made),
            ("chaos-1-2", Fate::Unknown),
            ("chaos-1-3", Fate::Removed),
            ("chaos-1-4", Fate::Refused),
        ] {
            did.made.insert(name.into(), fate);
        }
        let against = |names: &[&str]| {
            let found = did.against(&names.iter().map(|it| (*it).to_owned()).collect());
            found.into_iter().map(|(rule, _)| rule).collect::<Vec<Rule>>()
        };
        assert_eq!(against(&["chaos-1-1"]), []);
        assert_eq!(against(&["chaos-1-1", "chaos-1-2", "db"]), []);
        assert_eq!(against(&[]), [Rule::AcknowledgedIsKept]);
        assert_eq!(against(&["chaos-1-1", "chaos-1-3"]), [Rule::AcknowledgedIsKept]);
        assert_eq!(against(&["chaos-1-1", "chaos-1-4"]), [Rule::RefusedNeverAppears]);
        assert_eq!(against(&["chaos-1-1", "chaos-2-9"]), [Rule::AcknowledgedIsKept]);
    }
}
