//! Adjusts vote requests and answers before consensus sees them.

use openraft::raft::{VoteRequest, VoteResponse};

use crate::{TypeConfig, Vote, log_id};
use bulkhead_proto::planted::{Bug, planted};

/// What a voter is asked.
pub(super) fn asked(request: VoteRequest<TypeConfig>) -> VoteRequest<TypeConfig> {
    match planted(Bug::VotesForStaleLog) {
        true => VoteRequest {
            last_log_id: Some(log_id(u64::MAX, u64::MAX)),
            ..request
        },
        false => request,
    }
}

/// The vote that counts at a member, as it answers one that asked under an earlier one: of a later vote, the term alone is believed.
///
/// Consensus takes over such a vote as it is. It would lead by one that names itself, without an election, and follow whoever
/// else is named, who may never have stood for one.
pub(super) fn counts(asked: &Vote, by: u64, vote: Vote) -> Vote {
    let term = vote.leader_id().term;
    match term > asked.leader_id().term && !planted(Bug::BelievesWhoLeads) {
        true => Vote::new(term, by),
        false => vote,
    }
}

/// What a candidate that asked for this vote is answered by a member.
pub(super) fn answered(asked: Vote, by: u64, answer: VoteResponse<TypeConfig>) -> VoteResponse<TypeConfig> {
    match planted(Bug::CountsRefusedVotes) {
        true => VoteResponse {
            vote: asked,
            vote_granted: true,
            ..answer
        },
        false => VoteResponse {
            vote: counts(&asked, by, answer.vote),
            ..answer
        },
    }
}
