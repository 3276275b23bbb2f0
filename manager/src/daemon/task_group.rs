//! A group of named background tasks that stop together. The owner is notified if one exits early.

use std::future::Future;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// Time that tasks have to exit after cancellation.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Background tasks that stop together.
#[derive(Debug)]
pub(crate) struct BackgroundTaskSet {
    stop: CancellationToken,
    running: JoinSet<&'static str>,
}

impl BackgroundTaskSet {
    /// Creates an empty group whose tasks are canceled by `stop`.
    pub(crate) fn new(stop: CancellationToken) -> Self {
        BackgroundTaskSet {
            stop,
            running: JoinSet::new(),
        }
    }

    /// Returns the group's cancellation token.
    pub(crate) fn stop_token(&self) -> CancellationToken {
        self.stop.clone()
    }

    /// Spawns a task that is expected to run until it is canceled.
    pub(crate) fn spawn(&mut self, name: &'static str, work: impl Future<Output = ()> + Send + 'static) {
        self.running.spawn(async move {
            work.await;
            name
        });
    }

    /// Waits for a task to exit unexpectedly, and returns its name or panic message.
    pub(crate) async fn wait_for_early_exit(&mut self) -> String {
        match self.running.join_next().await {
            Some(Ok(name)) => name.to_owned(),
            Some(Err(error)) => error.to_string(),
            None => std::future::pending().await, // the group is empty
        }
    }

    /// Cancels all tasks, waits up to 5 s for them, and aborts the rest.
    pub(crate) async fn shutdown(mut self) {
        self.stop.cancel();
        let all = async { while self.running.join_next().await.is_some() {} };
        if timeout(DRAIN_TIMEOUT, all).await.is_err() {
            tracing::warn!("background tasks did not stop in time");
        }
        self.running.shutdown().await;
    }
}
