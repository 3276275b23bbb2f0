//! Wakes background loops, periodically or at each commit, until the manager stops.

use std::time::Duration;

use bulkhead_raft::Replica;
use bulkhead_raft::runtime::watch::Receiver;
use bulkhead_raft::state::State;
use tokio::time::{Interval, MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

/// Times to look. One that was missed is not made up for.
#[derive(Debug)]
pub(crate) struct Looks {
    ticks: Interval,
    stop: CancellationToken,
}

impl Looks {
    /// The first at once, then one each period.
    pub(crate) fn each(period: Duration, stop: &CancellationToken) -> Self {
        let mut ticks = interval(period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let stop = stop.clone();
        Self { ticks, stop }
    }

    /// Waits for the next; false once there is none. Cancel-safe: it only says that it is time.
    pub(crate) async fn next(&mut self) -> bool {
        tokio::select! {
            biased;
            () = self.stop.cancelled() => false,
            _ = self.ticks.tick() => true,
        }
    }

    /// Waits for the next, or until something was applied; nothing once there is none. Cancel-safe, too.
    pub(crate) async fn next_or(&mut self, applied: &mut Receiver<u64>) -> Option<Look> {
        tokio::select! {
            biased;
            () = self.stop.cancelled() => None,
            _ = self.ticks.tick() => Some(Look { is_due: true }),
            changed = applied.changed() => changed.ok().map(|()| Look { is_due: false }),
        }
    }
}

/// A time to look.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Look {
    /// Whether it came by itself, and not because something was applied.
    pub(crate) is_due: bool,
}

/// Shows `look` each new state with the one that it saw before, until it is to stop. The first one is compared with the empty state.
pub(crate) async fn follow(replica: &Replica, stop: &CancellationToken, look: impl Fn(&State, &State)) {
    let mut applied = replica.applied();
    let mut seen = State::default();
    loop {
        let state = replica.state();
        look(&state, &seen);
        seen = state;
        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            changed = applied.changed() => if changed.is_err() { return },
        }
    }
}
