//! Places waiting tasks: the least loaded node that no filter refuses, unless their service wants something else.

use std::collections::BTreeMap;

use bulkhead_proto::planted::{Bug, planted};
use bulkhead_proto::wire::{self, Kind};
use bulkhead_raft::state::{Key, unchanged_since};

use super::Request;
use super::board::{self, Board};
use super::choice::Choice;
use super::draft::{Draft, Seat};
use super::filter::fits;
use super::priority::{self, Place, Priorities};
use super::room::{Class, Room};
use super::volumes::{Held, Volumes, has_volumes};
use crate::orchestrator::{Plan, Step, goes_on_elsewhere};
use crate::view::spec_of;

/// Tasks that one pass changes, in several transactions; the next pass takes the rest, with what is known by then.
pub(crate) const PLACEMENTS_PER_PASS: usize = 1_024;

/// Tasks of a pass that are told why they wait. They leave room for those that get a place.
const TOLD_PER_PASS: usize = PLACEMENTS_PER_PASS / 4;

/// Tasks that leave their node in one pass, for one that has room.
const MOVED_PER_PASS: usize = 64;

/// Nodes that a pass asks why they take no task of a kind, in all. Where that is not enough, a task that was told once keeps what it knows, and
/// one that was not is told by the next pass: half of the questions are for those.
const QUESTIONS: usize = 100_000;

/// Gives a node to each task that wants one: those of the highest priority first, and of them the oldest wish.
///
/// Workers are kept by their load, so the best one is among the first that are asked; the choice is the same as if each task asked
/// every node. A node that refuses one task of a spec refuses those that follow it: they are not asked for again.
pub(crate) fn plan(board: &Board, now_ms: i64) -> Plan {
    let mut plan = Plan::default();
    if !board.has_wishes() {
        return plan;
    }
    plan.steps
        .extend(priority::released(board).take(PLACEMENTS_PER_PASS));
    plan.is_part = plan.steps.len() == PLACEMENTS_PER_PASS;
    let mut priorities = Priorities::of(board);
    let (mut questions, mut told) = (QUESTIONS, 0);
    let mut draft = Draft::of(&board.rooms);
    plan.steps.extend(elsewhere(board, &mut draft, now_ms));
    let mut volumes = Volumes::of(board.state());
    let mut group: Option<Group<'_>> = None;
    for task in board.waiting() {
        if plan.steps.len() >= PLACEMENTS_PER_PASS {
            plan.is_part = true;
            break;
        }
        let group = match &mut group {
            Some(group) if group.is_of(task) => group,
            other => match Group::of(board, task) {
                Some(new) => other.insert(new),
                None => continue,
            },
        };
        if group.has_volumes {
            group.hold(volumes.held(group.request.spec, Some(task.slot)));
        }
        let mut step = Step::default();
        // What was planned for a task or a node that changed meanwhile is planned again.
        step.unless_changed(task);
        let place = group.take(&mut draft, now_ms).map(Place::free);
        let place = place.or_else(|| group.make_room(&mut draft, &mut priorities));
        let changed = if let Some(place) = place {
            let seat = place.seat;
            let node = draft.id(seat).to_be_bytes();
            let record = Key::new(Kind::Node, node);
            let version = draft.room(seat).facts().version;
            step.preconditions
                .push(unchanged_since(record.to_wire(), version));
            for other in &place.ending {
                priority::end_for(group.request.spec, other, now_ms, &mut step);
            }
            wire::Task {
                volumes: volumes.place(group.request.spec, task, &node, &mut step),
                waits_for: place.waits_for(),
                ..assigned(task, &node, now_ms)
            }
        } else {
            let knows = !task.refusals.is_empty();
            let spare = if knows { QUESTIONS / 2 } else { 0 };
            match group.why(&mut draft, &mut questions, spare) {
                Some(reasons) if is_alike(reasons, &task.refusals) => continue,
                Some(reasons) if told < TOLD_PER_PASS => {
                    told += 1;
                    wire::Task {
                        refusals: reasons.to_vec(),
                        ..task.clone()
                    }
                }
                None if knows => continue,
                None | Some(_) => {
                    plan.is_part = true;
                    continue;
                }
            }
        };
        step.replace(changed);
        plan.steps.push(step);
    }
    plan.is_part |= priorities.is_part;
    plan
}

/// Tasks that wait on their node for the end of others, while another node has room for them by now: they leave for it. Who ends may take its time.
fn elsewhere(board: &Board, draft: &mut Draft<'_>, now_ms: i64) -> Vec<Step> {
    let mut steps = Vec::new();
    let waits = |it: &&wire::Task| {
        it.desired() == wire::DesiredState::Running
            && it.leaves.is_empty()
            && !priority::has_room(board.state(), it)
    };
    for task in board.held().filter(waits).take(MOVED_PER_PASS) {
        let Some(mut group) = Group::of(board, task) else {
            continue;
        };
        let may_move = goes_on_elsewhere(group.request.spec) && !group.has_volumes;
        let seat = may_move.then(|| group.take(draft, now_ms)).flatten();
        if seat.is_some_and(|seat| board::id(&task.node_id) != Some(draft.id(seat))) {
            steps.push(Step::editing(task, |it| {
                it.leaves = "another node has room for it by now".into()
            }));
        }
    }
    steps
}

/// Whether reasons differ at most in what is free. That changes with each task that starts or ends, and thousands may wait.
fn is_alike(reasons: &[String], known: &[String]) -> bool {
    fn words(line: &str) -> impl Iterator<Item = u8> {
        let parts = line.split(super::explain::AT_BEST);
        parts.flat_map(str::bytes).filter(|it| !it.is_ascii_digit())
    }
    reasons.len() == known.len() && reasons.iter().zip(known).all(|(a, b)| words(a).eq(words(b)))
}

/// Tasks of one spec that follow each other.
struct Group<'a> {
    request: Request<'a>,
    spec_version: u64,
    has_volumes: bool,
    /// Whether nodes of a class suit the spec, as far as one of them was asked.
    suits: BTreeMap<Class, bool>,
    choice: Option<Choice>,
    /// Why no node can, once that is so. It stays so: no other task is placed meanwhile.
    refusals: Option<Vec<String>>,
}

impl<'a> Group<'a> {
    fn of(board: &'a Board, task: &'a wire::Task) -> Option<Self> {
        let spec = spec_of(board.state(), task)?;
        Some(Self {
            request: Request::new(board.state(), &task.service_id, spec)?,
            spec_version: task.spec_version,
            has_volumes: has_volumes(spec),
            suits: BTreeMap::new(),
            choice: None,
            refusals: None,
        })
    }

    fn is_of(&self, task: &wire::Task) -> bool {
        planted(Bug::PlacesAllAlike)
            || self.spec_version == task.spec_version
                && Some(self.request.service) == board::id(&task.service_id)
    }

    /// The next task uses these volumes. They differ from task to task, and are somewhere once the first one has them.
    fn hold(&mut self, held: Vec<Held>) {
        if held != self.request.held {
            self.request.held = held;
            (self.choice, self.refusals) = (None, None);
        }
    }

    /// Takes the best node for one task.
    fn take(&mut self, draft: &mut Draft<'_>, now_ms: i64) -> Option<Seat> {
        let (request, suits) = (&self.request, &mut self.suits);
        let mut fits = |room: &Room| fits(room, request, suits);
        let seat = match request.holder() {
            Some(holder) => draft.find(holder).filter(|seat| fits(draft.room(*seat)))?,
            None => {
                let new = || Choice::new(draft, request, now_ms);
                let choice = self.choice.get_or_insert_with(new);
                choice.take(draft, request, fits, now_ms)?
            }
        };
        draft.place(seat, request.service, request.spec);
        Some(seat)
    }

    /// The same where tasks that matter less have to end for it.
    fn make_room<'b>(&mut self, draft: &mut Draft<'_>, priorities: &mut Priorities<'b>) -> Option<Place<'b>> {
        let place = priorities.make_room(draft, &self.request, self.spec_version)?;
        draft.place(place.seat, self.request.service, self.request.spec);
        Some(place)
    }

    /// Why no node takes the task. None: nobody asked the nodes yet, and of the `questions` no more than the `spare` ones are left.
    fn why(&mut self, draft: &mut Draft<'_>, questions: &mut usize, spare: usize) -> Option<&[String]> {
        if self.refusals.is_none() {
            if *questions <= spare {
                return None;
            }
            let rooms = draft.rooms();
            *questions = questions.saturating_sub(rooms.len());
            self.refusals = Some(super::explain::summary(&rooms, &self.request));
        }
        self.refusals.as_deref()
    }
}

fn assigned(task: &wire::Task, node: &[u8], now_ms: i64) -> wire::Task {
    let mut status = task.status.clone().unwrap_or_default();
    status.state = wire::TaskState::Assigned as i32;
    status.at = now_ms;
    wire::Task {
        node_id: node.to_vec(),
        status: Some(status),
        refusals: Vec::new(),
        ..task.clone()
    }
}
