//! The leader's list of work: the services that changed and have to be planned again, and whether waiting tasks may find a node now.
//!
//! It is found from how one state differs from the one before, so a decision costs what changed. The loop around it feeds it states
//! and commits what it plans; whatever was not committed is planned again.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bulkhead_proto::grant::OfHost;
use bulkhead_proto::wire::{Cluster, Grant, Kind, Node, Service, Task, Volume};
use bulkhead_raft::state::{Difference, Key, State, Stored as _, newest};

use crate::orchestrator::update::{is_under_way, policy};
use crate::orchestrator::{self, Look, Plan};
use crate::scheduler::{self, Board, is_alike, is_waiting};

/// No service is begun once a plan has so many steps; the next pass takes the rest. It bounds what a plan needs of memory, and how long
/// nothing else runs meanwhile.
const STEPS_PER_PASS: usize = 4_096;
/// Services of one plan, most of which have no step where a new leader looks at all.
const SERVICES_PER_PASS: usize = 256;
/// Between looks at what ended, in milliseconds: tickets are kept for a day.
const ENDED_EVERY_MS: i64 = 60_000;

/// What is left to do, and the board that plans stand on.
#[derive(Debug, Default)]
pub struct Agenda {
    board: Board,
    news: News,
    /// Whom the last plan was about.
    planned: BTreeSet<Key>,
    /// The last one of them: the next plan begins after it, so that a large service holds up no other.
    last: Option<Key>,
    /// Services that want another look at a time, in milliseconds since 1970.
    times: BTreeMap<Key, i64>,
    ended_at_ms: i64,
}

/// What changed and was not looked at.
#[derive(Debug, Default)]
struct News {
    /// Which of their slots, too.
    services: BTreeMap<Key, Look>,
    /// A task wants a node that nobody has looked for.
    wish: bool,
    /// Something changed by which a task may fit that did not before.
    room: bool,
    /// A network may have lost its last service.
    left: bool,
    /// A grant came or went.
    grants: bool,
    /// Secrets and configs that others took the place of.
    old: BTreeSet<Key>,
    /// Something changed for those.
    succession: bool,
}

impl Agenda {
    /// Of who begins with this state, in which everything is news.
    pub fn of(state: &State) -> Self {
        let mut agenda = Self::default();
        agenda.follow(state);
        agenda
    }

    /// Goes on to a newer state.
    pub fn follow(&mut self, state: &State) {
        let news = &mut self.news;
        self.board
            .follow(state.clone(), |difference| news.note(state, difference));
    }

    /// What tasks there should be, for the services that want a look.
    pub fn plan(&mut self, now_ms: i64) -> Plan {
        let due = self.times.extract_if(.., |_, at| *at <= now_ms);
        self.news.look_at_all(due.map(|(service, _)| service));
        self.planned.clear();
        let state = self.board.state();
        let mut plan = Plan::default();
        // Or further off than it can be: the clock was set back.
        let is_later = (now_ms + 1..=now_ms + ENDED_EVERY_MS).contains(&self.ended_at_ms);
        if std::mem::take(&mut self.news.grants) || !is_later {
            plan = orchestrator::expired(state, now_ms);
            let at_last = now_ms + ENDED_EVERY_MS;
            self.ended_at_ms = plan.wake_at_ms.take().map_or(at_last, |at| at.min(at_last));
        }
        if std::mem::take(&mut self.news.left) {
            plan.append(orchestrator::unused_networks(state));
        }
        if std::mem::take(&mut self.news.succession) {
            let old = self.news.old.iter().copied();
            plan.append(orchestrator::succession(state, old, now_ms));
        }
        let mut rest = Vec::new();
        while plan.steps.len() < STEPS_PER_PASS
            && self.planned.len() < SERVICES_PER_PASS
            && let Some((key, mut look)) = self.news.next_service(self.last)
        {
            let Some(service) = state.one::<Service>(key) else {
                continue; // it is gone
            };
            let its = orchestrator::plan(&self.board, service, &mut look, now_ms);
            plan.steps.extend(its.steps);
            if !look.is_done() {
                rest.push((key, look));
            }
            // A look at some of its slots knows nothing of what the others wait for.
            if let Some(at) = its.wake_at_ms {
                let known = self.times.entry(key).or_insert(at);
                *known = at.min(*known);
            }
            self.planned.insert(key);
            self.last = Some(key);
        }
        self.news.services.extend(rest);
        plan
    }

    /// Where tasks run that have no node, if there is a new one or something changed for those that are left.
    pub fn place(&mut self, now_ms: i64) -> Plan {
        let room = std::mem::take(&mut self.news.room);
        if !std::mem::take(&mut self.news.wish) && !room {
            return Plan::default();
        }
        let plan = scheduler::plan(&self.board, now_ms);
        self.news.wish = plan.is_part;
        plan
    }

    /// What was planned last did not come about, or not as a whole.
    pub fn again(&mut self) {
        self.news.look_at_all(std::mem::take(&mut self.planned));
        self.news.wish = true;
        self.news.left = true;
        self.news.grants = true;
        self.news.succession = true;
    }

    /// Whether nothing is left but to wait.
    pub fn is_done(&self) -> bool {
        self.news.services.is_empty() && !self.news.wish
    }

    /// Until when nothing is due unless something changes, in milliseconds since 1970.
    pub fn next_at_ms(&self) -> i64 {
        let times = self.times.values().copied();
        times.fold(self.ended_at_ms, i64::min)
    }

    /// The board as it is.
    #[cfg(test)]
    pub(crate) fn board(&self) -> &Board {
        &self.board
    }
}

impl News {
    /// Takes out the service that comes after this one, and after the last one the first.
    fn next_service(&mut self, last: Option<Key>) -> Option<(Key, Look)> {
        let from = last.map_or(Bound::Unbounded, Bound::Excluded);
        let after = self.services.range((from, Bound::Unbounded)).next();
        let (next, _) = after.or(self.services.first_key_value())?;
        let next = *next;
        self.services.remove_entry(&next)
    }

    /// A service wants a look at a task's slot. Whether a spec is still needed that is not the newest follows from all slots.
    fn look_at(&mut self, state: &State, task: &Task) {
        let Some(key) = Key::parse(Kind::Service, &task.service_id) else {
            return;
        };
        let newest = state.one::<Service>(key).and_then(|it| it.versions.last());
        match newest.is_some_and(|newest| newest.number == task.spec_version) {
            true => self.services.entry(key).or_default().add(task.slot),
            false => self.look_at_all(Some(key)),
        }
    }

    /// Services move on from a value that another one took the place of, and tasks that end leave it.
    fn note_old(&mut self, state: &State, difference: &Difference<'_>) {
        let object = difference.new.or(difference.old);
        let key = object.and_then(|it| it.object.as_ref()?.key());
        if let Some(key) = key.filter(|key| matches!(key.kind(), Kind::Secret | Kind::Config)) {
            self.succession |= match orchestrator::is_old(state, key) {
                true => self.old.insert(key),
                false => self.old.remove(&key),
            };
        } else if !self.old.is_empty() {
            let task = difference.of::<Task>();
            let ended = task
                .is_some_and(|(old, new)| old.is_some_and(Task::is_live) && !new.is_some_and(Task::is_live));
            self.succession |= ended || difference.of::<Service>().is_some();
        }
    }

    fn look_at_all(&mut self, services: impl IntoIterator<Item = Key>) {
        let services = services.into_iter();
        self.services
            .extend(services.map(|service| (service, Look::all())));
    }

    fn look_at_those(&mut self, state: &State, is_meant: impl Fn(&&Service) -> bool) {
        self.look_at_all(state.services().filter(is_meant).filter_map(|it| it.key()));
    }

    fn note<'a>(&mut self, state: &State, difference: &Difference<'a>) {
        self.note_old(state, difference);
        if let Some((old, new)) = difference.of::<Task>() {
            let quiet = old.zip(new).is_some_and(|(old, new)| is_quiet(state, old, new));
            if let Some(task) = new.or(old).filter(|_| !quiet) {
                self.look_at(state, task);
            }
            self.wish |= new.is_some_and(is_waiting) && !old.is_some_and(is_waiting);
            self.room |= old.is_some_and(Task::is_live) && !new.is_some_and(Task::is_live);
        } else if let Some((old, new)) = difference.of::<Node>() {
            if !old.zip(new).is_some_and(|(old, new)| is_alike(old, new)) {
                let tasks = old.or(new).into_iter().flat_map(|node| state.users_of(node));
                tasks.for_each(|task| self.look_at(state, task));
                self.look_at_those(state, |it| newest(it).is_some_and(|spec| spec.global));
                self.room = true;
            }
        } else if let Some((old, new)) = difference.of::<Service>() {
            self.look_at_all(old.or(new).and_then(|service| service.key()));
            self.room = true; // it may ask for less of a node
            let networks = |it: Option<&'a Service>| it.and_then(newest).map(|spec| &spec.networks);
            self.left |= networks(old) != networks(new);
        } else if difference.of::<Volume>().is_some() {
            self.room = true;
        } else if difference.of::<Grant>().is_some() {
            // Tasks of an older spec may still have one that the newest does not name.
            self.look_at_those(state, |service| {
                let mut specs = service.versions.iter().flat_map(|it| &it.spec);
                specs.any(|spec| OfHost::of(spec).next().is_some())
            });
            (self.grants, self.room) = (true, true);
        } else if let Some((old, new)) = difference.of::<Cluster>() {
            let history = |it: &Cluster| it.settings.as_ref().map(|it| it.task_history);
            if old.map(history) != new.map(history) {
                self.look_at_those(state, |_| true);
            }
        }
    }
}

/// Whether a change of a task is only its way to running, which asks for no decision unless its service is being updated, or another task may wait
/// for this one.
fn is_quiet(state: &State, old: &Task, new: &Task) -> bool {
    let service = state.by_id::<Service>(&new.service_id);
    let starts_first = |it: &Service| newest(it).is_some_and(|spec| policy(it, spec).start_first);
    let follows = new.attempt > 1 && service.is_some_and(starts_first);
    let is_same = (old.desired, &old.leaves) == (new.desired, &new.leaves);
    old.is_live() && new.is_live() && is_same && !follows && !service.is_some_and(is_under_way)
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{
        Availability, Change, Image, Secret, ServiceSpec, ServiceVersion, TaskState, TaskStatus, UpdateState,
        UpdateStatus,
    };
    use bulkhead_raft::state::{create, delete, replace};

    use super::*;
    use crate::testing::commit;

    /// Services 1 to 3 with a task each, on the node of the same number; the third one is being updated.
    fn world() -> State {
        let image = Image {
            id: vec![7; 16],
            name: "web:1".into(),
            ..Default::default()
        };
        let mut changes = vec![create(image)];
        for n in 1..=3 {
            changes.extend([create(node(n)), create(service(n)), create(task(n))]);
        }
        let mut state = State::default();
        commit(&mut state, changes);
        state
    }

    fn node(n: u8) -> Node {
        Node {
            id: vec![n; 16],
            name: format!("n{n}"),
            ..Default::default()
        }
    }

    fn service(n: u8) -> Service {
        let spec = ServiceSpec {
            name: format!("s{n}"),
            image_id: vec![7; 16],
            ..Default::default()
        };
        let version = ServiceVersion {
            number: 1,
            spec: Some(spec),
            created_at: 0,
        };
        let update = UpdateStatus {
            state: UpdateState::Updating.into(),
            ..Default::default()
        };
        Service {
            id: vec![10 + n; 16],
            versions: vec![version],
            update: (n == 3).then_some(update),
            ..Default::default()
        }
    }

    fn task(n: u8) -> Task {
        Task {
            id: vec![20 + n; 16],
            service_id: vec![10 + n; 16],
            node_id: vec![n; 16],
            spec_version: 1,
            ..Default::default()
        }
    }

    fn observed(n: u8, state: TaskState) -> Change {
        let report = bulkhead_proto::wire::TaskObserved {
            task_id: task(n).id,
            node_id: task(n).node_id,
            status: Some(TaskStatus {
                state: state.into(),
                ..Default::default()
            }),
        };
        let change = Some(bulkhead_proto::wire::change::Change::TaskObserved(report));
        Change { change }
    }

    /// Which services want a look after a change, and whether places are looked for.
    fn after(changes: Vec<Change>) -> (Vec<u8>, bool) {
        let mut state = world();
        let mut agenda = Agenda::of(&state);
        agenda.news = News::default();
        commit(&mut state, changes);
        agenda.follow(&state);
        let services = agenda.news.services.keys().map(|key| key.id()[0]).collect();
        (services, agenda.news.wish || agenda.news.room)
    }

    #[test]
    fn a_large_service_holds_up_no_other() {
        let mut state = world();
        let mut large = service(1);
        let spec = large.versions[0].spec.as_mut().expect("one");
        spec.replicas = 100_000;
        commit(&mut state, vec![replace(large)]);
        let mut agenda = Agenda::of(&state);
        let mut planned = || {
            agenda.plan(0);
            let planned = agenda.planned.iter().map(|key| key.id()[0]).collect::<Vec<_>>();
            agenda.again(); // nothing was committed: all of it is still to be done
            planned
        };
        assert_eq!([planned(), planned()], [vec![11], vec![11, 12, 13]]);
    }

    #[test]
    fn a_pass_looks_at_what_a_change_concerns() {
        let drained = Node {
            availability: Availability::Drain.into(),
            ..node(2)
        };
        let moved = Node {
            address: "10.0.0.2".into(),
            ..node(2)
        };
        let waiting = Task {
            id: vec![30; 16],
            node_id: Vec::new(),
            desired: bulkhead_proto::wire::DesiredState::Running.into(),
            ..task(1)
        };
        let secret = Secret {
            id: vec![8; 16],
            name: "s".into(),
            ..Default::default()
        };
        for (what, changes, services, places) in [
            (
                "a task runs",
                vec![observed(1, TaskState::Running)],
                &[][..],
                false,
            ),
            (
                "a task of an update runs",
                vec![observed(3, TaskState::Running)],
                &[13],
                false,
            ),
            ("a task failed", vec![observed(1, TaskState::Failed)], &[11], true),
            ("a task is new", vec![create(waiting)], &[11], true),
            (
                "a task's record goes",
                vec![observed(2, TaskState::Failed), delete(&task(2))],
                &[12],
                true,
            ),
            ("a service changed", vec![replace(service(1))], &[11], true),
            ("a node is drained", vec![replace(drained)], &[12], true),
            ("a node has another address", vec![replace(moved)], &[], false),
            ("a node is new", vec![create(node(4))], &[], true),
            ("a secret is new", vec![create(secret)], &[], false),
        ] {
            assert_eq!(after(changes), (services.to_vec(), places), "{what}");
        }
    }
}
