//! `service logs`: fetches the logs of a service's tasks from every reachable node.

use std::collections::BTreeMap;
use std::time::Duration;

use bulkhead_client::connection::{ApiConnection, Control, RequestSideEffect, RequestTimeouts};
use bulkhead_client::error::from_status;
use bulkhead_client::task::printable_line;
use bulkhead_proto::selector::SHORT_ID_CHARS;
use bulkhead_proto::text::printable;
use bulkhead_proto::wire::{ListItem, LogCursor, LogLine, LogsRequest, LogsResponse, Task};
use clap::Args;
use regex::Regex;
use serde::Serialize;

use crate::app::CliInvocation;
use crate::args::quantity::{PointInTime, since};
use crate::error::{CliError, Code, Exit};
use crate::output::text;
use crate::view::task;

/// Flags of `service logs`.
#[derive(Debug, Args)]
pub(crate) struct ServiceLogsArgs {
    /// The service's name or ID; the first 12 characters of an ID are enough
    service: String,
    #[command(flatten)]
    lines: LogOptions,
}

/// Flags of `stack logs`.
#[derive(Debug, Args)]
pub(crate) struct StackLogsArgs {
    /// Name of the stack
    stack: String,
    #[command(flatten)]
    lines: LogOptions,
}

/// Flags that filter and format log lines.
#[derive(Debug, Args)]
struct LogOptions {
    /// Show only this task: its slot, like 2, its name, like web.2, or a prefix of its ID
    #[arg(long, value_name = "TASK")]
    task: Option<String>,
    /// Follow log output
    #[arg(short, long)]
    follow: bool,
    /// Show only this many of the last lines of each task
    #[arg(short = 'n', long, value_name = "LINES")]
    tail: Option<u64>,
    /// Show only lines after this time: a duration like 10m, or a timestamp like 2026-01-31T12:00:00Z
    #[arg(long, value_name = "WHEN", value_parser = since)]
    since: Option<PointInTime>,
    /// Show only lines before this time
    #[arg(long, value_name = "WHEN", value_parser = since, conflicts_with = "follow")]
    until: Option<PointInTime>,
    /// Show only lines that match this regular expression
    #[arg(long, value_name = "PATTERN")]
    grep: Option<Regex>,
    /// Show timestamps
    #[arg(short, long)]
    timestamps: bool,
}

pub(super) async fn run(logs: ServiceLogsArgs, app: &mut CliInvocation<'_>) -> Result<Exit, CliError> {
    follow(logs.service, String::new(), logs.lines, app).await
}

/// Prints the logs of all services of a stack.
pub(crate) async fn of_stack(logs: StackLogsArgs, app: &mut CliInvocation<'_>) -> Result<Exit, CliError> {
    follow(String::new(), logs.stack, logs.lines, app).await
}

/// Prints the logs of a service or a stack. Only one of the two names is non-empty.
async fn follow(
    service: String,
    stack: String,
    logs: LogOptions,
    app: &mut CliInvocation<'_>,
) -> Result<Exit, CliError> {
    let mut connection = app.connect()?;
    let subject = match &*stack {
        "" => format!("service {service}"),
        stack => format!("stack {stack}"),
    };
    let since = logs.since.map_or(0, |since| since.resolve(text::now_ms()));
    let until = logs.until.map_or(i64::MAX, |until| until.resolve(text::now_ms()));
    let is_selected = |id: &[u8], titles: &BTreeMap<Vec<u8>, String>| {
        logs.task
            .as_ref()
            .is_none_or(|task| matches_task(task, id, titles.get(id)))
    };
    let wanted = |line: &LogLine, titles: &BTreeMap<Vec<u8>, String>| {
        let line_matches = |pattern: &Regex| pattern.is_match(&String::from_utf8_lossy(&line.text));
        line.at < until && logs.grep.as_ref().is_none_or(line_matches) && is_selected(&line.task_id, titles)
    };
    let mut request = LogsRequest {
        follow: logs.follow,
        tail: logs.tail,
        since,
        service,
        stack,
        ..Default::default()
    };
    app.start_stream();
    let mut titles = titles(&mut connection, &request).await?;
    let timeouts = RequestTimeouts {
        attempt: Duration::from_secs(30),
        ..RequestTimeouts::default()
    };
    let mut received: BTreeMap<Vec<u8>, LogCursor> = BTreeMap::new();
    // The lines from this time on are new. The nodes' clocks may be behind this machine's.
    let mut started_ms = text::now_ms();
    loop {
        // A manager of release 0.1 sends these lines again.
        let resumed = received.clone();
        let logs_of = async |mut control: Control| control.logs(request.clone()).await;
        let mut stream = connection
            .call(RequestSideEffect::Read, timeouts, &subject, logs_of)
            .await?;
        let broken = loop {
            let response = tokio::select! {
                biased;
                _ = tokio::signal::ctrl_c() => return Ok(Exit::Interrupted),
                response = stream.message() => response,
            };
            let mut response = match response {
                Ok(Some(response)) => response,
                Ok(None) => return Ok(Exit::Done),
                Err(status) => break status,
            };
            if response
                .lines
                .iter()
                .any(|line| !titles.contains_key(&line.task_id))
            {
                titles.extend(self::titles(&mut connection, &request).await?);
            }
            response.lines.retain(|line| {
                !resumed
                    .get(&line.task_id)
                    .is_some_and(|cursor| cursor.covers(line))
            });
            for line in &response.lines {
                received.entry(line.task_id.clone()).or_default().advance(line);
                started_ms = started_ms.min(line.at);
            }
            response.lines.retain(|line| wanted(line, &titles));
            show(app, &response, &titles, logs.timestamps)?;
            response.incomplete_task_ids.retain(|id| is_selected(id, &titles));
            if !response.incomplete_task_ids.is_empty() {
                return Err(incomplete_error(&subject, &response.incomplete_task_ids, &titles));
            }
        };
        // When following, reconnect and resume after the last line received from each task.
        if !logs.follow {
            return Err(from_status(&broken, &subject));
        }
        if request.tail.take() == Some(0) {
            request.since = request.since.max(started_ms);
        }
        request.after = received.values().cloned().collect();
        request.after.sort_by_key(|cursor| std::cmp::Reverse(cursor.at));
        request.after.truncate(LogCursor::MAX_PER_REQUEST);
        connection.reset_endpoint();
        tokio::time::sleep(crate::client::wait::POLL_INTERVAL).await;
    }
}

/// Returns the error for output that may lack lines of these tasks.
fn incomplete_error(subject: &str, tasks: &[Vec<u8>], titles: &BTreeMap<Vec<u8>, String>) -> CliError {
    let title = |id: &Vec<u8>| titles.get(id).cloned().unwrap_or_else(|| text::id(id));
    let tasks: Vec<String> = tasks.iter().map(title).collect();
    let reason = format!("the output may lack lines of {}", tasks.join(", "));
    let help =
        "try again when 'bulkhead node ls' shows their nodes as ready, or select another task with --task";
    CliError::new(Code::Unreadable, subject, reason, help)
}

/// Returns whether the selector `wanted` matches a task with this ID and a title like `web.2@worker-1`.
fn matches_task(wanted: &str, id: &[u8], title: Option<&String>) -> bool {
    let name = title
        .and_then(|title| title.split('@').next())
        .unwrap_or_default();
    let slot = name.rsplit('.').next().unwrap_or_default();
    let is_id = wanted.len() >= SHORT_ID_CHARS && text::id(id).starts_with(wanted);
    wanted == name || wanted == slot || is_id
}

/// Fetches the display names of the tasks, by ID.
async fn titles(
    connection: &mut ApiConnection,
    of: &LogsRequest,
) -> Result<BTreeMap<Vec<u8>, String>, CliError> {
    let tasks = connection.list(super::tasks(&of.service)).await?;
    let title = |t: &ListItem| {
        let id = t.of::<Task>()?.id.clone();
        Some((id, format!("{}@{}", task::title(t), t.node_name)))
    };
    Ok(tasks.iter().filter_map(title).collect())
}

fn show(
    app: &mut CliInvocation<'_>,
    response: &LogsResponse,
    titles: &BTreeMap<Vec<u8>, String>,
    timestamps: bool,
) -> Result<(), CliError> {
    let resolve = !app.global.no_resolve;
    for missing in &response.missing {
        app.info(&format!("not shown: {}", printable(missing)));
    }
    for line in &response.lines {
        let title = titles.get(&line.task_id).filter(|_| resolve).cloned();
        let title = title.unwrap_or_else(|| text::id(&line.task_id));
        app.show(
            || render(line, &title, timestamps),
            || LogEntry::new(line, &title),
        )?;
    }
    Ok(())
}

/// One line of a task's output.
#[derive(Serialize)]
struct LogEntry<'a> {
    task: &'a str,
    task_id: String,
    at: Option<String>,
    stream: &'static str,
    text: String,
}

impl<'a> LogEntry<'a> {
    fn new(line: &LogLine, task: &'a str) -> Self {
        Self {
            task,
            task_id: text::id(&line.task_id),
            at: timestamp(line),
            stream: if line.stderr { "stderr" } else { "stdout" },
            text: String::from_utf8_lossy(&line.text)
                .trim_end_matches('\n')
                .to_owned(),
        }
    }
}

/// Returns the time of a line in UTC. The fraction has a fixed width, so that timestamps sort as text.
fn timestamp(line: &LogLine) -> Option<String> {
    let time = jiff::Timestamp::from_millisecond(line.at).ok()?;
    Some(format!("{time:.3}"))
}

fn render(line: &LogLine, title: &str, timestamps: bool) -> String {
    let at = match timestamp(line) {
        Some(time) if timestamps => format!("{time} "),
        _ => String::new(),
    };
    format!("{at}{} | {}\n", printable(title), printable_line(line))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn logs_command_selects_a_task_by_replica_name_or_task_id() {
        let title = "shop_web.2@w1".to_owned();
        let id = text::id(&[7; 16]);
        for (wanted, expected) in [
            ("2", true),
            ("shop_web.2", true),
            (&id[..12], true),
            ("1", false),
            ("web", false),
            (&id[..3], false),
        ] {
            assert_eq!(matches_task(wanted, &[7; 16], Some(&title)), expected, "{wanted}");
        }
    }

    #[test]
    fn log_line_names_its_task_and_escapes_control_characters() {
        let line = LogLine {
            task_id: vec![0; 16],
            at: 1_000,
            stderr: true,
            text: b"hi \x1b[2J\n".to_vec(),
            position: 1,
        };
        assert_eq!(render(&line, "web.1@w1", false), "web.1@w1 | hi \\u{1b}[2J\n");
        assert!(render(&line, "web.1@w1", true).starts_with("1970-01-01T00:00:01.000Z web.1@w1"));
        let json = json!(LogEntry::new(&line, "web.1@w1"));
        assert_eq!(json["at"], "1970-01-01T00:00:01.000Z");
        assert_eq!(
            (&json["stream"], &json["text"]),
            (&json!("stderr"), &json!("hi \u{1b}[2J"))
        );
    }
}
