//! Checks that a worker refers only to its own tasks.
//!
//! Does no I/O. Every report and log line from a worker passes through here, and anything that
//! belongs to another node is rejected. A worker's requests are authorized in [`super::assignments`], based
//! on what its tasks need.

use std::collections::BTreeSet;

use bulkhead_platform::environment::millis;
use bulkhead_proto::mutants::{Bug, is_injected};
use bulkhead_proto::wire::{LogUp, Service, Task, TrafficStats};
use bulkhead_proto::{NodeId, TaskId, limits};
use bulkhead_raft::state::{State, current_spec};

use super::published::ingress_ports;
use crate::queries;

/// Maximum length of a message from a worker about a task, in characters.
const MAX_MESSAGE_CHARS: usize = 1_024;

/// The error for a worker message that refers to a task or log line that does not belong to that
/// worker.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TaskOwnershipError {
    /// The task is not assigned to the worker.
    #[error("task {0} belongs to another node")]
    Task(TaskId),
    /// A log line belongs to a task other than the requested one.
    #[error("the worker sent log lines of another task; the rest of this log is not shown")]
    Line,
}

/// Returns the task if it is assigned to `node`, or `None` if it no longer exists.
pub(crate) fn assigned_task(
    state: &State,
    node: NodeId,
    id: TaskId,
) -> Result<Option<&Task>, TaskOwnershipError> {
    match state.task(id) {
        Some(task) if task.node_id != node.as_bytes() => Err(TaskOwnershipError::Task(id)),
        found => Ok(found),
    }
}

/// Checks that log lines from a worker belong to the requested task, and clamps their timestamps. A reader
/// resumes after the newest timestamp that it received, if it is of release 0.1, so a timestamp in the future would make it
/// skip later lines of all tasks.
pub(crate) fn validate_log(
    mut part: LogUp,
    requested: Option<TaskId>,
    now_ms: i64,
) -> Result<LogUp, TaskOwnershipError> {
    let is_requested = |id: &[u8]| requested.is_some_and(|task| id == task.as_bytes());
    let foreign = !part.lines.iter().all(|line| is_requested(&line.task_id));
    if foreign && !is_injected(Bug::AcceptsForeignLogLines) {
        return Err(TaskOwnershipError::Line);
    }
    let latest = now_ms.saturating_add(millis(limits::MAX_CLOCK_SKEW));
    for line in &mut part.lines {
        line.at = line.at.min(latest);
    }
    part.error = truncate_message(&part.error);
    Ok(part)
}

/// Keeps only the traffic statistics that involve a service with tasks on this node, up to the limit. Of other
/// services, it keeps the number of external clients that the node could not forward to them.
///
/// Also clears the counters that only the node at the other end can know. Otherwise a worker could forge the
/// rules that `bulkhead policy suggest` and the hints for denied traffic derive from the counters of other
/// nodes' services.
pub(crate) fn retain_own_traffic(state: &State, node: NodeId, traffic: &mut Vec<TrafficStats>) {
    if traffic.is_empty() {
        return;
    }
    let tasks = queries::tasks_of(state, node).filter(|task| queries::spec_of(state, task).is_some());
    let specs = tasks.filter_map(|task| queries::newest_spec_of(state, task));
    let local_services: BTreeSet<&str> = specs.map(|spec| &*spec.name).collect();
    traffic.retain_mut(|stats| {
        if local_services.contains(&*stats.source) || local_services.contains(&*stats.destination) {
            return true;
        }
        let destination = state.named::<Service>(&stats.destination).and_then(current_spec);
        let mut ports = destination.into_iter().flat_map(ingress_ports);
        let is_udp = stats.request == "UDP";
        let is_ingress = stats.source.is_empty()
            && (is_udp || stats.request.is_empty())
            && ports.any(|port| port.target == stats.port && port.udp == is_udp);
        *stats = TrafficStats {
            destination: std::mem::take(&mut stats.destination),
            port: stats.port,
            request: std::mem::take(&mut stats.request),
            failed: stats.failed,
            last_ms_ago: stats.last_ms_ago,
            last_failed_ms_ago: stats.last_failed_ms_ago,
            ..Default::default()
        };
        is_ingress && stats.failed > 0
    });
    traffic.truncate(limits::MAX_TRAFFIC_ENTRIES_PER_NODE);
    let is_foreign = |name: &str| !local_services.contains(name) && state.named::<Service>(name).is_some();
    for stats in traffic {
        if is_foreign(&stats.destination) {
            (stats.allowed, stats.unlisted, stats.open) = (0, 0, 0);
        }
        let is_http_request = stats.request.contains(' ');
        if is_foreign(&stats.source) && !is_http_request {
            (stats.denied, stats.failed) = (0, 0);
        }
    }
}

/// Truncates a worker's message to the stored length.
pub(crate) fn truncate_message(message: &str) -> String {
    message.chars().take(MAX_MESSAGE_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::TaskState;
    use bulkhead_raft::state::create;

    use super::*;
    use crate::workers::endpoints::testing::{node, service, task};

    #[test]
    fn worker_cannot_report_traffic_statistics_for_a_service_on_another_node() {
        let state = crate::testing::state([
            create(node(1)),
            create(service(11, "web", &[], &[])),
            create(service(12, "db", &[], &[])),
            create(task(21, 11, 1, TaskState::Running)),
        ]);
        for (source, destination, request, expected) in [
            ("web", "db", "DELETE /user/*", (0, 1)),
            ("web", "example.org", "", (1, 1)),
            ("db", "web", "GET /", (1, 1)),
            ("db", "web", "", (1, 0)),
        ] {
            let mut traffic = vec![TrafficStats {
                source: source.into(),
                destination: destination.into(),
                request: request.into(),
                allowed: 1,
                denied: 1,
                ..Default::default()
            }];
            retain_own_traffic(&state, NodeId::from_bytes([1; 16]), &mut traffic);
            assert_eq!(
                (traffic[0].allowed, traffic[0].denied),
                expected,
                "{source} to {destination}"
            );
        }
    }

    #[test]
    fn worker_without_a_task_reports_only_the_failed_clients_of_published_ports() {
        let mut web = service(11, "web", &[], &[]);
        web.versions[0].spec.as_mut().expect("one").ports = vec![Default::default()];
        let state =
            crate::testing::state([create(node(1)), create(web), create(service(12, "db", &[], &[]))]);
        let stats = |source: &str, destination: &str, others: u64| TrafficStats {
            source: source.into(),
            destination: destination.into(),
            failed: 3,
            allowed: others,
            denied: others,
            ..Default::default()
        };
        let mut traffic = vec![stats("", "web", 1), stats("", "db", 1), stats("db", "web", 1)];
        for (port, request) in [(22, ""), (0, "UDP"), (0, "GET /")] {
            traffic.push(TrafficStats {
                port,
                request: request.into(),
                ..stats("", "web", 1)
            });
        }
        retain_own_traffic(&state, NodeId::from_bytes([1; 16]), &mut traffic);
        assert_eq!(traffic, [stats("", "web", 0)]);
    }
}
