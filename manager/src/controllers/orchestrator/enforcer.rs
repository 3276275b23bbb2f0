//! Decides which tasks must be evicted from their nodes.

use bulkhead_proto::wire::{Availability, DesiredState, Node, Service, Task};
use bulkhead_raft::state::State;

use crate::controllers::scheduler::PlacementRequest;
use crate::volumes::replicated::follows_volumes;

/// Whether and how a task must leave its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EvictionDecision {
    /// The task is not evicted and may stay on its node.
    No,
    /// The task must move. Its service's policy decides whether the replacement starts first.
    Graceful,
    /// The task is no longer allowed on the node, and must stop immediately.
    Immediate,
}

/// The node requirements of each spec version of a service, parsed once for all of its tasks.
#[derive(Debug)]
pub(super) struct PlacementRules<'a>(Vec<(u64, PlacementRequest<'a>)>);

impl<'a> PlacementRules<'a> {
    /// Parses the node requirements of every spec version of `service`.
    pub(super) fn of(state: &State, service: &'a Service) -> Self {
        let rules = service.versions.iter().filter_map(|version| {
            let request = PlacementRequest::new(state, &service.id, version.spec.as_ref()?)?;
            Some((version.number, request))
        });
        Self(rules.collect())
    }

    /// Returns whether and how a task must be evicted from its node. The eviction is graceful if the node is
    /// being drained or the task is marked for eviction. It is immediate if the node no longer satisfies the
    /// task's placement constraints or host access requirements.
    pub(super) fn eviction(&self, state: &State, task: &Task) -> EvictionDecision {
        let Some(node) = state.by_id::<Node>(&task.node_id) else {
            return EvictionDecision::No;
        };
        let rule = self.0.iter().find(|(number, _)| *number == task.spec_version);
        if rule.is_some_and(|(_, rule)| !rule.allows(node)) {
            EvictionDecision::Immediate
        } else if task.desired() >= DesiredState::Shutdown {
            // The task is already shutting down.
            EvictionDecision::No
        } else if (node.availability() == Availability::Drain && !follows_volumes(state, task))
            || !task.eviction_reason.is_empty()
        {
            EvictionDecision::Graceful
        } else {
            EvictionDecision::No
        }
    }
}
