//! The handler for `GET /services/{id}/logs` and `GET /tasks/{id}/logs`.

use std::collections::BTreeMap;

use bulkhead_client::connection::{ApiConnection, Control};
use bulkhead_client::error::from_status;
use bulkhead_docker_api::logs::{self, LogSource};
use bulkhead_docker_api::{Body, DockerObject, QueryParameters};
use bulkhead_proto::wire::{LogLine, LogsRequest, LogsResponse, Task};
use futures::StreamExt as _;
use tonic::Status;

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
    let encode = move |response: Result<LogsResponse, Status>| {
        let error = error_frame(&response);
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
        let lines = response.iter().flat_map(|response| &response.lines);
        lines.flat_map(encode_line).chain(error).collect()
    };
    let lines = connection.query("logs", request, Control::logs).await?;
    Ok(super::streaming_body(lines.map(Ok), encode))
}

/// Returns the frame that tells the client that lines are missing, or nothing if `response` does not say so.
fn error_frame(response: &Result<LogsResponse, Status>) -> Vec<u8> {
    match response {
        Ok(response) if response.incomplete_task_ids.is_empty() => Vec::new(),
        Ok(response) => {
            let tasks: Vec<String> = response
                .incomplete_task_ids
                .iter()
                .map(|id| text::id(id))
                .collect();
            logs::encode_error(&format!(
                "the logs of these tasks are unavailable: {}",
                tasks.join(", ")
            ))
        }
        Err(status) => logs::encode_error(from_status(status, "logs").reason()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incomplete_log_ends_with_an_error_frame() {
        let incomplete = LogsResponse {
            incomplete_task_ids: vec![vec![7; 16]],
            ..Default::default()
        };
        for response in [Ok(incomplete), Err(Status::unavailable("no quorum"))] {
            let frame = error_frame(&response);
            assert_eq!((frame[0], usize::from(frame[7])), (3, frame.len() - 8));
        }
        assert!(error_frame(&Ok(LogsResponse::default())).is_empty());
    }
}
