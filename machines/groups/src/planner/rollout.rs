//! Chooses the instances that a group creates and retires.
//!
//! The planner counts instances, and does not pair them. A start-first replacement adds an instance. Once that is
//! ready, the group has a surplus, and retires its worst instance. A stop-first replacement retires an instance, and
//! the group then fills the gap. Scaling, healing, updates and the maximum age thus share one budget.

use bulkhead_proto::Digest;
use bulkhead_proto::ids::base32_lower;
use bulkhead_proto::wire::{Instance, InstancePhase, UpdateState};

use super::GroupPass;
use crate::bugs::{PlannerBug, is_injected};
use crate::failed_move::{SECOND_ATTEMPT, has_failed_once, is_move_abandoned};
use crate::goal::{GroupGoal, RankedInstance, ReplacementCause, has_given_up, is_outdated};
use crate::spec::NAME_SUFFIX_CHARS;
use crate::step::GroupAction;

/// Time for which an instance serves again after a drain that found no destination.
const DRAIN_RETRY_DELAY_MS: u64 = 600_000;
/// Time for which an instance serves again after its first failed move. Workers reconnect after a failover in this time.
const MOVE_RETRY_DELAY_MS: u64 = 60_000;
/// Maximum number of a group's workers that start to move their volumes together. The data of all moves passes through
/// the leader, and a volume's service is stopped until its move ends.
const MAX_MOVING_WORKERS: usize = 4;
const LEAVING_PHASES: [InstancePhase; 2] = [InstancePhase::Draining, InstancePhase::Destroying];

/// The next step in replacing a working manager.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ManagerChange {
    Add,
    Remove,
}

impl GroupPass<'_> {
    pub(super) fn roll(&mut self) {
        if self.group.removing && self.goal.cluster.instances_of(self.goal.group).next().is_none() {
            return self.actions.push(GroupAction::DeleteGroup);
        }
        let ready = self.goal.ranked();
        for RankedInstance { instance, .. } in &ready {
            self.wake_at(self.goal.expires_at(instance).unwrap_or(0));
            self.wake_at(self.goal.dead_at(instance).unwrap_or(0));
        }
        if self.goal.is_partitioned() {
            self.wait_for(
                "nodes to reconnect: too many are down while their machines run, which suggests a network \
                 partition; `bulkhead node rm --force` replaces one anyway, and after a restore, `bulkhead group rejoin` \
                 brings workers back",
            );
        }
        self.complete_update(ready.len());
        let decisions: [fn(&mut Self, &[RankedInstance<'_>]); 5] = [
            Self::cancel_excess,
            Self::retire_dead,
            Self::retire_surplus,
            Self::fill,
            Self::start_batch,
        ];
        for decide in decisions {
            if self.actions.is_empty() {
                decide(self, &ready);
            }
        }
    }

    fn complete_update(&mut self, ready: usize) {
        let mut instances = self.goal.cluster.instances_of(self.goal.group);
        let is_done = self.goal.update_state() == UpdateState::Updating
            && ready >= self.goal.size()
            && instances.all(|instance| {
                instance.phase() == InstancePhase::Retained || !is_outdated(&self.group, instance)
            });
        if let Some(status) = self.group.update.as_mut().filter(|_| is_done) {
            status.since = self.goal.now_ms;
            if status.is_rollback {
                status.set_state(UpdateState::RolledBack);
            } else {
                status.set_state(UpdateState::Completed);
            }
        }
    }

    /// Cancels the youngest new instances if the group has shrunk, or a dead instance has returned.
    fn cancel_excess(&mut self, ready: &[RankedInstance<'_>]) {
        let staying = ready.iter().filter(|ranked| ranked.cause.is_none()).count();
        let mut incoming = self.goal.incoming();
        incoming.sort_by_key(|instance| (instance.phase() == InstancePhase::Pending, instance.started_at));
        for instance in incoming
            .into_iter()
            .skip(self.goal.size().saturating_sub(staying))
        {
            self.cancel(instance);
        }
    }

    /// Retires dead instances, a batch at a time. A machine that may still run is kept until its replacement is
    /// ready. A stopped manager leaves first, because it would raise the quorum without contributing a vote.
    fn retire_dead(&mut self, ready: &[RankedInstance<'_>]) {
        let (size, batch_size) = (self.goal.size(), self.goal.batch_size());
        let dead = ready
            .iter()
            .take_while(|ranked| ranked.is_dead())
            .take(batch_size);
        for (retired, ranked) in dead.enumerate() {
            let goes_first = self.goal.policy.stop_first || ranked.cause == Some(ReplacementCause::Stopped);
            let allowed_gap = if goes_first { batch_size } else { 0 };
            if ready.len() - retired + allowed_gap > size {
                self.retire(ranked.instance, ranked.reason());
            }
        }
    }

    fn retire_surplus(&mut self, ready: &[RankedInstance<'_>]) {
        let size = self.goal.size();
        if ready.len() <= size || !self.goal.in_phases(&[InstancePhase::Draining]).is_empty() {
            return;
        }
        let down: Vec<_> = ready
            .iter()
            .filter(|ranked| self.goal.dead_at(ranked.instance).is_some())
            .collect();
        let spare = match size {
            0 => ready.len(),
            _ if is_injected(PlannerBug::IgnoresQuorum) => ready.len() - size,
            _ => (ready.len() - down.len()).saturating_sub(size),
        };
        match down.first() {
            Some(ranked) if spare == 0 => self.wait_for_return(ranked.instance),
            Some(_) | None => self.retire_batch(&ready[..spare.min(self.goal.batch_size())]),
        }
    }

    /// Creates the instances that the group lacks, and the replacements of dead instances.
    fn fill(&mut self, ready: &[RankedInstance<'_>]) {
        let (size, stop_first) = (self.goal.size(), self.goal.policy.stop_first);
        let incoming = match is_injected(PlannerBug::ForgetsStartingInstances) {
            true => self.goal.in_phases(&[InstancePhase::Pending]).len(),
            false => self.goal.incoming().len(),
        };
        let leaving = if stop_first {
            self.goal.in_phases(&LEAVING_PHASES).len()
        } else {
            0
        };
        let missing = size.saturating_sub(ready.len() + incoming + leaving);
        if missing > 0 {
            let count = missing.min(self.goal.max_incoming().saturating_sub(incoming));
            self.create(&vec![None; count]);
        } else if incoming == 0 && !stop_first {
            let dead: Vec<_> = ready.iter().filter(|ranked| ranked.is_dead()).map(Some).collect();
            let count = size
                .saturating_sub(ready.len() - dead.len())
                .min(self.goal.batch_size());
            self.create(&dead[..count.min(dead.len())]);
        }
    }

    /// Starts to replace the next batch of working instances, once the previous batch is complete.
    fn start_batch(&mut self, ready: &[RankedInstance<'_>]) {
        let due = ready.iter().take_while(|ranked| ranked.cause.is_some()).count();
        let batch = &ready[..due.min(self.goal.batch_size())];
        let is_settled = ready.len() == self.goal.size()
            && self.goal.incoming().is_empty()
            && self.goal.in_phases(&LEAVING_PHASES).is_empty();
        let Some(first) = batch.first().filter(|_| is_settled) else {
            return;
        };
        if let Some(down) = ready
            .iter()
            .find(|ranked| self.goal.dead_at(ranked.instance).is_some())
        {
            self.wait_for_return(down.instance);
        } else if self.goal.policy.stop_first {
            if self.is_past_backoff() {
                self.retire_batch(batch);
            }
        } else if let Some(what) = self.manager_obstacle(first.instance, ManagerChange::Add) {
            self.wait_for(what);
        } else {
            self.create(&batch.iter().map(Some).collect::<Vec<_>>());
        }
    }

    fn wait_for_return(&mut self, instance: &Instance) {
        self.wait_for(format!(
            "{} to become ready again, or to be replaced",
            instance.name
        ));
    }

    /// Retires those working instances of a batch that can leave now.
    fn retire_batch(&mut self, batch: &[RankedInstance<'_>]) {
        let instances: Vec<&Instance> = batch.iter().map(|ranked| ranked.instance).collect();
        let mut moving = 0;
        for ranked in batch {
            let has_volumes = self.must_keep(ranked.instance);
            if has_volumes && moving == MAX_MOVING_WORKERS {
                continue;
            }
            let obstacle = match self.goal.cluster.manager_of(ranked.instance).is_some() {
                true if self.goal.cluster.other_voters(ranked.instance).is_empty() => Some(format!(
                    "another manager, because {} is the last one",
                    ranked.instance.name
                )),
                true => self.manager_obstacle(ranked.instance, ManagerChange::Remove),
                false => None,
            };
            match obstacle.or_else(|| self.worker_obstacle(ranked.instance, &instances)) {
                Some(what) => self.wait_for(what),
                None => {
                    moving += usize::from(has_volumes);
                    let is_retry = has_volumes && has_failed_once(ranked.instance);
                    let reason = if is_retry { SECOND_ATTEMPT } else { ranked.reason() };
                    self.retire(ranked.instance, reason);
                }
            }
        }
        // The other instances of the batch may be the only workers that can take the first one's volumes.
        if self.actions.is_empty() && batch.len() > 1 {
            self.retire_batch(&batch[..1]);
        }
    }

    /// Returns what must happen before a working worker may be drained.
    fn worker_obstacle(&mut self, instance: &Instance, batch: &[&Instance]) -> Option<String> {
        let (cluster, name) = (self.goal.cluster, &instance.name);
        cluster.worker_of(instance)?;
        let mut moves = cluster
            .volumes
            .iter()
            .filter_map(|volume| volume.pending_move.as_ref());
        if moves.any(|pending| pending.node_id == instance.worker_id()) {
            return Some(format!("a volume to finish moving to {name}"));
        }
        if !self.must_keep(instance) {
            let has_target = cluster.nodes.iter().any(|(id, node)| {
                node.accepts_tasks() && batch.iter().all(|leaving| *id != leaving.worker_id())
            });
            let is_target_coming = || {
                self.other_goals().any(|goal| {
                    goal.spec.has_workers() && goal.in_phases(&[InstancePhase::Ready]).len() < goal.size()
                })
            };
            return (!has_target && is_target_coming())
                .then(|| format!("a worker that can take the tasks of {name}"));
        }
        if is_move_abandoned(instance) {
            let command = if self.group.removing { "destroy" } else { "commit" };
            return Some(format!(
                "a `bulkhead group {command}` to drain {name} again: {}",
                instance.reason
            ));
        }
        let delay_ms = if has_failed_once(instance) {
            MOVE_RETRY_DELAY_MS
        } else {
            DRAIN_RETRY_DELAY_MS
        };
        // A ready instance has a reason only if its last drain was given up.
        if !instance.reason.is_empty() && !self.has_elapsed(instance.phase_since, delay_ms) {
            return Some(format!("the next attempt to drain {name}: {}", instance.reason));
        }
        self.destination(instance, batch).err()
    }

    /// Returns what must happen before a working manager may be replaced or removed.
    fn manager_obstacle(&self, instance: &Instance, change: ManagerChange) -> Option<String> {
        let cluster = self.goal.cluster;
        if !self.goal.has_managers() || is_injected(PlannerBug::IgnoresQuorum) {
            return None;
        }
        let busy = self.other_goals().filter(GroupGoal::has_managers).find(|goal| {
            let ready = goal.in_phases(&[InstancePhase::Ready]).len();
            ready < goal.size()
                || (change == ManagerChange::Add && ready > goal.size())
                || !goal.incoming().is_empty()
                || !goal.in_phases(&[InstancePhase::Draining]).is_empty()
        });
        let voters = cluster.other_voters(instance);
        if let Some(goal) = busy {
            Some(format!(
                "group {} to finish changing its managers",
                goal.group.name
            ))
        } else if let Some((_, node)) = voters.iter().find(|(_, node)| !node.is_reachable_manager()) {
            Some(format!("manager {} to be reachable", node.name))
        } else {
            cluster
                .is_rotating_keys
                .then(|| "the rotation of the key ring and the root CA".to_owned())
        }
    }

    /// Returns the goals of the other groups that are not suspended.
    fn other_goals(&self) -> impl Iterator<Item = GroupGoal<'_>> {
        let others = self
            .goal
            .cluster
            .groups
            .iter()
            .filter(|other| other.id != self.group.id && !other.suspended);
        others.map(|other| GroupGoal::new(self.goal.cluster, other, self.goal.now_ms))
    }

    fn is_past_backoff(&mut self) -> bool {
        if has_given_up(&self.group) {
            self.wait_for("a `bulkhead group commit`, because its new machines keep failing");
            return false;
        }
        let is_past = self.has_elapsed(self.group.retry_at, 0);
        if !is_past {
            self.wait_for("the backoff after a failed instance");
        }
        is_past
    }

    /// Creates one instance for each entry, which names the instance that it replaces, if any.
    fn create(&mut self, replaced: &[Option<&RankedInstance<'_>>]) {
        if replaced.is_empty() || !self.is_past_backoff() {
            return;
        }
        if self.goal.has_managers()
            && self
                .other_goals()
                .filter(GroupGoal::has_managers)
                .any(|goal| !goal.incoming().is_empty())
        {
            return self.wait_for("a new manager of another group to become ready");
        }
        for (number, replaced) in (0_u32..).zip(replaced) {
            let random = Digest::of(&[&self.seed[..], &self.group.id, &number.to_be_bytes()].concat());
            let (id, rest) = random.as_bytes().split_at(16);
            let suffix = base32_lower().encode(rest);
            self.actions.push(GroupAction::CreateInstance(Box::new(Instance {
                id: id.to_vec(),
                name: format!("{}-{}", self.group.name, &suffix[..NAME_SUFFIX_CHARS]),
                group_id: self.group.id.clone(),
                role: self.goal.spec.role,
                with_worker: self.goal.spec.with_worker,
                template: self.goal.template().clone(),
                phase: InstancePhase::Pending.into(),
                phase_since: self.goal.now_ms,
                replaces_id: replaced.map(|old| old.instance.id.clone()).unwrap_or_default(),
                reason: replaced
                    .map(|old| format!("replaces {}: {}", old.instance.name, old.reason()))
                    .unwrap_or_default(),
                ..Instance::default()
            })));
        }
    }
}
