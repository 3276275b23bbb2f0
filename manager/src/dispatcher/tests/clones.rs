//! Tests of sessions from copies of a worker's disk, and to a copy of the only manager's disk.

use bulkhead_identity::Identity;
use bulkhead_proto::wire::SupersededKey;

use super::*;
use crate::testing::wait_until;

async fn connect(manager: &TestManager, identity: &Identity, disk_generation: u64) -> TestWorkerClient {
    TestWorkerClient::connect_with_hello(manager, identity, hello(disk_generation)).await
}

fn hello(disk_generation: u64) -> SessionHello {
    SessionHello {
        description: Some(NodeDescription::of_this_release()),
        disk_generation,
        ..Default::default()
    }
}

fn record(manager: &TestManager, identity: &Identity) -> Node {
    let state = manager.replica.state();
    state.node(identity.subject().node).expect("a member").clone()
}

/// Reports a generation, and waits until the manager has read it.
async fn raise(worker: &mut TestWorkerClient, disk_generation: u64) {
    let heartbeat = Up::Heartbeat(Heartbeat {
        disk_generation,
        ..Default::default()
    });
    let batch = Up::Status(StatusBatch::default());
    for up in [heartbeat, batch] {
        worker.up.send(message(up)).await.expect("open");
    }
    while !matches!(
        worker.next().await.expect("open").expect("open"),
        Down::StatusAck(_)
    ) {}
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copy_is_rejected_while_the_original_is_off_and_the_original_returns() {
    let manager = TestManager::start().await;
    let identity = manager.add_node(Role::Worker, "worker-1").await;
    let stored = || record(&manager, &identity).disk_generation;
    let mut original = connect(&manager, &identity, 7).await;
    original.assignments().await;
    raise(&mut original, 8).await;
    wait_until(|| stored() == 8).await;
    // The end of the session commits a generation that was only in memory.
    raise(&mut original, 9).await;
    drop(original);
    wait_until(|| stored() == 9).await;

    for is_known_clone in [false, true] {
        assert_eq!(record(&manager, &identity).clone_alarm, None);
        let outdated = SessionHello {
            is_known_clone,
            ..hello(8)
        };
        let mut copy = TestWorkerClient::connect_with_hello(&manager, &identity, outdated).await;
        let status = copy.next().await.expect_err("not even a welcome");
        assert_eq!(code(&status), Code::OutdatedDisk.as_str());
    }
    wait_until(|| record(&manager, &identity).clone_alarm.is_some()).await;
    connect(&manager, &identity, 9).await.assignments().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn competing_session_commits_the_generation_of_the_connected_worker_and_never_its_own() {
    let manager = TestManager::start().await;
    let identity = manager.add_node(Role::Worker, "worker-1").await;
    let stored = || record(&manager, &identity).disk_generation;
    let mut original = connect(&manager, &identity, 7).await;
    original.assignments().await;
    raise(&mut original, 8).await;
    wait_until(|| stored() == 8).await;
    raise(&mut original, 9).await;

    let status = connect(&manager, &identity, u64::MAX).await.end().await;
    assert_eq!(code(&status), Code::Conflict.as_str());
    wait_until(|| stored() == 9).await;
    raise(&mut original, 10).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_that_was_just_replaced_cannot_claim_a_newer_disk() {
    let manager = TestManager::start().await;
    let identity = manager.add_node(Role::Worker, "worker-1").await;
    let mut renewed = record(&manager, &identity);
    renewed.superseded.push(SupersededKey {
        key_id: identity.current().certificate.key_id().to_wire(),
        at: i64::try_from(manager.clock.wall_millis()).expect("the time fits in i64"),
        until: i64::MAX,
    });
    manager.commit(vec![bulkhead_raft::state::replace(renewed)]).await;

    let mut thief = connect(&manager, &identity, u64::MAX).await;
    let status = thief.next().await.expect_err("not even a welcome");
    assert_eq!(code(&status), Code::Conflict.as_str());
    assert_eq!(record(&manager, &identity).disk_generation, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_that_is_ahead_of_the_only_manager_stays_out_and_affects_no_other_worker() {
    let manager = TestManager::start().await;
    let ahead = manager.add_node(Role::Worker, "worker-1").await;
    let other = manager.add_node(Role::Worker, "worker-2").await;
    // The second attempt is that of a worker whose index the log has reached.
    for seen_index in [u64::MAX, manager.replica.index()] {
        let seen = SessionHello {
            seen_epoch: 1,
            seen_index,
            ..hello(0)
        };
        let mut worker = TestWorkerClient::connect_with_hello(&manager, &ahead, seen).await;
        let status = worker.next().await.expect_err("not even a welcome");
        assert_eq!(code(&status), Code::Conflict.as_str());
        wait_until(|| record(&manager, &ahead).lost_state_epoch == 1).await;
    }
    connect(&manager, &other, 0).await.assignments().await;
}
