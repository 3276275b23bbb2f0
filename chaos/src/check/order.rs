//! A fast check that trusts the log indexes in the answers. Sorted by index, the operations must give the
//! recorded results, and their order must agree with their start and end times.

use std::collections::HashMap;

use super::{Action, Operation, Told};

/// Why a history is none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Broken {
    /// In the order of the indexes the operation with this number was told what cannot be.
    Answer(usize),
    /// The second operation began after the first had its answer, and has an index before it.
    Time(usize, usize),
}

/// Looks at the operations of one object, which was not there before the first. Operations without an index, as those of
/// unknown outcome, may have been done anywhere: a value that only they write is taken for written where it is first seen.
///
/// # Errors
/// [`Broken`].
pub fn check(operations: &[Operation]) -> Result<(), Broken> {
    let mut known: Vec<(u64, bool, usize)> = Vec::new();
    let mut unknown = HashMap::new();
    for (number, operation) in operations.iter().enumerate() {
        let looks = matches!(operation.action, Action::Read { .. }) || operation.told == Told::Stale;
        match (operation.index, operation.told, operation.action) {
            // What looks at an index sees what was written at it.
            (Some(index), Told::Done | Told::Stale, _) => known.push((index, looks, number)),
            (_, Told::Unknown, Action::Swap { from, to }) | (None, Told::Done, Action::Swap { from, to }) => {
                unknown.insert(to, from);
            }
            _ => {}
        }
    }
    known.sort_unstable();
    let mut value = None;
    for (_, _, number) in &known {
        let (wanted, next) = match (operations[*number].action, operations[*number].told) {
            (_, Told::Stale) => continue, // that it was another value then is the other checker's to say
            (Action::Read { value }, _) => (value, value),
            (Action::Swap { from, to }, _) => (from, Some(to)),
        };
        explain(value, wanted, &mut unknown).ok_or(Broken::Answer(*number))?;
        value = next;
    }
    times(operations, &known)
}

/// Uses up the writes of unknown outcome that lead from one value to the other; `None` if there are no such writes.
fn explain(from: Option<u64>, mut to: Option<u64>, unknown: &mut HashMap<u64, Option<u64>>) -> Option<()> {
    while to != from {
        to = unknown.remove(&to?)?;
    }
    Some(())
}

/// In the order of their indexes no operation may have begun only after one with a later index had its answer.
fn times(operations: &[Operation], known: &[(u64, bool, usize)]) -> Result<(), Broken> {
    // From the end: the earliest answer of all that come later, and the number of its operation.
    let mut earliest: Option<(u64, usize)> = None;
    let groups = known.chunk_by(|one, other| (one.0, one.1) == (other.0, other.1));
    for group in groups.rev() {
        let numbers = group.iter().map(|(_, _, number)| *number);
        if let Some((answer, later)) = earliest
            && let Some(number) = numbers.clone().find(|it| answer < operations[*it].called)
        {
            return Err(Broken::Time(later, number));
        }
        let answers = numbers.map(|number| (operations[number].returned, number));
        earliest = answers.chain(earliest).min();
    }
    Ok(())
}
