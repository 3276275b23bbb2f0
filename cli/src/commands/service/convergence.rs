//! Waits until a service matches its spec. A pure function evaluates its tasks, and a loop polls the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bulkhead_proto::limits;
use bulkhead_proto::object::StateObject as _;
use bulkhead_proto::wire::{
    DesiredState, ExplainRequest, ExplainResponse, ListItem, Service, Task, TaskState, UpdateState,
};
use tokio::time::Instant;

use super::crash_loop::{self, LastReplicaExit, ReplicaStartOutcome};
use crate::client::connection::{ApiConnection, Control};
use crate::client::wait;
use crate::commands::explain;
use crate::error::{CliError, Code, Exit};
use crate::output::{ProgressDisplay, text};
use crate::view::task;

/// Interval at which the CLI asks the cluster why a pending service replica has not been scheduled.
const EXPLAIN_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of replicas for which the CLI prints one progress line each. For a larger service, the CLI
/// prints the number of replicas in each state.
const MAX_REPLICA_LINES: usize = 50;

/// The result of polling a service once.
#[derive(Debug, PartialEq)]
struct ServiceProgress<'a> {
    /// One progress line for each replica, with the replica's number.
    lines: Vec<(u32, String)>,
    verdict: ConvergenceState<'a>,
}

#[derive(Debug, PartialEq)]
enum ConvergenceState<'a> {
    /// All replicas are running and have stayed up.
    Converged,
    /// Some replicas are not ready yet. `pending` is set if one has not been scheduled.
    Waiting { pending: bool },
    /// The update was paused for this reason.
    Paused(String),
    /// The update failed for this reason and was rolled back.
    RolledBack(String),
    /// A replica keeps exiting.
    Failing(LastReplicaExit<'a>),
}

/// State that is carried between polls of one service.
#[derive(Default)]
struct ServiceWatcher {
    /// The time at which the command started to wait, in milliseconds since the Unix epoch.
    started_at_ms: i64,
    /// For each running task, the time at which it will have run long enough to count as stable.
    stable_at: BTreeMap<Vec<u8>, Instant>,
    /// Tasks that had already exited at the first poll.
    initially_exited: Option<BTreeSet<Vec<u8>>>,
    /// Whether an update was seen in progress.
    updating: bool,
    /// The time since which a replica could not be scheduled on any node.
    pending_since: Option<Instant>,
    /// When the CLI last asked a manager why a replica is not scheduled.
    explained_at: Option<Instant>,
}

/// Evaluates a service's tasks. Durations use the CLI's own clock, because the nodes' clocks may differ from
/// it. The exception is the uptime of a task that is already running at the first poll, which comes from the
/// task's status.
fn evaluate<'a>(
    summary: &ListItem,
    tasks: &'a [ListItem],
    seen: &mut ServiceWatcher,
    now: Instant,
) -> ServiceProgress<'a> {
    let service = summary.of::<Service>().cloned().unwrap_or_default();
    let spec = super::newest(&service);
    let monitor = Duration::from_millis(spec.update.map_or(0, |u| u.monitor_ms));
    let mut lines = Vec::new();
    let slots = by_slot(tasks);
    let is_first_poll = seen.initially_exited.is_none();
    let before = seen.initially_exited.get_or_insert_with(|| {
        let tasks = slots.values().flatten().map(|(task, _)| *task);
        let ended = tasks.filter(|task| crash_loop::has_exited(task));
        ended.map(|task| task.id.clone()).collect()
    });
    let (mut settled, mut pending, mut fails) = (0, false, None);
    // The slots of a global service depend on its nodes.
    let desired_slots: Vec<u32> = if spec.global {
        slots
            .keys()
            .copied()
            .filter(|slot| is_wanted(&slots[slot]))
            .collect()
    } else {
        (1..=spec.replicas).collect()
    };
    for slot in desired_slots {
        let attempts = slots.get(&slot).map(Vec::as_slice).unwrap_or_default();
        match crash_loop::replica_outcome(attempts, &spec, before) {
            ReplicaStartOutcome::Undecided => {}
            ReplicaStartOutcome::Done => settled += 1,
            ReplicaStartOutcome::Failing(end) => fails = fails.or(Some(end)),
        }
        let line = match attempts.last() {
            None if spec.depends_on.is_empty() => "waiting".to_owned(),
            None => {
                let others: Vec<&str> = spec
                    .depends_on
                    .iter()
                    .map(|dependency| &*dependency.service)
                    .collect();
                format!("waiting for {}", others.join(", "))
            }
            Some((task, summary)) => {
                let status = task.status.clone().unwrap_or_default();
                let mut line = format!(
                    "{}{}",
                    task::state(task.status.as_ref()),
                    crash_loop::on_node(summary)
                );
                if status.state() == TaskState::Running && task.desired() == DesiredState::Running {
                    let meta = task.meta.as_ref().filter(|_| is_first_poll);
                    let uptime_ms = meta.map_or(0, |meta| seen.started_at_ms.saturating_sub(meta.updated_at));
                    let remaining =
                        monitor.saturating_sub(Duration::from_millis(u64::try_from(uptime_ms).unwrap_or(0)));
                    let stable_at = *seen.stable_at.entry(task.id.clone()).or_insert(now + remaining);
                    if !crash_loop::is_current(summary, &spec) {
                        line.push_str(", to be replaced");
                    } else if now >= stable_at {
                        settled += 1;
                    } else {
                        line.push_str(", monitoring");
                    }
                }
                pending |= status.state() <= TaskState::Pending;
                match task::reason(summary).as_str() {
                    "" => line,
                    reason => format!("{line}: {reason}"),
                }
            }
        };
        lines.push((slot, line));
    }
    let mut all = tasks.iter().filter_map(ListItem::of::<Task>);
    let has_surplus = !spec.global && all.any(|task| is_alive(task) && task.slot > spec.replicas);
    let update = service.update.unwrap_or_default();
    let verdict = match update.state() {
        UpdateState::Paused => ConvergenceState::Paused(update.message),
        // Ignore a rollback that happened before this command started.
        UpdateState::RolledBack if seen.updating => ConvergenceState::RolledBack(update.message),
        UpdateState::Updating => {
            seen.updating = true;
            ConvergenceState::Waiting { pending }
        }
        _ if spec.schedule.is_some() => ConvergenceState::Converged, // runs on its schedule
        UpdateState::Unspecified | UpdateState::Completed | UpdateState::RolledBack => match fails {
            Some(end) => ConvergenceState::Failing(end),
            // The global service's nodes have not been counted yet, or there are none.
            None if spec.global && spec.replicas == 0 => ConvergenceState::Waiting { pending: true },
            None if settled == spec.replicas && !has_surplus => ConvergenceState::Converged,
            None => ConvergenceState::Waiting { pending },
        },
    };
    ServiceProgress { lines, verdict }
}

/// Returns whether a replica's newest task is supposed to be running.
fn is_wanted(attempts: &[(&Task, &ListItem)]) -> bool {
    let newest = attempts.last();
    newest.is_some_and(|(task, _)| task.desired() <= DesiredState::Running)
}

fn is_alive(task: &Task) -> bool {
    let status = task.status.as_ref();
    status.is_none_or(|status| status.state() < TaskState::Complete)
}

/// Groups tasks by replica number (slot), with the newest task of each replica last.
fn by_slot(tasks: &[ListItem]) -> BTreeMap<u32, Vec<(&Task, &ListItem)>> {
    let mut slots: BTreeMap<u32, Vec<_>> = BTreeMap::new();
    for summary in tasks {
        if let Some(task) = summary.of::<Task>() {
            slots.entry(task.slot).or_default().push((task, summary));
        }
    }
    for attempts in slots.values_mut() {
        attempts.sort_by_key(|(task, _)| task.attempt);
    }
    slots
}

/// Waits until the services have converged. Fails as soon as one cannot converge without intervention.
pub(super) async fn wait(
    connection: &mut ApiConnection,
    names: &[String],
    progress: &mut ProgressDisplay<'_>,
) -> Result<Exit, CliError> {
    let mut watched: Vec<_> = names
        .iter()
        .map(|name| (name, ServiceWatcher::starting_at(text::now_ms())))
        .collect();
    loop {
        let poll_start = Instant::now();
        let mut left = Vec::new();
        for (name, mut seen) in watched {
            if !seen.poll(name, connection, progress).await? {
                left.push((name, seen));
            }
        }
        if left.is_empty() {
            return Ok(Exit::Done);
        }
        watched = left;
        // Poll less often if the task lists are slow to fetch.
        tokio::time::sleep(wait::POLL_INTERVAL.max(poll_start.elapsed() * 3)).await;
    }
}

impl ServiceWatcher {
    fn starting_at(started_at_ms: i64) -> Self {
        Self {
            started_at_ms,
            ..Self::default()
        }
    }

    /// Polls the service once. Returns whether it has converged.
    async fn poll(
        &mut self,
        name: &str,
        connection: &mut ApiConnection,
        progress: &mut ProgressDisplay<'_>,
    ) -> Result<bool, CliError> {
        let subject = format!("service {name}");
        let summary = connection.one(Service::ABOUT, name).await?;
        let tasks = connection.list(super::tasks(name)).await?;
        let now = Instant::now();
        let current = evaluate(&summary, &tasks, self, now);
        match current.lines.len() {
            ..=MAX_REPLICA_LINES => current.lines.iter().for_each(|(slot, line)| {
                progress.set(&format!("{name}.{slot}"), line);
            }),
            _ => progress.set(name, &summarize_states(&current.lines)),
        }
        match current.verdict {
            ConvergenceState::Converged => return Ok(true),
            ConvergenceState::Paused(reason) => {
                let help =
                    format!("inspect the service with 'bulkhead service ps {name}', then update again");
                return Err(CliError::new(Code::UpdatePaused, subject, reason, help));
            }
            ConvergenceState::RolledBack(reason) => {
                let help = format!(
                    "the service runs its previous spec; inspect it with 'bulkhead service ps {name}'"
                );
                return Err(CliError::new(Code::RolledBack, subject, reason, help));
            }
            ConvergenceState::Failing(end) => return Err(end.report(connection, name, progress).await),
            ConvergenceState::Waiting { pending: false } => self.pending_since = None,
            ConvergenceState::Waiting { pending: true } => {
                let since = *self.pending_since.get_or_insert(now);
                if self.explained_at.is_none_or(|at| now - at >= EXPLAIN_INTERVAL) {
                    self.explained_at = Some(now);
                    let request = ExplainRequest {
                        service: name.to_owned(),
                        task: String::new(),
                    };
                    let response = connection.query(&subject, request, Control::explain).await?;
                    if !response.schedulable_when_empty && now - since >= limits::UNPLACEABLE_TIMEOUT {
                        progress.note(explain::format_node_table(&response).trim_end());
                        return Err(unplaceable(name, &response));
                    }
                    if response.schedulable_when_empty {
                        self.pending_since = None;
                    }
                }
            }
        }
        Ok(false)
    }
}

/// Counts the replicas in each state, which is the first word of each line.
fn summarize_states(lines: &[(u32, String)]) -> String {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for (_, line) in lines {
        let word = line.split([' ', ',', ':']).next().unwrap_or_default();
        *counts.entry(word).or_default() += 1;
    }
    let counts = counts.iter().map(|(word, count)| format!("{count} {word}"));
    counts.collect::<Vec<_>>().join(", ")
}

fn unplaceable(name: &str, response: &ExplainResponse) -> CliError {
    let nodes = response.nodes.len();
    let reason = format!("no current node can ever run it ({nodes} nodes checked)");
    let fix = match response.nearest_fix.as_str() {
        "" => String::new(),
        fix => format!("nearest fix: {fix}; "),
    };
    let help = format!(
        "{fix}the service remains and starts when a suitable node is available; 'bulkhead service rm \
         {name}' removes it"
    );
    CliError::new(Code::Unplaceable, format!("service {name}"), reason, help)
}

#[cfg(test)]
mod tests {
    use super::*;
    use bulkhead_proto::object::IntoObject as _;
    use bulkhead_proto::wire::{self, ServiceSpec};
    use bulkhead_proto::wire::{Service, ServiceVersion, TaskStatus, UpdatePolicy, UpdateStatus};

    const MONITOR: Duration = Duration::from_secs(5);

    fn spec(image: &str, replicas: u32) -> ServiceSpec {
        ServiceSpec {
            name: "web".into(),
            image_name: image.into(),
            replicas,
            update: Some(UpdatePolicy {
                parallelism: 1,
                monitor_ms: 5_000,
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    fn service(spec: ServiceSpec, update: UpdateState) -> ListItem {
        ListItem {
            object: Some(
                Service {
                    versions: vec![ServiceVersion {
                        number: 1,
                        spec: Some(spec),
                        created_at: 0,
                    }],
                    update: Some(UpdateStatus {
                        state: update.into(),
                        message: "web.1 failed".into(),
                        ..Default::default()
                    }),
                    ..Default::default()
                }
                .into_object(),
            ),
            ..Default::default()
        }
    }

    fn task(slot: u32, attempt: u32, state: TaskState, image: &str) -> ListItem {
        ListItem {
            object: Some(
                Task {
                    id: vec![u8::try_from(slot * 10 + attempt).expect("the number fits")],
                    slot,
                    attempt,
                    desired: DesiredState::Running.into(),
                    status: Some(TaskStatus {
                        state: state.into(),
                        ..Default::default()
                    }),
                    ..Default::default()
                }
                .into_object(),
            ),
            node_name: if state > TaskState::Pending {
                "w1".into()
            } else {
                String::new()
            },
            spec: Some(spec(image, 9)),
            ..Default::default()
        }
    }

    fn after<'a>(summary: &ListItem, tasks: &'a [ListItem], waited: Duration) -> ConvergenceState<'a> {
        let (mut seen, start) = (ServiceWatcher::default(), Instant::now());
        evaluate(summary, tasks, &mut seen, start);
        evaluate(summary, tasks, &mut seen, start + waited).verdict
    }

    #[tokio::test]
    async fn cli_does_not_wait_again_for_a_replica_that_is_already_stable() {
        let one = service(spec("a", 1), UpdateState::Unspecified);
        let mut item = task(1, 1, TaskState::Running, "a");
        let running = Task {
            meta: Some(wire::Meta {
                updated_at: 10_000,
                ..Default::default()
            }),
            ..item.of::<Task>().expect("a task").clone()
        };
        // `into_object` would drop the metadata.
        item.object = Some(wire::object::Object::Task(Box::new(running)).into_object());
        let tasks = [item];
        for (started_at_ms, expected) in [
            (15_000, ConvergenceState::Converged),
            (14_999, ConvergenceState::Waiting { pending: false }),
        ] {
            let mut seen = ServiceWatcher::starting_at(started_at_ms);
            assert_eq!(
                evaluate(&one, &tasks, &mut seen, Instant::now()).verdict,
                expected
            );
        }
    }

    #[tokio::test]
    async fn service_converges_when_all_replicas_stay_up() {
        use TaskState::{Failed, Pending, Running, Starting};
        let two = service(spec("a", 2), UpdateState::Unspecified);
        let waiting = |pending| ConvergenceState::Waiting { pending };
        let cases = [
            (
                "both stayed",
                vec![task(1, 1, Running, "a"), task(2, 1, Running, "a")],
                MONITOR,
                ConvergenceState::Converged,
            ),
            (
                "too early",
                vec![task(1, 1, Running, "a"), task(2, 1, Running, "a")],
                MONITOR - Duration::from_millis(1),
                waiting(false),
            ),
            (
                "one is missing",
                vec![task(1, 1, Running, "a")],
                MONITOR,
                waiting(false),
            ),
            (
                "one starts",
                vec![task(1, 1, Running, "a"), task(2, 1, Starting, "a")],
                MONITOR,
                waiting(false),
            ),
            (
                "one has no node",
                vec![task(1, 1, Running, "a"), task(2, 1, Pending, "a")],
                MONITOR,
                waiting(true),
            ),
            (
                "the newest attempt counts",
                vec![
                    task(1, 1, Running, "a"),
                    task(2, 1, Failed, "a"),
                    task(2, 2, Running, "a"),
                ],
                MONITOR,
                ConvergenceState::Converged,
            ),
            (
                "an old one still runs",
                vec![task(1, 1, Running, "a"), task(2, 1, Running, "old")],
                MONITOR,
                waiting(false),
            ),
            (
                "one too many",
                vec![
                    task(1, 1, Running, "a"),
                    task(2, 1, Running, "a"),
                    task(3, 1, Running, "a"),
                ],
                MONITOR,
                waiting(false),
            ),
        ];
        for (name, tasks, waited, want) in cases {
            assert_eq!(after(&two, &tasks, waited), want, "{name}");
        }
        let none = service(spec("a", 0), UpdateState::Unspecified);
        assert_eq!(after(&none, &[], Duration::ZERO), ConvergenceState::Converged);
    }

    #[test]
    fn progress_of_a_large_service_shows_replica_counts_per_state() {
        let lines = [
            "running on w1, monitoring",
            "assigned on w2",
            "running on w3",
            "pending: no capacity",
        ];
        let lines: Vec<_> = (1..).zip(lines.map(str::to_owned)).collect();
        assert_eq!(summarize_states(&lines), "1 assigned, 1 pending, 2 running");
    }

    #[tokio::test]
    async fn service_does_not_count_as_converged_while_its_update_is_running_or_paused() {
        let up = [task(1, 1, TaskState::Running, "a")];
        let paused = service(spec("a", 1), UpdateState::Paused);
        assert_eq!(
            after(&paused, &up, MONITOR),
            ConvergenceState::Paused("web.1 failed".into())
        );
        let updating = service(spec("a", 1), UpdateState::Updating);
        assert_eq!(
            after(&updating, &up, MONITOR),
            ConvergenceState::Waiting { pending: false }
        );
    }

    #[test]
    fn progress_line_shows_state_node_and_reason() {
        let two = service(spec("a", 2), UpdateState::Unspecified);
        let mut failed = task(2, 3, TaskState::Failed, "a");
        if let Some(status) = failed
            .object
            .as_mut()
            .and_then(Task::of_mut)
            .and_then(|t| t.status.as_mut())
        {
            status.exit_code = Some(1);
        }
        let tasks = [task(1, 1, TaskState::Running, "a"), failed];
        let look = evaluate(&two, &tasks, &mut ServiceWatcher::default(), Instant::now());
        assert_eq!(
            look.lines,
            [
                (1, "running on w1, monitoring".to_owned()),
                (2, "failed on w1: exit code 1".to_owned())
            ]
        );
    }
}
