//! Records what happens in a simulated run, and checks it against the rules.
//!
//! Each note goes into a digest, by which two runs of one seed are compared, and into a log for whoever investigates a failure.
//! Events are kept for the report's timeline.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bulkhead_identity::seam::Clock;
use bulkhead_raft::Replica;
use bulkhead_raft::state::State;
use serde::Serialize;
use sha2::{Digest as _, Sha256};

use super::fault::{Ending, Fault};
use super::{Level, Plan};
use crate::counts::{Counts, Tried};
use crate::history::History;
use crate::rules::{Rule, Violation};

/// What came of a run.
#[derive(Clone, Debug)]
pub(crate) struct Report {
    pub(crate) seed: u64,
    /// SHA-256 of everything that happened, as hex: equal for two runs of one seed.
    pub(crate) digest: String,
    /// Rules that were broken; empty is good.
    pub(crate) violations: Vec<Violation>,
    /// What was tried.
    pub(crate) counts: Counts,
    /// What happened, in order.
    pub(crate) lines: Vec<String>,
    /// What of it a picture shows, in order.
    pub(crate) events: Vec<Event>,
    /// How many strikes there were, with those that were left out.
    pub(crate) strikes: u32,
    /// Simulated time from beginning to end, in microseconds.
    pub(crate) elapsed_us: u64,
}

/// Something that happened, and when.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Event {
    /// Microseconds since the run began.
    pub(crate) at_us: u64,
    #[serde(flatten)]
    pub(crate) what: What,
}

/// What happened. Members are managers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub(crate) enum What {
    /// A member's program runs.
    Runs { member: u64 },
    /// It does not run any more.
    Ends { member: u64 },
    /// A member acts as the leader.
    Leads { member: u64, term: u64 },
    /// It does so no more.
    Follows { member: u64 },
    /// Something strikes.
    Strike {
        /// The number of the strike in its run, from 1.
        number: u32,
        fault: Fault,
        /// Whom; nobody: the network, or all.
        member: Option<u64>,
    },
    /// Every fault was taken back.
    AllIsWell,
}

impl Report {
    /// How often a member began to lead after this time.
    pub(super) fn leaders_after(&self, time_us: u64) -> usize {
        let later = self.events.iter().filter(|event| event.at_us > time_us);
        later
            .filter(|event| matches!(event.what, What::Leads { .. }))
            .count()
    }

    /// The seed, the broken rules and the last of what happened before: what a failing test prints.
    #[cfg(test)]
    pub(crate) fn explain(&self) -> String {
        let from = self.lines.len().saturating_sub(60);
        let violations: Vec<String> = self.violations.iter().map(ToString::to_string).collect();
        format!(
            "seed {} broke {} rules:\n{}\n--- the last lines of {}:\n{}",
            self.seed,
            self.violations.len(),
            violations.join("\n"),
            self.lines.len(),
            self.lines[from..].join("\n")
        )
    }
}

/// An object's id.
pub(crate) type Id = [u8; 16];

#[derive(Debug, Default)]
struct Inner {
    hash: Sha256,
    lines: Vec<String>,
    events: Vec<Event>,
    digests: BTreeMap<u64, [u8; 32]>,
    leaders: BTreeMap<u64, u64>,
    /// What watches were told of each index: objects and their versions.
    told: BTreeMap<u64, Vec<(Id, u64)>>,
    swaps: BTreeSet<(usize, u64)>,
    strikes: u32,
}

/// What a replica showed when it was last looked at.
#[derive(Clone, Copy, Default)]
pub(crate) struct Seen {
    index: Option<u64>,
    leading: Option<u64>,
}

/// The record of a run under way. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Record {
    pub(crate) plan: Arc<Plan>,
    /// What clients did.
    pub(crate) history: History,
    inner: Arc<Mutex<Inner>>,
}

impl Record {
    pub(crate) fn new(plan: Plan, clock: impl Clock) -> Self {
        Self {
            plan: Arc::new(plan),
            history: History::new(Arc::new(clock)),
            inner: Arc::default(),
        }
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn count(&self, tried: Tried) {
        self.history.count(tried);
    }

    /// Something happened that each run of the seed has.
    pub(crate) fn note(&self, what: impl fmt::Display) {
        let line = format!("{:>9} µs  {what}", self.history.now_us());
        let mut inner = self.inner();
        inner.hash.update(line.as_bytes());
        inner.lines.push(line);
    }

    /// Something for whoever reads a failure, with what may differ from run to run.
    pub(crate) fn remark(&self, what: impl fmt::Display) {
        let line = format!("{:>9} µs    {what}", self.history.now_us());
        self.inner().lines.push(line);
    }

    /// Something happened that only a search for the first difference of two runs wants to see.
    pub(crate) fn trace(&self, what: impl FnOnce() -> String) {
        if self.plan.every_message {
            self.note(what());
        }
    }

    /// Something happened that a picture shows.
    pub(crate) fn event(&self, what: What) {
        let at_us = self.history.now_us();
        self.inner().events.push(Event { at_us, what });
    }

    /// A rule was broken.
    pub(crate) fn violation(&self, rule: Rule, what: impl fmt::Display) {
        self.remark(format_args!("VIOLATION: {what}"));
        self.history.broke(rule, what.to_string());
    }

    pub(crate) fn violated(&self) -> bool {
        !self.history.did().broken.is_empty()
    }

    /// A fault ends the program of a machine.
    pub(crate) fn ends(&self, machine: &str, how: Ending) {
        self.note(format_args!("{machine}: {how:?}"));
        self.count(match how {
            Ending::Killed => Tried::Kills,
            Ending::PowerLost => Tried::PowerLosses,
        });
    }

    /// Every fault was taken back.
    pub(crate) fn all_is_well(&self) {
        self.note("all is well again");
        self.event(What::AllIsWell);
    }

    /// Checks what a replica shows now, where that differs from what it showed before. Gives the term if it has begun to lead.
    pub(crate) fn look(&self, replica: &Replica, member: u64, seen: &mut Seen) -> Option<u64> {
        let index = replica.index();
        if seen.index.replace(index) != Some(index) {
            self.state(member, &replica.state());
        }
        let leading = replica.leadership().borrow().leading;
        if std::mem::replace(&mut seen.leading, leading) == leading {
            return None;
        }
        match leading {
            Some(term) => self.leads(member, term),
            None => self.event(What::Follows { member }),
        }
        leading
    }

    /// Checks the final state: it holds all that was acknowledged and nothing that was refused.
    ///
    /// # Errors
    /// While there are not `count` replicas that have all applied the last entry: how far they are.
    pub(crate) fn agree(&self, replicas: &[(u64, Replica)], count: usize) -> Result<(), String> {
        let last = replicas.iter().filter_map(|(_, it)| it.members().last_log).max();
        let states: Vec<(u64, State)> = replicas.iter().map(|(id, it)| (*id, it.state())).collect();
        if states.len() != count || states.iter().any(|(_, state)| Some(state.index()) != last) {
            let at = replicas.iter().map(|(id, it)| (id, it.index(), it.members()));
            return Err(format!(
                "the replicas did not come to one state: {:?}",
                Vec::from_iter(at)
            ));
        }
        for (member, state) in states {
            self.state(member, &state);
            let there = state.secrets().map(|secret| secret.name.clone()).collect();
            let against = self.history.did().against(&there);
            for (rule, evidence) in against {
                self.violation(rule, format_args!("at m{member} {evidence}"));
            }
        }
        Ok(())
    }

    /// A replica has this state.
    fn state(&self, member: u64, state: &State) {
        let (index, digest) = (state.index(), state.digest());
        let mut inner = self.inner();
        // States of whole programs have keys and signatures in them, which no two runs share.
        if self.plan.level == Level::Core {
            inner.hash.update(index.to_be_bytes());
            inner.hash.update(digest);
        }
        let known = *inner.digests.entry(index).or_insert(digest);
        drop(inner);
        if known != digest {
            let why = format!("m{member} at index {index} has another state");
            self.violation(Rule::OneStatePerIndex, why);
        }
    }

    /// The number of the strike that is due, from 1.
    pub(super) fn next_strike(&self) -> u32 {
        let mut inner = self.inner();
        inner.strikes += 1;
        inner.strikes
    }

    /// A member acts as the leader of a term.
    fn leads(&self, member: u64, term: u64) {
        self.note(format_args!("m{member} leads term {term}"));
        self.event(What::Leads { member, term });
        let first = self.inner().leaders.insert(term, member);
        match first {
            None => self.count(Tried::Terms),
            Some(first) if first == member => {}
            Some(first) => self.violation(
                Rule::OneLeaderPerTerm,
                format_args!("term {term} has two leaders: m{first} and m{member}"),
            ),
        }
    }

    /// A member acts as the leader of the newest term, with a state of this index.
    pub(super) fn serves(&self, member: u64, term: u64, index: u64) {
        let newest = self.history.did().newest;
        if index < newest {
            let why =
                format!("m{member} leads term {term} with what is at {index}, and {newest} was acknowledged");
            self.violation(Rule::LeadersAreComplete, why);
        }
    }

    /// A watch was told these changes, each with its index, and nothing else after the first index up to the other.
    pub(super) fn told(&self, after: u64, upto: u64, changes: &[(u64, Id, u64)]) {
        self.history.did().counts.count(Tried::Told, changes.len() as u64);
        let mut by_index: BTreeMap<u64, Vec<(Id, u64)>> = BTreeMap::new();
        for (index, id, version) in changes {
            by_index.entry(*index).or_default().push((*id, *version));
        }
        let mut inner = self.inner();
        let mut others = inner.told.range(after + 1..=upto);
        let missed = others.find(|(index, told)| by_index.get(*index) != Some(*told));
        let missed = missed.map(|(index, _)| *index);
        inner.told.append(&mut by_index);
        drop(inner);
        if let Some(index) = missed {
            let why = format!("of index {index} a watch was told something else than another");
            self.violation(Rule::WatchesTellAll, why);
        }
    }

    /// A conditional write on this version of an object won.
    pub(super) fn swapped(&self, object: usize, version: u64) {
        self.count(Tried::Swaps);
        let first = self.inner().swaps.insert((object, version));
        if !first {
            let why = format!("two conditional writes on version {version} won");
            self.violation(Rule::OneSuccessor, why);
        }
    }

    /// Whether the objects that clients contended for behaved like registers.
    pub(crate) fn check_contended(&self) {
        let mut did = self.history.did();
        let judged = did.contended.judge();
        did.counts.count(Tried::Checked, judged.checked);
        did.counts.count(Tried::Unclear, judged.unclear);
        drop(did);
        for broken in judged.broken {
            self.violation(broken.rule, broken.evidence);
        }
    }

    /// Closes the record.
    pub(crate) fn report(&self) -> Report {
        let (mut inner, did) = (self.inner(), self.history.did());
        Report {
            seed: self.plan.seed,
            digest: format!("{:x}", std::mem::take(&mut inner.hash).finalize()),
            violations: did.broken.clone(),
            counts: did.counts.clone(),
            lines: std::mem::take(&mut inner.lines),
            events: std::mem::take(&mut inner.events),
            strikes: inner.strikes,
            elapsed_us: self.history.now_us(), // it takes no lock
        }
    }
}
