//! Serves a manager's log requests and queries. The worker responds to each request on a separate stream, until the
//! manager closes that stream.

use super::budget::LogRateLimiter;
use crate::logs;
use crate::session::{PendingQuery, StatsReply};
use bulkhead_launcher_client::LauncherClient;
use bulkhead_proto::wire::dispatcher_client::DispatcherClient;
use bulkhead_proto::{TaskId, limits, wire};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::Channel;

/// Maximum number of concurrent log streams per node.
const MAX_STREAMS: usize = 64;
/// Maximum time to wait for the proxy's traffic statistics, or for the report that a query requests.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// Capacity of a log stream's send queue. If the client stops reading, the full queue blocks the worker's log
/// reader, but never the task that writes the log.
const SEND_QUEUE_CAPACITY: usize = 2;

/// State shared by the log streams of one session.
#[derive(Debug)]
pub(super) struct LogStreams {
    pub(super) runtime: LauncherClient,
    pub(super) stats_requests: mpsc::Sender<StatsReply>,
    pub(super) queries: mpsc::Sender<PendingQuery>,
    pub(super) rate_limiter: LogRateLimiter,
}

impl LogStreams {
    /// Serves one request from the manager to read task logs. `others` is the number of log streams that are
    /// already open.
    pub(super) async fn serve(
        self: Arc<Self>,
        request: wire::LogRequest,
        others: usize,
        manager: Channel,
    ) -> Result<(), Status> {
        let mut client = DispatcherClient::new(manager);
        if let Some(query) = &request.query {
            let part = match self.report(query.clone()).await {
                Ok(report) => wire::LogUp {
                    report: Some(report),
                    ..log_message(&request, Vec::new(), "")
                },
                Err(reason) => log_message(&request, Vec::new(), &reason),
            };
            return client.push_logs(tokio_stream::once(part)).await.map(drop);
        }
        if request.traffic_stats {
            let part = self.traffic_stats(&request).await;
            return client.push_logs(tokio_stream::once(part)).await.map(drop);
        }
        let (up, parts) = mpsc::channel(SEND_QUEUE_CAPACITY);
        let read = async move {
            // The first message identifies the stream, so that the manager sees the end even of an empty log.
            let last = match up.send(log_message(&request, Vec::new(), "")).await {
                Err(_) => return,
                Ok(()) if others >= MAX_STREAMS => {
                    let reason =
                        format!("this node is already streaming {MAX_STREAMS} logs; try again later");
                    log_message(&request, Vec::new(), &reason)
                }
                Ok(()) => tokio::select! {
                    biased;
                    () = up.closed() => return,
                    last = self.send_lines(&request, &up) => last,
                },
            };
            drop(up.send(last).await); // the client may have disconnected
        };
        // The response arrives after `read` drops its sender, or earlier if the client disconnects.
        let (response, ()) = tokio::join!(client.push_logs(ReceiverStream::new(parts)), read);
        response.map(drop)
    }

    /// Returns the report that a query requests, or the reason why there is none.
    async fn report(&self, query: wire::NodeQuery) -> Result<wire::NodeReport, String> {
        let query = query
            .query
            .ok_or("the worker does not know this query; upgrade it")?;
        let (reply, response) = oneshot::channel();
        let report = async {
            self.queries.send((query, reply)).await.ok()?;
            response.await.ok()
        };
        let report = timeout(REPORT_TIMEOUT, report).await.ok().flatten();
        let report = report.ok_or("the worker is busy or shutting down; try again")??;
        Ok(wire::NodeReport { report: Some(report) })
    }

    /// Returns this node's traffic statistics in a single message.
    async fn traffic_stats(&self, request: &wire::LogRequest) -> wire::LogUp {
        let (reply, response) = oneshot::channel();
        let stats = async {
            self.stats_requests.send(reply).await.ok()?;
            response.await.ok()
        };
        match timeout(REPORT_TIMEOUT, stats).await {
            Ok(Some(traffic)) => wire::LogUp {
                stats: traffic,
                ..log_message(request, Vec::new(), "")
            },
            Ok(None) | Err(_) => log_message(request, Vec::new(), "the node's proxy is not running"),
        }
    }

    /// Sends the requested lines until the log ends or the stream closes. Returns the last message of the stream.
    async fn send_lines(&self, request: &wire::LogRequest, up: &mpsc::Sender<wire::LogUp>) -> wire::LogUp {
        let task = match TaskId::try_from(&request.task_id[..]) {
            Ok(task) => task,
            Err(error) => return log_message(request, Vec::new(), &error.to_string()),
        };
        let send = |mut lines: Vec<wire::LogLine>| async move {
            lines.iter_mut().for_each(|line| line.task_id = task.to_wire());
            let bytes = lines.iter().map(|line| line.text.len() + 32).sum();
            self.rate_limiter.acquire(bytes).await;
            up.send(log_message(request, lines, "")).await.is_ok()
        };
        let (error, complete) = match logs::read(&self.runtime, task, request, send).await {
            Ok(()) => (String::new(), true),
            Err(error) => (error.to_string(), error.is_absent()),
        };
        wire::LogUp {
            complete,
            ..log_message(request, Vec::new(), &error)
        }
    }
}

fn log_message(request: &wire::LogRequest, lines: Vec<wire::LogLine>, error: &str) -> wire::LogUp {
    wire::LogUp {
        stream: request.stream,
        lines,
        error: error.to_owned(),
        ..Default::default()
    }
}

const _: () = assert!(
    limits::CHUNK_BYTES * 2 + limits::MAX_LOG_LINE_BYTES < limits::MAX_MESSAGE_BYTES,
    "a batch of log lines must fit in one message"
);
