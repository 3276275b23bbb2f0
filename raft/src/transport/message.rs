//! Converts openraft's requests and responses to protobuf messages and back. The transport limits their size.

use bulkhead_proto::wire::{AppendEntries, AppendEntriesResult, VoteMessage};
use openraft::raft::{
    AppendEntriesRequest, StreamAppendError, TransferLeaderRequest, VoteRequest, VoteResponse,
};

use crate::encoding::{MalformedRaftMessageError, from_entry, from_id, from_vote, to_entry, to_id, to_vote};
use crate::{LogId, TypeConfig};

/// The result of an append: the last matching entry, or the reason for the rejection.
pub(super) type AppendResult = Result<Option<LogId>, StreamAppendError<TypeConfig>>;

pub(super) fn from_append(request: &AppendEntriesRequest<TypeConfig>) -> AppendEntries {
    AppendEntries {
        vote: from_vote(&request.vote),
        previous: request.prev_log_id.map(from_id),
        entries: request.entries.iter().map(from_entry).collect(),
        committed: request.leader_commit.map(from_id),
    }
}

pub(super) fn to_append(
    wire: AppendEntries,
) -> Result<AppendEntriesRequest<TypeConfig>, MalformedRaftMessageError> {
    Ok(AppendEntriesRequest {
        vote: to_vote(wire.vote),
        prev_log_id: wire.previous.map(to_id),
        entries: wire.entries.into_iter().map(to_entry).collect::<Result<_, _>>()?,
        leader_commit: wire.committed.map(to_id),
    })
}

pub(super) fn from_append_result(result: &AppendResult) -> AppendEntriesResult {
    let mut wire = AppendEntriesResult::default();
    match result {
        Ok(matched) => wire.matched = matched.map(from_id),
        Err(StreamAppendError::Conflict(id)) => wire.conflict = Some(from_id(*id)),
        Err(StreamAppendError::HigherVote(vote)) => wire.higher = from_vote(vote),
    }
    wire
}

pub(super) fn to_append_result(wire: AppendEntriesResult) -> Result<AppendResult, MalformedRaftMessageError> {
    match (wire.matched, wire.conflict, wire.higher) {
        (matched, None, None) => Ok(Ok(matched.map(to_id))),
        (None, Some(id), None) => Ok(Err(StreamAppendError::Conflict(to_id(id)))),
        (None, None, Some(vote)) => Ok(Err(StreamAppendError::HigherVote(to_vote(Some(vote))))),
        _ => Err(MalformedRaftMessageError),
    }
}

pub(super) fn from_vote_request(request: &VoteRequest<TypeConfig>) -> VoteMessage {
    VoteMessage {
        vote: from_vote(&request.vote),
        last: request.last_log_id.map(from_id),
        granted: request.leadership_transfer,
        to: 0,
    }
}

pub(super) fn to_vote_request(wire: VoteMessage) -> VoteRequest<TypeConfig> {
    VoteRequest {
        vote: to_vote(wire.vote),
        last_log_id: wire.last.map(to_id),
        leadership_transfer: wire.granted,
    }
}

pub(super) fn from_vote_response(response: &VoteResponse<TypeConfig>) -> VoteMessage {
    VoteMessage {
        vote: from_vote(&response.vote),
        last: response.last_log_id.map(from_id),
        granted: response.vote_granted,
        to: 0,
    }
}

pub(super) fn to_vote_response(wire: VoteMessage) -> VoteResponse<TypeConfig> {
    VoteResponse::new(to_vote(wire.vote), wire.last.map(to_id), wire.granted)
}

pub(super) fn from_transfer(request: &TransferLeaderRequest<TypeConfig>) -> VoteMessage {
    VoteMessage {
        vote: from_vote(request.from_leader()),
        last: request.last_log_id().copied().map(from_id),
        granted: false,
        to: *request.to_node_id(),
    }
}

pub(super) fn to_transfer(wire: VoteMessage) -> TransferLeaderRequest<TypeConfig> {
    TransferLeaderRequest::new(to_vote(wire.vote), wire.to, wire.last.map(to_id))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encoding::tests::entries;
    use crate::encoding::{from_head, to_head};
    use crate::type_config::SnapshotMeta;
    use crate::{StoredMembership, Vote, log_id};

    #[test]
    fn raft_messages_round_trip_through_protobuf() {
        for previous in [None, Some(log_id(2, 6))] {
            let request = AppendEntriesRequest {
                vote: Vote::new_committed(3, 1),
                prev_log_id: previous,
                entries: entries(),
                leader_commit: Some(log_id(2, 5)),
            };
            let read = to_append(from_append(&request)).expect("own encoding");
            assert_eq!(
                (read.vote, read.prev_log_id, read.entries, read.leader_commit),
                (request.vote, previous, request.entries, request.leader_commit)
            );
        }
        let appended: [AppendResult; 4] = [
            Ok(None),
            Ok(Some(log_id(0, 0))),
            Err(StreamAppendError::Conflict(log_id(1, 2))),
            Err(StreamAppendError::HigherVote(Vote::new(4, 2))),
        ];
        for result in appended {
            assert_eq!(to_append_result(from_append_result(&result)), Ok(result));
        }
        let mut vote = VoteRequest::new(Vote::new(4, 2), Some(log_id(3, 9)));
        vote.leadership_transfer = true;
        assert_eq!(to_vote_request(from_vote_request(&vote)), vote);
        for granted in [true, false] {
            let voted = VoteResponse::new(Vote::new(4, 2), None, granted);
            assert_eq!(to_vote_response(from_vote_response(&voted)), voted);
        }
        let members = crate::encoding::tests::membership();
        let meta = SnapshotMeta {
            last_log_id: Some(log_id(3, 9)),
            last_membership: StoredMembership::new(Some(log_id(1, 1)), members),
        };
        for meta in [meta, SnapshotMeta::default()] {
            let vote = Vote::new_committed(3, 1);
            assert_eq!(to_head(from_head(Some(&vote), &meta)), Ok((vote, meta)));
        }
        let transfer = TransferLeaderRequest::new(Vote::new_committed(3, 1), 2, Some(log_id(3, 9)));
        assert_eq!(to_transfer(from_transfer(&transfer)), transfer);
    }
}
