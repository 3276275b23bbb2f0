//! Preemption: where no node has room for a task, tasks of a lower priority are stopped for it.
//!
//! The task gets its node at once, so that nobody else takes what comes free there, and runs when the others have ended. How many tasks
//! end for one, and for how many that is done in one pass, is bounded.

use std::collections::BTreeSet;

use bulkhead_proto::wire::{DesiredState, ServiceSpec, Task};
use bulkhead_raft::state::{State, Stored as _, newest};

use super::board::{Board, id};
use super::draft::{Draft, Seat};
use super::filter::{Request, busy, refusals};
use super::room::{Count, Id, Room};
use crate::orchestrator::{Step, task};
use crate::view::spec_of;

/// Tasks for which others end in one pass. The next one goes on, and knows then what that came to.
const PER_PASS: usize = 16;
/// Tasks that end for one: a node where it would be more is left as it is.
const FOR_ONE: usize = 8;
/// Nodes that could make room and are compared for one task.
const COMPARED: usize = 64;
/// Nodes that a pass asks in all: each means a look at its tasks. What matters most is asked for first.
const QUESTIONS: usize = 100_000;

/// Whether all have ended whose end a task waits for.
pub(super) fn has_room(state: &State, held: &Task) -> bool {
    let mut others = held.waits_for.iter().filter_map(|id| state.by_id(id));
    !others.any(Task::is_live)
}

/// Tasks for which the others have made room: they may run now.
pub(super) fn released(board: &Board) -> impl Iterator<Item = Step> {
    let free = board.held().filter(|it| has_room(board.state(), it));
    free.map(|held| Step::editing(held, |it| it.waits_for.clear()))
}

/// Who ends for whom in one pass.
#[derive(Debug)]
pub(super) struct Priorities<'a> {
    board: &'a Board,
    /// The lowest priority that a service has; none: it was not looked for.
    lowest: Option<i32>,
    left: usize,
    /// Nodes that this pass may still ask.
    questions: usize,
    /// Tasks that this pass asked to end.
    ending: BTreeSet<Id>,
    /// Specs of which a task found no room in this pass, each with the node that has its volumes. There only gets less.
    refused: BTreeSet<(Id, u64, Option<Id>)>,
    /// Whether the next pass may make more room.
    pub(super) is_part: bool,
}

/// A node, and who makes room there.
#[derive(Debug, Default)]
pub(super) struct Place<'a> {
    pub(super) seat: Seat,
    /// The highest priority of the tasks that are to end.
    worst: Option<i32>,
    /// Tasks that are to end for it.
    pub(super) ending: Vec<&'a Task>,
    /// Tasks that end already, for whatever reason.
    leaving: Vec<&'a Task>,
}

impl Place<'_> {
    /// One where nobody has to.
    pub(super) fn free(seat: Seat) -> Self {
        Self {
            seat,
            ..Self::default()
        }
    }

    /// All whose end is waited for.
    pub(super) fn waits_for(&self) -> Vec<Vec<u8>> {
        let tasks = self.ending.iter().chain(&self.leaving);
        tasks.map(|it| it.id.clone()).collect()
    }
}

impl<'a> Priorities<'a> {
    pub(super) fn of(board: &'a Board) -> Self {
        Self {
            board,
            lowest: None,
            left: PER_PASS,
            questions: QUESTIONS,
            ending: BTreeSet::new(),
            refused: BTreeSet::new(),
            is_part: false,
        }
    }

    /// The node where the least important tasks, and the fewest, make room for one of this spec that found none.
    pub(super) fn make_room(
        &mut self,
        draft: &mut Draft<'_>,
        request: &Request<'_>,
        spec_version: u64,
    ) -> Option<Place<'a>> {
        let state = self.board.state();
        let priorities = || state.services().filter_map(newest).map(|spec| spec.priority);
        let lowest = *self
            .lowest
            .get_or_insert_with(|| priorities().min().unwrap_or(i32::MAX));
        let kind = (request.service, spec_version, request.holder());
        if request.spec.priority <= lowest || self.questions == 0 || self.refused.contains(&kind) {
            return None;
        }
        if self.left == 0 {
            self.is_part = true;
            return None;
        }
        let seats = draft.all();
        self.questions = self.questions.saturating_sub(seats.len());
        let rooms = seats.into_iter().map(|seat| (seat, draft.room(seat)));
        let rooms = rooms.filter(|(_, room)| lacks_room_only(room, request));
        let places = rooms.filter_map(|(seat, room)| self.room_on(seat, room, request));
        let best = places
            .take(COMPARED)
            .min_by_key(|it| (it.worst, it.ending.len(), it.seat));
        // What ends for another task of this pass may be enough for both. That is known when it was written down.
        let mut leaving = best.iter().flat_map(|place| &place.leaving);
        if leaving.any(|it| self.was_asked(it)) {
            self.is_part = true;
        } else if let Some(room) = best {
            self.left -= 1;
            self.ending
                .extend(room.ending.iter().filter_map(|task| id(&task.id)));
            return Some(room);
        }
        self.refused.insert(kind);
        None
    }

    fn was_asked(&self, task: &Task) -> bool {
        id(&task.id).is_some_and(|id| self.ending.contains(&id))
    }

    /// Who would make room on a node.
    fn room_on(&self, seat: Seat, room: &Room, request: &Request<'_>) -> Option<Place<'a>> {
        let state = self.board.state();
        let node = room.node().key()?;
        let live = state.users::<Task>(node).filter(|it| it.is_live());
        let live = live.filter_map(|task| Some((task, spec_of(state, task)?)));
        let is_leaving = |task: &Task| task.desired() >= DesiredState::Shutdown || self.was_asked(task);
        let (leaving, mut less): (Vec<_>, Vec<_>) = live.partition(|(task, _)| is_leaving(task));
        less.retain(|(task, spec)| {
            let is_own = id(&task.service_id) == Some(request.service);
            // One that runs at most once would never come back.
            let is_once = spec.restart.is_some_and(|it| it.once);
            spec.priority < request.spec.priority && !is_own && !is_once
        });
        // Who leaves anyway comes first, then the least important, and of those alike the one that began last.
        less.sort_by_key(|(task, spec)| (spec.priority, std::cmp::Reverse(task.desired_since)));
        let mut left = room.clone();
        let count = |left: &mut Room, (task, spec): (&Task, &ServiceSpec), count| {
            left.count(id(&task.service_id).unwrap_or_default(), spec, count);
        };
        let is_enough = |left: &Room| busy(left, request).next().is_none();
        let mut chosen = Vec::new();
        for one in leaving.into_iter().chain(less) {
            if is_enough(&left) {
                break;
            }
            count(&mut left, one, Count::Out);
            chosen.push(one);
        }
        // Some of them may be too small to matter.
        for number in (0..chosen.len()).rev() {
            count(&mut left, chosen[number], Count::In);
            if is_enough(&left) {
                chosen.remove(number);
            } else {
                count(&mut left, chosen[number], Count::Out);
            }
        }
        let (leaving, ending): (Vec<_>, Vec<_>) = chosen.into_iter().partition(|(task, _)| is_leaving(task));
        let worst = ending.iter().map(|(_, spec)| spec.priority).max();
        let has_any = !leaving.is_empty() || !ending.is_empty();
        let tasks = |of: Vec<(&'a Task, _)>| of.into_iter().map(|(task, _)| task).collect();
        let fits = is_enough(&left) && has_any && ending.len() <= FOR_ONE;
        fits.then(|| Place {
            seat,
            worst,
            ending: tasks(ending),
            leaving: tasks(leaving),
        })
    }
}

/// Whether nothing stands against a node but what its tasks hold.
fn lacks_room_only(room: &Room, request: &Request<'_>) -> bool {
    refusals(room, request).all(|refusal| refusal.is_room())
        && busy(&room.emptied(), request).next().is_none()
}

/// Asks a task to end for another one, and says for whom.
pub(super) fn end_for(spec: &ServiceSpec, ending: &Task, now_ms: i64, step: &mut Step) {
    step.unless_changed(ending);
    let why = format!(
        "makes room for {}, whose priority is {}",
        spec.name, spec.priority
    );
    step.replace(Task {
        leaves: why,
        ..task::wanted(ending, DesiredState::Shutdown, now_ms)
    });
}
