//! Applies the TLS server's connection limiter to a listener without TLS, whose clients are all unauthenticated.

use std::sync::Arc;

use bulkhead_platform::environment::Clock;
use bulkhead_platform::net::{ConnectionHandle, NetworkListener, Stream, TrackedStream};
use tokio::time::sleep;

use super::connection_limit::{ConnectionPool, TrackedConnection};
use super::server::{ACCEPT_RETRY_DELAY, is_per_connection_error};

/// A listener with a limit on its open connections. At the limit, a new connection closes the longest-idle
/// connection of the client that has the most. The caller must give each connection a deadline.
#[derive(Debug)]
pub struct PlaintextListener {
    listener: NetworkListener,
    connections: ConnectionPool,
    clock: Arc<dyn Clock>,
}

impl PlaintextListener {
    /// Limits `listener` to `max_connections` open connections.
    pub fn new(listener: NetworkListener, max_connections: usize, clock: Arc<dyn Clock>) -> Self {
        Self {
            listener,
            connections: ConnectionPool::new(max_connections),
            clock,
        }
    }

    /// Returns the next connection.
    pub async fn accept(&mut self) -> Stream {
        loop {
            match self.listener.0.accept().await {
                Ok((stream, address)) => {
                    let (handle, now) = (Arc::new(ConnectionHandle::default()), self.clock.monotonic());
                    let tracked = TrackedConnection::new(handle.clone(), address.ip(), now);
                    self.connections.insert(tracked, now);
                    return Box::new(TrackedStream { stream, handle });
                }
                Err(error) if is_per_connection_error(&error) => {}
                Err(error) => {
                    tracing::warn!(%error, "cannot accept connections; retrying");
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }
}
