//! Accounts for the memory of an HTTP connection that the proxy inspects, and enforces its timeouts.
//!
//! hyper does not expose the size of its buffers, so the proxy counts the bytes that enter and leave them.
//! Data is *unread* from the time that it is read from a socket until hyper delivers it as body data. It is
//! then *queued* until hyper has written it to the other socket.

use crate::budget::BLOCKED_WRITE_BYTES;
use crate::queued_chunk;
use bulkhead_platform::net::limiter::{ConnectionPermit, MemoryReservation};
use bulkhead_platform::sync::lock;
use bytes::Bytes;
use futures::task::AtomicWaker;
use http::{Request, Response};
use hyper::body::{Body, Frame, SizeHint};
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

/// Time within which a client must send its first bytes, and complete the head of an HTTP/1 request once it has begun.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time for which a client may accept none of the data that the proxy writes.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
/// The HTTP/2 flow control window for the requests on a client's connection. It limits the unread data.
pub(crate) const REQUEST_CONNECTION_WINDOW: u32 = 1 << 20;
/// The HTTP/2 flow control window for the responses on the connection to the application.
pub(crate) const RESPONSE_CONNECTION_WINDOW: u32 = 2 << 20;
/// The amount of queued data in one direction from which each body may queue only one chunk. Without this limit, every
/// HTTP/2 stream would fill its own send buffer.
const MAX_QUEUED_BYTES: usize = 512 << 10;
/// The granularity with which memory is reserved for unread data. It is large, so that a bulk transfer rarely
/// changes the reservation.
const UNREAD_UNIT_BYTES: usize = 64 << 10;
/// The amount of written data that counts as progress. A slow client needs minutes for a whole chunk, and the responses
/// to a stalled client's pings must not count.
const PROGRESS_UNIT_BYTES: usize = 4 << 10;
/// The estimated memory of an HTTP request that is in progress.
const REQUEST_BYTES: usize = 8 << 10;
/// The estimated memory of one HTTP header, in addition to its name and value.
const HEADER_BYTES: usize = 128;
/// Maximum number of open requests. Requests that an HTTP/2 client has reset no longer count as streams, but they stay
/// open while they wait for a busy application.
const MAX_OPEN_REQUESTS: usize = 4 * super::MAX_STREAMS as usize;

/// The memory accounting of one client connection and its connections to applications.
#[derive(Debug)]
pub(crate) struct ConnectionMemoryMeter {
    pub(crate) permit: Arc<ConnectionPermit>,
    /// The memory accounting for each direction: from the client, and from the application.
    directions: [DirectionMemoryMeter; 2],
    begun_requests: AtomicUsize,
    open_requests: AtomicUsize,
    /// The number of requests that have ended, and of chunks that were written.
    progress: AtomicUsize,
    /// The number of bytes that were written to the client.
    written_bytes: AtomicUsize,
}

/// What a client's connection is doing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConnectionActivity {
    /// The client has not sent a request yet.
    Unused,
    /// No request is in progress.
    Idle { progress: usize },
    /// Data of a response waits for the client.
    Writing { progress: usize },
    /// A request is in progress, or the connection was upgraded.
    Serving,
}

/// The sender of the data that the proxy forwards: the client or the application.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ProxiedDataSource {
    Client,
    Application,
}

#[derive(Debug)]
struct DirectionMemoryMeter {
    unread: Mutex<UnreadByteCount>,
    max_unread_bytes: usize,
    queued_bytes: AtomicUsize,
}

/// An upper bound on the bytes that were read from a socket, but not yet delivered as HTTP body data. The
/// count includes HTTP framing, which is never delivered, so it is reset whenever all bodies have been read.
#[derive(Debug)]
struct UnreadByteCount {
    bytes: usize,
    /// The number of HTTP bodies that may still have buffered data.
    unread_bodies: usize,
    reservation: MemoryReservation,
}

impl ConnectionMemoryMeter {
    pub(crate) fn new(permit: Arc<ConnectionPermit>) -> Arc<Self> {
        let direction = |window: u32| DirectionMemoryMeter {
            unread: Mutex::new(UnreadByteCount {
                bytes: 0,
                unread_bodies: 0,
                reservation: permit.reserve_buffer(0),
            }),
            max_unread_bytes: window as usize,
            queued_bytes: AtomicUsize::new(0),
        };
        Arc::new(Self {
            directions: [REQUEST_CONNECTION_WINDOW, RESPONSE_CONNECTION_WINDOW].map(direction),
            permit,
            begun_requests: AtomicUsize::new(0),
            open_requests: AtomicUsize::new(0),
            progress: AtomicUsize::new(0),
            written_bytes: AtomicUsize::new(0),
        })
    }

    /// Counts an HTTP request as in progress until the returned guard and the bodies that share it are
    /// dropped.
    pub(crate) fn begin_request<B>(self: &Arc<Self>, request: &Request<B>) -> Arc<InFlightHttpRequest> {
        self.begun_requests.fetch_add(1, Ordering::Relaxed);
        if self.open_requests.fetch_add(1, Ordering::Relaxed) >= MAX_OPEN_REQUESTS {
            tracing::warn!("closed an HTTP/2 connection whose client resets too many requests");
            self.permit.close();
        }
        let headers = request.headers().iter();
        let headers = headers.map(|(name, value)| HEADER_BYTES + name.as_str().len() + value.len());
        let target = request
            .uri()
            .path_and_query()
            .map_or(0, |target| target.as_str().len());
        let bytes = REQUEST_BYTES + target + headers.sum::<usize>();
        Arc::new(InFlightHttpRequest {
            meter: self.clone(),
            queues: Default::default(),
            _state: self.permit.reserve_state(bytes),
        })
    }

    /// Records that the connection was upgraded, for example to WebSocket. Later data from the client is then
    /// not treated as the start of an HTTP request.
    pub(crate) fn record_upgrade(&self) {
        self.open_requests.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns what the connection is doing. If two calls return the same value, it has made no progress between them.
    pub(crate) fn activity(&self) -> ConnectionActivity {
        let progress = self.progress.load(Ordering::Relaxed);
        let responses = &self.directions[ProxiedDataSource::Application as usize];
        if self.begun_requests.load(Ordering::Relaxed) == 0 {
            ConnectionActivity::Unused
        } else if self.open_requests.load(Ordering::Relaxed) == 0 {
            ConnectionActivity::Idle { progress }
        } else if responses.queued_bytes.load(Ordering::Relaxed) > 0 {
            let progress = progress + self.written_bytes.load(Ordering::Relaxed) / PROGRESS_UNIT_BYTES;
            ConnectionActivity::Writing { progress }
        } else {
            ConnectionActivity::Serving
        }
    }

    fn update_unread(&self, side: ProxiedDataSource, update: impl FnOnce(&mut UnreadByteCount)) {
        let direction = &self.directions[side as usize];
        let mut unread = lock(&direction.unread);
        update(&mut unread);
        unread.bytes = unread.bytes.min(direction.max_unread_bytes);
        let bytes = if unread.unread_bodies > 0 { unread.bytes } else { 0 };
        unread
            .reservation
            .resize(bytes / UNREAD_UNIT_BYTES * UNREAD_UNIT_BYTES);
    }
}

/// A guard that counts an HTTP request as in progress until its request and response bodies are complete.
#[derive(Debug)]
pub(crate) struct InFlightHttpRequest {
    meter: Arc<ConnectionMemoryMeter>,
    /// The queued data of the request's body and of the response's body.
    queues: [QueuedBodyData; 2],
    _state: MemoryReservation,
}

impl InFlightHttpRequest {
    /// Meters the body of the request's response, and marks the connection as established.
    pub(crate) fn begin_response<B>(self: Arc<Self>, response: Response<B>) -> Response<MeteredBody<B>> {
        self.meter.permit.establish();
        response.map(|body| MeteredBody::new(body, ProxiedDataSource::Application, self))
    }

    /// Waits until the body from `side` may queue another chunk. A body without queued data never waits, so that
    /// streams that are not being read cannot block the others.
    fn poll_queue_capacity(&self, cx: &Context<'_>, side: ProxiedDataSource) -> Poll<()> {
        let (direction, body) = (&self.meter.directions[side as usize], &self.queues[side as usize]);
        if direction.queued_bytes.load(Ordering::Relaxed) < MAX_QUEUED_BYTES {
            return Poll::Ready(());
        }
        body.drained.register(cx.waker());
        match body.bytes.load(Ordering::Acquire) {
            0 => Poll::Ready(()),
            _ => Poll::Pending,
        }
    }
}

impl Drop for InFlightHttpRequest {
    fn drop(&mut self) {
        self.meter.progress.fetch_add(1, Ordering::Relaxed);
        self.meter.open_requests.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The data of one body that hyper has not written yet.
#[derive(Debug, Default)]
struct QueuedBodyData {
    bytes: AtomicUsize,
    drained: AtomicWaker,
}

/// A guard that counts a chunk of a body as queued until it is dropped.
struct QueuedChunkGuard {
    request: Arc<InFlightHttpRequest>,
    side: ProxiedDataSource,
    bytes: usize,
}

impl QueuedChunkGuard {
    fn new(request: Arc<InFlightHttpRequest>, side: ProxiedDataSource, bytes: usize) -> Self {
        let (direction, body) = (
            &request.meter.directions[side as usize],
            &request.queues[side as usize],
        );
        direction.queued_bytes.fetch_add(bytes, Ordering::Relaxed);
        body.bytes.fetch_add(bytes, Ordering::Relaxed);
        Self { request, side, bytes }
    }
}

impl Drop for QueuedChunkGuard {
    fn drop(&mut self) {
        let direction = &self.request.meter.directions[self.side as usize];
        self.request.meter.progress.fetch_add(1, Ordering::Relaxed);
        direction.queued_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        let body = &self.request.queues[self.side as usize];
        if body.bytes.fetch_sub(self.bytes, Ordering::Release) == self.bytes {
            body.drained.wake();
        }
    }
}

/// An HTTP body that applies backpressure: it yields no data while the connection has too much data queued
/// for writing.
#[derive(Debug)]
pub(crate) struct MeteredBody<B> {
    body: B,
    side: ProxiedDataSource,
    request: Arc<InFlightHttpRequest>,
    /// Whether the HTTP library may still have buffered data for this body.
    is_unread: bool,
}

impl<B> MeteredBody<B> {
    /// Wraps an HTTP body that `side` sends, so that its buffered data is counted.
    pub(crate) fn new(body: B, side: ProxiedDataSource, request: Arc<InFlightHttpRequest>) -> Self {
        let mut metered = Self {
            body,
            side,
            request,
            is_unread: false,
        };
        metered.record_read(0, true);
        metered
    }

    fn record_read(&mut self, bytes: usize, is_unread: bool) {
        let was_unread = std::mem::replace(&mut self.is_unread, is_unread);
        if bytes == 0 && was_unread == is_unread {
            return;
        }
        self.request.meter.update_unread(self.side, |unread| {
            unread.unread_bodies = unread.unread_bodies + usize::from(is_unread) - usize::from(was_unread);
            unread.bytes = unread.bytes.saturating_sub(bytes);
            if was_unread && unread.unread_bodies == 0 {
                unread.bytes = 0;
            }
        });
    }
}

impl<B> Drop for MeteredBody<B> {
    fn drop(&mut self) {
        self.record_read(0, false);
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for MeteredBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let this = self.get_mut();
        if this.request.poll_queue_capacity(cx, this.side).is_pending() {
            this.record_read(0, true);
            return Poll::Pending;
        }
        let Poll::Ready(frame) = Pin::new(&mut this.body).poll_frame(cx) else {
            this.record_read(0, false);
            return Poll::Pending;
        };
        let queue = |chunk: Bytes| {
            this.record_read(chunk.len(), true);
            let guard = QueuedChunkGuard::new(this.request.clone(), this.side, chunk.len());
            queued_chunk::reserve(chunk, &this.request.meter.permit, guard)
        };
        Poll::Ready(frame.map(|frame| frame.map(|frame| frame.map_data(queue))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// The deadlines that a [`MeteredStream`] enforces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StreamDeadlines {
    None,
    Write,
    /// The write deadline, and the read deadline for the head of each HTTP/1 request.
    WriteAndRequestHead,
}

/// A timer that starts when it is first polled, so that an operation that never waits creates none.
#[derive(Debug, Default)]
pub(crate) struct LazyTimer(Option<Pin<Box<Sleep>>>);

impl LazyTimer {
    /// Restarts the timer. Postponing a timer is much cheaper than creating one.
    pub(crate) fn restart(&mut self, timeout: Duration) {
        if let Some(timer) = &mut self.0 {
            timer.as_mut().reset(Instant::now() + timeout);
        }
    }

    pub(crate) fn poll_timeout<T>(&mut self, cx: &mut Context<'_>, timeout: Duration) -> Poll<io::Result<T>> {
        let timer = self.0.get_or_insert_with(|| Box::pin(sleep(timeout)));
        ready!(timer.as_mut().poll(cx));
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

/// A connection to the client or to the application that counts the bytes that it transfers and enforces
/// timeouts.
#[derive(Debug)]
pub(crate) struct MeteredStream<S> {
    stream: S,
    side: ProxiedDataSource,
    meter: Arc<ConnectionMemoryMeter>,
    deadlines: StreamDeadlines,
    /// The read timeout for the headers of the client's latest HTTP request, with the number of requests
    /// before it.
    request_head: Option<(usize, LazyTimer)>,
    /// The largest read buffer that hyper has used. hyper keeps it while the connection is idle.
    read_buffer: MemoryReservation,
    blocked_write: Option<MemoryReservation>,
    write_timer: LazyTimer,
}

impl<S> MeteredStream<S> {
    /// Wraps the connection to `side`, so that its bytes are counted and its timeouts are enforced.
    pub(crate) fn new(
        stream: S,
        side: ProxiedDataSource,
        meter: Arc<ConnectionMemoryMeter>,
        deadlines: StreamDeadlines,
    ) -> Self {
        Self {
            stream,
            side,
            read_buffer: meter.permit.reserve_state(0),
            meter,
            deadlines,
            request_head: None,
            blocked_write: None,
            write_timer: LazyTimer::default(),
        }
    }

    fn record_written(&self, bytes: usize) -> usize {
        if let ProxiedDataSource::Client = self.side {
            self.meter.written_bytes.fetch_add(bytes, Ordering::Relaxed);
        }
        bytes
    }

    fn check_write<T>(&mut self, cx: &mut Context<'_>, result: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if result.is_ready() {
            self.blocked_write = None;
            return result;
        }
        if self.blocked_write.is_none() {
            self.blocked_write = Some(self.meter.permit.reserve_buffer(BLOCKED_WRITE_BYTES));
            self.write_timer.restart(WRITE_TIMEOUT);
        }
        match self.deadlines {
            StreamDeadlines::None => Poll::Pending,
            StreamDeadlines::Write | StreamDeadlines::WriteAndRequestHead => {
                self.write_timer.poll_timeout(cx, WRITE_TIMEOUT)
            }
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for MeteredStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let begun = this.meter.begun_requests.load(Ordering::Relaxed);
        this.request_head.take_if(|(before, _)| *before != begun);
        this.read_buffer.grow_to(buffer.capacity());
        let filled = buffer.filled().len();
        if Pin::new(&mut this.stream).poll_read(cx, buffer)?.is_pending() {
            return match &mut this.request_head {
                Some((_, timer)) => timer.poll_timeout(cx, READ_TIMEOUT),
                None => Poll::Pending,
            };
        }
        let read = buffer.filled().len() - filled;
        this.meter.update_unread(this.side, |unread| unread.bytes += read);
        let is_between_requests = this.meter.open_requests.load(Ordering::Relaxed) == 0;
        if this.deadlines == StreamDeadlines::WriteAndRequestHead && is_between_requests {
            this.request_head.get_or_insert((begun, LazyTimer::default()));
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for MeteredStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.check_write(cx, result)
            .map_ok(|written| self.record_written(written))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write_vectored(cx, parts);
        self.check_write(cx, result)
            .map_ok(|written| self.record_written(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.stream).poll_flush(cx);
        self.check_write(cx, result)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.stream).poll_shutdown(cx);
        self.check_write(cx, result)
    }
}
