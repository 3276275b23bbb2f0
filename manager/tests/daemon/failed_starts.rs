//! Tests of a manager that fails or stops after its Raft replica has started, while it creates or joins a cluster.

use std::sync::Arc;

use bulkhead_manager::daemon::{ManagerEnvironment, ReplicaObserver};
use bulkhead_raft::RaftReplica;
use tokio::sync::watch;

use super::*;

/// Starts an empty manager, and returns it with its first replica. `disturb` runs as soon as that has started, and gets the
/// token that stops the daemon.
async fn start_disturbed(
    data: &Path,
    disturb: fn(&CancellationToken),
) -> (RunningManager, watch::Receiver<Option<RaftReplica>>) {
    let (config, stop) = (default_config(data), CancellationToken::new());
    let (slot, first) = watch::channel(None);
    let token = stop.clone();
    let observe = move |replica| {
        if slot.borrow().is_none() {
            disturb(&token);
            slot.send_replace(Some(replica));
        }
    };
    let environment = ManagerEnvironment {
        observer: Some(ReplicaObserver(Arc::new(observe))),
        ..ManagerEnvironment::real(data.to_owned())
    };
    let manager = RunningManager {
        socket: config.socket.clone(),
        handle: tokio::spawn(daemon::run_on(environment, config, stop.clone())),
        stop,
    };
    manager.wait_for_status(|_| true).await;
    (manager, first)
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_init_stops_its_replica() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (manager, first) = start_disturbed(directory.path(), |_| {}).await;
    let images = directory.path().join("images");
    std::fs::write(&images, "not a directory").expect("writable");
    let failed = manager.client().init(init(&free_address())).await;
    failed.expect_err("the image store cannot be opened");
    let replica = first.borrow().clone().expect("the replica has started");
    let stopped = timeout(TEST_TIMEOUT, replica.stopped()).await;
    assert!(stopped.is_ok(), "the replica still runs");

    std::fs::remove_file(images).expect("writable");
    let retried = manager.client().init(init(&free_address())).await;
    retried.expect("the second attempt succeeds");
    manager.shut_down().await;
}

#[test]
fn init_can_be_repeated_after_its_election_has_timed_out() {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    // This polls the test after every task, so the clock jumps before the tasks of the election have run.
    let runtime = runtime.enable_all().event_interval(1).build();
    runtime.expect("a runtime").block_on(async {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let (manager, mut first) = start_disturbed(directory.path(), |_| {}).await;
        let (address, mut client) = (free_address(), manager.client());
        let skip_the_timeout = async {
            first.changed().await.expect("the replica starts");
            tokio::time::pause();
            tokio::time::advance(Duration::from_secs(21)).await;
            tokio::time::resume();
        };
        let (failed, ()) = tokio::join!(client.init(init(&address)), skip_the_timeout);
        let error = failed.expect_err("the election times out");
        assert!(error.message().contains("did not become the leader"), "{error}");

        let retried = manager.client().init(init(&address)).await;
        retried.expect("the port is free again");
        manager.shut_down().await;
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn join_fails_if_the_manager_stops_and_completes_after_a_restart() {
    let [first, second] = [(); 2].map(|()| tempfile::tempdir().expect("a temporary directory"));
    let (leader, address) = (start(first.path()), free_address());
    leader.wait_for_status(|_| true).await;
    leader.client().init(init(&address)).await.expect("init succeeds");
    leader.wait_for_status(|status| status.ready).await;
    let token = join_token(&leader, Role::Manager, 1).await;

    let (joining, _) = start_disturbed(second.path(), CancellationToken::cancel).await;
    let steps = join(&joining, &token, &address).await;
    let last = steps.last().expect("steps");
    assert_eq!(last.state(), StepState::Failed, "{last:?}");
    assert!(
        last.detail.contains("stopped before it became a voter"),
        "{last:?}"
    );
    joining.shut_down().await;

    let restarted = start(second.path());
    restarted.wait_for_status(|status| status.ready).await;
    restarted.shut_down().await;
    leader.shut_down().await;
}
