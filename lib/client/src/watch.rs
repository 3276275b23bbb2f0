//! Follows the changes of the cluster's state, across failovers.

use std::time::Duration;

use bulkhead_proto::wire::{WatchRequest, WatchResponse};
use tonic::Streaming;

use crate::ClientError;
use crate::connection::{ApiConnection, Control};

/// Delay before a closed stream is opened again.
const REOPEN_DELAY: Duration = Duration::from_millis(200);

/// A watch that resumes where its last stream has ended, so that it neither misses nor repeats an event.
#[derive(Debug)]
pub struct Watch {
    connection: ApiConnection,
    request: WatchRequest,
    stream: Option<Streaming<WatchResponse>>,
}

impl Watch {
    /// Returns a watch, which starts with the first call of [`Self::next`].
    pub fn new(connection: ApiConnection, request: WatchRequest) -> Self {
        Self {
            connection,
            request,
            stream: None,
        }
    }

    /// Waits for the next response, which may have no events. It is cancel-safe.
    ///
    /// # Errors
    /// Fails if no manager can be reached, or with [`Code::Compacted`](crate::Code::Compacted) if the managers no longer
    /// store the next event.
    pub async fn next(&mut self) -> Result<WatchResponse, ClientError> {
        loop {
            let stream = match &mut self.stream {
                Some(stream) => stream,
                None => {
                    let opened = self
                        .connection
                        .query("events", self.request.clone(), Control::watch);
                    self.stream.insert(opened.await?)
                }
            };
            // A manager that stops or falls behind closes its streams.
            if let Ok(Some(response)) = stream.message().await {
                self.request.after = self.request.after.max(response.index);
                self.request.oldest &= self.request.after == 0;
                return Ok(response);
            }
            self.stream = None;
            self.connection.reset_endpoint();
            tokio::time::sleep(REOPEN_DELAY).await;
        }
    }
}
