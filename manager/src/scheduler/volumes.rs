//! Places tasks that use volumes. A task runs on the node that holds its volumes, and a new volume is put on
//! the node of its first task.

use std::collections::BTreeMap;

use bulkhead_proto::wire;
use bulkhead_raft::state::State;
use sha2::{Digest as _, Sha256};

use crate::orchestrator::Step;

/// What stands for the replica's number in the name of a volume, as with Docker.
pub(crate) const SLOT: &str = "{{.Task.Slot}}";

/// A volume that decides where a task runs that uses it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Held {
    /// Its name.
    pub(crate) volume: String,
    /// The id of the node that has it; empty where it is to get one that can give it its size.
    pub(crate) node: Vec<u8>,
    /// That node's name; none where the cluster does not have it any more.
    pub(crate) node_name: Option<String>,
    /// It is being removed, and no task gets it any more.
    pub(crate) leaves: bool,
}

/// Whether a replica of a service that mounts this may use the volume of this name.
pub(crate) fn may_use(mount: &wire::VolumeMount, name: &str) -> bool {
    let Some((before, after)) = mount.source.split_once(SLOT) else {
        return mount.source == name;
    };
    let slot = name.strip_prefix(before).and_then(|it| it.strip_suffix(after));
    slot.is_some_and(|it| !it.is_empty() && it.bytes().all(|b| b.is_ascii_digit()))
}

/// Whether a spec mounts a volume that outlives its task.
pub(super) fn has_volumes(spec: &wire::ServiceSpec) -> bool {
    spec.volumes.iter().any(|it| !it.source.is_empty())
}

/// The names of a spec's volumes for one replica, in their order.
fn names(spec: &wire::ServiceSpec, slot: Option<u32>) -> impl Iterator<Item = String> {
    let named = spec.volumes.iter().filter(|it| !it.source.is_empty());
    named.filter_map(move |it| match slot {
        Some(slot) => Some(it.source.replace(SLOT, &slot.to_string())),
        None => Some(it.source.clone()).filter(|name| !name.contains(SLOT)),
    })
}

/// The volumes as one pass sees them: those of the state, and what the pass itself made of them.
pub(super) struct Volumes<'a> {
    state: &'a State,
    placed: BTreeMap<String, wire::Volume>,
}

impl<'a> Volumes<'a> {
    pub(super) fn of(state: &'a State) -> Self {
        let placed = BTreeMap::new();
        Self { state, placed }
    }

    fn find(&self, name: &str) -> Option<&wire::Volume> {
        self.placed.get(name).or_else(|| self.state.named(name))
    }

    /// The volumes that decide where a replica of this spec runs. Without a slot only those that all replicas share.
    pub(super) fn held(&self, spec: &wire::ServiceSpec, slot: Option<u32>) -> Vec<Held> {
        let found = names(spec, slot).filter_map(|name| self.find(&name));
        let somewhere = found.filter(|it| it.removing || !it.node_id.is_empty() || it.size_bytes > 0);
        let held = somewhere.map(|volume| {
            let node = self.state.by_id::<wire::Node>(&volume.node_id);
            Held {
                volume: volume.name.clone(),
                node: volume.node_id.clone(),
                node_name: node.map(|node| node.name.clone()),
                leaves: volume.removing,
            }
        });
        held.collect()
    }

    /// Gives the volumes of a task the node that was chosen for it, making those that there are not, and answers their ids.
    pub(super) fn place(
        &mut self,
        spec: &wire::ServiceSpec,
        task: &wire::Task,
        node: &[u8],
        step: &mut Step,
    ) -> Vec<Vec<u8>> {
        let mut ids = Vec::new();
        for name in names(spec, Some(task.slot)) {
            let known = self.state.named::<wire::Volume>(&name);
            // What was planned for it as it was is planned again, should somebody remove it meanwhile.
            known.into_iter().for_each(|volume| step.unless_changed(volume));
            let found = self.find(&name).cloned();
            let is_new = found.is_none();
            let mut volume = found.unwrap_or_else(|| wire::Volume {
                id: id(task, &name),
                name: name.clone(),
                ..Default::default()
            });
            if volume.node_id.is_empty() {
                volume.node_id = node.to_vec();
                self.placed.insert(name, volume.clone());
            }
            ids.push(volume.id.clone());
            if is_new {
                step.create(volume);
            } else if known.is_some_and(|it| it.node_id.is_empty()) {
                // Said again by each task: the step that gave it its node may be refused, and this one not.
                step.replace(volume);
            }
        }
        ids
    }
}

/// The id follows from the first task, so that two plans of the same make one volume, and one that was removed never comes back.
fn id(task: &wire::Task, name: &str) -> Vec<u8> {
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
    use bulkhead_raft::state::{LEVEL, create, replace};
    use prost::Message as _;

    use super::super::{Board, explain, plan};
    use super::*;
    use crate::leader::pack;

    fn commit(state: &mut State, preconditions: Vec<wire::Precondition>, changes: Vec<wire::Change>) {
        let transaction = Transaction {
            level: LEVEL,
            preconditions,
            changes,
            ..Default::default()
        };
        let applied = state.apply(state.index() + 1, 1, &transaction.encode_to_vec());
        assert_eq!(applied.expect("a known level").outcome.rejection, None);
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

    /// Two workers, and a service with as many tasks, all to be placed.
    fn world(sources: &[&str], tasks: u8) -> State {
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
            level: LEVEL,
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

    /// Places what can be placed, as a leader does.
    fn pass(state: &mut State) {
        let steps = plan(&Board::of(state.clone()), 1).steps;
        for batch in pack(steps) {
            commit(state, batch.preconditions, batch.changes);
        }
    }

    fn nodes(state: &State) -> Vec<Option<u8>> {
        state.tasks().map(|it| it.node_id.first().copied()).collect()
    }

    #[test]
    fn replicas_go_where_their_volume_is_or_each_has_its_own() {
        let mut shared = world(&["data"], 4);
        pass(&mut shared);
        assert_eq!(nodes(&shared), [Some(1); 4]);
        let volume = shared.volumes().next().expect("made with the first").clone();
        assert!(shared.tasks().all(|it| it.volumes == [volume.id.clone()]));

        let mut own = world(&["data-{{.Task.Slot}}", "log-{{.Task.Slot}}"], 2);
        pass(&mut own);
        assert_eq!(nodes(&own), [Some(1), Some(2)]);
        let places: BTreeMap<&str, u8> = own.volumes().map(|it| (&*it.name, it.node_id[0])).collect();
        let expected = [("data-1", 1), ("data-2", 2), ("log-1", 1), ("log-2", 2)];
        assert_eq!(places, expected.into());
    }

    #[test]
    fn a_volume_without_a_node_gets_one_and_keeps_it() {
        let mut state = world(&["data"], 2);
        let volume = |node: Vec<u8>| Volume {
            id: vec![7; 16],
            name: "data".into(),
            node_id: node,
            ..Default::default()
        };
        commit(&mut state, vec![], vec![create(volume(vec![]))]);
        let mut placed = state.clone();
        pass(&mut placed);
        assert_eq!(
            placed.volumes().next(),
            placed.volumes().find(|it| it.node_id == [1; 16])
        );
        commit(&mut state, vec![], vec![replace(volume(vec![2; 16]))]);
        pass(&mut state);
        assert_eq!(nodes(&state), [Some(2); 2]);
    }

    /// The transactions of a plan are under way at once, and each may be refused.
    #[test]
    fn a_task_is_never_on_another_node_than_its_volume_whichever_step_is_committed() {
        let mut state = world(&["data"], 3);
        let volume = Volume {
            id: vec![7; 16],
            name: "data".into(),
            ..Default::default()
        };
        commit(&mut state, vec![], vec![create(volume)]);
        let steps = plan(&Board::of(state.clone()), 1).steps;
        assert_eq!(steps.len(), 3);
        for step in steps {
            let mut state = state.clone();
            commit(&mut state, step.preconditions, step.changes);
            let volume = state.volumes().next().expect("it was made");
            let placed: Vec<&Task> = state.tasks().filter(|it| !it.node_id.is_empty()).collect();
            assert_eq!(placed.len(), 1);
            assert_eq!(placed[0].node_id, volume.node_id);
        }
    }

    #[test]
    fn what_cannot_be_reached_is_named() {
        let mut state = world(&["data", "other"], 1);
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
        pass(&mut state);
        assert_eq!(nodes(&state), [None]);
        let refusals = &state.tasks().next().expect("one").refusals;
        assert_eq!(
            refusals,
            &["1 node: volume data is on n1", "1 node: volume other is on n2"]
        );
        let board = Board::of(state.clone());
        for (name, why, ever) in [
            (
                "gone",
                "volume gone was on a node that is no longer in the cluster",
                false,
            ),
            ("leaves", "volume leaves is being removed", true),
        ] {
            let spec = spec(&[name]);
            let told = explain(&board, &[9; 16], &spec, None).expect("an id");
            assert_eq!(told.groups[0].0[0].to_string(), why);
            assert_eq!(told.ever, ever, "{name}");
        }
    }

    #[test]
    fn a_name_for_each_replica_means_theirs_alone() {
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
