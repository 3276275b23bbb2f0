//! Tests of a node whose daemons restart while no manager responds.

use super::*;

/// A task without a secret.
const PLAIN_TASK: [u8; 16] = [2; 16];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_worker_restarts_tasks_without_a_manager_unless_they_lack_a_secret() {
    if !has_root() {
        return;
    }
    let mut manager = FakeManager::start(&TestClusterIdentity::new()).await;
    let mut node = TestNode::start();
    let (_, mut session) = Box::pin(join(&node, &mut manager)).await;
    let mut running = assignments(&image(&manager), node.port, wire::DesiredState::Running);
    let mut plain = running.put[0].clone();
    plain.spec.as_mut().unwrap().secrets.clear();
    let task = plain.task.as_mut().unwrap();
    (task.id, task.slot) = (PLAIN_TASK.into(), 2);
    // The task with the secret starts first, so that the test misses no report.
    running.put[0].spec.as_mut().unwrap().ports.clear();
    session.send(Down::Assignments(running.clone())).await;
    let with_secret = session.wait_for_state(&TASK, wire::TaskState::Running).await;
    let file = node.data().join("worker/records/assignments");
    let stored_bytes = || fs::metadata(&file).map_or(0, |metadata| metadata.len());
    wait_until(|| stored_bytes() > 0).await;
    let first_bytes = stored_bytes();
    running.put.push(plain);
    session
        .send(Down::Assignments(wire::Assignments {
            sequence: 2,
            ..running.clone()
        }))
        .await;
    let without_secret = session
        .wait_for_state(&PLAIN_TASK, wire::TaskState::Running)
        .await;
    wait_until(|| stored_bytes() > first_bytes).await;

    // The manager welcomes no further session for now.
    assert!(node.terminate());
    signal(with_secret.pid, Signal::KILL);
    signal(without_secret.pid, Signal::KILL);
    node.start_again();
    node.get("/health").await;

    // The worker may have given up on the sessions that it has opened so far.
    manager.discard_sessions();
    let mut session = manager.session().await;
    session.welcome(1, 2).await;
    session.start_heartbeats();
    let waiting = session.wait_for_state(&TASK, wire::TaskState::Preparing).await;
    assert!(waiting.message.contains("secrets"), "{waiting:?}");
    session.send(Down::Assignments(running)).await;
    let started = session.wait_for_state(&TASK, wire::TaskState::Running).await;
    assert_eq!(started.restarts, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_deletes_its_stored_assignments_when_a_manager_rejects_it() {
    if !has_root() {
        return;
    }
    let mut manager = FakeManager::start(&TestClusterIdentity::new()).await;
    let node = TestNode::start();
    let (running, session) = Box::pin(start_web_task(&node, &mut manager)).await;
    let file = node.data().join("worker/records/assignments");
    wait_until(|| file.exists()).await;

    // The manager says so only once.
    session
        .reject(Code::UnknownCaller.to_status("the node was removed", "join again"))
        .await;
    wait_until(|| !file.exists()).await;

    let _accepted = resume_session(&mut manager, &running).await;
    wait_until(|| file.exists()).await;
}
