//! Streams the logs of tasks from their workers, through the manager that each worker is connected to.
//!
//! Unreachable logs are reported in the response and do not delay the others. A log counts as complete only if its worker
//! says so, because the stream of a worker that is lost ends like any other.
//!
//! A request that follows a service or a stack also gets the tasks that start later, until the service or stack is removed.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bulkhead_platform::sync::lock;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::permission::{Permission, UserAccess};
use bulkhead_proto::wire::{
    LogCursor, LogLine, LogRequest, LogUp, LogsRequest, LogsResponse, Node, ObjectRef, Service, Task,
    TaskState,
};
use bulkhead_proto::{Method, NodeId};
use bulkhead_raft::state::State;
use futures::stream::{BoxStream, empty, iter, once, unfold};
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::log_merge::{AddedLogs, MAX_MERGED_LOGS, merged};
use crate::api::control::object::{StateObject as _, current_spec, find, find_if_named, id_text};
use crate::api::control::{ControlService, check};
use crate::auth::authz::Principal;
use crate::auth::visibility;
use crate::queries;
use crate::workers::assignments::may_still_run;
use crate::workers::execs::with_guard;
use crate::workers::node_query::WORKER_UNREACHABLE;

/// Minimum time between two searches for the new tasks of a followed service or stack.
const NEW_TASK_INTERVAL: Duration = Duration::from_millis(250);
/// Idle time after which a worker's stream is abandoned, unless the worker has responded and the log is being followed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before a followed log is requested again after its stream broke.
const RETRY_DELAY: Duration = Duration::from_millis(300);

/// The reason shown to a client when a task's log has broken off.
const CONNECTION_LOST: &str = "the connection to the worker was lost";

/// The stream on which a worker sends the log lines of a task.
type LogStream = BoxStream<'static, Result<LogUp, Status>>;

/// The successive states of the cluster as a user may read them, each with the user's permissions at that time.
type UserViews = BoxStream<'static, Result<(State, UserAccess), Status>>;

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
        let (permit, memory) = self
            .context
            .sessions
            .admit_relayed_log(&self.state(), &request.task_id)?;
        let parts = self.context.relay_request(node, request).await?;
        Some(with_guard(parts.map_ok(move |part| memory.admit(part)), permit))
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

/// Returns the caller's view after each change of the cluster state, or an error once the caller may not read logs.
pub(crate) fn user_views(control: ControlService, caller: Principal) -> UserViews {
    let next = |(control, caller, index): (ControlService, Principal, u64)| async move {
        sleep(NEW_TASK_INTERVAL).await;
        control.context.replica.wait_applied(index + 1).await;
        let state = control.state();
        let index = state.index();
        let access = control.authorize_again(&caller, Method::ControlLogs);
        let view = access.map(|access| (visibility::view(state, &access), access));
        Some((view, (control, caller, index)))
    };
    unfold((control, caller, 0), next).boxed()
}

/// Returns the services of a stack.
fn services_of<'a>(state: &'a State, stack: &str) -> Vec<&'a Service> {
    let is_its = |service: &&Service| current_spec(service).is_some_and(|spec| spec.stack == stack);
    state.all::<Service>().filter(is_its).collect()
}

/// Returns the tasks of these services, except for one-off tasks, which have no log.
fn tasks_of<'a>(state: &'a State, services: &[&'a Service]) -> Vec<&'a Task> {
    services
        .iter()
        .flat_map(|service| queries::replica_tasks(state, service))
        .collect()
}

/// Returns a log query for each task that a logs request selects. At the limit, the newest tasks take precedence.
fn select_tasks(state: &State, request: &LogsRequest) -> Result<Vec<LogQuery>, Status> {
    let mut tasks: Vec<&Task> = match (&*request.service, &*request.task, &*request.stack) {
        (service, "", "") if !service.is_empty() => tasks_of(state, &[find::<Service>(state, service)?]),
        ("", task, "") if !task.is_empty() => vec![find(state, task)?],
        ("", "", stack) if !stack.is_empty() => tasks_of(state, &services_of(state, stack)),
        _ => {
            return Err(check::invalid(
                "service, task, stack",
                "specify exactly one of them",
            ));
        }
    };
    tasks.sort_by_key(|task| std::cmp::Reverse(task.meta().map_or(0, |meta| meta.created_index)));
    let request_for = |task: &Task| {
        let mut cursors = request.after.iter().take(LogCursor::MAX_PER_REQUEST);
        LogRequest {
            follow: request.follow,
            tail: request.tail,
            since: request.since,
            after: cursors.find(|cursor| cursor.task_id == task.id).cloned(),
            ..Default::default()
        }
    };
    let placed = tasks
        .iter()
        .filter_map(|task| LogQuery::for_task(state, task, request_for(task)));
    Ok(placed.take(MAX_MERGED_LOGS).collect())
}

/// The search for the tasks that a followed service or stack starts after the request.
struct NewTaskFinder {
    /// The ID of the followed service, or `None` for a stack. A later service with the same name is not followed.
    service_id: Option<Vec<u8>>,
    stack: String,
    since: i64,
    /// The IDs of the existing tasks that had a node at the time of the request, or have been found since.
    known: BTreeSet<Vec<u8>>,
}

impl NewTaskFinder {
    fn new(state: &State, request: &LogsRequest) -> Result<Self, Status> {
        let service = find_if_named::<Service>(state, &request.service)?;
        let mut finder = Self {
            service_id: service.map(|service| service.id.clone()),
            stack: request.stack.clone(),
            since: request.since,
            known: BTreeSet::new(),
        };
        let tasks = tasks_of(state, &finder.services(state));
        let placed = tasks.iter().filter(|task| !task.node_id.is_empty());
        finder.known = placed.map(|task| task.id.clone()).collect();
        Ok(finder)
    }

    fn services<'a>(&self, state: &'a State) -> Vec<&'a Service> {
        match &self.service_id {
            Some(id) => state.by_id::<Service>(id).into_iter().collect(),
            None => services_of(state, &self.stack),
        }
    }

    /// Returns a query for the whole log of each task that has started since the last call, and whether the task may have
    /// no log. Returns `None` if the service or stack has been removed.
    fn find(&mut self, state: &State, access: &UserAccess) -> Result<Option<Vec<(LogQuery, bool)>>, Status> {
        let services = self.services(state);
        if services.is_empty() {
            return Ok(None);
        }
        for service in &services {
            let stack = current_spec(service).map_or("", |spec| spec.stack.as_str());
            access.require(Permission::Logs, stack)?;
        }
        let request = LogRequest {
            follow: true,
            since: self.since,
            ..Default::default()
        };
        let mut previous = std::mem::take(&mut self.known);
        let mut found = Vec::new();
        for task in tasks_of(state, &services) {
            if let Some(id) = previous.take(&task.id) {
                self.known.insert(id);
            } else if task.state() >= TaskState::Starting
                && let Some(query) = LogQuery::for_task(state, task, request.clone())
            {
                self.known.insert(task.id.clone());
                let has_run = matches!(
                    task.state(),
                    TaskState::Running | TaskState::Complete | TaskState::Failed
                );
                found.push((query, !has_run));
            }
        }
        Ok(Some(found))
    }

    /// Returns the logs of the tasks that start in `views`. `open` takes what [`Self::find`] returns for a task.
    fn into_logs(
        mut self,
        views: UserViews,
        open: impl Fn(LogQuery, bool) -> BoxStream<'static, LogsResponse> + Send + 'static,
    ) -> AddedLogs {
        let found = views.map(move |view| view.and_then(|(state, access)| self.find(&state, &access)));
        tokio_stream::StreamExt::map_while(found, Result::transpose)
            .map_ok(|tasks| iter(tasks).map(Ok::<_, Status>))
            .try_flatten()
            .map_ok(move |(query, is_unstarted)| open(query, is_unstarted))
            .boxed()
    }
}

/// Streams the logs of the selected tasks, merged by time. A followed service or stack gets its new tasks from `views`.
pub(crate) fn logs(
    state: &State,
    request: &LogsRequest,
    workers: &impl WorkerLogClient,
    views: UserViews,
) -> Result<BoxStream<'static, Result<LogsResponse, Status>>, Status> {
    let marks_end = GatedFeature::CompleteLogs.is_enabled(queries::feature_version(state));
    let incomplete = Arc::new(Mutex::new(Vec::new()));
    let (workers, shared_incomplete) = (workers.clone(), incomplete.clone());
    let open = move |query: LogQuery, is_unstarted: bool| {
        let log = TaskLog {
            is_unstarted,
            workers: workers.clone(),
            received: query.request.after.clone(),
            query,
            parts: None,
            ended: None,
            attempts: 0,
            is_last_attempt: false,
            progress: LogProgress::Requested,
            is_loss_reported: false,
            marks_end,
            incomplete: shared_incomplete.clone(),
        };
        unfold(log, |mut log| async move { Some((log.next().await?, log)) }).boxed()
    };
    let each = select_tasks(state, request)?.into_iter().map(|query| {
        let task = state.by_id::<Task>(&query.request.task_id);
        let is_unstarted = task.is_some_and(|task| {
            matches!(
                task.state(),
                TaskState::Assigned | TaskState::Preparing | TaskState::Ready
            )
        });
        open(query, is_unstarted)
    });
    let existing: Vec<_> = each.collect();
    let added = if request.follow && request.task.is_empty() {
        NewTaskFinder::new(state, request)?.into_logs(views, open)
    } else {
        empty().boxed()
    };
    let lines = merged(existing, added, request.follow);
    let last = once(async move {
        let incomplete_task_ids = std::mem::take(&mut *lock(&incomplete));
        iter((!incomplete_task_ids.is_empty()).then(|| LogsResponse {
            incomplete_task_ids,
            ..Default::default()
        }))
    });
    Ok(lines.chain(last.flatten().map(Ok)).boxed())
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
#[expect(
    clippy::struct_excessive_bools,
    reason = "the facts are independent of each other"
)]
struct TaskLog<W> {
    workers: W,
    query: LogQuery,
    /// The last line that was passed on. The query has the one at which its stream has started.
    received: Option<LogCursor>,
    /// The log stream from the worker. `None` before the request is sent and after the stream has ended.
    parts: Option<LogStream>,
    /// A stream that has ended with lines. It keeps them counted against their stack until they are passed on.
    ended: Option<LogStream>,
    attempts: u64,
    /// Whether the task had stopped before the latest request.
    is_last_attempt: bool,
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
                let mut incomplete = lock(&self.incomplete);
                if self.progress != LogProgress::Complete && incomplete.len() < MAX_MERGED_LOGS {
                    incomplete.push(self.query.request.task_id.clone());
                }
                return None;
            }
            match self.read().await {
                Ok(None) => {}
                // The task has no log yet.
                Ok(Some(part))
                    if self.is_unstarted
                        && part.lines.is_empty()
                        && self.progress == LogProgress::Complete => {}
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
            if !request.follow || self.is_last_attempt {
                return false;
            }
            sleep(RETRY_DELAY).await;
            self.is_last_attempt = !self.workers.may_write(&request.task_id);
            // A task that had no log may have started and stopped since the previous request.
            if self.is_last_attempt && !self.is_unstarted {
                return false;
            }
            request.tail = None;
            request.after.clone_from(&self.received);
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
    fn build_response(&mut self, mut lines: Vec<LogLine>, why: Option<String>) -> LogsResponse {
        let LogQuery {
            node_name, request, ..
        } = &mut self.query;
        if let Some(after) = &request.after {
            lines.retain(|line| !after.covers(line));
        }
        for line in &lines {
            self.received.get_or_insert_default().advance(line);
            // A worker of release 0.1 can resume only at a time.
            if line.position == 0 {
                request.since = request.since.max(line.at.saturating_add(1));
            }
        }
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
mod tests;
