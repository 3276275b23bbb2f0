//! `service logs`: what the tasks of a service wrote, from every node that can be reached.

use std::collections::BTreeMap;
use std::time::Duration;

use bulkhead_proto::selector::SHORT_ID_CHARS;
use bulkhead_proto::text::printable;
use bulkhead_proto::wire::{Listed, LogLine, LogsRequest, LogsResponse, Task};
use clap::Args;
use regex::Regex;
use serde_json::json;

use crate::app::App;
use crate::connection::{Connection, Control, Effect, Patience};
use crate::output::{Format, json_line, text};
use crate::quantity::{Since, since};
use crate::refusal::{Exit, Refusal, from_status};
use crate::task;

/// Flags of `service logs`.
#[derive(Debug, Args)]
pub(crate) struct Logs {
    /// The service's name or id; the first 12 characters of an id are enough
    service: String,
    #[command(flatten)]
    lines: Lines,
}

/// Flags of `stack logs`.
#[derive(Debug, Args)]
pub(crate) struct OfStack {
    /// Its name
    stack: String,
    #[command(flatten)]
    lines: Lines,
}

/// Which lines, and how they are shown.
#[derive(Debug, Args)]
struct Lines {
    /// Only of this task: its number, like 2, its name, like web.2, or the beginning of its id
    #[arg(long, value_name = "TASK")]
    task: Option<String>,
    /// Keeps printing new lines as they are written
    #[arg(short, long)]
    follow: bool,
    /// Only the last lines of each task
    #[arg(short = 'n', long, value_name = "LINES")]
    tail: Option<u64>,
    /// Only lines written after this: a duration like 10m, or a time like 2026-01-31T12:00:00Z
    #[arg(long, value_name = "WHEN", value_parser = since)]
    since: Option<Since>,
    /// Only lines written before this
    #[arg(long, value_name = "WHEN", value_parser = since, conflicts_with = "follow")]
    until: Option<Since>,
    /// Only lines in which this regular expression is found
    #[arg(long, value_name = "PATTERN")]
    grep: Option<Regex>,
    /// Shows when each line was written
    #[arg(short, long)]
    timestamps: bool,
}

pub(super) async fn run(logs: Logs, app: &mut App<'_>) -> Result<Exit, Refusal> {
    follow(logs.service, String::new(), logs.lines, app).await
}

/// The same of all services of a stack.
pub(crate) async fn of_stack(logs: OfStack, app: &mut App<'_>) -> Result<Exit, Refusal> {
    follow(String::new(), logs.stack, logs.lines, app).await
}

/// Prints the lines of a service or of a stack; the other name is empty.
async fn follow(service: String, stack: String, logs: Lines, app: &mut App<'_>) -> Result<Exit, Refusal> {
    let mut connection = app.connect()?;
    let place = match &*stack {
        "" => format!("service {service}"),
        stack => format!("stack {stack}"),
    };
    let since = logs.since.map_or(0, |since| since.before(text::now_ms()));
    let until = logs.until.map_or(i64::MAX, |until| until.before(text::now_ms()));
    let wanted = |line: &LogLine, titles: &BTreeMap<Vec<u8>, String>| {
        let has = |pattern: &Regex| pattern.is_match(&String::from_utf8_lossy(&line.text));
        let is_its = |task: &String| means(task, &line.task_id, titles.get(&line.task_id));
        line.at < until && logs.grep.as_ref().is_none_or(has) && logs.task.as_ref().is_none_or(is_its)
    };
    let mut request = LogsRequest {
        follow: logs.follow,
        tail: logs.tail,
        since,
        service,
        stack,
        ..Default::default()
    };
    let mut titles = titles(&mut connection, &request).await?;
    let patience = Patience {
        attempt: Duration::from_secs(30),
        ..Patience::default()
    };
    loop {
        let logs_of = async |mut control: Control| control.logs(request.clone()).await;
        let mut stream = connection.call(Effect::Read, patience, &place, logs_of).await?;
        let broken = loop {
            let answer = tokio::select! {
                biased;
                _ = tokio::signal::ctrl_c() => return Ok(Exit::Interrupted),
                answer = stream.message() => answer,
            };
            let mut answer = match answer {
                Ok(Some(answer)) => answer,
                Ok(None) => return Ok(Exit::Done),
                Err(status) => break status,
            };
            if answer.lines.iter().any(|it| !titles.contains_key(&it.task_id)) {
                titles.extend(self::titles(&mut connection, &request).await?);
            }
            if let Some(newest) = answer.lines.iter().map(|line| line.at).max() {
                request.since = request.since.max(newest + 1);
            }
            answer.lines.retain(|line| wanted(line, &titles));
            show(app, &answer, &titles, logs.timestamps)?;
        };
        // What follows a broken stream starts after the last line that came.
        if !logs.follow {
            return Err(from_status(&broken, &place));
        }
        request.tail = None;
        tokio::time::sleep(crate::wait::POLL).await;
    }
}

/// Whether a task is meant, which is called so: `web.2@worker-1`.
fn means(wanted: &str, id: &[u8], title: Option<&String>) -> bool {
    let name = title.and_then(|it| it.split('@').next()).unwrap_or_default();
    let slot = name.rsplit('.').next().unwrap_or_default();
    let is_id = wanted.len() >= SHORT_ID_CHARS && text::id(id).starts_with(wanted);
    wanted == name || wanted == slot || is_id
}

/// What people call the tasks.
async fn titles(connection: &mut Connection, of: &LogsRequest) -> Result<BTreeMap<Vec<u8>, String>, Refusal> {
    let tasks = connection.list(super::tasks(&of.service)).await?;
    let title = |t: &Listed| {
        let id = t.of::<Task>()?.id.clone();
        Some((id, format!("{}@{}", task::title(t), t.node_name)))
    };
    Ok(tasks.iter().filter_map(title).collect())
}

fn show(
    app: &mut App<'_>,
    answer: &LogsResponse,
    titles: &BTreeMap<Vec<u8>, String>,
    timestamps: bool,
) -> Result<(), Refusal> {
    let format = app.global.format.unwrap_or(Format::Table);
    let resolve = !app.global.no_resolve;
    let mut out = String::new();
    for line in &answer.lines {
        let id = text::id(&line.task_id);
        let title = titles.get(&line.task_id).filter(|_| resolve).cloned();
        out.push_str(&render(line, &title.unwrap_or(id), timestamps, format));
    }
    for missing in &answer.missing {
        app.say(&format!("not shown: {}", printable(missing)));
    }
    app.print(&out)
}

fn render(line: &LogLine, title: &str, timestamps: bool, format: Format) -> String {
    let content = String::from_utf8_lossy(&line.text);
    if format != Format::Table {
        let stream = if line.stderr { "stderr" } else { "stdout" };
        let value = json!({
            "task": title, "task_id": text::id(&line.task_id), "at": text::time(line.at),
            "stream": stream, "text": content.trim_end_matches('\n'),
        });
        return json_line(&value);
    }
    let at = match text::time(line.at) {
        serde_json::Value::String(time) if timestamps => format!("{time} "),
        _ => String::new(),
    };
    format!("{at}{} | {}\n", printable(title), printable_line(line))
}

/// The text of a line without its end. A task may write what a terminal would obey; it is shown, not obeyed.
pub(super) fn printable_line(line: &LogLine) -> String {
    printable(String::from_utf8_lossy(&line.text).trim_end_matches(['\r', '\n']))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_is_meant_by_its_number_name_or_id() {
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
            assert_eq!(means(wanted, &[7; 16], Some(&title)), expected, "{wanted}");
        }
    }

    #[test]
    fn a_line_says_who_and_obeys_nothing() {
        let line = LogLine {
            task_id: vec![0; 16],
            at: 1_000,
            stderr: true,
            text: b"hi \x1b[2J\n".to_vec(),
        };
        assert_eq!(
            render(&line, "web.1@w1", false, Format::Table),
            "web.1@w1 | hi \\u{1b}[2J\n"
        );
        assert!(render(&line, "web.1@w1", true, Format::Table).starts_with("1970-01-01T00:00:01Z web.1@w1"));
        let json: serde_json::Value =
            serde_json::from_str(&render(&line, "web.1@w1", false, Format::Jsonl)).expect("an object");
        assert_eq!(
            (&json["stream"], &json["text"]),
            (&json!("stderr"), &json!("hi \u{1b}[2J"))
        );
    }
}
