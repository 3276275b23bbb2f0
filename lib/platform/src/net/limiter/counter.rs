//! Counts the memory that a connection has reserved, without taking the limiter's lock for every change.
//!
//! The buffers of a busy connection fill and drain thousands of times per second. The limiter therefore keeps the highest
//! amount that the connection has reported, and reads the current amount only when it has to decide something.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// The granularity with which a connection reports its reserved memory to the connection limiter. The limiter's budget
/// must leave room for the unreported remainder.
const ACCOUNTING_UNIT_BYTES: usize = 32 << 10;

/// A change of a connection's reserved memory that the limiter must learn of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReservationChange {
    /// The connection has reserved more than it has reported.
    Grown,
    /// The connection has released memory for the first time since its last report.
    Shrunk,
}

/// The sum of one connection's reservations for one purpose.
#[derive(Debug, Default)]
pub(super) struct ReservationCounter {
    bytes: AtomicUsize,
    reported_bytes: AtomicUsize,
    has_shrunk: AtomicBool,
}

impl ReservationCounter {
    /// Changes one reservation from `old_bytes` to `new_bytes`. Returns the change, unless the limiter need not learn of it.
    pub(super) fn resize(&self, old_bytes: usize, new_bytes: usize) -> Option<ReservationChange> {
        // The difference wraps if the reservation shrinks, and adding it wraps back.
        let difference = new_bytes.wrapping_sub(old_bytes);
        let before = self.bytes.fetch_add(difference, Ordering::SeqCst);
        let after = round_down(before.wrapping_add(difference));
        if after < round_down(before) {
            let is_first = !self.has_shrunk.swap(true, Ordering::SeqCst);
            is_first.then_some(ReservationChange::Shrunk)
        } else {
            let is_unreported = after > self.reported_bytes.load(Ordering::SeqCst);
            is_unreported.then_some(ReservationChange::Grown)
        }
    }

    /// Returns the reserved bytes, and whether any were released since the last report. The caller holds the limiter's lock.
    pub(super) fn report(&self) -> (usize, bool) {
        // Reset both values first, so that a concurrent change is either part of this report or causes another one.
        let has_shrunk = self.has_shrunk.swap(false, Ordering::SeqCst);
        self.reported_bytes.store(0, Ordering::SeqCst);
        let bytes = round_down(self.bytes.load(Ordering::SeqCst));
        self.reported_bytes.store(bytes, Ordering::SeqCst);
        (bytes, has_shrunk)
    }
}

pub(super) fn round_down(bytes: usize) -> usize {
    bytes - bytes % ACCOUNTING_UNIT_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffer_that_fills_and_drains_repeatedly_is_reported_only_once() {
        const FULL: usize = 4 * ACCOUNTING_UNIT_BYTES;
        let counter = ReservationCounter::default();
        assert_eq!(counter.resize(0, FULL), Some(ReservationChange::Grown));
        assert_eq!(counter.report(), (FULL, false));
        assert_eq!(counter.resize(FULL, 0), Some(ReservationChange::Shrunk));
        for _ in 0..3 {
            assert_eq!((counter.resize(0, FULL), counter.resize(FULL, 0)), (None, None));
        }
        assert_eq!(counter.report(), (0, true));
        assert_eq!(counter.resize(0, FULL), Some(ReservationChange::Grown));
    }
}
