//! Builds the planner's input from the cluster state and the Raft membership.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use bulkhead_groups::{ClusterSnapshot, ManagerSnapshot, NodeSnapshot, VolumeSnapshot};
use bulkhead_proto::wire::{
    Availability, Cluster, Group, Instance, InstancePhase, Kind, Node, Service, Task, Volume, VolumeMove,
};
use bulkhead_raft::RaftMembership;
use bulkhead_raft::state::{ObjectKey, State, current_spec};
use bulkhead_trust::TrustLevel;

use crate::controllers::key_ring_renewal;
use crate::controllers::scheduler::volume_room::WorkerCapacity;
use crate::controllers::scheduler::{PlacementRequest, may_use};
use crate::volumes::{anonymous, replicated, unknown};
use crate::workers::execs::definition_that_allows_writes;
use crate::{stack_limits, trust};

/// Returns the planner's view of the cluster. Only the leader's `raft` tells which managers are reachable.
pub(super) fn build(state: &State, raft: &RaftMembership) -> ClusterSnapshot {
    let desired_voters = state
        .cluster()
        .iter()
        .flat_map(|cluster| cluster.desired_voters.clone())
        .collect::<BTreeSet<u64>>();
    let nodes = state
        .nodes()
        .filter(|node| node.role().runs_tasks() || node.role().is_raft_member());
    ClusterSnapshot {
        groups: state.all::<Group>().cloned().collect(),
        instances: state
            .all::<Instance>()
            .map(|instance| describe_instance(state, instance))
            .collect(),
        nodes: nodes
            .map(|node| (node.id.clone(), describe_node(state, raft, node)))
            .collect(),
        volumes: describe_volumes(state),
        unreported_instances: state
            .all::<Instance>()
            .filter(|instance| unknown::is_unreported(state, instance))
            .map(|instance| instance.id.clone())
            .collect(),
        is_rotating_keys: key_ring_renewal::is_rotating(state),
        is_changing_voters: raft.joint || raft.voters != desired_voters,
        ..Default::default()
    }
}

/// Returns the ids of the worker instances of which the only manager cannot know that the state lists all their volumes. It may
/// have been rolled back at any time, so only an open session vouches for a worker.
///
/// The connection of its provider vouches for a machine that has not joined, if the feature version can store the lack of it.
/// That connection has ended if the machine is older than the manager's start at `index_at_start`.
pub(super) fn unvouched_instances(
    state: &State,
    index_at_start: Option<u64>,
    has_session: impl Fn(&Node) -> bool,
) -> Vec<Vec<u8>> {
    let is_unvouched = |instance: &&Instance| {
        if !instance.worker_id().is_empty() {
            return state
                .by_id::<Node>(instance.worker_id())
                .is_some_and(|node| !has_session(node));
        }
        let created_index = instance.meta.as_ref().map_or(0, |meta| meta.created_index);
        !unknown::is_enabled(state) || index_at_start.is_some_and(|index| created_index <= index)
    };
    let workers = state
        .all::<Instance>()
        .filter(|instance| instance.has_worker() && instance.phase() != InstancePhase::Destroying);
    workers
        .filter(is_unvouched)
        .map(|instance| instance.id.clone())
        .collect()
}

/// Returns the instance with the manager that runs on its machine now. A restore there creates a new one.
fn describe_instance(state: &State, instance: &Instance) -> Instance {
    let mut instance = instance.clone();
    let worker = state.by_id::<Node>(&instance.worker_node_id);
    if let Some(worker) = worker.filter(|worker| !worker.companion_id.is_empty()) {
        instance.node_id.clone_from(&worker.companion_id);
    }
    instance
}

fn describe_node(state: &State, raft: &RaftMembership, node: &Node) -> NodeSnapshot {
    let cluster = state.cluster().filter(|_| node.role().is_raft_member());
    NodeSnapshot {
        name: node.name.clone(),
        status: node.status(),
        status_since: node.status_since,
        availability: node.availability(),
        is_quarantined: node.quarantined_at != 0,
        os: node
            .description
            .as_ref()
            .and_then(|description| description.os.clone()),
        has_tasks: state.users_of::<Task>(node).any(Task::is_live),
        manager: cluster.map(|cluster| describe_manager(cluster, raft, node)),
    }
}

fn describe_manager(cluster: &Cluster, raft: &RaftMembership, node: &Node) -> ManagerSnapshot {
    let mut envelopes = cluster
        .key_ring
        .last()
        .into_iter()
        .flat_map(|epoch| &epoch.envelopes);
    ManagerSnapshot {
        is_voter: raft.voters.contains(&node.member_id),
        is_reachable: raft.alive.contains(&node.member_id),
        is_leader: raft.leader == Some(node.member_id),
        // A manager proves once that its envelope key works. Later epochs are encrypted to the same key.
        can_decrypt: node.decrypted_epoch != 0 && envelopes.any(|envelope| envelope.node_id == node.id),
        is_leaving: node.availability() == Availability::Drain
            && !cluster.desired_voters.contains(&node.member_id),
    }
}

fn describe_volumes(state: &State) -> Vec<VolumeSnapshot> {
    let nodes = state.all::<Instance>().filter_map(|instance| {
        Some((
            instance.worker_id(),
            ObjectKey::parse(Kind::Node, instance.worker_id())?,
        ))
    });
    // The workers enforce the policy. If it cannot be read here, the move reports their denial.
    let requires_definitions = LazyCell::new(
        || matches!(trust::stored_policy(state), Ok(Some(policy)) if policy.level >= TrustLevel::Services),
    );
    let (capacity, mut full_by_source) = (WorkerCapacity::of(state), BTreeMap::new());
    let mut rejected_by_service = BTreeMap::new();
    let specs = state.services().filter_map(current_spec);
    let unnamed = Vec::from_iter(specs.flat_map(|spec| anonymous::mounts(state, spec)));
    let mut snapshots = Vec::new();
    let copies = nodes.flat_map(|(id, node)| state.users::<Volume>(node).map(move |volume| (id, volume)));
    for (node_id, volume) in copies.filter(|(id, volume)| replicated::needs_node(state, volume, id)) {
        if volume.replication.is_some() {
            snapshots.push(describe_copy(state, volume, node_id));
            continue;
        }
        let lacks_sizes = |node: &&Node| node.description.as_ref().is_some_and(|host| host.no_volume_size);
        // The move would be refused, so a drain would stop the services for nothing.
        let source_is_lossy = state
            .by_id::<Node>(&volume.node_id)
            .is_some_and(Node::makes_lossy_copies);
        let lossy = state
            .nodes()
            .filter(|node| source_is_lossy || node.makes_lossy_copies());
        let mut unsuitable_nodes: BTreeSet<_> = lossy.map(|node| node.id.clone()).collect();
        if volume.size_bytes > 0 {
            unsuitable_nodes.extend(state.nodes().filter(lacks_sizes).map(|node| node.id.clone()));
        }
        if !volume.stack.is_empty() {
            let is_forbidden = |node: &&Node| stack_limits::check_node(state, &volume.stack, node).is_some();
            unsuitable_nodes.extend(state.nodes().filter(is_forbidden).map(|node| node.id.clone()));
        }
        for service_id in services_of(state, volume) {
            let rejected = rejected_by_service.entry(service_id);
            let rejected = rejected.or_insert_with(|| rejected_nodes(state, service_id));
            unsuitable_nodes.extend(rejected.iter().cloned());
        }
        let full = full_by_source
            .entry(node_id)
            .or_insert_with(|| full_nodes(state, &capacity, node_id));
        unsuitable_nodes.extend(full.iter().cloned());
        snapshots.push(VolumeSnapshot {
            id: volume.id.clone(),
            name: volume.name.clone(),
            node_id: volume.node_id.clone(),
            is_temporary: volume.removing || !volume.replaces.is_empty(),
            pending_move: volume.r#move.clone().filter(VolumeMove::is_active),
            unsuitable_nodes,
            is_import_denied: *requires_definitions
                && definition_that_allows_writes(state, &volume.name).is_empty(),
            is_anonymous: unnamed.iter().any(|mount| may_use(mount, &volume.name)),
            ..VolumeSnapshot::default()
        });
    }
    snapshots.extend(anonymous::all_unrecorded(state).map(|volume| VolumeSnapshot {
        id: volume.id,
        name: volume.name,
        node_id: volume.node_id,
        is_anonymous: true,
        ..VolumeSnapshot::default()
    }));
    for node in state
        .all::<Instance>()
        .filter_map(|instance| state.by_id::<Node>(instance.worker_id()))
    {
        snapshots.extend(unknown::of_node(state, node).map(|volume| VolumeSnapshot {
            id: volume.id.clone(),
            name: volume.name.clone(),
            node_id: node.id.clone(),
            is_unknown: true,
            ..VolumeSnapshot::default()
        }));
    }
    snapshots
}

/// Returns the workers that have no room for the volumes that would move from the node `source_id`, or for their tasks.
fn full_nodes<'a>(state: &'a State, capacity: &WorkerCapacity<'a>, source_id: &[u8]) -> Vec<Vec<u8>> {
    let source = state.by_id::<Node>(source_id);
    let volumes = source.into_iter().flat_map(|node| state.users_of::<Volume>(node));
    let mut full = capacity.nodes_without_room(
        volumes.filter(|volume| volume.replication.is_none() && volume.node_id == source_id),
    );
    full.extend(
        state
            .nodes()
            .filter(|node| node.disk_low_since != 0)
            .map(|node| node.id.clone()),
    );
    full
}

/// Describes the copy of a replicated volume on the node with this id.
fn describe_copy(state: &State, volume: &Volume, node_id: &[u8]) -> VolumeSnapshot {
    let peer = if volume.node_id == node_id {
        replicated::secondary_id(volume)
    } else {
        volume.node_id.as_slice()
    };
    let services = replicated::deciding_services(state, volume);
    let unsuitable = state
        .nodes()
        .filter(|node| node.id == peer || replicated::obstacle(state, volume, &services, node).is_some());
    VolumeSnapshot {
        id: volume.id.clone(),
        name: volume.name.clone(),
        node_id: node_id.to_vec(),
        is_temporary: volume.removing,
        unsuitable_nodes: unsuitable.map(|node| node.id.clone()).collect(),
        is_replicated: true,
        ..VolumeSnapshot::default()
    }
}

/// Returns the ids of the services that mount a volume. A service counts even if it has no tasks.
fn services_of<'a>(state: &'a State, volume: &'a Volume) -> BTreeSet<&'a [u8]> {
    let mounts_volume = |service: &&Service| {
        let spec = current_spec(service).filter(|spec| !service.removing && spec.backup.is_none());
        spec.is_some_and(|spec| spec.volumes.iter().any(|mount| may_use(mount, &volume.name)))
    };
    let mounting = state.services().filter(mounts_volume);
    state
        .users_of::<Task>(volume)
        .filter(|task| task.backup.is_none())
        .map(|task| task.service_id.as_slice())
        .chain(mounting.map(|service| service.id.as_slice()))
        .collect()
}

/// Returns the nodes that cannot run a service, regardless of their load.
fn rejected_nodes(state: &State, service_id: &[u8]) -> Vec<Vec<u8>> {
    let spec = state.by_id::<Service>(service_id).and_then(current_spec);
    let Some(request) = spec.and_then(|spec| PlacementRequest::new(state, service_id, spec)) else {
        return Vec::new();
    };
    state
        .nodes()
        .filter(|node| !request.suits(node))
        .map(|node| node.id.clone())
        .collect()
}
