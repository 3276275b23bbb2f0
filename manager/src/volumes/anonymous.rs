//! The anonymous volumes that a spec from release 0.1 does not name.
//!
//! Such a volume has no record. Its node keeps the data under [`anonymous_volume_id`], so the replica must stay on that node.
//! Once a client names the volume, its record gets that ID. A new spec must name its volumes.

use bulkhead_proto::Code;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::mount::{
    SLOT_PLACEHOLDER, anonymous_mounts, anonymous_volume_id, may_use, was_anonymous,
};
use bulkhead_proto::wire::{Image, Node, Service, ServiceSpec, Task, TaskState, Volume, VolumeMount};
use bulkhead_raft::state::{State, current_spec};
use tonic::Status;

use crate::queries;

/// Returns a mount for each anonymous volume of `spec`, with the name that a client would give it.
pub(crate) fn mounts(state: &State, spec: &ServiceSpec) -> Vec<VolumeMount> {
    let image = state.unrestricted().by_id::<Image>(&spec.image_id);
    anonymous_mounts(spec, &image.map(Image::declared_volumes).unwrap_or_default())
}

/// Returns whether `spec` uses the data of `volume` without naming it, as after the rollback of a conversion.
pub(crate) fn uses(state: &State, spec: &ServiceSpec, volume: &Volume) -> bool {
    mounts(state, spec)
        .iter()
        .any(|mount| may_use(mount, &volume.name))
}

/// Returns the names of the volumes of a replica that have no record, with the node that has their data.
pub(crate) fn held_volumes<'a>(state: &'a State, spec: &ServiceSpec, slot: u32) -> Vec<(String, &'a Node)> {
    let name = |mount: &VolumeMount| mount.source.replace(SLOT_PLACEHOLDER, &slot.to_string());
    let is_new = |mount: &&VolumeMount| {
        was_anonymous(&spec.name, mount) && state.named::<Volume>(&name(mount)).is_none()
    };
    let converted = Vec::from_iter(spec.volumes.iter().filter(is_new));
    let unnamed = mounts(state, spec);
    if spec.global || (converted.is_empty() && unnamed.is_empty()) {
        return Vec::new();
    }
    let Some((task, node)) = latest_placement(state, &spec.name, slot) else {
        return Vec::new();
    };
    // The spec of a task that has ended may be pruned.
    let earlier = queries::spec_of(state, task).map(|old| mounts(state, old));
    let has_data = |mount: &&VolumeMount| {
        earlier
            .as_ref()
            .is_none_or(|earlier| earlier.iter().any(|old| old.path == mount.path))
    };
    let held = converted.into_iter().filter(has_data).chain(&unnamed);
    held.map(|mount| (name(mount), node)).collect()
}

/// Returns the task that has last run in a slot, and its node, unless that node is gone or deletes anonymous volumes.
fn latest_placement<'a>(state: &'a State, service: &str, slot: u32) -> Option<(&'a Task, &'a Node)> {
    let tasks = queries::replica_tasks(state, state.named::<Service>(service)?);
    let placed = tasks.filter(|task| task.slot == slot && !task.node_id.is_empty());
    let task = placed.max_by_key(|task| (task.state() == TaskState::Running, task.attempt))?;
    let node = state.by_id::<Node>(&task.node_id)?;
    let mut description = node.description.iter();
    let keeps = description.all(|about| GatedFeature::KeptAnonymousVolumes.is_enabled(about.feature_version));
    keeps.then_some((task, node))
}

/// Returns the ID that the new volume `name` of `task` must get, if a node has its data.
pub(crate) fn inherited_id(state: &State, spec: &ServiceSpec, task: &Task, name: &str) -> Option<Vec<u8>> {
    let is_held = held_volumes(state, spec, task.slot)
        .iter()
        .any(|(held, _)| held == name);
    let id = anonymous_volume_id(&task.service_id, name).to_wire();
    (is_held && state.by_id::<Volume>(&id).is_none()).then_some(id)
}

/// Fails if `spec` has an anonymous volume whose data the service does not already keep under the volume's own ID.
pub(crate) fn check_none_is_added(state: &State, spec: &ServiceSpec) -> Result<(), Status> {
    let state = state.unrestricted();
    if !GatedFeature::KeptAnonymousVolumes.is_enabled(queries::feature_version(state)) {
        return Ok(());
    }
    let is_kept = |mount: &VolumeMount| {
        let Some(service) = state.named::<Service>(&spec.name) else {
            return false;
        };
        let has_mount = |old: &ServiceSpec| old.volumes.contains(mount) || mounts(state, old).contains(mount);
        // A move or a restore changes the ID.
        let mut records = state.volumes().filter(|volume| may_use(mount, &volume.name));
        current_spec(service).is_some_and(has_mount)
            && records.all(|volume| volume.id == anonymous_volume_id(&service.id, &volume.name).to_wire())
    };
    let Some(added) = mounts(state, spec).into_iter().find(|mount| !is_kept(mount)) else {
        return Ok(());
    };
    Err(Code::Invalid.to_status(
        format!(
            "{} is an anonymous volume or a VOLUME of the image, and needs a name to keep its data",
            added.path.escape_debug()
        ),
        format!(
            "mount the volume {} there, or a tmpfs if the data is disposable; the CLI of this release does that for a new spec",
            added.source
        ),
    ))
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{Object, Role};

    use super::*;
    use crate::testing::objects::{
        assert_error, image, node, service, state, state_at_version, task, volume,
    };
    use crate::volumes::{check_no_live_tasks, mounting_services};

    fn unnamed() -> ServiceSpec {
        ServiceSpec {
            name: "db".into(),
            image_id: vec![1; 16],
            volumes: vec![VolumeMount {
                path: "/data".into(),
                ..Default::default()
            }],
            ..Default::default()
        }
    }

    fn named() -> ServiceSpec {
        ServiceSpec {
            volumes: anonymous_mounts(&unnamed(), &[]),
            ..unnamed()
        }
    }

    fn name() -> String {
        named().volumes[0].source.replace(SLOT_PLACEHOLDER, "1")
    }

    /// Returns a service whose replica 1 has a task on the node 4.
    fn objects(current: ServiceSpec) -> Vec<Object> {
        vec![
            node(4, "here", Role::Worker),
            image(1, "db:1"),
            service(9, "db", 1, |spec| *spec = current),
            task(30, 9, |task| {
                task.slot = 1;
                task.spec_version = 1;
                task.node_id = vec![4; 16];
            }),
        ]
    }

    #[test]
    fn replica_stays_with_its_data_and_the_named_volume_inherits_it() {
        let state = state(objects(unnamed()));
        for spec in [unnamed(), named()] {
            let held = held_volumes(&state, &spec, 1);
            assert_eq!(
                (held.len(), &held[0].0, held[0].1.name.as_str()),
                (1, &name(), "here")
            );
            assert!(held_volumes(&state, &spec, 2).is_empty());
        }
        let task = state.by_id::<Task>(&[30; 16]).expect("a task");
        let id = anonymous_volume_id(&[9; 16], &name()).to_wire();
        assert_eq!(inherited_id(&state, &named(), task, &name()), Some(id));
    }

    #[test]
    fn only_a_service_that_has_an_anonymous_volume_may_keep_it_unnamed() {
        let check = |state: State| check_none_is_added(&state, &unnamed());
        let error = check(state([])).expect_err("a new service");
        assert_error(&error, Code::Invalid, "/data", "tmpfs");
        assert!(check(state_at_version(1, [])).is_ok());
        assert!(check(state(objects(unnamed()))).is_ok());
        assert!(check(state(objects(named()))).is_ok(), "a rollback");
        let moved = objects(named()).into_iter().chain([volume(20, &name(), 4)]);
        assert!(check(state(moved)).is_err());
    }

    #[test]
    fn volume_cannot_be_moved_or_removed_while_a_service_uses_it_without_its_name() {
        let state = state(objects(unnamed()).into_iter().chain([volume(20, &name(), 4)]));
        let volume = state.by_id::<Volume>(&[20; 16]).expect("a volume");
        assert_eq!(mounting_services(&state, volume).count(), 1);
        assert!(check_no_live_tasks(&state, volume).is_err());
    }
}
