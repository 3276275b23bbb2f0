//! Model-based tests of the log, covering every way in which the disk can lose power.
//!
//! After a crash, the store must open and equal the model at some point between the last acknowledged change
//! and the last requested one.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use futures::executor::block_on;
use proptest::prelude::*;

use super::*;
use crate::encryption::{EncryptedFrame, RaftStoreFileKind};
use crate::file_system::DiskFault;
use crate::file_system::tests::seeded_chooser;

/// An operation on the Raft log, in the model-based test.
#[derive(Debug, Clone, Copy)]
enum LogOperation {
    Vote(u64),
    Append {
        count: u64,
        bytes: usize,
    },
    /// Truncates this many of the newest entries.
    Truncate(u64),
    /// Purges all but this many of the newest log entries. The purge is durable only after the next write.
    Purge(u64),
    /// Commits all but this many of the newest log entries. The commit index is durable only after the next
    /// write.
    Commit(u64),
    /// Rotates the Raft store's encryption key, and starts a new log segment with the new key.
    Rekey,
    /// Drops the Raft store's previous encryption key, once the log segments encrypted with it are gone.
    Forget,
    /// Closes and reopens the Raft store. Unacknowledged changes may be lost.
    Reopen,
}

#[derive(Debug, Clone, Default, PartialEq)]
struct RaftLogModel {
    vote: Option<Vote>,
    committed: Option<LogId>,
    purged: Option<LogId>,
    last: Option<LogId>,
    entries: BTreeMap<u64, Entry>,
    term: u64,
}

impl RaftLogModel {
    fn last_index(&self) -> u64 {
        self.last.map_or(0, |last| last.index)
    }

    fn floor(&self) -> u64 {
        self.purged.map_or(0, |purged| purged.index)
    }

    fn id(&self, index: u64) -> Option<LogId> {
        self.entries.get(&index).map(|entry| entry.log_id)
    }

    /// Returns the part of the Raft log's in-memory model that must also be on disk. The model's term exists
    /// only in the test.
    fn on_disk(&self) -> Self {
        Self {
            term: 0,
            ..self.clone()
        }
    }
}

/// A Raft store, its model, and the states that the store may have after a crash.
struct LogStoreModelTest {
    fs: SimFileSystem,
    store: Option<LogStore>,
    model: RaftLogModel,
    /// The states that the log may have after a crash, oldest first: the last acknowledged state, then those
    /// requested since.
    possible: Vec<RaftLogModel>,
    keys: KeyFileContents,
}

/// The Raft store's encryption keys as the simulated key file holds them. A new key is saved before its first
/// use, and an old key is removed once no data needs it.
#[derive(Debug, Clone)]
struct KeyFileContents {
    present: u8,
    previous: Option<u8>,
    /// The first log segment that is not encrypted with the previous key.
    first_rekeyed: u64,
    live: Arc<DataKeys>,
}

impl KeyFileContents {
    fn first() -> Self {
        Self {
            present: 1,
            previous: None,
            first_rekeyed: 0,
            live: Arc::new(DataKeys::new(&[1; 32], None)),
        }
    }

    /// Loads the Raft store's encryption keys from the simulated key file, as a starting process does.
    fn read(&mut self) -> FrameCipher {
        let previous = self.previous.map(|byte| [byte; 32]);
        self.live = Arc::new(DataKeys::new(&[self.present; 32], previous.as_ref()));
        FrameCipher {
            keys: self.live.clone(),
            ..sealing()
        }
    }

    fn renew(&mut self) {
        if self.previous.is_none() {
            self.previous = Some(self.present);
            self.present += 1;
            assert!(self.live.rotate(&[self.present; 32]));
        }
    }
}

impl LogStoreModelTest {
    fn start(fs: SimFileSystem) -> Self {
        let mut keys = KeyFileContents::first();
        Self {
            store: try_open(&fs, &mut keys).ok(),
            keys,
            fs,
            model: RaftLogModel::default(),
            possible: vec![RaftLogModel::default()],
        }
    }

    /// Performs one operation on the Raft log. Returns `false` once the disk has failed.
    fn step(&mut self, step: LogOperation) -> bool {
        let Some(store) = &mut self.store else {
            return false;
        };
        let model = &mut self.model;
        let done = match step {
            LogOperation::Vote(more) => {
                model.term += more;
                model.vote = Some(vote(model.term));
                Some(block_on(store.save_vote(&vote(model.term))))
            }
            LogOperation::Append { count, bytes } => {
                let first = model.last_index() + 1;
                let entries: Vec<Entry> = (first..first + count)
                    .map(|index| entry(model.term, index, bytes))
                    .collect();
                for entry in &entries {
                    model.entries.insert(entry.log_id.index, entry.clone());
                    model.last = Some(entry.log_id);
                }
                Some(block_on(append(store, entries)))
            }
            LogOperation::Truncate(count) => {
                let kept = model.last_index().saturating_sub(count).max(model.floor());
                if kept == model.last_index() {
                    return true;
                }
                model.last = model.id(kept).or(model.purged);
                model.entries.retain(|index, _| *index <= kept);
                Some(block_on(store.truncate_after(model.last)))
            }
            LogOperation::Purge(left) => {
                let upto = model.id(model.last_index().saturating_sub(left));
                let Some(upto) = upto else { return true };
                model.purged = Some(upto);
                model.entries.retain(|index, _| *index > upto.index);
                block_on(store.purge(upto)).err().map(Err)
            }
            LogOperation::Commit(left) => {
                let upto = model.id(model.last_index().saturating_sub(left));
                let Some(upto) = upto else { return true };
                model.committed = Some(upto);
                block_on(store.save_committed(Some(upto))).err().map(Err)
            }
            LogOperation::Rekey => {
                self.keys.renew();
                match store.start_new_segment() {
                    Ok(first) => {
                        self.keys.first_rekeyed = first;
                        None
                    }
                    Err(error) => Some(Err(error)),
                }
            }
            LogOperation::Forget => match block_on(store.oldest_segment()) {
                Ok(oldest) if oldest >= self.keys.first_rekeyed => {
                    while let Ok(true) = store.remove_older(self.keys.first_rekeyed) {}
                    self.keys.previous = None;
                    self.keys.live.forget_previous();
                    Some(Ok(()))
                }
                done => Some(done.map(drop)),
            },
            LogOperation::Reopen => {
                self.store = None;
                self.store = try_open(&self.fs, &mut self.keys).ok();
                if let Some(store) = &mut self.store {
                    let term = model.term;
                    *model = read_model(store);
                    assert!(self.possible.contains(model), "after opening again: {model:?}");
                    self.possible = vec![model.clone()];
                    model.term = term;
                }
                None
            }
        };
        match done {
            None => self.store.is_some(),
            Some(Ok(())) => {
                self.possible = vec![self.model.on_disk()];
                true
            }
            Some(Err(_)) => {
                self.possible.push(self.model.on_disk());
                false
            }
        }
    }

    /// Simulates a power loss and checks the recovered state.
    fn crash(&self, fs: &SimFileSystem, choose: &mut dyn FnMut(usize) -> usize) -> LogStore {
        fs.crash(choose);
        let mut store = match try_open(fs, &mut self.keys.clone()) {
            Ok(store) => store,
            Err(error) => panic!("a crash must not look like corruption: {error}"),
        };
        let found = read_model(&mut store);
        assert!(
            self.possible.contains(&found),
            "found {found:?}, which is none of {:?}",
            self.possible
        );
        store
    }
}

fn try_open(fs: &SimFileSystem, keys: &mut KeyFileContents) -> Result<LogStore, OpenStoreError> {
    open_with(fs, keys.read())
}

fn read_model(store: &mut LogStore) -> RaftLogModel {
    block_on(async {
        let state = store.get_log_state().await.expect("a state");
        RaftLogModel {
            vote: store.read_vote().await.expect("a vote"),
            committed: store.read_committed().await.expect("an id"),
            purged: state.last_purged_log_id,
            last: state.last_log_id,
            entries: read_all(store)
                .await
                .into_iter()
                .map(|entry| (entry.log_id.index, entry))
                .collect(),
            term: 0,
        }
    })
}

/// A short sequence of log operations for crash tests. It starts a new segment file, reuses an old one,
/// truncates conflicting entries, and writes both small and large records.
const SCENARIO: [LogOperation; 15] = [
    LogOperation::Vote(1),
    LogOperation::Append { count: 2, bytes: 100 },
    LogOperation::Append {
        count: 1,
        bytes: 4100,
    },
    LogOperation::Commit(1),
    LogOperation::Append { count: 3, bytes: 10 },
    LogOperation::Truncate(2),
    LogOperation::Vote(2),
    LogOperation::Append { count: 1, bytes: 20 },
    LogOperation::Append {
        count: 1,
        bytes: 4100,
    },
    LogOperation::Purge(1),
    LogOperation::Append { count: 2, bytes: 30 },
    LogOperation::Append {
        count: 1,
        bytes: 3900,
    },
    LogOperation::Purge(0),
    LogOperation::Append {
        count: 1,
        bytes: 4100,
    },
    LogOperation::Append { count: 1, bytes: 40 },
];

/// Returns the operations of `SCENARIO` with key rotations added, so that it uses three data keys.
fn rekeyed() -> Vec<LogOperation> {
    let mut scenario = SCENARIO.to_vec();
    for (after, step) in [
        (14, LogOperation::Rekey),
        (13, LogOperation::Forget),
        (5, LogOperation::Rekey),
    ] {
        scenario.insert(after, step);
    }
    scenario
}

/// Runs the test scenario on a disk that fails after `changes` writes and syncs. Returns the run, and whether
/// the fault interrupted the scenario.
fn run_until_fault(changes: u64, fault: DiskFault) -> (LogStoreModelTest, bool) {
    run_scenario(&rekeyed(), changes, fault)
}

fn run_scenario(scenario: &[LogOperation], changes: u64, fault: DiskFault) -> (LogStoreModelTest, bool) {
    let fs = SimFileSystem::new();
    fs.create_directory(&directory()).expect("a directory");
    fs.set_fault_after(changes, fault);
    let mut run = LogStoreModelTest::start(fs);
    let cut = !scenario.iter().all(|step| run.step(*step));
    (run, cut)
}

#[test]
fn raft_log_crash_at_any_point_loses_nothing_acknowledged() {
    // This is the crate's longest test, so two threads share it. Each takes the next untested point.
    let (next, points, states) = (AtomicU64::new(0), AtomicU64::new(0), AtomicU64::new(0));
    let try_points = || {
        loop {
            let (mut run, cut) = run_until_fault(next.fetch_add(1, Relaxed), DiskFault::WriteError);
            run.store = None;
            let mut choices = crate::file_system::tests::ExhaustiveCrashSimulator::default();
            loop {
                let fs = run.fs.fork();
                run.crash(&fs, &mut |below| choices.pick(below));
                states.fetch_add(1, Relaxed);
                if !choices.advance() {
                    break;
                }
            }
            points.fetch_add(1, Relaxed);
            if !cut {
                break;
            }
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(try_points);
        try_points();
    });
    let (points, states) = (points.into_inner(), states.into_inner());
    assert!(points > 60 && states > 5000, "{points} points, {states} states");
}

#[test]
fn crash_while_opening_raft_log_loses_nothing_acknowledged() {
    let mut opens = 0;
    for seed in 0..150 {
        let mut choose = seeded_chooser(seed);
        let (mut run, _) = run_until_fault(choose(90) as u64, DiskFault::WriteError);
        run.store = None;
        run.fs.crash(&mut choose);
        for _ in 0..3 {
            run.fs.set_fault_after(choose(12) as u64, DiskFault::WriteError);
            if try_open(&run.fs, &mut run.keys).is_ok() {
                opens += 1;
            }
            run.fs.crash(&mut choose);
        }
        run.crash(&run.fs, &mut choose);
    }
    assert!(
        (50..400).contains(&opens),
        "{opens} of 450 opened before the crash"
    );
}

#[test]
fn raft_log_write_recovered_after_process_kill_survives_power_loss() {
    // The process is killed between write and flush. The next one finds the frame and must flush it before
    // building on it.
    let mut kept = 0;
    for changes in 0..90 {
        let (mut run, _) = run_until_fault(changes, DiskFault::WriteError);
        run.store = None; // killed: the kernel keeps what was written
        run.fs.set_fault(DiskFault::None);
        let Ok(mut store) = try_open(&run.fs, &mut run.keys) else {
            panic!("a kill must not look like corruption")
        };
        let before = read_model(&mut store);
        assert!(run.possible.contains(&before), "{before:?}");
        kept += usize::from(before != run.possible[0]);
        run.possible = vec![before];
        drop(store);
        let fs = run.fs.fork();
        run.crash(&fs, &mut |_| 0);
    }
    assert!(
        kept > 3,
        "an unacknowledged frame was recovered intact {kept} times"
    );
}

#[test]
fn disk_write_failure_stops_the_raft_log_and_acknowledged_entries_survive_a_restart() {
    for fault in [DiskFault::Full, DiskFault::WriteError] {
        let mut failures = 0;
        for changes in 20..90 {
            let (mut run, cut) = run_until_fault(changes, fault);
            if !cut {
                continue;
            }
            if let Some(mut store) = run.store.take() {
                failures += 1;
                run.fs.set_fault(DiskFault::None); // repaired, but the disk's state is unknown, so writes still fail
                let rejected = block_on(append(&mut store, vec![entry(9, run.model.last_index() + 1, 1)]));
                let error = rejected.expect_err("nothing is accepted after a failed write");
                let inner = error.get_ref().expect("a reason");
                assert!(inner.downcast_ref::<WriteError>().is_some(), "{error}");
                assert_eq!(
                    error.kind() == io::ErrorKind::StorageFull,
                    fault == DiskFault::Full
                );
                assert!(block_on(store.save_vote(&vote(99))).is_err());
                assert!(block_on(store.save_committed(None)).is_err());
            }
            run.fs.set_fault(DiskFault::None);
            let mut store = try_open(&run.fs, &mut run.keys).expect("nothing is corrupt");
            let found = read_model(&mut store);
            assert!(run.possible.contains(&found), "{found:?}");
        }
        assert!(failures > 0, "{fault:?} must hit a running store");
    }
}

/// Returns the disk and the expected state after the whole scenario and a clean shutdown.
fn completed_scenario() -> (SimFileSystem, RaftLogModel) {
    let (mut run, cut) = run_scenario(&SCENARIO, u64::MAX, DiskFault::WriteError);
    assert!(!cut, "the scenario ran to completion");
    run.store = None;
    let expected = run.possible.pop().expect("the last state");
    (run.fs, expected)
}

#[test]
fn any_flipped_bit_in_raft_log_is_detected_or_harmless() {
    let (fs, expected) = completed_scenario();
    let (mut noticed, mut harmless) = (0, 0);
    for name in names(&fs) {
        let path = directory().join(&name);
        let content = crate::file_system::read_file(&fs, &path, 1 << 20).expect("a file");
        for (at, byte) in content.iter().enumerate() {
            // Most zero bytes are unwritten space or padding, so a sample is enough. The same goes for long
            // entries.
            let sampled = at % 61 == 0 || at % 4096 < 200;
            if !(sampled && (*byte != 0 || at % 7 == 0)) {
                continue;
            }
            let copy = fs.fork();
            copy.flip_bit(&path, at as u64 * 8 + at as u64 % 8)
                .expect("a bit");
            match open_with(&copy, sealing()) {
                Err(OpenStoreError::Io { source, .. }) => panic!("{name} at {at}: {source}"),
                Err(_) => noticed += 1,
                Ok(mut store) => {
                    assert_eq!(read_model(&mut store), expected, "{name} at {at}");
                    harmless += 1;
                }
            }
        }
    }
    assert!(
        noticed > 500 && harmless > 50,
        "{noticed} noticed, {harmless} harmless"
    );
}

#[test]
fn raft_log_corruption_error_names_file_and_offset() {
    let (fs, _) = completed_scenario();
    let mut store = open(&fs);
    for _ in 0..2 {
        let next = read_model(&mut store).last.map_or(1, |last| last.index + 1);
        block_on(append(&mut store, vec![entry(9, next, 10)])).expect("an append");
    }
    let expected = read_model(&mut store);
    drop(store);
    let last = names(&fs)
        .into_iter()
        .rfind(|name| name.starts_with("log-"))
        .expect("a segment");
    let path = directory().join(&last);
    let content = crate::file_system::read_file(&fs, &path, 1 << 20).expect("a file");
    let starts: Vec<usize> = (0..content.len())
        .step_by(files::BLOCK_BYTES)
        .filter(|at| {
            EncryptedFrame::read(RaftStoreFileKind::Log, &content[*at..])
                .is_ok_and(|frame| frame.position.number >= files::segment_of(&last).expect("its name"))
        })
        .collect();
    assert!(starts.len() >= 2, "{starts:?}");
    for at in &starts {
        let copy = fs.fork();
        copy.flip_bit(&path, (at + 60) as u64 * 8).expect("a bit");
        let text = open_with(&copy, sealing()).expect_err("damage").to_string();
        let location = format!("{} at byte {at}", path.display());
        assert!(
            text.contains(&location) && text.contains("store is corrupt"),
            "{text}"
        );
    }
    // Without the marker, a later frame still proves the acknowledgment of all but the last one.
    let copy = fs.fork();
    LostAckWriteSimulator::write(&copy, 0);
    let tail = *starts.last().expect("a frame");
    for at in &starts {
        let copy = copy.fork();
        copy.flip_bit(&path, (at + 60) as u64 * 8).expect("a bit");
        let opened = open_with(&copy, sealing());
        assert_eq!(
            opened.is_ok(),
            *at == tail,
            "only the documented case may go undetected: byte {at}"
        );
    }
    // The unmodified store opens.
    assert_eq!(read_model(&mut open(&fs)), expected);
}

/// A test helper that rewinds the file that records the last acknowledged log write, as if its last update
/// had not reached the disk.
struct LostAckWriteSimulator;

impl LostAckWriteSimulator {
    fn write(fs: &SimFileSystem, sequence: u64) {
        let (mark, _) = files::LastAcknowledgedWriteFile::open(&store(fs, sealing())).expect("a mark");
        mark.set(sequence).and_then(|()| mark.sync()).expect("a write");
    }
}

#[test]
fn missing_raft_log_files_are_detected() {
    let (fs, _) = completed_scenario();
    for name in names(&fs).iter().filter(|name| !name.starts_with("spare-")) {
        let copy = fs.fork();
        copy.unlink(&directory().join(name)).expect("a file");
        copy.sync_directory(&directory()).expect("a sync");
        let rejected = open_with(&copy, sealing());
        assert!(
            matches!(rejected, Err(OpenStoreError::Corrupt { .. })),
            "without {name}: {rejected:?}"
        );
    }
}

fn steps() -> impl Strategy<Value = Vec<LogOperation>> {
    let step = prop_oneof![
        2 => (1..3_u64).prop_map(LogOperation::Vote),
        8 => (1..5_u64, 0..6000_usize).prop_map(|(count, bytes)| LogOperation::Append { count, bytes }),
        2 => (1..4_u64).prop_map(LogOperation::Truncate),
        3 => (0..4_u64).prop_map(LogOperation::Purge),
        2 => (0..3_u64).prop_map(LogOperation::Commit),
        1 => Just(LogOperation::Rekey),
        1 => Just(LogOperation::Forget),
        1 => Just(LogOperation::Reopen),
    ];
    proptest::collection::vec(step, 1..60)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 60, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn raft_log_store_matches_an_in_memory_model_after_random_operations(operations in steps(), end in 0..400_u64, seed in any::<u64>()) {
        let fs = SimFileSystem::new();
        fs.create_directory(&directory()).expect("a directory");
        fs.set_fault_after(end, DiskFault::WriteError);
        let mut run = LogStoreModelTest::start(fs.clone());
        for step in operations {
            if !run.step(step) {
                break;
            }
            if let Some(store) = &mut run.store {
                prop_assert_eq!(read_model(store), run.model.on_disk());
            }
        }
        run.store = None;
        let _ = run.crash(&fs, &mut seeded_chooser(seed));
    }
}
