//! The tower layer before every service: it reads who the connection authenticated, asks [`decide`], and puts the [`Principal`] into the request.

use std::sync::Arc;
use std::task::{Context, Poll};

use bulkhead_identity::seam::Clock;
use bulkhead_identity::{ConnectInfo, Peer};
use bulkhead_proto::{Caller, ClusterId, Code, Method, Standing};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::{Request, Response};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;
use tower::{Layer, Service};

use super::guard::{Guarded, Right};
use super::{Decision, KeyState, Listing, Principal, ReplicaAge, decide, denied, rotated, stale, unlisted};
use crate::audit::Notes;
use crate::ca::clone::{self, Shown};
use crate::freshness::Fresh;
use crate::peers::Peers;
use crate::refusal::refuse;

/// Health says only whether this manager serves, so whoever has a certificate of the cluster may ask.
const HEALTH: &str = "/grpc.health.v1.Health/";

/// Puts [`Authz`] before every service of a server.
#[derive(Debug, Clone)]
pub(crate) struct AuthzLayer(pub(crate) Arc<Gate>);

/// What calls are judged by.
#[derive(Debug)]
pub(crate) struct Gate {
    pub(crate) cluster: ClusterId,
    pub(crate) listing: Listing,
    pub(crate) fresh: Fresh,
    pub(crate) peers: Peers,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) notes: Notes,
    /// Ends every open stream.
    pub(crate) stop: CancellationToken,
}

impl<S> Layer<S> for AuthzLayer {
    type Service = Authz<S>;

    fn layer(&self, inner: S) -> Authz<S> {
        Authz {
            gate: self.0.clone(),
            inner,
        }
    }
}

/// A service behind the layer.
#[derive(Debug, Clone)]
pub(crate) struct Authz<S> {
    gate: Arc<Gate>,
    inner: S,
}

impl<S> Service<Request<Body>> for Authz<S>
where
    S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Send,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Response<Body>, S::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let waiting = self.inner.clone();
        let mut ready = std::mem::replace(&mut self.inner, waiting);
        let gate = self.gate.clone();
        async move {
            // Without what the connection proved nobody is anybody.
            let principal = match request.extensions().get::<ConnectInfo>() {
                Some(it) => Principal::new(&it.peer, it.address, it.opened_ms),
                None => Principal::new(&Peer::Anonymous, None, 0),
            };
            let path = request.uri().path().to_owned();
            let method = Method::from_path(&path);
            if let Err(status) = gate.authorise(&path, method, &principal).await {
                return Ok(status.into_http());
            }
            let stop = gate.stop.clone();
            let right = method.is_some_and(needs_right).then(|| Right {
                gate,
                principal: principal.clone(),
            });
            request.extensions_mut().insert(principal);
            let answer = ready.call(request).await?;
            Ok(answer.map(|body| Body::new(Guarded::new(body, right, stop))))
        }
        .boxed()
    }
}

/// Whether the answer lasts only as long as its caller's right. It does not where no list decides, or the service does so for each message, or where
/// the call is what ends the right: whoever withdraws is to hear that it did.
fn needs_right(method: Method) -> bool {
    method != Method::DispatcherWithdraw && method.standing() == Standing::Listed
}

impl Gate {
    async fn authorise(
        &self,
        path: &str,
        method: Option<Method>,
        principal: &Principal,
    ) -> Result<(), Status> {
        let actor = &principal.actor;
        let address = principal.address;
        let standing = method.map(Method::standing);
        if let Some(certificate) = &principal.certificate
            && !matches!(standing, Some(Standing::None | Standing::Member))
            && self.listing.is_dropped(certificate)
        {
            return Err(rotated());
        }
        let refused = match method {
            Some(method) => match self.decide(method, principal).await {
                Decision::Allowed => {
                    if standing == Some(Standing::Member) {
                        self.watch_for_clones(principal);
                    }
                    return Ok(());
                }
                Decision::Clone => {
                    self.watch_for_clones(principal);
                    tracing::warn!(target: "audit", path, actor, ?address, "call with a superseded key refused");
                    return Err(clone::refused());
                }
                Decision::Unavailable => {
                    tracing::debug!(
                        path,
                        actor,
                        "call deferred: this manager's replica is out of date"
                    );
                    return Err(stale());
                }
                Decision::Denied => denied(principal.caller),
                Decision::Unlisted => unlisted(principal.caller),
            },
            None if path.starts_with(HEALTH) && principal.caller != Caller::Anonymous => return Ok(()),
            None => refuse(
                Code::Unsupported,
                tonic::Code::Unimplemented,
                "this manager has no such method",
                "use programs of the same version",
            ),
        };
        let address = address.map(|it| it.to_string()).unwrap_or_default();
        // Only a path that is ours: the caller chose the others.
        let path = method.map_or("no method of ours", Method::path);
        tracing::warn!(target: "audit", path, actor, address, "call denied");
        self.notes
            .refused(actor, principal.ip(), format_args!("call: {path}"));
        Err(refused)
    }

    /// Tells of the caller where its key is superseded.
    fn watch_for_clones(&self, principal: &Principal) {
        if let Some(certificate) = &principal.certificate
            && self.fresh.is_fresh()
            && self.key(principal) == KeyState::Superseded
        {
            self.notes.saw_clone(Shown {
                node: certificate.subject().node,
                key: certificate.key_id(),
                address: principal.ip(),
                opened_ms: principal.opened_ms,
            });
        }
    }

    async fn decide(&self, method: Method, principal: &Principal) -> Decision {
        if let Some(certificate) = &principal.certificate {
            let listed = !matches!(method.standing(), Standing::None | Standing::Member);
            // The handshake saw it valid; the connection may be older than the certificate's end.
            let expired = listed && self.clock.now_ms() > certificate.not_after_ms();
            if certificate.subject().cluster != self.cluster || expired {
                return Decision::Denied;
            }
        }
        let first = self.decide_now(method, principal);
        let known = || self.key(principal) == KeyState::Listed;
        if first == Decision::Allowed && method.sees_latest() {
            return match self.fresh.see_latest(&self.peers).await {
                true => self.decide_now(method, principal),
                false => Decision::Unavailable,
            };
        }
        if first == Decision::Allowed || !method.callers().contains(principal.caller) || known() {
            return first;
        }
        // Admitted, or certified anew, a moment ago on another manager, perhaps: learn what is committed, once, and decide again.
        self.fresh.catch_up(&self.peers).await;
        self.decide_now(method, principal)
    }

    fn decide_now(&self, method: Method, principal: &Principal) -> Decision {
        let age = match self.fresh.is_fresh() {
            true => ReplicaAge::Fresh,
            false => ReplicaAge::Stale,
        };
        decide(method, principal.caller, self.key(principal), age)
    }

    /// What the state says now about the key of a caller.
    pub(super) fn key(&self, principal: &Principal) -> KeyState {
        principal.certificate.as_ref().map_or(KeyState::Unknown, |it| {
            self.listing.of(&it.subject(), it.key_id(), principal.opened_ms)
        })
    }
}
