//! Decides whether and when a terminated task is replaced.
//!
//! The restart policy covers only exits of the application. If the node was lost or the cluster stopped the
//! task, the slot is refilled immediately regardless of the restart condition, and no attempt is counted. The
//! same holds for a task that its host stopped during a shutdown. If a node rejects the replacement, it is tried again with the
//! policy's delay and maximum attempts.

use bulkhead_platform::environment::millis;
use bulkhead_proto::wire::{self, DesiredState, TaskState};
use bulkhead_proto::{limits, restart};

/// Minimum restart delay, so that an application that exits immediately cannot flood the Raft log.
const MIN_DELAY_MS: i64 = 100;

/// The action to take after a task terminates.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum RestartDecision {
    /// Replace the task immediately, without counting a restart.
    Refill,
    /// Replace the task after `delay_ms`. `restarts` is the slot's new restart count.
    Restart { delay_ms: i64, restarts: u32 },
    /// Do not replace the task: it has completed, or the policy allows no more restarts.
    Nothing,
}

/// Decides whether to replace a task that has terminated or was never assigned.
pub(crate) fn decide(terminated: &wire::Task, spec: &wire::ServiceSpec) -> RestartDecision {
    let state = terminated.state();
    let policy = spec.restart.unwrap_or_default();
    let by_cluster = state == TaskState::Shutdown && terminated.desired() >= DesiredState::Shutdown;
    if by_cluster || state == TaskState::Lost {
        return if policy.once {
            RestartDecision::Nothing
        } else {
            RestartDecision::Refill
        };
    }
    if state == TaskState::Shutdown {
        // Its host stopped it. The delay keeps a worker that reports this repeatedly from filling the log.
        let replacement = RestartDecision::Restart {
            delay_ms: MIN_DELAY_MS,
            restarts: terminated.restarts,
        };
        return if policy.once {
            RestartDecision::Nothing
        } else {
            replacement
        };
    }
    if terminated.is_live() {
        return RestartDecision::Refill; // never assigned, so it did not exit on its own
    }
    let restarts = if outlasted_window(terminated, policy.window_ms) {
        0
    } else {
        terminated.restarts
    };
    let status = terminated.status.clone().unwrap_or_default();
    if !restart::should_restart(&status, restarts, terminated.resumes, spec) {
        return RestartDecision::Nothing;
    }
    let delay = match spec.restart {
        Some(policy) => i64::try_from(policy.delay_ms).unwrap_or(i64::MAX),
        None => millis(limits::RESTART_DELAY),
    };
    RestartDecision::Restart {
        delay_ms: delay.max(MIN_DELAY_MS),
        restarts: restarts.saturating_add(1),
    }
}

/// Returns whether the task ran for at least the restart policy's window. Such a run resets the restart count.
fn outlasted_window(terminated: &wire::Task, window_ms: u64) -> bool {
    let started_at = terminated.desired_since.max(terminated.start_after);
    let ran = terminated
        .meta
        .as_ref()
        .map_or(0, |meta| meta.updated_at - started_at);
    window_ms > 0 && u64::try_from(ran).is_ok_and(|ran| ran >= window_ms)
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::RestartCondition;

    use super::*;

    const DELAY: RestartDecision = RestartDecision::Restart {
        delay_ms: 7_000,
        restarts: 1,
    };

    #[track_caller]
    fn check(
        condition: RestartCondition,
        max: u32,
        state: TaskState,
        shutdown_requested: bool,
        restarts: u32,
        next: RestartDecision,
    ) {
        let desired = if shutdown_requested {
            DesiredState::Shutdown
        } else {
            DesiredState::Running
        };
        let terminated = wire::Task {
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
            super::decide(&terminated, &spec),
            next,
            "{condition:?} {max} {state:?} {shutdown_requested} {restarts}"
        );
    }

    #[test]
    fn restart_condition_is_ignored_if_the_task_was_stopped_by_the_system() {
        use RestartCondition::{Any, None, OnFailure, Unspecified};
        use TaskState::{Complete, Failed, Lost, Rejected, Shutdown};
        for (condition, state, expected) in [
            (Unspecified, Complete, DELAY),
            (Any, Complete, DELAY),
            (Any, Failed, DELAY),
            (OnFailure, Complete, RestartDecision::Nothing),
            (OnFailure, Failed, DELAY),
            (OnFailure, Rejected, DELAY),
            (None, Complete, RestartDecision::Nothing),
            (None, Failed, RestartDecision::Nothing),
            (None, Rejected, RestartDecision::Nothing),
            (None, Lost, RestartDecision::Refill),
        ] {
            check(condition, 0, state, false, 0, expected);
        }
        check(None, 0, Shutdown, true, 0, RestartDecision::Refill);
        check(None, 0, Complete, true, 0, RestartDecision::Nothing);
    }

    #[test]
    fn task_stopped_by_a_host_shutdown_is_replaced_without_counting_as_a_restart_attempt() {
        for condition in [
            RestartCondition::Any,
            RestartCondition::OnFailure,
            RestartCondition::None,
        ] {
            let replacement = RestartDecision::Restart {
                delay_ms: MIN_DELAY_MS,
                restarts: 2,
            };
            check(condition, 2, TaskState::Shutdown, false, 2, replacement);
        }
    }

    #[test]
    fn replacing_task_of_lost_node_does_not_count_as_restart_attempt() {
        use RestartCondition::Any;
        let second = RestartDecision::Restart {
            delay_ms: 7_000,
            restarts: 2,
        };
        check(Any, 2, TaskState::Failed, false, 1, second);
        check(Any, 2, TaskState::Failed, false, 2, RestartDecision::Nothing);
        check(Any, 2, TaskState::Lost, false, 2, RestartDecision::Refill);
    }

    #[test]
    fn restart_count_resets_after_the_restart_window_and_one_off_tasks_never_restart() {
        let terminated = |state: TaskState, ran_ms: i64| wire::Task {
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
        let next = |state, ran_ms, once| super::decide(&terminated(state, ran_ms), &policy(once));
        assert_eq!(next(TaskState::Failed, 4_999, false), RestartDecision::Nothing);
        assert_eq!(next(TaskState::Failed, 5_000, false), DELAY);
        assert_eq!(next(TaskState::Lost, 0, false), RestartDecision::Refill);
        assert_eq!(next(TaskState::Lost, 0, true), RestartDecision::Nothing);
    }
}
