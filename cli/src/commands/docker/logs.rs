//! The handler for `GET /services/{id}/logs` and `GET /tasks/{id}/logs`.

use std::collections::BTreeMap;

use bulkhead_client::connection::{ApiConnection, Control, RequestSideEffect, RequestTimeouts};
use bulkhead_client::error::from_status;
use bulkhead_docker_api::logs::{self, LogSource};
use bulkhead_docker_api::{ApiError, Body, DockerObject, QueryParameters};
use bulkhead_proto::wire::{LogLine, LogsResponse, Task};
use futures::StreamExt as _;
use futures::stream::unfold;
use tonic::{Status, Streaming};

use crate::output::text;

/// Streams the existing log lines of a service or task, and also new lines if the query sets `follow`.
pub(super) async fn stream(
    connection: &mut ApiConnection,
    object: &DockerObject,
    query: QueryParameters,
) -> Result<Body, ApiError> {
    let mut request = logs::request(&query)?;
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
    let open = async |mut control: Control| {
        let response = control.logs(request.clone()).await;
        response.map(|response| response.map(|responses| (control, responses)))
    };
    let (control, responses) = connection
        .call(RequestSideEffect::Read, RequestTimeouts::default(), "logs", open)
        .await
        .map_err(super::api_error)?;
    let encoder = LogEncoder {
        control,
        responses,
        service_id,
        query,
        has_terminal: object.has_terminal(),
        node_by_task: BTreeMap::new(),
    };
    let frames = unfold(Box::new(encoder), |mut encoder| async move {
        Some((encoder.next_frames().await?, encoder))
    });
    Ok(super::streaming_body(frames.map(Ok), |frames: Vec<u8>| frames))
}

/// Converts a manager's log stream to Docker's.
struct LogEncoder {
    /// The manager that sends the logs, and therefore knows their tasks.
    control: Control,
    responses: Streaming<LogsResponse>,
    service_id: String,
    query: QueryParameters,
    has_terminal: bool,
    node_by_task: BTreeMap<Vec<u8>, String>,
}

impl LogEncoder {
    /// Returns the frames of the next response, or `None` at the end of the stream.
    async fn next_frames(&mut self) -> Option<Vec<u8>> {
        let response = self.responses.message().await.transpose()?;
        let lines: &[LogLine] = match &response {
            Ok(response) => &response.lines,
            Err(_) => &[],
        };
        let has_new_task = lines
            .iter()
            .any(|line| !self.node_by_task.contains_key(&line.task_id));
        if has_new_task {
            self.list_tasks().await;
        }
        let mut frames = Vec::new();
        for line in lines {
            // A task that has been removed meanwhile has no node, and is not looked up again.
            let source = LogSource {
                has_terminal: self.has_terminal,
                service_id: &self.service_id,
                node_id: self
                    .node_by_task
                    .entry(line.task_id.clone())
                    .or_default()
                    .as_str(),
            };
            frames.extend(logs::encode(line, source, &self.query));
        }
        frames.extend(error_frame(&response));
        Some(frames)
    }

    /// Records the nodes of the service's tasks. If that fails, lines are still sent, without their node.
    async fn list_tasks(&mut self) {
        let mut request = crate::commands::service::tasks(&self.service_id);
        while let Ok(page) = self.control.list_objects(request.clone()).await {
            let page = page.into_inner();
            for task in page.objects.iter().filter_map(|item| item.of::<Task>()) {
                if !task.node_id.is_empty() {
                    self.node_by_task.insert(task.id.clone(), text::id(&task.node_id));
                }
            }
            if page.next.is_empty() {
                return;
            }
            request.after = page.next;
        }
    }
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
