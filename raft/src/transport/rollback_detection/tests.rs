use super::*;
use crate::file_system::SimFileSystem;
use crate::log_store::tests::log_state_with;

const SECRET: [u8; 32] = [3; 32];

fn key(id: u64) -> RollbackDetectionKey {
    RollbackDetectionKey::new(&SECRET, &[5; 16], 1, id)
}

fn new_detector(id: u64) -> LogRollbackDetector {
    LogRollbackDetector(Arc::new(LogRollbackDetectorState {
        key: Some(key(id)),
        ..LogRollbackDetectorState::default()
    }))
}

/// Returns a watermark (a member's vote term and last log entry) without authentication tags.
fn mark(member: u64, vote_term: u64, last: (u64, u64)) -> Watermark {
    Watermark {
        member,
        vote_term,
        last_term: last.0,
        last_index: last.1,
        ..Watermark::default()
    }
}

fn unsigned(mark: Watermark) -> Watermark {
    Watermark {
        vote_tag: 0,
        last_tag: 0,
        ..mark
    }
}

/// Returns a Raft member whose store has this vote term and last entry.
fn member(id: u64, vote_term: u64, last: (u64, u64)) -> (LogRollbackDetector, DurableLogPosition) {
    let (detector, durable) = (new_detector(id), DurableLogPosition::default());
    durable.set(&log_state_with(vote_term, last));
    detector.register_store(id, durable.clone());
    (detector, durable)
}

fn message(from: u64, to: u64, detector: &LogRollbackDetector) -> RaftMessage {
    let mut message = RaftMessage {
        from,
        to,
        ..RaftMessage::default()
    };
    detector.attach_watermarks(&mut message);
    message
}

/// Returns the watermarks (the members' latest votes and log entries) that the rollback detector sends to an
/// unknown member.
fn relayed_watermarks(detector: &LogRollbackDetector) -> Vec<Watermark> {
    message(1, 999, detector)
        .known
        .into_iter()
        .map(unsigned)
        .collect()
}

#[test]
fn raft_store_reverted_to_an_old_copy_is_detected_from_log_positions_reported_by_peers() {
    let (leader, _) = member(1, 5, (5, 900));
    let (follower, _) = member(2, 5, (5, 900));
    let (other, _) = member(3, 5, (5, 900));
    leader
        .check_watermarks(&message(2, 1, &follower))
        .expect("no rollback");
    other
        .check_watermarks(&message(1, 3, &leader))
        .expect("no rollback");
    for (store, vote, last) in [
        ("the same", 5, (5, 900)),
        ("a store that advanced", 6, (6, 10)),
        ("one with a shorter log of a later term", 5, (6, 10)),
    ] {
        let (again, _) = member(2, vote, last);
        again.check_watermarks(&message(1, 2, &leader)).expect(store);
    }
    for (store, vote, last) in [
        ("an older entry", 5, (5, 899)),
        ("an older term", 5, (4, 2_000)),
        ("an older vote", 4, (5, 900)),
        ("an empty one", 0, (0, 0)),
    ] {
        for by in [(1, &leader), (3, &other)] {
            let (again, _) = member(2, vote, last);
            let found = again.check_watermarks(&message(by.0, 2, by.1)).expect_err(store);
            assert_eq!((found.by, unsigned(found.own)), (by.0, mark(2, vote, last)));
            // From now on it rejects all messages, even from a member without watermarks.
            again
                .check_watermarks(&message(9, 2, &LogRollbackDetector::default()))
                .expect_err(store);
        }
    }
}

/// Checks that a member ignores forged reports of its own log position. Otherwise one malicious manager could
/// make all other managers discard their Raft stores as rolled back.
#[test]
fn detection_of_reverted_raft_stores_ignores_forged_log_positions() {
    let (victim, _) = member(2, 5, (5, 900));
    let ahead = mark(2, 9, (9, 1_000));
    let (earlier, later) = (key(2), mark(2, 5, (5, 901)));
    let others_key = key(3);
    let another_store = RollbackDetectionKey::new(&SECRET, &[6; 16], 1, 2);
    let another_epoch = RollbackDetectionKey::new(&SECRET, &[5; 16], 2, 2);
    let invented = [
        ahead,
        Watermark {
            vote_tag: others_key.sign_vote(&ahead),
            last_tag: others_key.sign_last_entry(&ahead),
            ..ahead
        },
        Watermark {
            vote_tag: another_store.sign_vote(&ahead),
            last_tag: another_epoch.sign_last_entry(&ahead),
            ..ahead
        },
        // Valid tags, but for other values.
        Watermark {
            vote_tag: earlier.sign_last_entry(&later),
            last_tag: earlier.sign_vote(&later),
            ..ahead
        },
    ];
    for mark in invented {
        let message = RaftMessage {
            from: 1,
            to: 2,
            known: vec![mark],
            ..RaftMessage::default()
        };
        victim
            .check_watermarks(&message)
            .expect("the watermark is forged");
    }
    for mark in [
        Watermark {
            vote_tag: earlier.sign_vote(&ahead),
            ..ahead
        },
        Watermark {
            last_tag: earlier.sign_last_entry(&ahead),
            ..ahead
        },
    ] {
        let (victim, _) = member(2, 5, (5, 900));
        let message = RaftMessage {
            from: 1,
            to: 2,
            known: vec![mark],
            ..RaftMessage::default()
        };
        victim
            .check_watermarks(&message)
            .expect_err("either part is enough");
    }
}

#[test]
fn forged_raft_log_position_cannot_overwrite_a_members_saved_position() {
    let (leader, _) = member(1, 5, (5, 900));
    let (follower, _) = member(2, 5, (5, 900));
    let (other, _) = member(3, 5, (5, 900));
    leader
        .check_watermarks(&message(2, 1, &follower))
        .expect("no rollback");
    other
        .check_watermarks(&message(1, 3, &leader))
        .expect("no rollback");
    for receiver in [&leader, &other] {
        let lie = RaftMessage {
            from: 4,
            held: Some(mark(4, 1, (1, 1))),
            known: vec![
                mark(2, u64::MAX, (u64::MAX, u64::MAX)),
                mark(1, u64::MAX, (u64::MAX, u64::MAX)),
            ],
            ..RaftMessage::default()
        };
        receiver
            .check_watermarks(&lie)
            .expect("no valid watermark of the receiver");
    }
    let held = BTreeMap::from([(1, 900), (2, 900), (3, 900), (4, 1)]);
    assert_eq!(other.last_entries(Some(1)), held);
    for by in [(1, &leader), (3, &other)] {
        let (again, _) = member(2, 5, (5, 100));
        again
            .check_watermarks(&message(by.0, 2, by.1))
            .expect_err("the rollback is still detected");
    }
}

#[test]
fn raft_follower_learns_last_log_index_of_every_other_member() {
    let (leader, _) = member(1, 5, (5, 900));
    let (follower, _) = member(2, 5, (5, 890));
    let (other, _) = member(3, 5, (5, 700));
    leader
        .check_watermarks(&message(2, 1, &follower))
        .expect("no rollback");
    other
        .check_watermarks(&message(1, 3, &leader))
        .expect("no rollback");
    let held = BTreeMap::from([(1, 900), (2, 890), (3, 700)]);
    assert_eq!(other.last_entries(Some(1)), held);
}

#[test]
fn normal_raft_log_truncation_is_not_mistaken_for_a_store_reverted_to_an_old_copy() {
    let (leader, _) = member(1, 5, (5, 900));
    let (follower, durable) = member(2, 5, (3, 1_000));
    leader
        .check_watermarks(&message(2, 1, &follower))
        .expect("no rollback");
    durable.set(&log_state_with(5, (2, 980))); // an old leader's entries are truncated
    follower
        .check_watermarks(&message(1, 2, &leader))
        .expect("the store reached this watermark since startup");
    let held = message(2, 1, &follower).held.map(unsigned);
    assert_eq!(held, Some(mark(2, 5, (3, 1_000))));
}

#[test]
fn saved_log_positions_of_raft_peers_survive_restart_and_are_reset_if_corrupt() {
    let fs = SimFileSystem::new();
    let path = Path::new("/data/members");
    fs.create_directory(Path::new("/data"))
        .expect("the directory is created");
    let open = || LogRollbackDetector::open(&fs, path, key(1)).expect("a file");
    let first = open();
    first
        .check_watermarks(&message(2, 1, &member(2, 5, (5, 7)).0))
        .expect("no rollback");
    first.persist().expect("written");
    drop(first);
    assert_eq!(relayed_watermarks(&open()), [mark(2, 5, (5, 7))]);
    let (again, _) = member(2, 5, (5, 6));
    again
        .check_watermarks(&message(1, 2, &open()))
        .expect_err("tags are persisted too");
    let file = fs.open(path, OpenMode::Write).expect("there");
    file.write_all_at(&[0xff; 3], 9).expect("written");
    assert_eq!(relayed_watermarks(&open()), []);
}

#[test]
fn rollback_detection_tracks_a_limited_number_of_raft_members() {
    let detector = new_detector(1_000);
    for id in 1..=200 {
        let (other, _) = member(id, u64::MAX, (u64::MAX, u64::MAX));
        let mut message = message(id, 1_000, &other);
        let invented = (10_000..10_100).map(|other| mark(other, u64::MAX, (u64::MAX, u64::MAX)));
        message.known = invented.collect();
        detector.check_watermarks(&message).expect("no rollback");
    }
    let known = relayed_watermarks(&detector);
    assert_eq!(
        (known.len(), known[0].member),
        (MAX_TRACKED_MEMBERS, 200 - MAX_TRACKED_MEMBERS as u64 + 1)
    );
    let bytes = encode(&detector.memory().reported);
    assert!(bytes.len() <= FILE_BYTES, "all fit into the file");
}

#[test]
fn saved_log_position_of_an_active_raft_member_is_never_evicted() {
    let detector = new_detector(1_000);
    for id in 2..=200 {
        for (who, entry) in [(1, id), (id, id - 1)] {
            let (other, _) = member(who, 1, (1, entry));
            detector
                .check_watermarks(&message(who, 1_000, &other))
                .expect("no rollback");
        }
    }
    let known = relayed_watermarks(&detector);
    assert!(known.contains(&mark(1, 1, (1, 200))), "{known:?}");
}
