//! Sends a request with a single response to a worker, through the manager that has the worker's session.

use std::time::Duration;

use bulkhead_proto::NodeId;
use bulkhead_proto::wire::node_query::Query;
use bulkhead_proto::wire::node_report::Report;
use bulkhead_proto::wire::{LogRequest, LogUp, NodeQuery, RelayLogsRequest};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::timeout;
use tonic::Streaming;

use crate::context::ManagerContext;
use crate::images::PeerManagerChannels as _;
use crate::replication::peers;

/// Number of workers that one request queries concurrently.
pub(crate) const MAX_CONCURRENT_QUERIES: usize = 64;
/// Time limit for a worker's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for another manager to report whether it has the worker's session.
const RELAY_TIMEOUT: Duration = Duration::from_secs(2);
/// The reason shown to a client when a worker cannot be reached.
pub(crate) const WORKER_UNREACHABLE: &str = "the worker is not connected to any reachable manager";

impl ManagerContext {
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
            let parts = self.sessions.logs(&self.replica.state(), node, request.clone());
            let first = match parts {
                Some(mut parts) => parts.next().await.map(Ok),
                None => {
                    self.relay_request(node, request)
                        .await
                        .ok_or(WORKER_UNREACHABLE)?
                        .next()
                        .await
                }
            };
            match first {
                Some(Ok(part)) if part.error.is_empty() => Ok(part),
                Some(Ok(part)) => Err(part.error),
                Some(Err(_)) | None => Err("the connection to the worker was closed".to_owned()),
            }
        };
        let response = timeout(RESPONSE_TIMEOUT, response).await;
        response.unwrap_or_else(|_| Err("the worker did not respond in time".into()))
    }

    /// Sends `request` through the other manager that has the worker's session. The managers are asked concurrently, so that
    /// one that does not respond delays nothing.
    pub(crate) async fn relay_request(&self, node: NodeId, request: &LogRequest) -> Option<Streaming<LogUp>> {
        let mut relays = FuturesUnordered::new();
        for (_, channel) in self.sessions.peers()?.for_relays().others() {
            let request = RelayLogsRequest {
                request: Some(request.clone()),
                node_id: node.to_wire(),
            };
            relays.push(
                async move { timeout(RELAY_TIMEOUT, peers::client(channel).relay_logs(request)).await },
            );
        }
        while let Some(response) = relays.next().await {
            if let Ok(Ok(parts)) = response {
                return Some(parts.into_inner());
            }
        }
        None
    }
}
