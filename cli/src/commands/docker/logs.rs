//! The handler for `GET /services/{id}/logs` and `GET /tasks/{id}/logs`.

use std::collections::BTreeMap;

use bulkhead_client::connection::{ApiConnection, Control};
use bulkhead_docker_api::logs::{self, LogSource};
use bulkhead_docker_api::{Body, DockerObject, QueryParameters};
use bulkhead_proto::wire::{LogLine, LogsRequest, LogsResponse, Task};

use crate::error::CliError;
use crate::output::text;

/// Streams the existing log lines of a service or task, and also new lines if the query sets `follow`.
pub(super) async fn stream(
    connection: &mut ApiConnection,
    object: &DockerObject,
    query: QueryParameters,
) -> Result<Body, CliError> {
    let mut request = LogsRequest {
        follow: query.is_enabled("follow"),
        tail: query.option("tail").parse().ok(),
        since: query.time_ms("since").unwrap_or(0),
        ..Default::default()
    };
    let service_id = match object.as_task() {
        Some(task) => {
            request.task = object.id().to_owned();
            task.service_id.clone()
        }
        None => {
            request.service = object.id().to_owned();
            object.id().to_owned()
        }
    };
    let tasks = connection
        .list(crate::commands::service::tasks(&service_id))
        .await?;
    let tasks = tasks.iter().filter_map(|item| item.of::<Task>());
    let node_by_task: BTreeMap<_, _> = tasks
        .map(|task| (task.id.clone(), text::id(&task.node_id)))
        .collect();
    let encode = move |response: LogsResponse| {
        let encode_line = |line: &LogLine| {
            let node_id = node_by_task.get(&line.task_id).map_or("", String::as_str);
            logs::encode(
                line,
                LogSource {
                    service_id: &service_id,
                    node_id,
                },
                &query,
            )
        };
        response.lines.iter().flat_map(encode_line).collect()
    };
    let lines = connection.query("logs", request, Control::logs).await?;
    Ok(super::streaming_body(lines, encode))
}
