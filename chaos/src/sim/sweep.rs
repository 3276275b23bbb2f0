//! Runs many seeds, on all processors.

use std::ops::Range;
use std::sync::{Mutex, PoisonError};

/// Runs each seed and hands on what came of it, in no fixed order; stops early once `seen` says no more.
pub(crate) fn sweep<R>(
    seeds: Range<u64>,
    jobs: usize,
    run: impl Fn(u64) -> R + Sync,
    seen: impl FnMut(R) -> bool + Send,
) {
    let shared = Mutex::new((seeds, seen));
    // One that panicked in there takes the sweep down with it: its threads are joined.
    let lock = || shared.lock().unwrap_or_else(PoisonError::into_inner);
    let next = || lock().0.next();
    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(|| {
                while let Some(report) = next().map(&run) {
                    let (left, seen) = &mut *lock();
                    if !seen(report) {
                        left.start = left.end;
                    }
                }
            });
        }
    });
}
