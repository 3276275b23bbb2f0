//! Chooses the node of a backup job's task. An error is a reason for users.
//!
//! A task gets the repository's password, and thus the volume's data. It therefore runs on the volume's node if it can, and
//! otherwise on one that could run the volume's services. Only a pruning job with its own secret avoids that node.

use bulkhead_proto::limits;
use bulkhead_proto::wire::{Availability, BackupOperation, DisasterRecovery, Node, NodeStatus, Volume};
use bulkhead_raft::state::{State, current_spec};

use super::{Job, MINUTE_MS, restore, status};
use crate::controllers::scheduler::PlacementRequest;
use crate::queries::node_name;
use crate::recovery::lost_nodes::{Successor, successor};
use crate::stack_limits::disk;
use crate::volumes::{self, companions, mounting_services, replicated};

/// Maximum number of nodes whose rejection is explained.
const MAX_EXPLAINED_NODES: usize = 3;

/// Returns the node for a task of `job` with `operation`.
pub(super) fn choose<'a>(job: Job<'a>, operation: BackupOperation, now_ms: i64) -> Result<&'a Node, String> {
    let unpacks = matches!(operation, BackupOperation::Verify | BackupOperation::Restore);
    let has_size = job.volume().is_some_and(|volume| volume.size_bytes > 0);
    if unpacks && !has_size && disk::limit_of(job.state, &job.spec.stack).is_some() {
        return Err("the stack has a disk limit, so the volume needs a size".to_owned());
    }
    let failures = status::current(job).failures;
    let Some(volume) = job.volume() else {
        return any_node(job, failures, |_| Ok(()));
    };
    if operation == BackupOperation::Restore {
        return destination(job, volume, now_ms);
    }
    if job.settings.avoids_volume_node {
        let protected = protected_volumes(job);
        return any_node(job, failures, |node| {
            if protected
                .iter()
                .any(|other| replicated::copy_nodes(other).any(|id| id == node.id))
            {
                return Err(
                    "it has a volume with this prune_secret, so it must not get that secret".to_owned(),
                );
            }
            check_services(job, volume, node)
        });
    }
    let holder = this_node(job, &volume.node_id);
    match job.settings.uses_volume(operation) {
        true if volume.is_lost => Err("the volume's data is lost".to_owned()),
        true if replicated::holds(job.state, volume) => Err("the volume waits for its copies".to_owned()),
        true => holder,
        false => holder.or_else(|_| any_node(job, failures, |node| check_services(job, volume, node))),
    }
}

/// Returns the volumes whose nodes must not get the secret of the pruning job `job`. Other stacks have no say.
fn protected_volumes(job: Job<'_>) -> Vec<&Volume> {
    Job::all(job.state)
        .filter(|other| other.settings.avoids_volume_node && other.spec.stack == job.spec.stack)
        .filter(|other| other.spec.secrets == job.spec.secrets)
        .filter_map(Job::volume)
        .collect()
}

/// Returns `volume`, followed by all that must be on one node with it, wherever they are now.
pub(super) fn tied_volumes<'a>(state: &'a State, volume: &'a Volume) -> Vec<&'a Volume> {
    companions::reachable_from(state, volume, limits::MAX_MOVED_VOLUMES, |_| true)
}

/// Returns the node with this id, unless it is gone, down or quarantined.
pub(super) fn surviving_node<'a>(state: &'a State, id: &[u8]) -> Option<&'a Node> {
    state
        .by_id::<Node>(id)
        .filter(|node| node.quarantined_at == 0 && node.status() != NodeStatus::Down)
}

/// Returns the node on which `volume` is restored.
fn destination<'a>(job: Job<'a>, volume: &'a Volume, now_ms: i64) -> Result<&'a Node, String> {
    let state = job.state;
    let wanted = volume.restore.clone().unwrap_or_default();
    let tied = tied_volumes(state, volume);
    let anchors = Vec::from_iter(tied[1..].iter().filter_map(|&other| {
        let copy = restore::replacement_of(state, other).unwrap_or(other);
        surviving_node(state, &copy.node_id).filter(|_| !copy.is_lost)
    }));
    if !wanted.node_id.is_empty() {
        if let Some(anchor) = anchors.first()
            && anchors.iter().all(|node| node.id != wanted.node_id)
        {
            return Err(format!(
                "a task mounts it together with a volume on {}",
                anchor.name
            ));
        }
        return this_node(job, &wanted.node_id);
    }
    if let Some(node) = anchors
        .first()
        .copied()
        .or_else(|| surviving_node(state, &volume.node_id))
    {
        return this_node(job, &node.id);
    }
    let suits = |node: &Node| {
        if let Some(reason) = replicated::missing_support(node).filter(|_| volume.replicas > 1) {
            return Err(reason.to_owned());
        }
        tied.iter()
            .try_for_each(|volume| check_services(job, volume, node))
    };
    match successor(state, &volume.node_id, now_ms) {
        Successor::Awaited => Err(format!(
            "the machine that replaces its node has {} minutes to join, and then any worker may take it",
            DisasterRecovery::JOIN_GRACE_MS / MINUTE_MS
        )),
        // A node describes itself only in its first session.
        Successor::Node(node)
            if surviving_node(state, &node.id).is_some()
                && (node.status() == NodeStatus::Unknown || suits(node).is_ok()) =>
        {
            this_node(job, &node.id)
        }
        Successor::Node(_) | Successor::None => any_node(job, wanted.failures, suits),
    }
}

/// Returns the node with this id if it can run the job. A paused node can, because its services still write to their volumes.
fn this_node<'a>(job: Job<'a>, id: &[u8]) -> Result<&'a Node, String> {
    let node = job
        .state
        .by_id::<Node>(id)
        .ok_or("the volume's node is not in the cluster")?;
    check_job(job, node).map_err(|reason| format!("{}: {reason}", node_name(job.state, id)))?;
    Ok(node)
}

/// Returns the worker with the fewest volumes that passes `check`. Each of the `failures` selects the next one instead.
fn any_node<'a>(
    job: Job<'a>,
    failures: u32,
    check: impl Fn(&Node) -> Result<(), String>,
) -> Result<&'a Node, String> {
    let (mut eligible, mut reasons) = (Vec::new(), Vec::new());
    for node in job.state.nodes().filter(|node| node.role().runs_tasks()) {
        match check_job(job, node).and_then(|()| check(node)) {
            Ok(()) if node.availability() == Availability::Active => eligible.push(node),
            Ok(()) => reasons.push(format!("{}: paused", node.name)),
            Err(reason) => reasons.push(format!("{}: {reason}", node.name)),
        }
    }
    eligible.sort_by_cached_key(|node| {
        job.state
            .users_of::<Volume>(*node)
            .filter(|volume| !volume.removing)
            .count()
    });
    reasons.truncate(MAX_EXPLAINED_NODES);
    match eligible.len() {
        0 if reasons.is_empty() => Err("the cluster has no worker".to_owned()),
        0 => Err(format!("no worker can run it ({})", reasons.join("; "))),
        count => Ok(eligible[failures as usize % count]),
    }
}

fn check_job(job: Job<'_>, node: &Node) -> Result<(), String> {
    if node.status() != NodeStatus::Ready || node.quarantined_at != 0 {
        return Err("not ready".to_owned());
    }
    check_may_stay(job, node)
}

/// Fails if a task of `job` must not run on `node`, whatever its status.
pub(super) fn check_may_stay(job: Job<'_>, node: &Node) -> Result<(), String> {
    if node.availability() == Availability::Drain {
        return Err("draining".to_owned());
    }
    let request =
        PlacementRequest::new(job.state, &job.service.id, job.spec).ok_or("the job's id is malformed")?;
    request.lasting_obstacle(node).map_or(Ok(()), Err)
}

/// Fails unless `node` can store `volume` and run its services. Those of a stack that borrows the volume have no say.
fn check_services(job: Job<'_>, volume: &Volume, node: &Node) -> Result<(), String> {
    let reveal = |stack: &str, reason: String| match stack == job.spec.stack {
        true => reason,
        false => "it does not suit a service or a volume outside of the job's stack".to_owned(),
    };
    volumes::check_node(job.state, volume, node)
        .map_err(|status| reveal(&volume.stack, status.message().to_owned()))?;
    for service in mounting_services(job.state, volume) {
        if let Some(spec) = current_spec(service)
            && (volume.stack.is_empty() || spec.stack.is_empty() || spec.stack == volume.stack)
            && let Some(request) = PlacementRequest::new(job.state, &service.id, spec)
            && let Some(reason) = request.lasting_obstacle(node)
        {
            return Err(reveal(&spec.stack, format!("service {}: {reason}", spec.name)));
        }
    }
    Ok(())
}
