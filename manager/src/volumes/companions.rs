//! The volumes that must stay on one node, because a task runs only where all its volumes are.

use bulkhead_proto::mount::may_use_both;
use bulkhead_proto::wire::Volume;
use bulkhead_proto::wire::object::Object as Any;
use bulkhead_raft::state::{State, current_spec};

use super::mounting_services;

/// Returns the other volumes that a task may mount together with `volume`, on whichever node they are.
pub(crate) fn mounted_with<'a>(state: &'a State, volume: &'a Volume) -> Vec<&'a Volume> {
    let is_withheld =
        |volume: &Volume, stack: &str| Any::Volume(Box::new(volume.clone())).is_withheld_from(stack);
    let mut others: Vec<&Volume> = Vec::new();
    let specs = mounting_services(state, volume).filter_map(current_spec);
    for spec in specs.filter(|spec| spec.volumes.len() > 1 && !is_withheld(volume, &spec.stack)) {
        others.extend(state.volumes().filter(|other| {
            other.id != volume.id
                && !other.removing
                && may_use_both(spec, &volume.name, &other.name)
                && !is_withheld(other, &spec.stack)
        }));
    }
    others
}

/// Returns `volume`, followed by the volumes on its node that must move with it. That includes those that are tied to it
/// through another volume. The search ends once it has found more than `limit`.
pub(crate) fn moving_with<'a>(state: &'a State, volume: &'a Volume, limit: usize) -> Vec<&'a Volume> {
    reachable_from(state, volume, limit, |other| other.node_id == volume.node_id)
}

/// Like [`moving_with`], for the volumes that `includes` accepts.
pub(crate) fn reachable_from<'a>(
    state: &'a State,
    volume: &'a Volume,
    limit: usize,
    includes: impl Fn(&Volume) -> bool,
) -> Vec<&'a Volume> {
    let (mut found, mut next) = (vec![volume], 0);
    while next < found.len() && found.len() <= limit {
        for other in mounted_with(state, found[next]) {
            if includes(other) && found.iter().all(|known| known.id != other.id) {
                found.push(other);
            }
        }
        next += 1;
    }
    found
}
