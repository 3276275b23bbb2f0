//! Sends a request with a single response to a worker, through the manager that has the worker's session.

use std::time::Duration;

use bulkhead_proto::NodeId;
use bulkhead_proto::wire::node_query::Query;
use bulkhead_proto::wire::node_report::Report;
use bulkhead_proto::wire::{LogRequest, LogUp, NodeQuery};
use futures::StreamExt as _;
use tokio::time::timeout;

use crate::api::control::ControlService;
use crate::api::control::workloads::logs::{WORKER_UNREACHABLE, WorkerLogClient as _};

/// Number of workers that one request queries concurrently.
pub(crate) const MAX_CONCURRENT_QUERIES: usize = 64;
/// Time limit for a worker's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

impl ControlService {
    /// Returns a worker's report, or the reason why it is unavailable. The report is the worker's own claim, and is
    /// limited only by the maximum size of a message.
    pub(crate) async fn query_worker(&self, node: NodeId, query: Query) -> Result<Report, String> {
        let request = LogRequest {
            query: Some(NodeQuery { query: Some(query) }),
            ..Default::default()
        };
        let report = self.first_response(node, &request).await?.report;
        report
            .and_then(|report| report.report)
            .ok_or_else(|| "the worker sent no report; upgrade it".to_owned())
    }

    /// Returns the first message with which a worker responds to `request`, or the reason why there is none.
    pub(crate) async fn first_response(&self, node: NodeId, request: &LogRequest) -> Result<LogUp, String> {
        let response = async {
            let parts = self.open(node, request).await;
            match parts.ok_or(WORKER_UNREACHABLE)?.next().await {
                Some(Ok(part)) if part.error.is_empty() => Ok(part),
                Some(Ok(part)) => Err(part.error),
                Some(Err(_)) | None => Err("the connection to the worker was closed".to_owned()),
            }
        };
        let response = timeout(RESPONSE_TIMEOUT, response).await;
        response.unwrap_or_else(|_| Err("the worker did not respond in time".into()))
    }
}
