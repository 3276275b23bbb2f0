//! The spec that a rollback restores.
//!
//! Docker undoes the last update. The cluster keeps a spec only if an update has replaced its tasks, so after any other update a
//! rollback must fail. It would otherwise undo an earlier one.

use bulkhead_proto::object::{current_spec, rollback_target};
use bulkhead_proto::spec::with_task_template;
use bulkhead_proto::wire::{DockerNotation, Service, ServiceSpec};

use super::{fields, report};
use crate::view::spec_version;

/// Returns the record which says that `spec` has no previous spec. It ceases to match when the task template changes.
fn in_place_mark(spec: &ServiceSpec) -> DockerNotation {
    DockerNotation {
        field: "PreviousSpec".to_owned(),
        json: spec_version(spec).index.to_string(),
    }
}

/// Records in `spec` whether its update from `current` can be undone.
pub fn note_update(spec: &mut ServiceSpec, current: &ServiceSpec) {
    // The same spec must stay the same, because sending it again resumes a paused update.
    if report(spec) == report(current) {
        return spec.docker_notation.clone_from(&current.docker_notation);
    }
    // The mark for the old template matches only if the managers, which resolve the spec, keep that template.
    spec.docker_notation.push(in_place_mark(current));
}

/// Returns the spec that a rollback gives a service. Its allowed clients and its access policy stay as they are.
pub fn previous_spec(service: &Service) -> Option<ServiceSpec> {
    let current =
        current_spec(service).filter(|spec| !spec.docker_notation.contains(&in_place_mark(spec)))?;
    let previous = rollback_target(service)?.spec.as_ref()?;
    let mut spec = with_task_template(current, previous);
    for field in fields() {
        let value = (field.read)(previous);
        if value != (field.read)(&spec) {
            (field.write)(&value, &mut spec).ok()?;
        }
    }
    let mark = in_place_mark(previous);
    spec.docker_notation.clone_from(&previous.docker_notation);
    spec.docker_notation.retain(|notation| *notation != mark);
    Some(spec)
}
