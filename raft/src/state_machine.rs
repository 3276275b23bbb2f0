//! The state machine as consensus drives it: applies entries, publishes each state, keeps the newest snapshot.
//!
//! All judgement is in [`crate::state`]; here is only the order: apply, publish, answer. So whoever hears of a success
//! finds it in the published state. A snapshot is a clone of the persistent maps; only a disk or a wire encodes it.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use bulkhead_proto::wire::Outcome;
use futures::{Stream, StreamExt as _};
use openraft::storage::{ApplyResponder, EntryResponder};
use openraft::{EntryPayload, RaftSnapshotBuilder, storage::RaftStateMachine};

use crate::runtime::Blocking;
use crate::runtime::watch::Sender;
use crate::state::{Applied, Event, EventRing, State};
use crate::store::Store;
use crate::{Answer, Command, LogId, StoredMembership, Timing, TypeConfig, lock};
use bulkhead_proto::planted::{Bug, planted};

/// What a snapshot covers.
pub type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;
/// A snapshot: what it covers and the state itself.
pub type Snapshot = openraft::alias::SnapshotOf<TypeConfig, State>;

/// What an entry costs the log beside its command.
const ENTRY_BYTES: u64 = 64;
/// A restart applies at most about as many entries again, however small they are.
const ENTRIES: u64 = 200_000;

/// The published state: what readers on this manager see.
#[derive(Debug)]
pub(crate) struct View {
    published: Mutex<Published>,
    /// Wakes who waits for the state's index to rise.
    pub(crate) applied: Sender<u64>,
}

#[derive(Debug)]
pub(crate) struct Published {
    pub(crate) state: State,
    /// Of the last entry applied; how a leader knows that it applied one of its own.
    pub(crate) last: Option<LogId>,
    pub(crate) events: EventRing,
}

impl View {
    /// What is published now. Applying waits while this is held.
    pub(crate) fn now(&self) -> MutexGuard<'_, Published> {
        lock(&self.published)
    }
}

/// Keeps the newest snapshot, in memory and on disk. A build that ends after a newer one was installed is dropped.
#[derive(Debug)]
pub(crate) struct Keeper {
    pub(crate) store: Store,
    /// Where it writes.
    pub(crate) blocking: Blocking,
    newest: Mutex<Option<(SnapshotMeta, State, u64)>>,
    writing: Mutex<()>,
    /// The next one that is asked for is made, however little there is to it.
    pub(crate) wanted: AtomicBool,
    /// So many bytes were applied since the last snapshot that consensus, which counts entries alone, has to be asked for one.
    pub(crate) overdue: AtomicBool,
    /// The last entry that the log need not keep, however few came after it; 0 where there is none.
    pub(crate) spare: AtomicU64,
}

impl Keeper {
    fn newest(&self) -> Option<Snapshot> {
        let (meta, snapshot, _) = lock(&self.newest).clone()?;
        Some(Snapshot { meta, snapshot })
    }

    /// The size of the newest; 0 while there is none.
    fn bytes(&self) -> u64 {
        lock(&self.newest).as_ref().map_or(0, |(_, _, bytes)| *bytes)
    }

    /// Runs what writes a snapshot, one at a time.
    async fn write<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let keeper = self.clone();
        let alone = move || {
            let _one_writer = lock(&keeper.writing);
            work(&keeper)
        };
        self.blocking.run(alone).await
    }

    /// Saves the newest snapshot once more, under the present data key.
    pub(crate) async fn reseal(self: &Arc<Self>) -> io::Result<()> {
        let again = |keeper: &Self| match keeper.newest() {
            Some(it) => keeper.store.save_snapshot(&it.meta, &it.snapshot).map(drop),
            None => Ok(()),
        };
        self.write(again).await
    }

    /// Saves a snapshot unless a newer one is there, and gives the newest.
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

/// Entries published together at most. Each publishing makes the next change of the state copy what it touches, and
/// wakes whoever watches.
const TOGETHER: usize = 64;

/// What was applied but not yet published, entry by entry.
#[derive(Default)]
struct Unseen {
    events: Vec<Vec<Event>>,
    answers: Vec<(ApplyResponder<TypeConfig>, Outcome)>,
}

/// What was applied since the newest snapshot.
#[derive(Clone, Copy, Debug, Default)]
struct Since {
    entries: u64,
    bytes: u64,
}

impl Since {
    /// Whether a snapshot is due: once the log has grown by the size of the last one. So both together write at most
    /// about twice what the log alone does, however large the state is, and the log stays as small as the state.
    fn due(self, last_snapshot: u64) -> bool {
        self.bytes >= last_snapshot || self.entries >= ENTRIES
    }
}

/// Applies committed entries. Owned by consensus; others read the [`View`].
#[derive(Debug)]
pub struct StateMachine {
    state: State,
    /// The last entry that was applied.
    pub(crate) last: Option<LogId>,
    membership: StoredMembership,
    since: Since,
    /// After so many bytes a snapshot does not wait until the log is long.
    heavy: u64,
    pub(crate) view: Arc<View>,
    pub(crate) keeper: Arc<Keeper>,
}

impl StateMachine {
    /// Starts from the snapshot on disk, or from nothing.
    pub(crate) fn load(store: Store, blocking: Blocking, timing: &Timing) -> io::Result<Self> {
        let found = store.load_snapshot()?;
        let (meta, state, _) = found.clone().unwrap_or_default();
        Ok(Self {
            view: Arc::new(View {
                applied: Sender::new(state.index()),
                published: Mutex::new(Published {
                    state: state.clone(),
                    last: meta.last_log_id,
                    events: EventRing::new(state.index(), timing.events),
                }),
            }),
            state,
            last: meta.last_log_id,
            membership: meta.last_membership,
            since: Since::default(),
            heavy: timing.snapshot_bytes,
            keeper: Arc::new(Keeper {
                store,
                blocking,
                newest: Mutex::new(found),
                writing: Mutex::default(),
                wanted: AtomicBool::default(),
                overdue: AtomicBool::default(),
                spare: AtomicU64::default(),
            }),
        })
    }

    /// Applies one entry; nobody sees it before [`StateMachine::publish`].
    fn apply_one(&mut self, entry: crate::Entry) -> io::Result<Applied> {
        let log_id = entry.log_id;
        let (index, term) = (log_id.index, log_id.committed_leader_id().term);
        self.since.entries += 1;
        self.since.bytes += ENTRY_BYTES;
        let applied = match entry.payload {
            EntryPayload::Normal(Command(bytes)) => {
                self.since.bytes += bytes.len() as u64;
                let is_skipped = (planted(Bug::AppliesDifferently) && self.since.entries % 50 == 7)
                    || (planted(Bug::SkipsEntry) && index.is_multiple_of(97))
                    || (planted(Bug::SkipsFirstAfterStart)
                        && self.view.now().events.floor() == self.state.index());
                match is_skipped {
                    true => self.state.skip(index),
                    // An entry that this program does not understand stops the replica: what it would do next could differ.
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

    /// Shows readers the state as it is now, together with what `tell` does to the events.
    fn show(&self, tell: impl FnOnce(&mut EventRing)) {
        let mut published = self.view.now();
        published.state = self.state.clone();
        published.last = self.last;
        tell(&mut published.events);
        drop(published);
        self.view.applied.send_replace(self.state.index());
    }

    /// Publishes what was applied, then answers who waits for it.
    fn publish(&self, unseen: &mut Unseen) {
        self.show(|ring| unseen.events.drain(..).for_each(|events| ring.push(events)));
        for (responder, outcome) in unseen.answers.drain(..) {
            responder.send(Answer(outcome));
        }
    }

    fn is_heavy(&self) -> bool {
        self.since.bytes >= self.heavy
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = State;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.last, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + Send,
    {
        let mut unseen = Unseen::default();
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            let applied = self.apply_one(entry)?;
            unseen.events.push(applied.events);
            if let Some(responder) = responder {
                unseen.answers.push((responder, applied.outcome));
            }
            if unseen.events.len() == TOGETHER {
                self.publish(&mut unseen);
            }
        }
        if !unseen.events.is_empty() {
            self.publish(&mut unseen);
        }
        let overdue = self.is_heavy() && self.since.due(self.keeper.bytes());
        self.keeper.overdue.store(overdue, Ordering::Relaxed);
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Builder> {
        let wanted = self.keeper.wanted.swap(false, Ordering::Relaxed);
        match force || wanted || self.since.due(self.keeper.bytes()) {
            true => Some(self.get_snapshot_builder().await),
            false => None,
        }
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        let heavy = self.is_heavy();
        self.since = Since::default();
        self.keeper.overdue.store(false, Ordering::Relaxed);
        let before = || self.keeper.newest().map(|it| it.meta).unwrap_or_default();
        Builder {
            heavy,
            meta: SnapshotMeta {
                last_log_id: self.last,
                last_membership: match planted(Bug::SavesOldMembers) {
                    true => before().last_membership,
                    false => self.membership.clone(),
                },
            },
            state: match planted(Bug::SavesOldState) {
                true => self.keeper.newest().map_or_else(State::default, |it| it.snapshot),
                false => self.state.clone(),
            },
            keeper: self.keeper.clone(),
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, state: State) -> Result<(), io::Error> {
        if meta.last_log_id.map(|id| id.index) != Some(state.index()) {
            let why = "the snapshot's state is not at the index that it claims";
            return Err(io::Error::new(io::ErrorKind::InvalidData, why));
        }
        if !planted(Bug::SkipsSavingSnapshot) {
            self.keeper.save(meta.clone(), state.clone()).await?;
        }
        self.last = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.since = Since::default();
        self.state = state;
        // What happened in between is not known, so every watch lists again.
        self.show(|events| events.restart(self.state.index()));
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        Ok(self.keeper.newest())
    }
}

/// Saves the state as it was when the snapshot was asked for, beside further applying.
#[derive(Debug)]
pub struct Builder {
    /// Whether the entries since the last one are so heavy that those before need not be kept.
    heavy: bool,
    meta: SnapshotMeta,
    state: State,
    keeper: Arc<Keeper>,
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = State;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let before = self.keeper.newest().and_then(|it| it.meta.last_log_id);
        let saved = self.keeper.save(self.meta.clone(), self.state.clone()).await?;
        if let Some(before) = before.filter(|_| self.heavy) {
            self.keeper.spare.store(before.index, Ordering::Relaxed);
        }
        Ok(saved)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file_system::SimFileSystem;
    use crate::store::tests::store;
    use crate::type_config::log_id;

    fn machine(store: &Store) -> StateMachine {
        StateMachine::load(store.clone(), Blocking::Inline, &Timing::default()).expect("a machine")
    }

    /// Applies blank entries until a snapshot is due, and counts them.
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
        unreachable!("it becomes due")
    }

    #[tokio::test]
    async fn a_snapshot_is_due_when_the_log_grew_by_the_size_of_the_last() {
        let store = store(&SimFileSystem::new(), "/raft", 1, 1);
        store.fs.create_directory(&store.folder).expect("a folder");
        let mut first = machine(&store);
        assert_eq!(until_due(&mut first, 1).await, 0, "there is none");
        let grown = first.keeper.bytes().div_ceil(ENTRY_BYTES);
        assert!(grown > 1, "{grown}");
        assert_eq!(until_due(&mut first, 1).await, grown);
        assert!(first.try_create_snapshot_builder(false).await.is_none());
        assert!(first.try_create_snapshot_builder(true).await.is_some());
        let mut again = machine(&store);
        let grown = again.keeper.bytes().div_ceil(ENTRY_BYTES);
        assert_eq!(until_due(&mut again, 101).await, grown, "after a restart");
        let many = Since {
            entries: ENTRIES,
            bytes: 0,
        };
        assert!(many.due(u64::MAX), "however large the last one is");
    }
}
