//! Whether a task that ended gets a successor, and when.
//!
//! The policy is about ends of the program. A lost node and an end that the cluster asked for are none: the slot is
//! filled again at once, whatever the policy says, and they do not count as attempts. The same holds for a task that its
//! host stopped during a shutdown.

use bulkhead_identity::seam::millis;
use bulkhead_proto::wire::{self, DesiredState, TaskState};
use bulkhead_proto::{limits, restart};

/// No restart comes sooner, so that a program which ends at once does not fill the log.
const SHORTEST_DELAY_MS: i64 = 100;

/// What follows an ended task.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// A successor at once, the count of restarts unchanged.
    Refill,
    /// A successor after the delay, in milliseconds, which is this restart of the slot.
    Restart { delay_ms: i64, restarts: u32 },
    /// Nothing: the slot has done its work, or is given up.
    Nothing,
}

/// What follows this task, which is [over](super::task::is_over).
pub(super) fn next(ended: &wire::Task, spec: &wire::ServiceSpec) -> Next {
    let state = ended.state();
    let policy = spec.restart.unwrap_or_default();
    let by_cluster = state == TaskState::Shutdown && ended.desired() >= DesiredState::Shutdown;
    if by_cluster || state == TaskState::Lost {
        return if policy.once { Next::Nothing } else { Next::Refill };
    }
    if state == TaskState::Shutdown {
        // Its host stopped it. The delay keeps a worker that reports this repeatedly from filling the log.
        let replacement = Next::Restart {
            delay_ms: SHORTEST_DELAY_MS,
            restarts: ended.restarts,
        };
        return if policy.once { Next::Nothing } else { replacement };
    }
    if ended.is_live() {
        return Next::Refill; // never placed: it has not ended by itself
    }
    let restarts = match started_well(ended, policy.window_ms) {
        true => 0,
        false => ended.restarts,
    };
    if !restart::follows(state, restarts, &policy) {
        return Next::Nothing;
    }
    let delay = match spec.restart {
        Some(policy) => i64::try_from(policy.delay_ms).unwrap_or(i64::MAX),
        None => millis(limits::RESTART_DELAY),
    };
    Next::Restart {
        delay_ms: delay.max(SHORTEST_DELAY_MS),
        restarts: restarts + 1,
    }
}

/// Whether a task ran for as long as one has to that started well.
fn started_well(ended: &wire::Task, window_ms: u64) -> bool {
    let began = ended.desired_since.max(ended.start_after);
    let ran = ended.meta.as_ref().map_or(0, |meta| meta.updated_at - began);
    window_ms > 0 && u64::try_from(ran).is_ok_and(|ran| ran >= window_ms)
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::RestartCondition;

    use super::*;

    const DELAY: Next = Next::Restart {
        delay_ms: 7_000,
        restarts: 1,
    };

    #[track_caller]
    fn check(
        condition: RestartCondition,
        max: u32,
        state: TaskState,
        asked: bool,
        restarts: u32,
        next: Next,
    ) {
        let desired = if asked {
            DesiredState::Shutdown
        } else {
            DesiredState::Running
        };
        let ended = wire::Task {
            node_id: vec![1; 16],
            desired: desired.into(),
            restarts,
            status: Some(wire::TaskStatus {
                state: state.into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        let spec = wire::ServiceSpec {
            restart: Some(wire::RestartPolicy {
                condition: condition.into(),
                delay_ms: 7_000,
                max_attempts: max,
                ..Default::default()
            }),
            ..Default::default()
        };
        assert_eq!(
            super::next(&ended, &spec),
            next,
            "{condition:?} {max} {state:?} {asked} {restarts}"
        );
    }

    #[test]
    fn the_condition_is_about_the_programs_own_end() {
        use RestartCondition::{Any, None, OnFailure, Unspecified};
        use TaskState::{Complete, Failed, Lost, Rejected, Shutdown};
        for (condition, state, expected) in [
            (Unspecified, Complete, DELAY),
            (Any, Complete, DELAY),
            (Any, Failed, DELAY),
            (OnFailure, Complete, Next::Nothing),
            (OnFailure, Failed, DELAY),
            (OnFailure, Rejected, DELAY),
            (None, Complete, Next::Nothing),
            (None, Failed, Next::Nothing),
            (None, Lost, Next::Refill),
        ] {
            check(condition, 0, state, false, 0, expected);
        }
        check(None, 0, Shutdown, true, 0, Next::Refill);
        check(None, 0, Complete, true, 0, Next::Nothing);
    }

    #[test]
    fn task_stopped_by_its_host_is_replaced_under_any_condition_without_counting_an_attempt() {
        for condition in [
            RestartCondition::Any,
            RestartCondition::OnFailure,
            RestartCondition::None,
        ] {
            let replacement = Next::Restart {
                delay_ms: SHORTEST_DELAY_MS,
                restarts: 2,
            };
            check(condition, 2, TaskState::Shutdown, false, 2, replacement);
        }
    }

    #[test]
    fn attempts_are_counted_and_a_lost_node_is_none() {
        use RestartCondition::Any;
        let second = Next::Restart {
            delay_ms: 7_000,
            restarts: 2,
        };
        check(Any, 2, TaskState::Failed, false, 1, second);
        check(Any, 2, TaskState::Failed, false, 2, Next::Nothing);
        check(Any, 2, TaskState::Lost, false, 2, Next::Refill);
    }

    #[test]
    fn a_task_that_ran_long_enough_begins_the_count_anew_and_one_for_once_has_no_successor() {
        let ended = |state: TaskState, ran_ms: i64| wire::Task {
            node_id: vec![1; 16],
            restarts: 2,
            desired_since: 1_000,
            meta: Some(wire::Meta {
                updated_at: 1_000 + ran_ms,
                ..Default::default()
            }),
            status: Some(wire::TaskStatus {
                state: state.into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        let policy = |once| wire::ServiceSpec {
            restart: Some(wire::RestartPolicy {
                delay_ms: 7_000,
                max_attempts: 2,
                window_ms: 5_000,
                once,
                ..Default::default()
            }),
            ..Default::default()
        };
        let next = |state, ran_ms, once| super::next(&ended(state, ran_ms), &policy(once));
        assert_eq!(next(TaskState::Failed, 4_999, false), Next::Nothing);
        assert_eq!(next(TaskState::Failed, 5_000, false), DELAY);
        assert_eq!(next(TaskState::Lost, 0, false), Next::Refill);
        assert_eq!(next(TaskState::Lost, 0, true), Next::Nothing);
    }
}
