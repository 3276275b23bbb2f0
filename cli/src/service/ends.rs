//! Finds out whether a replica's program keeps ending, so that a command can fail long before its timeout.

use std::collections::BTreeSet;
use std::time::Duration;

use bulkhead_proto::object::tasks_of;
use bulkhead_proto::restart;
use bulkhead_proto::wire::{Listed, LogsRequest, ServiceSpec, Task, TaskState};
use tokio::time::timeout;

use crate::connection::{Connection, Control};
use crate::output::{Progress, text};
use crate::refusal::{Code, Refusal};
use crate::task;

/// After so many ends of its own a program is not expected to stay up.
const ENDS: usize = 3;
/// Lines that a program wrote last, as they are shown.
const LAST_LINES: u64 = 5;
/// They are worth waiting for so long.
const LAST_LINES_WAIT: Duration = Duration::from_secs(3);

/// What becomes of a replica.
#[derive(Debug, PartialEq)]
pub(super) enum Fate<'a> {
    /// It may run yet.
    Open,
    /// Its program did its work, and is not to be started again.
    Done,
    /// Its program does not stay up.
    Fails(End<'a>),
}

/// The last of several ends.
#[derive(Debug, PartialEq)]
pub(super) struct End<'a> {
    last: &'a Listed,
    times: usize,
    /// The cluster starts it again all the same.
    goes_on: bool,
}

/// Whether a task ended by itself.
pub(super) fn ended(task: &Task) -> bool {
    let state = task.status.as_ref().map(|it| it.state());
    matches!(
        state,
        Some(TaskState::Complete | TaskState::Failed | TaskState::Rejected)
    )
}

/// Whether a task is what this spec makes.
pub(super) fn is_current(task: &Listed, spec: &ServiceSpec) -> bool {
    task.spec.as_ref().is_none_or(|it| tasks_of(it) == tasks_of(spec))
}

/// ` on NODE`, or nothing for a task that has no node.
pub(super) fn on_node(task: &Listed) -> String {
    match task.node_name.as_str() {
        "" => String::new(),
        node => format!(" on {node}"),
    }
}

/// Judges the attempts of a slot at this spec, the newest last. Those of `before` had ended when the command began to look.
pub(super) fn fate<'a>(
    attempts: &[(&'a Task, &'a Listed)],
    spec: &ServiceSpec,
    before: &BTreeSet<Vec<u8>>,
) -> Fate<'a> {
    let counts = |(task, it): &(&Task, &Listed)| ended(task) && is_current(it, spec);
    let ends: Vec<_> = attempts.iter().copied().filter(counts).collect();
    let (Some((task, last)), Some((newest, _))) = (ends.last().copied(), attempts.last()) else {
        return Fate::Open;
    };
    let state = task.status.as_ref().map(|it| it.state()).unwrap_or_default();
    let goes_on = restart::follows(state, task.restarts, &spec.restart.unwrap_or_default());
    let times = ends.iter().filter(|(task, _)| !before.contains(&task.id)).count();
    let end = End { last, times, goes_on };
    match task.attempt == newest.attempt && !goes_on {
        true if state == TaskState::Complete => Fate::Done,
        true => Fate::Fails(end),
        false if times >= ENDS => Fate::Fails(end),
        false => Fate::Open,
    }
}

impl End<'_> {
    /// Why the command ends. What the program wrote last is shown before.
    pub(super) async fn refusal(
        &self,
        connection: &mut Connection,
        service: &str,
        progress: &mut Progress<'_>,
    ) -> Refusal {
        let title = task::title(self.last);
        let task = self.last.of::<Task>().cloned().unwrap_or_default();
        let mut lines = Vec::new();
        let _late = timeout(LAST_LINES_WAIT, last_lines(connection, &task.id, &mut lines)).await;
        if !lines.is_empty() {
            progress.note(&format!("{title} wrote last:\n  {}", lines.join("\n  ")));
        }
        let place = format!("service {service}");
        Refusal::new(Code::DoesNotStay, place, self.why(), self.help(service))
    }

    fn why(&self) -> String {
        let times = match self.times {
            0 | 1 => String::new(),
            times => format!(" {times} times"),
        };
        let title = task::title(self.last);
        let reason = task::reason(self.last);
        let place = on_node(self.last);
        format!("{title} ended{times}, the last time{place}: {reason}")
    }

    fn help(&self, service: &str) -> String {
        let state = self.last.of::<Task>().and_then(|it| it.status.as_ref());
        let well = state.is_some_and(|it| it.state() == TaskState::Complete);
        let next = match (self.goes_on, well) {
            (true, true) => "if it is meant to exit, prevent restarts with '--restart-condition on-failure'",
            (true, false) => "it is started again until you change or remove it",
            (false, _) => {
                "it is not started again: 'bulkhead service update' gives it another image or command"
            }
        };
        format!("'bulkhead service logs {service}' shows all that it wrote; {next}")
    }
}

/// What a task wrote last, as far as it can be had.
async fn last_lines(connection: &mut Connection, task: &[u8], lines: &mut Vec<String>) {
    let request = LogsRequest {
        task: text::id(task),
        tail: Some(LAST_LINES),
        ..Default::default()
    };
    let Ok(mut stream) = connection.ask("the log", request, Control::logs).await else {
        return;
    };
    while let Ok(Some(answer)) = stream.message().await {
        lines.extend(answer.lines.iter().map(super::logs::printable_line));
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::object::IntoObject as _;
    use bulkhead_proto::wire::{RestartCondition, RestartPolicy, TaskStatus};

    use super::*;

    /// Attempts of slot 1, which ended or stand so.
    fn attempts(states: &[TaskState]) -> Vec<Listed> {
        let task = |(state, attempt): (&TaskState, u32)| Listed {
            object: Some(
                Task {
                    id: vec![u8::try_from(attempt).expect("few")],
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

    fn judged<'a>(tasks: &'a [Listed], spec: &ServiceSpec, before: &BTreeSet<Vec<u8>>) -> Fate<'a> {
        let attempts = tasks.iter().filter_map(|it| Some((it.of::<Task>()?, it)));
        fate(&attempts.collect::<Vec<_>>(), spec, before)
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
        let found = match judged(&tasks, &spec, &BTreeSet::new()) {
            Fate::Open => "open".to_owned(),
            Fate::Done => "done".to_owned(),
            Fate::Fails(end) => format!("fails after {}", end.times),
        };
        assert_eq!(found, expected, "{condition:?} {max_attempts} {states:?}");
    }

    #[test]
    fn a_program_that_ends_again_and_again_does_not_stay_up() {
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
    fn what_ended_before_does_not_count() {
        let tasks = attempts(&[
            TaskState::Failed,
            TaskState::Failed,
            TaskState::Failed,
            TaskState::Running,
        ]);
        let before = BTreeSet::from([vec![1]]);
        assert_eq!(judged(&tasks, &ServiceSpec::default(), &before), Fate::Open);
    }
}
