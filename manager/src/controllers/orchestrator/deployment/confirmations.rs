//! Decides which tasks their workers must confirm before a deployment relies on them.

use bulkhead_proto::wire::{RevisionState, Service, StackRevision, Task, UpdatePolicy};
use bulkhead_raft::state::{State, current_spec};

use super::super::update::monitor_deadline;
use crate::queries::replica_tasks;
use crate::workers::uptime::{ConfirmedUptimes, Uptimes, is_on_down_node};

/// What the workers have confirmed, and what the deployments of one pass wait for them to confirm.
pub(super) struct Confirmations<'a> {
    state: &'a State,
    confirmed: ConfirmedUptimes<'a>,
    now_ms: i64,
    pub(super) missing: Uptimes,
}

impl<'a> Confirmations<'a> {
    pub(super) fn new(state: &'a State, confirmed: &'a Uptimes, now_ms: i64) -> Self {
        Self {
            state,
            confirmed: ConfirmedUptimes::new(state, confirmed),
            now_ms,
            missing: Uptimes::new(),
        }
    }

    /// Returns whether `revision` may count the service as ready. A global service does not wait for nodes that are down.
    pub(super) fn allow_progress(&mut self, service: &Service, revision: &StackRevision) -> bool {
        let (state, is_global) = (self.state, current_spec(service).is_some_and(|spec| spec.global));
        self.require(service, revision, |task| {
            !(is_global && is_on_down_node(state, task))
        })
    }

    /// Returns whether `revision` may remove other services, which cannot be undone.
    pub(super) fn allow_pruning(&mut self, service: &Service, revision: &StackRevision) -> bool {
        self.require(service, revision, |_| true)
    }

    /// Returns whether the monitor periods are confirmed that have ended during `revision`, or during the unsuccessful
    /// deployments that it follows. Adds the others to `missing`.
    fn require(
        &mut self,
        service: &Service,
        revision: &StackRevision,
        is_awaited: impl Fn(&Task) -> bool,
    ) -> bool {
        let spec = current_spec(service).filter(|spec| spec.schedule.is_none());
        let Some(policy) = spec
            .map(|spec| spec.update.unwrap_or_default())
            .filter(UpdatePolicy::has_monitor_period)
        else {
            return true;
        };
        let attempts = service
            .revisions
            .iter()
            .rev()
            .take_while(|part| part.state() != RevisionState::Succeeded);
        let since_ms = attempts
            .map(|part| part.created_at)
            .fold(revision.created_at, i64::min);
        let mut is_confirmed = true;
        for task in replica_tasks(self.state, service).filter(|task| task.is_serving() && is_awaited(task)) {
            let deadline = monitor_deadline(task, &policy);
            if (since_ms..=self.now_ms).contains(&deadline)
                && let Some((id, until)) = self.confirmed.missing(task, deadline)
            {
                self.missing.insert(id, until);
                is_confirmed = false;
            }
        }
        is_confirmed
    }
}
