//! Builds the service object when a user creates, updates or removes a service.
//!
//! A version number identifies a task template, so changing the template adds a version. The other fields of
//! a spec (replicas, labels, restart and update policies) are changed in place in the latest version. A task
//! is up to date if its version is the latest or has the same template, which happens after a rollback.

use std::collections::BTreeSet;

use bulkhead_proto::object::rollback_target;
use bulkhead_proto::spec::task_template;
use bulkhead_proto::wire::{self, UpdateState};
use bulkhead_proto::{ServiceId, limits};

/// The reason why a service cannot be changed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ServiceRevisionError {
    /// The service is being removed.
    #[error("the service is being removed; wait until it is gone, then create it again")]
    Removing,
    /// The new spec changes the service's name, which is immutable.
    #[error("the service is named '{was}'; a service cannot be renamed, create another one")]
    Renamed {
        /// The current name.
        was: String,
    },
    /// The service has too many spec versions in use, because updates were submitted faster than its tasks
    /// were replaced.
    #[error(
        "the service's tasks already use {} different versions of its spec, which is the limit; wait until \
         the running update has replaced the old tasks",
        limits::MAX_SPEC_VERSIONS
    )]
    TooManyVersions,
}

/// Builds a new service.
pub fn create(id: ServiceId, mut spec: wire::ServiceSpec, now_ms: i64) -> wire::Service {
    start_schedule(&mut spec, now_ms);
    wire::Service {
        id: id.to_wire(),
        versions: vec![version(1, spec, now_ms)],
        ..Default::default()
    }
}

/// Returns a copy of the service with a new spec. Submitting the same spec again retries a paused update.
pub fn revise(
    service: &wire::Service,
    mut spec: wire::ServiceSpec,
    now_ms: i64,
) -> Result<wire::Service, ServiceRevisionError> {
    start_schedule(&mut spec, now_ms);
    if service.removing {
        return Err(ServiceRevisionError::Removing);
    }
    let mut service = service.clone();
    let paused = service.update_state() == UpdateState::Paused;
    if let Some(newest) = service.versions.last_mut() {
        let old = newest.spec.take().unwrap_or_default();
        if old.name != spec.name {
            return Err(ServiceRevisionError::Renamed { was: old.name });
        }
        let retried = paused && old == spec;
        if task_template(&old) == task_template(&spec) && !retried {
            newest.spec = Some(spec.clone());
            share_definition(&mut service, &spec);
            share_routes(&mut service, &spec);
            return Ok(service);
        }
        newest.spec = Some(old);
    }
    add_version(service, spec, now_ms)
}

/// Returns the service with `spec` as a new version, and starts an update to it.
pub(crate) fn add_version(
    mut service: wire::Service,
    spec: wire::ServiceSpec,
    now_ms: i64,
) -> Result<wire::Service, ServiceRevisionError> {
    let number = service.versions.last().map_or(1, |newest| newest.number + 1);
    if service.versions.len() >= limits::MAX_SPEC_VERSIONS {
        return Err(ServiceRevisionError::TooManyVersions);
    }
    share_routes(&mut service, &spec);
    service.versions.push(version(number, spec, now_ms));
    service.update = Some(wire::UpdateStatus {
        state: UpdateState::Updating.into(),
        since: now_ms,
        ..Default::default()
    });
    Ok(service)
}

/// Copies the signed service definition in `spec` to the older spec versions that have the same task
/// template, because tasks may still use those versions after a rollback.
fn share_definition(service: &mut wire::Service, spec: &wire::ServiceSpec) {
    let specs = service.versions.iter_mut().flat_map(|version| &mut version.spec);
    for older in specs.filter(|older| older.definition != spec.definition) {
        if task_template(older) == task_template(spec) {
            older.definition.clone_from(&spec.definition);
        }
    }
}

/// Copies the routes of `spec`, with the definition that signs them, to the spec versions that have the same task template.
/// No update would ever bring them to the tasks of those versions.
pub(super) fn share_routes(service: &mut wire::Service, spec: &wire::ServiceSpec) {
    let specs = service.versions.iter_mut().flat_map(|version| &mut version.spec);
    for older in
        specs.filter(|older| older.ingress != spec.ingress && task_template(older) == task_template(spec))
    {
        older.ingress.clone_from(&spec.ingress);
        older.definition.clone_from(&spec.definition);
    }
}

/// Sets `now_ms` as the time from which the spec's new cron schedule applies.
fn start_schedule(spec: &mut wire::ServiceSpec, now_ms: i64) {
    let new = spec.schedule.iter_mut().filter(|schedule| schedule.since == 0);
    new.for_each(|schedule| schedule.since = now_ms);
}

/// Returns a copy of the service that is marked for removal. The leader stops its tasks, then deletes it.
pub fn remove(service: &wire::Service) -> wire::Service {
    wire::Service {
        removing: true,
        ..service.clone()
    }
}

pub(super) fn version(number: u64, spec: wire::ServiceSpec, created_at: i64) -> wire::ServiceVersion {
    wire::ServiceVersion {
        number,
        spec: Some(spec),
        created_at,
    }
}

/// Returns the service's spec versions whose task template equals that of the latest version, including the latest.
pub(crate) fn up_to_date_versions(service: &wire::Service) -> BTreeSet<u64> {
    let of = |version: &wire::ServiceVersion| version.spec.as_ref().map(task_template);
    let newest = service.versions.last().and_then(of);
    let same = service.versions.iter().filter(|version| of(version) == newest);
    same.map(|version| version.number).collect()
}

/// Removes the service's spec versions that no task needs, except for the latest and the rollback target.
pub fn prune_versions(service: &mut wire::Service, needed: &BTreeSet<u64>) {
    let kept = [service.versions.last(), rollback_target(service)]
        .map(|candidate| candidate.map(|version| version.number));
    let versions = &mut service.versions;
    versions.retain(|version| kept.contains(&Some(version.number)) || needed.contains(&version.number));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn service() -> wire::Service {
        create(ServiceId::from_bytes([1; 16]), spec("web", 3, "a:1"), 5)
    }

    fn spec(name: &str, replicas: u32, image: &str) -> wire::ServiceSpec {
        wire::ServiceSpec {
            name: name.into(),
            replicas,
            image_name: image.into(),
            ..Default::default()
        }
    }

    fn numbers(service: &wire::Service) -> Vec<u64> {
        service.versions.iter().map(|version| version.number).collect()
    }

    #[test]
    fn scaling_a_service_modifies_its_current_spec_version_instead_of_adding_one() {
        let scaled = revise(&service(), spec("web", 9, "a:1"), 6).expect("revised");
        assert_eq!((numbers(&scaled), scaled.update), (vec![1], None));
        assert_eq!(scaled.versions[0].spec, Some(spec("web", 9, "a:1")));
    }

    #[test]
    fn task_template_change_adds_spec_version_and_starts_rolling_update() {
        let updated = revise(&service(), spec("web", 3, "a:2"), 6).expect("revised");
        assert_eq!(numbers(&updated), [1, 2]);
        let status = updated.update.expect("a status");
        assert_eq!((status.state(), status.since), (UpdateState::Updating, 6));
    }

    #[test]
    fn resubmitting_same_service_spec_changes_nothing_unless_update_is_paused() {
        assert_eq!(revise(&service(), spec("web", 3, "a:1"), 6), Ok(service()));
        let mut paused = service();
        paused.update = Some(wire::UpdateStatus {
            state: UpdateState::Paused.into(),
            ..Default::default()
        });
        let scaled = revise(&paused, spec("web", 4, "a:1"), 6).expect("revised");
        assert_eq!((numbers(&scaled), &scaled.update), (vec![1], &paused.update));
        let retried = revise(&paused, spec("web", 3, "a:1"), 6).expect("revised");
        assert_eq!(numbers(&retried), [1, 2]);
    }

    #[test]
    fn invalid_change_to_a_service_is_rejected() {
        let removing = remove(&service());
        assert_eq!(
            revise(&removing, spec("web", 1, "a:1"), 6),
            Err(ServiceRevisionError::Removing)
        );
        assert_eq!(
            revise(&service(), spec("other", 3, "a:1"), 6),
            Err(ServiceRevisionError::Renamed { was: "web".into() })
        );
        let mut many = service();
        for n in 2..=limits::MAX_SPEC_VERSIONS {
            many = revise(&many, spec("web", 3, &format!("a:{n}")), 6).expect("revised");
        }
        assert_eq!(
            revise(&many, spec("web", 3, "a:x"), 6),
            Err(ServiceRevisionError::TooManyVersions)
        );
        assert!(
            revise(
                &many,
                spec("web", 9, &format!("a:{}", limits::MAX_SPEC_VERSIONS)),
                6
            )
            .is_ok(),
            "scaling adds no version"
        );
    }

    #[test]
    fn changing_only_the_priority_keeps_the_tasks() {
        let urgent = wire::ServiceSpec {
            priority: 5,
            ..spec("web", 3, "a:1")
        };
        let revised = revise(&service(), urgent.clone(), 6).expect("revised");
        assert_eq!((numbers(&revised), revised.update), (vec![1], None));
        assert_eq!(revised.versions[0].spec, Some(urgent));
    }
}
