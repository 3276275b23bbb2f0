//! Tests of the session loop against fake managers over real TLS.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod support;

use bulkhead_identity::{Certificate, Credentials, Identity, PrivateKey};
use bulkhead_launcher_client::LauncherConnection;
use bulkhead_launcher_protocol::connection::SeqpacketConnection;
use bulkhead_launcher_protocol::message::LayerCompression;
use bulkhead_platform::environment::SystemClock;
use bulkhead_proto::wire::session_down::Message as Down;
use bulkhead_proto::wire::session_up::Message as Up;
use bulkhead_proto::{KeyId, NodeId, Role, TaskId, wire};
use bulkhead_worker::agent::trust::WorkerTrustStore;
use bulkhead_worker::agent::{
    AgentMessage, AgentOutput, AgentStateSummary, AssignedImageLayer, BlobFetcher, EpochAndCommitIndex,
    NodeAssignments, UsedVolumes,
};
use bulkhead_worker::images::BlobStore;
use bulkhead_worker::session::{ManagerBlobFetcher, ManagerConnection, ManagerSession, SessionVerdict};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use support::{FakeManager, TestClusterIdentity, one_day_validity, random, with_timeout};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

/// The disk generation of every worker in these tests.
const GENERATION: u64 = 7;

/// A worker's running loop for manager sessions. The test takes the place of the worker's agent.
struct WorkerUnderTest {
    identity: Identity,
    managers: watch::Receiver<wire::Managers>,
    /// Replaces the list of managers, as the host's administrator does.
    administrator: watch::Sender<wire::Managers>,
    connected: watch::Receiver<Option<ManagerConnection>>,
    verdict: watch::Receiver<SessionVerdict>,
    rejected: watch::Receiver<bool>,
    _known: watch::Sender<AgentStateSummary>,
    inputs: mpsc::Receiver<AgentMessage>,
    outputs: mpsc::Sender<AgentOutput>,
    _launcher: SeqpacketConnection,
    running: JoinHandle<()>,
}

impl Drop for WorkerUnderTest {
    fn drop(&mut self) {
        self.running.abort();
    }
}

impl WorkerUnderTest {
    fn start(
        cluster: &TestClusterIdentity,
        managers: &[&FakeManager],
        known: AgentStateSummary,
    ) -> WorkerUnderTest {
        WorkerUnderTest::with(cluster, managers.iter().map(|m| address(m)).collect(), known)
    }

    fn start_at(cluster: &TestClusterIdentity, addresses: Vec<String>) -> WorkerUnderTest {
        let addresses = addresses.into_iter().map(|address| wire::ManagerAddress {
            address,
            ..Default::default()
        });
        WorkerUnderTest::with(cluster, addresses.collect(), AgentStateSummary::default())
    }

    fn with(
        cluster: &TestClusterIdentity,
        addresses: Vec<wire::ManagerAddress>,
        known: AgentStateSummary,
    ) -> WorkerUnderTest {
        let identity = cluster.identity(NodeId::from_bytes(random()), Role::Worker, one_day_validity());
        let (managers_sender, managers_receiver) = watch::channel(wire::Managers {
            managers: addresses,
            ..Default::default()
        });
        let (connected, connected_seen) = watch::channel(None);
        let (verdict, verdict_seen) = watch::channel(SessionVerdict::Pending);
        let (known, known_seen) = watch::channel(known);
        let ((to_agent, inputs), (outputs, from_agent)) = (mpsc::channel(1), mpsc::channel(16));
        let (near, far) = SeqpacketConnection::pair().unwrap();
        let runtime = LauncherConnection::connected(near).unwrap().runtime;
        let session = ManagerSession {
            identity: identity.clone(),
            description: wire::NodeDescription {
                hostname: "host".into(),
                ..Default::default()
            },
            managers: managers_sender.clone(),
            connected,
            identities: watch::Sender::default(),
            availability: watch::Sender::default(),
            verdict,
            directory: Arc::default(),
            disk_generation: watch::channel(GENERATION).1,
            rejected: watch::Sender::default(),
            runtime,
            // The directory is gone at once. No test here stores trust metadata.
            trust: WorkerTrustStore::open(tempfile::tempdir().unwrap().path(), None),
            used_volumes: UsedVolumes::new(tempfile::tempdir().unwrap().path()),
            stored_volumes: watch::channel(wire::StoredVolumes::default()).1,
            growth_orders: watch::Sender::default(),
            growth_reports: watch::channel(Vec::new()).1,
            copy_orders: watch::Sender::default(),
            copy_reports: mpsc::channel(1).1,
            init: None,
            stats_requests: mpsc::channel(1).0,
            unreachable_addresses: watch::channel(Vec::new()).1,
            is_health_port_closed: watch::channel(false).1,
            closed_ports: watch::channel(Vec::new()).1,
            queries: mpsc::channel(1).0,
            agent_summary: known_seen,
            inputs: to_agent,
            outputs: from_agent,
            clock: Arc::new(SystemClock::start()),
        };
        WorkerUnderTest {
            identity,
            managers: managers_receiver,
            administrator: managers_sender,
            connected: connected_seen,
            verdict: verdict_seen,
            rejected: session.rejected.subscribe(),
            _known: known,
            inputs,
            outputs,
            _launcher: far,
            running: tokio::spawn(session.run(1)),
        }
    }

    /// Installs a new certificate and returns the ID of its key.
    fn renew_certificate(&self, cluster: &TestClusterIdentity) -> KeyId {
        let key = PrivateKey::generate().unwrap();
        let new = key.key_id();
        let subject = self.identity.subject();
        let certificate = cluster.issue(
            subject.node,
            Role::Worker,
            &key.csr().unwrap(),
            one_day_validity(),
        );
        let credentials = Credentials {
            key,
            certificate: Certificate::from_der(&certificate).unwrap(),
            chain: Vec::new(),
            bundle: cluster.bundle(),
        };
        self.identity.replace(credentials).unwrap();
        new
    }

    async fn input(&mut self) -> AgentMessage {
        with_timeout(self.inputs.recv()).await.expect("the session runs")
    }

    async fn expect_welcome(&mut self) -> EpochAndCommitIndex {
        match self.input().await {
            AgentMessage::Welcome(seen) => seen,
            other => panic!("{other:?}"),
        }
    }
}

fn address(manager: &FakeManager) -> wire::ManagerAddress {
    wire::ManagerAddress {
        address: manager.address.to_string(),
        ..Default::default()
    }
}

fn assignments(sequence: u64, index: u64) -> wire::Assignments {
    wire::Assignments {
        complete: sequence == 1,
        sequence,
        index,
        ..Default::default()
    }
}

#[tokio::test]
async fn worker_that_was_removed_while_it_was_offline_learns_of_its_rejection() {
    let cluster = TestClusterIdentity::new();
    let manager = FakeManager::start(&cluster).await;
    // With a pinned key, the worker first requests the list of managers, which this manager denies.
    let pinned = wire::ManagerAddress {
        node_id: manager.node.to_wire(),
        keys: vec![manager.key.to_wire()],
        ..address(&manager)
    };
    let mut worker = WorkerUnderTest::with(&cluster, vec![pinned], AgentStateSummary::default());
    with_timeout(worker.rejected.wait_for(|is_rejected| *is_rejected))
        .await
        .unwrap();
}

#[tokio::test]
async fn first_message_from_a_worker_to_a_manager_contains_the_nodes_identity_and_state() {
    let cluster = TestClusterIdentity::new();
    let mut manager = FakeManager::start(&cluster).await;
    let task = TaskId::from_bytes([3; 16]);
    let known = AgentStateSummary {
        seen: EpochAndCommitIndex { epoch: 1, index: 5 },
        tasks: vec![task],
        ..AgentStateSummary::default()
    };
    let mut worker = WorkerUnderTest::start(&cluster, &[&manager], known);
    let mut session = manager.session().await;
    assert_eq!(session.node, worker.identity.subject().node);
    assert_eq!((session.hello.seen_epoch, session.hello.seen_index), (1, 5));
    assert_eq!(session.hello.task_ids, [task.to_wire()]);
    assert_eq!(session.hello.disk_generation, GENERATION);
    assert_eq!(session.hello.description.as_ref().unwrap().hostname, "host");
    assert!(worker.connected.borrow().is_none(), "not before the welcome");
    session.welcome(1, 5).await;
    assert_eq!(
        worker.expect_welcome().await,
        EpochAndCommitIndex { epoch: 1, index: 5 }
    );
    with_timeout(worker.connected.wait_for(Option::is_some))
        .await
        .unwrap();
    session.recv_heartbeats(3).await;
    assert_eq!(*worker.verdict.borrow(), SessionVerdict::Pending);

    session.send(Down::Assignments(assignments(1, 6))).await;
    assert!(matches!(worker.input().await, AgentMessage::Assignments(update) if update.index == 6));
    assert_eq!(*worker.verdict.borrow(), SessionVerdict::Accepted);
    worker
        .outputs
        .send(Ok(Up::Applied(wire::Applied { sequence: 1 })))
        .await
        .unwrap();
    let batch = wire::StatusBatch {
        reports: vec![],
        sequence: 7,
    };
    worker.outputs.send(Ok(Up::Status(batch.clone()))).await.unwrap();
    assert_eq!(session.recv().await, Up::Applied(wire::Applied { sequence: 1 }));
    assert_eq!(session.recv().await, Up::Status(batch));
    session
        .send(Down::StatusAck(wire::StatusAck { sequence: 7 }))
        .await;
    assert!(matches!(worker.input().await, AgentMessage::Acknowledged(7)));
}

#[tokio::test]
async fn worker_that_misses_an_assignment_update_reconnects_and_receives_all_assignments() {
    let cluster = TestClusterIdentity::new();
    let mut manager = FakeManager::start(&cluster).await;
    let mut worker = WorkerUnderTest::start(&cluster, &[&manager], AgentStateSummary::default());
    // Validate the updates with the agent's own logic.
    let mut state = NodeAssignments::new(EpochAndCommitIndex::default());
    let first = manager.session().await;
    first.welcome(1, 1).await;
    state.start_session(worker.expect_welcome().await).unwrap();
    for sequence in [1, 3] {
        first
            .send(Down::Assignments(assignments(sequence, sequence)))
            .await;
        let AgentMessage::Assignments(update) = worker.input().await else {
            panic!("assignments")
        };
        if let Err(error) = state.apply(*update) {
            assert_eq!(sequence, 3);
            worker.outputs.send(Err(error)).await.unwrap();
        }
    }
    first.wait_closed().await;
    let second = manager.session().await;
    second.welcome(1, 4).await;
    state.start_session(worker.expect_welcome().await).unwrap();
    second.send(Down::Assignments(assignments(1, 4))).await;
    let AgentMessage::Assignments(update) = worker.input().await else {
        panic!("assignments")
    };
    state.apply(*update).expect("complete again");
}

#[tokio::test]
async fn worker_rejects_a_manager_with_outdated_state_and_connects_to_another() {
    let cluster = TestClusterIdentity::new();
    let (mut old, mut new) = (
        FakeManager::start(&cluster).await,
        FakeManager::start(&cluster).await,
    );
    let known = AgentStateSummary {
        seen: EpochAndCommitIndex { epoch: 2, index: 50 },
        ..AgentStateSummary::default()
    };
    let mut worker = WorkerUnderTest::start(&cluster, &[&old, &new], known);
    let rejections = async {
        // An older epoch, and an older index in the same epoch. Neither reaches the agent.
        for (epoch, index) in [(1, 99), (2, 49)] {
            let session = old.session().await;
            session.welcome(epoch, index).await;
            session.wait_closed().await;
        }
    };
    let ignored = async {
        loop {
            // The other manager also fails until both rejections have happened.
            let session = new.session().await;
            session
                .send(Down::Heartbeat(wire::ManagerHeartbeat::default()))
                .await; // not a welcome, so also rejected
            session.wait_closed().await;
        }
    };
    tokio::select! {
        () = rejections => {}
        () = ignored => unreachable!("the loop never returns"),
    }
    assert!(worker.inputs.try_recv().is_err(), "nothing reached the agent");
    let session = new.session().await;
    session.welcome(2, 50).await;
    assert_eq!(
        worker.expect_welcome().await,
        EpochAndCommitIndex { epoch: 2, index: 50 }
    );
}

#[tokio::test]
async fn worker_rejects_a_session_that_the_manager_opened_for_another_node() {
    let cluster = TestClusterIdentity::new();
    let mut manager = FakeManager::start(&cluster).await;
    let mut worker = WorkerUnderTest::start(&cluster, &[&manager], AgentStateSummary::default());
    let session = manager.session().await;
    session.welcome_as(NodeId::from_bytes([9; 16]), 1, 1).await;
    session.wait_closed().await;
    assert!(worker.inputs.try_recv().is_err());
}

#[tokio::test]
async fn worker_sends_no_session_data_to_a_manager_of_another_cluster() {
    let (cluster, foreign) = (TestClusterIdentity::new(), TestClusterIdentity::new());
    let (mut manager, mut foreign_manager) = (
        FakeManager::start(&cluster).await,
        FakeManager::start(&foreign).await,
    );
    let mut worker = WorkerUnderTest::start(
        &cluster,
        &[&foreign_manager, &manager],
        AgentStateSummary::default(),
    );
    let session = manager.session().await;
    session.welcome(1, 1).await;
    worker.expect_welcome().await;
    assert!(foreign_manager.sessions.try_recv().is_err());
}

#[tokio::test]
async fn manager_session_without_heartbeats_times_out() {
    let cluster = TestClusterIdentity::new();
    let mut manager = FakeManager::start(&cluster).await;
    let mut worker = WorkerUnderTest::start(&cluster, &[&manager], AgentStateSummary::default());
    let first = manager.session().await;
    first.welcome(1, 1).await;
    worker.expect_welcome().await;
    // The first stream stays open but sends no heartbeats.
    let second = manager.session().await;
    second.welcome(1, 1).await;
    worker.expect_welcome().await;
    first.wait_closed().await;
}

#[tokio::test]
async fn worker_reconnects_using_the_updated_list_of_managers() {
    let cluster = TestClusterIdentity::new();
    let (mut one, mut two) = (
        FakeManager::start(&cluster).await,
        FakeManager::start(&cluster).await,
    );
    let mut worker = WorkerUnderTest::start(&cluster, &[&one], AgentStateSummary::default());
    let session = one.session().await;
    session.welcome(1, 1).await;
    worker.expect_welcome().await;
    let list = wire::Managers {
        managers: vec![address(&two)],
        roots: vec![],
        issuer: vec![],
        key_ring: 1,
        seal_key: false,
        keeps_task_issuer: false,
        admin_keys: None,
    };
    session.send(Down::Managers(list)).await;
    with_timeout(
        worker
            .managers
            .wait_for(|update| update.managers == [address(&two)]),
    )
    .await
    .unwrap();
    drop(session); // the first manager closes the session
    two.session().await.welcome(1, 1).await;
    worker.expect_welcome().await;
}

#[tokio::test]
async fn worker_leaves_its_session_when_the_administrator_names_other_managers() {
    let cluster = TestClusterIdentity::new();
    let (mut old, mut new) = (
        FakeManager::start(&cluster).await,
        FakeManager::start(&cluster).await,
    );
    let mut worker = WorkerUnderTest::start(&cluster, &[&old], AgentStateSummary::default());
    let session = old.session().await;
    session.welcome(1, 1).await;
    worker.expect_welcome().await;
    worker
        .administrator
        .send_modify(|list| list.managers = vec![address(&new)]);
    new.session().await.welcome(1, 1).await;
    worker.expect_welcome().await;
    drop(session); // the old manager has kept its end open
}

#[tokio::test]
async fn worker_starts_a_new_manager_session_after_its_certificate_is_renewed() {
    let cluster = TestClusterIdentity::new();
    let mut manager = FakeManager::start(&cluster).await;
    // Simulates a partitioned manager: it accepts connections but never responds.
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let dialed = Arc::new(AtomicUsize::new(0));
    let (address, count) = (silent.local_addr().unwrap(), dialed.clone());
    tokio::spawn(async move {
        let mut held = Vec::new();
        while let Ok((stream, _)) = silent.accept().await {
            count.fetch_add(1, Ordering::SeqCst);
            held.push(stream);
        }
    });
    let mut worker =
        WorkerUnderTest::start_at(&cluster, vec![manager.address.to_string(), address.to_string()]);
    let first = manager.session().await;
    first.welcome(1, 1).await;
    worker.expect_welcome().await;
    let before = dialed.load(Ordering::SeqCst);
    let new = worker.renew_certificate(&cluster);
    assert_ne!(first.key, new);
    let second = manager.session().await;
    assert_eq!(second.key, new);
    first.wait_closed().await;
    assert_eq!(
        dialed.load(Ordering::SeqCst),
        before,
        "the manager of the last session is tried first"
    );
}

/// Checks a certificate renewal that happens while a session is being opened. The manager sees only the
/// certificate that opened the session, and a root CA rotation cannot finish until the manager sees the new
/// one.
#[tokio::test]
async fn certificate_renewal_during_session_setup_starts_a_new_manager_session() {
    let cluster = TestClusterIdentity::new();
    let mut manager = FakeManager::start(&cluster).await;
    let worker = WorkerUnderTest::start(&cluster, &[&manager], AgentStateSummary::default());
    let first = manager.session().await;
    let new = worker.renew_certificate(&cluster);
    first.welcome(1, 1).await;
    assert_ne!(first.key, new);
    first.start_heartbeats(); // keeps the first session from timing out
    assert_eq!(manager.session().await.key, new);
}

#[tokio::test]
async fn interrupted_blob_download_resumes() {
    let cluster = TestClusterIdentity::new();
    let mut manager = FakeManager::start(&cluster).await;
    let worker = WorkerUnderTest::start(&cluster, &[&manager], AgentStateSummary::default());
    let directory = tempfile::tempdir().unwrap();
    let blobs = BlobStore::open(directory.path(), 1 << 20).unwrap();
    let bytes: Vec<u8> = (0..300_000u32).map(|n| n.to_le_bytes()[1]).collect();
    let blob = manager.add_blob(&bytes);
    let layer = AssignedImageLayer {
        blob,
        size: bytes.len() as u64,
        compression: LayerCompression::None,
        diff: blob,
        claimed_diff: None,
    };
    let fetch = ManagerBlobFetcher::new(worker.connected.clone());
    *manager.shared.break_after.lock().unwrap() = 100_000;
    let ingest = blobs.receive(blob, layer.size).unwrap();
    let (ingest, _session) = tokio::join!(with_timeout(fetch.fetch(layer, ingest)), async {
        let session = manager.session().await; // the download waits for a session
        session.welcome(1, 1).await;
        session
    });
    ingest.unwrap().finish().expect("the right bytes");
    assert_eq!(*manager.shared.offsets.lock().unwrap(), [0, 100_000]);

    // Data beyond the expected size fails immediately, without a retry.
    let ingest = blobs.receive(blob, 10).unwrap();
    let short = AssignedImageLayer { size: 10, ..layer };
    let error = with_timeout(fetch.fetch(short, ingest))
        .await
        .expect_err("too many bytes");
    assert_eq!(error.kind(), std::io::ErrorKind::InvalidData);
    assert_eq!(manager.shared.offsets.lock().unwrap().len(), 3);
}
