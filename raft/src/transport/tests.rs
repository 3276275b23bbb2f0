//! Tests of replicas that communicate over real gRPC on the loopback interface.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bulkhead_proto::wire::{
    Change, Node, Object, RaftMessage, Transaction, change::Change as Step, object::Object as Any,
    raft_client,
};
use bulkhead_proto::{ClusterId, NodeId};
use bytes::Bytes;
use openraft::errors::RPCError;
use openraft::network::v2::RaftNetworkV2 as _;
use openraft::network::{RPCOption, RaftNetworkFactory as _};
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest};
use prost::Message as _;
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint, Server};
use tonic::{Code, Extensions};

use super::message::{from_append, from_transfer, from_vote_request};
use super::{
    DialError, LocalRaftMember, LogRollbackDetector, MemberAuthenticator, MemberDialer, MemberIdentity,
    RaftClientFactory, RaftService, RollbackDetectionKey,
};
use crate::encoding::from_head;
use crate::file_system::{FileSystem as _, SimFileSystem};
use crate::log_store::DurableLogPosition;
use crate::log_store::tests::log_state_with;
use crate::runtime::BlockingExecutor;
use crate::store::tests::{me, start_with, store};
use crate::type_config::SnapshotMeta;
use crate::{
    Entry, RaftMemberInfo, RaftReplica, RaftTiming, ReplicaConfig, TypeConfig, Vote, VoterReconcileProgress,
    log_id,
};

const CLUSTER: ClusterId = ClusterId::from_bytes([7; 16]);

/// A test authenticator without certificates: any client may act as any member except member 666.
struct TestAuthenticator;

impl MemberAuthenticator for TestAuthenticator {
    fn is_authenticated_as(&self, _extensions: &Extensions, member: u64) -> bool {
        member != 666
    }
}

struct PlaintextDialer;

impl MemberDialer for PlaintextDialer {
    fn channel(&self, _id: u64, member: &RaftMemberInfo) -> Result<Channel, DialError> {
        let endpoint = Endpoint::from_shared(format!("http://{}", member.address));
        let endpoint = endpoint.map_err(|error| DialError(error.to_string()))?;
        Ok(endpoint.connect_lazy())
    }
}

struct TestRaftMember {
    replica: RaftReplica,
    member: RaftMemberInfo,
    stop: CancellationToken,
    server: tokio::task::JoinHandle<()>,
}

impl TestRaftMember {
    async fn start(id: u64, timing: RaftTiming) -> Self {
        Self::start_with(id, timing, LogRollbackDetector::default()).await
    }

    async fn start_with(id: u64, timing: RaftTiming, detector: LogRollbackDetector) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("bound").to_string();
        let network = RaftClientFactory::new(PlaintextDialer, binding(id), detector.clone());
        let replica = RaftReplica::start(ReplicaConfig {
            store: store(&SimFileSystem::new(), "/raft", 1, id),
            network: network.clone(),
            timing,
            blocking: BlockingExecutor::Threads,
            rollback_detector: detector,
        })
        .await
        .expect("a new replica starts");
        let service = RaftService::new(replica.raft(), network, Arc::new(TestAuthenticator)).into_server();
        let stop = CancellationToken::new();
        let stopped = stop.clone().cancelled_owned();
        let server = tokio::spawn(async move {
            Server::builder()
                .add_service(service)
                .serve_with_incoming_shutdown(TcpListenerStream::new(listener), stopped)
                .await
                .expect("it serves");
        });
        let node = NodeId::from_bytes([u8::try_from(id).expect("small"); 16]);
        Self {
            replica,
            member: RaftMemberInfo { node, address },
            stop,
            server,
        }
    }

    async fn stop(self) {
        self.replica.shutdown().await;
        self.stop.cancel();
        self.server.abort(); // open streams from other members would block a graceful shutdown
        let _cancelled = self.server.await;
    }
}

fn binding(member: u64) -> MemberIdentity {
    MemberIdentity {
        cluster: CLUSTER,
        epoch: 1,
        member,
    }
}

/// Returns generous timeouts for busy machines; these tests do not measure election speed.
fn timing() -> RaftTiming {
    RaftTiming {
        election_timeout: Duration::from_secs(3),
        ..RaftTiming::default()
    }
}

fn transaction(n: u32) -> Bytes {
    let mut id = [0; 16];
    id[..4].copy_from_slice(&n.to_be_bytes());
    let node = Node {
        id: id.to_vec(),
        name: format!("node-{n}"),
        ..Default::default()
    };
    let create = Step::Create(Object {
        object: Some(Any::Node(Box::new(node))),
    });
    let transaction = Transaction {
        feature_version: 1,
        request_id: id.to_vec(),
        changes: vec![Change { change: Some(create) }],
        ..Default::default()
    };
    transaction.encode_to_vec().into()
}

async fn within<T>(what: &str, future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(30), future)
        .await
        .unwrap_or_else(|_| panic!("{what} did not happen"))
}

async fn wait_until_leading(replica: &RaftReplica) {
    let mut leadership = replica.leadership();
    within(
        "leading",
        leadership.wait_for(|leadership| leadership.leading.is_some()),
    )
    .await
    .expect("it runs");
}

/// Returns a message from `member` to member 1.
fn message_from(member: u64, payload: &impl prost::Message) -> RaftMessage {
    LocalRaftMember::new(binding(member), LogRollbackDetector::default()).encode_message(1, payload)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn learner_catches_up_by_snapshot_becomes_voter_and_takes_leadership() {
    let timing = RaftTiming {
        snapshot_every: 50,
        retained_entries: 5,
        ..timing()
    };
    let (one, two) = (
        TestRaftMember::start(1, timing.clone()).await,
        TestRaftMember::start(2, timing.clone()).await,
    );
    one.replica
        .initialize(one.member.clone())
        .await
        .expect("the cluster initializes");
    wait_until_leading(&one.replica).await;
    for n in 0..120 {
        let outcome = one
            .replica
            .propose(transaction(n))
            .await
            .expect("the sole voter is the leader");
        assert_eq!(outcome.rejection, None);
        assert!(
            one.replica.index() >= outcome.index,
            "the state is published before the response"
        );
    }
    within("a purge", async {
        while one.replica.snapshot_and_purge_indexes().1 == 0 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;

    // The start of the log is purged, so the second member needs a snapshot.
    one.replica
        .add_learner(2, two.member.clone())
        .await
        .expect("the learner catches up");
    let desired = BTreeSet::from([1, 2]);
    while one
        .replica
        .reconcile_voters(&desired)
        .await
        .expect("both members exist")
        == VoterReconcileProgress::Moved
    {}
    assert_eq!(one.replica.members().voters, desired);
    let last = one.replica.propose(transaction(1_000)).await.expect("both vote");
    within("applying", two.replica.wait_applied(last.index)).await;
    assert_eq!(two.replica.state().digest(), one.replica.state().digest());
    assert!(
        two.replica.events_since(1).is_err(),
        "a snapshot carries no events"
    );
    let read = one.replica.read_index().await.expect("a quorum responds");
    assert!(read >= last.index);
    let rejected = two.replica.propose(transaction(1_001)).await;
    assert_eq!(rejected, Err(crate::ProposeError::NotLeader { leader: Some(1) }));

    one.replica.transfer_leadership(Some(2)).await;
    wait_until_leading(&two.replica).await;
    two.replica
        .propose(transaction(1_002))
        .await
        .expect("the new leader accepts the request");
    let alone = BTreeSet::from([2]);
    within("removal", async {
        while two.replica.reconcile_voters(&alone).await != Ok(VoterReconcileProgress::Settled) {}
    })
    .await;
    assert_eq!(two.replica.members().voters, alone);
    one.stop().await;
    two.replica
        .propose(transaction(1_003))
        .await
        .expect("a sole voter is a quorum");
    two.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn misaddressed_or_spoofed_raft_message_is_rejected() {
    let manager = TestRaftMember::start(1, timing()).await;
    let channel = PlaintextDialer.channel(1, &manager.member).expect("an address");
    let mut client = raft_client::RaftClient::new(channel);
    let good = message_from(2, &from_vote_request(&VoteRequest::new(Vote::new(9, 2), None)));
    let with = |change: fn(&mut RaftMessage)| {
        let mut message = good.clone();
        change(&mut message);
        message
    };
    let table = [
        (
            with(|message| message.cluster_id = vec![8; 16]),
            Code::FailedPrecondition,
        ),
        (
            with(|message| message.cluster_id.clear()),
            Code::FailedPrecondition,
        ),
        (with(|message| message.epoch = 2), Code::FailedPrecondition),
        (with(|message| message.to = 3), Code::FailedPrecondition),
        (with(|message| message.from = 666), Code::PermissionDenied),
        // The candidate named inside is 2.
        (with(|message| message.from = 3), Code::PermissionDenied),
        (
            with(|message| message.payload = vec![0xff; 9].into()),
            Code::InvalidArgument,
        ),
    ];
    for (message, code) in table {
        for result in [
            client.vote(message.clone()).await,
            client.pre_vote(message.clone()).await,
        ] {
            assert_eq!(
                result.expect_err("the message is rejected").code(),
                code,
                "{message:?}"
            );
        }
        let appended = client.append(tokio_stream::once(message.clone())).await;
        assert!(appended.is_err(), "{message:?}");
        let installed = client.install_snapshot(tokio_stream::once(message.clone())).await;
        assert!(installed.is_err(), "{message:?}");
        assert!(client.transfer_leader(message).await.is_err());
    }
    assert_eq!(manager.replica.members().term, 0, "no message was accepted");
    let response = client
        .vote(good)
        .await
        .expect("the message is addressed to this member")
        .into_inner();
    assert_eq!((response.from, response.to), (1, 2));
    manager.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raft_member_whose_store_was_reverted_to_an_old_copy_reports_it_and_rejects_messages() {
    let store = |last_index| {
        let (fs, directory) = (SimFileSystem::new(), Path::new("/data"));
        fs.create_directory(directory).expect("the directory is created");
        let key = RollbackDetectionKey::new(&[3; 32], &[5; 16], 1, 1);
        let detector = LogRollbackDetector::open(&fs, &directory.join("members"), key).expect("a file");
        let durable = DurableLogPosition::default();
        durable.set(&log_state_with(5, (5, last_index)));
        detector.register_store(1, durable);
        detector
    };
    let detector = store(8);
    let manager = TestRaftMember::start_with(1, timing(), detector.clone()).await;
    let channel = PlaintextDialer.channel(1, &manager.member).expect("an address");
    let mut client = raft_client::RaftClient::new(channel);
    let mut message = message_from(2, &from_vote_request(&VoteRequest::new(Vote::new(9, 2), None)));
    let known = |last_index| {
        LocalRaftMember::new(binding(1), store(last_index))
            .wrap_payload(2, Bytes::new())
            .held
    };
    message.known = known(9).into_iter().collect();
    let rejected = client
        .vote(message.clone())
        .await
        .expect_err("the member had entry 9 before the rollback");
    assert_eq!(rejected.code(), Code::FailedPrecondition);
    let found = within("rollback detection", detector.rolled_back()).await;
    assert!(found.to_string().contains("entry 9 of term 5"), "{found}");
    // The state is permanent: messages without a newer watermark are rejected too.
    message.known = known(8).into_iter().collect();
    assert!(client.vote(message.clone()).await.is_err());
    assert!(client.append(tokio_stream::once(message)).await.is_err());
    assert_eq!(manager.replica.members().term, 0, "no message was accepted");
    manager.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_raft_append_request_in_a_stream_is_authenticated() {
    let manager = TestRaftMember::start(1, timing()).await;
    let channel = PlaintextDialer.channel(1, &manager.member).expect("an address");
    let mut client = raft_client::RaftClient::new(channel);
    let append = || {
        from_append(&AppendEntriesRequest {
            vote: Vote::new_committed(3, 2),
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: None,
        })
    };
    let good = message_from(2, &append());
    let other = message_from(666, &append());
    let mut responses = client
        .append(tokio_stream::iter([good.clone(), other, good]))
        .await
        .expect("the first append is valid")
        .into_inner();
    let first = within("an answer", responses.message()).await;
    assert_eq!(first.expect("answered").map(|response| response.to), Some(2));
    let second = within("a rejection", responses.message()).await;
    assert_eq!(
        second.expect_err("the message is rejected").code(),
        Code::PermissionDenied
    );
    manager.stop().await;
}

/// Checks that an implausible Raft term or index is never persisted, because it would prevent elections
/// permanently.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raft_message_with_an_implausibly_high_term_or_index_is_rejected_and_not_stored() {
    let manager = TestRaftMember::start(1, timing()).await;
    let channel = PlaintextDialer.channel(1, &manager.member).expect("an address");
    let mut client = raft_client::RaftClient::new(channel);
    for (term, last) in [
        (u64::MAX, None),
        (u64::MAX - 1, Some(log_id(1, 1))),
        (1 << 60, None),
        (9, Some(log_id(9, u64::MAX))),
    ] {
        let vote = message_from(2, &from_vote_request(&VoteRequest::new(Vote::new(term, 2), last)));
        let append = AppendEntriesRequest {
            vote: Vote::new_committed(term, 2),
            prev_log_id: last,
            leader_commit: None,
            entries: Vec::new(),
        };
        let append = message_from(2, &from_append(&append));
        let head = SnapshotMeta {
            last_log_id: last,
            ..SnapshotMeta::default()
        };
        let snapshot = message_from(2, &from_head(Some(&Vote::new_committed(term, 2)), &head));
        let transfer = TransferLeaderRequest::new(Vote::new_committed(term, 2), 1, last);
        let rejected = [
            client.vote(vote.clone()).await.map(drop),
            client.pre_vote(vote).await.map(drop),
            client.append(tokio_stream::once(append)).await.map(drop),
            client
                .install_snapshot(tokio_stream::iter([snapshot]))
                .await
                .map(drop),
            client
                .transfer_leader(message_from(2, &from_transfer(&transfer)))
                .await
                .map(drop),
        ];
        for rejected in rejected {
            assert_eq!(
                rejected.expect_err("the message is rejected").code(),
                Code::OutOfRange,
                "{term} {last:?}"
            );
        }
    }
    assert_eq!(manager.replica.members().term, 0, "no message was accepted");
    manager.stop().await;
}

/// Checks an append with a gap, which a leader can send if it purges log entries while it is streaming them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raft_append_with_non_contiguous_entries_is_rejected_and_the_replica_keeps_running() {
    let manager = TestRaftMember::start(1, timing()).await;
    let channel = PlaintextDialer.channel(1, &manager.member).expect("an address");
    let mut client = raft_client::RaftClient::new(channel);
    let entry = |index| Entry {
        log_id: log_id(3, index),
        payload: openraft::EntryPayload::Blank,
    };
    let append = |entries: &[u64]| {
        let append = AppendEntriesRequest {
            vote: Vote::new_committed(3, 2),
            prev_log_id: None,
            entries: entries.iter().map(|index| entry(*index)).collect(),
            leader_commit: None,
        };
        message_from(2, &from_append(&append))
    };
    for broken in [&[1][..], &[0, 2], &[0, 0]] {
        let mut responses = client
            .append(tokio_stream::iter([append(&[0]), append(broken)]))
            .await
            .expect("the first append is valid")
            .into_inner();
        let first = within("an answer", responses.message()).await;
        assert!(first.expect("answered").is_some());
        let second = within("a rejection", responses.message()).await;
        assert_eq!(
            second.expect_err("the message is rejected").code(),
            Code::FailedPrecondition,
            "{broken:?}"
        );
        let only = client.append(tokio_stream::iter([append(broken)])).await;
        assert_eq!(
            only.expect_err("the message is rejected").code(),
            Code::FailedPrecondition,
            "{broken:?}"
        );
    }
    assert_eq!(manager.replica.members().last_log, Some(0));
    manager.stop().await;
}

/// Starts a single-member cluster.
async fn start_single_member(fs: &SimFileSystem) -> RaftReplica {
    let mut store = store(fs, "/raft", 1, 1);
    store.log.segment_bytes = 1 << 20; // avoids starting a segment while the disk is full, which would stop the replica
    let replica = start_with(&store, timing()).await;
    let replica = replica.expect("a new replica starts");
    replica.initialize(me()).await.expect("the cluster initializes");
    replica
}

#[tokio::test]
async fn full_disk_rejects_proposals_until_space_is_freed() {
    let fs = SimFileSystem::new();
    let replica = start_single_member(&fs).await;
    wait_until_leading(&replica).await;
    replica
        .propose(transaction(1))
        .await
        .expect("there is disk space");
    fs.set_capacity(Some(1));
    within("Full", async {
        while replica.propose(transaction(2)).await != Err(crate::ProposeError::Full) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
    let node = bulkhead_proto::wire::ObjectRef {
        kind: bulkhead_proto::wire::Kind::Node.into(),
        id: [&1_u32.to_be_bytes()[..], &[0; 12]].concat(),
    };
    let removal = Transaction {
        feature_version: 1,
        changes: vec![Change {
            change: Some(Step::Delete(node)),
        }],
        ..Default::default()
    };
    let removed = replica.propose(removal.encode_to_vec().into()).await;
    assert!(removed.is_ok(), "a removal still commits: {removed:?}");
    fs.set_capacity(None);
    within("recovery from a full disk", async {
        while replica.propose(transaction(3)).await.is_err() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
    let too_large = vec![0; bulkhead_proto::limits::MAX_TRANSACTION_BYTES + 1];
    let rejected = replica.propose(too_large.into()).await;
    assert!(matches!(rejected, Err(crate::ProposeError::TooLarge { .. })));
    replica.shutdown().await;
    assert_eq!(replica.stopped().await, crate::FatalReplicaError::Stopped);
    assert_eq!(
        replica.propose(transaction(4)).await,
        Err(crate::ProposeError::Stopped)
    );
}

#[tokio::test]
async fn raft_replica_stops_at_a_log_entry_that_requires_a_newer_release() {
    let replica = start_single_member(&SimFileSystem::new()).await;
    wait_until_leading(&replica).await;
    let newer = Transaction {
        feature_version: 99,
        ..Default::default()
    };
    let rejected = replica.propose(newer.encode_to_vec().into()).await;
    assert!(rejected.is_err(), "{rejected:?}");
    let fatal = within("stopping", replica.stopped()).await;
    assert!(
        matches!(&fatal, crate::FatalReplicaError::Store(why) if why.contains("feature version 99")),
        "{fatal:?}"
    );
}

#[tokio::test]
async fn raft_replication_backs_off_when_a_peer_is_unreachable() {
    // openraft backs off inside its request stream, so there is no backoff unless the stream is polled.
    let polled = Arc::new(AtomicBool::new(false));
    let seen = polled.clone();
    let requests = futures::stream::once(async move {
        seen.store(true, Ordering::Relaxed);
        AppendEntriesRequest::<TypeConfig> {
            vote: Vote::new(1, 1),
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: None,
        }
    });
    let unreachable_member = RaftMemberInfo {
        node: NodeId::from_bytes([2; 16]),
        address: "127.0.0.1:1".into(),
    };
    let mut peer = RaftClientFactory::new(PlaintextDialer, binding(1), LogRollbackDetector::default())
        .new_client(2, &unreachable_member)
        .await;
    let option = RPCOption::new(Duration::from_secs(1));
    let sent = peer.stream_append(Box::pin(requests), option).await;
    assert!(matches!(sent.map(drop), Err(RPCError::Unreachable(_))));
    assert!(
        polled.load(Ordering::Relaxed),
        "the stream failed before a request was polled"
    );
}
