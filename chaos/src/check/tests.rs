use proptest::prelude::*;
use todc_utils::specifications::Specification;
use todc_utils::{Action as Entry, History, WGLChecker};

use super::linearize::{LinearizabilityVerdict, check as linearize};
use super::order::{NotLinearizableError, check as order};
use super::*;

const BUDGET: usize = 1_000_000;

fn swap(called: u64, returned: u64, from: Option<u64>, to: u64) -> ClientOperation {
    ClientOperation {
        called,
        returned,
        action: ReadOrCompareAndSwap::Swap { from, to },
        outcome: OperationOutcome::Done,
        index: None,
    }
}

fn read(called: u64, returned: u64, value: Option<u64>) -> ClientOperation {
    ClientOperation {
        action: ReadOrCompareAndSwap::Read { value },
        ..swap(called, returned, None, 0)
    }
}

fn with_outcome(outcome: OperationOutcome, operation: ClientOperation) -> ClientOperation {
    ClientOperation { outcome, ..operation }
}

fn at_index(index: u64, operation: ClientOperation) -> ClientOperation {
    ClientOperation {
        index: Some(index),
        ..operation
    }
}

#[test]
fn linearizability_check_accepts_that_a_write_without_a_response_may_have_been_applied() {
    let mut all = OperationHistories::default();
    let first = all.record_call(0, 0, ReadOrCompareAndSwap::Swap { from: None, to: 1 });
    all.record_response(0, first, 1, Some((OperationOutcome::Done, Some(1))));
    all.record_call(0, 10, ReadOrCompareAndSwap::Swap { from: Some(1), to: 2 }); // never answered
    all.record_read(0, (13, 14), Some(2), 5);
    assert!(all.check().violations.is_empty());
    all.record_read(0, (15, 16), Some(3), 6);
    assert!(!all.check().violations.is_empty());
}

#[test]
fn handwritten_histories_get_expected_linearizability_verdicts() {
    let good = [
        vec![],
        vec![read(0, 1, None)],
        vec![swap(0, 1, None, 1), read(2, 3, Some(1))],
        // A read that overlaps a write may or may not see it, but two reads must agree on the order.
        vec![swap(0, 9, None, 1), read(1, 2, None), read(3, 4, Some(1))],
        // A write with unknown outcome is applied late or never.
        vec![
            with_outcome(OperationOutcome::Unknown, swap(0, 0, None, 1)),
            read(5, 6, None),
            read(7, 8, Some(1)),
        ],
        vec![
            with_outcome(OperationOutcome::Unknown, swap(0, 0, None, 1)),
            read(5, 6, None),
            swap(7, 8, None, 2),
        ],
        // The second swap fails because the first one won.
        vec![
            swap(0, 5, None, 1),
            with_outcome(OperationOutcome::Stale, swap(1, 6, None, 2)),
            read(7, 8, Some(1)),
        ],
    ];
    for history in good {
        assert_eq!(
            linearize(&history, BUDGET),
            LinearizabilityVerdict::Linearizable,
            "{history:?}"
        );
    }
    let bad = [
        // A stale read, a read of a value that was never written, and a read before the write's invocation.
        (vec![swap(0, 1, None, 1), read(2, 3, None)], 1),
        (vec![read(0, 1, Some(7))], 0),
        (vec![read(0, 1, Some(1)), swap(2, 3, None, 1)], 0),
        // A later read sees an older value.
        (
            vec![swap(0, 9, None, 1), read(1, 2, Some(1)), read(3, 4, None)],
            2,
        ),
        // Two swaps succeed on the same value.
        (
            vec![
                swap(0, 1, None, 1),
                swap(2, 8, Some(1), 2),
                swap(3, 9, Some(1), 3),
            ],
            2,
        ),
        // A write with unknown outcome is applied at most once.
        (
            vec![
                with_outcome(OperationOutcome::Unknown, swap(0, 0, None, 1)),
                swap(1, 2, Some(1), 2),
                swap(3, 4, Some(2), 3),
                read(5, 6, Some(1)),
            ],
            3,
        ),
        // A swap fails although the value matched.
        (
            vec![with_outcome(OperationOutcome::Stale, swap(0, 1, None, 1))],
            0,
        ),
    ];
    for (history, number) in bad {
        assert_eq!(
            linearize(&history, BUDGET),
            LinearizabilityVerdict::NotLinearizable(number),
            "{history:?}"
        );
    }
}

#[test]
fn linearizability_check_reports_an_unknown_result_when_it_exceeds_its_step_limit() {
    let many: Vec<ClientOperation> = (1..30)
        .map(|n| with_outcome(OperationOutcome::Unknown, swap(0, 0, Some(n - 1), n)))
        .collect();
    let history = [&[swap(0, 1, None, 0)], many.as_slice(), &[read(2, 3, Some(29))]].concat();
    assert_eq!(linearize(&history, 10), LinearizabilityVerdict::Unknown);
    assert_eq!(linearize(&history, BUDGET), LinearizabilityVerdict::Linearizable);
}

#[test]
fn history_check_fails_if_raft_log_indexes_contradict_the_order_of_client_requests() {
    let written = at_index(5, swap(0, 1, None, 1));
    assert_eq!(order(&[written, at_index(5, read(2, 3, Some(1)))]), Ok(()));
    assert_eq!(order(&[written, at_index(4, read(0, 3, None))]), Ok(()));
    assert_eq!(
        order(&[written, at_index(4, read(2, 3, None))]),
        Err(NotLinearizableError::RealTimeOrder(0, 1))
    );
    assert_eq!(
        order(&[written, at_index(6, read(2, 3, None))]),
        Err(NotLinearizableError::WrongResponse(1))
    );
    assert_eq!(
        order(&[written, at_index(9, swap(2, 3, None, 2))]),
        Err(NotLinearizableError::WrongResponse(1))
    );
    // A retried write: it was applied, but the response does not give its index.
    let somewhere = swap(2, 3, Some(1), 2);
    assert_eq!(
        order(&[written, somewhere, at_index(7, read(4, 5, Some(2)))]),
        Ok(())
    );
    assert_eq!(
        order(&[written, somewhere, at_index(7, read(4, 5, Some(3)))]),
        Err(NotLinearizableError::WrongResponse(2))
    );
    let unknown = with_outcome(OperationOutcome::Unknown, swap(0, 0, Some(1), 2));
    assert_eq!(
        order(&[written, unknown, at_index(7, read(2, 3, Some(2)))]),
        Ok(())
    );
    assert_eq!(
        order(&[
            written,
            unknown,
            at_index(7, read(2, 3, Some(2))),
            at_index(8, read(4, 5, Some(1)))
        ]),
        Err(NotLinearizableError::WrongResponse(3))
    );
}

/// Returns whether the operations are linearizable, by trying every order of them. This is slow, but
/// obviously correct.
fn brute_force_check(operations: &[ClientOperation], placed: &mut Vec<usize>, value: Option<u64>) -> bool {
    let open: Vec<usize> = (0..operations.len())
        .filter(|number| !placed.contains(number))
        .collect();
    if open
        .iter()
        .all(|number| operations[*number].outcome == OperationOutcome::Unknown)
    {
        return true;
    }
    for &number in &open {
        let operation = &operations[number];
        // An operation that returned before this one's invocation must precede it.
        let too_early = open.iter().any(|&other| {
            other != number
                && operations[other].outcome != OperationOutcome::Unknown
                && operations[other].returned < operation.called
        });
        if too_early {
            continue;
        }
        if let Some(next) = step(value, operation) {
            placed.push(number);
            let found = brute_force_check(operations, placed, next);
            placed.pop();
            if found {
                return true;
            }
        }
    }
    false
}

/// The register model for the reference checker.
struct LinearizableRegisterModel;

impl Specification for LinearizableRegisterModel {
    type State = Option<u64>;
    type Operation = ClientOperation;

    fn init() -> Option<u64> {
        None
    }

    fn apply(operation: &ClientOperation, value: &Option<u64>) -> (bool, Option<u64>) {
        step(*value, operation).map_or((false, *value), |next| (true, next))
    }
}

/// Returns whether the operations are linearizable according to the independent `todc-utils` crate (Wing and
/// Gong's search, as described by Horn and Kroening). That crate does not support unknown outcomes, so each
/// such operation is either left out or treated as returning last.
fn reference_check(operations: &[ClientOperation]) -> bool {
    let unknown = operations
        .iter()
        .filter(|operation| operation.outcome == OperationOutcome::Unknown)
        .count();
    (0..1_u32 << unknown).any(|done| {
        let mut nth = 0;
        let mut entries = Vec::new();
        for (number, operation) in operations.iter().enumerate() {
            let mut returned = operation.returned;
            if operation.outcome == OperationOutcome::Unknown {
                nth += 1;
                if done >> (nth - 1) & 1 == 0 {
                    continue;
                }
                returned = u64::MAX;
            }
            entries.push((operation.called, false, number));
            entries.push((returned, true, number));
        }
        entries.sort_unstable();
        let entry = |(_, returns, number): (u64, bool, usize)| {
            let operation = operations[number];
            let entry = if returns {
                Entry::Response(operation)
            } else {
                Entry::Call(operation)
            };
            (number, entry)
        };
        // The reference checker rejects an empty history.
        entries.is_empty()
            || WGLChecker::<LinearizableRegisterModel>::is_linearizable(History::from_actions(
                entries.into_iter().map(entry).collect(),
            ))
    })
}

prop_compose! {
    fn operation()(
        called in 0..12_u64,
        takes in 0..6_u64,
        kind in 0..3,
        from in prop::option::of(1..4_u64),
        to in 1..4_u64,
        outcome in prop::sample::select(vec![OperationOutcome::Done, OperationOutcome::Done, OperationOutcome::Stale, OperationOutcome::Unknown]),
    ) -> ClientOperation {
        match kind {
            0 => read(called, called + takes, from),
            _ => with_outcome(outcome, swap(called, called + takes, from, to)),
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    fn linearizability_search_agrees_with_brute_force(history in prop::collection::vec(operation(), 0..7)) {
        let expected = brute_force_check(&history, &mut Vec::new(), None);
        let found = linearize(&history, BUDGET);
        prop_assert_eq!(found == LinearizabilityVerdict::Linearizable, expected, "{:?}", found);
        prop_assert_ne!(found, LinearizabilityVerdict::Unknown);
    }

    /// Compares this crate's linearizability search with the reference checker, on register histories that
    /// are too long for brute force. Some responses in the histories are altered, and some outcomes are
    /// unknown.
    #[test]
    fn linearizability_search_agrees_with_reference_checker(
        steps in prop::collection::vec((0..3_u8, 0..40_u64, 0..40_u64, 0..12_u8), 0..24),
    ) {
        let (mut value, mut unknown, mut history) = (None, 0, Vec::new());
        for (number, (kind, before, after, luck)) in steps.into_iter().enumerate() {
            let (time, to) = (10 * number as u64 + 40, number as u64 + 1);
            let (called, returned) = (time - before, time + after);
            let seen = if luck == 0 { Some(to / 2) } else { value };
            match kind {
                0 => history.push(read(called, returned, seen)),
                1 if luck < 4 && unknown < 6 => {
                    unknown += 1;
                    history.push(with_outcome(OperationOutcome::Unknown, swap(called, returned, value, to)));
                    if luck > 1 {
                        value = Some(to);
                    }
                }
                1 => {
                    history.push(swap(called, returned, seen, to));
                    value = Some(to);
                }
                _ => history.push(with_outcome(OperationOutcome::Stale, swap(called, returned, Some(1_000), to))),
            }
        }
        let found = linearize(&history, BUDGET);
        prop_assert_ne!(found, LinearizabilityVerdict::Unknown);
        prop_assert_eq!(found == LinearizabilityVerdict::Linearizable, reference_check(&history), "{:?}", found);
    }

    /// Checks both linearizability checkers on a valid register history with overlapping calls. Both must
    /// accept the history, and both must reject it after one response is altered.
    #[test]
    fn valid_history_is_linearizable_and_altered_history_is_not(
        steps in prop::collection::vec((any::<bool>(), 0..4_u64, 0..4_u64), 2..60),
        changed in any::<prop::sample::Index>(),
    ) {
        let (mut value, mut index, mut history) = (None, 0, Vec::new());
        for (number, (reads, before, after)) in steps.into_iter().enumerate() {
            let time = 10 * number as u64 + 50;
            let (called, returned) = (time - 10 * before, time + 10 * after + 1);
            if reads {
                history.push(at_index(index, read(called, returned, value)));
            } else {
                let to = number as u64 + 1;
                index = to;
                history.push(at_index(index, swap(called, returned, value, to)));
                value = Some(to);
            }
        }
        prop_assert_eq!(linearize(&history, BUDGET), LinearizabilityVerdict::Linearizable);
        prop_assert_eq!(order(&history), Ok(()));
        let wrong = Some(1_000_000);
        let broken = changed.index(history.len());
        history[broken].action = match history[broken].action {
            ReadOrCompareAndSwap::Read { .. } => ReadOrCompareAndSwap::Read { value: wrong },
            ReadOrCompareAndSwap::Swap { to, .. } => ReadOrCompareAndSwap::Swap { from: wrong, to },
        };
        prop_assert!(matches!(linearize(&history, BUDGET), LinearizabilityVerdict::NotLinearizable(_)));
        prop_assert!(order(&history).is_err());
    }
}
