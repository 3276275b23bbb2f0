//! Closes the connections of clients that have fallen silent.
//!
//! A machine that loses power or is cut off closes none of its connections. Their streams would stay open, and with them
//! the commands, copies and locks at the other end of each relay. Closing the connection ends all of them, whether the
//! client is a worker, another manager or a user. The clients detect a silent manager with their own pings.
//!
//! The server's pings only make an idle client send something. Their timeout cannot decide, because on a slow link a ping
//! or its response waits behind the data that was sent before it. Any progress counts instead.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

/// Time without a request or data from a client after which the server pings it.
pub(super) const PING_INTERVAL: Duration = Duration::from_secs(3);
/// Timeout of a ping. It is longer than any limit on silence.
pub(super) const PING_TIMEOUT: Duration = Duration::from_secs(3_600);

/// A server's end of a connection, which fails once the client has made no progress for too long.
pub(super) struct SilenceLimitedStream<S, L> {
    stream: S,
    /// Returns the limit, which follows a cluster setting.
    limit: L,
    last_progress: Instant,
    is_write_blocked: bool,
    /// TLS has its own buffer, so a write can succeed while a flush is blocked.
    is_flush_blocked: bool,
    next_check: Pin<Box<Sleep>>,
}

impl<S, L: Fn() -> Duration> SilenceLimitedStream<S, L> {
    pub(super) fn new(stream: S, limit: L) -> Self {
        Self {
            stream,
            limit,
            last_progress: Instant::now(),
            is_write_blocked: false,
            is_flush_blocked: false,
            next_check: Box::pin(sleep(Duration::ZERO)),
        }
    }

    /// Returns an error once the client has been silent for the limit.
    fn poll_silence<T>(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
        loop {
            ready!(self.next_check.as_mut().poll(cx));
            let now = Instant::now();
            // A manager that was itself paused or overloaded has sent no pings, and may not have seen the responses yet.
            if now > self.next_check.deadline() + PING_INTERVAL {
                self.last_progress = now;
            }
            let deadline = self.last_progress + (self.limit)();
            if now >= deadline {
                let error = io::Error::new(io::ErrorKind::TimedOut, "the client stopped responding");
                return Poll::Ready(Err(error));
            }
            // The limit may be lowered in the meantime.
            self.next_check.as_mut().reset(deadline.min(now + PING_INTERVAL));
        }
    }

    /// Records the outcome of a write or a flush. Only one that had to wait shows progress, because the buffers accept
    /// other data even if the client is gone.
    fn after_output<T>(
        &mut self,
        cx: &mut Context<'_>,
        had_to_wait: bool,
        outcome: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if outcome.is_pending() {
            return self.poll_silence(cx);
        }
        if had_to_wait {
            self.last_progress = Instant::now();
        }
        outcome
    }

    fn after_write(
        &mut self,
        cx: &mut Context<'_>,
        written: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        let had_to_wait = std::mem::replace(&mut self.is_write_blocked, written.is_pending());
        self.after_output(cx, had_to_wait, written)
    }
}

impl<S: AsyncRead + Unpin, L: Fn() -> Duration + Unpin> AsyncRead for SilenceLimitedStream<S, L> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let read = Pin::new(&mut this.stream).poll_read(cx, into);
        if read.is_pending() {
            return this.poll_silence(cx);
        }
        this.last_progress = Instant::now();
        read
    }
}

impl<S: AsyncWrite + Unpin, L: Fn() -> Duration + Unpin> AsyncWrite for SilenceLimitedStream<S, L> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = Pin::new(&mut this.stream).poll_write(cx, bytes);
        this.after_write(cx, written)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = Pin::new(&mut this.stream).poll_write_vectored(cx, parts);
        this.after_write(cx, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let flushed = Pin::new(&mut this.stream).poll_flush(cx);
        let had_to_wait = std::mem::replace(&mut this.is_flush_blocked, flushed.is_pending());
        this.after_output(cx, had_to_wait, flushed)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let closed = Pin::new(&mut this.stream).poll_shutdown(cx);
        this.after_output(cx, false, closed)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
    use tokio::time::timeout;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(20);
    const BUFFER_BYTES: usize = 64;

    /// Returns the server's and the client's end of a connection.
    fn connect() -> (impl AsyncRead + AsyncWrite + Unpin, DuplexStream) {
        let (server, client) = duplex(BUFFER_BYTES);
        (SilenceLimitedStream::new(server, || LIMIT), client)
    }

    #[tokio::test(start_paused = true)]
    async fn silent_client_is_dropped_although_the_kernel_accepts_writes() {
        let (mut server, _client) = connect();
        assert!(timeout(LIMIT * 3 / 4, server.read_u8()).await.is_err());
        server.write_u8(0).await.expect("the buffer has room");
        let read = timeout(LIMIT / 2, server.read_u8()).await;
        let error = read
            .expect("the limit has passed")
            .expect_err("the client is silent");
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test(start_paused = true)]
    async fn silent_client_is_dropped_while_the_server_only_writes() {
        let (mut server, _client) = connect();
        let written = timeout(LIMIT * 2, server.write_all(&[0; 2 * BUFFER_BYTES])).await;
        let error = written
            .expect("the limit has passed")
            .expect_err("the client is silent");
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test(start_paused = true)]
    async fn pause_of_the_server_does_not_count_as_silence() {
        let (mut server, _client) = connect();
        assert!(timeout(LIMIT / 2, server.read_u8()).await.is_err());
        sleep(LIMIT * 2).await;
        assert!(timeout(LIMIT / 2, server.read_u8()).await.is_err());
        let read = timeout(LIMIT, server.read_u8()).await;
        read.expect("the limit has passed")
            .expect_err("the client is silent");
    }

    #[tokio::test(start_paused = true)]
    async fn slow_client_is_kept_while_it_sends_or_receives() {
        let (mut server, mut client) = connect();
        let slow = async {
            for _ in 0..8 {
                sleep(LIMIT / 2).await;
                client.write_u8(0).await?;
            }
            for _ in 0..8 {
                sleep(LIMIT / 2).await;
                client.read_exact(&mut [0; BUFFER_BYTES]).await?;
            }
            io::Result::Ok(())
        };
        let served = async {
            server.read_exact(&mut [0; 8]).await?;
            server.write_all(&[0; 8 * BUFFER_BYTES]).await
        };
        tokio::try_join!(slow, served).expect("the client makes progress");
    }
}
