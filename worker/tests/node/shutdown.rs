//! Tests of a node whose host shuts down.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_reports_its_shutdown_to_the_manager_before_the_host_powers_off() {
    if !has_root() {
        return;
    }
    let mut manager = FakeManager::start(&TestClusterIdentity::new()).await;
    let mut node = TestNode::start_with_task_cgroup();
    let (running, _first_session) = Box::pin(start_web_task(&node, &mut manager)).await;

    signal(node.launcher.id(), Signal::USR1);
    let mut session = resume_session(&mut manager, &running).await;
    assert_ne!(session.hello.description.as_ref().unwrap().sandbox_error, "");
    session.wait_for_state(&TASK, wire::TaskState::Shutdown).await;
    assert!(node.launcher.wait().unwrap().success());
    assert!(forget(&node.data()));
    let restarts = *manager.shared.restarts.lock().unwrap();
    assert_eq!(restarts, 0, "an announced restart triples the node timeout");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn host_shutdown_stops_the_proxy_and_reports_tasks_as_shut_down() {
    if !has_root() {
        return;
    }
    let mut manager = FakeManager::start(&TestClusterIdentity::new()).await;
    let mut node = TestNode::start_with_task_cgroup();
    let (running, _first_session) = Box::pin(start_web_task(&node, &mut manager)).await;

    signal(node.launcher.id(), Signal::USR1);
    assert!(node.terminate());
    let mut holder = node.cgroup_holder.take().unwrap();
    signal(holder.id(), Signal::TERM);
    assert!(holder.wait().unwrap().success());
    assert_eq!(proxies(&node), [0; 0]);

    manager.discard_sessions();
    // The manager acknowledged no report, so the worker sends it again after the boot.
    node.start_again();
    let mut session = resume_session(&mut manager, &running).await;
    let status = session.wait_for_state(&TASK, wire::TaskState::Shutdown).await;
    assert_eq!(status.exit_code, Some(0));
    assert!(node.terminate());
    assert!(forget(&node.data()));
}
