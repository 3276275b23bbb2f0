//! Decides which trials minimize and confirm a failure. It does no I/O.
//!
//! A failure is confirmed only if the same trial has failed three times, and a trial of the same length without faults has
//! passed. If the smallest trial fails only sometimes, the next larger one is confirmed instead.

use std::collections::VecDeque;
use std::ops::ControlFlow;

use super::trial::Trial;

/// The number of times that a failed trial must fail again.
const CONFIRMATIONS: usize = 2;

/// The state of the search for the smallest trial that reproduces a failure.
#[derive(Debug)]
pub(super) struct Reduction {
    /// The trials that have failed. Each is a simplification of the one before it.
    failed: Vec<Trial>,
    /// The simplifications of the smallest failed trial that have not run yet.
    candidates: VecDeque<Trial>,
    /// The number of times that the smallest failed trial has failed again.
    confirmations: usize,
    /// The result of the trial without faults, once it has run.
    fails_without_faults: Option<bool>,
}

/// The result of a reduction.
#[derive(Debug, PartialEq)]
pub(super) enum Conclusion {
    Confirmed(Trial),
    NotReproduced,
    FailsWithoutFaults,
}

impl Reduction {
    pub(super) fn new(failed: Trial) -> Self {
        Self {
            candidates: failed.simplifications().into(),
            failed: vec![failed],
            confirmations: 0,
            fails_without_faults: None,
        }
    }

    /// Returns the trial to run next, or the conclusion.
    pub(super) fn next_trial(&self) -> ControlFlow<Conclusion, Trial> {
        let Some(smallest) = self.failed.last() else {
            return ControlFlow::Break(Conclusion::NotReproduced);
        };
        if let Some(candidate) = self.candidates.front() {
            return ControlFlow::Continue(candidate.clone());
        }
        if self.confirmations < CONFIRMATIONS {
            return ControlFlow::Continue(smallest.clone());
        }
        match self.fails_without_faults {
            None => ControlFlow::Continue(Trial {
                faults: Vec::new(),
                length: smallest.length,
            }),
            Some(true) => ControlFlow::Break(Conclusion::FailsWithoutFaults),
            Some(false) => ControlFlow::Break(Conclusion::Confirmed(smallest.clone())),
        }
    }

    /// Records whether the trial from [`Self::next_trial`] had the same failure as the first one.
    pub(super) fn record(&mut self, has_failed: bool) {
        if let Some(candidate) = self.candidates.pop_front() {
            if has_failed {
                self.candidates = candidate.simplifications().into();
                self.failed.push(candidate);
            }
        } else if self.confirmations == CONFIRMATIONS {
            self.fails_without_faults = Some(has_failed);
        } else if has_failed {
            self.confirmations += 1;
        } else {
            self.failed.pop();
            self.confirmations = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::live::fault::ScheduledFault;
    use crate::live::stack::explore::trial::tests::combination;
    use crate::rng::SimRng;

    /// Returns the conclusion, and each trial that ran with whether it failed.
    fn reduce(first: Trial, fails: impl Fn(&Trial) -> bool) -> (Conclusion, Vec<(Trial, bool)>) {
        let (mut reduction, mut history) = (Reduction::new(first.clone()), vec![(first, true)]);
        loop {
            assert!(history.len() < 50, "the reduction does not end");
            match reduction.next_trial() {
                ControlFlow::Break(conclusion) => return (conclusion, history),
                ControlFlow::Continue(trial) => {
                    let has_failed = fails(&trial);
                    reduction.record(has_failed);
                    history.push((trial, has_failed));
                }
            }
        }
    }

    #[test]
    fn failure_that_does_not_repeat_or_needs_no_fault_is_not_confirmed() {
        assert_eq!(reduce(combination(1), |_| false).0, Conclusion::NotReproduced);
        assert_eq!(reduce(combination(1), |_| true).0, Conclusion::FailsWithoutFaults);
    }

    #[test]
    fn larger_trial_is_confirmed_if_the_smaller_one_fails_only_once() {
        let (first, is_lucky) = (combination(1), std::cell::Cell::new(true));
        let (conclusion, _) = reduce(first.clone(), |trial| *trial == first || is_lucky.replace(false));
        assert_eq!(conclusion, Conclusion::Confirmed(first));
    }

    proptest! {
        #[test]
        fn reduction_keeps_exactly_the_faults_that_cause_the_failure(seed in any::<u64>(), count in 1..=2_usize) {
            let first = combination(seed);
            let mut causes = first.faults.clone();
            SimRng::new(seed, 2).shuffle(&mut causes);
            causes.truncate(count);
            let has = |trial: &Trial, cause: &ScheduledFault| {
                trial.faults.iter().any(|fault| fault.fault == cause.fault && fault.settings == cause.settings)
            };
            let fails = |trial: &Trial| causes.iter().all(|cause| has(trial, cause));
            let Conclusion::Confirmed(smallest) = reduce(first, fails).0 else {
                panic!("a deterministic failure was not confirmed");
            };
            prop_assert!(fails(&smallest));
            prop_assert_eq!(smallest.faults.len(), count);
            prop_assert!(!smallest.simplifications().iter().any(fails));
        }

        #[test]
        fn confirmed_trial_has_failed_three_times_and_passed_without_its_faults(seed in any::<u64>(), chance in 0..100_usize) {
            let rng = SimRng::new(seed, 2);
            if let (Conclusion::Confirmed(smallest), history) = reduce(combination(seed), |_| rng.percent(chance)) {
                let failures = history.iter().filter(|(trial, has_failed)| *trial == smallest && *has_failed).count();
                prop_assert!(failures >= 3);
                let control = Trial { faults: Vec::new(), length: smallest.length };
                prop_assert_eq!(&history[history.len() - 2..], &[(smallest, true), (control, false)][..]);
            }
        }
    }
}
