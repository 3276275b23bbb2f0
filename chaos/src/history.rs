//! The history of a run: client requests and their responses. Simulations and live campaigns use the same
//! format.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bulkhead_platform::environment::Clock;

use crate::check::OperationHistories;
use crate::counts::{ChaosEventCounts, ChaosEventKind};
use crate::rules::{InvariantRule, InvariantViolation};

/// The name prefix of the secrets that clients create. The client number and a serial number follow.
pub const PREFIX: &str = "chaos-";

/// The last known outcome of the writes to an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteOutcome {
    /// A creation or removal was sent, and its outcome is unknown.
    Unknown,
    /// The creation was acknowledged.
    Created,
    /// The creation was definitely not applied.
    Rejected,
    /// The removal was acknowledged.
    Removed,
}

/// The timing of an acknowledged write: when the client first sent it, and when the response arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AcknowledgedWrite {
    pub sent_us: u64,
    pub done_us: u64,
}

/// An attempt of a control API request that got an error, or a write that ran out of retries.
#[derive(Debug)]
pub struct FailedApiRequest {
    /// The index of the manager that received the request.
    pub manager: usize,
    pub sent_us: u64,
    pub done_us: u64,
    pub error: String,
}

/// The client operations and invariant violations that were recorded during a fault injection run.
#[derive(Debug, Default)]
pub struct ClientHistoryData {
    pub counts: ChaosEventCounts,
    /// The last known write outcome of each object that only one client writes, keyed by object name.
    pub objects: BTreeMap<String, WriteOutcome>,
    pub acks: Vec<AcknowledgedWrite>,
    pub failures: Vec<FailedApiRequest>,
    /// The log index of the latest acknowledged write. A read that starts now must see it.
    pub last_acked_index: u64,
    /// The operation histories of the objects that several clients updated concurrently.
    pub contended: OperationHistories,
    /// The invariant violations found so far in the run.
    pub violations: Vec<InvariantViolation>,
}

impl ClientHistoryData {
    /// Compares the recorded outcomes with the names of the objects that exist at the end, and returns the
    /// violations.
    pub fn check_final_state(&self, existing: &BTreeSet<String>) -> Vec<(InvariantRule, String)> {
        let mut violations = Vec::new();
        for (name, outcome) in &self.objects {
            let kept = InvariantRule::NoLostWrites;
            let absent = InvariantRule::RejectedWritesNotApplied;
            violations.push(match (outcome, existing.contains(name)) {
                (WriteOutcome::Created, false) => (kept, format!("{name} was acknowledged but is missing")),
                (WriteOutcome::Removed, true) => (
                    kept,
                    format!("the removal of {name} was acknowledged, but it still exists"),
                ),
                (WriteOutcome::Rejected, true) => (absent, format!("{name} was rejected but exists")),
                (WriteOutcome::Unknown, _)
                | (WriteOutcome::Created, true)
                | (WriteOutcome::Removed | WriteOutcome::Rejected, false) => continue,
            });
        }
        let ours = existing.iter().filter(|name| name.starts_with(PREFIX));
        for name in ours.filter(|name| !self.objects.contains_key(*name) && name.matches('-').count() == 2) {
            let evidence = format!("{name} exists, but no client created it");
            violations.push((InvariantRule::NoLostWrites, evidence));
        }
        violations
    }
}

/// A shared handle to the history of the current run.
#[derive(Clone, Debug)]
pub struct SharedClientHistory {
    clock: Arc<dyn Clock>,
    data: Arc<Mutex<ClientHistoryData>>,
}

impl SharedClientHistory {
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            clock,
            data: Arc::default(),
        }
    }

    pub fn lock(&self) -> MutexGuard<'_, ClientHistoryData> {
        self.data.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Microseconds since the run began.
    pub fn now_us(&self) -> u64 {
        u64::try_from(self.clock.monotonic().as_micros()).unwrap_or(u64::MAX)
    }

    pub fn count(&self, counter: ChaosEventKind) {
        self.lock().counts.count(counter, 1);
    }

    /// Records an invariant violation.
    pub fn record_violation(&self, rule: InvariantRule, evidence: String) {
        let violation = InvariantViolation::new(rule, self.now_us(), evidence);
        self.lock().violations.push(violation);
    }

    /// Records that a creation or removal is about to be sent. Returns the current time.
    pub fn record_send(&self, name: &str) -> u64 {
        self.lock().objects.insert(name.to_owned(), WriteOutcome::Unknown);
        self.now_us()
    }

    /// Records that the write sent at `sent_us` was acknowledged at log index `index`.
    pub fn record_ack(&self, name: &str, outcome: WriteOutcome, sent_us: u64, index: u64) {
        let done_us = self.now_us();
        let mut data = self.lock();
        data.counts.count(ChaosEventKind::AcknowledgedWrites, 1);
        data.objects.insert(name.to_owned(), outcome);
        data.acks.push(AcknowledgedWrite { sent_us, done_us });
        data.last_acked_index = data.last_acked_index.max(index);
    }

    /// Records that the request that was sent to `manager` at `sent_us` has failed.
    pub fn record_failure(&self, manager: usize, sent_us: u64, error: &str) {
        let failure = FailedApiRequest {
            manager,
            sent_us,
            done_us: self.now_us(),
            error: error.to_owned(),
        };
        self.lock().failures.push(failure);
    }

    /// Records that an object was definitely not created.
    pub fn record_rejection(&self, name: &str) {
        self.count(ChaosEventKind::RejectedWrites);
        self.lock()
            .objects
            .insert(name.to_owned(), WriteOutcome::Rejected);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chaos_check_fails_if_final_cluster_state_contradicts_an_acknowledged_write() {
        let mut data = ClientHistoryData::default();
        for (name, outcome) in [
            ("chaos-1-1", WriteOutcome::Created),
            ("chaos-1-2", WriteOutcome::Unknown),
            ("chaos-1-3", WriteOutcome::Removed),
            ("chaos-1-4", WriteOutcome::Rejected),
        ] {
            data.objects.insert(name.into(), outcome);
        }
        let against = |names: &[&str]| {
            let found = data.check_final_state(&names.iter().map(|name| (*name).to_owned()).collect());
            found
                .into_iter()
                .map(|(rule, _)| rule)
                .collect::<Vec<InvariantRule>>()
        };
        assert_eq!(against(&["chaos-1-1"]), []);
        assert_eq!(against(&["chaos-1-1", "chaos-1-2", "db"]), []);
        assert_eq!(against(&[]), [InvariantRule::NoLostWrites]);
        assert_eq!(
            against(&["chaos-1-1", "chaos-1-3"]),
            [InvariantRule::NoLostWrites]
        );
        assert_eq!(
            against(&["chaos-1-1", "chaos-1-4"]),
            [InvariantRule::RejectedWritesNotApplied]
        );
        assert_eq!(
            against(&["chaos-1-1", "chaos-2-9"]),
            [InvariantRule::NoLostWrites]
        );
    }
}
