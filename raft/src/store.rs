//! A manager's store: the directory that holds the log and the latest snapshot, and its encryption keys.
//!
//! A replica runs on top of a store ([`crate::RaftReplica::start`]). If the quorum or all managers are
//! permanently lost, nothing can be committed. Recovery then creates a store with a higher cluster epoch,
//! which has a given state as its initial snapshot, one voter, and no earlier entries. The caller chooses
//! that state. All functions block.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;

use openraft::EntryPayload;

use crate::log_store::{LogStore, MAX_READ_BYTES, OpenStoreError};
use crate::state::{FatalApplyError, State};
pub use crate::store_config::RaftStoreConfig;
use crate::type_config::SnapshotMeta;
use crate::{Membership, RaftMemberInfo, StoredMembership, log_id};

/// The contents of a Raft store, read without a running replica.
#[derive(Debug, Clone)]
pub struct RaftStoreContents {
    /// The state after the last entry of the log.
    pub state: State,
    /// The last index that this Raft member knew to be committed. The previous leader may have committed
    /// later entries without telling this member.
    pub committed: Option<u64>,
}

/// An error from reading or creating a Raft store without a running replica.
#[derive(Debug, thiserror::Error)]
pub enum OfflineStoreError {
    /// The log cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenStoreError),
    /// The snapshot cannot be read or written.
    #[error("the Raft snapshot cannot be read or written")]
    Snapshot(#[source] io::Error),
    /// The log cannot be read.
    #[error("the Raft log cannot be read")]
    Log(#[source] io::Error),
    /// An entry is missing between snapshot and log.
    #[error("Raft entry {0} is neither in the snapshot nor in the log")]
    Gap(u64),
    /// An entry was written by a newer version.
    #[error("an entry of the Raft log cannot be applied")]
    Apply(#[from] FatalApplyError),
    /// The directory already contains a log.
    #[error("{} already contains a Raft log", .0.display())]
    Occupied(PathBuf),
}

impl RaftStoreConfig {
    /// Creates an empty store, unless one exists.
    ///
    /// # Errors
    /// See [`OpenStoreError`].
    pub fn create(&self) -> Result<(), OpenStoreError> {
        LogStore::open(self).map(drop)
    }

    /// Loads the snapshot and applies every entry of the log, whether or not it is known to be committed.
    ///
    /// # Errors
    /// See [`OfflineStoreError`]. The store is left unchanged.
    pub fn read(&self) -> Result<RaftStoreContents, OfflineStoreError> {
        let log = LogStore::open(self)?;
        let snapshot = self.load_snapshot().map_err(OfflineStoreError::Snapshot)?;
        let (mut next, mut state) = match snapshot {
            Some((_, state, _)) => (state.index() + 1, state),
            None => (0, State::default()),
        };
        loop {
            let entries = log
                .read(next, u64::MAX, MAX_READ_BYTES)
                .map_err(OfflineStoreError::Log)?;
            if entries.is_empty() {
                break;
            }
            for entry in entries {
                let (index, term) = (entry.log_id.index, entry.log_id.committed_leader_id().term);
                if index != next {
                    return Err(OfflineStoreError::Gap(next));
                }
                match entry.payload {
                    EntryPayload::Normal(command) => state.apply(index, term, &command.0)?,
                    EntryPayload::Blank | EntryPayload::Membership(_) => state.skip(index),
                };
                next = index + 1;
            }
        }
        Ok(RaftStoreContents {
            state,
            committed: log.checkpoint().committed.map(|id| id.index),
        })
    }

    /// Creates a Raft store in an empty directory, with `state` as its initial snapshot and its own member as the only
    /// voter.
    ///
    /// # Errors
    /// See [`OfflineStoreError`]. A partially created store may remain, but nothing refers to it.
    pub fn create_from_state(&self, state: &State, me: RaftMemberInfo) -> Result<(), OfflineStoreError> {
        let log = LogStore::open(self)?;
        if log.checkpoint().last.is_some() {
            return Err(OfflineStoreError::Occupied(self.directory.clone()));
        }
        let member = self.sealing.member;
        let membership = Membership::new(vec![BTreeSet::from([member])], BTreeMap::from([(member, me)]))
            .expect("its only voter has a node");
        // Terms restart at 0 in the new epoch. The old epoch's higher terms do not matter, because entries of
        // different epochs are never compared.
        let last = log_id(0, state.index());
        let meta = SnapshotMeta {
            last_log_id: Some(last),
            last_membership: StoredMembership::new(Some(last), membership),
        };
        self.save_snapshot(&meta, state)
            .map_err(OfflineStoreError::Snapshot)?;
        Ok(())
    }
}

#[cfg(test)]
pub(crate) mod tests;
