//! Follows the logs that a page shows, and keeps their latest lines.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use bulkhead_proto::wire::{LogsRequest, LogsResponse, Task, TaskState};
use tokio::time::{interval, sleep};

use super::{check_permission, with_deadline};
use crate::Control;
use crate::model::Snapshot;
use crate::problem::Problem;
use crate::query::{Answer, Logs, Query};
use crate::store::Store;

/// Maximum number of lines that are kept.
const MAX_LINES: usize = 500;
/// Length at which a line is truncated.
const MAX_LINE_BYTES: usize = 2_048;
/// Maximum number of unreadable sources that are kept.
const MAX_MISSING: usize = 20;
/// Minimum number of past lines that are requested from each task.
const MIN_TAIL: usize = 5;
/// Interval at which the dashboard checks whether the page is still open, and whether it has new tasks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Follows a log for as long as a page shows it.
pub(super) async fn follow(store: &Store, query: &Query, request: &LogsRequest) {
    let is_shown = || store.data().unused_for(query).is_zero();
    let mut is_denied = false;
    while is_shown() {
        let control = store.data().control.clone();
        if let Some(control) = control.filter(|_| !is_denied)
            && let Err(problem) = stream(store, control, query, request).await
        {
            is_denied = problem.is_denial();
            // The lines stay on the page during a failover.
            if is_denied || !matches!(store.data().answers.get(query), Some(Ok(_))) {
                store.change(|data| drop(data.answers.insert(query.clone(), Err(problem))));
            }
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Stores the lines of one stream. Returns when the page has closed, or when a task has started that the stream does not
/// include.
async fn stream(
    store: &Store,
    mut control: Control,
    query: &Query,
    request: &LogsRequest,
) -> Result<(), Problem> {
    check_permission(store, query)?;
    let tasks = started_tasks(&store.data().snapshot, request);
    let tail = (MAX_LINES / tasks.len().max(1)).max(MIN_TAIL);
    let following = LogsRequest {
        follow: true,
        tail: Some(tail as u64),
        ..request.clone()
    };
    let mut responses = with_deadline(control.logs(following)).await?;
    let mut seen = HashMap::new();
    update(store, query, |logs| {
        logs.missing.clear();
        seen = latest_times(logs);
    });
    let (mut checks, mut has_ended) = (interval(CHECK_INTERVAL), false);
    loop {
        tokio::select! {
            response = responses.message(), if !has_ended => match response? {
                Some(response) => update(store, query, |logs| append(logs, response, &seen)),
                None => has_ended = true,
            },
            _ = checks.tick() => {
                let data = store.data();
                if !data.unused_for(query).is_zero() || !started_tasks(&data.snapshot, request).is_subset(&tasks) {
                    return Ok(());
                }
            }
        }
    }
}

fn update(store: &Store, query: &Query, change: impl FnOnce(&mut Logs)) {
    store.change(|data| {
        let mut logs = match data.answers.remove(query) {
            Some(Ok(Answer::Logs(logs))) => logs,
            _ => Logs::default(),
        };
        change(&mut logs);
        data.answers.insert(query.clone(), Ok(Answer::Logs(logs)));
    });
}

/// Returns the IDs of the selected tasks that may have written something.
fn started_tasks(cluster: &Snapshot, request: &LogsRequest) -> BTreeSet<Vec<u8>> {
    let services = cluster.selected_services(&request.service, &request.stack);
    let tasks = services.flat_map(|service| cluster.tasks_of(service));
    let tasks = tasks.chain(cluster.by_id_text::<Task>(&request.task));
    let started = tasks.filter(|task| task.state() >= TaskState::Starting);
    started.map(|task| task.id.clone()).collect()
}

/// Returns the time of each task's latest line.
fn latest_times(logs: &Logs) -> HashMap<Vec<u8>, i64> {
    logs.lines
        .iter()
        .map(|(_, line)| (line.task_id.clone(), line.at))
        .collect()
}

/// Adds the lines of a response, except those that an earlier stream has delivered up to the times in `seen`.
fn append(logs: &mut Logs, response: LogsResponse, seen: &HashMap<Vec<u8>, i64>) {
    // A task without a kept line has been quiet since before the oldest kept line, unless it is new.
    let oldest = seen.values().min().filter(|_| logs.lines.len() == MAX_LINES);
    for mut line in response.lines {
        if seen
            .get(&line.task_id)
            .or(oldest)
            .is_some_and(|at| line.at <= *at)
        {
            continue;
        }
        if line.text.len() > MAX_LINE_BYTES {
            line.text = [&line.text[..MAX_LINE_BYTES], "…".as_bytes()].concat();
        }
        let number = logs.lines.back().map_or(0, |(number, _)| number + 1);
        logs.lines.push_back((number, line));
    }
    logs.lines.drain(..logs.lines.len().saturating_sub(MAX_LINES));
    logs.missing.extend(response.missing);
    logs.missing.truncate(MAX_MISSING);
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::LogLine;

    use super::*;

    fn response(task: u8, times: std::ops::Range<i64>, bytes: usize) -> LogsResponse {
        let line = |at| LogLine {
            task_id: vec![task],
            at,
            stderr: false,
            text: vec![b'x'; bytes],
            position: 0,
        };
        LogsResponse {
            lines: times.map(line).collect(),
            missing: vec!["unreachable".to_owned(); 50],
            ..Default::default()
        }
    }

    #[test]
    fn flood_of_long_log_lines_uses_bounded_memory() {
        let mut logs = Logs::default();
        append(&mut logs, response(1, 0..2_000, 10_000), &HashMap::new());
        assert_eq!((logs.lines.len(), logs.missing.len()), (MAX_LINES, MAX_MISSING));
        assert!(
            logs.lines
                .iter()
                .all(|(_, line)| line.text.len() < MAX_LINE_BYTES + 4)
        );
        assert_eq!(
            logs.lines.back().map(|(number, line)| (*number, line.at)),
            Some((1_999, 1_999))
        );
    }

    #[test]
    fn reopened_log_repeats_no_line_and_includes_new_tasks() {
        let mut logs = Logs::default();
        append(&mut logs, response(1, 0..3, 1), &HashMap::new());
        let seen = latest_times(&logs);
        append(&mut logs, response(1, 0..4, 1), &seen);
        append(&mut logs, response(2, 1..2, 1), &seen);
        let lines = Vec::from_iter(logs.lines.iter().map(|(_, line)| (line.task_id[0], line.at)));
        assert_eq!(lines, [(1, 0), (1, 1), (1, 2), (1, 3), (2, 1)]);
    }
}
