//! The loop that asks the leader to confirm that this manager's Raft replica is up to date, and the handle through
//! which other modules check the result.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bulkhead_platform::backoff::BackoffPolicy;
use bulkhead_platform::environment::Clock;
use bulkhead_platform::sync::lock;
use bulkhead_proto::Code;
use bulkhead_proto::wire::{ReadIndexRequest, ReadIndexResponse};
use bulkhead_raft::RaftReplica;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::clocks::is_skewed;
use super::{ClockMonitor, ReplicaFreshnessTracker};
use crate::replication::peers::PeerManagers;
use crate::status_error;

/// Maximum interval between read index requests. They also carry clock readings, which expire after two
/// seconds.
const MAX_REQUEST_INTERVAL: Duration = Duration::from_secs(1);
/// Delay between the attempts of a waiting request. It grows, because thousands of requests can wait for a manager that
/// is already overloaded.
const RETRY_BACKOFF: BackoffPolicy = BackoffPolicy {
    initial: Duration::from_millis(20),
    max: Duration::from_millis(160),
};

/// Handle for checking whether this manager's Raft replica is up to date. Clones share their state.
#[derive(Debug, Clone)]
pub struct FreshnessMonitor {
    state: Arc<Mutex<ReplicaFreshnessTracker>>,
    replica: RaftReplica,
    clock: Arc<dyn Clock>,
    clocks: Arc<ClockMonitor>,
    dropped: Arc<Notify>,
    is_denied: Arc<AtomicBool>,
}

impl FreshnessMonitor {
    /// Creates a monitor. The Raft replica counts as out of date until `follow` gets a response from the leader.
    pub fn new(replica: RaftReplica, clock: Arc<dyn Clock>) -> Self {
        FreshnessMonitor {
            state: Arc::new(Mutex::new(ReplicaFreshnessTracker::new(replica.freshness()))),
            replica,
            clock,
            clocks: Arc::default(),
            dropped: Arc::default(),
            is_denied: Arc::default(),
        }
    }

    /// Resolves once the leader reports that the root CA of this manager's certificate was rotated out. Wakes only one
    /// waiter.
    pub async fn root_dropped(&self) {
        self.dropped.notified().await;
    }

    /// Returns whether the leader has denied this manager's latest request for a read index. That is how a removed
    /// manager learns of its removal, because it no longer receives the log.
    pub(crate) fn is_denied(&self) -> bool {
        self.is_denied.load(Ordering::Relaxed)
    }

    /// Returns whether the replica is recent enough to base decisions on.
    pub fn is_fresh(&self) -> bool {
        self.state().is_fresh(self.clock.monotonic())
    }

    /// Returns the time since this manager's Raft replica was last up to date, or `Duration::MAX` if it never was.
    pub(crate) fn time_since_fresh(&self) -> Duration {
        let now = self.clock.monotonic();
        let until = self.state().fresh_until();
        until.map_or(Duration::MAX, |until| now.saturating_sub(until))
    }

    /// Returns how long this manager's Raft replica has been out of date: zero while it is up to date, and the process
    /// uptime if it never was.
    pub(crate) fn stale_for(&self) -> Duration {
        self.time_since_fresh().min(self.clock.monotonic())
    }

    /// Returns the length of the current or recently ended period in which the Raft replica was out of date, or
    /// `Duration::MAX` just after startup.
    pub(crate) fn stale_duration(&self) -> Duration {
        self.state().stale_duration(self.clock.monotonic())
    }

    /// Returns whether this manager is the leader and its clock is skewed. If so, it must not evaluate expiry
    /// times while it transfers leadership.
    pub fn is_clock_skewed(&self) -> bool {
        is_skewed(self.clocks.own_ahead_ms(self.clock.monotonic()))
    }

    /// Returns the clock samples of the nodes.
    pub fn clocks(&self) -> &ClockMonitor {
        &self.clocks
    }

    /// Returns whether a leader with a quorum has responded within the freshness window.
    pub(crate) fn has_contact(&self) -> bool {
        self.state().has_contact(self.clock.monotonic())
    }

    /// Obtains a read index and waits until it is applied, so that the replica reflects everything committed
    /// before the call. Returns `false` if this manager loses contact with the leader, or lags for too long.
    pub(crate) async fn catch_up(&self, peers: &PeerManagers) -> bool {
        self.while_in_contact(async {
            let mut backoff = RETRY_BACKOFF.start();
            let index = loop {
                if let Ok(Some(response)) = timeout(self.replica.freshness(), self.read_index(peers)).await {
                    break response.index;
                }
                sleep(backoff.next_delay()).await;
            };
            self.replica.wait_applied(index).await;
        })
        .await
    }

    /// Waits until the replica is up to date, within the same limits as [`FreshnessMonitor::catch_up`]. A manager that
    /// is only overloaded then slows its clients down, instead of making them retry.
    pub(crate) async fn wait_until_fresh(&self) {
        self.while_in_contact(async {
            let mut backoff = RETRY_BACKOFF.start();
            while !self.is_fresh() {
                sleep(backoff.next_delay()).await;
            }
        })
        .await;
    }

    /// Runs `wait` for as long as a request may wait for the replica. Returns whether it has completed.
    async fn while_in_contact(&self, wait: impl Future<Output = ()>) -> bool {
        let started = self.clock.monotonic();
        let mut wait = pin!(wait);
        loop {
            // Each response of the leader extends the time.
            let remaining = self.state().remaining_wait(started, self.clock.monotonic());
            if remaining.is_zero() {
                return false;
            }
            if timeout(remaining, &mut wait).await.is_ok() {
                return true;
            }
        }
    }

    /// Polls the leader for read indexes until `stop` is canceled.
    pub(crate) async fn follow(self, peers: PeerManagers, stop: CancellationToken) {
        let mut ticks = interval(MAX_REQUEST_INTERVAL.min(self.replica.freshness() / 4));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        // Requests run concurrently, so that a slow response does not delay the next request.
        let mut requests = JoinSet::new();
        let mut leadership = self.replica.leadership();
        loop {
            // Cancel-safe: a tick or a finished request that is not handled now is handled in the next
            // iteration.
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                Some(_) = requests.join_next() => {}
                // Do not wait for the next tick after a failover: the replica may be about to become stale.
                Ok(()) = leadership.changed() => ticks.reset_immediately(),
                _ = ticks.tick() => {
                    let (fresh, peers) = (self.clone(), peers.clone());
                    requests.spawn(async move { fresh.poll_leader(&peers).await });
                }
            }
        }
    }

    async fn poll_leader(&self, peers: &PeerManagers) {
        let sent_at = self.clock.monotonic();
        let Ok(Some(response)) = timeout(self.replica.freshness(), self.read_index(peers)).await else {
            return;
        };
        // Stay stale while the clock is skewed: this manager would accept expired credentials or reject valid
        // ones.
        if !is_skewed(response.ahead_ms) {
            self.record_response(sent_at, response.index);
        } else if self.clocks.should_log_skew(sent_at) {
            tracing::error!(
                ahead_ms = response.ahead_ms,
                "rejecting requests because this manager's clock differs from the other managers' clocks; \
                 synchronize its clock"
            );
        }
    }

    fn record_response(&self, sent_at: Duration, read_index: u64) {
        let mut state = self.state();
        state.record_contact(self.clock.monotonic());
        state.record_read_index(sent_at, read_index);
    }

    /// Returns the read index and this manager's clock offset from the median. A leader with a skewed clock
    /// keeps responding until it has transferred leadership, so that the cluster stays available.
    async fn read_index(&self, peers: &PeerManagers) -> Option<ReadIndexResponse> {
        let leader = self.replica.leadership().borrow().leader?;
        if leader == self.replica.member() {
            let index = self.replica.read_index().await.ok()?;
            self.is_denied.store(false, Ordering::Relaxed);
            return Some(ReadIndexResponse { index, ahead_ms: 0 });
        }
        let now = self.clock.now_ms();
        let mut client = peers.client(leader)?;
        let call = Box::pin(client.read_index(ReadIndexRequest { now }));
        let response = peers.while_following(leader, call).await?;
        let error = response.as_ref().err().and_then(status_error::code);
        if error == Some(Code::NotReady) {
            self.dropped.notify_one();
        }
        let is_denied = error == Some(Code::UnknownCaller);
        self.is_denied.store(is_denied, Ordering::Relaxed);
        Some(response.ok()?.into_inner())
    }

    /// Makes the replica stale until the leader's next response.
    #[cfg(test)]
    pub(crate) fn expire(&self) {
        self.state().confirmed_sent_at = None;
    }

    /// Locks the freshness state and updates it with the replica's applied index.
    fn state(&self) -> MutexGuard<'_, ReplicaFreshnessTracker> {
        let mut state = lock(&self.state);
        state.record_applied(self.replica.index());
        state
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::super::CONTACT_GRACE;
    use super::*;
    use crate::testing::TestManager;

    /// A read index that the replica never reaches.
    const UNAPPLIED: u64 = u64::MAX;

    #[derive(Debug, Default)]
    struct ManualClock(Mutex<Duration>);

    impl Clock for ManualClock {
        fn wall_millis(&self) -> u64 {
            0
        }

        fn monotonic(&self) -> Duration {
            *lock(&self.0)
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn request_waits_for_a_stale_replica_only_while_the_leader_responds() {
        let manager = TestManager::start().await;
        let clock = Arc::new(ManualClock::default());
        let monitor = FreshnessMonitor::new(manager.replica.clone(), clock.clone());
        let waits = || monitor.wait_until_fresh().now_or_never().is_none();
        let respond = |index| monitor.record_response(clock.monotonic(), index);
        assert!(!waits(), "no leader has ever responded");

        // The replica lags, for longer than it would wait for a silent leader.
        respond(0);
        *lock(&clock.0) += manager.replica.freshness() + CONTACT_GRACE;
        respond(UNAPPLIED);
        assert!(monitor.has_contact());
        let mut request = pin!(monitor.wait_until_fresh());
        assert_eq!(request.as_mut().now_or_never(), None);
        respond(0);
        request.await;
        assert!(monitor.is_fresh() && monitor.catch_up(&manager.peers).await);

        *lock(&clock.0) += manager.replica.freshness();
        assert!(waits() && !monitor.has_contact());
        *lock(&clock.0) += CONTACT_GRACE;
        assert!(!waits() && !monitor.is_fresh());
        assert!(!monitor.catch_up(&manager.peers).await);
    }
}
