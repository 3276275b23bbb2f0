//! Gives each user or stack its own share of a resource, so that one of them cannot use up all of it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use bulkhead_platform::sync::lock;
use tokio::sync::Semaphore;

/// One semaphore with `PERMITS` permits for each key. Only the keys that are in use take memory.
#[derive(Debug)]
pub(crate) struct KeyedSemaphore<K, const PERMITS: usize>(Mutex<BTreeMap<K, Weak<Semaphore>>>);

impl<K, const PERMITS: usize> Default for KeyedSemaphore<K, PERMITS> {
    fn default() -> Self {
        Self(Mutex::new(BTreeMap::new()))
    }
}

impl<K: Ord, const PERMITS: usize> KeyedSemaphore<K, PERMITS> {
    /// Returns the semaphore of `key`.
    pub(crate) fn get(&self, key: K) -> Arc<Semaphore> {
        let mut semaphores = lock(&self.0);
        if let Some(semaphore) = semaphores.get(&key).and_then(Weak::upgrade) {
            return semaphore;
        }
        semaphores.retain(|_, semaphore| semaphore.strong_count() > 0);
        let semaphore = Arc::new(Semaphore::new(PERMITS));
        semaphores.insert(key, Arc::downgrade(&semaphore));
        semaphore
    }
}
