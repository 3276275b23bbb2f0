//! Reads the TCP connection of a tunnel in large pieces.
//!
//! rustls reads 4 KiB at a time, so a bulk transfer would need four system calls for each TLS record.

use bulkhead_platform::net::limiter::{ConnectionPermit, MemoryReservation};
use bytes::{Buf as _, BytesMut};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::task::coop;
use tokio_util::io::poll_read_buf;

const BUFFER_BYTES: usize = 128 << 10;

/// A stream that reads ahead while more data is waiting than its reader takes at once. It has no buffer while it is
/// idle, or while it receives only small messages.
#[derive(Debug)]
pub(super) struct ReadAheadStream<S> {
    stream: S,
    /// The data that was read ahead. It has no capacity while reads bypass it.
    buffer: BytesMut,
    /// Whether a read has filled the reader's buffer since the stream last ran out of data.
    is_busy: bool,
    reservation: MemoryReservation,
}

impl<S> ReadAheadStream<S> {
    /// Wraps `stream`. The buffer counts against `permit`.
    pub(super) fn new(stream: S, permit: &Arc<ConnectionPermit>) -> Self {
        Self {
            stream,
            buffer: BytesMut::new(),
            is_busy: false,
            reservation: permit.reserve_state(0),
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ReadAheadStream<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if !this.is_busy {
            ready!(Pin::new(&mut this.stream).poll_read(cx, into))?;
            this.is_busy = into.remaining() == 0;
            return Poll::Ready(Ok(()));
        }
        if this.buffer.is_empty() {
            this.reservation.resize(BUFFER_BYTES);
            this.buffer.reserve(BUFFER_BYTES);
            if poll_read_buf(Pin::new(&mut this.stream), cx, &mut this.buffer)?.is_pending() {
                (this.buffer, this.is_busy) = (BytesMut::new(), false);
                this.reservation.resize(0);
                return Poll::Pending;
            }
        }
        // h2 reads until its transport is pending, so only tokio's budget makes it yield to other connections.
        ready!(coop::poll_proceed(cx)).made_progress();
        let length = this.buffer.len().min(into.remaining());
        into.put_slice(&this.buffer[..length]);
        this.buffer.advance(length);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ReadAheadStream<S> {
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
    use super::*;
    use crate::budget::testing::{large_budget, permit};
    use futures::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    #[tokio::test]
    async fn buffer_is_counted_during_a_burst_and_freed_when_the_stream_is_idle() {
        let budget = large_budget();
        let permit = permit(&budget);
        let idle_bytes = budget.limiter.used().bytes;
        let (mut sender, receiver) = tokio::io::duplex(1 << 20);
        let mut stream = ReadAheadStream::new(receiver, &permit);
        let mut piece = [0; 4 << 10];
        for (length, buffer_bytes) in [(64, 0), (BUFFER_BYTES + 10_000, BUFFER_BYTES), (64, 0)] {
            let sent: Vec<u8> = (0..=250).cycle().take(length).collect();
            sender.write_all(&sent).await.expect("the write succeeds");
            let mut received = Vec::<u8>::new();
            while received.len() < length {
                let read = stream.read(&mut piece).await.expect("no error");
                received.extend(&piece[..read]);
            }
            assert_eq!(received, sent);
            assert_eq!(budget.limiter.used().bytes - idle_bytes, buffer_bytes);
            assert!(stream.read(&mut piece).now_or_never().is_none());
            assert_eq!(
                (budget.limiter.used().bytes, stream.buffer.capacity()),
                (idle_bytes, 0)
            );
        }
    }

    #[tokio::test]
    async fn reader_yields_although_more_data_is_waiting() {
        const SENT_BYTES: usize = 4 << 20;
        let sent = vec![7; SENT_BYTES];
        let mut stream = ReadAheadStream::new(sent.as_slice(), &permit(&large_budget()));
        let mut piece = [0; 4 << 10];
        let mut received_bytes = 0;
        while let Some(Ok(read @ 1..)) = stream.read(&mut piece).now_or_never() {
            received_bytes += read;
        }
        assert!(received_bytes <= 1 << 20, "{received_bytes} bytes in one poll");

        let rest = stream.read_to_end(&mut Vec::new()).await.expect("no error");
        assert_eq!(received_bytes + rest, SENT_BYTES);
    }
}
