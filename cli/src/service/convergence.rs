//! Waits until a service runs as its spec says. A pure function judges its tasks, and a loop polls the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bulkhead_proto::limits;
use bulkhead_proto::object::Stored as _;
use bulkhead_proto::wire::{
    DesiredState, ExplainRequest, ExplainResponse, Listed, Service, Task, TaskState, UpdateState,
};
use tokio::time::Instant;

use super::ends::{self, End, Fate};
use crate::connection::{Connection, Control};
use crate::output::Progress;
use crate::refusal::{Code, Exit, Refusal};
use crate::{explain, task, wait};

/// How often a pending replica is explained.
const EXPLAIN: Duration = Duration::from_secs(1);

/// Replicas that each have a line of their own; of more it is told how many are how.
const LINES: usize = 50;

/// What one look at a service says.
#[derive(Debug, PartialEq)]
struct Look<'a> {
    /// A line for each replica.
    lines: Vec<(u32, String)>,
    verdict: Verdict<'a>,
}

#[derive(Debug, PartialEq)]
enum Verdict<'a> {
    /// All replicas run and stayed up.
    Converged,
    /// Some do not yet; `pending`: one of them has no node.
    Waiting { pending: bool },
    /// An update stopped, for this reason.
    Paused(String),
    /// It failed for this reason, and the service is what it was before.
    RolledBack(String),
    /// The program of a replica does not stay up.
    Fails(End<'a>),
}

/// What a command saw so far.
#[derive(Default)]
struct Seen {
    /// Since when each task runs.
    running: BTreeMap<Vec<u8>, Instant>,
    /// Tasks that had ended at its first look.
    before: Option<BTreeSet<Vec<u8>>>,
    /// Whether it saw an update under way.
    updating: bool,
    /// Since when a replica has had no node that could ever take it.
    pending_since: Option<Instant>,
    /// When it last asked why.
    explained: Option<Instant>,
}

/// Judges what is there. `seen` is this command's own clock: those of the nodes may differ from ours.
fn judge<'a>(summary: &Listed, tasks: &'a [Listed], seen: &mut Seen, now: Instant) -> Look<'a> {
    let service = summary.of::<Service>().cloned().unwrap_or_default();
    let spec = super::newest(&service);
    let monitor = Duration::from_millis(spec.update.map_or(0, |u| u.monitor_ms));
    let mut lines = Vec::new();
    let slots = by_slot(tasks);
    let before = seen.before.get_or_insert_with(|| {
        let tasks = slots.values().flatten().map(|(task, _)| *task);
        let ended = tasks.filter(|it| ends::ended(it));
        ended.map(|it| it.id.clone()).collect()
    });
    let (mut settled, mut pending, mut fails) = (0, false, None);
    // Which numbers the replicas of a global service have, follows from its nodes.
    let wanted: Vec<u32> = match spec.global {
        true => slots.keys().copied().filter(|it| is_wanted(&slots[it])).collect(),
        false => (1..=spec.replicas).collect(),
    };
    for slot in wanted {
        let attempts = slots.get(&slot).map(Vec::as_slice).unwrap_or_default();
        match ends::fate(attempts, &spec, before) {
            Fate::Open => {}
            Fate::Done => settled += 1,
            Fate::Fails(end) => fails = fails.or(Some(end)),
        }
        let line = match attempts.last() {
            None if spec.depends_on.is_empty() => "waiting".to_owned(),
            None => {
                let others: Vec<&str> = spec.depends_on.iter().map(|it| &*it.service).collect();
                format!("waits for {}", others.join(", "))
            }
            Some((task, summary)) => {
                let status = task.status.clone().unwrap_or_default();
                let mut line = format!("{}{}", task::state(task.status.as_ref()), ends::on_node(summary));
                if status.state() == TaskState::Running && task.desired() == DesiredState::Running {
                    let since = *seen.running.entry(task.id.clone()).or_insert(now);
                    if !ends::is_current(summary, &spec) {
                        line.push_str(", to be replaced");
                    } else if now - since >= monitor {
                        settled += 1;
                    } else {
                        line.push_str(", watched");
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
    let mut all = tasks.iter().filter_map(Listed::of::<Task>);
    let has_surplus = !spec.global && all.any(|it| alive(it) && it.slot > spec.replicas);
    let update = service.update.unwrap_or_default();
    let verdict = match update.state() {
        UpdateState::Paused => Verdict::Paused(update.message),
        // Unless it was so when this command began.
        UpdateState::RolledBack if seen.updating => Verdict::RolledBack(update.message),
        UpdateState::Updating => {
            seen.updating = true;
            Verdict::Waiting { pending }
        }
        _ if spec.schedule.is_some() => Verdict::Converged, // it runs when it is time
        UpdateState::Unspecified | UpdateState::Completed | UpdateState::RolledBack => match fails {
            Some(end) => Verdict::Fails(end),
            // Nobody has counted its nodes yet, or there is none.
            None if spec.global && spec.replicas == 0 => Verdict::Waiting { pending: true },
            None if settled == spec.replicas && !has_surplus => Verdict::Converged,
            None => Verdict::Waiting { pending },
        },
    };
    Look { lines, verdict }
}

/// Whether the newest of a slot's attempts is to run.
fn is_wanted(attempts: &[(&Task, &Listed)]) -> bool {
    let newest = attempts.last();
    newest.is_some_and(|(task, _)| task.desired() <= DesiredState::Running)
}

fn alive(task: &Task) -> bool {
    let status = task.status.as_ref();
    status.is_none_or(|it| it.state() < TaskState::Complete)
}

/// The attempts of each slot, the newest last.
fn by_slot(tasks: &[Listed]) -> BTreeMap<u32, Vec<(&Task, &Listed)>> {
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

/// Waits until services converged; refuses once it is clear that one will not by itself.
pub(super) async fn wait(
    connection: &mut Connection,
    names: &[String],
    progress: &mut Progress<'_>,
) -> Result<Exit, Refusal> {
    let mut watched: Vec<_> = names.iter().map(|name| (name, Seen::default())).collect();
    loop {
        let asked = Instant::now();
        let mut left = Vec::new();
        for (name, mut seen) in watched {
            if !seen.look(name, connection, progress).await? {
                left.push((name, seen));
            }
        }
        if left.is_empty() {
            return Ok(Exit::Done);
        }
        watched = left;
        // Long lists are not asked for all the time.
        tokio::time::sleep(wait::POLL.max(asked.elapsed() * 3)).await;
    }
}

impl Seen {
    /// Looks once; whether it converged.
    async fn look(
        &mut self,
        name: &str,
        connection: &mut Connection,
        progress: &mut Progress<'_>,
    ) -> Result<bool, Refusal> {
        let place = format!("service {name}");
        let summary = connection.one(Service::ABOUT, name).await?;
        let tasks = connection.list(super::tasks(name)).await?;
        let now = Instant::now();
        let look = judge(&summary, &tasks, self, now);
        match look.lines.len() {
            ..=LINES => look.lines.iter().for_each(|(slot, line)| {
                progress.set(&format!("{name}.{slot}"), line);
            }),
            _ => progress.set(name, &summed(&look.lines)),
        }
        match look.verdict {
            Verdict::Converged => return Ok(true),
            Verdict::Paused(reason) => {
                let help = format!("look with 'bulkhead service ps {name}', then update again");
                return Err(Refusal::new(Code::UpdatePaused, place, reason, help));
            }
            Verdict::RolledBack(reason) => {
                let help = format!("the service runs as before; look with 'bulkhead service ps {name}'");
                return Err(Refusal::new(Code::RolledBack, place, reason, help));
            }
            Verdict::Fails(end) => return Err(end.refusal(connection, name, progress).await),
            Verdict::Waiting { pending: false } => self.pending_since = None,
            Verdict::Waiting { pending: true } => {
                let since = *self.pending_since.get_or_insert(now);
                if self.explained.is_none_or(|at| now - at >= EXPLAIN) {
                    self.explained = Some(now);
                    let request = ExplainRequest {
                        service: name.to_owned(),
                        task: String::new(),
                    };
                    let answer = connection.ask(&place, request, Control::explain).await?;
                    if !answer.ever && now - since >= limits::UNPLACEABLE_WAIT {
                        progress.note(explain::grid(&answer).trim_end());
                        return Err(unplaceable(name, &answer));
                    }
                    if answer.ever {
                        self.pending_since = None;
                    }
                }
            }
        }
        Ok(false)
    }
}

/// How many replicas are in which state, which is the first word of each line.
fn summed(lines: &[(u32, String)]) -> String {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for (_, line) in lines {
        let word = line.split([' ', ',', ':']).next().unwrap_or_default();
        *counts.entry(word).or_default() += 1;
    }
    let counts = counts.iter().map(|(word, count)| format!("{count} {word}"));
    counts.collect::<Vec<_>>().join(", ")
}

fn unplaceable(name: &str, answer: &ExplainResponse) -> Refusal {
    let nodes = answer.nodes.len();
    let reason = format!("no node can ever take it as things stand ({nodes} nodes looked at)");
    let fix = match answer.nearest_fix.as_str() {
        "" => String::new(),
        fix => format!("nearest fix: {fix}; "),
    };
    let help = format!(
        "{fix}the service stays and starts when a node fits; 'bulkhead service rm {name}' removes it"
    );
    Refusal::new(Code::Unplaceable, format!("service {name}"), reason, help)
}

#[cfg(test)]
mod tests {
    use super::*;
    use bulkhead_proto::object::IntoObject as _;
    use bulkhead_proto::wire::ServiceSpec;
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

    fn service(spec: ServiceSpec, update: UpdateState) -> Listed {
        Listed {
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

    fn task(slot: u32, attempt: u32, state: TaskState, image: &str) -> Listed {
        Listed {
            object: Some(
                Task {
                    id: vec![u8::try_from(slot * 10 + attempt).expect("small")],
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

    fn after<'a>(summary: &Listed, tasks: &'a [Listed], waited: Duration) -> Verdict<'a> {
        let (mut seen, start) = (Seen::default(), Instant::now());
        judge(summary, tasks, &mut seen, start);
        judge(summary, tasks, &mut seen, start + waited).verdict
    }

    #[tokio::test]
    async fn a_service_converged_when_all_replicas_stayed_up() {
        use TaskState::{Failed, Pending, Running, Starting};
        let two = service(spec("a", 2), UpdateState::Unspecified);
        let waiting = |pending| Verdict::Waiting { pending };
        let cases = [
            (
                "both stayed",
                vec![task(1, 1, Running, "a"), task(2, 1, Running, "a")],
                MONITOR,
                Verdict::Converged,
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
                Verdict::Converged,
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
        assert_eq!(after(&none, &[], Duration::ZERO), Verdict::Converged);
    }

    #[test]
    fn of_many_replicas_it_is_told_how_many_are_how() {
        let lines = [
            "running on w1, watched",
            "assigned on w2",
            "running on w3",
            "pending: no room",
        ];
        let lines: Vec<_> = (1..).zip(lines.map(str::to_owned)).collect();
        assert_eq!(summed(&lines), "1 assigned, 1 pending, 2 running");
    }

    #[tokio::test]
    async fn an_update_that_stopped_is_no_convergence() {
        let up = [task(1, 1, TaskState::Running, "a")];
        let paused = service(spec("a", 1), UpdateState::Paused);
        assert_eq!(
            after(&paused, &up, MONITOR),
            Verdict::Paused("web.1 failed".into())
        );
        let updating = service(spec("a", 1), UpdateState::Updating);
        assert_eq!(
            after(&updating, &up, MONITOR),
            Verdict::Waiting { pending: false }
        );
    }

    #[test]
    fn a_line_says_state_node_and_reason() {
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
        let look = judge(&two, &tasks, &mut Seen::default(), Instant::now());
        assert_eq!(
            look.lines,
            [
                (1, "running on w1, watched".to_owned()),
                (2, "failed on w1: exit code 1".to_owned())
            ]
        );
    }
}
