use std::sync::{Arc, Mutex};

use bulkhead_proto::CODE_KEY;
use bulkhead_proto::wire::enrollment_server::{Enrollment as Service, EnrollmentServer};
use bulkhead_proto::wire::{GetRootRequest, GetRootResponse};
use tokio::net::TcpListener;
use tokio_util::task::AbortOnDropHandle;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response};
use zeroize::Zeroizing;

use super::*;
use crate::enrollment::join_token::JoinTokenSecret;
use crate::testing::{HOUR_MS, authority, credentials, now_ms, subject};
use crate::x509::csr;
use crate::{CertificateAuthority, Identity};
use bulkhead_platform::environment::SystemClock;

/// A fake manager that admits nodes and records their requests.
#[derive(Clone)]
struct FakeManager {
    authority: Arc<CertificateAuthority>,
    /// The root CA that signs the new node's certificate. It differs from `authority` after a rotation.
    issuer: Arc<CertificateAuthority>,
    role: Role,
    clock_ahead_ms: i64,
    failure: Option<(tonic::Code, Code)>,
    /// Number of requests that find no leader.
    leaderless: Arc<Mutex<u32>>,
    /// Number of "approval pending" responses to send before the certificate.
    waits: Arc<Mutex<u32>>,
    retired_roots: Vec<Vec<u8>>,
    requests: Arc<Mutex<Vec<EnrollRequest>>>,
}

#[tonic::async_trait]
impl Service for FakeManager {
    async fn get_root(&self, _: Request<GetRootRequest>) -> Result<Response<GetRootResponse>, Status> {
        let roots = vec![self.authority.root_der().to_vec()];
        Ok(Response::new(GetRootResponse {
            roots,
            previous_roots: self.retired_roots.clone(),
            now: now_ms() + self.clock_ahead_ms,
            ..Default::default()
        }))
    }

    async fn enroll(&self, request: Request<EnrollRequest>) -> Result<Response<EnrollResponse>, Status> {
        let request = request.into_inner();
        self.requests.lock().expect("not poisoned").push(request.clone());
        if let Some((grpc, code)) = self.failure {
            let mut status = Status::new(grpc, "the join token\x1b[2J expired");
            status
                .metadata_mut()
                .insert(CODE_KEY, code.as_str().parse().expect("ASCII"));
            status
                .metadata_mut()
                .insert_bin(HINT_KEY, MetadataValue::from_bytes("make another".as_bytes()));
            return Err(status);
        }
        let mut left = self.leaderless.lock().expect("not poisoned");
        if *left > 0 {
            *left -= 1;
            return Err(Code::NoQuorum.to_status("there is no leader", "try again"));
        }
        let mut waits = self.waits.lock().expect("waits");
        if *waits > 0 {
            *waits -= 1;
            return Ok(Response::new(EnrollResponse {
                pending_until: now_ms() + HOUR_MS,
                name: "n9".into(),
                ..Default::default()
            }));
        }
        let key = csr::public_key(&request.csr).expect("a request");
        let end = now_ms() + HOUR_MS;
        Ok(Response::new(EnrollResponse {
            certificate: self
                .issuer
                .issue(&subject(self.role, 9), &key, now_ms(), end)
                .expect("a leaf"),
            roots: vec![self.issuer.root_der().to_vec()],
            member_id: if self.role == Role::Manager { 7 } else { 0 },
            name: "n9".into(),
            ..Default::default()
        }))
    }

    async fn get_managers(
        &self,
        _: Request<bulkhead_proto::wire::GetManagersRequest>,
    ) -> Result<Response<bulkhead_proto::wire::GetManagersResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn reenroll(
        &self,
        _: Request<bulkhead_proto::wire::ReenrollRequest>,
    ) -> Result<Response<EnrollResponse>, Status> {
        Err(Status::unimplemented(""))
    }
}

impl FakeManager {
    fn new(role: Role) -> Self {
        let (authority, requests) = (Arc::new(authority()), Arc::default());
        Self {
            issuer: Arc::clone(&authority),
            authority,
            role,
            clock_ahead_ms: 0,
            failure: None,
            leaderless: Arc::default(),
            waits: Arc::default(),
            retired_roots: Vec::new(),
            requests,
        }
    }

    async fn serve(&self) -> (String, AbortOnDropHandle<()>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address").to_string();
        let identity = Identity::new(credentials(&self.authority, Role::Manager, 1)).expect("credentials");
        let stream = tls::incoming(
            listener,
            identity,
            Arc::new(bulkhead_platform::environment::SystemClock::start()),
            |_| true,
        );
        let server = tonic::transport::Server::builder().add_service(EnrollmentServer::new(self.clone()));
        let task = tokio::spawn(async move { server.serve_with_incoming(stream).await.expect("a server") });
        (address, AbortOnDropHandle::new(task))
    }

    fn join_token(&self) -> JoinToken {
        JoinToken::new(
            self.authority.root_der(),
            JoinTokenSecret::new(Zeroizing::new([0xAB; 16])),
        )
    }
}

/// A clock on which [`LEADER_TIMEOUT`] passes after four further readings of the monotonic time.
#[derive(Debug, Default)]
struct SteppingClock(Mutex<Duration>);

impl Clock for SteppingClock {
    fn wall_millis(&self) -> u64 {
        now_ms().unsigned_abs()
    }

    fn monotonic(&self) -> Duration {
        let mut now = self.0.lock().expect("not poisoned");
        *now += LEADER_TIMEOUT / 4;
        *now
    }
}

/// Returns a worker's join options.
fn request(addresses: &[&str], join_token: JoinToken) -> JoinOptions {
    JoinOptions {
        require_name: false,
        accepts_restores: false,
        join_token,
        addresses: addresses.iter().map(|&address| address.to_owned()).collect(),
        role: Role::Worker,
        description: NodeDescription::default(),
        listen: String::new(),
        advertise: String::new(),
        name: String::new(),
    }
}

/// Joins as a worker and returns the result with all reported steps.
async fn join(
    addresses: &[&str],
    join_token: JoinToken,
) -> (Result<JoinOutcome, JoinError>, Vec<JoinProgress>) {
    let request = request(addresses, join_token);
    let (send, mut receive) = mpsc::channel(64);
    let outcome = enroll(
        request,
        &JoinAttemptStore::default(),
        &SteppingClock::default(),
        send,
    )
    .await;
    let mut steps = Vec::new();
    while let Some(step) = receive.recv().await {
        steps.push(step);
    }
    (outcome, steps)
}

#[tokio::test]
async fn join_succeeds_if_a_root_ca_rotation_ends_during_the_request() {
    let mut manager = FakeManager::new(Role::Worker);
    manager.issuer = Arc::new(authority());
    let (address, _server) = manager.serve().await;
    let (outcome, _) = join(&[&address], manager.join_token()).await;
    let roots = outcome.expect("joined").credentials.bundle;
    assert_eq!(roots.ders(), [manager.issuer.root_der()]);
}

#[tokio::test]
async fn joining_worker_reports_progress_for_each_step() {
    let manager = FakeManager::new(Role::Worker);
    let (address, _server) = manager.serve().await;
    let (outcome, steps) = join(&[&address], manager.join_token()).await;
    let enrolled = outcome.expect("joined");
    assert_eq!(
        enrolled.credentials.certificate.subject(),
        subject(Role::Worker, 9)
    );
    assert_eq!((enrolled.name.as_str(), enrolled.member), ("n9", None));
    Identity::new(enrolled.credentials).expect("parts that belong together");
    let done: Vec<_> = steps
        .iter()
        .filter(|step| step.state() == StepState::Done)
        .map(|step| step.step.as_str())
        .collect();
    assert_eq!(done, ["name", "tcp", "root", "clock", "token", "certificate"]);
    assert_eq!(
        manager.requests.lock().expect("not poisoned")[0].join_token_secret,
        [0xAB; 16]
    );
}

#[tokio::test]
async fn join_retried_after_lost_response_does_not_create_second_node() {
    let mut manager = FakeManager::new(Role::Worker);
    manager.failure = Some((tonic::Code::Unavailable, Code::NoQuorum));
    let (address, _server) = manager.serve().await;
    let (attempts, clock) = (JoinAttemptStore::default(), SteppingClock::default());
    let ask = async |name: &str| {
        let mut request = request(&[&address], manager.join_token());
        request.name = name.to_owned();
        let (send, _receive) = mpsc::channel(64);
        enroll(request, &attempts, &clock, send)
            .await
            .expect_err("no answer");
        let received = manager
            .requests
            .lock()
            .expect("not poisoned")
            .pop()
            .expect("it was asked");
        let key = crate::x509::csr::public_key(&received.csr)
            .expect("a request")
            .key_id();
        (received.request_id, key)
    };
    let first = ask("a").await;
    assert_eq!(ask("a").await, first);
    assert_ne!(
        ask("b").await,
        first,
        "different parameters make a different node"
    );
}

#[tokio::test]
async fn join_is_repeated_as_the_same_node_until_the_managers_have_elected_a_leader() {
    let manager = FakeManager::new(Role::Worker);
    *manager.leaderless.lock().expect("not poisoned") = 2;
    let (follower, _server) = manager.serve().await;
    let dead_leader = "127.0.0.1:1";
    let (outcome, steps) = join(&[&follower, dead_leader], manager.join_token()).await;
    outcome.expect("joined after the election");
    assert!(steps.iter().any(|step| step.state() == StepState::Waiting));
    let requests = manager.requests.lock().expect("not poisoned");
    assert_eq!(requests.len(), 3);
    assert!(
        requests
            .iter()
            .all(|request| request.request_id == requests[0].request_id)
    );
}

#[tokio::test]
async fn node_generates_a_new_key_when_it_retries_a_rejected_join() {
    let mut manager = FakeManager::new(Role::Worker);
    manager.failure = Some((tonic::Code::PermissionDenied, Code::JoinTokenRejected));
    let (address, _server) = manager.serve().await;
    let (attempts, clock) = (JoinAttemptStore::default(), SystemClock::start());
    let mut keys = Vec::new();
    for _ in 0..2 {
        let (send, _receive) = mpsc::channel(64);
        let request = request(&[&address], manager.join_token());
        enroll(request, &attempts, &clock, send)
            .await
            .expect_err("must fail");
        let received = manager
            .requests
            .lock()
            .expect("not poisoned")
            .pop()
            .expect("it was asked");
        keys.push(
            crate::x509::csr::public_key(&received.csr)
                .expect("a request")
                .key_id(),
        );
    }
    assert_ne!(keys[0], keys[1]);
}

#[tokio::test]
async fn join_tries_next_manager_if_address_is_unreachable() {
    let manager = FakeManager::new(Role::Worker);
    let (address, _server) = manager.serve().await;
    let free = TcpListener::bind("127.0.0.1:0")
        .await
        .expect("a port")
        .local_addr()
        .expect("an address");
    let (outcome, steps) = join(&[&free.to_string(), &address], manager.join_token()).await;
    outcome.expect("joined at the second");
    let failed: Vec<_> = steps
        .iter()
        .filter(|step| step.state() == StepState::Failed)
        .collect();
    assert_eq!(failed.len(), 1);
    assert!(
        failed[0].step == "tcp" && failed[0].hint.contains("port"),
        "{failed:?}"
    );
}

#[tokio::test]
async fn join_secret_is_not_sent_to_server_with_wrong_root_ca() {
    let (impostor, ours) = (FakeManager::new(Role::Worker), FakeManager::new(Role::Worker));
    let (address, _server) = impostor.serve().await;
    let (outcome, _) = join(&[&address], ours.join_token()).await;
    assert_eq!(outcome.expect_err("another root").code(), Code::RootMismatch);
    assert!(impostor.requests.lock().expect("not poisoned").is_empty());
}

#[tokio::test]
async fn join_token_issued_before_a_root_ca_rotation_is_reported_as_outdated() {
    let (old, mut now) = (FakeManager::new(Role::Worker), FakeManager::new(Role::Worker));
    let other = FakeManager::new(Role::Worker).authority;
    now.retired_roots = [other, old.authority.clone()]
        .map(|authority| authority.root_der().to_vec())
        .into();
    let (address, _server) = now.serve().await;
    let (outcome, _) = join(&[&address], old.join_token()).await;
    let error = outcome.expect_err("an old join token");
    assert_eq!(error.code(), Code::JoinTokenOutdated);
    assert!(
        error.to_string().contains("the join token is outdated"),
        "{error}"
    );
    assert!(
        now.requests.lock().expect("not poisoned").is_empty(),
        "the secret is not sent"
    );
}

#[tokio::test]
async fn join_that_awaits_approval_survives_node_restart() {
    let manager = FakeManager::new(Role::Worker);
    *manager.waits.lock().expect("waits") = u32::MAX;
    let (address, _server) = manager.serve().await;
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("joining");
    let clock = SystemClock::start();
    let attempts = JoinAttemptStore::persistent(&file);
    assert!(attempts.pending().is_none());
    let (send, mut steps) = mpsc::channel::<JoinProgress>(64);
    let waits = async {
        while let Some(step) = steps.recv().await {
            if step.state() == StepState::Waiting {
                return step.detail;
            }
        }
        String::new()
    };
    let options = JoinOptions {
        accepts_restores: true,
        ..request(&[&address], manager.join_token())
    };
    // The process exits while it waits.
    let detail = tokio::select! {
        biased;
        detail = waits => detail,
        ended = enroll(options, &attempts, &clock, send) => {
            panic!("it waits: {ended:?}")
        }
    };
    let received = manager
        .requests
        .lock()
        .expect("not poisoned")
        .pop()
        .expect("it asked");
    let key = crate::x509::csr::public_key(&received.csr)
        .expect("a request")
        .key_id();
    assert!(
        detail.contains("node approve n9") && detail.contains(&key.to_string()),
        "{detail}"
    );

    *manager.waits.lock().expect("waits") = 1;
    let attempts = JoinAttemptStore::persistent(&file);
    let pending = attempts.pending().expect("the join resumes");
    assert!(pending.accepts_restores);
    let join_token = pending.join_token.parse().expect("a join token");
    let addresses: Vec<&str> = pending.addresses.iter().map(String::as_str).collect();
    let (send, _steps) = mpsc::channel(64);
    let enrolled = enroll(request(&addresses, join_token), &attempts, &clock, send).await;
    let enrolled = enrolled.expect("approved");
    assert_eq!(enrolled.credentials.certificate.key_id(), key);
    // The credentials may not reach the disk, so after a restart the daemon must still be the same node.
    assert!(JoinAttemptStore::persistent(&file).pending().is_some());
    let copy = directory.path().join("another name of the file");
    std::fs::hard_link(&file, &copy).expect("a link");
    attempts.forget();
    assert!(!file.exists() && attempts.pending().is_none());
    let left = std::fs::read(&copy).expect("its bytes");
    assert!(
        !left.is_empty() && left.iter().all(|&byte| byte == 0),
        "the key is overwritten"
    );
}

#[tokio::test]
async fn join_secret_is_not_sent_to_impostor_with_copied_root_ca_certificate() {
    // The impostor returns the real root from GetRoot, but its own certificate is from another CA.
    let ours = FakeManager::new(Role::Worker);
    let impostor = FakeManager::new(Role::Worker);
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    let identity = Identity::new(credentials(&impostor.authority, Role::Manager, 1)).expect("credentials");
    let stream = tls::incoming(
        listener,
        identity,
        Arc::new(bulkhead_platform::environment::SystemClock::start()),
        |_| true,
    );
    let server = tonic::transport::Server::builder().add_service(EnrollmentServer::new(ours.clone()));
    let task = tokio::spawn(async move { server.serve_with_incoming(stream).await.expect("a server") });
    let _server = AbortOnDropHandle::new(task);
    let (outcome, _) = join(&[&address], ours.join_token()).await;
    assert_eq!(outcome.expect_err("an impostor").code(), Code::WrongPeer);
    assert!(ours.requests.lock().expect("not poisoned").is_empty());
}

#[tokio::test]
async fn each_join_failure_has_code_and_hint() {
    for (change, code, hint) in [
        (
            (|m| m.clock_ahead_ms = 31_000) as fn(&mut FakeManager),
            Code::ClockSkew,
            "NTP",
        ),
        (|m| m.clock_ahead_ms = -31_000, Code::ClockSkew, "NTP"),
        (|m| m.role = Role::Manager, Code::JoinTokenRole, "role"),
        (
            |m| m.failure = Some((tonic::Code::PermissionDenied, Code::JoinTokenExpired)),
            Code::JoinTokenExpired,
            "make another",
        ),
        (
            |m| m.failure = Some((tonic::Code::Unavailable, Code::NoQuorum)),
            Code::Unreachable,
            "used the join token",
        ),
    ] {
        let mut manager = FakeManager::new(Role::Worker);
        change(&mut manager);
        let (address, _server) = manager.serve().await;
        let (outcome, steps) = join(&[&address], manager.join_token()).await;
        let error = outcome.expect_err("must fail");
        assert_eq!(error.code(), code, "{error}");
        let last = steps.last().expect("a step");
        assert_eq!(last.state(), StepState::Failed);
        assert!(last.hint.contains(hint) && error.hint() == last.hint, "{last:?}");
        assert!(!last.detail.contains('\x1b') && !format!("{error:?}{last:?}").contains("171, 171"));
        assert_eq!(
            manager.requests.lock().expect("not poisoned").is_empty(),
            code == Code::ClockSkew
        );
    }
}

#[tokio::test]
async fn manager_that_closes_the_connection_during_the_handshake_is_reported_as_unreachable() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    let _server = AbortOnDropHandle::new(tokio::spawn(async move {
        while let Ok(connection) = listener.accept().await {
            drop(connection);
        }
    }));
    let (outcome, _) = join(&[&address], FakeManager::new(Role::Worker).join_token()).await;
    assert_eq!(outcome.expect_err("no handshake").code(), Code::Unreachable);
}
