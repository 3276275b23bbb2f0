//! Applies a connection limiter to a listener and to its streams.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::sleep;

use super::{Client, ConnectionLimiter, ConnectionPermit, Resources};
use crate::net::{NetworkListener, Stream};

/// Delay before accepting again when the process is out of file descriptors.
pub const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(20);

/// A listener for unauthenticated clients, with a limit on its open connections. At the limit, a new connection closes
/// the oldest connection of the address that has the most. The caller must give each connection a deadline.
#[derive(Debug)]
pub struct LimitedListener {
    listener: NetworkListener,
    limiter: ConnectionLimiter,
}

impl LimitedListener {
    /// Limits `listener` to `max_connections` open connections. It appears in the log as `name`.
    pub fn new(name: &'static str, listener: NetworkListener, max_connections: usize) -> Self {
        let limiter = ConnectionLimiter::new(name, Resources::connections(max_connections));
        Self { listener, limiter }
    }

    /// Returns the next connection and its source address.
    pub async fn accept(&self) -> (Stream, SocketAddr) {
        loop {
            match self.listener.0.accept().await {
                Ok((stream, address)) => {
                    let client = Client::default().replaceable().at(address.ip());
                    if let Some(permit) = self.limiter.admit(client, Resources::connections(1)) {
                        return (Box::new(RemotelyClosableStream { stream, permit }), address);
                    }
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

/// Returns whether the error affects only one connection, so that accepting can continue immediately
/// (accept(2)).
pub fn is_per_connection_error(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};
    matches!(
        error.kind(),
        ConnectionAborted | ConnectionRefused | ConnectionReset
    )
}

/// A stream whose reads and writes fail once the connection limiter has closed the connection.
#[derive(Debug)]
pub struct RemotelyClosableStream {
    pub stream: Stream,
    pub permit: Arc<ConnectionPermit>,
}

impl RemotelyClosableStream {
    /// Returns the stream, or an error if the connection limiter has closed the connection.
    fn open(&mut self, cx: &Context<'_>) -> io::Result<Pin<&mut Stream>> {
        match self.permit.poll_closed(cx) {
            Poll::Ready(()) => Err(io::ErrorKind::ConnectionAborted.into()),
            Poll::Pending => Ok(Pin::new(&mut self.stream)),
        }
    }
}

impl AsyncRead for RemotelyClosableStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = buffer.filled().len();
        ready!(this.open(cx)?.poll_read(cx, buffer))?;
        if buffer.filled().len() > before {
            this.permit.record_activity();
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for RemotelyClosableStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.get_mut().open(cx)?.poll_write(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().open(cx)?.poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().open(cx)?.poll_shutdown(cx)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().open(cx)?.poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}
