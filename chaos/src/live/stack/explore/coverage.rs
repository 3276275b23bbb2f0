//! Tracks what a search must have done before it may pass. It does no I/O.

use std::collections::VecDeque;

use super::trial::Trial;
use crate::live::fault::ScheduledFault;
use crate::live::stack::result::PassCriterion;

/// The number of trials after which the search gives up on a single fault that cannot be injected.
const MAX_ATTEMPTS: usize = 3;

/// The progress of a search that has not confirmed a failure.
#[derive(Debug)]
pub(super) struct SearchCoverage {
    /// The trials with one fault that still have to run, each with the number of its next attempt.
    untried: VecDeque<(Trial, usize)>,
    tried: usize,
    total: usize,
    /// The descriptions of the failures that did not repeat.
    unconfirmed: Vec<String>,
}

impl SearchCoverage {
    pub(super) fn new(singles: &[ScheduledFault]) -> Self {
        let alone = singles.iter().map(|fault| (Trial::new(vec![fault.clone()]), 1));
        Self {
            untried: alone.collect(),
            tried: 0,
            total: singles.len(),
            unconfirmed: Vec::new(),
        }
    }

    /// Returns the next trial with one fault, or `None` if only combinations remain.
    pub(super) fn next_single(&self) -> Option<Trial> {
        self.untried.front().map(|(trial, _)| trial.clone())
    }

    /// Records whether the faults of the latest trial were injected. If a single fault was not, it follows the others again.
    pub(super) fn record(&mut self, was_injected: bool) {
        let Some((trial, attempt)) = self.untried.pop_front() else {
            return;
        };
        if was_injected {
            self.tried += 1;
        } else if attempt < MAX_ATTEMPTS {
            self.untried.push_back((trial, attempt + 1));
        }
    }

    /// Records a failure that did not repeat. It may be a rare loss of data, so the search can no longer pass.
    pub(super) fn record_unconfirmed(&mut self, description: String) {
        self.unconfirmed.push(description);
    }

    pub(super) fn criteria(&self) -> [PassCriterion; 2] {
        [
            PassCriterion {
                name: "Single faults",
                measured: format!("{} tried", self.tried),
                required: format!("all {}", self.total),
                is_met: self.tried == self.total,
            },
            PassCriterion {
                name: "Unconfirmed failures",
                measured: if self.unconfirmed.is_empty() {
                    "none".to_owned()
                } else {
                    self.unconfirmed.join("; ")
                },
                required: "none".to_owned(),
                is_met: self.unconfirmed.is_empty(),
            },
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::live::stack::explore::trial::tests::combination;

    fn is_met(coverage: &SearchCoverage) -> [bool; 2] {
        coverage.criteria().map(|criterion| criterion.is_met)
    }

    #[test]
    fn skipped_single_fault_is_tried_again_after_the_others() {
        let mut coverage = SearchCoverage::new(&combination(1).faults[..2]);
        let first = coverage.next_single();
        coverage.record(false);
        coverage.record(true);
        assert_eq!(coverage.next_single(), first);
        assert_eq!(is_met(&coverage), [false, true]);
        coverage.record(true);
        assert_eq!(is_met(&coverage), [true, true]);
    }

    #[test]
    fn combination_does_not_make_up_for_a_fault_that_is_never_injected() {
        let mut coverage = SearchCoverage::new(&combination(1).faults[..1]);
        for _ in 0..MAX_ATTEMPTS {
            coverage.record(false);
        }
        assert_eq!(coverage.next_single(), None);
        coverage.record(true);
        assert_eq!(is_met(&coverage), [false, true]);
    }

    #[test]
    fn search_with_a_failure_that_did_not_repeat_does_not_pass() {
        let mut coverage = SearchCoverage::new(&[]);
        coverage.record_unconfirmed("check".to_owned());
        assert_eq!(is_met(&coverage), [true, false]);
    }
}
