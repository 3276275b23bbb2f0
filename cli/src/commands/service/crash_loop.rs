//! Detects a replica in a crash loop, so that a command can fail long before its timeout.

use std::collections::BTreeSet;
use std::time::Duration;

use bulkhead_proto::object::task_template;
use bulkhead_proto::restart;
use bulkhead_proto::wire::{ListItem, LogsRequest, ServiceSpec, Task, TaskState};
use tokio::time::timeout;

use crate::client::connection::{ApiConnection, Control};
use crate::commands::traffic::fetch_denial_hints;
use crate::error::{CliError, Code};
use crate::output::{ProgressDisplay, text};
use crate::view::task;

/// Number of exits after which a replica is considered to be in a crash loop.
const CRASH_LOOP_EXITS: usize = 3;
/// Number of log lines shown for a failed task.
const LOG_TAIL_LINES: u64 = 5;
/// Time limit for fetching the last log lines of a failed task.
const LOG_TAIL_TIMEOUT: Duration = Duration::from_secs(3);

/// Whether a service replica has completed, keeps failing, or may still start.
#[derive(Debug, PartialEq)]
pub(super) enum ReplicaStartOutcome<'a> {
    /// The replica may still come up.
    Undecided,
    /// The replica completed successfully and will not be restarted.
    Done,
    /// The replica does not stay up.
    Failing(LastReplicaExit<'a>),
}

/// The most recent exit of a failing replica.
#[derive(Debug, PartialEq)]
pub(super) struct LastReplicaExit<'a> {
    last: &'a ListItem,
    exit_count: usize,
    /// Whether the cluster will restart the replica after this exit.
    will_restart: bool,
}

/// Returns whether a task exited on its own or was rejected.
pub(super) fn has_exited(task: &Task) -> bool {
    let state = task.status.as_ref().map(|status| status.state());
    matches!(
        state,
        Some(TaskState::Complete | TaskState::Failed | TaskState::Rejected)
    )
}

/// Returns whether a task matches `spec`.
pub(super) fn is_current(task: &ListItem, spec: &ServiceSpec) -> bool {
    task.spec
        .as_ref()
        .is_none_or(|task_spec| task_template(task_spec) == task_template(spec))
}

/// Returns ` on NODE`, or an empty string for an unscheduled task.
pub(super) fn on_node(task: &ListItem) -> String {
    match task.node_name.as_str() {
        "" => String::new(),
        node => format!(" on {node}"),
    }
}

/// Determines the outcome of one replica from its tasks, which are ordered oldest first. Only tasks that
/// match `spec` count. `before` holds the tasks that had already exited when the CLI command started.
pub(super) fn replica_outcome<'a>(
    attempts: &[(&'a Task, &'a ListItem)],
    spec: &ServiceSpec,
    before: &BTreeSet<Vec<u8>>,
) -> ReplicaStartOutcome<'a> {
    let counts = |(task, item): &(&Task, &ListItem)| has_exited(task) && is_current(item, spec);
    let exits: Vec<_> = attempts.iter().copied().filter(counts).collect();
    let (Some((task, last)), Some((newest, _))) = (exits.last().copied(), attempts.last()) else {
        return ReplicaStartOutcome::Undecided;
    };
    let status = task.status.clone().unwrap_or_default();
    let state = status.state();
    let goes_on = restart::should_restart(&status, task.restarts, &spec.restart.unwrap_or_default());
    let times = exits
        .iter()
        .filter(|(task, _)| !before.contains(&task.id))
        .count();
    let end = LastReplicaExit {
        last,
        exit_count: times,
        will_restart: goes_on,
    };
    match task.attempt == newest.attempt && !goes_on {
        true if state == TaskState::Complete => ReplicaStartOutcome::Done,
        true => ReplicaStartOutcome::Failing(end),
        false if times >= CRASH_LOOP_EXITS => ReplicaStartOutcome::Failing(end),
        false => ReplicaStartOutcome::Undecided,
    }
}

impl LastReplicaExit<'_> {
    /// Prints the task's last log lines, and returns the error with which the command fails.
    pub(super) async fn report(
        &self,
        connection: &mut ApiConnection,
        service: &str,
        progress: &mut ProgressDisplay<'_>,
    ) -> CliError {
        let title = task::title(self.last);
        let task = self.last.of::<Task>().cloned().unwrap_or_default();
        let mut lines = Vec::new();
        let _late = timeout(LOG_TAIL_TIMEOUT, last_lines(connection, &task.id, &mut lines)).await;
        if !lines.is_empty() {
            progress.note(&format!("last log lines of {title}:\n  {}", lines.join("\n  ")));
        }
        for hint in fetch_denial_hints(connection, service).await {
            progress.note(&hint);
        }
        let subject = format!("service {service}");
        CliError::new(Code::CrashLoop, subject, self.reason(), self.help(service))
    }

    fn reason(&self) -> String {
        let times = match self.exit_count {
            0 | 1 => String::new(),
            times => format!(" {times} times"),
        };
        let title = task::title(self.last);
        let reason = task::reason(self.last);
        let node = on_node(self.last);
        format!("{title} exited{times}, most recently{node}: {reason}")
    }

    fn help(&self, service: &str) -> String {
        let state = self.last.of::<Task>().and_then(|task| task.status.as_ref());
        let succeeded = state.is_some_and(|status| status.state() == TaskState::Complete);
        let next = match (self.will_restart, succeeded) {
            (true, true) => {
                "if the task is meant to exit, set 'restart: on-failure' (--restart-condition on-failure)"
            }
            (true, false) => "the task is restarted until you update or remove the service",
            (false, _) => {
                "the task will not be restarted: run it again with 'bulkhead service restart', or set \
                 'restart: always' (--restart-condition any)"
            }
        };
        format!("'bulkhead service logs {service}' shows its full log; {next}")
    }
}

/// Fetches a task's last log lines, ignoring errors.
async fn last_lines(connection: &mut ApiConnection, task: &[u8], lines: &mut Vec<String>) {
    let request = LogsRequest {
        task: text::id(task),
        tail: Some(LOG_TAIL_LINES),
        ..Default::default()
    };
    let Ok(mut stream) = connection.query("the log", request, Control::logs).await else {
        return;
    };
    while let Ok(Some(response)) = stream.message().await {
        lines.extend(response.lines.iter().map(super::logs::printable_line));
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::object::IntoObject as _;
    use bulkhead_proto::wire::{RestartCondition, RestartPolicy, TaskStatus};

    use super::*;

    /// Returns one task for each of the given states. All tasks belong to replica 1.
    fn attempts(states: &[TaskState]) -> Vec<ListItem> {
        let task = |(state, attempt): (&TaskState, u32)| ListItem {
            object: Some(
                Task {
                    id: vec![u8::try_from(attempt).expect("the number fits in a byte")],
                    slot: 1,
                    attempt,
                    restarts: attempt - 1,
                    status: Some(TaskStatus {
                        state: (*state).into(),
                        ..Default::default()
                    }),
                    ..Default::default()
                }
                .into_object(),
            ),
            ..Default::default()
        };
        states.iter().zip(1..).map(task).collect()
    }

    fn outcome<'a>(
        tasks: &'a [ListItem],
        spec: &ServiceSpec,
        before: &BTreeSet<Vec<u8>>,
    ) -> ReplicaStartOutcome<'a> {
        let attempts = tasks.iter().filter_map(|item| Some((item.of::<Task>()?, item)));
        replica_outcome(&attempts.collect::<Vec<_>>(), spec, before)
    }

    #[track_caller]
    fn check(condition: RestartCondition, max_attempts: u32, states: &[TaskState], expected: &str) {
        let spec = ServiceSpec {
            restart: Some(RestartPolicy {
                condition: condition.into(),
                max_attempts,
                ..Default::default()
            }),
            ..Default::default()
        };
        let tasks = attempts(states);
        let found = match outcome(&tasks, &spec, &BTreeSet::new()) {
            ReplicaStartOutcome::Undecided => "open".to_owned(),
            ReplicaStartOutcome::Done => "done".to_owned(),
            ReplicaStartOutcome::Failing(end) => format!("fails after {}", end.exit_count),
        };
        assert_eq!(found, expected, "{condition:?} {max_attempts} {states:?}");
    }

    #[test]
    fn repeated_task_exits_are_detected_as_a_crash_loop() {
        use RestartCondition::{Any, None, OnFailure};
        use TaskState::{Assigned, Complete, Failed, Lost, Rejected, Running, Shutdown};
        check(Any, 0, &[Failed, Failed, Running], "open");
        check(Any, 0, &[Failed, Rejected, Failed, Assigned], "fails after 3");
        check(Any, 0, &[Complete, Complete, Complete], "fails after 3");
        check(Any, 0, &[Lost, Shutdown, Lost, Shutdown, Running], "open");
        check(Any, 1, &[Failed, Failed], "fails after 2");
        check(None, 0, &[Failed], "fails after 1");
        check(None, 0, &[Complete], "done");
        check(OnFailure, 0, &[Failed, Complete], "done");
        check(None, 0, &[Lost, Running], "open");
    }

    #[test]
    fn crash_loop_detection_ignores_tasks_that_exited_before_the_cli_started_waiting() {
        let tasks = attempts(&[
            TaskState::Failed,
            TaskState::Failed,
            TaskState::Failed,
            TaskState::Running,
        ]);
        let before = BTreeSet::from([vec![1]]);
        assert_eq!(
            outcome(&tasks, &ServiceSpec::default(), &before),
            ReplicaStartOutcome::Undecided
        );
    }
}
