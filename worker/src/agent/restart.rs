//! Decides whether the worker restarts a task itself, which it does only while no manager is reachable.
//!
//! The task keeps its ID and its fencing token, so its address, its certificate and the routes of other nodes
//! stay valid. The managers therefore see no second task when they return. If they have replaced the task in
//! the meantime, they tell the worker to stop it.

use super::assignment::TaskAssignment;
use super::task_state::{Observed, State};
use bulkhead_platform::environment::millis;
use bulkhead_proto::wire::DesiredState;
use bulkhead_proto::{limits, restart};
use std::time::Duration;

/// Minimum restart delay. It slows down a crash loop, and gives the proxy time to close the sockets of the
/// task's previous sandbox.
const MIN_DELAY: Duration = Duration::from_secs(1);

/// A restart that the task's restart policy requires.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct PlannedRestart {
    /// The end of the restart delay, in milliseconds since the Unix epoch.
    pub(super) at_ms: i64,
    /// The replica's restart count, including this restart.
    pub(super) restarts: u32,
}

/// Decides when to restart a terminated task. Returns `None` if the task must not be restarted.
/// `started_at_ms` is the start time of its last run, or `None` if that run did not start.
pub(super) fn decide(
    assignment: &TaskAssignment,
    status: &Observed,
    started_at_ms: Option<u64>,
) -> Option<PlannedRestart> {
    let has_ended = match status.state() {
        State::Complete | State::Failed | State::Rejected | State::Shutdown => true,
        State::Unspecified
        | State::Pending
        | State::Assigned
        | State::Preparing
        | State::Ready
        | State::Starting
        | State::Running
        | State::Lost => false,
    };
    let policy = assignment.spec.restart.unwrap_or_default();
    // The managers may have learned of the exit and started a replacement, and `once` forbids a second copy.
    if !has_ended || assignment.desired != DesiredState::Running || policy.once {
        return None;
    }
    // The host has stopped the task, so the policy does not apply, as on the managers. Only a count above 0 marks a task
    // as restarted.
    if status.state() == State::Shutdown {
        return Some(PlannedRestart {
            at_ms: status.at.saturating_add(millis(MIN_DELAY)),
            restarts: status.restarts.max(assignment.restarts).max(1),
        });
    }
    let ended_at_ms = u64::try_from(status.at).unwrap_or(0);
    let ran_ms = started_at_ms.map_or(0, |started| ended_at_ms.saturating_sub(started));
    let restarts = match status.restarts {
        _ if policy.window_ms > 0 && ran_ms >= policy.window_ms => 0,
        0 => assignment.restarts,
        counted => counted,
    };
    let delay = assignment.spec.restart.map_or(limits::RESTART_DELAY, |policy| {
        Duration::from_millis(policy.delay_ms)
    });
    // The task keeps its ID when this worker restarts it, and the managers learn of that only later.
    let resumes = assignment.resumes || status.restarts > 0;
    restart::should_restart(status, restarts, resumes, &assignment.spec).then(|| PlannedRestart {
        at_ms: status.at.saturating_add(millis(delay.max(MIN_DELAY))),
        restarts: restarts.saturating_add(1),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::assignments::tests::wire_task;
    use bulkhead_proto::wire::{RestartCondition, RestartPolicy};

    /// Returns the restart time and count of a task that ran from 4 s to 10 s. `counts` has the restart counts
    /// of the managers and of the worker.
    fn decision(policy: Option<RestartPolicy>, state: State, counts: (u32, u32)) -> Option<(i64, u32)> {
        let mut assignment =
            TaskAssignment::try_from(wire_task(1, DesiredState::Running)).expect("assignment");
        assignment.spec.restart = policy;
        assignment.restarts = counts.0;
        let status = Observed {
            state: state.into(),
            at: 10_000,
            restarts: counts.1,
            ..Default::default()
        };
        decide(&assignment, &status, Some(4_000)).map(|restart| (restart.at_ms, restart.restarts))
    }

    fn policy(edit: impl FnOnce(&mut RestartPolicy)) -> Option<RestartPolicy> {
        let mut policy = RestartPolicy {
            delay_ms: 2_000,
            ..Default::default()
        };
        edit(&mut policy);
        Some(policy)
    }

    #[test]
    fn worker_retries_a_rejected_task_without_a_restart_condition_only_if_it_has_run() {
        let none = policy(|policy| policy.set_condition(RestartCondition::None));
        assert_eq!(decision(none, State::Rejected, (0, 0)), None);
        assert_eq!(decision(none, State::Rejected, (0, 1)), Some((12_000, 2)));
    }

    #[test]
    fn worker_restarts_a_task_according_to_the_condition_and_delay_of_its_restart_policy() {
        let on_failure = policy(|policy| policy.set_condition(RestartCondition::OnFailure));
        let cases = [
            (None, State::Complete, Some((15_000, 1))),
            (None, State::Rejected, Some((15_000, 1))),
            (None, State::Running, None),
            (None, State::Shutdown, Some((11_000, 1))),
            (
                policy(|policy| policy.set_condition(RestartCondition::None)),
                State::Shutdown,
                Some((11_000, 1)),
            ),
            (policy(|policy| policy.once = true), State::Shutdown, None),
            (on_failure, State::Failed, Some((12_000, 1))),
            (on_failure, State::Complete, None),
            (
                policy(|policy| policy.set_condition(RestartCondition::None)),
                State::Failed,
                None,
            ),
            (policy(|policy| policy.once = true), State::Failed, None),
            (
                policy(|policy| policy.delay_ms = 0),
                State::Failed,
                Some((11_000, 1)),
            ),
        ];
        for (policy, state, expected) in cases {
            assert_eq!(decision(policy, state, (0, 0)), expected, "{policy:?} {state:?}");
        }
    }

    #[test]
    fn restarts_by_the_managers_and_by_the_worker_count_toward_the_same_limit() {
        let cases = [
            (0, (2, 0), Some(3)),
            (0, (3, 0), None),
            (0, (2, 3), None),
            (6_001, (2, 3), None),
            (6_000, (2, 3), Some(1)),
            (6_001, (3, 1), Some(2)),
        ];
        for (window_ms, counts, expected) in cases {
            let policy = policy(|policy| (policy.max_attempts, policy.window_ms) = (3, window_ms));
            let restarts = decision(policy, State::Failed, counts).map(|(_, restarts)| restarts);
            assert_eq!(restarts, expected, "{window_ms} {counts:?}");
        }
    }
}
