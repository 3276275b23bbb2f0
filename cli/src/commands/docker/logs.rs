//! Sends a service's logs in Docker's format: one frame for each line, marked as stdout or stderr.

use std::collections::BTreeMap;

use bulkhead_docker_api::{Body, Query};
use bulkhead_proto::wire::{LogLine, LogsRequest, LogsResponse, Task};
use serde_json::Value;

use crate::client::connection::{Connection, Control};
use crate::error::CliError;
use crate::output::text;

/// Streams the existing log lines of a service or task, and with `follow` also new ones.
pub(super) async fn follow(connection: &mut Connection, of: &Value, query: Query) -> Result<Body, CliError> {
    let id = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let mut request = LogsRequest {
        follow: query.is_on("follow"),
        tail: query.option("tail").parse().ok(),
        since: query.time_ms("since").unwrap_or(0),
        ..Default::default()
    };
    match of.get("ServiceID") {
        Some(_) => request.task = id(&of["ID"]),
        None => request.service = id(&of["ID"]),
    }
    let service = id(of.get("ServiceID").unwrap_or(&of["ID"]));
    let tasks = connection.list(crate::commands::service::tasks(&service)).await?;
    let tasks = tasks.iter().filter_map(|item| item.of::<Task>());
    let nodes: BTreeMap<_, _> = tasks
        .map(|task| (task.id.clone(), text::id(&task.node_id)))
        .collect();
    let frames = move |response: LogsResponse| {
        let framed = |line: &LogLine| {
            let node = nodes.get(&line.task_id).map_or("", String::as_str);
            frame(line, &query, &service, node)
        };
        response.lines.iter().flat_map(framed).collect()
    };
    let lines = connection.query("logs", request, Control::logs).await?;
    Ok(super::streaming_body(lines, frames))
}

/// Encodes a line as the query requests, or returns nothing if its stream was not requested. Clients look up
/// `service` and `node` by id.
fn frame(line: &LogLine, query: &Query, service: &str, node: &str) -> Vec<u8> {
    if !query.is_on(if line.stderr { "stderr" } else { "stdout" }) {
        return Vec::new();
    }
    let mut before = String::new();
    if query.is_on("timestamps") {
        before += text::time(line.at).as_str().unwrap_or("1970-01-01T00:00:00Z");
        before += " ";
    }
    if query.is_on("details") {
        let task = text::id(&line.task_id);
        before += &format!("com.docker.swarm.node.id={node},com.docker.swarm.service.id={service},");
        before += &format!("com.docker.swarm.task.id={task} ");
    }
    let content = [before.as_bytes(), &line.text, b"\n"].concat();
    let length = u32::try_from(content.len()).unwrap_or(u32::MAX).to_be_bytes();
    [&[1 + u8::from(line.stderr), 0, 0, 0], &length, &content[..]].concat()
}
