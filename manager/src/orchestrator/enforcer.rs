//! Which running tasks may no longer stay where they are.

use bulkhead_proto::wire::{Availability, DesiredState, Node, Service, Task};
use bulkhead_raft::state::State;

use crate::scheduler::Request;

/// Whether a task may stay on its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Leaves {
    /// It may.
    No,
    /// It is to run elsewhere, and its service decides whether the next one runs first.
    Soon,
    /// It may run there no longer.
    Now,
}

/// What the specs of a service ask of a node, each read once for all of its tasks.
#[derive(Debug)]
pub(super) struct Rules<'a>(Vec<(u64, Request<'a>)>);

impl<'a> Rules<'a> {
    /// Of every spec that the service has.
    pub(super) fn of(state: &State, service: &'a Service) -> Self {
        let rules = service.versions.iter().filter_map(|version| {
            let request = Request::new(state, &service.id, version.spec.as_ref()?)?;
            Some((version.number, request))
        });
        Self(rules.collect())
    }

    /// It leaves a node that is drained, at once one that its constraints no longer allow, or that may not give it what it has of the host.
    pub(super) fn leaves(&self, state: &State, task: &Task) -> Leaves {
        let Some(node) = state.by_id::<Node>(&task.node_id) else {
            return Leaves::No;
        };
        let rule = self.0.iter().find(|(number, _)| *number == task.spec_version);
        match rule.is_none_or(|(_, rule)| rule.allows(node)) {
            false => Leaves::Now,
            // Who was asked to end is on the way.
            true if task.desired() >= DesiredState::Shutdown => Leaves::No,
            true if node.availability() == Availability::Drain || !task.leaves.is_empty() => Leaves::Soon,
            true => Leaves::No,
        }
    }
}
