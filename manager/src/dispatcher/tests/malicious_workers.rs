//! Tests with malicious workers that forge another node's log lines, address or exec streams.

use bulkhead_proto::wire::{ExecCommand, ExecStart, LogLine, LogsRequest, LogsResponse, exec_input};

use super::*;
use crate::testing::wait_until;

const ATTACKER_TASK: u8 = 7;
const FOREIGN_TASK: u8 = 8;

/// Starts a manager and two workers with one task each. The first worker is the malicious one.
async fn start_cluster() -> (
    TestManager,
    bulkhead_identity::Identity,
    bulkhead_identity::Identity,
) {
    let manager = TestManager::start().await;
    let attacker = manager.add_node(Role::Worker, "liar").await;
    let other = manager.add_node(Role::Worker, "other").await;
    let mut objects: Vec<Any> = service(ATTACKER_TASK, vec![]).into();
    for object in &mut objects {
        if let Any::Service(service) = object {
            let spec = service.versions[0].spec.as_mut().expect("it has one");
            spec.secrets.clear();
        }
    }
    manager.commit(objects.into_iter().map(create).collect()).await;
    let tasks = [(ATTACKER_TASK, &attacker), (FOREIGN_TASK, &other)];
    let tasks = tasks.map(|(n, on)| create(task(n, ATTACKER_TASK, on.subject().node, TaskState::Running)));
    manager.commit(tasks.into()).await;
    (manager, attacker, other)
}

fn line(task: u8, at: i64) -> LogLine {
    LogLine {
        task_id: vec![task; 16],
        at,
        text: format!("of {task}").into_bytes(),
        ..Default::default()
    }
}

/// Requests the log of the worker's own task, responds with `parts`, and returns the push result and what the
/// user received.
async fn push_log_lines(
    manager: &TestManager,
    attacker: &bulkhead_identity::Identity,
    parts: Vec<Vec<LogLine>>,
) -> (Result<(), Status>, Vec<LogsResponse>) {
    let mut worker = TestWorkerClient::connect(manager, attacker).await;
    worker.assignments().await;
    let request = LogsRequest {
        task: TaskId::from_bytes([ATTACKER_TASK; 16]).to_string(),
        ..Default::default()
    };
    let mut control = ControlClient::new(manager.channel(&manager.admin));
    let received = tokio::spawn(async move {
        let parts = control.logs(request).await.expect("a user").into_inner();
        parts.map(|part| part.expect("no error")).collect().await
    });
    let stream = loop {
        if let Down::Logs(requested) = worker.next().await.expect("open").expect("open") {
            break requested.stream;
        }
    };
    let parts = parts.into_iter().map(move |lines| LogUp {
        stream,
        lines,
        ..Default::default()
    });
    let pushed = DispatcherClient::new(manager.channel(attacker))
        .push_logs(futures::stream::iter(parts.collect::<Vec<_>>()))
        .await;
    (pushed.map(drop), received.await.expect("no panic"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_cannot_forge_log_lines_of_another_workers_task() {
    let (manager, attacker, _) = start_cluster().await;
    let parts = vec![
        vec![line(ATTACKER_TASK, 1)],
        vec![line(ATTACKER_TASK, 2), line(FOREIGN_TASK, 3)],
        vec![line(ATTACKER_TASK, 4)],
    ];
    let (pushed, received) = push_log_lines(&manager, &attacker, parts).await;
    let shown: Vec<i64> = received
        .iter()
        .flat_map(|response| &response.lines)
        .map(|line| line.at)
        .collect();
    assert_eq!(shown, [1], "the forged chunk and all later chunks are dropped");
    let missing: Vec<&String> = received.iter().flat_map(|response| &response.missing).collect();
    assert!(
        missing.len() == 1 && missing[0].contains("on node liar") && missing[0].contains("another task"),
        "{missing:?}"
    );
    let error = pushed.expect_err("the chunk is forged");
    assert_eq!(
        (error.code(), code(&error)),
        (tonic::Code::PermissionDenied, "BH-E0045"),
        "{error:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_line_timestamp_in_the_future_is_clamped() {
    let (manager, attacker, _) = start_cluster().await;
    let (pushed, received) =
        push_log_lines(&manager, &attacker, vec![vec![line(ATTACKER_TASK, i64::MAX)]]).await;
    pushed.expect("its own log");
    let at = received[0].lines[0].at;
    let now = i64::try_from(manager.clock.wall_millis()).expect("the time fits in i64");
    assert!(at <= now + 30_000, "{at} at {now}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_cannot_advertise_another_workers_address() {
    let (manager, attacker, other) = start_cluster().await;
    let hello = |address: &str| SessionHello {
        description: Some(NodeDescription {
            advertise: address.into(),
            ..NodeDescription::of_this_release()
        }),
        ..Default::default()
    };
    let address = |identity: &bulkhead_identity::Identity| {
        let state = manager.replica.state();
        state
            .node(identity.subject().node)
            .map(|node| node.address.clone())
    };
    let _honest = TestWorkerClient::connect_with_hello(&manager, &other, hello("192.0.2.7")).await;
    wait_until(|| address(&other).as_deref() == Some("192.0.2.7")).await;
    let attacker_session =
        TestWorkerClient::connect_with_hello(&manager, &attacker, hello("192.0.2.7")).await;
    wait_until(|| address(&attacker).as_deref() == Some("127.0.0.1")).await;
    // A worker may advertise an unused address.
    drop(attacker_session);
    let _moved = TestWorkerClient::connect_with_hello(&manager, &attacker, hello("192.0.2.8")).await;
    wait_until(|| address(&attacker).as_deref() == Some("192.0.2.8")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exec_stream_is_accepted_only_from_the_worker_that_runs_the_task() {
    let (manager, other, owner) = start_cluster().await;
    let mut worker = TestWorkerClient::connect(&manager, &owner).await;
    worker.assignments().await;
    let start = exec_input::Message::Start(ExecStart {
        task: TaskId::from_bytes([FOREIGN_TASK; 16]).to_string(),
        command: Some(ExecCommand {
            command: vec!["sh".into()],
            ..Default::default()
        }),
        ..Default::default()
    });
    let typed = exec_input::Message::Data(b"a password".to_vec());
    let input = [start, typed].map(|message| ExecInput {
        message: Some(message),
    });
    // The user never closes its side.
    let input = futures::stream::iter(input).chain(futures::stream::pending());
    let mut control = ControlClient::new(manager.channel(&manager.admin));
    let response = tokio::spawn(async move { control.exec(input).await });
    let request = loop {
        if let Down::Exec(request) = worker.next().await.expect("open").expect("open") {
            break request;
        }
    };
    let frame = |message| ExecOutput {
        message: Some(message),
    };
    let output = exec_output::Message::Output(b"$ ".to_vec());
    let serve = async |identity: &bulkhead_identity::Identity, stream: u64| {
        let frames = [frame(exec_output::Message::Stream(stream)), frame(output.clone())];
        let frames = futures::stream::iter(frames).chain(futures::stream::pending());
        DispatcherClient::new(manager.channel(identity))
            .serve_exec(frames)
            .await
    };
    for (who, stream) in [(&other, request.stream), (&owner, request.stream + 1)] {
        let error = serve(who, stream)
            .await
            .expect_err("the stream was not requested");
        assert_eq!(code(&error), "BH-E0045", "{error:?}");
    }
    let mut worker_input = serve(&owner, request.stream)
        .await
        .expect("the stream was requested")
        .into_inner();
    let first = worker_input
        .message()
        .await
        .expect("open")
        .and_then(|input| input.message);
    assert_eq!(first, Some(exec_input::Message::Data(b"a password".to_vec())));
    let mut received = response.await.expect("no panic").expect("a user").into_inner();
    assert_eq!(
        received.message().await.expect("open"),
        Some(frame(output.clone()))
    );
    // A revoked user cannot send more input, even if it keeps its stream open.
    manager.remove_user(&manager.admin).await;
    assert!(worker_input.message().await.ok().flatten().is_none());
    assert!(received.message().await.is_err());
    let error = serve(&owner, request.stream).await.expect_err("a second time");
    assert_eq!(code(&error), "BH-E0045", "{error:?}");
}
