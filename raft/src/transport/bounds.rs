//! Plausibility checks on Raft messages. openraft adopts and persists a message's terms and indexes as they
//! are, so they are validated here first.
//!
//! A term must not exceed what elections could have reached, and an index must not exceed what writes could
//! have reached. Both limits depend only on the wall clock and the cluster epoch, not on any message. All members
//! therefore have the same limits, including new and long-absent ones, and no sequence of messages can raise
//! them. A limit relative to a member's own term would not work: two steps would take that member to a term
//! that no other member accepts.
//!
//! A malicious member can still disrupt elections with terms up to the limit until it is removed. The limit
//! rises faster than elections raise the term, so there is always a next term, and the other members elect a
//! leader after the removal.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use bulkhead_platform::environment::{Clock as _, SystemClock};
use bulkhead_platform::sync::lock;
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest, VoteResponse};
use tonic::{Code, Status};

use crate::type_config::SnapshotMeta;
use crate::{LogId, TypeConfig, Vote};
use bulkhead_proto::mutants::{Bug, is_injected};

/// Earliest possible creation time of a cluster: 2025-01-01, in milliseconds since 1970.
const EARLIEST_CLUSTER_MS: u64 = 1_735_689_600_000;
/// The upper limit on the cluster age from which plausible Raft terms and indexes are computed: about 500
/// years. It prevents an overflow if the clock is wrong.
const MAX_CLUSTER_AGE_MS: u64 = 1 << 44;
/// Initial upper limit on the Raft terms that a member accepts from its peers. The limit grows by one per
/// millisecond, but is never below this value, even if the clock shows a date before 2025. Reaching this term
/// takes at least 36 hours of continuous elections.
const BASE_TERM_LIMIT: u64 = 1 << 20;
/// Initial upper limit on the Raft log indexes that a member accepts from its peers, counted from the start of the
/// cluster epoch. The limit grows by 1,000 per millisecond, but is never below this value, even if the clock is wrong.
/// Reaching this index takes four months at 100,000 commits per second.
const BASE_INDEX_LIMIT: u64 = 1 << 40;
const MAX_ENTRIES_PER_MS: u64 = 1_000;
/// Number of Raft log indexes reserved for each cluster epoch (the period between two recoveries). At 10,000
/// commits per second, this many last three years. Exceeding the number is harmless, because the next epoch
/// always starts above the last used index.
pub const INDEXES_PER_EPOCH: u64 = 1_000_000_000_000;
/// Maximum number of Raft members for which a warning about invalid messages is logged. Each member is logged
/// once.
const MAX_LOGGED_MEMBERS: usize = 64;

/// The reason why a Raft message was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidMessageError {
    /// The Raft term is implausible: elections could not have reached it in the cluster's lifetime.
    #[error("the Raft message has an implausible term: {term} (the limit is {most})")]
    Term {
        /// The term in the message.
        term: u64,
        /// The highest plausible term.
        most: u64,
    },
    /// The Raft log index is implausible: writes could not have reached it in the cluster's lifetime.
    #[error("the Raft message has an implausible log index: {index} (the limit is {most})")]
    Entry {
        /// The index in the message.
        index: u64,
        /// The highest plausible index.
        most: u64,
    },
    /// The vote names a candidate or leader other than the sender.
    #[error("the Raft message names a leader other than its sender")]
    OtherLeader,
    /// The Raft message is inconsistent. Either it describes a log that no leader or candidate could have, or
    /// it is a response that does not match its request.
    #[error(
        "the Raft message has terms or entries that are inconsistent with each other or with the request \
         that it answers"
    )]
    Contradiction,
    /// The entries of an append are not contiguous. An honest leader can cause this if it purges entries
    /// while it is streaming them.
    #[error(
        "the Raft append request has a gap, because some entries were purged from the log while it was \
         being sent"
    )]
    Gap,
    /// The other Raft member follows a different leader in the same term. This does not prove that the member
    /// is malicious, because a third member may have falsely claimed leadership.
    #[error("the other Raft member follows a different leader in the same term")]
    ConflictingLeader,
}

impl InvalidMessageError {
    /// Returns whether only a faulty or malicious member can cause this error.
    pub fn is_misbehavior(self) -> bool {
        !matches!(
            self,
            InvalidMessageError::Gap | InvalidMessageError::ConflictingLeader
        )
    }
}

impl From<InvalidMessageError> for Status {
    fn from(error: InvalidMessageError) -> Self {
        let code = match error {
            InvalidMessageError::Term { .. } | InvalidMessageError::Entry { .. } => Code::OutOfRange,
            InvalidMessageError::OtherLeader => Code::PermissionDenied,
            InvalidMessageError::Contradiction => Code::InvalidArgument,
            InvalidMessageError::Gap | InvalidMessageError::ConflictingLeader => Code::FailedPrecondition,
        };
        Status::new(code, error.to_string())
    }
}

/// The highest plausible term and log index at a given time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TermAndIndexLimits {
    /// The highest plausible term.
    pub term: u64,
    /// The highest plausible log index.
    pub index: u64,
}

impl TermAndIndexLimits {
    /// Returns the highest plausible term and log index of a cluster epoch at `wall_ms`, in milliseconds since 1970.
    pub fn at(wall_ms: u64, epoch: u64) -> Self {
        let age_ms = wall_ms
            .saturating_sub(EARLIEST_CLUSTER_MS)
            .min(MAX_CLUSTER_AGE_MS);
        let skipped = epoch.saturating_sub(1).saturating_mul(INDEXES_PER_EPOCH);
        Self {
            term: BASE_TERM_LIMIT + age_ms,
            index: skipped.saturating_add(BASE_INDEX_LIMIT + age_ms * MAX_ENTRIES_PER_MS),
        }
    }

    /// Returns the highest Raft term and log index that a peer in a cluster epoch can plausibly have reached by now.
    pub fn now(epoch: u64) -> Self {
        Self::at(SystemClock::start().wall_millis(), epoch)
    }

    /// Returns an error if `term` is higher than any Raft term that the cluster can plausibly have reached.
    pub(super) fn check_term(&self, term: u64) -> Result<(), InvalidMessageError> {
        let most = self.term;
        require(
            term <= most || is_injected(Bug::AcceptsAnyTerm),
            InvalidMessageError::Term { term, most },
        )
    }

    /// Checks that a Raft log id (term and index) is plausible for an entry that already existed in the term
    /// `in_term`.
    fn check_log_id(&self, id: Option<&LogId>, in_term: u64) -> Result<(), InvalidMessageError> {
        let Some(id) = id else { return Ok(()) };
        self.check_term(id.committed_leader_id().term)?;
        let index = id.index;
        let most = self.index;
        require(index <= most, InvalidMessageError::Entry { index, most })?;
        require(
            id.committed_leader_id().term <= in_term,
            InvalidMessageError::Contradiction,
        )
    }

    /// Checks the vote (term and leader id) in a Raft request from the member `from`. The vote must name the
    /// sender. It must be marked as granted by a quorum (committed) if the sender is a leader, and not if it
    /// is a candidate.
    fn check_sender_vote(&self, from: u64, vote: &Vote, leads: bool) -> Result<(), InvalidMessageError> {
        require(
            vote.leader_id().voted_for == from,
            InvalidMessageError::OtherLeader,
        )?;
        self.check_term(vote.leader_id().term)?;
        // A committed vote in a vote request would be followed as a leader, and an append with an uncommitted
        // vote stops openraft.
        require(vote.is_committed() == leads, InvalidMessageError::Contradiction)
    }

    /// Checks a vote or pre-vote request.
    pub(super) fn check_vote_request(
        &self,
        from: u64,
        request: &VoteRequest<TypeConfig>,
    ) -> Result<(), InvalidMessageError> {
        self.check_sender_vote(from, &request.vote, false)?;
        self.check_log_id(request.last_log_id.as_ref(), request.vote.leader_id().term)
    }

    /// Checks an append or heartbeat. Honest leaders can also cause [`InvalidMessageError::Gap`].
    pub(super) fn check_append(
        &self,
        from: u64,
        append: &AppendEntriesRequest<TypeConfig>,
    ) -> Result<(), InvalidMessageError> {
        self.check_sender_vote(from, &append.vote, true)?;
        let term = append.vote.leader_id().term;
        self.check_log_id(append.leader_commit.as_ref(), term)?;
        let entries = append.entries.iter().map(|entry| &entry.log_id);
        let ids = append.prev_log_id.iter().chain(entries);
        ids.clone().try_for_each(|id| self.check_log_id(Some(id), term))?;
        // openraft trusts the leader to send contiguous entries, but 0.10.0-alpha.37 may resume a stream that
        // it had abandoned for a snapshot, without the entries purged since. Accepting such an append would
        // leave a hole in the log. Rejecting it fails the stream, and the leader decides again what to send.
        let first = append.prev_log_id.map_or(0, |prev| prev.index + 1);
        let indexes = append.entries.iter().map(|entry| entry.log_id.index);
        require(
            indexes.eq((first..).take(append.entries.len())),
            InvalidMessageError::Gap,
        )?;
        let in_order = ids.is_sorted_by_key(|id| id.committed_leader_id().term);
        require(in_order, InvalidMessageError::Contradiction)
    }

    /// Checks the metadata of a snapshot from the leader.
    pub(super) fn check_snapshot(
        &self,
        from: u64,
        vote: &Vote,
        meta: &SnapshotMeta,
    ) -> Result<(), InvalidMessageError> {
        self.check_sender_vote(from, vote, true)?;
        let last = meta.last_log_id.as_ref();
        self.check_log_id(last, vote.leader_id().term)?;
        require(
            meta.last_membership.log_id().as_ref() <= last,
            InvalidMessageError::Contradiction,
        )
    }

    /// Checks a leadership transfer request.
    pub(super) fn check_transfer(
        &self,
        from: u64,
        request: &TransferLeaderRequest<TypeConfig>,
    ) -> Result<(), InvalidMessageError> {
        self.check_sender_vote(from, request.from_leader(), true)?;
        self.check_log_id(request.last_log_id(), request.from_leader().leader_id().term)
    }

    /// Checks a vote response.
    pub(super) fn check_vote_response(
        &self,
        response: &VoteResponse<TypeConfig>,
    ) -> Result<(), InvalidMessageError> {
        self.check_term(response.vote.leader_id().term)?;
        self.check_log_id(response.last_log_id.as_ref(), u64::MAX)
    }
}

fn require(holds: bool, otherwise: InvalidMessageError) -> Result<(), InvalidMessageError> {
    holds.then_some(()).ok_or(otherwise)
}

/// The Raft members for which a warning about invalid messages has already been logged. Clones share the set.
#[derive(Debug, Clone, Default)]
pub(super) struct WarningDeduplicator(Arc<Mutex<BTreeSet<u64>>>);

impl WarningDeduplicator {
    /// Logs a Raft member's misbehavior, once per member, and returns the error.
    pub(super) fn warn_once(&self, member: u64, reason: InvalidMessageError) -> InvalidMessageError {
        let mut logged = lock(&self.0);
        if reason.is_misbehavior() && logged.len() < MAX_LOGGED_MEMBERS && logged.insert(member) {
            tracing::warn!(
                target: "audit",
                member,
                error = %reason,
                "rejected a Raft message that a correct manager never sends; the sender is compromised or \
                 its binary is faulty, so remove that node"
            );
        }
        reason
    }
}

#[cfg(test)]
mod tests;
