use std::path::PathBuf;
use std::sync::Arc;

use bulkhead_proto::wire::EntryId;
use bytes::Bytes;
use openraft::EntryPayload;
use openraft::RaftLogReader as _;
use openraft::impls::leader_id_std::LeaderId;
use openraft::storage::{IOFlushed, RaftLogStorage as _};
use openraft::type_config::TypeConfigExt as _;

use super::*;
use crate::encoding::from_vote;
use crate::encryption::{DataKeys, FrameCipher};
use crate::file_system::{FileSystem as _, SimFileSystem};
use crate::type_config::{RaftCommand, log_id};
use bulkhead_platform::environment::{Entropy, EntropyError};

mod model;
mod suite;

/// Deterministic entropy for tests. Its output never repeats, which is all that a nonce needs.
#[derive(Debug, Default)]
pub(crate) struct DeterministicEntropy(std::sync::atomic::AtomicU64);

impl Entropy for DeterministicEntropy {
    fn fill(&self, buffer: &mut [u8]) -> Result<(), EntropyError> {
        for chunk in buffer.chunks_mut(8) {
            let number = self.0.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            chunk.copy_from_slice(&number.wrapping_mul(0x9E37_79B9_7F4A_7C15).to_le_bytes()[..chunk.len()]);
        }
        Ok(())
    }
}

pub(crate) fn sealing() -> FrameCipher {
    FrameCipher {
        keys: Arc::new(DataKeys::new(&[1; 32], None)),
        store: [2; 16],
        cluster_epoch: 3,
        member: 4,
    }
}

pub(crate) fn directory() -> PathBuf {
    PathBuf::from("/raft")
}

pub(super) fn options() -> RaftStoreOptions {
    RaftStoreOptions {
        segment_bytes: 5 * 4096,
        cache_bytes: 4096,
        flushing: FlushMode::Inline,
        must_exist: false,
    }
}

/// Returns a Raft store on the simulated disk.
pub(crate) fn store(fs: &SimFileSystem, sealing: FrameCipher) -> RaftStoreConfig {
    RaftStoreConfig {
        fs: Arc::new(fs.clone()),
        directory: directory(),
        sealing,
        entropy: Arc::new(DeterministicEntropy::default()),
        log: options(),
    }
}

pub(super) fn open_with(fs: &SimFileSystem, sealing: FrameCipher) -> Result<LogStore, OpenStoreError> {
    LogStore::open(&store(fs, sealing))
}

pub(super) fn open(fs: &SimFileSystem) -> LogStore {
    open_with(fs, sealing()).expect("the store opens")
}

pub(super) fn entry(term: u64, index: u64, bytes: usize) -> Entry {
    let content = vec![u8::try_from(index % 251).expect("below 251"); bytes];
    Entry {
        log_id: log_id(term, index),
        payload: EntryPayload::Normal(RaftCommand(Bytes::from(content))),
    }
}

pub(super) fn vote(term: u64) -> Vote {
    Vote {
        leader_id: LeaderId { term, voted_for: 4 },
        committed: false,
    }
}

/// Returns the state of a log with this vote and last entry.
pub(crate) fn log_state_with(vote_term: u64, (term, index): (u64, u64)) -> LogRecord {
    LogRecord {
        vote: from_vote(&vote(vote_term)),
        previous: Some(EntryId { term, index }),
        ..LogRecord::default()
    }
}

/// Appends and waits for the flush.
pub(super) async fn append(store: &mut LogStore, entries: Vec<Entry>) -> io::Result<()> {
    let (sender, flushed) = TypeConfig::oneshot();
    store.append(entries, IOFlushed::signal(sender)).await?;
    flushed.await.expect("each append completes")
}

pub(super) async fn read_all(store: &mut LogStore) -> Vec<Entry> {
    store.try_get_log_entries(..).await.expect("a readable log")
}

fn names(fs: &SimFileSystem) -> Vec<String> {
    fs.list(&directory()).expect("the directory")
}

#[tokio::test]
async fn opening_a_missing_raft_store_fails_instead_of_creating_an_empty_one() {
    let fs = SimFileSystem::new();
    let again = || {
        let mut store = store(&fs, sealing());
        store.log.must_exist = true;
        store.create()
    };
    let missing = again().expect_err("the store does not exist");
    assert!(matches!(missing, OpenStoreError::Missing { .. }), "{missing}");
    drop(open(&fs));
    again().expect("it is there");
    for name in names(&fs) {
        fs.unlink(&directory().join(name)).expect("removed");
    }
    let missing = again().expect_err("the store was wiped");
    assert!(matches!(missing, OpenStoreError::Missing { .. }), "{missing}");
    assert!(names(&fs).is_empty(), "no new store is created");
}

#[tokio::test]
async fn flushed_data_survives_power_loss() {
    let fs = SimFileSystem::new();
    let mut store = open(&fs);
    store.save_vote(&vote(7)).await.expect("a vote");
    let entries: Vec<Entry> = (1..=20).map(|index| entry(7, index, 700)).collect();
    for chunk in entries.chunks(3) {
        append(&mut store, chunk.to_vec()).await.expect("an append");
    }
    store
        .save_committed(Some(log_id(7, 19)))
        .await
        .expect("persisted with the next frame");
    append(&mut store, vec![entry(7, 21, 10)])
        .await
        .expect("an append");
    assert_eq!(read_all(&mut store).await.len(), 21);
    fs.crash(&mut |_| 0); // all unsynced data is lost
    let mut store = open(&fs);
    assert_eq!(store.read_vote().await.expect("a vote"), Some(vote(7)));
    assert_eq!(store.read_committed().await.expect("an id"), Some(log_id(7, 19)));
    let mut expected = entries;
    expected.push(entry(7, 21, 10));
    assert_eq!(read_all(&mut store).await, expected);
}

/// Checks that the log rejects a commit index beyond its end. A follower applies all committed entries when
/// it starts, so such an index would make every later start fail.
#[tokio::test]
async fn commit_index_beyond_log_is_rejected() {
    let mut store = open(&SimFileSystem::new());
    for (index, last) in [(0, None), (1, Some(0)), (u64::MAX, Some(1))] {
        let rejected = store.save_committed(Some(log_id(1, index))).await;
        assert!(rejected.is_err(), "entry {index} of a log up to {last:?}");
        let next = last.map_or(0, |last| last + 1);
        append(&mut store, vec![entry(1, next, 10)])
            .await
            .expect("an append");
    }
    let last = Some(log_id(1, 2));
    store.save_committed(last).await.expect("it is there");
    assert_eq!(store.read_committed().await.expect("an id"), last);
}

#[tokio::test]
async fn recycled_raft_log_segment_files_do_not_expose_old_data() {
    let fs = SimFileSystem::new();
    let mut store = open(&fs);
    for index in 1..=200 {
        append(&mut store, vec![entry(1, index, 100)])
            .await
            .expect("an append");
        if index % 5 == 0 {
            store.purge(log_id(1, index - 2)).await.expect("a purge");
        }
        assert!(names(&fs).len() <= 7, "{:?}", names(&fs));
    }
    append(&mut store, vec![entry(1, 201, 100)])
        .await
        .expect("the append persists the last purge");
    drop(store);
    let mut store = open(&fs);
    let found: Vec<u64> = read_all(&mut store)
        .await
        .iter()
        .map(|entry| entry.log_id.index)
        .collect();
    assert_eq!(found, [199, 200, 201]);
    let state = store.get_log_state().await.expect("a state");
    assert_eq!(state.last_purged_log_id, Some(log_id(1, 198)));
}

#[tokio::test]
async fn raft_store_that_is_locked_or_belongs_to_another_member_is_rejected() {
    let fs = SimFileSystem::new();
    let store = open(&fs);
    assert!(matches!(
        open_with(&fs, sealing()),
        Err(OpenStoreError::Locked { .. })
    ));
    drop(store);
    let others = [
        FrameCipher {
            store: [9; 16],
            ..sealing()
        },
        FrameCipher {
            cluster_epoch: 9,
            ..sealing()
        },
        FrameCipher {
            member: 9,
            ..sealing()
        },
    ];
    for other in others {
        let rejected = open_with(&fs, other).expect_err("the store is foreign");
        assert!(matches!(rejected, OpenStoreError::Foreign { .. }), "{rejected}");
    }
    let keys = Arc::new(DataKeys::new(&[9; 32], None));
    let rejected = open_with(&fs, FrameCipher { keys, ..sealing() }).expect_err("another key");
    assert!(matches!(rejected, OpenStoreError::Key { .. }), "{rejected}");
    open(&fs);
}

#[tokio::test]
async fn raft_log_tolerates_missing_preallocated_segment_file() {
    let fs = SimFileSystem::new();
    fs.create_directory(&directory()).expect("a directory");
    let mut store = open(&fs);
    let mut removed = 0;
    for index in 1..30 {
        append(&mut store, vec![entry(1, index, 4_000)])
            .await
            .expect("a spare is not part of the log");
        for name in names(&fs).iter().filter(|name| name.starts_with("spare-")) {
            fs.unlink(&directory().join(name)).expect("it is there");
            removed += 1;
        }
    }
    assert!(removed > 2, "{removed} spares");
    assert_eq!(read_all(&mut store).await.len(), 29);
}

#[test]
fn cached_entry_does_not_keep_its_receive_buffer() {
    let (mut log, buffer) = (view::InMemoryLogView::default(), Bytes::from(vec![7; 8_192]));
    let entry = Entry {
        log_id: log_id(1, 1),
        payload: EntryPayload::Normal(RaftCommand(buffer.slice(..10))),
    };
    log.append(entry).expect("the first entry");
    assert!(log.cache_bytes > 0 && buffer.is_unique());
}
