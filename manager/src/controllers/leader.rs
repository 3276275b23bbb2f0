//! The leader loop: it wakes up, reads the latest state, and commits the resulting plans.
//!
//! A wake-up carries no data, so restart, failover and normal operation share one code path. A plan is
//! committed only in the term in which it was made. If it is rejected or its outcome is unknown, the loop
//! plans again from the current state. All decisions are made in the `orchestrator` and `scheduler` modules.

mod batch;
mod maintenance;
mod uptime_checks;
mod work_queue;

use std::sync::Arc;
use std::time::Duration;

use bulkhead_platform::backoff::BackoffPolicy;
use bulkhead_platform::environment::blocking;
use bulkhead_platform::logging::reconcile_span;
use bulkhead_proto::timeouts::HeartbeatTimeouts;
use bulkhead_proto::wire::{NodeStatus, RejectionCode};
use bulkhead_proto::{NodeId, limits};
use bulkhead_raft::state::State;
use futures::stream::FuturesOrdered;
use futures::{FutureExt as _, StreamExt as _};
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

pub use batch::pack;
pub(crate) use maintenance::run_maintenance;
pub use work_queue::WorkQueue;

use self::uptime_checks::UptimeChecks;
use crate::context::ManagerContext;
use crate::controllers::response_monitor::{self, ResponseChecks};
use crate::plan::{AtomicChangeSet, ControllerPlan};
use crate::queries;
use crate::replication::proposer::ProposeError;
use crate::ticker::aligned_interval;
use crate::workers::liveness::{FailureDetector, LivenessVerdict, plan_node_status};

/// Interval between worker liveness checks. Adds to the time until a lost worker's tasks are rescheduled.
const LIVENESS_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum time that the leader sleeps while it waits for the next planned deadline. It is limited because
/// the wall clock may be adjusted during the sleep.
const MAX_SLEEP: Duration = Duration::from_secs(5);
/// Delay between two planning passes of the leader. State changes that arrive during the delay are planned
/// together.
const PASS_DELAY: Duration = Duration::from_millis(5);
/// Maximum number of transactions that the leader's controllers have proposed but not yet committed. With
/// several in flight, replicas can write one while they apply another. A higher limit would delay client
/// writes, which wait behind them.
const MAX_IN_FLIGHT: usize = 4;
/// Backoff after a rejected or failed proposal.
const RETRY_BACKOFF: BackoffPolicy = BackoffPolicy {
    initial: Duration::from_millis(20),
    max: Duration::from_secs(1),
};

/// Runs the leader loop until `stop` is canceled. Acts only while this manager is the leader.
pub async fn run(context: Arc<ManagerContext>, stop: CancellationToken) {
    let mut leadership = context.replica.leadership();
    loop {
        let leading = leadership.borrow_and_update().leading;
        let lead = async {
            let Some(term) = leading else {
                return std::future::pending().await;
            };
            tracing::info!(
                raft.term = term,
                "this manager is the leader and starts reconciling and scheduling"
            );
            let uptimes = UptimeChecks::new(context.clone());
            let context = &*context;
            let leader = LeaderLoop { context, term };
            let checks = watch::Sender::default();
            // Liveness checks run concurrently with planning, so that a large pass does not delay them. This
            // returns only if the replica stops.
            tokio::select! {
                biased; // keeps simulations deterministic
                () = leader.run_liveness_loop() => {}
                () = leader.run_planning_loop(checks.subscribe(), uptimes) => {}
                () = response_monitor::run(context, &checks) => {}
            }
        };
        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            // Dropping `lead` abandons proposals in flight. The next leader plans from whatever they
            // committed.
            changed = leadership.wait_for(|now| now.leading != leading) => if changed.is_err() { return },
            () = lead => return,
        }
    }
}

struct LeaderLoop<'a> {
    context: &'a ManagerContext,
    term: u64,
}

/// Error that tells the leader loop to plan again after a delay, because a proposal failed or was rejected.
struct ProposalFailedError;

impl LeaderLoop<'_> {
    /// Periodically checks worker heartbeats, and commits status changes (ready, suspect or down).
    async fn run_liveness_loop(&self) {
        let context = self.context;
        // A stale manager closes its streams after this grace period, so after a longer outage no worker has
        // a session.
        let sessions_survived = context.fresh.stale_duration() <= limits::STREAM_GRACE;
        let live = live_workers(&context.replica.state());
        let timeout = queries::timeouts(&context.replica.state()).node;
        let mut liveness =
            FailureDetector::for_new_leader(live, context.clock.monotonic(), sessions_survived, timeout);
        let mut was_frozen = false;
        let mut ticks = aligned_interval(LIVENESS_CHECK_INTERVAL, &context.replica);
        loop {
            ticks.tick().await;
            let span = reconcile_span("liveness", Some(self.term));
            let now = context.clock.monotonic();
            let state = context.replica.state();
            let timeout = queries::timeouts(&state).node;
            liveness.set_timeout(timeout);
            context.heartbeats.feed(&mut liveness, now);
            let alive = context.heartbeats.alive(now, HeartbeatTimeouts::suspect(timeout));
            liveness.retain(|node| {
                // Raft tracks the liveness of a standby that was promoted to manager.
                let tracked = state.node(node).filter(|record| !record.role().is_raft_member());
                tracked.is_some_and(|record| record.status() != NodeStatus::Down || alive.contains(&node))
            });
            restarting_workers(&state).for_each(|node| liveness.record_restart(node, now));
            let verdict = liveness.verdict(now);
            if let (LivenessVerdict::Frozen { silent, .. }, false) = (&verdict, was_frozen) {
                tracing::warn!(
                    parent: &span,
                    ?silent,
                    "many workers missed their heartbeats at the same time; none is marked as down until \
                     most of them reconnect"
                );
            }
            was_frozen = matches!(verdict, LivenessVerdict::Frozen { .. });
            let suspects = liveness.find_suspects(now);
            let plan = plan_node_status(&state, &alive, &suspects, &verdict, context.now_ms());
            drop(state);
            // The next tick retries anything that was not committed.
            let _retried_next_tick = self.propose(plan).instrument(span).await;
        }
    }

    async fn run_planning_loop(
        &self,
        mut checks: watch::Receiver<ResponseChecks>,
        mut uptimes: UptimeChecks,
    ) {
        let mut applied = self.context.replica.applied();
        // The first pass scans the whole state, and must not block the new leader's heartbeats.
        let state = self.context.replica.state();
        let Ok(mut queue) = blocking(move || WorkQueue::new(&state)).await else {
            return; // the process is shutting down
        };
        let mut backoff = RETRY_BACKOFF.start();
        loop {
            let started = self.context.clock.monotonic();
            let span = reconcile_span("orchestration", Some(self.term));
            if checks.borrow_and_update().has_changed() {
                queue.set_response_checks(checks.borrow().clone());
            }
            while let Some(Some(confirmed)) = uptimes.next().now_or_never() {
                queue.confirm(confirmed);
            }
            let passed = self.pass(&mut queue, &mut uptimes).instrument(span).await;
            let duration = self.context.clock.monotonic().saturating_sub(started);
            self.context.metrics.record_pass(duration);
            match passed {
                Ok(()) => {
                    backoff.reset();
                    sleep(PASS_DELAY).await;
                }
                Err(ProposalFailedError) => {
                    queue.requeue();
                    sleep(backoff.next_delay()).await;
                }
            }
            if queue.is_done() {
                let wait = u64::try_from(queue.next_at_ms() - self.context.now_ms()).unwrap_or(0);
                tokio::select! {
                    biased;
                    changed = applied.changed() => if changed.is_err() { return },
                    Ok(()) = checks.changed() => checks.mark_changed(),
                    Some(confirmed) = uptimes.next() => queue.confirm(confirmed),
                    () = sleep(Duration::from_millis(wait).min(MAX_SLEEP)) => {}
                }
            }
        }
    }

    /// Runs one iteration of the leader's control loop: reconciles the services' tasks, then schedules them.
    async fn pass(
        &self,
        queue: &mut WorkQueue,
        uptimes: &mut UptimeChecks,
    ) -> Result<(), ProposalFailedError> {
        queue.follow(&self.context.replica.state());
        let time = self.context.observed_time();
        queue.set_steady_since(time.steady_since_ms);
        let mut plan = queue.plan(time.now_ms);
        uptimes.start(queue.cache().state(), std::mem::take(&mut plan.unconfirmed));
        self.propose(plan).await?;
        // Schedule the newly created tasks immediately.
        queue.follow(&self.context.replica.state());
        self.propose(queue.schedule(self.context.now_ms())).await
    }

    /// Commits a plan, with several of its transactions in flight at once. Each step has its own
    /// preconditions, so it is safe to commit even if an earlier step is rejected. After a rejection, no
    /// further transactions are proposed, because most of them would be rejected too.
    async fn propose(&self, plan: ControllerPlan) -> Result<(), ProposalFailedError> {
        let mut steps = pack(plan.steps).into_iter();
        let mut in_flight = FuturesOrdered::new();
        let mut outcome = Ok(());
        loop {
            if outcome.is_ok() {
                let next = steps.by_ref().take(MAX_IN_FLIGHT - in_flight.len());
                in_flight.extend(next.map(|step| self.commit(step)));
            }
            match in_flight.next().await {
                Some(committed) => outcome = outcome.and(committed),
                None => return outcome,
            }
        }
    }

    async fn commit(&self, step: AtomicChangeSet) -> Result<(), ProposalFailedError> {
        let changes = step.changes.len();
        let proposed = self.context.proposer.propose_in_term(self.term, step).await;
        let outcome = proposed.map_err(|error| {
            if matches!(error, ProposeError::Full | ProposeError::TooLarge { .. }) {
                tracing::warn!(%error, "the leader could not commit its scheduling and reconciliation changes to Raft; will retry");
            } else {
                tracing::debug!(%error, "the leader could not commit its scheduling and reconciliation changes to Raft; will retry");
            }
            ProposalFailedError
        })?;
        self.context.replica.wait_applied(outcome.index).await;
        let Some(rejection) = outcome.rejection else {
            tracing::debug!(
                changes,
                index = outcome.index,
                "committed the leader's scheduling and reconciliation changes"
            );
            return Ok(());
        };
        match rejection.code() {
            // Expected: the state changed between planning and commit, and a precondition caught it.
            RejectionCode::Stale | RejectionCode::Exists | RejectionCode::NotFound | RejectionCode::Term => {
                tracing::debug!(
                    detail = rejection.detail,
                    "the leader's scheduling and reconciliation changes were rejected because the cluster state had changed"
                );
            }
            code => tracing::warn!(
                detail = rejection.detail,
                ?code,
                "the Raft state machine rejected the leader's scheduling and reconciliation changes"
            ),
        }
        Err(ProposalFailedError)
    }
}

/// Returns the workers that have sent heartbeats and are not down.
fn live_workers(state: &State) -> Vec<NodeId> {
    let tracked = state.nodes().filter(|node| node.role().sends_heartbeats());
    let live = tracked.filter(|node| queries::is_live(node));
    live.filter_map(|node| node.id[..].try_into().ok()).collect()
}

/// Returns the workers that have announced a restart. Skips workers whose host is shutting down: they
/// are not ready, and have stopped their tasks.
fn restarting_workers(state: &State) -> impl Iterator<Item = NodeId> {
    state
        .nodes()
        .filter(|node| node.status() == NodeStatus::Ready)
        .filter(|node| node.session.as_ref().is_some_and(|session| session.restarting))
        .filter_map(|node| node.id[..].try_into().ok())
}

#[cfg(test)]
mod tests;
