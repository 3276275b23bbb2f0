use bulkhead_identity::enrollment::join::{JoinAttemptStore, JoinOptions, enroll};
use bulkhead_identity::enrollment::join_token::{JoinToken, JoinTokenSecret};
use bulkhead_platform::environment::SystemEntropy;
use bulkhead_proto::wire::Kind;
use bulkhead_proto::wire::peer_client::PeerClient;
use bulkhead_proto::wire::{ForwardRequest, ReadIndexRequest, RegisterEnvelopeKeyRequest};
use bulkhead_proto::wire::{NodeDescription, Role as WireRole};
use bulkhead_proto::{CODE_KEY, MemberId, Role};
use bulkhead_raft::state::ObjectKey;
use bulkhead_raft::state::replace;
use tokio::sync::mpsc;

use super::*;
use crate::keys::key_ring::{EnvelopeKey, KeyRingError};
use crate::testing::TestManager;

fn transaction(change: impl FnOnce(&mut Transaction)) -> Vec<u8> {
    let mut transaction = Transaction {
        feature_version: 1,
        request_id: vec![1; 16],
        actor: "user/x".into(),
        ..Default::default()
    };
    change(&mut transaction);
    transaction.encode_to_vec()
}

#[test]
fn leader_validates_transactions_forwarded_by_followers() {
    assert_eq!(check_forwarded(&transaction(|tx| tx.at = 7)), Ok(7));
    let rejected = [
        transaction(|tx| tx.term = 3),
        transaction(|tx| tx.feature_version = 0),
        transaction(|tx| tx.feature_version = 99),
        transaction(|tx| tx.actor.clear()),
        transaction(|tx| tx.request_id.clear()),
        transaction(|tx| tx.actor = "x".repeat(limits::MAX_TRANSACTION_BYTES)),
        vec![0xff; 10],
    ];
    for bytes in rejected {
        assert!(check_forwarded(&bytes).is_err());
    }
}

/// Enrolls a manager as the daemon does, over TLS with a join token.
async fn enroll_manager(
    manager: &TestManager,
    role: WireRole,
) -> bulkhead_identity::enrollment::join::JoinOutcome {
    let secret = manager.join_token(role, 1).await;
    let secret = JoinTokenSecret::from_wire(&secret).expect("its length");
    let root = &manager.bundle.ders()[0];
    let request = JoinOptions {
        require_name: false,
        accepts_restores: false,
        join_token: JoinToken::new(root, secret),
        addresses: vec![manager.address.clone()],
        role: Role::Manager,
        description: NodeDescription::of_this_release(),
        listen: String::new(),
        advertise: "127.0.0.1:7443".into(),
        name: "manager-2".into(),
    };
    let (steps, mut read) = mpsc::channel(64);
    let drain = async { while read.recv().await.is_some() {} };
    let attempts = JoinAttemptStore::default();
    let (enrolled, ()) = tokio::join!(enroll(request, &attempts, &*manager.clock, steps), drain);
    enrolled.expect("admitted")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joining_manager_receives_the_key_ring_encrypted_only_to_its_own_public_key() {
    let manager = TestManager::start().await;
    let enrolled = Box::pin(enroll_manager(&manager, WireRole::Manager)).await;
    assert!(enrolled.member.is_some_and(|member| member > MemberId(1)));
    let identity = bulkhead_identity::Identity::new(enrolled.credentials).expect("its own");
    let node = identity.subject().node;
    let envelope = EnvelopeKey::new([5; 32]);
    let ring = KeyRing::new(node, envelope, Arc::new(SystemEntropy));
    let public = ring.public().to_vec();
    let cluster = |manager: &TestManager| manager.replica.state().cluster().expect("initialized").clone();
    assert_eq!(ring.newest(&cluster(&manager)), Err(KeyRingError::NoEnvelope(1)));

    let mut client = PeerClient::new(manager.channel(&identity));
    let register = |public_key: &[u8], n: u8| RegisterEnvelopeKeyRequest {
        public_key: public_key.to_vec(),
        request_id: vec![n; 16],
    };
    for n in [1, 1, 2] {
        let response = client.register_envelope_key(register(&public, n)).await;
        response.expect("its own key");
    }
    let opened = cluster(&manager);
    assert_eq!(ring.newest(&opened), Ok(1));
    let sealed = opened.root_key.as_ref().expect("sealed");
    let object = ObjectKey::new(Kind::Cluster, opened.id.as_slice().try_into().expect("an id"));
    assert!(ring.open(&opened, object, sealed).is_ok());

    let other = client
        .register_envelope_key(register(&[9; 32], 3))
        .await
        .expect_err("another key");
    let code = other
        .metadata()
        .get(CODE_KEY)
        .and_then(|value| value.to_str().ok());
    assert_eq!(
        (other.code(), code),
        (tonic::Code::PermissionDenied, Some(Code::Denied.as_str()))
    );

    // A leaving manager gets no keys, even if it was in the middle of registering.
    let record = manager.replica.state().node(node).expect("admitted").clone();
    let leaving = Node {
        availability: Availability::Drain.into(),
        envelope_key: Vec::new(),
        ..record
    };
    manager.commit(vec![replace(leaving)]).await;
    let rejected = client.register_envelope_key(register(&public, 5)).await;
    assert_eq!(
        rejected.expect_err("the manager is leaving").code(),
        tonic::Code::PermissionDenied
    );

    // A controller's transaction cannot be forwarded.
    let forged = ForwardRequest {
        transaction: transaction(|tx| tx.term = 1).into(),
    };
    let rejected = client.forward(forged).await.expect_err("a controller's");
    assert_eq!(rejected.code(), tonic::Code::PermissionDenied);
    let now = manager.clock.now_ms();
    let forwarded = ForwardRequest {
        transaction: transaction(|tx| tx.at = now).into(),
    };
    let outcome = client
        .forward(forwarded)
        .await
        .expect("accepted")
        .into_inner()
        .outcome;
    assert_eq!(outcome.expect("this manager is the leader").rejection, None);
    assert!(
        client
            .read_index(ReadIndexRequest { now })
            .await
            .expect("this manager is the leader")
            .into_inner()
            .index
            > 1
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_rejects_a_forwarded_transaction_that_arrives_after_its_sender_was_removed() {
    let manager = TestManager::start().await;
    let enrolled = Box::pin(enroll_manager(&manager, WireRole::Manager)).await;
    let identity = bulkhead_identity::Identity::new(enrolled.credentials).expect("valid credentials");
    let channel = manager.channel(&identity);
    let (body, withheld) = mpsc::channel(1);
    let mut grpc = tonic::client::Grpc::new(channel.clone());
    let call = async {
        grpc.ready().await.expect("the manager is reachable");
        let request = Request::new(tokio_stream::wrappers::ReceiverStream::new(withheld));
        let path = "/bulkhead.v1.Peer/Forward".parse().expect("a valid path");
        let codec = tonic_prost::ProstCodec::<ForwardRequest, wire::ForwardResponse>::default();
        grpc.client_streaming(request, path, codec).await
    };
    let remove_and_send = async {
        // This request follows the withheld one on the same connection, so the headers of both have arrived.
        let now = manager.clock.now_ms();
        let response = PeerClient::new(channel)
            .read_index(ReadIndexRequest { now })
            .await;
        response.expect("the caller is still a manager");
        let node = manager.replica.state().node(identity.subject().node).cloned();
        manager
            .commit(AtomicChangeSet::deleting(&node.expect("admitted")).changes)
            .await;
        let transaction = transaction(|tx| tx.at = now).into();
        body.send(ForwardRequest { transaction })
            .await
            .expect("the call is open");
        drop(body);
    };
    let (response, ()) = tokio::join!(biased; Box::pin(call), Box::pin(remove_and_send));
    assert_eq!(
        response.expect_err("the caller was removed").code(),
        tonic::Code::PermissionDenied
    );
}

/// Checks a leader whose clock is a minute behind, according to the two other managers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_with_skewed_clock_refuses_requests_that_depend_on_expiry_times() {
    let manager = TestManager::start().await;
    let others = [
        manager.add_node(Role::Manager, "manager-2").await,
        manager.add_node(Role::Manager, "manager-3").await,
    ];
    let now = || manager.clock.now_ms();
    let poll_leader = async |ahead_ms: i64| {
        let mut responses = Vec::new();
        for other in &others {
            let mut client = PeerClient::new(manager.channel(other));
            let request = ReadIndexRequest {
                now: now() + ahead_ms,
            };
            // The leader keeps responding, because no other member could lead here. It cannot tell whose
            // clock is right until it has both samples.
            let response = client.read_index(request).await;
            responses.extend(response.ok().map(tonic::Response::into_inner));
        }
        responses
    };
    poll_leader(0).await;
    assert!(!manager.fresh.is_clock_skewed());
    // Samples expire after two seconds, which a slow machine may exceed between two statements, so retry.
    let mut reported_ms = None;
    let mut client = PeerClient::new(manager.channel(&others[0]));
    let forwarded = |at: i64| ForwardRequest {
        transaction: transaction(|tx| tx.at = at).into(),
    };
    let rejected = loop {
        let responses = poll_leader(60_000).await;
        if !manager.fresh.is_clock_skewed() {
            continue;
        }
        reported_ms = responses.last().map(|response| response.ahead_ms).or(reported_ms);
        // A transaction with the leader's skewed time is rejected, regardless of the sender.
        if let Err(rejected) = client.forward(forwarded(now())).await {
            break rejected;
        }
    };
    let reported_ms = reported_ms.expect("the clock was skewed");
    assert!(
        !is_skewed(reported_ms),
        "the requester's clock is correct, but its reported offset is {reported_ms}"
    );
    let code = rejected
        .metadata()
        .get(CODE_KEY)
        .and_then(|value| value.to_str().ok());
    assert_eq!(code, Some(Code::ClockSkew.as_str()));
    // Accepted while at least one sample is recent. Otherwise the leader cannot decide.
    let no_quorum = |rejected: &tonic::Status| {
        let code = rejected
            .metadata()
            .get(CODE_KEY)
            .and_then(|value| value.to_str().ok());
        code == Some(Code::NoQuorum.as_str())
    };
    loop {
        poll_leader(60_000).await;
        match client.forward(forwarded(now() + 60_000)).await {
            Err(rejected) if no_quorum(&rejected) => {}
            right => {
                right.expect("the median's time");
                break;
            }
        }
    }
    poll_leader(0).await;
    assert!(!manager.fresh.is_clock_skewed(), "the clocks agree again");
}
