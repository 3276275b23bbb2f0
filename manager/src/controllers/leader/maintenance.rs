//! The leader's maintenance loop. Commits the next step of a root CA rotation, an unlock key change or a key ring
//! rotation.

use std::sync::Arc;
use std::time::Duration;

use bulkhead_platform::error::error_chain;
use bulkhead_platform::logging::reconcile_span;
use bulkhead_raft::state::State;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use crate::ca::ClusterCa;
use crate::ca::rotation::{self, NewRootSigningReadiness};
use crate::ca::schedule::{RootSchedule, ScheduleTimer};
use crate::context::ManagerContext;
use crate::controllers::key_ring_renewal;
use crate::keys::autolock;
use crate::plan::AtomicChangeSet;
use crate::ticker::Ticker;

/// Interval at which an idle leader checks for due key or root CA rotation steps. Consecutive steps run
/// without this delay.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Runs the loop that advances root CA and encryption key rotations, until `stop` is canceled. Acts only
/// while this manager is the leader.
pub(crate) async fn run_maintenance(context: Arc<ManagerContext>, ca: ClusterCa, stop: CancellationToken) {
    let mut ticker = Ticker::new(POLL_INTERVAL, &context.replica, &stop);
    let mut timer = ScheduleTimer::default();
    while ticker.next().await {
        while let Some(term) = context.leading()
            && step(&context, &ca, &mut timer, term)
                .instrument(reconcile_span("rotation", Some(term)))
                .await
            && !stop.is_cancelled()
        {}
    }
}

/// Commits the next due step of a root CA or key rotation. Returns `false` if no step is due or the commit failed.
async fn step(context: &ManagerContext, ca: &ClusterCa, timer: &mut ScheduleTimer, term: u64) -> bool {
    let (state, time) = (context.replica.state(), context.observed_time());
    let now = time.now_ms;
    let signer = NewRootSigningReadiness::of(&state, ca.signers());
    let planned = rotation::plan(&state, signer, time)
        .or_else(|| autolock::plan(&state))
        .or_else(|| autolock::plan_storage(&state, &context.key_ring))
        .or_else(|| scheduled_rotation(context, &state, timer, now));
    let planned = match planned {
        Some(planned) => Ok(Some(planned)),
        None => key_ring_renewal::next_step(&context.key_ring, &state, now),
    };
    let (step, audit_message) = match planned {
        Ok(Some(planned)) => planned,
        Ok(None) => return false,
        Err(error) => {
            tracing::warn!(
                error = error_chain(&error),
                "this manager cannot rotate the key that encrypts the cluster's secrets"
            );
            return false;
        }
    };
    match context.proposer.propose_in_term(term, step).await {
        Ok(outcome) if outcome.rejection.is_none() => {
            tracing::info!(target: "audit", index = outcome.index, "{audit_message}");
            context.replica.wait_applied(outcome.index).await;
            true
        }
        // A conflict or a lost leadership. The step is planned again.
        Ok(_) => false,
        Err(error) => {
            tracing::debug!(%error, "failed to propose the next step of a root CA or key rotation; will retry");
            false
        }
    }
}

/// Returns the step that starts a root CA rotation, if one has been due for long enough.
fn scheduled_rotation(
    context: &ManagerContext,
    state: &State,
    timer: &mut ScheduleTimer,
    now_ms: i64,
) -> Option<(AtomicChangeSet, &'static str)> {
    let is_due = || {
        RootSchedule::of(state).is_some_and(|schedule| schedule.should_rotate(now_ms))
            && !key_ring_renewal::is_rotating(state)
            && !context.fresh.is_clock_skewed()
    };
    if !timer.poll(context.clock.monotonic(), is_due) {
        return None;
    }
    let cluster = state.cluster()?;
    match rotation::automatic(cluster, &context.key_ring, now_ms) {
        Ok(started) => Some((
            AtomicChangeSet::replacing(cluster, rotation::with_rotation(cluster, started)),
            "starting a root rotation: the root CA has reached its maximum age",
        )),
        Err(error) => {
            tracing::warn!(
                error = error_chain(&error),
                "this manager cannot start the root CA rotation that is due"
            );
            None
        }
    }
}
