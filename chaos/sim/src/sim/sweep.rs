//! Runs many seeds in parallel.

use std::ops::Range;
use std::sync::{Mutex, PoisonError};

/// Runs one simulation per seed, and passes the results to `on_result` in any order. Stops early if
/// `on_result` returns false.
pub(crate) fn sweep<R>(
    seeds: Range<u64>,
    jobs: usize,
    run: impl Fn(u64) -> R + Sync,
    on_result: impl FnMut(R) -> bool + Send,
) {
    let shared = Mutex::new((seeds, on_result));
    // Ignoring poison is safe: a panic in a thread propagates when the scope joins it.
    let lock = || shared.lock().unwrap_or_else(PoisonError::into_inner);
    let next = || lock().0.next();
    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(|| {
                while let Some(report) = next().map(&run) {
                    let (left, on_result) = &mut *lock();
                    if !on_result(report) {
                        left.start = left.end;
                    }
                }
            });
        }
    });
}
