//! The loop that runs while this manager leads: it wakes, reads the newest state, and commits the plans that follow from it.
//!
//! A wake-up carries no data, so a restart, a new leader and the normal case take one path. What a plan wants is
//! committed only in the term it was planned in; whatever is refused or unknown is planned again from the state of
//! then. All judgement is in [`crate::orchestrator`] and [`crate::scheduler`].

mod agenda;
mod batch;
mod signs;
mod upkeep;

use std::sync::Arc;
use std::time::Duration;

use bulkhead_identity::seam::blocking;
use bulkhead_proto::wire::{NodeStatus, RejectionCode, Role};
use bulkhead_proto::{NodeId, limits};
use bulkhead_raft::state::State;
use futures::StreamExt as _;
use futures::stream::FuturesOrdered;
use tokio::time::{MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;

pub use agenda::Agenda;
pub use batch::pack;
pub use signs::Signs;
pub(crate) use upkeep::keep;

use crate::context::Context;
use crate::orchestrator::liveness::{Liveness, Verdict};
use crate::orchestrator::{self, Plan, Step};
use crate::proposer::ProposeError;
use crate::view;

/// Workers are judged this often; it adds to the time until a lost one's tasks run elsewhere.
const JUDGE_EVERY: Duration = Duration::from_millis(100);
/// The longest wait for a time that a plan asked for: the clock may be set meanwhile.
const LONGEST_WAIT: Duration = Duration::from_secs(5);
/// From the end of a pass to the next: what changes meanwhile is planned together.
const SPACING: Duration = Duration::from_millis(5);
/// Transactions of one plan that are proposed at once: so replicas write one while they apply another. What clients write waits behind
/// them.
const UNDER_WAY: usize = 4;
/// After a refused or failed proposal the next pass waits so long, doubled each time up to the second.
const RETRY: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));

/// Runs until `stop`; acts only while this manager leads.
pub async fn run(context: Arc<Context>, stop: CancellationToken) {
    let mut leadership = context.replica.leadership();
    loop {
        let leading = leadership.borrow_and_update().leading;
        let lead = async {
            let Some(term) = leading else {
                return std::future::pending().await;
            };
            tracing::info!(raft.term = term, "planning as leader");
            let context = &*context;
            let leader = Leader { context, term };
            // Workers are judged beside the passes, so that a large one holds up no verdict. This ends only if the replica does.
            tokio::select! {
                biased; // a simulation is to go the same way each time
                () = leader.keep_judging() => {}
                () = leader.keep_planning() => {}
            }
        };
        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            // Dropping `lead` leaves some proposals without their answers; the next leader plans from their effects.
            changed = leadership.wait_for(|now| now.leading != leading) => if changed.is_err() { return },
            () = lead => return,
        }
    }
}

struct Leader<'a> {
    context: &'a Context,
    term: u64,
}

/// Something was refused or not proposed: plan again a little later.
struct Again;

impl Leader<'_> {
    /// Writes which workers are ready or down.
    async fn keep_judging(&self) {
        let context = self.context;
        // Streams end so long after a manager went stale: a longer silence means that no worker has a session.
        let served = context.fresh.silence() <= limits::STREAM_GRACE;
        let ready = ready_workers(&context.replica.state());
        let timeout = view::timeouts(&context.replica.state()).node;
        let mut liveness = Liveness::of_new_leader(ready, context.clock.monotonic(), served, timeout);
        let mut was_frozen = false;
        let mut judge = interval(JUDGE_EVERY);
        judge.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            judge.tick().await;
            let now = context.clock.monotonic();
            let state = context.replica.state();
            liveness.timeout = view::timeouts(&state).node;
            context.signs.feed(&mut liveness, now);
            let alive = context.signs.alive(now, liveness.timeout);
            liveness.retain(|node| {
                // A manager that was a standby is judged by Raft.
                let judged = state.node(node).filter(|it| it.role() != Role::Manager);
                judged.is_some_and(|it| it.status() != NodeStatus::Down || alive.contains(&node))
            });
            let verdict = liveness.verdict(now);
            if let (Verdict::Frozen { silent, .. }, false) = (&verdict, was_frozen) {
                tracing::warn!(
                    ?silent,
                    "many workers fell silent together; none of them counts as down until most are heard again"
                );
            }
            was_frozen = matches!(verdict, Verdict::Frozen { .. });
            let plan = orchestrator::node_status(&state, &alive, &verdict, context.now_ms());
            drop(state);
            // What was not committed is found again at the next tick.
            let _again = self.propose(plan).await;
        }
    }

    async fn keep_planning(&self) {
        let mut applied = self.context.replica.applied();
        // The first look is at all there is; a new leader's heartbeats must not wait for it.
        let state = self.context.replica.state();
        let Ok(mut agenda) = blocking(move || Agenda::of(&state)).await else {
            return; // the program ends
        };
        let mut retry = RETRY.0;
        loop {
            match self.pass(&mut agenda).await {
                Ok(()) => {
                    retry = RETRY.0;
                    sleep(SPACING).await;
                }
                Err(Again) => {
                    agenda.again();
                    sleep(retry).await;
                    retry = (retry * 2).min(RETRY.1);
                }
            }
            if agenda.is_done() {
                let wait = u64::try_from(agenda.next_at_ms() - self.context.now_ms()).unwrap_or(0);
                tokio::select! {
                    biased;
                    changed = applied.changed() => if changed.is_err() { return },
                    () = sleep(Duration::from_millis(wait).min(LONGEST_WAIT)) => {}
                }
            }
        }
    }

    /// Everything but liveness: first what tasks there should be, then where they run.
    async fn pass(&self, agenda: &mut Agenda) -> Result<(), Again> {
        agenda.follow(&self.context.replica.state());
        self.propose(agenda.plan(self.context.now_ms())).await?;
        // Tasks that were just made get their nodes at once.
        agenda.follow(&self.context.replica.state());
        self.propose(agenda.place(self.context.now_ms())).await
    }

    /// Commits a plan, some transactions at a time. Each step holds by itself, so that it does no harm where one before it is refused;
    /// then no more are begun, since most of them would be refused as well.
    async fn propose(&self, plan: Plan) -> Result<(), Again> {
        let mut steps = pack(plan.steps).into_iter();
        let mut under_way = FuturesOrdered::new();
        let mut outcome = Ok(());
        loop {
            if outcome.is_ok() {
                let next = steps.by_ref().take(UNDER_WAY - under_way.len());
                under_way.extend(next.map(|step| self.commit(step)));
            }
            match under_way.next().await {
                Some(committed) => outcome = outcome.and(committed),
                None => return outcome,
            }
        }
    }

    async fn commit(&self, step: Step) -> Result<(), Again> {
        let changes = step.changes.len();
        let proposed = self.context.proposer.controller(self.term, step).await;
        let outcome = proposed.map_err(|error| {
            if matches!(error, ProposeError::Full | ProposeError::TooLarge { .. }) {
                tracing::warn!(%error, "a plan could not be proposed; it is tried again");
            } else {
                tracing::debug!(%error, "a plan could not be proposed; it is tried again");
            }
            Again
        })?;
        self.context.replica.wait_applied(outcome.index).await;
        let Some(rejection) = outcome.rejection else {
            tracing::debug!(changes, index = outcome.index, "plan committed");
            return Ok(());
        };
        match rejection.code() {
            // The state moved on between plan and commit, which is what preconditions are for.
            RejectionCode::Stale | RejectionCode::Exists | RejectionCode::NotFound | RejectionCode::Term => {
                tracing::debug!(detail = rejection.detail, "a plan was out of date");
            }
            code => tracing::warn!(detail = rejection.detail, ?code, "a plan was refused"),
        }
        Err(Again)
    }
}

fn ready_workers(state: &State) -> Vec<NodeId> {
    let judged = state
        .nodes()
        .filter(|it| matches!(it.role(), Role::Worker | Role::Standby));
    let ready = judged.filter(|node| matches!(node.status(), NodeStatus::Ready | NodeStatus::NotReady));
    ready.filter_map(|it| it.id[..].try_into().ok()).collect()
}

#[cfg(test)]
mod tests;
