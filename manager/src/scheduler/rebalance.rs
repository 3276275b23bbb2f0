//! Finds tasks that would be better on another node, as after nodes came back. Tasks move only on request, since every move is a restart.

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::wire::{DesiredState, Service, Task};
use bulkhead_raft::state::newest;

use super::board::{Board, id};
use super::draft::{Draft, Seat};
use super::filter::{Request, fits};
use super::volumes::has_volumes;
use crate::orchestrator::goes_on_elsewhere;

/// Moves that one plan has.
const MOVES: usize = 1_000;

/// A task, and the node that would take it.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Move<'a> {
    /// As it is now.
    pub(crate) task: &'a Task,
    /// The other node's name, as things stand.
    pub(crate) to: String,
}

/// The tasks of these services that have others beside them while a node that fits has fewer.
///
/// A move brings a service's replicas, or else the nodes' loads, nearer to each other by more than it takes them apart, so a second plan after the first finds
/// nothing. Tasks stay that are on one node for a reason: volumes, filling nodes up, or spreading over labels, which has an order of its own. So does
/// work that ends, which would begin again, and what is not of its service's newest spec.
pub(crate) fn plan<'a>(
    board: &'a Board,
    services: impl Iterator<Item = &'a Service>,
    now_ms: i64,
) -> Vec<Move<'a>> {
    let mut draft = Draft::of(&board.rooms);
    let seats = draft.all();
    let mut left = BTreeMap::new();
    let mut moves = Vec::new();
    for service in services {
        moves.extend(of_service(board, service, &mut draft, &seats, &mut left, now_ms));
        if moves.len() >= MOVES {
            moves.truncate(MOVES);
            break;
        }
    }
    moves
}

fn of_service<'a>(
    board: &'a Board,
    service: &'a Service,
    draft: &mut Draft<'_>,
    seats: &[Seat],
    left: &mut BTreeMap<Seat, u64>,
    now_ms: i64,
) -> Vec<Move<'a>> {
    let movable = newest(service).filter(|spec| {
        let is_tied = spec.global || spec.pack || !spec.spread.is_empty();
        !is_tied && !service.removing && goes_on_elsewhere(spec) && !has_volumes(spec)
    });
    let request = movable.and_then(|spec| Request::new(board.state(), &service.id, spec));
    let Some(request) = request else {
        return Vec::new();
    };
    let number = service.versions.last().map(|it| it.number);
    let stays = |task: &&Task| {
        let is_new = Some(task.spec_version) == number;
        is_new && task.is_live() && task.desired() == DesiredState::Running && task.leaves.is_empty()
    };
    let mut here: BTreeMap<Seat, Vec<&Task>> = BTreeMap::new();
    for task in board.state().users_of::<Task>(service).filter(stays) {
        if let Some(seat) = id(&task.node_id).and_then(|node| draft.find(node)) {
            here.entry(seat).or_default().push(task);
        }
    }
    // Nobody new is sent there while there are others.
    let known = draft.known(request.service, now_ms).into_iter();
    let mut full: BTreeSet<Seat> = known.filter(|it| it.fails).map(|it| it.seat).collect();
    let mut moves = Vec::new();
    while moves.len() < MOVES {
        let load =
            |seat: Seat, draft: &Draft<'_>| draft.room(seat).tasks - left.get(&seat).copied().unwrap_or(0);
        let crowd = |seat: Seat, here: &BTreeMap<Seat, Vec<&Task>>| here.get(&seat).map_or(0, Vec::len);
        let rank = |seat: &Seat| (crowd(*seat, &here), load(*seat, draft), *seat);
        let from = here.keys().copied().filter(|seat| crowd(*seat, &here) > 0);
        let free = seats.iter().copied().filter(|seat| !full.contains(seat));
        let (Some(from), Some(to)) = (from.max_by_key(&rank), free.min_by_key(&rank)) else {
            break;
        };
        let replicas = crowd(from, &here).saturating_sub(crowd(to, &here));
        let is_better = replicas > 1 || (replicas == 1 && load(from, draft) > load(to, draft) + 1);
        if !is_better {
            break;
        }
        if !fits(draft.room(to), &request, &mut BTreeMap::new()) {
            full.insert(to);
            continue;
        }
        let Some(task) = here.get_mut(&from).and_then(Vec::pop) else {
            break;
        };
        let name = draft.room(to).node().name.clone();
        draft.place(to, request.service, request.spec);
        *left.entry(from).or_default() += 1;
        here.entry(to).or_default().insert(0, task);
        moves.push(Move { task, to: name });
    }
    // One that was moved on the way is told of once, with where it ends.
    let mut last: BTreeMap<&[u8], Move<'a>> = BTreeMap::new();
    last.extend(moves.into_iter().map(|it| (&it.task.id[..], it)));
    last.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::super::tests::{World, node, pending, service};
    use super::*;
    use bulkhead_proto::wire::{RestartPolicy, ServiceVersion};

    fn moves(nodes: u8, places: &[u8]) -> Vec<(u32, String)> {
        moves_of(nodes, places, service(9, 300, &[]))
    }

    fn moves_of(nodes: u8, places: &[u8], service: Service) -> Vec<(u32, String)> {
        let tasks = (1..).zip(places).map(|(slot, place)| Task {
            node_id: vec![*place; 16],
            ..pending(9, slot)
        });
        let world = World {
            nodes: (1..=nodes).map(|id| node(id, 1_000)).collect(),
            services: vec![service],
            tasks: tasks.collect(),
        };
        let board = world.board();
        let moves = plan(&board, board.state().services(), 0);
        moves.into_iter().map(|it| (it.task.slot, it.to)).collect()
    }

    #[test]
    fn replicas_move_to_where_there_are_fewer_and_not_for_nothing() {
        assert_eq!(moves(2, &[1, 1, 1]), [(3, "n2".to_owned())]);
        assert_eq!(moves(2, &[1, 1, 2]), []);
        assert_eq!(moves(3, &[1, 1, 1]).len(), 2);
        assert_eq!(moves(1, &[1, 1, 1]), []);
        assert_eq!(moves(3, &[1, 2, 3]), []);
    }

    #[test]
    fn work_that_ends_and_older_specs_stay_where_they_are() {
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
