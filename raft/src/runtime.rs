//! The async runtime for openraft: tokio, with a random number generator that simulations can seed.
//!
//! Raft uses randomness only for election timeouts. Each replica's tasks run in a scope with its own seed
//! ([`seeded`]). The seed comes from the entropy source in production, and from the run's seed in a
//! simulation, so that runs are reproducible.

mod gate;
pub mod watch;

use std::cell::Cell;
use std::future::Future;
use std::hash::{BuildHasher as _, Hasher as _, RandomState};
use std::io;
use std::time::Duration;

use openraft::AsyncRuntime;
use openraft::impls::TokioRuntime;
use openraft_rand::{SeedableRng as _, rngs::SmallRng};

pub use gate::AsyncTaskPauseSwitch;
pub(crate) use gate::spawn;

tokio::task_local! {
    static SEED: Cell<u64>;
}

/// Runs a future whose random numbers, and those of all tasks that it spawns, are determined by `seed`.
pub fn seeded<F: Future>(seed: u64, future: F) -> impl Future<Output = F::Output> {
    SEED.scope(Cell::new(seed), future)
}

/// Returns the next random number from the current task's seeded generator, or an unseeded number if the task
/// has none.
pub(crate) fn next_random() -> u64 {
    SEED.try_with(|seed| {
        let drawn = seed.get();
        seed.set(mix(drawn, 0x6a09_e667_f3bc_c908));
        drawn
    })
    .unwrap_or_else(|_| RandomState::new().build_hasher().finish())
}

/// Applies SplitMix64's output function. It is a bijection, so seeds do not collide.
fn mix(seed: u64, gamma: u64) -> u64 {
    let z = seed.wrapping_add(gamma);
    let z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// An async runtime for openraft: Tokio with seeded random numbers and watch channels that wake in order. Everything
/// else delegates to openraft's tokio runtime.
#[derive(Debug)]
pub struct DeterministicRuntime(TokioRuntime);

impl AsyncRuntime for DeterministicRuntime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: Send + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + Send> = <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = SmallRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = watch::DeterministicWatchChannel;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: Send + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + Send + 'static,
        T::Output: Send + 'static,
    {
        spawn(seeded(mix(next_random(), 0x9e37_79b9_7f4a_7c15), future))
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + Send>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + Send>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(join_error)
    }

    fn thread_rng() -> SmallRng {
        SmallRng::seed_from_u64(next_random())
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        self.0.block_on(future)
    }

    async fn spawn_blocking<F, T>(f: F) -> Result<T, io::Error>
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        tokio::task::spawn_blocking(f).await.map_err(io::Error::other)
    }
}

/// The executor for blocking work, such as writing a snapshot file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum BlockingExecutor {
    /// Runs the work on tokio's blocking threads.
    #[default]
    Threads,
    /// Runs the work in the calling task. For simulations, whose event order must not depend on thread scheduling.
    Inline,
}

impl BlockingExecutor {
    /// Runs blocking work to completion.
    ///
    /// # Errors
    /// Returns the error of `work`, or an error if its thread died.
    pub async fn run<T: Send + 'static>(
        self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        match self {
            Self::Inline => work(),
            Self::Threads => DeterministicRuntime::spawn_blocking(work).await?,
        }
    }
}

#[cfg(test)]
mod tests {
    use openraft_rand::Rng as _;

    use super::*;

    async fn draws() -> Vec<u64> {
        let child = DeterministicRuntime::spawn(async { DeterministicRuntime::thread_rng().next_u64() });
        let own = DeterministicRuntime::thread_rng().next_u64();
        vec![
            own,
            child.await.expect("the task does not panic"),
            DeterministicRuntime::thread_rng().next_u64(),
        ]
    }

    #[tokio::test]
    async fn async_tasks_get_the_same_random_numbers_from_the_same_seed() {
        let first = seeded(7, draws()).await;
        assert_eq!(seeded(7, draws()).await, first);
        assert_ne!(seeded(8, draws()).await, first);
        assert!(
            first[0] != first[1] && first[1] != first[2] && first[0] != first[2],
            "{first:?}"
        );
        assert_ne!(draws().await, draws().await, "without a seed they differ");
    }
}
