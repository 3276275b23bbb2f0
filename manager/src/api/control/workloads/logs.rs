//! Streams the logs of tasks from their workers, through the manager that each worker is connected to.
//!
//! Unreachable logs are reported in the response and do not delay the others. A log counts as complete only if its worker
//! says so, because the stream of a worker that is lost ends like any other.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bulkhead_platform::sync::lock;
use bulkhead_proto::NodeId;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::permission::{Permission, UserAccess};
use bulkhead_proto::wire::{
    LogLine, LogRequest, LogUp, LogsRequest, LogsResponse, Node, ObjectRef, RelayLogsRequest, Service, Task,
    TaskState,
};
use bulkhead_raft::state::State;
use futures::stream::{BoxStream, FuturesUnordered, iter, once, unfold};
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::log_merge::merged;
use crate::api::control::object::{StateObject as _, current_spec, find, find_if_named, id_text};
use crate::api::control::{ControlService, check};
use crate::images::PeerManagerChannels as _;
use crate::queries;
use crate::replication::peers;
use crate::workers::assignments::may_still_run;
use crate::workers::execs::with_guard;

/// Maximum number of tasks whose logs one request collects. The newest tasks take precedence.
const MAX_TASKS_PER_REQUEST: usize = 256;
/// Time limit for another manager to report whether it has the worker's session.
const RELAY_TIMEOUT: Duration = Duration::from_secs(2);
/// Idle time after which a worker's stream is abandoned, unless the worker has responded and the log is being followed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before a followed log is requested again after its stream broke.
const RETRY_DELAY: Duration = Duration::from_millis(300);

/// The reason shown to a client when a task's log is unavailable because its worker cannot be reached.
pub(crate) const WORKER_UNREACHABLE: &str = "the worker is not connected to any reachable manager";
/// The reason shown to a client when a task's log has broken off.
const CONNECTION_LOST: &str = "the connection to the worker was lost";

/// The stream on which a worker sends the log lines of a task.
type LogStream = BoxStream<'static, Result<LogUp, Status>>;

/// The interface for requesting task logs from workers. Tests substitute a fake.
pub(crate) trait WorkerLogClient: Clone + Send + Sync + 'static {
    /// Sends a log request to a worker through the manager that the worker is connected to, and returns the
    /// response stream.
    fn open(&self, node: NodeId, request: &LogRequest) -> impl Future<Output = Option<LogStream>> + Send;
    /// Returns whether a task may still produce output.
    fn may_write(&self, task: &[u8]) -> bool;
}

impl WorkerLogClient for ControlService {
    async fn open(&self, node: NodeId, request: &LogRequest) -> Option<LogStream> {
        let local = self.context.sessions.logs(&self.state(), node, request.clone());
        if let Some(parts) = local {
            return Some(parts.map(Ok).boxed());
        }
        // Queries and traffic statistics are read at once.
        let leases = if request.query.is_none() && !request.traffic_stats {
            Some(
                self.context
                    .sessions
                    .admit_relayed_log(&self.state(), &request.task_id)?,
            )
        } else {
            None
        };
        // The managers are asked concurrently, so that one that does not respond delays nothing.
        let relay = |(_, channel)| {
            let request = RelayLogsRequest {
                request: Some(request.clone()),
                node_id: node.to_wire(),
            };
            async move { timeout(RELAY_TIMEOUT, peers::client(channel).relay_logs(request)).await }
        };
        let mut relays: FuturesUnordered<_> =
            self.peers.for_relays().others().into_iter().map(relay).collect();
        while let Some(response) = relays.next().await {
            if let Ok(Ok(parts)) = response {
                let Some((permit, memory)) = leases else {
                    return Some(parts.into_inner().boxed());
                };
                let parts = parts.into_inner().map_ok(move |part| memory.admit(part));
                return Some(with_guard(parts, permit));
            }
        }
        None
    }

    fn may_write(&self, task: &[u8]) -> bool {
        self.state().by_id(task).is_some_and(may_still_run)
    }
}

/// A log request for a task, and the node to send it to.
#[derive(Debug)]
pub(crate) struct LogQuery {
    pub(crate) node: NodeId,
    pub(crate) node_name: String,
    pub(crate) request: LogRequest,
}

impl LogQuery {
    /// Returns the query for a task, or `None` if the task has no node.
    pub(crate) fn for_task(state: &State, task: &Task, mut request: LogRequest) -> Option<Self> {
        let node = state.by_id::<Node>(&task.node_id)?;
        request.task_id.clone_from(&task.id);
        Some(Self {
            node: node.id().try_into().ok()?,
            node_name: node.name.clone(),
            request,
        })
    }
}

/// Checks that a user may read the logs of the service, task or stack that a request selects.
pub(crate) fn authorize(state: &State, access: &UserAccess, request: &LogsRequest) -> Result<(), Status> {
    let service = find_if_named::<Service>(state, &request.service)?.and_then(current_spec);
    let task = find_if_named::<Task>(state, &request.task)?;
    let spec = service.or_else(|| queries::newest_spec_of(state, task?));
    access.require(Permission::Logs, spec.map_or(&request.stack, |spec| &spec.stack))
}

/// Returns the object and the description that the audit log records for a request to read logs.
pub(crate) fn audit_target(
    state: &State,
    request: &LogsRequest,
) -> Result<(Option<ObjectRef>, String), Status> {
    let task = find_if_named::<Task>(state, &request.task)?;
    let service = find_if_named::<Service>(state, &request.service)?;
    Ok(match service.or_else(|| state.by_id(&task?.service_id)) {
        Some(service) => (Some(service.reference()), "logs".to_owned()),
        None => (None, format!("logs of stack {}", request.stack)),
    })
}

/// Returns a log query for each task that a logs request selects.
fn select_tasks(state: &State, request: &LogsRequest) -> Result<Vec<LogQuery>, Status> {
    let mut tasks: Vec<&Task> = match (&*request.service, &*request.task, &*request.stack) {
        (service, "", "") if !service.is_empty() => {
            state.users_of(find::<Service>(state, service)?).collect()
        }
        ("", task, "") if !task.is_empty() => vec![find(state, task)?],
        ("", "", stack) if !stack.is_empty() => {
            let is_its =
                |task: &&Task| queries::newest_spec_of(state, task).is_some_and(|spec| spec.stack == stack);
            state.tasks().filter(is_its).collect()
        }
        _ => {
            return Err(check::invalid(
                "service, task, stack",
                "specify exactly one of them",
            ));
        }
    };
    tasks.sort_by_key(|task| std::cmp::Reverse(task.meta().map_or(0, |meta| meta.created_index)));
    let request = LogRequest {
        follow: request.follow,
        tail: request.tail,
        since: request.since,
        ..Default::default()
    };
    let placed = tasks
        .iter()
        .filter_map(|task| LogQuery::for_task(state, task, request.clone()));
    Ok(placed.take(MAX_TASKS_PER_REQUEST).collect())
}

/// Streams the logs of the selected tasks, merged by time.
pub(crate) fn logs(
    state: &State,
    request: &LogsRequest,
    workers: &impl WorkerLogClient,
) -> Result<BoxStream<'static, Result<LogsResponse, Status>>, Status> {
    let marks_end = GatedFeature::CompleteLogs.is_enabled(queries::feature_version(state));
    let incomplete = Arc::new(Mutex::new(Vec::new()));
    let each = select_tasks(state, request)?.into_iter().map(|query| {
        let task = state.by_id::<Task>(&query.request.task_id);
        let log = TaskLog {
            is_unstarted: task.is_some_and(|task| {
                matches!(
                    task.state(),
                    TaskState::Assigned | TaskState::Preparing | TaskState::Ready
                )
            }),
            workers: workers.clone(),
            query,
            parts: None,
            ended: None,
            attempts: 0,
            progress: LogProgress::Requested,
            is_loss_reported: false,
            marks_end,
            incomplete: incomplete.clone(),
        };
        unfold(log, |mut log| async move { Some((log.next().await?, log)) }).boxed()
    });
    let lines = merged(each.collect(), request.follow);
    let last = once(async move {
        let incomplete_task_ids = std::mem::take(&mut *lock(&incomplete));
        iter((!incomplete_task_ids.is_empty()).then(|| LogsResponse {
            incomplete_task_ids,
            ..Default::default()
        }))
    });
    Ok(lines.chain(last.flatten()).map(Ok).boxed())
}

/// How far the latest request for a log has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LogProgress {
    /// The worker has not responded.
    Requested,
    /// The worker may have more lines.
    Partial,
    /// The stream may end here.
    Complete,
}

/// The log stream of one task. If the client follows the log, the stream stays open as long as the task can
/// produce output. If the worker reconnects to any manager, the stream resumes after the last line received.
struct TaskLog<W> {
    workers: W,
    query: LogQuery,
    /// The log stream from the worker. `None` before the request is sent and after the stream has ended.
    parts: Option<LogStream>,
    /// A stream that has ended with lines. It keeps them counted against their stack until they are passed on.
    ended: Option<LogStream>,
    attempts: u64,
    /// Whether the task had not started at the time of the request, and has sent no line since. It has no log to miss.
    is_unstarted: bool,
    progress: LogProgress,
    /// Whether the client has been told that the log is unavailable, and the worker has not responded since.
    is_loss_reported: bool,
    /// Whether the worker marks the end of a complete log. Otherwise the stream may end after any message.
    marks_end: bool,
    /// The IDs of the request's tasks whose logs have ended without being complete.
    incomplete: Arc<Mutex<Vec<Vec<u8>>>>,
}

impl<W: WorkerLogClient> TaskLog<W> {
    /// Returns the task's next log lines, or the reason why they are unavailable. Returns `None` at the end
    /// of the log.
    async fn next(&mut self) -> Option<LogsResponse> {
        drop(self.ended.take());
        loop {
            if self.parts.is_none() && !self.connect().await {
                if self.progress != LogProgress::Complete {
                    lock(&self.incomplete).push(self.query.request.task_id.clone());
                }
                return None;
            }
            match self.read().await {
                Ok(None) => {}
                Ok(Some(part)) if self.is_unstarted && part.lines.is_empty() && !part.error.is_empty() => {
                    self.progress = LogProgress::Complete;
                }
                Ok(Some(part)) => {
                    self.is_unstarted &= part.lines.is_empty();
                    let why = Some(part.error).filter(|error| !error.is_empty());
                    return Some(self.build_response(part.lines, why));
                }
                Err(broken) if !self.is_loss_reported => {
                    self.is_loss_reported = true;
                    return Some(self.build_response(Vec::new(), Some(broken.to_owned())));
                }
                Err(_) => {}
            }
        }
    }

    /// Opens or reopens the stream from the worker. Returns `false` if the log has ended.
    async fn connect(&mut self) -> bool {
        let LogQuery { node, request, .. } = &mut self.query;
        if self.attempts > 0 {
            if !request.follow {
                return false;
            }
            sleep(RETRY_DELAY).await;
            if !self.workers.may_write(&request.task_id) {
                return false;
            }
            request.tail = None;
        }
        self.attempts += 1;
        self.progress = LogProgress::Requested;
        self.parts = self.workers.open(*node, request).await;
        true
    }

    /// Returns the worker's next message, or the reason why its stream broke.
    async fn read(&mut self) -> Result<Option<LogUp>, &'static str> {
        let mut parts = self.parts.take().ok_or(WORKER_UNREACHABLE)?;
        let next = if self.query.request.follow && self.progress != LogProgress::Requested {
            Ok(parts.next().await)
        } else {
            timeout(IDLE_TIMEOUT, parts.next()).await
        };
        let part = match next {
            Ok(Some(Ok(part))) => part,
            Ok(None) if self.progress == LogProgress::Complete => return Ok(None),
            broken => {
                self.progress = LogProgress::Partial;
                return Err(broken.map_or("the task's worker stopped responding", |_| CONNECTION_LOST));
            }
        };
        self.is_loss_reported = false;
        self.progress = if part.complete || !self.marks_end {
            LogProgress::Complete
        } else {
            LogProgress::Partial
        };
        if part.error.is_empty() && !part.complete {
            self.parts = Some(parts);
        } else if !part.lines.is_empty() {
            self.ended = Some(parts);
        }
        Ok(Some(part))
    }

    /// Builds a log response from `lines` and an optional error. Also records the position of the last line,
    /// so that the log resumes there after a reconnect.
    fn build_response(&mut self, lines: Vec<LogLine>, why: Option<String>) -> LogsResponse {
        let LogQuery {
            node_name, request, ..
        } = &mut self.query;
        let after = lines.iter().map(|line| line.at.saturating_add(1));
        request.since = after.fold(request.since, i64::max);
        let describe = |why: String| {
            format!(
                "task {:.12} on node {node_name}: {why}",
                id_text(&request.task_id)
            )
        };
        let missing = why.map(describe).into_iter().collect();
        LogsResponse {
            lines,
            missing,
            ..Default::default()
        }
    }
}

#[cfg(test)]
mod tests {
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
        let parts = logs(&fixture(), &request("shop"), &FakeWorkers).expect("a stream");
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
            let parts = logs(&cluster, &request("shop"), &EmptyWorker).expect("a stream");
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
                let responses = logs(&fixture(), &one, &ScriptedWorker(parts.clone())).expect("a stream");
                let responses: Vec<LogsResponse> =
                    responses.map(|part| part.expect("no error")).collect().await;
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
        let parts = logs(&fixture(), &one, &worker).expect("a stream");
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
}
