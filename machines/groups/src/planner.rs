//! Plans one pass over the groups.
//!
//! A pass first advances the instances whose own state calls for it (`lifecycle`, `drain`). Only if none advances
//! does it choose instances to create or to retire (`rollout`), so those choices always see settled records.

mod disk_space;
mod drain;
mod lifecycle;
mod rollout;

use bulkhead_proto::wire::{Group, Instance, InstancePhase};

use crate::goal::GroupGoal;
use crate::snapshot::ClusterSnapshot;
use crate::step::{GroupAction, GroupStep, PlannerOutput};

/// Number of actions after which a step takes no further instance, so that it fits into a transaction.
const MAX_ACTIONS_PER_STEP: usize = 32;
/// Time after which a routine wait, such as for a provider or a drain, appears in `waiting_for`.
const REPORT_DELAY_MS: u64 = 10_000;

/// Plans the next step of each group. `seed` must be random, because the ids of new instances derive from it.
pub fn plan(cluster: &ClusterSnapshot, now_ms: i64, seed: [u8; 16]) -> PlannerOutput {
    // Groups of managers take turns, and the group with the oldest instance goes first.
    let mut groups: Vec<&Group> = cluster.groups.iter().collect();
    groups.sort_by_cached_key(|group| {
        let ready = cluster
            .instances_of(group)
            .filter(|instance| instance.phase() == InstancePhase::Ready);
        ready.map(|instance| instance.started_at).min()
    });
    let mut output = PlannerOutput::default();
    for group in groups {
        let mut pass = GroupPass {
            goal: GroupGoal::new(cluster, group, now_ms),
            seed,
            group: group.clone(),
            actions: Vec::new(),
            waiting_for: None,
            wake_at_ms: output.wake_at_ms,
            lacks_disk_space: false,
        };
        pass.run();
        output.wake_at_ms = pass.wake_at_ms;
        output.lacks_disk_space |= pass.lacks_disk_space;
        if !pass.actions.is_empty() || pass.group != *group {
            output.steps.push(GroupStep {
                group: pass.group,
                actions: pass.actions,
            });
        }
    }
    output
}

/// Returns the first instance that the planner creates for `group` in an empty cluster, or `None` if its size is 0.
pub fn first_instance(group: &Group, now_ms: i64, seed: [u8; 16]) -> Option<Instance> {
    let cluster = ClusterSnapshot {
        groups: vec![group.clone()],
        ..ClusterSnapshot::default()
    };
    match plan(&cluster, now_ms, seed)
        .steps
        .pop()?
        .actions
        .into_iter()
        .next()?
    {
        GroupAction::CreateInstance(instance) => Some(*instance),
        _ => None,
    }
}

/// The step of one group, while it is being planned.
struct GroupPass<'a> {
    goal: GroupGoal<'a>,
    seed: [u8; 16],
    /// The group's new record.
    group: Group,
    actions: Vec<GroupAction>,
    waiting_for: Option<String>,
    wake_at_ms: Option<i64>,
    lacks_disk_space: bool,
}

impl GroupPass<'_> {
    fn run(&mut self) {
        if self.group.suspended {
            self.wait_for(
                "a `bulkhead group commit`, because the cluster was restored or its provider is a new user",
            );
        } else {
            for instance in self.goal.cluster.instances_of(self.goal.group) {
                if self.actions.len() < MAX_ACTIONS_PER_STEP {
                    self.advance(instance);
                }
            }
            if self.actions.is_empty() {
                self.roll();
            }
        }
        self.group.waiting_for = self.waiting_for.take().unwrap_or_default();
    }

    /// Records why the group makes no progress. The first reason of a pass is kept.
    fn wait_for(&mut self, what: impl Into<String>) {
        self.waiting_for.get_or_insert_with(|| what.into());
    }

    /// Returns whether `delay_ms` has passed since `since_ms`. If not, asks for a pass at that time.
    fn has_elapsed(&mut self, since_ms: i64, delay_ms: u64) -> bool {
        let since_ms = since_ms.max(self.goal.cluster.steady_since_ms);
        let at_ms = since_ms.saturating_add_unsigned(delay_ms);
        self.wake_at(at_ms);
        at_ms <= self.goal.now_ms
    }

    fn wake_at(&mut self, at_ms: i64) {
        if at_ms > self.goal.now_ms {
            self.wake_at_ms = Some(self.wake_at_ms.map_or(at_ms, |known| known.min(at_ms)));
        }
    }

    fn set_phase(&mut self, instance: &Instance, phase: InstancePhase, reason: &str) {
        self.actions.push(GroupAction::UpdateInstance(Box::new(Instance {
            phase: phase.into(),
            phase_since: self.goal.now_ms,
            reason: reason.to_owned(),
            healthy_since: if phase == InstancePhase::Ready {
                instance.healthy_since
            } else {
                0
            },
            ..instance.clone()
        })));
    }
}
