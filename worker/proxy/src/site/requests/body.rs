//! The bodies of routed requests and their responses. Both are streamed.

use super::head::{self, ClientTrust, Rejection};
use super::pool::BackendLease;
use crate::http_proxy::HttpVersion;
use crate::http_proxy::message::{MAX_INSPECTED_BYTES, is_harmless};
use crate::http_proxy::meter::{LazyTimer, MeteredBody};
use crate::http_proxy::server::HttpServer;
use bulkhead_platform::net::limiter::MemoryReservation;
use bulkhead_platform::sync::lock;
use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response};
use http_body_util::Full;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

/// Maximum size of a body that can be sent a second time.
const MAX_REPLAY_BYTES: usize = 64 << 10;
/// Time for which a client may send none of a body that an HTTP/1 backend waits for. A gRPC stream may pause for any time.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);
const INCOMPLETE: Rejection = Rejection::Malformed("the request's body is incomplete or malformed");

/// The body of a request. Each attempt to send the request gets its own value, and only the latest one can be read.
#[derive(Default)]
pub(super) struct RequestBody {
    /// `None` if the request has no body.
    source: Option<Arc<Mutex<BodySource>>>,
    attempt: usize,
    /// The data that earlier attempts have read from the client.
    replay: Bytes,
}

struct BodySource {
    body: MeteredBody<Incoming>,
    client_version: HttpVersion,
    attempt: usize,
    /// A copy of all data that was read, unless there was more than `max_copy_bytes`.
    copy: Option<Vec<u8>>,
    max_copy_bytes: usize,
    copy_memory: MemoryReservation,
    /// Runs while `is_waiting`, if [`BODY_TIMEOUT`] applies.
    timer: Option<LazyTimer>,
    is_waiting: bool,
    end: Option<Result<(), Rejection>>,
}

impl RequestBody {
    pub(super) fn new(body: MeteredBody<Incoming>, server: &HttpServer) -> Self {
        if body.is_end_stream() {
            return Self::default();
        }
        let source = BodySource {
            body,
            client_version: server.version,
            attempt: 0,
            copy: Some(Vec::new()),
            max_copy_bytes: 0,
            copy_memory: server.meter.permit.reserve_state(0),
            timer: None,
            is_waiting: false,
            end: None,
        };
        Self {
            source: Some(Arc::new(Mutex::new(source))),
            ..Self::default()
        }
    }

    /// Reads a short body of known length in advance, and returns whether an application can leave it unread without harm.
    pub(super) async fn proves_harmless(&self) -> Result<bool, Rejection> {
        let length = self
            .size_hint()
            .exact()
            .and_then(|bytes| usize::try_from(bytes).ok());
        let (Some(shared), Some(length @ ..=MAX_INSPECTED_BYTES)) = (&self.source, length) else {
            return Ok(false);
        };
        poll_fn(|cx| {
            let mut source = lock(shared);
            source.max_copy_bytes = length;
            source.timer.get_or_insert_default();
            while source.copy.as_ref().is_some_and(|copy| copy.len() < length) {
                ready!(source.poll_next(cx))?.ok_or(INCOMPLETE)?;
            }
            Poll::Ready(source.copy.as_deref().map(is_harmless).ok_or(INCOMPLETE))
        })
        .await
    }

    /// Returns the body from its start, or `None` if an earlier attempt has read data that was not kept.
    pub(super) fn begin_attempt(&self, backend: HttpVersion, is_idempotent: bool) -> Option<Self> {
        let Some(shared) = &self.source else {
            return Some(Self::default());
        };
        let mut source = lock(shared);
        source.attempt += 1;
        // An HTTP/2 backend can refuse any request after its body was sent.
        if is_idempotent || backend == HttpVersion::Http2 {
            source.max_copy_bytes = MAX_REPLAY_BYTES;
        }
        source.timer = (backend == HttpVersion::Http1).then(LazyTimer::default);
        Some(Self {
            source: Some(shared.clone()),
            attempt: source.attempt,
            replay: Bytes::copy_from_slice(source.copy.as_ref()?),
        })
    }

    /// Returns whether another attempt can send the whole body.
    pub(super) fn can_replay(&self) -> bool {
        self.source
            .as_ref()
            .is_none_or(|source| lock(source).copy.is_some())
    }

    /// Frees the copy, because the backend has responded.
    pub(super) fn commit(&self) {
        if let Some(source) = &self.source {
            lock(source).discard_copy();
        }
    }

    /// Returns whether the whole body was read from the client.
    pub(super) fn is_received(&self) -> bool {
        self.source.as_ref().is_none_or(|source| {
            let source = lock(source);
            source
                .end
                .map_or_else(|| source.body.is_end_stream(), |end| end.is_ok())
        })
    }

    /// Returns the client's failure to send the body, if any.
    pub(super) fn failure(&self) -> Option<Rejection> {
        lock(self.source.as_ref()?).end?.err()
    }
}

impl BodySource {
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Frame<Bytes>>, Rejection>> {
        if let Some(end) = self.end {
            return Poll::Ready(end.map(|()| None));
        }
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        let was_waiting = std::mem::replace(&mut self.is_waiting, polled.is_pending());
        let end = match (polled, &mut self.timer) {
            (Poll::Ready(Some(Ok(frame))), _) => return Poll::Ready(Ok(Some(self.record(frame)))),
            (Poll::Ready(Some(Err(_))), _) => Err(INCOMPLETE),
            // hyper reports a reset with the code NO_ERROR as the end of the body.
            (Poll::Ready(None), _)
                if self.client_version == HttpVersion::Http2 && !self.body.is_end_stream() =>
            {
                Err(INCOMPLETE)
            }
            (Poll::Ready(None), _) => Ok(()),
            (Poll::Pending, None) => return Poll::Pending,
            (Poll::Pending, Some(timer)) => {
                if !was_waiting {
                    timer.restart(BODY_TIMEOUT);
                }
                ready!(timer.poll_timeout(cx, BODY_TIMEOUT)).map_err(|_| Rejection::BodyTimeout)
            }
        };
        self.end = Some(end);
        Poll::Ready(end.map(|()| None))
    }

    fn record(&mut self, mut frame: Frame<Bytes>) -> Frame<Bytes> {
        match (frame.data_ref(), &mut self.copy) {
            (Some(data), Some(copy)) if copy.len() + data.len() <= self.max_copy_bytes => {
                copy.extend_from_slice(data);
                self.copy_memory.resize(copy.capacity());
            }
            _ => self.discard_copy(),
        }
        if let Some(trailers) = frame.trailers_mut() {
            head::remove_reserved(trailers, ClientTrust::Untrusted);
            self.end = Some(Ok(()));
        }
        frame
    }

    fn discard_copy(&mut self) {
        self.copy = None;
        self.copy_memory.resize(0);
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let this = self.get_mut();
        let Some(mut source) = this.source.as_deref().map(lock) else {
            return Poll::Ready(None);
        };
        if source.attempt != this.attempt {
            return Poll::Ready(Some(Err(io::ErrorKind::ConnectionAborted.into())));
        }
        if !this.replay.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut this.replay)))));
        }
        source
            .poll_next(cx)
            .map(|frame| frame.map_err(io::Error::other).transpose())
    }

    fn is_end_stream(&self) -> bool {
        self.replay.is_empty() && self.is_received()
    }

    fn size_hint(&self) -> SizeHint {
        let unread = self
            .source
            .as_ref()
            .map_or(Some(0), |source| lock(source).body.size_hint().exact());
        unread.map_or_else(SizeHint::new, |bytes| {
            SizeHint::with_exact(bytes + self.replay.len() as u64)
        })
    }
}

/// The body of a response.
pub(super) enum ResponseBody {
    /// The backend's connection is in use until this is dropped.
    Backend {
        body: Incoming,
        _lease: BackendLease,
    },
    Own(Full<Bytes>),
}

impl ResponseBody {
    /// Returns the proxy's own response. The response to a HEAD request has no body.
    pub(super) fn reject(rejection: Rejection, method: &http::Method) -> Response<Self> {
        let status = rejection.status();
        let text = if method == http::Method::HEAD {
            String::new()
        } else {
            format!("{status}: {rejection}\n")
        };
        let mut response = Response::new(Self::Own(text.into()));
        *response.status_mut() = status;
        response
            .headers_mut()
            .insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
        response
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        match self.get_mut() {
            Self::Backend { body, .. } => Pin::new(body).poll_frame(cx).map_err(io::Error::other),
            Self::Own(body) => Pin::new(body).poll_frame(cx).map_err(|never| match never {}),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Backend { body, .. } => body.is_end_stream(),
            Self::Own(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Backend { body, .. } => body.size_hint(),
            Self::Own(body) => body.size_hint(),
        }
    }
}
