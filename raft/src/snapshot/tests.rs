use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::NodeId;
use bulkhead_proto::wire::{Change, Cluster, Object, Secret, Transaction, change, object};
use prost::Message as _;

use super::*;
use crate::encryption::FrameCipher;
use crate::file_system::tests::ExhaustiveCrashSimulator;
use crate::file_system::{DiskFault, FileSystem as _, SimFileSystem, read_file, replace_file};
use crate::log_store::tests::{directory, sealing, store};
use crate::type_config::{Membership, RaftMemberInfo, StoredMembership, log_id};

fn state(secrets: u8) -> State {
    let mut state = State::default();
    for n in 1..=secrets {
        let secret = Secret {
            id: vec![n; 16],
            name: format!("secret-{n}"),
            ..Default::default()
        };
        let create = change::Change::Create(Object {
            object: Some(object::Object::Secret(Box::new(secret))),
        });
        let transaction = Transaction {
            feature_version: 1,
            request_id: vec![n; 16],
            changes: vec![Change { change: Some(create) }],
            ..Default::default()
        };
        let applied = state.apply(u64::from(n), 1, &transaction.encode_to_vec());
        assert_eq!(applied.expect("a known level").outcome.rejection, None);
    }
    state
}

fn meta(index: u64) -> SnapshotMeta {
    let member = RaftMemberInfo {
        node: NodeId::from_bytes([7; 16]),
        address: "127.0.0.1:7443".to_owned(),
    };
    let voters = vec![BTreeSet::from([1])];
    let membership = Membership::new(voters, BTreeMap::from([(1, member)])).expect("valid");
    SnapshotMeta {
        last_log_id: Some(log_id(1, index)),
        last_membership: StoredMembership::new(Some(log_id(1, 1)), membership),
    }
}

fn disk() -> SimFileSystem {
    let fs = SimFileSystem::new();
    fs.create_directory(&directory())
        .expect("the directory is created");
    fs
}

fn store_on(fs: &SimFileSystem) -> RaftStoreConfig {
    store(fs, sealing())
}

/// Returns the metadata and state digest of the stored snapshot.
fn load_digest(fs: &SimFileSystem) -> Option<(SnapshotMeta, [u8; 32])> {
    let found = store_on(fs).load_snapshot().expect("a readable snapshot");
    found.map(|(meta, state, _)| (meta, state.digest()))
}

#[test]
fn loading_a_raft_snapshot_returns_the_one_that_was_saved_last() {
    let fs = disk();
    assert_eq!(load_digest(&fs), None);
    store_on(&fs)
        .save_snapshot(&meta(3), &state(3))
        .expect("the first");
    let bytes = store_on(&fs)
        .save_snapshot(&meta(5), &state(5))
        .expect("the second");
    let file = fs
        .open(&directory().join(SNAPSHOT_FILE), OpenMode::Read)
        .expect("a file");
    assert_eq!(bytes, file.len().expect("its length"));
    assert_eq!(load_digest(&fs), Some((meta(5), state(5).digest())));
    assert_eq!(fs.list(&directory()).expect("names"), [SNAPSHOT_FILE]);
}

#[test]
fn snapshot_save_is_atomic_under_crashes_and_failures() {
    let (mut olds, mut news) = (0, 0);
    for changes in 0.. {
        let fs = disk();
        store_on(&fs)
            .save_snapshot(&meta(3), &state(3))
            .expect("the first");
        fs.set_fault_after(changes, DiskFault::Full);
        let saved = store_on(&fs).save_snapshot(&meta(5), &state(5)).is_ok();
        let mut choices = ExhaustiveCrashSimulator::default();
        loop {
            let fs = fs.fork();
            fs.crash(&mut |below| choices.pick(below));
            let (covers, digest) = load_digest(&fs).expect("the old or the new snapshot exists");
            let new = covers.last_log_id == Some(log_id(1, 5));
            assert_eq!(digest, state(if new { 5 } else { 3 }).digest());
            assert!(new || !saved, "a saved snapshot was lost");
            *if new { &mut news } else { &mut olds } += 1;
            store_on(&fs)
                .save_snapshot(&meta(7), &state(7))
                .expect("leftovers of a crash do not block a save");
            assert_eq!(load_digest(&fs), Some((meta(7), state(7).digest())));
            if !choices.advance() {
                break;
            }
        }
        if saved && changes > 8 {
            break;
        }
    }
    assert!(olds > 10 && news > 3, "{olds} old, {news} new");
}

#[test]
fn flipped_bit_or_truncation_in_snapshot_is_detected() {
    let fs = disk();
    store_on(&fs)
        .save_snapshot(&meta(3), &state(3))
        .expect("a snapshot");
    let path = directory().join(SNAPSHOT_FILE);
    let content = read_file(&fs, &path, 1 << 20).expect("a file");
    for at in 0..content.len() as u64 {
        let copy = fs.fork();
        copy.flip_bit(&path, at * 8 + at % 8).expect("a bit");
        let error = store_on(&copy)
            .load_snapshot()
            .expect_err("the snapshot is corrupt");
        assert_eq!(error.kind(), io::ErrorKind::InvalidData, "byte {at}");
        assert!(error.to_string().contains("the snapshot is corrupt"), "{error}");
        let copy = fs.fork();
        let cut = &content[..usize::try_from(at).expect("small")];
        replace_file(&copy, &path, cut).expect("a cut");
        assert!(store_on(&copy).load_snapshot().is_err(), "cut at {at}");
    }
}

#[test]
fn snapshot_with_an_encrypted_block_at_the_wrong_position_is_rejected() {
    let fs = disk();
    store_on(&fs)
        .save_snapshot(&meta(3), &state(3))
        .expect("a snapshot");
    let path = directory().join(SNAPSHOT_FILE);
    let content = read_file(&fs, &path, 1 << 20).expect("a file");
    let first = EncryptedFrame::total_len(&content[..HEADER_BYTES]).expect("a frame");
    let file = fs.open(&path, OpenMode::Write).expect("a file");
    file.write_all_at(&content[..first], first as u64)
        .expect("written over the second");
    let error = store_on(&fs).load_snapshot().expect_err("the first frame twice");
    assert!(error.to_string().contains("out of sequence"), "{error}");
}

#[test]
fn snapshot_of_another_store_is_rejected() {
    let fs = disk();
    store_on(&fs)
        .save_snapshot(&meta(3), &state(3))
        .expect("a snapshot");
    let other = FrameCipher {
        member: 99,
        ..sealing()
    };
    assert!(store(&fs, other).load_snapshot().is_err());
}

#[test]
fn snapshot_from_a_newer_release_is_reported_as_unsupported_and_not_as_data_loss() {
    let cluster = Cluster {
        id: vec![1; 16],
        feature_version: crate::state::FEATURE_VERSION + 1,
        ..Default::default()
    };
    let transaction = Transaction {
        feature_version: 1,
        changes: vec![crate::state::create(cluster)],
        ..Default::default()
    };
    let mut state = State::default();
    let applied = state.apply(1, 1, &transaction.encode_to_vec());
    assert_eq!(applied.expect("a known feature version").outcome.rejection, None);
    let fs = disk();
    store_on(&fs).save_snapshot(&meta(1), &state).expect("a snapshot");
    let error = store_on(&fs).load_snapshot().expect_err("too new");
    assert!(error.to_string().contains("newer release"), "{error}");
    assert!(!crate::StartError::Snapshot(error).is_data_loss());
}
