//! Serves a manager's requests for logs. The worker answers each request on a separate stream, until the
//! manager closes that stream.

use super::budget::Budget;
use crate::carrier::Counts;
use crate::logs;
use crate::runtime::Runtime;
use bulkhead_proto::{TaskId, limits, wire};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::Channel;
use wire::dispatcher_client::DispatcherClient;

/// Log streams of one node at once.
const STREAMS: usize = 64;
/// The proxy tells within this time what was called.
const COUNT: Duration = Duration::from_secs(3);
/// Parts that wait to be sent. A follower that does not read stops the reading of the file, not the task.
const PARTS: usize = 2;

/// What the log streams of one session share.
#[derive(Debug)]
pub(super) struct LogStreams {
    pub(super) runtime: Runtime,
    pub(super) count: mpsc::Sender<Counts>,
    pub(super) budget: Budget,
}

impl LogStreams {
    /// Answers a request of the manager behind this channel, while so many `others` are answered.
    pub(super) async fn serve(
        self: Arc<Self>,
        request: wire::LogRequest,
        others: usize,
        manager: Channel,
    ) -> Result<(), Status> {
        let mut client = DispatcherClient::new(manager);
        if request.calls {
            let part = self.calls(&request).await;
            return client.push_logs(tokio_stream::once(part)).await.map(drop);
        }
        let (up, parts) = mpsc::channel(PARTS);
        let read = async move {
            // The first message names the stream, so that the manager knows even of an empty log that it ended.
            let sent = match up.send(part(&request, Vec::new(), "")).await {
                Err(_) => return,
                Ok(()) if others >= STREAMS => {
                    Err(format!("this node already sends {STREAMS} logs; try again later"))
                }
                Ok(()) => tokio::select! {
                    biased;
                    () = up.closed() => return,
                    sent = self.send_lines(&request, &up) => sent,
                },
            };
            if let Err(reason) = sent {
                drop(up.send(part(&request, Vec::new(), &reason)).await); // whoever asked may have left
            }
        };
        // The answer comes once `read` has dropped its end, or earlier when nobody listens.
        let (answer, ()) = tokio::join!(client.push_logs(ReceiverStream::new(parts)), read);
        answer.map(drop)
    }

    /// What was called on this node, in one part.
    async fn calls(&self, request: &wire::LogRequest) -> wire::LogUp {
        let (counts, counted) = oneshot::channel();
        let asked = async {
            self.count.send(counts).await.ok()?;
            counted.await.ok()
        };
        match timeout(COUNT, asked).await {
            Ok(Some(calls)) => wire::LogUp {
                calls,
                ..part(request, Vec::new(), "")
            },
            Ok(None) | Err(_) => part(request, Vec::new(), "the node's proxy does not run now"),
        }
    }

    /// Sends what is asked for, to its end or until nobody takes it.
    async fn send_lines(
        &self,
        request: &wire::LogRequest,
        up: &mpsc::Sender<wire::LogUp>,
    ) -> Result<(), String> {
        let task = TaskId::try_from(&request.task_id[..]).map_err(|error| error.to_string())?;
        let send = |mut lines: Vec<wire::LogLine>| async move {
            lines.iter_mut().for_each(|line| line.task_id = task.to_wire());
            let bytes = lines.iter().map(|line| line.text.len() + 32).sum();
            self.budget.take(bytes).await;
            up.send(part(request, lines, "")).await.is_ok()
        };
        let read = logs::read(&self.runtime, task, request, send).await;
        read.map_err(|error| error.to_string())
    }
}

fn part(request: &wire::LogRequest, lines: Vec<wire::LogLine>, error: &str) -> wire::LogUp {
    wire::LogUp {
        stream: request.stream,
        lines,
        error: error.to_owned(),
        ..Default::default()
    }
}

const _: () = assert!(
    limits::CHUNK_BYTES * 2 + limits::LOG_LINE_BYTES < limits::MESSAGE_BYTES,
    "a part of a log fits a message"
);
