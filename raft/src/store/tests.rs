//! Tests that read a replica's store offline and start a new epoch from it.

use std::time::Duration;

use bulkhead_proto::wire::{Change, Object, Secret, Transaction, change, object};
use bulkhead_proto::{ClusterId, NodeId};
use bytes::Bytes;
use openraft::storage::RaftLogStorage as _;
use prost::Message as _;
use tonic::transport::Channel;

use super::*;
use crate::encryption::DataKeys;
use crate::encryption::FrameCipher;
use crate::file_system::FileSystem as _;
use crate::file_system::SimFileSystem;
use crate::log_store::FlushMode;
use crate::log_store::RaftStoreOptions;
use crate::log_store::tests::DeterministicEntropy;
use crate::runtime::BlockingExecutor;
use crate::transport::{DialError, MemberDialer, MemberIdentity, RaftClientFactory};
use crate::{RaftReplica, RaftTiming, ReplicaConfig, StartError, Vote};
use std::sync::Arc;

const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// A dialer that cannot reach any member.
struct AlwaysFailingDialer;

impl MemberDialer for AlwaysFailingDialer {
    fn channel(&self, _: u64, _: &RaftMemberInfo) -> Result<Channel, DialError> {
        Err(DialError("there are no peers".into()))
    }
}

pub(crate) fn store(fs: &SimFileSystem, directory: &str, epoch: u64, member: u64) -> RaftStoreConfig {
    RaftStoreConfig {
        fs: Arc::new(fs.clone()),
        directory: directory.into(),
        sealing: FrameCipher {
            keys: Arc::new(DataKeys::new(&[1; 32], None)),
            store: [u8::try_from(epoch).expect("small"); 16],
            cluster_epoch: epoch,
            member,
        },
        entropy: Arc::new(DeterministicEntropy::default()),
        log: RaftStoreOptions {
            segment_bytes: 64 << 10,
            flushing: FlushMode::Inline,
            ..RaftStoreOptions::default()
        },
    }
}

pub(crate) fn me() -> RaftMemberInfo {
    RaftMemberInfo {
        node: NodeId::from_bytes([7; 16]),
        address: "127.0.0.1:7443".into(),
    }
}

pub(crate) async fn start(store: &RaftStoreConfig) -> RaftReplica {
    try_start(store).await.expect("it starts")
}

async fn try_start(store: &RaftStoreConfig) -> Result<RaftReplica, StartError> {
    start_with(store, RaftTiming::default()).await
}

pub(crate) async fn start_with(
    store: &RaftStoreConfig,
    timing: RaftTiming,
) -> Result<RaftReplica, StartError> {
    let binding = MemberIdentity {
        cluster: ClusterId::from_bytes([7; 16]),
        epoch: store.sealing.cluster_epoch,
        member: store.sealing.member,
    };
    RaftReplica::start(ReplicaConfig {
        store: store.clone(),
        network: RaftClientFactory::new(AlwaysFailingDialer, binding, Default::default()),
        timing,
        blocking: BlockingExecutor::Inline,
        rollback_detector: Default::default(),
    })
    .await
}

pub(crate) async fn wait_until_leading(replica: &RaftReplica) {
    let mut leadership = replica.leadership();
    let leads = leadership.wait_for(|now| now.leading.is_some());
    tokio::time::timeout(TEST_TIMEOUT, leads)
        .await
        .expect("in time")
        .expect("it runs");
}

pub(crate) fn secret(n: u8) -> Bytes {
    let secret = Secret {
        id: vec![n; 16],
        name: format!("secret-{n}"),
        ..Default::default()
    };
    let create = change::Change::Create(Object {
        object: Some(object::Object::Secret(Box::new(secret))),
    });
    let transaction = Transaction {
        feature_version: 1,
        request_id: vec![n; 16],
        changes: vec![Change { change: Some(create) }],
        ..Default::default()
    };
    transaction.encode_to_vec().into()
}

async fn write(replica: &RaftReplica, n: u8) -> u64 {
    let outcome = replica.propose(secret(n)).await.expect("committed");
    assert_eq!(outcome.rejection, None);
    outcome.index
}

/// Reads the Raft store, after waiting for other tasks to release the log.
async fn read(store: &RaftStoreConfig) -> RaftStoreContents {
    for _ in 0..1_000 {
        match store.read() {
            Err(OfflineStoreError::Open(OpenStoreError::Locked { .. })) => tokio::task::yield_now().await,
            read => return read.expect("readable"),
        }
    }
    panic!("the log was never released");
}

#[tokio::test]
async fn purged_raft_log_without_snapshot_is_reported_as_data_loss() {
    let fs = SimFileSystem::new();
    let store = store(&fs, "/raft", 1, 1);
    let replica = start(&store).await;
    replica.initialize(me()).await.expect("it runs");
    wait_until_leading(&replica).await;
    write(&replica, 1).await;
    replica
        .reseal()
        .await
        .expect("a snapshot exists and the log before it is purged");
    replica.shutdown().await;
    drop(replica);
    read(&store).await;
    fs.unlink(&store.directory.join("snapshot")).expect("it is there");
    let lost = try_start(&store)
        .await
        .map(drop)
        .expect_err("acknowledged entries are lost");
    assert!(matches!(lost, StartError::NoSnapshot { .. }), "{lost}");
    assert!(lost.is_data_loss());
}

#[tokio::test]
async fn raft_store_keeps_its_contents_through_quorum_recovery() {
    let fs = SimFileSystem::new();
    let old = store(&fs, "/raft", 1, 1);
    let replica = start(&old).await;
    replica.initialize(me()).await.expect("it runs");
    wait_until_leading(&replica).await;
    write(&replica, 1).await;
    let last = write(&replica, 2).await;
    let before = replica.state();
    replica.shutdown().await;
    drop(replica);
    let contents = read(&old).await;
    assert_eq!(
        (contents.state.index(), contents.state.digest()),
        (last, before.digest())
    );
    assert!(contents.committed <= Some(last));

    let mut state = contents.state;
    let jump = 1_000_000_000;
    state.apply(jump, 0, &secret(3)).expect("a known level");
    let new = store(&fs, "/raft-2", 2, jump);
    new.create_from_state(&state, me())
        .expect("the directory is empty");
    let replica = start(&new).await;
    wait_until_leading(&replica).await;
    assert_eq!(replica.state().digest(), state.digest());
    assert!(write(&replica, 4).await > jump);
    assert_eq!(replica.members().voters, BTreeSet::from([jump]));
    let digest = replica.state().digest();
    replica.shutdown().await;
    drop(replica);

    // And again after a restart.
    assert_eq!(read(&new).await.state.digest(), digest);
    let replica = start(&new).await;
    wait_until_leading(&replica).await;
    assert_eq!(replica.state().digest(), digest);
    replica.shutdown().await;
}

/// Checks that recovery can reset the Raft term. An older release could store a vote with the maximum term,
/// after which no election is possible.
#[tokio::test]
async fn quorum_recovery_works_on_a_raft_store_that_reached_the_maximum_term() {
    let fs = SimFileSystem::new();
    let old = store(&fs, "/raft", 1, 1);
    let replica = start(&old).await;
    replica.initialize(me()).await.expect("it runs");
    wait_until_leading(&replica).await;
    let last = write(&replica, 1).await;
    replica.shutdown().await;
    drop(replica);
    read(&old).await;
    let mut log = LogStore::open(&old).expect("the log is released");
    log.save_vote(&Vote::new(u64::MAX, 2))
        .await
        .expect("the vote is stored");
    drop(log);

    let contents = read(&old).await;
    assert_eq!(contents.state.index(), last);
    let new = store(&fs, "/raft-2", 2, 9);
    new.create_from_state(&contents.state, me())
        .expect("the directory is empty");
    let replica = start(&new).await;
    wait_until_leading(&replica).await;
    assert!(write(&replica, 2).await > last);
    assert!(replica.members().term < 10, "terms restart in the new epoch");
    replica.shutdown().await;
}

#[tokio::test]
async fn offline_raft_recovery_rejects_another_members_store_and_never_overwrites_an_existing_log() {
    let fs = SimFileSystem::new();
    let recovered = store(&fs, "/raft", 2, 5);
    recovered
        .create_from_state(&State::default(), me())
        .expect("the directory is empty");
    for foreign in [store(&fs, "/raft", 1, 5), store(&fs, "/raft", 2, 6)] {
        assert!(matches!(
            foreign.read(),
            Err(OfflineStoreError::Open(OpenStoreError::Foreign { .. }))
        ));
    }
    let replica = start(&recovered).await;
    wait_until_leading(&replica).await;
    write(&replica, 1).await;
    replica.shutdown().await;
    drop(replica);
    read(&recovered).await;
    assert!(matches!(
        recovered.create_from_state(&State::default(), me()),
        Err(OfflineStoreError::Occupied(_))
    ));
}
