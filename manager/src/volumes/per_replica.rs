//! The sizes of volumes that exist once for each replica: a new one gets the size and the number of copies of the first replica's.
//!
//! Such a volume needs an encryption key, which the scheduler cannot generate. Its task waits until the leader has created it.

use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::mount::SLOT_PLACEHOLDER;
use bulkhead_proto::wire::{ServiceSpec, Task, Volume};
use bulkhead_raft::state::State;

use super::unknown;
use crate::ownership::new_owner;
use crate::queries;
use crate::stack_limits::disk;

/// Returns the name templates in `spec` whose first volume has a size, with that volume.
fn sized_templates<'a>(
    state: &'a State,
    spec: &'a ServiceSpec,
) -> impl Iterator<Item = (&'a str, &'a Volume)> {
    let templates = spec
        .volumes
        .iter()
        .filter(|mount| mount.source.contains(SLOT_PLACEHOLDER));
    templates.filter_map(move |mount| {
        let first = state.named::<Volume>(&mount.source.replace(SLOT_PLACEHOLDER, "1"))?;
        let is_inherited =
            first.size_bytes > 0 && GatedFeature::VolumeSizes.is_enabled(queries::feature_version(state));
        is_inherited.then_some((mount.source.as_str(), first))
    })
}

/// Returns the volumes with a size that the replica in `slot` lacks. They have no id yet.
pub(crate) fn missing(state: &State, spec: &ServiceSpec, slot: u32) -> Vec<Volume> {
    let lacking = |(template, first): (&str, &Volume)| {
        let name = template.replace(SLOT_PLACEHOLDER, &slot.to_string());
        let is_missing = slot != 0 && state.named::<Volume>(&name).is_none();
        is_missing.then(|| Volume {
            stack: new_owner(state, &spec.stack, &name),
            name,
            size_bytes: first.size_bytes,
            replicas: first.replicas,
            ..Volume::default()
        })
    };
    sized_templates(state, spec).filter_map(lacking).collect()
}

/// Returns the volumes that the leader must create: those of one waiting task of each service. In a stack with a disk limit,
/// only requests create volumes, because only they are checked against it.
pub(crate) fn awaited(state: &State) -> Vec<Volume> {
    let lacking = |task: &Task| {
        let spec =
            queries::spec_of(state, task).filter(|spec| disk::limit_of(state, &spec.stack).is_none())?;
        let mut volumes = missing(state, spec, task.slot);
        volumes.retain(|volume| unknown::check_name_is_free(state, volume).is_ok());
        (!volumes.is_empty()).then_some(volumes)
    };
    let mut awaited = Vec::new();
    for service in state.services().filter(|service| !service.removing) {
        let mut specs = service
            .versions
            .iter()
            .filter_map(|version| version.spec.as_ref());
        if specs.any(|spec| sized_templates(state, spec).next().is_some()) {
            let mut waiting = state
                .users_of::<Task>(service)
                .filter(|task| task.is_live() && task.node_id.is_empty());
            awaited.extend(waiting.find_map(lacking).unwrap_or_default());
        }
    }
    awaited
}
