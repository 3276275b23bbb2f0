//! Explains to users why a replicated volume does not have two copies that are up to date.
//!
//! The record's state is not enough for that: it stays `InSync` while both nodes are down.

use bulkhead_proto::text::printable;
use bulkhead_proto::wire::{
    CopyHealth, CopyStatus, Node, NodeStatus, Replication, ReplicationRequest, ReplicationState, Volume,
};
use bulkhead_raft::state::State;

use super::replicated::{self, why_ineligible};
use crate::queries::node_name;

/// What a [`RedundancyProblem`] means for the volume's tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Impact {
    /// The volume works with one copy.
    Degraded,
    /// No copy accepts writes.
    Unavailable,
}

/// Why a volume does not have the requested copies.
#[derive(Debug)]
pub(crate) struct RedundancyProblem {
    pub(crate) impact: Impact,
    /// It may contain text from a worker.
    pub(crate) cause: String,
}

/// Returns `None` if `volume` has the requested copies.
pub(crate) fn problem(state: &State, volume: &Volume) -> Option<RedundancyProblem> {
    if volume.removing || !volume.replaces.is_empty() {
        return None;
    }
    let Some(record) = volume.replication.as_deref() else {
        return (volume.replicas > 1).then(|| RedundancyProblem {
            impact: impact_of_single_copy(state.unrestricted(), volume),
            cause: printable(&why_not_started(state.unrestricted(), volume)),
        });
    };
    let (impact, mut cause) = diagnose(state.unrestricted(), volume, record)?;
    if !record.waiting_for.is_empty() {
        cause = format!("{cause}; {}", record.waiting_for);
    }
    Some(RedundancyProblem {
        impact,
        cause: printable(&cause),
    })
}

fn impact_of_single_copy(state: &State, volume: &Volume) -> Impact {
    let node = state.by_id::<Node>(&volume.node_id);
    if volume.node_id.is_empty() || node.is_some_and(|node| node.status() != NodeStatus::Down) {
        Impact::Degraded
    } else {
        Impact::Unavailable
    }
}

fn why_not_started(state: &State, volume: &Volume) -> String {
    if !volume.replication_error.is_empty() {
        return format!("{}; deploy it again to retry", volume.replication_error);
    }
    if volume.node_id.is_empty() {
        return "it waits for a worker that can store the first copy and run its services".to_owned();
    }
    let of_node = || {
        let node = state.by_id::<Node>(&volume.node_id)?;
        Some(format!("{}: {}", node.name, why_ineligible(state, volume, node)?))
    };
    node_outage(state, &volume.node_id, "node")
        .or_else(of_node)
        .unwrap_or_else(|| "its replication has not started yet".to_owned())
}

fn diagnose(state: &State, volume: &Volume, record: &Replication) -> Option<(Impact, String)> {
    let (primary, secondary) = (record.primary_status.as_ref(), record.secondary_status.as_ref());
    if let Some(outage) = node_outage(state, &volume.node_id, "primary") {
        return Some((Impact::Unavailable, outage));
    }
    let (first, second) = (
        node_name(state, &volume.node_id),
        node_name(state, &record.secondary_id),
    );
    let is_serving = replicated::is_serving(state, volume);
    let impact = if is_serving {
        Impact::Degraded
    } else {
        Impact::Unavailable
    };
    if let Some(failure) = copy_failure(primary) {
        return Some((impact, format!("the primary {first}: {failure}")));
    }
    if record.may_adopt {
        return Some((Impact::Degraded, format!("{first} prepares the first copy")));
    }
    if record.request() == ReplicationRequest::Dissolve || (volume.replicas < 2 && is_serving) {
        return Some((Impact::Degraded, "the second copy is being removed".to_owned()));
    }
    let of_secondary = node_outage(state, &record.secondary_id, "secondary")
        .or_else(|| copy_failure(secondary).map(|failure| format!("the secondary {second}: {failure}")));
    if let Some(cause) = of_secondary {
        return Some((impact, cause));
    }
    if !is_serving {
        let cause = replicated::recovery_obstacle(state, volume);
        return Some((
            impact,
            cause.unwrap_or_else(|| format!("the primary {first} does not accept writes yet")),
        ));
    }
    let percent = primary.map_or(0, |status| status.synced_percent);
    let progress = match record.state() {
        ReplicationState::Alone => format!("{second} prepares the second copy"),
        ReplicationState::Joining => format!("copying to {second}: {percent}%"),
        ReplicationState::InSync => return None,
    };
    Some((Impact::Degraded, progress))
}

fn node_outage(state: &State, id: &[u8], role: &str) -> Option<String> {
    match state.by_id::<Node>(id) {
        None if id.is_empty() => Some(format!("it has no {role}")),
        None => Some(format!("the {role} has left the cluster")),
        Some(node) if node.quarantined_at != 0 => Some(format!("the {role} {} is quarantined", node.name)),
        Some(node) if node.status() == NodeStatus::Down => Some(format!("the {role} {} is down", node.name)),
        Some(node) => {
            replicated::missing_support(node).map(|reason| format!("the {role} {}: {reason}", node.name))
        }
    }
}

/// Returns why a copy makes no progress.
pub(crate) fn copy_failure(status: Option<&CopyStatus>) -> Option<&str> {
    let status = status?;
    if status.health() == CopyHealth::DiskFailed {
        return Some("its disk has failed or hangs");
    }
    Some(status.error.as_str()).filter(|error| !error.is_empty())
}
