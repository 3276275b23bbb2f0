//! Reports a replica in a crash loop, with which a command fails long before its timeout.

use std::time::Duration;

use bulkhead_proto::wire::{FailingReplica, ListItem, LogsRequest, LogsResponse, Task, TaskState};
use futures::{Stream, StreamExt as _};
use tokio::time::{sleep, timeout};
use tonic::Status;

use crate::connection::{ApiConnection, Control};
use crate::error::{ClientError, Code};
use crate::task;
use crate::traffic::fetch_denial_hints;
use crate::{Frontend, text};

/// Number of log lines shown for a failed task.
const LOG_TAIL_LINES: u64 = 5;
/// Time limit for fetching the last log lines of a failed task. It is enough for its worker to find another manager.
const LOG_TAIL_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before an incomplete log is requested again.
const LOG_RETRY_DELAY: Duration = Duration::from_millis(300);

/// Returns ` on NODE`, or an empty string for an unscheduled task.
pub(super) fn on_node(task: &ListItem) -> String {
    match task.node_name.as_str() {
        "" => String::new(),
        node => format!(" on {node}"),
    }
}

/// Reports the last log lines of a failing replica, and returns the error with which the command fails.
pub(super) async fn report(
    failing: &FailingReplica,
    connection: &mut ApiConnection,
    service: &str,
    frontend: &mut dyn Frontend,
) -> ClientError {
    let last = Box::new(failing.task.clone().unwrap_or_default());
    let id = last.of::<Task>().map_or(&[][..], |task| &task.id);
    show_last_lines(connection, id, &task::title(&last), frontend).await;
    for hint in fetch_denial_hints(connection, service).await {
        frontend.info(&hint);
    }
    let (reason, help) = (reason(failing, &last), help(failing, &last, service));
    ClientError::new(Code::CrashLoop, format!("service {service}"), reason, help)
}

/// Reports the last log lines of the task `id`, if it has any.
pub(super) async fn show_last_lines(
    connection: &mut ApiConnection,
    id: &[u8],
    title: &str,
    frontend: &mut dyn Frontend,
) {
    let mut lines = Vec::new();
    let _late = timeout(LOG_TAIL_TIMEOUT, last_lines(connection, id, &mut lines)).await;
    if !lines.is_empty() {
        frontend.info(&format!("last log lines of {title}:\n  {}", lines.join("\n  ")));
    }
}

fn reason(failing: &FailingReplica, last: &ListItem) -> String {
    let times = match failing.exit_count {
        0 | 1 => String::new(),
        times => format!(" {times} times"),
    };
    let (title, node, reason) = (task::title(last), on_node(last), task::reason(last));
    let outcome = if has_state(last, TaskState::Rejected) {
        "failed to start"
    } else {
        "exited"
    };
    format!("{title} {outcome}{times}, most recently{node}: {reason}")
}

fn has_state(item: &ListItem, state: TaskState) -> bool {
    item.of::<Task>().is_some_and(|task| task.state() == state)
}

fn help(failing: &FailingReplica, last: &ListItem, service: &str) -> String {
    let next = match (failing.will_restart, has_state(last, TaskState::Complete)) {
        (true, true) => {
            "if the task is meant to exit, set 'deploy.mode: replicated-job', or create the service with '--mode job'"
        }
        (false, true) => {
            "deploy a fix, or run it again with 'bulkhead service restart'; if the task is meant to exit, set \
             'deploy.mode: replicated-job' or run 'bulkhead service update --mode job', which need feature version 2"
        }
        (true, false) => "the task is restarted until you update or remove the service",
        (false, false) => {
            "the task will not be restarted: deploy a fix, or run it again with 'bulkhead service restart'"
        }
    };
    if has_state(last, TaskState::Rejected) {
        return next.to_owned(); // it has no log
    }
    format!("'bulkhead service logs {service}' shows its full log; {next}")
}

/// Fetches a task's last log lines until they are complete, or the request is rejected.
async fn last_lines(connection: &mut ApiConnection, task: &[u8], lines: &mut Vec<String>) {
    let request = LogsRequest {
        task: text::id(task),
        tail: Some(LOG_TAIL_LINES),
        ..Default::default()
    };
    while let Ok(stream) = connection.query("the log", request.clone(), Control::logs).await {
        if read_lines(stream, lines).await {
            return;
        }
        sleep(LOG_RETRY_DELAY).await;
    }
}

/// Replaces `lines` with those of a log stream. Returns whether they are complete.
async fn read_lines(
    mut stream: impl Stream<Item = Result<LogsResponse, Status>> + Unpin,
    lines: &mut Vec<String>,
) -> bool {
    lines.clear();
    while let Some(response) = stream.next().await {
        match response {
            Ok(response) if response.incomplete_task_ids.is_empty() => {
                lines.extend(response.lines.iter().map(task::printable_line));
            }
            Ok(_) | Err(_) => return false,
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::object::IntoObject as _;
    use bulkhead_proto::wire::LogLine;

    use super::*;

    #[tokio::test]
    async fn log_is_incomplete_if_its_worker_or_its_manager_is_lost() {
        let line = LogsResponse {
            lines: vec![LogLine {
                text: "no such table".into(),
                ..Default::default()
            }],
            ..Default::default()
        };
        let worker_is_lost = LogsResponse {
            incomplete_task_ids: vec![vec![7; 16]],
            ..Default::default()
        };
        let mut lines = Vec::new();
        for (end, is_complete) in [
            (Some(Ok(worker_is_lost)), false),
            (Some(Err(Status::unavailable("the manager is lost"))), false),
            (None, true),
        ] {
            let stream = futures::stream::iter([Ok(line.clone())].into_iter().chain(end));
            assert_eq!(read_lines(stream, &mut lines).await, is_complete);
            assert_eq!(lines, ["no such table"]);
        }
    }

    #[test]
    fn task_that_has_failed_for_good_is_not_advised_to_restart_always() {
        let advice = help(&FailingReplica::default(), &ListItem::default(), "migrate");
        assert!(advice.contains("deploy a fix"), "{advice}");
        assert!(!advice.contains("restart: always"), "{advice}");
    }

    #[test]
    fn rejected_task_has_neither_an_exit_nor_a_log() {
        let mut task = Task::default();
        task.status.get_or_insert_default().set_state(TaskState::Rejected);
        let last = ListItem {
            object: Some(task.into_object()),
            ..Default::default()
        };
        let failing = FailingReplica::default();
        let (cause, advice) = (reason(&failing, &last), help(&failing, &last, "web"));
        assert!(cause.contains("failed to start"), "{cause}");
        assert!(!advice.contains("service logs"), "{advice}");
    }

    #[test]
    fn server_that_has_exited_for_good_is_told_how_to_start_and_what_a_job_mode_needs() {
        let mut task = Task::default();
        task.status.get_or_insert_default().set_state(TaskState::Complete);
        let last = ListItem {
            object: Some(task.into_object()),
            ..Default::default()
        };
        let advice = help(&FailingReplica::default(), &last, "web");
        for expected in ["service restart", "--mode job", "feature version 2"] {
            assert!(advice.contains(expected), "{advice}");
        }
    }
}
