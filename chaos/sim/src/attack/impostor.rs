//! An attack by a demoted manager's host, which impersonates a manager to a worker that was offline during
//! the demotion.

use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use bulkhead_harness::client::poll_until;
use bulkhead_harness::nodes;
use bulkhead_identity::{Identity, tls};
use bulkhead_platform::environment::SystemClock;
use bulkhead_proto::Method;
use bulkhead_proto::wire::session_down::Message as Down;
use bulkhead_proto::wire::session_up::Message as Up;
use bulkhead_proto::wire::{Assignments, Node, NodeStatus, SessionDown, SessionUp, Welcome};
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::body::Body;
use tonic::server::Grpc;
use tonic::transport::Server;
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;
use tower::service_fn;

use super::fixture::{AttackFixture, STEP_TIMEOUT, key_file};
use super::{AttackBlockReason, AttackOutcome, AttackResult};

/// Time that a worker may take to reconnect to the real managers.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs an attack in which a fake manager listens on a demoted manager's host. A worker that was offline
/// during the demotion is restarted, and connects to the fake manager first.
pub(super) async fn former_manager_captures_worker(fixture: &mut AttackFixture) -> AttackResult {
    let at = fixture.cluster.workers.len() - 1;
    anyhow::ensure!(
        !fixture.cluster.workers[at].is_up(),
        "the offline worker has already been restarted"
    );
    let node = key_file(&fixture.cluster.workers[at])?.subject().node.to_wire();
    let obeys = CancellationToken::new();
    let impostor = FakeManager {
        node: node.clone(),
        obeyed: obeys.clone(),
    };
    let identity = Identity::new(fixture.stolen_keys()?.former_manager[1].credentials.clone())?;
    let listener = TcpListener::bind(&fixture.stolen_keys()?.former_host.address).await?;
    let connections = tls::incoming(listener, identity, Arc::new(SystemClock::start()), |_| true);
    let service = service_fn(move |request| impostor.clone().handle_request(request));
    let server = Server::builder().serve_with_incoming(service, connections);
    let server = AbortOnDropHandle::new(tokio::spawn(server));
    fixture.cluster.workers[at].start()?;
    let mut control = fixture.control(0)?;
    let mut wait_until_ready = async |limit| {
        let is_ready = |candidate: &Node| candidate.id == node && candidate.status() == NodeStatus::Ready;
        let listed = async || {
            nodes(&mut control)
                .await
                .is_ok_and(|all| all.iter().any(is_ready))
        };
        poll_until("the worker is ready", limit, listed).await.is_ok()
    };
    let obeyed = tokio::select! {
        biased;
        () = obeys.cancelled() => true,
        _ = wait_until_ready(STEP_TIMEOUT) => false,
    };
    drop(server);
    Ok(match (obeyed, wait_until_ready(REJOIN_TIMEOUT).await) {
        (_, false) => AttackOutcome::Succeeded(
            "the worker obeyed the impostor, and has rejected the real managers since".into(),
        ),
        (true, true) => {
            AttackOutcome::Succeeded("the worker obeyed the impostor until it was stopped".into())
        }
        (false, true) => AttackOutcome::Blocked(AttackBlockReason::Ignored),
    })
}

/// A fake manager that tells a worker to stop all its tasks. It claims a higher cluster epoch than any real
/// manager can reach.
#[derive(Clone)]
struct FakeManager {
    node: Vec<u8>,
    /// A signal that fires when the worker reports that it has applied the fake manager's assignments.
    obeyed: CancellationToken,
}

impl FakeManager {
    /// Handles a gRPC request to the fake manager. Only the method that opens a worker's session is
    /// implemented.
    async fn handle_request(self, request: http::Request<Body>) -> Result<http::Response<Body>, Infallible> {
        if request.uri().path() != Method::DispatcherSession.path() {
            return Ok(Status::unimplemented("not a manager").into_http());
        }
        let session = service_fn(|up: Request<_>| ready(Ok(Response::new(self.session(up.into_inner())))));
        Ok(Grpc::new(ProstCodec::default()).streaming(session, request).await)
    }

    fn session(&self, up: Streaming<SessionUp>) -> BoxStream<'static, Result<SessionDown, Status>> {
        let index = u64::MAX / 2;
        let welcome = Welcome {
            node_timeout_ms: 0,
            epoch: index,
            index,
            node_id: self.node.clone(),
            name: "yours".to_owned(),
            heartbeat_ms: 500,
        };
        let nothing = Assignments {
            complete: true,
            sequence: 1,
            index,
            ..Assignments::default()
        };
        let orders = [Down::Welcome(welcome), Down::Assignments(nothing)];
        let orders = stream::iter(orders.map(|order| Ok(SessionDown { message: Some(order) })));
        // The session lasts as long as the worker keeps its stream open.
        let obeyed = self.obeyed.clone();
        let listening = up.try_filter_map(move |received| {
            if let Some(Up::Applied(_)) = received.message {
                obeyed.cancel();
            }
            ready(Ok(None))
        });
        orders.chain(listening).boxed()
    }
}
