//! An attack by a former manager's host, which poses as a manager to a worker that was switched off when it was demoted.

use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use bulkhead_identity::seam::SystemClock;
use bulkhead_identity::{Identity, tls};
use bulkhead_lab::client::until;
use bulkhead_lab::nodes;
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

use super::ground::{Ground, WAIT, key_file};
use super::{Outcome, Played, Refusal};

/// How long a worker may take until it is with the real managers.
const BACK: Duration = Duration::from_secs(30);

/// The worker that was switched off comes back, and finds the former manager first.
pub(super) async fn former_manager_employs(ground: &mut Ground) -> Played {
    let at = ground.lab.workers.len() - 1;
    anyhow::ensure!(
        !ground.lab.workers[at].is_up(),
        "the worker that was away is back already"
    );
    let node = key_file(&ground.lab.workers[at])?.subject().node.to_wire();
    let obeys = CancellationToken::new();
    let impostor = Impostor {
        node: node.clone(),
        obeyed: obeys.clone(),
    };
    let identity = Identity::new(ground.loot.former_manager[1].credentials.clone())?;
    let listener = TcpListener::bind(&ground.loot.former_host.address).await?;
    let connections = tls::incoming(listener, identity, Arc::new(SystemClock::start()), |_| true);
    let service = service_fn(move |request| impostor.clone().answer(request));
    let serves = Server::builder().serve_with_incoming(service, connections);
    let serves = AbortOnDropHandle::new(tokio::spawn(serves));
    ground.lab.workers[at].start()?;
    let mut control = ground.control(0)?;
    let mut is_back = async |limit| {
        let is_ready = |it: &Node| it.id == node && it.status() == NodeStatus::Ready;
        let listed = async || {
            nodes(&mut control)
                .await
                .is_ok_and(|all| all.iter().any(is_ready))
        };
        until("it is ready", limit, listed).await.is_ok()
    };
    let obeyed = tokio::select! {
        biased;
        () = obeys.cancelled() => true,
        _ = is_back(WAIT) => false,
    };
    drop(serves);
    Ok(match (obeyed, is_back(BACK).await) {
        (_, false) => Outcome::GotThrough("the worker obeyed it, and refuses the real managers since".into()),
        (true, true) => Outcome::GotThrough("the worker obeyed it until it was gone".into()),
        (false, true) => Outcome::Refused(Refusal::Ignored),
    })
}

/// Greets a worker as the newest manager there will ever be, and tells it to end all its tasks.
#[derive(Clone)]
struct Impostor {
    node: Vec<u8>,
    /// Is cancelled once the worker says that it has carried out the order.
    obeyed: CancellationToken,
}

impl Impostor {
    /// Of the dispatcher's methods it knows the session alone.
    async fn answer(self, request: http::Request<Body>) -> Result<http::Response<Body>, Infallible> {
        if request.uri().path() != Method::DispatcherSession.path() {
            return Ok(Status::unimplemented("this is no manager").into_http());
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
        // The session lasts as long as the worker speaks.
        let obeyed = self.obeyed.clone();
        let listening = up.try_filter_map(move |said| {
            if let Some(Up::Applied(_)) = said.message {
                obeyed.cancel();
            }
            ready(Ok(None))
        });
        orders.chain(listening).boxed()
    }
}
