//! The conditions of volumes.

use bulkhead_proto::wire::Severity::Warning;
use bulkhead_proto::wire::{Node, Volume};
use bulkhead_raft::state::State;

use super::{Condition, ConditionCode as Code, updated_at};

/// Returns the conditions of the volumes in `view`, which is the part of the state that the caller may read.
pub(super) fn conditions(view: &State) -> Vec<Condition> {
    let volumes = view.volumes().filter(|volume| !volume.removing);
    volumes.filter_map(|volume| failed_move(view, volume)).collect()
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
