//! Compares the slots that each service asks for with the tasks that fill them.

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_identity::seam::millis;
use bulkhead_proto::limits;
use bulkhead_proto::object::{self, newest, with_tasks_of};
use bulkhead_proto::wire::{self, DesiredState, TaskState, UpdateState};
use bulkhead_raft::state::{State, replace, unchanged};

use super::Look;
use super::enforcer::{Leaves, Rules};
use super::plan::{Plan, Step};
use super::restart::{self, Next};
use super::schedule::Due;
use super::wanted::{Wanted, waits_until};
use super::{revision, task, update};
use crate::scheduler::Board;
use crate::view::taken_port;

/// The tasks of a service by slot, oldest attempt first.
pub(super) type Slots<'a> = BTreeMap<u32, Vec<&'a wire::Task>>;

/// Tasks that are to be deleted, by id.
type Gone<'a> = BTreeMap<&'a [u8], &'a wire::Task>;

/// Slots of one service that one pass changes; the next takes the rest.
const SLOTS_PER_PASS: usize = 4_096;
/// Tasks of given-up slots that one pass deletes, all in one step: their service is written with them.
const GONE_PER_PASS: usize = 500;

/// The tasks that a look is at. While a service is updated or removed, what becomes of one slot follows from all of them.
fn slots<'a>(board: &'a Board, service: &wire::Service, look: &mut Look) -> Slots<'a> {
    let updating = update::is_under_way(service);
    let asked = newest(service);
    if service.removing || updating || asked.is_some_and(|spec| spec.global) {
        *look = Look::all();
    }
    let surplus = asked.map_or(0, |spec| spec.replicas).saturating_add(1);
    let from = look.from().map_or(surplus, |from| from.min(surplus));
    let mut slots = Slots::new();
    let single = look.single().filter(|slot| *slot < from);
    let single = single.flat_map(|slot| board.tasks_of(service, slot..=slot));
    for task in single.chain(board.tasks_of(service, from..=u32::MAX)) {
        slots.entry(task.slot).or_default().push(task);
    }
    slots
}

/// What is to become of one service and its tasks, but for where they run, as of `now_ms` (milliseconds since 1970): it fills, replaces, empties and
/// cleans the slots that `look` is at. Afterwards `look` is what this plan had no room for.
pub(crate) fn plan(board: &Board, service: &wire::Service, look: &mut Look, now_ms: i64) -> Plan {
    let state = board.state();
    let slots = slots(board, service, look);
    let tasks = slots.values().flatten();
    let mut plan: Plan = tasks.filter_map(|task| lost(state, task, now_ms)).collect();
    match Pass::new(state, service, now_ms) {
        Some(pass) => plan.append(pass.run(&slots, look)),
        None => *look = Look::default(), // it never had a spec
    }
    plan
}

/// Calls a live task lost whose node is down: its slot is filled elsewhere then.
fn lost(state: &State, task: &wire::Task, now_ms: i64) -> Option<Step> {
    let node = task
        .is_live()
        .then(|| state.by_id::<wire::Node>(&task.node_id))??;
    (node.status() == wire::NodeStatus::Down).then(|| {
        let why = format!("node {} is down: {}", node.name, node.status_reason);
        Step {
            // A node that came back meanwhile has lost nothing.
            preconditions: vec![unchanged(node)],
            changes: vec![replace(task::lost(task, &why, now_ms))],
        }
    })
}

/// One pass over one service.
struct Pass<'a> {
    state: &'a State,
    service: &'a wire::Service,
    /// The newest spec's number.
    number: u64,
    spec: &'a wire::ServiceSpec,
    /// How its tasks are replaced.
    policy: wire::UpdatePolicy,
    rules: Rules<'a>,
    now_ms: i64,
    /// Ended tasks to keep for each slot.
    history: usize,
}

impl<'a> Pass<'a> {
    fn new(state: &'a State, service: &'a wire::Service, now_ms: i64) -> Option<Self> {
        let newest = service.versions.last()?;
        let settings = state.cluster().and_then(|it| it.settings.as_ref());
        let history = settings.map_or(0, |it| it.task_history);
        let spec = newest.spec.as_ref()?;
        Some(Self {
            state,
            service,
            number: newest.number,
            spec,
            policy: update::policy(service, spec),
            rules: Rules::of(state, service),
            now_ms,
            history: match usize::try_from(history).unwrap_or(usize::MAX) {
                0 => limits::TASK_HISTORY,
                asked => asked,
            },
        })
    }

    fn run(&self, slots: &Slots<'_>, look: &mut Look) -> Plan {
        let mut plan = Plan::default();
        if self.service.removing && slots.is_empty() {
            plan.steps.push(Step::deleting(self.service));
            *look = Look::default();
            return plan;
        }
        let is_new = slots.is_empty() && self.service.attempt_floor == 0;
        if is_new
            && !self.service.removing
            && let Some(at) = waits_until(self.state, self.service, self.spec, self.now_ms)
        {
            plan.wake_at(at);
            *look = Look::default();
            return plan;
        }
        let mut wanted = Wanted::of(self.state, self.service, self.spec, slots);
        let schedule = self.spec.schedule.as_ref().filter(|_| !self.service.removing);
        let due = schedule.map(|it| Due::of(it, self.service, self.now_ms));
        let update = match &due {
            _ if self.service.removing => update::Update::default(),
            Some(due) => update::at_times(self.service, due, slots, self.now_ms),
            None => update::plan(self.service, self.number, self.spec, &wanted, slots, self.now_ms),
        };
        let wakes = [update.wake_at_ms, self.takes_over_at(slots)];
        wakes.into_iter().flatten().for_each(|at| plan.wake_at(at));
        // Surplus first: what is given up frees resources for what is wanted.
        let surplus = || {
            let surplus = slots.iter().filter(|(slot, _)| !wanted.has(**slot));
            surplus.map(|(_, tasks)| tasks)
        };
        let kept = match self.service.removing {
            true => 0,
            false => limits::SLOTS_GIVEN_UP,
        };
        let gone = used_up(surplus(), kept);
        let given_up = surplus().filter_map(|tasks| self.give_up(tasks, &gone));
        plan.steps.extend(given_up.take(SLOTS_PER_PASS));
        let kept = look
            .is_whole()
            .then(|| kept_versions(self.service, self.number, slots));
        // Everybody else goes by the number, as of any other service.
        let replicas = self.spec.global.then(|| wanted.count());
        let replicas = replicas.filter(|count| !self.service.removing && *count != self.spec.replicas);
        let (status, back) = match (update.status, update.goes_back.then(|| self.before())) {
            (status, None) => (status, None),
            (status, Some(Ok(back))) => (status, Some(back)),
            (status, Some(Err(why))) => (status.map(|it| update::stays(it, &why)), None),
        };
        let moves_on = back.is_some(); // what is planned for this spec has no sense any more
        plan.steps
            .extend(self.record(kept, &gone, status, replicas, back));
        if moves_on {
            return plan;
        }
        while plan.steps.len() < SLOTS_PER_PASS
            && let Some(slot) = wanted.next(look)
        {
            plan.steps.extend(match slots.get(&slot) {
                Some(tasks) => self.keep(tasks, update.renew.contains(&slot)),
                None if due.as_ref().is_some_and(|due| !due.begins(None)) => None,
                None => Some(self.fill(slot)),
            });
        }
        plan
    }

    /// The spec that brings back the tasks of before, unless one of its ports is another service's by now.
    fn before(&self) -> Result<wire::ServiceSpec, String> {
        let older = object::before(self.service).and_then(|it| it.spec.as_ref());
        let back = with_tasks_of(self.spec, older.ok_or("nothing is left of what it was before")?);
        let others = self.state.services().filter_map(newest);
        let others = others.filter(|it| it.name != self.spec.name);
        match taken_port(others, &back, &self.spec.ports) {
            None => Ok(back),
            Some((other, port)) => Err(format!("its port {port} is {}'s by now", other.name)),
        }
    }

    /// Every step was planned for the service as it is.
    fn step(&self) -> Step {
        let mut step = Step::default();
        step.unless_changed(self.service);
        step
    }

    /// The first attempt of a slot that has none.
    fn fill(&self, slot: u32) -> Step {
        let mut step = self.step();
        step.create(self.task(slot, self.service.attempt_floor + 1, self.number));
        step
    }

    /// A new task.
    fn task(&self, slot: u32, attempt: u32, spec_version: u64) -> wire::Task {
        wire::Task {
            id: task::id(&self.service.id, slot, attempt),
            slot,
            attempt,
            service_id: self.service.id.clone(),
            spec_version,
            desired: DesiredState::Running.into(),
            desired_since: self.now_ms,
            // The earliest index at which the task can be committed: later starts have later ones.
            fence: self.state.index() + 1,
            ..Default::default()
        }
    }

    /// Tasks of a slot that is no longer wanted are to end. The newest one says so even if it has ended: should the slot be
    /// wanted again, it is filled as if it had never been used.
    fn give_up(&self, tasks: &[&wire::Task], gone: &Gone<'_>) -> Option<Step> {
        let mut step = self.step();
        let (newest, older) = tasks.split_last()?;
        let live = older.iter().filter(|task| !task::is_over(task));
        for task in live.chain([newest]) {
            if task.desired() < DesiredState::Remove && !gone.contains_key(&task.id[..]) {
                step.replace(task::wanted(task, DesiredState::Remove, self.now_ms));
            }
        }
        step.if_any()
    }

    /// The slot is wanted: its newest task stays, ends, or gets a successor; its history stays short.
    fn keep(&self, tasks: &[&wire::Task], renew: bool) -> Option<Step> {
        let (head, older) = tasks.split_last()?;
        let mut step = self.step();
        let leaves = self.rules.leaves(self.state, head);
        let moves = renew || (leaves == Leaves::Soon && goes_on_elsewhere(self.spec));
        let (before, history): (Vec<&wire::Task>, Vec<&wire::Task>) =
            older.iter().rev().partition(|old| !task::is_over(old));
        // Since when one that leaves waits is known by the first that was to follow it.
        let first = before
            .iter()
            .filter_map(|old| first_after(tasks, old))
            .min_by_key(|it| it.attempt);
        for old in history.into_iter().skip(self.history) {
            if first.is_none_or(|first| first.id != old.id) {
                step.delete(old);
            }
        }
        if !before.is_empty() {
            self.keep_beside(head, tasks, &before, renew, &mut step);
        } else if !head.is_live() {
            let stood = older.iter().rev().copied().find(|old| outlived(old, head));
            // What never took over is not to follow the one that did the work.
            let like = stood.filter(|_| self.is_paused() && !renew && update::has_failed(head, self.spec));
            self.succeed_ended(head, like.unwrap_or(head), renew, &mut step);
        } else if moves && head.state() == TaskState::Running && starts_first(self.spec, &self.policy) {
            let number = if renew { self.number } else { head.spec_version };
            step.create(self.next(head, number));
        } else if renew && task::is_over(head) {
            // No node had it when it was read; the scheduler may have been quicker.
            step.unless_changed(*head);
            self.end_task(head, &mut step);
            step.create(self.next(head, self.number));
        } else if renew || leaves != Leaves::No {
            self.end_task(head, &mut step);
        }
        step.if_any()
    }

    /// A slot whose newest task started beside those that it replaces.
    fn keep_beside(
        &self,
        head: &wire::Task,
        tasks: &[&wire::Task],
        before: &[&wire::Task],
        renew: bool,
        step: &mut Step,
    ) {
        let stands = before.iter().any(|old| old.desired() < DesiredState::Shutdown);
        let starts_first = starts_first(self.spec, &self.policy);
        // One that only moves is started again as any other.
        let is_update = before.iter().any(|old| old.spec_version != head.spec_version);
        let failed = update::has_failed(head, self.spec) && !renew && is_update;
        let is_ready = self.is_ready_at(head).is_some_and(|at| at <= self.now_ms);
        let mut ends = is_ready && !renew;
        if head.is_live() {
            // One that alone does the work by now goes on until those before it have ended, and gets its successor beside it then.
            let works = starts_first && !stands && head.state() == TaskState::Running;
            let leaves = self.rules.leaves(self.state, head);
            if ((renew || leaves == Leaves::Soon) && !works) || leaves == Leaves::Now {
                self.end_task(head, step);
            }
        } else if failed && (stands || self.is_paused()) {
            // The one before it still does the work, unless the update goes on whatever happens.
            ends |= update::goes_on(&self.policy);
        } else if starts_first {
            self.succeed_ended(head, head, renew, step);
        } else {
            ends = true; // before there is another one
        }
        for old in before {
            let goes = match self.rules.leaves(self.state, old) {
                Leaves::No => false,
                Leaves::Soon => !starts_first || late_at(tasks, old) <= self.now_ms,
                Leaves::Now => true,
            };
            if ends || goes {
                self.end_task(old, step);
            }
        }
    }

    fn is_paused(&self) -> bool {
        self.service.update_state() == UpdateState::Paused
    }

    fn end_task(&self, task: &wire::Task, step: &mut Step) {
        if task.desired() < DesiredState::Shutdown {
            step.replace(task::wanted(task, DesiredState::Shutdown, self.now_ms));
        }
    }

    /// When a task that runs has stayed up for long enough to take over.
    fn is_ready_at(&self, head: &wire::Task) -> Option<i64> {
        head.is_serving().then(|| update::stays_up_at(head, &self.policy))
    }

    /// When the next task takes over from one that runs beside it, or that one waits no longer.
    fn takes_over_at(&self, slots: &Slots<'_>) -> Option<i64> {
        let beside = slots.values().flat_map(|tasks| {
            let (head, older) = tasks.split_last()?;
            let mut before = older.iter().filter(|old| !task::is_over(old)).peekable();
            before.peek()?;
            let mut leaving = before.filter(|old| self.rules.leaves(self.state, old) == Leaves::Soon);
            Some([
                self.is_ready_at(head),
                leaving.next().map(|old| late_at(tasks, old)),
            ])
        });
        let beside = beside.flatten().flatten();
        beside.filter(|at| *at > self.now_ms).min()
    }

    /// What follows an ended task, which `like` decides.
    fn succeed_ended(&self, head: &wire::Task, like: &wire::Task, renew: bool, step: &mut Step) {
        let mut next = self.next(head, self.number);
        if !renew && head.desired() != DesiredState::Remove {
            // Only the updater moves a slot to another spec, unless the old one is gone.
            if self
                .service
                .versions
                .iter()
                .any(|it| it.number == like.spec_version)
            {
                next.spec_version = like.spec_version;
            }
            match restart::next(like, self.spec) {
                Next::Refill => next.restarts = like.restarts,
                Next::Restart { delay_ms, restarts } => {
                    next.start_after = self.now_ms.saturating_add(delay_ms);
                    next.restarts = restarts;
                }
                Next::Nothing => return,
            }
        }
        self.end_task(head, step);
        step.create(next);
    }

    /// The attempt after this one.
    fn next(&self, head: &wire::Task, spec_version: u64) -> wire::Task {
        self.task(head.slot, head.attempt + 1, spec_version)
    }

    /// What changes in the service itself, together with the slots that vanish by it. Which specs are kept is known after a look at all
    /// slots only.
    fn record(
        &self,
        kept: Option<BTreeSet<u64>>,
        gone: &Gone<'_>,
        status: Option<wire::UpdateStatus>,
        replicas: Option<u32>,
        back: Option<wire::ServiceSpec>,
    ) -> Option<Step> {
        // An attempt is never used twice, since its id is what a worker remembers.
        let used = gone.values().map(|task| task.attempt).max().unwrap_or(0);
        let floor = used.max(self.service.attempt_floor);
        let is_kept = |it: &wire::ServiceVersion| kept.as_ref().is_none_or(|kept| kept.contains(&it.number));
        let same = self.service.versions.iter().all(is_kept) && floor == self.service.attempt_floor;
        if same && status.is_none() && gone.is_empty() && replicas.is_none() {
            return None;
        }
        let mut step = self.step();
        for task in gone.values() {
            if task.is_live() {
                step.unless_changed(*task); // no node had it when it was read
            }
            step.delete(*task);
        }
        let mut service = self.service.clone();
        service.versions.retain(is_kept);
        service.attempt_floor = floor;
        let newest = service.versions.last_mut().and_then(|it| it.spec.as_mut());
        if let Some((spec, replicas)) = newest.zip(replicas) {
            spec.replicas = replicas;
        }
        service.update = status.or(service.update);
        let back = back.map(|spec| revision::version(self.number + 1, spec, self.now_ms));
        service.versions.extend(back);
        step.replace(service);
        Some(step)
    }
}

/// Whether a task of another spec still did the work when the one that was to follow it had failed, or ended by itself beside it. Told by the
/// log's indices, since clocks of managers differ.
fn outlived(old: &wire::Task, head: &wire::Task) -> bool {
    let (Some(old_meta), Some(meta)) = (&old.meta, &head.meta) else {
        return false;
    };
    let by_itself = old.desired() < DesiredState::Shutdown && old_meta.version > meta.created_index;
    old.spec_version != head.spec_version && (by_itself || old_meta.version > meta.version)
}

/// Until when a task that is to leave waits for one that follows it, however often that is started again.
fn late_at(tasks: &[&wire::Task], old: &wire::Task) -> i64 {
    let longest = millis(limits::MOVE_WAIT);
    first_after(tasks, old).map_or(i64::MIN, |next| next.desired_since.saturating_add(longest))
}

/// The first attempt that was to follow a task, of those that are known.
fn first_after<'a>(tasks: &[&'a wire::Task], old: &wire::Task) -> Option<&'a wire::Task> {
    tasks.iter().copied().find(|it| it.attempt > old.attempt)
}

/// Whether a task that moves may be there twice for a while: work that ends would be done twice.
pub(crate) fn goes_on_elsewhere(spec: &wire::ServiceSpec) -> bool {
    let restart = spec.restart.unwrap_or_default();
    let ends = bulkhead_proto::restart::condition(&restart) != wire::RestartCondition::Any;
    !ends && !restart.once && spec.schedule.is_none()
}

/// Whether a new task may run beside the one that it replaces. Two programs that write to one volume would damage it, and where the number on a
/// node is bounded, there may be no room for both.
fn starts_first(spec: &wire::ServiceSpec, policy: &wire::UpdatePolicy) -> bool {
    let mut volumes = spec.volumes.iter();
    let writes = volumes.any(|it| !it.source.is_empty() && !it.read_only);
    policy.start_first && !writes && !spec.global && spec.most_per_node == 0
}

/// What goes of surplus slots of which nothing can be running. The last task of the slots that ended last stays: somebody may want to
/// read its log.
fn used_up<'t, 'a: 't>(surplus: impl Iterator<Item = &'t Vec<&'a wire::Task>>, kept: usize) -> Gone<'a> {
    let over = surplus.filter(|tasks| tasks.iter().all(|task| task::is_over(task)));
    let over: Vec<_> = over.collect();
    let heads = over.iter().filter_map(|tasks| tasks.last().copied());
    let mut heads: Vec<&wire::Task> = heads.filter(|task| !task.node_id.is_empty()).collect();
    heads.sort_by_key(|task| std::cmp::Reverse((task.status.as_ref().map(|it| it.at), task.slot)));
    let kept: BTreeSet<&[u8]> = heads.iter().take(kept).map(|task| &task.id[..]).collect();
    let gone = over.into_iter().flatten().map(|task| (&task.id[..], *task));
    gone.filter(|(id, _)| !kept.contains(id))
        .take(GONE_PER_PASS)
        .collect()
}

/// The newest spec, those of each slot's newest task, and as many that only history points to as leave room for the next one. The last
/// task of a slot that was given up is history.
fn kept_versions(service: &wire::Service, newest: u64, slots: &Slots<'_>) -> BTreeSet<u64> {
    let known: BTreeSet<u64> = service.versions.iter().map(|version| version.number).collect();
    let heads = slots.values().filter_map(|tasks| tasks.last());
    let heads = heads.filter(|task| task.is_live() || task.desired() < DesiredState::Remove);
    let live = slots.values().flatten().filter(|task| task.is_live());
    let mut kept: BTreeSet<u64> = heads.chain(live).map(|task| task.spec_version).collect();
    kept.insert(newest);
    kept.extend(object::before(service).map(|it| it.number));
    let history: BTreeSet<u64> = slots.values().flatten().map(|task| task.spec_version).collect();
    for number in history.into_iter().rev() {
        if kept.len() + 1 < limits::SPEC_VERSIONS {
            kept.insert(number);
        }
    }
    kept.intersection(&known).copied().collect()
}
