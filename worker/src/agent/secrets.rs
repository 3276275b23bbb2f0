//! The secrets of this node's tasks. They are held only in memory, and zeroized when the last task that needs
//! them is gone.

use bulkhead_proto::SecretId;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use zeroize::Zeroizing;

/// Secret values by ID. The type is not `Clone`, and its `Debug` output omits the values.
#[derive(Default)]
pub(crate) struct TaskSecretStore(BTreeMap<SecretId, Zeroizing<Vec<u8>>>);

impl TaskSecretStore {
    /// Stores a secret's value, replacing any previous one.
    pub(crate) fn put(&mut self, id: SecretId, value: Zeroizing<Vec<u8>>) {
        self.0.insert(id, value);
    }

    /// Returns a value. It must only be passed to a task.
    pub(crate) fn get(&self, id: SecretId) -> Option<&[u8]> {
        self.0.get(&id).map(|value| value.as_slice())
    }

    /// Returns the IDs of the stored secrets.
    #[cfg(test)]
    pub(crate) fn ids(&self) -> impl Iterator<Item = SecretId> {
        self.0.keys().copied()
    }

    /// Zeroizes and removes all secrets except those in `needed`.
    pub(crate) fn keep_only(&mut self, needed: &BTreeSet<SecretId>) {
        self.0.retain(|id, _| needed.contains(id));
    }
}

impl fmt::Debug for TaskSecretStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}
