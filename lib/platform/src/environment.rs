//! The clock and entropy interfaces: the only code that gets the time or random bytes from the system.
//!
//! Decision logic receives them as injected dependencies, so that a simulation can drive both from one seed.

use std::fmt;
use std::time::{Duration, Instant, SystemTime};

use ring::rand::{SecureRandom as _, SystemRandom};

/// A source of wall-clock and monotonic time.
pub trait Clock: fmt::Debug + Send + Sync + 'static {
    /// Returns the wall-clock time in milliseconds since the Unix epoch. This clock can jump forward or
    /// backward. Use it for expiry times and display, never to measure intervals.
    fn wall_millis(&self) -> u64;
    /// Returns the wall-clock time in milliseconds since the Unix epoch, as the `i64` that the cluster state
    /// uses.
    fn now_ms(&self) -> i64 {
        i64::try_from(self.wall_millis()).unwrap_or(i64::MAX)
    }
    /// Returns the time since an arbitrary origin. It never decreases and is only meaningful for intervals on
    /// this clock.
    fn monotonic(&self) -> Duration;
}

/// A source of cryptographically secure random bytes.
pub trait Entropy: fmt::Debug + Send + Sync + 'static {
    /// Fills the buffer.
    ///
    /// # Errors
    /// Fails with [`EntropyError`]; the buffer's content is then not random and must not be used.
    fn fill(&self, buffer: &mut [u8]) -> Result<(), EntropyError>;
}

/// A failure of the system's random number generator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the system's random number generator failed; check that the getrandom system call is allowed")]
pub struct EntropyError;

/// Returns `N` random bytes.
///
/// # Errors
/// Fails with [`EntropyError`].
pub fn random<const N: usize>(entropy: &dyn Entropy) -> Result<[u8; N], EntropyError> {
    let mut bytes = [0; N];
    entropy.fill(&mut bytes)?;
    Ok(bytes)
}

/// Converts a duration to milliseconds, as the cluster's state stores it.
pub fn millis(time: Duration) -> i64 {
    i64::try_from(time.as_millis()).unwrap_or(i64::MAX)
}

/// The machine's clocks.
#[derive(Debug, Clone, Copy)]
pub struct SystemClock {
    start: Instant,
}

impl SystemClock {
    /// Creates a clock whose monotonic time starts now.
    #[expect(clippy::disallowed_methods, reason = "this is the system clock")]
    pub fn start() -> Self {
        Self {
            start: Instant::now(),
        }
    }
}

impl Clock for SystemClock {
    #[expect(clippy::disallowed_methods, reason = "this is the system clock")]
    fn wall_millis(&self) -> u64 {
        #[cfg(feature = "simulated")]
        if let Some(world) = crate::simulated::world() {
            return world.wall_millis();
        }
        // A clock set before 1970 reads as 1970. Everything then looks unexpired, but the clock skew check
        // keeps such a manager from leading.
        let since = SystemTime::now()
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default();
        u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
    }

    fn monotonic(&self) -> Duration {
        self.start.elapsed()
    }
}

/// The kernel's random source.
#[derive(Debug, Clone, Copy)]
pub struct SystemEntropy;

impl Entropy for SystemEntropy {
    fn fill(&self, buffer: &mut [u8]) -> Result<(), EntropyError> {
        #[cfg(feature = "simulated")]
        if let Some(world) = crate::simulated::world() {
            world.fill(buffer);
            return Ok(());
        }
        SystemRandom::new().fill(buffer).map_err(|_| EntropyError) // ring's error has no details
    }
}

/// Runs blocking work, such as file I/O, on the blocking thread pool. A simulation runs it inline, because
/// its event order must not depend on threads.
///
/// # Errors
/// Fails if `work` panics or the runtime shuts down.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, tokio::task::JoinError> {
    #[cfg(feature = "simulated")]
    if crate::simulated::world().is_some() {
        return Ok(work());
    }
    tokio::task::spawn_blocking(work).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wall_clock_counts_milliseconds() {
        let millis = SystemClock::start().wall_millis();
        assert!(
            (1_600_000_000_000..100_000_000_000_000).contains(&millis),
            "{millis}"
        );
    }

    #[test]
    fn monotonic_time_never_goes_back() {
        let clock = SystemClock::start();
        let times: Vec<_> = (0..1000).map(|_| clock.monotonic()).collect();
        assert!(times.is_sorted());
    }

    #[test]
    fn system_entropy_fills_whole_buffer_and_differs_between_calls() {
        let (mut one, mut two) = ([0; 32], [0; 32]);
        SystemEntropy.fill(&mut one).expect("the system's random source");
        SystemEntropy.fill(&mut two).expect("the system's random source");
        assert_ne!(one, two);
        assert_ne!(one[16..], [0; 16]);
    }
}
