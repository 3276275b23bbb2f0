//! Adjusts vote requests and responses before openraft sees them.

use openraft::raft::{VoteRequest, VoteResponse};

use crate::{TypeConfig, Vote, log_id};
use bulkhead_proto::mutants::{Bug, is_injected};

/// Returns the vote request unchanged, unless a mutation test has injected a bug that alters it.
pub(super) fn adjust_request(request: VoteRequest<TypeConfig>) -> VoteRequest<TypeConfig> {
    if is_injected(Bug::VotesForStaleLog) {
        VoteRequest {
            last_log_id: Some(log_id(u64::MAX, u64::MAX)),
            ..request
        }
    } else {
        request
    }
}

/// Returns a safe version of the Raft vote in the response of member `by`. `sent` is the vote in the request.
/// If the response has a later term, the term is accepted, but the leader that the response names is not.
///
/// openraft adopts such a vote as it is. If the vote named this member, it would lead without an election;
/// otherwise it would follow the named member, which may never have been a candidate.
pub(super) fn sanitize_vote(sent: &Vote, by: u64, vote: Vote) -> Vote {
    let term = vote.leader_id().term;
    if term > sent.leader_id().term && !is_injected(Bug::AcceptsAnyLeader) {
        Vote::new(term, by)
    } else {
        vote
    }
}

/// Returns the response of member `by` to a Raft vote request, without trusting the leader that it names for
/// a later term.
pub(super) fn adjust_response(
    sent: Vote,
    by: u64,
    response: VoteResponse<TypeConfig>,
) -> VoteResponse<TypeConfig> {
    if is_injected(Bug::CountsDeniedVotes) {
        VoteResponse {
            vote: sent,
            vote_granted: true,
            ..response
        }
    } else {
        VoteResponse {
            vote: sanitize_vote(&sent, by, response.vote),
            ..response
        }
    }
}
