use openraft::EntryPayload;

use super::*;
use crate::{Entry, Membership, StoredMembership, log_id};

/// The test's current time: 2026-01-01, in milliseconds since 1970.
const NOW_MS: u64 = 1_767_225_600_000;

fn append(vote: Vote, previous: Option<LogId>, entries: &[LogId]) -> AppendEntriesRequest<TypeConfig> {
    AppendEntriesRequest {
        vote,
        prev_log_id: previous,
        entries: entries
            .iter()
            .map(|log_id| Entry {
                log_id: *log_id,
                payload: EntryPayload::Blank,
            })
            .collect(),
        leader_commit: previous,
    }
}

fn head(last: Option<LogId>, membership: Option<LogId>) -> SnapshotMeta {
    SnapshotMeta {
        last_log_id: last,
        last_membership: StoredMembership::new(membership, Membership::default()),
    }
}

#[test]
fn valid_raft_messages_pass_the_term_and_index_limits_at_any_wall_clock_time() {
    let (asks, leads) = (Vote::new(7, 2), Vote::new_committed(7, 2));
    let last = Some(log_id(6, 900));
    for wall_ms in [0, NOW_MS, u64::MAX] {
        let bounds = TermAndIndexLimits::at(wall_ms, 1);
        let appended = [
            append(leads, None, &[]),
            append(leads, None, &[log_id(0, 0), log_id(1, 1)]),
            append(leads, last, &[]),
            append(leads, last, &[log_id(6, 901), log_id(7, 902)]),
        ];
        for append in appended {
            assert_eq!(bounds.check_append(2, &append), Ok(()), "{append:?}");
        }
        assert_eq!(
            bounds.check_vote_request(2, &VoteRequest::new(asks, last)),
            Ok(())
        );
        assert_eq!(
            bounds.check_snapshot(2, &leads, &head(last, Some(log_id(1, 3)))),
            Ok(())
        );
        assert_eq!(
            bounds.check_transfer(2, &TransferLeaderRequest::new(leads, 1, last)),
            Ok(())
        );
        for other in [Vote::new(9, 3), Vote::new_committed(3, 2), asks] {
            assert_eq!(
                bounds.check_vote_response(&VoteResponse::new(other, last, false)),
                Ok(())
            );
        }
    }
}

#[test]
fn raft_messages_that_no_honest_member_would_send_are_rejected() {
    let bounds = TermAndIndexLimits::at(NOW_MS, 1);
    let (asks, leads) = (Vote::new(7, 2), Vote::new_committed(7, 2));
    let last = Some(log_id(6, 900));
    let far = Err(InvalidMessageError::Term {
        term: u64::MAX,
        most: bounds.term,
    });
    let long = Err(InvalidMessageError::Entry {
        index: u64::MAX,
        most: bounds.index,
    });
    let contradiction = Err(InvalidMessageError::Contradiction);
    for (vote, last, expected) in [
        (Vote::new(u64::MAX, 2), None, far),
        (Vote::new(7, 3), None, Err(InvalidMessageError::OtherLeader)),
        (leads, None, contradiction),
        (asks, Some(log_id(8, 1)), contradiction),
        (asks, Some(log_id(1, u64::MAX)), long),
    ] {
        let request = VoteRequest::new(vote, last);
        assert_eq!(bounds.check_vote_request(2, &request), expected, "{request}");
    }
    for (vote, previous, entries, expected) in [
        (Vote::new_committed(u64::MAX, 2), None, &[][..], far),
        (
            Vote::new_committed(7, 3),
            None,
            &[],
            Err(InvalidMessageError::OtherLeader),
        ),
        (asks, None, &[], contradiction),
        (leads, Some(log_id(1, u64::MAX)), &[], long),
        (leads, last, &[log_id(5, 901)], contradiction),
        (leads, last, &[log_id(8, 901)], contradiction),
        (leads, last, &[log_id(6, 902)], Err(InvalidMessageError::Gap)),
        (leads, None, &[log_id(6, 1)], Err(InvalidMessageError::Gap)),
        (
            leads,
            None,
            &[log_id(6, 0), log_id(6, 0)],
            Err(InvalidMessageError::Gap),
        ),
    ] {
        let append = append(vote, previous, entries);
        assert_eq!(bounds.check_append(2, &append), expected, "{append:?}");
    }
    let committed = AppendEntriesRequest {
        leader_commit: Some(log_id(7, u64::MAX)),
        ..append(leads, None, &[])
    };
    assert_eq!(bounds.check_append(2, &committed), long);
    for (vote, last, membership, expected) in [
        (leads, Some(log_id(8, 1)), None, contradiction),
        (leads, last, Some(log_id(6, 901)), contradiction),
        (leads, Some(log_id(1, u64::MAX)), None, long),
        (asks, last, None, contradiction),
    ] {
        let head = head(last, membership);
        assert_eq!(bounds.check_snapshot(2, &vote, &head), expected, "{head:?}");
    }
    for (counts, last, expected) in [
        (Vote::new(u64::MAX, 3), None, far),
        (Vote::new(8, 3), Some(log_id(1, u64::MAX)), long),
    ] {
        let response = VoteResponse::new(counts, last, false);
        assert_eq!(bounds.check_vote_response(&response), expected, "{response}");
    }
}

/// Checks that a Raft member cannot block elections by repeatedly raising the term to the highest accepted
/// value. The next election's term must still be accepted, even by members that were offline.
#[test]
fn raft_message_validation_always_accepts_the_next_term_and_log_index() {
    let mut now_ms = NOW_MS;
    for _ in 0..1_000 {
        let highest = TermAndIndexLimits::at(now_ms, 1);
        now_ms += 1;
        let next = TermAndIndexLimits::at(now_ms, 1);
        let elected = append(
            Vote::new_committed(highest.term + 1, 2),
            Some(log_id(highest.term, highest.index)),
            &[log_id(highest.term + 1, highest.index + 1)],
        );
        assert_eq!(next.check_append(2, &elected), Ok(()));
    }
    let last = TermAndIndexLimits::at(u64::MAX, 1);
    assert!(last.term < u64::MAX / 1_000 && last.index < u64::MAX / 1_000);
}
