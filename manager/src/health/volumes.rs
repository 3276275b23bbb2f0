//! The conditions of volumes.

use bulkhead_proto::mount::size_argument;
use bulkhead_proto::stack_name;
use bulkhead_proto::wire::Severity::{Critical, Warning};
use bulkhead_proto::wire::{HeldVolume, Node, Volume};
use bulkhead_raft::state::State;

use super::{Condition, ConditionCode as Code, updated_at};
use crate::queries::id_text;
use crate::volumes::redundancy::{self, Impact};
use crate::volumes::unknown;

/// Returns the conditions of the volumes in `view`, which is the part of the state that the caller may read.
pub(super) fn conditions(view: &State) -> Vec<Condition> {
    let mut conditions = Vec::new();
    for volume in view.volumes().filter(|volume| !volume.removing) {
        conditions.extend(lost_data(view, volume));
        conditions.extend(missing_copy(view, volume));
        conditions.extend(failed_growth(volume));
        conditions.extend(failed_move(view, volume));
    }
    for node in view.all::<Node>() {
        conditions.extend(unknown::of_node(view, node).map(|volume| unknown_volume(view, node, volume)));
    }
    conditions
}

/// Returns a condition if the node of a volume does not find its directory.
fn lost_data(view: &State, volume: &Volume) -> Option<Condition> {
    let node = view
        .unrestricted()
        .by_id::<Node>(&volume.node_id)
        .filter(|_| volume.is_lost)?;
    let summary = format!("the data of volume {} is lost", volume.name);
    let condition = Condition::new(Code::VolumeLost, Critical, summary)
        .about(&volume.name)
        .because(&format!("its directory is missing on node {}", node.name));
    Some(condition.suggest("help backup restore"))
}

/// Returns a condition while a replicated volume would not survive the loss of its primary, or accepts no writes.
fn missing_copy(view: &State, volume: &Volume) -> Option<Condition> {
    let (name, problem) = (&volume.name, redundancy::problem(view, volume)?);
    let condition = match problem.impact {
        Impact::Degraded => Condition::new(
            Code::VolumeDegraded,
            Warning,
            format!("volume {name} has only one copy that is up to date"),
        ),
        Impact::Unavailable => Condition::new(
            Code::VolumeUnavailable,
            Critical,
            format!("no copy of volume {name} accepts writes"),
        ),
    };
    Some(
        condition
            .about(name)
            .because(&problem.cause)
            .suggest(&format!("volume inspect {name}")),
    )
}

/// Returns a condition while the node of a volume cannot give it the requested size.
fn failed_growth(volume: &Volume) -> Option<Condition> {
    let growth = volume.growth.as_ref().filter(|growth| !growth.error.is_empty())?;
    let (name, size) = (&volume.name, size_argument(volume.size_bytes));
    let summary = format!("volume {name} has not grown to {size}");
    let condition = Condition::new(Code::VolumeNotGrown, Warning, summary)
        .about(name)
        .since(growth.requested_at)
        .because(&growth.error);
    Some(condition.suggest(&format!("volume inspect {name}")))
}

/// Returns the condition of a volume that only `node` knows. The dispatcher has validated its name.
fn unknown_volume(view: &State, node: &Node, volume: &HeldVolume) -> Condition {
    let (node, name, id) = (&node.name, &volume.name, id_text(&volume.id));
    let (cause, command) = if unknown::has_lost_its_key(view, volume) {
        (
            format!(
                "it is named {name}, and cannot be read: its encryption key was lost with the newer cluster state"
            ),
            format!("volume rm --node {node} {id}"),
        )
    } else if let Some(listed) = view
        .by_id::<Volume>(&volume.id)
        .filter(|listed| listed.replication.is_some())
    {
        (
            format!(
                "it is a copy of {}, and may be the newest; promote it with `bulkhead volume move --accept-data-loss`, or discard it \
                 with `bulkhead volume rm --node {node} {id}`",
                listed.name
            ),
            format!("volume inspect {}", listed.name),
        )
    } else {
        // The stack may be newer than the backup too, and then does not reserve its prefix.
        let stack = stack_name::prefix(name).map_or_else(String::new, |stack| format!(" --stack {stack}"));
        (
            format!(
                "the node says that it is named {name}; once it is recovered, its services run there with their secrets"
            ),
            format!("volume create {name} --node {node} --recover {id}{stack}"),
        )
    };
    let summary = format!("node {node} has a volume that the restored cluster does not know");
    Condition::new(Code::VolumeUnknown, Warning, summary)
        .about(&format!("{node}/{id}"))
        .because(&cause)
        .suggest(&command)
}

/// Returns a condition if the leader has given up the move of a volume. The next move or a cancellation ends it.
fn failed_move(view: &State, volume: &Volume) -> Option<Condition> {
    let failed = volume.r#move.as_ref().filter(|wanted| !wanted.is_active())?;
    let name = &volume.name;
    let command = match view.by_id::<Node>(&failed.node_id) {
        Some(destination) => format!("volume move {name} {}", destination.name),
        None => format!("volume move --cancel {name}"),
    };
    let summary = format!("the move of volume {name} has failed");
    let condition = Condition::new(Code::VolumeMoveFailed, Warning, summary)
        .about(name)
        .since(updated_at(volume))
        .because(&failed.error);
    Some(condition.suggest(&command))
}
