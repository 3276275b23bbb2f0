//! The board: the free resources of every node and the tasks that wait for a node, kept up to date from one state to the next.
//!
//! It follows from the state alone, so it is never replicated: whoever needs it builds it once, and lets it follow. Two states say
//! themselves in what they differ, so nothing can be missed, and following costs what changed.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bulkhead_proto::planted::{Bug, planted};
use bulkhead_proto::wire::{DesiredState, Kind, Node, Object, Service, Task, TaskState};
use bulkhead_raft::state::{Difference, Key, State, Stored as _};
use imbl::OrdMap;

use super::room::{Count, Id};
use super::rooms::Rooms;
use crate::view::spec_of;

/// A state, and what placing tasks needs to know of it.
#[derive(Debug, Default)]
pub(crate) struct Board {
    state: State,
    pub(super) rooms: Rooms,
    /// With the tasks themselves: each is looked at once more, and finding it again would cost more than that.
    wishes: BTreeMap<Wish, Arc<Object>>,
    /// Tasks that have a node, and wait until others made room for them there.
    held: BTreeMap<Id, Arc<Object>>,
    /// The tasks of a service by slot and attempt.
    slots: OrdMap<(Id, u32, u32), Id>,
}

/// A task without a node that is to have one. Those of the highest priority come first, and of them the oldest wish.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Wish {
    priority: Reverse<i32>,
    since_ms: i64,
    service: Id,
    slot: u32,
    task: Id,
}

impl Wish {
    /// The wish of a task that wants a node. The spec that it was made from never changes its priority.
    fn of(state: &State, task: &Task) -> Option<Self> {
        if !is_waiting(task) {
            return None;
        }
        Some(Self {
            priority: Reverse(spec_of(state, task).map_or(0, |spec| spec.priority)),
            since_ms: task.desired_since,
            service: id(&task.service_id)?,
            slot: task.slot,
            task: id(&task.id)?,
        })
    }
}

/// Two boards of one index are equal, however they came to be.
#[cfg(test)]
impl PartialEq for Board {
    fn eq(&self, other: &Self) -> bool {
        let of = |board: &Self| board.state.index();
        let same = of(self) == of(other) && self.slots == other.slots;
        let waiting = self.wishes.keys().eq(other.wishes.keys()) && self.held.keys().eq(other.held.keys());
        same && self.rooms == other.rooms && waiting
    }
}

impl Board {
    /// The board of a state. This one looks at all there is.
    pub(crate) fn of(state: State) -> Self {
        let mut board = Self::default();
        board.follow(state, |_| {});
        board
    }

    /// Goes on to a newer state, and tells in what it differs.
    pub(crate) fn follow(&mut self, state: State, mut tell: impl FnMut(&Difference<'_>)) {
        let older = std::mem::replace(&mut self.state, state.clone());
        for difference in state.since(&older) {
            if let Some((old, new)) = difference.of::<Task>() {
                if let Some(task) = old {
                    self.count(&older, task, Count::Out);
                    self.unlist(&older, task);
                }
                if let Some((task, object)) = new.zip(difference.new) {
                    self.count(&state, task, Count::In);
                    self.list(&state, task, object);
                }
                self.enter(old, new);
            }
            if let Some((old, new)) = difference.of::<Node>()
                && let Some(id) = old.or(new).and_then(|node| id(&node.id))
                && (old.is_none() || !planted(Bug::BoardMissesNodes))
            {
                self.rooms.set(id, difference.new.cloned());
            }
            tell(&difference);
        }
    }

    /// The state that the board is of.
    pub(crate) fn state(&self) -> &State {
        &self.state
    }

    /// Whether a task wants a node, or room on the one that it has.
    pub(crate) fn has_wishes(&self) -> bool {
        !self.wishes.is_empty() || !self.held.is_empty()
    }

    /// The tasks that wait for room on the node that they have.
    pub(super) fn held(&self) -> impl Iterator<Item = &Task> {
        self.held.values().filter_map(|task| Task::of(task))
    }

    /// The tasks that want a node, in the order in which they get one.
    pub(super) fn waiting(&self) -> impl Iterator<Item = &Task> {
        self.wishes.values().filter_map(|task| Task::of(task))
    }

    /// The tasks of some slots of a service, the oldest attempt of each first.
    pub(crate) fn tasks_of(
        &self,
        service: &Service,
        slots: RangeInclusive<u32>,
    ) -> impl Iterator<Item = &Task> {
        let ranges = id(&service.id).map(|id| (id, *slots.start(), 0)..=(id, *slots.end(), u32::MAX));
        let tasks = ranges.into_iter().flat_map(|range| self.slots.range(range));
        tasks.filter_map(|(_, task)| self.state.one(Key::new(Kind::Task, task.to_be_bytes())))
    }

    /// Gives a new task its place in its service, and takes one that is gone out. No task ever changes its place.
    fn enter(&mut self, old: Option<&Task>, new: Option<&Task>) {
        let place = |task: &Task| Some((id(&task.service_id)?, task.slot, task.attempt));
        match (old, new) {
            (None, Some(task)) => self.slots.extend(place(task).zip(id(&task.id))),
            (Some(task), None) => {
                place(task).and_then(|place| self.slots.remove(&place));
            }
            _ => {}
        }
    }

    /// Lists a task that wants a node, or waits for room on the one that it has.
    fn list(&mut self, state: &State, task: &Task, object: &Arc<Object>) {
        self.wishes
            .extend(Wish::of(state, task).map(|wish| (wish, object.clone())));
        self.held.extend(held_id(task).map(|id| (id, object.clone())));
    }

    /// Takes back what [`Board::list`] noted of this version of the task.
    fn unlist(&mut self, state: &State, task: &Task) {
        if let Some(wish) = Wish::of(state, task) {
            self.wishes.remove(&wish);
        }
        if let Some(id) = held_id(task) {
            self.held.remove(&id);
        }
    }

    /// Counts what a task holds, as this state has it.
    fn count(&mut self, state: &State, task: &Task, count: Count) {
        let [Some(task_id), Some(service), Some(node)] =
            [&task.id, &task.service_id, &task.node_id].map(|it| id(it))
        else {
            return;
        };
        if matches!(task.state(), TaskState::Failed | TaskState::Rejected) {
            let at = task.meta.as_ref().map_or(0, |meta| meta.updated_at);
            self.rooms.count_failure(node, service, at, task_id, count);
        }
        // Being asked to stop frees nothing: the process is still there.
        if task.is_live()
            && let Some(spec) = spec_of(state, task)
        {
            self.rooms.count(node, service, spec, count);
        }
    }
}

/// An id, unless it stands for nothing.
pub(super) fn id(bytes: &[u8]) -> Option<Id> {
    bytes.try_into().ok().map(Id::from_be_bytes)
}

/// Whether the task is to have a node, and has none.
pub(crate) fn is_waiting(task: &Task) -> bool {
    let wanted = matches!(task.desired(), DesiredState::Ready | DesiredState::Running);
    wanted && task.node_id.is_empty() && task.state() <= TaskState::Pending
}

/// The id of a task that waits for others to make room for it.
fn held_id(task: &Task) -> Option<Id> {
    id(&task.id).filter(|_| !task.waits_for.is_empty() && task.is_live())
}
