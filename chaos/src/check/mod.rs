//! Checks that a history is linearizable: that one register, doing one operation after the other, could have produced it.
//!
//! There are two independent checkers. [`linearize`] searches for an order by the times alone, and trusts nothing that the store
//! says. [`order`] trusts the log indexes, and is fast however long the history is.

pub mod linearize;
pub mod order;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use crate::rules::{Rule, Violation};

/// What a client wanted of one object. Values are unique: no two writes of a history write the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Makes the object have a value, if it has exactly this one, or is not there.
    Swap {
        /// What it must have; nothing: it must not be there.
        from: Option<u64>,
        /// What it has then.
        to: u64,
    },
    /// Looks at the value.
    Read {
        /// What was seen; nothing: it was not there.
        value: Option<u64>,
    },
}

/// What came of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Told {
    /// It was done.
    Done,
    /// It was looked at and did not apply: the object had another value.
    Stale,
    /// Nobody knows: it was done once, or never, at any time from the call on.
    Unknown,
}

/// One operation of one client on one object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Operation {
    /// When it was asked for.
    pub called: u64,
    /// When its answer came. Of no meaning where the outcome is unknown.
    pub returned: u64,
    /// What it was.
    pub action: Action,
    /// What came of it.
    pub told: Told,
    /// The index of the log that the answer is about, where there is one: of a write its entry, of a read what it saw.
    pub index: Option<u64>,
}

/// Configurations that the search for an order looks at: so many, and so many more for each operation of the object.
const BUDGET: usize = 200_000;
const BUDGET_EACH: usize = 100;

/// What clients did with objects that they contend for, each by its number. It is written down when it is sent: whatever becomes of
/// the client then, others may see what it did.
#[derive(Debug, Default)]
pub(crate) struct Histories(BTreeMap<usize, Vec<Option<Operation>>>);

/// What both checkers say of all objects.
#[derive(Debug, Default)]
pub(crate) struct Judged {
    /// Operations of which the search found an order.
    pub(crate) checked: u64,
    /// Objects of which it did not become clear within the budget.
    pub(crate) unclear: u64,
    /// What does not fit.
    pub(crate) broken: Vec<Violation>,
}

impl Histories {
    /// A client asks for something now. Until its answer comes the outcome is unknown. Gives the number of the operation.
    pub(crate) fn called(&mut self, object: usize, called: u64, action: Action) -> usize {
        let history = self.0.entry(object).or_default();
        history.push(Some(Operation {
            called,
            returned: called,
            action,
            told: Told::Unknown,
            index: None,
        }));
        history.len() - 1
    }

    /// The answer came: what the client was told, and of which index of the log. Nothing: it was surely not done.
    pub(crate) fn returned(
        &mut self,
        object: usize,
        number: usize,
        returned: u64,
        answer: Option<(Told, Option<u64>)>,
    ) {
        let history = self.0.entry(object).or_default();
        let Some(operation) = history.get_mut(number) else {
            return;
        };
        *operation = operation.zip(answer).map(|(sent, (told, index))| Operation {
            returned,
            told,
            index,
            ..sent
        });
    }

    /// A client saw this value, in a state of this index, between two times.
    pub(crate) fn looked(
        &mut self,
        object: usize,
        (called, returned): (u64, u64),
        value: Option<u64>,
        index: u64,
    ) {
        let number = self.called(object, called, Action::Read { value });
        self.returned(object, number, returned, Some((Told::Done, Some(index))));
    }

    /// Whether each object behaved like one register, by both checkers.
    pub(crate) fn judge(&self) -> Judged {
        let mut judged = Judged::default();
        for (object, history) in &self.0 {
            let operations: Vec<Operation> = history.iter().copied().flatten().collect();
            let mut broke = |rule, at: usize, why: &str| {
                judged.broken.push(Violation {
                    rule,
                    at_us: operations[at].returned,
                    evidence: format!("object {object}: {:?} {why}", operations[at]),
                });
            };
            match linearize::check(&operations, BUDGET + BUDGET_EACH * operations.len()) {
                linearize::Verdict::Linearizable => judged.checked += operations.len() as u64,
                linearize::Verdict::Broken(at) => broke(Rule::Linearizable, at, "has no explanation"),
                linearize::Verdict::Unknown => judged.unclear += 1,
            }
            match order::check(&operations) {
                Ok(()) => {}
                Err(order::Broken::Answer(at)) => broke(Rule::Linearizable, at, "is wrong by its index"),
                Err(order::Broken::Time(later, at)) => {
                    let why = format!(
                        "began after {:?} was answered, and is before it",
                        operations[later]
                    );
                    broke(Rule::FreshReads, at, &why);
                }
            }
        }
        judged
    }
}

/// What a value becomes by an operation; nothing where it cannot have happened then.
fn step(value: Option<u64>, operation: &Operation) -> Option<Option<u64>> {
    match (operation.action, operation.told) {
        // What was never done changes nothing; a search need not place it.
        (Action::Swap { from, to }, Told::Done | Told::Unknown) => (from == value).then_some(Some(to)),
        (Action::Swap { from, .. }, Told::Stale) => (from != value).then_some(value),
        (Action::Read { value: seen }, _) => (seen == value).then_some(value),
    }
}
