//! A fast check that trusts the log indexes in the responses. Sorted by index, the operations must give the
//! recorded results, and their order must agree with their start and end times.

use std::collections::HashMap;

use super::{ClientOperation, OperationOutcome, ReadOrCompareAndSwap};

/// The reason why a history is not linearizable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotLinearizableError {
    /// When the operations are replayed in Raft log order, the response to the operation at this position is
    /// impossible.
    WrongResponse(usize),
    /// The second operation began after the first returned, but has an earlier log index.
    RealTimeOrder(usize, usize),
}

/// Checks that the operations on one object are linearizable in the order of their Raft log indexes. The
/// object does not exist initially. An operation without a log index, such as one with an unknown outcome, is
/// assumed to have taken effect just before another operation first observes the value that it wrote.
///
/// # Errors
/// Returns a [`NotLinearizableError`] for the first violation.
pub fn check(operations: &[ClientOperation]) -> Result<(), NotLinearizableError> {
    let mut known: Vec<(u64, bool, usize)> = Vec::new();
    let mut unknown = HashMap::new();
    for (number, operation) in operations.iter().enumerate() {
        let is_read = matches!(operation.action, ReadOrCompareAndSwap::Read { .. })
            || operation.outcome == OperationOutcome::Stale;
        match (operation.index, operation.outcome, operation.action) {
            // A read at an index sees the write at that index.
            (Some(index), OperationOutcome::Done | OperationOutcome::Stale, _) => {
                known.push((index, is_read, number))
            }
            (_, OperationOutcome::Unknown, ReadOrCompareAndSwap::Swap { from, to })
            | (None, OperationOutcome::Done, ReadOrCompareAndSwap::Swap { from, to }) => {
                unknown.insert(to, from);
            }
            _ => {}
        }
    }
    known.sort_unstable();
    let mut value = None;
    for (_, _, number) in &known {
        let (wanted, next) = match (operations[*number].action, operations[*number].outcome) {
            (_, OperationOutcome::Stale) => continue, // the other checker verifies that the value differed
            (ReadOrCompareAndSwap::Read { value }, _) => (value, value),
            (ReadOrCompareAndSwap::Swap { from, to }, _) => (from, Some(to)),
        };
        consume_unknown_writes(value, wanted, &mut unknown)
            .ok_or(NotLinearizableError::WrongResponse(*number))?;
        value = next;
    }
    check_real_time_order(operations, &known)
}

/// Finds a sequence of writes with unknown outcomes that changes the object's value from `from` to `to`, and
/// marks those writes as used. Returns `None` if there is no such sequence.
fn consume_unknown_writes(
    from: Option<u64>,
    mut to: Option<u64>,
    unknown: &mut HashMap<u64, Option<u64>>,
) -> Option<()> {
    while to != from {
        to = unknown.remove(&to?)?;
    }
    Some(())
}

/// Checks that no operation began after an operation with a later log index had returned.
fn check_real_time_order(
    operations: &[ClientOperation],
    known: &[(u64, bool, usize)],
) -> Result<(), NotLinearizableError> {
    // Iterating backward: the earliest response time among all later operations, and that operation's
    // position.
    let mut earliest: Option<(u64, usize)> = None;
    let groups = known.chunk_by(|one, other| (one.0, one.1) == (other.0, other.1));
    for group in groups.rev() {
        let numbers = group.iter().map(|(_, _, number)| *number);
        if let Some((returned, later)) = earliest
            && let Some(number) = numbers
                .clone()
                .find(|candidate| returned < operations[*candidate].called)
        {
            return Err(NotLinearizableError::RealTimeOrder(later, number));
        }
        let return_times = numbers.map(|number| (operations[number].returned, number));
        earliest = return_times.chain(earliest).min();
    }
    Ok(())
}
