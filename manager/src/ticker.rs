//! Wakes background loops, periodically or at each commit, until the manager stops.

use std::time::Duration;

use bulkhead_raft::RaftReplica;
use bulkhead_raft::runtime::watch::DeterministicWatchReceiver;
use bulkhead_raft::state::State;
use tokio::time::{Interval, MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

/// A cancelable periodic timer. Missed ticks are not made up for.
#[derive(Debug)]
pub(crate) struct Ticker {
    ticks: Interval,
    stop: CancellationToken,
}

impl Ticker {
    /// Creates a ticker that fires immediately and then once per `period`.
    pub(crate) fn new(period: Duration, stop: &CancellationToken) -> Self {
        let mut ticks = interval(period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let stop = stop.clone();
        Self { ticks, stop }
    }

    /// Waits for the next tick. Returns `false` once stopped. Cancel-safe.
    pub(crate) async fn next(&mut self) -> bool {
        tokio::select! {
            biased;
            () = self.stop.cancelled() => false,
            _ = self.ticks.tick() => true,
        }
    }

    /// Waits for the next tick or applied entry. Returns `None` once stopped. Cancel-safe.
    pub(crate) async fn next_or_applied(
        &mut self,
        applied: &mut DeterministicWatchReceiver<u64>,
    ) -> Option<WakeupReason> {
        tokio::select! {
            biased;
            () = self.stop.cancelled() => None,
            _ = self.ticks.tick() => Some(WakeupReason { is_periodic: true }),
            changed = applied.changed() => changed.ok().map(|()| WakeupReason { is_periodic: false }),
        }
    }
}

/// The reason why a [`Ticker`] woke up its caller.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WakeupReason {
    /// Whether the timer caused the wake-up, rather than an applied entry.
    pub(crate) is_periodic: bool,
}

/// Calls `on_change` with each new state and the previous one, until stopped. The first state is compared
/// with the empty state.
pub(crate) async fn watch_state(
    replica: &RaftReplica,
    stop: &CancellationToken,
    on_change: impl Fn(&State, &State),
) {
    let mut applied = replica.applied();
    let mut previous = State::default();
    loop {
        let state = replica.state();
        on_change(&state, &previous);
        previous = state;
        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            changed = applied.changed() => if changed.is_err() { return },
        }
    }
}
