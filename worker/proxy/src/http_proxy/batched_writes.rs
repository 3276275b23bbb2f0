//! Combines the frames of an HTTP/2 download into large writes.
//!
//! h2 writes and flushes each frame of data separately, and most frames have only 8 or 16 KiB. The frames of one poll of
//! the connection are therefore collected, and written when that poll ends. No frame waits for a later one.

use bulkhead_platform::net::limiter::{ConnectionPermit, MemoryReservation};
use bulkhead_platform::sync::lock;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The size of the smallest write that begins a batch. Small responses need no buffer.
const MIN_BATCH_BYTES: usize = 4 << 10;
/// A batch fits into one frame of a tunnel, and into one packet.
const MAX_BATCH_BYTES: usize = crate::budget::MAX_FRAME_SIZE as usize;

/// A stream whose flushes may be postponed to the end of the poll. It must be used only within [`Self::flush_during`].
pub(super) struct BatchingStream<S>(Mutex<WriteBatch<S>>);

struct WriteBatch<S> {
    stream: S,
    /// The unwritten data, from the start of a batch until it is flushed.
    buffer: Option<Vec<u8>>,
    reservation: MemoryReservation,
}

impl<S: AsyncWrite + Unpin> BatchingStream<S> {
    /// Wraps `stream`. A batch counts against `permit`.
    pub(super) fn new(stream: S, permit: &Arc<ConnectionPermit>) -> Self {
        Self(Mutex::new(WriteBatch {
            stream,
            buffer: None,
            reservation: permit.reserve_state(0),
        }))
    }

    /// Runs `writer`, and flushes its batch after each poll. If the writer ends without shutting the stream down, the
    /// data that the stream does not accept at once is lost.
    pub(super) async fn flush_during<F: Future>(&self, mut writer: Pin<&mut F>) -> io::Result<F::Output> {
        poll_fn(|cx| {
            let result = writer.as_mut().poll(cx);
            let _ = lock(&self.0).poll_finish(cx)?; // a blocked stream wakes this async task
            result.map(Ok)
        })
        .await
    }
}

impl<S: AsyncWrite + Unpin> WriteBatch<S> {
    fn poll_write_buffer(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while let Some(buffer) = self.buffer.as_mut().filter(|buffer| !buffer.is_empty()) {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, buffer))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => drop(buffer.drain(..written)),
            }
        }
        Poll::Ready(Ok(()))
    }

    fn poll_finish(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.buffer.is_some() {
            ready!(self.poll_write_buffer(cx))?;
            ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
            self.buffer = None;
            self.reservation.resize(0);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for &BatchingStream<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut lock(&self.0).stream).poll_read(cx, into)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for &BatchingStream<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut batch = lock(&self.0);
        match &batch.buffer {
            None if parts.iter().map(|part| part.len()).sum::<usize>() < MIN_BATCH_BYTES => {
                return Pin::new(&mut batch.stream).poll_write_vectored(cx, parts);
            }
            None => batch.reservation.resize(MAX_BATCH_BYTES),
            Some(buffer) if buffer.len() == MAX_BATCH_BYTES => ready!(batch.poll_write_buffer(cx))?,
            Some(_) => {}
        }
        let buffer = batch
            .buffer
            .get_or_insert_with(|| Vec::with_capacity(MAX_BATCH_BYTES));
        let before = buffer.len();
        for part in parts {
            buffer.extend_from_slice(&part[..part.len().min(MAX_BATCH_BYTES - buffer.len())]);
        }
        Poll::Ready(Ok(buffer.len() - before))
    }

    fn is_write_vectored(&self) -> bool {
        lock(&self.0).stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut batch = lock(&self.0);
        match batch.buffer {
            Some(_) => Poll::Ready(Ok(())),
            None => Pin::new(&mut batch.stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut batch = lock(&self.0);
        ready!(batch.poll_finish(cx))?;
        Pin::new(&mut batch.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::budget::testing::{large_budget, permit};
    use std::pin::pin;
    use std::time::Duration;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufWriter};
    use tokio::time::timeout;

    #[tokio::test(start_paused = true)]
    async fn batch_is_delivered_in_order_and_freed_when_the_writer_waits_or_shuts_down() {
        let frames =
            [9, 200_000, 9, 8_201, 16_393, 1].map(|length| Vec::from_iter((0..=250_u8).cycle().take(length)));
        for (pipe_bytes, shuts_down) in [(1_000, false), (1_000, true), (1 << 20, false)] {
            let budget = large_budget();
            let (near, mut far) = tokio::io::duplex(pipe_bytes);
            // Like TLS, a `BufWriter` keeps data until it is flushed.
            let mut stream = &BatchingStream::new(BufWriter::new(near), &permit(&budget));
            let idle_bytes = budget.limiter.used().bytes;
            let expected = frames.concat();
            let reading = tokio::spawn(async move {
                let mut received = vec![0; expected.len()];
                far.read_exact(&mut received).await.expect("no error");
                received == expected
            });
            let flusher = stream;
            let writing = pin!(async {
                for frame in &frames {
                    stream.write_all(frame).await?;
                    stream.flush().await?;
                }
                assert!(budget.limiter.used().bytes > idle_bytes);
                if shuts_down {
                    stream.shutdown().await
                } else {
                    std::future::pending().await
                }
            });
            let ended = timeout(Duration::from_secs(1), flusher.flush_during(writing)).await;
            assert_eq!(matches!(ended, Ok(Ok(Ok(())))), shuts_down);
            assert!(matches!(
                timeout(Duration::from_secs(1), reading).await,
                Ok(Ok(true))
            ));
            assert_eq!(budget.limiter.used().bytes, idle_bytes);
        }
    }
}
