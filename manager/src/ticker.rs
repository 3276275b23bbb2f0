//! Wakes background loops, periodically or at each commit, until the manager stops.

use std::time::Duration;

use bulkhead_raft::RaftReplica;
use bulkhead_raft::runtime::watch::DeterministicWatchReceiver;
use bulkhead_raft::state::State;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};
use tokio_util::sync::CancellationToken;

/// A cancelable periodic timer. Missed ticks are not made up for.
#[derive(Debug)]
pub(crate) struct Ticker {
    ticks: Interval,
    stop: CancellationToken,
}

impl Ticker {
    /// Creates a ticker that fires immediately and then once per `period`. See [`aligned_interval`].
    pub(crate) fn new(period: Duration, replica: &RaftReplica, stop: &CancellationToken) -> Self {
        let (ticks, stop) = (aligned_interval(period, replica), stop.clone());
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

/// Returns a timer that fires immediately, and then at each multiple of `period` since the start of `replica`.
///
/// Waking the process costs more than the work of most ticks. Timers whose periods are multiples of 250 ms share
/// their wakeups.
pub(crate) fn aligned_interval(period: Duration, replica: &RaftReplica) -> Interval {
    let mut ticks = interval_at(latest_tick(replica.started_at(), period, Instant::now()), period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}

/// Returns the latest time up to `now` that is a whole number of periods after `origin`.
fn latest_tick(origin: Instant, period: Duration, now: Instant) -> Instant {
    let since_tick = now.duration_since(origin).as_nanos() % period.as_nanos();
    now - Duration::from_nanos(u64::try_from(since_tick).unwrap_or(0))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timers_that_start_at_different_times_tick_together() {
        let origin = Instant::now();
        let at = |millis| origin + Duration::from_millis(millis);
        for (now, expected) in [(0, 0), (249, 0), (250, 250), (1_130, 1_000)] {
            assert_eq!(
                latest_tick(origin, Duration::from_millis(250), at(now)),
                at(expected)
            );
        }
    }
}
