//! Checks that a worker speaks only about its own tasks and its own address.
//!
//! Pure. Whatever a worker sends up passes here first if it names something: a report, a line of a log, an address. Anything
//! that belongs to another node is refused. What a worker asks for is judged by what its tasks need, in [`super::assignments`].

use std::collections::BTreeSet;
use std::net::IpAddr;

use bulkhead_identity::seam::millis;
use bulkhead_proto::planted::{Bug, planted};
use bulkhead_proto::wire::{LogUp, Node, Role, SeenCall, Task};
use bulkhead_proto::{NodeId, TaskId, limits};
use bulkhead_raft::state::State;

use crate::view;

/// Characters of what a worker says about a task in words.
const MESSAGE_CHARS: usize = 1_024;

/// A worker named what is another node's.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Foreign {
    /// A task that it was not given.
    #[error("task {0} is another node's")]
    Task(TaskId),
    /// A line in the log of a task that was not asked for.
    #[error("its worker sent lines of another task; nothing more of this log is shown")]
    Line,
    /// An address at which another worker is reached.
    #[error("{0} is another worker's address")]
    Address(IpAddr),
}

/// The task with this id, where the node was given it; nothing where there is none any more.
pub(super) fn task(state: &State, node: NodeId, id: TaskId) -> Result<Option<&Task>, Foreign> {
    match state.task(id) {
        Some(task) if task.node_id != node.as_bytes() => Err(Foreign::Task(id)),
        found => Ok(found),
    }
}

/// A part of the log that a worker was asked for, of this task of its own. A line from the future would hide later ones
/// of everybody: who reads on asks for what is newer than the newest line that came.
pub(super) fn log(mut part: LogUp, asked: TaskId, now_ms: i64) -> Result<LogUp, Foreign> {
    let foreign = part.lines.iter().any(|line| line.task_id != asked.as_bytes());
    if foreign && !planted(Bug::TakesForeignLines) {
        return Err(Foreign::Line);
    }
    let latest = now_ms.saturating_add(millis(limits::CLOCK_SKEW));
    for line in &mut part.lines {
        line.at = line.at.min(latest);
    }
    part.error = words(&part.error);
    Ok(part)
}

/// What a worker counted, as far as it is of services that the node has tasks of.
pub(super) fn calls(state: &State, node: NodeId, counted: &mut Vec<SeenCall>) {
    let tasks = view::tasks_of(state, node).filter(|task| view::spec_of(state, task).is_some());
    let specs = tasks.filter_map(|task| view::newest_of(state, task));
    let own: BTreeSet<&str> = specs.map(|spec| &*spec.name).collect();
    counted.retain(|it| own.contains(&*it.caller) || own.contains(&*it.called));
    counted.truncate(limits::SEEN_CALLS);
}

/// What a worker says about a task of its own, cut to what is kept.
pub(super) fn words(said: &str) -> String {
    said.chars().take(MESSAGE_CHARS).collect()
}

/// Where a worker's published ports answer: where it says, or where its connection comes from. It may say any address but
/// one at which another worker is reached, unless it is there itself.
pub(super) fn address(
    state: &State,
    node: NodeId,
    said: &str,
    seen: Option<IpAddr>,
) -> Result<Option<IpAddr>, Foreign> {
    let Ok(said) = said.parse::<IpAddr>() else {
        return Ok(seen);
    };
    let text = said.to_string();
    let taken =
        |other: &Node| other.role() == Role::Worker && other.id != node.as_bytes() && other.address == text;
    match seen != Some(said) && state.nodes().any(taken) {
        true => Err(Foreign::Address(said)),
        false => Ok(Some(said)),
    }
}
