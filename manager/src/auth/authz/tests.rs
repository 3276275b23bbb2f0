//! Tests of the authorization layer for every method and class of caller.

use bulkhead_raft::state::replace;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bulkhead_identity::enrollment::reenroll::{CertificateRenewalError, reenroll};
use bulkhead_identity::tls::ExpectedServerIdentity;
use bulkhead_identity::{ConnectInfo, PeerIdentity};
use bulkhead_platform::environment::{Clock, SystemEntropy};
use bulkhead_proto::wire::dispatcher_client::DispatcherClient;
use bulkhead_proto::wire::enrollment_client::EnrollmentClient;
use bulkhead_proto::wire::{
    AuditAction, FetchBlobRequest, GetRootRequest, NodeKey, ReenrollRequest, RenewRequest, SupersededKey,
};
use bulkhead_proto::{CallerClass, Method, Role, limits};
use http::{Request, Response};
use http_body::Body as _;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tower::{Layer as _, Service as _, ServiceExt as _, service_fn};

use super::guard::{AuthorizedResponseBody, StreamAuthorization};
use super::*;
use crate::auth::audit::AuditBuffer;
use crate::replication::freshness::FreshnessMonitor;
use crate::testing::{TestManager, wait_until};

/// Sends a request through the layer. Returns `None` if it reached the service, and the gRPC code otherwise.
async fn send_request(layer: &AuthzLayer, peer: PeerIdentity, path: &str) -> Option<tonic::Code> {
    let reached = service_fn(|request: Request<Body>| async move {
        assert!(
            request.extensions().get::<Principal>().is_some(),
            "a service always gets a principal"
        );
        Ok::<_, Infallible>(Response::new(Body::empty()))
    });
    let mut request = Request::new(Body::empty());
    *request.uri_mut() = path.parse().expect("a path");
    request.extensions_mut().insert(ConnectInfo {
        keys: [].into(),
        peer,
        address: None,
        opened_ms: 0,
        opened_at: Duration::ZERO,
    });
    let mut service = layer.layer(reached);
    let response = service
        .ready()
        .await
        .expect("ready")
        .call(request)
        .await
        .expect("a response");
    tonic::Status::from_header_map(response.headers()).map(|status| status.code())
}

/// Returns the manager's authorizer with a different freshness tracker or shutdown token.
fn authorizer(
    manager: &TestManager,
    fresh: FreshnessMonitor,
    stop: &CancellationToken,
) -> Arc<RpcAuthorizer> {
    Arc::new(RpcAuthorizer {
        cluster: manager.cluster,
        listing: manager.listing.clone(),
        fresh,
        peers: manager.peers.clone(),
        clock: manager.clock.clone(),
        notes: AuditBuffer::default(),
        metrics: manager.metrics.clone(),
        limiter: RpcRateLimiter::default(),
        memory: Default::default(),
        cpu: Arc::default(),
        stop: stop.clone(),
    })
}

fn peer(identity: &bulkhead_identity::Identity) -> PeerIdentity {
    PeerIdentity::Node(Arc::new(identity.current().certificate.clone()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_rpc_method_allows_only_the_caller_roles_declared_for_it() {
    let manager = TestManager::start().await;
    let worker = manager.add_node(Role::Worker, "worker-1").await;
    let layer = |fresh| AuthzLayer(authorizer(&manager, fresh, &manager.stop));
    let fresh = layer(manager.fresh.clone());
    let stale = layer(FreshnessMonitor::new(
        manager.replica.clone(),
        manager.clock.clone(),
    ));
    let callers = [
        (CallerClass::Anonymous, PeerIdentity::Anonymous),
        (CallerClass::Worker, peer(&worker)),
        (CallerClass::Manager, peer(&manager.own)),
        (CallerClass::User, peer(&manager.admin)),
        (CallerClass::Local, PeerIdentity::Local { uid: 0 }),
    ];
    for &method in Method::ALL {
        for (caller, peer) in &callers {
            let may = method.callers().contains(*caller);
            let expected = (!may).then_some(tonic::Code::PermissionDenied);
            let got = send_request(&fresh, peer.clone(), method.path()).await;
            assert_eq!(got, expected, "{caller} {}", method.path());
            let expected = match method.key_check() {
                bulkhead_proto::CallerKeyCheck::Listed if may => Some(tonic::Code::Unavailable),
                _ => expected,
            };
            let got = send_request(&stale, peer.clone(), method.path()).await;
            assert_eq!(got, expected, "stale: {caller} {}", method.path());
        }
    }
    let unknown_method = send_request(&fresh, peer(&manager.admin), "/bulkhead.v1.Control/Nothing").await;
    assert_eq!(unknown_method, Some(tonic::Code::Unimplemented));

    // The same certificate after its key was removed.
    manager.remove(worker.subject().node).await;
    for &method in Method::ALL {
        let open = method.key_check() == bulkhead_proto::CallerKeyCheck::None;
        if method.callers().contains(CallerClass::Worker) && !open {
            let got = send_request(&fresh, peer(&worker), method.path()).await;
            assert_eq!(
                got,
                Some(tonic::Code::PermissionDenied),
                "removed: {}",
                method.path()
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_to_a_stale_replica_needs_room_in_the_memory_share_of_its_user() {
    use bulkhead_proto::wire::{RoleBinding, UserRole};

    let manager = TestManager::start().await;
    let viewer = RoleBinding::new(UserRole::Viewer, "");
    let user = manager.add_user("viewer", vec![viewer]).await;
    let stale = FreshnessMonitor::new(manager.replica.clone(), manager.clock.clone());
    let layer = AuthzLayer(authorizer(&manager, stale, &manager.stop));
    let (method, principal) = (Method::ControlListObjects, Principal::new(&peer(&user), None, 0));
    let reserve = || {
        layer
            .0
            .memory
            .lease(method, &principal)
            .filter(request_size::try_reserve_window)
    };
    let waiting = Vec::from_iter(std::iter::from_fn(reserve));
    let code = send_request(&layer, peer(&user), method.path()).await;
    assert_eq!(code, Some(tonic::Code::ResourceExhausted));
    drop(waiting);
    let code = send_request(&layer, peer(&user), method.path()).await;
    assert_eq!(code, Some(tonic::Code::Unavailable));
}

/// A clock by which every certificate has expired.
#[derive(Debug)]
struct FarFutureClock;

impl Clock for FarFutureClock {
    fn wall_millis(&self) -> u64 {
        1 << 50
    }

    fn monotonic(&self) -> Duration {
        Duration::ZERO
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_certificate_is_accepted_only_while_its_key_is_listed() {
    let manager = TestManager::start().await;
    let worker = manager.add_node(Role::Worker, "worker-1").await;
    let current = Arc::into_inner(authorizer(&manager, manager.fresh.clone(), &manager.stop));
    let layer = AuthzLayer(Arc::new(RpcAuthorizer {
        clock: Arc::new(FarFutureClock),
        ..current.expect("the only reference")
    }));
    for (caller, method) in [
        (&manager.own, Method::PeerReadIndex),
        (&manager.admin, Method::ControlListObjects),
        (&worker, Method::DispatcherSession),
    ] {
        let code = send_request(&layer, peer(caller), method.path()).await;
        assert_eq!(code, None, "{}", method.path());
    }
    manager.remove(worker.subject().node).await;
    let code = send_request(&layer, peer(&worker), Method::DispatcherSession.path()).await;
    assert_eq!(code, Some(tonic::Code::PermissionDenied));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replaced_node_key_stays_out_after_the_clock_was_set_back() {
    let manager = TestManager::start().await;
    let worker = manager.add_node(Role::Worker, "worker-1").await;
    supersede(&manager, &worker, now(&manager) + 8 * 3_600_000).await;
    let layer = AuthzLayer(authorizer(&manager, manager.fresh.clone(), &manager.stop));
    let code = send_request(&layer, peer(&worker), Method::DispatcherSession.path()).await;
    assert_eq!(code, Some(tonic::Code::PermissionDenied));
}

#[test]
fn rpc_to_stale_raft_replica_fails_with_retryable_code() {
    let status = super::stale_replica_error();
    let code = status.metadata().get(bulkhead_proto::CODE_KEY).expect("a code");
    assert_eq!(code, bulkhead_proto::Code::NoQuorum.as_str());
    assert_eq!(status.code(), tonic::Code::Unavailable);
}

/// A body that never yields a frame.
struct NeverReadyResponseBody;

impl http_body::Body for NeverReadyResponseBody {
    type Data = bytes::Bytes;
    type Error = tonic::Status;

    fn poll_frame(
        self: std::pin::Pin<&mut Self>,
        _: &mut std::task::Context<'_>,
    ) -> std::task::Poll<Option<Result<http_body::Frame<bytes::Bytes>, tonic::Status>>> {
        std::task::Poll::Pending
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manager_shutdown_closes_every_open_grpc_stream() {
    let manager = TestManager::start().await;
    let stop = CancellationToken::new();
    let layer = AuthzLayer(authorizer(&manager, manager.fresh.clone(), &stop));
    let service = layer.layer(service_fn(|_: Request<Body>| async {
        Ok::<_, Infallible>(Response::new(Body::new(NeverReadyResponseBody)))
    }));
    let mut open = Vec::new();
    let health = "/grpc.health.v1.Health/Watch";
    for path in Method::ALL.iter().map(|method| method.path()).chain([health]) {
        let mut request = Request::builder()
            .uri(path)
            .body(Body::empty())
            .expect("a request");
        let peer = peer(&manager.own);
        request.extensions_mut().insert(ConnectInfo {
            keys: [].into(),
            peer,
            address: None,
            opened_ms: 0,
            opened_at: Duration::ZERO,
        });
        let response = service.clone().oneshot(request).await.expect("a response");
        // Methods that a manager may not call are denied in the headers.
        if tonic::Status::from_header_map(response.headers()).is_none() {
            open.push((path, response.into_body()));
        }
    }
    assert!(open.iter().any(|(path, _)| *path == Method::RaftAppend.path()));
    stop.cancel();
    for (path, body) in open {
        assert_eq!(last_status(body).await.code(), tonic::Code::Unavailable, "{path}");
    }
}

/// A clock that makes the Raft replica appear an hour stale.
#[derive(Debug)]
struct OneHourAheadClock;

impl Clock for OneHourAheadClock {
    fn wall_millis(&self) -> u64 {
        0
    }

    fn monotonic(&self) -> Duration {
        Duration::from_secs(3_600)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manager_shutdown_delivers_finished_responses_and_reports_unknown_outcome_for_the_rest() {
    let done = || {
        let mut trailers = http::HeaderMap::new();
        tonic::Status::ok("").add_header(&mut trailers).expect("a status");
        Body::new(TrailersOnlyResponseBody(Some(trailers)))
    };
    let manager = TestManager::start().await;
    let authorization = |fresh: &FreshnessMonitor| StreamAuthorization {
        authorizer: authorizer(&manager, fresh.clone(), &manager.stop),
        principal: Principal::new(&PeerIdentity::Local { uid: 0 }, None, 0),
    };
    let (ended, lost) = (
        CancellationToken::new(),
        FreshnessMonitor::new(manager.replica.clone(), Arc::new(OneHourAheadClock)),
    );
    ended.cancel();
    let answered = AuthorizedResponseBody::new(done(), Some(authorization(&manager.fresh)), ended.clone());
    assert_eq!(last_status(Body::new(answered)).await.code(), tonic::Code::Ok);
    let lost = AuthorizedResponseBody::new(done(), Some(authorization(&lost)), CancellationToken::new());
    let lost = last_status(Body::new(lost)).await;
    assert_eq!(
        code(&lost),
        Code::OutcomeUnknown.as_str(),
        "must not claim that the request had no effect"
    );
    // The key was removed or superseded while the request was being handled.
    let removed = manager.add_node(Role::Worker, "removed").await;
    manager.remove(removed.subject().node).await;
    let gone = || StreamAuthorization {
        principal: Principal::new(&peer(&removed), None, 0),
        ..authorization(&manager.fresh)
    };
    let withheld = AuthorizedResponseBody::new(done(), Some(gone()), CancellationToken::new());
    let withheld = last_status(Body::new(withheld)).await;
    assert_eq!(code(&withheld), Code::OutcomeUnknown.as_str());
    assert!(withheld.message().contains("removed"), "{withheld}");
    // An idle stream has no response to withhold.
    let closed = AuthorizedResponseBody::new(
        Body::new(NeverReadyResponseBody),
        Some(gone()),
        CancellationToken::new(),
    );
    let closed = last_status(Body::new(closed)).await;
    assert_eq!(code(&closed), Code::UnknownCaller.as_str());
    let waits = last_status(Body::new(AuthorizedResponseBody::new(
        Body::new(NeverReadyResponseBody),
        None,
        ended,
    )))
    .await;
    assert_eq!(waits.code(), tonic::Code::Unavailable);
}

/// A completed response body that consists of its trailers.
struct TrailersOnlyResponseBody(Option<http::HeaderMap>);

impl http_body::Body for TrailersOnlyResponseBody {
    type Data = bytes::Bytes;
    type Error = tonic::Status;

    fn poll_frame(
        mut self: std::pin::Pin<&mut Self>,
        _: &mut std::task::Context<'_>,
    ) -> std::task::Poll<Option<Result<http_body::Frame<bytes::Bytes>, tonic::Status>>> {
        std::task::Poll::Ready(
            self.0
                .take()
                .map(|trailers| Ok(http_body::Frame::trailers(trailers))),
        )
    }
}

async fn last_status(mut body: Body) -> tonic::Status {
    let next = std::future::poll_fn(|cx| std::pin::Pin::new(&mut body).poll_frame(cx)).await;
    let trailers = next.expect("a frame").expect("in order").into_trailers();
    tonic::Status::from_header_map(&trailers.expect("trailers")).expect("a status")
}

/// Marks the worker's key as superseded at `at` by a newer key.
async fn supersede(manager: &TestManager, worker: &bulkhead_identity::Identity, at: i64) {
    let state = manager.replica.state();
    let mut record = state.node(worker.subject().node).expect("listed").clone();
    record.keys.push(NodeKey {
        key_id: vec![at.to_le_bytes()[0]; 32],
        ..record.keys[0].clone()
    });
    record.superseded.push(SupersededKey {
        key_id: worker.current().certificate.key_id().to_wire(),
        at,
        until: i64::MAX,
    });
    manager.commit(vec![replace(record)]).await;
}

fn code(status: &tonic::Status) -> &str {
    status
        .metadata()
        .get(bulkhead_proto::CODE_KEY)
        .map_or("", |value| value.to_str().expect("text"))
}

fn now(manager: &TestManager) -> i64 {
    i64::try_from(manager.clock.wall_millis()).expect("the time fits in i64")
}

/// Returns the number of audit records with this action.
fn audit_count(manager: &TestManager, action: AuditAction) -> usize {
    let state = manager.replica.state();
    state
        .audit()
        .records()
        .filter(|record| record.action() == action)
        .count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_with_a_replaced_node_key_is_denied_and_audited_once() {
    let manager = TestManager::start().await;
    let worker = manager.add_node(Role::Worker, "worker-1").await;
    let grace = i64::try_from(limits::SUPERSEDED_GRACE.as_millis()).expect("short");
    let mut before = DispatcherClient::new(manager.channel(&worker));
    let fetch_request = || FetchBlobRequest {
        digest: vec![0; 32],
        ..Default::default()
    };
    let error = before
        .fetch_blob(fetch_request())
        .await
        .expect_err("no task needs it");
    assert_eq!(code(&error), Code::Denied.as_str());
    // The connection was opened shortly after the newer key's first use, within the grace period.
    supersede(&manager, &worker, now(&manager) - grace / 2).await;
    let error = before
        .fetch_blob(fetch_request())
        .await
        .expect_err("no task needs it");
    assert_eq!(code(&error), Code::Denied.as_str(), "the connection stays usable");
    let renewed = before.renew(RenewRequest {
        csr: crate::testing::generate_key().0.csr().expect("signed"),
        request_id: vec![7; 16],
        ..Default::default()
    });
    let error = renewed.await.expect_err("a superseded key cannot renew");
    assert_eq!(code(&error), Code::SupersededKey.as_str());
    assert_eq!(
        audit_count(&manager, AuditAction::Clone),
        0,
        "no clone is reported within the grace period"
    );

    let clone = manager.add_node(Role::Worker, "worker-2").await;
    supersede(&manager, &clone, now(&manager) - 2 * grace).await;
    for n in 0..20 {
        let mut client = DispatcherClient::new(manager.channel(&clone));
        let error = client.fetch_blob(fetch_request()).await.expect_err("a clone");
        // Once the node is quarantined, this key is revoked like all of its keys.
        let dead = n > 0 && code(&error) == Code::UnknownCaller.as_str();
        assert!(dead || code(&error) == Code::SupersededKey.as_str(), "{error:?}");
    }
    wait_until(|| audit_count(&manager, AuditAction::Clone) > 0).await;
    let try_reenroll = || async {
        let current = clone.current();
        reenroll(
            &current,
            &manager.address,
            ExpectedServerIdentity::AnyManager,
            &SystemEntropy,
        )
        .await
    };
    let error = try_reenroll()
        .await
        .expect_err("a superseded key cannot re-enroll");
    let CertificateRenewalError::Rpc(status) = error else {
        panic!("{error}")
    };
    assert_eq!(code(&status), Code::SupersededKey.as_str());
    let state = manager.replica.state();
    let record = state.node(clone.subject().node).expect("the record is kept");
    assert!(record.quarantined_at != 0 && record.keys.is_empty());
    assert_eq!(
        record.clone_alarm.as_ref().map(|seen| seen.address.as_str()),
        Some("127.0.0.1")
    );
    assert_eq!(audit_count(&manager, AuditAction::Clone), 1);
    assert_eq!(
        audit_count(&manager, AuditAction::Quarantine),
        0,
        "the clone record covers the quarantine"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reenrollment_with_an_old_node_key_raises_a_clone_alarm_only_with_proof_of_that_key() {
    let manager = TestManager::start().await;
    let worker = manager.add_node(Role::Worker, "worker-1").await;
    let grace = i64::try_from(limits::SUPERSEDED_GRACE.as_millis()).expect("short");
    supersede(&manager, &worker, now(&manager) - 2 * grace).await;
    let mut anonymous = EnrollmentClient::new(manager.anonymous());
    let root = anonymous
        .get_root(GetRootRequest {})
        .await
        .expect("anonymous clients may get the root")
        .into_inner();
    let current = worker.current();
    // An attacker who only has the certificate cannot sign, and must not be able to get the node quarantined.
    let named = ReenrollRequest {
        node_id: worker.subject().node.to_wire(),
        key_id: current.certificate.key_id().to_wire(),
        certificate: current.certificate.der().to_vec(),
        csr: crate::testing::generate_key().0.csr().expect("signed"),
        challenge: root.challenge,
        signature: vec![0; 64],
        request_id: vec![7; 16],
        ..Default::default()
    };
    let error = anonymous.reenroll(named).await.expect_err("not signed");
    assert_eq!(code(&error), Code::UnknownCaller.as_str());
    let error = reenroll(
        &current,
        &manager.address,
        ExpectedServerIdentity::AnyManager,
        &SystemEntropy,
    )
    .await;
    assert!(
        matches!(error, Err(CertificateRenewalError::Rpc(ref status)) if code(status) == Code::SupersededKey.as_str())
    );
    wait_until(|| audit_count(&manager, AuditAction::Clone) > 0).await;
    // The request with the invalid signature came first, so it would already have been recorded.
    assert_eq!(audit_count(&manager, AuditAction::Clone), 1);
    let state = manager.replica.state();
    let record = state.node(worker.subject().node).expect("the record is kept");
    assert!(record.quarantined_at != 0);
}
