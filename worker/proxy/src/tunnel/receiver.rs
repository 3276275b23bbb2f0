//! The receiving half of a tunnel stream.
//!
//! h2 queues each received frame separately, and a frame keeps its whole read buffer allocated. h2 also closes a tunnel
//! that has too many small frames in its queue. While the application does not read, small frames are therefore taken out
//! of that queue and merged. The flow control window still limits the data, because no capacity is released for them.

use bulkhead_platform::net::limiter::ConnectionPermit;
use bulkhead_platform::sync::lock;
use bytes::{Bytes, BytesMut};
use h2::RecvStream;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

/// The size of the smallest frame that is kept without copying it.
const MIN_UNCOPIED_BYTES: usize = 16 << 10;

/// Runs `work`. Meanwhile, it takes the frames that `work` does not read out of h2's queue, and counts them against
/// `permit`, except for the `reserved_bytes` that `work` counts itself. If `work` reads from `receiver`, it must do so in
/// the caller's async task.
///
/// `work` is borrowed, because an async function would store it twice in every connection.
pub(super) async fn buffer_during<F: Future>(
    receiver: &Mutex<StreamReceiver>,
    permit: &Arc<ConnectionPermit>,
    reserved_bytes: usize,
    mut work: Pin<&mut F>,
) -> F::Output {
    let mut unread = permit.reserve_buffer(0);
    poll_fn(|cx| {
        let result = work.as_mut().poll(cx);
        let mut receiver = lock(receiver);
        receiver.drain_frames(cx);
        unread.resize(receiver.unread_bytes().saturating_sub(reserved_bytes));
        result
    })
    .await
}

/// Returns a future that takes all frames out of h2's queue until the stream ends, for a reader in another async task.
pub(super) fn receive_separately(receiver: Arc<Mutex<StreamReceiver>>) -> impl Future<Output = ()> {
    lock(&receiver).separate_reader = Some(Waker::noop().clone());
    poll_fn(move |cx| {
        let mut receiver = lock(&receiver);
        receiver.drain_frames(cx);
        receiver.end.as_ref().map_or(Poll::Pending, |_| Poll::Ready(()))
    })
}

/// The received data of one stream. Without [`receive_separately`], all methods must be called from the same async task.
#[derive(Debug)]
pub(super) struct StreamReceiver {
    stream: RecvStream,
    /// The chunks that were taken from h2, oldest first. `merged` follows them, and then `end`.
    chunks: VecDeque<Bytes>,
    merged: BytesMut,
    end: Option<io::Result<()>>,
    /// Whether the reader's last read found no data.
    is_reader_waiting: bool,
    /// Whether a read has found no data since the last call of [`Self::drain_frames`].
    was_just_empty: bool,
    /// Wakes the reader, while [`receive_separately`] reads from h2 in its place.
    separate_reader: Option<Waker>,
    /// Whether this end has closed the other half of the stream in good order.
    pub(super) is_send_closed: bool,
}

impl StreamReceiver {
    /// Creates a receiver that a reader shares with [`buffer_during`].
    pub(super) fn shared(stream: RecvStream) -> Arc<Mutex<Self>> {
        Arc::new(Mutex::new(Self {
            stream,
            chunks: VecDeque::new(),
            merged: BytesMut::new(),
            end: None,
            is_reader_waiting: false,
            was_just_empty: false,
            separate_reader: None,
            is_send_closed: false,
        }))
    }

    /// Returns the next chunk, or `None` at the end of the stream.
    pub(super) fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Option<Bytes>>> {
        if let Some(chunk) = self.chunks.pop_front().or_else(|| self.take_merged()) {
            return Poll::Ready(Ok(Some(chunk)));
        }
        if let Some(end) = self.end.take() {
            self.separate_reader = None;
            return Poll::Ready(end.map(|()| None));
        }
        if let Some(reader) = &mut self.separate_reader {
            reader.clone_from(cx.waker());
            self.is_reader_waiting = true;
            return Poll::Pending;
        }
        let received = self.stream.poll_data(cx);
        self.is_reader_waiting = received.is_pending();
        self.was_just_empty = received.is_pending();
        received.map(|chunk| chunk.transpose().map_err(io::Error::other))
    }

    /// Returns the next chunk if it is complete. Small frames and the end of the stream are left for [`Self::poll_chunk`].
    pub(super) fn take_buffered_chunk(&mut self, cx: &mut Context<'_>) -> Option<Bytes> {
        if self.chunks.is_empty() && self.separate_reader.is_none() {
            self.drain_frames(cx);
        }
        self.chunks.pop_front()
    }

    /// Takes all frames from h2. The async task is woken when more arrive.
    fn drain_frames(&mut self, cx: &mut Context<'_>) {
        if std::mem::take(&mut self.was_just_empty) {
            return;
        }
        while self.end.is_none()
            && let Poll::Ready(received) = self.stream.poll_data(cx)
        {
            if std::mem::take(&mut self.is_reader_waiting) {
                self.separate_reader.as_ref().unwrap_or(cx.waker()).wake_by_ref();
            }
            match received {
                None => self.end = Some(Ok(())),
                Some(Err(error)) => self.end = Some(Err(io::Error::other(error))),
                Some(Ok(chunk)) if chunk.len() < MIN_UNCOPIED_BYTES => self.merged.extend_from_slice(&chunk),
                Some(Ok(chunk)) => {
                    let earlier = self.take_merged();
                    self.chunks.extend(earlier.into_iter().chain([chunk]));
                }
            }
        }
    }

    /// Returns the size of the data that was taken from h2, and that the reader has not read yet.
    fn unread_bytes(&self) -> usize {
        self.chunks.iter().map(Bytes::len).sum::<usize>() + self.merged.len()
    }

    /// Releases `bytes` of HTTP/2 flow control capacity, so that the peer can send that much more.
    pub(super) fn release(&mut self, bytes: usize) -> io::Result<()> {
        let released = self.stream.flow_control().release_capacity(bytes);
        released.map_err(io::Error::other)
    }

    fn take_merged(&mut self) -> Option<Bytes> {
        (!self.merged.is_empty()).then(|| std::mem::take(&mut self.merged).freeze())
    }
}
