//! Runs openraft's test suite for log stores, with a minimal state machine.

use std::time::Duration;

use futures::{FutureExt as _, Stream, StreamExt as _};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{RaftSnapshotBuilder, StorageError};

use super::*;
use crate::type_config::{ApplyResponse, RaftMemberInfo, StoredMembership};

type Meta = openraft::alias::SnapshotMetaOf<TypeConfig>;
type Snapshot = openraft::alias::SnapshotOf<TypeConfig, ()>;

/// A Raft member without an address, which openraft's test suite needs to create memberships.
impl Default for RaftMemberInfo {
    fn default() -> Self {
        Self {
            node: bulkhead_proto::NodeId::from_bytes([0; 16]),
            address: String::new(),
        }
    }
}

#[derive(Default)]
struct MinimalStateMachine {
    last: Option<LogId>,
    membership: StoredMembership,
    snapshot: Option<Meta>,
}

impl RaftStateMachine<TypeConfig> for MinimalStateMachine {
    type SnapshotData = ();
    type SnapshotBuilder = MinimalSnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.last, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + Send,
    {
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            self.last = Some(entry.log_id);
            if let EntryPayload::Membership(membership) = entry.payload {
                self.membership = StoredMembership::new(Some(entry.log_id), membership);
            }
            if let Some(responder) = responder {
                responder.send(ApplyResponse(Default::default()));
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> MinimalSnapshotBuilder {
        let meta = Meta {
            last_log_id: self.last,
            last_membership: self.membership.clone(),
        };
        self.snapshot = Some(meta.clone());
        MinimalSnapshotBuilder(meta)
    }

    async fn install_snapshot(&mut self, meta: &Meta, (): ()) -> Result<(), io::Error> {
        self.last = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.snapshot = Some(meta.clone());
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        Ok(self.snapshot.clone().map(|meta| Snapshot { meta, snapshot: () }))
    }
}

struct MinimalSnapshotBuilder(Meta);

impl RaftSnapshotBuilder<TypeConfig> for MinimalSnapshotBuilder {
    type SnapshotData = ();

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        Ok(Snapshot {
            meta: self.0.clone(),
            snapshot: (),
        })
    }
}

/// A builder of empty stores for openraft's test suite.
struct EmptyStoreBuilder(FlushMode);

impl StoreBuilder<TypeConfig, LogStore, MinimalStateMachine> for EmptyStoreBuilder {
    async fn build(&self) -> Result<((), LogStore, MinimalStateMachine), StorageError<TypeConfig>> {
        let mut store = store(&SimFileSystem::new(), sealing());
        store.log.flushing = self.0.clone();
        let store = LogStore::open(&store).expect("an empty store");
        Ok(((), store, MinimalStateMachine::default()))
    }
}

#[tokio::test]
async fn openraft_suite_passes_with_writer_thread() {
    Suite::test_all(EmptyStoreBuilder(FlushMode::Thread))
        .await
        .expect("the suite");
}

#[tokio::test]
async fn openraft_suite_passes_with_inline_flushes() {
    Suite::test_all(EmptyStoreBuilder(FlushMode::Inline))
        .await
        .expect("the suite");
}

#[tokio::test(start_paused = true)]
async fn openraft_suite_passes_with_delayed_flushes() {
    let delay = || tokio::time::sleep(Duration::from_millis(3)).boxed();
    Suite::test_all(EmptyStoreBuilder(FlushMode::Delayed(Arc::new(delay))))
        .await
        .expect("the suite");
}
