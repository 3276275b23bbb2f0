//! Gives each stack a share of the node's downloads, unpackers and launcher requests.
//!
//! The fetcher and the launcher serve their requests in order, and the agent's own requests wait in the same queue. Without
//! shares, the slow layers of one stack would stop the agent for all stacks. Services outside a stack have no limit,
//! because only a user who may deploy to the whole cluster creates them.

use crate::agent::assignments::NodeAssignments;
use crate::agent::plan::AgentAction;
use bulkhead_proto::wire::DesiredState;
use std::collections::{BTreeMap, BTreeSet};
use std::mem::{self, Discriminant};

/// Returns how many actions of this kind one stack may run at once, or `None` if they finish quickly or only wait.
fn limit(action: &AgentAction) -> Option<usize> {
    match action {
        // The launcher has two unpackers, and the fetcher has four downloads.
        AgentAction::Unpack(_) => Some(1),
        AgentAction::Fetch(_) => Some(3),
        AgentAction::Derive(_) | AgentAction::DropVolume(_) => Some(8),
        // A start holds a copy of the task's secrets and configs, and one of 64 requests to the launcher.
        AgentAction::Start(_) => Some(16),
        AgentAction::Kill(_)
        | AgentAction::Stop(_)
        | AgentAction::Remove(_)
        | AgentAction::RemoveLayer(_)
        | AgentAction::Check(_) => None,
    }
}

/// The running actions that count toward a share, and those that wait for one.
#[derive(Debug, Default)]
pub(super) struct StackShares {
    /// The stack that each running action counts against. The managers name no stack for a volume, so all removals of
    /// volumes count against the empty name.
    running: BTreeMap<AgentAction, String>,
    /// The pass in which each waiting action was first deferred. The oldest runs first, so that actions which keep
    /// failing do not hold up the other images of their stack.
    deferred: BTreeMap<AgentAction, u64>,
    pass: u64,
}

impl StackShares {
    /// Returns those of the planned `actions` that may run now. Each counts until it is [released](Self::release).
    pub(super) fn admit(
        &mut self,
        assignments: &NodeAssignments,
        mut actions: Vec<AgentAction>,
    ) -> Vec<AgentAction> {
        self.pass += 1;
        let (deferred, pass) = (mem::take(&mut self.deferred), self.pass);
        if actions.iter().all(|action| limit(action).is_none()) {
            return actions;
        }
        let since = |action: &AgentAction| deferred.get(action).copied().unwrap_or(pass);
        actions.sort_by_cached_key(since);
        let stacks = stacks_by_action(assignments);
        let no_stack = BTreeSet::from([""]);
        actions.retain(|action| {
            let needed_by = stacks.get(action);
            let is_exempt = needed_by.is_some_and(|stacks| stacks.contains(""));
            let Some(limit) = limit(action).filter(|_| !is_exempt) else {
                return true;
            };
            let mut candidates = needed_by.unwrap_or(&no_stack).iter().copied();
            let payer = candidates.find(|stack| self.count(mem::discriminant(action), stack) < limit);
            if let Some(stack) = payer {
                self.running.insert(action.clone(), stack.to_owned());
            } else {
                self.deferred.insert(action.clone(), since(action));
            }
            payer.is_some()
        });
        actions
    }

    /// Frees the share of an action that has finished or failed.
    pub(super) fn release(&mut self, action: &AgentAction) {
        self.running.remove(action);
    }

    fn count(&self, kind: Discriminant<AgentAction>, stack: &str) -> usize {
        let running = self.running.iter();
        running
            .filter(|&(action, payer)| mem::discriminant(action) == kind && payer == stack)
            .count()
    }
}

/// Returns the stacks whose tasks may need each action.
fn stacks_by_action(assignments: &NodeAssignments) -> BTreeMap<AgentAction, BTreeSet<&str>> {
    let mut stacks: BTreeMap<AgentAction, BTreeSet<&str>> = BTreeMap::new();
    let mut seen = BTreeSet::new();
    for task in assignments
        .tasks()
        .filter(|task| task.desired < DesiredState::Shutdown)
    {
        let stack = task.spec.stack.as_str();
        let mut actions = vec![AgentAction::Start(task.task)];
        for image in assignments
            .images_of(task)
            .filter(|image| seen.insert((stack, image.id)))
        {
            actions.push(AgentAction::Derive(image.digest));
            actions.extend(image.layers.iter().copied().map(AgentAction::Fetch));
            actions.extend(image.layers.iter().copied().map(AgentAction::Unpack));
        }
        for action in actions {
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

    /// Returns 20 tasks of the stack `blog`, one of `shop`, and 20 of no stack.
    fn assignments() -> NodeAssignments {
        let task = |n: u8| {
            let mut task = wire_task(n, DesiredState::Running);
            task.spec.as_mut().expect("a spec").stack = match n {
                1..=20 => "blog".into(),
                21 => "shop".into(),
                _ => String::new(),
            };
            task
        };
        let mut assignments = NodeAssignments::default();
        let tasks = (1..=41).map(task).collect();
        assignments.apply(complete(1, tasks)).expect("valid assignments");
        assignments
    }

    #[test]
    fn stack_that_has_used_its_share_delays_only_its_own_actions() {
        let admitted = StackShares::default().admit(&assignments(), (1..=41).map(start).collect());
        assert_eq!(admitted, Vec::from_iter((1..=16).chain(21..=41).map(start)));
    }

    #[test]
    fn released_share_goes_to_the_action_that_has_waited_longest() {
        let (mut shares, assignments) = (StackShares::default(), assignments());
        shares.admit(&assignments, (1..=17).map(start).collect());
        assert_eq!(shares.admit(&assignments, vec![start(17)]), []);
        shares.release(&start(1));
        assert_eq!(shares.admit(&assignments, vec![start(1), start(17)]), [start(17)]);
    }

    #[test]
    fn layer_that_two_stacks_need_is_unpacked_if_one_of_them_has_a_free_share() {
        let mut assignments = NodeAssignments::default();
        let of_stack = |n: u8, stack: &str| {
            let mut task = wire_task(n, DesiredState::Running);
            task.spec.as_mut().expect("a spec").stack = stack.into();
            task
        };
        let mut update = complete(1, vec![of_stack(1, "blog"), of_stack(2, "shop")]);
        let base = update.images[0].layers[0].clone();
        for n in [3, 4] {
            let mut layer = base.clone();
            layer.diff_id = vec![n; 32];
            update.images[0].layers.push(layer);
        }
        assignments.apply(update).expect("valid assignments");
        let task = assignments.tasks().next().expect("a task");
        let layers = assignments.merged_image(task).expect("an image").layers;
        let unpacks = Vec::from_iter(layers.into_iter().map(AgentAction::Unpack));
        assert_eq!(
            StackShares::default().admit(&assignments, unpacks.clone()),
            unpacks[..2]
        );
    }
}
