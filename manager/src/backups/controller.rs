//! The leader's loop that commits the steps of backup jobs.

use std::sync::Arc;
use std::time::Duration;

use bulkhead_platform::logging::reconcile_span;
use bulkhead_proto::wire::{RejectionCode, Service};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tracing::Instrument as _;

use super::plan::JobPlanner;
use super::{Job, restore};
use crate::auth::authz::stale_replica_error;
use crate::context::ManagerContext;
use crate::plan::AtomicChangeSet;
use crate::ticker::Ticker;
use crate::volumes::NewVolumeEncryptionKey;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of steps of one job in a pass, so that it cannot starve the others.
const MAX_STEPS_PER_JOB: usize = 4;

/// Runs the backup jobs while this manager is the leader, until `stop` is canceled.
pub(crate) async fn run(context: Arc<ManagerContext>, stop: CancellationToken) {
    let mut ticker = Ticker::new(POLL_INTERVAL, &context.replica, &stop);
    while ticker.next().await {
        if let Some(term) = context.leading() {
            let pass = Box::pin(pass(&context, term)).instrument(reconcile_span("backups", Some(term)));
            stop.run_until_cancelled(pass).await;
        }
    }
}

async fn pass(context: &ManagerContext, term: u64) {
    let state = context.replica.state();
    let jobs = Vec::from_iter(Job::all(&state).map(|job| job.service.id.clone()));
    let cleanups = Vec::from_iter(
        state
            .volumes()
            .filter_map(|volume| restore::clean_up(&state, volume)),
    );
    drop(state);
    for step in cleanups {
        commit(context, term, step).await;
    }
    for id in jobs {
        for _ in 0..MAX_STEPS_PER_JOB {
            let Some(step) = next_step(context, &id) else {
                break;
            };
            if !commit(context, term, step).await {
                break;
            }
        }
        tokio::task::yield_now().await;
    }
}

fn next_step(context: &ManagerContext, service_id: &[u8]) -> Option<AtomicChangeSet> {
    let state = context.replica.state();
    let key = |volume: &str| -> Result<_, Status> {
        let cluster = state.cluster().ok_or_else(stale_replica_error)?;
        NewVolumeEncryptionKey::generate(&*context.entropy)?.seal(volume, cluster, &context.key_ring)
    };
    let planner = JobPlanner {
        job: Job::of(&state, state.by_id::<Service>(service_id)?)?,
        now_ms: context.now_ms(),
        actor: context.proposer.own_actor(),
        key: &key,
    };
    planner.next_step()
}

/// Commits `step`, and returns whether it has been applied. If not, the next pass plans again.
async fn commit(context: &ManagerContext, term: u64, step: AtomicChangeSet) -> bool {
    let outcome = match context.proposer.propose_in_term(term, step).await {
        Ok(outcome) => outcome,
        Err(error) => {
            tracing::debug!(%error, "could not commit the next step of a backup job; will retry");
            return false;
        }
    };
    context.replica.wait_applied(outcome.index).await;
    let Some(rejection) = outcome.rejection else {
        return true;
    };
    if !matches!(rejection.code(), RejectionCode::Stale | RejectionCode::Term) {
        tracing::warn!(
            detail = rejection.detail,
            "the Raft state machine rejected the next step of a backup job"
        );
    }
    false
}
