//! Checks that a history is linearizable, that is, that a sequential register could have produced it.
//!
//! There are two independent checkers. [`linearize`] searches for an order using only timestamps, and does
//! not trust the store. [`order`] trusts the log indexes, and is fast for histories of any length.

pub mod linearize;
pub mod order;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use crate::rules::{InvariantRule, InvariantViolation};

/// A read or a compare-and-swap on one object, as the linearizability check sees it. No two writes in a
/// history write the same value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadOrCompareAndSwap {
    /// A compare-and-swap that writes `to` if the object's value is `from`.
    Swap {
        /// The expected value, or `None` if the object must be absent.
        from: Option<u64>,
        /// The new value.
        to: u64,
    },
    /// A read of the register's value.
    Read {
        /// The observed value, or `None` if the object was absent.
        value: Option<u64>,
    },
}

/// The outcome of an operation, as the client saw it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperationOutcome {
    /// The operation was applied.
    Done,
    /// The comparison failed: the object had a different value.
    Stale,
    /// The client does not know the outcome of the operation. Either the operation never took effect, or it
    /// took effect once, at some time after the client sent it.
    Unknown,
}

/// One operation of one client on one object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientOperation {
    /// The time at which the client started the operation.
    pub called: u64,
    /// The response time. Meaningless if the outcome is unknown.
    pub returned: u64,
    /// The read or compare-and-swap that the client requested.
    pub action: ReadOrCompareAndSwap,
    /// The outcome that the client saw.
    pub outcome: OperationOutcome,
    /// The Raft log index in the response, if any. For a write, this is the index of its entry. For a read,
    /// it is the index of the state that was read.
    pub index: Option<u64>,
}

/// The base limit on the number of states that the linearizability search visits for one object. Each
/// operation on the object adds [`BUDGET_PER_OPERATION`] to the limit.
const BUDGET: usize = 200_000;
const BUDGET_PER_OPERATION: usize = 100;

/// The operation histories of the objects that several clients update concurrently, keyed by object number.
/// An operation is recorded when it is sent, because other clients may see its effect even if its sender
/// stops.
#[derive(Debug, Default)]
pub struct OperationHistories(BTreeMap<usize, Vec<Option<ClientOperation>>>);

/// The combined result, for all objects, of two linearizability checks. One check searches for a valid order
/// of the operations, and the other uses their order in the Raft log.
#[derive(Debug, Default)]
pub struct LinearizabilitySummary {
    /// The number of operations for which the linearizability search found a valid order.
    pub checked: u64,
    /// The number of objects for which the linearizability search reached its work limit without a result.
    pub inconclusive: u64,
    pub violations: Vec<InvariantViolation>,
}

impl OperationHistories {
    /// Records that a client sent an operation, and returns the operation's index in the history. The outcome
    /// is unknown until the response is recorded.
    pub fn record_call(&mut self, object: usize, called: u64, action: ReadOrCompareAndSwap) -> usize {
        let history = self.0.entry(object).or_default();
        history.push(Some(ClientOperation {
            called,
            returned: called,
            action,
            outcome: OperationOutcome::Unknown,
            index: None,
        }));
        history.len() - 1
    }

    /// Records a response: its outcome and log index, or `None` if the operation was definitely not applied.
    pub fn record_response(
        &mut self,
        object: usize,
        number: usize,
        returned: u64,
        response: Option<(OperationOutcome, Option<u64>)>,
    ) {
        let history = self.0.entry(object).or_default();
        let Some(operation) = history.get_mut(number) else {
            return;
        };
        *operation = operation
            .zip(response)
            .map(|(sent, (outcome, index))| ClientOperation {
                returned,
                outcome,
                index,
                ..sent
            });
    }

    /// Records a completed read that saw `value` at log index `index`.
    pub fn record_read(
        &mut self,
        object: usize,
        (called, returned): (u64, u64),
        value: Option<u64>,
        index: u64,
    ) {
        let number = self.record_call(object, called, ReadOrCompareAndSwap::Read { value });
        self.record_response(
            object,
            number,
            returned,
            Some((OperationOutcome::Done, Some(index))),
        );
    }

    /// Checks in two ways that each object's history is linearizable: by searching for a valid order of the
    /// operations, and by replaying them in Raft log order.
    pub fn check(&self) -> LinearizabilitySummary {
        let mut summary = LinearizabilitySummary::default();
        for (object, history) in &self.0 {
            let operations: Vec<ClientOperation> = history.iter().copied().flatten().collect();
            let mut record_violation = |rule, at: usize, why: &str| {
                summary.violations.push(InvariantViolation {
                    rule,
                    at_us: operations[at].returned,
                    evidence: format!("object {object}: {:?} {why}", operations[at]),
                });
            };
            match linearize::check(&operations, BUDGET + BUDGET_PER_OPERATION * operations.len()) {
                linearize::LinearizabilityVerdict::Linearizable => summary.checked += operations.len() as u64,
                linearize::LinearizabilityVerdict::NotLinearizable(at) => {
                    record_violation(InvariantRule::Linearizable, at, "cannot be linearized")
                }
                linearize::LinearizabilityVerdict::Unknown => summary.inconclusive += 1,
            }
            match order::check(&operations) {
                Ok(()) => {}
                Err(order::NotLinearizableError::WrongResponse(at)) => {
                    record_violation(InvariantRule::Linearizable, at, "contradicts its log index")
                }
                Err(order::NotLinearizableError::RealTimeOrder(later, at)) => {
                    let why = format!(
                        "began after {:?} returned, but has an earlier log index",
                        operations[later]
                    );
                    record_violation(InvariantRule::NoStaleReads, at, &why);
                }
            }
        }
        summary
    }
}

/// Applies `operation` to an object that holds `value`, and returns the new value. Returns `None` if the
/// operation's recorded result is impossible for `value`.
fn step(value: Option<u64>, operation: &ClientOperation) -> Option<Option<u64>> {
    match (operation.action, operation.outcome) {
        // An operation that was never applied changes nothing, so the search can leave it out.
        (ReadOrCompareAndSwap::Swap { from, to }, OperationOutcome::Done | OperationOutcome::Unknown) => {
            (from == value).then_some(Some(to))
        }
        (ReadOrCompareAndSwap::Swap { from, .. }, OperationOutcome::Stale) => {
            (from != value).then_some(value)
        }
        (ReadOrCompareAndSwap::Read { value: seen }, _) => (seen == value).then_some(value),
    }
}
