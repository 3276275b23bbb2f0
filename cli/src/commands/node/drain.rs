//! `node drain`: drains nodes, and waits until their replicas run elsewhere.

use std::collections::BTreeMap;

use bulkhead_client::connection::ApiConnection;
use bulkhead_platform::backoff::BackoffPolicy;
use bulkhead_proto::object::current_spec;
use bulkhead_proto::restart;
use bulkhead_proto::text::printable;
use bulkhead_proto::wire::{
    Availability, Kind, ListItem, ListRequest, Node, Service, ServiceSpec, Task, TaskState, Volume,
};

use super::{NodeChangeArgs, availability_update, update_nodes};
use crate::app::CliInvocation;
use crate::client::wait;
use crate::error::{CliError, Code};
use crate::output::ProgressDisplay;
use crate::view::task;

/// Maximum number of replicas that a timeout error describes.
const MAX_REPLICAS_IN_ERROR: usize = 3;

/// The tasks that were found on the drained nodes, by service name and slot.
type DrainedTasks = BTreeMap<String, BTreeMap<u32, Task>>;

/// The progress of one replica that had a task on a drained node.
#[derive(Debug, PartialEq, Eq)]
enum ReplicaDrainProgress {
    /// The replica runs on another node, or needs no replacement.
    Done(String),
    /// The replica waits to move until other replicas of its service have moved and are healthy.
    Queued,
    Moving(String),
    /// The replica has stopped and runs on no other node, for the given reason.
    Stranded(String),
}

/// The progress of a node drain at one poll, with a line for each replica that does not run on another node
/// yet.
#[derive(Debug, Default)]
struct DrainStatus {
    moving: Vec<String>,
    queued: Vec<String>,
    stranded: Vec<String>,
}

/// Drains the nodes. Succeeds once they have no tasks, each replica that can move runs on another node, and no replicated
/// volume needs them.
pub(super) async fn run(
    app: &mut CliInvocation<'_>,
    NodeChangeArgs { which, waiting }: NodeChangeArgs,
) -> Result<(), CliError> {
    let nodes = &which.selectors;
    let update = availability_update(Availability::Drain);
    if waiting.detach {
        return update_nodes(app, nodes, update).await;
    }
    let mut connection = app.connect()?;
    let mut drained = DrainedTasks::new();
    // List the tasks first, because some stop as soon as their node is drained.
    add_live_tasks(&mut connection, nodes, &mut drained).await?;
    update_nodes(app, nodes, update).await?;
    let mut node_ids = Vec::new();
    for selector in nodes {
        let node: Node = connection.get(selector).await?;
        node_ids.extend(
            [node.id, node.companion_id]
                .into_iter()
                .filter(|id| !id.is_empty()),
        );
    }
    let mut progress = app.progress();
    let mut status = DrainStatus::default();
    let poll = async {
        let mut backoff = BackoffPolicy {
            initial: wait::POLL_INTERVAL / 8,
            max: wait::POLL_INTERVAL,
        }
        .start(); // most tasks stop quickly
        loop {
            let left = add_live_tasks(&mut connection, nodes, &mut drained).await?;
            let volumes = connection.list(ListRequest::of(Kind::Volume)).await?;
            status = poll_replicas(&mut connection, &drained, &mut progress).await?;
            for (volume, line) in volumes.iter().filter_map(|item| needed_copy(item, &node_ids)) {
                progress.set(&volume, &line);
                status.moving.push(format!("{volume}: {line}"));
            }
            if left == 0 && status.moving.is_empty() && status.queued.is_empty() {
                return Ok(());
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    };
    let activate = format!("'bulkhead node activate {}'", nodes.join(" "));
    let help = format!(
        "the drain continues; 'bulkhead service ps SERVICE' shows its progress, and {activate} ends it"
    );
    let result = wait::with_timeout(waiting.patience, "node drain", &help, Box::pin(poll)).await;
    for replica in &status.stranded {
        app.print_stderr(&format!("warning: {replica}"));
    }
    if !status.stranded.is_empty() {
        app.print_stderr(&format!("{activate} lets the stopped replicas run there again"));
    }
    result.map_err(|error| {
        if error.code() != Code::NotConverged {
            return error;
        }
        let unfinished = status.moving.iter().chain(&status.queued).map(String::as_str);
        let mut reason = vec![error.reason()];
        reason.extend(unfinished.take(MAX_REPLICAS_IN_ERROR));
        CliError::new(Code::NotConverged, "node drain", reason.join("; "), help.as_str())
    })
}

/// Returns the subject and the progress of a replicated volume that does not have two copies without `nodes` yet.
fn needed_copy(item: &ListItem, nodes: &[Vec<u8>]) -> Option<(String, String)> {
    let volume = item.of::<Volume>()?;
    let record = volume.replication.as_ref()?;
    let is_being_replaced = !item.replication_problem.is_empty()
        && volume
            .former_copies
            .iter()
            .any(|copy| nodes.contains(&copy.node_id));
    let is_needed =
        is_being_replaced || nodes.contains(&volume.node_id) || nodes.contains(&record.secondary_id);
    let reason = [&item.replication_problem, &record.waiting_for]
        .into_iter()
        .find(|reason| !reason.is_empty());
    let line = reason.map_or("its copy moves to another node", String::as_str);
    is_needed.then(|| (format!("volume {}", volume.name), printable(line)))
}

/// Adds the live tasks of `nodes` to `drained`, and returns their number.
async fn add_live_tasks(
    connection: &mut ApiConnection,
    nodes: &[String],
    drained: &mut DrainedTasks,
) -> Result<usize, CliError> {
    let mut count = 0;
    for node in nodes {
        let request = ListRequest {
            node: node.clone(),
            ..ListRequest::of(Kind::Task)
        };
        for item in connection.list(request).await? {
            if let Some(task) = item.of::<Task>().filter(|task| task.is_live()) {
                let slots = drained.entry(item.service_name.clone()).or_default();
                slots.entry(task.slot).or_insert_with(|| task.clone());
                count += 1;
            }
        }
    }
    Ok(count)
}

/// Reads and shows the progress of each replica in `drained`.
async fn poll_replicas(
    connection: &mut ApiConnection,
    drained: &DrainedTasks,
    progress: &mut ProgressDisplay<'_>,
) -> Result<DrainStatus, CliError> {
    let mut status = DrainStatus::default();
    let services = connection.list(ListRequest::of(Kind::Service)).await?;
    let services = services.iter().filter_map(ListItem::of::<Service>);
    for spec in services
        .filter(|service| !service.removing)
        .filter_map(current_spec)
    {
        let Some(slots) = drained.get(&spec.name) else {
            continue;
        };
        let request = ListRequest {
            service: spec.name.clone(),
            all: true,
            ..ListRequest::of(Kind::Task)
        };
        let items = match connection.list(request).await {
            Err(error) if error.code() == Code::NotFound => continue, // the service was just removed
            items => items?,
        };
        let mut attempts: BTreeMap<u32, Vec<_>> = BTreeMap::new();
        for item in &items {
            if let Some(task) = item.of::<Task>() {
                attempts.entry(task.slot).or_default().push((task, item));
            }
        }
        for (slot, old) in slots {
            let replica = format!("{}.{slot}", spec.name);
            let attempts = attempts.get(slot).map_or(&[][..], Vec::as_slice);
            let (list, line) = match evaluate(spec, old, attempts) {
                ReplicaDrainProgress::Done(line) => (None, line),
                ReplicaDrainProgress::Moving(line) => (Some(&mut status.moving), line),
                ReplicaDrainProgress::Queued => (
                    Some(&mut status.queued),
                    "waiting until the service's other replicas are healthy".to_owned(),
                ),
                ReplicaDrainProgress::Stranded(reason) => (
                    Some(&mut status.stranded),
                    format!("stopped, and runs on no other node: {reason}"),
                ),
            };
            progress.set(&replica, &line);
            if let Some(list) = list {
                list.push(format!("{replica}: {line}"));
            }
        }
    }
    Ok(status)
}

/// Returns how far a replica has got in moving off a drained node. `old` is its task as it was first seen on
/// that node, and `attempts` are all its current tasks.
fn evaluate(spec: &ServiceSpec, old: &Task, attempts: &[(&Task, &ListItem)]) -> ReplicaDrainProgress {
    let stopped = || ReplicaDrainProgress::Done("stopped".into());
    let Some(&(newest, item)) = attempts.iter().max_by_key(|(task, _)| task.attempt) else {
        return stopped();
    };
    let old_is_live = attempts
        .iter()
        .any(|(task, _)| task.id == old.id && task.is_live());
    if old_is_live && newest.id == old.id {
        return match newest.is_serving() {
            true if spec.global => ReplicaDrainProgress::Moving("stops after the node's other tasks".into()),
            true => ReplicaDrainProgress::Queued,
            false => ReplicaDrainProgress::Moving("stopping".into()),
        };
    }
    let mut line = task::state(newest.status.as_ref()).to_owned();
    if !item.node_name.is_empty() {
        line = format!("{line} on {}", item.node_name);
    }
    let reason = task::reason(item);
    if !reason.is_empty() {
        line = format!("{line}: {reason}");
    }
    let policy = spec.restart.unwrap_or_default();
    let is_replaced = !spec.global && spec.schedule.is_none() && !policy.once && old.slot <= spec.replicas;
    let status = newest.status.clone().unwrap_or_default();
    let state = status.state();
    let has_exited = [TaskState::Complete, TaskState::Failed, TaskState::Rejected].contains(&state);
    if old_is_live {
        ReplicaDrainProgress::Moving(line)
    } else if !is_replaced {
        stopped()
    } else if !newest.pending_reasons.is_empty() {
        ReplicaDrainProgress::Stranded(reason)
    } else if newest.is_serving() || !old.is_serving() {
        // A replica that was not healthy before the drain only has to leave the node.
        ReplicaDrainProgress::Done(line)
    } else if !has_exited || restart::should_restart(&status, newest.restarts, newest.resumes, spec) {
        ReplicaDrainProgress::Moving(line)
    } else if state == TaskState::Complete {
        ReplicaDrainProgress::Done(line)
    } else {
        ReplicaDrainProgress::Stranded(line)
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::object::IntoObject as _;
    use bulkhead_proto::wire::{DesiredState, FormerCopy, Replication, TaskStatus};

    use super::*;

    /// Returns a test task for replica 1. If it is pending, it includes a reason why no node can run it.
    fn task_in(attempt: u8, state: TaskState) -> Task {
        Task {
            id: vec![attempt; 16],
            slot: 1,
            attempt: attempt.into(),
            desired: DesiredState::Running.into(),
            pending_reasons: Vec::from_iter((state == TaskState::Pending).then(|| "no node".to_owned())),
            status: Some(TaskStatus {
                state: state.into(),
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    /// Returns the drain progress of a test replica whose first task was running, and whose tasks are now in
    /// `states`.
    fn progress_of(global: bool, states: &[TaskState]) -> ReplicaDrainProgress {
        let spec = ServiceSpec {
            replicas: 1,
            global,
            ..Default::default()
        };
        let item = |(attempt, state): (u8, &TaskState)| ListItem {
            object: Some(task_in(attempt, *state).into_object()),
            ..Default::default()
        };
        let items: Vec<_> = (1..).zip(states).map(item).collect();
        let attempts = items.iter().filter_map(|item| Some((item.of::<Task>()?, item)));
        evaluate(
            &spec,
            &task_in(1, TaskState::Running),
            &attempts.collect::<Vec<_>>(),
        )
    }

    #[test]
    fn node_drain_waits_for_a_copy_until_its_replacement_is_in_sync() {
        let volume = Volume {
            node_id: vec![1],
            replication: Some(Box::new(Replication {
                secondary_id: vec![2],
                ..Default::default()
            })),
            former_copies: vec![FormerCopy {
                node_id: vec![3],
                ..Default::default()
            }],
            ..Default::default()
        };
        for (node, problem, waits) in [
            (1, "", true),
            (2, "", true),
            (3, "copying", true),
            (3, "", false),
            (4, "copying", false),
        ] {
            let item = ListItem {
                object: Some(volume.clone().into_object()),
                replication_problem: problem.into(),
                ..Default::default()
            };
            assert_eq!(
                needed_copy(&item, &[vec![node]]).is_some(),
                waits,
                "{node} {problem}"
            );
        }
    }

    #[test]
    fn node_drain_waits_until_each_replica_runs_elsewhere_or_is_stopped_and_unschedulable() {
        use ReplicaDrainProgress::{Done, Moving, Queued, Stranded};
        use TaskState::{Failed, Pending, Running, Shutdown, Starting};
        for (states, expected) in [
            (&[Running][..], Queued),
            (&[Running, Pending], Moving("pending: no node".into())),
            (&[Running, Running], Moving("running".into())),
            (&[Shutdown], Moving("shutdown".into())),
            (&[Shutdown, Starting], Moving("starting".into())),
            (&[Shutdown, Failed], Moving("failed".into())),
            (&[Shutdown, Running], Done("running".into())),
            (&[Shutdown, Pending], Stranded("no node".into())),
        ] {
            assert_eq!(progress_of(false, states), expected, "{states:?}");
        }
        assert_eq!(
            progress_of(true, &[Running]),
            Moving("stops after the node's other tasks".into())
        );
        assert_eq!(progress_of(true, &[Shutdown]), Done("stopped".into()));
    }
}
