//! Seeded random numbers. Each part of a run has its own sequence, so that an extra draw in one part changes no other part.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bulkhead_platform::environment::{Entropy, EntropyError};
use rand::rngs::SmallRng;
use rand::{Rng as _, RngCore as _, SeedableRng as _};

/// A seeded random number generator. Clones share one sequence.
#[derive(Clone, Debug)]
pub struct SimRng(Arc<Mutex<SmallRng>>);

impl SimRng {
    /// Creates an independent random number generator for one component of a simulation. `part` identifies
    /// the component.
    pub fn new(seed: u64, part: u64) -> Self {
        let mixed = seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) ^ part.wrapping_mul(0xD1B5_4A32_D192_ED03);
        Self(Arc::new(Mutex::new(SmallRng::seed_from_u64(mixed))))
    }

    fn with<T>(&self, roll: impl FnOnce(&mut SmallRng) -> T) -> T {
        roll(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns a number in `0..count`. `count` must not be 0.
    pub fn below(&self, count: usize) -> usize {
        self.with(|rng| rng.random_range(0..count))
    }

    /// Returns true with a probability of `chance` percent.
    pub fn percent(&self, chance: usize) -> bool {
        self.below(100) < chance
    }

    /// Returns a duration in `from..to` microseconds.
    pub fn micros(&self, from: u64, to: u64) -> Duration {
        Duration::from_micros(self.with(|rng| rng.random_range(from..to)))
    }

    /// Shuffles `items` in place.
    pub fn shuffle<T>(&self, items: &mut [T]) {
        for last in (1..items.len()).rev() {
            items.swap(last, self.below(last + 1));
        }
    }

    /// Returns a random element, or `None` if the slice is empty.
    pub fn pick<T: Clone>(&self, from: &[T]) -> Option<T> {
        (!from.is_empty()).then(|| from[self.below(from.len())].clone())
    }
}

impl Entropy for SimRng {
    fn fill(&self, buffer: &mut [u8]) -> Result<(), EntropyError> {
        self.with(|rng| rng.fill_bytes(buffer));
        Ok(())
    }
}
