use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;

use crate::RaftTiming;
use crate::file_system::SimFileSystem;
use crate::log_store::FlushMode;
use crate::store::tests::{me, secret, start, start_with, store, wait_until_leading};

#[tokio::test(start_paused = true)]
async fn raft_replica_shutdown_waits_until_pending_proposals_finish() {
    let mut slow = store(&SimFileSystem::new(), "/raft", 1, 1);
    slow.log.flushing = FlushMode::Delayed(Arc::new(|| {
        tokio::time::sleep(Duration::from_millis(300)).boxed()
    }));
    let replica = start(&slow).await;
    replica
        .initialize(me())
        .await
        .expect("a single-member cluster initializes");
    wait_until_leading(&replica).await;
    assert!(
        replica.drain_proposals(Duration::ZERO).await,
        "nothing was proposed"
    );
    let proposing = replica.clone();
    let proposal = tokio::spawn(async move { proposing.propose(secret(1)).await });
    tokio::time::sleep(Duration::from_millis(10)).await;
    assert!(
        !replica.drain_proposals(Duration::from_millis(50)).await,
        "the flush is still pending"
    );
    assert!(replica.drain_proposals(Duration::from_secs(10)).await);
    tokio::task::yield_now().await;
    assert!(proposal.is_finished(), "the proposal has completed");
    assert!(proposal.await.expect("no panic").is_ok());
}

#[tokio::test(start_paused = true)]
async fn large_raft_entries_trigger_a_snapshot_and_log_purge_based_on_their_size() {
    let timing = RaftTiming {
        snapshot_bytes: 2_000,
        ..RaftTiming::default()
    };
    let store = store(&SimFileSystem::new(), "/raft", 1, 1);
    let replica = start_with(&store, timing).await.expect("the replica starts");
    replica
        .initialize(me())
        .await
        .expect("a single-member cluster initializes");
    wait_until_leading(&replica).await;
    for n in 0..=u8::MAX {
        replica.propose(secret(n)).await.expect("committed");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let (covered, purged) = replica.snapshot_and_purge_indexes();
    assert!(purged > 0 && purged < covered, "{purged} {covered}");
    // The remaining files are enough to restart.
    let state = replica.state();
    replica.shutdown().await;
    let restarted = start(&store).await;
    wait_until_leading(&restarted).await;
    assert_eq!(restarted.state().digest(), state.digest());
}

#[tokio::test(start_paused = true)]
async fn only_member_knows_where_its_log_ended_when_it_started() {
    let store = store(&SimFileSystem::new(), "/raft", 1, 1);
    let replica = start(&store).await;
    assert_eq!(replica.sole_member_log(), None, "it is no member yet");
    replica
        .initialize(me())
        .await
        .expect("a single-member cluster initializes");
    wait_until_leading(&replica).await;
    let before = replica.propose(secret(1)).await.expect("committed").index;
    let log = replica.sole_member_log().expect("the only member");
    assert_eq!(log.last_index_at_start, None);
    replica.shutdown().await;

    let restarted = start(&store).await;
    wait_until_leading(&restarted).await;
    let after = restarted.propose(secret(2)).await.expect("committed").index;
    let log = restarted.sole_member_log().expect("the only member");
    assert_eq!((log.last_index_at_start, log.last_index), (Some(before), after));
}
