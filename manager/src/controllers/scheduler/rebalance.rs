//! Finds tasks that should move to another node, for example after nodes have rejoined. These tasks move only on
//! request, because every move is a restart. The leader itself makes only the moves of [`super::crowding`].

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::restart::can_overlap_when_moved;
use bulkhead_proto::wire::{DesiredState, Service, ServiceSpec, Task};
use bulkhead_raft::state::{State, current_spec};

use super::cache::{SchedulerCache, id};
use super::filter::{PlacementRequest, fits};
use super::reservations::{NodeIndex, UncommittedReservations};
use super::volumes::has_volumes;

/// Maximum number of tasks that one rebalancing plan moves.
const MAX_MOVES: usize = 1_000;

/// A task to move, and its expected destination.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct PlannedTaskMove<'a> {
    /// The task in its current state.
    pub(crate) task: &'a Task,
    /// The name of the node to which the scheduler would move the task in the current cluster state.
    pub(crate) to: String,
}

/// Plans to move tasks of `services` from heavily loaded nodes to suitable nodes that run fewer tasks.
///
/// Every move strictly improves the balance of a service's replicas or, failing that, of the nodes' loads.
/// Planning again after the moves therefore yields no further move.
///
/// Tasks with volumes never move, and neither do the tasks of services that are bin-packed or spread over
/// labels, because other rules determine their nodes. Tasks that run to completion, which would start over,
/// and tasks of an outdated spec do not move either.
pub(crate) fn plan<'a>(
    cache: &'a SchedulerCache,
    services: impl Iterator<Item = &'a Service>,
    now_ms: i64,
) -> Vec<PlannedTaskMove<'a>> {
    let mut reservations = UncommittedReservations::of(&cache.nodes);
    let node_indexes = reservations.all();
    let mut moved_away = BTreeMap::new();
    let mut moves = Vec::new();
    for service in services {
        moves.extend(plan_for_service(
            cache,
            service,
            &mut reservations,
            &node_indexes,
            &mut moved_away,
            now_ms,
        ));
        if moves.len() >= MAX_MOVES {
            moves.truncate(MAX_MOVES);
            break;
        }
    }
    moves
}

/// Returns whether the tasks of a spec may move for the sake of balance.
pub(super) fn can_rebalance(state: &State, spec: &ServiceSpec) -> bool {
    let has_placement_strategy = spec.global || spec.pack || !spec.spread.is_empty();
    !has_placement_strategy && can_overlap_when_moved(spec) && !has_volumes(state, spec)
}

fn plan_for_service<'a>(
    cache: &'a SchedulerCache,
    service: &'a Service,
    reservations: &mut UncommittedReservations<'_>,
    node_indexes: &[NodeIndex],
    moved_away: &mut BTreeMap<NodeIndex, u64>,
    now_ms: i64,
) -> Vec<PlannedTaskMove<'a>> {
    let movable =
        current_spec(service).filter(|spec| !service.removing && can_rebalance(cache.state(), spec));
    let request = movable.and_then(|spec| PlacementRequest::new(cache.state(), &service.id, spec));
    let Some(request) = request else {
        return Vec::new();
    };
    let number = service.versions.last().map(|version| version.number);
    let is_movable = |task: &&Task| {
        let is_new = Some(task.spec_version) == number && !task.is_one_off();
        is_new && task.is_live() && task.desired() == DesiredState::Running && task.eviction_reason.is_empty()
    };
    let mut tasks_by_node: BTreeMap<NodeIndex, Vec<&Task>> = BTreeMap::new();
    for task in cache.state().users_of::<Task>(service).filter(is_movable) {
        if let Some(node_index) = id(&task.node_id).and_then(|node| reservations.find(node)) {
            tasks_by_node.entry(node_index).or_default().push(task);
        }
    }
    // Skip nodes on which the service keeps failing: the scheduler avoids them while it has alternatives.
    let known = reservations
        .ranks_of_used_nodes(request.service, now_ms)
        .into_iter();
    let mut excluded: BTreeSet<NodeIndex> = known.filter(|node| node.fails).map(|node| node.index).collect();
    let mut moves = Vec::new();
    while moves.len() < MAX_MOVES {
        let load = |node_index: NodeIndex, reservations: &UncommittedReservations<'_>| {
            reservations.node_info(node_index).tasks - moved_away.get(&node_index).copied().unwrap_or(0)
        };
        let replica_count = |node_index: NodeIndex, tasks_by_node: &BTreeMap<NodeIndex, Vec<&Task>>| {
            tasks_by_node.get(&node_index).map_or(0, Vec::len)
        };
        let rank = |node_index: &NodeIndex| {
            (
                replica_count(*node_index, &tasks_by_node),
                load(*node_index, reservations),
                *node_index,
            )
        };
        let from = tasks_by_node
            .keys()
            .copied()
            .filter(|node_index| replica_count(*node_index, &tasks_by_node) > 0);
        let free = node_indexes
            .iter()
            .copied()
            .filter(|node_index| !excluded.contains(node_index));
        let (Some(from), Some(to)) = (from.max_by_key(&rank), free.min_by_key(&rank)) else {
            break;
        };
        let replicas = replica_count(from, &tasks_by_node).saturating_sub(replica_count(to, &tasks_by_node));
        let is_better =
            replicas > 1 || (replicas == 1 && load(from, reservations) > load(to, reservations) + 1);
        if !is_better {
            break;
        }
        if !fits(reservations.node_info(to), &request, &mut BTreeMap::new()) {
            excluded.insert(to);
            continue;
        }
        let Some(task) = tasks_by_node.get_mut(&from).and_then(Vec::pop) else {
            break;
        };
        let name = reservations.node_info(to).node().name.clone();
        reservations.place(to, request.service, request.spec);
        *moved_away.entry(from).or_default() += 1;
        tasks_by_node.entry(to).or_default().insert(0, task);
        moves.push(PlannedTaskMove { task, to: name });
    }
    // A task that was moved more than once is reported once, with its final node.
    let mut last: BTreeMap<&[u8], PlannedTaskMove<'a>> = BTreeMap::new();
    last.extend(moves.into_iter().map(|planned| (&planned.task.id[..], planned)));
    last.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::super::tests::{ClusterFixture, node, pending, service};
    use super::*;
    use bulkhead_proto::wire::{RestartPolicy, ServiceVersion};

    fn moves(nodes: u8, assigned_nodes: &[u8]) -> Vec<(u32, String)> {
        moves_of(nodes, assigned_nodes, service(9, 300, &[]))
    }

    fn moves_of(nodes: u8, assigned_nodes: &[u8], service: Service) -> Vec<(u32, String)> {
        let tasks = (1..).zip(assigned_nodes).map(|(slot, node_number)| Task {
            node_id: vec![*node_number; 16],
            ..pending(9, slot)
        });
        let cluster = ClusterFixture {
            nodes: (1..=nodes).map(|id| node(id, 1_000)).collect(),
            services: vec![service],
            tasks: tasks.collect(),
        };
        let cache = cluster.cache();
        let moves = plan(&cache, cache.state().services(), 0);
        moves
            .into_iter()
            .map(|planned| (planned.task.slot, planned.to))
            .collect()
    }

    #[test]
    fn rebalance_moves_replicas_only_if_node_balance_improves() {
        assert_eq!(moves(2, &[1, 1, 1]), [(3, "n2".to_owned())]);
        assert_eq!(moves(2, &[1, 1, 2]), []);
        assert_eq!(moves(3, &[1, 1, 1]).len(), 2);
        assert_eq!(moves(1, &[1, 1, 1]), []);
        assert_eq!(moves(3, &[1, 2, 3]), []);
    }

    #[test]
    fn rebalance_skips_one_off_tasks_and_tasks_with_an_outdated_spec() {
        let mut once = service(9, 300, &[]);
        once.versions[0].spec.as_mut().expect("a spec").restart = Some(RestartPolicy {
            once: true,
            ..Default::default()
        });
        assert_eq!(moves_of(2, &[1, 1, 1], once), []);
        let mut newer = service(9, 300, &[]);
        let next = newer.versions[0].clone();
        newer.versions.push(ServiceVersion { number: 2, ..next });
        assert_eq!(moves_of(2, &[1, 1, 1], newer), []);
    }
}
