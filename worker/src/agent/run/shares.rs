//! Divides the node's downloads, unpackers and launcher requests between the stacks.
//!
//! The fetcher and the launcher serve their requests in order, and the agent's own requests wait in the same queue. Without
//! a total, slow layers would stop the agent for all stacks. The services outside a stack count as one stack.

use crate::agent::assignments::NodeAssignments;
use crate::agent::plan::AgentAction;
use bulkhead_platform::fair_share::{interleave, may_take_another};
use bulkhead_proto::wire::DesiredState;
use std::collections::{BTreeMap, BTreeSet};
use std::mem;

/// A kind of action of which only a limited number may run at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ActionPool {
    Derive,
    Fetch,
    Unpack,
    Start,
    DropVolume,
}

impl ActionPool {
    /// Returns the pool of an action, or `None` if it finishes quickly, only waits, or has a limit of its own.
    fn of(action: &AgentAction) -> Option<Self> {
        match action {
            AgentAction::Derive(_) => Some(Self::Derive),
            AgentAction::Fetch(_) => Some(Self::Fetch),
            AgentAction::Unpack(_) => Some(Self::Unpack),
            AgentAction::Start(_) => Some(Self::Start),
            AgentAction::DropVolume(_) => Some(Self::DropVolume),
            AgentAction::Kill(_)
            | AgentAction::Stop(_)
            | AgentAction::Remove(_)
            | AgentAction::RemoveLayer(_)
            | AgentAction::SendBackup(_)
            | AgentAction::ReadOutcome(_)
            | AgentAction::Check(_) => None,
        }
    }

    /// Returns how many of these actions all stacks together may run. Those that use the launcher stay below its 64 requests.
    fn total(self) -> usize {
        match self {
            Self::Derive => 16,
            // One stack alone gets all four of the fetcher's downloads, and two of the launcher's three unpackers.
            Self::Fetch => 5,
            Self::Unpack => 3,
            // A start holds a copy of the task's secrets and configs.
            Self::Start => 48,
            Self::DropVolume => 8,
        }
    }
}

/// A pool, and the name of a stack that uses it.
type Share = (ActionPool, String);

/// The running actions that count toward a share, and those that wait for one.
#[derive(Debug, Default)]
pub(super) struct StackShares {
    /// The share that each running action counts against. The managers name no stack for a volume, so all removals of
    /// volumes count against the empty name.
    running: BTreeMap<AgentAction, Share>,
    /// The pass in which each waiting action was first deferred. The oldest of a stack runs first, so that actions which
    /// keep failing do not hold up its other images.
    deferred: BTreeMap<AgentAction, u64>,
    /// The pass in which each share was last used. The stack that has waited longest has the next turn.
    served: BTreeMap<Share, u64>,
    pass: u64,
}

impl StackShares {
    /// Returns those of the planned `actions` that may run now. Each counts until it is [released](Self::release).
    pub(super) fn admit(
        &mut self,
        assignments: &NodeAssignments,
        actions: Vec<AgentAction>,
    ) -> Vec<AgentAction> {
        self.pass += 1;
        let (deferred, pass) = (mem::take(&mut self.deferred), self.pass);
        if actions.iter().all(|action| ActionPool::of(action).is_none()) {
            self.served.clear();
            return actions;
        }
        let stacks = stacks_by_action(assignments);
        let (mut admitted, mut queue) = (Vec::new(), Vec::new());
        for action in actions {
            let Some(pool) = ActionPool::of(&action) else {
                admitted.push(action);
                continue;
            };
            // Of several stacks that need a layer, the one that holds the least pays.
            let needed_by = stacks.get(&action).into_iter().flatten();
            let shares = needed_by.map(|&stack| (pool, stack.to_owned()));
            let payer = shares.min_by_key(|share| (self.held(share), self.served.get(share).copied()));
            let since = deferred.get(&action).copied().unwrap_or(pass);
            queue.push((action, payer.unwrap_or((pool, String::new())), since));
        }
        queue.sort_by_cached_key(|(_, share, since)| (self.served.get(share).copied(), *since));
        for (action, share, since) in interleave(queue, |(_, share, _)| share.clone()) {
            let used = self.running.values().filter(|(pool, _)| *pool == share.0).count();
            if may_take_another(share.0.total(), used, self.held(&share)) {
                self.served.insert(share.clone(), pass);
                self.running.insert(action.clone(), share);
                admitted.push(action);
            } else {
                self.deferred.insert(action, since);
            }
        }
        admitted
    }

    /// Frees the share of an action that has finished or failed.
    pub(super) fn release(&mut self, action: &AgentAction) {
        self.running.remove(action);
    }

    fn held(&self, share: &Share) -> usize {
        self.running.values().filter(|payer| *payer == share).count()
    }
}

/// Returns the stacks whose tasks may need each action.
fn stacks_by_action(assignments: &NodeAssignments) -> BTreeMap<AgentAction, BTreeSet<&str>> {
    let mut stacks: BTreeMap<AgentAction, BTreeSet<&str>> = BTreeMap::new();
    let mut images = BTreeMap::new();
    for task in assignments
        .tasks()
        .filter(|task| task.desired < DesiredState::Shutdown)
    {
        let stack = task.spec.stack.as_str();
        stacks
            .entry(AgentAction::Start(task.task))
            .or_default()
            .insert(stack);
        images.extend(
            assignments
                .images_of(task)
                .map(|image| ((stack, image.id), image)),
        );
    }
    images.extend(
        assignments
            .prefetched_images()
            .map(|image| ((image.stack.as_str(), image.id), image)),
    );
    for ((stack, _), image) in images {
        let layers = image
            .layers
            .iter()
            .flat_map(|&layer| [AgentAction::Fetch(layer), AgentAction::Unpack(layer)]);
        for action in layers.chain([AgentAction::Derive(image.digest)]) {
            stacks.entry(action).or_default().insert(stack);
        }
    }
    stacks
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::assignments::tests::{complete, wire_task};
    use bulkhead_proto::TaskId;

    fn start(n: u8) -> AgentAction {
        AgentAction::Start(TaskId::from_bytes([n; 16]))
    }

    /// Returns the tasks 1 to 40 of the stack `blog`, 41 of `shop`, and 42 to 80 of a stack each.
    fn assignments() -> NodeAssignments {
        let task = |n: u8| {
            let mut task = wire_task(n, DesiredState::Running);
            task.spec.as_mut().expect("a spec").stack = match n {
                1..=40 => "blog".into(),
                41 => "shop".into(),
                _ => format!("s{n}"),
            };
            task
        };
        let mut assignments = NodeAssignments::default();
        let tasks = (1..=80).map(task).collect();
        assignments.apply(complete(1, tasks)).expect("valid assignments");
        assignments
    }

    #[test]
    fn stack_that_has_used_its_share_delays_only_its_own_actions() {
        let (mut shares, assignments) = (StackShares::default(), assignments());
        let admitted = shares.admit(&assignments, (1..=40).map(start).collect());
        assert_eq!(admitted, Vec::from_iter((1..=29).map(start)));
        assert_eq!(
            shares.admit(&assignments, (30..=41).map(start).collect()),
            [start(41)]
        );
    }

    #[test]
    fn all_stacks_together_stay_within_the_total_and_take_turns() {
        let (mut shares, assignments) = (StackShares::default(), assignments());
        shares.admit(&assignments, (1..=40).map(start).collect());
        let waiting = || Vec::from_iter((30..=80).map(start));
        assert_eq!(
            shares.admit(&assignments, waiting()),
            Vec::from_iter((41..=59).map(start))
        );
        shares.release(&start(1));
        assert_eq!(
            shares.admit(&assignments, vec![start(30), start(60)]),
            [start(60)]
        );
    }

    #[test]
    fn released_share_goes_to_the_action_that_has_waited_longest() {
        let (mut shares, assignments) = (StackShares::default(), assignments());
        shares.admit(&assignments, (1..=30).map(start).collect());
        assert_eq!(shares.admit(&assignments, vec![start(30)]), []);
        shares.release(&start(1));
        assert_eq!(shares.admit(&assignments, vec![start(1), start(30)]), [start(30)]);
    }

    #[test]
    fn single_stack_uses_all_downloads_and_leaves_one_unpacker_to_the_others() {
        let mut assignments = NodeAssignments::default();
        let mut task = wire_task(1, DesiredState::Running);
        task.spec.as_mut().expect("a spec").stack = "blog".into();
        let mut update = complete(1, vec![task]);
        let base = update.images[0].layers[0].clone();
        for n in 3..9 {
            let mut layer = base.clone();
            layer.diff_id = vec![n; 32];
            update.images[0].layers.push(layer);
        }
        assignments.apply(update).expect("valid assignments");
        let task = assignments.tasks().next().expect("a task");
        let layers = assignments.merged_image(task).expect("an image").layers;
        let mut shares = StackShares::default();
        let unpacks = layers.iter().copied().map(AgentAction::Unpack).collect();
        assert_eq!(shares.admit(&assignments, unpacks).len(), 2);
        // No task of the first stack needs this layer.
        let mut other = layers[0];
        other.size += 1;
        assert_eq!(
            shares.admit(&assignments, vec![AgentAction::Unpack(other)]).len(),
            1
        );
        let fetches = layers.into_iter().map(AgentAction::Fetch).collect();
        assert_eq!(shares.admit(&assignments, fetches).len(), 4);
    }
}
