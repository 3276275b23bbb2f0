//! Waiting for a condition: never for a time.

use std::time::{Duration, Instant};

/// Far longer than anything takes: programs are debug builds, and machines that test are busy.
pub const PATIENCE: Duration = Duration::from_secs(60);
/// The pause between two questions grows with the time that has gone by: most of them start a program, which takes processor time.
const SHORTEST_PAUSE: Duration = Duration::from_millis(50);
const LONGEST_PAUSE: Duration = Duration::from_millis(250);

/// Asks until there is an answer, and fails with the last reason when [`PATIENCE`] is over.
pub fn eventually<T>(what: &str, ask: impl FnMut() -> Result<T, String>) -> T {
    within(PATIENCE, what, ask)
}

/// As [`eventually`], with a time of its own.
pub fn within<T>(patience: Duration, what: &str, mut ask: impl FnMut() -> Result<T, String>) -> T {
    let begun = Instant::now();
    loop {
        match ask() {
            Ok(found) => return found,
            Err(reason) => assert!(
                begun.elapsed() < patience,
                "{what}: not within {} s: {reason}",
                patience.as_secs()
            ),
        }
        std::thread::sleep((begun.elapsed() / 10).clamp(SHORTEST_PAUSE, LONGEST_PAUSE));
    }
}
