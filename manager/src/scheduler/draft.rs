//! The free resources of the nodes during one pass: those on the board, less what the pass itself has placed.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, btree_map};

use bulkhead_proto::wire::ServiceSpec;

use super::room::{Count, Id, Load, Room};
use super::rooms::Rooms;

/// The board does not know of a placement before it is committed. So a pass has rooms of its own where it places something: what that
/// costs follows from how much it places, and not from how many nodes there are.
#[derive(Debug)]
pub(super) struct Draft<'a> {
    board: &'a Rooms,
    /// Those of the board that were not looked at, the least loaded first.
    rest: btree_map::Iter<'a, Load, Room>,
    workers: Vec<(Id, Cow<'a, Room>)>,
    /// The first workers, as many as it has.
    by_id: BTreeMap<Id, Seat>,
    /// Workers that were looked at, by their load as it is now.
    seen: BinaryHeap<Reverse<(Load, Seat)>>,
    /// Those that were given out since the last [`Draft::restart`].
    out: Vec<Seat>,
    /// Where the pass placed tasks of a service.
    placed: BTreeSet<(Id, Seat)>,
}

/// Which worker of a draft.
pub(super) type Seat = usize;

impl<'a> Draft<'a> {
    /// With nothing placed yet.
    pub(super) fn of(board: &'a Rooms) -> Self {
        Self {
            board,
            rest: board.by_load(),
            workers: Vec::new(),
            by_id: BTreeMap::new(),
            seen: BinaryHeap::new(),
            out: Vec::new(),
            placed: BTreeSet::new(),
        }
    }

    /// Every worker is given out again by [`Draft::least_loaded`].
    pub(super) fn restart(&mut self) {
        for seat in std::mem::take(&mut self.out) {
            self.seen.push(Reverse((self.load(seat), seat)));
        }
    }

    /// The worker with the fewest tasks of those that were not given out; of those alike the one with the smaller id.
    pub(super) fn least_loaded(&mut self) -> Option<Seat> {
        let seat = loop {
            let rest = self.next_of_rest();
            let seen = self.seen.peek().map(|Reverse(seen)| *seen);
            match (seen, rest) {
                (Some((load, seat)), rest) if rest.is_none_or(|(next, _)| load < *next) => {
                    self.seen.pop();
                    let now = self.load(seat);
                    if now == load {
                        break seat;
                    }
                    // It was given a task that only it could take.
                    self.seen.push(Reverse((now, seat)));
                }
                (_, rest) => {
                    let ((_, id), room) = rest?;
                    self.rest.next();
                    break self.look_at(*id, room);
                }
            }
        };
        self.out.push(seat);
        Some(seat)
    }

    fn next_of_rest(&mut self) -> Option<(&'a Load, &'a Room)> {
        loop {
            let next = self.rest.clone().next()?;
            if next.1.worker.is_some() && !self.by_id.contains_key(&next.0.1) {
                return Some(next);
            }
            self.rest.next();
        }
    }

    fn look_at(&mut self, id: Id, room: &'a Room) -> Seat {
        self.workers.push((id, Cow::Borrowed(room)));
        self.workers.len() - 1
    }

    /// The worker of this id.
    pub(super) fn find(&mut self, id: Id) -> Option<Seat> {
        let new = self.workers.iter().enumerate().skip(self.by_id.len());
        self.by_id.extend(new.map(|(seat, (id, _))| (*id, seat)));
        if let Some(seat) = self.by_id.get(&id) {
            return Some(*seat);
        }
        let room = self.board.room(id).filter(|it| it.worker.is_some())?;
        let seat = self.look_at(id, room);
        self.by_id.insert(id, seat);
        self.seen.push(Reverse((self.load(seat), seat)));
        Some(seat)
    }

    /// Counts a task that was given a node.
    pub(super) fn place(&mut self, seat: Seat, service: Id, spec: &ServiceSpec) {
        self.workers[seat].1.to_mut().count(service, spec, Count::In);
        self.placed.insert((service, seat));
    }

    /// Every worker, by id.
    pub(super) fn all(&mut self) -> Vec<Seat> {
        while self.least_loaded().is_some() {}
        let mut seats: Vec<Seat> = (0..self.workers.len()).collect();
        seats.sort_unstable_by_key(|seat| self.id(*seat));
        seats
    }

    /// The rooms of all workers, by id.
    pub(super) fn rooms(&mut self) -> Vec<&Room> {
        let seats = self.all().into_iter();
        seats.map(|seat| self.room(seat)).collect()
    }

    /// A worker as it is now.
    pub(super) fn room(&self, seat: Seat) -> &Room {
        &self.workers[seat].1
    }

    /// The id of a worker.
    pub(super) fn id(&self, seat: Seat) -> Id {
        self.workers[seat].0
    }

    fn load(&self, seat: Seat) -> Load {
        (self.room(seat).tasks, self.id(seat))
    }

    /// The workers that are not like any other to a service, because it has replicas there or keeps failing there.
    pub(super) fn known(&mut self, service: Id, now_ms: i64) -> Vec<Rank> {
        let known = self.board.known(service);
        let mut seats: BTreeSet<Seat> = known.filter_map(|node| self.find(node)).collect();
        let placed = self.placed.range((service, Seat::MIN)..=(service, Seat::MAX));
        seats.extend(placed.map(|(_, seat)| *seat));
        let ranks = seats.into_iter().map(|seat| self.rank(seat, service, now_ms));
        ranks.filter(|rank| rank.fails || rank.replicas > 0).collect()
    }

    /// How good a worker is for the next task of a service.
    pub(super) fn rank(&self, seat: Seat, service: Id, now_ms: i64) -> Rank {
        Rank {
            fails: self.board.fails(self.id(seat), service, now_ms),
            replicas: self.room(seat).replicas(service),
            load: self.load(seat),
            seat,
        }
    }
}

/// How good a worker is for a task of one service; less is better. One where the service keeps failing comes last; then its replicas
/// are spread, then the load.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    pub(super) fails: bool,
    pub(super) replicas: u64,
    load: Load,
    pub(super) seat: Seat,
}

impl Rank {
    /// The same worker with one more task of the service.
    #[must_use]
    pub(super) fn with_another(mut self) -> Self {
        self.replicas += 1;
        self.load.0 += 1;
        self
    }
}
