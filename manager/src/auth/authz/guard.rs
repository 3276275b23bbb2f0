//! Terminates a request or a response when its caller is no longer authorized. Every stream closes at the commit that
//! removes the caller's key or one of its role bindings, when its user expires, soon after this manager's Raft
//! replica becomes stale, and when the manager stops.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bulkhead_proto::{Code, NodeId, limits};
use futures::FutureExt as _;
use futures::future::{BoxFuture, OptionFuture};
use http::HeaderMap;
use http_body::{Body as HttpBody, Frame, SizeHint};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;

use super::call_limiter::RpcPermit;
use super::request_size::ResponseShare;
use super::{
    CallerKeyStatus, Principal, RpcAuthorizer, binding_removed_error, lost_contact_error,
    response_withheld_error, root_rotated_error,
};
use crate::auth::users;

/// Interval between expiry checks of an open stream's credential. Polling is needed because the wall clock
/// may be adjusted.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// A response body that ends the stream as soon as the caller is no longer authorized.
pub(super) struct AuthorizedResponseBody {
    body: Body,
    /// The conditions under which the stream may stay open. `None` if the method does not require a key that
    /// the cluster state lists.
    authorization: Option<Arc<StreamAuthorization>>,
    /// Cancelled when the manager stops.
    stop: CancellationToken,
    /// A future that resolves with an error status when the caller loses its authorization or the manager
    /// stops. It is created only if the response body is not ready immediately.
    waiting: Option<BoxFuture<'static, Status>>,
    /// Whether part of the response has been sent.
    started: bool,
    closed: bool,
    /// The rate limiter's permit, which counts the RPC as in progress until the response has ended.
    permit: Option<RpcPermit>,
    /// The share that pays for the data that the caller has not read.
    share: Option<ResponseShare>,
}

impl AuthorizedResponseBody {
    pub(super) fn new(
        body: Body,
        authorization: Option<StreamAuthorization>,
        stop: CancellationToken,
    ) -> Self {
        Self {
            body,
            authorization: authorization.map(Arc::new),
            stop,
            waiting: None,
            started: false,
            closed: false,
            permit: None,
            share: None,
        }
    }

    pub(super) fn holding(mut self, permit: RpcPermit, share: Option<ResponseShare>) -> Self {
        self.permit = Some(permit);
        self.share = share;
        self
    }

    fn waiting(&mut self) -> &mut BoxFuture<'static, Status> {
        self.waiting
            .get_or_insert_with(|| until_ended(self.authorization.clone(), self.stop.clone()).boxed())
    }

    fn end(&mut self, reason: &Status) -> Result<Frame<bytes::Bytes>, Status> {
        self.closed = true;
        drop(self.permit.take());
        self.body = Body::empty(); // drops the service's pending output and its side of the stream
        let mut trailers = HeaderMap::new();
        reason.add_header(&mut trailers)?;
        Ok(Frame::trailers(trailers))
    }
}

/// Waits until the caller is no longer authorized or this manager stops, and returns the status with which to
/// close the stream. The client then reconnects to another manager.
async fn until_ended(authorization: Option<Arc<StreamAuthorization>>, stop: CancellationToken) -> Status {
    tokio::select! {
        biased;
        Some(reason) = OptionFuture::from(authorization.as_deref().map(StreamAuthorization::until_invalid)) => reason,
        () = stop.cancelled() => Code::NoQuorum.to_status("this manager is shutting down", "try another manager"),
    }
}

impl HttpBody for AuthorizedResponseBody {
    type Data = bytes::Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Status>>> {
        let this = &mut *self;
        if this.closed {
            return Poll::Ready(None);
        }
        // Check the authorization first, so that nothing is sent after it ends.
        if let Some(reason) = this
            .authorization
            .as_ref()
            .and_then(|authorization| authorization.end_reason())
        {
            let had_response = !this.started && Pin::new(&mut this.body).poll_frame(cx).is_ready();
            let reason = if had_response {
                response_withheld_error(&reason)
            } else {
                reason
            };
            return Poll::Ready(Some(this.end(&reason)));
        }
        if let Poll::Ready(next) = Pin::new(&mut this.body).poll_frame(cx) {
            this.started = true;
            let charged = match (next, &this.share) {
                (Some(Ok(frame)), Some(share)) => share.charge(frame),
                (next, _) => return Poll::Ready(next),
            };
            return Poll::Ready(Some(charged.or_else(|reason| this.end(&reason))));
        }
        // Check for shutdown last, so that completed responses are delivered and only waiting streams are
        // closed.
        let ended = this.waiting().as_mut().poll(cx);
        ended.map(|reason| Some(this.end(&reason)))
    }

    fn is_end_stream(&self) -> bool {
        self.closed || self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A request body that fails once the caller is no longer authorized. Without it, a client could send the
/// headers of a request, and withhold the body until after its key has been revoked.
pub(super) struct AuthorizedRequestBody {
    pub(super) body: Body,
    pub(super) authorization: StreamAuthorization,
}

impl HttpBody for AuthorizedRequestBody {
    type Data = bytes::Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Status>>> {
        // The end of the body is checked too, because a unary method runs only after it.
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        Poll::Ready(match self.authorization.end_reason() {
            Some(reason) => Some(Err(reason)),
            None => frame,
        })
    }
}

/// The conditions for keeping a caller's stream open: its key is in the cluster state, its user has not expired,
/// and this manager's Raft replica is up to date.
#[derive(Clone)]
pub(super) struct StreamAuthorization {
    pub(super) authorizer: Arc<RpcAuthorizer>,
    pub(super) principal: Principal,
}

impl StreamAuthorization {
    /// Returns the reason why the caller is no longer authorized, or `None` if it still is.
    fn end_reason(&self) -> Option<Status> {
        if let Some(reason) = self.revocation_reason() {
            return Some(reason);
        }
        if self
            .expires_at()
            .is_some_and(|at_ms| self.time_until(at_ms).is_zero())
        {
            return Some(self.expired());
        }
        (self.freshness_left() == Duration::ZERO).then(lost_contact_error)
    }

    /// Waits until the caller is no longer authorized, and returns the reason.
    async fn until_invalid(&self) -> Status {
        let removed = self
            .authorizer
            .listing
            .until(self.caller_id(), || self.revocation_reason());
        tokio::select! {
            biased;
            reason = removed => reason,
            () = self.until_expired() => self.revocation_reason().unwrap_or_else(|| self.expired()),
            () = self.until_stale() => lost_contact_error(),
        }
    }

    /// Returns the reason if a change to the cluster state revoked the caller's authorization: its key was
    /// removed, its user lost a role binding, or its certificate's root CA was retired.
    fn revocation_reason(&self) -> Option<Status> {
        let certificate = self.principal.certificate.as_ref()?; // the kernel authenticates callers on the local socket
        if self.authorizer.key(&self.principal) != CallerKeyStatus::Listed {
            tracing::info!(target: "audit", caller = %self.principal.caller, "closed a stream because the client's key was removed from the cluster");
            return Some(self.authorizer.unlisted_error(&self.principal));
        }
        // A handler checks permissions only when a stream starts, so the stream must not outlast any of them.
        let access = &self.principal.access;
        let has_lost_access = |user: &_| !users::access(user).includes(access.bindings());
        if self.authorizer.read_user(&self.principal, has_lost_access) == Some(true) {
            tracing::info!(target: "audit", user = access.name(), "closed a stream because its user lost a role binding");
            return Some(binding_removed_error(access));
        }
        self.authorizer.listing.is_root_retired(certificate).then(|| {
            tracing::info!(target: "audit", caller = %self.principal.caller, "closed a stream because the root CA of the client's certificate is no longer trusted");
            root_rotated_error()
        })
    }

    fn expired(&self) -> Status {
        tracing::info!(target: "audit", caller = %self.principal.caller, "closed a stream because the client's credential expired");
        Code::UserExpired.to_status(
            "the credential of this connection expired",
            "ask an administrator to extend the user",
        )
    }

    /// Returns the id of the calling node or user.
    fn caller_id(&self) -> Option<NodeId> {
        Some(self.principal.certificate.as_ref()?.subject().node)
    }

    /// Returns the time at which the caller's credential expires, or `None` if the caller is not a user.
    fn expires_at(&self) -> Option<i64> {
        let certificate = self.principal.certificate.as_ref()?;
        if !certificate.subject().role.is_user() {
            return None;
        }
        let now_ms = self.authorizer.clock.now_ms();
        users::limiting_user(&self.authorizer.listing.state(), certificate)
            .map(|user| users::expiry_at(user, now_ms))
    }

    fn time_until(&self, at_ms: i64) -> Duration {
        let left = at_ms.saturating_sub(self.authorizer.clock.now_ms());
        Duration::from_millis(u64::try_from(left).unwrap_or(0))
    }

    async fn until_expired(&self) {
        while let Some(expires_at) = self.expires_at() {
            let left = self.time_until(expires_at);
            if left.is_zero() {
                return;
            }
            // An admin may bring the user's expiry forward.
            let is_moved = || (self.expires_at() != Some(expires_at)).then_some(());
            let moved = self.authorizer.listing.until(self.caller_id(), is_moved);
            let _ = timeout(left.min(EXPIRY_CHECK_INTERVAL), moved).await;
        }
        std::future::pending().await
    }

    /// Returns how much longer the stream may stay open while this manager's Raft replica is out of date. The
    /// total time allowed is [`bulkhead_proto::limits::STREAM_GRACE`].
    fn freshness_left(&self) -> Duration {
        limits::STREAM_GRACE.saturating_sub(self.authorizer.fresh.stale_for())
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
