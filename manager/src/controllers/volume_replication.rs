//! The leader's loop for replicated volumes. It chooses their nodes, asks for failovers and handovers, and stops or gives up
//! the tasks that are in the way.
//!
//! It never promotes a copy. Only a worker's claim does, which the manager of its session commits. A wrong decision here can
//! therefore cost availability, but no write.

mod placement;
mod plan;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use bulkhead_platform::logging::reconcile_span;
use bulkhead_proto::wire::{Kind, RejectionCode};
use bulkhead_raft::state::State;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use crate::context::ManagerContext;
use crate::plan::AtomicChangeSet;
use crate::ticker::Ticker;

/// Interval of the passes that notice timeouts and stopped tasks. A failover does not wait for it.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of uncommitted steps. Each is its own transaction, so that a conflict delays no other volume.
const MAX_IN_FLIGHT: usize = 16;

/// Runs while this manager is the leader, until `stop` is canceled.
pub(crate) async fn run(context: Arc<ManagerContext>, stop: CancellationToken) {
    let mut ticker = Ticker::new(POLL_INTERVAL, &context.replica, &stop);
    let mut applied = context.replica.applied();
    // The state of the previous wake-up, while this manager leads a cluster with replicated volumes.
    let mut seen: Option<State> = None;
    loop {
        let is_periodic = match seen.is_some() {
            true => ticker
                .next_or_applied(&mut applied)
                .await
                .map(|reason| reason.is_periodic),
            false => ticker.next().await.then_some(true),
        };
        let Some(is_periodic) = is_periodic else { return };
        let Some(term) = context.leading() else {
            seen = None;
            continue;
        };
        let state = context.replica.state();
        if is_periodic || has_news(&state, seen.as_ref()) {
            if !state.volumes().any(plan::is_managed) {
                seen = None;
                continue;
            }
            let steps = plan::plan(&state, context.observed_time(), context.proposer.own_actor());
            let commits = commit_all(&context, term, steps)
                .instrument(reconcile_span("volume replication", Some(term)));
            stop.run_until_cancelled(commits).await;
        }
        seen = Some(state);
    }
}

/// Returns whether a volume or a node has changed since `seen`.
fn has_news(state: &State, seen: Option<&State>) -> bool {
    seen.is_none_or(|seen| {
        state
            .since_of_kinds(seen, |kind| matches!(kind, Kind::Volume | Kind::Node))
            .next()
            .is_some()
    })
}

async fn commit_all(context: &ManagerContext, term: u64, steps: Vec<AtomicChangeSet>) {
    let mut in_flight = FuturesUnordered::new();
    for step in steps {
        if in_flight.len() == MAX_IN_FLIGHT {
            in_flight.next().await;
        }
        in_flight.push(commit(context, term, step));
    }
    while in_flight.next().await.is_some() {}
}

/// Tries once to commit `step`, and waits until it is applied.
async fn commit(context: &ManagerContext, term: u64, step: AtomicChangeSet) {
    let outcome = match context.proposer.propose_in_term(term, step).await {
        Ok(outcome) => outcome,
        Err(error) => return tracing::debug!(%error, "could not update a replicated volume; will retry"),
    };
    context.replica.wait_applied(outcome.index).await;
    if let Some(rejection) = outcome.rejection
        && !matches!(rejection.code(), RejectionCode::Stale | RejectionCode::Term)
    {
        tracing::warn!(
            detail = rejection.detail,
            "the Raft state machine rejected the update of a replicated volume"
        );
    }
}
