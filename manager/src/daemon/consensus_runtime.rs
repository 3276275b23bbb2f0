//! The async runtime on which Raft and the connections from other managers run. It has its own threads, so a
//! heartbeat never waits for a user's or a worker's request, for signing, or for the scheduler.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;

use bulkhead_platform::net::{ListeningSocket, NetworkListener, Stream};
use futures::future::BoxFuture;
use tokio::runtime::{Builder, Handle, Runtime};

/// Number of threads for consensus. One can apply a large entry while the other handles heartbeats.
const THREADS: usize = 2;

/// A handle to the separate async runtime that runs Raft. The default value uses the caller's runtime
/// instead, which simulations require.
#[derive(Debug, Clone, Default)]
pub struct ConsensusRuntime(Option<Handle>);

/// A guard that stops the threads of the consensus runtime when it is dropped.
pub(super) struct ConsensusThreads(Option<Runtime>);

impl Drop for ConsensusThreads {
    fn drop(&mut self) {
        // Dropping a runtime blocks, which an async task must not do.
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

impl ConsensusRuntime {
    /// Starts the runtime's threads.
    pub(super) fn start() -> io::Result<(Self, ConsensusThreads)> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(THREADS)
            .thread_name("consensus")
            .enable_all()
            .build()?;
        Ok((
            Self(Some(runtime.handle().clone())),
            ConsensusThreads(Some(runtime)),
        ))
    }

    /// Polls `future` in the current async task. The tasks that it spawns and the sockets that it opens
    /// belong to the separate runtime for Raft.
    pub(super) async fn enter<F: Future>(self, future: F) -> F::Output {
        let mut future = pin!(future);
        poll_fn(|context| {
            let _entered = self.0.as_ref().map(Handle::enter);
            future.as_mut().poll(context)
        })
        .await
    }

    /// Makes the Raft runtime poll the sockets that `listener` accepts. This must be decided at accept time,
    /// because a socket cannot move to another runtime once the TLS handshake has shown that the client is a
    /// manager.
    pub(super) fn register(&self, listener: NetworkListener) -> NetworkListener {
        let runtime = self.clone();
        NetworkListener(Box::new(ConsensusRuntimeListener { runtime, listener }))
    }
}

#[derive(Debug)]
struct ConsensusRuntimeListener {
    runtime: ConsensusRuntime,
    listener: NetworkListener,
}

impl ListeningSocket for ConsensusRuntimeListener {
    fn accept(&self) -> BoxFuture<'_, io::Result<(Stream, SocketAddr)>> {
        Box::pin(self.runtime.clone().enter(self.listener.0.accept()))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn raft_keeps_running_while_the_main_async_runtime_is_blocked() {
        let (runtime, _threads) = ConsensusRuntime::start().expect("the threads start");
        let (sender, receiver) = std::sync::mpsc::sync_channel(1);
        let spawn = async { drop(tokio::spawn(async move { sender.send(()) })) };
        runtime.enter(spawn).await;
        // This blocks the only thread of the test's runtime.
        assert_eq!(receiver.recv_timeout(Duration::from_secs(30)), Ok(()));
    }
}
