//! Places tasks that use volumes. A task runs on the node that holds its volumes, and a new volume is put on
//! the node of its first task.

use std::cell::OnceCell;
use std::collections::BTreeMap;

pub(crate) use bulkhead_proto::mount::{SLOT_PLACEHOLDER, may_use};
use bulkhead_proto::wire;
use bulkhead_raft::state::State;
use sha2::{Digest as _, Sha256};

use crate::backups::restore;
use crate::ownership::new_owner;
use crate::plan::AtomicChangeSet;
use crate::stack_limits::disk;
use crate::volumes::{anonymous, per_replica, replicated, unknown};

/// A volume that restricts where its tasks can run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct VolumeConstraint {
    /// The name of the volume.
    pub(crate) volume: String,
    /// The id of the node that holds the volume, or empty if the volume has no node yet. In the latter case,
    /// the scheduler must choose a node that supports volume size limits.
    pub(crate) node: Vec<u8>,
    /// The name of the node that holds the volume, or `None` if that node is no longer in the cluster.
    pub(crate) node_name: Option<String>,
    /// Whether the volume is being removed or, without a node, must first be created. No new task may use it.
    pub(crate) removing: bool,
    /// Whether the volume waits for its restore. No new task may use it.
    pub(crate) is_restoring: bool,
    /// Whether the volume is getting its first copies, or they change roles. No new task may use it.
    pub(crate) awaits_copies: bool,
    /// The name of a worker that has [`unknown`] data of this name, while the volume has none. No new task may use it.
    pub(crate) unknown_on: Option<String>,
}

/// Returns whether a spec mounts a volume that outlives its task.
pub(crate) fn has_volumes(state: &State, spec: &wire::ServiceSpec) -> bool {
    spec.volumes.iter().any(|mount| !mount.source.is_empty()) || !anonymous::mounts(state, spec).is_empty()
}

/// Returns the names of the volumes that one replica of a service mounts, in mount order. A one-off task, which is in
/// slot 0, mounts only those that all replicas share.
fn volume_names(spec: &wire::ServiceSpec, slot: Option<u32>) -> impl Iterator<Item = String> {
    let named = spec.volumes.iter().filter(|mount| !mount.source.is_empty());
    named.filter_map(move |mount| match slot.filter(|slot| *slot != 0) {
        Some(slot) => Some(mount.source.replace(SLOT_PLACEHOLDER, &slot.to_string())),
        None => Some(mount.source.clone()).filter(|name| !name.contains(SLOT_PLACEHOLDER)),
    })
}

/// The volumes as one scheduling pass sees them: the volumes in the cluster state, plus the uncommitted node
/// assignments that the pass has made.
pub(super) struct VolumePlacements<'a> {
    state: &'a State,
    placed: BTreeMap<String, wire::Volume>,
    /// The result of [`unknown::holders`], which reads every node. Most passes do not need it.
    holders: OnceCell<BTreeMap<&'a str, &'a str>>,
}

impl<'a> VolumePlacements<'a> {
    pub(super) fn new(state: &'a State) -> Self {
        Self {
            state,
            placed: BTreeMap::new(),
            holders: OnceCell::new(),
        }
    }

    fn find(&self, name: &str) -> Option<&wire::Volume> {
        self.placed.get(name).or_else(|| self.state.named(name))
    }

    /// Returns the volumes that restrict where a replica of `spec` can run. Without a slot, returns only
    /// those that all replicas share.
    pub(super) fn constraints(&self, spec: &wire::ServiceSpec, slot: Option<u32>) -> Vec<VolumeConstraint> {
        let mut found = Vec::from_iter(volume_names(spec, slot).filter_map(|name| self.find(&name)));
        if let Some(slot) = slot {
            found.extend(anonymous::recorded(self.state, spec, slot));
        }
        let restricting = found.into_iter().filter(|volume| {
            volume.removing || !volume.node_id.is_empty() || volume.size_bytes > 0 || restore::holds(volume)
        });
        let constraints = restricting.map(|volume| {
            let node = self.state.by_id::<wire::Node>(&volume.node_id);
            VolumeConstraint {
                volume: volume.name.clone(),
                node: volume.node_id.clone(),
                node_name: node.map(|node| node.name.clone()),
                removing: volume.removing,
                is_restoring: restore::holds(volume),
                awaits_copies: replicated::holds(self.state, volume),
                unknown_on: None,
            }
        });
        // A volume that the scheduler creates has no size. Where it needs one, its tasks wait until it exists.
        let sized = slot.map_or_else(Vec::new, |slot| per_replica::missing(self.state, spec, slot));
        let is_missing = |name: &String| {
            self.find(name).is_none()
                && (disk::limit_of(self.state, &spec.stack).is_some()
                    || sized.iter().any(|volume| volume.name == *name))
        };
        let missing = volume_names(spec, slot)
            .filter(is_missing)
            .map(|volume| VolumeConstraint {
                volume,
                node: Vec::new(),
                node_name: None,
                removing: true,
                is_restoring: false,
                awaits_copies: false,
                unknown_on: None,
            });
        let hiding = volume_names(spec, slot).filter_map(|name| {
            let holder = self.holder_of_unknown_data(&name)?;
            Some(VolumeConstraint {
                volume: name,
                node: Vec::new(),
                node_name: None,
                removing: false,
                is_restoring: false,
                awaits_copies: false,
                unknown_on: Some(holder.to_owned()),
            })
        });
        let held = slot
            .into_iter()
            .flat_map(|slot| anonymous::held_volumes(self.state, spec, slot));
        let held = held.map(|(volume, node)| VolumeConstraint {
            volume,
            node: node.id.clone(),
            node_name: Some(node.name.clone()),
            removing: false,
            is_restoring: false,
            awaits_copies: false,
            unknown_on: None,
        });
        constraints.chain(missing).chain(hiding).chain(held).collect()
    }

    /// Returns a worker that has unknown data named `name`, unless the cluster's own volume of that name has data.
    fn holder_of_unknown_data(&self, name: &str) -> Option<&'a str> {
        if self.find(name).is_some_and(|volume| volume.has_data) {
            return None;
        }
        let holders = self.holders.get_or_init(|| unknown::holders(self.state));
        holders.get(name).copied()
    }

    /// Binds the volumes of `task` to `node`, and creates those that do not exist yet. Returns the ids of the
    /// task's volumes.
    pub(super) fn place(
        &mut self,
        spec: &wire::ServiceSpec,
        task: &wire::Task,
        node: &[u8],
        step: &mut AtomicChangeSet,
    ) -> Vec<Vec<u8>> {
        let mut ids = Vec::new();
        for name in volume_names(spec, Some(task.slot)) {
            let stored_volume = self.state.named::<wire::Volume>(&name);
            // If the volume is changed or removed in the meantime, the step fails and is planned again.
            stored_volume
                .into_iter()
                .for_each(|volume| step.unless_changed(volume));
            let found = self.find(&name).cloned();
            let is_new = found.is_none();
            let mut volume = found.unwrap_or_else(|| wire::Volume {
                id: anonymous::inherited_id(self.state, spec, task, &name)
                    .unwrap_or_else(|| derive_volume_id(task, &name)),
                name: name.clone(),
                stack: new_owner(self.state, &spec.stack, &name),
                ..Default::default()
            });
            if volume.node_id.is_empty() {
                volume.node_id = node.to_vec();
                self.placed.insert(name, volume.clone());
            }
            // The task may change the volume, so a move that is in progress must not complete, and it must not expire.
            volume.replacement.clear();
            volume.expires_at = 0;
            ids.push(volume.id.clone());
            if is_new {
                step.create(volume);
            } else if stored_volume.is_some_and(|stored| {
                stored.node_id.is_empty() || !stored.replacement.is_empty() || stored.expires_at != 0
            }) {
                // Every task repeats the write, because the step that first changed the volume may be rejected
                // while this one commits.
                step.replace(volume);
            }
        }
        ids
    }
}

/// Derives a volume's id from its first task. Planning the same task twice thus creates one volume, and the
/// id of a removed volume is never reused.
fn derive_volume_id(task: &wire::Task, name: &str) -> Vec<u8> {
    let digest = Sha256::new()
        .chain_update(b"bulkhead volume 1\0")
        .chain_update(&task.id)
        .chain_update(name)
        .finalize();
    digest[..16].to_vec()
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{
        Availability, Image, Node, NodeStatus, Role, Service, ServiceSpec, ServiceVersion, Task, Transaction,
        Volume, VolumeMount,
    };
    use bulkhead_raft::state::{FEATURE_VERSION, create, replace};
    use prost::Message as _;

    use super::super::{SchedulerCache, explain, plan};
    use super::*;
    use crate::controllers::leader::pack;

    fn commit(state: &mut State, preconditions: Vec<wire::Precondition>, changes: Vec<wire::Change>) {
        let transaction = Transaction {
            feature_version: FEATURE_VERSION,
            preconditions,
            changes,
            ..Default::default()
        };
        let applied = state.apply(state.index() + 1, 1, &transaction.encode_to_vec());
        assert_eq!(
            applied.expect("a supported feature version").outcome.rejection,
            None
        );
    }

    fn worker(id: u8) -> wire::Change {
        let mut node = Node {
            id: vec![id; 16],
            name: format!("n{id}"),
            ..Default::default()
        };
        node.set_role(Role::Worker);
        node.set_status(NodeStatus::Ready);
        node.set_availability(Availability::Active);
        create(node)
    }

    fn mounts(sources: &[&str]) -> Vec<VolumeMount> {
        let mount = |source: &&str| VolumeMount {
            source: (*source).into(),
            path: format!("/{source}"),
            read_only: false,
            no_copy: false,
        };
        sources.iter().map(mount).collect()
    }

    fn spec(sources: &[&str]) -> ServiceSpec {
        ServiceSpec {
            image_id: vec![1; 16],
            volumes: mounts(sources),
            ..Default::default()
        }
    }

    /// Returns a state with two workers and a service with `tasks` pending tasks.
    fn cluster_with_pending_tasks(sources: &[&str], tasks: u8) -> State {
        let mut state = State::default();
        let image = Image {
            id: vec![1; 16],
            name: "web:1".into(),
            ..Default::default()
        };
        let version = ServiceVersion {
            number: 1,
            spec: Some(ServiceSpec {
                name: "shop".into(),
                ..spec(sources)
            }),
            created_at: 0,
        };
        let service = Service {
            id: vec![9; 16],
            versions: vec![version],
            ..Default::default()
        };
        let cluster = wire::Cluster {
            id: vec![0xC1; 16],
            feature_version: FEATURE_VERSION,
            ..Default::default()
        };
        commit(&mut state, vec![], vec![create(cluster)]);
        commit(
            &mut state,
            vec![],
            vec![worker(1), worker(2), create(image), create(service)],
        );
        let task = |slot: u8| {
            let mut task = Task {
                id: vec![slot; 16],
                service_id: vec![9; 16],
                slot: slot.into(),
                spec_version: 1,
                ..Default::default()
            };
            task.set_desired(wire::DesiredState::Running);
            create(task)
        };
        commit(&mut state, vec![], (1..=tasks).map(task).collect());
        state
    }

    /// Runs one scheduling pass and commits it in batches, as the leader does.
    fn run_pass(state: &mut State) {
        let steps = plan(&SchedulerCache::of(state.clone()), 1).steps;
        for batch in pack(steps) {
            commit(state, batch.preconditions, batch.changes);
        }
    }

    fn nodes(state: &State) -> Vec<Option<u8>> {
        state.tasks().map(|task| task.node_id.first().copied()).collect()
    }

    #[test]
    fn next_task_of_a_replica_with_an_anonymous_volume_runs_on_the_same_node() {
        let mut state = cluster_with_pending_tasks(&[""], 1);
        run_pass(&mut state);
        let mut next = Task {
            id: vec![2; 16],
            service_id: vec![9; 16],
            slot: 1,
            attempt: 2,
            spec_version: 1,
            ..Default::default()
        };
        next.set_desired(wire::DesiredState::Running);
        commit(&mut state, vec![], vec![create(next)]);
        run_pass(&mut state);
        assert_eq!(nodes(&state), [Some(1); 2]);
    }

    #[test]
    fn replicas_run_on_one_node_if_they_share_a_volume_but_not_if_each_has_its_own() {
        let mut shared = cluster_with_pending_tasks(&["data"], 4);
        run_pass(&mut shared);
        assert_eq!(nodes(&shared), [Some(1); 4]);
        let volume = shared
            .volumes()
            .next()
            .expect("created with the first task")
            .clone();
        assert!(shared.tasks().all(|task| task.volumes == [volume.id.clone()]));

        let mut per_slot = cluster_with_pending_tasks(&["data-{{.Task.Slot}}", "log-{{.Task.Slot}}"], 2);
        run_pass(&mut per_slot);
        assert_eq!(nodes(&per_slot), [Some(1), Some(2)]);
        let volume_nodes: BTreeMap<&str, u8> = per_slot
            .volumes()
            .map(|volume| (&*volume.name, volume.node_id[0]))
            .collect();
        let expected = [("data-1", 1), ("data-2", 2), ("log-1", 1), ("log-2", 2)];
        assert_eq!(volume_nodes, expected.into());
    }

    #[test]
    fn one_off_task_gets_only_the_shared_volumes() {
        let mut state = cluster_with_pending_tasks(&["own-{{.Task.Slot}}", "data"], 1);
        let one_off = Task {
            slot: 0,
            held_until: 1,
            ..state.tasks().next().expect("a task").clone()
        };
        commit(&mut state, vec![], vec![replace(one_off)]);
        run_pass(&mut state);
        assert_eq!(
            Vec::from_iter(state.volumes().map(|volume| &*volume.name)),
            ["data"]
        );
        assert!(state.tasks().all(|task| task.volumes.len() == 1));
    }

    #[test]
    fn scheduler_assigns_node_to_new_volume_and_keeps_existing_volume_on_its_node() {
        let mut state = cluster_with_pending_tasks(&["data"], 2);
        let volume = |node: Vec<u8>| Volume {
            id: vec![7; 16],
            name: "data".into(),
            node_id: node,
            ..Default::default()
        };
        commit(&mut state, vec![], vec![create(volume(vec![]))]);
        let mut placed = state.clone();
        run_pass(&mut placed);
        assert_eq!(
            placed.volumes().next(),
            placed.volumes().find(|candidate| candidate.node_id == [1; 16])
        );
        commit(&mut state, vec![], vec![replace(volume(vec![2; 16]))]);
        run_pass(&mut state);
        assert_eq!(nodes(&state), [Some(2); 2]);
    }

    #[test]
    fn scheduling_a_task_cancels_an_unfinished_move_of_its_volume_to_another_node() {
        let mut state = cluster_with_pending_tasks(&["data"], 2);
        let volume = Volume {
            id: vec![7; 16],
            name: "data".into(),
            node_id: vec![2; 16],
            replacement: vec![8; 16],
            ..Default::default()
        };
        commit(&mut state, vec![], vec![create(volume)]);
        run_pass(&mut state);
        assert_eq!(nodes(&state), [Some(2); 2]);
        assert!(state.volumes().all(|volume| volume.replacement.is_empty()));
    }

    #[test]
    fn scheduling_a_task_ends_the_expiry_of_its_volume() {
        let mut state = cluster_with_pending_tasks(&["data"], 1);
        let volume = Volume {
            id: vec![7; 16],
            name: "data".into(),
            node_id: vec![2; 16],
            expires_at: 5,
            ..Default::default()
        };
        commit(&mut state, vec![], vec![create(volume)]);
        run_pass(&mut state);
        assert_eq!(state.volumes().next().map(|volume| volume.expires_at), Some(0));
    }

    /// Checks that a task and its volume stay together, although the transactions of a plan are proposed
    /// concurrently and each may be rejected.
    #[test]
    fn task_and_its_volume_get_the_same_node_even_if_scheduling_is_split_across_transactions() {
        let mut state = cluster_with_pending_tasks(&["data"], 3);
        let volume = Volume {
            id: vec![7; 16],
            name: "data".into(),
            ..Default::default()
        };
        commit(&mut state, vec![], vec![create(volume)]);
        let steps = plan(&SchedulerCache::of(state.clone()), 1).steps;
        assert_eq!(steps.len(), 3);
        for step in steps {
            let mut state = state.clone();
            commit(&mut state, step.preconditions, step.changes);
            let volume = state.volumes().next().expect("the volume exists");
            let placed: Vec<&Task> = state.tasks().filter(|task| !task.node_id.is_empty()).collect();
            assert_eq!(placed.len(), 1);
            assert_eq!(placed[0].node_id, volume.node_id);
        }
    }

    #[test]
    fn pending_task_reason_names_the_unavailable_volume() {
        let mut state = cluster_with_pending_tasks(&["data", "other"], 1);
        let volume = |id: u8, name: &str, node: u8, removing: bool| {
            create(Volume {
                id: vec![id; 16],
                name: name.into(),
                node_id: vec![node; 16],
                removing,
                ..Default::default()
            })
        };
        let volumes = vec![
            volume(7, "data", 1, false),
            volume(8, "other", 2, false),
            volume(6, "gone", 5, false),
        ];
        commit(&mut state, vec![], volumes);
        commit(&mut state, vec![], vec![volume(5, "leaves", 1, true)]);
        run_pass(&mut state);
        assert_eq!(nodes(&state), [None]);
        let filter_reasons = &state.tasks().next().expect("one").pending_reasons;
        assert_eq!(
            filter_reasons,
            &["1 node: volume data is on n1", "1 node: volume other is on n2"]
        );
        let cache = SchedulerCache::of(state.clone());
        for (name, why, fits_when_empty) in [
            (
                "gone",
                "volume gone was on a node that is no longer in the cluster",
                false,
            ),
            ("leaves", "volume leaves is being removed", true),
        ] {
            let spec = spec(&[name]);
            let explanation = explain(&cache, &[9; 16], &spec, None).expect("an id");
            assert_eq!(explanation.groups[0].0[0].to_string(), why);
            assert_eq!(explanation.schedulable_when_empty, fits_when_empty, "{name}");
        }
    }

    #[test]
    fn unknown_volume_keeps_a_task_from_an_empty_volume_but_does_not_attract_it() {
        let mut state = cluster_with_pending_tasks(&["data"], 1);
        let mut holder = state.by_id::<Node>(&[2; 16]).expect("a worker").clone();
        holder.unknown_volumes.push(wire::HeldVolume {
            id: vec![7; 16],
            name: "data".into(),
            has_size: false,
        });
        commit(&mut state, vec![], vec![replace(holder)]);
        let volume = |id: u8, node: u8, has_data: bool| {
            create(Volume {
                id: vec![id; 16],
                name: "data".into(),
                node_id: vec![node; 16],
                has_data,
                ..Default::default()
            })
        };
        for (listed, expected) in [
            (None, None),
            (Some(volume(8, 1, false)), None),
            (Some(volume(8, 1, true)), Some(1)),
            (Some(volume(7, 2, true)), Some(2)),
        ] {
            let (mut state, count) = (state.clone(), usize::from(listed.is_some()));
            if let Some(listed) = listed {
                commit(&mut state, vec![], vec![listed]);
            }
            run_pass(&mut state);
            assert_eq!(nodes(&state), [expected]);
            assert_eq!(state.volumes().count(), count);
        }
    }

    #[test]
    fn scheduler_creates_no_volume_for_a_stack_with_a_disk_limit() {
        let mut state = cluster_with_pending_tasks(&[], 1);
        let stack = wire::Stack {
            id: vec![8; 16],
            name: "shop".into(),
            limits: Some(wire::StackLimits {
                disk_bytes: Some(1 << 30),
                ..Default::default()
            }),
            meta: None,
        };
        commit(&mut state, vec![], vec![create(stack)]);
        for (stack, is_blocked) in [("shop", true), ("blog", false)] {
            let spec = ServiceSpec {
                stack: stack.into(),
                ..spec(&["data"])
            };
            let constraints = VolumePlacements::new(&state).constraints(&spec, Some(1));
            assert_eq!(
                constraints.iter().any(|volume| volume.removing),
                is_blocked,
                "{stack}"
            );
        }
    }

    #[test]
    fn task_slot_placeholder_in_a_volume_name_matches_only_digits() {
        let [mount, plain] = &mounts(&["a-{{.Task.Slot}}-z", "a-1-z"])[..] else {
            panic!("two")
        };
        for (name, may) in [
            ("a-1-z", true),
            ("a-12-z", true),
            ("a--z", false),
            ("a-x-z", false),
            ("a-1", false),
        ] {
            assert_eq!(may_use(mount, name), may, "{name}");
        }
        assert!(may_use(plain, "a-1-z") && !may_use(plain, "a-2-z"));
    }
}
