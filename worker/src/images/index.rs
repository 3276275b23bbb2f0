//! The image index: the time since which each blob or unpacked layer has been unused.
//!
//! The index is stored in sled, so that a restart of the worker does not restart the grace period. It may be
//! lost: a missing entry only delays a deletion, and a wrong entry at worst causes another download. Database
//! errors are therefore logged and not returned. The index never decides whether a blob exists or is needed.

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::Digest;

use super::UnusedBlobs;

/// An [`UnusedBlobs`] that is saved in a sled tree. Keys are digests, and values are big-endian Unix times in
/// milliseconds.
#[derive(Debug)]
pub(crate) struct ImageIndex {
    unused: UnusedBlobs,
    /// The sled tree that stores the index, or `None` if it cannot be opened. The index is then kept only in
    /// memory.
    tree: Option<sled::Tree>,
}

impl ImageIndex {
    /// Loads the index from the tree called `name`. Discards entries that are corrupt or later than `now_ms`.
    pub(crate) fn open(database: &sled::Db, name: &str, now_ms: i64) -> Self {
        let loaded = database
            .open_tree(name)
            .and_then(|tree| Ok((load(&tree, now_ms)?, Some(tree))));
        let (entries, tree) = loaded.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot load the image index from disk; using an empty index in memory");
            (BTreeMap::new(), None)
        });
        Self {
            unused: UnusedBlobs(entries),
            tree,
        }
    }

    /// Returns the stored blobs whose grace period has expired, and saves any changes to the index.
    pub(crate) fn expired(
        &mut self,
        stored: &BTreeSet<Digest>,
        needed: &BTreeSet<Digest>,
        now_ms: i64,
    ) -> Vec<Digest> {
        let previous = self.unused.0.clone();
        let expired = self.unused.expired(stored, needed, now_ms);
        if let Some(tree) = &self.tree
            && previous != self.unused.0
            && let Err(error) = save(tree, &previous, &self.unused.0)
        {
            tracing::warn!(%error, "cannot save the image index");
        }
        expired
    }

    /// Returns the time at which a blob became unused, as of the last call to [`ImageIndex::expired`].
    pub(crate) fn unused_since(&self, digest: Digest) -> Option<i64> {
        self.unused.0.get(&digest).copied()
    }
}

fn load(tree: &sled::Tree, now_ms: i64) -> sled::Result<BTreeMap<Digest, i64>> {
    let mut entries = BTreeMap::new();
    for entry in tree.iter() {
        let (key, value) = entry?;
        let digest = key[..].try_into().map(Digest::from_bytes);
        let since_ms = value[..].try_into().map(i64::from_be_bytes);
        match (digest, since_ms) {
            (Ok(digest), Ok(since_ms)) if since_ms <= now_ms => drop(entries.insert(digest, since_ms)),
            _ => drop(tree.remove(key)?),
        }
    }
    Ok(entries)
}

fn save(
    tree: &sled::Tree,
    previous: &BTreeMap<Digest, i64>,
    current: &BTreeMap<Digest, i64>,
) -> sled::Result<()> {
    for digest in previous.keys().filter(|digest| !current.contains_key(digest)) {
        tree.remove(digest.as_bytes())?;
    }
    for (digest, since_ms) in current
        .iter()
        .filter(|(digest, _)| !previous.contains_key(digest))
    {
        tree.insert(digest.as_bytes(), &since_ms.to_be_bytes()[..])?;
    }
    tree.flush().map(drop)
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::limits;

    use super::*;

    fn temporary_database() -> sled::Db {
        sled::Config::new().temporary(true).open().expect("database")
    }

    fn grace_ms() -> i64 {
        i64::try_from(limits::BLOB_GRACE.as_millis()).expect("fits")
    }

    #[test]
    fn deletion_timer_of_an_unused_blob_survives_a_restart_and_resets_when_the_blob_is_used() {
        let database = temporary_database();
        let (idle, reused) = (Digest::of(b"idle"), Digest::of(b"reused"));
        let (stored, none) = (BTreeSet::from([idle, reused]), BTreeSet::new());
        let mut index = ImageIndex::open(&database, "blobs", 0);
        assert!(index.expired(&stored, &none, 0).is_empty());
        assert!(index.expired(&stored, &BTreeSet::from([reused]), 1).is_empty());

        let mut index = ImageIndex::open(&database, "blobs", grace_ms());
        assert_eq!(index.expired(&stored, &none, grace_ms()), [idle]);
    }

    #[test]
    fn corrupt_or_future_timestamp_in_image_index_resets_the_deletion_timer_of_the_blob() {
        let database = temporary_database();
        let (truncated, future) = (Digest::of(b"truncated"), Digest::of(b"future"));
        let tree = database.open_tree("blobs").expect("tree");
        tree.insert(b"not a digest", &[0_u8; 8][..]).expect("insert");
        tree.insert(truncated.as_bytes(), &[0_u8; 3][..]).expect("insert");
        tree.insert(future.as_bytes(), &i64::MAX.to_be_bytes()[..])
            .expect("insert");

        let mut index = ImageIndex::open(&database, "blobs", grace_ms());
        assert!(tree.is_empty());
        let (stored, none) = (BTreeSet::from([truncated, future]), BTreeSet::new());
        assert!(index.expired(&stored, &none, grace_ms()).is_empty());
        assert_eq!(index.expired(&stored, &none, 2 * grace_ms()).len(), 2);
    }
}
