//! Records what happens in a simulated run, and checks it against the invariants.
//!
//! Each note goes into a digest, which is used to compare two runs of one seed, and into a trace for
//! debugging. Events are kept for the report's timeline.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bulkhead_platform::environment::Clock;
use bulkhead_raft::RaftReplica;
use bulkhead_raft::state::State;
use serde::Serialize;
use sha2::{Digest as _, Sha256};

use super::fault::{ProcessStopMode, SimFault};
use super::{SimulationPlan, SimulationScope};
use crate::counts::{ChaosEventCounts, ChaosEventKind};
use crate::history::SharedClientHistory;
use crate::rules::{InvariantRule, InvariantViolation};

/// The result of one simulation run.
#[derive(Clone, Debug)]
pub(crate) struct SimRunResult {
    pub(crate) seed: u64,
    /// The hex SHA-256 of the trace. It is equal for two runs of one seed.
    pub(crate) digest: String,
    /// The invariant violations found in the simulation run.
    pub(crate) violations: Vec<InvariantViolation>,
    /// The number of events of each kind, which shows what the run covered.
    pub(crate) counts: ChaosEventCounts,
    /// The lines of the simulation's trace, in chronological order.
    pub(crate) lines: Vec<String>,
    /// The timeline events, in order.
    pub(crate) events: Vec<SimEvent>,
    /// The number of faults that the simulation chose, including those that it skipped.
    pub(crate) faults_drawn: u32,
    /// Simulated time from beginning to end, in microseconds.
    pub(crate) elapsed_us: u64,
}

/// A timeline event with its time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct SimEvent {
    /// Microseconds since the run began.
    pub(crate) at_us: u64,
    #[serde(flatten)]
    pub(crate) what: SimEventKind,
}

/// A kind of event on the timeline of a simulation. Each `member` field is the Raft member ID of a manager.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub(crate) enum SimEventKind {
    /// A member's process started.
    Started { member: u64 },
    /// A member's process stopped.
    Exited { member: u64 },
    /// A member became the leader.
    BecameLeader { member: u64, term: u64 },
    /// A member is no longer the leader.
    LostLeadership { member: u64 },
    /// A fault was injected.
    FaultInjected {
        /// The fault's sequence number, starting at 1.
        number: u32,
        fault: SimFault,
        /// The target, or `None` for a network or cluster-wide fault.
        member: Option<u64>,
    },
    /// All faults were reverted.
    FaultsReverted,
}

impl SimRunResult {
    /// Returns the number of times that a member became the leader after `time_us`.
    pub(super) fn leaders_after(&self, time_us: u64) -> usize {
        let later = self.events.iter().filter(|event| event.at_us > time_us);
        later
            .filter(|event| matches!(event.what, SimEventKind::BecameLeader { .. }))
            .count()
    }

    /// Formats the seed, the violations and the end of the trace, for the output of a failing test.
    #[cfg(test)]
    pub(crate) fn explain(&self) -> String {
        let from = self.lines.len().saturating_sub(60);
        let violations: Vec<String> = self.violations.iter().map(ToString::to_string).collect();
        format!(
            "seed {} violated {} rules:\n{}\n--- the last lines of {}:\n{}",
            self.seed,
            self.violations.len(),
            violations.join("\n"),
            self.lines.len(),
            self.lines[from..].join("\n")
        )
    }
}

/// An object ID.
pub(crate) type Id = [u8; 16];

#[derive(Debug, Default)]
struct SimRecorderState {
    hash: Sha256,
    lines: Vec<String>,
    events: Vec<SimEvent>,
    digests: BTreeMap<u64, [u8; 32]>,
    leaders: BTreeMap<u64, u64>,
    /// The object IDs and versions that watches received, by log index.
    watch_events: BTreeMap<u64, Vec<(Id, u64)>>,
    swaps: BTreeSet<(usize, u64)>,
    faults_drawn: u32,
}

/// The state of a Raft replica when its invariants were last checked.
#[derive(Clone, Copy, Default)]
pub(crate) struct LastObservedReplicaState {
    index: Option<u64>,
    leading: Option<u64>,
}

/// A shared handle that records the events and invariant violations of the current simulation run.
#[derive(Clone, Debug)]
pub(crate) struct SimRecorder {
    pub(crate) plan: Arc<SimulationPlan>,
    /// The operations that simulated clients performed, with their outcomes.
    pub(crate) history: SharedClientHistory,
    inner: Arc<Mutex<SimRecorderState>>,
}

impl SimRecorder {
    pub(crate) fn new(plan: SimulationPlan, clock: impl Clock) -> Self {
        Self {
            plan: Arc::new(plan),
            history: SharedClientHistory::new(Arc::new(clock)),
            inner: Arc::default(),
        }
    }

    fn inner(&self) -> MutexGuard<'_, SimRecorderState> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn count(&self, counter: ChaosEventKind) {
        self.history.count(counter);
    }

    /// Adds a line to the simulation's trace and to the trace's hash. The line must be the same in every run
    /// of a seed.
    pub(crate) fn note(&self, what: impl fmt::Display) {
        let line = format!("{:>9} µs  {what}", self.history.now_us());
        let mut inner = self.inner();
        inner.hash.update(line.as_bytes());
        inner.lines.push(line);
    }

    /// Adds a line to the simulation's trace but not to the trace's hash. The line may differ between runs of
    /// a seed.
    pub(crate) fn remark(&self, what: impl fmt::Display) {
        let line = format!("{:>9} µs    {what}", self.history.now_us());
        self.inner().lines.push(line);
    }

    /// Adds a line to the simulation's trace if verbose tracing is enabled. Such lines help to find where two
    /// runs diverge.
    pub(crate) fn trace(&self, what: impl FnOnce() -> String) {
        if self.plan.every_message {
            self.note(what());
        }
    }

    /// Adds an event to the simulation's timeline.
    pub(crate) fn event(&self, what: SimEventKind) {
        let at_us = self.history.now_us();
        self.inner().events.push(SimEvent { at_us, what });
    }

    /// Records an invariant violation.
    pub(crate) fn violation(&self, rule: InvariantRule, what: impl fmt::Display) {
        self.remark(format_args!("VIOLATION: {what}"));
        self.history.record_violation(rule, what.to_string());
    }

    pub(crate) fn violated(&self) -> bool {
        !self.history.lock().violations.is_empty()
    }

    /// Records that a fault stopped a machine's process.
    pub(crate) fn record_stop(&self, machine: &str, how: ProcessStopMode) {
        self.note(format_args!("{machine}: {how:?}"));
        self.count(match how {
            ProcessStopMode::Killed => ChaosEventKind::Kills,
            ProcessStopMode::PowerLost => ChaosEventKind::PowerLosses,
        });
    }

    /// Records that all faults were reverted.
    pub(crate) fn record_healed(&self) {
        self.note("all faults are reverted");
        self.event(SimEventKind::FaultsReverted);
    }

    /// Checks the invariants on whatever has changed in a Raft replica since the last call. Returns the term if the
    /// replica has just become the leader.
    pub(crate) fn observe(
        &self,
        replica: &RaftReplica,
        member: u64,
        seen: &mut LastObservedReplicaState,
    ) -> Option<u64> {
        let index = replica.index();
        if seen.index.replace(index) != Some(index) {
            self.check_state(member, &replica.state());
        }
        let leading = replica.leadership().borrow().leading;
        if std::mem::replace(&mut seen.leading, leading) == leading {
            return None;
        }
        match leading {
            Some(term) => self.record_leader(member, term),
            None => self.event(SimEventKind::LostLeadership { member }),
        }
        leading
    }

    /// Checks that the final state contains every acknowledged write and no rejected one.
    ///
    /// # Errors
    /// Returns the replicas' progress unless there are `count` replicas that have all applied the last entry.
    pub(crate) fn check_converged(
        &self,
        replicas: &[(u64, RaftReplica)],
        count: usize,
    ) -> Result<(), String> {
        let last = replicas
            .iter()
            .filter_map(|(_, replica)| replica.members().last_log)
            .max();
        let states: Vec<(u64, State)> = replicas
            .iter()
            .map(|(id, replica)| (*id, replica.state()))
            .collect();
        if states.len() != count || states.iter().any(|(_, state)| Some(state.index()) != last) {
            let at = replicas
                .iter()
                .map(|(id, replica)| (id, replica.index(), replica.members()));
            return Err(format!("the replicas did not converge: {:?}", Vec::from_iter(at)));
        }
        for (member, state) in states {
            self.check_state(member, &state);
            let existing = state.secrets().map(|secret| secret.name.clone()).collect();
            let violations = self.history.lock().check_final_state(&existing);
            for (rule, evidence) in violations {
                self.violation(rule, format_args!("at m{member} {evidence}"));
            }
        }
        Ok(())
    }

    /// Checks that a replica's state equals that of all other replicas at the same index.
    fn check_state(&self, member: u64, state: &State) {
        let (index, digest) = (state.index(), state.digest());
        let mut inner = self.inner();
        // Wire-level states contain keys and signatures, which differ between runs.
        if self.plan.level == SimulationScope::Core {
            inner.hash.update(index.to_be_bytes());
            inner.hash.update(digest);
        }
        let known = *inner.digests.entry(index).or_insert(digest);
        drop(inner);
        if known != digest {
            let why = format!("m{member} has a different state at index {index}");
            self.violation(InvariantRule::OneStatePerIndex, why);
        }
    }

    /// Returns the next fault's sequence number, starting at 1.
    pub(crate) fn next_fault_number(&self) -> u32 {
        let mut inner = self.inner();
        inner.faults_drawn += 1;
        inner.faults_drawn
    }

    /// Records that a member leads a term, and checks that no other member does.
    fn record_leader(&self, member: u64, term: u64) {
        self.note(format_args!("m{member} leads term {term}"));
        self.event(SimEventKind::BecameLeader { member, term });
        let first = self.inner().leaders.insert(term, member);
        match first {
            None => self.count(ChaosEventKind::Terms),
            Some(first) if first == member => {}
            Some(first) => self.violation(
                InvariantRule::OneLeaderPerTerm,
                format_args!("term {term} has two leaders: m{first} and m{member}"),
            ),
        }
    }

    /// Checks that the leader of the latest term has applied every acknowledged write.
    pub(super) fn check_leader_completeness(&self, member: u64, term: u64, index: u64) {
        let newest = self.history.lock().last_acked_index;
        if index < newest {
            let why =
                format!("m{member} leads term {term} at index {index}, but index {newest} was acknowledged");
            self.violation(InvariantRule::LeaderCompleteness, why);
        }
    }

    /// Records the events that a watch client received for the log indexes `after + 1..=upto`. Checks that
    /// other watch clients received the same events.
    pub(super) fn record_watch_events(&self, after: u64, upto: u64, changes: &[(u64, Id, u64)]) {
        self.history
            .lock()
            .counts
            .count(ChaosEventKind::WatchEvents, changes.len() as u64);
        let mut by_index: BTreeMap<u64, Vec<(Id, u64)>> = BTreeMap::new();
        for (index, id, version) in changes {
            by_index.entry(*index).or_default().push((*id, *version));
        }
        let mut inner = self.inner();
        let mut others = inner.watch_events.range(after + 1..=upto);
        let missed = others.find(|(index, expected)| by_index.get(*index) != Some(*expected));
        let missed = missed.map(|(index, _)| *index);
        inner.watch_events.append(&mut by_index);
        drop(inner);
        if let Some(index) = missed {
            let why = format!("two watches received different events for index {index}");
            self.violation(InvariantRule::NoMissedWatchEvents, why);
        }
    }

    /// Records a successful compare-and-swap on one version of an object, and checks that no other
    /// compare-and-swap succeeded on the same version.
    pub(super) fn record_swap(&self, object: usize, version: u64) {
        self.count(ChaosEventKind::ConditionalWrites);
        let first = self.inner().swaps.insert((object, version));
        if !first {
            let why = format!("two conditional writes on version {version} succeeded");
            self.violation(InvariantRule::OneSuccessorPerVersion, why);
        }
    }

    /// Checks that the operation histories of the objects that several clients update concurrently are
    /// linearizable.
    pub(crate) fn check_contended(&self) {
        let mut data = self.history.lock();
        let summary = data.contended.check();
        data.counts
            .count(ChaosEventKind::LinearizedOperations, summary.checked);
        data.counts
            .count(ChaosEventKind::InconclusiveChecks, summary.inconclusive);
        drop(data);
        for violation in summary.violations {
            self.violation(violation.rule, violation.evidence);
        }
    }

    /// Returns the result of the simulation, including its trace digest and any invariant violations.
    pub(crate) fn report(&self) -> SimRunResult {
        let (mut inner, data) = (self.inner(), self.history.lock());
        SimRunResult {
            seed: self.plan.seed,
            digest: format!("{:x}", std::mem::take(&mut inner.hash).finalize()),
            violations: data.violations.clone(),
            counts: data.counts.clone(),
            lines: std::mem::take(&mut inner.lines),
            events: std::mem::take(&mut inner.events),
            faults_drawn: inner.faults_drawn,
            elapsed_us: self.history.now_us(), // does not lock the history
        }
    }
}
