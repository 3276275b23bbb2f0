//! The tower layer in front of every service. It reads the connection's authenticated peer, charges the call to the
//! peer's budget, calls [`decide`](super::decide()), checks a user's permission, and adds the [`Principal`] to the request.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bulkhead_identity::{ConnectInfo, PeerIdentity};
use bulkhead_platform::environment::Clock;
use bulkhead_platform::net::source_prefix;
use bulkhead_proto::permission::{Permission, UserAccess};
use bulkhead_proto::wire::User;
use bulkhead_proto::{CODE_KEY, CallerClass, CallerKeyCheck, ClusterId, Code, Method, limits};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::{HeaderMap, Request, Response};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;
use tower::{Layer, Service};

use super::call_limiter::{RateLimitKey, RpcPermit, RpcRateLimiter};
use super::guard::{AuthorizedRequestBody, AuthorizedResponseBody, StreamAuthorization};
use super::request_size::{RequestLease, RequestMemory, SizeLimitedRequestBody, try_reserve_window};
use super::{
    AuthzDecision, CallerKeyStatus, KeyRegistry, Principal, RaftReplicaFreshness, decide, denied,
    lagging_replica_error, over_budget_error, root_rotated_error, stale_replica_error, unlisted_key_error,
};
use crate::auth::audit::AuditBuffer;
use crate::auth::departure;
use crate::auth::users::{self, AuthenticateError};
use crate::ca::clone_detection::{self, ClonedNodeReport};
use crate::cpu_budget::{CpuAccount, CpuBudget};
use crate::metrics::ManagerMetrics;
use crate::replication::freshness::FreshnessMonitor;
use crate::replication::peers::PeerManagers;
use crate::status_error::error_status;

/// Path prefix of the health service. It only reports whether this manager is serving, so any authenticated
/// client may call it.
const HEALTH_PATH_PREFIX: &str = "/grpc.health.v1.Health/";

/// A layer that wraps every service of a server in [`AuthzService`].
#[derive(Debug, Clone)]
pub(crate) struct AuthzLayer(pub(crate) Arc<RpcAuthorizer>);

/// The state needed to authorize RPCs.
#[derive(Debug)]
pub(crate) struct RpcAuthorizer {
    pub(crate) cluster: ClusterId,
    pub(crate) listing: KeyRegistry,
    pub(crate) fresh: FreshnessMonitor,
    pub(crate) peers: PeerManagers,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) notes: AuditBuffer,
    pub(crate) metrics: Arc<ManagerMetrics>,
    pub(crate) limiter: RpcRateLimiter,
    pub(crate) memory: RequestMemory,
    pub(crate) cpu: Arc<CpuBudget>,
    /// A token that closes all open streams when it is cancelled.
    pub(crate) stop: CancellationToken,
}

impl<S> Layer<S> for AuthzLayer {
    type Service = AuthzService<S>;

    fn layer(&self, inner: S) -> AuthzService<S> {
        AuthzService {
            authorizer: self.0.clone(),
            inner,
        }
    }
}

/// A gRPC service that [`AuthzLayer`] has wrapped, so that each request is authorized first.
#[derive(Debug, Clone)]
pub(crate) struct AuthzService<S> {
    authorizer: Arc<RpcAuthorizer>,
    inner: S,
}

impl<S> Service<Request<Body>> for AuthzService<S>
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
        let authorizer = self.authorizer.clone();
        async move {
            // Without connection information, the caller is anonymous.
            let mut principal = match request.extensions().get::<ConnectInfo>() {
                Some(info) => Principal::new(
                    &info.peer,
                    info.address,
                    info.corrected_opened_ms(&*authorizer.clock),
                ),
                None => Principal::new(&PeerIdentity::Anonymous, None, 0),
            };
            tracing::Span::current().record("actor", principal.actor.as_str());
            let path = request.uri().path().to_owned();
            let method = Method::from_path(&path);
            let started = authorizer.clock.monotonic();
            let permit = match authorizer.admit(&path, method, &mut principal).await {
                Ok(permit) => permit,
                Err(status) => {
                    authorizer.record_request(method, status.code(), started);
                    return Ok(status.into_http());
                }
            };
            let stop = authorizer.stop.clone();
            let authorization = method
                .is_some_and(|method| method.key_check() == CallerKeyCheck::Listed)
                .then(|| StreamAuthorization {
                    authorizer: authorizer.clone(),
                    principal: principal.clone(),
                });
            let account = match principal.caller {
                CallerClass::User => CpuAccount::of(&principal.access),
                _ => None,
            };
            let lease = method.and_then(|method| authorizer.memory.lease(method, &principal));
            let share = method.and_then(|method| authorizer.memory.response_share(method, &principal));
            if let (Some(method), Some(lease)) = (method, lease.clone()) {
                // A user's stream waits for its reader, and any request for the user's CPU time.
                let may_wait = account.is_some_and(|account| {
                    method.takes_stream() || !authorizer.cpu.wait_time(account).is_zero()
                });
                if may_wait && !try_reserve_window(&lease) {
                    let status = over_budget_error(method.path());
                    authorizer.record_request(Some(method), status.code(), started);
                    return Ok(status.into_http());
                }
                request = request.map(|body| Body::new(SizeLimitedRequestBody::new(body, method, lease)));
            }
            request.extensions_mut().insert(principal);
            if let Some(authorization) = authorization.clone() {
                request = request.map(|body| Body::new(AuthorizedRequestBody { body, authorization }));
            }
            let response = authorizer.cpu.meter(account, ready.call(request)).await?;
            drop(lease); // the handler holds the decoded message for longer than the body
            // The headers have a status only if the handler has failed.
            let status = response.headers().get(Status::GRPC_STATUS);
            let code = status.map_or(tonic::Code::Ok, |code| tonic::Code::from_bytes(code.as_bytes()));
            authorizer.record_request(method, code, started);
            if let Some(authorization) = &authorization
                && authorization.principal.caller == CallerClass::User
                && authorizer.is_denial(response.headers(), &authorization.principal)
            {
                authorizer.record_denial(method, &authorization.principal);
            }
            let authorization = authorization.filter(|_| !method.is_some_and(may_remove_callers_key));
            // The guard would withhold the response to a request that has taken effect.
            if let Some(authorization) = &authorization
                && code == tonic::Code::Ok
                && authorizer.fresh.stale_for() >= limits::STREAM_GRACE
            {
                authorizer.wait_until_fresh(&authorization.principal).await;
            }
            let guarded =
                |body| AuthorizedResponseBody::new(body, authorization, stop).holding(permit, share);
            Ok(response.map(guarded).map(Body::new))
        }
        .boxed()
    }
}

/// Returns whether a call can remove the caller's own key. Such a caller must still receive the response: it
/// is a leaving node, a manager that forwards its own removal, or a user that takes away its own access.
fn may_remove_callers_key(method: Method) -> bool {
    matches!(
        method,
        Method::DispatcherDeregister
            | Method::PeerForward
            | Method::ControlUpdateUser
            | Method::ControlRemoveUser
    )
}

/// Returns the request's path for use in logs and errors, if it names a known RPC method. Any other path is
/// untrusted input and is replaced by a fixed text.
fn known_path(method: Option<Method>) -> &'static str {
    method.map_or("unknown method", Method::path)
}

impl RpcAuthorizer {
    /// Decides whether a call may reach its handler, and sets the permissions of a user in `principal`.
    async fn admit(
        &self,
        path: &str,
        method: Option<Method>,
        principal: &mut Principal,
    ) -> Result<RpcPermit, Status> {
        // The budget comes first, because authorizing a call may cost a round trip to the leader.
        let permit = self.charge(method, principal)?;
        if !permit.delay.is_zero() {
            tokio::time::sleep(permit.delay).await;
        }
        let _window = self.reserve_while_stale(method, principal)?;
        self.authorize(path, method, principal).await?;
        if let Some(required) = method.map(Method::permission) {
            principal.access = self.access(principal);
            if required.check(&principal.access).is_err() {
                // The role may have just been granted on another manager.
                self.fresh.catch_up(&self.peers).await;
                principal.access = self.access(principal);
                let checked = required.check(&principal.access);
                checked.inspect_err(|_| self.record_denial(method, principal))?;
            }
        }
        Ok(permit)
    }

    /// Charges a user's request for the data that can arrive while it waits for a stale replica. Administrators are not
    /// charged, as in the wait for CPU time.
    fn reserve_while_stale(
        &self,
        method: Option<Method>,
        principal: &Principal,
    ) -> Result<Option<RequestLease>, Status> {
        let is_charged = |method: &Method| {
            principal.caller == CallerClass::User
                && method.key_check() == CallerKeyCheck::Listed
                && !self.fresh.is_fresh()
                && self.key(principal) == CallerKeyStatus::Listed
                && CpuAccount::of(&self.access(principal)).is_some()
        };
        let Some(method) = method.filter(is_charged) else {
            return Ok(None);
        };
        match self.memory.lease(method, principal) {
            Some(lease) if !try_reserve_window(&lease) => Err(over_budget_error(method.path())),
            lease => Ok(lease),
        }
    }

    /// Counts an RPC against the caller's rate limit for that method.
    fn charge(&self, method: Option<Method>, principal: &Principal) -> Result<RpcPermit, Status> {
        let (owner, is_admin) = match &principal.certificate {
            Some(certificate) if self.key(principal) == CallerKeyStatus::Listed => {
                let is_admin = self.access(principal).allows(Permission::Admin, "");
                (RateLimitKey::Listed(certificate.subject().node), is_admin)
            }
            Some(certificate) => (RateLimitKey::Unlisted(certificate.key_id()), false),
            None if principal.caller == CallerClass::Local => (RateLimitKey::Local, true),
            None => (RateLimitKey::Anonymous(principal.ip().map(source_prefix)), false),
        };
        let permit = self
            .limiter
            .admit(method, owner, is_admin, self.clock.monotonic());
        permit.ok_or_else(|| {
            let path = known_path(method);
            let what = format_args!("rpc: {path}: over the rate limit");
            self.notes.record_denial(&principal.actor, principal.ip(), what);
            self.metrics.record_rate_limited(principal.caller);
            over_budget_error(path)
        })
    }

    /// Returns the caller's current permissions.
    fn access(&self, principal: &Principal) -> UserAccess {
        match principal.caller {
            CallerClass::User => self.read_user(principal, users::access).unwrap_or_default(),
            _ => principal.access.clone(),
        }
    }

    /// Counts a request that arrived at the monotonic time `started`, and whose response starts now.
    fn record_request(&self, method: Option<Method>, code: tonic::Code, started: Duration) {
        let duration = self.clock.monotonic().saturating_sub(started);
        self.metrics.record_request(method, code, duration);
    }

    /// Returns whether a handler has denied a user's request. Either the request is about a stack in which the
    /// user lacks the permission, or the user was removed or expired after the request had been admitted.
    fn is_denial(&self, headers: &HeaderMap, principal: &Principal) -> bool {
        let has_code = |code: Code| headers.get(CODE_KEY).is_some_and(|sent| sent == code.as_str());
        // `UserExpired` can also describe the user that a request names, so the caller's own key decides.
        has_code(Code::Denied)
            || ((has_code(Code::UnknownCaller) || has_code(Code::UserExpired))
                && self.key(principal) != CallerKeyStatus::Listed)
    }

    fn record_denial(&self, method: Option<Method>, principal: &Principal) {
        let (path, actor) = (known_path(method), &principal.actor);
        let address = principal
            .address
            .map(|socket| socket.to_string())
            .unwrap_or_default();
        tracing::warn!(target: "audit", path, actor, address, "RPC denied");
        self.notes
            .record_denial(actor, principal.ip(), format_args!("rpc: {path}"));
    }

    async fn authorize(
        &self,
        path: &str,
        method: Option<Method>,
        principal: &Principal,
    ) -> Result<(), Status> {
        let actor = &principal.actor;
        let address = principal.address;
        let key_check = method.map(Method::key_check);
        if let Some(certificate) = &principal.certificate
            && !matches!(key_check, Some(CallerKeyCheck::None | CallerKeyCheck::Member))
            && self.listing.is_root_retired(certificate)
        {
            return Err(root_rotated_error());
        }
        let error = match method {
            Some(method) => match self.decide(method, principal).await {
                AuthzDecision::Allowed => {
                    if key_check == Some(CallerKeyCheck::Member) {
                        self.watch_for_clones(principal);
                    }
                    return Ok(());
                }
                AuthzDecision::Clone => {
                    self.watch_for_clones(principal);
                    tracing::warn!(target: "audit", path, actor, ?address, "denied a request that used a node's old key after a newer key replaced it");
                    return Err(clone_detection::superseded_key_error());
                }
                AuthzDecision::Unavailable => {
                    tracing::debug!(
                        path,
                        actor,
                        "cannot authorize the request yet: this manager's copy of the cluster state is out of date"
                    );
                    let is_lagging = self.may_wait(principal) && self.fresh.has_contact();
                    return Err(if is_lagging {
                        lagging_replica_error()
                    } else {
                        stale_replica_error()
                    });
                }
                AuthzDecision::Denied => denied(principal.caller),
                AuthzDecision::Unlisted if self.is_departing(principal) => {
                    return Err(self.unlisted_error(principal));
                }
                AuthzDecision::Unlisted => self.unlisted_error(principal),
            },
            None if path.starts_with(HEALTH_PATH_PREFIX) && principal.caller != CallerClass::Anonymous => {
                return Ok(());
            }
            None => error_status(
                Code::Unsupported,
                tonic::Code::Unimplemented,
                "this manager has no such method",
                "use binaries of the same version",
            ),
        };
        self.record_denial(method, principal);
        Err(error)
    }

    fn is_departing(&self, principal: &Principal) -> bool {
        principal.certificate.as_ref().is_some_and(|certificate| {
            let node = certificate.subject().node;
            departure::is_departing(&self.listing.state(), node.as_bytes(), self.clock.now_ms())
        })
    }

    /// Reports the caller as a copy of a node if it uses a key that the node has replaced with a newer one.
    fn watch_for_clones(&self, principal: &Principal) {
        if let Some(certificate) = &principal.certificate
            && self.fresh.is_fresh()
            && self.key(principal) == CallerKeyStatus::Superseded
        {
            self.notes.report_clone(ClonedNodeReport {
                node: certificate.subject().node,
                key: Some(certificate.key_id()),
                address: principal.ip(),
                opened_ms: principal.opened_ms,
            });
        }
    }

    async fn decide(&self, method: Method, principal: &Principal) -> AuthzDecision {
        if let Some(certificate) = &principal.certificate
            && certificate.subject().cluster != self.cluster
        {
            return AuthzDecision::Denied;
        }
        let first = self.decide_when_fresh(method, principal).await;
        let needs_latest_state = match first {
            AuthzDecision::Allowed => method.is_linearizable_read(),
            // The key may have just been admitted or renewed on another manager.
            AuthzDecision::Unlisted | AuthzDecision::Clone => true,
            AuthzDecision::Denied | AuthzDecision::Unavailable => false,
        };
        if !needs_latest_state {
            first
        } else if self.fresh.catch_up(&self.peers).await {
            self.decide_when_fresh(method, principal).await
        } else {
            AuthzDecision::Unavailable
        }
    }

    async fn decide_when_fresh(&self, method: Method, principal: &Principal) -> AuthzDecision {
        let decision = self.decide_now(method, principal);
        if decision != AuthzDecision::Unavailable {
            return decision;
        }
        self.wait_until_fresh(principal).await;
        self.decide_now(method, principal)
    }

    async fn wait_until_fresh(&self, principal: &Principal) {
        if self.may_wait(principal) {
            // A manager that stops no longer polls the leader.
            self.stop.run_until_cancelled(self.fresh.wait_until_fresh()).await;
        }
    }

    /// Returns whether a call waits while the Raft replica is stale. A node waits only for the leader. It has to
    /// leave a stale follower quickly, because it is marked down unless it reaches another manager in time. A user's
    /// key that is not listed never waits, because a revoked key must not hold memory that no budget covers.
    fn may_wait(&self, principal: &Principal) -> bool {
        match principal.caller {
            CallerClass::Local => true,
            CallerClass::User => self.key(principal) == CallerKeyStatus::Listed,
            CallerClass::Anonymous | CallerClass::Worker | CallerClass::Manager | CallerClass::Standby => {
                self.peers.replica.leadership().borrow().leading.is_some()
            }
        }
    }

    fn decide_now(&self, method: Method, principal: &Principal) -> AuthzDecision {
        let age = if self.fresh.is_fresh() {
            RaftReplicaFreshness::Fresh
        } else {
            RaftReplicaFreshness::Stale
        };
        decide(method, principal.caller, self.key(principal), age)
    }

    /// Returns the status of the caller's key in the cluster state: listed, replaced by a newer key, or
    /// unknown.
    pub(super) fn key(&self, principal: &Principal) -> CallerKeyStatus {
        let Some(certificate) = &principal.certificate else {
            return CallerKeyStatus::Unknown;
        };
        let subject = certificate.subject();
        let now_ms = self.clock.now_ms();
        self.listing
            .lookup(&subject, certificate.key_id(), principal.opened_ms, now_ms)
    }

    /// Returns the error for a caller whose key the cluster state does not accept.
    pub(super) fn unlisted_error(&self, principal: &Principal) -> Status {
        match &principal.certificate {
            Some(certificate) if certificate.subject().role.is_user() => {
                let (state, user) = (self.listing.state(), certificate.subject().node);
                let error =
                    users::authenticate(&state, user, certificate.key_id(), self.clock.now_ms()).err();
                error.unwrap_or(AuthenticateError::Unknown).status()
            }
            Some(_) | None => unlisted_key_error(principal.caller),
        }
    }

    /// Calls the callback `read` with the calling user's object from the current cluster state. Returns
    /// `None` if the caller is not a user.
    pub(super) fn read_user<T>(&self, principal: &Principal, read: impl FnOnce(&User) -> T) -> Option<T> {
        let certificate = principal
            .certificate
            .as_ref()
            .filter(|_| principal.caller == CallerClass::User)?;
        users::user_of(&self.listing.state(), certificate).map(read)
    }
}
