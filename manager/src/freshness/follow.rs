//! The loop that keeps a replica fresh, and the handle through which other modules check that it is.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bulkhead_identity::seam::Clock;
use bulkhead_proto::Code;
use bulkhead_proto::wire::{ReadIndexRequest, ReadIndexResponse};
use bulkhead_raft::Replica;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::clocks::is_off;
use super::{Clocks, Freshness};
use crate::peers::Peers;
use crate::refusal;

/// The requests also carry clock readings, which expire after two seconds.
const MAX_REQUEST_INTERVAL: Duration = Duration::from_secs(1);
/// Between two questions while nobody leads.
const ASK_AGAIN: Duration = Duration::from_millis(20);

/// Whether this manager's replica may decide now. Clones ask the same replica.
#[derive(Debug, Clone)]
pub struct Fresh {
    state: Arc<Mutex<Freshness>>,
    replica: Replica,
    clock: Arc<dyn Clock>,
    clocks: Arc<Clocks>,
    dropped: Arc<Notify>,
}

impl Fresh {
    /// A replica that is stale until [`Fresh::follow`] heard from a leader.
    pub fn new(replica: Replica, clock: Arc<dyn Clock>) -> Self {
        Fresh {
            state: Arc::new(Mutex::new(Freshness::new(replica.freshness()))),
            replica,
            clock,
            clocks: Arc::default(),
            dropped: Arc::default(),
        }
    }

    /// Resolves once the leader answered that the root of this manager's certificate was rotated away. Of one waiter.
    pub async fn root_dropped(&self) {
        self.dropped.notified().await;
    }

    /// Whether the replica may decide now.
    pub fn is_fresh(&self) -> bool {
        self.state().is_fresh(self.clock.monotonic())
    }

    /// For how long no quorum was heard that this replica has caught up with; for ever before the first was.
    pub(crate) fn out_of_touch(&self) -> Duration {
        let now = self.clock.monotonic();
        let until = self.state().fresh_until();
        until.map_or(Duration::MAX, |until| now.saturating_sub(until))
    }

    /// For how long freshness has been over; zero while it lasts, and the age of the program before it ever began.
    pub(crate) fn stale_for(&self) -> Duration {
        self.out_of_touch().min(self.clock.monotonic())
    }

    /// How long the cluster decided nothing that this manager heard of, before a moment ago or until now; for ever where it
    /// has just begun to hear.
    pub(crate) fn silence(&self) -> Duration {
        self.state().silence(self.clock.monotonic())
    }

    /// Whether this manager leads with a clock that is off the others': then it judges no expiry while it hands over.
    pub fn clock_is_off(&self) -> bool {
        is_off(self.clocks.own_ahead_ms(self.clock.monotonic()))
    }

    /// What is known of the nodes' clocks.
    pub fn clocks(&self) -> &Clocks {
        &self.clocks
    }

    /// Asks for one read index now and waits until it is applied: afterwards the replica shows whatever was committed
    /// before the call. `false` where nobody could say in time.
    pub(crate) async fn catch_up(&self, peers: &Peers) -> bool {
        let asked = async {
            let index = self.read_index(peers).await?.index;
            self.replica.wait_applied(index).await;
            Some(())
        };
        matches!(timeout(self.replica.freshness(), asked).await, Ok(Some(())))
    }

    /// As [`Fresh::catch_up`], and asks again where nobody leads for a moment: an election takes less than the wait.
    pub(crate) async fn see_latest(&self, peers: &Peers) -> bool {
        let end = Instant::now() + self.replica.freshness();
        while !self.catch_up(peers).await {
            if Instant::now() + ASK_AGAIN >= end {
                return false;
            }
            sleep(ASK_AGAIN).await;
        }
        true
    }

    /// Asks whoever leads, again and again, until stopped.
    pub(crate) async fn follow(self, peers: Peers, stop: CancellationToken) {
        let mut ticks = interval(MAX_REQUEST_INTERVAL.min(self.replica.freshness() * 3 / 10));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        // Questions overlap: one slow answer must not hold up the next question.
        let mut questions = JoinSet::new();
        loop {
            // Cancel-safe: a tick or an ended question that is not taken now is taken next time.
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                Some(_) = questions.join_next() => {}
                _ = ticks.tick() => {
                    let (fresh, peers) = (self.clone(), peers.clone());
                    questions.spawn(async move { fresh.ask(&peers).await });
                }
            }
        }
    }

    async fn ask(&self, peers: &Peers) {
        let sent_at = self.clock.monotonic();
        let Ok(Some(answer)) = timeout(self.replica.freshness(), self.read_index(peers)).await else {
            return;
        };
        // It decides nothing until its clock is right: what is expired would be good here, or the other way round.
        if !is_off(answer.ahead_ms) {
            self.state().answered(sent_at, answer.index);
        } else if self.clocks.complains(sent_at) {
            tracing::error!(
                ahead_ms = answer.ahead_ms,
                "this manager's clock differs from the other managers' clocks, so it refuses requests; set its clock"
            );
        }
    }

    /// The index that a read must have applied, and how far a follower's clock is ahead of the managers' median. A leader
    /// hands over, and answers the others until one of them leads: a cluster that stops would help nobody.
    async fn read_index(&self, peers: &Peers) -> Option<ReadIndexResponse> {
        let leader = self.replica.leadership().borrow().leader?;
        if leader == self.replica.member() {
            let index = self.replica.read_index().await.ok()?;
            return Some(ReadIndexResponse { index, ahead_ms: 0 });
        }
        let now = self.clock.now_ms();
        let answer = peers.client(leader)?.read_index(ReadIndexRequest { now }).await;
        if answer.as_ref().err().and_then(refusal::code) == Some(Code::NotReady) {
            self.dropped.notify_one();
        }
        Some(answer.ok()?.into_inner())
    }

    /// What is known of this replica's age, with all that it has applied by now.
    fn state(&self) -> MutexGuard<'_, Freshness> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.applied(self.replica.index());
        state
    }
}
