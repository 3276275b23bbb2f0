//! Tests with malicious workers that forge another node's log lines, address or exec streams.

use bulkhead_proto::wire::{
    ExecCommand, ExecStart, LogLine, LogsRequest, LogsResponse, NodeDescription, exec_input,
};

use super::*;
use crate::testing::wait_until;

const MINE: u8 = 7;
const FOREIGN: u8 = 8;

/// Starts a manager and two workers with one task each. The first worker is the malicious one.
async fn start_cluster() -> (Manager, bulkhead_identity::Identity, bulkhead_identity::Identity) {
    let manager = Manager::start().await;
    let liar = manager.add_node(Role::Worker, "liar").await;
    let other = manager.add_node(Role::Worker, "other").await;
    let mut objects: Vec<Any> = service(MINE, vec![]).into();
    for object in &mut objects {
        if let Any::Service(service) = object {
            let spec = service.versions[0].spec.as_mut().expect("it has one");
            spec.secrets.clear();
        }
    }
    manager.commit(objects.into_iter().map(create).collect()).await;
    let tasks = [(MINE, &liar), (FOREIGN, &other)];
    let tasks = tasks.map(|(n, on)| create(task(n, MINE, on.subject().node, TaskState::Running)));
    manager.commit(tasks.into()).await;
    (manager, liar, other)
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
/// operator received.
async fn push_log_lines(
    manager: &Manager,
    liar: &bulkhead_identity::Identity,
    parts: Vec<Vec<LogLine>>,
) -> (Result<(), Status>, Vec<LogsResponse>) {
    let mut worker = Worker::connect(manager, liar).await;
    worker.assignments().await;
    let request = LogsRequest {
        task: TaskId::from_bytes([MINE; 16]).to_string(),
        ..Default::default()
    };
    let mut control = ControlClient::new(manager.channel(&manager.operator));
    let seen = tokio::spawn(async move {
        let parts = control.logs(request).await.expect("an operator").into_inner();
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
    let pushed = DispatcherClient::new(manager.channel(liar))
        .push_logs(futures::stream::iter(parts.collect::<Vec<_>>()))
        .await;
    (pushed.map(drop), seen.await.expect("no panic"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_cannot_forge_log_lines_of_foreign_task() {
    let (manager, liar, _) = start_cluster().await;
    let parts = vec![
        vec![line(MINE, 1)],
        vec![line(MINE, 2), line(FOREIGN, 3)],
        vec![line(MINE, 4)],
    ];
    let (pushed, seen) = push_log_lines(&manager, &liar, parts).await;
    let shown: Vec<i64> = seen
        .iter()
        .flat_map(|response| &response.lines)
        .map(|line| line.at)
        .collect();
    assert_eq!(shown, [1], "the forged chunk and all later chunks are dropped");
    let missing: Vec<&String> = seen.iter().flat_map(|response| &response.missing).collect();
    assert!(
        missing.len() == 1 && missing[0].contains("on node liar") && missing[0].contains("another task"),
        "{missing:?}"
    );
    let refused = pushed.expect_err("the chunk is forged");
    assert_eq!(
        (refused.code(), code(&refused)),
        (tonic::Code::PermissionDenied, "BH-E0045"),
        "{refused:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn future_log_timestamp_is_clamped() {
    let (manager, liar, _) = start_cluster().await;
    let (pushed, seen) = push_log_lines(&manager, &liar, vec![vec![line(MINE, i64::MAX)]]).await;
    pushed.expect("its own log");
    let at = seen[0].lines[0].at;
    let now = i64::try_from(manager.clock.wall_millis()).expect("the time fits in i64");
    assert!(at <= now + 30_000, "{at} at {now}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_cannot_advertise_another_workers_address() {
    let (manager, liar, other) = start_cluster().await;
    let hello = |address: &str| SessionHello {
        description: Some(NodeDescription {
            publish_address: address.into(),
            ..Default::default()
        }),
        ..Default::default()
    };
    let address = |identity: &bulkhead_identity::Identity| {
        let state = manager.replica.state();
        state
            .node(identity.subject().node)
            .map(|node| node.address.clone())
    };
    let _honest = Worker::connect_with_hello(&manager, &other, hello("192.0.2.7")).await;
    wait_until(|| address(&other).as_deref() == Some("192.0.2.7")).await;
    let lying = Worker::connect_with_hello(&manager, &liar, hello("192.0.2.7")).await;
    wait_until(|| address(&liar).as_deref() == Some("127.0.0.1")).await;
    // A worker may advertise an unused address.
    drop(lying);
    let _moved = Worker::connect_with_hello(&manager, &liar, hello("192.0.2.8")).await;
    wait_until(|| address(&liar).as_deref() == Some("192.0.2.8")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_tasks_worker_can_serve_exec() {
    let (manager, other, mine) = start_cluster().await;
    let mut worker = Worker::connect(&manager, &mine).await;
    worker.assignments().await;
    let start = exec_input::Message::Start(ExecStart {
        task: TaskId::from_bytes([FOREIGN; 16]).to_string(),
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
    // The operator never closes its side.
    let input = futures::stream::iter(input).chain(futures::stream::pending());
    let mut control = ControlClient::new(manager.channel(&manager.operator));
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
        let answers = [frame(exec_output::Message::Stream(stream)), frame(output.clone())];
        let answers = futures::stream::iter(answers).chain(futures::stream::pending());
        DispatcherClient::new(manager.channel(identity))
            .serve_exec(answers)
            .await
    };
    for (who, stream) in [(&other, request.stream), (&mine, request.stream + 1)] {
        let refused = serve(who, stream)
            .await
            .expect_err("the stream was not requested");
        assert_eq!(code(&refused), "BH-E0045", "{refused:?}");
    }
    let mut worker_input = serve(&mine, request.stream)
        .await
        .expect("the stream was requested")
        .into_inner();
    let first = worker_input
        .message()
        .await
        .expect("open")
        .and_then(|input| input.message);
    assert_eq!(first, Some(exec_input::Message::Data(b"a password".to_vec())));
    let mut seen = response
        .await
        .expect("no panic")
        .expect("an operator")
        .into_inner();
    assert_eq!(seen.message().await.expect("open"), Some(frame(output.clone())));
    // A revoked operator cannot send more input, even if it keeps its stream open.
    manager.remove(manager.operator.subject().node).await;
    assert!(worker_input.message().await.ok().flatten().is_none());
    assert!(seen.message().await.is_err());
    let refused = serve(&mine, request.stream).await.expect_err("a second time");
    assert_eq!(code(&refused), "BH-E0045", "{refused:?}");
}
