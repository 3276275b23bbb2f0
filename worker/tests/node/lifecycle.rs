//! Tests of joining, running a task across restarts, and leaving.

use super::*;

fn lines(part: &wire::LogUp) -> Vec<String> {
    let text = |line: &wire::LogLine| String::from_utf8_lossy(&line.text).into_owned();
    part.lines.iter().map(text).collect()
}

async fn assert_invalid_token_is_rejected(node: &TestNode, manager: &FakeManager) {
    let mut client = node.local().await;
    let wrong = wire::JoinRequest {
        join_token: "BULKHEAD-1-x-y".into(),
        addresses: vec![manager.address.to_string()],
        ..Default::default()
    };
    let mut steps = client.join(wrong).await.unwrap().into_inner();
    let rejection = with_timeout(steps.message())
        .await
        .expect_err("an invalid join token");
    assert_eq!(
        rejection.metadata().get(CODE_KEY).unwrap(),
        Code::BadJoinToken.as_str()
    );
    assert_eq!(node.status().await.phase(), wire::Phase::Uninitialized);
}

/// Asserts that the task's log can be followed.
async fn assert_log_can_be_followed(
    node: &TestNode,
    manager: &mut FakeManager,
    session: &mut FakeManagerSession,
) {
    let request = wire::LogRequest {
        stream: 8,
        task_id: TASK.into(),
        follow: true,
        ..Default::default()
    };
    session.send(Down::Logs(request)).await;
    node.get("/health").await;
    with_timeout(async {
        loop {
            let part = manager.logs.recv().await.unwrap();
            assert_eq!((part.stream, part.error.as_str()), (8, ""));
            if lines(&part).contains(&"GET /health".to_owned()) {
                break;
            }
        }
    })
    .await;
}

/// Asserts that the node cannot leave the cluster while it runs a task. Also asserts that the node can leave
/// once no task runs, and then returns to its initial state.
async fn assert_leave_requires_no_tasks(
    node: &TestNode,
    image: &wire::Image,
    session: &mut FakeManagerSession,
) {
    let mut client = node.local().await;
    let rejection = client
        .leave(wire::LeaveRequest { force: false })
        .await
        .unwrap_err();
    assert_eq!(rejection.code(), tonic::Code::FailedPrecondition, "{rejection}");
    let stop = wire::Assignments {
        sequence: 2,
        complete: false,
        ..assignments(image, node.port, wire::DesiredState::Remove)
    };
    session.send(Down::Assignments(stop)).await;
    session.wait_for_state(&TASK, wire::TaskState::Shutdown).await;
    let gone = wire::Assignments {
        sequence: 3,
        index: 2,
        remove: vec![TASK.to_vec()],
        ..wire::Assignments::default()
    };
    session.send(Down::Assignments(gone)).await;
    let tasks = node.data().join("launcher/tasks");
    with_timeout(async {
        while fs::read_dir(&tasks).unwrap().next().is_some() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
    client.leave(wire::LeaveRequest { force: false }).await.unwrap();
    with_timeout(async {
        while node.status().await.phase() != wire::Phase::Uninitialized {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
    assert!(!node.data().join("worker/node.key").exists());
}

/// Asserts that no task cgroup is left and that the secret is not on disk.
fn assert_nothing_is_left(node: &TestNode) {
    for group in cgroups(&node.data()) {
        let inner = fs::read_dir(&group).unwrap().flatten();
        assert_eq!(
            inner.filter(|e| e.path().is_dir()).count(),
            0,
            "a task's cgroup is left"
        );
    }
    let mut pending = vec![node.data()];
    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(directory).unwrap().flatten() {
            if entry.file_type().unwrap().is_dir() {
                pending.push(entry.path());
            } else if entry.file_type().unwrap().is_file() {
                let content = fs::read(entry.path()).unwrap();
                let found = content.windows(SECRET.len()).any(|window| window == SECRET);
                assert!(!found, "the secret is in {}", entry.path().display());
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_joins_and_task_survives_restarts() {
    if !has_root() {
        return;
    }
    let cluster = TestClusterIdentity::new();
    let mut manager = FakeManager::start(&cluster).await;
    let mut node = TestNode::start();
    assert_eq!(node.status().await.phase(), wire::Phase::Uninitialized);

    assert_invalid_token_is_rejected(&node, &manager).await;
    let (done, mut session) = Box::pin(join(&node, &mut manager)).await;
    assert_eq!(done.last().map(String::as_str), Some("stream"));
    let status = node.status().await;
    assert_eq!(
        (status.phase(), status.ready, status.name.as_str()),
        (wire::Phase::Member, true, "worker-1")
    );

    // A task with a secret and a port.
    let image = image(&manager);
    let running = assignments(&image, node.port, wire::DesiredState::Running);
    session.send(Down::Assignments(running.clone())).await;
    assert_eq!(session.recv().await, Up::Applied(wire::Applied { sequence: 1 }));
    let started = session.wait_for_state(&TASK, wire::TaskState::Running).await;
    let profile: serde_json::Value = serde_json::from_slice(&started.profile).unwrap();
    assert!(
        profile["status"]
            .as_array()
            .unwrap()
            .contains(&serde_json::json!(["CapEff", "0000000000000000"]))
    );
    let seen = node.get("/inspect").await;
    assert!(
        seen.contains(&Digest::of(SECRET).hex()),
        "the task has its secret: {seen}"
    );

    assert_log_can_be_followed(&node, &mut manager, &mut session).await;

    // Kill the worker. The task keeps running, is reported in the first message, and its port responds again.
    signal(node.worker(), Signal::KILL);
    let mut session = manager.session().await;
    assert_eq!(session.hello.task_ids, [TASK.to_vec()]);
    session.welcome(1, 2).await;
    session.send(Down::Published(wire::Published::default())).await;
    session.start_heartbeats();
    let reported = session.wait_for_state(&TASK, wire::TaskState::Running).await;
    assert_eq!(reported.pid, started.pid);
    session.send(Down::Assignments(running.clone())).await;
    assert!(node.get("/health").await.contains("ok"));

    // Stop the launcher and the worker gracefully. The task outlives them.
    assert!(node.terminate());
    assert!(Path::new(&format!("/proc/{}", started.pid)).exists());
    node.start_again();
    let mut session = manager.session().await;
    session.welcome(1, 2).await;
    session.send(Down::Published(wire::Published::default())).await;
    session.start_heartbeats();
    assert_eq!(
        session.wait_for_state(&TASK, wire::TaskState::Running).await.pid,
        started.pid
    );
    session.send(Down::Assignments(running)).await;
    assert!(node.get("/health").await.contains("ok"));

    assert_leave_requires_no_tasks(&node, &image, &mut session).await;
    assert!(node.terminate());
    assert_nothing_is_left(&node);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forced_cluster_leave_kills_all_tasks_before_the_command_returns() {
    if !has_root() {
        return;
    }
    let mut manager = FakeManager::start(&TestClusterIdentity::new()).await;
    let mut node = TestNode::start();
    let (_, _session) = Box::pin(start_web_task(&node, &mut manager)).await;

    let mut client = node.local().await;
    client.leave(wire::LeaveRequest { force: true }).await.unwrap();
    assert_eq!(
        fs::read_dir(node.data().join("launcher/tasks")).unwrap().count(),
        0
    );
    assert!(node.terminate());
    assert_nothing_is_left(&node);
}
