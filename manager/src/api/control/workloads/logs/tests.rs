//! Tests of log requests, with fake workers.

use bulkhead_proto::Code;
use bulkhead_proto::wire::Role;

use super::*;
use crate::api::control::testing::{assert_error, image, node, service, state, task};

#[derive(Clone)]
struct FakeWorkers;

impl WorkerLogClient for FakeWorkers {
    fn may_write(&self, _: &[u8]) -> bool {
        true
    }

    async fn open(&self, node: NodeId, request: &LogRequest) -> Option<LogStream> {
        let line = LogLine {
            task_id: request.task_id.clone(),
            text: b"hello".to_vec(),
            ..Default::default()
        };
        let part = LogUp {
            lines: vec![line],
            ..Default::default()
        };
        let last = LogUp {
            error: "the log is corrupt".into(),
            ..Default::default()
        };
        (node.as_bytes() == &[4; 16]).then(|| futures::stream::iter([Ok(part), Ok(last)]).boxed())
    }
}

fn fixture() -> State {
    let on = |id: u8, node: u8| task(id, 9, |task| task.node_id = vec![node; 16]);
    state([
        node(4, "here", Role::Worker),
        node(5, "gone", Role::Worker),
        image(1, "web:1"),
        service(9, "shop", 2, |spec| spec.image_id = vec![1; 16]),
        on(20, 4),
        on(21, 5),
        task(22, 9, |_| {}),
    ])
}

fn request(service: &str) -> LogsRequest {
    LogsRequest {
        service: service.into(),
        ..Default::default()
    }
}

#[tokio::test]
async fn logs_request_reports_unreachable_workers_and_still_delivers_other_logs() {
    let parts = logs(&fixture(), &request("shop"), &FakeWorkers, empty().boxed()).expect("a stream");
    let parts: Vec<LogsResponse> = parts.map(|part| part.expect("no error")).collect().await;
    let lines: Vec<_> = parts.iter().flat_map(|part| &part.lines).collect();
    assert_eq!((lines.len(), &lines[0].text[..]), (1, &b"hello"[..]));
    let mut missing: Vec<&String> = parts.iter().flat_map(|part| &part.missing).collect();
    missing.sort();
    assert_eq!(missing.len(), 2, "{missing:?}");
    assert!(
        missing
            .iter()
            .any(|reason| reason.contains(&format!("node gone: {WORKER_UNREACHABLE}"))),
        "{missing:?}"
    );
    assert!(
        missing
            .iter()
            .any(|reason| reason.contains("node here: the log is corrupt")),
        "{missing:?}"
    );
}

/// A worker that has no log of any task.
#[derive(Clone)]
struct EmptyWorker;

impl WorkerLogClient for EmptyWorker {
    fn may_write(&self, _: &[u8]) -> bool {
        true
    }

    async fn open(&self, _: NodeId, _: &LogRequest) -> Option<LogStream> {
        let part = LogUp {
            error: "not found".into(),
            complete: true,
            ..Default::default()
        };
        Some(futures::stream::iter([Ok(part)]).boxed())
    }
}

#[tokio::test]
async fn log_is_missing_only_if_its_task_has_started() {
    for (reached, expected) in [(TaskState::Ready, 0), (TaskState::Running, 1)] {
        let cluster = state([
            node(4, "here", Role::Worker),
            image(1, "web:1"),
            service(9, "shop", 1, |spec| spec.image_id = vec![1; 16]),
            task(20, 9, |task| {
                task.node_id = vec![4; 16];
                task.status.get_or_insert_default().set_state(reached);
            }),
        ]);
        let parts = logs(&cluster, &request("shop"), &EmptyWorker, empty().boxed()).expect("a stream");
        let parts: Vec<LogsResponse> = parts.map(|part| part.expect("no error")).collect().await;
        assert_eq!(parts.iter().flat_map(|part| &part.missing).count(), expected);
    }
}

/// A worker whose stream ends after these messages.
#[derive(Clone)]
struct ScriptedWorker(Vec<LogUp>);

impl WorkerLogClient for ScriptedWorker {
    fn may_write(&self, _: &[u8]) -> bool {
        false
    }

    async fn open(&self, _: NodeId, _: &LogRequest) -> Option<LogStream> {
        Some(iter(self.0.clone()).map(Ok).boxed())
    }
}

#[tokio::test(start_paused = true)]
async fn log_is_complete_only_if_its_worker_says_so() {
    let part = |complete, error: &str| LogUp {
        complete,
        error: error.into(),
        ..Default::default()
    };
    for (parts, notices, is_complete) in [
        (vec![], 1, false),
        (vec![part(false, "")], 1, false),
        (vec![part(false, ""), part(false, "too many logs")], 1, false),
        (vec![part(false, ""), part(true, "no such task")], 1, true),
        (vec![part(false, ""), part(true, "")], 0, true),
    ] {
        for follow in [false, true] {
            let one = LogsRequest {
                task: id_text(&[20; 16]),
                follow,
                ..Default::default()
            };
            let responses =
                logs(&fixture(), &one, &ScriptedWorker(parts.clone()), empty().boxed()).expect("a stream");
            let responses: Vec<LogsResponse> = responses.map(|part| part.expect("no error")).collect().await;
            let missing = responses.iter().flat_map(|part| &part.missing).count();
            let incomplete = responses
                .iter()
                .flat_map(|part| &part.incomplete_task_ids)
                .count();
            assert_eq!((missing, incomplete == 0), (notices, is_complete), "{parts:?}");
        }
    }
}

/// A worker that starts a new session after each line. It records its requests in order.
#[derive(Clone, Default)]
struct ReconnectingWorker(Arc<Mutex<Vec<LogRequest>>>);
impl WorkerLogClient for ReconnectingWorker {
    fn may_write(&self, _: &[u8]) -> bool {
        self.0.lock().expect("no panic").len() < 3
    }

    async fn open(&self, _: NodeId, request: &LogRequest) -> Option<LogStream> {
        let mut requests = self.0.lock().expect("no panic");
        let at = 10 * i64::try_from(requests.len()).expect("few") + 10;
        let line = LogLine {
            task_id: request.task_id.clone(),
            at,
            ..Default::default()
        };
        requests.push(request.clone());
        let part = LogUp {
            lines: vec![line],
            ..Default::default()
        };
        Some(futures::stream::iter([Ok(part)]).boxed())
    }
}

#[tokio::test]
async fn following_a_task_log_resumes_after_the_worker_reconnects_and_ends_when_the_task_stops() {
    let worker = ReconnectingWorker::default();
    let one = LogsRequest {
        task: id_text(&[20; 16]),
        follow: true,
        tail: Some(2),
        ..Default::default()
    };
    let parts = logs(&fixture(), &one, &worker, empty().boxed()).expect("a stream");
    let parts: Vec<LogsResponse> = parts.map(|part| part.expect("no error")).collect().await;
    let lines: Vec<i64> = parts
        .iter()
        .flat_map(|part| &part.lines)
        .map(|line| line.at)
        .collect();
    assert_eq!(lines, [10, 20, 30]);
    let requests = worker.0.lock().expect("no panic");
    let requests: Vec<_> = requests
        .iter()
        .map(|request| (request.tail, request.since))
        .collect();
    assert_eq!(requests, [(Some(2), 0), (None, 11), (None, 21)]);
}

/// A worker whose log grows by one line of the same millisecond for each request, and that sends all of it each time.
#[derive(Clone, Default)]
struct RepeatingWorker(Arc<Mutex<u64>>);

impl WorkerLogClient for RepeatingWorker {
    fn may_write(&self, _: &[u8]) -> bool {
        *lock(&self.0) < 4
    }

    async fn open(&self, _: NodeId, request: &LogRequest) -> Option<LogStream> {
        let mut written = lock(&self.0);
        *written += 1;
        let line = |position| LogLine {
            task_id: request.task_id.clone(),
            at: 10,
            position,
            ..Default::default()
        };
        let lines = (1..=*written).map(line);
        let part = LogUp {
            lines: lines.filter(|line| line.at >= request.since).collect(),
            ..Default::default()
        };
        Some(iter([Ok(part)]).boxed())
    }
}

#[tokio::test(start_paused = true)]
async fn reconnect_neither_drops_nor_repeats_lines_of_one_millisecond() {
    let resumed = LogsRequest {
        task: id_text(&[20; 16]),
        follow: true,
        after: vec![LogCursor {
            task_id: vec![20; 16],
            position: 1,
            at: 10,
        }],
        ..Default::default()
    };
    let parts = logs(&fixture(), &resumed, &RepeatingWorker::default(), empty().boxed()).expect("a stream");
    let parts: Vec<LogsResponse> = parts.map(|part| part.expect("no error")).collect().await;
    let lines = parts.iter().flat_map(|part| &part.lines);
    assert_eq!(Vec::from_iter(lines.map(|line| line.position)), [2, 3, 4]);
}

/// A worker whose tasks have stopped after one line. It has no log of task 23 at the first request for it.
#[derive(Clone, Default)]
struct StoppedWorker(Arc<Mutex<Vec<LogRequest>>>);

impl WorkerLogClient for StoppedWorker {
    fn may_write(&self, _: &[u8]) -> bool {
        false
    }

    async fn open(&self, _: NodeId, request: &LogRequest) -> Option<LogStream> {
        let mut requests = self.0.lock().expect("no panic");
        let mut part = LogUp {
            complete: true,
            ..Default::default()
        };
        if request.task_id[0] == 23 && !requests.contains(request) {
            part.error = "no such task".into();
        } else {
            part.lines.push(LogLine {
                task_id: request.task_id.clone(),
                ..Default::default()
            });
        }
        requests.push(request.clone());
        Some(iter([Ok(part)]).boxed())
    }
}

/// Returns a cluster whose service has these tasks.
fn with_tasks(tasks: &[(u8, TaskState)]) -> State {
    let tasks = tasks.iter().map(|&(id, reached)| {
        task(id, 9, |task| {
            task.node_id = vec![4; 16];
            task.status.get_or_insert_default().set_state(reached);
        })
    });
    let others = [
        node(4, "here", Role::Worker),
        image(1, "web:1"),
        service(9, "shop", 1, |spec| spec.image_id = vec![1; 16]),
    ];
    state(others.into_iter().chain(tasks))
}

/// Follows the service from a state with task 20 through `later`, and then through its removal.
async fn follow_through(
    later: Vec<State>,
    access: UserAccess,
    worker: &StoppedWorker,
) -> Vec<Result<LogsResponse, Status>> {
    let following = LogsRequest {
        follow: true,
        tail: Some(1),
        ..request("shop")
    };
    let views = iter(later).chain(iter([State::default()])).then(move |view| {
        let access = access.clone();
        async move {
            sleep(Duration::from_secs(5)).await;
            Ok((view, access))
        }
    });
    let views = views.chain(futures::stream::pending()).boxed();
    let first = with_tasks(&[(20, TaskState::Running)]);
    let responses = logs(&first, &following, worker, views).expect("a stream");
    responses.collect().await
}

#[tokio::test(start_paused = true)]
async fn followed_service_gets_each_new_task_once_from_its_first_line_until_it_is_removed() {
    use TaskState::{Failed, Preparing, Running, Shutdown, Starting};
    let later = vec![
        with_tasks(&[(20, Shutdown), (21, Preparing)]),
        with_tasks(&[(20, Shutdown), (21, Running)]),
        with_tasks(&[(21, Running), (22, Failed)]),
        with_tasks(&[(21, Running), (22, Failed), (23, Starting)]),
    ];
    let worker = StoppedWorker::default();
    let mut shown = Vec::new();
    for response in follow_through(later, UserAccess::admin("root"), &worker).await {
        let response = response.expect("no error");
        assert!(response.missing.is_empty() && response.incomplete_task_ids.is_empty());
        shown.extend(response.lines.iter().map(|line| line.task_id[0]));
    }
    assert_eq!(shown, [20, 21, 22, 23]);
    let requests = worker.0.lock().expect("no panic");
    let tails: Vec<_> = requests.iter().map(|request| request.tail).collect();
    assert_eq!(tails, [Some(1), None, None, None, None]);
}

#[tokio::test(start_paused = true)]
async fn new_task_is_not_followed_for_a_user_who_has_lost_the_permission() {
    let later = vec![with_tasks(&[(21, TaskState::Running)])];
    let worker = StoppedWorker::default();
    let responses = follow_through(later, UserAccess::new("ci", &[]), &worker).await;
    let error = responses.into_iter().find_map(Result::err).expect("an error");
    assert_eq!(error.code(), tonic::Code::PermissionDenied);
    assert_eq!(worker.0.lock().expect("no panic").len(), 1);
}

#[test]
fn logs_request_must_name_exactly_one_of_service_task_or_stack() {
    let check = |service: &str, task: &str, code| {
        let logs_request = LogsRequest {
            task: task.into(),
            ..request(service)
        };
        assert_error(
            &select_tasks(&fixture(), &logs_request).expect_err("refused"),
            code,
            "",
            "",
        );
    };
    check("", "", Code::BadField);
    check("shop", "x", Code::BadField);
    check("nope", "", Code::NotFound);
    assert_eq!(
        select_tasks(&fixture(), &request("shop"))
            .expect("two placed")
            .len(),
        2
    );
}
