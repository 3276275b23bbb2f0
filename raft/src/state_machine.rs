//! The Raft state machine: applies entries, publishes each new state, and stores the latest snapshot.
//!
//! All rules are in [`crate::state`]; this module only fixes the order: apply, publish, respond. A client
//! that receives a success response therefore finds its change in the published state. A snapshot is a clone
//! of the persistent maps, and is only encoded for the disk or the network.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use bulkhead_platform::sync::lock;
use bulkhead_proto::wire::Outcome;
use futures::{Stream, StreamExt as _};
use openraft::storage::{ApplyResponder, EntryResponder};
use openraft::{EntryPayload, RaftSnapshotBuilder, storage::RaftStateMachine};

use crate::runtime::BlockingExecutor;
use crate::runtime::watch::DeterministicWatchSender;
use crate::state::{ApplyResult, EventRingBuffer, ObjectEvent, State};
use crate::store_config::RaftStoreConfig;
use crate::type_config::SnapshotMeta;
use crate::{ApplyResponse, LogId, RaftCommand, RaftTiming, StoredMembership, TypeConfig};
use bulkhead_proto::mutants::{Bug, is_injected};

/// A snapshot: its metadata and the state.
pub type Snapshot = openraft::alias::SnapshotOf<TypeConfig, State>;

/// Log overhead of an entry in addition to its command, in bytes.
const ENTRY_OVERHEAD_BYTES: u64 = 64;
/// Number of entries after which a snapshot is due regardless of their size. This bounds the replay after a
/// restart.
const MAX_ENTRIES_BETWEEN_SNAPSHOTS: u64 = 200_000;

/// The latest applied cluster state and its events, which readers on this manager see.
#[derive(Debug)]
pub(crate) struct AppliedStateView {
    published: Mutex<PublishedClusterState>,
    /// Notifies waiters when the applied index advances.
    pub(crate) applied: DeterministicWatchSender<u64>,
}

#[derive(Debug)]
pub(crate) struct PublishedClusterState {
    pub(crate) state: State,
    /// The id of the last applied log entry. A new leader uses it to check whether it has applied an entry of
    /// its own term.
    pub(crate) last: Option<LogId>,
    pub(crate) events: EventRingBuffer,
}

impl AppliedStateView {
    /// Locks the latest applied state that readers see. The state machine cannot publish a newer state while
    /// the guard is held.
    pub(crate) fn now(&self) -> MutexGuard<'_, PublishedClusterState> {
        lock(&self.published)
    }
}

/// The holder of the latest Raft snapshot, in memory and on disk. It discards a locally built snapshot if a
/// newer one was installed in the meantime.
#[derive(Debug)]
pub(crate) struct SnapshotStore {
    pub(crate) store: RaftStoreConfig,
    /// The executor for snapshot writes.
    pub(crate) blocking: BlockingExecutor,
    newest: Mutex<Option<(SnapshotMeta, State, u64)>>,
    writing: Mutex<()>,
    /// Whether to take the next requested snapshot even if it is not due.
    pub(crate) force_next: AtomicBool,
    /// Whether so many bytes have been applied since the last snapshot that a new one must be triggered.
    /// openraft only counts entries.
    pub(crate) overdue: AtomicBool,
    /// The index up to which the Raft log should be purged now, even if fewer entries than usual would
    /// remain. It is 0 if no such purge is due.
    pub(crate) purge_up_to: AtomicU64,
}

impl SnapshotStore {
    fn newest(&self) -> Option<Snapshot> {
        let (meta, snapshot, _) = lock(&self.newest).clone()?;
        Some(Snapshot { meta, snapshot })
    }

    /// Returns the size of the latest snapshot, or 0 if there is none.
    fn bytes(&self) -> u64 {
        lock(&self.newest).as_ref().map_or(0, |(_, _, bytes)| *bytes)
    }

    /// Runs a snapshot write. Only one runs at a time.
    async fn write<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let keeper = self.clone();
        let exclusive_work = move || {
            let _one_writer = lock(&keeper.writing);
            work(&keeper)
        };
        self.blocking.run(exclusive_work).await
    }

    /// Rewrites the latest Raft snapshot with the store's current encryption key.
    pub(crate) async fn reseal(self: &Arc<Self>) -> io::Result<()> {
        let rewrite = |keeper: &Self| match keeper.newest() {
            Some(newest) => keeper
                .store
                .save_snapshot(&newest.meta, &newest.snapshot)
                .map(drop),
            None => Ok(()),
        };
        self.write(rewrite).await
    }

    /// Saves a snapshot unless a newer one exists, and returns the latest.
    async fn save(self: &Arc<Self>, meta: SnapshotMeta, snapshot: State) -> io::Result<Snapshot> {
        let save = move |keeper: &Self| match keeper.newest() {
            Some(newest) if newest.meta.last_log_id >= meta.last_log_id => Ok(newest),
            _ => {
                let bytes = keeper.store.save_snapshot(&meta, &snapshot)?;
                *lock(&keeper.newest) = Some((meta.clone(), snapshot.clone(), bytes));
                Ok(Snapshot { meta, snapshot })
            }
        };
        self.write(save).await
    }
}

/// Maximum number of applied entries that become visible to readers at once. Batching helps because each
/// update wakes all watchers and forces the next change to copy parts of the state.
const MAX_PUBLISH_BATCH: usize = 256;
/// Number of changed objects after which the state machine lets other tasks use its thread, so that a long
/// backlog of entries does not delay heartbeats.
const MAX_EVENTS_BETWEEN_YIELDS: usize = 256;

/// The events and responses of entries that were applied but not made visible to readers yet.
#[derive(Default)]
struct AppliedEntryBatch {
    events: Vec<Vec<ObjectEvent>>,
    responses: Vec<(ApplyResponder<TypeConfig>, Outcome)>,
}

/// The growth of the log since the latest snapshot.
#[derive(Clone, Copy, Debug, Default)]
struct LogSizeSinceSnapshot {
    entries: u64,
    bytes: u64,
}

impl LogSizeSinceSnapshot {
    /// Returns whether a Raft snapshot is due, which is when the log has grown by the size of the last
    /// snapshot. This limits write amplification to a factor of about two, and keeps the log no larger than
    /// the state.
    fn is_snapshot_due(self, last_snapshot: u64) -> bool {
        self.bytes >= last_snapshot || self.entries >= MAX_ENTRIES_BETWEEN_SNAPSHOTS
    }
}

/// The state machine that applies committed entries. openraft owns it; other components read the published `AppliedStateView`.
#[derive(Debug)]
pub struct StateMachine {
    state: State,
    /// The last entry that was applied.
    pub(crate) last: Option<LogId>,
    membership: StoredMembership,
    log_growth: LogSizeSinceSnapshot,
    /// Number of bytes of new log entries that triggers a snapshot, even if there are only a few entries.
    snapshot_threshold_bytes: u64,
    pub(crate) view: Arc<AppliedStateView>,
    pub(crate) snapshots: Arc<SnapshotStore>,
}

impl StateMachine {
    /// Loads the snapshot from disk, or starts with an empty state.
    pub(crate) fn load(
        store: RaftStoreConfig,
        blocking: BlockingExecutor,
        timing: &RaftTiming,
    ) -> io::Result<Self> {
        let found = store.load_snapshot()?;
        let (meta, state, _) = found.clone().unwrap_or_default();
        Ok(Self {
            view: Arc::new(AppliedStateView {
                applied: DeterministicWatchSender::new(state.index()),
                published: Mutex::new(PublishedClusterState {
                    state: state.clone(),
                    last: meta.last_log_id,
                    events: EventRingBuffer::new(state.index(), timing.events),
                }),
            }),
            state,
            last: meta.last_log_id,
            membership: meta.last_membership,
            log_growth: LogSizeSinceSnapshot::default(),
            snapshot_threshold_bytes: timing.snapshot_bytes,
            snapshots: Arc::new(SnapshotStore {
                store,
                blocking,
                newest: Mutex::new(found),
                writing: Mutex::default(),
                force_next: AtomicBool::default(),
                overdue: AtomicBool::default(),
                purge_up_to: AtomicU64::default(),
            }),
        })
    }

    /// Applies one entry. Readers do not see it until [`StateMachine::publish`].
    fn apply_one(&mut self, entry: crate::Entry) -> io::Result<ApplyResult> {
        let log_id = entry.log_id;
        let (index, term) = (log_id.index, log_id.committed_leader_id().term);
        self.log_growth.entries += 1;
        self.log_growth.bytes += ENTRY_OVERHEAD_BYTES;
        let applied = match entry.payload {
            EntryPayload::Normal(RaftCommand(bytes)) => {
                self.log_growth.bytes += bytes.len() as u64;
                let is_skipped = (is_injected(Bug::AppliesDifferently) && self.log_growth.entries % 50 == 7)
                    || (is_injected(Bug::SkipsEntry) && index.is_multiple_of(97))
                    || (is_injected(Bug::SkipsFirstAfterStart)
                        && self.view.now().events.floor() == self.state.index());
                match is_skipped {
                    true => self.state.skip(index),
                    // An entry that this binary does not understand stops the replica, because its state
                    // could diverge.
                    false => self.state.apply(index, term, &bytes).map_err(io::Error::other)?,
                }
            }
            EntryPayload::Membership(membership) => {
                self.membership = StoredMembership::new(Some(log_id), membership);
                self.state.skip(index)
            }
            EntryPayload::Blank => self.state.skip(index),
        };
        self.last = Some(log_id);
        Ok(applied)
    }

    /// Makes the current state visible to readers, and lets `update_events` update the buffer of watch events
    /// at the same time.
    fn update_view(&self, update_events: impl FnOnce(&mut EventRingBuffer)) {
        let mut published = self.view.now();
        published.state = self.state.clone();
        published.last = self.last;
        update_events(&mut published.events);
        drop(published);
        self.view.applied.send_replace(self.state.index());
    }

    /// Publishes the applied entries, then responds to their proposers.
    fn publish(&self, batch: &mut AppliedEntryBatch) {
        self.update_view(|ring| batch.events.drain(..).for_each(|events| ring.push(events)));
        for (responder, outcome) in batch.responses.drain(..) {
            responder.send(ApplyResponse(outcome));
        }
    }

    fn exceeds_size_threshold(&self) -> bool {
        self.log_growth.bytes >= self.snapshot_threshold_bytes
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = State;
    type SnapshotBuilder = StateSnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.last, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + Send,
    {
        let mut batch = AppliedEntryBatch::default();
        let mut unyielded_events = 0;
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            let applied = self.apply_one(entry)?;
            unyielded_events += applied.events.len();
            batch.events.push(applied.events);
            if let Some(responder) = responder {
                batch.responses.push((responder, applied.outcome));
            }
            if batch.events.len() == MAX_PUBLISH_BATCH {
                self.publish(&mut batch);
            }
            if unyielded_events >= MAX_EVENTS_BETWEEN_YIELDS {
                unyielded_events = 0;
                tokio::task::yield_now().await;
            }
        }
        if !batch.events.is_empty() {
            self.publish(&mut batch);
        }
        let overdue =
            self.exceeds_size_threshold() && self.log_growth.is_snapshot_due(self.snapshots.bytes());
        self.snapshots.overdue.store(overdue, Ordering::Relaxed);
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<StateSnapshotBuilder> {
        let wanted = self.snapshots.force_next.swap(false, Ordering::Relaxed);
        if force || wanted || self.log_growth.is_snapshot_due(self.snapshots.bytes()) {
            Some(self.get_snapshot_builder().await)
        } else {
            None
        }
    }

    async fn get_snapshot_builder(&mut self) -> StateSnapshotBuilder {
        let heavy = self.exceeds_size_threshold();
        self.log_growth = LogSizeSinceSnapshot::default();
        self.snapshots.overdue.store(false, Ordering::Relaxed);
        let before = || {
            self.snapshots
                .newest()
                .map(|newest| newest.meta)
                .unwrap_or_default()
        };
        StateSnapshotBuilder {
            purge_earlier_entries: heavy,
            meta: SnapshotMeta {
                last_log_id: self.last,
                last_membership: if is_injected(Bug::SavesOldMembers) {
                    before().last_membership
                } else {
                    self.membership.clone()
                },
            },
            state: if is_injected(Bug::SavesOldState) {
                self.snapshots
                    .newest()
                    .map_or_else(State::default, |newest| newest.snapshot)
            } else {
                self.state.clone()
            },
            snapshots: self.snapshots.clone(),
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, state: State) -> Result<(), io::Error> {
        if meta.last_log_id.map(|id| id.index) != Some(state.index()) {
            let message = "the index of the snapshot's state does not match its metadata";
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        if !is_injected(Bug::SkipsSavingSnapshot) {
            self.snapshots.save(meta.clone(), state.clone()).await?;
        }
        self.last = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.log_growth = LogSizeSinceSnapshot::default();
        self.state = state;
        // The intermediate events are unknown, so every watcher has to list again.
        self.update_view(|events| events.restart(self.state.index()));
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        Ok(self.snapshots.newest())
    }
}

/// A snapshot builder. It saves the state from the time when the snapshot was requested, so entries can be
/// applied in the meantime.
#[derive(Debug)]
pub struct StateSnapshotBuilder {
    /// Whether to purge the Raft log up to the previous snapshot, because the entries written since that
    /// snapshot take up a lot of space.
    purge_earlier_entries: bool,
    meta: SnapshotMeta,
    state: State,
    snapshots: Arc<SnapshotStore>,
}

impl RaftSnapshotBuilder<TypeConfig> for StateSnapshotBuilder {
    type SnapshotData = State;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let before = self.snapshots.newest().and_then(|newest| newest.meta.last_log_id);
        let saved = self.snapshots.save(self.meta.clone(), self.state.clone()).await?;
        if let Some(before) = before.filter(|_| self.purge_earlier_entries) {
            self.snapshots.purge_up_to.store(before.index, Ordering::Relaxed);
        }
        Ok(saved)
    }
}

/// The openraft instance, exposed for the transport.
pub type Raft = openraft::Raft<TypeConfig, StateMachine>;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file_system::SimFileSystem;
    use crate::store::tests::store;
    use crate::type_config::log_id;

    fn machine(store: &RaftStoreConfig) -> StateMachine {
        StateMachine::load(store.clone(), BlockingExecutor::Inline, &RaftTiming::default())
            .expect("a machine")
    }

    /// Applies blank Raft log entries until a snapshot is due, and returns their number.
    async fn until_due(machine: &mut StateMachine, from: u64) -> u64 {
        for n in 0.. {
            if let Some(mut builder) = machine.try_create_snapshot_builder(false).await {
                builder.build_snapshot().await.expect("a snapshot");
                return n;
            }
            let entry = crate::Entry {
                log_id: log_id(1, from + n),
                payload: EntryPayload::Blank,
            };
            machine.apply_one(entry).expect("applied");
        }
        unreachable!("a snapshot becomes due")
    }

    #[tokio::test]
    async fn snapshot_is_taken_once_the_log_has_grown_by_the_size_of_the_previous_snapshot() {
        let store = store(&SimFileSystem::new(), "/raft", 1, 1);
        store
            .fs
            .create_directory(&store.directory)
            .expect("the directory is created");
        let mut first = machine(&store);
        assert_eq!(until_due(&mut first, 1).await, 0, "there is no snapshot yet");
        let grown = first.snapshots.bytes().div_ceil(ENTRY_OVERHEAD_BYTES);
        assert!(grown > 1, "{grown}");
        assert_eq!(until_due(&mut first, 1).await, grown);
        assert!(first.try_create_snapshot_builder(false).await.is_none());
        assert!(first.try_create_snapshot_builder(true).await.is_some());
        let mut again = machine(&store);
        let grown = again.snapshots.bytes().div_ceil(ENTRY_OVERHEAD_BYTES);
        assert_eq!(until_due(&mut again, 101).await, grown, "after a restart");
        let many = LogSizeSinceSnapshot {
            entries: MAX_ENTRIES_BETWEEN_SNAPSHOTS,
            bytes: 0,
        };
        assert!(
            many.is_snapshot_due(u64::MAX),
            "the entry limit applies regardless of the last snapshot's size"
        );
    }
}
