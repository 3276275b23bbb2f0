//! The launcher client of a proxy that outlives its launcher.
//!
//! Each launcher connects to the proxy's listening socket. A request waits while no launcher is connected, and is sent again if the launcher
//! exits without a response. That is safe because the proxy's requests are idempotent and carry no descriptors.

use super::{
    LauncherClient, LauncherConnection, MAX_IN_FLIGHT, QueuedLauncherRequest, RuntimeError, register,
};
use bulkhead_launcher_protocol::connection::SeqpacketConnection;
use futures::StreamExt as _;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::watch;
use tokio::time::{Duration, sleep};
use tokio_stream::wrappers::ReceiverStream;

/// The pause after a failed accept, which usually means that the process has too many open files.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

impl LauncherConnection {
    /// Returns a client that sends its requests to the launcher process that is currently connected to
    /// `listener`. The client does not deliver launcher events.
    pub fn reconnecting(listener: SeqpacketConnection) -> io::Result<Self> {
        let listener = register(listener)?;
        let disconnected = Arc::new(AtomicBool::new(true));
        let mut launcher = Self::in_process(|calls, _events| {
            let disconnected = disconnected.clone();
            async move {
                let current = watch::Sender::new(None);
                let forwarding = ReceiverStream::new(calls)
                    .for_each_concurrent(MAX_IN_FLIGHT, |call| forward(call, current.subscribe()));
                tokio::select! {
                    biased;
                    failed = accept_launchers(&listener, &current, &disconnected) => failed,
                    () = forwarding => Ok(()),
                }
            }
        });
        launcher.runtime.disconnected = disconnected;
        Ok(launcher)
    }
}

/// Accepts a connection from each new launcher process in turn, and publishes the connected launcher in `current`.
async fn accept_launchers(
    listener: &AsyncFd<SeqpacketConnection>,
    current: &watch::Sender<Option<LauncherClient>>,
    disconnected: &AtomicBool,
) -> io::Result<()> {
    loop {
        let launcher = match listener
            .async_io(Interest::READABLE, SeqpacketConnection::accept_root)
            .await
        {
            Ok(connection) => LauncherConnection::connected(connection)?,
            Err(error) => {
                tracing::warn!(%error, "could not accept a connection from the launcher");
                sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        current.send_replace(Some(launcher.runtime));
        disconnected.store(false, Ordering::Relaxed);
        let result = launcher.driver.await;
        disconnected.store(true, Ordering::Relaxed);
        current.send_replace(None);
        tracing::info!(
            error = result.err().map(tracing::field::display),
            "the launcher has disconnected; published ports stay open"
        );
    }
}

/// Sends a request to the connected launcher. If the launcher restarts before it responds, sends the request
/// again. Stops when a response arrives or the caller stops waiting.
async fn forward(mut call: QueuedLauncherRequest, mut current: watch::Receiver<Option<LauncherClient>>) {
    let response = async {
        loop {
            let runtime = current.borrow_and_update().clone();
            if let Some(runtime) = runtime {
                match runtime.call(call.request.clone(), Vec::new()).await {
                    Ok(reply) => return Some(Ok(reply)),
                    Err(RuntimeError::Rejected(error)) => return Some(Err(error)),
                    Err(
                        RuntimeError::Closed | RuntimeError::UnexpectedResponse | RuntimeError::Secrets(_),
                    ) => {}
                }
            }
            current.changed().await.ok()?;
        }
    };
    tokio::select! {
        biased;
        () = call.respond_to.closed() => {}
        response = response => {
            if let Some(response) = response {
                drop(call.respond_to.send(response)); // the caller may have stopped waiting
            }
        }
    }
}
