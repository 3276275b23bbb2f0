use std::sync::{Arc, Mutex};

use bulkhead_proto::CODE_KEY;
use bulkhead_proto::wire::enrolment_server::{Enrolment as Service, EnrolmentServer};
use bulkhead_proto::wire::{GetRootRequest, GetRootResponse};
use tokio::net::TcpListener;
use tokio_util::task::AbortOnDropHandle;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response};
use zeroize::Zeroizing;

use super::*;
use crate::seam::SystemClock;
use crate::testing::{HOUR_MS, authority, credentials, now_ms, subject};
use crate::ticket::TicketSecret;
use crate::{Authority, Identity, csr};

/// A manager that admits whoever knows the secret, and writes down what it hears.
#[derive(Clone)]
struct Manager {
    authority: Arc<Authority>,
    role: Role,
    clock_ahead_ms: i64,
    refusal: Option<(tonic::Code, Code)>,
    /// Answers that say to wait, before the one that is a certificate.
    waits: Arc<Mutex<u32>>,
    former: Vec<Vec<u8>>,
    heard: Arc<Mutex<Vec<EnrolRequest>>>,
}

#[tonic::async_trait]
impl Service for Manager {
    async fn get_root(&self, _: Request<GetRootRequest>) -> Result<Response<GetRootResponse>, Status> {
        let roots = vec![self.authority.root_der().to_vec()];
        Ok(Response::new(GetRootResponse {
            roots,
            former: self.former.clone(),
            now: now_ms() + self.clock_ahead_ms,
            ..Default::default()
        }))
    }

    async fn enrol(&self, request: Request<EnrolRequest>) -> Result<Response<EnrolResponse>, Status> {
        let request = request.into_inner();
        self.heard.lock().expect("heard").push(request.clone());
        if let Some((grpc, code)) = self.refusal {
            let mut status = Status::new(grpc, "the ticket\x1b[2J expired");
            status
                .metadata_mut()
                .insert(CODE_KEY, code.as_str().parse().expect("ASCII"));
            status
                .metadata_mut()
                .insert_bin(HINT_KEY, MetadataValue::from_bytes("make another".as_bytes()));
            return Err(status);
        }
        let mut waits = self.waits.lock().expect("waits");
        if *waits > 0 {
            *waits -= 1;
            return Ok(Response::new(EnrolResponse {
                waits_until: now_ms() + HOUR_MS,
                name: "n9".into(),
                ..Default::default()
            }));
        }
        let key = csr::public_key(&request.csr).expect("a request");
        let end = now_ms() + HOUR_MS;
        Ok(Response::new(EnrolResponse {
            certificate: self
                .authority
                .issue(&subject(self.role, 9), &key, now_ms(), end)
                .expect("a leaf"),
            roots: vec![self.authority.root_der().to_vec()],
            member_id: if self.role == Role::Manager { 7 } else { 0 },
            name: "n9".into(),
            ..Default::default()
        }))
    }

    async fn introduce(
        &self,
        _: Request<bulkhead_proto::wire::IntroduceRequest>,
    ) -> Result<Response<bulkhead_proto::wire::IntroduceResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn r#return(
        &self,
        _: Request<bulkhead_proto::wire::ReturnRequest>,
    ) -> Result<Response<EnrolResponse>, Status> {
        Err(Status::unimplemented(""))
    }
}

impl Manager {
    fn new(role: Role) -> Self {
        let (authority, heard) = (Arc::new(authority()), Arc::default());
        Self {
            authority,
            role,
            clock_ahead_ms: 0,
            refusal: None,
            waits: Arc::default(),
            former: Vec::new(),
            heard,
        }
    }

    async fn serve(&self) -> (String, AbortOnDropHandle<()>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address").to_string();
        let identity = Identity::new(credentials(&self.authority, Role::Manager, 1)).expect("credentials");
        let stream = tls::incoming(
            listener,
            identity,
            Arc::new(crate::seam::SystemClock::start()),
            |_| true,
        );
        let server = tonic::transport::Server::builder().add_service(EnrolmentServer::new(self.clone()));
        let task = tokio::spawn(async move { server.serve_with_incoming(stream).await.expect("a server") });
        (address, AbortOnDropHandle::new(task))
    }

    fn ticket(&self) -> Ticket {
        Ticket::new(
            self.authority.root_der(),
            TicketSecret::new(Zeroizing::new([0xAB; 16])),
        )
    }
}

/// A worker's request.
fn request(addresses: &[&str], ticket: Ticket) -> Enrolment {
    Enrolment {
        require_name: false,
        ticket,
        addresses: addresses.iter().map(|&address| address.to_owned()).collect(),
        role: Role::Worker,
        description: NodeDescription::default(),
        listen: String::new(),
        advertise: String::new(),
        name: String::new(),
    }
}

/// Joins as a worker; gives the outcome and `step:state` of all that was reported.
async fn join(addresses: &[&str], ticket: Ticket) -> (Result<Enrolled, JoinError>, Vec<JoinProgress>) {
    let request = request(addresses, ticket);
    let (send, mut receive) = mpsc::channel(64);
    let outcome = enrol(request, &Attempts::default(), &SystemClock::start(), send).await;
    let mut steps = Vec::new();
    while let Some(step) = receive.recv().await {
        steps.push(step);
    }
    (outcome, steps)
}

#[tokio::test]
async fn a_worker_joins_and_says_each_step() {
    let manager = Manager::new(Role::Worker);
    let (address, _server) = manager.serve().await;
    let (outcome, steps) = join(&[&address], manager.ticket()).await;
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
    assert_eq!(done, ["name", "tcp", "root", "clock", "ticket", "certificate"]);
    assert_eq!(manager.heard.lock().expect("heard")[0].ticket_secret, [0xAB; 16]);
}

#[tokio::test]
async fn whoever_asks_again_after_a_lost_answer_is_the_same_node() {
    let mut manager = Manager::new(Role::Worker);
    manager.refusal = Some((tonic::Code::Unavailable, Code::NoQuorum));
    let (address, _server) = manager.serve().await;
    let (attempts, clock) = (Attempts::default(), SystemClock::start());
    let ask = async |name: &str| {
        let mut request = request(&[&address], manager.ticket());
        request.name = name.to_owned();
        let (send, _receive) = mpsc::channel(64);
        enrol(request, &attempts, &clock, send)
            .await
            .expect_err("no answer");
        let heard = manager.heard.lock().expect("heard").pop().expect("it was asked");
        let key = crate::csr::public_key(&heard.csr).expect("a request").key_id();
        (heard.request_id, key)
    };
    let first = ask("a").await;
    assert_eq!(ask("a").await, first);
    assert_ne!(ask("b").await, first, "what is wished for is another node");
}

#[tokio::test]
async fn whoever_was_refused_asks_with_another_key() {
    let mut manager = Manager::new(Role::Worker);
    manager.refusal = Some((tonic::Code::PermissionDenied, Code::TicketRefused));
    let (address, _server) = manager.serve().await;
    let (attempts, clock) = (Attempts::default(), SystemClock::start());
    let mut keys = Vec::new();
    for _ in 0..2 {
        let (send, _receive) = mpsc::channel(64);
        let request = request(&[&address], manager.ticket());
        enrol(request, &attempts, &clock, send)
            .await
            .expect_err("refused");
        let heard = manager.heard.lock().expect("heard").pop().expect("it was asked");
        keys.push(crate::csr::public_key(&heard.csr).expect("a request").key_id());
    }
    assert_ne!(keys[0], keys[1]);
}

#[tokio::test]
async fn an_address_that_does_not_answer_is_followed_by_the_next() {
    let manager = Manager::new(Role::Worker);
    let (address, _server) = manager.serve().await;
    let free = TcpListener::bind("127.0.0.1:0")
        .await
        .expect("a port")
        .local_addr()
        .expect("an address");
    let (outcome, steps) = join(&[&free.to_string(), &address], manager.ticket()).await;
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
async fn whoever_has_another_root_never_hears_the_secret() {
    let (impostor, ours) = (Manager::new(Role::Worker), Manager::new(Role::Worker));
    let (address, _server) = impostor.serve().await;
    let (outcome, _) = join(&[&address], ours.ticket()).await;
    assert_eq!(outcome.expect_err("another root").code(), Code::RootMismatch);
    assert!(impostor.heard.lock().expect("heard").is_empty());
}

#[tokio::test]
async fn a_ticket_of_a_root_that_was_rotated_away_is_told_from_a_wrong_one() {
    let (old, mut now) = (Manager::new(Role::Worker), Manager::new(Role::Worker));
    let other = Manager::new(Role::Worker).authority;
    now.former = [other, old.authority.clone()]
        .map(|it| it.root_der().to_vec())
        .into();
    let (address, _server) = now.serve().await;
    let (outcome, _) = join(&[&address], old.ticket()).await;
    let error = outcome.expect_err("an old ticket");
    assert_eq!(error.code(), Code::TicketOld);
    assert!(
        error.to_string().contains("older than the cluster's root"),
        "{error}"
    );
    assert!(now.heard.lock().expect("heard").is_empty(), "the secret stays");
}

#[tokio::test]
async fn whoever_waits_for_approval_is_the_same_node_after_a_restart() {
    let manager = Manager::new(Role::Worker);
    *manager.waits.lock().expect("waits") = u32::MAX;
    let (address, _server) = manager.serve().await;
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("joining");
    let clock = SystemClock::start();
    let attempts = Attempts::kept(&file, Role::Worker);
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
    // The program ends while it waits.
    let detail = tokio::select! {
        biased;
        detail = waits => detail,
        ended = enrol(request(&[&address], manager.ticket()), &attempts, &clock, send) => {
            panic!("it waits: {ended:?}")
        }
    };
    let heard = manager.heard.lock().expect("heard").pop().expect("it asked");
    let key = crate::csr::public_key(&heard.csr).expect("a request").key_id();
    assert!(
        detail.contains("node approve n9") && detail.contains(&key.to_string()),
        "{detail}"
    );

    *manager.waits.lock().expect("waits") = 1;
    let attempts = Attempts::kept(&file, Role::Worker);
    let pending = attempts.pending().expect("it goes on");
    let ticket = pending.ticket.parse().expect("a ticket");
    let addresses: Vec<&str> = pending.addresses.iter().map(String::as_str).collect();
    let (send, _steps) = mpsc::channel(64);
    let enrolled = enrol(request(&addresses, ticket), &attempts, &clock, send).await;
    let enrolled = enrolled.expect("approved");
    assert_eq!(enrolled.credentials.certificate.key_id(), key);
    // What it got may not reach the disk: then the next life asks as the same node.
    assert!(Attempts::kept(&file, Role::Worker).pending().is_some());
    let copy = folder.path().join("another name of the file");
    std::fs::hard_link(&file, &copy).expect("a link");
    attempts.forget();
    assert!(!file.exists() && attempts.pending().is_none());
    let left = std::fs::read(&copy).expect("its bytes");
    assert!(
        !left.is_empty() && left.iter().all(|&byte| byte == 0),
        "the key is written over"
    );
}

#[tokio::test]
async fn whoever_repeats_the_root_without_its_keys_never_hears_the_secret() {
    // It answers GetRoot with the true root, but its own certificate is another authority's.
    let ours = Manager::new(Role::Worker);
    let impostor = Manager::new(Role::Worker);
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    let identity = Identity::new(credentials(&impostor.authority, Role::Manager, 1)).expect("credentials");
    let stream = tls::incoming(
        listener,
        identity,
        Arc::new(crate::seam::SystemClock::start()),
        |_| true,
    );
    let server = tonic::transport::Server::builder().add_service(EnrolmentServer::new(ours.clone()));
    let task = tokio::spawn(async move { server.serve_with_incoming(stream).await.expect("a server") });
    let _server = AbortOnDropHandle::new(task);
    let (outcome, _) = join(&[&address], ours.ticket()).await;
    assert_eq!(outcome.expect_err("an impostor").code(), Code::WrongPeer);
    assert!(ours.heard.lock().expect("heard").is_empty());
}

#[tokio::test]
async fn each_refusal_has_its_code_and_next_step() {
    for (change, code, hint) in [
        (
            (|m| m.clock_ahead_ms = 31_000) as fn(&mut Manager),
            Code::ClockSkew,
            "NTP",
        ),
        (|m| m.clock_ahead_ms = -31_000, Code::ClockSkew, "NTP"),
        (|m| m.role = Role::Manager, Code::TicketRole, "role"),
        (
            |m| m.refusal = Some((tonic::Code::PermissionDenied, Code::TicketExpired)),
            Code::TicketExpired,
            "make another",
        ),
        (
            |m| m.refusal = Some((tonic::Code::Unavailable, Code::NoQuorum)),
            Code::Unreachable,
            "used the ticket",
        ),
    ] {
        let mut manager = Manager::new(Role::Worker);
        change(&mut manager);
        let (address, _server) = manager.serve().await;
        let (outcome, steps) = join(&[&address], manager.ticket()).await;
        let error = outcome.expect_err("refused");
        assert_eq!(error.code(), code, "{error}");
        let last = steps.last().expect("a step");
        assert_eq!(last.state(), StepState::Failed);
        assert!(last.hint.contains(hint) && error.hint() == last.hint, "{last:?}");
        assert!(!last.detail.contains('\x1b') && !format!("{error:?}{last:?}").contains("171, 171"));
        assert_eq!(
            manager.heard.lock().expect("heard").is_empty(),
            code == Code::ClockSkew
        );
    }
}
