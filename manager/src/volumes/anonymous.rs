//! The anonymous volumes that a spec from release 0.1 does not name.
//!
//! The node keeps the data under [`anonymous_volume_id`], so the replica must stay on that node. With feature version 2, the leader
//! records a volume with that ID, and a new spec must name its volumes. Before that, the volume gets its record when a client names it.

use std::collections::BTreeMap;

use bulkhead_proto::Code;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::mount::{
    SLOT_PLACEHOLDER, anonymous_mounts, anonymous_volume_id, may_use, was_anonymous,
};
use bulkhead_proto::wire::{Image, Node, Service, ServiceSpec, Task, TaskState, Volume, VolumeMount};
use bulkhead_raft::state::{State, current_spec};
use tonic::Status;

use crate::ownership::new_owner;
use crate::plan::{AtomicChangeSet, ControllerPlan};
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

/// Returns the records of a replica's anonymous volumes.
pub(crate) fn recorded<'a>(state: &'a State, spec: &ServiceSpec, slot: u32) -> Vec<&'a Volume> {
    let record = |mount: &VolumeMount| {
        let service = state.named::<Service>(&spec.name)?;
        let id = anonymous_volume_id(&service.id, &volume_name(mount, slot)).to_wire();
        state.by_id::<Volume>(&id)
    };
    mounts(state, spec).iter().filter_map(record).collect()
}

/// Returns the records that the anonymous volumes of `service` lack. Those of a global service never get one.
fn unrecorded(state: &State, service: &Service) -> Vec<Volume> {
    let Some(spec) = current_spec(service).filter(|spec| !spec.global && !service.removing) else {
        return Vec::new();
    };
    let (unnamed, mut volumes) = (mounts(state, spec), Vec::new());
    if unnamed.is_empty() {
        return volumes;
    }
    let mut placed = Vec::from_iter(placed_tasks(state, service));
    placed.sort_by_key(|task| recency(task));
    let latest: BTreeMap<u32, &Task> = placed.into_iter().map(|task| (task.slot, task)).collect();
    for task in latest.into_values() {
        if task.state() < TaskState::Running || !state.by_id::<Node>(&task.node_id).is_some_and(keeps_data) {
            continue;
        }
        for mount in &unnamed {
            let name = volume_name(mount, task.slot);
            let id = anonymous_volume_id(&service.id, &name).to_wire();
            if state.by_id::<Volume>(&id).is_some() || state.named::<Volume>(&name).is_some() {
                continue;
            }
            volumes.push(Volume {
                id,
                stack: new_owner(state, &spec.stack, &name),
                name,
                node_id: task.node_id.clone(),
                // A task that has ended may have done so before its node was upgraded.
                has_data: task.state() == TaskState::Running
                    && queries::spec_of(state, task).is_some_and(|old| mounts(state, old).contains(mount)),
                ..Default::default()
            });
        }
    }
    volumes
}

/// Plans to record the anonymous volumes of `service`. A manager of release 0.1 would take them for unused, and let a user prune them.
pub(crate) fn plan_records(state: &State, service: &Service) -> ControllerPlan {
    if !GatedFeature::KeptAnonymousVolumes.is_enabled(queries::feature_version(state)) {
        return ControllerPlan::default();
    }
    let record = |volume: Volume| {
        let mut step = AtomicChangeSet::default();
        step.create(volume);
        step
    };
    unrecorded(state, service).into_iter().map(record).collect()
}

/// Returns the anonymous volumes of a global service. Every worker counts, because the tasks of a node that is drained, dead or
/// no longer suitable are deleted.
fn of_global_service(state: &State, service: &Service) -> Vec<Volume> {
    let Some(spec) = current_spec(service).filter(|spec| spec.global && !service.removing) else {
        return Vec::new();
    };
    let (unnamed, mut volumes) = (mounts(state, spec), Vec::new());
    if unnamed.is_empty() {
        return volumes;
    }
    let workers = state
        .nodes()
        .filter(|node| node.role().runs_tasks() && keeps_data(node));
    for node in workers {
        volumes.extend(unnamed.iter().map(|mount| {
            let name = volume_name(mount, 0);
            Volume {
                id: anonymous_volume_id(&service.id, &name).to_wire(),
                name,
                node_id: node.id.clone(),
                ..Default::default()
            }
        }));
    }
    volumes
}

/// Returns the volumes that nodes keep without a record.
pub(crate) fn all_unrecorded(state: &State) -> impl Iterator<Item = Volume> {
    let services = state.services();
    services.flat_map(move |service| [unrecorded(state, service), of_global_service(state, service)].concat())
}

/// Returns whether a replica has a volume whose node is known only from its tasks.
pub(crate) fn has_unrecorded_data(state: &State, spec: &ServiceSpec, slot: u32) -> bool {
    let held = held_volumes(state, spec, slot);
    held.iter().any(|(name, _)| state.named::<Volume>(name).is_none())
}

/// Returns the names of the volumes on `node` that have no record.
pub(crate) fn unrecorded_on(state: &State, node: &Node) -> Vec<String> {
    all_unrecorded(state)
        .filter(|volume| volume.node_id == node.id)
        .map(|volume| volume.name)
        .collect()
}

fn volume_name(mount: &VolumeMount, slot: u32) -> String {
    mount.source.replace(SLOT_PLACEHOLDER, &slot.to_string())
}

fn placed_tasks<'a>(state: &'a State, service: &'a Service) -> impl Iterator<Item = &'a Task> {
    queries::replica_tasks(state, service).filter(|task| !task.node_id.is_empty())
}

/// Returns the key that is highest for the task with a slot's current data.
fn recency(task: &Task) -> (bool, u32) {
    (task.state() == TaskState::Running, task.attempt)
}

/// Returns whether the release of `node` keeps anonymous volumes beyond their task.
fn keeps_data(node: &Node) -> bool {
    let mut description = node.description.iter();
    description.all(|about| GatedFeature::KeptAnonymousVolumes.is_enabled(about.feature_version))
}

/// Returns the names of the volumes of a replica that may have no record, with the node that has their data.
pub(crate) fn held_volumes<'a>(state: &'a State, spec: &ServiceSpec, slot: u32) -> Vec<(String, &'a Node)> {
    let name = |mount: &VolumeMount| volume_name(mount, slot);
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
    let placed = placed_tasks(state, state.named::<Service>(service)?);
    let task = placed
        .filter(|task| task.slot == slot)
        .max_by_key(|task| recency(task))?;
    let node = state.by_id::<Node>(&task.node_id)?;
    keeps_data(node).then_some((task, node))
}

/// Returns the ID that the new volume `name` of `task` must get, if a node has its data.
pub(crate) fn inherited_id(state: &State, spec: &ServiceSpec, task: &Task, name: &str) -> Option<Vec<u8>> {
    let is_held = held_volumes(state, spec, task.slot)
        .iter()
        .any(|(held, _)| held == name);
    let id = anonymous_volume_id(&task.service_id, name).to_wire();
    (is_held && state.by_id::<Volume>(&id).is_none()).then_some(id)
}

/// Fails if `spec` names an anonymous volume too early. A worker of release 0.1 would delete its data with the old task, and a leader
/// of that release would give the named volume another ID.
pub(crate) fn check_conversion_keeps_data(state: &State, spec: &ServiceSpec) -> Result<(), Status> {
    let state = state.unrestricted();
    if GatedFeature::KeptAnonymousVolumes.is_enabled(queries::feature_version(state)) {
        return Ok(());
    }
    let Some(service) = state.named::<Service>(&spec.name) else {
        return Ok(());
    };
    let unnamed = current_spec(service)
        .map(|old| mounts(state, old))
        .unwrap_or_default();
    let Some(converted) = unnamed.iter().find(|mount| spec.volumes.contains(mount)) else {
        return Ok(());
    };
    // Only the start of its task would record the volume of a replica.
    let is_left_behind =
        |task: &&Task| task.slot > spec.replicas && has_unrecorded_data(state, spec, task.slot);
    if let Some(task) = placed_tasks(state, service).find(is_left_behind) {
        return Err(Code::Unsupported.to_status(
            format!(
                "the update would lose track of the anonymous volume at {} of replica {}, which is scaled away",
                converted.path.escape_debug(),
                task.slot
            ),
            "raise the cluster's feature version first, or keep that replica for this update",
        ));
    }
    let running = placed_tasks(state, service).filter(|task| task.state() == TaskState::Running);
    let workers = running.filter_map(|task| state.by_id::<Node>(&task.node_id));
    let managers = state.nodes().filter(|node| node.role().is_raft_member());
    let Some(old) = workers.chain(managers).find(|node| !keeps_data(node)) else {
        return Ok(());
    };
    Err(Code::Unsupported.to_status(
        format!(
            "the update would lose the data of the anonymous volume at {}, because node {} runs release 0.1",
            converted.path.escape_debug(),
            old.name
        ),
        "upgrade that node first, or mount a tmpfs there if the data is disposable",
    ))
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
    use bulkhead_proto::wire::{Object, Role, TaskStatus};
    use bulkhead_raft::state::IntoObject as _;

    use super::*;
    use crate::testing::objects::{
        apply_changes, assert_error, image, node, service, state, state_at_version, task, volume,
    };
    use crate::volumes::{check_no_live_tasks, mounting_services};

    fn unnamed() -> ServiceSpec {
        ServiceSpec {
            name: "db".into(),
            replicas: 1,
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
                task.status = Some(TaskStatus {
                    state: TaskState::Running.into(),
                    ..Default::default()
                });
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
    fn leader_records_an_anonymous_volume_once_with_feature_version_2() {
        let plan = |state: &State| plan_records(state, state.services().next().expect("a service")).steps;
        let old = state_at_version(1, objects(unnamed()));
        assert!(plan(&old).is_empty());
        assert_eq!(unrecorded_on(&old, old.nodes().next().expect("a node")), [name()]);

        let mut state = state(objects(unnamed()));
        let step = plan(&state).remove(0);
        apply_changes(&mut state, &[7; 16], step);
        let volume = recorded(&state, &unnamed(), 1)[0];
        assert!(volume.name == name() && volume.node_id == [4; 16] && volume.has_data);
        assert!(plan(&state).is_empty());
    }

    #[test]
    fn worker_holds_the_data_of_a_global_service_even_after_its_tasks_were_deleted() {
        let global = ServiceSpec {
            global: true,
            platform: "linux/riscv64".into(),
            ..unnamed()
        };
        let others = [
            node(5, "drained", Role::Worker),
            node(6, "manager", Role::Manager),
        ];
        let state = state(objects(global).into_iter().chain(others));
        let held =
            [4, 5, 6].map(|id| unrecorded_on(&state, state.by_id::<Node>(&[id; 16]).expect("a node")).len());
        assert_eq!(held, [1, 1, 0]);
        let service = state.services().next().expect("a service");
        assert!(plan_records(&state, service).steps.is_empty());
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
    fn conversion_is_rejected_while_the_worker_or_a_manager_runs_release_0_1() {
        let described = |id: u8, role: Role, feature_version: u32| {
            let mut node = Node {
                id: vec![id; 16],
                name: format!("node-{id}"),
                role: role.into(),
                ..Default::default()
            };
            node.description.get_or_insert_default().feature_version = feature_version;
            node.into_object()
        };
        for (worker, manager, is_allowed) in [(1, 2, false), (2, 1, false), (2, 2, true)] {
            let nodes = [
                described(4, Role::Worker, worker),
                described(5, Role::Manager, manager),
            ];
            let state = state_at_version(1, nodes.into_iter().chain(objects(unnamed()).into_iter().skip(1)));
            assert_eq!(check_conversion_keeps_data(&state, &named()).is_ok(), is_allowed);
            assert!(check_conversion_keeps_data(&state, &unnamed()).is_ok());
        }
    }

    #[test]
    fn conversion_is_rejected_while_it_would_leave_the_data_of_a_replica_unrecorded() {
        let scaled_down = ServiceSpec {
            replicas: 0,
            ..named()
        };
        let error = check_conversion_keeps_data(&state_at_version(1, objects(unnamed())), &scaled_down);
        assert_error(
            &error.expect_err("no record"),
            Code::Unsupported,
            "replica 1",
            "feature version",
        );
        assert!(check_conversion_keeps_data(&state(objects(unnamed())), &scaled_down).is_ok());
    }

    #[test]
    fn volume_cannot_be_moved_or_removed_while_a_service_uses_it_without_its_name() {
        let state = state(objects(unnamed()).into_iter().chain([volume(20, &name(), 4)]));
        let volume = state.by_id::<Volume>(&[20; 16]).expect("a volume");
        assert_eq!(mounting_services(&state, volume).count(), 1);
        assert!(check_no_live_tasks(&state, volume).is_err());
    }
}
