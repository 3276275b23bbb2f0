//! Searches for an order of all operations that agrees with their start and end times and with their results.
//!
//! Uses just-in-time linearization (Gavin Lowe, "Testing for linearizability", 2017). Events are processed in
//! time order, and each operation is linearized as late as its response allows, along with whatever must
//! precede it. The search keeps the configurations that are still possible: a value, and the pending
//! operations that are already linearized. The cost grows with the number of concurrent operations, not with
//! the length of the history.

use std::collections::HashSet;

use super::{ClientOperation, OperationOutcome, step};

/// The result of searching for a linearizable order of the operations on one object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinearizabilityVerdict {
    /// The history is linearizable: a sequential order of the operations explains every response.
    Linearizable,
    /// The history is not linearizable: no order of the operations explains the response to the operation at
    /// this index.
    NotLinearizable(usize),
    /// The linearizability search reached its work limit without a result.
    Unknown,
}

/// One state of the linearizability search. It holds the object's value and the in-flight operations that
/// have already been placed in the order.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct LinearizationSearchState {
    value: Option<u64>,
    /// The pending operations that are already linearized, sorted by index.
    placed: Vec<usize>,
}

impl LinearizationSearchState {
    fn with(&self, number: usize, value: Option<u64>) -> Self {
        let mut placed = self.placed.clone();
        let at = placed.partition_point(|other| *other < number);
        placed.insert(at, number);
        Self { value, placed }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum OperationStartOrEnd {
    // Calls sort first: an operation invoked at the instant another returns may precede it.
    Call(usize),
    Return(usize),
}

/// Searches for a linearizable order of the operations on one object. The object does not exist initially.
/// The search visits at most `budget` states.
pub fn check(operations: &[ClientOperation], budget: usize) -> LinearizabilityVerdict {
    let mut events: Vec<(u64, OperationStartOrEnd)> = Vec::with_capacity(2 * operations.len());
    for (number, operation) in operations.iter().enumerate() {
        events.push((operation.called, OperationStartOrEnd::Call(number)));
        if operation.outcome != OperationOutcome::Unknown {
            events.push((operation.returned, OperationStartOrEnd::Return(number)));
        }
    }
    events.sort_unstable();
    let mut possible = HashSet::from([LinearizationSearchState {
        value: None,
        placed: Vec::new(),
    }]);
    let mut pending: Vec<usize> = Vec::new();
    let mut left = budget;
    for (_, event) in events {
        match event {
            OperationStartOrEnd::Call(number) => pending.push(number),
            OperationStartOrEnd::Return(number) => {
                let Some(next) = linearize_operation(operations, &pending, number, possible, &mut left)
                else {
                    return LinearizabilityVerdict::Unknown;
                };
                if next.is_empty() {
                    return LinearizabilityVerdict::NotLinearizable(number);
                }
                possible = next;
                pending.retain(|other| *other != number);
            }
        }
    }
    LinearizabilityVerdict::Linearizable
}

/// Advances the linearizability search to the response of operation `number`. Returns all search states in
/// which that operation has taken effect and is no longer pending. Returns `None` if the search reaches its
/// work limit.
fn linearize_operation(
    operations: &[ClientOperation],
    pending: &[usize],
    number: usize,
    possible: HashSet<LinearizationSearchState>,
    left: &mut usize,
) -> Option<HashSet<LinearizationSearchState>> {
    let mut next = HashSet::new();
    let mut open: Vec<LinearizationSearchState> = possible.iter().cloned().collect();
    let mut seen = possible;
    while let Some(mut configuration) = open.pop() {
        *left = left.checked_sub(1)?;
        if let Ok(at) = configuration.placed.binary_search(&number) {
            configuration.placed.remove(at);
            next.insert(configuration);
            continue;
        }
        for other in pending {
            if configuration.placed.binary_search(other).is_ok() {
                continue;
            }
            if let Some(value) = step(configuration.value, &operations[*other]) {
                let more = configuration.with(*other, value);
                if seen.insert(more.clone()) {
                    open.push(more);
                }
            }
        }
    }
    Some(next)
}
