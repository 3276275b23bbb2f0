//! The observed state of one task, and the events that advance it. The state is monotonic, unless the worker
//! restarts the task while no manager is reachable.
//!
//! Only the worker that owns a task writes its observed state, and only managers write its desired state.
//! [`crate::agent::plan`] compares the two. The status is persisted in the same form in which it is reported.

use bulkhead_launcher_protocol::backup::BackupOutcome;
use bulkhead_launcher_protocol::message::{ExitCause, ExitRecord};
use bulkhead_platform::environment::millis;
use bulkhead_proto::limits;
pub(crate) use bulkhead_proto::wire::{TaskState as State, TaskStatus as Observed};

/// An event in a task's lifecycle.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TaskLifecycleEvent {
    /// The download or unpacking of the task's image has started.
    Preparing,
    /// The image is unpacked, and the task waits for the managers to let it start.
    Ready,
    /// The worker is about to ask the launcher to start the task. From this state on, the task may already
    /// have run, so only [`TaskLifecycleEvent::Restarting`] lets the worker start the same task ID again.
    Starting,
    /// The launcher reports that the task is running.
    Running {
        /// The task's process ID on the host.
        pid: u32,
    },
    /// The outcome of the task's health check, or a problem with its ports, has changed. The state stays the same.
    Checked {
        /// What is wrong, or an empty string.
        message: String,
        /// Whether a task that had passed its check is being stopped because it no longer does.
        is_unhealthy: bool,
    },
    /// The launcher reports that the task has exited.
    Exited {
        /// The exit details.
        exit: ExitRecord,
        /// Whether a stop was requested, in which case any exit code is expected.
        stop_requested: bool,
    },
    /// The task of a backup job has exited by itself.
    BackupEnded {
        /// The exit details.
        exit: ExitRecord,
        /// What the task has reported. It is complete only if both show success.
        outcome: BackupOutcome,
    },
    /// The task was stopped because its health check failed too often.
    Unhealthy {
        /// A description of the failed check.
        reason: String,
    },
    /// The task cannot be started on this node.
    Rejected {
        /// The error message for the user.
        reason: String,
    },
    /// The task was shut down before it started.
    Canceled,
    /// The task was running, but the launcher no longer lists it.
    Vanished,
    /// The task has terminated, and the worker starts it again because no manager is reachable.
    Restarting {
        /// The slot's restart count, including this restart.
        restarts: u32,
    },
}

/// Returns the initial status of a newly assigned task.
pub(crate) fn assigned(now_ms: i64) -> Observed {
    Observed {
        state: State::Assigned.into(),
        at: now_ms,
        ..Observed::default()
    }
}

/// Returns the state after `event`, or `None` if the event does not apply to `state`. Only a restart
/// changes a terminal state.
pub(crate) fn next_state(state: State, event: &TaskLifecycleEvent) -> Option<State> {
    let after = match event {
        TaskLifecycleEvent::Preparing => State::Preparing,
        TaskLifecycleEvent::Ready => State::Ready,
        TaskLifecycleEvent::Starting => State::Starting,
        TaskLifecycleEvent::Running { .. } => State::Running,
        TaskLifecycleEvent::Exited { exit, stop_requested } => exit_state(exit, *stop_requested),
        TaskLifecycleEvent::Rejected { .. } => State::Rejected,
        // A task vanishes with its host, which is not a failure of the application.
        TaskLifecycleEvent::Canceled | TaskLifecycleEvent::Vanished => State::Shutdown,
        TaskLifecycleEvent::BackupEnded { exit, outcome: Ok(_) } => exit_state(exit, false),
        TaskLifecycleEvent::BackupEnded { outcome: Err(_), .. } | TaskLifecycleEvent::Unhealthy { .. } => {
            State::Failed
        }
        TaskLifecycleEvent::Checked { .. } => {
            return matches!(state, State::Starting | State::Running).then_some(state);
        }
        TaskLifecycleEvent::Restarting { .. } => {
            return (state >= State::Complete).then_some(State::Preparing);
        }
    };
    (state < State::Complete && after > state).then_some(after)
}

/// Returns the terminal state of a task that has exited. A task that was asked to stop never counts as
/// *failed*: most processes die from the stop signal, and a restart policy would then restart a task that a
/// user has just stopped. A task that was stopped by its host never counts as *complete*, regardless of its
/// exit code, so that the managers replace it.
fn exit_state(exit: &ExitRecord, stop_requested: bool) -> State {
    match exit.cause {
        _ if stop_requested || exit.stopped_by_host => State::Shutdown,
        ExitCause::Code(0) if !exit.out_of_memory => State::Complete,
        ExitCause::Code(_) | ExitCause::Signal(_) | ExitCause::Lost => State::Failed,
    }
}

/// Returns whether a task has chosen its exit code, and was neither killed nor stopped by its host.
pub(crate) fn has_ended_itself(exit: &ExitRecord) -> bool {
    matches!(exit.cause, ExitCause::Code(_)) && !exit.out_of_memory && !exit.stopped_by_host
}

/// Returns whether the clock has been set back by more than a small correction since `status` was observed.
pub(crate) fn is_from_the_future(status: &Observed, now_ms: i64) -> bool {
    status.at > now_ms.saturating_add(millis(limits::MAX_CLOCK_SKEW))
}

/// Returns the status after `event`, or `None` if the event changes nothing.
pub(crate) fn apply_event(before: &Observed, event: &TaskLifecycleEvent, now_ms: i64) -> Option<Observed> {
    let state = next_state(before.state(), event)?;
    let mut status = Observed {
        state: state.into(),
        // Timestamps stay monotonic across a small correction of the clock.
        at: if is_from_the_future(before, now_ms) {
            now_ms
        } else {
            now_ms.max(before.at)
        },
        message: String::new(),
        ..before.clone()
    };
    match event {
        TaskLifecycleEvent::Preparing | TaskLifecycleEvent::Ready | TaskLifecycleEvent::Starting => {}
        TaskLifecycleEvent::Running { pid } => status.pid = *pid,
        TaskLifecycleEvent::Checked {
            message,
            is_unhealthy,
        } => {
            status.at = before.at; // it stays the time at which the state was entered
            status.interrupted = *is_unhealthy;
            status.message.clone_from(message);
        }
        TaskLifecycleEvent::Exited { exit, .. } => record_exit(&mut status, exit),
        TaskLifecycleEvent::BackupEnded { exit, outcome } => {
            record_exit(&mut status, exit);
            match outcome {
                Ok(report) => status.backup = Some(Box::new(super::backup::to_result(report))),
                Err(reason) => status.message.clone_from(reason),
            }
        }
        TaskLifecycleEvent::Rejected { reason } => status.message.clone_from(reason),
        TaskLifecycleEvent::Unhealthy { reason } => {
            status.message.clone_from(reason);
            status.interrupted = true;
        }
        TaskLifecycleEvent::Restarting { restarts } => {
            // Drop the details of the previous run.
            status = Observed {
                state: status.state,
                restarts: *restarts,
                ..assigned(status.at)
            };
        }
        TaskLifecycleEvent::Canceled => status.message = "stopped before it started".into(),
        TaskLifecycleEvent::Vanished => {
            status.message =
                "the task's supervisor is gone: the host was restarted, or the task was killed externally"
                    .into();
        }
    }
    Some(status)
}

fn record_exit(status: &mut Observed, exit: &ExitRecord) {
    status.at = i64::try_from(exit.ended_at_ms).unwrap_or(status.at);
    status.out_of_memory = exit.out_of_memory;
    status.interrupted = exit.cause == ExitCause::Lost;
    let text = match exit.cause {
        ExitCause::Code(code) => {
            status.exit_code = Some(code);
            format!("exited with code {code}")
        }
        ExitCause::Signal(signal) => {
            status.signal = Some(signal);
            format!("terminated by signal {signal}")
        }
        ExitCause::Lost => "exited with an unknown status".into(),
    };
    status.message = match exit.message.as_str() {
        "" => text,
        message => message.into(),
    };
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn exit(cause: ExitCause, out_of_memory: bool) -> ExitRecord {
        ExitRecord {
            cause,
            out_of_memory,
            stopped_by_host: false,
            ended_at_ms: 7,
            message: String::new(),
        }
    }

    #[test]
    fn task_counts_as_interrupted_only_if_the_system_stopped_it() {
        let exited = |cause| TaskLifecycleEvent::Exited {
            exit: exit(cause, false),
            stop_requested: false,
        };
        for (event, expected) in [
            (exited(ExitCause::Code(1)), false),
            (exited(ExitCause::Signal(9)), false),
            (exited(ExitCause::Lost), true),
            (
                TaskLifecycleEvent::Unhealthy {
                    reason: String::new(),
                },
                true,
            ),
        ] {
            let status = apply_event(&assigned(0), &event, 1).expect("the task terminates");
            assert_eq!(status.interrupted, expected, "{event:?}");
        }
    }

    #[test]
    fn exit_cause_determines_the_terminal_state_of_a_task() {
        let cases = [
            (ExitCause::Code(0), false, false, State::Complete),
            (ExitCause::Code(0), true, false, State::Failed),
            (ExitCause::Code(1), false, false, State::Failed),
            (ExitCause::Signal(9), true, false, State::Failed),
            (ExitCause::Signal(15), false, true, State::Shutdown),
            (ExitCause::Code(143), false, true, State::Shutdown),
            (ExitCause::Lost, false, false, State::Failed),
        ];
        for (cause, out_of_memory, was_stopped, expected) in cases {
            let event = TaskLifecycleEvent::Exited {
                exit: exit(cause.clone(), out_of_memory),
                stop_requested: was_stopped,
            };
            assert_eq!(
                next_state(State::Running, &event),
                Some(expected),
                "{cause:?} stop_requested={was_stopped}"
            );
        }
    }

    #[test]
    fn task_stopped_by_the_host_is_reported_as_shut_down_regardless_of_its_exit_code() {
        for cause in [ExitCause::Code(0), ExitCause::Code(1), ExitCause::Signal(9)] {
            let exit = ExitRecord {
                stopped_by_host: true,
                ..exit(cause, false)
            };
            assert_eq!(exit_state(&exit, false), State::Shutdown, "{exit:?}");
        }
    }

    #[test]
    fn task_lost_in_a_host_reboot_is_reported_as_shut_down_and_not_as_failed() {
        assert_eq!(
            next_state(State::Running, &TaskLifecycleEvent::Vanished),
            Some(State::Shutdown)
        );
    }

    #[test]
    fn final_task_status_keeps_exit_details() {
        let running = apply_event(&assigned(1), &TaskLifecycleEvent::Running { pid: 42 }, 2).expect("runs");
        let event = TaskLifecycleEvent::Exited {
            exit: exit(ExitCause::Signal(9), true),
            stop_requested: false,
        };
        let ended = apply_event(&running, &event, 9).expect("ends");
        assert_eq!(
            (ended.signal, ended.out_of_memory, ended.pid, ended.at),
            (Some(9), true, 42, 7)
        );
        assert_eq!(ended.message, "terminated by signal 9");
        assert_eq!(
            apply_event(&ended, &TaskLifecycleEvent::Vanished, 10),
            None,
            "a terminal state is final"
        );
    }

    fn any_event() -> impl Strategy<Value = TaskLifecycleEvent> {
        prop_oneof![
            Just(TaskLifecycleEvent::Preparing),
            Just(TaskLifecycleEvent::Ready),
            Just(TaskLifecycleEvent::Starting),
            Just(TaskLifecycleEvent::Running { pid: 1 }),
            (-2..3i32, any::<bool>()).prop_map(|(code, was_stopped)| TaskLifecycleEvent::Exited {
                exit: exit(ExitCause::Code(code), false),
                stop_requested: was_stopped
            }),
            Just(TaskLifecycleEvent::Rejected { reason: "no".into() }),
            Just(TaskLifecycleEvent::Canceled),
            Just(TaskLifecycleEvent::Vanished),
        ]
    }

    proptest! {
        #[test]
        fn task_state_only_advances_until_it_is_terminal(events in proptest::collection::vec(any_event(), 0..12)) {
            let mut status = assigned(0);
            for event in events {
                if let Some(next) = apply_event(&status, &event, 5) {
                    prop_assert!(status.state() < State::Complete);
                    prop_assert!(next.state > status.state);
                    status = next;
                }
            }
        }
    }

    #[test]
    fn status_from_the_future_does_not_keep_later_ones_in_the_future() {
        for (before_ms, expected_ms) in [(1_500, 1_500), (86_400_000, 1_000)] {
            let status = apply_event(
                &assigned(before_ms),
                &TaskLifecycleEvent::Running { pid: 42 },
                1_000,
            );
            assert_eq!(status.map(|status| status.at), Some(expected_ms));
        }
    }
}
