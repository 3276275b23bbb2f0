//! Ends a response when its caller is no longer authorised. So every stream closes at the commit that removes the caller's
//! key, soon after this manager's replica goes stale, and when the manager stops.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bulkhead_proto::{Code, limits};
use futures::FutureExt as _;
use futures::future::{BoxFuture, OptionFuture};
use http::HeaderMap;
use http_body::{Body as HttpBody, Frame, SizeHint};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;

use super::{Gate, KeyState, Principal, lost_touch, rotated, unlisted, withheld};

/// How often an open stream's certificate is held against the clock, which may be set meanwhile.
const EXPIRY_CHECK: Duration = Duration::from_secs(10);

/// A body under guard.
pub(super) struct Guarded {
    body: Body,
    /// `None`: no list decides.
    right: Option<Arc<Right>>,
    /// Cancelled when the manager ends.
    stop: CancellationToken,
    /// Resolves with the reason when either ends. Made once the body has to be waited for: most answers never are.
    waiting: Option<BoxFuture<'static, Status>>,
    /// Something of the answer has left.
    begun: bool,
    over: bool,
}

impl Guarded {
    pub(super) fn new(body: Body, right: Option<Right>, stop: CancellationToken) -> Self {
        Self {
            body,
            right: right.map(Arc::new),
            stop,
            waiting: None,
            begun: false,
            over: false,
        }
    }

    fn waiting(&mut self) -> &mut BoxFuture<'static, Status> {
        self.waiting
            .get_or_insert_with(|| until_ended(self.right.clone(), self.stop.clone()).boxed())
    }

    fn end(&mut self, reason: &Status) -> Result<Frame<bytes::Bytes>, Status> {
        self.over = true;
        self.body = Body::empty(); // what the service still prepares is dropped, and so is its side of the stream
        let mut trailers = HeaderMap::new();
        reason.add_header(&mut trailers)?;
        Ok(Frame::trailers(trailers))
    }
}

/// Resolves with the reason once the right is over, or the manager goes: whoever holds a stream asks another one then.
async fn until_ended(right: Option<Arc<Right>>, stop: CancellationToken) -> Status {
    tokio::select! {
        biased;
        Some(reason) = OptionFuture::from(right.as_deref().map(Right::until_over)) => reason,
        () = stop.cancelled() => Code::NoQuorum.refuse("this manager is ending", "ask another manager"),
    }
}

impl HttpBody for Guarded {
    type Data = bytes::Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Status>>> {
        let this = &mut *self;
        if this.over {
            return Poll::Ready(None);
        }
        // The right first: nothing leaves after it ended.
        if let Some(reason) = this.right.as_ref().and_then(|right| right.over()) {
            let answered = !this.begun && Pin::new(&mut this.body).poll_frame(cx).is_ready();
            let reason = if answered { withheld(&reason) } else { reason };
            return Poll::Ready(Some(this.end(&reason)));
        }
        if let ready @ Poll::Ready(_) = Pin::new(&mut this.body).poll_frame(cx) {
            this.begun = true;
            return ready;
        }
        // The stop last: what was done is answered, and only who waits for more is sent away.
        let ended = this.waiting().as_mut().poll(cx);
        ended.map(|reason| Some(this.end(&reason)))
    }

    fn is_end_stream(&self) -> bool {
        self.over || self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// What a caller's stream needs to stay open: a listed key, a certificate that is not over, a replica that can tell.
pub(super) struct Right {
    pub(super) gate: Arc<Gate>,
    pub(super) principal: Principal,
}

impl Right {
    /// Why the right is over, if it is.
    fn over(&self) -> Option<Status> {
        if let Some(reason) = self.ended() {
            return Some(reason);
        }
        if self.certificate_left() == Some(Duration::ZERO) {
            return Some(self.expired());
        }
        (self.freshness_left() == Duration::ZERO).then(lost_touch)
    }

    /// Resolves with the reason once the right is over.
    async fn until_over(&self) -> Status {
        let node = self.principal.certificate.as_ref().map(|it| it.subject().node);
        let removed = self.gate.listing.until(node, || self.ended());
        tokio::select! {
            biased;
            reason = removed => reason,
            () = self.until_expired() => self.expired(),
            () = self.until_stale() => lost_touch(),
        }
    }

    /// Why a commit ended the right: the key is no longer listed, or the root of its certificate was rotated away.
    fn ended(&self) -> Option<Status> {
        let certificate = self.principal.certificate.as_ref()?; // the kernel vouches for callers on the local socket
        if self.gate.key(&self.principal) != KeyState::Listed {
            tracing::info!(target: "audit", caller = %self.principal.caller, "stream closed: its key was removed");
            return Some(unlisted(self.principal.caller));
        }
        self.gate.listing.is_dropped(certificate).then(|| {
            tracing::info!(target: "audit", caller = %self.principal.caller, "stream closed: its root was rotated away");
            rotated()
        })
    }

    fn expired(&self) -> Status {
        tracing::info!(target: "audit", caller = %self.principal.caller, "stream closed: its certificate expired");
        Code::CertificateTime.refuse(
            "the certificate of this connection expired",
            "connect again with a renewed one",
        )
    }

    /// How long the caller's certificate is still valid; `None` where it has none.
    fn certificate_left(&self) -> Option<Duration> {
        let certificate = self.principal.certificate.as_ref()?;
        let left = certificate
            .not_after_ms()
            .saturating_sub(self.gate.clock.now_ms());
        Some(Duration::from_millis(u64::try_from(left).unwrap_or(0)))
    }

    async fn until_expired(&self) {
        loop {
            match self.certificate_left() {
                None => return std::future::pending().await,
                Some(Duration::ZERO) => return,
                Some(left) => sleep(left.min(EXPIRY_CHECK)).await,
            }
        }
    }

    /// For how long a replica that is stale may still serve the stream: [`limits::STREAM_GRACE`] in all.
    fn freshness_left(&self) -> Duration {
        limits::STREAM_GRACE.saturating_sub(self.gate.fresh.stale_for())
    }

    async fn until_stale(&self) {
        loop {
            match self.freshness_left() {
                Duration::ZERO => return,
                left => sleep(left).await,
            }
        }
    }
}
