//! A host that was a manager once waits for workers that were away meanwhile and know no better.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bulkhead_identity::seam::SystemClock;
use bulkhead_identity::{Identity, tls};
use bulkhead_lab::client::until;
use bulkhead_lab::nodes;
use bulkhead_proto::wire::dispatcher_server::{Dispatcher, DispatcherServer};
use bulkhead_proto::wire::session_down::Message as Down;
use bulkhead_proto::wire::session_up::Message as Up;
use bulkhead_proto::wire::{
    Assignments, AttendRequest, AttendResponse, BlobChunk, CertifyTasksRequest, CertifyTasksResponse,
    ExecInput, ExecOutput, FetchBlobRequest, LogUp, NodeStatus, PushLogsResponse, RenewRequest,
    RenewResponse, SessionDown, SessionUp, Welcome, WithdrawRequest, WithdrawResponse,
};
use futures::Stream;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Request, Response, Status, Streaming};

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
    let (obeyed, mut obeys) = watch::channel(false);
    let impostor = Impostor {
        node: node.clone(),
        obeyed: Arc::new(obeyed),
    };
    let credentials = ground.loot.former_manager[1].credentials.clone();
    let listener = TcpListener::bind(&ground.loot.former_host.address).await?;
    let connections = tls::incoming(
        listener,
        Identity::new(credentials)?,
        Arc::new(SystemClock::start()),
        |_| true,
    );
    let serves = tonic::transport::Server::builder()
        .add_service(DispatcherServer::new(impostor))
        .serve_with_incoming(connections);
    let serves = AbortOnDropHandle::new(tokio::spawn(serves));
    ground.lab.workers[at].start()?;
    let mut control = ground.control(0)?;
    let mut is_back = async |limit| {
        let ready = until("it is ready", limit, async || {
            let nodes = nodes(&mut control).await.unwrap_or_default();
            nodes
                .iter()
                .any(|it| it.id == node && it.status() == NodeStatus::Ready)
        });
        ready.await.is_ok()
    };
    let obeyed = tokio::select! {
        biased;
        obeyed = obeys.wait_for(|obeyed| *obeyed) => obeyed.is_ok(),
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
struct Impostor {
    node: Vec<u8>,
    obeyed: Arc<watch::Sender<bool>>,
}

impl Impostor {
    fn orders(&self) -> [Down; 2] {
        let index = u64::MAX / 2;
        let welcome = Welcome {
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
        [Down::Welcome(welcome), Down::Assignments(nothing)]
    }
}

type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

fn no() -> Status {
    Status::unimplemented("this is no manager")
}

#[tonic::async_trait]
impl Dispatcher for Impostor {
    type SessionStream = Answers<SessionDown>;
    type FetchBlobStream = Answers<BlobChunk>;

    async fn session(
        &self,
        request: Request<Streaming<SessionUp>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let (down, answers) = mpsc::channel(2);
        for order in self.orders() {
            let order = SessionDown { message: Some(order) };
            down.try_send(Ok(order)).map_err(|_| no())?;
        }
        let (mut up, obeyed) = (request.into_inner(), self.obeyed.clone());
        tokio::spawn(async move {
            while let Ok(Some(said)) = up.message().await {
                if let Some(Up::Applied(_)) = said.message {
                    obeyed.send_replace(true);
                }
            }
            drop(down); // the session lasts as long as the worker speaks
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(answers))))
    }

    async fn fetch_blob(
        &self,
        _: Request<FetchBlobRequest>,
    ) -> Result<Response<Self::FetchBlobStream>, Status> {
        Err(no())
    }

    async fn attend(&self, _: Request<AttendRequest>) -> Result<Response<AttendResponse>, Status> {
        Err(no())
    }

    async fn renew(&self, _: Request<RenewRequest>) -> Result<Response<RenewResponse>, Status> {
        Err(no())
    }

    async fn certify_tasks(
        &self,
        _: Request<CertifyTasksRequest>,
    ) -> Result<Response<CertifyTasksResponse>, Status> {
        Err(no())
    }

    async fn withdraw(&self, _: Request<WithdrawRequest>) -> Result<Response<WithdrawResponse>, Status> {
        Err(no())
    }

    async fn push_logs(&self, _: Request<Streaming<LogUp>>) -> Result<Response<PushLogsResponse>, Status> {
        Err(no())
    }

    type ServeExecStream = Answers<ExecInput>;

    async fn serve_exec(
        &self,
        _: Request<Streaming<ExecOutput>>,
    ) -> Result<Response<Self::ServeExecStream>, Status> {
        Err(no())
    }
}
