//! Waits until a service matches its spec, or is gone. A loop long-polls a manager's summary of the service's
//! replicas, and a pure function evaluates it.

mod routes;

use std::collections::BTreeMap;
use std::time::Duration;

use bulkhead_proto::limits;
use bulkhead_proto::object::{StateObject as _, current_spec, rollback_target};
use bulkhead_proto::spec::task_template;
use bulkhead_proto::timeouts::as_millis;
use bulkhead_proto::wire::{
    ExplainRequest, ExplainResponse, FailingReplica, GetServiceProgressRequest, ReplicaCount,
    ReplicaProgress, RevisionState, Service, ServiceProgress, ServiceSpec, Task, TaskState, TaskStatus,
    UpdateState,
};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use self::routes::RouteWait;
use super::crash_loop;
use crate::connection::{ApiConnection, Control};
use crate::error::{ClientError, Code};
use crate::stack::RevisionResult;
use crate::task;
use crate::{Event, Frontend, text};

/// Interval at which the client asks the cluster why a pending service replica has not been scheduled.
const EXPLAIN_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time for which a manager holds a request while nothing changes.
const MAX_WAIT: Duration = Duration::from_secs(1);
/// Minimum time between two summaries of a service.
const MIN_INTERVAL: Duration = Duration::from_millis(50);
/// Time that each service adds between two rounds of requests, so that they stay within a user's rate limit.
const INTERVAL_PER_SERVICE: Duration = Duration::from_millis(5);
/// Time that each replica adds between two rounds of requests. It is about ten times what a replica costs the
/// manager.
const INTERVAL_PER_REPLICA: Duration = Duration::from_micros(5);
/// Time that each replica adds while it has not settled, up to [`MAX_WAIT`]. No cluster starts replicas that fast, so
/// the wait does not end later.
const INTERVAL_PER_UNSETTLED_REPLICA: Duration = Duration::from_micros(50);
/// Time between two lists of the services, while the leader records the failure of a revision in them.
const RESULT_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of services whose delay a timeout describes.
const MAX_LISTED_DELAYS: usize = 5;

/// A service to wait for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WaitTarget {
    /// The service's name.
    pub name: String,
    /// What the caller has done to the service.
    pub change: KnownChange,
}

/// What a caller knows about its change to a service. A service reports a rollback until its next update, so the wait needs
/// this to tell the rollback of the caller's update from an older one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum KnownChange {
    /// The change has started no update. A rollback is an error only if the wait has seen an update in progress.
    #[default]
    NoUpdate,
    /// The change has started an update, which clears an older rollback. Any rollback is an error.
    StartedUpdate,
    /// The change may have started an update, and the newest spec had this number before it. A rollback adds a spec, so it
    /// is an error if the number has increased.
    AfterSpec(u64),
}

/// What a wait for the services of a stack must know about its deployment.
#[derive(Debug, Default)]
pub(crate) struct StackWait<'a> {
    /// The revision whose result the leader decides, or 0.
    pub(crate) revision: u64,
    /// The services that must run to completion.
    pub(crate) jobs: &'a [String],
    /// The services that must be gone.
    pub(crate) pruned: &'a [String],
}

/// The evaluation of one summary of a service.
#[derive(Debug, PartialEq)]
struct Evaluation<'a> {
    /// One progress line for each listed replica, with the replica's number.
    lines: Vec<(u32, String)>,
    verdict: ConvergenceState<'a>,
    /// Whether the replicas need no further wait. Their stack's revision still may.
    is_finished: bool,
}

#[derive(Debug, PartialEq)]
enum ConvergenceState<'a> {
    /// All replicas are running, and have passed their health checks or stayed up.
    Converged,
    /// All replicas have converged, except those of a global service on nodes that are down or paused.
    Postponed,
    /// Some replicas are not ready yet. If one has not been scheduled, `pending` identifies it.
    Waiting { pending: Option<u64> },
    /// The update was paused for this reason.
    Paused(String),
    /// The update failed for this reason and was rolled back.
    RolledBack(String),
    /// A replica keeps exiting.
    Failing(&'a FailingReplica),
}

/// State that is carried between the summaries of one service.
#[derive(Default)]
struct ServiceWatcher {
    /// The time at which the command started to wait, in milliseconds since the Unix epoch.
    started_at_ms: i64,
    /// The commit index of the first summary. Earlier exits do not count toward a crash loop.
    first_index: Option<u64>,
    /// The commit index of the latest summary.
    index: u64,
    /// The number of replicas in the latest summary.
    replicas: u32,
    /// The number of the newest spec, and the most replicas that have served with it at one time. It never decreases.
    most_settled: (u64, u32),
    /// For each running task and its restart count, the time at which it will have run long enough to count as stable.
    stable_at: BTreeMap<(Vec<u8>, u32), Instant>,
    /// The monitor period, while the workers have yet to confirm that the tasks have lasted it.
    unconfirmed_period: Option<Duration>,
    /// The time at which the latest summary was evaluated.
    evaluated_at: Option<Instant>,
    /// What the caller has done to the service.
    change: KnownChange,
    /// The revision of the service's stack that the caller waits for, or 0.
    revision: u64,
    /// Whether the service has converged only when its replicas have completed.
    must_complete: bool,
    /// Whether the service has converged only when it is gone.
    is_pruned: bool,
    /// Whether an update was seen in progress.
    updating: bool,
    /// The oldest unscheduled replica, and the time since which no node could run it.
    pending_since: Option<(u64, Instant)>,
    /// When the client last asked a manager why a replica is not scheduled.
    explained_at: Option<Instant>,
    /// The error for the nodes that the service's wait has ended without.
    incomplete: Option<ClientError>,
    /// Set while the replicas have converged, and the routes or published ports have not.
    routes: Option<RouteWait>,
    /// What the service waits for, according to the latest summary.
    delay: Option<String>,
}

/// Evaluates a service's summary. Durations use the client's own clock, because the nodes' clocks may differ from
/// it. The exception is the uptime of a task that is already running in the first summary, which comes from
/// the task's status.
fn evaluate<'a>(summary: &'a ServiceProgress, seen: &mut ServiceWatcher, now: Instant) -> Evaluation<'a> {
    let service = summary
        .service
        .as_ref()
        .and_then(Service::of)
        .cloned()
        .unwrap_or_default();
    let spec = super::newest(&service);
    let policy = spec.update.filter(|_| !summary.is_health_conclusive);
    let monitor = policy.map_or(Duration::ZERO, |policy| policy.monitor_period());
    let mut is_monitored = |replica: &ReplicaProgress| {
        let task = replica.task.as_ref().and_then(|item| item.of::<Task>());
        task.is_some_and(|task| {
            !monitor.is_zero()
                && task.is_serving()
                && replica.is_current
                && now < seen.stable_at(task, monitor, now)
        })
    };
    // A large service lists no replicas. They are stable once the one that started last is.
    let is_stable = !summary
        .replicas
        .iter()
        .chain(&summary.last_started)
        .any(&mut is_monitored);
    let line = |replica: &ReplicaProgress| (replica.slot, describe(replica, &spec, is_monitored(replica)));
    let lines = summary.replicas.iter().map(line).collect();
    // An earlier command may have ended without a confirmation. In a revision, the leader makes up for that.
    let may_be_repeated = seen.first_index.is_none() && seen.revision == 0 && spec.schedule.is_none();
    if (!is_stable || may_be_repeated) && policy.is_some_and(|policy| policy.has_monitor_period()) {
        seen.unconfirmed_period = Some(monitor);
    }
    seen.first_index.get_or_insert(summary.index);
    seen.evaluated_at = Some(now);
    seen.index = summary.index;
    let spec_number = super::newest_number(&service);
    seen.most_settled = seen.most_settled.max((spec_number, summary.settled));
    seen.replicas = summary
        .counts
        .iter()
        .map(|entry| entry.count)
        .fold(0, u32::saturating_add);

    let pending = summary.oldest_pending_index;
    // A deployment of the previous specs succeeds when a rollback that was already in progress ends.
    let has_succeeded = service.revisions.last().is_some_and(|part| {
        (part.number, part.state(), part.spec_version)
            == (seen.revision, RevisionState::Succeeded, spec_number)
    });
    let is_rollback_new = match seen.change {
        _ if has_succeeded => false,
        KnownChange::NoUpdate => seen.updating,
        KnownChange::StartedUpdate => true,
        KnownChange::AfterSpec(before) => spec_number > before,
    };
    let is_undecided = service
        .open_revision()
        .is_some_and(|part| part.number == seen.revision);
    let update = service.update.unwrap_or_default();
    // A paused first spec has no tasks to replace, so it does not hold up a change that keeps it, such as scaling.
    let keeps_first_spec = spec_number == 1 && seen.change == KnownChange::AfterSpec(1);
    let verdict = match update.state() {
        _ if service.removing => ConvergenceState::Waiting { pending: None },
        UpdateState::Paused if !keeps_first_spec => ConvergenceState::Paused(update.message),
        UpdateState::RolledBack if is_rollback_new => ConvergenceState::RolledBack(update.message),
        UpdateState::Updating => {
            seen.updating = true;
            ConvergenceState::Waiting { pending }
        }
        _ if spec.schedule.is_some() => ConvergenceState::Converged, // runs on its schedule
        UpdateState::Unspecified | UpdateState::Completed | UpdateState::RolledBack | UpdateState::Paused => {
            match &summary.failing {
                Some(failing) => ConvergenceState::Failing(failing),
                // The global service's nodes have not been counted yet, or there are none.
                None if spec.global && spec.replicas == 0 => ConvergenceState::Waiting { pending: Some(0) },
                None if !is_stable || summary.has_surplus || summary.unconfirmed.is_some() => {
                    ConvergenceState::Waiting { pending }
                }
                None if summary.settled == spec.replicas => ConvergenceState::Converged,
                None if summary.settled.saturating_add(summary.postponed) == spec.replicas => {
                    ConvergenceState::Postponed
                }
                None => ConvergenceState::Waiting { pending },
            }
        }
    };
    let is_finished = matches!(verdict, ConvergenceState::Converged | ConvergenceState::Postponed);
    let runs = seen.must_complete
        && summary
            .counts
            .iter()
            .any(|count| count.state() != TaskState::Complete);
    let must_wait = match verdict {
        ConvergenceState::Waiting { .. } => false,
        ConvergenceState::Converged => is_undecided || (runs && spec.schedule.is_none()),
        _ => is_undecided,
    };
    let verdict = if must_wait {
        ConvergenceState::Waiting { pending }
    } else {
        verdict
    };
    Evaluation {
        lines,
        verdict,
        is_finished,
    }
}

/// Returns the progress line of a replica.
fn describe(replica: &ReplicaProgress, spec: &ServiceSpec, is_monitored: bool) -> String {
    let Some((item, task)) = replica
        .task
        .as_ref()
        .and_then(|item| Some((item, item.of::<Task>()?)))
    else {
        let others: Vec<&str> = spec
            .depends_on
            .iter()
            .map(|dependency| &*dependency.service)
            .collect();
        return match others.as_slice() {
            [] => "waiting".to_owned(),
            others => format!("waiting for {}", others.join(", ")),
        };
    };
    let mut line = format!(
        "{}{}",
        task::state(task.status.as_ref()),
        crash_loop::on_node(item)
    );
    if task.is_serving() && !replica.is_current {
        line.push_str(", to be replaced");
    } else if is_monitored {
        line.push_str(", monitoring");
    }
    match task::reason(item).as_str() {
        "" => line,
        reason => format!("{line}: {reason}"),
    }
}

/// Waits until the services have converged. Dropping the future ends only the wait.
///
/// `patience` limits the time without progress, so a rolling update of any size fits in it. A service makes progress when
/// more of its replicas are up to date than ever before in this wait. Replicas that restart are therefore no progress.
///
/// # Errors
/// [`Code::NotConverged`] after `patience`. Fails earlier if a service cannot converge without intervention, with
/// [`Code::CrashLoop`], [`Code::Unplaceable`], [`Code::UpdatePaused`] or [`Code::RolledBack`]. Fails with
/// [`Code::UpdateIncomplete`] once nothing is left to wait for but nodes that are down or paused.
pub async fn wait(
    connection: &mut ApiConnection,
    targets: &[WaitTarget],
    patience: Option<Duration>,
    frontend: &mut dyn Frontend,
) -> Result<(), ClientError> {
    wait_for_stack(connection, targets, &StackWait::default(), patience, frontend).await
}

/// Like [`wait`], and also waits for the result of the stack's revision and for its jobs.
pub(crate) async fn wait_for_stack(
    connection: &mut ApiConnection,
    targets: &[WaitTarget],
    stack: &StackWait<'_>,
    patience: Option<Duration>,
    frontend: &mut dyn Frontend,
) -> Result<(), ClientError> {
    let watcher = |target: &WaitTarget| ServiceWatcher {
        change: target.change,
        revision: stack.revision,
        must_complete: stack.jobs.contains(&target.name),
        is_pruned: stack.pruned.contains(&target.name),
        ..ServiceWatcher::starting_at(text::now_ms())
    };
    let mut watched = Vec::from_iter(targets.iter().map(|target| (&target.name, watcher(target))));
    let mut progressed_at = Instant::now();
    let mut incomplete = Vec::new();
    let mut delays = BTreeMap::new();
    while let Some(&(first, _)) = watched.first() {
        let deadline = patience.and_then(|patience| progressed_at.checked_add(patience));
        let round = Box::pin(poll_all(
            &mut watched,
            &mut incomplete,
            &mut delays,
            connection,
            frontend,
        ));
        let has_progressed = match deadline {
            None => round.await?,
            Some(deadline) => {
                let finished = timeout_at(deadline, round).await;
                finished.map_err(|_| timed_out(targets, first, &delays, deadline - progressed_at))??
            }
        };
        if has_progressed {
            progressed_at = Instant::now();
        }
    }
    let last = incomplete.pop();
    for error in &incomplete {
        frontend.warn(&format!("{}: {}", error.subject(), error.reason()));
    }
    last.map_or(Ok(()), Err)
}

/// Returns the error of a wait that has made no progress for the time `waited`. `delays` has the causes, by service.
fn timed_out(
    targets: &[WaitTarget],
    first: &str,
    delays: &BTreeMap<String, String>,
    waited: Duration,
) -> ClientError {
    let names = Vec::from_iter(targets.iter().map(|target| target.name.as_str()));
    let subject = format!("service {}", names.join(", "));
    let mut reason = format!(
        "timed out after {} without progress",
        text::rough_duration(waited)
    );
    for delay in delays.values().take(MAX_LISTED_DELAYS) {
        reason.push_str("; ");
        reason.push_str(delay);
    }
    let first = delays.keys().next().map_or(first, String::as_str);
    let help = format!(
        "the cluster keeps converging: 'bulkhead service ps {first}' shows the progress, and 'bulkhead explain {first}' \
         the reason for a delay"
    );
    ClientError::new(Code::NotConverged, subject, reason, help)
}

/// Returns what delays the service `name`, given the progress `lines` of its replicas. A service that only waits for its
/// dependencies or for the rest of its stack is not the cause of a delay.
fn describe_delay(
    name: &str,
    summary: &ServiceProgress,
    lines: &[(u32, String)],
    must_complete: bool,
) -> Option<String> {
    let service = summary.service.as_ref().and_then(Service::of)?;
    if service.is_held() {
        return None;
    }
    if let Some(item) = &summary.unconfirmed {
        let (slot, node) = (item.of::<Task>()?.slot, crash_loop::on_node(item));
        return Some(format!(
            "{name}.{slot}: the worker{node} has not confirmed that the task still runs"
        ));
    }
    let is_done = |replica: &ReplicaProgress| {
        let task = replica.task.as_ref().and_then(|item| item.of::<Task>());
        replica.is_current
            && task.is_some_and(|task| {
                task.state() == TaskState::Complete || (task.is_serving() && !must_complete)
            })
    };
    let mut unfinished = summary
        .replicas
        .iter()
        .zip(lines)
        .filter(|(replica, _)| !is_done(replica));
    // A replica that is being replaced says more than one that waits for its turn.
    let first = unfinished
        .clone()
        .find(|(replica, _)| replica.is_current)
        .or_else(|| unfinished.next());
    match first {
        Some((_, (slot, line))) => Some(format!("{name}.{slot}: {line}")),
        None => (lines.is_empty() && (must_complete || summary.settled < super::newest(service).replicas))
            .then(|| format!("{name}: {}", describe_counts(&summary.counts, summary.settled))),
    }
}

/// Polls each service once, and removes those that need no further wait. Adds an error to `incomplete` for each of them
/// that has left out a node, and keeps `delays` up to date. Returns whether any service has made progress.
async fn poll_all(
    watched: &mut Vec<(&String, ServiceWatcher)>,
    incomplete: &mut Vec<ClientError>,
    delays: &mut BTreeMap<String, String>,
    connection: &mut ApiConnection,
    frontend: &mut dyn Frontend,
) -> Result<bool, ClientError> {
    let round_start = Instant::now();
    let waits = watched.iter().map(|(_, seen)| seen.max_wait(round_start));
    let mut max_wait = waits.fold(MAX_WAIT, Duration::min);
    let mut has_progressed = false;
    for (name, mut seen) in std::mem::take(watched) {
        let before = seen.most_settled;
        // Any commit ends the wait, so only the first request of a round has to wait.
        let has_converged = seen
            .poll(name, std::mem::take(&mut max_wait), connection, frontend)
            .await?;
        has_progressed |= has_converged || seen.most_settled > before;
        incomplete.extend(seen.incomplete.take());
        delays.remove(name);
        delays.extend(
            seen.delay
                .take()
                .filter(|_| !has_converged)
                .map(|delay| (name.clone(), delay)),
        );
        if !has_converged {
            watched.push((name, seen));
        }
    }
    if !watched.is_empty() {
        let intervals = watched
            .iter()
            .map(|(_, seen)| INTERVAL_PER_SERVICE + INTERVAL_PER_REPLICA * seen.replicas);
        let unsettled = watched.iter().map(|(_, seen)| {
            INTERVAL_PER_UNSETTLED_REPLICA * seen.replicas.saturating_sub(seen.most_settled.1)
        });
        let interval = intervals.sum::<Duration>() + MAX_WAIT.min(unsettled.sum());
        sleep_until(round_start + MIN_INTERVAL.max(interval)).await;
    }
    Ok(has_progressed)
}

/// Waits until a service that is being removed is gone. Fails only if the manager cannot report progress.
pub async fn wait_until_removed(connection: &mut ApiConnection, id: &str) -> Result<(), ClientError> {
    let mut seen = ServiceWatcher::default();
    loop {
        match seen.fetch(id, MAX_WAIT, None, connection).await {
            Ok(summary) => seen.index = summary.index,
            Err(error) if error.code() == Code::NotFound => return Ok(()),
            Err(error) if error.code() == Code::Unsupported => return Err(error),
            Err(_) => sleep(MAX_WAIT).await,
        }
        sleep(MIN_INTERVAL).await;
    }
}

impl ServiceWatcher {
    fn starting_at(started_at_ms: i64) -> Self {
        Self {
            started_at_ms,
            ..Self::default()
        }
    }

    /// Returns the time at which a running task will have been up for the `monitor` period.
    fn stable_at(&mut self, task: &Task, monitor: Duration, now: Instant) -> Instant {
        let meta = task.meta.as_ref().filter(|_| self.first_index.is_none());
        let uptime_ms = meta.map_or(0, |meta| self.started_at_ms.saturating_sub(meta.updated_at));
        let remaining = monitor.saturating_sub(Duration::from_millis(u64::try_from(uptime_ms).unwrap_or(0)));
        *self
            .stable_at
            .entry((task.id.clone(), task.restarts))
            .or_insert(now + remaining)
    }

    /// Returns how long a request may wait at `now`. The verdict can change without a commit, when a monitor
    /// period that was still running at the last evaluation ends.
    fn max_wait(&self, now: Instant) -> Duration {
        let deadlines = self
            .stable_at
            .values()
            .filter(|at| Some(**at) > self.evaluated_at);
        let next_check = self.routes.as_ref().map(|routes| &routes.next_check);
        let waits = deadlines
            .chain(next_check)
            .map(|at| at.saturating_duration_since(now));
        waits.fold(MAX_WAIT, Duration::min)
    }

    /// Fetches the service's summary after the next commit, or after `max_wait`. With a monitor period in `confirm`, the workers
    /// are asked whether the tasks are still up.
    async fn fetch(
        &self,
        service: &str,
        max_wait: Duration,
        confirm: Option<Duration>,
        connection: &mut ApiConnection,
    ) -> Result<Box<ServiceProgress>, ClientError> {
        let waited_ms = text::now_ms().abs_diff(self.started_at_ms);
        let request = GetServiceProgressRequest {
            confirm_within_ms: confirm.map_or(0, |period| as_millis(period).saturating_add(waited_ms)),
            service: service.to_owned(),
            after: self.index,
            wait_ms: as_millis(max_wait),
            exits_after: self.first_index,
        };
        let subject = format!("service {service}");
        let summary = Box::pin(connection.query(&subject, request, Control::get_service_progress));
        summary.await.map(Box::new)
    }

    /// Fetches and shows the service's next summary. Returns whether the service has converged as far as it can.
    async fn poll(
        &mut self,
        name: &str,
        max_wait: Duration,
        connection: &mut ApiConnection,
        frontend: &mut dyn Frontend,
    ) -> Result<bool, ClientError> {
        let subject = format!("service {name}");
        let summary = match self.fetch(name, max_wait, None, connection).await {
            Err(error) if self.is_pruned && error.code() == Code::NotFound => return Ok(true),
            summary => summary?,
        };
        Box::pin(check_revision(&summary, self.revision, connection, frontend)).await?;
        if self.is_pruned {
            self.index = summary.index;
            return Ok(false);
        }
        let now = Instant::now();
        let confirmed;
        let (mut summary, mut current) = (&summary, evaluate(&summary, self, now));
        // The report of a crash may still be on its way.
        if current.is_finished && self.unconfirmed_period.is_some() {
            confirmed = self
                .fetch(name, Duration::ZERO, self.unconfirmed_period, connection)
                .await?;
            Box::pin(check_revision(&confirmed, self.revision, connection, frontend)).await?;
            (summary, current) = (&confirmed, evaluate(&confirmed, self, Instant::now()));
            self.unconfirmed_period
                .take_if(|_| current.is_finished && summary.postponed == 0);
        }
        self.delay = describe_delay(name, summary, &current.lines, self.must_complete);
        for (slot, line) in &current.lines {
            frontend.progress(&format!("{name}.{slot}"), line);
        }
        if current.lines.is_empty() && !summary.counts.is_empty() {
            frontend.progress(name, &describe_counts(&summary.counts, summary.settled));
        }
        let routes = self.routes.take();
        match current.verdict {
            ConvergenceState::Converged => {
                let service = summary.service.as_ref().and_then(Service::of);
                let Some(spec) = service
                    .and_then(current_spec)
                    .filter(|spec| routes::is_exposed(spec))
                else {
                    return Ok(true);
                };
                let routes = self
                    .routes
                    .insert(routes.unwrap_or_else(|| RouteWait::starting_at(now)));
                let is_over = Box::pin(routes.poll(name, connection, frontend)).await?;
                self.delay = Some(format!("{name}: {}", routes.line));
                if is_over
                    && self.updating
                    && !spec.ingress.is_empty()
                    && let Some(update) = service.and_then(|service| service.update.as_ref())
                    && update.state() == UpdateState::Completed
                    && !update.message.is_empty()
                {
                    frontend.info(&format!(
                        "{subject}: {}",
                        bulkhead_proto::text::printable(&update.message)
                    ));
                }
                return Ok(is_over);
            }
            ConvergenceState::Postponed => {
                self.incomplete = Some(incomplete_update(name, summary));
                return Ok(true);
            }
            ConvergenceState::Paused(reason) => {
                let help =
                    format!("inspect the service with 'bulkhead service ps {name}', then update again");
                return Err(ClientError::new(Code::UpdatePaused, subject, reason, help));
            }
            ConvergenceState::RolledBack(reason) => {
                let help = format!(
                    "the service runs its previous spec; inspect it with 'bulkhead service ps {name}'"
                );
                return Err(ClientError::new(Code::RolledBack, subject, reason, help));
            }
            ConvergenceState::Failing(failing) => {
                return Err(crash_loop::report(failing, connection, name, frontend).await);
            }
            ConvergenceState::Waiting { pending } => {
                if let Some(stalled) = self.explain_after(pending, now) {
                    let request = ExplainRequest {
                        service: name.to_owned(),
                        task: String::new(),
                    };
                    let response = connection.query(&subject, request, Control::explain).await?;
                    if response.schedulable_when_empty {
                        self.pending_since = None;
                    } else if stalled >= limits::UNPLACEABLE_TIMEOUT {
                        let service = summary.service.as_ref().and_then(Service::of);
                        let is_update = service.and_then(rollback_target).is_some();
                        let error = unplaceable(name, &response, is_update);
                        frontend.report(Event::Unplaceable {
                            explanation: Box::new(response),
                        });
                        return Err(error);
                    }
                }
            }
        }
        Ok(false)
    }

    /// Records the oldest unscheduled replica. If it is time to ask a manager about it, returns how long it has
    /// been waiting. An explanation scans the whole cluster, so none is requested while the scheduler advances.
    fn explain_after(&mut self, pending: Option<u64>, now: Instant) -> Option<Duration> {
        let known = self.pending_since.filter(|(known, _)| Some(*known) == pending);
        self.pending_since = known.or(pending.map(|replica| (replica, now)));
        let (_, since) = self.pending_since?;
        let last = self.explained_at.map_or(since, |at| at.max(since));
        (now - last >= EXPLAIN_INTERVAL).then(|| {
            self.explained_at = Some(now);
            now - since
        })
    }
}

/// Fails if the revision `number` of the service's stack has failed or was superseded.
async fn check_revision(
    summary: &ServiceProgress,
    number: u64,
    connection: &mut ApiConnection,
    frontend: &mut dyn Frontend,
) -> Result<(), ClientError> {
    let Some(service) = summary.service.as_ref().and_then(Service::of) else {
        return Ok(());
    };
    let mut parts = service.revisions.iter();
    let Some(part) = parts.find(|part| number != 0 && part.number >= number) else {
        return Ok(());
    };
    let stack = super::newest(service).stack;
    let subject = format!("stack {stack}");
    let help = format!(
        "'bulkhead stack history {stack}' lists the revisions, and 'bulkhead stack ps {stack}' the tasks"
    );
    // `service update` and `service rollback` replace a spec without a revision.
    let is_replaced = part.state() == RevisionState::Succeeded
        && !part.is_pruned
        && super::newest_number(service) > part.spec_version
        && service.revisions.last().is_some_and(|last| last.number == number)
        && part
            .spec
            .as_ref()
            .is_none_or(|spec| task_template(spec) != task_template(&super::newest(service)));
    if part.number > number || part.state() == RevisionState::Superseded || is_replaced {
        let reason = format!("revision {number} was superseded by another deployment or update");
        return Err(ClientError::new(Code::Conflict, subject, reason, help));
    }
    if matches!(
        part.state(),
        RevisionState::Unspecified | RevisionState::Succeeded
    ) {
        return Ok(());
    }
    if !part.failed_task_id.is_empty() {
        crash_loop::show_last_lines(connection, &part.failed_task_id, "the failed task", frontend).await;
    }
    let (code, outcome) = loop {
        let mut services: Vec<Service> = connection.all().await?;
        services.retain(|other| super::newest(other).stack == stack);
        match RevisionResult::of(&services, number) {
            RevisionResult::InProgress => sleep(RESULT_INTERVAL).await,
            RevisionResult::RolledBack => break (Code::RolledBack, "failed and is rolled back"),
            _ => break (Code::CrashLoop, "failed"),
        }
    };
    let reason = format!("revision {number} {outcome}: {}", part.message);
    Err(ClientError::new(code, subject, reason, help))
}

/// Returns the progress line of a large service: the number of `settled` replicas, which run the current spec, and
/// the number of replicas in each state.
fn describe_counts(counts: &[ReplicaCount], settled: u32) -> String {
    let named = |entry: &ReplicaCount| {
        let status = TaskStatus {
            state: entry.state,
            ..Default::default()
        };
        let has_task = entry.state() != TaskState::Unspecified;
        (
            if has_task {
                task::state(Some(&status))
            } else {
                "waiting"
            },
            entry.count,
        )
    };
    let total: u64 = counts.iter().map(|entry| u64::from(entry.count)).sum();
    let counts: BTreeMap<&str, u32> = counts.iter().map(named).collect();
    let counts = counts.iter().map(|(word, count)| format!("{count} {word}"));
    let states = counts.collect::<Vec<_>>().join(", ");
    format!("{settled} of {total} up to date ({states})")
}

/// Returns the error for a global service that has postponed replicas.
fn incomplete_update(name: &str, summary: &ServiceProgress) -> ClientError {
    let first = summary.first_postponed.as_ref();
    let node = first.map_or("a node", |task| task.node_name.as_str());
    let (state, fix) = if first.is_some_and(|task| task.node_is_down) {
        (
            "down",
            format!("if its machine is gone, run 'bulkhead node rm {node}'"),
        )
    } else {
        ("paused", format!("run 'bulkhead node activate {node}'"))
    };
    let (postponed, total) = (
        summary.postponed,
        summary.settled.saturating_add(summary.postponed),
    );
    let reason = format!(
        "the current spec does not run on {postponed} of {total} nodes: {node} is {state}, and an older task may still serve there"
    );
    let help = format!(
        "the update continues on each node when it accepts tasks again; {fix}; 'bulkhead service ps {name}' lists all tasks"
    );
    ClientError::new(Code::UpdateIncomplete, format!("service {name}"), reason, help)
}

fn unplaceable(name: &str, response: &ExplainResponse, is_update: bool) -> ClientError {
    let nodes = response.nodes.len();
    let reason = format!("no current node can ever run it ({nodes} nodes checked)");
    let fix = match response.nearest_fix.as_str() {
        "" => String::new(),
        fix => format!("nearest fix: {fix}; "),
    };
    let help = if is_update {
        format!("{fix}the update waits for a suitable node; 'bulkhead service rollback {name}' undoes it")
    } else {
        format!(
            "{fix}the service remains and starts when a suitable node is available; 'bulkhead service rm \
         {name}' removes it"
        )
    };
    ClientError::new(Code::Unplaceable, format!("service {name}"), reason, help)
}

#[cfg(test)]
mod tests;
