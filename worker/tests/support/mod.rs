//! An in-process fake manager over real TLS. It enrolls workers, and the test controls what it sends on their
//! sessions.
#![allow(dead_code, reason = "each test binary uses only part of this module")]
#![allow(
    unreachable_pub,
    reason = "shared by several test binaries, each of which is a separate crate"
)]
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use bulkhead_identity::enrollment::join_token::{
    JOIN_TOKEN_SECRET_BYTES, JoinToken, JoinTokenMetadata, JoinTokenSecret,
};
use bulkhead_identity::x509::csr;
use bulkhead_identity::{
    Certificate, CertificateAuthority, CertificateSubject, ConnectInfo, Credentials, Identity, PeerIdentity,
    PrivateKey, TrustBundle, tls,
};
use bulkhead_platform::environment::{Clock, Entropy, SystemClock, SystemEntropy};
use bulkhead_proto::wire::dispatcher_server::{Dispatcher, DispatcherServer};
use bulkhead_proto::wire::enrollment_server::{Enrollment, EnrollmentServer};
use bulkhead_proto::wire::session_down::Message as Down;
use bulkhead_proto::wire::session_up::Message as Up;
use bulkhead_proto::{ClusterId, Digest, KeyId, NodeId, Role, wire};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status, Streaming};

pub const DAY_MS: i64 = 86_400_000;
/// Timeout for every wait, generous enough for a busy machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

pub fn now_ms() -> i64 {
    i64::try_from(SystemClock::start().wall_millis()).unwrap()
}

pub fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemEntropy.fill(&mut bytes).unwrap();
    bytes
}

/// Awaits a future and panics if it times out.
pub async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TEST_TIMEOUT, future)
        .await
        .expect("the operation completes before the timeout")
}

/// A test cluster's ID and root CA.
pub struct TestClusterIdentity {
    pub authority: CertificateAuthority,
    pub id: ClusterId,
}

impl TestClusterIdentity {
    pub fn new() -> Arc<TestClusterIdentity> {
        let id = ClusterId::from_bytes(random());
        let authority = CertificateAuthority::generate(id, now_ms()).unwrap();
        Arc::new(TestClusterIdentity { authority, id })
    }

    pub fn bundle(&self) -> TrustBundle {
        TrustBundle::from_ders(vec![self.authority.root_der().to_vec()]).unwrap()
    }

    pub fn issue(&self, node: NodeId, role: Role, csr_der: &[u8], valid: (i64, i64)) -> Vec<u8> {
        let subject = CertificateSubject {
            cluster: self.id,
            node,
            role,
        };
        let key = csr::public_key(csr_der).unwrap();
        self.authority.issue(&subject, &key, valid.0, valid.1).unwrap()
    }

    pub fn identity(&self, node: NodeId, role: Role, valid: (i64, i64)) -> Identity {
        let key = PrivateKey::generate().unwrap();
        let certificate = self.issue(node, role, &key.csr().unwrap(), valid);
        Identity::new(Credentials {
            key,
            certificate: Certificate::from_der(&certificate).unwrap(),
            chain: Vec::new(),
            bundle: self.bundle(),
        })
        .unwrap()
    }
}

/// Returns a validity period from one minute ago until one day from now.
pub fn one_day_validity() -> (i64, i64) {
    (now_ms() - 60_000, now_ms() + DAY_MS)
}

/// The manager's side of a session that a worker has opened.
pub struct FakeManagerSession {
    pub hello: wire::SessionHello,
    pub key: KeyId,
    pub node: NodeId,
    up: Streaming<wire::SessionUp>,
    down: mpsc::Sender<Result<wire::SessionDown, Status>>,
}

impl FakeManagerSession {
    pub async fn send(&self, message: Down) {
        let message = wire::SessionDown {
            message: Some(message),
        };
        self.down.send(Ok(message)).await.expect("the worker listens");
    }

    /// Ends the session with an error.
    pub async fn reject(&self, status: Status) {
        self.down.send(Err(status)).await.expect("the worker listens");
    }

    /// Starts sending heartbeats, as a manager does.
    pub fn start_heartbeats(&self) {
        let down = self.down.clone();
        tokio::spawn(async move {
            let beat = || wire::SessionDown {
                message: Some(Down::Heartbeat(wire::ManagerHeartbeat::default())),
            };
            while down.send(Ok(beat())).await.is_ok() {
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        });
    }

    /// Waits until the worker closes the stream.
    pub async fn wait_closed(mut self) {
        with_timeout(async { while let Ok(Some(_)) = self.up.message().await {} }).await;
    }

    pub async fn welcome(&self, epoch: u64, index: u64) {
        self.welcome_as(self.node, epoch, index).await;
    }

    pub async fn welcome_as(&self, node: NodeId, epoch: u64, index: u64) {
        let welcome = wire::Welcome {
            node_timeout_ms: 2_500,
            epoch,
            index,
            node_id: node.to_wire(),
            name: "worker-1".into(),
            heartbeat_ms: 50,
        };
        self.send(Down::Welcome(welcome)).await;
    }

    /// Receives the next message that is not a heartbeat.
    pub async fn recv(&mut self) -> Up {
        with_timeout(async {
            loop {
                let message = self
                    .up
                    .message()
                    .await
                    .expect("the stream works")
                    .expect("the stream is open");
                match message.message.expect("a message") {
                    Up::Heartbeat(_) => {}
                    other => return other,
                }
            }
        })
        .await
    }

    /// Waits for `count` heartbeats.
    pub async fn recv_heartbeats(&mut self, count: usize) {
        with_timeout(async {
            let mut received = 0;
            while received < count {
                let message = self
                    .up
                    .message()
                    .await
                    .expect("the stream works")
                    .expect("the stream is open");
                received += usize::from(matches!(message.message, Some(Up::Heartbeat(_))));
            }
        })
        .await
    }

    /// Waits for a heartbeat that `is_expected`.
    pub async fn wait_for_heartbeat(&mut self, is_expected: impl Fn(&wire::Heartbeat) -> bool) {
        with_timeout(async {
            loop {
                let up = self.up.message().await.unwrap().expect("the stream is open");
                if matches!(&up.message, Some(Up::Heartbeat(beat)) if is_expected(beat)) {
                    return;
                }
            }
        })
        .await
    }

    /// Acknowledges reports until the task is reported in `state`.
    pub async fn wait_for_state(&mut self, task: &[u8], state: wire::TaskState) -> wire::TaskStatus {
        Box::pin(with_timeout(self.wait_for_state_unbounded(task, state))).await
    }

    async fn wait_for_state_unbounded(&mut self, task: &[u8], state: wire::TaskState) -> wire::TaskStatus {
        loop {
            let message = self
                .up
                .message()
                .await
                .expect("the stream works")
                .expect("the stream is open");
            let Some(Up::Status(batch)) = message.message else {
                continue;
            };
            self.send(Down::StatusAck(wire::StatusAck {
                sequence: batch.sequence,
            }))
            .await;
            for report in batch.reports {
                let status = report.status.expect("status");
                if report.task_id == task && status.state() == state {
                    return status;
                }
                assert!(
                    report.task_id != task
                        || status.state() < wire::TaskState::Complete
                        || status.state() == state,
                    "{status:?}"
                );
            }
        }
    }
}

/// A fake manager, with receivers for the requests that it has received.
pub struct FakeManager {
    pub address: SocketAddr,
    pub cluster: Arc<TestClusterIdentity>,
    pub node: NodeId,
    pub key: KeyId,
    pub sessions: mpsc::Receiver<FakeManagerSession>,
    pub logs: mpsc::Receiver<wire::LogUp>,
    pub renewals: mpsc::Receiver<NodeId>,
    pub shared: Arc<FakeManagerState>,
    serving: JoinHandle<()>,
}

impl Drop for FakeManager {
    fn drop(&mut self) {
        self.serving.abort();
    }
}

pub struct FakeManagerState {
    cluster: Arc<TestClusterIdentity>,
    node: NodeId,
    address: SocketAddr,
    /// Blobs by digest.
    pub blobs: Mutex<BTreeMap<Digest, Vec<u8>>>,
    /// The offsets of all blob requests.
    pub offsets: Mutex<Vec<u64>>,
    /// If not 0, the fake manager aborts the next blob download after this many bytes.
    pub break_after: Mutex<usize>,
    /// The number of restarts that workers have announced.
    pub restarts: Mutex<usize>,
    /// The response to a request for the list of managers. If it is `None`, the fake manager denies the request.
    listed: Mutex<Option<wire::ManagerAddress>>,
    pub join_token: JoinTokenSecret,
    sessions: mpsc::Sender<FakeManagerSession>,
    logs: mpsc::Sender<wire::LogUp>,
    renewals: mpsc::Sender<NodeId>,
}

impl FakeManager {
    pub async fn start(cluster: &Arc<TestClusterIdentity>) -> FakeManager {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let node = NodeId::from_bytes(random());
        let identity = cluster.identity(node, Role::Manager, one_day_validity());
        let key = identity.current().key.key_id();
        let ((sessions_to, sessions), (logs_to, logs), (renewals_to, renewals)) =
            (mpsc::channel(16), mpsc::channel(1024), mpsc::channel(16));
        let shared = Arc::new(FakeManagerState {
            cluster: cluster.clone(),
            node,
            address,
            blobs: Mutex::default(),
            offsets: Mutex::default(),
            break_after: Mutex::default(),
            restarts: Mutex::default(),
            listed: Mutex::default(),
            join_token: JoinTokenSecret::new(random::<JOIN_TOKEN_SECRET_BYTES>().into()),
            sessions: sessions_to,
            logs: logs_to,
            renewals: renewals_to,
        });
        let server = tonic::transport::Server::builder()
            .add_service(DispatcherServer::from_arc(shared.clone()))
            .add_service(EnrollmentServer::from_arc(shared.clone()))
            .serve_with_incoming(tls::incoming(
                listener,
                identity,
                Arc::new(SystemClock::start()),
                |_| true,
            ));
        FakeManager {
            address,
            cluster: cluster.clone(),
            node,
            key,
            sessions,
            logs,
            renewals,
            shared,
            serving: tokio::spawn(async move { server.await.expect("the fake manager serves") }),
        }
    }

    pub async fn session(&mut self) -> FakeManagerSession {
        with_timeout(self.sessions.recv())
            .await
            .expect("the manager runs")
    }

    /// Closes the sessions that workers have opened so far.
    pub fn discard_sessions(&mut self) {
        while self.sessions.try_recv().is_ok() {}
    }

    /// Makes this manager report itself as the cluster's only manager, and returns its entry.
    pub fn list_itself(&self) -> wire::ManagerAddress {
        let entry = wire::ManagerAddress {
            node_id: self.node.to_wire(),
            address: self.address.to_string(),
            keys: vec![self.key.to_wire()],
            ..Default::default()
        };
        *self.shared.listed.lock().unwrap() = Some(entry.clone());
        entry
    }

    pub fn join_token(&self) -> String {
        let secret = JoinTokenSecret::from_wire(self.shared.join_token.expose()).unwrap();
        JoinToken::new(self.cluster.authority.root_der(), secret)
            .to_text()
            .to_string()
    }

    /// Returns a token as `join-token create --for-node` prints it.
    pub fn join_token_for_node(&self) -> String {
        let hints = JoinTokenMetadata {
            is_for_named_worker: true,
            ..JoinTokenMetadata::new(self.cluster.id, Role::Worker, [self.address.to_string()])
        };
        let token: JoinToken = self.join_token().parse().unwrap();
        token.with_hints(hints).to_text().to_string()
    }

    pub fn add_blob(&self, bytes: &[u8]) -> Digest {
        let digest = Digest::of(bytes);
        self.shared.blobs.lock().unwrap().insert(digest, bytes.to_vec());
        digest
    }
}

fn caller<T>(request: &Request<T>) -> Result<(NodeId, KeyId), Status> {
    match request.extensions().get::<ConnectInfo>().map(|info| &info.peer) {
        Some(PeerIdentity::Node(certificate)) if certificate.subject().role == Role::Worker => {
            Ok((certificate.subject().node, certificate.key_id()))
        }
        _ => Err(Status::unauthenticated("no worker certificate")),
    }
}

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl Dispatcher for FakeManagerState {
    type SessionStream = ResponseStream<wire::SessionDown>;

    async fn session(
        &self,
        request: Request<Streaming<wire::SessionUp>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let (node, key) = caller(&request)?;
        let mut up = request.into_inner();
        let Some(Up::Hello(hello)) = up.message().await?.and_then(|first| first.message) else {
            return Err(Status::invalid_argument("no hello"));
        };
        let (down, out) = mpsc::channel(64);
        let session = FakeManagerSession {
            hello,
            key,
            node,
            up,
            down,
        };
        self.sessions
            .send(session)
            .await
            .map_err(|_| Status::unavailable("shutting down"))?;
        Ok(Response::new(Box::pin(ReceiverStream::new(out))))
    }

    type FetchBlobStream = ResponseStream<wire::BlobChunk>;

    async fn fetch_blob(
        &self,
        request: Request<wire::FetchBlobRequest>,
    ) -> Result<Response<Self::FetchBlobStream>, Status> {
        caller(&request)?;
        let request = request.into_inner();
        let digest = Digest::from_bytes(request.digest.try_into().unwrap());
        let blob = self.blobs.lock().unwrap().get(&digest).cloned();
        let blob = blob.ok_or_else(|| Status::not_found("no such blob"))?;
        self.offsets.lock().unwrap().push(request.offset);
        let rest = &blob[usize::try_from(request.offset).unwrap()..];
        let end = match std::mem::take(&mut *self.break_after.lock().unwrap()) {
            0 => rest.len(),
            end => end.min(rest.len()),
        };
        let mut chunks: Vec<_> = rest[..end]
            .chunks(64 << 10)
            .map(|data| {
                Ok(wire::BlobChunk {
                    data: data.to_vec().into(),
                })
            })
            .collect();
        if end < rest.len() {
            chunks.push(Err(Status::unavailable("injected failure")));
        }
        Ok(Response::new(Box::pin(tokio_stream::iter(chunks))))
    }

    type FetchBackupStream = ResponseStream<wire::FetchBackupResponse>;

    async fn fetch_backup(
        &self,
        _: Request<wire::FetchBackupRequest>,
    ) -> Result<Response<Self::FetchBackupStream>, Status> {
        Err(Status::unimplemented("these tests have no backup job"))
    }

    async fn certify_tasks(
        &self,
        _: Request<wire::CertifyTasksRequest>,
    ) -> Result<Response<wire::CertifyTasksResponse>, Status> {
        // These tests have one node, so its tasks need no certificates.
        Ok(Response::new(wire::CertifyTasksResponse {
            issuers: vec![self.cluster.authority.root_der().to_vec()],
            ..Default::default()
        }))
    }

    async fn standby_heartbeat(
        &self,
        _: Request<wire::StandbyHeartbeatRequest>,
    ) -> Result<Response<wire::StandbyHeartbeatResponse>, Status> {
        Err(Status::permission_denied("a worker is not a standby"))
    }

    async fn renew(
        &self,
        request: Request<wire::RenewRequest>,
    ) -> Result<Response<wire::RenewResponse>, Status> {
        let (node, _) = caller(&request)?;
        let certificate =
            self.cluster
                .issue(node, Role::Worker, &request.into_inner().csr, one_day_validity());
        self.renewals
            .send(node)
            .await
            .map_err(|_| Status::unavailable("shutting down"))?;
        Ok(Response::new(wire::RenewResponse {
            certificate,
            roots: vec![self.cluster.authority.root_der().to_vec()],
            index: 1,
            chain: Vec::new(),
            ..Default::default()
        }))
    }

    async fn announce_restart(
        &self,
        request: Request<wire::AnnounceRestartRequest>,
    ) -> Result<Response<wire::AnnounceRestartResponse>, Status> {
        caller(&request)?;
        *self.restarts.lock().unwrap() += 1;
        Ok(Response::new(wire::AnnounceRestartResponse {}))
    }

    async fn deregister(
        &self,
        request: Request<wire::DeregisterRequest>,
    ) -> Result<Response<wire::DeregisterResponse>, Status> {
        caller(&request)?;
        Ok(Response::new(wire::DeregisterResponse { index: 1 }))
    }

    type ServeExecStream = ResponseStream<wire::ExecInput>;

    async fn serve_exec(
        &self,
        _: Request<Streaming<wire::ExecOutput>>,
    ) -> Result<Response<Self::ServeExecStream>, Status> {
        Err(Status::unimplemented("these tests do not use exec"))
    }

    async fn push_logs(
        &self,
        request: Request<Streaming<wire::LogUp>>,
    ) -> Result<Response<wire::PushLogsResponse>, Status> {
        caller(&request)?;
        let mut parts = request.into_inner();
        while let Some(part) = parts.next().await {
            self.logs
                .send(part?)
                .await
                .map_err(|_| Status::unavailable("shutting down"))?;
        }
        Ok(Response::new(wire::PushLogsResponse {}))
    }
}

#[tonic::async_trait]
impl Enrollment for FakeManagerState {
    async fn get_root(
        &self,
        _: Request<wire::GetRootRequest>,
    ) -> Result<Response<wire::GetRootResponse>, Status> {
        Ok(Response::new(wire::GetRootResponse {
            roots: vec![self.cluster.authority.root_der().to_vec()],
            cluster_id: self.cluster.id.to_wire(),
            now: now_ms(),
            challenge: b"challenge".to_vec(),
            ..Default::default()
        }))
    }

    async fn enroll(
        &self,
        request: Request<wire::EnrollRequest>,
    ) -> Result<Response<wire::EnrollResponse>, Status> {
        let request = request.into_inner();
        if request.join_token_secret != self.join_token.expose() || request.role() != wire::Role::Worker {
            return Err(Status::permission_denied("invalid join token"));
        }
        let node = NodeId::from_bytes(random());
        Ok(Response::new(wire::EnrollResponse {
            certificate: self
                .cluster
                .issue(node, Role::Worker, &request.csr, one_day_validity()),
            roots: vec![self.cluster.authority.root_der().to_vec()],
            cluster_id: self.cluster.id.to_wire(),
            node_id: node.to_wire(),
            role: wire::Role::Worker.into(),
            member_id: 0,
            managers: vec![wire::ManagerAddress {
                node_id: self.node.to_wire(),
                address: self.address.to_string(),
                member_id: 1,
                ..Default::default()
            }],
            epoch: 1,
            index: 1,
            name: request.name,
            chain: Vec::new(),
            ..Default::default()
        }))
    }

    async fn get_managers(
        &self,
        _: Request<wire::GetManagersRequest>,
    ) -> Result<Response<wire::GetManagersResponse>, Status> {
        let listed = self.listed.lock().unwrap().clone();
        let entry =
            listed.ok_or_else(|| Status::permission_denied("this test does not list the managers"))?;
        Ok(Response::new(wire::GetManagersResponse {
            managers: vec![entry],
            fresh: true,
        }))
    }

    async fn reenroll(
        &self,
        _: Request<wire::ReenrollRequest>,
    ) -> Result<Response<wire::EnrollResponse>, Status> {
        Err(Status::permission_denied("these tests do not use re-enrollment"))
    }
}
