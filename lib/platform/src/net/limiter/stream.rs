//! A TCP stream whose kernel buffers count against its connection, also after it is closed.
//!
//! The kernel keeps the undelivered data of a closed socket for minutes, and charges it to the process. A peer that does
//! not read could pile up such sockets, so a socket stays open and counted until its data is delivered.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use rustix::net::{Shutdown, shutdown, sockopt};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::time::sleep;

use super::socket::send_queue_bytes;
use super::{ConnectionPermit, Resources};

/// The size of a send queue that is left to the kernel. It covers an unacknowledged FIN.
const NEGLIGIBLE_BYTES: usize = 4 << 10;
/// Time for which the peer of a closed stream may accept no data. The kernel allows a closed socket about as long.
const DELIVERY_TIMEOUT_MS: u32 = 120_000;
/// The kernel has no event for an empty send queue, so it is checked at intervals that double between these limits.
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(20);
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// A TCP stream that counts against a connection until it is dropped and its data is delivered.
#[derive(Debug)]
pub struct WatchedStream {
    stream: TcpStream,
    permit: Arc<ConnectionPermit>,
}

impl WatchedStream {
    /// Counts the kernel's buffers of `stream` against `permit`.
    pub fn new(stream: TcpStream, permit: &Arc<ConnectionPermit>) -> Self {
        permit.watch_socket(&stream);
        Self {
            stream,
            permit: Arc::clone(permit),
        }
    }

    /// Returns the underlying stream.
    pub fn get_ref(&self) -> &TcpStream {
        &self.stream
    }

    /// Makes the stream send a reset and discard its data when it is dropped.
    pub fn abort(&self) {
        reset_on_close(&self.stream);
    }

    /// Delivers the `queued_bytes` as another connection of the same client. Returns `None` if there is no room for it.
    fn deliver_in_background(&self, queued_bytes: usize) -> Option<()> {
        let cost = Resources {
            descriptors: 1,
            bytes: queued_bytes,
        };
        let permit = self.permit.admit_another(cost)?;
        let socket = self.stream.as_fd().try_clone_to_owned().ok()?;
        shutdown(&socket, Shutdown::Both).ok()?;
        sockopt::set_tcp_user_timeout(&socket, DELIVERY_TIMEOUT_MS).ok()?;
        permit.watch_socket(&socket);
        Handle::try_current().ok()?.spawn(deliver(socket, permit));
        Some(())
    }
}

impl Drop for WatchedStream {
    fn drop(&mut self) {
        let queued_bytes = send_queue_bytes(self.stream.as_fd());
        if queued_bytes > NEGLIGIBLE_BYTES
            && sockopt::socket_linger(&self.stream) != Ok(Some(Duration::ZERO))
            && self.deliver_in_background(queued_bytes).is_none()
        {
            self.abort();
        }
    }
}

/// Holds `socket` until its send queue is empty, or resets it if the limiter closes `permit` first.
async fn deliver(socket: OwnedFd, permit: Arc<ConnectionPermit>) {
    let delivered = async {
        let mut interval = MIN_CHECK_INTERVAL;
        while send_queue_bytes(socket.as_fd()) > NEGLIGIBLE_BYTES {
            sleep(interval).await;
            interval = MAX_CHECK_INTERVAL.min(interval * 2);
        }
    };
    Arc::clone(&permit).run_until_closed(delivered).await;
    if permit.is_closed() {
        reset_on_close(&socket);
    }
}

fn reset_on_close(socket: &impl AsFd) {
    let _ = sockopt::set_socket_linger(socket, Some(Duration::ZERO)); // fails only if it is not a socket
}

impl AsyncRead for WatchedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, into)
    }
}

impl AsyncWrite for WatchedStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpListener;
    use tokio::time::timeout;

    use super::*;
    use crate::net::limiter::{Client, ConnectionLimiter};

    #[tokio::test]
    async fn undelivered_data_of_a_closed_stream_counts_until_it_is_read_or_discarded() {
        for is_evicted in [false, true] {
            let capacity = Resources {
                descriptors: 10,
                bytes: 1 << 30,
            };
            let limiter = ConnectionLimiter::new("test", capacity);
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
            let address = listener.local_addr().expect("an address");
            let sender = TcpStream::connect(address).await.expect("a connection");
            let (mut receiver, _) = listener.accept().await.expect("a connection");
            sender.writable().await.expect("an open socket");
            let chunk = vec![0_u8; 64 << 10];
            let sent_bytes: usize = std::iter::from_fn(|| sender.try_write(&chunk).ok()).sum();

            let permit = limiter.admit(Client::default(), Resources::connections(1));
            drop(WatchedStream::new(sender, &permit.expect("room")));
            assert_eq!(limiter.used().descriptors, 1);
            assert!(limiter.used().bytes > NEGLIGIBLE_BYTES);
            if is_evicted {
                assert!(limiter.evict_one());
                sleep(MIN_CHECK_INTERVAL).await; // lets the spawned task run
            }
            let received_bytes = receiver.read_to_end(&mut Vec::new()).await.ok();
            assert_eq!(received_bytes, (!is_evicted).then_some(sent_bytes));
            let released = async {
                while limiter.used() != Resources::default() {
                    sleep(MIN_CHECK_INTERVAL).await;
                }
            };
            let released = timeout(Duration::from_secs(60), released).await;
            released.expect("the socket is closed");
        }
    }
}
